"""Rules that all schedulers share: which regions may be changed, and which stores accept replicas."""

from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ROOM_BYTES, ClusterView, RegionView, StoreView, copy_bytes
from nokv.control.execution.operations import TIMEOUT_MS
from nokv.control.work import Work, select
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, OperationKind, RegionLoad
from nokv.proto.stats import WorkerStats
from nokv.proto.vitals import FRESH_MS
from nokv.region.membership import is_majority
from nokv.region.spread import Spread
from nokv.region.structures import structure_cut_by

BATCH: Final = 8
"""Maximum number of plans that a scheduler returns at once: about as many as the queue starts in one or two ticks."""

COPIES_MAX: Final = 8
"""Maximum number of replicas that are created at the same time. Copying competes with requests for CPU, disk and
network."""


COPY_TIMEOUT_PAUSE_MS: Final = 3_600_000
"""After a store has failed to create a replica in time, it gets no new replica for this long, or until it does create
one. The store may only be slow. But it could also be a store whose heartbeats arrive while no other store can reach it.
An unreachable store stays empty, so without the pause the schedulers would choose it again and again."""

LEARNER_STAYS_MS: Final = TIMEOUT_MS[OperationKind.REPLACE_PEER]
"""A region with a learner is left alone for this long after its last change, because the learner may belong to a
replacement in progress. After this time the learner counts as left over or intentional, and the region may be
changed."""

LEARNER_COPIES_MS: Final = 120_000
"""Time in which a learner has usually copied its region. Splits wait this long. If a region were split while an
administrator replaces a replica, the new region would inherit the learner, and nobody would promote it."""

BYTES_SLACK: Final = 20
"""Sizes are estimates, so `evens_bytes` ignores a difference of up to 1/BYTES_SLACK of the larger amount."""

HEARD_MS: Final = 1_500
"""A store gets leaders only if it has missed no heartbeat. Transfers to a store that has just stopped would only wait
in the queue of operations. The limit grows with `manifest.heartbeat_ms` above a second."""

WAIT_MS_MIN: Final = 10
"""Shorter waits are normal for a busy worker."""

US_PER_S: Final = 1_000_000


def settled_regions(view: ClusterView) -> Work[list[RegionView]]:
    """The regions that may be merged or change their replicas, in key order."""
    return select(view.regions.values(), lambda region: is_settled(region, view))


def is_settled(region: RegionView, view: ClusterView) -> bool:
    """Whether a region may be merged or change its replicas: its replicas are not known to have different data
    (`differs`), `can_change` holds, and no replacement is in progress."""
    if region.differs or not can_change(region, view):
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


def has_waiting_input(stats: WorkerStats | None) -> bool:
    """Whether the input of a worker waits for any reason. False if the worker reports no waits."""
    return stats is not None and stats.input_wait_ms >= WAIT_MS_MIN


def accepts_replicas(store: StoreView) -> bool:
    """Whether a store can be given replicas.

    A store that has joined but has never sent a heartbeat is left out, because it may never start.
    """
    if store.repairs.damaged_workers:
        return False
    return store.seen and is_fresh(store) and not (store.leaving or store.disk_full or had_copy_timeout(store))


def accepts_leaders(store: StoreView) -> bool:
    """Whether a store accepts leaders. A store with a slow disk or lossy network would transfer them away at once."""
    is_heard = store.age_ms <= HEARD_MS * max(1, store.heartbeat_ms / 1000)
    return accepts_replicas(store) and is_heard and not (store.slow_disk or store.lossy_network)


def accepts_leader_of(region: RegionView, store_id: StoreId, view: ClusterView) -> bool:
    """Whether a store, and the worker with its replica of a region, accept the leadership."""
    store = view.stores.get(store_id)
    if store is None or not accepts_leaders(store):
        return False
    worker = view.worker_of(region, store_id)
    return worker is None or not (worker.id in store.behind or worker in view.leader_limits)


def had_copy_timeout(store: StoreView) -> bool:
    """Whether the store has lately failed to create a replica in time."""
    return store.copy_timeout_age_ms < COPY_TIMEOUT_PAUSE_MS


def pending_copies(view: ClusterView) -> int:
    """How many replicas are being created. Stores that have lately failed to create a replica in time do not count,
    because their copies may never finish."""
    punctual = {id_ for id_, store in view.stores.items() if not had_copy_timeout(store)}
    return sum(len(punctual.intersection(region.pending_stores)) for region in view.regions.values() if region.busy)


def has_replica(store: StoreView, region_id: RegionId) -> bool:
    """Whether a store has reported a replica of a region, even if that is only a learner that is still copying."""
    return is_fresh(store) and region_id in store.loads


