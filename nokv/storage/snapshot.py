"""Snapshots of a region's state: reads them in chunks, stages received chunks, and installs them step by step. A
replica that lags too far behind receives the state instead of the log. The state may be larger than the memory, and
a crash at any step must leave either the old state or the new one.

Format of a chunk (integers big-endian)::

    chunk   := record*
    record  := u8(column family) u16(length of key) u32(length of value) key value

The *extent* of a region is a key range in each of the three column families with data. The extent of group 0 is the
control plane's records in META.

How a state is replaced: received chunks are staged in META (keys.py), together with a record of the progress, in the
same transaction. When they are complete *and* a checkpoint contains them, the owner records in its log the decision to
install them. From then on the replica's state is the staged one. `SnapshotInstaller` installs it in bounded steps: it
deletes the records in the extent, then writes the staged ones. The transaction of each step also records the progress.
So after a crash there is either the old state, without a decision, or the new state, whose installation continues.

A replica that has never had a state has nothing to keep. Its chunks are installed as they arrive (`install_chunk`), so
they are written only once. The progress record then says that all received chunks are installed. The records count as
the replica's state only after the decision. If the transfer fails, the installed records remain until the next snapshot
or the removal of the replica deletes its range.

- Records are in order of column family and key. So a chunk begins where the previous one ended, and can be read again.
- Nothing outside the given range is changed.
"""

from collections.abc import Callable, Iterable
from functools import partial
from operator import lt
from struct import Struct as Layout
from typing import Final, NamedTuple

import msgspec
from google_crc32c import extend
from msgspec import Struct

from nokv.proto.ids import GROUP_ZERO, RegionId
from nokv.proto.raft import SnapshotHead
from nokv.proto.region import Region
from nokv.runtime.fault_sites import site
from nokv.storage import keys
from nokv.storage.engine import Block, ColumnFamily, Engine, InconsistentDataError, Reader, decode_stored
from nokv.storage.sizes.buckets import cut_before_run

FAMILIES: Final = (ColumnFamily.DEFAULT, ColumnFamily.LOCK, ColumnFamily.WRITE)
"""Column families with a region's records, in the order in which they are sent."""

Extent = tuple[tuple[ColumnFamily, bytes, bytes], ...]
"""(column family, first key, end) of all parts of a group's state, in the order in which they are sent."""

RECORD: Final = Layout(">BHI")
CHUNK_RECORDS: Final = 512
"""Most records of one chunk, however small they are. Reading or writing them blocks the worker's loop for up to a
millisecond."""
CHUNK_RECORDS_IDLE: Final = 2048
"""Replaces CHUNK_RECORDS while neither side serves requests, because each chunk also costs messages and passes."""
STEP_BYTES: Final = 4 << 10
"""Chunks with fewer bytes are installed together, because a step takes a pass of the loop, and a checkpoint may follow
each step."""
DROPPED_CHUNKS_MAX: Final = 32
"""Staged chunks that one step deletes. Each may need a read from the disk."""

_META: Final = ColumnFamily.META


class Position(NamedTuple):
    """The start of a chunk: an index into the extent, and a key of that part (b"": its first one)."""

    part: int
    key: bytes


BEGIN: Final = Position(0, b"")
END: Final = Position(1 << 30, b"")


class Run(NamedTuple):
    """Consecutive records of a chunk that belong to one column family."""

    family: ColumnFamily
    keys: list[bytes]
    values: list[bytes]


def extent_of(region: Region) -> Extent:
    """The extent of a group's state."""
    if region.id == GROUP_ZERO:
        return ((_META, *keys.prefix_bounds(keys.CONTROL_PREFIX)),)
    low, high = keys.encode_bounds(region.start, region.end)
    return tuple((family, low, high) for family in FAMILIES)


def read_chunk(
    reader: Reader, extent: Extent, at: Position, chunk_bytes: int, records_max: int = CHUNK_RECORDS
) -> tuple[bytes, Position]:
    """Records from `at` on, at least one, and the start of the next chunk.

    A chunk ends with the record that reaches `records_max`, or `chunk_bytes` in keys and values.
    """
    parts: list[bytes] = []
    records_left = records_max
    bytes_left = chunk_bytes
    for index in range(at.part, len(extent)):
        family, low, high = extent[index]
        start = at.key if index == at.part and at.key else low
        if records_left <= 0 or bytes_left <= 0:
            if found := reader.read_block(family, start, high, 1, 1).keys:
                return b"".join(parts), Position(index, found[0])
            continue
        block = reader.read_block(family, start, high, records_left, bytes_left)
        parts.append(encode_records(block, partial(RECORD.pack, int(family))))
        if block.following:
            return b"".join(parts), Position(index, block.following)
        records_left -= len(block.keys)
        bytes_left -= len(parts[-1])
    return b"".join(parts), END


