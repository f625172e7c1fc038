"""Lets other connections run while one connection computes for a long time. All connections share one thread."""

import asyncio
from time import perf_counter
from typing import Final

SLICE_S: Final = 0.005
"""Time after which a loop over commands, keys or replies pauses."""


class TimeSlice:
    """The time that one loop has used since its last pause. The clock of uvloop would not advance meanwhile."""

    __slots__ = ("_end_s",)

    def __init__(self) -> None:
        self._end_s = perf_counter() + SLICE_S

    @property
    def is_over(self) -> bool:
        """Whether the loop must call `pause`."""
        return perf_counter() >= self._end_s

    async def pause(self) -> None:
        """Let other tasks run, and begin the next slice."""
        await asyncio.sleep(0)
        self._end_s = perf_counter() + SLICE_S
