"""A consumer group of a stream, with its consumers and its pending entries.

    "g" shortened(name)                         the GroupState, as JSON
    "m" digest(name) epoch "c" shortened(name)  a Consumer, in MessagePack
    "m" digest(name) epoch "p" id               a Delivery, in MessagePack

The epoch is the number of groups with consumers that were destroyed before this group was created. So the sweep of a
destroyed group never removes the records of a new group with the same name. The stream's current number is usually
still the group's epoch, so a prefetch can guess the subkeys without reading the group.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final, Self

import msgspec
from msgspec import Struct, field

from nokv.gateway.data.collection import PAGE_PAIRS_MAX, READ_AHEAD_FACTOR
from nokv.gateway.data.layout import END, encode, shortened
from nokv.gateway.types.bounds import Bounds
from nokv.gateway.types.streams.ids import ID_BYTES, ID_MAX, id_at
from nokv.gateway.types.streams.stream import COUNTED_ENTRIES_MAX, UNKNOWN, Stream
from nokv.proto.gateway_keys import GROUPS


class GroupState(Struct, array_like=True):
    """The record of a group."""

    name: bytes
    epoch: int
    last: int
    """The id of the last delivered entry."""
    read: int
    """The counter `entries-read` of Redis 7.0. It misses entries that were trimmed before the group has read them."""
    consumers: int = 0
    pending: int = 0
    bounds: Bounds = field(default_factory=Bounds)
    """The bounds of the pending entries."""
    passed: int = UNKNOWN
    """The stream's `added` minus the entries after `last`. It is outdated once an entry after `last` is removed.

    Groups of 0.9 and older lack this field.
    """


class Consumer(Struct, array_like=True):
    """The record of a consumer."""

    name: bytes
    seen_ms: int
    pending: int = 0


class Delivery(Struct, array_like=True, frozen=True):
    """The record of an entry that is not acknowledged yet."""

    consumer: bytes
    time_ms: int
    count: int

    def idle_ms(self, now_ms: int) -> int:
        """The time since the last delivery."""
        return max(0, now_ms - self.time_ms)


_decode_group: Final = msgspec.json.Decoder(GroupState).decode
_decode_consumer: Final = msgspec.msgpack.Decoder(Consumer).decode
_decode_delivery: Final = msgspec.msgpack.Decoder(Delivery).decode


class Group:
    """A group during one command, which calls `save` after its changes."""

    def __init__(self, stream: Stream, state: GroupState) -> None:
        self.stream: Final = stream
        self.state: Final = state
        self.subkey: Final = GROUPS + shortened(state.name)
        self._collection: Final = stream.collection
        self._prefix: Final = b"m" + blake2b(state.name, digest_size=16).digest() + state.epoch.to_bytes(6)

    @classmethod
    def new(cls, stream: Stream, name: bytes) -> Self:
        """A group that is not stored yet."""
        return cls(stream, GroupState(name, stream.state.destroyed_groups, 0, UNKNOWN))

    @classmethod
    async def find(cls, stream: Stream | None, name: bytes) -> Self | None:
        """An existing group."""
        if stream is None or not stream.state.groups:
            return None
        record = await stream.collection.get(GROUPS + shortened(name))
        return None if record is None else cls(stream, _decode_group(record))

    @classmethod
    async def all_of(cls, stream: Stream) -> list[Self]:
        """The groups of a stream, ordered by name."""
        # Scan without a limit, because during a restore there may be more groups than `State.groups` says.
        pairs = await stream.collection.scan(GROUPS, b"h")
        return sorted((cls(stream, _decode_group(record)) for _, record in pairs), key=lambda one: one.state.name)

    @classmethod
    async def used_ranges(cls, stream: Stream) -> list[tuple[bytes, bytes]]:
        """The ranges of subkeys that have the entries and groups of a stream. Trimmed entries and destroyed groups that
        wait for a sweep lie outside them."""
        state = stream.state
        groups = await cls.all_of(stream)
        ranges = [(stream.subkey(state.first), stream.subkey(state.last) + b"\0")] if stream.length else []
        ranges += [(one.subkey, one.subkey + b"\0") for one in groups]
        return ranges + [(one._prefix, one._prefix + END) for one in groups if one.state.consumers]

    def save(self) -> None:
        """Write the state."""
        self._collection.put(self.subkey, msgspec.json.encode(self.state))

    def destroy(self) -> None:
        """Remove the group with all its records."""
        self._collection.delete(self.subkey)
        self.stream.state.groups -= 1
        if self.state.consumers:
            self._collection.discard(self._prefix, self._prefix + END)
            self.stream.state.destroyed_groups += 1
        self.stream.save()

    async def move_to(self, entry_id: int, read: int) -> None:
        """Let the group continue after an id. `read` is the argument ENTRIESREAD."""
        stream = self.stream
        self.state.last = entry_id
        self.state.read = read
        if entry_id == stream.state.last:
            self.state.passed = stream.state.added
        elif read == UNKNOWN or entry_id > stream.state.last:  # the group skips entries that are added up to the id
            self.state.passed = UNKNOWN
        elif (unread := await stream.count_above(entry_id)) is not None:
            self.state.passed = stream.state.added - unread
        else:
            self.state.passed = read if 0 <= stream.state.added - read <= stream.length else UNKNOWN

    def advance(self, entry_id: int) -> None:
        """Record that the group has read the next entry."""
        unread = 1 if entry_id == self.stream.state.last else self._known_lag()
        self.state.passed = UNKNOWN if unread is None else self.stream.state.added - unread + 1

        is_counted = self.state.read != UNKNOWN and not self.stream.has_deletions_from(entry_id)
        self.state.read = self.state.read + 1 if is_counted else self.stream.added_until(entry_id)
        self.state.last = entry_id

    async def lag(self) -> int | None:
        """The number of entries that the group has not read. Returns None if it is unknown."""
        stream = self.stream
        is_counted = self.state.read != UNKNOWN and not stream.has_deletions_from(self.state.last)
        if not is_counted and stream.added_until(self.state.last) == UNKNOWN:  # Redis does not know the number either
            return None if await stream.scan(1, self.state.last + 1) else 0

        if (lag := self._known_lag()) is not None:
            return lag
        # `read` gives the right number unless entries were trimmed before the group has read them.
        by_read = stream.state.added - self.state.read
        is_possible = is_counted and 0 <= by_read <= stream.length
        if is_possible and stream.state.added == stream.length > COUNTED_ENTRIES_MAX:
            return by_read
        if (lag := await stream.count_above(self.state.last)) is not None:
            return lag
        return by_read if is_possible else None

    def _known_lag(self) -> int | None:
        """The number of unread entries, if it is known without a read."""
        stream = self.stream
        if not stream.length or self.state.last >= stream.state.last:
            return 0
        if self.state.last < stream.state.first:
            return stream.length
        if self.state.passed == UNKNOWN or stream.has_deletions_from(self.state.last + 1):
            return None
        unread = stream.state.added - self.state.passed
        return unread if 0 <= unread <= stream.length else None  # XSETID of a gateway of 0.9 does not reset `passed`

    # ---- consumers --------------------------------------------------------------------------------------------------

    def consumer_subkey(self, name: bytes) -> bytes:
        """The subkey of a consumer."""
        return self._prefix + b"c" + shortened(name)

    async def consumer(self, name: bytes) -> Consumer | None:
        """An existing consumer."""
        record = await self._collection.get(self.consumer_subkey(name))
        return None if record is None else _decode_consumer(record)

    async def consumers(self) -> list[Consumer]:
        """All consumers, ordered by name."""
        pairs = await self._collection.scan(self._prefix + b"c", self._prefix + b"d", limit=self.state.consumers)
        return sorted((_decode_consumer(record) for _, record in pairs), key=lambda one: one.name)

    async def touch(self, name: bytes, now_ms: int) -> None:
        """Record that a consumer is active, and create it if necessary."""
        old = await self.consumer(name)
        self.state.consumers += old is None
        self._collection.put(self.consumer_subkey(name), encode(Consumer(name, now_ms, old.pending if old else 0)))

    async def delete_consumer(self, consumer: Consumer) -> None:
        """Remove a consumer and its pending entries."""
        await self.acknowledge(list(await self.pending(consumer.pending, consumer=consumer.name)))
        self._collection.delete(self.consumer_subkey(consumer.name))
        self.state.consumers -= 1

    # ---- pending entries --------------------------------------------------------------------------------------------

    def delivery_subkey(self, entry_id: int) -> bytes:
        """The subkey of a pending entry."""
        return self._prefix + b"p" + entry_id.to_bytes(ID_BYTES)

    async def deliveries(self, ids: Iterable[int]) -> dict[int, Delivery]:
        """The entries among `ids` that are pending."""
        bounds = self.state.bounds
        subkeys = [subkey for subkey in map(self.delivery_subkey, ids) if bounds.low <= subkey < bounds.high]
        pairs = zip(subkeys, await self._collection.get_many(subkeys), strict=True)
        return {id_at(subkey): _decode_delivery(record) for subkey, record in pairs if record is not None}

    async def pending(
        self,
        limit: int,
        first: int = 0,
        last: int = ID_MAX,
        *,
        consumer: bytes | None = None,
        until_ms: int | None = None,
    ) -> dict[int, Delivery]:
        """The first pending entries of an interval; optionally those of a consumer, or those delivered until a time."""
        owner = self.state if consumer is None else await self.consumer(consumer)
        found: dict[int, Delivery] = {}
        size = limit = min(limit, owner.pending if owner else 0)
        while len(found) < limit and first <= last:
            start, end = self.delivery_subkey(first), self.delivery_subkey(last) + b"\0"
            if not (page := await self.state.bounds.scan(self._collection, start, end, min(size, PAGE_PAIRS_MAX))):
                break
            for subkey, record in page:
                delivery = _decode_delivery(record)
                is_idle = until_ms is None or delivery.time_ms <= until_ms
                if len(found) < limit and is_idle and consumer in (None, delivery.consumer):
                    found[id_at(subkey)] = delivery
            first = id_at(page[-1][0]) + 1
            size = READ_AHEAD_FACTOR * len(page)
        return found

    async def outermost_pending(self, *, reverse: bool) -> int:
        """The lowest pending id, or with `reverse` the highest. REQUIRES: an entry is pending."""
        return id_at((await self.state.bounds.scan(self._collection, b"", END, 1, reverse=reverse))[0][0])

    async def deliver(self, deliveries: dict[int, Delivery]) -> None:
        """Make entries pending for existing consumers, also if other consumers have them."""
        old = await self.deliveries(deliveries)
        for entry_id, delivery in deliveries.items():
            subkey = self.delivery_subkey(entry_id)
            self._collection.put(subkey, encode(delivery), is_new=entry_id not in old)
            self.state.bounds.include(subkey)
        await self._count(old.values(), -1)
        await self._count(deliveries.values(), 1)

    async def acknowledge(self, ids: Sequence[int]) -> int:
        """Remove pending entries. Returns the number that were pending."""
        old = await self.deliveries(ids)
        for entry_id in old:
            self._collection.delete(self.delivery_subkey(entry_id))
        await self._count(old.values(), -1)
        if self.state.pending:
            await self.state.bounds.removed(self._collection, list(map(self.delivery_subkey, old)))
        else:
            self.state.bounds = Bounds()
        return len(old)

    async def _count(self, deliveries: Iterable[Delivery], sign: int) -> None:
        counts = Counter(self.consumer_subkey(delivery.consumer) for delivery in deliveries)
        for subkey, record in zip(counts, await self._collection.get_many(list(counts)), strict=True):
            assert record is not None, "a pending entry has no consumer"
            consumer = _decode_consumer(record)
            consumer.pending += sign * counts[subkey]
            self._collection.put(subkey, encode(consumer))
        self.state.pending += sign * counts.total()
