"""`python -m tests.server.manifest.bench`: measures what a large cluster costs the leader of the control plane.

One real manifest core with default settings runs on virtual time, without sockets and disks. The other nodes are only
heartbeats that the program makes. Results are CPU time, so they depend little on other work on the machine.

The measured node has no replicas, as after a join. In an idle cluster, no load changes. In a busy cluster, the load of
every replica changes each second, which is the worst case.
"""

import argparse
import gc
import time
import tracemalloc
from collections.abc import Iterable, Sequence
from itertools import pairwise
from random import Random
from typing import Final

from msgspec import Struct, structs

from nokv.cli.common.output import emit_json, table
from nokv.config import MIB, NodeConfig, ScheduleSection, election_timeout_ms
from nokv.control.replicated.state import ControlState
from nokv.control.schedulers.common import COPIES_MAX
from nokv.control.stores.heartbeats import HeartbeatDelta, Heartbeats
from nokv.control.stores.resync_backoff import RESYNC_MS
from nokv.proto.control import RegionRoute, StoreHeartbeat
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, StoreId, Term, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region
from nokv.proto.replication.link import FROM_STORE
from nokv.proto.stats import NodeStatus, WorkerStats, WorkerStatus
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.hibernation.store_heartbeats import interval_ticks
from tests.server.control.builders import copy_state, region, store
from tests.server.manifest.cores import TICK_MS, Cores

WORKERS: Final = 8
REPLICAS: Final = 3
REGION_BYTES: Final = ScheduleSection().split_bytes * 3 // 4
"""Regions have between half of the split size and the split size."""
SECONDS: Final = RESYNC_MS // 1000
"""Length of a measurement. In a busy cluster, each node sends one complete heartbeat in this time."""
LEADER: Final = StoreId(1)


class Costs(Struct, frozen=True):
    """The costs of one cluster in the manifest process of the leader."""

    nodes: int
    regions: int
    memory_mib: float
    """The directory and the last heartbeats."""
    idle_ms_per_s: float
    busy_ms_per_s: float
    """CPU time without the schedulers. Every manifest process has about this cost, because all get the heartbeats."""
    busy_mb_per_s: float
    """Size of the heartbeats that arrive."""
    scheduler_pass_ms: float
    scheduler_slice_ms: float
    """The longest part of that pass, in which no timestamp is issued."""


