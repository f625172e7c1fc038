"""Loads a large table, and then does what a service and its operator do. It checks the results, and measures each step.

    python -m ops.bench.proven_size --dir DIR                 5 and 50 million records; needs 40 GB and three hours
    python -m ops.bench.proven_size --dir DIR --records 5000000 --steps count drop

The records have about 50 bytes, and no index. Nodes and clients have default settings, except that only the step
`scrub` begins a scrub. DIR keeps a copy of the loaded data, from which each later run begins, and an interrupted load
continues. After a wrong result, DIR also keeps the data and logs of the nodes. The table at the end has these results
for each size:

    s       the duration of the step
    CPU     the CPU time of all nodes, commands and clients for each record, in microseconds
    MiB     the most memory of these processes together, without the pages of mapped files
    p99     of the gets and puts that another process makes meanwhile, in ms. Failed calls count with their duration.

A backup or a drop is stopped after --sample-s if it would take more than ten minutes. Its times are then extrapolated
and marked with *, like those of a load that has continued. In a scrub, the small calls end after --sample-s.
The small calls reach one worker, and a backup is several times as fast on the other workers. So the sample of a backup
can be too favourable. No step that ends within --sample-s is sampled, so `--sample-s inf` samples none.

Each small call that fails is logged and reported with its step, time and cause. --logs keeps the logs of the nodes.
"""
