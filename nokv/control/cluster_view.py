"""An immutable view of the cluster at one moment, made for the schedulers by the leader of group 0.

Schedulers are pure functions of this view. So the result does not depend on the order in which tables change, and tests
can run schedulers on any cluster.

- Stores are ordered by id, regions by key.
- Ranges and replicas come from the directory. Measurements come from heartbeats. Measurements can be missing or
  old, so the view contains their age.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from nokv.control.work import Work
from nokv.proto.ids import PeerId, RegionId, StoreId, WorkerId
from nokv.proto.labels import NO_LABELS, Labels
from nokv.proto.placement.repairs import NO_NEEDS, RepairNeeds
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.proto.region import PeerRole, Region
from nokv.proto.stats import WorkerStats
from nokv.region.structures import Structure

INFINITE_MS: Final = 1 << 62
"""Age of an event that has never happened."""
ROOM_BYTES: Final = 1 << 30
"""A store gets a replica of unknown size only if at least this much free space remains as a safety margin."""
UNLIMITED_BYTES: Final = 1 << 62
NO_LOAD: Final[Mapping[RegionId, RegionLoad]] = {}


class Worker(NamedTuple):
    """A worker process of the cluster."""

    store: StoreId
    id: WorkerId

    def describe(self) -> str:
        """The worker as a text for administrators."""
        return f"worker {self.id} of store {self.store}"


class StoreView(Struct, frozen=True, dict=True):
    """A store as the schedulers see it.

    `age_ms` is the time since its last heartbeat. `leaving` is True if all of its replicas must be moved away.
    `free_bytes` is -1 if unknown. `loads` has the measured loads of the store's replicas, as far as they are reported.
    """

    id: StoreId
    age_ms: int
    workers: int = 0
    leaving: bool = False
    free_bytes: int = -1
    disk_full: bool = False
    loads: Mapping[RegionId, RegionLoad] = NO_LOAD
    last_move_age_ms: int = INFINITE_MS
    """Time since an operation moved a leadership to or from the store. Loads that were measured before this operation
    are out of date."""
    copy_timeout_age_ms: int = INFINITE_MS
    """Time since the store failed to create a replica in time. INFINITE_MS if the store has created another replica
    since."""
    seen: bool = True
    """Whether the store has sent a heartbeat to this leader of group 0. If the leader has received none, `age_ms`
    counts from the beginning of the leadership."""
    slow_disk: bool = False
    """Whether syncs take much longer on this store than on other stores. A store with slow syncs transfers its
    leaderships to other stores."""
    lossy_network: bool = False
    """Whether the store's network loses packets. Such a store transfers its leaderships too."""
    labels: Labels = NO_LABELS
    up_ms: int = INFINITE_MS
    """Time since the node started. 0 while one of its workers does not serve."""
    repairs: RepairNeeds = NO_NEEDS
    kept_bytes: int = ROOM_BYTES
    """Free space that must remain after the store has received a replica."""
    capacity_bytes: int = 0
    """Size that the files of its workers can have before the disk is full; 0 if unknown."""
    byte_weight: float = 1.0
    """The factor by which the store's data is multiplied when stores are compared. It is 1 for the largest disks and
    higher for smaller disks, which therefore get less data (disk_shares.py)."""
    allowed_bytes: int = UNLIMITED_BYTES
    """How much more data the store may get. There is a limit only if its disk was full repeatedly (see disk_shares)."""
    behind: frozenset[WorkerId] = frozenset()
    """The workers that have not applied their logs, so that a new leader could not serve at once."""
    cpu: Mapping[WorkerId, WorkerStats] = {}
    """The statistics of the running workers that measure how much CPU time they get (starvation.py)."""
    heartbeat_ms: int = 1000
    """The usual time between two of its heartbeats."""

    def weigh(self, size_bytes: int) -> int:
        """Scale an amount of data by `byte_weight`, so that stores with unequal disks can be compared."""
        return round(size_bytes * self.byte_weight)

    @cached_property
    def worker_costs(self) -> Mapping[WorkerId, float]:
        """The CPU time that the replicas of each worker use, in microseconds per second."""
        costs = {WorkerId(index): 0.0 for index in range(self.workers)}
        for load in self.loads.values():
            if load.worker_id in costs:
                costs[load.worker_id] += load.cost_us_per_s
        return costs