class OtherNode:
    """Makes the heartbeats of one node."""

    def __init__(self, store_id: int, regions: Sequence[Region], status: NodeStatus, nodes: int) -> None:
        self._id = StoreId(store_id)
        self._regions = [one for one in regions if one.peer_on(self._id) is not None]
        stats = WorkerStats(state="up", free_bytes=1 << 40)
        workers = tuple(WorkerStatus(WorkerId(at), at, "up", 0, 0, stats) for at in range(WORKERS))
        self._heartbeat = StoreHeartbeat(
            store(store_id),
            Incarnation(1),
            tuple(RegionRoute(one, self._id, leader_term=Term(1)) for one in self._regions if self._leads(one)),
            structs.replace(status, store_id=self._id, workers=workers),
            echoes=tuple((StoreId(other), 0, 0) for other in range(1, nodes + 1)),
            rtt_us=tuple((StoreId(other), 500) for other in range(1, nodes + 1)),
        )
        self._delta = HeartbeatDelta(Heartbeats())
        self._random = Random(store_id)
        self.change_loads()

    def change_loads(self) -> None:
        """Give every replica another load."""
        self._heartbeat = structs.replace(self._heartbeat, loads=tuple(map(self._load, self._regions)))

    def frame(self, now_ms: int) -> bytes:
        """The next heartbeat, as the node sends it."""
        return encode(Kind.STORE_HEARTBEAT, 0, GROUP_ZERO, encode_body(self._delta.outgoing(self._heartbeat, now_ms)))

    def _leads(self, one: Region) -> bool:
        return one.peers[one.id % REPLICAS].store_id == self._id

    def _load(self, one: Region) -> RegionLoad:
        rate = self._random.uniform(5, 15)
        load = RegionLoad(one.id, WorkerId(one.id % WORKERS), cost_us_per_s=100 * rate)
        if not self._leads(one):
            return load
        sizes = {"size_bytes": REGION_BYTES, "keys": REGION_BYTES // 1000, "middle_key": one.start + b"5"}
        return structs.replace(load, leads=True, reads_per_s=rate, writes_per_s=rate, **sizes)


def regions_of(nodes: int, count: int) -> tuple[Region, ...]:
    """Regions on random nodes, but not on the leader of the control plane."""
    rng = Random(0)
    boundaries = [b"", *(b"user:%019d" % at for at in range(1, count)), b""]
    return tuple(
        region(
            at + 1, boundaries[at], boundaries[at + 1], stores=tuple(sorted(rng.sample(range(2, nodes + 1), REPLICAS)))
        )
        for at in range(count)
    )


def run_second(cores: Cores, frames: Sequence[bytes]) -> float:
    """Deliver the heartbeats within one second of virtual time. Returns the CPU time in milliseconds."""
    ticks = 1000 // TICK_MS
    began = time.process_time()
    for at in range(ticks):
        run_tick(cores, frames[at::ticks])
    return (time.process_time() - began) * 1000


def run_tick(cores: Cores, frames: Iterable[bytes] = ()) -> None:
    """Deliver heartbeats, and run one tick and the passes that it causes."""
    cores.nodes[LEADER].inbox += [(bytes([FROM_STORE]), frame) for frame in frames]
    cores.now_ms += TICK_MS - 3
    cores.run(3)


def run_scheduler_pass(cores: Cores) -> tuple[float, float]:
    """Make the schedulers run now, and then not for an hour. Returns the CPU time of the pass and of its longest slice,
    in milliseconds."""
    core = cores.core(LEADER)
    core.apply_settings(NodeConfig(schedule=ScheduleSection(interval_ms=3_600_000)))
    times = [time.process_time()]
    core.tick(cores.now_ms, cores.wall_ms(LEADER), 1)
    while len(times) == 1 or not core.host.requests_due_ms:
        core.propose(cores.now_ms)
        core.apply(cores.now_ms)
        times.append(time.process_time())
    slices = [(end - start) * 1000 for start, end in pairwise(times)]
    return sum(slices), max(slices)


def measure(nodes: int, regions: int) -> Costs:
    """Build a cluster, and measure it idle and busy."""
    cores = Cores(1, voters_max=1, stopwatch_us=lambda: time.monotonic_ns() // 1000)
    core = cores.core(LEADER)
    stores = [store(store_id) for store_id in range(1, nodes + 1)]
    ControlState.seed(seeded := MemoryEngine(), stores=stores, regions=regions_of(nodes, regions), next_id=1 << 32)
    copy_state(core.machine.state, core.engine, seeded)  # much faster than through the log
    cores.leader()
    run_scheduler_pass(cores)
    tracemalloc.start()
    core.machine.state.reload()
    directory_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    listed, status = list(core.machine.state.directory), core.node_status(cores.now_ms)
    others = [OtherNode(store_id, listed, status, nodes) for store_id in range(2, nodes + 1)]

    def frames() -> list[bytes]:
        return [other.frame(cores.now_ms) for other in others]

    complete = frames()
    tracemalloc.start()
    run_second(cores, complete)
    memory_mib = (directory_bytes + tracemalloc.get_traced_memory()[0]) / MIB
    tracemalloc.stop()
    assert all(core.machine.state.directory.leader_of(one.id) for one in listed), "heartbeats were refused"

    unchanged = frames()
    run_second(cores, unchanged)
    idle_ms = sum(run_second(cores, unchanged) for _ in range(SECONDS))
    busy_ms = busy_bytes = 0.0
    for _ in range(SECONDS):
        for other in others:
            other.change_loads()
        changed = frames()
        busy_ms += run_second(cores, changed)
        busy_bytes += sum(map(len, changed))
    results = memory_mib, idle_ms / SECONDS, busy_ms / SECONDS, busy_bytes / SECONDS / 1e6, *run_scheduler_pass(cores)
    return Costs(nodes, regions, *(round(result, 2) for result in results))


def defaults() -> dict[str, float]:
    """The settings and limits that docs/operate/sizing.md calculates with."""
    config = NodeConfig()
    return {
        "split_bytes": config.schedule.split_bytes,
        "gc_lifetime_s": config.gc.lifetime_ms / 1000,
        "election_timeout_ms": election_timeout_ms(config.raft),
        "worker_heartbeat_ms": interval_ticks(config.raft) * config.raft.tick_ms,
        "copies_max": COPIES_MAX,
    }


def size(text: str) -> tuple[int, int]:
    """The nodes and regions in a text such as "100x40000". Raises ValueError."""
    nodes, regions = map(int, text.split("x"))
    if not REPLICAS < nodes <= 100 or regions < 1:
        raise argparse.ArgumentTypeError(f"{text}: give {REPLICAS + 1} to 100 nodes and at least one region")
    return nodes, regions


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sizes", nargs="+", type=size, metavar="NODESxREGIONS", help="for example 10x4000 100x40000")
    parser.add_argument("--json", dest="as_json", action="store_true", help="print one JSON object")
    options = parser.parse_args(arguments)
    gc.freeze()  # as a manifest process does
    clusters = [measure(nodes, regions) for nodes, regions in options.sizes]
    if options.as_json:
        emit_json("nokv.control-plane-bench.v1", {"clusters": clusters, **defaults()})
    else:
        print(table(Costs.__struct_fields__, [structs.astuple(costs) for costs in clusters]))


if __name__ == "__main__":
    main()
