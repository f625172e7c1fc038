"""An index of key ranges without values, which lets scans skip deleted and expired keys. Garbage collection removes a
deleted key only after ten minutes. Without the index, a queue that deletes finished jobs would make each search for
the next job slower than the last one.

The range index is derived from the records of one engine, and other replicas may have another index. The range index is
in no log, snapshot or hash, and commands give the same result with and without an index. The engine reports every
change of a commit record to the range index:

- A put of a value that does not expire removes its key from the range that contains it.
- A deletion next to an empty range extends the range. For one in `explore_every` of the other deletions, the index
  reads the neighbouring keys. If `run_keys_min` keys in a row are dead (deleted or expiring), this *run* of keys
  becomes a range. A new range reaches up to the nearest key with a value on each side, so the later deletion of such a
  key touches the range and extends it.
- A value that expires counts as deleted from its expiry on. So a range is empty only for reads at or above its
  timestamp `since`, which may be in the future. If `since` has passed, the range is never extended over a value that
  has yet to expire. That would move `since` into the future, and scans could no longer skip the range.
- If a scan still reads `run_keys_min` dead keys in a row, the index adds a range for these keys (`learn`), so the next
  scan does not read them again. The index can lack such keys if they were deleted before their expiry, if their range
  was removed to save memory, or if they were written by a version of NoKV without this index.

Each checkpoint stores the index in the same engine transaction as the data, together with the transaction's number. So
after a crash the index matches the data. If a program without the index, such as an older version, has changed the
data, the numbers differ and the index is dropped.

Invariant: every range is correct (see empty_ranges.py) after every single write in any order, also while a snapshot is
installed or a replica is deleted.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from nokv.mvcc.key_state import newest_version
from nokv.mvcc.records import (
    NO_TS,
    WriteKind,
    are_permanent_puts,
    decode_commit,
    is_deletion,
    is_lock,
    is_permanent_put,
)
from nokv.mvcc.scan_index.empty_ranges import PAGE_RANGES_MAX, RANGES_MAX, EmptyRange, EmptyRanges, Page, decode_page
from nokv.proto.ids import LATEST, Ts, ts_of
from nokv.proto.region import KEY_BYTES_MAX
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, raise_unless_guarded
from nokv.storage.keys import (
    EMPTY_RANGES_KEY,
    TS_BYTES,
    after_versions,
    decode_empty_ranges_key,
    decode_ts,
    empty_ranges_key,
    encode_key,
    prefix_bounds,
)


class IndexLimits(NamedTuple):
    """Granularity and cost of the index."""

    range_keys_max: int = 64
    """Maximum number of dead keys in one range. A read below the range's `since` reads these keys one by one."""
    run_keys_min: int = 4
    """Minimum number of adjacent dead keys that form a range. For one or two keys, skipping is no cheaper than
    reading."""
    pending_max: int = 16
    """Number of deletions that are processed together.

    A scan triggers the processing earlier, if at least half this number are pending.
    """
    explore_every: int = 8
    """The index explores the neighbours of one in this many deletions that are not next to an empty range."""
    explore_keys_max: int = 512
    """Maximum number of keys that one exploration reads in each direction. Reading the keys takes
    about a millisecond."""
    ranges_max: int = RANGES_MAX
    page_ranges_max: int = PAGE_RANGES_MAX


INDEX_LIMITS: Final = IndexLimits()

BEGIN: Final = b"\0"
"""A bound that is lower than every encoded key."""
END: Final = b"\xff" * (encode_key(b"\xff" * KEY_BYTES_MAX).index(0) + 2)
"""A bound that is higher than every encoded key: it has two more bytes 0xFF than the highest key has before its
padding. Stored ranges contain END, so its value is part of the format."""

_WRITE: Final = ColumnFamily.WRITE
_META: Final = ColumnFamily.META
_STAMP: Final = b"1 %d"
"""Version of the index's format, and the transaction whose data it matches."""
_DeadKey = tuple[bytes, Ts]
"""An encoded key, and the timestamp from which on it has no value."""


def index_of(engine: Engine) -> RangeIndex:
    """The index of an engine, which all its regions share. The first call of this function opens the index."""
    watcher = engine.watcher(_WRITE)
    return watcher if isinstance(watcher, RangeIndex) else RangeIndex(engine)


