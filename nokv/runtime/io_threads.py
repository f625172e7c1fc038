"""Distributes connections to other hosts over the I/O threads of libzmq.

libzmq looks up the name of a host on the thread that serves the connection, at each attempt, and blocks until there is
an answer. On a single thread, one unreachable store and a slow name server would delay the traffic to all other stores
for seconds.

- Each host name keeps its thread. Host names share threads only if there are more than IO_THREADS - 1 of them.
- Hosts that are given by their IP address need no lookup and share the first thread.
"""

import re
from typing import Final

IO_THREADS: Final = 8
"""Threads of every context whose sockets use `affinity_of`. An idle thread only takes two descriptors."""

_NUMBER: Final = re.compile(r"[0-9.]+|\[.*\]")
_places: Final[dict[str, int]] = {}
"""The host names that this process has used, in the order of their first use."""


def host_name_of(address: str) -> str:
    """The name in "host:port", or "" if the host is an IP address."""
    host = address.rpartition(":")[0]
    return "" if _NUMBER.fullmatch(host) else host


def affinity_of(address: str) -> int:
    """The value of ZMQ_AFFINITY for a socket that connects to "host:port"."""
    host = host_name_of(address)
    if not host:
        return 1
    return 2 << _places.setdefault(host, len(_places)) % (IO_THREADS - 1)
