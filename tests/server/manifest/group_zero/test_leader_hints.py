"""How a node without a replica of a region learns who leads it."""

from msgspec.structs import replace

from nokv.proto.control import RegionRoute, StoreHeartbeat
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, RegionId, StoreId, Term
from nokv.proto.stores import LogExtent, StoreStart
from tests.server.control.builders import region, store
from tests.server.manifest.cores import Cores

ELSEWHERE = region(1, stores=(2, 3))


def hint(cores: Cores) -> StoreId:
    (route,) = cores.routes(1).regions
    return route.leader_store


def tell(cores: Cores, store_id: int, term: int, *, origin: bytes = b"P") -> None:
    """Store `store_id` reports to store 1 that it leads a region in `term`."""
    node = cores.core(store_id).node_status(cores.now_ms)
    route = RegionRoute(ELSEWHERE, StoreId(store_id), leader_term=Term(term))
    heartbeat = replace(StoreHeartbeat(store(store_id), Incarnation(9), (), node), leads=(route,))
    cores.nodes[1].inbox.append((origin, encode(Kind.STORE_HEARTBEAT, 0, GROUP_ZERO, encode_body(heartbeat))))
    cores.run(20)


def test_reports_of_a_merged_region_are_forgotten() -> None:
    """A store that has missed the merge reports the region once more."""
    cores = Cores(3, regions=(ELSEWHERE,))
    cores.run(3000)
    seen = cores.core(1).heartbeats
    last = seen.store(StoreId(3))
    assert last is not None
    route = RegionRoute(region(77, stores=(2, 3), version=0), StoreId(3), leader_term=Term(7))
    seen.record(replace(last.heartbeat, leads=(RegionRoute(ELSEWHERE, StoreId(3)), route)), cores.now_ms)
    seen.record(last.heartbeat, cores.now_ms)
    assert seen.region(RegionId(77)) is not None
    cores.run(1100)
    assert seen.region(RegionId(77)) is None


def test_a_node_without_a_replica_learns_the_leader_from_store_heartbeats() -> None:
    cores = Cores(3, regions=(ELSEWHERE,))
    cores.run(3000)
    assert hint(cores) == 0
    tell(cores, 2, term=7)
    assert hint(cores) == 2
    tell(cores, 3, term=8)
    assert hint(cores) == 3, "the newer term wins"
    tell(cores, 2, term=7)
    assert hint(cores) == 3, "a late report changes nothing"
    tell(cores, 2, term=9, origin=b"F")
    assert hint(cores) == 3, "its key is that of a store that has left"


def test_a_heartbeat_that_arrives_out_of_order_is_ignored() -> None:
    """The older heartbeat has a shorter log, because a worker has restarted since. This must not look like lost
    data."""
    cores = Cores(3, regions=(ELSEWHERE,))
    cores.run(3000)
    cores.crash(2)
    node = cores.core(3).node_status(cores.now_ms)
    run = StoreStart(9, b"next")
    for sent_us, opened, term in ((2000, 83, 7), (1000, 53, 6), (3000, 83, 8)):
        heartbeat = StoreHeartbeat(
            store(2),
            Incarnation(9),
            (RegionRoute(ELSEWHERE, StoreId(2), leader_term=Term(term)),),
            node,
            sent_us=sent_us,
            start=run,
            logs=(LogExtent(opened, 83),),
        )
        cores.run(3000)
        cores.nodes[1].inbox.append((b"P", encode(Kind.STORE_HEARTBEAT, 0, GROUP_ZERO, encode_body(heartbeat))))
        cores.run(20)
    assert cores.core(1).heartbeats.store(StoreId(2)).heartbeat.sent_us == 3000  # type: ignore[union-attr]
