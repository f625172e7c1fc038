"""The recipes, written once: `_sync` is generated from this package by `ops/unasync.py`."""
