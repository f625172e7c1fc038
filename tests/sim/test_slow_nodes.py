"""A node that is behind, or lacks CPU time, gets no leaders. Real clients and nodes run on virtual time."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import count, groupby, pairwise
from typing import Any

import pytest
from msgspec import structs

from nokv.config import NodeConfig, RaftSection, ScheduleSection
from nokv.manifest.core import ManifestCore
from nokv.proto.ids import RegionId
from nokv.proto.stats import WorkerStats
from nokv.workers.replica.replica import Replica
from nokv.workers.worker import Worker
from tests.sim.environment.cpu import Costs, Quota
from tests.sim.environment.loop import US_PER_S
from tests.sim.world import World, calm

pytestmark = [pytest.mark.slow, pytest.mark.pure_python]


class LongWorld(World):
    compare_every_us = 60 * US_PER_S


class Nodes:
    """Three nodes with one worker each, and clients that call without a pause."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.db = world.clients.connect(0, timeout_s=30)
        self.keys: list[bytes] = []
        """One key of each region."""
        self.calls = 0
        self.longest_call_s = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        self.keys = [route.region.start + b"\x01" for route in await self.db.cluster.regions()]
        await self.db.put_many(dict.fromkeys(self.keys, b"v"))

    def limit(self, store_id: int, quota: Quota | None) -> None:
        self.world.cluster.nodes[store_id].quota = quota

    def worker(self, store_id: int) -> Worker | None:
        cores = [process.core for process in self.world.cluster.nodes[store_id].processes()]
        return next((core for core in cores if isinstance(core, Worker) and core.assigned), None)

    def replicas(self, store_id: int) -> Mapping[RegionId, Replica]:
        worker = self.worker(store_id)
        assert worker is not None
        return worker.host.replicas

    def stats(self, store_id: int) -> WorkerStats:
        worker = self.worker(store_id)
        return WorkerStats() if worker is None else worker.metrics.report().stats

    def leaders(self) -> Counter[int]:
        return Counter({store_id: self.stats(store_id).leaders for store_id in self.world.cluster.nodes})

    async def starved(self) -> list[int]:
        statuses = [node.status for node in (await self.db.cluster.status()).nodes if node.status is not None]
        return [store_id for status in statuses for store_id, _worker_id, _share in status.starved]

    def backlog(self, store_id: int) -> int:
        """The entries that other nodes have applied, and this node has not."""
        applied = {id_: one.applied for id_, one in self.replicas(store_id).items()}
        others = self.replicas(store_id % 3 + 1)
        return sum(max(0, one.applied - applied[id_]) for id_, one in others.items())

    def call(self, kind: str, tasks: int, pause_s: float = 0.0) -> None:
        async def repeat(first: int) -> None:
            db = self.world.clients.connect(3 * first + 3, timeout_s=30)
            for number in count(first):
                key, began = self.keys[number % len(self.keys)], self.world.loop.time()
                await (db.get(key) if kind == "get" else db.put(key + b"%d" % first, b"v"))
                self.calls += 1
                self.longest_call_s = max(self.longest_call_s, self.world.loop.time() - began)
                await asyncio.sleep(pause_s)

        self._tasks += [asyncio.ensure_future(repeat(first)) for first in range(tasks)]

    async def stop_calls(self) -> None:
        while self._tasks:
            task = self._tasks.pop()
            assert not task.done(), task.exception()
            task.cancel()

    async def rate(self, seconds: float) -> float:
        before = self.calls
        await asyncio.sleep(seconds)
        return (self.calls - before) / seconds

    async def until(self, condition: Callable[[], object], within_s: float) -> None:
        async with asyncio.timeout(within_s):
            while not condition():
                await asyncio.sleep(0.1)

    async def miss_writes(self, store_id: int, split_keys: Sequence[bytes] = ()) -> None:
        """Restart a node with a complete log, which it needs about 15 s to apply."""
        node = self.world.cluster.nodes[store_id]
        node.kill()
        await asyncio.sleep(3)
        for key in split_keys:
            await self.db.cluster.split(key)
        for number in range(300):
            await self.db.put(self.keys[number % len(self.keys)], b"v")
        self.limit(store_id, Quota(1.0, costs=Costs(command_us=50_000)))
        node.start()
        await self.until(lambda: self.worker(store_id), 5)


def run(
    scenario: Callable[[Nodes], Awaitable[None]], *, regions: int = 6, raft: RaftSection | None = None, **schedule: Any
) -> None:
    options = calm(stores=3, regions=regions).options
    # One entry in each pass, as if each entry were a large batch.
    limits = structs.replace(NodeConfig().limits, apply_turn_bytes=1)
    config = structs.replace(
        options.config,
        limits=limits,
        raft=raft or options.config.raft,
        schedule=structs.replace(ScheduleSection(merge_small=False), **schedule),
    )
    world = LongWorld(structs.replace(options, config=config))

    async def main() -> None:
        nodes = Nodes(world)
        await nodes.open()
        await scenario(nodes)
        await nodes.stop_calls()

    world.loop.events_max = 40_000_000
    world.cluster.start()
    try:
        world.loop.run_for(2 * US_PER_S)
        world.loop.run_until_complete(main(), within_us=1500 * US_PER_S)
    finally:
        world.loop.end()