def has_room(store: StoreView, region: RegionView) -> bool:
    """Whether a store has enough disk space for a replica of a region. Unknown space counts as enough."""
    if store.free_bytes < 0:
        return True
    kept_bytes = max(store.kept_bytes, ROOM_BYTES) if region.size_bytes == UNKNOWN_BYTES else store.kept_bytes
    return store.free_bytes - copy_bytes(region) >= kept_bytes and region.size_bytes <= store.allowed_bytes


def may_split(region: RegionView, view: ClusterView) -> bool:
    """Whether a region may be split, or change its workers or its leader.

    A learner may be permanent, so it delays these changes only briefly. The delay is longer while the learner is still
    receiving its snapshot.
    """
    if region.differs or not can_change(region, view) or _needs_damaged_replica(region, view):
        return False
    if len(region.voters) == len(region.description.peers):
        return True
    if region.description.joint or region.abandoned:
        return False
    is_copied = region.load is not None and region.load.copied_bytes > 0
    return region.members_age_ms >= (LEARNER_STAYS_MS if is_copied else LEARNER_COPIES_MS)


def _needs_damaged_replica(region: RegionView, view: ClusterView) -> bool:
    """Whether the majority of a region includes a damaged replica. That replica may apply no entries, so it would never
    create its part of a split, and the new region would have no majority."""
    stores = [view.stores[id_] for id_ in region.voters if id_ in view.stores]
    intact = [store for store in stores if region.id not in store.repairs.damaged]
    return len(intact) < len(stores) and not is_majority(
        region.description, {one.id for one in intact if is_fresh(one)}
    )


def may_change_stores(region: RegionView, view: ClusterView, settings: ScheduleSection) -> bool:
    """Whether replicas of a region may move to other stores for balance.

    - A region that lacks replicas gets them first.
    - No healthy replica is replaced while the store of another replica is silent.
    - The single replica of a region moves only if the cluster is configured for no further replicas. If further
      replicas are still to come, a move would only spread unreplicated data over more disks, and the failure of any of
      these disks would lose data.
    """
    if not all(id_ in view.stores and is_fresh(view.stores[id_]) for id_ in region.stores):
        return False
    voters = len(region.voters)
    return voters >= settings.replicas or (voters > 1 and voters >= voters_possible(view, settings))


def spread_of(view: ClusterView, settings: ScheduleSection) -> Spread:
    """The failure domains of the stores. Every scheduler consults them when it chooses a store for a replica or a
    leader."""
    return Spread({id_: store.labels for id_, store in view.stores.items()}, settings.leader_zone)


def may_change_worker(region: RegionView, store: StoreView) -> bool:
    """Whether a store has space to move a replica between its workers. The move needs space for a second copy, because
    the file of the source worker shrinks only later."""
    return not store.disk_full and has_room(store, region)


def voters_possible(view: ClusterView, settings: ScheduleSection) -> int:
    """How many voters a region should have on the stores that are neither gone nor leaving."""
    return voters_wanted(len(view.stores.keys() - stores_to_vacate(view, settings).keys()), settings.replicas)


def voters_wanted(stores: int, replicas: int) -> int:
    """How many voters a region should have if `stores` stores are available."""
    return replicas if stores >= replicas else stores - 1 + stores % 2


def size_limits(settings: ScheduleSection, *, of_structure: bool) -> tuple[int, int]:
    """The numbers of bytes and of keys above which a region is split. `of_structure` is True if the split would cut a
    structure, such as a table or a queue (nokv.region.structures)."""
    most_bytes = max(settings.split_bytes, settings.structure_bytes if of_structure else 0)
    return most_bytes, settings.split_keys * most_bytes // settings.split_bytes


def cuts_structure(load: RegionLoad) -> bool:
    """Whether a split at the middle key would cut a partition, a queue, or a table that is still whole."""
    return load.live is not None and structure_cut_by(load.middle_key) is not None


def is_large(load: RegionLoad, settings: ScheduleSection, *, is_on_trial: bool = False) -> bool:
    """Whether a region exceeds the limits for a split at its middle key."""
    if load.size_bytes <= settings.split_bytes and load.keys <= settings.split_keys:
        return False
    most_bytes, most_keys = size_limits(settings, of_structure=is_on_trial or cuts_structure(load))
    size_bytes, keys = load.live or (load.size_bytes, load.keys)
    return size_bytes > most_bytes or keys > most_keys


def evens_bytes(size_bytes: int, source_bytes: int, target_bytes: int) -> bool:
    """Whether moving `size_bytes` makes two amounts of data clearly more equal. The margin ensures that the data never
    move back."""
    return source_bytes - target_bytes > size_bytes * 3 // 2 + source_bytes // BYTES_SLACK


def format_cores(us_per_s: float) -> str:
    """A load as a text, "0.25 cores" for example."""
    return f"{us_per_s / US_PER_S:.2f} cores"
