"""The changes that a watch has read and not returned yet, and the position at which it can be continued.

Both clients use it: the asynchronous one in its event loop, the blocking one in the thread that iterates.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from msgspec import Struct

from nokv.client.errors import CodecError
from nokv.client.results import Change


class Commit(Struct, frozen=True, gc=False):
    """All changes of a range with the same commit timestamp. `size_bytes` is the memory that they need."""

    ts: int
    changes: tuple[Change[bytes, bytes], ...]
    size_bytes: int = 0


Decode = Callable[[Change[bytes, bytes]], Change[Any, Any] | None]
"""Decodes a change for a space, or returns None to leave the change out. May raise CodecError."""


def position_before(commits: Sequence[Commit], read_ts: int) -> int:
    """The highest timestamp below all commits that were not returned yet."""
    return commits[0].ts - 1 if commits else read_ts


class Delivery[T]:
    """Hands out the changes of one watch. T is the type of a result: a `Change`, or with `batches` a tuple of
    changes."""

    def __init__(self, *, batches: bool, decode: Decode | None = None) -> None:
        self._batches: Final = batches
        self._decode: Final = decode
        self._commits: deque[Commit] = deque()
        self._returned = 0
        """How many changes of the first commit were returned."""

    def decoded(self, decode: Decode) -> Delivery[Any]:
        """A new `Delivery` that decodes its changes for a space."""
        assert not self._commits, "nothing was read yet"
        return Delivery(batches=self._batches, decode=decode)

    @property
    def is_empty(self) -> bool:
        """Whether everything that was added was returned."""
        return not self._commits

    def position(self, read_ts: int) -> int:
        """The timestamp up to which every change was returned, if all changes up to `read_ts` were added."""
        return position_before(self._commits, read_ts)

    def add(self, commits: Iterable[Commit]) -> None:
        """Add what was read."""
        self._commits.extend(commits)

    def take(self) -> T | None:
        """The next result, or None if more must be read first.

        Raises:
            CodecError: a change cannot be decoded. The next call continues with the next change or batch.
        """
        commits = self._commits
        decode = self._decode
        while commits:
            changes = commits[0].changes
            found: Any
            if self._batches:
                found = self._take_batch()
            else:
                found = changes[self._returned]
                self._returned += 1
                if self._returned == len(changes):
                    commits.popleft()
                    self._returned = 0
                if decode is not None:
                    found = decode(found)
            if found:
                result: T = found
                return result
        return None

    def _take_batch(self) -> tuple[Change[Any, Any], ...]:
        if self._decode is None:
            return self._commits.popleft().changes
        decoded = []
        errors = []
        for change in self._commits.popleft().changes:
            try:
                decoded.append(self._decode(change))
            except CodecError as error:
                errors.append(error)
        batch = tuple(filter(None, decoded))
        if not errors:
            return batch

        first = errors[0]
        first.changes = batch
        first.args = (f"{first}; the watch skips this transaction, so take its other changes from error.changes",)
        if len(errors) > 1:
            first.add_note(f"{len(errors)} changes of this transaction cannot be decoded.")
        raise first