# ---- a node that has missed writes ----------------------------------------------------------------------------------


def test_a_returned_node_leads_only_after_it_has_applied_its_log() -> None:
    async def scenario(nodes: Nodes) -> None:
        await nodes.miss_writes(3)
        nodes.call("put", 1, pause_s=0.3)
        await asyncio.sleep(3)
        assert nodes.backlog(3) > 100

        await nodes.until(lambda: any(one.leads for one in nodes.replicas(3).values()), 60)

        assert nodes.backlog(3) < 10
        await nodes.until(lambda: nodes.leaders()[3] == 2, 20)
        assert nodes.longest_call_s < 1
        assert not any(nodes.stats(store_id).lossy_network for store_id in (1, 2, 3))

    run(scenario)


def test_a_leader_checks_the_successor_even_if_the_schedulers_do_not_know_its_backlog(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("nokv.workers.metrics.apply_lag.ApplyLag.is_behind", False)

    async def scenario(nodes: Nodes) -> None:
        await nodes.miss_writes(3)
        nodes.call("put", 1, pause_s=0.3)

        await nodes.until(lambda: nodes.leaders()[3] == 2, 60)

        assert nodes.longest_call_s < 2

    run(scenario, regions=6)


def test_a_start_ends_at_a_fixed_index_even_if_the_node_stays_behind() -> None:
    async def scenario(nodes: Nodes) -> None:
        await nodes.miss_writes(3)
        nodes.call("put", 1, pause_s=0.04)
        await asyncio.sleep(5)
        assert nodes.stats(3).is_starting

        await nodes.until(lambda: not nodes.stats(3).is_starting, 60)

        assert nodes.backlog(3) > 100
        assert nodes.stats(3).is_behind

    run(scenario)


@pytest.mark.parametrize("lag_entries", [100_000, 20], ids=["log", "snapshots"])
def test_a_start_includes_the_regions_of_missed_splits(lag_entries: int) -> None:
    async def scenario(nodes: Nodes) -> None:
        nodes.keys = [b"a", b"n", b"n", b"x", b"x"]
        await nodes.miss_writes(3, split_keys=[b"m", b"w"])

        await nodes.until(lambda: len(nodes.replicas(3)) == 3 and not nodes.stats(3).is_starting, 60)

        assert nodes.backlog(3) < 5

    run(scenario, regions=1, raft=RaftSection(log_retain_entries=10, log_lag_entries_max=lag_entries))


def test_a_leader_that_stops_prefers_a_node_that_has_applied_its_log() -> None:
    async def scenario(nodes: Nodes) -> None:
        await nodes.miss_writes(1)
        await asyncio.sleep(3)
        led = [one for one in nodes.replicas(2).values() if one.leads]

        assert led
        assert {one.transfer_target() for one in led} == {3}

    run(scenario)


def test_an_operator_can_transfer_a_leadership_to_a_node_that_is_behind() -> None:
    async def scenario(nodes: Nodes) -> None:
        await nodes.miss_writes(3)
        await asyncio.sleep(2)
        replica = list(nodes.replicas(3).values())[-1]

        transfer = asyncio.ensure_future(nodes.db.cluster.transfer_leader(replica.region_id, 3))
        await nodes.until(lambda: replica.leads, 5)

        assert nodes.backlog(3) > 50
        await transfer

    run(scenario, spread_leaders=False)


# ---- a node that lacks CPU time -------------------------------------------------------------------------------------

HEALTHY, STARVED = Quota(0.24), Quota(0.06)


def starve(nodes: Nodes, kind: str) -> None:
    for store_id, quota in ((1, HEALTHY), (2, HEALTHY), (3, STARVED)):
        nodes.limit(store_id, quota)
    nodes.call(kind, 8)


@pytest.mark.parametrize("kind", ["get", pytest.param("put", marks=pytest.mark.soak)])
def test_a_starved_node_sheds_its_leaders_and_leads_again_after_its_limit_ends(kind: str) -> None:
    async def scenario(nodes: Nodes) -> None:
        starve(nodes, kind)
        before = await nodes.rate(8)

        await nodes.until(lambda: not nodes.leaders()[3], 30)

        assert await nodes.rate(8) > 1.5 * before
        assert await nodes.starved() == [3]
        await nodes.stop_calls()
        nodes.limit(3, HEALTHY)
        await nodes.until(lambda: nodes.leaders()[3] == 2, 70)
        assert await nodes.starved() == []

    run(scenario)


def test_a_new_leader_of_the_control_plane_gives_a_starved_node_no_leaders() -> None:
    async def scenario(nodes: Nodes) -> None:
        starve(nodes, "get")
        await nodes.until(lambda: not nodes.leaders()[3], 30)
        await asyncio.sleep(8)
        statuses = [node.status for node in (await nodes.db.cluster.status()).nodes]
        (control_leader,) = [store_id for store_id, status in enumerate(statuses, 1) if status and status.starved]
        assert control_leader != 3

        nodes.world.cluster.nodes[control_leader].kill()
        await asyncio.sleep(6)

        assert await nodes.starved() == [3]
        operations = (await nodes.db.cluster.operations()).operations
        assert not [one for one in operations if "transfer the leader to store 3" in one.plan]
        await nodes.until(lambda: not nodes.leaders()[3], 10)

    run(scenario)


def test_a_leader_that_must_leave_does_not_choose_a_starved_node() -> None:
    async def scenario(nodes: Nodes) -> None:
        (leader,) = {node.status.control_leader for node in (await nodes.db.cluster.status()).nodes if node.status}
        slow, healthy = sorted({1, 2, 3} - {leader})  # among equal successors, the lowest id wins
        for store_id in (1, 2, 3):
            nodes.limit(store_id, STARVED if store_id == slow else HEALTHY)
        nodes.call("get", 8)
        await nodes.until(lambda: not nodes.leaders()[slow], 30)
        await asyncio.sleep(8)

        cores = [process.core for process in nodes.world.cluster.nodes[leader].processes()]
        (manifest,) = [core for core in cores if isinstance(core, ManifestCore)]
        replicas = [*manifest.host.replicas.values(), *nodes.replicas(leader).values()]
        assert {replica.transfer_target() for replica in replicas if replica.leads} == {healthy}

    run(scenario)


@pytest.mark.soak
def test_leaders_return_to_a_starved_node_at_most_four_times_in_ten_minutes() -> None:
    async def scenario(nodes: Nodes) -> None:
        starve(nodes, "get")
        leads = []

        for _ in range(600):
            await asyncio.sleep(1)
            leads.append(nodes.leaders()[3] > 0)

        assert 1 <= sum(now and not before for before, now in pairwise(leads)) <= 4
        assert sum(leads) < 120

    run(scenario)


@pytest.mark.parametrize("kind", ["get", pytest.param("put", marks=pytest.mark.soak)])
def test_with_equal_quotas_no_node_is_starved_and_the_leaders_stay_spread(kind: str) -> None:
    async def scenario(nodes: Nodes) -> None:
        for store_id in (1, 2, 3):
            nodes.limit(store_id, STARVED)
        nodes.call(kind, 12)

        for _ in range(12):
            await asyncio.sleep(5)
            assert (await nodes.starved(), set(nodes.leaders().values())) == ([], {2})

    run(scenario)


def test_the_only_busy_leader_of_equal_nodes_tries_each_node_at_most_once() -> None:
    """Two slow nodes do not show that the third is slow too."""

    async def scenario(nodes: Nodes) -> None:
        for store_id in (1, 2, 3):
            nodes.limit(store_id, STARVED)
        nodes.call("get", 4)
        leaders = []

        for _ in range(30):
            await asyncio.sleep(5)
            leaders.append(nodes.leaders().most_common(1)[0][0])
            assert await nodes.starved() == []

        visited = [store_id for store_id, _samples in groupby(leaders)]
        assert len(visited) == len(set(visited))

    run(scenario, regions=1, split_by_load=False)


def test_manual_placement_stays_on_a_starved_node_if_no_scheduler_places_leaders() -> None:
    async def scenario(nodes: Nodes) -> None:
        placed = nodes.leaders()
        starve(nodes, "get")

        await asyncio.sleep(40)

        assert nodes.leaders() == placed

    run(scenario, spread_leaders=False)


@pytest.mark.soak
def test_a_starved_node_completes_the_quorum_when_a_healthy_node_dies() -> None:
    """Each pass of the starved worker refuses the retries of 8 clients, which takes 8 * 5 ms / 0.06, or 0.7 s. A pass
    counts as one tick, so the worker votes only after 10 passes. An election and a commit each need about 3 more."""

    async def scenario(nodes: Nodes) -> None:
        starve(nodes, "put")
        await nodes.until(lambda: not nodes.leaders()[3], 40)

        nodes.world.cluster.nodes[2].kill()
        await asyncio.sleep(15)

        assert await nodes.rate(5) > 0
        assert nodes.longest_call_s < 15

    run(scenario)


# ---- splits on nodes that lack CPU time -----------------------------------------------------------------------------


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "stays_split"), [("put", False), ("get", True)])
def test_a_split_of_plain_keys_stays_only_if_it_serves_more_calls(kind: str, stays_split: bool) -> None:
    async def scenario(nodes: Nodes) -> None:
        for store_id in (1, 2, 3):
            nodes.limit(store_id, Quota(0.1, costs=Costs(entry_us=10_000)))
        nodes.keys = [b"k%02d" % number for number in range(64)]
        nodes.call(kind, 16)
        unsplit = await nodes.rate(8)
        await nodes.until(lambda: nodes.leaders().total() > 1, 60)

        if stays_split:
            await asyncio.sleep(180)
        else:
            await nodes.until(lambda: nodes.leaders().total() == 1, 300)
            await asyncio.sleep(30)

        assert (nodes.leaders().total() > 1) == stays_split
        assert await nodes.rate(10) >= (2 if stays_split else 0.9) * unsplit

    run(scenario, regions=1, merge_small=True, worker_busy_min=0.02)
