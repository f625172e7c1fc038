"""Measures the CPU time that one watch adds to the workers. It runs in version_process.py, with any version of NoKV.

The process reads one `Step` from each line of its standard input, and answers with a `Cost`. It stops its cluster when
the input is closed.

- A case runs twice, with and without a consumer. The cost is the difference.
- The changes are waiting when the event happens, so the leader must find all of them. Only a start precedes them.
- A measurement ends after a few further changes, so it includes a second search if the consumer needs one.
"""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, closing
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec import Struct

import nokv
from nokv.client.tail import Tail, history_of
from nokv.proto.ids import Ts
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.bench.watch_search import data

CHANGES: Final = 1000
BATCHES: Final = 10
"""The changes are written in this many calls. Single puts would cost more than the search that is measured."""
FURTHER_CHANGES: Final = 3
IDLE_S: Final = 1.0
"""Time in which the CPU time of idle workers is measured."""
TTL_S: Final = 86_400.0
FOLLOWER: Final = 2
LEADER: Final = 3
"""The store that leads the region when a run begins."""

State = Literal["plain", "overwritten", "expiring"]
Event = Literal["start", "resume", "failover", "split", "restart"]
Pair = tuple[bytes, bytes | None]
Changes = AsyncGenerator[Pair]
Consumer = Callable[[nokv.AsyncClient, int], Changes]


async def watch(db: nokv.AsyncClient, position: int) -> Changes:
    """The changes of all keys after a position. With 0, the watch begins now and first yields an empty pair."""
    async with db.watch(since=position or None) as changes:
        if not position:
            yield b"", None
        async for change in changes:
            yield change.key, change.value


async def backup_log(db: nokv.AsyncClient, position: int) -> Changes:
    """Like `watch`, with the reader of a continuous backup. A whole backup would also read all keys for its base."""
    origin, now = await history_of(db)
    after = Ts(position or now)
    with closing(Tail(db, origin)) as tail:
        # The backup of 0.8 runs this task beside its reads.
        recording = asyncio.create_task(getattr(tail, "keep_recording", asyncio.Event().wait)())
        try:
            if not position:
                yield b"", None
            while True:
                with closing(await tail.read(after)) as window:
                    while not window.is_done:
                        for change in window.take(whole=False):
                            yield change.key, change.value
                        after = window.taken_ts
        finally:
            recording.cancel()


CASES: Final[dict[str, tuple[Consumer, Event]]] = {
    "start": (watch, "start"),
    "resume": (watch, "resume"),
    "failover": (watch, "failover"),
    "split": (watch, "split"),
    "log-start": (backup_log, "start"),
    "log-resume": (backup_log, "resume"),
    "log-failover": (backup_log, "failover"),
    "restart": (watch, "restart"),
    "log-restart": (backup_log, "restart"),
}


class Step(Struct, frozen=True):
    """A case, and the state of the data before it. States must come in the order of `State`."""

    state: State
    case: str


class Cost(Struct, frozen=True):
    """The CPU time of all workers with and without the consumer, in a period of `duration_s`."""

    with_s: float
    without_s: float
    duration_s: float

    @property
    def added_s(self) -> float:
        """The CPU time that the consumer has caused."""
        return self.with_s - self.without_s


