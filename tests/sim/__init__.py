"""A simulator that runs a whole cluster in one process, on virtual time. A seed determines everything that happens.

An error that appears on real machines once in a million runs appears here within seconds, and its seed repeats it
exactly. The simulator runs the real code: workers and manifests with their loop, Raft, logs, garbage collection, the
control plane, the router's dispatcher and the client. The simulator replaces clocks (clock.py), the network
(network.py), disks and their threads (disk.py), and processes with their supervisor (process.py, node.py). Processes
can also crash between two steps of the code (sites.py).

- There is one thread, and one heap orders all events (loop.py). Each part of the simulation has its own random
  generator, which is derived from the seed.
- Nothing depends on the order of hashes or addresses, so a seed has the same fingerprint on every machine.

The operations of clients are in nokv.testing.workloads, and the checks of their results in nokv.testing.checkers.
"""
