"""Finds the addresses on which a server can listen. Lets the routers of a node listen on the same TCP port, and keeps
other processes off that port. Also tests whether a port accepts connections.

Each router has its own listening socket with SO_REUSEPORT, and the kernel spreads new connections evenly over the
routers that run. But that option would also admit the routers of a second node of the same user. So the supervisor of
a node with several routers first claims the port:

1. The supervisor's socket listens without SO_REUSEPORT. Only one such socket can listen on a port, even if two nodes
   start at the same moment.
2. The supervisor replaces SO_REUSEADDR by SO_REUSEPORT. From now on only sockets with SO_REUSEPORT can be bound, even
   while no router runs. A second node never binds such a socket, because it fails at step 1.
3. The socket stops listening, so that it gets no connections, but stays bound. This step is the last one, because a
   socket with SO_REUSEADDR that does not listen would admit a second claim.
"""

import errno
import socket
import struct
import sys
from _socket import getaddrinfo  # gevent replaces the function in `socket`
from contextlib import suppress
from typing import Final

GREETING_S: Final = 1.0
"""Longest wait for the first byte from a port. A router sends it at once."""
REFUSAL_S: Final = 0.5
"""How long `is_port_closed` waits for a refusal."""


def family_of(host: str) -> socket.AddressFamily:
    """The family of a node's ports: IPv6 for an address in brackets and for a name without an IPv4 address, else IPv4.
    This blocks while the name is resolved.

    Raises:
        OSError: the name is unknown.
    """
    if host.startswith("["):
        return socket.AF_INET6
    with suppress(socket.gaierror):
        getaddrinfo(host.encode(), 0, socket.AF_INET)
        return socket.AF_INET
    # Check for IPv4 again, because the name may have been registered since the first lookup.
    families = {info[0] for info in getaddrinfo(host.encode(), 0)}
    return socket.AF_INET if socket.AF_INET in families else socket.AF_INET6


def addresses_of(host: str) -> list[tuple[socket.AddressFamily, str]]:
    """The addresses on which a server for `host` listens. This blocks while the name is resolved.

    IPv6 addresses that this machine lacks are left out if others remain: /etc/hosts lists ::1 for localhost even if
    IPv6 is switched off.

    Raises:
        OSError: the name is unknown.
    """
    if host == "[::]":
        return [(socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")]
    infos = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
    found: list[tuple[socket.AddressFamily, str]] = list(dict.fromkeys((info[0], str(info[4][0])) for info in infos))
    return [one for one in found if one[0] != socket.AF_INET6 or _has_ipv6_address(one[1])] or found


def _has_ipv6_address(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6) as trial:
            trial.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)
    return True


def bind(address: tuple[str, int], *, shared: bool = False) -> socket.socket:
    """Open a bound socket. The host [::] includes IPv4. Set `shared` if other routers listen at the same address.

    Raises:
        OSError: the address cannot be bound.
    """
    host, port = address
    bound = socket.socket(family_of(host))
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if shared:
            if sys.platform == "win32":
                raise NotImplementedError("only nodes need this")
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.bind((host.strip("[]"), port))
    except OSError:
        bound.close()
        raise
    return bound


def listen(address: tuple[str, int], *, backlog: int, shared: bool) -> socket.socket:
    """Open a listening socket that does not block. Set `shared` if other routers listen at the same address.

    Raises:
        OSError: the address cannot be bound.
    """
    listener = bind(address, shared=shared)
    try:
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener


def claim(address: tuple[str, int]) -> socket.socket:
    """Keep an address for shared listeners until the returned socket is closed.

    Raises:
        OSError: the address is in use or cannot be bound.
    """
    if sys.platform == "win32":
        raise NotImplementedError("only nodes need this")
    holder = listen(address, backlog=0, shared=False)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    holder.shutdown(socket.SHUT_RD)
    return holder


def can_share(address: tuple[str, int]) -> bool:
    """Whether a router can bind a claimed address. Linux allows it, but a sandbox that emulates Linux may not."""
    try:
        bind(address, shared=True).close()
    except OSError:
        return False
    return True


def try_connection(address: tuple[str, int], timeout_s: float) -> None:
    """Connect, and reset the connection after a router's greeting, so that the router counts no failed handshake.

    Raises:
        OSError: no connection can be made.
    """
    host, port = address
    with socket.create_connection((host.strip("[]"), port), timeout=timeout_s) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.settimeout(min(timeout_s, GREETING_S))
        with suppress(OSError):
            connection.recv(1)


def is_port_closed(address: str) -> bool:
    """Whether the machine at host:port refuses a connection, as it does after its node has ended."""
    host, _, port = address.rpartition(":")
    try:
        try_connection((host, int(port)), REFUSAL_S)
    except (OSError, ValueError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False
