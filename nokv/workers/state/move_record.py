"""Move records describe data in a worker's engine that does not belong to one of its replicas. This module also deletes
data that belongs to no replica.

Two kinds of data belong to no replica: the incomplete copy of a replica that is arriving from another worker, and the
remaining data of a replica that has moved away or was removed. A move record marks the range of this data. The node's
catalog says which worker has the replica of a region, and the move record says what to do with the other copy.

- A move record is written in the same transaction as the data that it describes. While the record exists, no
  replica in this worker has keys of its range.
- While the record exists, this worker has no replica of its region either. Merges and splits may have given the
  region another range, so the record, the log and the META records are found by the region's id.
- A copy is marked as complete in the same transaction as its last records. The copy's log is synced before the
  copy is marked as complete.
- The record is deleted when the copy becomes the replica (`activate_copy`), or when its range is empty and the
  deletion of its log is durable (`RangeDeletion`).
"""

from collections.abc import Callable, Container
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import SnapshotMetadata
from nokv.proto.region import Region
from nokv.runtime.fault_sites import site
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, Reader, decode_stored
from nokv.storage.raft_log import RaftLog
from nokv.storage.snapshot import FAMILIES
from nokv.storage.wal.groups import NO_CONF_STATE, NO_HARD_STATE
from nokv.storage.wal.log import Wal
from nokv.workers.state.stored_state import stored_regions, write_applied, write_region

START_RECORDS: Final = 250
"""Number of records that a starting worker deletes between two checks of the size of the open transaction."""
START_DIRTY_BYTES_MAX: Final = 512 << 10
"""Size of the open transaction after which a starting worker writes a checkpoint. The engine refuses a checkpoint
unless the disk has space for all pages that it might write, and a refusal ends the process. With transactions this
small, about 10 MiB of free space is enough. The disadvantage is a larger number of syncs: 300,000 records took 16 s
instead of 7 s on a busy disk."""

LOG_BYTES: Final = 1 << 20
"""Number of bytes of log entries that are copied at a time."""

_META: Final = ColumnFamily.META


class MoveRecord(Struct, array_like=True, frozen=True):
    """The range of a copy that is not a replica. If `arrived` is None, the copy is incomplete or obsolete."""

    start: bytes
    end: bytes
    arrived: Region | None = None
    """The region's description, if the copy is complete."""
    applied: LogIndex = LogIndex(0)
    term: Term = Term(0)
    """Term of the last applied entry."""

    def overlaps(self, region: Region) -> bool:
        """Whether a region has keys of this range."""
        return (not region.end or self.start < region.end) and (not self.end or region.start < self.end)


_encode: Final = msgspec.msgpack.Encoder().encode


def read_move_records(reader: Reader) -> dict[RegionId, MoveRecord]:
    """All move records, by region id.

    Raises:
        CorruptionError: a record cannot be decoded.
    """
    found = {}
    for key, value in reader.scan(_META, *keys.prefix_bounds(keys.MOVE_RECORD_PREFIX)):
        found[keys.decode_move_record_key(key)] = decode_stored(value, MoveRecord, f"move record {key.hex()}")
    return found


def write_move_record(engine: Engine, region_id: RegionId, record: MoveRecord) -> None:
    """Write the record in the open transaction."""
    engine.put(_META, keys.move_record_key(region_id), _encode(record))


def delete_move_record(engine: Engine, region_id: RegionId) -> None:
    """Delete the record in the open transaction."""
    engine.delete(_META, keys.move_record_key(region_id))


# ---- copies ---------------------------------------------------------------------------------------------------------


def begin_copy(engine: Engine, wal: Wal, region: Region) -> RaftLog:
    """Write the move record for a copy, and return its empty log. REQUIRES: this worker has no data in the region's
    range."""
    delete_log(wal, region.id)
    write_move_record(engine, region.id, MoveRecord(region.start, region.end))
    return RaftLog(wal, region.id)


def log_base(log: RaftLog) -> SnapshotMetadata:
    """The index and term that precede the first entry of a log, and the members. The index is 0 if no entry was
    ever removed from the log."""
    _hard_state, conf_state = log.initial_state()
    base = LogIndex(log.first_index() - 1)
    return SnapshotMetadata(conf_state, base, log.term(base))


def begin_log_at(log: RaftLog, base: SnapshotMetadata) -> None:
    """Let an empty log begin after `base`, which is the `log_base` of the copied log."""
    if base.index:
        log.apply_snapshot(base)
    log.set_conf_state(base.conf_state)


def copy_log(source: RaftLog, target: RaftLog) -> None:
    """Copy a whole log into the buffer of an empty log."""
    begin_log_at(target, log_base(source))
    index = source.first_index()
    end = LogIndex(source.last_index() + 1)
    while index < end:
        entries = source.entries(index, end, LOG_BYTES)
        target.append(entries)
        index = LogIndex(index + len(entries))
    hard_state, _conf_state = source.initial_state()
    target.set_hard_state(hard_state)


def activate_copy(engine: Engine, region_id: RegionId, record: MoveRecord) -> Region:
    """Turn a complete copy into the replica, in the open transaction. If a crash undoes the activation of the copy,
    the next start repeats it."""
    assert record.arrived is not None
    write_region(engine, record.arrived)
    write_applied(engine, region_id, record.applied, record.term)
    delete_move_record(engine, region_id)
    return record.arrived


