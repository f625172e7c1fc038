"""Snapshots of a region's records: how they are read in chunks, and how a complete snapshot is installed."""

import pytest

from nokv.proto.ids import Ts
from nokv.proto.raft import SnapshotHead
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.snapshot import (
    BEGIN,
    END,
    RECORD,
    STEP_BYTES,
    SnapshotInstaller,
    Staged,
    checked_runs,
    extent_of,
    read_chunk,
    stage_chunk,
    write_staged,
)
from tests.server.control.builders import region
from tests.server.storage.read_engine import ReadEngine

REGION = region(1)
RECORDS = 600


def staged_by(piece_bytes: int, engine: MemoryEngine) -> Staged:
    """A complete snapshot of 600 records, in chunks of this size."""
    source = MemoryEngine()
    for at in range(RECORDS):
        source.put(ColumnFamily.WRITE, keys.versioned_key(b"%03d" % at, Ts(9)), b"v" * 20)
    staged, at = Staged(1, 12, SnapshotHead(b"", REGION)), BEGIN
    while at != END:
        data, at = read_chunk(source, extent_of(REGION), at, piece_bytes)
        stage_chunk(engine, REGION.id, staged, data)
        staged = Staged(1, 12, staged.head, staged.chunks + 1, complete=at == END)
    write_staged(engine, REGION.id, staged)
    return staged


def test_a_step_installs_several_small_chunks_or_one_large_one() -> None:
    """A checkpoint may follow each step, so a step with one small record would take too long."""
    for piece_bytes, together in ((1, True), (STEP_BYTES, False)):
        engine = MemoryEngine()
        staged = staged_by(piece_bytes, engine)
        installer = SnapshotInstaller(engine, REGION.id, staged, REGION)
        steps, taken, finished = list[int](), 0, False
        while not finished:
            finished = installer.step(1000)
            if installer.staged.installed > taken:
                steps.append(installer.staged.installed - taken)
                taken = installer.staged.installed
                assert installer.step_bytes < 2 * STEP_BYTES
        assert sum(steps) == staged.chunks
        assert (steps[0] > 50) is together
        assert together or set(steps) == {1}
        assert engine.statistics().entries == RECORDS


def test_deleting_a_range_reads_no_values() -> None:
    """Reading 250 long values would take half a second, in which the worker loses its leases."""
    engine = ReadEngine()
    staged = staged_by(STEP_BYTES, engine)
    for at in range(10):
        engine.put(ColumnFamily.DEFAULT, keys.versioned_key(b"old%d" % at, Ts(1)), bytes(1000))
    installer = SnapshotInstaller(engine, REGION.id, staged, REGION)
    steps = 0
    while not installer.staged.cleared:
        installer.step(4)
        steps += 1
    assert steps == 4, "three steps delete 4, 4 and 2 records, and a last step finds nothing"
    assert engine.read_bytes == 0
    assert engine.seek_key(ColumnFamily.DEFAULT, b"") is None


def chunk_of(*keys_: bytes, family: int = ColumnFamily.WRITE) -> bytes:
    return b"".join(RECORD.pack(family, len(key), 1) + key + b"v" for key in keys_)


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (chunk_of(b"c")[:-1], "ends in the middle"),
        (chunk_of(b"c") + b"\x02", "ends in the middle"),
        (chunk_of(b"c", family=9), "not a valid ColumnFamily"),
        (chunk_of(b"c", family=ColumnFamily.META), "not part of the snapshot"),
        (chunk_of(b"a", b"c"), "snapshot's range"),
        (chunk_of(b"c", b"m"), "snapshot's range"),
        (chunk_of(b"c", b"z", b"d"), "not in order"),
        (chunk_of(b"c" * 512), "longer than 511 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_invalid_chunk_is_refused(data: bytes, fault: str) -> None:
    with pytest.raises(ValueError, match=fault):
        checked_runs(data, ((ColumnFamily.WRITE, b"b", b"m"),))
