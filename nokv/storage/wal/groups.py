"""The positions of each Raft group's live records in the log, and the segments that these records need. The log has the
records of all groups in the order of time; a group needs them by index, and the reclaimer needs to know which are
live. Replaying the log must rebuild the same index that the running process had.

- A group's live entries are contiguous, from base + 1 to the last entry. The *base* is the last compacted index.
- Each live record *pins* its segment, which prevents the segment's removal. A segment counts the pins of each group,
  and the bytes of its live records. The records with the group's latest hard state, conf state and base also count as
  live, so they have pins too.

Replay: reclamation removes segments only from the old end, so the log is a suffix of all records. A record is made
obsolete only by a newer one. So if the suffix has the obsolete record, it also has the one that made it obsolete. A
live record that was moved may appear with or without its original. So a group's entries may have gaps during replay,
but not after replay has finished.
"""

from array import array
from collections.abc import Callable, Iterator
from typing import Final

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import ConfState, HardState
from nokv.storage.engine import CorruptionError
from nokv.storage.wal.entry_cache import CachedEntries
from nokv.storage.wal.place import Place
from nokv.storage.wal.records import decode_hard_state
from nokv.storage.wal.segments import REMEDY

NO_HARD_STATE: Final = HardState()
NO_CONF_STATE: Final = ConfState()


