"""Limits the bytes of the large writes that an asynchronous client has in flight to one node.

The node cannot enforce this limit, because it must read whatever arrives. It could refuse writes only after they have
taken memory and delayed the small requests on the same connection. A blocking client needs no window, because each
thread waits for its replies.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from nokv.client.connections.link import NOT_YET, UNSENT, Answer
from nokv.proto.errors import ServerIsBusy, encode_error
from nokv.proto.frame import Kind

WINDOW_BYTES: Final = 8 << 20
"""No further write begins while this much is in flight: twice the largest send buffer of TCP on Linux."""
FIRST_WRITES_BYTES: Final = 4 * WINDOW_BYTES
"""A higher limit for a write to regions that have no write in flight. Without it, the writes to a stalled region would
block all other regions."""
WINDOW_IS_FULL: Final[Answer] = Kind.ERROR, encode_error(ServerIsBusy("earlier large writes of this client come first"))
"""The answer to a write that has not got its turn in time. It is handled like the refusal of the node."""
NODE_IS_SILENT: Final[Answer] = UNSENT, NOT_YET + b": earlier large writes have got no answer"
"""The answer to the waiting writes of a region after a timeout. They try another replica instead of timing out too."""

Wait = Callable[[asyncio.Future[bool | None], float], Awaitable[bool | None]]
"""See AsyncNet.wait."""


class LargeWrite(NamedTuple):
    """The requests that a call sends to one node together."""

    region_ids: frozenset[int]
    size_bytes: int


class WriteWindow:
    """The large writes to one node. Writes to the same regions begin in the order of their arrival."""

    def __init__(self, wait: Wait) -> None:
        self._wait: Final = wait
        self._bytes = 0
        self._in_flight: Final = Counter[frozenset[int]]()
        self._waiting: Final[dict[asyncio.Future[bool | None], LargeWrite]] = {}

    def is_open(self, write: LargeWrite) -> bool:
        """Whether `enter` returns at once."""
        return self._bytes < (WINDOW_BYTES if write.region_ids in self._in_flight else FIRST_WRITES_BYTES)

    async def enter(self, write: LargeWrite, due: float) -> Answer | None:
        """Wait for the turn of a write. Returns None if the write may begin, and the caller must then call `leave`.
        Otherwise returns an answer that says why the write is not sent."""
        if self.is_open(write):
            self._begin(write)
            return None
        turn: asyncio.Future[bool | None] = asyncio.get_running_loop().create_future()
        self._waiting[turn] = write
        try:
            has_turn = await self._wait(turn, due)
        except asyncio.CancelledError:
            if not turn.cancelled() and turn.result():
                self.leave(write)
            raise
        finally:
            del self._waiting[turn]
        if has_turn is None:
            return WINDOW_IS_FULL
        return None if has_turn else NODE_IS_SILENT

    def note_answer(self, region_id: int, answer: Answer) -> None:
        """End the waits for a region that has not answered a write."""
        if answer[0] in (Kind.OK, Kind.ERROR):
            return
        for turn, write in self._waiting.items():
            if region_id in write.region_ids and not turn.done():
                turn.set_result(False)

    def leave(self, write: LargeWrite) -> None:
        """End a write, and begin the next ones."""
        self._bytes -= write.size_bytes
        self._in_flight[write.region_ids] -= 1
        if not self._in_flight[write.region_ids]:
            del self._in_flight[write.region_ids]
        for turn, waiting in self._waiting.items():
            if self.is_open(waiting) and not turn.done():
                self._begin(waiting)
                turn.set_result(True)

    def _begin(self, write: LargeWrite) -> None:
        self._bytes += write.size_bytes
        self._in_flight[write.region_ids] += 1
