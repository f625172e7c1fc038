"""Damages a node whose cluster cannot repair it: a single node, or one of the two running nodes of three.

Each round starts from a copy of the same directories, and damages one page before or after the start. One kind of
request provokes the damage, and then all kinds at once. The round measures what stays readable, kills the nodes, and
saves their directories. The node that is down does not help with that.
"""

import asyncio
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import cycle, islice, product
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.backup.errors import BackupRefusedError
from nokv.proto.region import Region
from nokv.recovery.salvage.key_ranges import KeyRanges, key_after
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import TS_BYTES, decode_key
from nokv.storage.lmdb_engine.file_format import database_name
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.cluster_tests.damage.faults import (
    PLACES,
    WAYS,
    changed_pages,
    damage_page,
    file_of,
    pages_of,
    pages_of_records,
)
from ops.cluster_tests.damage.probes import CALL_S, Probes
from ops.cluster_tests.damage.saved import Saved, is_unnoticeable, salvage
from ops.cluster_tests.program import Log

LAYOUTS: Final = {"single": 1, "one-down": 3}
"""The number of nodes in each layout. The last node is damaged, and the first of three is down."""
KEYS: Final = [b"key-%04d" % number for number in range(3000)]
REGIONS: Final = 4
CHANGES: Final = 100
CHECKPOINT_S: Final = 0.3
SERVE_S: Final = 15.0
"""Time in which the undamaged regions must serve again. It covers a restart of the worker on a busy machine."""
SHARED_SERVE_S: Final = 3.0
"""Time for which a round waits for regions that may never serve again, because a shared structure is damaged."""


class Damage(NamedTuple):
    """One of the cases. A run takes all of them in turn, in random order."""

    place: str
    way: str
    state: str


class Reach(NamedTuple):
    """What a damaged page belongs to."""

    page: str
    keys: set[bytes]
    """The keys that have a record in the page, or below it."""
    ranges: KeyRanges
    """These keys with their neighbours, which a read checks too."""
    is_shared: bool
    """Whether all regions of the worker need the page, so that the whole worker may stop."""


class Round(NamedTuple):
    """The result of a round."""

    reach: Reach
    readable: float | None
    """None if no key is intact."""
    unserved: list[Region]
    """The undamaged regions that did not serve."""
    has_wrong_answer: bool
    saved: float
    unlisted: list[bytes]
    is_excepted: bool
    """Whether docs/reference/guarantees.md allows that this damage stays unnoticed."""


class Shares(Struct):
    """A share of the keys, over all rounds."""

    mean: float
    lowest: float

    @classmethod
    def of(cls, results: Sequence[float | None]) -> Shares:
        shares = [share for share in results if share is not None]
        return cls(round(fmean(shares or [1]), 4), round(min(shares, default=1), 4))


class Report(Struct):
    """The results of all rounds."""

    rounds: int
    shared_rounds: int
    """The rounds that have damaged a structure which all regions of the worker need."""
    readable: Shares
    """The intact keys that the running cluster returns."""
    readable_unless_shared: Shares
    rounds_with_all_undamaged_regions: int
    """The rounds after which the undamaged regions returned all their keys and accepted a write."""
    saved: Shares
    """The keys that the backup has with their newest values."""
    wrong_answers: list[str]
    exceptions: list[str]
    """The rounds in which the backup does not list a loss, and the guarantees allow that."""
    failures: list[str]

    @property
    def passed(self) -> bool:
        """Whether the undamaged regions have served, and every backup has listed its losses."""
        return not self.failures


