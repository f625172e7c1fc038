"""Causes network faults between the nodes of a cluster under load, and checks what must hold during and after them.

The nodes run with chaos.enabled: a node that is told to block a store drops all messages to and from it. Writers and
readers run during each scenario. At the end every key is read, and all replicas are compared.

    follower   a follower is isolated: writes continue without it, and it catches up afterwards
    leader     the node that leads most regions is isolated: the others take over, and it stops leading
    partial    two nodes cannot reach each other, but both reach the third
    flapping   one node is isolated and connected again every 100 ms
    stutter    one node's router is suspended for 60 of every 200 ms, which causes delay and jitter
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import uvloop
from msgspec import Struct

import nokv
from nokv.node.admin import AdminError
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.faults import block_patiently, isolated, suspended
from nokv.testing.local_node import LocalNode
from ops.cluster_tests.load import CheckedLoad
from ops.cluster_tests.program import Log, Program

SCENARIOS: Final = ("follower", "leader", "partial", "flapping", "stutter")
FLAP_S: Final = 0.1
SUSPENDED_S: Final = 0.06
RUNNING_S: Final = 0.14
STATUS_AGE_S: Final = 1.5
"""What a node reports about its replicas is at most one heartbeat old, which is one second."""


class Options(Struct, frozen=True):
    """Options of a run."""

    scenarios: tuple[str, ...] = SCENARIOS
    seconds: float = 5.0
    writers: int = 32
    readers: int = 4
    keys_each: int = 4
    workers: int = 1
    data_dir: str = ""


class Outcome(Struct):
    """The result of one scenario. Times are seconds."""

    scenario: str
    acknowledged: int = 0
    unknown: int = 0
    refused: int = 0
    reads: int = 0
    stale: int = 0
    moved_s: float = 0.0
    """From the fault until every region had acknowledged a new write."""
    healed_s: float = 0.0
    """From the end of the fault until every region had done so, and every replica had applied all committed entries."""
    note: str = ""

    def line(self) -> str:
        """The result as a line for systems that read metrics from logs."""
        return (
            f"transport_chaos scenario={self.scenario} acked={self.acknowledged} unknown={self.unknown} "
            f"refused={self.refused} reads={self.reads} stale={self.stale} moved_s={self.moved_s:.2f} "
            f"healed_s={self.healed_s:.2f} {self.note}"
        ).rstrip()


class Report(Struct):
    """The result of a run."""

    scenarios: list[Outcome]
    acknowledged: int
    lost: int
    stale: int
    differing: int
    complaints: list[str]
    """Tracebacks and failed assertions in the nodes' logs."""
    passed: bool


def run(options: Options, *, log: Log) -> Report:
    """Run the scenarios on one cluster of three nodes.

    Raises:
        ClusterError: the cluster did not start, or did not behave as a scenario requires.
    """
    data_dir = Path(options.data_dir) if options.data_dir else None
    settings = {"chaos.enabled": True}
    with LocalCluster(3, options.workers, regions=4, data_dir=data_dir, settings=settings) as cluster:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            report = runner.run(_Run(cluster, options, log).all_scenarios())
        if not report.passed:
            cluster.keep_data()
        return report


