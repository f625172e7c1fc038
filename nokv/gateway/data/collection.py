"""The elements of one collection in one transaction: an ordered map from subkeys to values, on which the types build.

Everything that was read stays in memory, and changes are written after the last command. So the commands of a batch
share their reads, and an element that is added and removed in one batch is never written.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final, Protocol

from sortedcontainers import SortedDict

from nokv.client.results import KV
from nokv.gateway.data.layout import END, MARK, SUBKEY_BYTES_MAX, Metadata

PAGE_PAIRS_MAX: Final = 256
"""Maximum number of elements in one read. It is small because other connections wait while the gateway handles a
page."""
READ_AHEAD_FACTOR: Final = 4
"""A read of a page asks for this many times the pairs that the earlier pages had together, up to PAGE_PAIRS_MAX.

Because the pages grow, a series of short scans takes few round trips.
"""


class Store(Protocol):
    """What a collection needs from its transaction."""

    async def read_elements(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]: ...
    async def read_page(self, start: bytes, end: bytes, limit: int, *, reverse: bool) -> list[KV]: ...
    def count_write(self, value_bytes: int, added_bytes: int, added_keys: int) -> None: ...


class Collection:
    """A hash, list, set, sorted set or stream. Its commands keep `length` and `state` current. A collection whose
    length is 0 does not exist and must have no elements left, unless it is a stream with a state."""

    def __init__(self, store: Store, name: bytes, metadata: Metadata) -> None:
        self._store: Final = store
        self.name: Final = name
        self.stored: Final = metadata
        self.kind: Final = metadata.kind
        self.prefix: Final = metadata.stem(name) + MARK + metadata.generation
        self.length = metadata.length
        self.state = metadata.state
        self.expire_ms = metadata.expire_ms
        self.changes: Final[dict[bytes, bytes | None]] = {}
        self.discarded: Final[list[tuple[bytes, bytes]]] = []

        self._present: dict[bytes, bytes] = {}
        """The elements that are known to exist.

        This becomes a SortedDict only at the first scan, because changes of a SortedDict take ten times as long.
        """
        self._is_stored: Final[dict[bytes, bool]] = {}  # for each subkey that was read: whether it exists
        self._scanned: Final[list[tuple[bytes, bytes]]] = [] if metadata.version else [(b"", END)]
        self._scanned_pairs = 0
        self._is_touched = False

    @property
    def is_changed(self) -> bool:
        """Whether a command has changed the collection."""
        stored = self.stored
        now = self.length, self.state, self.expire_ms
        return self._is_touched or now != (stored.length, stored.state, stored.expire_ms)

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def get(self, subkey: bytes) -> bytes | None:
        """The value of an element."""
        return self._present.get(subkey) or (await self.get_many((subkey,)))[0]

    async def get_many(self, subkeys: Sequence[bytes]) -> list[bytes | None]:
        """The values of elements, in the order of the subkeys."""
        if keys := self.unread(subkeys):
            self.learn(keys, await self._store.read_elements(keys))
        return list(map(self._present.get, subkeys))

    def unread(self, subkeys: Iterable[bytes]) -> list[bytes]:
        """The stored keys of those elements whose values are not known."""
        unknown = {one: None for one in subkeys if one not in self._is_stored and one not in self.changes}
        return [self.prefix + subkey for subkey in unknown if not self._was_scanned(subkey)] if unknown else []

    def learn(self, keys: Iterable[bytes], values: dict[bytes, bytes | None]) -> None:
        """Keep the stored values of keys."""
        for key in keys:
            subkey = key[len(self.prefix) :]
            value = values[key]
            self._is_stored[subkey] = value is not None
            if value is not None and subkey not in self.changes:
                self._present[subkey] = value

    async def scan(
        self, start: bytes = b"", end: bytes = END, *, limit: int | None = None, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        """The first elements with `start <= subkey < end`; with `reverse`, from the high end."""
        found: list[tuple[bytes, bytes]] = []
        while start < end and len(found) != limit:
            for low, high in reversed(self._scanned):
                if low < end <= high if reverse else low <= start < high:
                    break
            else:
                wanted = PAGE_PAIRS_MAX if limit is None else limit - len(found)
                low, high = await self._read_page(start, end, wanted, reverse=reverse)
            for subkey in self._ordered().irange(max(low, start), min(high, end), (True, False), reverse):
                found.append((subkey, self._present[subkey]))
                if len(found) == limit:
                    break
            start, end = (start, low) if reverse else (high, end)
        return found

    async def pages(
        self, start: bytes = b"", end: bytes = END, *, reverse: bool = False
    ) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Like `scan`, in growing pages, for a search that may end early."""
        limit = READ_AHEAD_FACTOR**2
        while page := await self.scan(start, end, limit=limit, reverse=reverse):
            start, end = (start, page[-1][0]) if reverse else (page[-1][0] + b"\0", end)
            limit = min(PAGE_PAIRS_MAX, READ_AHEAD_FACTOR * limit)
            yield page

    async def _read_page(self, start: bytes, end: bytes, wanted: int, *, reverse: bool) -> tuple[bytes, bytes]:
        """Read one page of a range of subkeys into memory. Returns the part of the range that the page covers."""
        limit = min(PAGE_PAIRS_MAX, max(wanted, READ_AHEAD_FACTOR * self._scanned_pairs))
        pairs = await self._store.read_page(self.prefix + start, self.prefix + end, limit, reverse=reverse)
        values: dict[bytes, bytes | None] = {pair.key: pair.value for pair in pairs}
        self.learn(values, values)
        self._scanned_pairs += len(pairs)
        if len(pairs) == limit:
            last = pairs[-1].key[len(self.prefix) :]
            start, end = (last, end) if reverse else (start, last + b"\0")
        if self._scanned and start <= self._scanned[-1][1] and self._scanned[-1][0] <= end:
            low, high = self._scanned.pop()
            start, end = min(low, start), max(high, end)
        self._scanned.append((start, end))
        return start, end

    def _ordered(self) -> SortedDict:
        self._present = ordered = self._present if type(self._present) is SortedDict else SortedDict(self._present)
        return ordered

    def _was_scanned(self, subkey: bytes) -> bool:
        return bool(self._scanned) and any(low <= subkey < high for low, high in self._scanned)

    # ---- changes ----------------------------------------------------------------------------------------------------

    def put(self, subkey: bytes, value: bytes, *, is_new: bool = False) -> None:
        """Set an element. Set `is_new` if the caller knows without a read that the collection has no such element.

        Raises:
            LimitError: the value or the transaction is too large.
        """
        assert subkey < END and len(subkey) <= SUBKEY_BYTES_MAX
        old = self.changes.get(subkey) or b""
        self._store.count_write(len(value), len(value) - len(old), subkey not in self.changes)
        if is_new and subkey not in self.changes:
            self._is_stored.setdefault(subkey, False)
        self.changes[subkey] = self._present[subkey] = value
        self._is_touched = True

    def delete(self, subkey: bytes) -> None:
        """Remove an element.

        Raises:
            LimitError: the transaction is too large.
        """
        self._present.pop(subkey, None)
        count = len(self.changes)
        old = self.changes.pop(subkey, None) or b""
        if self._is_stored.get(subkey, not self._was_scanned(subkey)):
            self.changes[subkey] = None
        self._store.count_write(0, -len(old), len(self.changes) - count)
        self._is_touched = True

    def set_expiry(self, expire_ms: int) -> None:
        """Set the time of the expiry, or remove it with 0. This counts as a change even if the time stays the same."""
        self.expire_ms = expire_ms
        self._is_touched = True

    def discard(self, start: bytes, end: bytes) -> None:
        """Let a sweep remove a range of elements of any size after the commit.

        REQUIRES: no command reads or writes the range again.
        """
        self.discarded.append((start, end))
        self._is_touched = True