class RegionView(Struct, frozen=True, gc=False):
    """A region with its probable leader (0: unknown) and the load that the leader has reported.

    `age_ms` is the time since the last report of a leader. `epoch_age_ms` is the time since the epoch was first seen.
    `busy` is True while an operation on the region is pending.
    """

    description: Region
    leader: StoreId
    age_ms: int = 0
    epoch_age_ms: int = INFINITE_MS
    busy: bool = False
    load: RegionLoad | None = None
    members_age_ms: int = INFINITE_MS
    """Time since the region's present set of replicas was first seen."""
    peak_us_per_s: float = 0.0
    """The highest recent CPU time of the leader (see load_history); 0 if it is negligible."""
    abandoned: tuple[StoreId, ...] = ()
    """The stores with a learner that a scheduler has added. If the region is not busy, the operation that added the
    learner was lost."""
    announced: bool = False
    """Whether a bulk load or a restore is going to fill the region."""
    expected_bytes: int = UNKNOWN_BYTES
    """The size that an announced region will have after the load. It is set only when the region has reached the stores
    and workers on which it will be filled."""
    follower_peak_us_per_s: float = 0.0
    """Like `peak_us_per_s`, for the busiest follower."""
    differs: bool = False
    """Whether the region's replicas have different data. Any replica may be the only correct one, so no replica is
    moved."""

    @property
    def id(self) -> RegionId:
        return self.description.id

    @property
    def automatic_start(self) -> bool:
        """Whether a scheduler may remove the boundary at which the region begins."""
        return self.description.automatic_start

    @property
    def stores(self) -> tuple[StoreId, ...]:
        """The stores of all replicas, in the order of the peers."""
        return tuple([peer.store_id for peer in self.description.peers])

    @property
    def voters(self) -> tuple[StoreId, ...]:
        """The stores of the voters."""
        return tuple([peer.store_id for peer in self.description.peers if peer.role is PeerRole.VOTER])

    @property
    def pending_stores(self) -> tuple[StoreId, ...]:
        """The stores on which pending operations create replicas. In `OperationQueue.expected_view`, these replicas
        have no peer id yet."""
        return tuple(peer.store_id for peer in self.description.peers if not peer.id)

    @property
    def size_bytes(self) -> int:
        """The last measured size, or UNKNOWN_BYTES if there is none. The result is never below `expected_bytes`."""
        return max(UNKNOWN_BYTES if self.load is None else self.load.size_bytes, self.expected_bytes)

    @property
    def keys(self) -> int:
        """The last measured number of keys, or 0 if there is none."""
        return 0 if self.load is None else self.load.keys

    @property
    def live(self) -> tuple[int, int]:
        """The region's numbers of bytes and keys. Old versions are left out if the leader has reported an estimate
        without them (RegionLoad.live)."""
        return (self.load and self.load.live) or (self.size_bytes, self.keys)

    @property
    def requests_per_s(self) -> float:
        """Reads and writes that arrive at the leader."""
        return 0.0 if self.load is None else self.load.reads_per_s + self.load.writes_per_s


