"""Lookups: the records in a range of the primary key or of an index.

Each call reads the definition, the entries and the records at one timestamp. So it finds either a complete index or an
error, and every record has the value under which it was found.
"""

import base64
import hashlib
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from typing import Any, Final, Generic, NoReturn, TypeVar, cast

from nokv.client._async.client import AsyncClient
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.space_calls import AsyncReadable
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.client.lookup import NO_RANGE, Query
from nokv.client.results import KV
from nokv.client.routing.key_range import KeyRange, successor
from nokv.proto.kv import Follow
from nokv.tables import values
from nokv.tables._async.conditions import Row, check_types
from nokv.tables.bounds import Bounds, selected_ranges
from nokv.tables.errors import subject
from nokv.tables.results import Page
from nokv.tables.schema import Schema

R = TypeVar("R")

FIRST_CHUNK: Final = 32
CHUNK_MAX: Final = 512
"""Records that an iteration fetches at once. It begins with few, because many loops end early."""
_DIGEST_BYTES: Final = 6


class AsyncSelection(Generic[R]):
    """The result of `find` and `scan`. It reads when it is iterated with `async for`, or when a method is called.

    Each of these raises:
        IndexNotReadyError: the index is being built.
        TableError: the table or the index does not exist, or this program declares it differently.
        TypeError: a value or bound has a type that its field does not have.
        CodecError: a record cannot be decoded.
        NokvError: a request has failed.
    """

    def __init__(
        self, target: AsyncReadable, schema: Schema[Any, R], index: str | None, bounds: Bounds, *, reverse: bool
    ) -> None:
        """`index` None: the primary key. Raises UsageError, TypeError or CodecError if a bound is invalid."""
        self._target = target
        self._schema = schema
        self._index = index
        self._reverse = reverse
        equal, prefix, start, end = bounds
        first = values.columns_of(values.value_of(equal))
        limits = [values.columns_of(bound) for bound in (prefix, start, end) if bound is not None]
        self._fields_used = len(equal) + bool(limits)
        self._rows = [Row(first + limit, is_bound=True) for limit in limits] or [Row(first)]
        base = schema.layout.records if index is None else schema.layout.entries(index)
        self._base = base + values.encode(first)
        self._ranges = selected_ranges(self._base, bounds)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} in {subject(self._schema.layout.name, self._index)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError("a selection has not read anything yet, so it has no truth value: use first() or count()")

    async def __aiter__(self) -> AsyncIterator[R]:
        """The records, from one snapshot, however long the iteration takes."""
        after, size = None, FIRST_CHUNK
        if isinstance(self._target, AsyncClient):  # a short selection needs no snapshot that lasts
            pairs, records = await self._read(self._target, after, size)
            if len(pairs) < size:
                for record in records:
                    yield record
                return
        async with one_snapshot(self._target) as view:
            while True:
                pairs, records = await self._read(view, after, size)
                for record in records:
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
            pairs, records = await self._read(self._target, after, 1)
            if records or not pairs:
                return records[0] if records else None
            after = pairs[0].key

    async def count(self) -> int:
        """The number of records. This reads all their keys, because a stored counter could not follow their expiry."""
        found = 0
        async with one_snapshot(self._target) as view:
            await self._check(view, await view.get(self._schema.layout.definition))
            for low, high in self._ranges:
                async for _ in view.scan(low, high, keys_only=True, page=10_000):
                    found += 1
        return found

    async def page(self, size: int, *, after: str | None = None) -> Page[R]:
        """The first `size` records, or those after the page whose `next_token` is `after`.

        Raises:
            UsageError: `size` is below 1, or the token belongs to another index, other values or the other direction.
        """
        if not isinstance(size, int) or size < 1:
            raise UsageError(f"the size of a page must be an int above 0, not {size!r:.80}")
        last = None if after is None else self._key_of(after)
        pairs, records = await self._read(self._target, last, size + 1, decoded=size)
        return Page(records, self._token(pairs[size - 1].key) if len(pairs) > size else None)

    async def _read(
        self, target: AsyncReadable, after: bytes | None, limit: int, *, decoded: int | None = None
    ) -> tuple[list[KV], list[R]]:
        """The next entries (the next records if there is no index), and the records of the first `decoded` of them.

        The same round trip reads the definition, which must allow the lookup.
        """
        schema, layout = self._schema, self._schema.layout
        ranges = self._ranges[::-1] if self._reverse else self._ranges
        if after is not None:
            ranges = [
                (low, min(high, after)) if self._reverse else (max(low, successor(after)), high) for low, high in ranges
            ]
        wanted = [KeyRange(low, high) for low, high in ranges if low < high] or [NO_RANGE]
        follow = None if self._index is None else Follow(layout.records, 1)
        pairs: list[KV] = []
        stored: dict[bytes, bytes | None] = {}
        async with one_snapshot(target) if len(wanted) > 1 else nullcontext(target) as view:
            for one in wanted:
                if len(pairs) < limit:
                    query = Query(
                        (layout.definition,), one, limit - len(pairs), self._reverse, follow, layout.definition
                    )
                    found = await cast("AsyncClient | AsyncTxn | AsyncSnapshot", view).lookup(query)
                    pairs += found.pairs
                    stored |= found.values
            await self._check(view, stored[layout.definition])
        # An entry lacks its record while a restore is running.
        raws = pairs[:decoded] if follow is None else [(key, stored[key]) for key in follow.keys_of(pairs[:decoded])]
        return pairs, [schema.decoded(key[len(layout.records) :], raw) for key, raw in raws if raw is not None]

    async def _check(self, view: AsyncReadable, stored_definition: bytes | None) -> None:
        """Raises an error unless the definition allows the lookup, and the bounds have the types of their fields."""
        schema, layout = self._schema, self._schema.layout
        definition = schema.definition(stored_definition)
        fields = definition.key if self._index is None else schema.ready_index(definition, self._index).fields
        if fields and self._fields_used > len(fields):
            text = f"is ordered by ({', '.join(fields)}), but the lookup has conditions on {self._fields_used} fields"
            raise UsageError(f"{subject(layout.name, self._index)} {text}")
        await check_types(view, schema, self._index, fields, self._rows)

    def _token(self, key: bytes) -> str:
        digest = hashlib.sha256(b"%d %d %s" % (self._reverse, len(self._base), key)).digest()[:_DIGEST_BYTES]
        return base64.urlsafe_b64encode(digest + key[len(self._base) :]).rstrip(b"=").decode()

    def _key_of(self, token: str) -> bytes:
        if not isinstance(token, str):
            raise TypeError(f"after must be the next_token of a page, not {type(token).__name__}")
        with suppress(ValueError):
            key = self._base + base64.urlsafe_b64decode(token + "==")[_DIGEST_BYTES:]
            if self._token(key) == token:
                return key
        text = "it belongs to another table, index, value or direction, or it is damaged"
        raise UsageError(f"{token!r:.80} is not a token of this lookup: {text}")


def one_snapshot(target: AsyncReadable) -> AbstractAsyncContextManager[AsyncReadable]:
    """A new snapshot of a client, or the given transaction or snapshot."""
    return target.snapshot() if isinstance(target, AsyncClient) else nullcontext(target)
