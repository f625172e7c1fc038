"""The Raft log: its stored entries, its entries that are not stored yet, and the storage in memory."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import ConfState, Entry, HardState
from nokv.raft import Compacted, MemoryStorage, SnapshotOutOfDate, Unavailable
from nokv.raft.log import Log, Unstable
from nokv.raft.storage import entries_bytes, entry_bytes, limit_entries
from tests.server.raft.rig import entries, ids, snapshot

LOTS = 1 << 30


def stored(terms: list[int], first: int = 1) -> MemoryStorage:
    """A storage with one entry for each term, from index `first` on. If `first` is above 1, a snapshot covers the
    earlier entries."""
    storage = MemoryStorage()
    if first > 1:
        storage.apply_snapshot(snapshot(first - 1, 1, ConfState(voters=ids([1]))))
    storage.append(entries(terms, first))
    return storage


def split(terms: list[int], on_disk: int) -> Log:
    """A log whose first `on_disk` entries are stored. The remaining entries are only in memory."""
    log = Log(stored(terms[:on_disk]), LOTS, None)
    log.append(entries(terms[on_disk:], on_disk + 1))
    return log


term_lists = st.lists(st.integers(1, 4), min_size=1, max_size=12).map(sorted)


@pytest.mark.slow
@given(term_lists, st.data())
def test_reads_do_not_depend_on_which_entries_are_stored(terms: list[int], data: st.DataObject) -> None:
    """Reads return the same entries, and limits cut at the same entry, wherever the boundary between storage and memory
    is."""
    log = split(terms, data.draw(st.integers(0, len(terms))))
    whole = entries(terms)
    lo = data.draw(st.integers(1, len(terms)))
    hi = data.draw(st.integers(lo, len(terms) + 1))
    limit = data.draw(st.sampled_from([0, 9, 18, 30, LOTS]))
    assert log.slice(lo, hi, limit) == limit_entries(whole[lo - 1 : hi - 1], limit)
    assert [entry for page in log.pages(lo, hi, limit) for entry in page] == whole[lo - 1 : hi - 1]
    assert [log.term(index) for index in range(1, len(terms) + 1)] == terms
    assert log.term_or_zero(len(terms) + 1) == 0
    assert log.is_up_to_date(Term(terms[-1]), LogIndex(len(terms)))
    assert not log.is_up_to_date(Term(terms[-1]), LogIndex(len(terms) - 1))


@given(term_lists, st.integers(0, 5), st.integers(0, 14))
def test_a_conflict_skips_whole_terms(terms: list[int], term: int, index: int) -> None:
    """The search returns the last entry at or before an index whose term is not higher than the given one."""
    log = split(terms, len(terms) // 2)
    below = [place for place, own in enumerate(terms, 1) if own <= term and place <= index]
    found, found_term = log.find_conflict_by_term(min(index, len(terms)), Term(term))
    assert (found, found_term) == ((below[-1], terms[below[-1] - 1]) if below else (0, 0))


def test_reads_of_missing_entries_raise_an_error() -> None:
    """The error shows whether an entry was compacted or does not exist yet."""
    log = Log(stored([1, 1], first=6), LOTS, None)
    assert log.first_index() == 6
    assert log.term(5) == 1
    for index in (4, 0):
        with pytest.raises(Compacted):
            log.term(index)
    with pytest.raises(Compacted):
        log.slice(5, 7, LOTS)
    with pytest.raises(Unavailable):
        log.term(8)
    assert log.slice(7, 7, LOTS) == []
    assert log.entries(8, LOTS) == []


def test_a_committed_entry_is_never_replaced() -> None:
    """An attempt to replace a committed entry is a bug of the caller."""
    log = split([1, 1, 2], 1)
    assert log.commit_to(2)
    assert not log.commit_to(1)
    with pytest.raises(AssertionError, match="never replaced"):
        log.append(entries([3], 2))
    with pytest.raises(AssertionError, match="behind the end"):
        log.commit_to(4)
    assert log.append(entries([3], 3)) == 3


def test_only_stored_entries_are_applied_and_in_limited_batches() -> None:
    """Committed entries are returned once and in order. The amount of entries that are being applied is limited."""
    log = Log(stored([1, 1, 1, 1]), entries_bytes(entries([1, 1])), None)
    log.append(entries([1], 5))
    log.commit_to(5)
    first = log.take_committed(allow_unstable=False)
    assert [entry.index for entry in first] == [1, 2]
    assert not log.has_next_committed(allow_unstable=False)
    log.applied_to(LogIndex(2), entries_bytes(first))
    second = log.take_committed(allow_unstable=False)
    assert [entry.index for entry in second] == [3, 4]
    log.applied_to(LogIndex(4), entries_bytes(second))
    assert not log.has_next_committed(allow_unstable=False)
    assert [entry.index for entry in log.take_committed(allow_unstable=True)] == [5]


def test_an_entry_leaves_the_memory_only_when_it_is_stored_itself() -> None:
    """A report about entries that have been replaced since is ignored."""
    unstable = Unstable(5, None)
    unstable.append(entries([1, 1, 1], 5))
    unstable.take()
    assert unstable.take()[0] == []
    unstable.append(entries([2], 6))
    assert [entry.term for entry in unstable.take()[0]] == [2]
    unstable.stable_to(Term(1), LogIndex(7))
    unstable.stable_to(Term(1), LogIndex(6))
    assert len(unstable.entries) == 2
    unstable.stable_to(Term(1), LogIndex(5))
    assert (unstable.offset, [entry.term for entry in unstable.entries]) == (6, [2])
    unstable.append(entries([3], 4))
    assert (unstable.offset, unstable.in_progress, len(unstable.entries)) == (4, 4, 1)
    with pytest.raises(AssertionError, match="gap"):
        unstable.append(entries([3], 9))


def test_a_snapshot_replaces_entries_that_are_not_stored() -> None:
    """The snapshot replaces the whole log, and leaves the memory when it is stored."""
    unstable = Unstable(2, None)
    unstable.append(entries([1], 2))
    unstable.restore(snapshot(8, 3, ConfState()))
    assert (unstable.offset, unstable.term(8), unstable.entries) == (9, 3, [])
    assert unstable.take()[1] is not None
    assert unstable.take()[1] is None
    unstable.append(entries([3], 9))
    unstable.stable_to(Term(3), LogIndex(8))
    assert len(unstable.entries) == 1
    unstable.stable_snapshot_to(LogIndex(7))
    assert unstable.snapshot is not None
    unstable.stable_snapshot_to(LogIndex(8))
    assert unstable.snapshot is None


def test_entries_stored_before_the_snapshot_they_follow_stay_in_the_log() -> None:
    """The data of a snapshot may be installed long after the log has recorded the snapshot. Before the installation,
    further entries may follow the snapshot in the log."""
    storage = stored([1])
    log = Log(storage, LOTS, None)
    log.restore(snapshot(8, 3, ConfState()))
    log.unstable.take()
    storage.apply_snapshot(snapshot(8, 3, ConfState()))
    log.append(entries([3, 4], 9))
    log.unstable.take()
    storage.append(entries([3, 4], 9))
    log.unstable.stable_to(Term(4), LogIndex(10))
    assert log.has_snapshot()
    assert log.last_id() == (4, 10)
    assert log.matches(Term(3), 9)
    assert log.entries(9, LOTS) == entries([3, 4], 9)
    log.unstable.stable_snapshot_to(LogIndex(8))
    assert log.last_id() == (4, 10)


def test_the_storage_in_memory_compacts_and_replaces_entries() -> None:
    """The test covers compaction, snapshots and replaced entries."""
    storage = stored([1, 1, 2, 2])
    assert storage.entries(LogIndex(2), LogIndex(4), LOTS) == entries([1, 2], 2)
    with pytest.raises(SnapshotOutOfDate):
        storage.create_snapshot(LogIndex(0), None, b"")
    made = storage.create_snapshot(LogIndex(3), None, b"s")
    assert (made.metadata.index, made.metadata.term, storage.snapshot()) == (3, 2, made)
    storage.compact(LogIndex(3))
    for index in (LogIndex(2), LogIndex(3)):
        with pytest.raises(Compacted):
            storage.compact(index)
        with pytest.raises(Compacted):
            storage.entries(index, LogIndex(5), LOTS)
    assert storage.term(LogIndex(3)) == 2
    with pytest.raises(Compacted):
        storage.term(LogIndex(2))
    with pytest.raises(Unavailable):
        storage.term(LogIndex(5))
    storage.append(entries([2, 2, 3, 3], 2))
    assert (storage.first_index(), storage.last_index(), storage.term(LogIndex(4))) == (4, 5, 3)
    with pytest.raises(SnapshotOutOfDate):
        storage.apply_snapshot(snapshot(3, 2, ConfState()))
    storage.apply_snapshot(snapshot(9, 4, ConfState()))
    assert (storage.first_index(), storage.last_index()) == (10, 9)
    with pytest.raises(Unavailable):
        storage.entries(LogIndex(10), LogIndex(10), LOTS)
    storage.set_hard_state(HardState(Term(4)))
    assert storage.initial_state()[0].term == 4


@given(
    st.lists(st.tuples(st.sampled_from([1, 127, 128, 1 << 14]), st.sampled_from([0, 1, 127, 128, 20_000])), max_size=6)
)
def test_the_size_of_many_entries_is_exact(shapes: list[tuple[int, int]]) -> None:
    """The fast calculation for many entries returns the same size as adding their sizes."""
    made = [
        Entry(Term(term), LogIndex(126 + place), data=b"x" * size)
        for place, (term, size) in enumerate(sorted(shapes, key=lambda shape: shape[0]))
    ]
    assert entries_bytes(made) == sum(map(entry_bytes, made))


def test_errors_explain_their_reason() -> None:
    """The messages use the terms of Raft."""
    assert "compaction" in str(Compacted())
    assert "unavailable" in str(Unavailable())
    assert "older" in str(SnapshotOutOfDate())