def encode_records(block: Block, head_of: Callable[[int, int], bytes]) -> bytes:
    """The records of a block, each as a head, its key and its value. `head_of` gets the lengths of key and value."""
    parts = block.keys * 3
    parts[0::3] = map(head_of, map(len, block.keys), map(len, block.values), strict=True)
    parts[1::3] = block.keys
    parts[2::3] = block.values
    return b"".join(parts)


def checksum_of(data: bytes, before: int) -> int:
    """CRC32C over all chunks so far. `before` is the checksum of the previous chunks, or 0 for the first chunk."""
    total: int = extend(before, data)
    return total


class Staged(Struct, array_like=True, frozen=True):
    """Progress of receiving and installing a snapshot, as stored in META."""

    id: int
    sender: int
    head: SnapshotHead
    chunks: int = 0
    """Number of received chunks."""
    checksum: int = 0
    complete: bool = False
    cleared: bool = False
    """Whether the replica's old records are deleted. `installed` counts the chunks that were written afterwards."""
    installed: int = 0
    merged: tuple[Region, ...] = ()
    """Replicas of regions that were merged into the snapshot's region, and that the snapshot replaces."""

    @property
    def in_place(self) -> bool:
        """Whether the old records are deleted and all received chunks are installed."""
        return self.cleared and self.installed == self.chunks


_encode: Final = msgspec.msgpack.Encoder().encode


def read_records(reader: Reader, region_id: RegionId) -> tuple[tuple[bytes, bytes], ...]:
    """The region's replicated records in META (see `record_keys`). They are sent with the first chunk."""
    found = ((key, reader.get(_META, key)) for key in record_keys(region_id))
    return tuple((key, value) for key, value in found if value is not None)


def record_keys(region_id: RegionId) -> tuple[bytes, ...]:
    """Keys of the region's replicated records in META: the safe point, the target of a merge, and the merged
    regions."""
    return (keys.gc_state_key(region_id), keys.merge_target_key(region_id), keys.merged_regions_key(region_id))


def records_fault(records: tuple[tuple[bytes, bytes], ...], region_id: RegionId) -> str:
    """Why records from another store are invalid, "" if they are valid."""
    own = record_keys(region_id)
    strange = [key for key, _value in records if key not in own]
    return f"record {strange[0][:64].hex()} does not belong to region {region_id}" if strange else ""


def read_staged(reader: Reader, region_id: RegionId) -> Staged | None:
    """The progress of a region's staged snapshot; None if there is none.

    Raises:
        CorruptionError: the record is damaged.
    """
    found = reader.get(_META, keys.staged_snapshot_key(region_id))
    return None if found is None else decode_stored(found, Staged, f"staged snapshot of region {region_id}")


def write_staged(engine: Engine, region_id: RegionId, staged: Staged) -> None:
    """Write the progress record."""
    engine.put(_META, keys.staged_snapshot_key(region_id), _encode(staged))


def stage_chunk(engine: Engine, region_id: RegionId, staged: Staged, data: bytes) -> None:
    """Stage a received chunk with the number `staged.chunks`."""
    engine.put(_META, keys.staged_chunk_key(region_id, staged.chunks), data)


def install_chunk(engine: Engine, staged: Staged, runs: Iterable[Run]) -> Staged:
    """Install the received chunk with the number `staged.chunks` without staging it, and return the progress."""
    assert staged.in_place
    put_runs(engine, runs)
    return msgspec.structs.replace(staged, installed=staged.installed + 1)


def drop_staged(engine: Engine, region_id: RegionId, staged: Staged) -> Staged | None:
    """Delete the last staged chunks. Returns what is left to drop, or None after the progress record is deleted too.

    The progress record of the remaining chunks names no sender, so no transfer continues with them after a restart.
    """
    kept = max(staged.installed, staged.chunks - DROPPED_CHUNKS_MAX)
    for number in range(kept, staged.chunks):
        engine.delete(_META, keys.staged_chunk_key(region_id, number))
    if kept == staged.installed:
        engine.delete(_META, keys.staged_snapshot_key(region_id))
        return None
    rest = msgspec.structs.replace(staged, sender=0, chunks=kept, complete=False)
    write_staged(engine, region_id, rest)
    return rest


