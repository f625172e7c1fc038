"""Decides whether a socket of libzmq connects with IPv4 or IPv6, without blocking.

With ZMQ_IPV6, libzmq uses only the IPv6 address of a name that has both, such as localhost, while the node listens on
IPv4 (`ports.family_of`). So the first attempt to connect to a host name uses IPv4. While a connection does not succeed,
its owner calls `has_wrong_version`, and a thread finds out which addresses the name has.
"""

import os
from contextlib import suppress
from functools import partial
from socket import AF_INET6
from typing import Final

import zmq

from nokv.runtime.hidden_threads import pause, start_hidden
from nokv.runtime.io_threads import host_name_of
from nokv.runtime.ports import family_of

LOOKUP_PAUSE_S: Final = 1.0
"""Shortest time between two lookups of a name."""

_is_ipv6_name: Final[dict[str, bool]] = {}
"""The result of the last successful lookup of each name."""
_lookups: Final[set[tuple[int, str]]] = set()
"""Process id and name of the running lookups. The process id lets the child of a fork ignore the lookups of its parent,
whose threads do not run in the child."""


def set_version(socket: zmq.Socket[bytes], address: str) -> None:
    """Prepare a socket for a connection to "host:port"."""
    uses_ipv6 = _uses_ipv6(address)
    socket.setsockopt(zmq.IPV6, uses_ipv6)
    if uses_ipv6:
        begin_lookup(address)  # the name may have got an IPv4 address


def has_wrong_version(socket: zmq.Socket[bytes], address: str) -> bool:
    """Whether the socket's IP version differs from the result of the last lookup of the host name. Also begins another
    lookup, whose result later calls use."""
    begin_lookup(address)
    return bool(socket.getsockopt(zmq.IPV6)) != _uses_ipv6(address)


def connect_again(socket: zmq.Socket[bytes], address: str) -> None:
    """Connect with the version of the last lookup. Queued messages are dropped."""
    with suppress(zmq.ZMQError):  # libzmq has given up the connection already
        socket.disconnect(f"tcp://{address}")
    set_version(socket, address)
    socket.connect(f"tcp://{address}")


def _uses_ipv6(address: str) -> bool:
    return address.startswith("[") or _is_ipv6_name.get(host_name_of(address), False)


def begin_lookup(address: str) -> None:
    """Find out in the background which IP version an address needs. Does nothing if its host is an IP address."""
    name = host_name_of(address)
    lookup = os.getpid(), name
    if not name or lookup in _lookups:
        return
    _lookups.add(lookup)
    if not start_hidden(partial(_look_up, name)):
        _lookups.discard(lookup)


def _look_up(name: str) -> None:
    with suppress(OSError):
        _is_ipv6_name[name] = family_of(name) == AF_INET6
    pause(LOOKUP_PAUSE_S)
    _lookups.discard((os.getpid(), name))
