"""The command lines `nokv-node` (node.py, the server and its operation) and `nokv` (data.py, reading and writing keys).

Each command has a module of its own, which is imported when the command runs, so that --help stays quick.

Commands:

    local/     commands for this machine: start, drain, config, keys, CPUs, Redis gateway, demo
    cluster/   commands that change the cluster: regions, stores, schedulers, backups
    inspect/   commands that only read: status, stats, doctor, debug, manifest
    top/       the live view `nokv-node top`
    bench/     the load generator `nokv-node bench`
    transfer   `nokv import` and `nokv export`
    table_reports, table_lookups   `nokv table`
    queue_reports   `nokv queue`

Larger parts of these commands have their own packages: `backup/` writes and reads backups, `doctor/` has the checks of
`nokv-node doctor`, and `tables/` reads CSV files.

`common/` has what all commands use: options, output and exit codes.
"""