class ClusterView(Struct, frozen=True, dict=True):
    """All stores and regions. Methods that change something return a new view."""

    stores: Mapping[StoreId, StoreView]
    regions: Mapping[RegionId, RegionView]
    overloaded: frozenset[Worker] = frozenset()
    """The workers that have been overloaded for some time (see load_history)."""
    unmeasured: frozenset[Worker] = frozenset()
    """The workers whose measurements do not show their present replicas yet (see load_history)."""
    is_at_rest: bool = True
    """Whether `unmeasured` has been empty for a while (load_history.REST_COOLDOWNS)."""
    unsplittable: frozenset[Structure] = frozenset()
    harmful_boundaries: frozenset[bytes] = frozenset()
    """`unsplittable` has the structures (such as tables) that must not be split by load. `harmful_boundaries` has the
    keys of splits that have not helped and should be undone (split_trials.py)."""
    on_trial: frozenset[Structure] = frozenset()
    """The structures whose splits by load are still being measured, and are undone if they have not helped."""
    leader_limits: Mapping[Worker, int] = {}
    """The workers that lack CPU time, with the most leaders that each may keep. They get no load (starvation.py)."""

    def worker_id_of(self, region_id: RegionId, store_id: StoreId) -> WorkerId | None:
        """The worker that serves a replica, or None if the store has not reported the replica."""
        store = self.stores.get(store_id)
        load = None if store is None else store.loads.get(region_id)
        return None if load is None else load.worker_id

    def worker_of(self, region: RegionView, store_id: StoreId) -> Worker | None:
        """Like `worker_id_of`, but with the store."""
        worker_id = self.worker_id_of(region.id, store_id)
        return None if worker_id is None else Worker(store_id, worker_id)

    @cached_property
    def leader_counts(self) -> Mapping[StoreId, int]:
        """Store -> number of regions that it leads."""
        counts = dict.fromkeys(self.stores, 0)
        for region in self.regions.values():
            if region.leader in counts:
                counts[region.leader] += 1
        return counts

    def replica_bytes(self) -> Work[dict[StoreId, int]]:
        """The sum of `replica_weight` of all replicas on each store, scaled by the store's `byte_weight`."""
        sums = dict.fromkeys(self.stores, 0)
        for region in self.regions.values():
            yield
            weight = replica_weight(region)
            for peer in region.description.peers:
                if peer.store_id in sums:
                    sums[peer.store_id] += weight
        return {store_id: self.stores[store_id].weigh(held) for store_id, held in sums.items()}

    @cached_property
    def _ordered(self) -> list[RegionView]:
        return list(self.regions.values())

    def between(self, start: bytes, end: bytes) -> list[RegionView]:
        """The regions that overlap a range. An empty `end` means that the range has no upper bound."""
        ordered = self._ordered
        start_of = attrgetter("description.start")
        first = bisect_right(ordered, start, key=start_of)
        first -= first > 0 and ordered[first - 1].description.covers(start)
        return ordered[first : bisect_left(ordered, end, key=start_of) if end else None]

    def given_up(self, region: RegionView) -> list[StoreId]:
        """The stores that ask for the removal of their present replica of a region."""
        peers = (peer for peer in region.description.peers if peer.store_id in self.stores)
        return [one.store_id for one in peers if self.stores[one.store_id].repairs.given_up.get(region.id) == one.id]

    def is_too_small(self, store_id: StoreId) -> bool:
        """Whether the disk of a store is full although another store has space. Then the two stores cannot be on the
        same file system, so moving replicas helps."""
        store = self.stores.get(store_id)
        if store is None or not store.disk_full:
            return False
        return any(not other.disk_full and other.free_bytes >= store.kept_bytes for other in self.stores.values())

    def forbids_split_by_load(self, key: bytes) -> bool:
        """Whether a split at a key would cut a structure that is `unsplittable`."""
        return any(structure.is_cut_by(key) for structure in self.unsplittable)

    def has_boundary(self, key: bytes) -> bool:
        """Whether a region begins at a key."""
        return any(region.description.start == key for region in self.between(key, key + b"\0"))

    def with_changed_region(self, changed: RegionView) -> ClusterView:
        """Replace one region. The order of the regions stays the same."""
        return msgspec.structs.replace(self, regions={**self.regions, changed.id: changed})

    def with_leader(self, region_id: RegionId, store_id: StoreId) -> ClusterView:
        """Change the leader of a region."""
        region = self.regions.get(region_id)
        return self if region is None else self.with_changed_region(msgspec.structs.replace(region, leader=store_id))

    def with_replica_moved(self, region_id: RegionId, *, gone: StoreId, new: StoreId) -> ClusterView:
        """Move a replica from the store `gone` to the store `new`. If `gone` is 0, only add a replica. If `new` is 0,
        only remove one."""
        region = self.regions.get(region_id)
        if region is None:
            return self
        description = region.description
        peers = tuple(peer for peer in description.peers if peer.store_id not in (gone, new))
        if new:
            peers += (msgspec.structs.replace(description.peers[0], id=PeerId(0), store_id=new, role=PeerRole.VOTER),)
        leader = region.leader if region.leader != gone else StoreId(0)
        description = msgspec.structs.replace(description, peers=peers)
        changed = msgspec.structs.replace(region, description=description, leader=leader)
        receiver = self.stores.get(new)
        stores = self.stores if receiver is None else {**self.stores, new: after_copy(receiver, region)}
        return msgspec.structs.replace(self, stores=stores).with_changed_region(changed)

    def with_replica_on_worker(self, region_id: RegionId, store_id: StoreId, worker_id: WorkerId) -> ClusterView:
        """Move a store's replica of a region to another worker of the same store. The replica may not exist yet."""
        store = self.stores.get(store_id)
        region = self.regions.get(region_id)
        if store is None or region is None:
            return self
        unmeasured = self.unmeasured | {Worker(store_id, worker_id)} if region.peak_us_per_s else self.unmeasured
        if (load := store.loads.get(region_id)) is not None:
            loads = {**store.loads, region_id: msgspec.structs.replace(load, worker_id=worker_id)}
            store = msgspec.structs.replace(store, loads=loads)
        return msgspec.structs.replace(self, stores={**self.stores, store_id: store}, unmeasured=unmeasured)

    def with_busy_regions(self, region_ids: Iterable[RegionId]) -> ClusterView:
        """Mark regions as busy."""
        regions = self.regions
        busy = {id_: msgspec.structs.replace(regions[id_], busy=True) for id_ in region_ids if id_ in regions}
        return msgspec.structs.replace(self, regions={**regions, **busy})


