"""Reads the records of a table, or the entries of an index, from a range that may also have other keys (placement.py).

A walk reads pages. A *gap* is a stretch of adjacent keys that the walk does not want. If a page ends in a gap, the next
page begins after the gap. The size of the pages adapts: each page asks for twice as many keys as the previous page had,
not counting a gap at its end. So one request reads across many small gaps, and a large gap wastes at most one page.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import COUNT_PAGE, count_pairs, take_fetched
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import KeyRange, successor
from nokv.client.limits import Isolation
from nokv.client.results import KV
from nokv.tables.definition import Definition
from nokv.tables.placement import Place

Target = AsyncClient | AsyncTxn | AsyncSnapshot

PAGE_MIN: Final = 32
"""The smallest page after a gap. Reading this many keys costs less than a further request."""
SAMPLE_PAGES: Final = 4
"""The most pages that `sample` reads. Otherwise a sample of a sparse local index could scan the whole table."""


@dataclass
class Walk:
    """Iterates once over the records or index entries of `place` in the range `keys`.

    If `view` is a client, each page is read from a new snapshot.

    The walk ends after `limit` pairs or `pages` pages. `isolation` applies only to a transaction.
    """

    view: AsyncReadable
    place: Place
    keys: KeyRange | None = None
    _: KW_ONLY
    limit: int | None = None
    pages: int | None = None
    reverse: bool = False
    keys_only: bool = False
    page: int = 1000
    isolation: Isolation | None = None
    rest: KeyRange = field(init=False, repr=False)
    """The part of the range that is still unread when the walk has ended."""

    async def __aiter__(self) -> AsyncIterator[KV]:
        self.rest = self.place.range if self.keys is None else self.keys
        left = self.limit
        pages = self.pages
        size = min(self.limit or self.page, self.page)
        options: dict[str, Any] = {"reverse": self.reverse, "keys_only": self.keys_only}
        if isinstance(self.view, AsyncTxn):
            options["isolation"] = self.isolation
        while not self.rest.is_empty and left != 0 and pages != 0:
            gap = None
            count = 0
            skippable = 0
            scan = self.view.scan(self.rest.start, self.rest.end, limit=size, page=size, **options)
            async for first in scan:
                for pair in (first, *take_fetched(scan)):
                    count += 1
                    if gap is not None and gap.start <= pair.key < gap.end:
                        skippable += 1
                        continue
                    gap = self.place.gap(pair.key)
                    skippable = 0
                    if gap is None:
                        yield pair
                        left = left and left - 1
                        if left == 0:
                            break
                if left == 0:
                    break
            passed = self.rest if count < size and left != 0 else gap or KeyRange(pair.key, successor(pair.key))
            self.rest = self.rest.within(b"", passed.start) if self.reverse else self.rest.within(passed.end, b"")
            pages = pages and pages - 1
            size = min(max(PAGE_MIN, 2 * (count - skippable)), self.page)


def sample(view: AsyncReadable, place: Place, limit: int, *, reverse: bool = False, keys_only: bool = False) -> Walk:
    """Read up to `limit` records or entries of `place`. In a transaction, this read causes no conflicts."""
    return Walk(
        view, place, limit=limit, pages=SAMPLE_PAGES, reverse=reverse, keys_only=keys_only, isolation="snapshot"
    )


async def count_in(view: AsyncReadable, place: Place, keys: KeyRange, definition: Definition) -> int:
    """The number of records or entries of `place` in a range. `definition` is the table's stored definition."""
    if keys.is_empty:
        return 0
    # Only the client skips the gaps that local indexes leave.
    if type(place) is Place or not any(index.local for index in definition.indexes.values()):
        # An import of an older definition may have left entries of a local index among the records.
        records = b"" if type(place) is Place else place.prefix
        return await count_pairs(view.scan(keys.start, keys.end, keys_only=True, page=COUNT_PAGE), records)
    found = 0
    async for _ in Walk(view, place, keys, keys_only=True, page=COUNT_PAGE):
        found += 1
    return found


def one_snapshot(target: Target) -> AbstractAsyncContextManager[Target]:
    """A new snapshot of a client, or the given transaction or snapshot."""
    return target.snapshot() if isinstance(target, AsyncClient) else nullcontext(target)


async def peek(view: Target, keys: list[bytes]) -> dict[bytes, bytes]:
    """Read the values of keys. In a transaction, this read causes no conflicts."""
    if isinstance(view, AsyncTxn):
        return await view.get_many(keys, isolation="snapshot")
    return await view.get_many(keys)
