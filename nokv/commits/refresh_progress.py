"""The reads that a two-phase commit still has to refresh. A range may cover many regions, and a region may answer for a
part of it only, so a refresh can take several rounds of requests.

The remaining spans are disjoint. So each is identified by its first key, which also finds its region.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final

from nokv.commits.content import WINDOW_KEYS_MAX
from nokv.commits.requests import RegionRequest
from nokv.proto.control import RegionRoute
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import SPANS_MAX, RefreshReply, RefreshRequest, Span
from nokv.proto.region import Region


class RefreshProgress:
    """The spans that are not confirmed yet."""

    __slots__ = ("_ends",)

    def __init__(self, spans: Sequence[Span]) -> None:
        self._ends: Final = dict(spans)

    def starts(self) -> Sequence[bytes]:
        """The first key of each span of the next round."""
        return tuple(islice(self._ends, WINDOW_KEYS_MAX))

    def requests(
        self, groups: Sequence[tuple[RegionRoute, Sequence[bytes]]], start_ts: Ts, ts: Ts
    ) -> list[RegionRequest]:
        """The requests for the part of each span that lies in its first region. `groups` has the `starts` by region."""
        requests = []
        for route, starts in groups:
            spans = tuple([(start, _clipped(self._ends[start], route.region)) for start in starts])
            for at in range(0, len(spans), SPANS_MAX):
                body = RefreshRequest(route.region.epoch, spans[at : at + SPANS_MAX], start_ts, ts)
                requests.append(RegionRequest(Kind.KV_REFRESH, route, body))
        return requests

    def confirm(self, asked: Sequence[Span], reply: RefreshReply) -> None:
        """Remove the ranges that the reply has confirmed."""
        for start, end in asked[: reply.done]:
            if (whole_end := self._ends.pop(start)) != end and end is not None:
                self._ends[end] = whole_end
        if reply.done < len(asked):
            self._ends[reply.resume] = self._ends.pop(asked[reply.done][0])


def _clipped(end: bytes | None, region: Region) -> bytes | None:
    return region.end if end is not None and region.end and (not end or region.end < end) else end
