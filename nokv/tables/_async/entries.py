"""Reads the entries that a lookup selects, and their records. A lookup by primary key treats each record as its own
entry.

Each read gets the definition, the entries and the records at one timestamp. So a read never uses a partly built or
partly dropped index, and every record still has the value under which it was found. The entries of a SearchedOrder are
computed from the records; the callers of this module see no difference.
"""

from bisect import insort
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange, successor
from nokv.client.lookup import NO_RANGE
from nokv.client.results import KV
from nokv.tables._async import definitions
from nokv.tables._async.samples import check_types
from nokv.tables._async.walks import Target, Walk, count_in, one_snapshot
from nokv.tables.bounds import Bounds, selected
from nokv.tables.cache import Accepted
from nokv.tables.definition import primary_in
from nokv.tables.errors import RecordError, subject
from nokv.tables.indexes import SearchedOrder
from nokv.tables.lookups import Hit, computed_entries
from nokv.tables.schema import Schema

VISIT_PAGE: Final = 2000
"""The entries that one request reads for a visitor."""


class EntryReader[R]:
    """Reads the entries of an index within some bounds. If `index` is None, it reads by primary key.

    Raises:
        UsageError, TypeError, CodecError: a bound is invalid.
    """

    def __init__(
        self, schema: Schema[Any, R], index: str | None, bounds: Bounds, on_error: Callable[[RecordError], object]
    ) -> None:
        self.schema: Final = schema
        self.index: Final = index
        self.bounds: Final = bounds
        self.on_error: Final = on_error
        self.selected = selected(schema.key_order if index is None else schema.probable_order(index), bounds)
        """The keys that the bounds select, according to the definition that was read last."""

    async def follow(self, view: Target, accepted: Accepted[R]) -> None:
        """Update `selected` for a definition that was just read.

        Raises an error if the definition does not allow the lookup.
        """
        order = accepted.orders.get(self.index) or await definitions.order_of(view, self.schema, accepted, self.index)
        fields = order.index.fields
        used = len(self.bounds.equal) + self.selected.rows[0].is_bound
        if used > len(fields) and not order.index.has_function:
            text = f"is ordered by ({', '.join(fields)}), but the lookup has conditions on {used} fields"
            raise UsageError(f"{subject(self.schema.layout.name, self.index)} {text}")
        if order is not self.selected.order:
            self.selected = selected(order, self.bounds)

    async def read(
        self, view: Target, after: bytes | None, limit: int, *, reverse: bool, inclusive: bool = False
    ) -> list[Hit]:
        """The entries that follow the key `after`, with their records.

        With `inclusive`, the result also has the entry at `after`.
        """
        schema = self.schema
        used = self.selected
        if self.index is not None and isinstance(view, AsyncTxn) and view.assumptions:
            await view.confirm(schema.layout.prefix)

        ranges = used.after(after, reverse=reverse, inclusive=inclusive)
        skips_gaps = used.has_gaps and (used.order.index.local or schema.cache.has_local_entries)
        if (skips_gaps or used.searched or len(ranges) > 1) and isinstance(view, AsyncClient):
            async with view.snapshot() as snapshot:
                return await self.read(snapshot, after, limit, reverse=reverse, inclusive=inclusive)
        fetch = self._fetch_around_gaps if skips_gaps else self._fetch
        pairs, records, accepted = await fetch(view, ranges, limit, reverse=reverse)

        # The ranges were chosen before the current definition was known, so the request may have read the wrong keys.
        await self.follow(view, accepted)
        if used.has_gaps and not skips_gaps and any(used.order.place.gap(pair.key) for pair in pairs):
            schema.cache.has_local_entries = True
            return await self.read(view, after, limit, reverse=reverse, inclusive=inclusive)
        if self.selected is not used and not self.selected.has_keys_of(used):
            return await self.read(view, after, limit, reverse=reverse, inclusive=inclusive)

        if self.selected.searched:
            hits = await self._first_computed(view, ranges, limit, reverse=reverse)
        else:
            hits = self._hits(pairs, records)
        await check_types(view, self.selected.order, self.selected.rows, is_empty=not hits)
        return hits

    def _hits(self, pairs: list[KV], records: dict[bytes, bytes | None]) -> list[Hit]:
        """Combine stored entries with their records."""
        prefix = self.schema.layout.records
        if self.index is None:
            return [(key, key[len(prefix) :], raw) for key, raw in pairs]
        return [(key, primary_in(value), records[prefix + primary_in(value)]) for key, value in pairs]

    def cursor(self, view: Target, after: bytes | None, *, reverse: bool) -> EntryCursor:
        """A cursor that calls `read` chunk by chunk, beginning after the key `after`."""
        return EntryCursor(self, view, after, reverse)

    def key_of(self, hit: Hit) -> bytes:
        """The key to pass as `after` so that a read continues after this entry."""
        return hit[0]

    async def visit(self, target: Target, visitor: Callable[[bytes], bool] | None, above: bytes = b"") -> int:
        """Count the entries in one snapshot, and pass their encoded primary keys to a `visitor`.

        The visitor returns False if it needs no primary key above the key that it has just received. If the entries
        come in the order of their primary keys, the visit begins after the primary key `above`, and ends when the
        visitor returns False. Otherwise it covers all selected entries.
        """
        if self.index is not None and isinstance(target, AsyncTxn):
            await target.confirm(self.schema.layout.prefix)
        count = 0
        async with one_snapshot(target) as view:
            accepted = await definitions.read(view, self.schema)
            await self.follow(view, accepted)
            is_ordered = self.index is None or self.selected.searched is not None
            if visitor is None and not self.selected.searched:
                for keys in self._ranges_after(above):
                    count += await count_in(view, self.selected.order.place, keys, accepted.definition)
            else:
                async for primary in self._primaries(view, above):
                    count += 1
                    if visitor is not None and not visitor(primary) and is_ordered:
                        break
            await check_types(view, self.selected.order, self.selected.rows, is_empty=not count)
        return count

    def _ranges_after(self, above: bytes) -> list[KeyRange]:
        if self.index is not None:
            return self.selected.ranges
        return self.selected.after(self.schema.layout.records + above, reverse=False)

    async def _primaries(self, view: Target, above: bytes) -> AsyncIterator[bytes]:
        if self.selected.searched:
            async for _entry, primary, _raw in self._computed(view, self.selected.ranges, above):
                yield primary
            return
        prefix = self.schema.layout.records
        by_key = self.index is None
        for keys in self._ranges_after(above):
            async for key, value in Walk(view, self.selected.order.place, keys, keys_only=by_key, page=VISIT_PAGE):
                yield key[len(prefix) :] if by_key else primary_in(value)

    async def _fetch(
        self, view: Target, ranges: list[KeyRange], limit: int, *, reverse: bool
    ) -> tuple[list[KV], dict[bytes, bytes | None], Accepted[R]]:
        """Stored entries, their records and the definition, with one round trip for each range."""
        pairs: list[KV] = []
        records: dict[bytes, bytes | None] = {}
        follow = self.selected.order.follow
        for keys in ranges or [NO_RANGE]:
            left = limit - len(pairs)
            found, accepted = await definitions.lookup_range(view, self.schema, keys, left, follow, reverse=reverse)
            pairs += found.pairs
            records |= found.values
            if len(found.pairs) == left:
                break
        return pairs, records, accepted

    async def _fetch_around_gaps(
        self, view: Target, ranges: list[KeyRange], limit: int, *, reverse: bool
    ) -> tuple[list[KV], dict[bytes, bytes | None], Accepted[R]]:
        """Like `_fetch`, for ranges that span partitions."""
        order = self.selected.order
        pairs: list[KV] = []
        for keys in ranges:
            pairs += [pair async for pair in Walk(view, order.place, keys, limit=limit - len(pairs), reverse=reverse)]
        named = () if order.follow is None else order.follow.keys_of(pairs)
        found, accepted = await definitions.lookup(view, self.schema, dict.fromkeys(named))
        return pairs, found.values, accepted

    async def _first_computed(self, view: Target, ranges: list[KeyRange], limit: int, *, reverse: bool) -> list[Hit]:
        hits: list[Hit] = []
        async for hit in self._computed(view, ranges, b""):
            insort(hits, hit)
            if len(hits) > limit:
                del hits[0 if reverse else -1]
        return hits[::-1] if reverse else hits

    async def _computed(self, view: Target, ranges: list[KeyRange], above: bytes) -> AsyncIterator[Hit]:
        """Scan the records, compute their entries, and yield the entries that lie in `ranges`."""
        order = self.selected.order
        assert isinstance(order, SearchedOrder) and self.selected.searched
        place = self.schema.layout.record_place
        async for key, raw in Walk(view, place, self.selected.searched.within(successor(place.key(above)), b"")):
            primary = place.value(key)
            try:
                entries = computed_entries(self.schema, order.indexer, ranges, primary, raw)
            except RecordError as error:
                self.on_error(error)
                continue
            for entry in entries:
                yield entry, primary, raw


@dataclass
class EntryCursor:
    """Reads the entries of a lookup chunk by chunk."""

    reader: EntryReader[Any]
    view: Target
    after: bytes | None
    reverse: bool

    async def take(self, limit: int) -> list[Hit]:
        """Read the next entries. A result with fewer than `limit` entries is the end of the lookup."""
        hits = await self.reader.read(self.view, self.after, limit, reverse=self.reverse)
        if hits:
            self.after = hits[-1][0]
        return hits
