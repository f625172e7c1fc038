"""The requests that wait for a change in one region, indexed by their key ranges. With the index, the cost of a commit
depends on the requests that it concerns, and not on the number of all requests.

Every key of a range begins with the common prefix of the range's bounds. So a key is looked up once for each length
of such prefixes. There are few lengths, because programs watch many keys or prefixes of the same form.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from nokv.mvcc.watch.turns import Awaited
from nokv.proto.ids import RegionId
from nokv.proto.waiting.changes import AwaitChangeRequest
from nokv.storage.keys import encode_bounds


class Waiting:
    """A request that waits for a change of low <= encoded key < high (b"": no bound)."""

    __slots__ = ("address", "high", "ignores_deletions", "low", "prefix", "region_id", "request", "request_id")

    def __init__(self, address: bytes, request_id: int, region_id: RegionId, request: AwaitChangeRequest) -> None:
        self.address: Final = address
        self.request_id: Final = request_id
        self.region_id: Final = region_id
        self.request = request
        self.wait_for(Awaited(request.start, request.end))

    def wait_for(self, awaited: Awaited) -> None:
        """Set the range. REQUIRES: the request is in no WaitingRanges."""
        low, high = encode_bounds(awaited.start, awaited.end)
        self.low = low
        self.high = high
        self.ignores_deletions = awaited.ignores_deletions
        length = 0
        while length < min(len(low), len(high)) and low[length] == high[length]:
            length += 1
        self.prefix = low[:length]


class WaitingRanges:
    """A set of requests. Dicts keep the order of insertion, so the order of the answers is the same in each run."""

    __slots__ = ("_by_length",)

    def __init__(self) -> None:
        self._by_length: Final[dict[int, dict[bytes, dict[Waiting, None]]]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether no request waits."""
        return not self._by_length

    def all(self) -> Iterator[Waiting]:
        """All requests."""
        for by_prefix in self._by_length.values():
            for requests in by_prefix.values():
                yield from requests

    def add(self, waiting: Waiting) -> None:
        """Add a request."""
        self._by_length.setdefault(len(waiting.prefix), {}).setdefault(waiting.prefix, {})[waiting] = None

    def remove(self, waiting: Waiting) -> None:
        """Remove a request of this set."""
        prefix = waiting.prefix
        by_prefix = self._by_length[len(prefix)]
        del by_prefix[prefix][waiting]
        if not by_prefix[prefix]:
            del by_prefix[prefix]
        if not by_prefix:
            del self._by_length[len(prefix)]

    def covering(self, keys: list[bytes]) -> list[Waiting]:
        """The requests whose range contains one of the encoded keys, which are sorted."""
        found: list[Waiting] = []
        for length, by_prefix in self._by_length.items():
            # With many commits and few requests, it is cheaper to visit all prefixes.
            few = len(by_prefix) <= len(keys)
            prefixes = list(by_prefix) if few else list(dict.fromkeys([key[:length] for key in keys]))
            for prefix in prefixes:
                for waiting in by_prefix.get(prefix, ()):
                    at = bisect_left(keys, waiting.low)
                    if at < len(keys) and (not waiting.high or keys[at] < waiting.high):
                        found.append(waiting)
        return found
