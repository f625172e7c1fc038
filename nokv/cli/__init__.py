"""The command lines `nokv-node` (node.py, the server and its operation) and `nokv` (data.py, reading and writing keys).

The module of a command is imported only when the command runs, so that --help stays quick.

Commands of `nokv-node`, whose script begins in linux_only.py:

    local/     commands for this machine: start, drain, config, keys, CPUs, Redis gateway, copy-redis, demo
    cluster/   commands that change the cluster: regions, stores, schedulers, settings, users, backups
    inspect/   commands that only read: status, stats, doctor, debug, manifest
    doctor/    the checks of `nokv-node doctor`
    recover/   `nokv-node recover`
    top/       the live view `nokv-node top`
    bench/     the load generator `nokv-node bench`

Commands of `nokv`, besides those in data.py:

    transfer                       the imports and exports of keys and of records
    table_reports                  `nokv table`: whole tables
    records/                       `nokv table`: records
    queue_reports                  `nokv queue`

`common/` has what all commands use: options, output and exit codes. nokv.backup does the work of backups,
and nokv.exchange that of imports and exports.
"""
