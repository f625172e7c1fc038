"""Measures how long writes to a new region wait after a split.

Three nodes are under the load of several clients, and one region after the other is split at a key that is being
written. For each split, the program measures the longest write to the new region in the next seconds, and the longest
one to all other regions, because a busy machine delays both. Meanwhile it reads the directory of every node and checks
that the regions cover every key exactly once.

The run passes if no write failed and every directory was valid. The pauses depend on the machine, so they have no
limit: the report only counts the splits with a pause above --limit-ms.
"""

import asyncio
import threading
import time
from collections.abc import Sequence
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.node.admin import Address, AdminClient, AdminError
from nokv.region.route_table import tiling_fault
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import key_of
from ops.cluster_tests.program import Log, Program

CLIENTS: Final = 4
KEYS: Final = 2048
WATCH_S: Final = 2.0
"""How long the writes are measured after a split."""
PAUSE_S: Final = 0.2
"""Time before each split, in which keys of the next region are written."""
POLL_S: Final = 0.01
"""Time between two reads of a directory."""


class Options(Struct, frozen=True):
    """Options of a run."""

    splits: int = 30
    nodes: int = 3
    workers: int = 1
    writers: int = 32
    limit_ms: int = 200
    seed: int = 1


class Report(Struct):
    """The result of a run. Times are milliseconds."""

    splits: int = 0
    writes: int = 0
    longest_ms: list[int] = []
    """For each split, the longest write to the new region."""
    others_ms: list[int] = []
    """For each split, the longest write to all other regions."""
    over_limit: int = 0
    """Splits after which a write to the new region took longer than `limit_ms`."""
    failed_writes: int = 0
    directory_reads: int = 0
    directory_faults: int = 0
    """Reads of a directory that had a gap or an overlap."""
    first_fault: str = ""

    @property
    def passed(self) -> bool:
        """Whether no write failed and every directory was valid."""
        return not (self.directory_faults or self.failed_writes)


class DirectoryWatch(threading.Thread):
    """Reads the directory of each node in turn until `stop`."""

    def __init__(self, addresses: Sequence[Address], report: Report) -> None:
        super().__init__(name="directory-watch")
        self._addresses: Final = addresses
        self._report: Final = report
        self._stopping: Final = threading.Event()

    def run(self) -> None:
        report = self._report
        with AdminClient() as admin:
            while not self._stopping.wait(POLL_S):
                for address in self._addresses:
                    try:
                        routes = admin.routes(address).regions
                    except AdminError:
                        continue
                    report.directory_reads += 1
                    fault = tiling_fault([route.region for route in routes])
                    report.directory_faults += fault is not None
                    report.first_fault = report.first_fault or fault or ""

    def stop(self) -> None:
        """End the thread."""
        self._stopping.set()
        self.join()


class Load:
    """Writers that record the duration of each write."""

    def __init__(self, clients: Sequence[nokv.AsyncClient], keys: Sequence[bytes], report: Report) -> None:
        self._clients: Final = clients
        self._keys: Final = keys
        self._report: Final = report
        self.writes: list[tuple[bytes, float, float]] = []
        """Key, start and end of each write, in seconds of the monotonic clock."""
        self.next_region: Sequence[bytes] = keys
        """Keys of the region that is created next. Every other write goes there."""
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, writers: int) -> None:
        """Start the writers."""
        clients = self._clients
        self._tasks = [asyncio.create_task(self._write(clients[at % len(clients)], at)) for at in range(writers)]

    async def stop(self) -> None:
        """Stop the writers after their current writes."""
        self._stopping = True
        await asyncio.gather(*self._tasks)

    async def _write(self, client: nokv.AsyncClient, seed: int) -> None:
        rng = Random(seed)
        while not self._stopping:
            key, began = rng.choice(rng.choice((self._keys, self.next_region))), time.monotonic()
            try:
                await client.put(key, b"v" * 64)
            except nokv.NokvError:
                self._report.failed_writes += 1
            self._report.writes += 1
            self.writes.append((key, began, time.monotonic()))


async def measure(cluster: LocalCluster, options: Options, report: Report, log: Log) -> None:
    """Split under load, and find the longest write to each new region."""
    keys = sorted(key_of(number) for number in range(KEYS))
    clients = [nokv.AsyncClient(cluster.url, timeout=20) for _ in range(CLIENTS)]
    async with nokv.AsyncClient(cluster.url, timeout=20) as administrator:
        load = Load(clients, keys, report)
        load.start(options.writers)
        await asyncio.sleep(WATCH_S)
        share = KEYS // (options.splits + 1)
        for number in Random(options.seed).sample(range(1, options.splits + 1), options.splits):
            split_key = keys[number * share]
            load.next_region = keys[number * share : (number + 1) * share]
            await asyncio.sleep(PAUSE_S)
            load.writes.clear()
            parts = await administrator.cluster.split(split_key)
            new = next(part for part in parts if part.start == split_key)
            await asyncio.sleep(WATCH_S)
            report.splits += 1
            for longest_ms, is_new in ((report.longest_ms, True), (report.others_ms, False)):
                took_s = [ended - began for key, began, ended in load.writes if new.covers(key) is is_new]
                longest_ms.append(round(1000 * max(took_s, default=WATCH_S)))
            log(f"split {report.splits}: longest write {report.longest_ms[-1]} ms, others {report.others_ms[-1]} ms")
        await load.stop()
    for client in clients:
        await client.close()
    report.over_limit = sum(took_ms > options.limit_ms for took_ms in report.longest_ms)


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    report = Report()
    with LocalCluster(nodes=options.nodes, workers=options.workers, regions=1) as cluster:
        watch = DirectoryWatch([node.address for node in cluster.nodes], report)
        watch.start()
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                runner.run(measure(cluster, options, report, log))
        finally:
            watch.stop()
    return report


PROGRAM: Final = Program(
    "nokv.split-pauses.v1",
    Options,
    run,
    __doc__,
    {
        "writers": {"help": "of all clients together"},
        "limit_ms": {"help": "count the splits with a longer write to the new region"},
    },
)
