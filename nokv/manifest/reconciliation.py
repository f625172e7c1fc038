"""Compares the replicas on this store with group 0's directory: some are missing, and some should not exist any more.

Usually the log of a region creates and removes its replicas. But it cannot do so in these cases:

- The region has a new learner on this store. No replica on this store has the region's log yet, so the entry that adds
  the learner is not applied here.
- The region was split off while a replica here was down, and that replica was restored from a later snapshot. So it
  never applies the split.
- A replica here was removed, or its region was merged away, while it was down. No leader sends that log entry to the
  replica.

A missing replica is created only when no replica on this store has any of its keys. A replica with such keys may still
apply the split that creates the missing one. The new replica has no data, so the leader sends a snapshot. If there is a
tombstone, only a newer description of the region replaces it.
"""

from collections.abc import Iterable, Sequence

from msgspec import structs

from nokv.control.replicated.directory import Directory
from nokv.manifest.catalog import Catalog, CatalogEntry
from nokv.proto.control import AssignedRegion, RegionStatus
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.region_changes import PeerRemoved
from nokv.region.membership import was_removed
from nokv.region.merge import touches
from nokv.runtime.fault_sites import site


def missing_replicas(
    directory: Iterable[Region], reported: Sequence[RegionStatus], catalog: Catalog, store_id: StoreId
) -> list[Region]:
    """Regions that should have a replica on this store and have none.

    A replica that is moving between two workers counts as existing, although neither worker reports it. REQUIRES: every
    worker has sent a heartbeat lately.
    """
    known = {status.region.id for status in reported}
    missing = [
        region
        for region in directory
        if region.id not in known
        and region.peer_on(store_id) is not None
        and _may_create(region, catalog.get(region.id))
        and not any(_has_keys_of(region, status) for status in reported)
    ]
    if not missing:
        return []
    moving = _between_workers(reported, catalog)
    return [region for region in missing if not any(map(region.overlaps, moving))]


def _between_workers(reported: Sequence[RegionStatus], catalog: Catalog) -> list[Region]:
    """Replicas with data that no worker reports because they are moving. Such a replica may still apply a split, so no
    other replica may be created in its range."""
    known = {status.region.id for status in reported}
    entries = (entry for entry in catalog.entries() if entry.confirmed and entry.region.state.is_here)
    return [entry.region for entry in entries if entry.region.id not in known]


def _has_keys_of(region: Region, status: RegionStatus) -> bool:
    """Whether a replica has some of a region's keys, or is just getting them with a snapshot."""
    return region.overlaps(status.region) or (
        status.snapshot_range is not None and region.overlaps(status.snapshot_range)
    )


def _may_create(region: Region, entry: CatalogEntry | None) -> bool:
    """Whether an empty replica may be created: the catalog has neither a replica with data nor a newer tombstone."""
    if entry is None:
        return True
    if entry.region.state is RegionState.TOMBSTONE:
        return region.epoch > entry.region.epoch
    return entry.by_split and not entry.confirmed


def removed_replicas(directory: Directory, reported: Sequence[RegionStatus]) -> list[tuple[WorkerId, PeerRemoved]]:
    """Replicas that are not in the directory's newer description of their region, as (worker, message to it).

    The leader of a region reports only changes that it has applied, so the removal is committed. The replica has missed
    its removal and receives no more entries.
    """
    removals = []
    for status in reported:
        newer = directory.get(status.region.id)
        if newer is not None and was_removed(status.peer_id, status.region, newer):
            removals.append((status.worker_id, PeerRemoved(status.peer_id, newer)))
    return removals


def merged_replicas(directory: Directory, reported: Sequence[RegionStatus], catalog: Catalog) -> list[RegionStatus]:
    """Replicas of regions that were merged away, if no log on this store will remove them.

    Only the log of the target region records the merge. A lagging replica of the target on this store may still apply
    the merge, and then needs the data of the merged replica. The directory does not show which region was the target,
    because the target may have been split since. So a merged replica is kept while it overlaps or touches any lagging
    replica, or another merged replica that is kept.
    """
    found = list[RegionStatus]()
    behind = list[Region]()
    for status in reported:
        region = status.region
        newest = directory.get(status.region.id)
        if newest is None and _is_merged(region, directory):
            found.append(status)
        elif newest is None or region.epoch < newest.epoch:
            behind += [region] if status.snapshot_range is None else [region, status.snapshot_range]
    if found:
        behind += _between_workers(reported, catalog)
    while needed := [status for status in found if any(_overlaps_or_touches(status.region, one) for one in behind)]:
        found = [status for status in found if status not in needed]
        behind = [status.region for status in needed]
    return found


def _overlaps_or_touches(one: Region, other: Region) -> bool:
    return one.overlaps(other) or touches(one, other)


def _is_merged(region: Region, directory: Directory) -> bool:
    """Whether an unlisted region was merged away: regions with higher versions cover all its keys in the directory."""
    overlapping = [one for one in directory if one.overlaps(region)]
    return all(other.epoch.version > region.epoch.version for other in overlapping) and _covers(overlapping, region)


def _covers(overlapping: Sequence[Region], region: Region) -> bool:
    """Whether regions in key order, which all overlap `region`, cover it without a gap."""
    reached = region.start
    for other in overlapping:
        if other.start > reached:
            return False
        reached = other.end
        if not reached:
            return True
    return bool(region.end) and reached >= region.end


def place_replicas(missing: Iterable[Region], catalog: Catalog, workers: int) -> dict[WorkerId, list[AssignedRegion]]:
    """Add missing replicas to the catalog, each on the worker with the fewest replicas. Returns the new assignments of
    each worker.

    If the region already has an entry, its worker stays the same.
    """
    counts = dict.fromkeys(map(WorkerId, range(workers)), 0)
    for _region_id, worker_id in catalog.placement():
        counts[worker_id] += 1
    assigned: dict[WorkerId, list[AssignedRegion]] = {}
    for region in missing:
        new = structs.replace(region, state=RegionState.NEW)
        entry = catalog.get(region.id)
        worker_id = min(counts, key=lambda worker: (counts[worker], worker))
        if entry is not None and entry.worker_id in counts:
            # Use the region's former worker, because a crash may bring the older catalog entry back. If that entry
            # named another worker, the new worker would delete its replica (`Catalog.placed_elsewhere`).
            worker_id = entry.worker_id
        if entry is None or entry.region.state is RegionState.TOMBSTONE:
            catalog.place(new, worker_id, by_split=True)
            site("arrival.placed")
            counts[worker_id] += 1
        assigned.setdefault(worker_id, []).append(AssignedRegion(new, fresh=True, awaits_snapshot=True))
    return assigned
