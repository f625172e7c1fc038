"""Tables for threads, generated from `_async` by `ops/unasync.py`."""
