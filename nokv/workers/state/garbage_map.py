"""Records which keys of an engine have garbage, and from which safe point on it is due (nokv.mvcc.garbage). With this
map, garbage collection visits only those keys.

The keys are divided into *sections*. A section lists the keys that become due first, each with its timestamp. For all
its other keys, the section has a single timestamp, `rest`. When the list is full, the section is first narrowed to one
size bucket, and only then are further keys left to `rest`. When `rest` is due, a *survey* reads the section and builds
a new list.

So scattered garbage is found without a scan, and a scan is made only where there is enough garbage to fill a list. At
worst, the map needs a few bytes of memory per stored key.

- No key is due before the timestamp that the map has for it. The timestamp may be too low.
- The engine reports each new record, so splits, merges, snapshots and moves need no code for the map.
- The map is in no log, snapshot or hash, and two replicas have different maps.
- Each checkpoint stores the changed sections. The stamp that shows whether the stored size buckets match the data also
  covers the sections. If a program version without the map has changed the data, all keys count as due until they are
  surveyed.

Format in META (keys.py): for each section, the MessagePack array [rest, {encoded key: due timestamp}].
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from nokv.mvcc.garbage import NEVER, dead_run, due_after_write, due_of, survey
from nokv.mvcc.records import are_permanent_puts, is_permanent_put
from nokv.proto.ids import Ts
from nokv.storage.engine import (
    COUNTED_FAMILIES,
    ColumnFamily,
    CorruptionError,
    Engine,
    decode_stored,
    raise_unless_guarded,
)
from nokv.storage.keys import (
    ABOVE_ALL_KEYS,
    GARBAGE_PREFIX,
    TS_BYTES,
    decode_ts,
    has_timestamp,
    next_key,
    prefix_bounds,
)
from nokv.storage.sizes.buckets import buckets_of, was_tracked


class MapLimits(NamedTuple):
    """Granularity of the map."""

    listed_max: int = 32
    """Maximum number of keys that a section lists, at about 130 bytes each.

    A survey lists more keys if they are already due.
    """
    survey_keys: int = 1024
    """Keys that one survey reads, in 1 to 3 ms."""


MAP_LIMITS: Final = MapLimits()
UNKNOWN: Final = Ts(1)
"""The due timestamp (`rest`) of keys whose writes the map has not seen.

Such keys count as due until they are surveyed.
"""
EMPTY_CHECKS: Final = 8
"""Number of sections that each checkpoint checks, to clear those without any records.

