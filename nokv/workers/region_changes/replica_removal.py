"""Ends replicas that were removed from their region: writes a tombstone and deletes log and data.

A removed replica that continued to run would disturb elections of the remaining ones, and its data would keep its store
from creating other replicas for the same keys.

A replica ends when it gets a newer description of its region that does not contain the replica (PeerRemoved).
PeerRemoved comes from the leader that has removed the replica, or from this store's manifest when it finds the removal
in the directory. The leader and the manifest wait until a majority of the remaining voters durably knows of the removal
(membership.py). If the region was merged into another one and the store has missed the merge, the description has no
replicas at all.

The steps, each in one transaction with its effect::

    tombstone instead of the description, no applied index, move record for the range      one transaction
    the log is deleted              when a durable checkpoint contains this; an earlier crash brings the replica back
    the data is deleted             a limited number of records in each pass; continues after a restart
    the move record is deleted      when the range is empty and the deletion of the log is durable

- While the move record exists, no other replica of this worker gets keys of the range.
- The tombstone remains in this worker and in the catalog of the manifest. The store gets another replica of the
  region only with a description that is newer than the tombstone.
"""

from collections.abc import Callable
from typing import Final

from nokv.proto import errors
from nokv.proto.frame import DECODE_ERRORS, Frame
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.region_changes import PeerRemoved, decode_peer_removed
from nokv.region.membership import tombstone_of, was_removed
from nokv.runtime.fault_sites import site
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.replica.states import State
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.stored_state import write_region

NOTICES_MAX: Final = 1024
"""Maximum number of removal notices that wait for the end of a checkpoint. The manifest repeats dropped notices."""

EndReplica = Callable[[RegionId, errors.ErrorDetail], None]


class ReplicaRemovals(Job):
    """Ends the removed replicas of one worker."""

    def __init__(
        self,
        store_id: StoreId,
        engine: Engine,
        host: ReplicaHost,
        end_replica: EndReplica,
        delete_range: Callable[[Region], None],
    ) -> None:
        """
        Args:
            end_replica: stops serving a replica that has only a tombstone in the open transaction.
            delete_range: writes the move record of a range and begins to delete its data.
        """
        self._store_id: Final = store_id
        self._engine: Final = engine
        self._host: Final = host
        self._end_replica: Final = end_replica
        self._delete_range: Final = delete_range
        self._notices: dict[RegionId, PeerRemoved] = {}

    def receive(self, frame: Frame) -> bool:
        """Handle a PeerRemoved message. Returns False if the message does not prove that a replica of this worker was
        removed."""
        try:
            notice = decode_peer_removed(frame.body)
        except DECODE_ERRORS:
            return False
        replica = self._host.replicas.get(notice.region.id)
        if replica is None or notice.to_peer != replica.peer_id or len(self._notices) >= NOTICES_MAX:
            return False
        if not was_removed(replica.peer_id, replica.region, notice.region):
            return False
        self._notices[notice.region.id] = notice
        self._host.jobs.add(self)
        self._host.touch(replica)
        return True

    def step(self, effects: Effects, now_ms: int) -> bool:
        """End the replicas for which notices were received. Returns whether the log has new records.

        REQUIRES: the engine is not blocked.
        """
        notices = self._notices
        self._notices = {}
        removed = False
        for region_id, notice in notices.items():
            replica = self._host.replicas.get(region_id)
            # A replica that moves or installs a snapshot does not end yet, and the manifest repeats the notice. A
            # frozen replica can end, because a newer description proves that its merge was committed or rolled back.
            if replica is None or replica.state in (State.LEAVING, State.RESTORING):
                continue
            # If an incoming snapshot covers the replica's keys, the snapshot ends the replica, and the replica must
            # protect its range until then.
            if replica.can_catch_up or self._host.fills(replica.region):
                continue
            if replica.peer_id == notice.to_peer and was_removed(replica.peer_id, replica.region, notice.region):
                self._remove(replica.region, notice.region)
                removed = True
        return removed

    def _remove(self, known: Region, newer: Region) -> None:
        """End the replica of region `known`. `newer` is the description that proves its removal."""
        site("removal.tombstone")
        tombstone = tombstone_of(known, newer, self._store_id, RegionState.TOMBSTONE)
        write_region(self._engine, tombstone)
        self._engine.delete(ColumnFamily.META, keys.apply_state_key(known.id))
        site("removal.written")
        self._end_replica(known.id, errors.EpochNotMatch(known.id, (newer,) if newer.peers else ()))
        self._delete_range(known)