REPLICA_BYTES: Final = 1 << 20
"""Minimum weight of a replica. Empty regions are spread over the stores too, because they will not stay empty."""


def after_copy(store: StoreView, region: RegionView) -> StoreView:
    """The view of a store after it has received a replica of a region."""
    if store.free_bytes < 0:
        return store
    free_bytes = max(0, store.free_bytes - copy_bytes(region))
    return msgspec.structs.replace(store, free_bytes=free_bytes, allowed_bytes=store.allowed_bytes - region.size_bytes)


def kept_bytes_of(workers: Iterable[WorkerStats]) -> int:
    """Compute `StoreView.kept_bytes`. ROOM_BYTES is assumed for a worker that has not reported yet."""
    marks = (max(one.free_bytes_min, min(one.free_bytes_resume or ROOM_BYTES, ROOM_BYTES)) for one in workers)
    return max(marks, default=ROOM_BYTES)


def capacity_of(workers: Sequence[WorkerStats]) -> int:
    """Compute `StoreView.capacity_bytes`. The capacity does not change when replicas are added or removed."""
    if not workers or any(one.free_bytes < 0 or not one.file_bytes for one in workers):
        return 0
    usable_bytes = min(one.free_bytes - one.free_bytes_min for one in workers)
    return max(usable_bytes + sum(one.file_bytes + one.wal_bytes for one in workers), REPLICA_BYTES)


def copy_bytes(region: RegionView) -> int:
    """The space for a new replica. During the transfer, the region needs twice its size."""
    return 2 * replica_weight(region)


def replica_weight(region: RegionView) -> int:
    """The size of a replica for comparisons of stores."""
    return max(region.size_bytes, 0) + REPLICA_BYTES
