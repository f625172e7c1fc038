"""How many log entries a leader keeps for replicas that lag."""

import pytest

from nokv.config import RaftSection
from nokv.proto.ids import LogIndex, PeerId, RegionId, Term
from nokv.proto.raft import Entry
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.replica.log_retention import USUAL_REGION_BYTES, LogRetention
from tests.sim.environment.memory_disk import MemoryDisk

LIMITS = RaftSection(log_retain_entries=10, log_retain_bytes=5_000, log_lag_entries_max=50, log_lag_bytes_max=20_000)
A, B, C = PeerId(1), PeerId(2), PeerId(3)


def log_of(entries: int, entry_bytes: int = 1) -> RaftLog:
    log = RaftLog(Wal(MemoryDisk()), RegionId(1))
    log.append([Entry(Term(1), LogIndex(at), data=b"x" * entry_bytes) for at in range(1, entries + 1)])
    return log


def keeper(entries: int, entry_bytes: int = 1) -> LogRetention:
    return LogRetention(LIMITS, log_of(entries, entry_bytes), ())


def at(*indexes: int) -> dict[PeerId, LogIndex]:
    return dict(zip((A, B, C), map(LogIndex, indexes), strict=False))


def test_logs_are_kept_for_the_slowest_replica_within_limits() -> None:
    assert keeper(100).wanted_floor(at(100, 100, 60), {}) == 60
    assert keeper(10).wanted_floor(at(10, 10, 5), {}) is None, "the log must not be truncated if this frees too little"


@pytest.mark.parametrize(("entries", "entry_bytes"), [(100, 1), (40, 1000)])
def test_logs_are_not_kept_for_a_replica_that_lags_too_far(entries: int, entry_bytes: int) -> None:
    """The log keeps a limited number of entries and, if entries are large, a limited number of bytes."""
    assert keeper(entries, entry_bytes).wanted_floor(at(entries, entries, 2), {}) == entries


def test_a_replica_counts_with_the_snapshot_that_it_receives() -> None:
    """If only the applied index of the replica counted, the leader would truncate the log after the snapshot before
    the snapshot has arrived. If the log was truncated before the snapshot has arrived, the replica would need
    another snapshot."""
    assert keeper(100).wanted_floor(at(100, 100, 2), {C: LogIndex(70)}) == 70


def test_more_is_kept_for_a_replica_until_it_has_caught_up_after_its_snapshot() -> None:
    kept = keeper(300)
    assert kept.wanted_floor(at(300, 300, 0), {C: LogIndex(70)}) == 70
    assert kept.wanted_floor(at(300, 300, 100), {}) == 100
    assert kept.wanted_floor(at(300, 300, 290), {}) == 290
    assert kept.wanted_floor(at(300, 300, 100), {}) == 300, "a replica that has caught up has the usual limit again"


def test_the_log_for_a_snapshot_is_limited_too() -> None:
    assert keeper(500).wanted_floor(at(500, 500, 0), {C: LogIndex(70)}) == 500


def test_a_snapshot_that_is_older_than_the_floor_keeps_its_entries() -> None:
    log = log_of(100)
    kept = LogRetention(LIMITS, log, ())
    kept.compaction_applied(LogIndex(90))
    kept.compact(LogIndex(100), {C: LogIndex(40)})
    assert log.first_index() <= 41


def test_the_next_floor_follows_after_enough_entries() -> None:
    kept = keeper(100)
    assert kept.wanted_floor(at(100, 100, 60), {}) == 60
    kept.compaction_applied(LogIndex(60))
    kept.compaction_applied(LogIndex(40))
    assert kept.floor == 60
    assert kept.wanted_floor(at(100, 100, 65), {}) is None, "the log must not be truncated for only five entries"


def test_the_newest_entries_are_always_kept() -> None:
    log = log_of(100)
    kept = LogRetention(LIMITS, log, ())
    kept.compact(LogIndex(100), {})
    assert log.first_index() == 1, "the log must not be truncated without a COMPACT entry"
    kept.compaction_applied(LogIndex(90))
    kept.compact(LogIndex(80), {})
    assert log.first_index() == 71
    kept.compact(LogIndex(100), {})
    assert log.first_index() == 81


def test_large_entries_are_limited_by_bytes() -> None:
    log = log_of(40, 1000)
    kept = LogRetention(LIMITS, log, ())
    kept.compaction_applied(LogIndex(40))
    kept.compact(LogIndex(40), {})
    assert 35 < log.first_index() < 40
    assert log.bytes_behind(LogIndex(log.first_index() - 1)) <= LIMITS.log_retain_bytes
    kept.compact(LogIndex(40), {})


@pytest.mark.parametrize(("groups", "kept"), [(1, 4096), (16, 4096), (500, 131), (2000, 32), (100_000, 32)])
def test_many_regions_share_the_kept_entries(groups: int, kept: int) -> None:
    """The total is limited because a restarted worker reads all logs."""
    log = log_of(10_000)
    one = LogRetention(RaftSection(), log, range(groups))
    assert one.wanted_floor(at(kept - 1, kept - 1, kept - 1), {}) is None
    assert one.wanted_floor(at(kept, kept, kept), {}) == kept
    one.compaction_applied(LogIndex(9_000))
    one.compact(LogIndex(10_000), {})
    assert log.first_index() == 9_000 - kept + 1


@pytest.mark.parametrize(("entries", "entry_bytes"), [(1000, 1), (400, 1000)])
def test_the_log_for_a_snapshot_grows_with_that_snapshot(entries: int, entry_bytes: int) -> None:
    kept = keeper(entries, entry_bytes)
    kept.note_snapshot_size(8 * USUAL_REGION_BYTES)
    assert kept.wanted_floor(at(entries, entries, 0), {C: LogIndex(70)}) == 70
    assert kept.wanted_floor(at(entries, entries, 80), {}) == 80
    for _ in range(2):
        assert kept.wanted_floor(at(entries, entries, entries), {}) == entries
    assert kept.wanted_floor(at(entries, entries, 0), {C: LogIndex(70)}) == entries
