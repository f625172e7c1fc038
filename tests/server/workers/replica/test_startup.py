"""A worker can start on a nearly full disk, so that it can serve reads. Before a worker serves, it completes
interrupted deletions and snapshots."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.proto.ids import LogIndex, Term, Ts
from nokv.proto.raft import Message, MessageType, Snapshot, SnapshotHead, SnapshotMetadata, encode_message
from nokv.proto.region import Region
from nokv.region.membership import conf_state_of
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.engine import PREALLOCATE_BYTES, LmdbEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.snapshot import Staged, write_staged
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import finish_restore
from nokv.workers.state.move_record import MoveRecord, delete_range, read_move_records, write_move_record
from nokv.workers.state.stored_state import stored_applied, write_applied, write_region
from tests.server.workers.cluster import region
from tests.sim.environment.memory_disk import MemoryDisk

RECORDS, VALUE = 12_000, b"v" * 1900
"""Two records fit into a page. Deleting all pages of the test data in one transaction would need 50 MiB."""
CHECKPOINT_BYTES = 32 << 20


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LmdbEngine]:
    """An engine full of records, whose disk has space only for the smallest growth of the data file."""
    engine = LmdbEngine(tmp_path / "db")
    for number in range(RECORDS):
        engine.put(ColumnFamily.WRITE, keys.versioned_key(b"%06d" % number, Ts(7)), VALUE)
        if number % 500 == 499:
            engine.checkpoint()
    monkeypatch.setattr("nokv.storage.lmdb_engine.engine.free_bytes", lambda _path: PREALLOCATE_BYTES)
    yield engine
    engine.close()


def test_remains_of_a_moved_replica_are_deleted(engine: LmdbEngine) -> None:
    record = MoveRecord(b"", b"")
    write_move_record(engine, region().id, record)
    delete_range(engine, region().id, record, CHECKPOINT_BYTES)
    engine.checkpoint()
    assert read_move_records(engine) == {}
    assert engine.statistics().entries == 0


def test_an_interrupted_snapshot_is_installed_at_start(engine: LmdbEngine) -> None:
    one: Region = region()
    metadata = SnapshotMetadata(conf_state_of(one), LogIndex(30), Term(4))
    message = encode_message(Message(MessageType.SNAP, snapshot=Snapshot(metadata=metadata)))
    write_region(engine, one)
    write_applied(engine, one.id, LogIndex(9), Term(4))
    write_staged(engine, one.id, Staged(1, 12, SnapshotHead(message, one), complete=True))
    log = RaftLog(Wal(MemoryDisk()), one.id)
    log.apply_snapshot(metadata)
    finish_restore(engine, log, CHECKPOINT_BYTES)
    assert stored_applied(engine, one.id) == (30, 4)
    assert engine.seek(ColumnFamily.WRITE, b"\0") is None
