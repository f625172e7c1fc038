"""The calls that differ between operating systems. All other packages make them through this one, so that the same node
runs on Linux and, for development, on macOS.

Each call has a Linux form and a portable form. A module binds one of them when it is imported, so the choice costs
nothing afterwards. The portable form gives up speed and diagnosis, but no guarantee. CONTRIBUTING.md lists what only a
Mac can show.

    clocks      the clocks of the machine, of which one counts sleep
    files       syncs, allocation, and advice for the page cache
    paths       tests of paths that tell a missing file from an unreadable one
    mappings    the address and the pages of a mapped file
    polling     waits for descriptors, and wakes a waiting loop
    sockets     the limits of Unix sockets and of shared ports
    tcp         the state and the owner of a TCP connection
    children    starts processes that end with their parent
    processes   memory, CPU time, affinity and limits of a process
    host        boot id, mounts and other facts about the machine
    cgroups     the control groups of a process
    support     whether this installation can run a node

The client imports only `clocks`, `files`, `paths`, `sockets` and `support`, which also work on Windows.
"""

import os
import sys
from typing import Final

IS_LINUX: Final[bool] = sys.platform == "linux" and hasattr(os, "eventfd")
"""Whether the Linux forms are used. Every Linux has `eventfd`; tests hide it to run the portable forms there.
Conditions repeat the test of `sys.platform`, because type checkers understand only that."""
