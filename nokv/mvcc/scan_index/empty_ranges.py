"""An ordered set of key ranges without values. Scans use the set of empty ranges to skip deleted and expired keys,
which stay in the engine until garbage collection, in nearly constant time.

- Ranges are disjoint. Each range has a timestamp `since`, and no read at or above that timestamp finds a value in the
  range.
- Adjacent ranges are skipped together. Ranges are grouped into pages, and each page stores the latest `since` of its
  ranges, so a scan skips a million deleted keys with about a hundred comparisons.
- There are at most RANGES_MAX ranges. Removing ranges makes scans slower, but never wrong.

range_index.py finds the empty ranges and updates them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import Ts
from nokv.storage.engine import decode_stored

RANGES_MAX: Final = 16_384
"""Maximum number of ranges in an index. This many ranges take about 4 MB and cover a million deleted keys. Above this
number, old adjacent ranges are merged."""
PAGE_RANGES_MAX: Final = 256
"""Maximum number of ranges in a page. A full page is split."""


class EmptyRange(Struct, frozen=True, array_like=True, gc=False):
    """The range start <= encoded key < end.

    No read at or above `since` finds a value in the range. `keys` is the approximate number of its dead keys. The class
    is also the stored form of a range.
    """

    start: bytes
    end: bytes
    since: Ts
    keys: int


_encode: Final = msgspec.msgpack.Encoder().encode


class Page:
    """A group of neighbouring ranges. `changed` says that the page was not stored since its last change."""

    __slots__ = ("_gaps", "_since", "_since_falls", "changed", "number", "ranges", "starts")

    def __init__(self, number: int, ranges: list[EmptyRange], *, changed: bool = False) -> None:
        self.number: Final = number
        self.ranges = ranges
        self.starts = [one.start for one in ranges]
        self.changed = changed
        self._since = max(one.since for one in ranges)
        self._since_falls = False
        """Whether the latest `since` must be computed again, because ranges were removed."""
        self._gaps = self._gaps_between(0, len(ranges) - 1)

    def is_empty_at(self, ts: Ts) -> bool:
        """Whether all ranges of the page are empty at `ts` and adjacent to each other."""
        if self._gaps:
            return False
        if self._since > ts and self._since_falls:
            self._since = max(one.since for one in self.ranges)
            self._since_falls = False
        return self._since <= ts

    def replace(self, at: int, old: int, new: Sequence[EmptyRange]) -> None:
        """Replace `old` ranges from position `at` on by `new`."""
        ranges = self.ranges
        if old == len(new) == 1 and ranges[at].end == new[0].end and ranges[at].start == new[0].start:
            ranges[at] = new[0]
        else:
            self._gaps -= self._gaps_between(at - 1, at + old)
            ranges[at : at + old] = new
            self.starts[at : at + old] = [one.start for one in new]
            self._gaps += self._gaps_between(at - 1, at + len(new))
        self._since_falls |= old > 0
        for one in new:
            if one.since > self._since:
                self._since = one.since
        self.changed = True

    def _gaps_between(self, first: int, last: int) -> int:
        """The number of gaps between consecutive ranges from `first` to `last`."""
        ranges = self.ranges
        starts = self.starts
        gaps = 0
        for at in range(max(first, 0), min(last, len(starts) - 1)):
            if ranges[at].end != starts[at + 1]:
                gaps += 1
        return gaps

    def encode(self) -> bytes:
        """The stored form of the page."""
        return _encode(self.ranges)


def decode_page(number: int, raw: bytes) -> Page:
    """A page from its stored form.

    Raises:
        CorruptionError: the bytes are not a stored page.
    """
    return Page(number, decode_stored(raw, list[EmptyRange], f"page {number} of the index of empty ranges"))


class EmptyRanges:
    """An ordered set of empty ranges. All keys are encoded (nokv.storage.keys)."""

    __slots__ = ("_count", "_firsts", "_next_number", "_page_ranges_max", "_ranges_max", "dropped", "pages")

    def __init__(
        self, pages: Iterable[Page] = (), *, ranges_max: int = RANGES_MAX, page_ranges_max: int = PAGE_RANGES_MAX
    ) -> None:
        """`pages` are the stored pages, in any order."""
        self._ranges_max: Final = ranges_max
        self._page_ranges_max: Final = page_ranges_max
        self.pages = sorted(pages, key=lambda page: page.starts[0])
        self.dropped: list[int] = []
        """Numbers of removed pages, whose stored records must be deleted."""
        self._firsts = [page.starts[0] for page in self.pages]  # the start of each page's first range
        self._count = sum(len(page.ranges) for page in self.pages)
        self._next_number = max((page.number for page in self.pages), default=0) + 1

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[EmptyRange]:
        for page in self.pages:
            yield from page.ranges

    # ---- reads -----------------------------------------------------------------------------------------------------

    def around(self, key: bytes) -> tuple[EmptyRange | None, EmptyRange | None]:
        """The last range that starts at or before `key`, and the range that follows it."""
        at = bisect_right(self._firsts, key) - 1
        if at < 0:
            return None, self.pages[0].ranges[0] if self.pages else None
        ranges = self.pages[at].ranges
        within = bisect_right(self.pages[at].starts, key)
        if within < len(ranges):
            return ranges[within - 1], ranges[within]
        return ranges[-1], self.pages[at + 1].ranges[0] if at + 1 < len(self.pages) else None

    def covering(self, key: bytes) -> EmptyRange | None:
        """The range that contains `key`."""
        at = bisect_right(self._firsts, key) - 1
        if at < 0:
            return None
        page = self.pages[at]
        found = page.ranges[bisect_right(page.starts, key) - 1]
        return found if key < found.end else None

    def skip_up(self, key: bytes, ts: Ts) -> bytes:
        """The end of the contiguous empty range that contains `key`, for a read at `ts`; b"" if no such range contains
        `key`.
        """
        at = bisect_right(self._firsts, key) - 1
        if at < 0:
            return b""
        within = bisect_right(self.pages[at].starts, key) - 1
        reached = b""
        if key >= self.pages[at].ranges[within].end:
            return reached
        while at < len(self.pages):
            page = self.pages[at]
            if reached and page.starts[0] != reached:
                break
            if within == 0 and page.is_empty_at(ts):
                reached = page.ranges[-1].end
            else:
                for one in page.ranges[within:]:
                    if one.since > ts or (reached and one.start != reached):
                        return reached
                    reached = one.end
            at = at + 1
            within = 0
        return reached

    def skip_down(self, key: bytes, ts: Ts) -> bytes:
        """The start of the contiguous empty range that ends at or contains `key` (exclusive), for a read at `ts`; b""
        if the keys just below `key` are in none."""
        at = bisect_left(self._firsts, key) - 1
        if at < 0:
            return b""
        within = bisect_left(self.pages[at].starts, key)
        reached = b""
        if key > self.pages[at].ranges[within - 1].end:
            return reached
        while at >= 0:
            page = self.pages[at]
            within = within or len(page.ranges)
            if reached and page.ranges[-1].end != reached:
                break
            if within == len(page.ranges) and page.is_empty_at(ts):
                reached = page.starts[0]
            else:
                for one in reversed(page.ranges[:within]):
                    if one.since > ts or (reached and one.end != reached):
                        return reached
                    reached = one.start
            at = at - 1
            within = 0
        return reached

    # ---- changes ---------------------------------------------------------------------------------------------------

    def add(self, added: EmptyRange) -> None:
        """Add a range that overlaps no other one."""
        if not self.pages:
            self.pages = [self._page([added])]
            self._firsts = [added.start]
            self._count = 1
            return
        at = max(bisect_right(self._firsts, added.start) - 1, 0)
        self._replace(at, bisect_right(self.pages[at].starts, added.start), 0, (added,))

    def replace(self, old: EmptyRange, *new: EmptyRange) -> None:
        """Replace an existing range by any number of new ones, which lie within it or extend it up to
        its neighbours."""
        at = bisect_right(self._firsts, old.start) - 1
        within = bisect_right(self.pages[at].starts, old.start) - 1
        assert self.pages[at].ranges[within] is old
        self._replace(at, within, 1, new)

    def _replace(self, at: int, within: int, old: int, new: Sequence[EmptyRange]) -> None:
        page = self.pages[at]
        page.replace(within, old, new)
        self._count += len(new) - old
        if not page.ranges:
            self.dropped.append(page.number)
            del self.pages[at], self._firsts[at]
            return
        self._firsts[at] = page.starts[0]
        if len(page.ranges) > self._page_ranges_max:
            half = len(page.ranges) // 2
            upper = self._page(page.ranges[half:])
            page.replace(half, len(page.ranges) - half, ())
            self.pages.insert(at + 1, upper)
            self._firsts.insert(at + 1, upper.starts[0])

    def _page(self, ranges: list[EmptyRange]) -> Page:
        self._next_number += 1
        return Page(self._next_number, ranges, changed=True)

    def thin_out(self) -> None:
        """If the set is full, halve it. Adjacent ranges are merged in pairs. A merged range gets the later `since`, so
        older reads can no longer skip it. Such reads are rare for the older half of the ranges, so any number of
        adjacent ranges are merged there. If few ranges are adjacent, the ranges with the fewest keys are removed.
        """
        if self._count < self._ranges_max:
            return
        kept = list(self)
        room = self._ranges_max // 2
        old = sorted(one.since for one in kept)[len(kept) // 2]
        while len(kept) > room:
            merged = _merged(kept, old)
            if len(merged) > len(kept) * 7 // 8:
                merged = sorted(sorted(merged, key=lambda one: -one.keys)[:room], key=lambda one: one.start)
            kept = merged
        size = self._page_ranges_max
        self.dropped += [page.number for page in self.pages]
        self.pages = [self._page(kept[at : at + size]) for at in range(0, len(kept), size)]
        self._firsts = [page.starts[0] for page in self.pages]
        self._count = len(kept)


def _merged(ranges: Iterable[EmptyRange], old: Ts) -> list[EmptyRange]:
    """Merge adjacent ranges: pairs of any ranges, and longer runs of ranges whose `since` is at most `old`."""
    merged: list[EmptyRange] = []
    is_single = False
    for one in ranges:
        last = merged[-1] if merged else None
        if last is not None and last.end == one.start and (is_single or last.since <= old >= one.since):
            merged[-1] = EmptyRange(last.start, one.end, max(last.since, one.since), last.keys + one.keys)
            is_single = False
        else:
            merged.append(one)
            is_single = True
    return merged
