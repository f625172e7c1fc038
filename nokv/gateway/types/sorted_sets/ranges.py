"""The commands on a range of a sorted set, which is given by ranks, scores or members."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import PAGE_PAIRS_MAX
from nokv.gateway.resp import Reply
from nokv.gateway.types.sorted_sets.scores import SCORE_BYTES, encode_score, score_in
from nokv.gateway.types.sorted_sets.sorted_set import (
    SCORES,
    SCORES_END,
    SKIPPED_ITEMS_MAX,
    Item,
    SortedSet,
    reply_of,
    store,
    tie_of,
)


class _Range(ABC):
    """A part of a sorted set."""

    @abstractmethod
    def is_all(self, zset: SortedSet) -> bool:
        """Whether the metadata shows that the range contains all items."""

    @abstractmethod
    async def items(self, zset: SortedSet, limit: int, *, reverse: bool = False) -> list[Item]:
        """The first items of the range."""

    @abstractmethod
    async def ranks(self, zset: SortedSet) -> range | None:
        """The ranks of the items. Returns None if other items may lie between them."""

    async def page(self, zset: SortedSet, offset: int, limit: int, *, reverse: bool) -> list[Item]:
        """Up to `limit` items of the range, after skipping its first `offset` items."""
        if offset <= SKIPPED_ITEMS_MAX or (ranks := await self.ranks(zset)) is None:
            return (await self.items(zset, offset + limit, reverse=reverse))[offset:]
        start = offset + (zset.length - ranks.stop if reverse else ranks.start)
        return await zset.ranks(start, start + min(limit, len(ranks) - offset), reverse=reverse)


_Parser = Callable[[bytes, bytes], _Range]


class _Ranks(_Range):
    def __init__(self, first: bytes, last: bytes) -> None:
        self._slice: Final = slice(number_in(first), number_in(last) + 1 or None)

    def is_all(self, zset: SortedSet) -> bool:
        return len(range(zset.length)[self._slice]) == zset.length

    async def items(self, zset: SortedSet, limit: int, *, reverse: bool = False) -> list[Item]:
        ranks = range(zset.length)[self._slice][:limit]
        return await zset.ranks(ranks.start, ranks.stop, reverse=reverse)

    async def ranks(self, zset: SortedSet) -> range:
        return range(zset.length)[self._slice]


class _Scores(_Range):
    def __init__(self, low: bytes, high: bytes) -> None:
        self._start: Final = self._position(low, after=low.startswith(b"("))
        self._end: Final = self._position(high, after=not high.startswith(b"("))

    @staticmethod
    def _position(text: bytes, *, after: bool) -> bytes:
        number = text.removeprefix(b"(").partition(b"\0")[0] or b"0"
        score = score_in(number.lstrip(), "min or max is not a float", may_overflow=True)
        return SCORES + (int.from_bytes(encode_score(score)) + after).to_bytes(SCORE_BYTES)

    def is_all(self, zset: SortedSet) -> bool:
        return zset.is_within(self._start, self._end)

    async def items(self, zset: SortedSet, limit: int, *, reverse: bool = False) -> list[Item]:
        return await zset.first(self._start, self._end, limit, reverse=reverse)

    async def ranks(self, zset: SortedSet) -> range:
        # Count up to the end first. In a short range, that scan also reads what the count up to the start needs.
        stop = await zset.index.count_below(self._end)
        return range(await zset.index.count_below(self._start), stop)


class _Members(_Range):
    """The members with `start <= member < end`. A bound of None sorts above all members."""

    def __init__(self, low: bytes, high: bytes) -> None:
        self._start: Final = self._member(low, after=low.startswith(b"("))
        self._end: Final = self._member(high, after=high.startswith(b"["))

    @staticmethod
    def _member(text: bytes, *, after: bool) -> bytes | None:
        if text not in (b"-", b"+") and not text.startswith((b"(", b"[")):
            raise CommandError("ERR min or max not valid string range item")
        return None if text == b"+" else text[1:] + b"\0" * after

    def is_all(self, zset: SortedSet) -> bool:
        return self._start == b"" and self._end is None

    async def items(self, zset: SortedSet, limit: int, *, reverse: bool = False) -> list[Item]:
        low = self._start
        high = self._end
        items = list[Item]()
        if low is None:
            return []
        lowest, highest = zset.score_bounds()
        start = tie_of(zset.position(Item(lowest, low)))[0]
        end = SCORES_END if high is None else tie_of(zset.position(Item(highest, high)))[1]
        async for page in zset.pages(start, end, limit, reverse=reverse):
            items += [item for item in page if low <= item.member and (high is None or item.member < high)]
            if len(items) >= limit:
                break
        return items[:limit]

    async def ranks(self, zset: SortedSet) -> range | None:
        score, highest = zset.score_bounds()
        if score != highest:
            return None
        stop = zset.length if self._end is None else await zset.rank(Item(score, self._end))
        return range(zset.length if self._start is None else await zset.rank(Item(score, self._start)), stop)


@dataclass(slots=True)
class _Options:
    """The options of ZRANGE. A negative `count` means all items."""

    by: _Parser | None
    reverse: bool | None
    offset: int = 0
    count: int = -1
    with_scores: bool = False


def _options_in(arguments: list[bytes], by: _Parser | None, reverse: bool | None, *, stores: bool) -> _Options:
    options = _Options(by, reverse)
    words = map(bytes.upper, arguments)
    for word in words:
        if word == b"WITHSCORES" and not stores:
            options.with_scores = True
        elif word == b"LIMIT" and len(numbers := list(islice(words, 2))) == 2:
            options.offset, options.count = map(number_in, numbers)
        elif word == b"REV" and options.reverse is None:
            options.reverse = True
        elif word in (b"BYSCORE", b"BYLEX") and options.by is None:
            options.by = _Scores if word == b"BYSCORE" else _Members
        else:
            raise CommandError(SYNTAX_ERROR)

    if options.with_scores and options.by is _Members:
        raise CommandError(f"{SYNTAX_ERROR}, WITHSCORES not supported in combination with BYLEX")
    return options


async def zrange(call: Call, request: Request, *, by: _Parser | None = None, reverse: bool | None = None) -> Reply:
    """ZRANGE and ZRANGESTORE, and the older commands, whose names fix `by` and `reverse`."""
    stores = request[0].upper() == b"ZRANGESTORE"
    key, low, high, *arguments = request[1 + stores :]
    options = _options_in(arguments, by, reverse, stores=stores)

    if options.by is not None and options.by is not _Ranks:
        part = options.by(high, low) if options.reverse else options.by(low, high)
        offset = options.offset
    elif options.count == -1:
        part = _Ranks(low, high)
        offset = 0
    else:
        raise CommandError(f"{SYNTAX_ERROR}, LIMIT is only supported in combination with either BYSCORE or BYLEX")

    items: list[Item] = []
    zset = SortedSet.find(call, key)
    if zset is not None and options.count and 0 <= offset < zset.length:
        limit = zset.length if options.count < 0 else options.count
        items = await part.page(zset, offset, limit, reverse=bool(options.reverse))
    return await store(call, request[1], items) if stores else reply_of(call, items, with_scores=options.with_scores)


async def zcount(call: Call, request: Request, *, by: _Parser) -> Reply:
    """The number of items in a range."""
    part = by(request[2], request[3])
    if (zset := SortedSet.find(call, request[1])) is None:
        return 0
    if part.is_all(zset):
        return zset.length
    ranks = await part.ranks(zset)
    return len(await part.items(zset, zset.length) if ranks is None else ranks)


async def zremrange(call: Call, request: Request, *, by: _Parser) -> Reply:
    """Remove a range."""
    part = by(request[2], request[3])
    if (zset := SortedSet.find(call, request[1])) is None:
        return 0
    if zset.length > PAGE_PAIRS_MAX and part.is_all(zset):
        call.store.delete(request[1])
        return zset.length
    items = await part.items(zset, zset.length)
    await zset.remove(call, items)
    return len(items)


COMMANDS: Final = {
    b"ZRANGE": Command(zrange),
    b"ZRANGESTORE": Command(zrange),
    b"ZREVRANGE": Command(partial(zrange, by=_Ranks, reverse=True)),
    b"ZRANGEBYSCORE": Command(partial(zrange, by=_Scores, reverse=False)),
    b"ZREVRANGEBYSCORE": Command(partial(zrange, by=_Scores, reverse=True)),
    b"ZRANGEBYLEX": Command(partial(zrange, by=_Members, reverse=False)),
    b"ZREVRANGEBYLEX": Command(partial(zrange, by=_Members, reverse=True)),
    b"ZCOUNT": Command(partial(zcount, by=_Scores)),
    b"ZLEXCOUNT": Command(partial(zcount, by=_Members)),
    b"ZREMRANGEBYRANK": Command(partial(zremrange, by=_Ranks)),
    b"ZREMRANGEBYSCORE": Command(partial(zremrange, by=_Scores)),
    b"ZREMRANGEBYLEX": Command(partial(zremrange, by=_Members)),
}
