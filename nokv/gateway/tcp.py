"""Asks the kernel about a connection. The kernel receives packets also while the gateway is paused."""

import asyncio
import select
import socket
import struct
from typing import Final

_LAST_DATA_SENT: Final = struct.Struct("44xI")
_LAST_ACK_RECEIVED: Final = struct.Struct("56xI")
"""Two fields of Linux's `tcp_info`. Each has the milliseconds since its event, or at first since the handshake."""


def age_s(transport: asyncio.BaseTransport) -> float:
    """How long a new connection has waited for the gateway. Call this before the first data are sent."""
    return _elapsed_s(transport, _LAST_DATA_SENT)


def silence_s(transport: asyncio.BaseTransport) -> float:
    """The time since the client's last packet, which may be its close."""
    return _elapsed_s(transport, _LAST_ACK_RECEIVED)


def has_closed(transport: asyncio.BaseTransport) -> bool:
    """Whether the client has closed its sending side. The kernel knows that before the preceding data are read."""
    poll = select.poll()
    poll.register(transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
    return bool(poll.poll(0))


def _elapsed_s(transport: asyncio.BaseTransport, field: struct.Struct) -> float:
    try:
        info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, field.size)
    except OSError:  # the connection has ended already
        return 0.0
    return float(field.unpack(info)[0] / 1000)