class SnapshotInstaller:
    """Installs a complete staged snapshot step by step. After a crash it continues where it stopped.

    Args:
        old: the replica before the snapshot. The installer deletes the records in its range, in the snapshot's range,
            and in the ranges of replicas that were merged into the snapshot's region. Other regions may own parts of
            these ranges by now.
    """

    def __init__(self, engine: Engine, region_id: RegionId, staged: Staged, old: Region) -> None:
        assert staged.complete
        self._engine: Final = engine
        self._region_id: Final = region_id
        self._old: Final = old
        self.staged = staged
        self.step_bytes = 0
        """Bytes that the last step has written. Deleting writes next to nothing."""

    @property
    def _replaced(self) -> tuple[Region, ...]:
        return self._old, self.staged.head.region, *self.staged.merged

    @property
    def full_range(self) -> Region:
        """The snapshot's region, with a range around all keys that are deleted or written. No other replica may store
        any of these keys."""
        starts, ends = zip(*((region.start, region.end) for region in self._replaced), strict=True)
        return msgspec.structs.replace(self.staged.head.region, start=min(starts), end=max(ends) if all(ends) else b"")

    def add_merged(self, replicas: Iterable[Region]) -> None:
        """Also delete the keys of these merged replicas, which the caller has removed in the open transaction."""
        self._note(merged=(*self.staged.merged, *replicas))

    def step(self, records: int) -> bool:
        """Delete up to `records` records, or write one large or several small chunks.

        Returns True when the snapshot is installed, and nothing is staged any more.

        Raises:
            CorruptionError: a staged chunk is damaged.
        """
        staged = self.staged
        self.step_bytes = 0
        if not staged.cleared:
            if not self._clear(self._replaced, records):
                self._note(cleared=True)
                site("snapshot.cleared")
            return False
        if staged.installed < staged.chunks:
            installed = staged.installed
            while installed < staged.chunks and self.step_bytes < STEP_BYTES:
                self._put_chunk(installed)
                installed += 1
            self._note(installed=installed)
            site("snapshot.taken")
            return False
        # A merged replica may have moved to this worker after `install_chunk` had begun, so its keys are not deleted
        # yet. Such a replica can only lie outside the snapshot's range.
        if self._clear((region for region in staged.merged if not region.overlaps(staged.head.region)), records):
            return False
        for key in record_keys(self._region_id):
            self._engine.delete(_META, key)
        for key, value in staged.head.records:
            self._engine.put(_META, key, value)
        drop_staged(self._engine, self._region_id, staged)
        site("snapshot.finished")
        return True

    def _put_chunk(self, number: int) -> None:
        key = keys.staged_chunk_key(self._region_id, number)
        data = self._engine.get(_META, key)
        if data is None:
            raise InconsistentDataError(f"chunk {number} of the staged snapshot of region {self._region_id} is missing")
        put_runs(self._engine, runs_of(data))
        self._engine.delete(_META, key)
        self.step_bytes += len(data)

    def _clear(self, regions: Iterable[Region], records: int) -> bool:
        """Delete some records of the extents. Returns False if there are none left."""
        return any(clear_extent(self._engine, extent_of(region), records) for region in regions)

    def _note(self, **changes: object) -> None:
        self.staged = msgspec.structs.replace(self.staged, **changes)
        write_staged(self._engine, self._region_id, self.staged)


def clear_extent(engine: Engine, extent: Extent, records_max: int) -> bool:
    """Delete up to `records_max` records of an extent. Returns False if there were none left."""
    return any(engine.delete_run(family, low, high, records_max) for family, low, high in extent)


def runs_of(data: bytes) -> list[Run]:
    """The records of a chunk. Raises ValueError if the bytes are malformed."""
    runs: list[Run] = []
    at = 0
    size = len(data)
    current = -1
    unpack = RECORD.unpack_from
    head_bytes = RECORD.size
    run_keys: list[bytes] = []
    run_values: list[bytes] = []
    while at + head_bytes <= size:
        family, key_bytes, value_bytes = unpack(data, at)
        if family != current:
            current = family
            run_keys = []
            run_values = []
            runs.append(Run(ColumnFamily(family), run_keys, run_values))
        key_at = at + head_bytes
        value_at = key_at + key_bytes
        at = value_at + value_bytes
        run_keys.append(data[key_at:value_at])
        run_values.append(data[value_at:at])
    if at != size:
        raise ValueError("the chunk ends in the middle of a record")
    return runs


def checked_runs(data: bytes, extent: Extent) -> list[Run]:
    """The records of a chunk from another store. Raises ValueError if it is not a valid chunk for this extent."""
    bounds = {family: (low, high) for family, low, high in extent}
    runs = runs_of(data)
    for run in runs:
        if run.family not in bounds:
            raise ValueError(f"column family {run.family.name} is not part of the snapshot")
        if not all(map(lt, run.keys, run.keys[1:], strict=False)):
            raise ValueError("the keys of the chunk are not in order")
        low, high = bounds[run.family]
        first = run.keys[0]
        last = run.keys[-1]
        if first < low or (high and last >= high):
            raise ValueError(f"keys {first[:64].hex()} to {last[:64].hex()} are not all in the snapshot's range")
        if not first or max(map(len, run.keys)) > keys.ENGINE_KEY_BYTES_MAX:
            raise ValueError(f"a key is empty or longer than {keys.ENGINE_KEY_BYTES_MAX} bytes")
    return runs


def put_runs(engine: Engine, runs: Iterable[Run]) -> None:
    """Write the records of a valid chunk."""
    for run in runs:
        if run.family is ColumnFamily.WRITE:
            cut_before_run(engine, run.keys[0][: -keys.TS_BYTES])
        engine.put_run(run.family, run.keys, run.values)