class _Run:
    """All scenarios on a cluster that is ready."""

    def __init__(self, cluster: LocalCluster, options: Options, log: Log) -> None:
        self._cluster = cluster
        self._options = options
        self._log = log
        self._load = CheckedLoad(
            cluster, log, writers=options.writers, keys_each=options.keys_each, readers=options.readers
        )
        self._faults: dict[str, Callable[[Outcome], Awaitable[None]]] = {
            "follower": self._follower,
            "leader": self._leader,
            "partial": self._partial,
            "flapping": self._flapping,
            "stutter": self._stutter,
        }

    async def all_scenarios(self) -> Report:
        outcomes = []
        async with nokv.AsyncClient(self._cluster.url, timeout=5.0) as db:
            for scenario in self._options.scenarios:
                outcomes.append(await self._scenario(db, scenario))
                self._log(outcomes[-1].line())
            lost, differing = await self._load.check_data(db)
        complaints = self._cluster.complaints()
        stale = sum(outcome.stale for outcome in outcomes)
        served = all(outcome.acknowledged and outcome.reads for outcome in outcomes)
        return Report(
            outcomes,
            self._load.ledger.acknowledged,
            lost,
            stale,
            differing,
            complaints,
            passed=served and not (lost or stale or differing or complaints),
        )

    async def _scenario(self, db: nokv.AsyncClient, name: str) -> Outcome:
        """Cause a fault under load. After it, every region must be served and every replica must catch up."""
        outcome = Outcome(name)
        async with self._load.running(db) as counts:
            await self._load.until_served("before the fault")
            await self._faults[name](outcome)
            healed = self._load.mark()
            await self._load.until_served("after the fault")
            await asyncio.to_thread(self._cluster.wait_ready)
            committed = await asyncio.to_thread(self._committed)
            await self._load.until(lambda: self._all_applied(committed), "all replicas to catch up")
            outcome.healed_s = time.monotonic() - healed
        outcome.acknowledged, outcome.unknown, outcome.refused = counts.acknowledged, counts.unknown, counts.refused
        outcome.reads, outcome.stale = counts.reads, counts.stale
        return outcome

    # ---- faults ----

    async def _follower(self, outcome: Outcome) -> None:
        """Isolate the node that leads fewest regions. Its replicas must stop, and the others must continue."""
        node = await asyncio.to_thread(self._by_leaders, most=False)
        with isolated(self._cluster, node):
            self._load.mark()
            outcome.moved_s = await self._load.until_served("without the follower")
            await asyncio.sleep(STATUS_AGE_S)
            before = await asyncio.to_thread(self._applied, node)
            await asyncio.sleep(max(self._options.seconds, STATUS_AGE_S))
            after = await asyncio.to_thread(self._applied, node)
            behind = await asyncio.to_thread(lambda: self._behind(node, self._committed()))
        if after != before or behind != len(before):
            raise ClusterError(f"node {node.store_id} is isolated, but {behind} of {len(before)} regions are behind")
        outcome.note = f"node={node.store_id} regions_behind={behind}"

    async def _leader(self, outcome: Outcome) -> None:
        """Isolate the node that leads most regions. The others must take over, and it must stop leading."""
        node = await asyncio.to_thread(self._by_leaders, most=True)
        with isolated(self._cluster, node):
            self._load.mark()
            outcome.moved_s = await self._load.until_served("without the old leader")
            await asyncio.sleep(self._options.seconds)
            leads = (await asyncio.to_thread(self._cluster.status, node)).node.leaders
        if leads:
            raise ClusterError(f"node {node.store_id} is isolated and still claims to lead {leads} regions")
        outcome.note = f"node={node.store_id}"

    async def _partial(self, outcome: Outcome) -> None:
        """Nodes 1 and 2 cannot reach each other. Both reach node 3."""
        first, second, _third = self._cluster.nodes
        pair = {first: second, second: first}
        try:
            for node, other in pair.items():
                await self._block(node, other.store_id)
            self._load.mark()
            outcome.moved_s = await self._load.until_served("while two nodes cannot reach each other")
            await asyncio.sleep(self._options.seconds)
        finally:
            for node in pair:
                await self._block(node)

    async def _flapping(self, outcome: Outcome) -> None:
        """Isolate node 3 and connect it again, many times."""
        node = self._cluster.nodes[2]
        others = [other.store_id for other in self._cluster.nodes if other is not node]
        began = self._load.mark()
        flaps = 0
        try:
            while time.monotonic() - began < self._options.seconds:
                await self._block(node, *(others if flaps % 2 == 0 else ()))
                flaps += 1
                await asyncio.sleep(FLAP_S)
        finally:
            await self._block(node)
        outcome.moved_s = await self._load.until_served("while a node flaps")
        outcome.note = f"flaps={flaps}"

    async def _stutter(self, outcome: Outcome) -> None:
        """Suspend the routers of node 1 again and again."""
        routers = self._cluster.nodes[0].children("router")
        began = self._load.mark()
        while time.monotonic() - began < self._options.seconds:
            with suspended(*routers):
                await asyncio.sleep(SUSPENDED_S)
            await asyncio.sleep(RUNNING_S)
        outcome.moved_s = await self._load.until_served("while a router stutters")

    async def _block(self, node: LocalNode, *stores: int) -> None:
        """Have a node drop all messages to and from these stores, and no others."""
        await asyncio.to_thread(block_patiently, self._cluster.admin, node, stores)

    # ---- state of the nodes ----

    def _by_leaders(self, *, most: bool) -> LocalNode:
        """The node that leads most regions, or fewest."""
        counts = self._cluster.leader_count()
        choose = max if most else min
        return self._cluster.node(choose(counts, key=lambda store_id: (counts[store_id], store_id)))

    def _committed(self) -> dict[int, int]:
        """For each region, the highest commit index that a replica knows."""
        found: dict[int, int] = {}
        for node in self._cluster.nodes:
            for one in self._cluster.status(node).regions:
                found[one.region.id] = max(found.get(one.region.id, 0), one.commit)
        return found

    def _applied(self, node: LocalNode) -> dict[int, int]:
        """The applied index of each replica of a node."""
        return {one.region.id: one.applied for one in self._cluster.status(node).regions}

    def _behind(self, node: LocalNode, committed: dict[int, int]) -> int:
        """The number of replicas of a node that have not applied these indexes."""
        return sum(applied < committed[region_id] for region_id, applied in self._applied(node).items())

    def _all_applied(self, committed: dict[int, int]) -> bool:
        try:
            return not any(self._behind(node, committed) for node in self._cluster.nodes)
        except AdminError:
            return False


PROGRAM: Final = Program(
    "nokv.transport-chaos.v1",
    Options,
    run,
    __doc__,
    {
        "scenarios": {
            "flags": ("--scenario",),
            "action": "append",
            "choices": SCENARIOS,
            "help": "may be repeated",
        },
        "seconds": {"help": "length of each fault"},
        "keys_each": {"help": "keys of each writer"},
        "data_dir": {"help": "keep data and logs here"},
    },
)
