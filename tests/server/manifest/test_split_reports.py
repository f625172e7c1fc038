"""The directory learns both regions of a split as soon as the leader has applied the split."""

import msgspec
import pytest

from nokv.proto.control import RegionStatus, WorkerHeartbeat
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region
from nokv.proto.stats import WorkerStats
from tests.server.control.builders import region
from tests.server.manifest.cores import Cores

LEFT, RIGHT = region(1, b"", b"m", version=2), region(2, b"m", b"", version=2)
INDEX = LogIndex(9)


def replica(part: Region, store_id: int, role: str, *, split_off: bool = False) -> RegionStatus:
    """A replica on a store, which knows a leader only if it leads itself."""
    peer = part.peer_on(StoreId(store_id))
    assert peer is not None
    leader = peer.id if role == "leader" else PeerId(0)
    return RegionStatus(
        part, peer.id, WorkerId(0), role, leader, Term(6), INDEX, INDEX, INDEX, INDEX, split_off=split_off
    )


def report(cores: Cores, store_id: int, *replicas: RegionStatus, loads: tuple[RegionLoad, ...] = ()) -> None:
    """Send the heartbeat of a worker to the manifest of the worker's store."""
    heartbeat = WorkerHeartbeat(WorkerId(0), Incarnation(1), 100, replicas, WorkerStats(state="up"), loads=loads)
    frame = encode(Kind.WORKER_HEARTBEAT, 0, GROUP_ZERO, encode_body(heartbeat))
    cores.nodes[StoreId(store_id)].inbox.append((b"W0", frame))


@pytest.mark.parametrize("store_id", [1, 2, 3])
def test_every_node_lists_both_parts_of_a_split_after_a_few_round_trips(store_id: int) -> None:
    """At this time the new region has no leader yet."""
    cores = Cores()
    cores.leader()
    cores.run(150)
    report(cores, store_id, replica(LEFT, store_id, "leader"), replica(RIGHT, store_id, "candidate", split_off=True))
    cores.run(20)
    for at in cores.nodes:
        assert tuple(cores.core(at).machine.state.directory) == (LEFT, RIGHT)
    route = cores.routes(1).regions[1]
    assert (route.region.id, route.leader_store) == (RegionId(2), store_id), (
        "the store whose replica campaigns must be listed as the leader"
    )
    assert cores.core(store_id).node_status(cores.now_ms).leaders == 1


def test_both_parts_are_listed_soon_if_the_control_plane_accepts_one_command_at_a_time() -> None:
    """Other commands, such as windows of timestamps, use the same log."""
    cores = Cores(proposals_max=1)
    store_id = cores.leader()
    cores.run(150)
    report(cores, store_id, replica(LEFT, store_id, "leader"), replica(RIGHT, store_id, "candidate", split_off=True))
    cores.run(100)
    assert tuple(cores.core(store_id).machine.state.directory) == (LEFT, RIGHT)


@pytest.mark.parametrize("news", ["worker", "size"])
def test_other_stores_learn_the_worker_and_the_size_of_a_new_region_at_once(news: str) -> None:
    """A bulk load waits until the schedulers know both."""
    cores = Cores()
    cores.leader()
    cores.run(150)
    left, right = replica(LEFT, 2, "follower"), msgspec.structs.replace(replica(RIGHT, 2, "candidate"), durable=False)
    loads = RegionLoad(LEFT.id, WorkerId(0)), RegionLoad(RIGHT.id, WorkerId(0))
    report(cores, 2, left, right, loads=loads[:1] if news == "worker" else loads)
    cores.run(50)
    if news == "size":
        right = msgspec.structs.replace(right, role="leader")
        loads = loads[0], RegionLoad(RIGHT.id, WorkerId(0), leads=True, size_bytes=0)
    report(cores, 2, left, right, loads=loads)
    cores.run(50)
    seen = cores.core(1).heartbeats.store(StoreId(2))
    assert seen is not None and seen.heartbeat.loads == loads


def test_a_new_region_is_listed_only_after_the_report_of_its_leader() -> None:
    cores = Cores()
    cores.leader()
    report(cores, 2, replica(LEFT, 2, "follower"), replica(RIGHT, 2, "follower"))
    cores.run(1500)
    assert tuple(cores.core(1).machine.state.directory) == (region(1),)
