"""The commands that add, look up, draw and remove single members of a sorted set."""

from collections.abc import Iterable, Sequence
from math import isnan
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, timeout_in
from nokv.gateway.call import Blocked, Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import Kind
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import NO_LIST, Reply
from nokv.gateway.types.counts import (
    chunks,
    count_in,
    cursor_in,
    draw_arguments,
    element_scan_options,
    multi_pop_arguments,
    random_indexes,
)
from nokv.gateway.types.sorted_sets.scores import score_in
from nokv.gateway.types.sorted_sets.sorted_set import (
    MEMBERS,
    SCORES,
    Item,
    SortedSet,
    member_subkey,
    reply_of,
    root_subkeys,
)

ADD_OPTIONS: Final = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
SMALL_LENGTH_MAX: Final = 128
"""Redis scans a sorted set up to this length in one step, in order."""
CURSOR_BYTES: Final = 6
"""A cursor is the beginning of a digest. JavaScript clients read it as a float, which cannot hold another byte."""
SAMPLE_MEMBERS: Final = 64
"""ZRANDMEMBER reads this many more members than it returns, beginning at a random digest, and chooses among them.

Taking just the first member would favour the members that follow large gaps between digests.
"""


async def zadd(call: Call, request: Request) -> Reply:
    """ZADD and ZINCRBY."""
    options, words = _split_add(request)
    _check_add(options, words)
    if len(words) == 2 and not options:  # the usual request (ops/bench/gateway/compare_redis.py)
        item = Item(score_in(words[0]), words[1])
        zset = SortedSet(call.store.open(request[1], Kind.ZSET))
        [current] = await zset.scores(words[1:])
        if current != item.score:
            await zset.put(call, (item,), {item.member: current})
        return int(current is None)
    scores = [score_in(word) async for chunk in chunks(call, words[::2]) for word in chunk]
    members = words[1::2]
    zset = SortedSet(call.store.open(request[1], Kind.ZSET))
    old = dict(zip(members, await zset.scores(members), strict=True))
    new = dict[bytes, float]()
    count = 0
    result = None
    async for indexes in chunks(call, range(len(members))):
        for at in indexes:
            current = new.get(members[at], old[members[at]])
            if (result := _new_score(current, scores[at], options)) is not None and result != current:
                new[members[at]] = result
                count += current is None or b"CH" in options
    if new:
        await zset.put(call, (Item(score, member) for member, score in new.items()), old)
    return result if b"INCR" in options else count


def _split_add(request: Request) -> tuple[set[bytes], Sequence[bytes]]:
    options = {b"INCR"} if request[0].upper() == b"ZINCRBY" else set()
    at = 2
    while at < len(request) and (word := request[at].upper()) in ADD_OPTIONS:
        options.add(word)
        at += 1
    return options, request[at:]


def _check_add(options: set[bytes], words: Sequence[bytes]) -> None:
    if not words or len(words) % 2:
        raise CommandError(SYNTAX_ERROR)
    if options >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and len(words) > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")


def _new_score(current: float | None, score: float, options: set[bytes]) -> float | None:
    """The score of a member after ZADD, or None if an option forbids the change."""
    if current is None:
        return None if b"XX" in options else score
    if b"NX" in options:
        return None
    if b"INCR" in options and isnan(score := score + current):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in options and score <= current) or (b"LT" in options and score >= current) else score


async def zrem(call: Call, request: Request) -> Reply:
    """Remove members."""
    if (zset := SortedSet.find(call, request[1])) is None:
        return 0
    scores = dict(zip(request[2:], await zset.scores(request[2:]), strict=True))
    items = [Item(score, member) for member, score in scores.items() if score is not None]
    await zset.remove(call, items)
    return len(items)


async def zmscore(call: Call, request: Request) -> Sequence[float | None]:
    """The scores of members."""
    zset = SortedSet.find(call, request[1])
    return [None] * (len(request) - 2) if zset is None else await zset.scores(request[2:])


async def zscore(call: Call, request: Request) -> Reply:
    """The score of a member."""
    return (await zmscore(call, request))[0]


async def zrank(call: Call, request: Request) -> Reply:
    """ZRANK and ZREVRANK."""
    if (zset := SortedSet.find(call, request[1])) is None or (score := (await zset.scores(request[2:]))[0]) is None:
        return None
    rank = await zset.rank(Item(score, request[2]))
    return rank if request[0].upper() == b"ZRANK" else zset.length - 1 - rank


async def zpop(call: Call, request: Request) -> Reply:
    """ZPOPMIN and ZPOPMAX."""
    if len(request) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = count_in(request[2]) if len(request) > 2 else 1
    if (zset := SortedSet.find(call, request[1])) is None:
        return []
    items = await zset.pop(call, count, reverse=request[0].upper() == b"ZPOPMAX")
    return reply_of(call, items, with_scores=True) if len(request) > 2 else [items[0].member, items[0].score]


