"""Runs a node: merges the settings, checks the machine and the data directory, and supervises the node's processes.

A node consists of a supervisor, which starts, watches and restarts its child processes: the manifest (control plane and
directory of regions), the routers (sockets of clients and other nodes) and the workers (data). This package implements
the supervisor. The child processes are the packages `nokv.manifest`, `nokv.router` and `nokv.workers`; they import
nothing from here.

`nokv-node start` calls `start.start`. In order:

    settings.py     merges defaults, topology file, configuration file, environment and flags into one configuration
    pinning.py      assigns CPUs to workers, within the limits of the node's cgroups (cgroups.py)
    memory.py       fits the sizes of buffers to the memory limit
    startup/        checks addresses and data, joins a running cluster, moves regions if the number of workers changed
    rundir.py       creates the run directory with sockets, pid file and effective configuration
    supervision/    starts the processes and restarts them when they end; drains and stops them on a signal
    gateway/        the process of the Redis gateway, if the node has one

Tools use the rest:

    admin.py             sends status requests to nodes
    http_queries.py      reads the status of nodes over HTTP, which also works when a node is overloaded
    local_nodes.py       finds the processes of nodes on this machine
    runtime_settings.py  changes settings of a running node
    scrubs.py            asks nodes to check their stored data, and follows the progress
"""
