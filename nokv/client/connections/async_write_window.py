"""Limits the bytes of the large writes that an asynchronous client has in flight to one node.

The node must read whatever arrives, so it could only refuse further writes, after they have taken memory and delayed
the small requests on the same connection. A blocking client needs no window, because each thread waits for its replies.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

from nokv.client.connections.link import NOT_YET, UNSENT, Answer
from nokv.proto.errors import ServerIsBusy, encode_error
from nokv.proto.frame import Kind

WINDOW_BYTES: Final = 8 << 20
"""No further write begins while this much is in flight: twice the largest send buffer of TCP on Linux."""
WINDOW_IS_FULL: Final[Answer] = Kind.ERROR, encode_error(ServerIsBusy("earlier large writes of this client come first"))
"""The answer to a write that has not got its turn in time. It is handled like the refusal of the node."""
NODE_IS_SILENT: Final[Answer] = UNSENT, NOT_YET + b": earlier large writes have got no answer"
"""The answer to the waiting writes after a timeout. They all try another replica, instead of timing out in turns."""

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

    async def enter(self, size_bytes: int, due: float) -> Answer | None:
        """Wait for the turn of a write, which must then call `leave`. Or return why it is not sent."""
        if self.is_open:
            self._bytes += size_bytes
            return None
        turn: asyncio.Future[bool | None] = asyncio.get_running_loop().create_future()
        self._waiting.append((turn, size_bytes))
        try:
            has_turn = await self._wait(turn, due)
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():
                self.leave(size_bytes)
            raise
        if has_turn is None:
            return WINDOW_IS_FULL
        return None if has_turn else NODE_IS_SILENT

    def note_answer(self, answer: Answer) -> None:
        """End all waits if the node has not answered a write."""
        while self._waiting and answer[0] not in (Kind.OK, Kind.ERROR):
            turn, _size_bytes = self._waiting.popleft()
            if not turn.done():
                turn.set_result(False)

    def leave(self, size_bytes: int) -> None:
        """End a write, and begin the next ones."""
        self._bytes -= size_bytes
        while self._waiting and self.is_open:
            turn, next_bytes = self._waiting.popleft()
            if not turn.done():
                self._bytes += next_bytes
                turn.set_result(True)
