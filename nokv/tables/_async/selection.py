"""Lookups: the records in a range of the primary key or of an index.

Each call reads the definition, the entries and the records at one timestamp. So it finds either a complete index or an
error, and every record has the value under which it was found.
"""

import base64
import hashlib
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, Generic, NoReturn, TypeVar, cast

from nokv.client._async.client import AsyncClient
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.client.hooks import observed
from nokv.client.lookup import NO_RANGE, Query
from nokv.client.results import KV
from nokv.client.routing.key_range import KeyRange, successor
from nokv.client.spaces.codecs import OnCodecError, codec_error_handler
from nokv.tables._async.conditions import check_declared_types, check_types
from nokv.tables._async.walks import Walk
from nokv.tables.bounds import Bounds, selected
from nokv.tables.errors import PageTokenError, RecordError, subject
from nokv.tables.indexes import Indexer
from nokv.tables.results import Page
from nokv.tables.schema import UNSEEN, Schema
from nokv.tables.search import Search
from nokv.tables.visits import PAGED, Loop

R = TypeVar("R")

FIRST_CHUNK: Final = 32
CHUNK_MAX: Final = 512
"""Records that an iteration fetches at once. It begins with few, because many loops end early."""
_DIGEST_BYTES: Final = 6

Target = AsyncClient | AsyncTxn | AsyncSnapshot


