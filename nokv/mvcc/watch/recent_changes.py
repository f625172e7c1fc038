"""Records the latest commits of a region, so that reads of changes need not search the whole range.

The leader of a region keeps this *record* (`RecentChanges`) in memory while clients watch keys of the region. `writer`
takes the place of the engine for commands of the region, and records each commit that they write. Without watchers
there is no record, and writes have no additional cost.

- A record has all commits above the timestamp `since`. When recording begins, `since` is unknown, because earlier
  commits may have any timestamp that the oracle has issued. Later a client that has learned the record's id requests a
  new timestamp, and sends both (`known_at`). The id proves that the timestamp was issued after recording began. All
  unrecorded commits are at or below this timestamp.
- The owner limits the size of a record: `forget_older_half` drops entries, and `since` rises.
- An entry is a commit record as it is stored. A commit record never changes, so reads need not fetch it again.
- If many commits are above the `after_ts` of a request, the record is also sorted by key, so that the request visits
  only its range.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Final, cast

from nokv.mvcc.records import NO_TS, is_lock
from nokv.proto.ids import LATEST, Ts
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import decode_ts

_WRITE: Final = ColumnFamily.WRITE

Entry = tuple[Ts, bytes, bytes]
"""The timestamp of a commit, and its key and value in the column family WRITE."""
_commit_ts: Final = itemgetter(0)
_stored_key: Final = itemgetter(1)

_FEW: Final = 128
"""A request filters up to this many new entries one by one. For more entries, it uses a list sorted by key."""


class RecentChanges:
    """The recent commits of one region."""

    __slots__ = (
        "_added",
        "_by_key",
        "_entries",
        "_forgotten_ts",
        "_known_ts",
        "_unseen",
        "_unsorted",
        "id",
        "writer",
    )

    def __init__(self, record_id: int, engine: Engine) -> None:
        self.id: Final = record_id
        self._entries: list[Entry] = []
        """The recorded commits, in the order of their timestamps."""
        self._by_key: list[Entry] = []
        """The same entries sorted by key, except for those in `_unsorted`.

        The list is empty until a request needs it.
        """
        self._unsorted: list[Entry] = []
        self._added: list[Entry] = []
        """Commits that are not in `_entries` yet."""
        self._unseen: list[Entry] = []
        """The commits since the last call of `take_new`."""
        self._known_ts: Ts = LATEST
        self._forgotten_ts: Ts = NO_TS
        self.writer: Final = cast("Engine", _RecordingEngine(engine, self._added.append))
        """The engine to which the region's commands must be applied."""

    def __len__(self) -> int:
        """Number of recorded commits."""
        return len(self._entries) + len(self._added)

    @property
    def since(self) -> Ts:
        """The record has all applied commits above this timestamp."""
        return max(self._known_ts, self._forgotten_ts)

    def known_at(self, ts: Ts) -> None:
        """Bound `since` by a timestamp that the oracle issued after recording began."""
        self._known_ts = min(self._known_ts, ts)

    @property
    def has_new(self) -> bool:
        """Whether there were commits since the last call of `take_new`."""
        return bool(self._added or self._unseen)

    def take_new(self) -> list[Entry]:
        """The commits since the last call, in any order."""
        self._process_added()
        new = self._unseen
        self._unseen = []
        return new

    def commits(self, low: bytes, high: bytes, after_ts: Ts) -> list[Entry] | None:
        """The commits above `after_ts` of `low <= encoded key < high` (b"" as high: no bound), in the order of their
        keys, and the newest of each key first. None if the record does not go back this far."""
        self._process_added()
        if after_ts < self.since:
            return None
        first = bisect_right(self._entries, after_ts, key=_commit_ts)
        newer = len(self._entries) - first
        if newer > _FEW:
            by_key = self._sorted_by_key()
            start = bisect_left(by_key, low, key=_stored_key)
            end = bisect_left(by_key, high, key=_stored_key) if high else len(by_key)
            if end - start <= newer:
                return [entry for entry in by_key[start:end] if entry[0] > after_ts]
        found = [entry for entry in self._entries[first:] if low <= entry[1] and (not high or entry[1] < high)]
        found.sort(key=_stored_key)
        return found

    def forget_older_half(self) -> None:
        """Drop the older half of the entries. REQUIRES: there is an entry."""
        self._process_added()
        entries = self._entries
        forgotten = len(entries) - len(entries) // 2
        self._forgotten_ts = max(self._forgotten_ts, entries[forgotten - 1][0])
        del entries[:forgotten]
        self._by_key = []
        self._unsorted = []

    def _sorted_by_key(self) -> list[Entry]:
        if not self._by_key:
            self._by_key = sorted(self._entries, key=_stored_key)
        elif len(self._unsorted) > _FEW:
            self._by_key = sorted(self._by_key + self._unsorted, key=_stored_key)
        else:
            for entry in self._unsorted:
                insort(self._by_key, entry, key=_stored_key)
        self._unsorted = []
        return self._by_key

    def _process_added(self) -> None:
        added = self._added
        entries = self._entries
        if not added:
            return
        self._unseen += added
        if self._by_key:
            self._unsorted += added
        added.sort(key=_commit_ts)
        # Commits are applied only roughly in the order of their timestamps, so the tail may need sorting.
        if entries and added[0][0] < entries[-1][0]:
            first = bisect_right(entries, added[0][0], key=_commit_ts)
            entries[first:] = sorted(entries[first:] + added, key=_commit_ts)
        else:
            entries += added
        added.clear()


class _RecordingEngine:
    """Wraps the engine methods that commands use, and reports each commit record that a command writes.
    A committed LOCK changes no value and is not reported."""

    __slots__ = (
        "_add_commits",
        "_engine",
        "_put",
        "_put_run",
        "_record",
        "delete",
        "delete_run",
        "first_keys",
        "get",
        "record_sizes",
        "scan",
        "seek",
        "seek_back",
        "seek_key",
        "tally",
    )

    def __init__(self, engine: Engine, record: Callable[[Entry], None]) -> None:
        self._engine: Final = engine
        self._put: Final = engine.put
        self._put_run: Final = engine.put_run
        self._add_commits: Final = engine.add_commits
        self._record: Final = record
        self.delete: Final = engine.delete
        self.delete_run: Final = engine.delete_run
        self.first_keys: Final = engine.first_keys
        self.get: Final = engine.get
        self.record_sizes: Final = engine.record_sizes
        self.scan: Final = engine.scan
        self.seek: Final = engine.seek
        self.seek_back: Final = engine.seek_back
        self.seek_key: Final = engine.seek_key
        self.tally: Final = engine.tally

    @property
    def is_guarded(self) -> bool:
        """See Engine."""
        return self._engine.is_guarded

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """See Engine."""
        self._put(cf, key, value)
        if cf is _WRITE and not is_lock(value):
            self._record((decode_ts(key), key, value))

    def put_run(self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """See Engine."""
        assert cf is not _WRITE
        self._put_run(cf, keys, values)

    def add_commits(
        self, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool], *, is_adjacent: bool
    ) -> None:
        """See Engine."""
        self._add_commits(keys, values, are_first, is_adjacent=is_adjacent)
        commit_ts = decode_ts(keys[0])
        for key, value in zip(keys, values, strict=True):
            if not is_lock(value):
                self._record((commit_ts, key, value))
