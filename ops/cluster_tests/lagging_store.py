"""A store is down while far more is written than logs are kept for, and then returns.

The other stores have cut their logs, so it needs snapshots. Clients continue to write meanwhile, and the memory of the
workers must not grow with the size of the snapshots. Steps, each of which is logged:

    before     every store runs and has --megabytes of data; a light load is measured
    away       one store is killed, and the same amount is written again under other keys
    back       the store is started again; the same load is measured until it has caught up

The run passes if all replicas are equal, the store has received a snapshot, and no worker grew by more than
GROWTH_BYTES_MAX. The p99 of the load depends on the machine, so it is reported without a limit.
"""

import asyncio
import time
from asyncio import to_thread
from collections.abc import Callable, Iterable
from typing import Final

import psutil
from msgspec import Struct

import nokv
from nokv.node.admin import AdminError
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import key_of
from ops.cluster_tests.load import unequal_regions
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

MB: Final = 1_000_000
GROWTH_BYTES_MAX: Final = 64 << 20
"""Allowed growth of a worker that sends or receives a snapshot. Pages of LMDB's map do not count: the kernel frees them
when memory is needed."""
POLL_S: Final = 0.2
MEMORY_POLLS: Final = 5
"""Measurements of memory for each status request. A status is up to a second old anyway."""
CATCH_UP_S: Final = 300.0
BEHIND_MAX: Final = 1000
"""Log entries that a running follower can be behind according to a status that is a second old."""
FILLERS: Final = 32
SETTLE_S: Final = 6.0
"""Time until the last checkpoint of written data is complete. Its cost must not be measured."""
COMPARE_S: Final = 120.0
"""Replicas are compared page by page, which fails while old versions are being removed."""


class Options(Struct, frozen=True):
    """Options of a run."""

    megabytes: int = 200
    value_bytes: int = 4096
    writers: int = 8
    before_s: float = 20.0
    settings: tuple[str, ...] = ()


class Report(Struct):
    """The result of a run. Memory is that of the worker that grew most."""

    written_bytes: int = 0
    snapshots: int = 0
    replicas_equal: bool = False
    caught_up_s: float = 0.0
    sender_grew_bytes: int = 0
    receiver_grew_bytes: int = 0
    p99_before_ms: float = 0.0
    p99_meanwhile_ms: float = 0.0
    failed_writes: int = 0

    @property
    def passed(self) -> bool:
        """Whether the store recovered within the limits."""
        grew = max(self.sender_grew_bytes, self.receiver_grew_bytes)
        return self.replicas_equal and self.snapshots > 0 and grew <= GROWTH_BYTES_MAX


class MemoryGrowth:
    """The largest growth of a node's workers since this object was created."""

    def __init__(self, cluster: LocalCluster, store_id: int) -> None:
        self._workers: list[psutil.Process] = cluster.node(store_id).children("worker")
        self._began = self._most = max(self._now(), default=0)

    def measure(self) -> None:
        """Measure the current memory."""
        self._most = max(self._most, *self._now(), 0)

    @property
    def grew(self) -> int:
        """The growth in bytes."""
        return self._most - self._began

    def _now(self) -> list[int]:
        found = []
        for worker in self._workers:
            try:
                memory = worker.memory_info()
                found.append(int(memory.rss - memory.shared))
            except psutil.NoSuchProcess:
                continue
        return found