@observed(lambda self, call: (self._target, "table", self._schema.layout.name, call, self._index), _read="iterate")
class AsyncSelection(Generic[R]):
    """The result of `find` and `scan`. It reads when it is iterated with `async for`, or when a method is called.

    Each of these raises:
        IndexNotReadyError: the index is being built.
        TableError: the table or the index does not exist, or this program declares it differently.
        TypeError: a value or bound has a type that its field does not have.
        RecordError: a record cannot be decoded, and `errors` is "strict".
        NokvError: a request has failed.
    """

    def __init__(
        self,
        target: AsyncReadable,
        schema: Schema[Any, R],
        index: str | None,
        bounds: Bounds,
        *,
        reverse: bool,
        errors: OnCodecError = "strict",
    ) -> None:
        """`index` None: the primary key. Raises UsageError, TypeError or CodecError if an argument is invalid."""
        self._target = cast("Target", target)
        self._schema = schema
        self._index = index
        self._bounds = bounds
        self._reverse = reverse
        self._on_error = codec_error_handler(errors)
        self._selected = selected(schema.key_order if index is None else schema.probable_order(index), bounds)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {subject(self._schema.layout.name, self._index)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("a selection has not read anything yet, so it has no truth value: use first() or count()")

    async def __aiter__(self) -> AsyncIterator[R]:
        """The records, from one snapshot, however long the iteration takes. A transaction's writes add none to them."""
        after, size, loop = None, FIRST_CHUNK, None
        if isinstance(self._target, AsyncClient):  # a short selection needs no snapshot that lasts
            pairs, stored = await self._read(self._target, after, size)
            if len(pairs) < size:
                for record in self._records(pairs, stored):
                    yield record
                return
        async with one_snapshot(self._target) as view:
            while True:
                pairs, stored, loop = await self._read_further(view, after, size, loop)
                for record in self._records(pairs, stored, loop):
                    yield record
                if len(pairs) < size:
                    return
                after, size = pairs[-1].key, min(2 * size, CHUNK_MAX)

    async def all(self) -> list[R]:
        """The records as a list."""
        return [record async for record in self]

    async def first(self) -> R | None:
        """The first record, or None."""
        after = None
        while True:
            pairs, stored = await self._read(self._target, after, 1)
            for record in self._records(pairs, stored):
                return record
            if not pairs:
                return None
            after = pairs[0].key

    async def count(self) -> int:
        """The number of records. This reads all their keys, because a stored counter could not follow their expiry."""
        found = 0
        if self._index is not None and isinstance(self._target, AsyncTxn):
            await self._target.confirm(self._schema.layout.definition)
        async with one_snapshot(self._target) as view:
            await self._follow(view, await view.get(self._schema.layout.definition))
            if (indexer := self._selected.order.fallback_indexer) is not None:
                found = (await self._search(view, indexer, self._selected.ranges, 0)).count
            for one in () if indexer else self._selected.ranges:
                async for _ in Walk(view, self._selected.order.place, one, keys_only=True, page=10_000):
                    found += 1
            await self._check_types(view, is_empty=not found)
        return found

    async def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

        Raises:
            UsageError: `size` is below 1.
            PageTokenError: the token belongs to another index, other values or the other direction.
        """
        if not isinstance(size, int) or size < 1:
            raise UsageError(f"the size of a page must be an int above 0, not {size!r:.80}")
        if after is not None and self._selected.order.index is UNSEEN:
            await self._follow(self._target, await self._target.get(self._schema.layout.definition))
        target, key = self._target, None if after is None else self._key_of(after)
        if isinstance(target, AsyncTxn):
            loops = PAGED.setdefault(target, {}).setdefault(repr((self, self._bounds, self._reverse)), {})
            pairs, stored, loop = await self._read_further(target, key, size + 1, loops.get(key))
            loops.update({pair.key: loop for pair in pairs[size - 1 : -1]})
        else:
            (pairs, stored), loop = await self._read(target, key, size + 1), None
        token = self._token(pairs[size - 1].key) if len(pairs) > size else None
        return Page(list(self._records(pairs[:size], stored, loop)), token)

    async def _read_further(
        self, view: Target, after: bytes | None, limit: int, loop: Loop | None
    ) -> tuple[list[KV], dict[bytes, bytes | None], Loop | None]:
        """As `_read`. In a transaction, it continues a loop or begins one."""
        with loop.tx.reading_with(loop.earlier) if loop else nullcontext():
            pairs, stored = await self._read(view, after, limit)
        if loop is None and pairs and isinstance(view, AsyncTxn):
            loop = Loop(view, self._schema, self._selected)
        return pairs, stored, loop

    async def _read(
        self, target: Target, after: bytes | None, limit: int
    ) -> tuple[list[KV], dict[bytes, bytes | None]]:
        """The next entries (the next records if there is no index), and the values of the keys that they name.

        The same round trip reads the definition, which must allow the lookup.
        """
        used, key = self._selected, self._schema.layout.definition
        if self._index is not None and isinstance(target, AsyncTxn) and target.assumptions:
            await target.confirm(key)
        ranges = used.ranges[::-1] if self._reverse else used.ranges
        if after is not None:
            rest = (b"", after) if self._reverse else (successor(after), b"")
            ranges = [part for one in ranges if not (part := one.within(*rest)).is_empty]
        walks = used.has_gaps and (used.order.index.local or self._schema.has_local_entries)
        if (walks or len(ranges) > 1) and isinstance(target, AsyncClient):
            async with target.snapshot() as snapshot:
                return await self._read(snapshot, after, limit)
        pairs: list[KV] = []
        stored: dict[bytes, bytes | None] = {}
        for one in ranges or [NO_RANGE]:
            if (left := limit - len(pairs)) and walks:
                pairs += [pair async for pair in Walk(target, used.order.place, one, limit=left, reverse=self._reverse)]
            elif left:
                found = await target.lookup(Query((key,), one, left, self._reverse, used.order.follow, key))
                pairs += found.pairs
                stored |= found.values
        if walks:
            named = () if used.order.follow is None else used.order.follow.keys_of(pairs)
            stored = (await target.lookup(Query([*dict.fromkeys(named), key], stable=key))).values
        await self._follow(target, stored[key])
        if used.has_gaps and not walks and any(used.order.place.gap(pair.key) for pair in pairs):
            self._schema.has_local_entries = True
            return await self._read(target, after, limit)
        if self._selected is not used and (self._selected.base, self._selected.ranges) != (used.base, used.ranges):
            return await self._read(target, after, limit)
        if (indexer := self._selected.order.fallback_indexer) is not None:
            pairs, stored = (await self._search(target, indexer, ranges, limit)).first()
        await self._check_types(target, is_empty=not pairs)
        return pairs, stored

    async def _search(self, target: Target, indexer: Indexer[R], ranges: Sequence[KeyRange], limit: int) -> Search[R]:
        search = Search(self._schema, indexer, ranges, limit, self._on_error, reverse=self._reverse)
        async with one_snapshot(target) as view:
            async for key, raw in Walk(view, self._schema.layout.record_place):
                search.add(key, raw)
        return search

    def _records(self, pairs: list[KV], stored: Mapping[bytes, bytes | None], loop: Loop | None = None) -> Iterator[R]:
        prefix = self._schema.layout.records
        for key, value in pairs:
            primary = key[len(prefix) :] if self._index is None else value[1:]
            raw = value if self._index is None else stored[prefix + primary]
            if loop is not None:
                raw = loop.current(key, primary, raw)
            if raw is not None:  # an entry lacks its record while a restore is running
                try:
                    record = self._schema.typed(primary, raw)
                except RecordError as error:
                    self._on_error(error)
                else:
                    yield record

    async def _follow(self, view: Target, stored_definition: bytes | None) -> None:
        """Select the keys by the stored index. Raises an error unless the definition allows the lookup."""
        schema, bounds, found = self._schema, self._bounds, None
        while (order := schema.ready_order(stored_definition, self._index, found)) is None:
            found = await view.get_many([schema.layout.annex, schema.layout.history])
        fields, used = order.index.fields, len(bounds.equal) + self._selected.rows[0].is_bound
        if fields and used > len(fields):
            text = f"is ordered by ({', '.join(fields)}), but the lookup has conditions on {used} fields"
            raise UsageError(f"{subject(self._schema.layout.name, self._index)} {text}")
        if order is not self._selected.order:
            self._selected = selected(order, bounds)

    async def _check_types(self, view: Target, *, is_empty: bool) -> None:
        await check_types(view, self._selected.order, self._selected.rows)
        if is_empty:
            await check_declared_types(view, self._selected.order)

    def _token(self, key: bytes) -> str:
        order = self._selected.order
        name = str(order.name).encode() if order.index.local else b""  # `base` may be that of the records
        text = b"%s%d %d %s" % (name, self._reverse, len(self._selected.base), key)
        digest = hashlib.sha256(text).digest()[:_DIGEST_BYTES]
        return base64.urlsafe_b64encode(digest + key[len(self._selected.base) :]).rstrip(b"=").decode()

    def _key_of(self, token: str) -> bytes:
        if not isinstance(token, str):
            raise TypeError(f"after must be the next_token of a page, not {type(token).__name__}")
        with suppress(ValueError):
            key = self._selected.base + base64.urlsafe_b64decode(token + "==")[_DIGEST_BYTES:]
            if self._token(key) == token:
                return key
        text = "it belongs to another table, index, value or direction, or it is damaged"
        raise PageTokenError(f"{token!r:.80} is not a token of this lookup: {text}")


def one_snapshot(target: Target) -> AbstractAsyncContextManager[Target]:
    """A new snapshot of a client, or the given transaction or snapshot."""
    return target.snapshot() if isinstance(target, AsyncClient) else nullcontext(target)