class Run:
    """One run of a case. Without a consumer, it makes the same writes and causes the same event."""

    def __init__(self, cluster: LocalCluster, db: nokv.AsyncClient, keys: int, consumer: Consumer | None) -> None:
        self._cluster: Final = cluster
        self._db: Final = db
        self._keys: Final = keys
        self._consumer: Final = consumer or _no_changes
        self._has_consumer: Final = consumer is not None
        self._pending: Final = Counter[Pair]()
        """The changes that are written and have not arrived yet."""

    async def measure(self, event: Event) -> tuple[float, float]:
        """The CPU time of the workers, and the duration."""
        await self._end_record()
        position = 0 if event == "start" else await self._db.now()
        async with aclosing(self._consumer(self._db, position)) as changes:
            if event in ("failover", "split"):
                await self._keep_up(changes)
            if event != "start":
                await self._write_changes()
            if event == "restart":
                self._cluster.drain()
                self._cluster.start()
                self._cluster.wait_ready()
                await self._db.get(data.key_of(0))
            await asyncio.to_thread(data.wait_until_idle, self._cluster)
            if event == "failover":
                self._cluster.node(LEADER).kill()
            return await self._cpu_time(lambda: self._catch_up(event, changes))

    async def _cpu_time(self, work: Callable[[], Awaitable[None]]) -> tuple[float, float]:
        pids = data.worker_pids(self._cluster)
        began = time.monotonic()
        before_s = sum(map(cpu_seconds, pids))
        await work()
        return sum(map(cpu_seconds, pids)) - before_s, time.monotonic() - began

    async def idle_cores(self) -> float:
        """The CPU time of the workers for each second without requests."""
        await asyncio.to_thread(data.wait_until_idle, self._cluster)
        cpu_s, duration_s = await self._cpu_time(lambda: asyncio.sleep(IDLE_S))
        return cpu_s / duration_s

    async def _catch_up(self, event: Event, changes: Changes) -> None:
        if event == "start":
            await anext(changes)
            await self._write_changes()
        elif event == "split":
            await self._db.cluster.split(data.key_of(self._keys // 2))
        await self._receive(changes)
        await self._keep_up(changes)

    async def _end_record(self) -> None:
        """Change the leader, because its record of recent changes outlasts the consumer of the previous run."""
        (region,) = self._cluster.topology.regions
        await self._db.cluster.transfer_leader(region.id, FOLLOWER)
        await self._db.cluster.transfer_leader(region.id, LEADER)

    async def _write_changes(self) -> None:
        keys = data.spread_keys(self._keys, CHANGES)
        for batch in range(BATCHES):
            await self._write(keys[batch::BATCHES])

    async def _keep_up(self, changes: Changes) -> None:
        for number in range(FURTHER_CHANGES):
            await self._write([data.key_of(number)])
            await self._receive(changes)

    async def _write(self, keys: list[bytes]) -> None:
        pairs = dict.fromkeys(keys, b"%d" % time.monotonic_ns())
        await self._db.put_many(pairs)
        self._pending.update(pairs.items())

    async def _receive(self, changes: Changes) -> None:
        """Take each written change exactly once.

        Raises:
            ClusterError: a change is missing or unexpected.
        """
        try:
            async with asyncio.timeout(data.TIMEOUT_S):
                while self._has_consumer and self._pending:
                    pair = await anext(changes)
                    if not self._pending.pop(pair, 0):
                        raise ClusterError(f"the change {pair} was not written, or has arrived twice")
        except TimeoutError:
            raise ClusterError(f"{len(self._pending)} changes have not arrived") from None

    async def undo(self, event: Event) -> None:
        """Return to three running nodes and one region."""
        if event == "failover":
            self._cluster.start()
            self._cluster.wait_ready()
        elif event == "split":
            lower, upper = await self._db.cluster.regions()
            await self._db.cluster.merge(upper.region.id, lower.region.id)


async def _no_changes(_db: nokv.AsyncClient, _position: int) -> Changes:
    yield b"", None


async def measure(cluster: LocalCluster, keys: int, case: str) -> Cost:
    """Run a case without and with its consumer."""
    consumer, event = CASES[case]
    async with nokv.AsyncClient(cluster.url, timeout=data.TIMEOUT_S) as db:
        run = Run(cluster, db, keys, None)
        without_s, shorter_s = await run.measure(event)
        idle_cores = await run.idle_cores()
        await run.undo(event)

    async with nokv.AsyncClient(cluster.url, timeout=data.TIMEOUT_S) as db:
        run = Run(cluster, db, keys, consumer)
        with_s, duration_s = await run.measure(event)
        await run.undo(event)
    return Cost(with_s, without_s + idle_cores * (duration_s - shorter_s), duration_s)


def overwrite_tenth(cluster: LocalCluster, keys: int, state: State) -> None:
    """Overwrite every tenth key. Each state has its own keys, which differ from those that the cases change."""
    first, ttl = (5, TTL_S) if state == "expiring" else (7, None)
    with nokv.Client(cluster.url, timeout=data.TIMEOUT_S) as db:
        db.loader(((data.key_of(number), b"w") for number in range(first, keys, 10)), ttl=ttl).run()


def main() -> int:
    """Answer steps. The arguments are the directory of the loaded data, and the number of keys."""
    directory = Path(sys.argv[1])
    keys = int(sys.argv[2])
    data.prepare(directory, keys)

    state: State = "plain"
    with data.copy_of(directory) as copy, data.three_nodes(copy) as cluster:
        for line in sys.stdin:
            step = msgspec.json.decode(line, type=Step)
            if step.state != state:
                state = step.state
                overwrite_tenth(cluster, keys, state)
            cost = asyncio.run(measure(cluster, keys, step.case))
            print(msgspec.json.encode(cost).decode(), flush=True)
    return 0
