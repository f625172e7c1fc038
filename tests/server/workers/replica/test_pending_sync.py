"""The log of a replica after a crash that kept only a part of the last write."""

import pytest

from nokv.proto.ids import LogIndex, PeerId, RegionId, Term
from nokv.proto.raft import ConfState, EntryType, Message, MessageType, Snapshot, SnapshotMetadata
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.replica.pending_sync import PendingSync
from tests.server.storage.logs import contents, disk_with, entry
from tests.sim.environment.memory_disk import MemoryDisk

REGION = RegionId(7)


@pytest.mark.parametrize("commit", [4, 5, 6, 8])
def test_a_torn_write_keeps_no_entry_without_the_commit_of_a_membership_change_below_it(commit: int) -> None:
    """A committed membership change must be applied before a campaign (see `hup` in etcd/raft)."""
    disk = MemoryDisk()
    wal = Wal(disk, segment_bytes=1 << 20)
    promises = PendingSync(PeerId(1), RaftLog(wal, REGION))
    wal.flush()
    ((name, before),) = contents(disk).items()
    changes = {4, 6}
    kinds = {index: EntryType.CONF_CHANGE_V2 if index in changes else EntryType.NORMAL for index in range(1, 9)}
    log = [entry(index, kind=kinds[index]) for index in range(1, 9)]
    append = MessageType.STORAGE_APPEND
    promises.append(Message(append, PeerId(1), term=Term(1), entries=tuple(log[:4])))
    promises.append(Message(append, PeerId(1), term=Term(1), commit=LogIndex(commit), entries=tuple(log[4:])))
    wal.flush()
    data = contents(disk)[name]
    for end in range(len(before), len(data) + 1):
        found = RaftLog(Wal(disk_with({name: data[:end]}), segment_bytes=1 << 20), REGION)
        last, mark = found.last_index(), found.initial_state()[0].commit
        assert all(mark >= change for change in changes if change < last and change <= commit), (last, mark)
    assert (last, mark) == (8, commit)


def test_a_snapshot_replaces_the_state_only_after_its_log_record_is_durable() -> None:
    """If the old state were replaced earlier, a crash could leave the old applied index together with a range whose
    data is half deleted."""
    wal = Wal(MemoryDisk(), segment_bytes=1 << 20)
    promises = PendingSync(PeerId(1), RaftLog(wal, REGION))
    metadata = SnapshotMetadata(ConfState((PeerId(1),)), LogIndex(9), Term(2))
    promises.append(Message(MessageType.STORAGE_APPEND, PeerId(1), snapshot=Snapshot(metadata=metadata)))
    promises.synced(5)
    assert promises and not promises.restore_durable
    promises.flushed(6)
    promises.synced(5)
    assert not promises.restore_durable
    promises.synced(6)
    assert promises.restore_durable
    promises.end_restore()
    assert not promises
