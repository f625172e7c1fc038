"""Loads a large table, and then does what a service and its operator do. It checks the results, and measures each step.

    python -m ops.bench.proven_size --dir DIR                       5 and 50 million records; needs 40 GB, and hours
    python -m ops.bench.proven_size --dir DIR --records 5000000 --steps count drop

The records have about 50 bytes, and no index. The node has default settings. DIR keeps a copy of the loaded data, from
which each later run begins, and an interrupted load continues. The table at the end has these results for each size:

    s       the duration of the step
    MiB     the most memory of all nodes, commands and clients together, without the pages of mapped files
    p99     of the gets and puts that another process makes meanwhile, in ms. Failed calls count with their duration.
"""
