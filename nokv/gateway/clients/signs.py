"""Produces *signs of life*, which are bytes that keep a waiting client from timing out.

A client restarts its timeout with each reply, or with each byte. So the gateway holds back the QUEUED replies of a
MULTI block and sends them one by one. If no reply is held, it sends one more byte of a push message that the client
ignores.
"""

from typing import Final

from nokv.gateway.resp import Reply, encode

SIGN_S: Final = 0.05
"""Time between two signs of life."""
HELD_REPLIES_MAX: Final = 8192
"""The most QUEUED replies that are held back. They provide enough signs of life for the longest EXEC."""
WORKING: Final = b">3\r\n$7\r\nworking\r\n$0\r\n\r\n+"
"""The beginning of a push message, which each further sign extends by one byte.

Separate messages could exhaust the stack of a client's recursive parser.
"""
NOTICE: Final = b">2\r\n$8\r\nMIGRATED\r\n:0\r\n"
"""A maintenance notice that only restarts the client's timeout.

The asyncio client of redis-py has the same name as the synchronous client, but single bytes do not restart its timeout.
"""


class Signs:
    """The replies that are held back, and the push message that is partly sent."""

    def __init__(self) -> None:
        self.held: Final[list[Reply]] = []
        self.quiet_ticks = 0
        """The number of SIGN_S intervals since bytes were last received, or a reply was sent."""
        self._push_end = b""

    def release(self, kept: int) -> list[Reply]:
        """Remove and return the held replies, except for the last `kept` replies."""
        replies = self.held[: -kept or None]
        del self.held[: len(replies)]
        return replies

    def before_reply(self) -> bytes:
        """The bytes that must precede the next reply."""
        self.quiet_ticks = 0
        end = self._push_end
        self._push_end = b""
        return end

    def next_sign(self, protocol: int, *, may_push: bool, as_notice: bool = False) -> bytes:
        """The bytes of a sign of life. The result is empty if no sign can be sent to this client."""
        if self.held:
            return self.before_reply() + encode(self.held.pop(0), protocol)
        if not may_push:
            return b""
        if as_notice:
            return self.before_reply() + NOTICE
        sign = b"." if self._push_end else WORKING
        self._push_end = b"\r\n"
        return sign
