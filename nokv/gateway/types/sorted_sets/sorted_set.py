"""A sorted set as two indexes, by member and by score. rank_index.py counts the positions in the index by score.

    "m" digest(member)          the position of the member, which is its subkey in the other index
    "s" score head [tail]       the member without its head

The head is the first HEAD_BYTES of the member. The tail abbreviates the rest of the member. The tail begins with the
offset at which the rest first differs from `State.reference`, and whether the rest is lower or higher. The next
TAIL_BYTES follow, and then a digest if the member is even longer. So even members with a long common beginning, such as
the messages of a job queue, are stored in their order. Positions that differ only in the digest are a tie, which a scan
reads completely and sorts.
"""

from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, Self

import msgspec
from msgspec import Struct, field

from nokv.gateway.call import Call
from nokv.gateway.data.collection import PAGE_PAIRS_MAX, READ_AHEAD_FACTOR, Collection
from nokv.gateway.data.layout import DIGEST_BYTES, Kind, encode
from nokv.gateway.resp import Reply
from nokv.gateway.types.bounds import Bounds
from nokv.gateway.types.sorted_sets.rank_index import Bucket, Change, RankIndex, Tree
from nokv.gateway.types.sorted_sets.scores import SCORE_BYTES, decode_score, encode_score

MEMBERS: Final = b"m"
SCORES: Final = b"s"
SCORES_END: Final = b"t"
HEAD_BYTES: Final = 48
TAIL_BYTES: Final = 50
REFERENCE_BYTES_MAX: Final = 1024
"""The limit for `State.reference`. It is small because each change of the set writes the reference again."""
SKIPPED_ITEMS_MAX: Final = 64
"""Up to this many items are skipped with a scan, which is faster than a search in the rank index."""
_HEAD_AT: Final = len(SCORES) + SCORE_BYTES
_BRANCH_BYTES: Final = 2
_DIGEST_AT: Final = _HEAD_AT + HEAD_BYTES + _BRANCH_BYTES + TAIL_BYTES


class State(Struct, array_like=True):
    """The state of a sorted set."""

    bounds: Bounds = field(default_factory=Bounds)
    reference: bytes = b""
    """The bytes after the head of the first added member that was longer than HEAD_BYTES."""
    tree: Tree = field(default_factory=Tree)


_decode_state: Final = msgspec.msgpack.Decoder(State).decode


class Item(NamedTuple):
    """A member with its score. Items compare in the order of a sorted set."""

    score: float
    member: bytes

    @classmethod
    def stored(cls, position: bytes, rest: bytes) -> Self:
        """The item of a pair in the index by score."""
        return cls(_score_at(position), position[_HEAD_AT : _HEAD_AT + HEAD_BYTES] + rest)


