"""Measures the delays of a watch of all keys, on one node with default settings and under steady writes.

Each value is the time at which its write began. So the lag of a change includes the duration of its write.
"""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.bench.watch_search import data
from ops.cluster_tests.program import Log

WRITES_PER_S: Final = 100
BATCH_KEYS: Final = 10_000
LAG_S_MAX: Final = 1.0
FIRST_CHANGE_S_MAX: Final = 2.0
RECOVERY_S_MAX: Final = 10.0
STEADY_S: Final = 5.0
"""A watch has recovered when its lag has stayed below LAG_S_MAX for this long."""
POLL_S: Final = 0.005


class Delays(Struct, frozen=True):
    """The delays of one watch. A recovery lasts from the acknowledgement of a batch until its last key, and the last
    change with a lag of LAG_S_MAX or more, have arrived."""

    first_change_s: float
    scattered_recovery_s: float
    adjacent_recovery_s: float

    @property
    def is_within_limits(self) -> bool:
        """Whether no delay exceeds its limit."""
        recovery_s = max(self.scattered_recovery_s, self.adjacent_recovery_s)
        return self.first_change_s <= FIRST_CHANGE_S_MAX and recovery_s <= RECOVERY_S_MAX


class Round:
    """Steady writes, and one new watch in a client of its own."""

    def __init__(self, writer: nokv.AsyncClient, watcher: nokv.AsyncClient, keys: int, log: Log) -> None:
        self._writer: Final = writer
        self._watcher: Final = watcher
        self._keys: Final = keys
        self._log: Final = log
        self._random: Final = Random()
        self._pending: Final[set[tuple[bytes, bytes | None]]] = set()
        """The changes that were written after the watch began, and have not arrived yet."""
        self._is_watching = False
        self._arrived_at = 0.0
        self._behind_at = 0.0
        self._lag_s_max = 0.0

    async def measure(self) -> Delays:
        """Begin the watch, and write both batches."""
        async with asyncio.TaskGroup() as group:
            writing = group.create_task(self._write_steadily(group))
            await asyncio.sleep(1.0)

            began = time.monotonic()
            watching = group.create_task(self._watch())
            while not self._arrived_at:
                await asyncio.sleep(POLL_S)
            first_change_s = time.monotonic() - began
            self._log(f"  first change after {first_change_s:.3f} s")

            first = self._random.randrange(self._keys - BATCH_KEYS)
            adjacent = [data.key_of(first + at) for at in range(BATCH_KEYS)]
            scattered_s = await self._recovery_s("scattered", data.spread_keys(self._keys, BATCH_KEYS))
            adjacent_s = await self._recovery_s("adjacent", adjacent)

            writing.cancel()
            while self._pending:
                await asyncio.sleep(POLL_S)
            watching.cancel()
        return Delays(first_change_s, scattered_s, adjacent_s)

    @property
    def missing(self) -> int:
        """The number of changes that have not arrived yet."""
        return len(self._pending)

    async def _recovery_s(self, name: str, keys: Sequence[bytes]) -> float:
        self._lag_s_max = 0.0
        began = time.monotonic()
        value = await self._write(keys)
        written_at = time.monotonic()

        while (keys[-1], value) in self._pending:
            await asyncio.sleep(POLL_S)
        delivered_at = time.monotonic()
        while self._arrived_at < max(delivered_at, self._behind_at) + STEADY_S:
            await asyncio.sleep(POLL_S)

        recovery_s = max(delivered_at, self._behind_at) - written_at
        self._log(
            f"  {name} batch: written in {written_at - began:.2f} s, recovered {recovery_s:.2f} s later, "
            f"highest lag {self._lag_s_max:.2f} s"
        )
        return recovery_s

    async def _write_steadily(self, group: asyncio.TaskGroup) -> None:
        due = time.monotonic()
        while True:
            group.create_task(self._write([data.key_of(self._random.randrange(self._keys))]))
            due += 1 / WRITES_PER_S
            await asyncio.sleep(due - time.monotonic())

    async def _write(self, keys: Sequence[bytes]) -> bytes:
        value = b"%d" % time.monotonic_ns()
        if self._is_watching:
            self._pending.update((key, value) for key in keys)
        await self._writer.put_many(dict.fromkeys(keys, value))
        return value

    async def _watch(self) -> None:
        async with self._watcher.watch() as changes:
            self._is_watching = True
            async for change in changes:
                assert change.value is not None
                self._pending.discard((change.key, change.value))
                self._arrived_at = time.monotonic()
                lag_s = self._arrived_at - int(change.value) / 1e9
                self._lag_s_max = max(self._lag_s_max, lag_s)
                if lag_s >= LAG_S_MAX:
                    self._behind_at = self._arrived_at


async def _measure_round(url: str, keys: int, log: Log) -> Delays:
    async with (
        nokv.AsyncClient(url, timeout=data.TIMEOUT_S) as writer,
        nokv.AsyncClient(url, timeout=data.TIMEOUT_S) as watcher,
    ):
        round_ = Round(writer, watcher, keys, log)
        try:
            return await asyncio.wait_for(round_.measure(), data.TIMEOUT_S)
        except TimeoutError:
            raise ClusterError(f"the watch has not caught up: {round_.missing} changes are missing") from None


def measure(root: Path, keys: int, rounds: int, log: Log) -> list[Delays]:
    """Measure one new watch in each round. The rounds only overwrite keys, so they need no copy of the data.

    Raises:
        ClusterError: a change has not arrived.
    """
    with LocalCluster(nodes=1, workers=1, data_dir=root / f"lag-{keys}", fixed_layout=False) as cluster:
        data.load_once(cluster, keys)
        log(f"  {keys:,} keys in {len(cluster.routes())} regions")
        delays = [asyncio.run(_measure_round(cluster.url, keys, log)) for _ in range(rounds)]
        cluster.drain()
    return delays
