"""Lists the names in a range of stored keys. Tables and the elements of a large collection are skipped, not read."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

import nokv
from nokv import AsyncClient, AsyncSnapshot, AsyncTxn
from nokv.client.key_range import KeyRange, prefix_end, successor
from nokv.client.lookup import Query
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import END, MARK, Kind, Sweep, decode_metadata, encode, stored_keys
from nokv.gateway.data.reserved import has_reserved_form, reserved_in_page
from nokv.proto.library_keys import TABLE

PAGE_KEYS: Final = 512
OVERDUE_MS: Final = 60_000
"""A collection that is still stored this long after its expiry probably lacks its Sweep."""

_Source = AsyncClient | AsyncSnapshot | AsyncTxn


class Listed(NamedTuple):
    """A name with its stored key, which gives the order.

    `kind` is None for a collection that has expired, is hidden by a string, or is already listed through its
    placeholder.
    """

    key: bytes
    name: bytes
    kind: Kind | None
    expire_ms: int = 0


async def stored_names(
    source: _Source,
    start: bytes,
    end: bytes | None,
    now_ms: int,
    expected: int = PAGE_KEYS,
    db: AsyncClient | None = None,
    between_pages: Callable[[], Awaitable[None]] | None = None,
) -> AsyncIterator[Listed]:
    """The names whose stored keys lie in a range, except for those of tables, queues and locks.

    Args:
        expected: how many names the caller probably takes.
        db: writes the missing sweeps of expired collections.
        between_pages: is also called after a page without names, which has only elements of deleted collections.
    """
    limit = min(expected, PAGE_KEYS)
    while end is None or start < end:
        page = {pair.key: pair.expire_ms async for pair in source.scan(start, end, limit=limit, keys_only=True)}
        is_last = len(page) < limit
        rest = (end or b"") if is_last else _next_start(max(page))
        reserved = await reserved_in_page(source.lookup, page, KeyRange(start, rest))
        page = {key: expire_ms for key, expire_ms in page.items() if key not in reserved}

        records = await _metadata_records(source, page)
        if db is not None:
            await _plan_overdue_sweeps(db, records, now_ms)
        for listed in await _names_in_page(source, start, page, records, now_ms):
            yield listed

        if is_last:
            return
        if between_pages is not None:
            await between_pages()
        start = rest
        limit = min(4 * limit, PAGE_KEYS)


def _next_start(last: bytes) -> bytes:
    """Where a listing continues after a page that ends with this key."""
    if table := TABLE.match(last):
        return prefix_end(table[0])
    name, mark, _element = last.partition(MARK)
    return name + MARK + END if mark else successor(last)


async def _metadata_records(source: _Source, keys: Iterable[bytes]) -> Mapping[bytes, bytes]:
    """Read those of the stored keys that hold the metadata of a collection."""
    parts = [key.partition(MARK) for key in keys]
    wanted = [name + MARK for name, mark, element in parts if name and mark and not element]
    return await source.get_many(wanted) if wanted else {}


async def _names_in_page(
    source: _Source, start: bytes, page: Mapping[bytes, int], records: Mapping[bytes, bytes], now_ms: int
) -> list[Listed]:
    """The strings and collections of a page that begins at `start`. `page` has the expiry of each stored key."""
    collections = {key: decode_metadata(record) for key, record in records.items()}
    names = {key: metadata.name(key.removesuffix(MARK)) for key, metadata in collections.items()}

    last = max(page, default=start)
    outside = [name for name in names.values() if not start <= name <= last and name in stored_keys(name)]
    strings = {*page, *((await source.lookup(Query(outside))).present(outside) if outside else ())}

    listed = []
    for key, expire_ms in page.items():
        if MARK not in key:
            listed.append(Listed(key, key, Kind.STRING, expire_ms))
        elif (metadata := collections.get(key)) is not None and not has_reserved_form(names[key]):
            is_gone = names[key] in strings or metadata.placeholder or metadata.has_expired(now_ms)
            listed.append(Listed(key, names[key], None if is_gone else metadata.kind, metadata.expire_ms))
    return listed


async def _plan_overdue_sweeps(db: AsyncClient, records: Mapping[bytes, bytes], now_ms: int) -> None:
    """Write a Sweep for each collection that has expired long ago.

    The Sweep may be missing after a restore, because a backup of a prefix contains collections but not their sweeps.
    Writing an existing Sweep again is harmless.
    """
    sweeps = {}
    for key, record in records.items():
        if (metadata := decode_metadata(record)).has_expired(now_ms - OVERDUE_MS):
            sweep = Sweep(key.removesuffix(MARK), metadata.generation)
            sweeps[sweep.key(metadata.sweep_ms)] = encode(sweep)
    if sweeps:
        with suppress(nokv.NokvError):  # the next listing tries again
            await db.put_many(sweeps)


async def current_names(store: Keyspace, start: bytes, end: bytes | None) -> AsyncIterator[Listed]:
    """Like `stored_names`, with the changes of a transaction, whose commit then depends on the range."""
    store.tx.make_serializable()
    await store.start()
    kinds = {name: store.kind(name) for name in store.loaded() if store.is_changed(name)}
    own = [Listed(stored_keys(name)[kind is not Kind.STRING], name, kind) for name, kind in kinds.items() if kind]
    own = sorted((one for one in own if start <= one.key and (end is None or one.key < end)), reverse=True)
    async for stored in stored_names(store.tx, start, end, store.now_ms):
        while own and own[-1].key <= stored.key:
            yield own.pop()
        if stored.name not in kinds:
            yield stored
    while own:
        yield own.pop()
