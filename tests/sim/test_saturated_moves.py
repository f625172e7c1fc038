"""A move ends at its first attempt, and pauses briefly, although its target is no faster than its saturated source."""

import asyncio
from itertools import count

import pytest
from msgspec import structs

from nokv import AsyncClient
from nokv.proto.ids import RegionId
from nokv.proto.replication.command import Origin
from nokv.storage.engine import Engine
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.state_machine import RegionStateMachine, Result
from tests.sim.environment.process import LoopProcess
from tests.sim.options import MS
from tests.sim.scaling import CROWD_SEAT, draw_cluster
from tests.sim.world import World, run

US_PER_BYTE = 8
"""A worker applies 125 kB a second, like a real worker with a twentieth of a core."""
WRITERS = 8
VALUE = bytes(4000)


class SaturatedWorld(World):
    """Applying an entry takes time, and clients write as fast as they can. The move takes the place of the faults."""

    compare_every_us = 10_000 * MS

    def __init__(self, seed: int, *, leads: bool, target_factor: int) -> None:
        options = draw_cluster(seed, stores=3, workers=2)
        schedule = structs.replace(options.config.schedule, split_by_load=False, balance_workers=False)
        raft = structs.replace(options.config.raft, snapshot_piece_bytes=32 << 10)  # a long copy leaves a backlog
        config = structs.replace(options.config, schedule=schedule, raft=raft)
        super().__init__(structs.replace(options, config=config), None)
        self._leads = leads
        self._target_factor = target_factor
        self._costs: dict[Engine, tuple[LoopProcess, int]] = {}
        self.paused_us = self.pauses = 0

    def charge(self, engine: Engine, size_bytes: int) -> None:
        if engine in self._costs:
            process, us_per_byte = self._costs[engine]
            process.stall_us += size_bytes * us_per_byte

    def _run_faults(self) -> None:
        work = self.loop.create_task(self._move(self.clients.connect(CROWD_SEAT, 5), self.clients.connect(96, 90)))
        self.loop.run_until(work.done, until_us=self.loop.now_us + 120_000 * MS)
        work.result()

    async def _move(self, client: AsyncClient, admin: AsyncClient) -> None:
        await admin.put_many({b"old:%d" % number: VALUE for number in range(800)})
        await asyncio.sleep(6)  # until a checkpoint of each replica has these records
        (route,) = await admin.cluster.regions()
        region_id = route.region.id
        store_id = route.leader_store if self._leads else route.leader_store % 3 + 1
        for node in self.cluster.nodes:
            for process in self._workers(node):
                factor = 1 if process.core.host.replicas else self._target_factor
                self._costs[process.core.engine] = process, US_PER_BYTE * factor
        hosts = [process.core.host for process in self._workers(store_id)]
        target = next(index for index, host in enumerate(hosts) if not host.replicas)

        async with asyncio.TaskGroup() as tasks:
            for writer in range(WRITERS):
                tasks.create_task(self._write(client, writer))
            tasks.create_task(self._watch_pauses(hosts, region_id))
            await asyncio.sleep(9)
            await admin.cluster.move_worker(region_id, store_id, target)
            await asyncio.sleep(5)
            assert hosts[target].replicas[region_id].leads == self._leads
            self._costs.clear()

    def _workers(self, store_id: int) -> list[LoopProcess]:
        node = self.cluster.nodes[store_id]
        workers = [process for process in node.processes() if process.name.startswith("worker")]
        return sorted(workers, key=lambda process: process.name)

    async def _write(self, client: AsyncClient, writer: int) -> None:
        for number in count():
            if not self._costs:
                return
            await client.put(b"new:%d:%d" % (writer, number), VALUE)

    async def _watch_pauses(self, hosts: list[ReplicaHost], region_id: RegionId) -> None:
        was_paused = False
        while self._costs:
            replicas = [host.replicas[region_id] for host in hosts if region_id in host.replicas]
            is_paused = not any(replica.accepts_requests for replica in replicas)
            self.pauses += is_paused and not was_paused
            self.paused_us += 10 * MS * is_paused
            was_paused = is_paused
            await asyncio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.pure_python
@pytest.mark.parametrize(
    ("leads", "target_factor"),
    # These writers keep a follower busy for half of the time, so its target stops gaining only at a factor of 2.
    [(True, 1), (True, 2), (False, 1), (False, 2), (False, 4)],
    ids=["leader-equal", "leader-slower", "follower-gaining", "follower-equal", "follower-slower"],
)
def test_a_saturated_replica_moves_with_one_short_pause_and_no_failed_call(
    monkeypatch: pytest.MonkeyPatch, leads: bool, target_factor: int
) -> None:
    world = SaturatedWorld(1, leads=leads, target_factor=target_factor)
    apply = RegionStateMachine.apply

    def slow_apply(machine: RegionStateMachine, origin: Origin, data: bytes, *, answer: bool) -> list[Result]:
        world.charge(machine._engine, len(data))
        return apply(machine, origin, data, answer=answer)

    monkeypatch.setattr(RegionStateMachine, "apply", slow_apply)

    report = run(lambda: world)

    assert not report.failure
    assert world.pauses <= 1
    assert world.paused_us < 1500 * MS
