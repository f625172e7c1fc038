"""Splits, merges, moves and replaces regions at random while they are written and read.

`--hands` operators at a time change regions: they split and merge them, transfer leaderships, move replicas between
workers and, with more than three nodes, replace replicas. The number of regions stays within bounds. Operations that
the cluster refuses, because two operators want to change the same region, are counted separately.

The run passes if every acknowledged write is there, no read has failed or returned an outdated value, the regions cover
every key exactly once, all replicas are equal, and no log contains a traceback.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.proto.control import RegionRoute
from nokv.proto.ids import StoreId
from nokv.region.route_table import tiling_fault
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.audit import read_back
from nokv.testing.lost_writes.ledger import Ledger, decode_version
from nokv.testing.lost_writes.writers import Writers, key_of
from ops.cluster_tests.load import unequal_regions
from ops.cluster_tests.program import Log, Program

REGIONS_MIN: Final = 6
"""With fewer regions, none are merged."""
REGIONS_MAX: Final = 24
"""With more regions, none are split."""
WRITERS: Final = 16
KEYS_EACH: Final = 16
READERS: Final = 4
CALL_S: Final = 30.0
"""Timeout of each call: an operation waits for others, and a request for an election."""
SETTLE_S: Final = 60.0
LOG_EVERY: Final = 50
SHOWN: Final = 10
"""Findings of each kind in the report."""


class Options(Struct, frozen=True):
    """Options of a run."""

    operations: int = 1000
    seconds: float = 1500.0
    nodes: int = 3
    workers: int = 2
    hands: int = 4
    seed: int = 1


class Report(Struct):
    """The result of a run."""

    nodes: int
    seconds: float = 0.0
    done: dict[str, int] = {}
    refused: dict[str, int] = {}
    """Refused operations by kind and error."""
    acknowledged: int = 0
    unknown: int = 0
    reads: int = 0
    regions: int = 0
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Operators:
    """Changes regions at random."""

    def __init__(self, db: nokv.AsyncClient, options: Options, log: Log, *, prefix: bytes = b"") -> None:
        """`prefix`: regions are split at keys that begin with it."""
        self._db: Final = db
        self._prefix: Final = prefix
        self._options: Final = options
        self._log: Final = log
        self._rng: Final = Random(options.seed)
        self.done: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self._changes: Final[dict[str, Callable[[tuple[RegionRoute, ...]], Awaitable[object]]]] = {
            "split": self._split,
            "merge": self._merge,
            "transfer": self._transfer,
            "move": self._move,
        }
        if options.nodes > 3:
            self._changes["replace"] = self._replace

    async def work(self, until: float) -> None:
        """One operator. It works until enough operations are done, or until this monotonic time."""
        while self.done.total() < self._options.operations and time.monotonic() < until:
            await self.change(self._rng.choice(list(self._changes)))

    async def change(self, name: str) -> None:
        """Try one operation of a kind, unless the number of regions is at its bound."""
        try:
            regions = await self._db.cluster.regions()
            if (name == "split" and len(regions) >= REGIONS_MAX) or (name == "merge" and len(regions) <= REGIONS_MIN):
                return
            await self._changes[name](regions)
        except nokv.NokvError as error:
            self.refused[f"{name} {type(error).__name__}"] += 1
            return
        self.done[name] += 1
        if self.done.total() % LOG_EVERY == 0:
            self._log(f"{self.done.total()} done  {dict(sorted(self.done.items()))}  {len(regions)} regions")

    async def _split(self, _regions: tuple[RegionRoute, ...]) -> None:
        await self._db.cluster.split(self._prefix + key_of(self._rng.randrange(1 << 30)))

    async def _merge(self, regions: tuple[RegionRoute, ...]) -> None:
        at = self._rng.randrange(len(regions) - 1)
        pair = [regions[at].region.id, regions[at + 1].region.id]
        self._rng.shuffle(pair)
        await self._db.cluster.merge(*pair)

    async def _transfer(self, regions: tuple[RegionRoute, ...]) -> None:
        region = self._rng.choice(regions).region
        await self._db.cluster.transfer_leader(region.id, self._rng.choice(region.peers).store_id)

    async def _move(self, regions: tuple[RegionRoute, ...]) -> None:
        region = self._rng.choice(regions).region
        store = self._rng.choice(region.peers).store_id
        await self._db.cluster.move_worker(region.id, store, self._rng.randrange(self._options.workers))

    async def _replace(self, regions: tuple[RegionRoute, ...]) -> None:
        region = self._rng.choice(regions).region
        others = [store for store in range(1, self._options.nodes + 1) if region.peer_on(StoreId(store)) is None]
        if others:
            old = self._rng.choice(region.peers).store_id
            await self._db.cluster.replace_peer(region.id, old, self._rng.choice(others))


class StrictReaders:
    """Reads and scans of written keys. Unlike in ops.cluster_tests.checks.readers, a failed read is a finding."""

    def __init__(self, db: nokv.AsyncClient, ledger: Ledger, seed: int) -> None:
        self._db: Final = db
        self._ledger: Final = ledger
        self._rng: Final = Random(seed)
        self.stopping = False
        self.reads = 0
        self.findings: list[str] = []

    async def read(self) -> None:
        """Read random keys, one after the other."""
        while not self.stopping:
            keys = self._ledger.keys()
            if not keys:
                await asyncio.sleep(0.01)
                continue
            key = self._rng.choice(keys)
            wanted = self._ledger.acknowledged_version(key)
            try:
                found = decode_version(await self._db.get(key))
            except nokv.NokvError as error:
                self.findings.append(f"get {key.hex()}: {type(error).__name__}: {error}")
                continue
            self._check(key, wanted, found)

    async def scan(self) -> None:
        """Scan all keys, again and again."""
        while not self.stopping:
            versions = {key: self._ledger.acknowledged_version(key) for key in self._ledger.keys()}  # noqa: SIM118 - a list
            try:
                found = {key: value async for key, value in self._db.scan()}
            except nokv.NokvError as error:
                self.findings.append(f"scan: {type(error).__name__}: {error}")
                continue
            for key, version in versions.items():
                self._check(key, version, decode_version(found.get(key)))
            await asyncio.sleep(0.2)

    def _check(self, key: bytes, wanted: int, found: int) -> None:
        self.reads += 1
        if found < wanted and not self._ledger.is_unknown(key, found):
            self.findings.append(f"{key.hex()}: version {found} after {wanted} was acknowledged")


async def change_under_load(cluster: LocalCluster, options: Options, log: Log) -> Report:
    """Change regions under load, then read all keys."""
    report, ledger = Report(options.nodes), Ledger()
    began = time.monotonic()
    async with nokv.AsyncClient(cluster.url, timeout=CALL_S) as db:
        operators = Operators(db, options, log)
        writers = Writers(db, ledger, count=WRITERS, keys_each=KEYS_EACH)
        readers = StrictReaders(db, ledger, options.seed)
        writers.start()
        reading = [asyncio.create_task(readers.read()) for _ in range(READERS)] + [asyncio.create_task(readers.scan())]
        await asyncio.gather(*(operators.work(began + options.seconds) for _ in range(options.hands)))
        readers.stopping = True
        await asyncio.gather(*reading)
        await writers.stop()
        lost = await read_back(db, ledger)
    report.seconds = round(time.monotonic() - began, 1)
    report.done, report.refused = dict(sorted(operators.done.items())), dict(sorted(operators.refused.items()))
    report.acknowledged, report.unknown, report.reads = ledger.acknowledged, ledger.unknown, readers.reads
    report.findings += [f"lost: {finding}" for finding in lost[:SHOWN]] + readers.findings[:SHOWN]
    if operators.done.total() < options.operations:
        report.findings.append(f"only {operators.done.total()} operations in {options.seconds:g} s")
    return report


def check_cluster(cluster: LocalCluster, report: Report) -> None:
    """Check ranges, replicas and logs after the load has ended."""
    until = time.monotonic() + SETTLE_S
    while True:
        routes = cluster.routes()
        fault = tiling_fault([route.region for route in routes])
        if fault is None or time.monotonic() > until:
            break
        time.sleep(0.2)
    report.regions = len(routes)
    if fault is not None:
        report.findings.append(f"the regions do not cover every key exactly once: {fault}")
    report.findings += [f"replicas differ: {text}" for text in unequal_regions(cluster, settle_s=SETTLE_S)[:SHOWN]]
    report.findings += cluster.complaints()[:SHOWN]


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    with LocalCluster(nodes=options.nodes, workers=options.workers, regions=REGIONS_MIN) as cluster:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            report = runner.run(change_under_load(cluster, options, log))
        check_cluster(cluster, report)
    return report


PROGRAM: Final = Program(
    "nokv.region-chaos.v1",
    Options,
    run,
    __doc__,
    {"seconds": {"help": "end after this time, also with fewer operations"}, "hands": {"help": "concurrent operators"}},
)
