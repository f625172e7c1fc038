"""The twins of `_async/twins` for threads. Unlike the rest of `_sync`, they are written by hand."""
