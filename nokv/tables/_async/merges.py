"""Runs a lookup with `AnyOf` as several plain lookups, its *branches*, and merges their results.

All branches are read in one snapshot. any_of.py defines the order of the merged entries.
"""

from bisect import insort
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from nokv.tables._async import definitions
from nokv.tables._async.entries import EntryReader
from nokv.tables._async.walks import PAGE_MIN, Target, one_snapshot
from nokv.tables.any_of import AnyOf, Position, branches_of, combined
from nokv.tables.bounds import Bounds
from nokv.tables.cache import Accepted
from nokv.tables.errors import RecordError
from nokv.tables.indexes import Order
from nokv.tables.lookups import Hit
from nokv.tables.schema import Schema

COUNT_CHUNK: Final = 512
"""Records that a count fetches at once, if it has to merge the branches."""


class MergedReader[R]:
    """The reader for bounds that contain `AnyOf`. Its methods are documented in EntryReader."""

    def __init__(
        self, schema: Schema[Any, R], index: str | None, bounds: Bounds, on_error: Callable[[RecordError], object]
    ) -> None:
        self.schema: Final = schema
        self.index: Final = index
        self.bounds: Final = bounds
        self.on_error: Final = on_error
        self.branches: Final = [EntryReader(schema, index, branch, on_error) for branch in branches_of(bounds)]
        self.combine(schema.key_order if index is None else schema.probable_order(index))

    def combine(self, order: Order) -> None:
        """Set `selected` to the keys of all branches. Call it again after the table's definition has changed."""
        self.selected = combined(order, [branch.selected for branch in self.branches])

    async def follow(self, view: Target, accepted: Accepted[R]) -> None:
        for branch in self.branches:
            await branch.follow(view, accepted)
        self.combine(await definitions.order_of(view, self.schema, accepted, self.index))

    async def read(self, target: Target, after: bytes | None, limit: int, *, reverse: bool) -> list[Hit]:
        async with one_snapshot(target) as view:
            return await self.cursor(view, after, reverse=reverse).take(limit)

    def cursor(self, view: Target, after: bytes | None, *, reverse: bool) -> MergedCursor:
        position = None if after is None else Position.decode(after[len(self.selected.base) :])
        return MergedCursor(self, view, position, reverse=reverse)

    def key_of(self, hit: Hit) -> bytes:
        entry, primary, _raw = hit
        branch = next(one for one in self.branches if any(keys.has(entry) for keys in one.selected.ranges))
        return self.selected.base + Position.of(branch.selected, entry, primary).encode()

    async def visit(self, target: Target, visitor: Callable[[bytes], bool] | None, above: bytes = b"") -> int:
        count = 0
        async with one_snapshot(target) as view:
            await self.follow(view, await definitions.read(view, self.schema))
            # A record may be in several branches, so adding up their counts could count it twice.
            if visitor is None and self.selected.order.index.each:
                cursor = self.cursor(view, None, reverse=False)
                while hits := await cursor.take(COUNT_CHUNK):
                    count += len(hits)
                return count
            distinct = {branch.selected.base: branch for branch in self.branches}  # "a" and ("a",) have the same keys
            for branch in distinct.values():
                count += await branch.visit(view, visitor, above)
        return count


type Reader[R] = EntryReader[R] | MergedReader[R]


def reader_of[R](
    schema: Schema[Any, R], index: str | None, bounds: Bounds, on_error: Callable[[RecordError], object]
) -> Reader[R]:
    """The reader of a lookup. Raises UsageError, TypeError or CodecError if a bound is invalid."""
    for value in bounds.equal:
        if type(value) is AnyOf:
            return MergedReader(schema, index, bounds, on_error)
    return EntryReader(schema, index, bounds, on_error)


class _Branch:
    """The entries of a branch that were fetched, and not yet merged."""

    def __init__(self, reader: EntryReader[Any]) -> None:
        self.reader: Final = reader
        self.fetched: Final = deque[tuple[Position, Hit]]()
        self.has_more = True


class MergedCursor:
    """Like an EntryCursor. It keeps the entries that it has fetched ahead, so all reads must see one snapshot: `view`
    must be a snapshot or a transaction.
    """

    def __init__(self, reader: MergedReader[Any], view: Target, after: Position | None, *, reverse: bool) -> None:
        # Constant
        self._reader = reader
        self._view = view
        self._reverse = reverse

        # Volatile
        self._position = after
        self._drained = list(map(_Branch, reader.branches))
        """The branches whose next entry is not known."""
        self._ready: list[_Branch] = []
        """The branches with fetched entries, in the ascending order of their next positions."""

    async def take(self, limit: int) -> list[Hit]:
        """See EntryCursor."""
        reader = self._reader
        if not reader.branches:  # an empty AnyOf selects nothing, but must still fail for a missing table or index
            await reader.follow(self._view, await definitions.read(self._view, reader.schema))
            return []
        share = max(PAGE_MIN, 2 * limit // len(reader.branches))
        hits: list[Hit] = []
        while len(hits) < limit:
            while self._drained:
                await self._fetch(self._drained.pop(), min(limit, share))
            if not self._ready:
                break
            branch = self._ready.pop(-1 if self._reverse else 0)
            position, hit = branch.fetched.popleft()
            self._line_up(branch)
            if self._is_ahead(position):
                self._position = position
                hits.append(hit)
        reader.combine(reader.branches[0].selected.order)
        return hits

    async def _fetch(self, branch: _Branch, limit: int) -> None:
        reader = branch.reader
        key = None
        if self._position is not None:
            key = self._position.key_in(reader.selected)
            limit += 1  # the read includes the entry at `key`, which the cursor may have returned already
        hits = await reader.read(self._view, key, limit, reverse=self._reverse, inclusive=True)
        for hit in hits:
            entry, primary, _raw = hit
            branch.fetched.append((Position.of(reader.selected, entry, primary), hit))
        branch.has_more = len(hits) == limit
        self._line_up(branch)

    def _line_up(self, branch: _Branch) -> None:
        if branch.fetched:
            insort(self._ready, branch, key=lambda one: one.fetched[0][0])
        elif branch.has_more:
            self._drained.append(branch)

    def _is_ahead(self, position: Position) -> bool:
        if self._position is None:
            return True
        return position < self._position if self._reverse else position > self._position
