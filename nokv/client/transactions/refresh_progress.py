"""The reads that a two-phase commit still has to refresh. A range may cover many regions, and a region may answer for a
part of it only, so a refresh can take several rounds of requests.

The remaining spans are disjoint. So each is identified by its first key, which also finds its region.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from nokv.proto.kv import SPANS_MAX, RefreshReply, Span
from nokv.proto.region import Region


class RefreshProgress:
    """The spans that are not confirmed yet."""

    __slots__ = ("_ends",)

    def __init__(self, spans: Sequence[Span]) -> None:
        self._ends: Final = dict(spans)

    def __len__(self) -> int:
        return len(self._ends)

    def starts(self) -> Sequence[bytes]:
        """The first key of each span."""
        return tuple(self._ends)

    def spans_in(self, region: Region, starts: Sequence[bytes]) -> Iterator[tuple[Span, ...]]:
        """The parts of these spans that lie in the region, divided among requests."""
        for at in range(0, len(starts), SPANS_MAX):
            yield tuple([(start, _clipped(self._ends[start], region)) for start in starts[at : at + SPANS_MAX]])

    def confirm(self, asked: Sequence[Span], reply: RefreshReply) -> None:
        """Remove what a reply has confirmed of the spans of its request."""
        for start, end in asked[: reply.done]:
            if (whole_end := self._ends.pop(start)) != end and end is not None:
                self._ends[end] = whole_end
        if reply.done < len(asked):
            self._ends[reply.resume] = self._ends.pop(asked[reply.done][0])


def _clipped(end: bytes | None, region: Region) -> bytes | None:
    return region.end if end is not None and region.end and (not end or region.end < end) else end
