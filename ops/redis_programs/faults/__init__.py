"""Counts the writes that are lost, overwritten or applied twice in failures, for NoKV and for Redis with Sentinel.

- `writes` defines what the clients send, and compares their journals with the stored data.
- `systems` starts the servers and injects the faults.
- `__main__` runs all libraries through each fault.
"""
