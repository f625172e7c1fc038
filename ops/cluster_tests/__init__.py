"""Programs that start a real cluster on this machine, damage or load it, and check or measure the result.

    python -m ops.cluster_tests PROGRAM [OPTIONS]

Each program module has a `PROGRAM` (program.py) with its options and the function that runs it. `load.py` has the load
and the checks that several programs share. Short runs of the same functions are tests in `tests/processes`.

A program either has limits and runs in `./run soak` (tests/soak.py), or only measures and passes with any result. A
limit must hold on a busy machine with 2 cores, so latencies and rates have no limit in `./run soak`.
"""
