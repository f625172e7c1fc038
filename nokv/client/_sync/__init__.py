"""The blocking client, generated from `_async` by `ops/unasync.py`."""
