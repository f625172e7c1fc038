"""Batches calls of concurrent tasks into fewer requests: single-key reads and writes, and timestamps.

`write_ids` keeps the start timestamps of single writes, which are fetched in blocks.
"""
