"""Collects the changes of a range between two timestamps, and returns them in commit order.

The regions return their changes in key order. So all of them must be read before the first one can be delivered. A
watch that begins in the past may have a backlog that does not fit into memory. If the changes exceed the limit, the
window becomes shorter: it drops the latest changes, which the next window reads again.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from nokv.proto.ids import Ts
from nokv.proto.kv import KeyChange

CHANGE_BYTES: Final = 300
"""Memory of a change in addition to its key and values."""


def size_of(change: KeyChange) -> int:
    """The memory that a change needs, in bytes."""
    return CHANGE_BYTES + len(change.key) + len(change.value or b"") + len(change.previous or b"")


class Window:
    """The changes with after < commit_ts <= until. `until` may decrease while changes are added."""

    def __init__(self, after: Ts, until: Ts, *, bytes_max: int) -> None:
        self.after: Final = after
        self.until = until
        self.is_shortened = False
        """Whether there are more changes than fit into the window."""
        self._bytes_max: Final = bytes_max
        self._changes: list[KeyChange] = []
        self._size_bytes = 0

    def add(self, changes: Iterable[KeyChange]) -> None:
        """Add changes of a page that was read up to `until`, or further."""
        until = self.until
        added = [change for change in changes if change.commit_ts <= until]
        self._changes += added
        self._size_bytes += sum(map(size_of, added))
        if self._size_bytes > self._bytes_max:
            self._shorten()

    def _shorten(self) -> None:
        """Keep the earlier half of the changes, but at least those of the first commit."""
        self._changes.sort(key=_commit_ts)
        size_bytes = 0
        for at, change in enumerate(self._changes):
            if size_bytes > self._bytes_max // 2 and change.commit_ts != self._changes[at - 1].commit_ts:
                del self._changes[at:]
                self.until, self._size_bytes = self._changes[-1].commit_ts, size_bytes
                self.is_shortened = True
                return
            size_bytes += size_of(change)

    def in_order(self) -> list[KeyChange]:
        """The changes in commit order, and those of one commit in the order of their keys."""
        self._changes.sort(key=_key)
        self._changes.sort(key=_commit_ts)
        return self._changes


_key: Final = attrgetter("key")
_commit_ts: Final = attrgetter("commit_ts")