class RangeIndex:
    """The empty ranges of one engine. The engine reports every change of a commit record to this object."""

    __slots__ = ("_engine", "_isolated", "_now", "_pending", "_stops", "_stored", "limits", "ranges")

    def __init__(self, engine: Engine, limits: IndexLimits = INDEX_LIMITS) -> None:
        self._engine: Final = engine
        self.limits: Final = limits
        self._pending: list[bytes] = []
        """Keys that were deleted or got a value that expires, and are not yet processed."""
        self._now = NO_TS
        """The present time, as far as the latest commits and scans show it.

        A wrong value makes scans slower, but not wrong.
        """
        self._stops: list[bytes] = []
        """The sorted keys that no scan may skip. `stopping_at` sets them."""
        self._isolated = 0
        self._stored = False
        """Whether the engine has stored records of the index, so that each checkpoint must store `_STAMP` again."""
        self.ranges = self._load()
        engine.watch(_WRITE, self)

    # ---- storage ---------------------------------------------------------------------------------------------------

    def _load(self) -> EmptyRanges:
        """The ranges of the last checkpoint if they match the data. If the ranges do not match the data, the result is
        empty, and the stored index is deleted."""
        engine = self._engine
        records = list(engine.scan(_META, *prefix_bounds(EMPTY_RANGES_KEY)))
        self._stored = bool(records)
        if records and records[0] == (EMPTY_RANGES_KEY, _STAMP % (engine.transaction() - 1)):
            return self._ranges([decode_page(decode_empty_ranges_key(key), raw) for key, raw in records[1:]])
        for key, _raw in records:
            engine.delete(_META, key)
        return self._ranges([])

    def _ranges(self, pages: list[Page]) -> EmptyRanges:
        limits = self.limits
        return EmptyRanges(pages, ranges_max=limits.ranges_max, page_ranges_max=limits.page_ranges_max)

    def before_checkpoint(self) -> None:
        """Store the changed pages, and the number of the transaction to which they belong."""
        self.process_pending()
        engine = self._engine
        ranges = self.ranges
        for number in ranges.dropped:
            engine.delete(_META, empty_ranges_key(number))
        ranges.dropped.clear()
        for page in ranges.pages:
            if page.changed:
                engine.put(_META, empty_ranges_key(page.number), page.encode())
                page.changed = False
        if ranges.pages or self._stored:
            self._stored = True
            engine.put(_META, EMPTY_RANGES_KEY, _STAMP % engine.transaction())

    # ---- skipping ---------------------------------------------------------------------------------------------------

    def skip_up(self, key: bytes, ts: Ts) -> bytes:
        """Like `EmptyRanges.skip_up`, but never skips a key that was passed to `stopping_at`."""
        found = self.ranges.skip_up(key, ts)
        at = bisect_right(self._stops, key)
        return min(found, self._stops[at]) if at < len(self._stops) else found

    def skip_down(self, key: bytes, ts: Ts) -> bytes:
        """Like `EmptyRanges.skip_down`, but never skips a key that was passed to `stopping_at`."""
        found = self.ranges.skip_down(key, ts)
        at = bisect_left(self._stops, key)
        return max(found, after_versions(self._stops[at - 1])) if found and at else found

    @contextmanager
    def stopping_at(self, keys: Iterable[bytes]) -> Iterator[None]:
        """Prevent scans from skipping these encoded keys.

        The index can then be used with a reader that has additional commits of these keys, which the engine lacks.
        """
        self._stops = sorted(keys)
        try:
            yield
        finally:
            self._stops = []

    # ---- updates ---------------------------------------------------------------------------------------------------

    def written(self, stored: bytes, raw: bytes) -> None:
        """Update the index after a commit record was written."""
        if is_permanent_put(raw):
            if self.ranges.pages and (found := self.ranges.covering(key := stored[:-TS_BYTES])) is not None:
                if self._engine.seek_key(_WRITE, key) == stored:
                    self._remove_key(found, key)
                else:
                    # The key has a newer record, which decides whether the key is dead. This happens while a snapshot
                    # is installed, because a snapshot writes the newest record first.
                    self._update_range(found, key)
            return
        is_deleted = is_deletion(raw)
        if not is_deleted and is_lock(raw):
            return  # a LOCK changes no value
        key = stored[:-TS_BYTES]
        # This may lower `_now` on purpose, because a scan may have set it far into the future.
        self._now = decode_ts(stored)
        if not is_deleted and (found := self.ranges.covering(key)) is not None:
            self._add_expiring(found, stored)
        else:
            self._pending.append(key)
            if len(self._pending) >= self.limits.pending_max:
                self.process_pending()

    def written_run(self, keys: Sequence[bytes], values: Sequence[bytes], *, is_adjacent: bool) -> None:
        """See Watcher. Adjacent deletions become ranges without being read again."""
        if not self.ranges.pages and are_permanent_puts(values):
            return
        if is_adjacent and all(map(is_deletion, set(values))) and self._add_deleted(keys):
            return
        for stored, raw in zip(keys, values, strict=True):
            self.written(stored, raw)

    def _add_deleted(self, keys: Sequence[bytes]) -> bool:
        """Add the run of adjacent commit records that delete their keys. Returns False if a range has a part of it."""
        self.ranges.thin_out()
        first = keys[0][:-TS_BYTES]
        preceding, following = self.ranges.around(first)
        if (preceding is not None and first < preceding.end) or (following is not None and following.start <= keys[-1]):
            return False
        self._now = since = decode_ts(keys[0])
        self._add_with_neighbours([(stored[:-TS_BYTES], since) for stored in keys], preceding, following, LATEST)
        return True

    def before_scan(self) -> None:
        """Process the pending keys, unless they are so few that reading them one by one costs less."""
        if 2 * len(self._pending) >= self.limits.pending_max:
            self.process_pending()

    def process_pending(self) -> None:
        """Process the keys that were deleted or got a value that expires since the last call."""
        died = sorted(set(self._pending))
        self._pending = []
        reached = b""
        for key in died:
            if key < reached:
                continue
            preceding, following = self.ranges.around(key)
            if preceding is not None and key < preceding.end:
                if self._is_new(key):
                    self.ranges.replace(
                        preceding, EmptyRange(preceding.start, preceding.end, preceding.since, preceding.keys + 1)
                    )
                continue
            touches = preceding is not None and preceding.end == key
            if not touches and (following is None or following.start != after_versions(key)):
                self._isolated += 1
                if self._isolated % self.limits.explore_every:
                    continue
            self._explore(key)
            reached = self.ranges.skip_up(key, LATEST)

    def removed(self, keys: Sequence[bytes]) -> None:
        """Update the index after adjacent commit records were removed.

        A range without any remaining keys is dropped. Only the first and the last key may still have other versions, so
        only these two keys can have a value.
        """
        at = 0
        last = len(keys) - 1
        while at <= last:
            key = keys[at][:-TS_BYTES]
            found, following = self.ranges.around(key)
            if found is None or key >= found.end:
                end = END if following is None else following.start
            else:
                end = found.end
                if not self._update_range(found, key) and not self._has_records(found.start, found.end):
                    self.ranges.replace(found)
            at = bisect_left(keys, end, at + 1, last)

    def _update_range(self, found: EmptyRange, key: bytes, *, new: bool = False) -> bool:
        """Update the range after a record of a key in it was written or removed.

        `new` says that the key was not counted before. Returns False if the key has no records.
        """
        newest = self._engine.seek(_WRITE, key)
        if newest is None or not newest[0].startswith(key):
            return False
        since = self._dead_since(newest)
        if since is None:
            self._remove_key(found, key)
        elif since > found.since or new:
            self.ranges.replace(found, EmptyRange(found.start, found.end, max(since, found.since), found.keys + new))
        return True

    def _add_expiring(self, found: EmptyRange, stored: bytes) -> None:
        """Update an empty range into which a value that expires was written.

        Usually the range's `since` is raised to the value's expiry. But if scans can already skip the range, it is
        split at the key instead. A range with `range_keys_max` keys is split too, because new values could otherwise
        postpone its `since` for ever.
        """
        key = stored[:-TS_BYTES]
        if found.keys < self.limits.range_keys_max and found.since > self._now:
            self._update_range(found, key, new=self._is_new(key))
        elif self._engine.seek_key(_WRITE, key) == stored:
            self._remove_key(found, key)
            self._pending.append(key)
        else:
            self._update_range(found, key)

    def _is_new(self, key: bytes) -> bool:
        """Whether a key has only one record."""
        try:
            newest = self._engine.seek_key(_WRITE, key)
            older = None if newest is None else self._engine.seek_key(_WRITE, newest + b"\0")
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return False
        return older is None or not older.startswith(key)

    def _remove_key(self, found: EmptyRange, key: bytes) -> None:
        """Remove a key that has a value from its range. The range is split at this key, and a part without keys is
        dropped. The upper part begins at its first key, not directly after `key`. So a writer that adds keys in
        ascending order does not split it again with each key.
        """
        bounds = []
        try:
            if (first := self._engine.seek_key(_WRITE, found.start)) is not None and first < key:
                bounds.append((found.start, key))
            if (upper := self._engine.seek_key(_WRITE, after_versions(key))) is not None and upper < found.end:
                bounds.append((upper[:-TS_BYTES], found.end))
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
        self._keep_parts(found, bounds, found.keys)

    def _keep_parts(self, found: EmptyRange, bounds: list[tuple[bytes, bytes]], keys: int) -> None:
        """Replace a range by up to two parts that have `keys` keys together.

        The two counts must add up exactly. If both were rounded down, a range that is split and merged for each new key
        would never reach `range_keys_max`.
        """
        shares = (keys // 2, keys - keys // 2) if len(bounds) == 2 else (keys,)
        parts = [EmptyRange(*part, found.since, share) for part, share in zip(bounds, shares, strict=False)]
        self.ranges.replace(found, *parts)

    # ---- exploration -----------------------------------------------------------------------------------------------

    def learn(self, key: bytes, ts: Ts) -> int:
        """Let later scans skip the dead keys around `key`, which a scan at `ts` could not skip. Returns the number of
        keys that were read."""
        self._now = max(self._now, ts)
        found = self.ranges.covering(key)
        if found is None:
            return self._explore(key, self._now)
        if found.since <= self._now:
            return 0  # only this scan is too old to skip the range; newer scans can
        return self._cut_out(found, key) + self._explore(key, self._now)

    def close_gap(self, key: bytes) -> None:
        """Extend the range at or below `key` up to the next range, if no record lies between them.

        Otherwise every scan would need an extra seek to cross the gap.
        """
        lower, upper = self.ranges.around(key)
        if lower is None or upper is None or lower.end == upper.start:
            return
        if not self._has_records(lower.end, upper.start):
            self.ranges.replace(lower, EmptyRange(lower.start, upper.start, lower.since, lower.keys))

    def _explore(self, key: bytes, ts: Ts = LATEST) -> int:
        """Read the neighbours of a key, and add the run around it that is dead from `ts` on. Returns the number of keys
        that were read."""
        ranges = self.ranges
        ranges.thin_out()
        preceding, following = ranges.around(key)
        if preceding is not None and key < preceding.end:
            return 0
        try:
            since = self._key_dead_since(key)
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return 1
        if since is None or since > ts:
            return 1
        return self._add_with_neighbours([(key, since)], preceding, following, ts) + 1

    def _add_with_neighbours(
        self, known: list[_DeadKey], preceding: EmptyRange | None, following: EmptyRange | None, ts: Ts
    ) -> int:
        """Add adjacent dead keys between two ranges, and their neighbours that are dead from `ts` on. Returns the
        number of all these keys."""
        try:
            start, below = self._explore_down(known[0][0], BEGIN if preceding is None else preceding.end, ts)
            end, above = self._explore_up(known[-1][0], END if following is None else following.start, ts)
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return 0
        if preceding is not None and preceding.end != start:
            preceding = None
        if following is not None and following.start != end:
            following = None

        dead = [*reversed(below), *known, *above]
        if preceding is not None or following is not None or len(dead) >= max(2, self.limits.run_keys_min):
            self._add_run(start, end, dead, preceding, following)
        return len(dead)

    def _cut_out(self, found: EmptyRange, key: bytes) -> int:
        """Cut the keys around `key` that are already dead out of a range whose `since` is still in the future.

        Returns the number of keys that were read.
        """
        since = self._key_dead_since(key)
        if since is None or since > self._now:
            return 1
        start, below = self._explore_down(key, found.start, self._now)
        end, above = self._explore_up(key, found.end, self._now)
        count = len(below) + 1 + len(above)
        bounds = [part for part in ((found.start, start), (end, found.end)) if self._has_records(*part)]
        self._keep_parts(found, bounds, max(1, found.keys - count))
        return count + 2

    def _has_records(self, start: bytes, end: bytes) -> bool:
        first = self._engine.seek_key(_WRITE, start)
        return first is not None and first < end

    def _explore_up(self, key: bytes, limit: bytes, ts: Ts) -> tuple[bytes, list[_DeadKey]]:
        """The keys above `key` that are dead from `ts` on, and the end of this run. The run ends at another key, or at
        `limit`, which is a bound of a range."""
        dead: list[_DeadKey] = []
        while len(dead) < self.limits.explore_keys_max:
            above = after_versions(key)
            found = None if above == limit else self._engine.seek(_WRITE, above)
            if found is None or found[0] >= limit:
                return limit, dead
            key = found[0][:-TS_BYTES]
            since = self._dead_since(found)
            if since is None or since > ts:
                return key, dead
            dead.append((key, since))
        return after_versions(key), dead

    def _explore_down(self, key: bytes, limit: bytes, ts: Ts) -> tuple[bytes, list[_DeadKey]]:
        """Like `_explore_up`, but for the keys below `key` in descending order, and the start of their run."""
        dead: list[_DeadKey] = []
        while len(dead) < self.limits.explore_keys_max and key != limit:
            below = self._engine.seek_back(_WRITE, key)
            if below is None or below[0] < limit:
                return limit, dead
            lower = below[0][:-TS_BYTES]
            newest = self._engine.seek(_WRITE, lower)
            assert newest is not None
            since = self._dead_since(newest)
            if since is None or since > ts:
                return after_versions(lower), dead
            key = lower
            dead.append((key, since))
        return key, dead

    def _key_dead_since(self, key: bytes) -> Ts | None:
        """The timestamp from which on a key has no value.

        None if the key has no records or a value that does not expire.
        """
        newest = self._engine.seek(_WRITE, key)
        if newest is None or not newest[0].startswith(key):
            return None
        return self._dead_since(newest)

    def _dead_since(self, newest: tuple[bytes, bytes]) -> Ts | None:
        """The timestamp from which on a key has no value, according to its newest record. None if the value does not
        expire."""
        stored, raw = newest
        is_deleted = is_deletion(raw)
        if not is_deleted and is_permanent_put(raw):
            return None
        commit_ts = decode_ts(stored)
        if commit_ts > self._now:
            self._now = commit_ts
        if is_deleted:
            return commit_ts
        version = newest_version(self._engine, stored[:-TS_BYTES], (commit_ts, decode_commit(raw)))
        if version is None:
            return NO_TS
        expires = version[1].expire_ms
        if version[1].kind is WriteKind.PUT and not expires:
            return None
        return max(version[0], ts_of(expires))

    def _add_run(
        self, start: bytes, end: bytes, dead: list[_DeadKey], preceding: EmptyRange | None, following: EmptyRange | None
    ) -> None:
        """Add the run start <= key < end of dead keys, which may touch the ranges before and after it."""
        most = self.limits.range_keys_max
        for at in range(0, len(dead), most):
            part = dead[at : at + most]
            is_last = at + most >= len(dead)
            part_end = end if is_last else dead[at + most][0]
            since = max([since for _key, since in part])
            preceding = self._add_or_extend(
                start, part_end, since, len(part), preceding, following if is_last else None
            )
            start = part_end

    def _add_or_extend(
        self, start: bytes, end: bytes, since: Ts, keys: int, preceding: EmptyRange | None, following: EmptyRange | None
    ) -> EmptyRange:
        """Add a part of a run, or merge it with its neighbours. Returns the range that contains the part."""
        ranges = self.ranges
        if following is not None and self._may_merge(following, since, keys):
            end = following.end
            since = max(since, following.since)
            keys += following.keys
            ranges.replace(following)
        if preceding is not None and self._may_merge(preceding, since, keys):
            added = EmptyRange(preceding.start, end, max(since, preceding.since), keys + preceding.keys)
            ranges.replace(preceding, added)
            return added
        added = EmptyRange(start, end, since, keys)
        ranges.add(added)
        return added

    def _may_merge(self, neighbour: EmptyRange, since: Ts, keys: int) -> bool:
        """Whether `keys` dead keys may be added to the range `neighbour`.

        The result must fit `range_keys_max`, and the two `since` timestamps must be both past or both in the future.
        """
        fits = neighbour.keys + keys <= self.limits.range_keys_max
        return fits and (neighbour.since <= self._now) == (since <= self._now)