class Rounds:
    """The rounds on one cluster. The constructor starts the cluster, writes the keys, and copies the directories."""

    def __init__(self, cluster: LocalCluster, scratch: Path, random: Random) -> None:
        self._cluster: Final = cluster
        self._scratch: Final = scratch
        self._random: Final = random
        self._nodes: Final = cluster.nodes[-2:]
        self._paths: Final = [cluster.data_root / f"node-{node.store_id}" for node in self._nodes]
        self.damaged_path: Final = self._paths[-1]
        self._part: Final = self.damaged_path / "worker-00"
        self._model: Final[dict[bytes, bytes]] = {}

        cluster.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=60) as db:
            db.cluster.split(*KEYS[len(KEYS) // REGIONS :: len(KEYS) // REGIONS])
            self._write(db, len(KEYS))
            self._earlier: Final = {place: file_of(self._part, place).read_bytes() for place in PLACES}
            for node in cluster.nodes[:-2]:
                node.stop()
            for _ in range(3):
                self._write(db, CHANGES)
            self._regions: Final = [route.region for route in db.cluster.regions()]
        cluster.drain()
        for path in self._paths:
            shutil.copytree(path, scratch / path.name)

    def _write(self, db: nokv.Client, count: int) -> None:
        random = self._random
        pairs = {key: random.randbytes(6000 if random.random() < 0.02 else 40) for key in random.sample(KEYS, count)}
        db.put_many(pairs)
        self._model.update(pairs)
        time.sleep(2 * CHECKPOINT_S)  # so that the file has pages of several commits

    def run(self, damage: Damage) -> Round:
        """Run one round. Raises ClusterError if the nodes do not start without damage."""
        self._reset()
        try:
            reach = self._start_damaged(damage)
            probes, readable, unserved = asyncio.run(self._probe(reach))
        finally:
            for node in self._nodes:
                node.kill()

        try:
            saved = salvage(self._paths, self._scratch / "backups" / "saved")
        except BackupRefusedError:
            saved = Saved({}, KeyRanges([(b"", b"")]), KeyRanges(), ())
        model = probes.expected(saved.pairs)
        is_excepted = damage.way == "stale" and is_unnoticeable(file_of(self._part, damage.place))
        return Round(
            reach, readable, unserved, probes.has_wrong_answer, saved.share(model), saved.unlisted(model), is_excepted
        )

    def _reset(self) -> None:
        """Restore the content of the directories. They stay in place, because a node notices a copied directory."""
        shutil.rmtree(self._scratch / "backups", ignore_errors=True)
        for path in self._paths:
            for part in filter(Path.is_dir, list(path.iterdir())):
                shutil.rmtree(part)
            shutil.copytree(self._scratch / path.name, path, dirs_exist_ok=True)

    def _start_damaged(self, damage: Damage) -> Reach:
        if damage.state == "stopped":
            reach = self._inflict(damage)
            self._start()
            with suppress(ClusterError):
                self._cluster.wait_ready(SHARED_SERVE_S)
            return reach

        self._start()
        self._cluster.wait_ready()
        self._nodes[-1].pause()  # so that the page is still in use when it is damaged
        reach = self._inflict(damage)
        self._nodes[-1].resume()
        return reach

    def _start(self) -> None:
        for node in self._nodes:
            node.start()

    def _inflict(self, damage: Damage) -> Reach:
        file = file_of(self._part, damage.place)
        earlier = self._earlier[damage.place]
        pages = pages_of(file, damage.place)
        page = self._random.choice(changed_pages(file, pages, earlier) if damage.way == "stale" else pages)
        keys, ranges = (set(), KeyRanges()) if damage.place == "log" else _keys_of(file, page)
        # A running worker needs no old records of its log, but a starting worker must refuse a damaged log.
        is_shared = damage.state == "stopped" if damage.place == "log" else not keys
        return Reach(damage_page(file, [page], damage.way, earlier, self._random), keys, ranges, is_shared)

    async def _probe(self, reach: Reach) -> tuple[Probes, float | None, list[Region]]:
        """Provoke the damage. Returns the readable share of the intact keys, and `Round.unserved`."""
        undamaged = [region for region in self._regions if not reach.ranges.overlaps((region.start, region.end))]
        intact = self._model.keys() - reach.keys
        timeout_s = SHARED_SERVE_S if reach.is_shared else SERVE_S
        async with nokv.AsyncClient(self._cluster.url, timeout=CALL_S) as db:
            probes = Probes(self._cluster, db, dict(self._model), sorted(reach.keys), self._random)
            provocations = list(probes.provocations(self._scratch / "backups").values())
            for wave in ([self._random.choice(provocations)], provocations):
                await asyncio.gather(*(provoke() for provoke in wave))
                if unserved := await probes.wait_until_served(undamaged, timeout_s):
                    break
            readable = await probes.readable(intact, self._regions)
            if readable != intact:  # a scrub may have found the damage only now, so that the worker restarts
                await probes.wait_for_any(intact, timeout_s)
                readable = await probes.readable(intact, self._regions)
        return probes, len(readable) / len(intact) if intact else None, unserved


def _keys_of(data_file: Path, page: int) -> tuple[set[bytes], KeyRanges]:
    """`Reach.keys` and `Reach.ranges`. Both are empty for a page without records of users."""
    records = pages_of_records(data_file)
    for family in (ColumnFamily.LOCK, ColumnFamily.WRITE, ColumnFamily.DEFAULT):
        own = records[database_name(family)]
        keys = [decode_key(key if family is ColumnFamily.LOCK else key[:-TS_BYTES]) for key, _pages in own]
        if hit := [at for at, (_key, pages) in enumerate(own) if page in pages]:
            start = keys[hit[0] - 1] if hit[0] else b""
            end = key_after(keys[hit[-1] + 1]) if hit[-1] + 1 < len(keys) else b""
            return {keys[at] for at in hit}, KeyRanges([(start, end)])
    return set(), KeyRanges()


def run(
    layout: str, places: Sequence[str], damages: int, random: Random, settings: Mapping[str, object], log: Log
) -> Report:
    """Run the rounds on a new cluster. Raises ClusterError if it does not start."""
    cases = [Damage(*case) for case in product(places, WAYS, ("stopped", "running"))]
    settings = {"storage.checkpoint_ms": int(CHECKPOINT_S * 1000), **settings}
    results: list[tuple[str, Round]] = []
    with tempfile.TemporaryDirectory(prefix="nokv-damage-") as scratch, ExitStack() as stack:
        cluster = LocalCluster(nodes=LAYOUTS[layout], regions=1, settings=settings)
        stack.callback(cluster.stop)
        rounds = Rounds(cluster, Path(scratch), random)
        for damage in islice(cycle(random.sample(cases, len(cases))), damages):
            began = time.monotonic()
            result = rounds.run(damage)
            name = f"round {len(results) + 1}: {', '.join(damage)}, {result.reach.page}"
            results.append((name, result))
            failure = _failure_of(result)
            log(f"{name}: {_summary(result)} after {time.monotonic() - began:.0f} s {failure}")
            if failure:
                cluster.keep_data()
                shutil.copytree(rounds.damaged_path, cluster.data_root / f"round-{len(results)}")
                log(f"the directory and the logs of all rounds are kept in {cluster.data_root}")
    return _report(results)


def _summary(result: Round) -> str:
    reach = "a shared structure" if result.reach.is_shared else f"{len(result.reach.keys)} keys"
    readable = "no intact key" if result.readable is None else f"{result.readable:.1%} readable"
    return f"{reach} damaged, {readable}, {result.saved:.1%} saved"


def _failure_of(result: Round) -> str:
    faults = []
    if result.unserved and not result.reach.is_shared:
        faults.append(f"the undamaged regions {[region.id for region in result.unserved]} do not serve")
    if result.unlisted and not result.is_excepted:
        faults.append(f"the backup does not list {len(result.unlisted)} lost keys, such as {result.unlisted[0]!r}")
    return "; ".join(faults)


def _report(results: Sequence[tuple[str, Round]]) -> Report:
    rounds = [one for _name, one in results]
    return Report(
        rounds=len(rounds),
        shared_rounds=sum(one.reach.is_shared for one in rounds),
        readable=Shares.of([one.readable for one in rounds]),
        readable_unless_shared=Shares.of([one.readable for one in rounds if not one.reach.is_shared]),
        rounds_with_all_undamaged_regions=sum(not one.unserved for one in rounds),
        saved=Shares.of([one.saved for one in rounds]),
        wrong_answers=[name for name, one in results if one.has_wrong_answer],
        exceptions=[name for name, one in results if one.unlisted and one.is_excepted],
        failures=[f"{name}: {_failure_of(one)}" for name, one in results if _failure_of(one)],
    )
