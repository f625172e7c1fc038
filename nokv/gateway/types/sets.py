"""Commands on sets. The members fill the slots of an array without gaps, so a random member is one point read.

    state                       the number of members that SPOP has drawn, 8 bytes
    "i" index, 8 bytes          a slot: the member
    "m" shortened member        the subkey of its slot

- The last member moves into the slot of a removed member. So members only move to lower indexes. SSCAN goes from the
  highest index to the lowest, and therefore misses no member. Its cursor is an index, which every gateway understands.
- SPOP chooses a slot by hashing the set's random generation (data/layout.py) and the state. So a batch can compute the
  slots of its pops, and read them in advance.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import PAGE_PAIRS_MAX, Collection
from nokv.gateway.data.layout import Kind, shortened
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import Members, Reply
from nokv.gateway.types.counts import (
    NO_KEYS,
    SMALL_LENGTH_MAX,
    chunks,
    count_in,
    cursor_in,
    element_scan_options,
    random_indexes,
    signed_count_in,
)
from nokv.proto.kv import integer_of

# ---- slots ----------------------------------------------------------------------------------------------------------


def _slot(index: int) -> bytes:
    return b"i" + index.to_bytes(8)


def _subkey(member: bytes) -> bytes:
    return b"m" + shortened(member)


def _last_slots(collection: Collection, count: int) -> list[bytes]:
    return list(map(_slot, range(max(0, collection.length - count), collection.length)))


def _drawn_slots(collection: Collection, count: int) -> list[bytes]:
    """The slots from which the next pops take their members."""
    drawn = int.from_bytes(collection.state)
    length = collection.length
    seeds = (collection.stored.generation + (drawn + at).to_bytes(8) for at in range(min(count, length)))
    return [_slot(int.from_bytes(blake2b(seed).digest()) % (length - at)) for at, seed in enumerate(seeds)]


async def _read(collection: Collection, slots: Iterable[bytes]) -> list[bytes]:
    values = await collection.get_many(list(slots))
    assert None not in values, "the set has an empty slot"
    return [value or b"" for value in values]


async def members(collection: Collection) -> list[bytes]:
    """All members. A small set of integers is sorted, as in Redis."""
    if collection.length <= PAGE_PAIRS_MAX:
        found = await _read(collection, map(_slot, range(collection.length)))
    else:
        found = [member for _, member in await collection.scan(_slot(0), _slot(collection.length))]
    return _in_order(found)


def _in_order(found: list[bytes]) -> list[bytes]:
    return sorted(found, key=int) if len(found) <= SMALL_LENGTH_MAX and None not in map(integer_of, found) else found


async def contains(collection: Collection, candidates: Iterable[bytes]) -> list[bool]:
    """For each candidate, whether it is a member."""
    return [slot is not None for slot in await collection.get_many(list(map(_subkey, candidates)))]


async def _select(call: Call, collection: Collection, candidates: Sequence[bytes], *, present: bool) -> list[bytes]:
    """The candidates that are members (`present`), or those that are not."""
    return [
        candidate
        async for chunk in chunks(call, candidates)
        for candidate, is_member in zip(chunk, await contains(collection, chunk), strict=True)
        if is_member == present
    ]


async def _add(call: Call, collection: Collection, candidates: Iterable[bytes]) -> int:
    added = await _select(call, collection, list(dict.fromkeys(candidates)), present=False)
    async for chunk in chunks(call, added):
        for member in chunk:
            collection.put(slot := _slot(collection.length), member, is_new=True)
            collection.put(_subkey(member), slot)
            collection.length += 1
    return len(added)


async def _remove(call: Call, collection: Collection, candidates: Sequence[bytes]) -> int:
    length = collection.length
    async for chunk in chunks(call, candidates):
        await collection.get_many([*map(_subkey, chunk), *_last_slots(collection, len(chunk))])
        for member in chunk:
            if (slot := await collection.get(_subkey(member))) is not None:
                await _vacate(collection, slot, member)
    return length - collection.length


async def _vacate(collection: Collection, slot: bytes, member: bytes) -> None:
    if (last_slot := _slot(collection.length - 1)) != slot:
        [last] = await _read(collection, [last_slot])
        collection.put(slot, last)
        collection.put(_subkey(last), slot)
    collection.delete(last_slot)
    collection.delete(_subkey(member))
    collection.length -= 1


# ---- one set --------------------------------------------------------------------------------------------------------


async def sadd(call: Call, request: Request) -> Reply:
    return await _add(call, call.store.open(request[1], Kind.SET), request[2:])


async def srem(call: Call, request: Request) -> Reply:
    collection = call.store.find(request[1], Kind.SET)
    return 0 if collection is None else await _remove(call, collection, request[2:])


async def smismember(call: Call, request: Request) -> list[int]:
    if (collection := call.store.find(request[1], Kind.SET)) is None:
        return [0] * len(request[2:])
    return [int(found) async for chunk in chunks(call, request[2:]) for found in await contains(collection, chunk)]


async def sismember(call: Call, request: Request) -> Reply:
    return (await smismember(call, request))[0]


async def smembers(call: Call, request: Request) -> Reply:
    collection = call.store.find(request[1], Kind.SET)
    return Members([] if collection is None else await members(collection))


async def spop(call: Call, request: Request) -> Reply:
    if len(request) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = count_in(request[2]) if len(request) == 3 else 1
    if (collection := call.store.find(request[1], Kind.SET)) is None:
        return Members() if len(request) == 3 else None
    popped = Members()
    if count >= collection.length > 1:
        popped.extend(await members(collection))
        call.store.delete(request[1])
        return popped
    async for chunk in chunks(call, range(min(count, collection.length))):
        slots = _drawn_slots(collection, len(chunk))
        await collection.get_many(slots + _last_slots(collection, len(slots)))
        for slot in slots:
            [member] = await _read(collection, [slot])
            await _vacate(collection, slot, member)
            popped.append(member)
        collection.state = (int.from_bytes(collection.state) + len(slots)).to_bytes(8)
    return popped if len(request) == 3 else popped[0]


async def srandmember(call: Call, request: Request) -> Reply:
    if len(request) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = signed_count_in(request[2]) if len(request) == 3 else 1
    if (collection := call.store.find(request[1], Kind.SET)) is None:
        return [] if len(request) == 3 else None
    if count >= collection.length:
        chosen = await members(collection)
    else:
        indexes = await random_indexes(call, collection.length, count)
        chosen = [one async for chunk in chunks(call, indexes) for one in await _read(collection, map(_slot, chunk))]
    return chosen if len(request) == 3 else chosen[0]


async def sscan(call: Call, request: Request) -> Reply:
    cursor = cursor_in(request[2])
    if (collection := call.store.find(request[1], Kind.SET)) is None:
        return [b"0", []]
    options = element_scan_options(request[3:])
    length = collection.length
    pattern = pattern_of(options.pattern)
    stop = min(cursor or length, length)
    start = 0 if length <= SMALL_LENGTH_MAX else max(0, stop - options.count)
    found = _in_order(await _read(collection, map(_slot, range(start, stop))))
    return [b"%d" % start, [one async for chunk in chunks(call, found) for one in chunk if pattern.fullmatch(one)]]


# ---- several sets ---------------------------------------------------------------------------------------------------


async def smove(call: Call, request: Request) -> Reply:
    if call.store.kind(request[1]) is None:
        return 0
    source = call.store.open(request[1], Kind.SET)
    if call.store.find(request[2], Kind.SET) is source:
        return sum(await contains(source, request[3:]))
    if moved := await _remove(call, source, request[3:]):
        await _add(call, call.store.open(request[2], Kind.SET), request[3:])
    return moved


def _existing(call: Call, keys: Sequence[bytes]) -> list[Collection]:
    return [found for key in dict.fromkeys(keys) if (found := call.store.find(key, Kind.SET)) is not None]


async def _intersection(call: Call, keys: Sequence[bytes], limit: int = 0) -> list[bytes]:
    """Looks the members of the smallest set up in the other sets."""
    if len(sets := _existing(call, keys)) < len(set(keys)):
        return []
    smallest, *others = sorted(sets, key=lambda one: one.length)
    found: list[bytes] = []
    async for indexes in chunks(call, range(smallest.length)):
        candidates = await _read(smallest, map(_slot, indexes))
        for other in others:
            candidates = await _select(call, other, candidates, present=True)
        found += candidates
        if 0 < limit <= len(found):
            return found[:limit]
    return found


async def _union(call: Call, keys: Sequence[bytes]) -> list[bytes]:
    return list({member: None for collection in _existing(call, keys) for member in await members(collection)})


async def _difference(call: Call, keys: Sequence[bytes]) -> list[bytes]:
    others = _existing(call, keys[1:])
    found = await _union(call, keys[:1])
    for other in others:
        if other.length <= len(found):
            excluded = set(await members(other))
            found = [member async for chunk in chunks(call, found) for member in chunk if member not in excluded]
        else:
            found = await _select(call, other, found, present=False)
    return found


async def combine(call: Call, request: Request) -> Reply:
    """SINTER, SUNION and SDIFF, also with STORE."""
    name, stores, _ = request[0].upper().partition(b"STORE")
    keys = request[2 if stores else 1 :]
    if name == b"SINTER":
        found = await _intersection(call, keys)
    else:
        found = await (_union if name == b"SUNION" else _difference)(call, keys)
    return await _add(call, call.store.create(request[1], Kind.SET), found) if stores else Members(_in_order(found))


async def sintercard(call: Call, request: Request) -> Reply:
    end = 2 + count_in(request[1], 1, NO_KEYS)
    limit = 0
    if end > len(request):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    for at in range(end, len(request), 2):
        if request[at].upper() != b"LIMIT" or at + 1 == len(request):
            raise CommandError(SYNTAX_ERROR)
        limit = count_in(request[at + 1], 0, "ERR LIMIT can't be negative")
    return len(await _intersection(call, request[2:end], limit))


# ---- prefetching ----------------------------------------------------------------------------------------------------


def _named(_collection: Collection, requests: Sequence[Request]) -> list[bytes]:
    return [_subkey(member) for request in requests for member in request[2 : 2 + SMALL_LENGTH_MAX]]


def _removed(collection: Collection, requests: Sequence[Request]) -> list[bytes]:
    named = _named(collection, requests)
    return named + _last_slots(collection, len(named))


def _moved(collection: Collection, requests: Sequence[Request]) -> list[bytes]:
    return _removed(collection, [request[1:] for request in requests])


def _popped(collection: Collection, requests: Sequence[Request]) -> Iterator[bytes]:
    if collection.kind is Kind.SET:
        count = sum(min(integer_of(one[2]) or 0, PAGE_PAIRS_MAX) if len(one) > 2 else 1 for one in requests)
        moved = dict[bytes, bytes]()
        last_slots = _last_slots(collection, count)
        for slot, last in zip(_drawn_slots(collection, count), reversed(last_slots), strict=True):
            yield moved.get(slot, slot)  # keep the order of the pops, on which commands/read_ahead.py relies
            moved[slot] = moved.get(last, last)
        yield from last_slots


def _whole(collection: Collection, _requests: Sequence[Request]) -> list[bytes]:
    return _last_slots(collection, collection.length) if collection.length <= PAGE_PAIRS_MAX else []


COMMANDS: Final = {
    b"SADD": Command(sadd, _named),
    b"SREM": Command(srem, _removed),
    b"SISMEMBER": Command(sismember, _named),
    b"SMISMEMBER": Command(smismember, _named),
    b"SMEMBERS": Command(smembers, _whole),
    b"SPOP": Command(spop, _popped),
    b"SRANDMEMBER": Command(srandmember),
    b"SSCAN": Command(sscan, _whole),
    b"SMOVE": Command(smove, _moved),
    b"SINTERCARD": Command(sintercard),
    **dict.fromkeys((b"SINTER", b"SINTERSTORE"), Command(combine)),
    **dict.fromkeys((b"SUNION", b"SUNIONSTORE", b"SDIFF", b"SDIFFSTORE"), Command(combine, _whole)),
}