class SegmentUse:
    """The size of a segment, and its live records."""

    __slots__ = ("live_bytes", "pins", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.live_bytes = 0
        self.pins: dict[RegionId, int] = {}


class SegmentTable:
    """All segments of a log, by number."""

    __slots__ = ("uses",)

    def __init__(self) -> None:
        self.uses: dict[int, SegmentUse] = {}

    def add(self, segment: int) -> SegmentUse:
        """A new, empty segment."""
        assert segment not in self.uses
        use = self.uses[segment] = SegmentUse()
        return use

    def pin(self, region_id: RegionId, segment: int, length: int) -> None:
        """Count one live record."""
        use = self.uses[segment]
        use.live_bytes += length
        use.pins[region_id] = use.pins.get(region_id, 0) + 1

    def unpin(self, region_id: RegionId, segment: int, length: int) -> None:
        """Stop counting a record that became obsolete."""
        use = self.uses[segment]
        use.live_bytes -= length
        left = use.pins[region_id] - 1
        assert left >= 0
        assert use.live_bytes >= 0
        if left:
            use.pins[region_id] = left
        else:
            del use.pins[region_id]


class GroupIndex:
    """A group's small state (hard state, conf state and base), and the positions of its live entries in four flat
    arrays."""

    __slots__ = (
        "_table",
        "base_index",
        "base_place",
        "base_term",
        "cached",
        "conf_state",
        "conf_state_place",
        "hard_state",
        "hard_state_place",
        "lengths",
        "offsets",
        "region_id",
        "segments",
        "terms",
    )

    def __init__(self, region_id: RegionId, table: SegmentTable) -> None:
        # Fields that never change.
        self.region_id = region_id
        self._table = table
        # Small state, and the position of its latest record (None: never written).
        self.hard_state = NO_HARD_STATE
        self.hard_state_place: Place | None = None
        self.conf_state = NO_CONF_STATE
        self.conf_state_place: Place | None = None
        self.base_index = LogIndex(0)
        self.base_term = Term(0)
        self.base_place: Place | None = None
        # Entry base_index + 1 + i is at position i of each array.
        self.terms = array("Q")
        self.segments = array("I")
        self.offsets = array("I")
        self.lengths = array("I")
        # This group's part of the entry cache.
        self.cached: CachedEntries = {}

    @property
    def last_index(self) -> LogIndex:
        """Index of the last entry, or of the base if there is none."""
        return LogIndex(self.base_index + len(self.terms))

    def place(self, index: LogIndex) -> Place:
        """The position of a live entry."""
        at = index - self.base_index - 1
        assert 0 <= at < len(self.terms)
        return Place(self.segments[at], self.offsets[at], self.lengths[at])

    # ---- changes ----

    def set_hard_state(self, state: HardState, place: Place) -> None:
        """Replace the hard state."""
        self.hard_state = state
        self.hard_state_place = self._replace(self.hard_state_place, place)

    def set_conf_state(self, state: ConfState, place: Place) -> None:
        """Replace the membership."""
        self.conf_state = state
        self.conf_state_place = self._replace(self.conf_state_place, place)

    def add(self, term: Term, place: Place) -> None:
        """Add the entry after the last one."""
        self.terms.append(term)
        self.segments.append(place.segment)
        self.offsets.append(place.offset)
        self.lengths.append(place.length)
        self._table.pin(self.region_id, place.segment, place.length)

    def move(self, index: LogIndex, place: Place) -> None:
        """Record that a live entry was copied. From now on the copy is live, and the original is obsolete."""
        old = self.place(index)
        at = index - self.base_index - 1
        self.segments[at] = place.segment
        self.offsets[at] = place.offset
        self.lengths[at] = place.length
        self._table.pin(self.region_id, place.segment, place.length)
        self._table.unpin(self.region_id, old.segment, old.length)

    def drop_from(self, index: LogIndex) -> None:
        """Forget the entries from `index` on."""
        assert self.base_index < index <= self.last_index + 1
        self._drop(index - self.base_index - 1, len(self.terms))

    def drop_to(self, index: LogIndex, term: Term, place: Place) -> None:
        """Forget the entries up to `index`, which becomes the base. It may be above the last entry."""
        assert index >= self.base_index
        self._drop(0, min(index - self.base_index, len(self.terms)))
        self.base_index = index
        self.base_term = term
        self.base_place = self._replace(self.base_place, place)

    def restart(self, index: LogIndex, term: Term, state: ConfState, place: Place) -> None:
        """Forget all entries and continue after `index`, with a membership that is in the same record."""
        assert index >= self.base_index
        self._drop(0, len(self.terms))
        self.drop_to(index, term, place)
        self.set_conf_state(state, place)

    def drop_all(self) -> None:
        """Forget the group. The object must not be used afterwards."""
        self._drop(0, len(self.terms))
        for place in (self.hard_state_place, self.conf_state_place, self.base_place):
            self._replace(place, None)

    def _drop(self, start: int, end: int) -> None:
        unpin = self._table.unpin
        region_id = self.region_id
        for segment, length in zip(self.segments[start:end], self.lengths[start:end], strict=True):
            unpin(region_id, segment, length)
        del self.terms[start:end], self.segments[start:end], self.offsets[start:end], self.lengths[start:end]

    def _replace(self, old: Place | None, new: Place | None) -> Place | None:
        if old is not None and new is not None and old.segment == new.segment and old.length == new.length:
            return new
        if new is not None:
            self._table.pin(self.region_id, new.segment, new.length)
        if old is not None:
            self._table.unpin(self.region_id, old.segment, old.length)
        return new

    # ---- reclamation ----

    def entries_in(self, segment: int) -> Iterator[LogIndex]:
        """Live entries in a segment, in order. The caller may move the current one."""
        first = self.base_index + 1
        for at, where in enumerate(self.segments):
            if where == segment:
                yield LogIndex(first + at)


class GroupReplay:
    """A group during replay. Its entries may have gaps, see the module's docstring."""

    __slots__ = ("_entries", "_high", "base", "conf_state", "hard_state", "region_id")

    def __init__(self, region_id: RegionId) -> None:
        self.region_id = region_id
        self.hard_state: tuple[bytes, Place] | None = None
        """The payload and position of the latest HARD_STATE record. Replay decodes only the last such record."""
        self.conf_state: tuple[ConfState, Place] | None = None
        self.base: tuple[LogIndex, Term, Place] | None = None
        self._entries: dict[LogIndex, tuple[Term, Place]] = {}
        self._high = LogIndex(0)

    def entry(self, index: LogIndex, term: Term, place: Place) -> None:
        """Replay an ENTRY record, which replaces all entries from its index on."""
        if index <= self._high:
            self._keep(lambda other: other < index)
        self._entries[index] = (term, place)
        self._high = index

    def moved(self, index: LogIndex, term: Term, place: Place) -> None:
        """Replay a MOVED record, which gives an entry a new position."""
        self._entries[index] = (term, place)
        self._high = max(self._high, index)

    def compacted(self, index: LogIndex, term: Term, place: Place) -> None:
        """Replay a COMPACTED record, which drops the entries up to `index`."""
        self.base = (index, term, place)
        self._keep(lambda other: other > index)

    def snapshot(self, index: LogIndex, term: Term, state: ConfState, place: Place) -> None:
        """Replay a SNAPSHOT record, which drops all entries."""
        self.base = (index, term, place)
        self.conf_state = (state, place)
        self._entries.clear()
        self._high = index

    def _keep(self, wanted: Callable[[LogIndex], bool]) -> None:
        self._entries = {index: found for index, found in self._entries.items() if wanted(index)}

    def finish(self, table: SegmentTable) -> GroupIndex:
        """The complete group. Raises CorruptionError if entries are missing."""
        group = GroupIndex(self.region_id, table)
        if self.base is not None:
            group.drop_to(*self.base)
        if self.hard_state is not None:
            payload, place = self.hard_state
            group.set_hard_state(decode_hard_state(payload), place)
        if self.conf_state is not None:
            group.set_conf_state(*self.conf_state)
        for index in sorted(self._entries):
            expected = group.last_index + 1
            if index != expected:
                lost = f"log of group {self.region_id}: found entry {index} instead of entry {expected}"
                raise CorruptionError(f"{lost}; {REMEDY}")
            group.add(*self._entries[index])
        return group
