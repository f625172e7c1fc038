"""Parts of leases and locks that send no requests.

The parts that send requests are in recipes/_async/leases/, because `ops/unasync.py` must generate a copy of them for
threads. Look there for how a lease is renewed, and how waiters line up.
"""
