"""Steps of a start that run before the supervisor starts the node's processes.

Used by `nokv.node.start`:

    preflight.py    checks that the addresses can be bound and that all data are in place
    joining.py      registers a new store with a running cluster
    rehoming.py     moves regions between workers if the number of workers has changed
    readmission.py  waits until a store with outdated data may take part again
    separate_recovery.py  refuses to run beside a survivor that was recovered with another plan
    seeds.py        asks the nodes of `--join` for new addresses while the control plane has no leader
    summary.py      formats the lines that a starting node prints
"""
