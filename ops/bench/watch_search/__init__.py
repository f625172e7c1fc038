"""Measures whether a watch costs what changes, and not what is stored. See `python -m ops.bench.watch_search --help`.

data       loads the keys once, and starts clusters on them
cases      the CPU time that one watch adds to the workers, with any version of NoKV
costs      runs these cases with this version and with a release in turns, and compares them
upgrade    how long the data of a release need to get their summaries
lag        the delays of a watch under steady writes
"""
