"""Ranges of keys: prefixes, successors, and the part of a range that a scan still has to read.

`start` is inclusive and `end` is exclusive. An end of b"" means "no bound". The next key after "ab" is "ab\\0", not
"ac".
"""

from typing import Final

from msgspec import Struct

from nokv.client.errors import ProtocolError
from nokv.proto.kv import ScanReply
from nokv.proto.region import Region
from nokv.proto.region import prefix_end as prefix_end


class ManyRegionsError(Exception):
    """The keys lie in several regions, so one request cannot write them. Nothing was written."""


def successor(key: bytes) -> bytes:
    """The smallest key above `key`."""
    return key + b"\0"


class KeyRange(Struct, frozen=True):
    """The keys with start <= key < end."""

    start: bytes
    end: bytes

    @property
    def is_empty(self) -> bool:
        """Whether it contains no key."""
        return bool(self.end) and self.start >= self.end

    def has(self, key: bytes) -> bool:
        """Whether it contains a key."""
        return self.start <= key and (not self.end or key < self.end)

    def within(self, start: bytes, end: bytes) -> KeyRange:
        """The keys that also lie between two bounds."""
        return KeyRange(max(self.start, start), min(self.end or end, end or self.end))


EVERYTHING: Final = KeyRange(b"", b"")


class Cursor:
    """The part of a range that a scan still has to read, in either direction."""

    __slots__ = ("__weakref__", "done", "end", "reverse", "start")

    def __init__(self, wanted: KeyRange, *, reverse: bool) -> None:
        self.start = wanted.start
        self.end = wanted.end
        self.reverse = reverse
        self.done = wanted.is_empty

    def clip(self, region: Region) -> KeyRange:
        """The part that lies in a region."""
        end = region.end if not self.end or (region.end and region.end < self.end) else self.end
        return KeyRange(max(self.start, region.start), end)

    def advance(self, requested: KeyRange, reply: ScanReply) -> None:
        """Continue after a page of the part `requested`.

        Raises:
            ProtocolError: the page is incomplete and has no position to continue at. The scan would never end.
        """
        if reply.more:
            boundary = reply.resume
            if not boundary and reply.pairs:
                boundary = reply.pairs[-1][0] if self.reverse else successor(reply.pairs[-1][0])
            if not self._is_onward(requested, boundary):
                raise ProtocolError("an incomplete page of a scan has no position to continue at")
        else:
            boundary = requested.start if self.reverse else requested.end
        if self.reverse:
            self.end = boundary
            # A boundary of b"" always ends a reverse scan, because no key lies below it. The scan must not continue
            # with `end` set to b"", which would mean "no bound".
            self.done = boundary <= self.start
        else:
            self.start = boundary
            self.done = not boundary or (bool(self.end) and boundary >= self.end)

    def _is_onward(self, requested: KeyRange, boundary: bytes) -> bool:
        """Whether `boundary` lies inside the requested part, so that continuing there makes progress."""
        if self.reverse:
            return requested.start <= boundary and bool(boundary) and (not requested.end or boundary < requested.end)
        return requested.start < boundary and (not requested.end or boundary <= requested.end)
