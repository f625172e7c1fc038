"""Applies the log entries of merges: writes descriptions and records into the open transaction of the engine.

Removing the source and extending the target are one atomic change. The replicas of source and target are in one engine,
so their descriptions and applied indexes are written in one transaction.

- A frozen region has a Merging record, and other regions have none. The region's state and its Merging record
  change in the same transaction.
- A CommitMerge is applied only where the source is frozen exactly as the entry says (`lacks_source`). So the
  data of the source is complete and equal on all stores.
- No data is moved or copied, because data keys do not contain the region.
- The merged region gets the higher safe point of both regions. With the lower safe point, reads could miss
  versions that were already removed, and transactions could begin below a timestamp that group 0 considers free of
  transactions. The merged region also gets the higher collection timestamp, because records below that timestamp may
  already be removed in a part of its range. The scan of the collection begins again, because one of the regions may be
  behind.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from nokv.mvcc.gc import GcState, read_gc_state, write_gc_state
from nokv.proto.errors import InvalidArgument
from nokv.proto.ids import RegionId
from nokv.proto.raft import SnapshotHead
from nokv.proto.region import Region
from nokv.proto.replication.region_changes import CommitMerge, PrepareMerge
from nokv.region.merge import Merging, absorbed_with, frozen, merge_fault, merged, thawed, vanished
from nokv.runtime.fault_sites import site
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, Reader, decode_stored
from nokv.workers.state.stored_state import stored_region, write_region

_META: Final = ColumnFamily.META
_encode: Final = msgspec.msgpack.Encoder().encode


# ---- records --------------------------------------------------------------------------------------------------------


def read_merging(reader: Reader, region_id: RegionId) -> Merging | None:
    """The merge for which a region is frozen, None if it is not frozen.

    Raises:
        CorruptionError: the record cannot be decoded.
    """
    found = reader.get(_META, keys.merge_target_key(region_id))
    return None if found is None else decode_stored(found, Merging, f"merge of region {region_id}")


def read_absorbed(reader: Reader, region_id: RegionId) -> tuple[RegionId, ...]:
    """The regions that were merged into this one, the most recent one first. A merged region never exists again.

    Raises:
        CorruptionError: the record cannot be decoded.
    """
    found = reader.get(_META, keys.merged_regions_key(region_id))
    return () if found is None else decode_absorbed(found)


def decode_absorbed(value: bytes) -> tuple[RegionId, ...]:
    """Decode a record that `write_absorbed` has written.

    Raises:
        CorruptionError: the record cannot be decoded.
    """
    return decode_stored(value, tuple[RegionId, ...], "list of merged regions")


def absorbed_of(head: SnapshotHead) -> tuple[RegionId, ...]:
    """The regions that were merged into the region of a snapshot.

    Raises:
        CorruptionError: the record cannot be decoded.
    """
    key = keys.merged_regions_key(head.region.id)
    return next((decode_absorbed(value) for found, value in head.records if found == key), ())


def write_absorbed(engine: Engine, region_id: RegionId, absorbed: tuple[int, ...]) -> None:
    """Write the list of merged regions, unless it is empty."""
    if absorbed:
        engine.put(_META, keys.merged_regions_key(region_id), _encode(absorbed))


# ---- entries --------------------------------------------------------------------------------------------------------


def prepare(engine: Engine, source: Region, command: PrepareMerge) -> Region | InvalidArgument:
    """Freeze the source. Returns the new description of the source."""
    fault = merge_fault(source, command.target)
    if fault:
        return InvalidArgument("target", fault)
    site("merge.prepare")
    region = frozen(source)
    write_region(engine, region)
    engine.put(_META, keys.merge_target_key(source.id), _encode(Merging(command.target, command.min_index)))
    site("merge.frozen")
    return region


def rollback(engine: Engine, source: Region) -> Region:
    """Let the source serve again. Returns the new description of the source. REQUIRES: the source is frozen."""
    site("merge.rollback")
    region = thawed(source)
    write_region(engine, region)
    engine.delete(_META, keys.merge_target_key(source.id))
    return region


def lacks_source(reader: Reader, command: CommitMerge) -> bool:
    """Whether a CommitMerge entry must wait, because this store's replica of the source is not yet frozen as the entry
    says."""
    stored = stored_region(reader, command.source.id)
    return stored is None or (stored.epoch, stored.state) != (command.source.epoch, command.source.state)


def commit(engine: Engine, target: Region, gc_state: GcState, command: CommitMerge) -> tuple[Region, GcState]:
    """Give the keys of the source to the target, and end the source's replica. Returns the target's new description and
    state of garbage collection.

    REQUIRES: not `lacks_source`, and the target has the epoch under which the entry was proposed.
    """
    source = command.source
    assert not lacks_source(engine, command), "the source's data is not complete on this store"
    merging = read_merging(engine, source.id)
    assert merging is not None and merging.target.epoch == target.epoch, "the source was frozen for another target"
    site("merge.commit")
    region = merged(target, source)
    merged_state = merged_gc_state(gc_state, read_gc_state(engine, source.id))
    absorbed = absorbed_with(read_absorbed(engine, target.id), read_absorbed(engine, source.id), source.id)
    write_region(engine, region)
    write_gc_state(engine, region.id, merged_state)
    write_absorbed(engine, region.id, absorbed)
    write_tombstone(engine, source)
    site("merge.absorbed")
    return region, merged_state


def merged_gc_state(one: GcState, other: GcState) -> GcState:
    """The safe point and the progress of collection in a merged region. The module docstring explains the rules."""
    collected = max(one.collected, other.collected)
    finished = one.collected == other.collected and one.cursor is None and other.cursor is None
    return GcState(max(one.safe_point, other.safe_point), collected, None if finished else b"")


def write_tombstone(engine: Engine, source: Region) -> None:
    """Replace all records about a merged region by a tombstone. The data of the region belongs to the target."""
    write_region(engine, vanished(source))
    engine.delete(_META, keys.apply_state_key(source.id))
    records = engine.scan(_META, *keys.region_records_bounds(source.id))
    for key in [key for key, _value in records]:
        engine.delete(_META, key)


def end_absorbed(engine: Engine, region: Region, absorbed: Iterable[RegionId]) -> list[Region]:
    """Write tombstones for the replicas that a snapshot of `region` ends, because their regions were merged into it.

    Returns the regions that had a replica on this store. The data of the removed replicas still exists.

    A store needs this function if it receives the snapshot before it has applied the merge. Only the list of merged
    regions proves that a region has ended. The range of a region proves nothing, because ranges change.
    """
    ended = []
    for region_id in absorbed:
        known = stored_region(engine, region_id)
        if known is not None and known.id != region.id and known.state.is_here:
            write_tombstone(engine, known)
            ended.append(known)
    return ended
