"""Heartbeats between stores contain only changes, and the receiver still has complete lists."""

from random import Random

from msgspec.structs import replace

from nokv.control.stores.heartbeats import HeartbeatDelta, Heartbeats
from nokv.control.stores.resync_backoff import RESYNC_MS
from nokv.proto.control import RegionRoute, StoreHeartbeat
from nokv.proto.ids import ClusterId, Incarnation, RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.stats import NodeStatus, RouterStats
from tests.server.control.builders import region, store

REGIONS = 12


class Manifest:
    """The part of one store's manifest that sends and receives heartbeats."""

    def __init__(self, store_id: int) -> None:
        self.heartbeats = Heartbeats()
        self.delta = HeartbeatDelta(self.heartbeats)
        own = StoreId(store_id)
        node = NodeStatus(ClusterId(7), own, "0", 0, 1, 1, (), RouterStats(), "follower", own, 5, 0, 0, 0)
        self.own = StoreHeartbeat(store(store_id), Incarnation(store_id), (), node)

    def send(self, other: Manifest, now_ms: int, *, lost: bool = False) -> StoreHeartbeat:
        """Send a heartbeat to another store. Returns the heartbeat as it is on the network."""
        sent = self.delta.outgoing(self.own, now_ms)
        if not lost:
            other.heartbeats.record(other.delta.incoming(sent, now_ms), now_ms)
        return sent

    def has_lists_of(self, other: Manifest) -> bool:
        """Whether this store has the complete and current lists of the other store."""
        seen = self.heartbeats.store(other.own.store.id)
        return seen is not None and (seen.heartbeat.leads, seen.heartbeat.loads) == (other.own.leads, other.own.loads)


def load(region_id: int, cost: float = 0.0) -> RegionLoad:
    return RegionLoad(RegionId(region_id), WorkerId(0), cost)


def lead(manifest: Manifest, regions: int = REGIONS) -> None:
    leads = tuple(RegionRoute(region(number), manifest.own.store.id) for number in range(1, regions + 1))
    manifest.own = replace(manifest.own, leads=leads, loads=tuple(load(route.region.id) for route in leads))


def connected_pair() -> tuple[Manifest, Manifest]:
    """Two stores that have exchanged heartbeats. The first store leads regions."""
    sender, receiver = Manifest(1), Manifest(2)
    lead(sender)
    for now_ms in (0, 1000):
        sender.send(receiver, now_ms)
        receiver.send(sender, now_ms)
    assert receiver.has_lists_of(sender)
    return sender, receiver


def test_heartbeats_contain_only_changes() -> None:
    sender, receiver = connected_pair()
    sent = sender.send(receiver, 2000)
    assert not sent.full and not sent.leads and not sent.loads
    assert receiver.has_lists_of(sender)
    busy = load(3, 7.5)
    loads = tuple(busy if known.region_id == 3 else known for known in sender.own.loads)
    sender.own = replace(sender.own, loads=loads)
    assert sender.send(receiver, 3000).loads == (busy,)
    assert receiver.has_lists_of(sender)


def test_a_complete_heartbeat_follows_a_lost_one() -> None:
    sender, receiver = connected_pair()
    sender.own = replace(sender.own, loads=tuple(load(known.region_id, 1.0) for known in sender.own.loads))
    sender.send(receiver, 2000, lost=True)
    sender.send(receiver, 3000)
    assert not receiver.has_lists_of(sender)
    sender.send(receiver, 1000 + RESYNC_MS)
    assert receiver.has_lists_of(sender)


def test_a_store_that_has_just_started_gets_a_complete_heartbeat_after_its_first_one() -> None:
    sender, _receiver = connected_pair()
    new = Manifest(3)
    assert not sender.send(new, 2000).full
    seen = new.heartbeats.store(StoreId(1))
    assert seen is not None and seen.heartbeat.full and not seen.heartbeat.loads, (
        "loads must be empty: a heartbeat with changes only is not a complete list"
    )
    new.send(sender, 2100)
    assert sender.send(new, 2200).full
    assert new.has_lists_of(sender)


def test_equal_lists_remain_the_same_objects() -> None:
    """A `ChangeDetector` compares identities of objects, so a new object would count as a change."""
    sender, receiver = connected_pair()
    before = receiver.heartbeats.store(StoreId(1))
    known = sender.own
    sender.own = replace(known, leads=(*known.leads,), loads=(*known.loads,))
    assert sender.own.leads is not known.leads
    assert sender.send(receiver, 1000 + RESYNC_MS).full
    after = receiver.heartbeats.store(StoreId(1))
    assert before is not None and after is not None
    assert after.heartbeat.leads is before.heartbeat.leads and after.heartbeat.loads is before.heartbeat.loads


def test_the_receiver_has_complete_lists_after_any_changes() -> None:
    rng = Random(5)
    sender, receiver = connected_pair()
    for step in range(2, 400):
        if rng.random() < 0.2:
            lead(sender, rng.randrange(REGIONS))
        loads = (load(known.region_id, rng.choice((0.0, 1.0, 2.0))) for known in sender.own.loads)
        sender.own = replace(sender.own, loads=tuple(loads) if rng.random() < 0.5 else sender.own.loads)
        sender.send(receiver, 1000 * step)
        assert receiver.has_lists_of(sender)
