"""Reads and writes the stored state of a replica besides its data: the description of the region, and the applied
index.

Description and applied index are written in the same transaction as the data that they describe.
"""

from struct import Struct as Layout
from typing import Final

import msgspec

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import HardState
from nokv.proto.region import Region
from nokv.proto.replication.scrub import Difference
from nokv.region.membership import conf_state_of as conf_state_of
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, InconsistentDataError, Reader, decode_stored
from nokv.storage.raft_log import RaftLog

APPLY_STATE: Final = Layout(">QQ")
"""Format of the stored value: the applied index, and the term of the entry at this index."""

_encode_region: Final = msgspec.msgpack.Encoder().encode
_decode_region: Final = msgspec.msgpack.Decoder(Region).decode


def stored_region(reader: Reader, region_id: RegionId) -> Region | None:
    """The stored description of a region, which may be a tombstone. None if this worker has no description of it."""
    found = reader.get(ColumnFamily.META, keys.region_state_key(region_id))
    return None if found is None else _decode_region(found)


def stored_regions(reader: Reader) -> list[Region]:
    """All stored descriptions of regions in this worker, including tombstones, ordered by id."""
    bounds = keys.prefix_bounds(keys.REGION_STATE_PREFIX)
    return [_decode_region(value) for _key, value in reader.scan(ColumnFamily.META, *bounds)]


def stored_applied(reader: Reader, region_id: RegionId) -> tuple[LogIndex, Term]:
    """Index and term of the last entry that the engine contains.

    Raises:
        CorruptionError: there is no applied index.
    """
    found = reader.get(ColumnFamily.META, keys.apply_state_key(region_id))
    if found is None:
        raise InconsistentDataError(f"region {region_id} has a description but no apply state")
    index, term = APPLY_STATE.unpack(found)
    return LogIndex(index), Term(term)


def write_region(engine: Engine, region: Region) -> None:
    """Write the description to the open transaction."""
    engine.put(ColumnFamily.META, keys.region_state_key(region.id), _encode_region(region))


def write_applied(engine: Engine, region_id: RegionId, index: LogIndex, term: Term) -> None:
    """Write the applied index to the open transaction, which must contain all entries up to it."""
    engine.put(ColumnFamily.META, keys.apply_state_key(region_id), APPLY_STATE.pack(index, term))


def stored_difference(reader: Reader, region_id: RegionId) -> Difference | None:
    """The recorded difference between the replicas of a region, or None if this replica knows of none."""
    found = reader.get(ColumnFamily.META, keys.difference_key(region_id))
    return None if found is None else decode_stored(found, Difference, f"difference of region {region_id}")


def write_difference(engine: Engine, region_id: RegionId, difference: Difference | None) -> None:
    """Write a difference to the open transaction, or delete it."""
    if difference is None:
        engine.delete(ColumnFamily.META, keys.difference_key(region_id))
    else:
        engine.put(ColumnFamily.META, keys.difference_key(region_id), msgspec.msgpack.encode(difference))


def commit_up_to(log: RaftLog, index: LogIndex) -> None:
    """Record in the log that entries up to `index` are committed. Raft itself would write the commit index later."""
    known, _conf_state = log.initial_state()
    if known.commit < index:
        log.set_hard_state(HardState(known.term, known.vote, index))
