"""Limits the bytes of the large writes that an asynchronous client has in flight to one node.

The node must read whatever arrives, so it could only refuse further writes, after they have taken memory and delayed
the small requests on the same connection. A blocking client needs no window, because each thread waits for its replies.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from nokv.client.connections.link import Answer
from nokv.proto.errors import ServerIsBusy, encode_error
from nokv.proto.frame import Kind

WINDOW_BYTES: Final = 8 << 20
"""No further write begins while this much is in flight: twice the largest send buffer of TCP on Linux."""
WINDOW_IS_FULL: Final[Answer] = Kind.ERROR, encode_error(ServerIsBusy("earlier large writes of this client come first"))
"""The answer to a write that has not got its turn in time. It is handled like the refusal of the node."""

Wait = Callable[[asyncio.Future[bool | None], float], Awaitable[bool | None]]
"""See AsyncNet.wait."""


class WriteWindow:
    """The large writes to one node. They begin in the order of their arrival."""

    def __init__(self, wait: Wait) -> None:
        self._wait: Final = wait
        self._bytes = 0
        self._waiting: Final[deque[tuple[asyncio.Future[bool | None], int]]] = deque()

    @property
    def is_open(self) -> bool:
        """Whether `enter` returns at once."""
        return self._bytes < WINDOW_BYTES

    async def enter(self, size_bytes: int, due: float) -> bool:
        """Wait for the turn of a write, which must then call `leave`. Returns False if `due` comes first."""
        if self.is_open:
            self._bytes += size_bytes
            return True
        turn: asyncio.Future[bool | None] = asyncio.get_running_loop().create_future()
        self._waiting.append((turn, size_bytes))
        try:
            return bool(await self._wait(turn, due))
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():
                self.leave(size_bytes)
            raise

    def leave(self, size_bytes: int) -> None:
        """End a write, and begin the next ones."""
        self._bytes -= size_bytes
        while self._waiting and self.is_open:
            turn, next_bytes = self._waiting.popleft()
            if not turn.done():
                self._bytes += next_bytes
                turn.set_result(True)
