"""Store heartbeats: keeps the last report of each store, and keeps the heartbeats small.

Every manifest sends a `StoreHeartbeat` to all other manifests once a second. `Heartbeats` keeps the last heartbeat of
each store, `HeartbeatDelta` leaves out information that the receiver already has, and `RoundTrips` uses heartbeats to
measure the network.

- Heartbeats are not replicated. A new leader of group 0 has complete information after one heartbeat interval.
- Of two heartbeats from different starts of a node, the heartbeat that arrives last wins. Their times of sending cannot
  be compared, because the node's monotonic clock may have restarted.
- Ages are measured with the clock of the receiver.
"""

from collections.abc import Collection
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.control.stores.change_detector import reuse_if_equal
from nokv.control.stores.resync_backoff import ResyncBackoff
from nokv.proto.control import RegionRoute, StoreHeartbeat
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.stats import SERVING
from nokv.proto.vitals import Space, StoreSpace, space_of

NEVER_MS: Final = -1
"""Age of a store without a heartbeat."""

ROUND_TRIP_US_MAX: Final = 60_000_000
"""Maximum duration of a valid round trip. A longer measurement is ignored as an error. For example, the timestamp of a
heartbeat may be from before a restart of the machine."""


class RegionSeen(Struct, frozen=True):
    """The store that last reported itself as the leader of a region, and the time of this report in monotonic
    milliseconds."""

    store_id: StoreId
    seen_ms: int


class StoreSeen(Struct, frozen=True):
    """The last heartbeat of a store, the time of its arrival, and the number of detected restarts of the store."""

    heartbeat: StoreHeartbeat
    seen_ms: int
    restarts: int


class Heartbeats:
    """The last heartbeat of each store, and the last report of each region by its leader."""

    def __init__(self) -> None:
        self._stores: dict[StoreId, StoreSeen] = {}
        self._regions: dict[RegionId, RegionSeen] = {}

    def record(self, heartbeat: StoreHeartbeat, now_ms: int) -> bool:
        """Store a heartbeat. Returns whether the store is new to this process or has restarted since its last
        heartbeat."""
        store_id = heartbeat.store.id
        known = self._stores.get(store_id)
        restarted = known is not None and known.heartbeat.incarnation != heartbeat.incarnation
        restarts = (known.restarts if known is not None else 0) + restarted
        self._stores[store_id] = StoreSeen(heartbeat, now_ms, restarts)
        for route in heartbeat.leads:
            self._regions[route.region.id] = RegionSeen(store_id, now_ms)
        return known is None or restarted

    def store(self, store_id: StoreId) -> StoreSeen | None:
        """The last heartbeat of a store, or None if there was none."""
        return self._stores.get(store_id)

    def region(self, region_id: RegionId) -> RegionSeen | None:
        """The last report about a region by its leader, or None if there was none."""
        return self._regions.get(region_id)

    def is_outdated(self, heartbeat: StoreHeartbeat) -> bool:
        """Whether a later heartbeat of the same process or the same run of the node has already arrived.

        The manifest processes of one run share a clock, so their heartbeats can be ordered even if the manifest process
        alone has restarted.
        """
        seen = self._stores.get(heartbeat.store.id)
        if seen is None:
            return False
        known = seen.heartbeat
        token = heartbeat.start.token
        same_clock = known.incarnation == heartbeat.incarnation or (bool(token) and known.start.token == token)
        return same_clock and heartbeat.sent_us < known.sent_us

    def degraded_disks(self) -> tuple[StoreId, ...]:
        """Stores whose last heartbeat reports a disk that is slow or nearly full, damage, or a lossy network."""
        return tuple(
            store_id
            for store_id, seen in sorted(self._stores.items())
            if seen.heartbeat.repairs.damaged_workers
            or any(
                one.state == "disk_full" or one.stats.slow_disk or one.stats.lossy_network
                for one in seen.heartbeat.node.workers
            )
        )

    def behind(self) -> tuple[StoreId, ...]:
        """Stores whose last heartbeat reports a worker that has not applied its logs."""
        nodes = {store_id: seen.heartbeat.node for store_id, seen in sorted(self._stores.items())}
        return tuple(store_id for store_id, node in nodes.items() if any(one.stats.is_behind for one in node.workers))

    def starved(self, since_ms: int) -> tuple[StoreId, ...]:
        """Stores with a starved worker, according to the heartbeats after `since_ms`."""
        nodes = (seen.heartbeat.node for seen in self._stores.values() if seen.seen_ms > since_ms)
        return tuple(sorted({store_id for node in nodes for store_id, _worker_id, _share in node.starved}))

    def space(self, since_ms: int) -> dict[StoreId, StoreSpace]:
        """The disk space of the stores that have sent a heartbeat after `since_ms`. A store is listed if all its
        workers serve requests, or if its disk has only the reserve left (Space.EXHAUSTED). The result is empty if no
        disk is exhausted."""
        nodes = {id_: seen.heartbeat.node.workers for id_, seen in self._stores.items() if seen.seen_ms > since_ms}
        if not any(one.stats.disk_exhausted for workers in nodes.values() for one in workers):
            return {}
        levels = {store_id: space_of([one.stats for one in workers]) for store_id, workers in nodes.items()}
        serving = {store_id for store_id, workers in nodes.items() if all(one.state in SERVING for one in workers)}
        return {id_: space for id_, space in levels.items() if id_ in serving or space.level is Space.EXHAUSTED}

    def prune(self, listed: Collection[object]) -> None:
        """Forget regions that no longer exist. `listed` has the ids of all existing regions."""
        if len(self._regions) > len(listed):
            self._regions = {region_id: seen for region_id, seen in self._regions.items() if region_id in listed}


