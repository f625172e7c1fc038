"""Rules that all schedulers share: which regions may be changed, and which stores accept replicas."""

from collections.abc import Iterator
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, StoreView, copy_bytes
from nokv.control.operations import TIMEOUT_MS
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import OperationKind

BATCH: Final = 8
"""Maximum number of plans that a scheduler returns at once: about as many as the queue starts in one or two ticks."""

FRESH_MS: Final = 10_000
"""A region or store without a report for longer than this is not changed, because its present state is unknown."""

COPIES_MAX: Final = 8
"""Maximum number of replicas that are created at the same time. Copying competes with requests for CPU, disk and
network."""

ROOM_BYTES: Final = 1 << 30
"""Free space that must remain on a store after it has received a replica, for its own growth and for further
replicas."""

COPY_TIMEOUT_PAUSE_MS: Final = 3_600_000
"""After a store has failed to create a replica in time, it gets no new replica for this long, or until it does create
one. The store may only be slow. But it could also be a store whose heartbeats arrive while no other store can reach it.
Such a store never has data, so the schedulers would choose it again and again."""

LEARNER_STAYS_MS: Final = TIMEOUT_MS[OperationKind.REPLACE_PEER]
"""A region with a learner is left alone for this long after its last change, because the learner may belong to a
replacement in progress. After this time the learner counts as left over or intentional, and the region may be
changed."""

JOINS_WITHIN_MS: Final = 120_000
"""Time within which an operator who adds several nodes has usually started the next one."""

BYTES_SLACK: Final = 20
"""Two amounts of data may differ by the larger one divided by this number, because sizes are estimates."""

US_PER_S: Final = 1_000_000


def settled_regions(view: ClusterView) -> Iterator[RegionView]:
    """The regions that may be split, merged or moved, in key order."""
    return (region for region in view.regions.values() if is_settled(region, view))


def is_settled(region: RegionView, view: ClusterView) -> bool:
    """Whether a region may be split, merged or moved: `can_change` holds, and no replacement is in progress."""
    if not can_change(region, view):
        return False
    if len(region.voters) == len(region.description.peers):
        return True
    return not region.description.joint and region.epoch_age_ms >= LEARNER_STAYS_MS


def can_change(region: RegionView, view: ClusterView) -> bool:
    """Whether a region has a known leader that has reported it lately, and no pending operation."""
    leader = view.stores.get(region.leader)
    return leader is not None and not region.busy and region.age_ms <= FRESH_MS and is_fresh(leader)


def stores_to_vacate(view: ClusterView, settings: ScheduleSection) -> dict[StoreId, str]:
    """Stores whose replicas must be replaced, with the reason."""
    bad = {id_: "is leaving" for id_, store in view.stores.items() if store.leaving}
    bad.update({id_: "is gone" for id_, store in view.stores.items() if is_gone(store, settings)})
    return bad


def is_gone(store: StoreView, settings: ScheduleSection) -> bool:
    """Whether a store has been silent for so long that its replicas count as lost."""
    return store.age_ms > int(settings.store_gone_s * 1000)


def is_fresh(store: StoreView) -> bool:
    """Whether a store has sent a heartbeat lately."""
    return store.age_ms <= FRESH_MS


def accepts_replicas(store: StoreView) -> bool:
    """Whether a store can be given replicas.

    A store that has joined but has never sent a heartbeat is left out, because it may never start.
    """
    return store.seen and is_fresh(store) and not (store.leaving or store.disk_full or had_copy_timeout(store))


def accepts_leaders(store: StoreView) -> bool:
    """Whether a store accepts leaders. A store with a slow disk or lossy network would transfer them away at once."""
    return accepts_replicas(store) and not (store.slow_disk or store.lossy_network)


def had_copy_timeout(store: StoreView) -> bool:
    """Whether the store has lately failed to create a replica in time."""
    return store.copy_timeout_age_ms < COPY_TIMEOUT_PAUSE_MS


def pending_copies(view: ClusterView) -> int:
    """How many replicas are being created, except on stores that had a copy timeout, where the replicas may never be
    created."""
    punctual = {id_ for id_, store in view.stores.items() if not had_copy_timeout(store)}
    return sum(len(punctual.intersection(region.pending_stores)) for region in view.regions.values() if region.busy)


def has_replica(store: StoreView, region_id: RegionId) -> bool:
    """Whether a store has reported a replica of a region, even if that is only a learner that is still copying."""
    return is_fresh(store) and region_id in store.loads


def has_room(store: StoreView, region: RegionView) -> bool:
    """Whether a store has enough disk space for a replica of a region. Unknown space counts as enough."""
    return store.free_bytes < 0 or store.free_bytes - copy_bytes(region) >= ROOM_BYTES


def may_change_stores(region: RegionView, view: ClusterView, settings: ScheduleSection) -> bool:
    """Whether replicas of a region may move to other stores for balance. Missing replicas come first, and a node that
    has just joined is often followed by another one, which makes them possible."""
    if len(region.voters) >= settings.replicas:
        return True
    stores = [store for store in view.stores.values() if not store.leaving and not is_gone(store, settings)]
    is_complete = len(region.voters) >= voters_wanted(len(stores), settings.replicas)
    return is_complete and all(store.uptime_ms >= JOINS_WITHIN_MS for store in stores)


def voters_wanted(stores: int, replicas: int) -> int:
    """How many voters a region should have if `stores` stores are available."""
    return replicas if stores >= replicas else stores - 1 + stores % 2


def evens_bytes(size_bytes: int, source_bytes: int, target_bytes: int) -> bool:
    """Whether moving `size_bytes` makes two amounts of data clearly more equal, so that they never move back."""
    return source_bytes - target_bytes > size_bytes * 3 // 2 + source_bytes // BYTES_SLACK


def format_cores(us_per_s: float) -> str:
    """A load as a text, "0.25 cores" for example."""
    return f"{us_per_s / US_PER_S:.2f} cores"
