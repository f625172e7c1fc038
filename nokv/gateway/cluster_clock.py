"""The gateway's wall clock, limited by the time of the cluster. Commands compare it with expiry times since 1970, and
store it in the ids of streams, so a clock that is ahead would delete keys early.

- The time is never later than the oracle's time, because the oracle is never behind the majority of the nodes' clocks.
- The limit is an offset from the monotonic clock, and so holds between two measurements and during an outage.
- There is no lower limit. A clock that is behind only lets keys live longer, and programs on the gateway's machine
  compute their expiry times with that clock.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

import nokv
from nokv.proto.ids import Ts, physical_ms

MEASURE_EVERY_S: Final = 1.0
ROUNDING_MS: Final = 2
"""Both the timestamp and the monotonic clock are rounded down to milliseconds."""


class ClusterClock:
    """Milliseconds since 1970. Before the first measurement, this is the wall clock."""

    def __init__(self, db: nokv.AsyncClient, wall_ms: Callable[[], int], monotonic_ms: Callable[[], int]) -> None:
        self._db: Final = db
        self._wall_ms: Final = wall_ms
        self._monotonic_ms: Final = monotonic_ms
        self._offset_ms: int | None = None

    def now_ms(self) -> int:
        """The wall clock, or the time of the cluster if that is earlier."""
        if self._offset_ms is None:
            return self._wall_ms()
        return min(self._wall_ms(), self._monotonic_ms() + self._offset_ms)

    async def follow(self) -> NoReturn:
        """Measure the cluster's time until the task is cancelled."""
        while True:
            await asyncio.sleep(MEASURE_EVERY_S)
            await self.measure()

    async def measure(self) -> None:
        """Renew the limit. It stays as it is if the cluster does not answer."""
        with suppress(nokv.NokvError):
            asked_ms = self._monotonic_ms()
            self._offset_ms = physical_ms(Ts(await self._db.now())) - asked_ms + ROUNDING_MS
