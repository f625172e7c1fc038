"""The gateway's wall clock, limited by the time of the cluster. Commands compare it with expiry times since 1970, and
store it in the ids of streams, so a wrong clock of the gateway's machine would delete keys early.

The limits are offsets from the monotonic clock, and so hold between two measurements and during an outage.

- The time is never later than the oracle's time, because the oracle is never behind the majority of the nodes' clocks.
- The oracle can be ahead of those clocks. So the time may be earlier than the oracle's by CLOCK_SKEW_MS_MAX, or by the
  lead that the oracle reports. If the gateway may not read that report, the time has no lower limit.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

import nokv
from nokv.proto.ids import Ts, physical_ms

CLOCK_SKEW_MS_MAX: Final = 5000
"""The largest tolerated difference between the oracle's clock and the wall clock.

Times since 1970 in commands usually refer to the oracle's clock, by which values expire. That clock may jump by this
much after a crash. If the difference is larger, the times refer to the clocks of the nodes.
"""
MEASURE_EVERY_S: Final = 1.0
ROUNDING_MS: Final = 2
"""Both the timestamp and the monotonic clock are rounded down to milliseconds."""


class ClusterClock:
    """Milliseconds since 1970. Before the first measurement, this is the wall clock."""

    def __init__(self, db: nokv.AsyncClient, wall_ms: Callable[[], int], monotonic_ms: Callable[[], int]) -> None:
        self._db: Final = db
        self._wall_ms: Final = wall_ms
        self._monotonic_ms: Final = monotonic_ms
        self._low_ms: int | None = None
        self._high_ms: int | None = None

    def now_ms(self) -> int:
        """The wall clock, or the nearest time that agrees with the cluster."""
        time_ms = self._wall_ms()
        monotonic_ms = self._monotonic_ms()
        if self._low_ms is not None:
            time_ms = max(time_ms, monotonic_ms + self._low_ms)
        if self._high_ms is not None:
            time_ms = min(time_ms, monotonic_ms + self._high_ms)
        return time_ms

    async def follow(self) -> NoReturn:
        """Measure the cluster's time until the task is cancelled."""
        while True:
            await asyncio.sleep(MEASURE_EVERY_S)
            await self.measure()

    async def measure(self) -> None:
        """Renew the limits. They stay as they are if the cluster does not answer."""
        with suppress(nokv.NokvError):
            asked_ms = self._monotonic_ms()
            oracle_ms = physical_ms(Ts(await self._db.now()))
            offset_ms = oracle_ms - self._monotonic_ms()
            self._high_ms = oracle_ms - asked_ms + ROUNDING_MS

            if self._wall_ms() >= oracle_ms - CLOCK_SKEW_MS_MAX:
                self._low_ms = offset_ms - CLOCK_SKEW_MS_MAX
            else:
                await self._limit_by_lead(offset_ms)

    async def _limit_by_lead(self, oracle_offset_ms: int) -> None:
        """Find out whether the wall clock is behind, or the oracle is ahead."""
        try:
            status = await self._db.cluster.status()
        except nokv.PermissionDeniedError:
            self._low_ms = None
            return
        oracles = [node.status.oracle for node in status.nodes if node.status is not None]
        if leads_ms := [oracle.ahead_ms for oracle in oracles if oracle.leading]:
            self._low_ms = oracle_offset_ms - max(leads_ms)
