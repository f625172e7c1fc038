"""The rules of merges. A region, the *source*, disappears, and its neighbour, the *target*, gets its keys.

Each region costs a Raft group on all of its stores, so small neighbours are merged again. Rules:

- The source ends where the target begins, or the target ends where the source begins.
- Both regions have replicas on the same stores with the same roles, and neither is in a joint configuration.
- PrepareMerge freezes the source: its data is final until the target takes it or the merge is rolled back.
- The target keeps its id, replicas and log. The new version of the target is higher than both versions before, so
  the merged region is known to be newer than either region.
- The boundary between the two regions disappears, even if it is a fixed boundary (one that schedulers may not remove).
  The outer boundaries stay as they are.
- PrepareMerge names one epoch of the target, and the merge is valid only for that epoch. If the target has changed
  after the source was frozen, the merge has no effect, and the source can serve again.
- Each step raises the version, so the epoch of a frozen region identifies one merge. Log entries of other merges do not
  match that epoch.
- The functions are pure: the same regions give the same result on every replica.

nokv.workers.region_changes carries out the steps.
"""

from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import LogIndex, RegionId
from nokv.proto.region import Region, RegionEpoch, RegionState, printable
from nokv.region.lifecycle import RegionEvent, next_state

ABSORBED_MAX: Final = 1024
"""Maximum number of merged regions that a region remembers. The oldest merged regions are dropped from the list. If a
store has missed more merges, its outdated replicas are removed later with the help of the directory."""


class Merging(Struct, array_like=True, frozen=True):
    """The merge for which a region is frozen. A Merging record is stored with the description of the region, and is
    part of the region's snapshots.

    All replicas of the source have every entry before `min_index`.
    """

    target: Region
    min_index: LogIndex


def merge_fault(source: Region, target: Region) -> str:
    """The reason why two regions cannot be merged now, or "" if they can."""
    if source.id == target.id:
        return f"region {source.id} cannot be merged into itself"
    for region in (source, target):
        if region.state is not RegionState.RUNNING:
            return f"region {region.id} is {region.state.name.lower()}"
        if region.joint:
            return f"the replicas of region {region.id} are being changed"
    if not touches(source, target):
        return f"the regions are not neighbours: {_range_of(source)} and {_range_of(target)}"
    ours = {peer.store_id: peer.role for peer in source.peers}
    theirs = {peer.store_id: peer.role for peer in target.peers}
    if ours.keys() != theirs.keys():
        return f"the regions are not on the same stores: {sorted(ours)} and {sorted(theirs)}"
    other = sorted(store for store in ours if ours[store] is not theirs[store])
    return f"the regions' replicas on store {other[0]} have different roles" if other else ""


def fault_passes(source: Region, target: Region) -> bool:
    """Whether the reason that `merge_fault` found is temporary, because one of the regions is just being changed."""
    return source.id != target.id and any(
        region.state is not RegionState.RUNNING or region.joint for region in (source, target)
    )


def touches(left: Region, right: Region) -> bool:
    """Whether one region begins where the other one ends."""
    return bool(left.end and left.end == right.start) or bool(right.end and right.end == left.start)


def _range_of(region: Region) -> str:
    start = printable(region.start) if region.start else "-inf"
    end = printable(region.end) if region.end else "+inf"
    return f"region {region.id} [{start}, {end})"


# ---- steps ----------------------------------------------------------------------------------------------------------


def frozen(source: Region) -> Region:
    """The source after PrepareMerge. Both numbers of the source's epoch rise, so that pending changes of its range or
    its replicas are no longer valid."""
    state = next_state(source.state, RegionEvent.FROZEN)
    epoch = RegionEpoch(source.epoch.version + 1, source.epoch.conf_ver + 1)
    return msgspec.structs.replace(source, epoch=epoch, state=state)


def thawed(source: Region) -> Region:
    """The source after a rollback, which serves again with a new epoch."""
    state = next_state(source.state, RegionEvent.THAWED)
    return msgspec.structs.replace(source, epoch=_next_version(source.epoch), state=state)


def cancelled(target: Region) -> Region:
    """The target with a new epoch, so that a source that was frozen for the old epoch can no longer be merged into the
    target."""
    return msgspec.structs.replace(target, epoch=_next_version(target.epoch))


def merged(target: Region, source: Region) -> Region:
    """The target with the keys of the source. REQUIRES: the source is frozen, and `merge_fault` had allowed the
    merge."""
    assert source.state is RegionState.MERGING and target.state is RegionState.RUNNING
    assert touches(source, target)
    version = max(source.epoch.version, target.epoch.version) + 1
    epoch = RegionEpoch(version, target.epoch.conf_ver)
    if source.end and source.end == target.start:
        return msgspec.structs.replace(target, start=source.start, automatic_start=source.automatic_start, epoch=epoch)
    return msgspec.structs.replace(target, end=source.end, epoch=epoch)


def vanished(source: Region) -> Region:
    """The tombstone of a replica of the source."""
    return msgspec.structs.replace(source, state=next_state(source.state, RegionEvent.DESTROYED))


def may_commit(merging: Merging, target: Region) -> bool:
    """Whether the target still has the epoch that the source was frozen for."""
    return target.epoch == merging.target.epoch and target.state is RegionState.RUNNING


def never_commits(merging: Merging, target: Region) -> bool:
    """Whether the merge can no longer commit, judged by the state that a replica of the target has applied.

    REQUIRES: the replica of the source on the same store is still frozen. This proves that the target's replica has not
    applied the CommitMerge, which would have removed the source's replica. If the target has already passed the epoch
    that the merge names, any later CommitMerge has no effect.
    """
    return target.epoch > merging.target.epoch


def absorbed_with(absorbed: tuple[RegionId, ...], of_source: tuple[RegionId, ...], source: RegionId) -> tuple[int, ...]:
    """The merged regions that the target remembers after it has absorbed `source`: each region once, the most recently
    merged one first."""
    known = dict.fromkeys((source, *of_source, *absorbed))
    return tuple(known)[:ABSORBED_MAX]


def _next_version(epoch: RegionEpoch) -> RegionEpoch:
    return RegionEpoch(epoch.version + 1, epoch.conf_ver)
