"""Lists the latest commits of each bucket in memory, so that a watch finds scattered changes without a scan.

The newest timestamp of a bucket is not enough for this. Buckets group keys by their order and not by their age, so a
few hundred random writes touch nearly all buckets of a region.

- The list of a bucket has every commit of the bucket above `rest_ts`. It may also have keys whose records are gone.
- A bucket without a list has no commit above its `newest_ts`. So any list may be dropped, and none is stored.
- Commits arrive out of order, so a list is shortened by timestamp.
"""

from collections import OrderedDict
from operator import itemgetter
from typing import Final

from nokv.proto.ids import Ts
from nokv.storage.engine import UNKNOWN_BOUND, Bucket
from nokv.storage.keys import TS_BYTES, decode_ts, encode_ts

LISTED_MAX: Final = 128
"""A longer list keeps at most its newest half of this number. So a watch scans a bucket at most once for 64 writes."""
BYTES_MAX: Final = 32 << 20
"""Memory of all lists of an engine, which is about 400,000 short keys. Beyond it, the lists are halved in turns."""
KEY_OVERHEAD_BYTES: Final = 48
LIST_OVERHEAD_BYTES: Final = 256

_encoded_ts: Final = itemgetter(slice(-TS_BYTES, None))
"""The timestamp of a stored key. Later timestamps sort first."""


class _List:
    """Keys of WRITE in any order. `rest_ts` is at or above the timestamps of the bucket's other commits."""

    __slots__ = ("keys", "rest_ts")

    def __init__(self, keys: list[bytes], rest_ts: int) -> None:
        self.keys: Final = keys
        self.rest_ts = rest_ts


class RecentKeys:
    """The lists of one engine. The methods also keep `newest_ts` of their buckets."""

    __slots__ = ("_lists", "size_bytes")

    def __init__(self) -> None:
        self._lists: Final[OrderedDict[bytes, _List]] = OrderedDict()
        """The lists by the starts of their buckets, in the order in which a lack of memory halves them."""
        self.size_bytes = 0

    def above(self, bucket: Bucket, after_ts: Ts) -> list[bytes] | None:
        """The stored keys of a bucket's commits above `after_ts`. None if the list does not go back this far."""
        listed = self._lists.get(bucket.start)
        if listed is None or listed.rest_ts > after_ts:
            return None
        after = encode_ts(after_ts)
        return [key for key in listed.keys if key[-TS_BYTES:] < after]

    def add(self, bucket: Bucket, keys: list[bytes]) -> None:
        """Record new commits of a bucket."""
        if not keys or bucket.newest_ts == UNKNOWN_BOUND:
            return
        before_ts = bucket.newest_ts
        bucket.newest_ts = max(before_ts, decode_ts(min(keys, key=_encoded_ts)))
        if len(keys) > LISTED_MAX:  # a bulk write, whose keys are not worth sorting
            self.drop(bucket.start)
            return

        listed = self._lists.get(bucket.start)
        if listed is None:
            listed = self._lists[bucket.start] = _List([], before_ts)
            self.size_bytes += LIST_OVERHEAD_BYTES
        listed.keys.extend(keys)
        self.size_bytes += _size_of(keys)
        if len(listed.keys) > LISTED_MAX:
            self._shorten(listed, LISTED_MAX // 2)
        while self.size_bytes > BYTES_MAX:
            self._halve_next()

    def take(self, bucket: Bucket) -> list[bytes]:
        """Remove the list of a bucket, and lower `newest_ts` to the bound of the unlisted commits.

        The caller must pass each returned key to `add` again, with the bucket that then contains the key.
        """
        listed = self._lists.get(bucket.start)
        if listed is None:
            return []
        self.drop(bucket.start)
        bucket.newest_ts = listed.rest_ts
        return listed.keys

    def drop(self, start: bytes) -> None:
        """Forget the list of the bucket with this start, if it has one."""
        listed = self._lists.pop(start, None)
        if listed is not None:
            self.size_bytes -= LIST_OVERHEAD_BYTES + _size_of(listed.keys)

    def _halve_next(self) -> None:
        start, listed = next(iter(self._lists.items()))
        if len(listed.keys) < 2:
            self.drop(start)
        else:
            self._shorten(listed, len(listed.keys) // 2)
            self._lists.move_to_end(start)

    def _shorten(self, listed: _List, count: int) -> None:
        """Keep only the newest `count` keys."""
        keys = listed.keys
        keys.sort(key=_encoded_ts)
        listed.rest_ts = max(listed.rest_ts, decode_ts(keys[count]))
        self.size_bytes -= _size_of(keys[count:])
        del keys[count:]


def _size_of(keys: list[bytes]) -> int:
    return sum(map(len, keys)) + KEY_OVERHEAD_BYTES * len(keys)
