"""Uses the socket below a transport. The kernel receives packets also while the gateway is paused."""

import asyncio
import select
import socket
import struct
from contextlib import suppress
from typing import Final

_LAST_DATA_SENT: Final = struct.Struct("44xI")
_LAST_DATA_RECEIVED: Final = struct.Struct("52xI")
_LAST_ACK_RECEIVED: Final = struct.Struct("56xI")
"""Fields of Linux's `tcp_info`. Each has the milliseconds since its event, or at first since the handshake."""


def age_s(transport: asyncio.BaseTransport) -> float:
    """How long a new connection has waited for the gateway. Call this before the first data are sent."""
    return _elapsed_s(transport, _LAST_DATA_SENT)


def silence_s(transport: asyncio.BaseTransport) -> float:
    """The time since the client's last packet, which may be its close."""
    return _elapsed_s(transport, _LAST_ACK_RECEIVED)


def data_silence_s(transport: asyncio.BaseTransport) -> float:
    """The time since the client has last sent data."""
    return _elapsed_s(transport, _LAST_DATA_RECEIVED)


def end_sending(transport: asyncio.BaseTransport) -> None:
    """Close the sending side below a TLS transport, which has no `write_eof`. Its buffers must be empty."""
    if (own := transport.get_extra_info("socket")) is None:
        return
    # The sockets of uvloop have no `shutdown`.
    with suppress(OSError), socket.fromfd(own.fileno(), own.family, own.type) as duplicate:
        duplicate.shutdown(socket.SHUT_WR)


def has_closed(transport: asyncio.BaseTransport) -> bool:
    """Whether the client has closed its sending side. The kernel knows that before the preceding data are read."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))


def _elapsed_s(transport: asyncio.BaseTransport, field: struct.Struct) -> float:
    if (own := transport.get_extra_info("socket")) is None:  # a TLS transport has lost its connection
        return 0.0
    try:
        info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size)
    except OSError:  # the connection has ended already
        return 0.0
    return float(field.unpack(info)[0] / 1000)
