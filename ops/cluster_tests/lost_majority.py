"""Loses the majority of a cluster under a bank workload, and recovers the survivors with `nokv-node recover`.

Each case runs on a new cluster with default settings, of which 2 of 3 or 3 of 5 nodes are lost:

    one-by-one   the last of the lost nodes works on with the survivors for a while
    lagging      the survivors stand still while the others work on
    split        the survivors stand still in the middle of a split
    merge        the survivors stand still in the middle of a merge

A single survivor is recovered with one command, and several as if they were on different machines. The clients run all
the time. A case passes if

- the survivors' writes are there, and the report names every other difference from what the clients were told,
- timestamps have risen, and an open watch has learned that the history has changed,
- the lost nodes end when they return together, without having accepted a write,
- and, in the first case of each size, all regions have three voters again after new nodes have joined.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

import uvloop
from msgspec import Struct

import nokv
from nokv.proto.region import PeerRole
from nokv.runtime.exit_codes import EXIT_RETIRED
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import LocalNode
from ops.cluster_tests.checks.transfers import Balances, Told, TransferBank, range_of
from ops.cluster_tests.program import Log, Program

CASES: Final = ("one-by-one", "lagging", "split", "merge")
SITES: Final = {"split": "split.applied:1:stall=600000", "merge": "merge.frozen:1:stall=600000"}
REPLICATED_S: Final = 1.5
"""A running survivor has each write after this time."""
WAIT_S: Final = 90.0
POLL_S: Final = 0.1
PACE_S: Final = 0.01


class Options(Struct, frozen=True):
    """Options of a run."""

    nodes: str = "3,5"
    cases: str = ",".join(CASES)
    workers: int = 2
    regions: int = 6
    accounts: int = 200
    writers: int = 8
    seconds: float = 3.0
    """Length of the load before the failure."""
    seed: int = 1


class Result(Struct):
    """The result of one case."""

    nodes: int
    case: str
    acknowledged: int = 0
    required: int = 0
    """Acknowledged transfers that a survivor had."""
    missing: int = 0
    """Acknowledged transfers of which a part or all is missing."""
    ranges: dict[str, int] = {}
    transactions: dict[str, int] = {}
    recover_s: float = 0.0
    faults: list[str] = []


class Report(Struct):
    """The results of all cases."""

    results: list[Result] = []

    @property
    def passed(self) -> bool:
        """Whether no case has found a fault."""
        return all(result.required and not result.faults for result in self.results)


class Disaster:
    """One case."""

    def __init__(self, cluster: LocalCluster, options: Options, case: str) -> None:
        self._cluster: Final = cluster
        self._options: Final = options
        self._random: Final = Random(f"{options.seed} {case}")
        self._survivors: Final = self._random.sample(cluster.nodes, len(cluster.nodes) // 2)
        self._lost: Final = [node for node in cluster.nodes if node not in self._survivors]
        self._bank: Final = TransferBank(options.accounts)
        self._required: set[int] = set()
        self._stopping = False
        self.result: Final = Result(len(cluster.nodes), case)

    async def run(self, *, replaces: bool) -> None:
        """Run the case, and fill in the result. `replaces`: new nodes join at the end."""
        cluster, faults = self._cluster, self.result.faults
        for node in self._survivors if self.result.case in SITES else ():
            node.environ["NOKV_FAULT_SITE"] = SITES[self.result.case]
        cluster.start()
        cluster.wait_ready()
        async with nokv.AsyncClient(cluster.url, timeout=3) as db:
            randoms = [Random(self._random.random()) for _ in range(self._options.writers)]
            load = asyncio.gather(*(self._bank.work(db, one, lambda: self._stopping, PACE_S) for one in randoms))
            watch = asyncio.create_task(_watch_until_changed(db))
            await asyncio.sleep(self._options.seconds)
            await self._lose_majority(db)
            newest_ts = max(self._bank.transfers)
            report = await asyncio.to_thread(self._recover)
            for node in self._survivors:
                node.environ.pop("NOKV_FAULT_SITE", None)
                node.start()
            await _until(lambda: _succeeds(self._bank.read(db)), "the survivors serve")
            if not newest_ts < report["first_ts"] <= await db.now():
                faults.append(f"timestamps continue at {report['first_ts']} after {newest_ts}")
            await self._return_lost(db)
            if replaces:
                await self._replace_lost(db)
            self._stopping = True
            await load
            if not watch.done() or watch.exception():
                faults.append("an open watch has not learned that the history has changed")
            watch.cancel()
            self._compare(await self._bank.read(db), report)

    async def _lose_majority(self, db: nokv.AsyncClient) -> None:
        case, required, begun = self.result.case, self._acknowledged(), None
        await asyncio.sleep(REPLICATED_S)
        change = asyncio.create_task(self._change_regions(db))
        if case == "one-by-one":
            await _kill(self._lost[1:])
            begun = set(self._bank.transfers)
            await asyncio.sleep(REPLICATED_S)
        elif case == "lagging":
            for node in self._survivors:
                node.pause()
        else:
            await _until(self._has_stalled, f"a survivor stands in the {case}")
        await asyncio.sleep(self._options.seconds)
        await _kill(self._cluster.nodes)
        change.cancel()
        # No region can commit on one node, so a survivor has these writes too.
        self._required = required | (set() if begun is None else self._acknowledged() - begun)

    async def _has_stalled(self) -> bool:
        return any("at fault site" in node.log_path.read_text() for node in self._survivors)

    async def _change_regions(self, db: nokv.AsyncClient) -> None:
        """Split the region with the most replicas on survivors. A merge joins its halves, which have the same nodes."""
        if self.result.case not in SITES:
            return
        stores = [node.store_id for node in self._survivors]
        regions = [route.region for route in await db.cluster.regions()]
        whole = max(regions, key=lambda region: sum(peer.store_id in stores for peer in region.peers))
        inside = sorted(filter(whole.covers, self._bank.accounts))
        middle = inside[len(inside) // 2]

        async def merge() -> None:
            right = next(route.region for route in await db.cluster.regions() if route.region.covers(middle))
            await db.cluster.merge(right.id, whole.id)

        # Each step is repeated alone: further splits would soon leave no key to split at.
        await _until(lambda: _succeeds(db.cluster.split(middle)), "the split ends")
        if self.result.case == "merge":
            await _until(lambda: _succeeds(merge()), "the merge ends")

    def _acknowledged(self) -> set[int]:
        return {start_ts for start_ts, one in self._bank.transfers.items() if one.told is Told.COMMITTED}

    def _recover(self) -> dict[str, Any]:
        """Run the commands, and return the report."""
        root, began = self._cluster.data_root, time.monotonic()
        directories = [f"--data-dir={root / f'node-{node.store_id}'}" for node in self._survivors]
        plan = []
        if len(directories) > 1:
            for at, directory in enumerate(directories):
                _recover(directory, f"--save-survey={root / f'survey-{at}'}")
            _recover(
                *(f"--survey={root / f'survey-{at}'}" for at in range(len(directories))), f"--save-plan={root}/plan"
            )
            plan = [f"--plan={root}/plan"]
        reports = [_recover(directory, *plan, "--yes") for directory in directories]
        self.result.recover_s = round(time.monotonic() - began, 1)
        return reports[0]

    async def _return_lost(self, survivors: nokv.AsyncClient) -> None:
        """Start the lost nodes together, while a new client tries to write to them."""
        for node in self._lost:
            node.start()
        until, accepted = time.monotonic() + WAIT_S, list[bytes]()
        async with nokv.AsyncClient("nokv://" + ",".join(node.client_addr for node in self._lost), timeout=0.5) as db:
            while any(node.is_running() for node in self._lost) and time.monotonic() < until:
                key = b"returned/%d" % len(accepted)
                if await _succeeds(db.put(key, b"1")):
                    accepted.append(key)
                await asyncio.sleep(PACE_S)
        # The new client may have found the survivors through the lost nodes.
        if lost := len(accepted) - len(await survivors.get_many(accepted)):
            self.result.faults.append(f"the lost nodes have accepted {lost} writes after their return")
        codes = [None if node.is_running() else node.exit_code() for node in self._lost]
        if set(codes) != {EXIT_RETIRED}:
            self.result.faults.append(f"the lost nodes have returned and ended with {codes}")

    async def _replace_lost(self, db: nokv.AsyncClient) -> None:
        for _ in range(3 - len(self._survivors)):
            await asyncio.to_thread(self._cluster.join)

        async def is_replicated() -> bool:
            regions = [route.region for route in await db.cluster.regions()]
            return all(sum(peer.role is PeerRole.VOTER for peer in region.peers) >= 3 for region in regions)

        await _until(is_replicated, "all regions have three voters")

    def _compare(self, found: Balances, report: dict[str, Any]) -> None:
        result, transfers = self.result, self._bank.transfers
        kept = {account for account in found if range_of(report, account)["loss"] != "all"}
        if result.nodes == 3 and len(kept) < len(found):
            result.faults.append("the report has a range without a replica, but every node had all regions")
        required = {one for one in self._required if kept.issuperset(transfers[one].accounts)}
        missing = {one for one in self._acknowledged() if any(one not in found[key] for key in transfers[one].accounts)}
        result.faults += [
            f"transfer {one} is missing, although a survivor had it" for one in sorted(required & missing)
        ]
        result.faults += self._bank.unexplained(found, report)
        result.acknowledged, result.required, result.missing = len(self._acknowledged()), len(required), len(missing)
        result.ranges = Counter(one["loss"] for one in report["ranges"])
        result.transactions = Counter(one["state"] for one in report["transactions"])


def _recover(*arguments: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "nokv.cli.node", "recover", "--json", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    if done.returncode:
        raise ClusterError(f"{' '.join(command)} ended with {done.returncode}: {done.stderr}")
    report: dict[str, Any] = json.loads(done.stdout)
    return report


async def _kill(nodes: Sequence[LocalNode]) -> None:
    await asyncio.gather(*(asyncio.to_thread(node.kill) for node in nodes))


async def _watch_until_changed(db: nokv.AsyncClient) -> None:
    with suppress(nokv.HistoryChangedError):
        async with db.watch(prefix=b"watched/") as watch:
            async for _change in watch:
                pass


async def _succeeds(call: Awaitable[object]) -> bool:
    try:
        await call
    except nokv.NokvError:
        return False
    return True


async def _until(holds: Callable[[], Awaitable[bool]], what: str) -> None:
    until = time.monotonic() + WAIT_S
    while not await holds():
        if time.monotonic() >= until:
            raise ClusterError(f"not within {WAIT_S:g} s: {what}")
        await asyncio.sleep(POLL_S)


def run(options: Options, log: Log) -> Report:
    """Run all cases."""
    report = Report()
    for nodes in map(int, options.nodes.split(",")):
        for number, case in enumerate(options.cases.split(",")):
            cluster = LocalCluster(nodes, options.workers, regions=options.regions, fixed_layout=False)
            disaster = Disaster(cluster, options, case)
            try:
                uvloop.run(disaster.run(replaces=not number))
            except ClusterError as error:
                raise ClusterError(f"{nodes} nodes, {case}: {error}\n{cluster.log_tails()}") from error
            finally:
                cluster.stop()
            log(str(disaster.result))
            report.results.append(disaster.result)
    return report


PROGRAM: Final = Program(
    "nokv.lost-majority.v1",
    Options,
    run,
    __doc__,
    {"nodes": {"help": "sizes of the clusters, with commas"}, "cases": {"help": "names of cases, with commas"}},
)
