"""The entries of a stream, and the state in its metadata.

    "e" epoch id        the fields and values of an entry, as a list in MessagePack

Trimmed entries may remain in the store until they are swept, so all reads begin at `State.first`.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, Self

import msgspec
from msgspec import Struct

from nokv.gateway.call import Call
from nokv.gateway.data.collection import PAGE_PAIRS_MAX, Collection
from nokv.gateway.data.layout import Kind, encode
from nokv.gateway.resp import Reply
from nokv.gateway.types.streams.ids import ID_BYTES, ID_MAX, id_at, text_of

BLOCK_ENTRIES: Final = 100
"""An approximate trim removes only whole *blocks* of this many entries, like Redis with its default
`stream-node-max-entries`."""
DELETED_ENTRIES_MAX: Final = 2 * BLOCK_ENTRIES
"""Maximum number of entries that a trim deletes itself. A larger trim leaves its entries to a sweep."""
COUNTED_ENTRIES_MAX: Final = 10_000
COUNTED_BYTES_MAX: Final = 4 << 20
"""A count of the entries on one side of an id ends at these limits, so that XINFO stays fast for a long stream."""
UNKNOWN: Final = -1
"""Marks that the number of entries which a group has read is not known."""


class State(Struct, array_like=True):
    """The state of a stream. It is stored as JSON, because MessagePack has no numbers as large as an id."""

    first: int = 0
    """The id of the first entry, or 0 if the stream is empty."""
    last: int = 0
    """The highest id that was given to an entry."""
    deleted_max: int = 0
    added: int = 0
    block_last: int = 0
    """A lower bound for the id of the last entry of the first block (see BLOCK_ENTRIES).

    An approximate trim with a lower MINID cannot remove a whole block, and so needs no read.
    """
    epoch: int = 0
    """A part of each entry's subkey.

    It changes when XSETID allows old ids again, so that a pending sweep cannot remove new entries with these ids.
    """
    groups: int = 0
    destroyed_groups: int = 0


_decode_state: Final = msgspec.json.Decoder(State).decode
_decode_fields: Final = msgspec.msgpack.Decoder(list[bytes]).decode


class Entry(NamedTuple):
    """An entry with its encoded fields."""

    id: int
    fields: bytes

    def reply(self) -> Reply:
        """The entry in a reply."""
        return [text_of(self.id), _decode_fields(self.fields)]


class Stream:
    """A stream during one command, which calls `save` after its changes."""

    def __init__(self, collection: Collection) -> None:
        self.collection: Final = collection
        self.state: Final = _decode_state(collection.state) if collection.state else State()

    @classmethod
    def find(cls, call: Call, key: bytes) -> Self | None:
        """An existing stream. Raises CommandError if the key has another type."""
        collection = call.store.find(key, Kind.STREAM)
        return None if collection is None else cls(collection)

    @property
    def length(self) -> int:
        """The number of entries."""
        return self.collection.length

    def save(self) -> None:
        """Write the state."""
        self.collection.state = msgspec.json.encode(self.state)

    def subkey(self, entry_id: int) -> bytes:
        """The subkey of an entry."""
        return b"e" + self.state.epoch.to_bytes(6) + entry_id.to_bytes(ID_BYTES)

    async def get_many(self, ids: Sequence[int]) -> dict[int, Entry]:
        """The entries that exist."""
        ids = [one for one in ids if 0 < self.state.first <= one <= self.state.last]
        values = await self.collection.get_many([self.subkey(one) for one in ids])
        return {one: Entry(one, value) for one, value in zip(ids, values, strict=True) if value is not None}

    async def scan(self, limit: int, first: int = 0, last: int = ID_MAX, *, reverse: bool = False) -> list[Entry]:
        """The first entries with `first <= id <= last`."""
        first = max(first, self.state.first)
        last = min(last, self.state.last)
        if first > last:
            return []
        start, end = self.subkey(first), self.subkey(last) + b"\0"
        pairs = await self.collection.scan(start, end, limit=min(limit, self.length), reverse=reverse)
        return [Entry(id_at(subkey), value) for subkey, value in pairs]

    def append(self, entry_id: int, fields: Sequence[bytes]) -> None:
        """Add an entry whose id is above `State.last`."""
        self.collection.put(self.subkey(entry_id), encode(fields), is_new=True)
        self.collection.length += 1
        self.state.first = self.state.first or entry_id
        self.state.last = entry_id
        self.state.added += 1

    async def delete(self, ids: Sequence[int]) -> int:
        """Remove entries. Returns the number that existed."""
        found = await self.get_many(ids)
        for entry_id in found:
            self.collection.delete(self.subkey(entry_id))
        self.collection.length -= len(found)
        self.state.deleted_max = max([self.state.deleted_max, *found])
        if self.state.first in found:
            self.state.first = (await self.scan(1, self.state.first + 1))[0].id if self.length else 0
        return len(found)

    async def count_below(self, entry_id: int, limit: int) -> int:
        """The number of entries with lower ids. The count may stop when it exceeds `limit`."""
        if entry_id > self.state.last:
            return self.length
        count = 0
        first = 0
        while count <= limit and (page := await self.scan(PAGE_PAIRS_MAX, first, entry_id - 1)):
            count = count + len(page)
            first = page[-1].id + 1
        return count

    async def count_above(self, entry_id: int) -> int | None:
        """The number of entries with higher ids, or None if too many entries lie on both sides of the id."""
        state = self.state
        if not self.length or entry_id >= state.last:
            return 0
        if entry_id < state.first:
            return self.length
        if (above := await self._count_few(entry_id + 1, state.last)) is not None:
            return above
        others = await self._count_few(state.first, entry_id)
        return None if others is None else self.length - others

    async def _count_few(self, first: int, last: int) -> int | None:
        count = 0
        size_bytes = 0
        async for page in self.collection.pages(self.subkey(first), self.subkey(last) + b"\0"):
            count += len(page)
            size_bytes += sum(len(value) for _, value in page)
            if count > COUNTED_ENTRIES_MAX or size_bytes > COUNTED_BYTES_MAX:
                return None
        return count

    async def has_block_below(self, entry_id: int) -> bool:
        """Whether all entries, or at least BLOCK_ENTRIES, have lower ids."""
        state = self.state
        if self.length < BLOCK_ENTRIES or not max(state.first, state.block_last) < entry_id <= state.last:
            return entry_id > state.last
        state.block_last = (await self.scan(BLOCK_ENTRIES))[-1].id
        return state.block_last < entry_id

    async def trim(self, count: int) -> None:
        """Remove the first entries."""
        kept = self.length - count
        if not kept:
            first = 0
        elif count <= max(kept, DELETED_ENTRIES_MAX):
            first = (await self.scan(count + 1))[-1].id
        else:
            first = (await self.scan(kept, reverse=True))[-1].id
        if count <= DELETED_ENTRIES_MAX:
            for entry in await self.scan(count):
                self.collection.delete(self.subkey(entry.id))
        else:
            last = first - 1 if kept else self.state.last
            self.collection.discard(self.subkey(self.state.first), self.subkey(last) + b"\0")
        self.collection.length = kept
        self.state.first = first

    def has_deletions_from(self, entry_id: int) -> bool:
        """Whether XDEL may have left a gap at or after an id."""
        return self.length > 0 and self.state.deleted_max >= max(entry_id, self.state.first)

    def added_until(self, entry_id: int) -> int:
        """The number of entries that were ever added up to an id, or UNKNOWN."""
        state = self.state
        if not state.added or entry_id == state.last or (not self.length and entry_id < state.last):
            return state.added
        if state.deleted_max < state.first and entry_id <= state.first:
            return state.added - self.length + (entry_id == state.first)
        return UNKNOWN


async def replies_of(call: Call, entries: Sequence[Entry]) -> list[Reply]:
    """Any number of entries in a reply."""
    return [entry.reply() async for entry in call.session.share.time_slice().paced(entries)]
