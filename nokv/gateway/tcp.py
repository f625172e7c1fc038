"""Uses the socket below a transport. The kernel receives packets also while the gateway is paused.

Some sandboxes, such as gVisor, report all times of a connection as 0. There, a connection counts as infinitely old,
so that no abandoned command runs after a stall.
"""

import asyncio
import socket
import struct
import time
from contextlib import suppress
from functools import cache
from math import inf
from typing import Final

from nokv.system import tcp

_LAST_DATA_SENT: Final = struct.Struct("44xI")
_LAST_ACK_RECEIVED: Final = struct.Struct("56xI")
"""Fields of Linux's `tcp_info`. Each has the milliseconds since its event, or at first since the handshake."""
_PROBE_S: Final = 0.025
"""More than two ticks of the kernel's clock, which ticks at least 100 times per second."""
_DISCARDED_BYTES: Final = 256 << 10
"""The size of a read from a closing connection."""


@cache
def times_advance() -> bool:
    """Whether the kernel measures the times of connections. The first call blocks while it watches an idle one."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname(), 5) as own:
            before = tcp.info(own, _LAST_ACK_RECEIVED.size)
            time.sleep(_PROBE_S)
            after = tcp.info(own, _LAST_ACK_RECEIVED.size)
        fields = _LAST_DATA_SENT, _LAST_ACK_RECEIVED
        return all(field.unpack_from(after) > field.unpack_from(before) for field in fields)
    except OSError, struct.error:  # there is no loopback interface, or `tcp_info` lacks the fields
        return False


def age_s(transport: asyncio.BaseTransport) -> float:
    """An upper limit of the time that a new connection has waited. Call this before the first data are sent."""
    return _elapsed_s(transport, _LAST_DATA_SENT) if times_advance() else inf


def silence_s(transport: asyncio.BaseTransport) -> float:
    """A lower limit of the time since the client's last packet, which may be its close."""
    return _elapsed_s(transport, _LAST_ACK_RECEIVED) if times_advance() else 0.0


async def close_when_silent(transport: asyncio.Transport, for_s: float) -> None:
    """Close the sending side below a TLS transport, which has no `write_eof`. Its buffers must be empty.

    Then discard the client's data until it closes too, or has been silent for `for_s`. A closed TLS transport does not
    report such data, so a duplicate of its socket takes over.
    """
    if (own := transport.get_extra_info("socket")) is None:
        return
    loop = asyncio.get_running_loop()
    with suppress(OSError, TimeoutError), socket.fromfd(own.fileno(), own.family, own.type) as duplicate:
        transport.abort()
        duplicate.setblocking(False)
        duplicate.shutdown(socket.SHUT_WR)
        while await asyncio.wait_for(loop.sock_recv(duplicate, _DISCARDED_BYTES), for_s):
            await asyncio.sleep(0)  # let other tasks run, because sock_recv does not yield while data wait


def has_closed(transport: asyncio.BaseTransport) -> bool:
    """Whether the client has closed its sending side. The kernel knows that before the preceding data are read."""
    return tcp.has_peer_closed(transport.get_extra_info("socket").fileno())


def _elapsed_s(transport: asyncio.BaseTransport, field: struct.Struct) -> float:
    if (own := transport.get_extra_info("socket")) is None:  # a TLS transport has lost its connection
        return 0.0
    try:
        info = tcp.info(own, field.size)
    except OSError:  # the connection has ended already
        return 0.0
    return float(field.unpack(info)[0] / 1000)