class HeartbeatDelta:
    """Removes unchanged lists from the heartbeats of this store, and completes the heartbeats of other stores.

    If all lists were sent each time, a store with a thousand idle regions would send them to every other store each
    second. The complete lists are sent again when a store has restarted, and from time to time in case a heartbeat was
    lost.
    """

    def __init__(self, heartbeats: Heartbeats) -> None:
        self._heartbeats: Final = heartbeats

        self._leads: tuple[RegionRoute, ...] = ()
        self._loads: tuple[RegionLoad, ...] = ()
        self._resync: Final = ResyncBackoff()

    def outgoing(self, heartbeat: StoreHeartbeat, now_ms: int) -> StoreHeartbeat:
        """Return a heartbeat of this store in the form in which it is sent to all other stores."""
        same_regions = heartbeat.leads == self._leads
        changed_loads: tuple[RegionLoad, ...] = ()
        if heartbeat.loads is not self._loads:
            sent = {load.region_id: load for load in self._loads}
            same_regions &= sent.keys() == {load.region_id for load in heartbeat.loads}
            changed_loads = tuple(load for load in heartbeat.loads if load != sent.get(load.region_id))
            self._loads = heartbeat.loads
        if changed_loads or not same_regions:
            self._resync.changed(now_ms)
        if same_regions and not self._resync.due(now_ms):
            return replace(heartbeat, leads=(), loads=changed_loads, full=False)
        self._resync.sent(now_ms)
        self._leads = heartbeat.leads
        return heartbeat

    def incoming(self, heartbeat: StoreHeartbeat, now_ms: int) -> StoreHeartbeat:
        """Return the complete heartbeat of another store. Call this method before `Heartbeats.record`."""
        seen = self._heartbeats.store(heartbeat.store.id)
        known = seen.heartbeat if seen is not None and seen.heartbeat.incarnation == heartbeat.incarnation else None
        if known is None:
            self._resync.reset()
            return heartbeat if heartbeat.full else replace(heartbeat, loads=(), full=True)
        if heartbeat.full:
            leads = reuse_if_equal(known.leads, heartbeat.leads)
            loads = reuse_if_equal(known.loads, heartbeat.loads)
            return replace(heartbeat, leads=leads, loads=loads)
        changed = {load.region_id: load for load in heartbeat.loads}
        loads = tuple(changed.get(load.region_id, load) for load in known.loads) if changed else known.loads
        return replace(heartbeat, leads=known.leads, loads=loads, full=True)


class RoundTrips:
    """Measures the round trip to each other store, in microseconds.

    A heartbeat contains a reading of the sender's stopwatch. The receiver echoes this reading in its next heartbeat,
    together with the time that has passed since the reading arrived. The sender computes the round trip from its own
    stopwatch, so the stopwatches of two stores are never compared.
    """

    def __init__(self, store_id: StoreId, began_us: int = 0) -> None:
        """`began_us` is the current value of the stopwatch. Lower values in heartbeats are from an earlier process of
        this store."""
        self._store_id: Final = store_id
        self._began_us: Final = began_us

        self._received: dict[StoreId, tuple[int, int]] = {}
        self._smoothed: dict[StoreId, float] = {}

    def record(self, heartbeat: StoreHeartbeat, at_us: int) -> None:
        """Handle a heartbeat that has arrived. Each new measurement has a weight of 1/4 in the smoothed value."""
        self._received[heartbeat.store.id] = (heartbeat.sent_us, at_us)
        for store_id, sent_us, held_us in heartbeat.echoes:
            if store_id != self._store_id:
                continue
            took_us = at_us - sent_us - held_us
            if 0 <= took_us <= ROUND_TRIP_US_MAX:
                known = self._smoothed.get(heartbeat.store.id, took_us)
                self._smoothed[heartbeat.store.id] = known + (took_us - known) / 4

    def echoed_ms(self, heartbeat: StoreHeartbeat, at_us: int, now_ms: int) -> int:
        """Time at which this process sent the last heartbeat that the other store has received. 0 if that store has
        received none.

        `at_us` and `now_ms` must be the same moment: `at_us` on the stopwatch, `now_ms` on the clock that the result
        uses.
        """
        for store_id, sent_us, _held_us in heartbeat.echoes:
            if store_id == self._store_id and sent_us >= self._began_us:
                return now_ms - (at_us - sent_us) // 1000
        return 0

    def echoes(self, at_us: int) -> tuple[tuple[StoreId, int, int], ...]:
        """The stopwatch values to return in a heartbeat that is sent now. Each item has a store, the `sent_us` of its
        last heartbeat, and the microseconds since that heartbeat arrived."""
        return tuple((store_id, sent, at_us - heard) for store_id, (sent, heard) in sorted(self._received.items()))

    def measured_us(self) -> tuple[tuple[StoreId, int], ...]:
        """(store, round trip) of each store that has replied, ordered by id."""
        return tuple((store_id, round(us)) for store_id, us in sorted(self._smoothed.items()))
