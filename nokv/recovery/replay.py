"""Applies the logs of a stopped store to its databases, without Raft. A checkpoint is seconds behind its log, and a
follower learns late that an entry is committed. So acknowledged writes can be anywhere up to the end of a log.

The replay has two passes over all replicas of the store:

1. Entries that are known to be committed, including splits and merges. An entry is also known to be committed if a
   later entry was proposed at a higher version of the region, because the leader must have applied the split or merge
   that raised the version, and all entries before it.
2. The remaining *unconfirmed* entries, up to the first change of a range. Entries after such a change were proposed for
   the old version of the region, so they would have no effect once the change is applied.

- So every change of a range that a replay applies was committed, and ranges.py can compare the replicas of different
  stores by their region versions.
- Each checkpoint has the applied indexes of its data, and the logs are not changed. So an interrupted replay continues
  with the same result.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from nokv.manifest.catalog import Catalog
from nokv.manifest.moves.rehoming import Part, replica_records
from nokv.mvcc.limits import LIMITS
from nokv.proto.ids import LogIndex, RegionId, StoreId, Ts, WorkerId, start_of_step
from nokv.proto.raft import Entry, EntryType, decode_conf_change
from nokv.proto.region import Region
from nokv.proto.replication.command import ADMIN, COMMANDS, EntryError, Origin, decode_origin
from nokv.proto.replication.region_changes import CommitMerge
from nokv.storage.engine import Engine
from nokv.storage.keys import encode_bounds
from nokv.storage.raft_log import RaftLog
from nokv.storage.snapshot import FAMILIES
from nokv.workers.base.meter import TxnStatistics
from nokv.workers.replica.conf_changes import region_after
from nokv.workers.replica.startup import restore_all
from nokv.workers.state.move_record import (
    LOG_BYTES,
    START_DIRTY_BYTES_MAX,
    START_RECORDS,
    checkpoint_if_large,
    recover_moves,
)
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.stored_state import stored_applied, stored_regions, write_applied, write_region


class StoppedStore(Struct, frozen=True):
    """The databases and logs of a store whose processes have ended."""

    manifest: Part
    workers: Mapping[WorkerId, Part]
    checkpoint_bytes: int = START_DIRTY_BYTES_MAX
    """Size of the open transaction after which a checkpoint is written."""
    abandoned: Mapping[WorkerId, Mapping[int, int]] = {}
    """The entries whose writes each worker has abandoned (see `Condition.abandoned`)."""


Apply = Callable[[RegionStateMachine, Origin, bytes], None]
"""Applies the data of an entry to a state machine."""


class ReplayedReplica:
    """A replica with data, and how far its log was replayed."""

    def __init__(self, worker_id: WorkerId, part: Part, region: Region) -> None:
        self.worker_id: Final = worker_id
        self.engine: Final = part.engine
        self.log: Final = RaftLog(part.wal, region.id)
        self.machine: Final = RegionStateMachine(part.engine, region, LIMITS, TxnStatistics())
        self.applied, self.applied_term = stored_applied(part.engine, region.id)
        self.committed = self.applied
        """The index of the last entry that is known to be committed, at which the first pass has ended."""
        self.memberships = [region]
        """The description of the region after the first pass, and after each later change of the members."""
        self.issued_ts = Ts(0)
        """A timestamp that was issued before some committed entry was proposed. The entry may belong to this region, or
        to the region from which it was split off."""
        self.is_stuck = False
        """Whether a committed entry cannot be applied, because this store lacks the other region of a merge."""

        origins = map(origin_of, entries_of(self.log, self.applied))
        self._newest_version: Final = max((origin.version for origin in origins if origin is not None), default=0)

    @property
    def region(self) -> Region:
        """The description of the region as of the last applied entry."""
        return self.machine.region

    def is_committed(self, entry: Entry) -> bool:
        """Whether the next entry is known to be committed."""
        return entry.index <= self.log.initial_state()[0].commit or self.region.epoch.version < self._newest_version


def settle(store: StoppedStore, store_id: StoreId) -> None:
    """Complete or undo interrupted moves and snapshots, as a start does. Raises StorageError."""
    settle_moves(store, store_id)
    for part in store.workers.values():
        restore_all(part.engine, part.wal, store.checkpoint_bytes)


def settle_moves(store: StoppedStore, store_id: StoreId) -> None:
    """Complete or undo interrupted moves. Raises StorageError."""
    catalog = Catalog(store.manifest.engine, store_id)
    for worker_id, part in store.workers.items():
        here = {region_id for region_id, placed in catalog.placement() if placed == worker_id}
        elsewhere = frozenset(catalog.placed_elsewhere(worker_id, store.workers))
        recover_moves(part.engine, part.wal, here=here, elsewhere=elsewhere, checkpoint_bytes=store.checkpoint_bytes)


def _apply_whole(machine: RegionStateMachine, origin: Origin, data: bytes) -> None:
    machine.apply(origin, data, answer=False)


def replay(store: StoppedStore, apply: Apply = _apply_whole) -> list[ReplayedReplica]:
    """Apply all logs of the workers, and return the replicas that have data. REQUIRES: the store is settled.

    Raises:
        StorageError: the disk failed, or data is damaged.
    """
    return _Replay(store, apply).run()


class _Replay:
    """The replay of all workers of a store. They are replayed together, because the two regions of a merge may be in
    different workers."""

    def __init__(self, store: StoppedStore, apply: Apply) -> None:
        self._apply_data: Final = apply
        self._workers: Final = store.workers
        self._abandoned: Final = store.abandoned
        self._checkpoint_bytes: Final = store.checkpoint_bytes
        self._replicas: Final = [
            ReplayedReplica(worker_id, part, region)
            for worker_id, part in store.workers.items()
            for region in stored_regions(part.engine)
            if region.state.is_here and stored_applied(part.engine, region.id)[0]
        ]

    def run(self) -> list[ReplayedReplica]:
        while any([self._apply_committed(replica) for replica in tuple(self._replicas)]):  # noqa: C419 - visit all
            pass
        for replica in self._replicas:
            replica.committed, replica.memberships = replica.applied, [replica.region]
            if not replica.is_stuck:
                self._apply_unconfirmed(replica)
        for part in self._workers.values():
            part.engine.checkpoint()
        return self._replicas

    def _apply_committed(self, replica: ReplayedReplica) -> bool:
        """Apply the committed entries of a replica. Returns whether there were any."""
        if replica not in self._replicas:
            return False  # a merge has ended this replica meanwhile
        before = replica.applied
        replica.is_stuck = False
        for entry in entries_of(replica.log, replica.applied):
            if not replica.is_committed(entry):
                break
            if not self._apply(replica, entry):
                replica.is_stuck = True
                break
            replica.issued_ts = max(replica.issued_ts, issued_before(entry))
        return replica.applied > before

    def _apply_unconfirmed(self, replica: ReplayedReplica) -> None:
        for entry in entries_of(replica.log, replica.applied):
            origin = origin_of(entry)
            epoch = replica.region.epoch
            if origin and (origin.marker, origin.version, origin.conf_ver) == (ADMIN, epoch.version, epoch.conf_ver):
                return
            self._apply(replica, entry)

    def _apply(self, replica: ReplayedReplica, entry: Entry) -> bool:
        """Apply the next entry of a replica. Returns False if it is a merge whose source is not available."""
        machine = replica.machine
        origin = origin_of(entry)
        with suppress(EntryError, msgspec.DecodeError):  # skip an invalid entry, as all running replicas do
            if entry.type is not EntryType.NORMAL:
                machine.region = region_after(machine.region, decode_conf_change(entry.type, entry.data).as_v2())
                write_region(replica.engine, machine.region)
                replica.memberships.append(machine.region)
            elif origin is not None and self._has_effect(replica, origin):
                merge = machine.waits_for(entry.data)
                if merge is not None and not self._provide_source(replica, merge):
                    return False
                self._apply_data(machine, origin, entry.data)
        replica.applied = entry.index
        replica.applied_term = entry.term
        write_applied(replica.engine, replica.region.id, entry.index, entry.term)
        if machine.split_off or machine.merged_region:
            self._follow_change(replica)
        checkpoint_if_large(replica.engine, self._checkpoint_bytes)
        return True

    def _has_effect(self, replica: ReplayedReplica, origin: Origin) -> bool:
        """Whether an entry changes the region, or has writes that its worker has not abandoned."""
        if origin.marker != COMMANDS:
            return origin.marker == ADMIN
        first_abandoned = self._abandoned.get(replica.worker_id, {}).get(origin.incarnation)
        return first_abandoned is None or origin.sequence < first_abandoned

    def _follow_change(self, replica: ReplayedReplica) -> None:
        """Add the replicas that a split has created, and drop the replica that a merge has ended."""
        machine = replica.machine
        for region in machine.split_off:
            part = ReplayedReplica(replica.worker_id, self._workers[replica.worker_id], region)
            part.issued_ts = replica.issued_ts
            self._replicas.append(part)
        merged = (replica.worker_id, machine.merged_region)
        self._replicas[:] = [one for one in self._replicas if (one.worker_id, one.region.id) != merged]
        machine.split_off, machine.merged_region = (), RegionId(0)

    def _provide_source(self, target: ReplayedReplica, merge: CommitMerge) -> bool:
        """Bring the source of a committed merge to its frozen state, in the worker of the target. Returns whether that
        was possible."""
        source = next((one for one in self._replicas if one.region.id == merge.source.id), None)
        if source is None:
            return False
        for entry in entries_of(source.log, source.applied):
            if entry.index >= merge.min_index or not self._apply(source, entry):
                break
        for entry in merge.entries:
            if entry.index == source.applied + 1:
                self._apply(source, entry)
        if (source.region.epoch, source.region.state) != (merge.source.epoch, merge.source.state):
            return False
        if source.worker_id == target.worker_id:
            return True
        if any(one.worker_id == target.worker_id and one.region.overlaps(source.region) for one in self._replicas):
            return False
        source.engine.checkpoint()
        clear_range(target.engine, source.region.start, source.region.end, self._checkpoint_bytes)
        for family, key, value in replica_records(source.engine, source.region):
            target.engine.put(family, key, value)
            checkpoint_if_large(target.engine, self._checkpoint_bytes)
        # The merge replaces this record of the source region by a tombstone before the next checkpoint.
        write_region(target.engine, source.region)
        return True


def entries_of(log: RaftLog, after: int = 0) -> Iterator[Entry]:
    """The entries of a log after an index."""
    index = LogIndex(max(after + 1, log.first_index()))
    end = LogIndex(log.last_index() + 1)
    while index < end:
        entries = log.entries(index, end, LOG_BYTES)
        yield from entries
        index = LogIndex(index + len(entries))


def origin_of(entry: Entry) -> Origin | None:
    """Decode the `Origin` header of an entry. Returns None if the entry is empty or invalid, or changes the members."""
    if entry.type is EntryType.NORMAL and entry.data:
        with suppress(EntryError):
            return decode_origin(entry.data)
    return None


def issued_before(entry: Entry) -> Ts:
    """A timestamp that the oracle had issued before the entry was proposed, or 0."""
    origin = origin_of(entry)
    return Ts(0) if origin is None else start_of_step(origin.ts_limit)


def clear_range(engine: Engine, start: bytes, end: bytes, checkpoint_bytes: int) -> None:
    """Delete all records of a key range."""
    for family in FAMILIES:
        while engine.delete_run(family, *encode_bounds(start, end), START_RECORDS):
            checkpoint_if_large(engine, checkpoint_bytes)
