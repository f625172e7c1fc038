"""Which stored elements a collection uses. Copies take only these elements, sweeps spare them, and `nokv-node doctor`
counts them."""

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple

from nokv import AsyncSnapshot, AsyncTxn
from nokv.client.lookup import Query
from nokv.client.results import KV
from nokv.gateway.data.chunks import Chunks, before_chunks, chunks_of
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import END, MARK, Kind, Metadata, decode_metadata
from nokv.gateway.data.listing import stored_names
from nokv.gateway.types import lists
from nokv.gateway.types.sorted_sets.sorted_set import MEMBERS, SortedSet
from nokv.gateway.types.streams.group import Group
from nokv.gateway.types.streams.stream import Stream
from nokv.proto.ids import Ts, physical_ms


async def has_placeholder(source: AsyncSnapshot | AsyncTxn, name: bytes, metadata: Metadata) -> bool:
    """Whether the metadata belongs to a large string whose placeholder is stored under the name."""
    placeholder = metadata.placeholder
    return placeholder is not None and (await source.lookup(Query((name,)))).values[name] == placeholder


class ReadOnlyStore(NamedTuple):
    """The Store of a collection that is read outside a command."""

    source: AsyncSnapshot | AsyncTxn

    async def read_elements(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        return dict.fromkeys(keys) | await Chunks(self.source.get_many).join_values(await self.source.get_many(keys))

    async def read_page(self, start: bytes, end: bytes, limit: int, *, reverse: bool) -> list[KV]:
        pairs = [pair async for pair in self.source.scan(start, before_chunks(end), limit=limit, reverse=reverse)]
        return await Chunks(self.source.get_many).join_pairs(pairs)

    def count_write(self, value_bytes: int, added_bytes: int, added_keys: int) -> None:
        raise AssertionError("the collection is read-only")


async def used_ranges(value: bytes | Collection | None) -> list[tuple[bytes, bytes]]:
    """The ranges of subkeys of a value, without the elements of lists and streams that wait for a sweep."""
    if isinstance(value, Collection) and value.kind is Kind.LIST:
        return lists.used_ranges(value)
    if isinstance(value, Collection) and value.kind is Kind.STREAM:
        return await Group.used_ranges(Stream(value))
    return [(b"", END)]


async def checked_collections(snapshot: AsyncSnapshot) -> AsyncIterator[tuple[bytes, bool]]:
    """The name of each collection, and whether it has as many elements as its metadata says. Raises NokvError."""
    async for key, name, kind, _expire_ms in stored_names(snapshot, b"", None, physical_ms(Ts(snapshot.ts))):
        if key.endswith(MARK) and (record := await snapshot.get(key)):
            stored = decode_metadata(record)
            if kind or await has_placeholder(snapshot, name, stored):
                yield name, await _is_complete(snapshot, Collection(ReadOnlyStore(snapshot), name, stored))


async def _is_complete(snapshot: AsyncSnapshot, collection: Collection) -> bool:
    ranges = await used_ranges(collection)
    missing = collection.length
    if collection.kind in (Kind.SET, Kind.ZSET):
        missing *= 2
    if collection.kind is Kind.ZSET:
        if not await SortedSet(collection).index.has_all_nodes():
            return False
        ranges = [(MEMBERS, END)]
    if collection.kind is Kind.STREAM:
        groups = await Group.all_of(stream := Stream(collection))
        missing += stream.state.groups + sum(group.state.consumers + group.state.pending for group in groups)
    prefix = collection.prefix
    keys_only = not collection.stored.has_chunks
    for start, end in ranges:
        async for key, value in snapshot.scan(prefix + start, before_chunks(prefix + end), keys_only=keys_only):
            missing -= 1
            if (chunks := chunks_of(key, value)) and len(await snapshot.get_many(chunks)) < len(chunks):
                return False
    return not missing