async def pop_first(call: Call, request: Request) -> Reply:
    """BZPOPMIN, BZPOPMAX, ZMPOP and BZMPOP, which pop from the first key that has a sorted set."""
    if is_single := (name := request[0].upper()).startswith(b"BZPOP"):
        keys = request[1:-1]
        end = name.removeprefix(b"BZPOP")
        count = 1
    else:
        keys, end, count = multi_pop_arguments(request, (b"MIN", b"MAX"))
    timeout_s = None if name == b"ZMPOP" else timeout_in(request[-1 if is_single else 1])
    for key in call.keys_to_try(request, keys, Kind.ZSET):
        if (zset := SortedSet.find(call, key)) is not None:
            items = await zset.pop(call, count, reverse=end == b"MAX")
            pairs: list[list[Reply]] = [[member, score] for score, member in items]
            return [call.database.name_of(key), *(pairs[0] if is_single else [pairs])]
    return Blocked(keys, timeout_s, request) if call.may_block and timeout_s is not None else NO_LIST


async def zrandmember(call: Call, request: Request) -> Reply:
    """Random members."""
    count, with_scores = draw_arguments(request, b"WITHSCORES")
    if (zset := SortedSet.find(call, request[1])) is None or not count:
        return [] if len(request) > 2 else None
    size = min(zset.length, abs(count) + SAMPLE_MEMBERS)
    indexes = await random_indexes(call, size, count)
    if size == zset.length:
        sample = await zset.ranks(0, size, reverse=True)
    else:
        start = MEMBERS + call.services.cursors.random.randbytes(CURSOR_BYTES)
        pairs = await zset.collection.scan(start, SCORES, limit=size)
        pairs += await zset.collection.scan(MEMBERS, start, limit=size - len(pairs))
        sample = await zset.items_at([position for _, position in pairs])
    items = [sample[index] for index in indexes]
    return reply_of(call, items, with_scores=with_scores) if len(request) > 2 else items[0].member


async def zscan(call: Call, request: Request) -> Reply:
    """The next members in the order of their digests, which a change of a score does not affect."""
    cursors = 1 << 8 * CURSOR_BYTES
    cursor = cursor_in(request[2]) % cursors
    next_cursor = 0
    if (zset := SortedSet.find(call, request[1])) is None:
        return [b"0", []]
    options = element_scan_options(request[3:])
    if zset.length <= SMALL_LENGTH_MAX:
        items = await zset.ranks(0, zset.length)
    else:
        start = MEMBERS + cursor.to_bytes(CURSOR_BYTES)
        pairs = await zset.collection.scan(start, SCORES, limit=options.count + 1)
        # A cursor holds only the first bytes of a digest, so the page must not end between members that share these
        # bytes.
        if len(pairs) > options.count:
            end = max(int.from_bytes(start) + 1, int.from_bytes(pairs[-1][0][: len(start)]))
            pairs = await zset.collection.scan(start, end.to_bytes(len(start)))
            next_cursor = end % cursors
        items = await zset.items_at([position for _, position in pairs])
    pattern = pattern_of(options.pattern, max((len(item.member) for item in items), default=0))
    items = [item async for chunk in chunks(call, items) for item in chunk if pattern.fullmatch(item.member)]
    return [b"%d" % next_cursor, [part for score, member in items for part in (member, b"%.17g" % score)]]


def _added(collection: Collection, requests: Sequence[Request]) -> Iterable[bytes]:
    members = (member for request in requests for member in _split_add(request)[1][1::2])
    return [*root_subkeys(collection), *map(member_subkey, members)]


def _named(_collection: Collection, requests: Sequence[Request]) -> Iterable[bytes]:
    return (member_subkey(member) for request in requests for member in request[2:])


def _ranked(collection: Collection, requests: Sequence[Request]) -> Iterable[bytes]:
    return [*root_subkeys(collection), *_named(collection, requests)]


COMMANDS: Final = {
    b"ZADD": Command(zadd, _added),
    b"ZINCRBY": Command(zadd, _added),
    b"ZREM": Command(zrem, _ranked),
    b"ZSCORE": Command(zscore, _named),
    b"ZMSCORE": Command(zmscore, _named),
    b"ZRANK": Command(zrank, _ranked),
    b"ZREVRANK": Command(zrank, _ranked),
    b"ZPOPMIN": Command(zpop),
    b"ZPOPMAX": Command(zpop),
    **dict.fromkeys((b"BZPOPMIN", b"BZPOPMAX", b"ZMPOP", b"BZMPOP"), Command(pop_first)),
    b"ZRANDMEMBER": Command(zrandmember),
    b"ZSCAN": Command(zscan),
}
