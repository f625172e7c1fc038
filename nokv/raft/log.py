"""The log of one node: stored entries and entries on their way to disk, read as one sequence.

The leader sends entries to followers while its own disk is still writing them, and a later leader may replace them
during this time. So the unstable part stays in memory until the storage reports it as durable.

Invariants
    - applied <= applying <= committed <= last index, and none of the first three decreases.
    - The unstable entries are contiguous from `offset` on. Entries below `in_progress` were handed out to be stored.
    - An entry leaves the unstable part only when the storage has reported this (term, index) as durable, or when a
      later leader replaces it.
    - An unstable snapshot comes before the unstable entries.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import Entry, Snapshot
from nokv.raft.config import Sink
from nokv.raft.errors import Compacted, StorageReadError, Unavailable
from nokv.raft.sizes import entries_bytes, limit_entries
from nokv.raft.storage import Storage


class Unstable:
    """Entries and at most one snapshot that are not durable.

    Args:
        offset: index of the first entry that is not stored.
    """

    __slots__ = ("entries", "in_progress", "offset", "sink", "snapshot", "snapshot_in_progress")

    def __init__(self, offset: int, sink: Sink | None) -> None:
        self.sink = sink

        self.offset = offset
        self.entries: list[Entry] = []
        self.in_progress = offset
        """Index of the first entry that was not handed out to be stored."""
        self.snapshot: Snapshot | None = None
        self.snapshot_in_progress = False

    def term(self, index: int) -> Term | None:
        """Term of an unstable entry or of the unstable snapshot. None if neither the unstable entries nor the unstable
        snapshot have the index."""
        place = index - self.offset
        if 0 <= place < len(self.entries):
            return self.entries[place].term
        snapshot = self.snapshot
        if snapshot is not None and snapshot.metadata.index == index:
            return snapshot.metadata.term
        return None

    def take(self) -> tuple[list[Entry], Snapshot | None]:
        """Hand out the entries and the snapshot that were not handed out yet."""
        new = self.entries[self.in_progress - self.offset :], None if self.snapshot_in_progress else self.snapshot
        self.in_progress = self.offset + len(self.entries)
        self.snapshot_in_progress = self.snapshot is not None
        return new

    def stable_to(self, term: Term, index: LogIndex) -> None:
        """Remove unstable entries, because the storage has the entry (term, index) and all entries before it.

        An outdated report is ignored: a later leader has replaced the entries while the report was on its way.
        """
        known = self.term(index)
        sink = self.sink
        if known is None:
            if sink is not None:
                sink.info(f"entry at index {index} missing from unstable log; ignoring")
        elif index < self.offset:
            if sink is not None:
                sink.info(f"entry at index {index} matched unstable snapshot; ignoring")
        elif known != term:
            if sink is not None:
                sink.info(
                    f"entry at (index,term)=({index},{term}) mismatched with entry at ({index},{known}) in unstable "
                    "log; ignoring"
                )
        else:
            del self.entries[: index + 1 - self.offset]
            self.offset = index + 1
            if self.in_progress < self.offset:
                self.in_progress = self.offset

    def stable_snapshot_to(self, index: LogIndex) -> None:
        """Remove the unstable snapshot, because the storage has the snapshot that ends at `index`."""
        if self.snapshot is not None and self.snapshot.metadata.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    def restore(self, snapshot: Snapshot) -> None:
        """Begin a new log after a snapshot."""
        self.offset = snapshot.metadata.index + 1
        self.in_progress = self.offset
        self.entries = []
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def append(self, entries: Sequence[Entry]) -> None:
        """Add contiguous entries, which replace all entries from the index of the first one on."""
        first = entries[0].index
        sink = self.sink
        end = self.offset + len(self.entries)
        assert first <= end, "a gap in the log"
        if first == end:
            self.entries.extend(entries)
        elif first <= self.offset:
            # The stored entries from this index on are outdated too. Outdated stored entries are replaced when the new
            # entries are stored.
            if sink is not None:
                sink.info(f"replace the unstable entries from index {first}")
            self.entries = list(entries)
            self.offset = first
            self.in_progress = first
        else:
            if sink is not None:
                sink.info(f"truncate the unstable entries before index {first}")
            self.entries[first - self.offset :] = entries
            self.in_progress = min(self.in_progress, first)

    def slice(self, lo: int, hi: int) -> list[Entry]:
        """The entries lo <= index < hi, all of which must be unstable."""
        assert self.offset <= lo <= hi <= self.offset + len(self.entries)
        return self.entries[lo - self.offset : hi - self.offset]


NO_TERM: Final = Term(0)
"""Returned in place of the term of an entry that cannot be read. No real entry has term 0."""


class Log:
    """The log of a node with its indexes: committed, applying and applied.

    Args:
        storage: the stored entries.
        max_applying_bytes: maximum bytes of entries that were handed out to be applied and are not reported as applied.
    """

    __slots__ = (
        "_applying_bytes",
        "_applying_paused",
        "_max_applying_bytes",
        "_storage",
        "applied",
        "applying",
        "committed",
        "sink",
        "unstable",
    )

    def __init__(self, storage: Storage, max_applying_bytes: int, sink: Sink | None) -> None:
        self._storage: Final = storage
        self._max_applying_bytes: Final = max_applying_bytes
        self.sink = sink

        self.unstable: Final = Unstable(storage.last_index() + 1, sink)
        before_first = LogIndex(storage.first_index() - 1)
        self.committed = before_first
        self.applying = before_first
        """Last index handed out to be applied."""
        self.applied = before_first
        self._applying_bytes = 0
        self._applying_paused = False

    # ---- reading ---------------------------------------------------------------------------------------------------

    def first_index(self) -> int:
        """Index of the first entry that can be read."""
        snapshot = self.unstable.snapshot
        return snapshot.metadata.index + 1 if snapshot is not None else self._storage.first_index()

    def last_index(self) -> LogIndex:
        """Index of the last entry.

        The entries that follow a snapshot may become durable while the snapshot itself is still unstable. So if only
        the snapshot is unstable, the log ends at `unstable.offset - 1`, which may be above the snapshot's index.
        """
        unstable = self.unstable
        if unstable.entries:
            return unstable.entries[-1].index
        if unstable.snapshot is not None:
            return LogIndex(unstable.offset - 1)
        return self._storage.last_index()

    def last_id(self) -> tuple[Term, LogIndex]:
        """Term and index of the last entry."""
        if entries := self.unstable.entries:
            return entries[-1].term, entries[-1].index
        last = self.last_index()
        return self.term(last), last

    def term(self, index: int) -> Term:
        """Term of an entry, or of the entry before the first one.

        Raises:
            StorageReadError: the entry was compacted or does not exist yet.
        """
        unstable = self.unstable
        if index < unstable.offset and unstable.snapshot is None:
            return self._storage.term(LogIndex(index))
        known = unstable.term(index)
        if known is not None:
            return known
        if index + 1 < self.first_index():
            raise Compacted
        if index > self.last_index():
            raise Unavailable
        return self._storage.term(LogIndex(index))

    def term_or_zero(self, index: int) -> Term:
        """Term of an entry, 0 if it cannot be read."""
        try:
            return self.term(index)
        except StorageReadError:
            return NO_TERM

    def matches(self, term: Term, index: int) -> bool:
        """Whether the entry (term, index) is in the log."""
        return self.term_or_zero(index) == term and (term != NO_TERM or index == 0)

    def is_up_to_date(self, term: Term, index: LogIndex) -> bool:
        """Whether a log that ends with (term, index) is at least as up to date as this one (paper 5.4.1)."""
        return (term, index) >= self.last_id()

    def entries(self, lo: int, max_bytes: int) -> list[Entry]:
        """Entries from `lo` up to `max_bytes`, at least one if there is any. Raises Compacted."""
        unstable = self.unstable
        if lo >= unstable.offset and unstable.entries:
            return limit_entries(unstable.entries[lo - unstable.offset :], max_bytes)
        last = self.last_index()
        return self.slice(lo, last + 1, max_bytes) if lo <= last else []

    def slice(self, lo: int, hi: int, max_bytes: int) -> list[Entry]:
        """Entries lo <= index < hi up to `max_bytes`, at least one if there is any. Raises Compacted."""
        if lo >= hi:
            return []
        unstable = self.unstable
        if lo >= unstable.offset:
            return limit_entries(unstable.slice(lo, hi), max_bytes)
        # Without an unstable snapshot, the storage itself raises Compacted.
        if unstable.snapshot is not None and lo < self.first_index():
            raise Compacted
        cut = min(hi, unstable.offset)
        stored = self._storage.entries(LogIndex(lo), LogIndex(cut), max_bytes)
        assert stored, "a stored entry is missing"
        if hi <= unstable.offset or len(stored) < cut - lo:
            return stored
        room = max_bytes - entries_bytes(stored)
        if room <= 0:
            return stored
        rest = limit_entries(unstable.slice(unstable.offset, hi), room)
        if len(rest) == 1 and entries_bytes(rest) > room:
            return stored
        return stored + rest

    def pages(self, lo: int, hi: int, page_bytes: int) -> Iterator[list[Entry]]:
        """Entries lo <= index < hi, in batches. Raises Compacted."""
        while lo < hi:
            page = self.slice(lo, hi, page_bytes)
            yield page
            lo += len(page)

    def find_conflict_by_term(self, index: int, term: Term) -> tuple[LogIndex, Term]:
        """The last entry at or before `index` with a term of at most `term`; term 0 if it cannot be read.

        After a rejected append, leader and follower use this search to skip whole terms (the optimization of paper
        5.3).
        """
        while index > 0:
            try:
                own = self.term(index)
            except StorageReadError:
                return LogIndex(index), NO_TERM
            if own <= term:
                return LogIndex(index), own
            index -= 1
        return LogIndex(0), NO_TERM

    def snapshot(self) -> Snapshot:
        """The newest snapshot. Raises SnapshotTemporarilyUnavailable."""
        return self.unstable.snapshot or self._storage.snapshot()

    # ---- growing ---------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> LogIndex:
        """Add entries after the committed ones, and replace existing ones. Returns the last index."""
        if entries:
            assert entries[0].index > self.committed, "a committed entry is never replaced"
            self.unstable.append(entries)
            return entries[-1].index
        return self.last_index()

    def find_conflict(self, entries: Sequence[Entry]) -> int | None:
        """Position of the first entry that the log does not have, or None if the log has all given entries."""
        last = self.last_index()
        for position, entry in enumerate(entries):
            if entry.index > last:
                return position
            if not self.matches(entry.term, entry.index):
                if self.sink is not None:
                    self.sink.info(
                        f"found conflict at index {entry.index} [existing term: {self.term_or_zero(entry.index)}, "
                        f"conflicting term: {entry.term}]"
                    )
                return position
        return None

    def restore(self, snapshot: Snapshot) -> None:
        """Begin a new log after a snapshot, whose entries are all committed."""
        if self.sink is not None:
            metadata = snapshot.metadata
            self.sink.info(
                f"log [{self.describe()}] starts to restore snapshot [index: {metadata.index}, term: {metadata.term}]"
            )
        assert snapshot.metadata.index > self.committed
        self.committed = snapshot.metadata.index
        self.unstable.restore(snapshot)

    # ---- committing and applying -----------------------------------------------------------------------------------

    def commit_to(self, index: int) -> bool:
        """Commit all entries up to `index`. Returns whether the commit index has moved."""
        if index <= self.committed:
            return False
        assert index <= self.last_index(), "committed behind the end of the log"
        self.committed = LogIndex(index)
        return True

    def has_snapshot(self) -> bool:
        """Whether a snapshot is waiting to be applied."""
        return self.unstable.snapshot is not None

    def has_next_committed(self, allow_unstable: bool) -> bool:
        """Whether `take_committed` returns any entries."""
        return not self._applying_paused and self.applying < self._appliable(allow_unstable)

    def take_committed(self, allow_unstable: bool) -> list[Entry]:
        """Hand out entries to be applied, within the limit of bytes. If no entry is being applied, at least one is
        returned. If the limit was reached, further entries are handed out only after some of these are applied."""
        last = self._appliable(allow_unstable)
        if self._applying_paused or last <= self.applying:
            return []
        room = self._max_applying_bytes - self._applying_bytes
        assert room > 0 or self._max_applying_bytes == 0
        entries = self.slice(self.applying + 1, last + 1, room)
        self.applying = entries[-1].index
        self._applying_bytes += entries_bytes(entries)
        self._applying_paused = self._applying_bytes >= self._max_applying_bytes or self.applying < last
        return entries

    def applied_to(self, index: LogIndex, size_bytes: int) -> None:
        """Record that the owner has applied all entries up to `index`. `size_bytes` is the size of the newly applied
        entries."""
        assert self.applied <= index <= self.committed
        self.applied = index
        if self.applying < index:
            self.applying = index
        self._applying_bytes = self._applying_bytes - size_bytes if self._applying_bytes > size_bytes else 0
        self._applying_paused = self._applying_bytes > 0 and self._applying_bytes >= self._max_applying_bytes

    def handed_out(self) -> tuple[int, bool, LogIndex, int, bool]:
        """Record which entries the owner has received so far for storing and for applying.

        Passing the result to `take_back` restores this state.
        """
        tail = self.unstable
        return tail.in_progress, tail.snapshot_in_progress, self.applying, self._applying_bytes, self._applying_paused

    def take_back(self, mark: tuple[int, bool, LogIndex, int, bool]) -> None:
        """Forget what was handed out since `handed_out` returned `mark`. REQUIRES: nothing else has changed."""
        tail = self.unstable
        tail.in_progress, tail.snapshot_in_progress, self.applying, self._applying_bytes, self._applying_paused = mark

    def _appliable(self, allow_unstable: bool) -> int:
        """Last index that may be applied. This index can be below the commit index, because the local storage may
        lag. No entry is applied while a snapshot waits."""
        if self.unstable.snapshot is not None:
            return self.applying
        if allow_unstable or self.committed < self.unstable.offset:
            return self.committed
        return self.unstable.offset - 1

    def describe(self) -> str:
        """The indexes, for logs."""
        unstable = self.unstable
        return (
            f"committed={self.committed}, applied={self.applied}, applying={self.applying}, "
            f"unstable.offset={unstable.offset}, unstable.offsetInProgress={unstable.in_progress}, "
            f"len(unstable.Entries)={len(unstable.entries)}"
        )
