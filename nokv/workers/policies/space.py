"""Refuses the writes for which a disk has no space, but keeps accepting the writes that free space.

- While the worker's disk is full (`Loop._check_disk`), the purpose of a write decides (nokv.access.draining). Fewer
  purposes are accepted as the space runs out, because a write that the log cannot store would block the scans and
  snapshots of its region.
- A leader with space refuses new data if a commit needs a follower whose disk is exhausted (base/disk_reserve.py).
- Before the disk is full, an optional guard refuses keys whose old versions take much of it (gc/old_versions.py).
"""

from typing import Final

from nokv.access.draining import Purpose, purpose_of
from nokv.proto.errors import DiskFull, ErrorDetail, InvalidArgument
from nokv.proto.ids import StoreId
from nokv.workers.gc.old_versions import OldVersions
from nokv.workers.policies.incoming_write import IncomingWrite
from nokv.workers.replica_host import ReplicaHost


class SpacePolicy:
    """Decides whether the disks have space for a write."""

    def __init__(self, host: ReplicaHost, old_versions: OldVersions) -> None:
        self._host: Final = host
        self._state: Final = host.state
        self._old_versions: Final = old_versions

    def full_disk_refusal(self, write: IncomingWrite) -> ErrorDetail | None:
        """Refuse a write that does not fit on this worker's disk, or on the disk of a follower that it needs."""
        if self._state.is_disk_full:
            return self._own_disk_refusal(write)
        if self._host.reserve.stores and write.replica.leads:
            return self._follower_disk_refusal(write)
        return None

    def _own_disk_refusal(self, write: IncomingWrite) -> ErrorDetail | None:
        if self._fits_on_full_disk(_purpose(write)):
            return None
        if not write.replica.leads:
            return write.replica.not_leader()
        config = self._host.config
        return DiskFull(StoreId(config.node.store_id), self._state.free_bytes, config.storage.free_bytes_resume)

    def _fits_on_full_disk(self, purpose: Purpose) -> bool:
        state = self._state
        match purpose:
            case Purpose.ENDS:
                return True
            case Purpose.DELETES | Purpose.REMOVES:
                return state.has_space_for_deletes
            case Purpose.DRAINS:
                return state.has_space_for_deletes and state.has_space_for_draining
            case Purpose.ADDS:
                return False

    def _follower_disk_refusal(self, write: IncomingWrite) -> DiskFull | None:
        exhausted_follower = self._host.reserve.refusal(write.replica.region)
        if exhausted_follower is not None and _purpose(write) is Purpose.ADDS:
            return exhausted_follower
        return None

    def old_versions_refusal(self, write: IncomingWrite) -> InvalidArgument | None:
        """Refuse large values for a key whose old versions take much of a nearly full disk."""
        config = self._host.config
        free_bytes = self._state.free_bytes
        needed_bytes = config.storage.free_bytes_resume
        is_guarded = config.limits.guard_old_versions and not write.frame.drains
        is_nearly_full = 0 <= free_bytes < 2 * needed_bytes
        if is_guarded and is_nearly_full:
            return self._old_versions.refusal(write.large_pairs, free_bytes - needed_bytes)
        return None

    def count_old_versions(self, write: IncomingWrite) -> None:
        """Count the large values that an accepted write replaces."""
        replica = write.replica
        ts = max(write.footprint.read_ts, replica.proposals.max_known_ts)
        self._old_versions.add(write.large_pairs, replica.region_id, ts)


def _purpose(write: IncomingWrite) -> Purpose:
    return purpose_of(write.footprint.request, drains=write.frame.drains)