No survey would clear the sections of a replica that has left this worker.
"""

_META: Final = ColumnFamily.META
_encode: Final = msgspec.msgpack.Encoder().encode


class _Section:
    __slots__ = ("due", "listed", "rest", "start")

    def __init__(self, start: bytes, rest: Ts, listed: dict[bytes, Ts]) -> None:
        self.start: Final = start
        self.rest = rest
        self.listed: Final = listed
        self.due = UNKNOWN
        """A lower bound for all due timestamps of the section."""


class Due(NamedTuple):
    """The work in one section.

    `keys` are the keys to collect. If there are none, the section needs a survey from `start` on.
    """

    start: bytes
    keys: list[bytes]


def garbage_map_of(engine: Engine) -> GarbageMap:
    """The map of an engine. The first call opens it, and should come before the first write."""
    tracker = engine.tracker()
    return tracker if isinstance(tracker, GarbageMap) else GarbageMap(engine)


class GarbageMap:
    """The garbage map of one engine.

    As the engine's Tracker, the map is told about each new record. Keys are encoded. A range contains low <= key <
    high, and an empty `high` means that it has no upper bound.
    """

    def __init__(self, engine: Engine, limits: MapLimits = MAP_LIMITS) -> None:
        self._engine: Final = engine
        self._limits: Final = limits
        self._buckets: Final = buckets_of(engine)
        self._changed: Final[set[bytes]] = set()
        """Starts of the sections that were changed, added or removed since they were stored."""
        self._sections: Final = self._load()
        self._starts: Final = [section.start for section in self._sections]
        self._checked = 0
        self.produced = 0
        """Number of written records that leave garbage, since the map was opened."""
        engine.track(self)

    def first_due(self, low: bytes, high: bytes, safe_point: Ts) -> Due | None:
        """The first work in a range, or None if the range has nothing to collect at this safe point."""
        for at in range(self._index(low), self._index_above(high)):
            section = self._sections[at]
            if section.due > safe_point:
                continue
            if section.rest <= safe_point:
                return Due(max(low, section.start), [])
            listed = section.listed
            keys = sorted([key for key in _within(listed, low, high) if listed[key] <= safe_point])
            if keys:
                return Due(keys[0], keys)
            section.due = min([section.rest, *listed.values()])
        return None

    # ---- changes -----------------------------------------------------------------------------------------------------

    def added(self, cf: ColumnFamily, key: bytes, value: bytes, is_first: bool) -> None:
        """See Tracker."""
        due = due_after_write(cf, key, value, is_first)
        if due < NEVER:
            self.produced += 1
            self._mark(key[:-TS_BYTES], due)

    def added_run(
        self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool]
    ) -> None:
        """See Tracker."""
        if all(are_first) and all(values) and are_permanent_puts(values):  # a load of new keys
            return
        # Once a section's `rest` is as low as the due timestamp of a commit, its further keys change nothing.
        suffix = covered_end = b""
        for key, value, is_first in zip(keys, values, are_first, strict=True):
            if is_first and value and is_permanent_put(value):
                continue
            if not is_first and key < covered_end and key.endswith(suffix):
                self.produced += 1
                continue
            self.added(cf, key, value, is_first)
            if cf is ColumnFamily.WRITE and not is_first and len(key) > TS_BYTES:
                at = self._index(key[:-TS_BYTES])
                if self._sections[at].rest <= decode_ts(key):
                    suffix = key[-TS_BYTES:]
                    covered_end = self._starts[at + 1] if at + 1 < len(self._starts) else ABOVE_ALL_KEYS

    def refresh(self, low: bytes, high: bytes) -> None:
        """Read the due timestamps of the listed keys in a range again, for example after they were collected."""
        keys: list[bytes] = []
        for section in self._sections[self._index(low) : self._index_above(high)]:
            for key in _within(section.listed, low, high):
                del section.listed[key]
                self._changed.add(section.start)
                keys.append(key)
        for key in sorted(keys):
            self._mark(key, self._due_of(key))

    def _due_of(self, key: bytes) -> Ts:
        try:
            return due_of(self._engine, key)
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return UNKNOWN

    def survey(self, low: bytes, high: bytes, safe_point: Ts) -> None:
        """Read the first keys of a range, and make a section of them that lists all keys that are due."""
        oldest, end = self._recent_deletions(low, high)
        found: dict[bytes, Ts] = {}
        if oldest <= safe_point:
            oldest = NEVER
            (found, end) = survey(self._engine, low, high, self._limits.survey_keys)
        order = sorted(found, key=lambda key: found[key])
        count = max(self._limits.listed_max, sum([due <= safe_point for due in found.values()]))
        rest = found[order[count]] if count < len(order) else oldest
        self._cut(low)
        self._cut(end)
        section = _Section(low, rest, {key: found[key] for key in order[:count]})
        self._replace(self._index(low), self._index_above(end), section)
        # Store the section now, so that the result survives a restart. An idle worker would make no checkpoint without
        # this write.
        self._store(low)

    def _recent_deletions(self, low: bytes, high: bytes) -> tuple[Ts, bytes]:
        """Find out when the deleted keys at the beginning of a range can be due, without a survey.

        Returns the oldest timestamp of the first records, and the key at which these records end. None of their keys is
        due before that timestamp. The timestamp is UNKNOWN if the range does not begin with deleted keys. This check is
        much cheaper than reading the records.
        """
        engine = self._engine
        count = self._limits.listed_max
        if len(dead_run(engine, low, high, NEVER, count, 4 * count)[0]) < count:
            return UNKNOWN, high
        records_max = 8 * count + self._limits.survey_keys
        commits = engine.first_keys(ColumnFamily.WRITE, low, high, records_max + 1)
        end = commits.pop()[:-TS_BYTES] if len(commits) > records_max else high
        txn_records = engine.first_keys(ColumnFamily.DEFAULT, low, end, records_max + 1)
        if len(txn_records) > records_max:
            return UNKNOWN, high
        return decode_ts(b"\0" + max([stored[-TS_BYTES:] for stored in commits + txn_records])), end

    def _mark(self, key: bytes, due: Ts) -> None:
        """Record that a key may be due from this timestamp on."""
        section = self._sections[bisect_right(self._starts, key) - 1]
        if due >= section.rest or due >= section.listed.get(key, NEVER):
            return
        if len(section.listed) >= self._limits.listed_max:
            section = self._narrowed(key)
        listed = section.listed
        listed[key], section.due = due, min(section.due, due)
        if len(listed) > self._limits.listed_max:
            section.rest = min(section.rest, listed.pop(max(listed, key=lambda one: listed[one])))
        self._changed.add(section.start)

    # ---- sections ----------------------------------------------------------------------------------------------------

    def _index(self, key: bytes) -> int:
        return bisect_right(self._starts, key) - 1

    def _index_above(self, high: bytes) -> int:
        return bisect_left(self._starts, high) if high else len(self._starts)

    def _narrowed(self, key: bytes) -> _Section:
        """The section of a key, cut at the ends of the key's size bucket."""
        at = self._buckets.index(key)
        for bound in (self._buckets.items[at].start, self._buckets.end(at)):
            self._cut(next_key(bound[:-TS_BYTES]) if has_timestamp(bound) else bound)
        return self._sections[self._index(key)]

    def _cut(self, start: bytes) -> None:
        """Let a section begin at `start`."""
        at = self._index(start)
        lower = self._sections[at]
        if lower.start != start:
            moved = {key: lower.listed.pop(key) for key in _within(lower.listed, start, b"")}
            self._replace(at, at + 1, lower, _Section(start, lower.rest, moved))

    def _join(self, at: int) -> None:
        """Join a section with the next one, if no precision is lost and the list stays short."""
        if not 0 <= at < len(self._sections) - 1:
            return
        left = self._sections[at]
        right = self._sections[at + 1]
        if left.rest == right.rest and len(left.listed) + len(right.listed) <= self._limits.listed_max // 2:
            self._replace(at, at + 2, _Section(left.start, left.rest, left.listed | right.listed))

    def _replace(self, first: int, last: int, *sections: _Section) -> None:
        starts = [section.start for section in sections]
        self._changed.update(self._starts[first:last], starts)
        self._sections[first:last] = sections
        self._starts[first:last] = starts

    def _has_records(self, low: bytes, high: bytes) -> bool:
        try:
            found = [self._engine.seek_key(family, low) for family in COUNTED_FAMILIES]
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return True
        return any(key is not None and (not high or key < high) for key in found)

    # ---- storage -----------------------------------------------------------------------------------------------------

    def before_checkpoint(self) -> None:
        """Drop sections that are no longer needed, and store the changed ones."""
        starts = self._starts
        for _ in range(min(EMPTY_CHECKS, len(starts))):
            at = self._checked = (self._checked + 1) % len(starts)
            section = self._sections[at]
            end = starts[at + 1] if at + 1 < len(starts) else b""
            if (section.listed or section.rest < NEVER) and not self._has_records(section.start, end):
                self._replace(at, at + 1, _Section(section.start, NEVER, {}))
        for start in sorted(self._changed):
            self._join(self._index(start))
            self._join(self._index(start) - 1)
        for start in sorted(self._changed):
            self._store(start)
        self._changed.clear()

    def _store(self, start: bytes) -> None:
        section = self._sections[self._index(start)]
        if section.start == start:
            self._engine.put(_META, GARBAGE_PREFIX + start, _encode((section.rest, section.listed)))
        else:
            self._engine.delete(_META, GARBAGE_PREFIX + start)

    def _load(self) -> list[_Section]:
        """Load the stored sections.

        If they do not match the data, begin with a single section, which replaces them at the next checkpoint.
        """
        records = self._engine.scan(_META, *prefix_bounds(GARBAGE_PREFIX))
        stored = {key.removeprefix(GARBAGE_PREFIX): raw for key, raw in records}
        if b"" not in stored or not was_tracked(self._engine):
            self._changed.update(stored, [b""])
            return [_Section(b"", UNKNOWN if self._has_records(b"", b"") else NEVER, {})]
        return [
            _Section(start, *decode_stored(raw, tuple[Ts, dict[bytes, Ts]], "stored map of garbage"))
            for start, raw in stored.items()
        ]


def _within(listed: dict[bytes, Ts], low: bytes, high: bytes) -> list[bytes]:
    return [key for key in listed if low <= key and (not high or key < high)]