class SortedSet:
    """A sorted set during one command."""

    def __init__(self, collection: Collection) -> None:
        self.collection: Final = collection
        self._state: Final = _decode_state(collection.state) if collection.state else State()
        self._bounds: Final = self._state.bounds
        self.index: Final = RankIndex(collection, self._bounds, self._state.tree)

    @classmethod
    def find(cls, call: Call, key: bytes) -> Self | None:
        """An existing sorted set. Raises CommandError if the key has another type."""
        collection = call.store.find(key, Kind.ZSET)
        return None if collection is None else cls(collection)

    @property
    def length(self) -> int:
        """The number of members."""
        return self.collection.length

    def position(self, item: Item) -> bytes:
        """The subkey of an item in the index by score."""
        start = SCORES + encode_score(item.score) + item.member[:HEAD_BYTES]
        rest = item.member[HEAD_BYTES:]
        reference = self._state.reference
        if not rest:
            return start
        size = min(len(rest), len(reference))
        common = (8 * size - (int.from_bytes(rest[:size]) ^ int.from_bytes(reference[:size])).bit_length()) // 8
        branch = common if rest < reference else 2 * REFERENCE_BYTES_MAX - common
        digest = blake2b(rest, digest_size=DIGEST_BYTES).digest() if len(rest) > common + TAIL_BYTES else b""
        return start + branch.to_bytes(_BRANCH_BYTES) + rest[common : common + TAIL_BYTES] + digest

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def scores(self, members: Sequence[bytes]) -> list[float | None]:
        """The scores of members, in their order."""
        positions = await self.collection.get_many(list(map(member_subkey, members)))
        return [None if position is None else _score_at(position) for position in positions]

    async def items_at(self, positions: Sequence[bytes]) -> list[Item]:
        """The items at these positions, which were read from the index by member."""
        long = [position for position in positions if len(position) > _HEAD_AT + HEAD_BYTES]
        rests = dict(zip(long, await self.collection.get_many(long), strict=True))
        return [Item.stored(position, rests.get(position) or b"") for position in positions]

    def score_bounds(self) -> tuple[float, float]:
        """A lower and an upper bound for the scores of all items."""
        return _score_at(self._bounds.low), _score_at(self._bounds.high)

    def is_within(self, start: bytes, end: bytes) -> bool:
        """Whether a range is known to contain all items."""
        return start <= self._bounds.low and self._bounds.high <= end

    async def pages(
        self, start: bytes = SCORES, end: bytes = SCORES_END, wanted: int = PAGE_PAIRS_MAX, *, reverse: bool = False
    ) -> AsyncIterator[list[Item]]:
        """The items of a range of positions, page by page.

        `wanted` is the number of items that the caller probably needs. REQUIRES: no end of the range lies inside a tie
        (see `tie_of`).
        """
        # Read one pair more than wanted, to see whether the last wanted item belongs to a tie.
        limit, tie = wanted + 1, list[tuple[bytes, bytes]]()
        while True:
            limit = min(limit, PAGE_PAIRS_MAX)
            pairs = await self._bounds.scan(self.collection, start, end, limit, reverse=reverse)
            if len(pairs) < limit:
                yield _items(tie + pairs, reverse=reverse)
                return
            last = pairs[-1][0]
            low, high = tie_of(last)
            complete = [pair for pair in pairs if not low <= pair[0] < high]
            if complete or (tie and not low <= tie[0][0] < high):
                yield _items(tie + complete, reverse=reverse)
                tie = []
            tie += pairs[len(complete) :]
            start, end = (start, last) if reverse else (last + b"\0", end)
            limit *= READ_AHEAD_FACTOR

    async def ranks(self, start: int, stop: int, *, reverse: bool = False) -> list[Item]:
        """The items with `start <= rank < stop`. With `reverse`, ranks count from the highest item."""
        stop = min(stop, self.length)
        if start >= stop:
            return []
        if reverse:
            return (await self.ranks(self.length - stop, self.length - start))[::-1]
        if min(start, self.length - stop) <= SKIPPED_ITEMS_MAX:
            low, high, ranks = Bucket(SCORES, SCORES_END, range(self.length))
        else:
            low, high, ranks = await self.index.bucket_at(start)
        if 0 <= ranks.stop - stop < start - ranks.start:  # the upper end is nearer
            high, rank = await self._outside_ties(high, ranks.stop, upward=True)
            return (await self.first(SCORES, high, rank - start, reverse=True))[rank - stop :][::-1]
        low, rank = await self._outside_ties(low, ranks.start, upward=False)
        return (await self.first(low, SCORES_END, stop - rank))[start - rank :]

    async def _outside_ties(self, separator: bytes, rank: int, *, upward: bool) -> tuple[bytes, int]:
        """Move `separator`, which is an end of a bucket, so that it does not lie inside a tie (see `tie_of`). `rank` is
        the number of positions below the separator. Returns the new separator and its rank."""
        if len(separator) <= _DIGEST_AT:
            return separator, rank
        separator = tie_of(separator)[upward]
        return separator, await self.index.count_below(separator)

    async def first(self, start: bytes, end: bytes, limit: int, *, reverse: bool = False) -> list[Item]:
        """The first `limit` items of a range of positions.

        REQUIRES: no end of the range lies between two positions that differ only in their digest.
        """
        items: list[Item] = []
        async for page in self.pages(start, end, limit, reverse=reverse):
            items += page
            if len(items) >= limit:
                break
        return items[:limit]

    async def rank(self, item: Item) -> int:
        """The number of items below an item, which need not exist."""
        low, high = tie_of(position := self.position(item))
        tie = await self.first(low, high, self.length) if len(position) > _DIGEST_AT else []
        return await self.index.count_below(low) + bisect_left(tie, item)

    # ---- changes ----------------------------------------------------------------------------------------------------

    async def put(self, call: Call, items: Iterable[Item], old: Mapping[bytes, float | None]) -> None:
        """Add or move distinct members. `old` has the scores of those that exist."""
        collection = self.collection
        moved = list[bytes]()
        changes = list[Change]()
        async for item in call.session.share.time_slice().paced(items):
            rest = item.member[HEAD_BYTES:]
            self._state.reference = self._state.reference or rest[:REFERENCE_BYTES_MAX]
            if (old_score := old.get(item.member)) is None:
                collection.length += 1
            else:
                collection.delete(position := self.position(Item(old_score, item.member)))
                changes.append((position, -1))
                moved.append(position)
            collection.put(position := self.position(item), rest, is_new=True)
            collection.put(member_subkey(item.member), position)
            self._bounds.include(position)
            changes.append((position, 1))
        await self._bounds.removed(collection, moved)
        await self.index.update(changes)
        collection.state = encode(self._state)

    async def remove(self, call: Call, items: Sequence[Item]) -> None:
        """Remove distinct items that exist."""
        if await self._delete(call, items):
            await self._bounds.removed(self.collection, list(map(self.position, items)))
            self.collection.state = encode(self._state)

    async def pop(self, call: Call, count: int, *, reverse: bool) -> list[Item]:
        """Remove the lowest items, or with `reverse` the highest."""
        items = await self.ranks(0, count, reverse=reverse)
        if await self._delete(call, items):
            await self._bounds.popped(self.collection, len(items), reverse=reverse)
            self.collection.state = encode(self._state)
        return items

    async def _delete(self, call: Call, items: Sequence[Item]) -> bool:
        """Delete items. Returns whether this collection has changed and is still in use."""
        # If most items are removed, building a new set from the remaining items takes fewer writes, but needs space. So
        # on a full disk or quota, items are deleted in place while their deletes (two for each item) fit into half of a
        # commit.
        deleted_max = min(self.length - 1, call.store.limits.commit_keys_max // 4) if call.store.lacks_space else 0
        if len(items) > max(PAGE_PAIRS_MAX, self.length // 2, deleted_max):
            removed = set(items)
            name = self.collection.name
            expire_ms = self.collection.expire_ms
            if await store(call, name, [item async for page in self.pages() for item in page if item not in removed]):
                call.store.open(name, Kind.ZSET).expire_ms = expire_ms
            return False
        if not items:
            return False
        changes: list[Change] = []
        async for item in call.session.share.time_slice().paced(items):
            self.collection.delete(position := self.position(item))
            changes.append((position, -1))
            self.collection.delete(member_subkey(item.member))
        self.collection.length -= len(items)
        await self.index.update(changes)
        return self.length > 0


def member_subkey(member: bytes) -> bytes:
    """The subkey of a member in the index by member. Digests give ZSCAN short cursors that need no state."""
    return MEMBERS + blake2b(member, digest_size=DIGEST_BYTES).digest()


def root_subkeys(collection: Collection) -> Sequence[bytes]:
    """The subkeys that a change or a rank reads first from the rank index. The collection may have any type."""
    is_sorted_set = collection.kind is Kind.ZSET and collection.state
    return _decode_state(collection.state).tree.root_subkeys() if is_sorted_set else ()


def tie_of(position: bytes) -> tuple[bytes, bytes]:
    """The range of the positions that differ from this position only in the digest, so that their order is unknown."""
    if len(position) <= _DIGEST_AT:
        return position, position + b"\0"
    return position[:_DIGEST_AT] + b"\0", position[:_DIGEST_AT] + b"\xff" * (DIGEST_BYTES + 1)


def _score_at(position: bytes) -> float:
    return decode_score(position[len(SCORES) : _HEAD_AT])


def _items(pairs: Iterable[tuple[bytes, bytes]], *, reverse: bool) -> list[Item]:
    return sorted([Item.stored(*pair) for pair in pairs], reverse=reverse)


async def members(collection: Collection) -> list[bytes]:
    """All members of a sorted set, in order."""
    return [item.member async for page in SortedSet(collection).pages() for item in page]


async def store(call: Call, key: bytes, items: Sequence[Item]) -> int:
    """Replace a value of any type by a sorted set. Returns its length."""
    if items:
        await SortedSet(call.store.create(key, Kind.ZSET)).put(call, items, {})
    else:
        call.store.delete(key)
    return len(items)


def reply_of(call: Call, items: Iterable[Item], *, with_scores: bool) -> Reply:
    """Items in a reply."""
    if not with_scores:
        return [item.member for item in items]
    pairs: list[list[Reply]] = [[member, score] for score, member in items]
    return pairs if call.session.protocol == 3 else [part for pair in pairs for part in pair]
