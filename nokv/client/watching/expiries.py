"""Tells when the values of a range expire.

A value expires without a write, so no region reports it. A feed therefore tracks the expiry times in its range: it
reads the existing ones when it starts, and learns later ones from the changes that it delivers. This needs about 200
bytes and the length of the key for each value that expires, and nothing for other values.
"""

from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from typing import Final, NamedTuple

from nokv.proto.ids import Ts, ts_of
from nokv.proto.kv import KeyChange


class Expiry(NamedTuple):
    """A value that has expired at `ts`. It was committed at `commit_ts`, or earlier."""

    ts: Ts
    key: bytes
    commit_ts: Ts


class Expiries:
    """The values of a range that will expire."""

    def __init__(self, values: Iterable[tuple[bytes, int]], ts: Ts) -> None:
        """`values` has the keys whose values at `ts` have a TTL, each with its expiry in the oracle's milliseconds."""
        self._values: Final = {key: (expire_ms, ts) for key, expire_ms in values}
        self._queue: Final = [(expire_ms, key) for key, (expire_ms, _ts) in self._values.items()]
        heapify(self._queue)

    def __len__(self) -> int:
        """Number of values that will expire."""
        return len(self._values)

    @property
    def next_ms(self) -> int | None:
        """When the next value may expire, in the oracle's milliseconds."""
        return self._queue[0][0] if self._queue else None

    def changed(self, change: KeyChange) -> None:
        """Learn of a change. Changes of a key must come in the order of their commits."""
        if change.expire_ms:
            self._values[change.key] = change.expire_ms, change.commit_ts
            heappush(self._queue, (change.expire_ms, change.key))
            if len(self._queue) > 2 * len(self._values) + 64:  # values that are written again leave old entries
                self._queue[:] = [(expire_ms, key) for key, (expire_ms, _ts) in self._values.items()]
                heapify(self._queue)
        else:
            self._values.pop(change.key, None)

    def take(self, until: Ts) -> list[Expiry]:
        """Remove and return what expires up to a timestamp, in order."""
        found = []
        while self._queue and ts_of(self._queue[0][0]) <= until:
            expire_ms, key = heappop(self._queue)
            value = self._values.get(key)
            if value is not None and value[0] == expire_ms:
                del self._values[key]
                found.append(Expiry(ts_of(expire_ms), key, value[1]))
        return found
