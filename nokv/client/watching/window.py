"""Collects the changes of a range between two timestamps, and returns them in commit order.

The regions return their changes in key order. So the earliest commit may come last, and all changes must be read before
any change can be delivered. A watch that begins in the past may have a backlog that does not fit into memory. The
window then sorts it in a temporary file (`spool`), so that each change is transferred once. If the file is full as
well, the window becomes shorter: it drops the latest changes, which the next window reads again.
"""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from nokv.client.watching.spool import Spool, size_of
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import KeyChange


class Window:
    """The changes with after < commit_ts <= until. First `add` all of them and `finish`, then `take` until it is done.

    `until` may decrease while changes are added. All methods raise OSError if the temporary file fails.
    """

    def __init__(self, after: Ts, until: Ts, *, bytes_max: int, has_file: bool = True) -> None:
        """Changes beyond `bytes_max` move to the spool. If `has_file` is False, the spool uses memory instead of a
        file."""
        self.after: Final = after
        self.read_ts: Final = until
        """The timestamp at which the reading began."""
        self.until = until
        self.is_shortened = False
        """Whether there are more changes than fit into the window."""
        self.taken_ts = after
        """`take` has returned all changes up to here."""
        self._bytes_max: Final = bytes_max
        self._spool: Final = Spool(in_memory=not has_file)
        self._changes: list[KeyChange] = []
        self._size_bytes = 0

    @property
    def is_done(self) -> bool:
        """Whether all changes were taken."""
        return self.taken_ts == self.until

    def add(self, changes: Iterable[KeyChange]) -> None:
        """Add changes of a page that was read up to `until`, or further."""
        until = self.until
        added = [change for change in changes if change.commit_ts <= until]
        self._changes += added
        self._size_bytes += sum(map(size_of, added))
        if self._size_bytes > self._bytes_max:
            self._spill()
            if self._spool.is_full:
                self.until = min(until, self._spool.halve())
                self.is_shortened |= self.until < until

    def finish(self) -> None:
        """Prepare for `take`, after all changes were added."""
        if self._spool.next_ts != LATEST:
            self._spill()

    def take(self, *, whole: bool = True) -> list[KeyChange]:
        """Return the next changes, sorted by commit timestamp and then by key.

        The result has about `bytes_max` bytes, or one larger commit. If `whole` is False, the result may end with a
        part of the first commit above `taken_ts`.
        """
        spool = self._spool
        changes = self._changes
        first_ts = spool.next_ts
        size_bytes = 0
        while spool.next_ts <= self.until and (size_bytes < self._bytes_max or (whole and spool.next_ts == first_ts)):
            chunk, chunk_bytes = spool.take()
            changes += chunk
            size_bytes += chunk_bytes
        self.taken_ts = until = Ts(min(self.until, spool.next_ts - 1))
        if not whole and spool.next_ts == first_ts <= self.until:
            until = first_ts
        self._changes = [change for change in changes if change.commit_ts > until]
        if self.is_done:
            self.close()
        taken = [change for change in changes if change.commit_ts <= until]
        taken.sort(key=_key)
        taken.sort(key=_commit_ts)
        return taken

    def close(self) -> None:
        """Drop the changes that were not taken."""
        self._changes = []
        self._spool.close()

    def _spill(self) -> None:
        self._changes.sort(key=_commit_ts)
        self._spool.add(self._changes)
        self._changes = []
        self._size_bytes = 0


_key: Final = attrgetter("key")
_commit_ts: Final = attrgetter("commit_ts")