# ---- deletion -------------------------------------------------------------------------------------------------------


def retire_replica(engine: Engine, wal: Wal, region: Region) -> None:
    """Delete the log and the description of a replica that another worker has taken over, and mark its range for
    deletion."""
    delete_log(wal, region.id)
    engine.delete(_META, keys.region_state_key(region.id))
    engine.delete(_META, keys.apply_state_key(region.id))
    write_move_record(engine, region.id, MoveRecord(region.start, region.end))


def delete_log(wal: Wal, region_id: RegionId) -> None:
    """Delete the log of a group, if there is one."""
    if not is_log_empty(wal, region_id):
        RaftLog(wal, region_id).destroy()


def is_log_empty(wal: Wal, region_id: RegionId) -> bool:
    """Whether the log has no data of a group: no entry, no term or vote, and no members."""
    group = wal.groups.get(region_id)
    if group is None:
        return True
    return (group.last_index, group.hard_state, group.conf_state) == (0, NO_HARD_STATE, NO_CONF_STATE)


class RangeDeletion:
    """Deletes the data that a move record describes, step by step, and then the record.

    A move record must exist until the deletion of the log is durable. If the move record were deleted earlier, a crash
    could leave a log without an owner. So the caller says when the deletion of the log is durable.
    """

    def __init__(self, engine: Engine, region_id: RegionId, record: MoveRecord) -> None:
        assert record.arrived is None
        self._engine: Final = engine
        self._region_id: Final = region_id
        low, high = keys.encode_bounds(record.start, record.end)
        self._ranges: Final = [(family, low, high) for family in FAMILIES]
        self._ranges.append((_META, *keys.region_records_bounds(region_id)))
        self._next = 0
        self.step_records = 0
        """Number of records that the last step has deleted."""

    def step(self, records: int, *, log_deleted: bool) -> bool:
        """Delete up to `records` records. Returns True if neither data nor the move record is left."""
        self.step_records = 0
        while self._next < len(self._ranges):
            family, low, high = self._ranges[self._next]
            deleted = self._engine.delete_run(family, low, high, records)
            records -= deleted
            self.step_records += deleted
            if not records:
                return False
            self._next += 1
        if log_deleted:
            site("move_record.end")
            delete_move_record(self._engine, self._region_id)
        return log_deleted


# ---- during a start -------------------------------------------------------------------------------------------------


def recover_moves(
    engine: Engine,
    wal: Wal,
    *,
    here: Container[RegionId],
    elsewhere: Container[RegionId],
    checkpoint_bytes: int,
    may_wait: Callable[[RegionId, MoveRecord], bool] = lambda _region_id, _record: False,
) -> bool:
    """Complete or undo interrupted moves according to the catalog, before the worker serves any region.

    Args:
        here: regions whose replica the catalog assigns to this worker.
        elsewhere: regions whose replica another worker of this node has, or had until it was removed. Regions that are
            neither in `here` nor in `elsewhere` were created by splits in this worker, and the catalog does not know
            them yet.
        may_wait: whether the caller will delete the data of a move record later. The region's log is deleted anyway.

    Returns:
        Whether engine or log was changed.

    Raises:
        StorageError: the disk failed.
    """
    records = read_move_records(engine)
    stored = stored_regions(engine)
    moved = [region for region in stored if region.id in elsewhere and region.state.is_here]  # tombstones have no data
    known = {*records, *(region.id for region in stored)}
    orphans = [id for id in sorted(wal.groups) if id in elsewhere and id not in known and not is_log_empty(wal, id)]
    if not records and not moved and not orphans:
        return False
    obsolete = {}
    for region_id, record in records.items():
        if record.arrived is not None and region_id in here:
            activate_copy(engine, region_id, record)
        else:
            obsolete[region_id] = MoveRecord(record.start, record.end)
            write_move_record(engine, region_id, obsolete[region_id])
            delete_log(wal, region_id)
    for region_id in orphans:
        delete_log(wal, region_id)
    for region in moved:
        retire_replica(engine, wal, region)
        obsolete[region.id] = MoveRecord(region.start, region.end)
    wal.flush()
    wal.sync()
    site("move_record.settle")
    for region_id, record in obsolete.items():
        if not may_wait(region_id, record):
            delete_range(engine, region_id, record, checkpoint_bytes)
    engine.checkpoint()
    return True


def delete_range(engine: Engine, region_id: RegionId, record: MoveRecord, checkpoint_bytes: int) -> None:
    """Delete everything that belongs to a move record, in small transactions. REQUIRES: the log of its region is
    durably deleted."""
    deletion = RangeDeletion(engine, region_id, record)
    done = False
    while not done:
        done = deletion.step(START_RECORDS, log_deleted=True)
        checkpoint_if_large(engine, checkpoint_bytes)


def checkpoint_if_large(engine: Engine, checkpoint_bytes: int) -> None:
    """Write a checkpoint if the open transaction has reached START_DIRTY_BYTES_MAX. Only used while the worker starts.

    Raises:
        OutOfSpaceError: the disk does not have enough space for it.
    """
    if engine.dirty_bytes() >= min(checkpoint_bytes, START_DIRTY_BYTES_MAX):
        engine.checkpoint()