class LightLoad:
    """Some writers with pauses. Records the latencies."""

    def __init__(self, db: nokv.AsyncClient, writers: int) -> None:
        self._db = db
        self._writers = writers
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []
        self.latencies_ms: list[float] = []
        self.failed = 0

    async def __aenter__(self) -> LightLoad:
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(self._writers)]
        return self

    async def __aexit__(self, *_exc: object) -> None:
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def _write(self, number: int) -> None:
        at = 0
        while not self._stopping:
            at += 1
            began = time.perf_counter()
            try:
                await self._db.put(b"light-%d-%d" % (number, at % 50), b"v" * 128)
            except nokv.NokvError:
                self.failed += 1
            else:
                self.latencies_ms.append((time.perf_counter() - began) * 1000)
            await asyncio.sleep(0.005)

    def p99_ms(self) -> float:
        """The p99 of all writes so far."""
        ordered = sorted(self.latencies_ms)
        return ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)] if ordered else 0.0


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster of three nodes. Raises ClusterError.

    Garbage collection is off: it pauses during snapshots, which would make the load look faster than it is.
    """
    settings = {"gc.interval_ms": 0, **settings_of(options.settings)}
    with LocalCluster(nodes=3, workers=1, regions=1, settings=settings) as cluster:
        return asyncio.run(_run(cluster, options, log))


async def _run(cluster: LocalCluster, options: Options, log: Log) -> Report:
    report = Report()
    leader = cluster.routes()[0].leader_store
    away = next(node.store_id for node in cluster.nodes if node.store_id != leader)
    async with nokv.AsyncClient(cluster.url, timeout=30) as db:
        await _fill(db, options, "before")  # writes take longer when there are data
        await asyncio.sleep(SETTLE_S)
        enough = time.monotonic() + options.before_s
        async with LightLoad(db, options.writers) as load:
            await _poll(cluster, away, leader, (), lambda _caught_up: time.monotonic() >= enough)
        report.p99_before_ms = load.p99_ms()
        log(f"before     p99 {report.p99_before_ms:.1f} ms")
        cluster.node(away).kill()
        report.written_bytes = await _fill(db, options, "away")
        log(f"away       {report.written_bytes / MB:.0f} MB written without store {away}")
        await asyncio.sleep(SETTLE_S)
        leader = (await db.cluster.regions())[0].leader_store
        cluster.node(away).start()
        began = time.monotonic()
        while not _is_up(cluster, away):  # the start of the processes is not measured
            await asyncio.sleep(POLL_S)
        sender, receiver = MemoryGrowth(cluster, leader), MemoryGrowth(cluster, away)
        async with LightLoad(db, options.writers) as load:
            deadline = began + CATCH_UP_S
            growths = (sender, receiver)
            await _poll(cluster, away, leader, growths, lambda caught_up: caught_up or time.monotonic() >= deadline)
        report.caught_up_s = time.monotonic() - began
        report.p99_meanwhile_ms, report.failed_writes = load.p99_ms(), load.failed
    report.sender_grew_bytes, report.receiver_grew_bytes = sender.grew, receiver.grew
    report.snapshots = _snapshots_received(cluster, away)
    unequal = await to_thread(unequal_regions, cluster, settle_s=COMPARE_S)
    report.replicas_equal = not unequal
    for text in unequal:
        log(f"unequal    {text}")
    log(
        f"back       caught up in {report.caught_up_s:.1f} s, p99 {report.p99_meanwhile_ms:.1f} ms, leader's worker "
        f"+{report.sender_grew_bytes / MB:.0f} MB, its own +{report.receiver_grew_bytes / MB:.0f} MB, "
        f"replicas {'equal' if report.replicas_equal else 'DIFFER'}"
    )
    return report


async def _poll(
    cluster: LocalCluster, away: int, leader: int, growths: Iterable[MemoryGrowth], ended: Callable[[bool], bool]
) -> None:
    """Poll both stores until `ended` returns True. It receives whether the store that was away has caught up.

    Polling costs time, which the latencies include, so both measurements poll in the same way. The requests run in a
    thread, because the writes on the event loop would otherwise wait for them.
    """
    while not ended(await to_thread(_caught_up, cluster, away, leader)):
        for _ in range(MEMORY_POLLS):
            for growth in growths:
                growth.measure()
            await asyncio.sleep(POLL_S)


async def _fill(db: nokv.AsyncClient, options: Options, suffix: str) -> int:
    """Write `megabytes` of values under keys that end in `suffix`. Returns the number of bytes."""
    count = options.megabytes * MB // options.value_bytes
    numbers = iter(range(count))

    async def fill() -> None:
        for number in numbers:
            await db.put(key_of(number) + suffix.encode(), b"%d " % number + b"x" * options.value_bytes)

    await asyncio.gather(*(fill() for _ in range(FILLERS)))
    return count * options.value_bytes


def _is_up(cluster: LocalCluster, store_id: int) -> bool:
    """Whether the store's workers serve their regions."""
    try:
        status = cluster.status(cluster.node(store_id))
    except AdminError:
        return False
    return bool(status.regions) and bool(cluster.node(store_id).children("worker"))


def _applied(cluster: LocalCluster, store_id: int) -> int:
    """The applied index of the store's replica; 0 if the store does not answer."""
    try:
        return cluster.status(cluster.node(store_id)).regions[0].applied
    except AdminError, IndexError:
        return 0


def _snapshots_received(cluster: LocalCluster, store_id: int) -> int:
    """The number of snapshots that the store's workers have reported."""
    try:
        return sum(worker.stats.snapshots_taken for worker in cluster.status(cluster.node(store_id)).node.workers)
    except AdminError:
        return 0


def _caught_up(cluster: LocalCluster, away: int, leader: int) -> bool:
    """Whether the store has received a snapshot and is not further behind than a running follower."""
    applied = _applied(cluster, away)
    behind = _applied(cluster, leader) - applied
    return applied > 0 and behind < BEHIND_MAX and _snapshots_received(cluster, away) > 0


PROGRAM: Final = Program(
    "nokv.lagging_store.v1",
    Options,
    run,
    __doc__,
    {
        "megabytes": {"help": "written while the store is down"},
        "writers": {"help": "of the light load that is measured"},
        "before_s": {"help": "seconds of the first measurement"},
        "settings": SETTINGS,
    },
)
