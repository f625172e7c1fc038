"""The parts that work differently with threads. `_sync/twins` has the same interfaces, and is written by hand."""
