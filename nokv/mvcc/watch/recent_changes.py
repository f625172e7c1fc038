"""Records which keys of a region have changed lately, so that reads of changes need not search the whole range.

The leader of a region keeps such a record while clients watch keys of the region. `writer` takes the place of the
engine for commands of the region, and records each commit that they write. Without watchers there is no record, and
writes cost what they cost before.

- A record is complete from a timestamp on, `since`. When the record begins, this timestamp is not known: commits may
  have been applied with any timestamp that the oracle has issued. A client proves later with the id of the record that
  it requested a timestamp after the record began (`known_at`). All earlier commits are at or below this timestamp.
- A record has at most `entries_max` entries. It then forgets the older half, and `since` rises.
- A record says only where to look. The changes themselves are read from the engine.
"""

from bisect import bisect_right
from collections.abc import Callable
from typing import Final, cast

from nokv.mvcc.records import NO_TS, is_lock
from nokv.proto.ids import LATEST, Ts
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, decode_ts

_WRITE: Final = ColumnFamily.WRITE


class RecentChanges:
    """The recent commits of one region."""

    __slots__ = ("_added", "_entries", "_forgotten_ts", "_known_ts", "_unseen", "entries_max", "id", "writer")

    def __init__(self, record_id: int, engine: Engine, *, entries_max: int = 1024) -> None:
        self.id: Final = record_id
        self.entries_max = entries_max
        self._entries: list[tuple[Ts, bytes]] = []
        """(commit_ts, encoded key) in ascending order."""
        self._added: list[bytes] = []
        """Stored keys of commit records that are not in `_entries` yet."""
        self._unseen: list[bytes] = []
        """Encoded keys of the commits since the last call of `take_new`."""
        self._known_ts: Ts = LATEST
        self._forgotten_ts: Ts = NO_TS
        self.writer: Final = cast("Engine", _RecordingEngine(engine, self._added.append))
        """The engine to which the region's commands must be applied."""

    @property
    def since(self) -> Ts:
        """The record has all applied commits above this timestamp."""
        return max(self._known_ts, self._forgotten_ts)

    def known_at(self, ts: Ts) -> None:
        """Use a timestamp that the oracle has issued after this record began."""
        self._known_ts = min(self._known_ts, ts)

    @property
    def has_new(self) -> bool:
        """Whether there were commits since the last call of `take_new`."""
        return bool(self._added or self._unseen)

    def take_new(self) -> list[bytes]:
        """The encoded keys of the commits since the last call, in any order."""
        self._process_added()
        new, self._unseen = self._unseen, []
        return new

    def keys(self, low: bytes, high: bytes, after_ts: Ts) -> list[bytes] | None:
        """The encoded keys of `low <= key < high` (b"" as high: no bound) with commits above `after_ts`, in order. None
        if the record does not go back this far."""
        self._process_added()
        if after_ts < self.since:
            return None
        entries = self._entries
        first = bisect_right(entries, after_ts, key=_commit_ts)
        found = {entries[at][1] for at in range(first, len(entries))}
        return sorted(key for key in found if low <= key and (not high or key < high))

    def _process_added(self) -> None:
        if not self._added:
            return
        new = sorted((decode_ts(stored), stored[:-TS_BYTES]) for stored in self._added)
        self._added.clear()
        self._unseen += [key for _ts, key in new]
        entries = self._entries
        in_order = not entries or entries[-1] <= new[0]
        entries += new
        if not in_order:  # a commit in two phases may be applied after commits with higher timestamps
            entries.sort()
        if len(entries) > self.entries_max:
            forgotten = len(entries) - self.entries_max // 2
            self._forgotten_ts = max(self._forgotten_ts, entries[forgotten - 1][0])
            del entries[:forgotten]


def _commit_ts(entry: tuple[Ts, bytes]) -> Ts:
    return entry[0]


class _RecordingEngine:
    """The calls of an engine that commands use. It also reports the stored key of each commit record that is written
    through it. A committed LOCK changes no value and is not reported."""

    __slots__ = ("_put", "_record", "delete", "get", "scan", "seek", "seek_back", "seek_key")

    def __init__(self, engine: Engine, record: Callable[[bytes], None]) -> None:
        self._put: Final = engine.put
        self._record: Final = record
        self.delete: Final = engine.delete
        self.get: Final = engine.get
        self.scan: Final = engine.scan
        self.seek: Final = engine.seek
        self.seek_back: Final = engine.seek_back
        self.seek_key: Final = engine.seek_key

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """See Engine."""
        self._put(cf, key, value)
        if cf is _WRITE and not is_lock(value):
            self._record(key)
