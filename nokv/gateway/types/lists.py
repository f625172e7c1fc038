"""Commands on lists. A list consists of *runs*, which are sequences of elements at consecutive positions. Most lists
have a single run. The metadata lists the runs, so the subkey of each index is known without a further read.

    state                       the _Runs in the order of the list, in MessagePack
    prefix position             an element; a prefix is "l" and 8 random bytes, a position has 8 bytes

- A push reads no element. A pop reads only its own elements, and never scans those that earlier pops have deleted.
- Near an end, LREM and LINSERT shift the elements between the change and that end. Elsewhere they split a run.
- The runs of one prefix are in the order of their positions, so the positions beyond the ends of the list are free.
"""

import os
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in, timeout_in, wrong_number
from nokv.gateway.call import Blocked, Call, Command, Request
from nokv.gateway.data.collection import PAGE_PAIRS_MAX, Collection
from nokv.gateway.data.layout import Kind, encode
from nokv.gateway.resp import NO_LIST, OK, Reply
from nokv.gateway.types.counts import chunks, count_in, multi_pop_arguments

ENDS: Final = (b"LEFT", b"RIGHT")
ORIGIN: Final = 1 << 63
NEAR_ELEMENTS: Final = 16
"""Number of elements in the first read of LPOS, LINSERT or LREM. Later reads take full pages."""
MOVES_MAX: Final = 256
"""Maximum number of elements that LREM or LINSERT shifts to avoid splitting a run."""
DELETES_MAX: Final = 2048
"""Maximum number of elements that a command itself deletes from the ends of a list. A command that removes more
elements leaves them to a sweep."""
RUNS_MAX: Final = 512
"""Maximum number of runs in a list. A run is a sequence of elements at consecutive positions.

The number is limited because each change of the list rewrites its metadata, which has about 25 bytes for each run. At
this limit, LREM and LINSERT shift any number of elements instead of splitting a run.
"""

# ---- positions ------------------------------------------------------------------------------------------------------


class _Run(NamedTuple):
    prefix: bytes
    first: int
    length: int
    may_grow: bool = True
    """Whether pushes may extend this run. They may not if a pending sweep could remove the neighbouring positions."""

    def subkey(self, offset: int) -> bytes:
        return self.prefix + (self.first + offset).to_bytes(8)


_decode: Final = msgspec.msgpack.Decoder(list[_Run]).decode


def _new_run(length: int) -> _Run:
    return _Run(b"l" + os.urandom(8), ORIGIN, length)


def _runs(items: Collection, start: int, stop: int) -> list[_Run]:
    """The parts of runs that have the indexes from `start` to before `stop`."""
    parts = []
    if items.state:
        for prefix, first, length, may_grow in _decode(items.state):
            if (low := max(start, 0)) < (high := min(stop, length)):
                parts.append(_Run(prefix, first + low, high - low, may_grow))
            start = start - length
            stop = stop - length
    return parts


def _set_runs(items: Collection, runs: list[_Run]) -> None:
    items.state, items.length = encode(runs), sum([run.length for run in runs])


def _may_split(items: Collection, count: int) -> bool:
    return len(_decode(items.state)) + count <= RUNS_MAX


def _grow(items: Collection, count: int, *, left: bool) -> None:
    """Add `count` indexes at one end of the list. The caller must write their elements."""
    runs = _runs(items, 0, items.length)
    end = 0 if left else -1
    if runs and (run := runs[end]).may_grow:
        runs[end] = _Run(run.prefix, run.first - count if left else run.first, run.length + count)
    else:
        runs.insert(0 if left else len(runs), _new_run(count))
    _set_runs(items, runs)


def _subkeys(items: Collection, indexes: Sequence[int]) -> list[bytes]:
    """The subkeys of consecutive indexes, in either direction."""
    if not indexes:
        return []
    low, high = sorted((indexes[0], indexes[-1]))
    subkeys = [run.subkey(offset) for run in _runs(items, low, high + 1) for offset in range(run.length)]
    return subkeys if low == indexes[0] else subkeys[::-1]


def _from_end(items: Collection, *, left: bool) -> range:
    return range(items.length) if left else range(items.length - 1, -1, -1)


def _between(items: Collection, first: int, last: int) -> range:
    """The existing indexes from `first` to `last`. Negative numbers count from the end."""
    return range(items.length)[first : last + 1 or None]


def used_ranges(items: Collection) -> list[tuple[bytes, bytes]]:
    """The ranges of subkeys that have the elements. Trimmed elements that wait for a sweep lie outside them."""
    return [(run.subkey(0), run.subkey(run.length)) for run in _runs(items, 0, items.length)]


async def read(items: Collection, indexes: range) -> list[bytes]:
    """The elements at consecutive indexes that exist, in either direction."""
    if len(indexes) <= PAGE_PAIRS_MAX:
        values = [value for value in await items.get_many(_subkeys(items, indexes)) if value is not None]
    else:
        low, high = sorted((indexes[0], indexes[-1]))
        parts = [await items.scan(run.subkey(0), run.subkey(run.length)) for run in _runs(items, low, high + 1)]
        values = [value for part in parts for _subkey, value in part][:: indexes.step]
    assert len(values) == len(indexes), "the list lacks an element"
    return values


async def _write(
    call: Call, items: Collection, indexes: range, values: Iterable[bytes], *, is_new: bool = False
) -> None:
    remaining = iter(values)
    async for chunk in chunks(call, indexes):
        for subkey in _subkeys(items, chunk):
            items.put(subkey, next(remaining), is_new=is_new)


async def _trim(call: Call, items: Collection, start: int, stop: int) -> None:
    """Delete the elements before `start` and from `stop` on."""
    if items.length - (stop - start) > DELETES_MAX and len(kept := _runs(items, start, stop)) < RUNS_MAX:
        for run in _runs(items, 0, start) + _runs(items, stop, items.length):
            items.discard(run.subkey(0), run.subkey(run.length))
        _set_runs(items, [run._replace(may_grow=False) for run in kept])
        return
    for dropped in filter(None, (range(start), range(stop, items.length))):
        async for chunk in chunks(call, dropped):
            for subkey in _subkeys(items, chunk):
                items.delete(subkey)
    _set_runs(items, _runs(items, start, stop))


async def extend(call: Call, items: Collection, values: Sequence[bytes], *, left: bool = False) -> None:
    """Push values one after the other."""
    _grow(items, len(values), left=left)
    await _write(call, items, _from_end(items, left=left)[: len(values)][::-1], values, is_new=True)


async def _take(call: Call, items: Collection, count: int, *, left: bool) -> list[bytes]:
    runs = _decode(items.state)
    end = 0 if left else -1
    if count == 1 < (run := runs[end]).length:  # the usual pop (ops/bench/gateway/compare_redis.py)
        value = await items.get(subkey := run.subkey(0 if left else run.length - 1))
        assert value is not None, "the list lacks an element"
        items.delete(subkey)
        runs[end] = _Run(run.prefix, run.first + left, run.length - 1, run.may_grow)
        _set_runs(items, runs)
        return [value]
    values = await read(items, _from_end(items, left=left)[:count])
    start, stop = (len(values), items.length) if left else (0, items.length - len(values))
    await _trim(call, items, start, stop)
    return values


async def _pages(call: Call, indexes: range) -> AsyncIterator[Sequence[int]]:
    yield indexes[:NEAR_ELEMENTS]
    async for chunk in chunks(call, indexes[NEAR_ELEMENTS:], PAGE_PAIRS_MAX):
        yield chunk


async def _search(call: Call, items: Collection, indexes: range, wanted: bytes, count: int) -> list[int]:
    """The first `count` of the indexes that have this element. A count of 0 returns all of them."""
    found: list[int] = []
    async for page in _pages(call, indexes):
        values = await items.get_many(_subkeys(items, page))
        found += [index for index, value in zip(page, values, strict=True) if value == wanted]
        if 0 < count <= len(found):
            return found[:count]
    return found


# ---- the ends -------------------------------------------------------------------------------------------------------


async def push(call: Call, request: Request) -> Reply:
    """LPUSH, RPUSH, LPUSHX and RPUSHX."""
    name = request[0].upper()
    if name.endswith(b"X") and call.store.find(request[1], Kind.LIST) is None:
        return 0
    items = call.store.open(request[1], Kind.LIST)
    await extend(call, items, request[2:], left=name.startswith(b"L"))
    return items.length


async def pop(call: Call, request: Request) -> Reply:
    """LPOP and RPOP."""
    if len(request) > 3:
        raise wrong_number(request[0])
    left, count = _end_and_count(request)
    if (items := call.store.find(request[1], Kind.LIST)) is None:
        return NO_LIST if len(request) == 3 else None
    values = await _take(call, items, count, left=left)
    return values if len(request) == 3 else values[0]


async def pop_first(call: Call, request: Request) -> Reply:
    """BLPOP, BRPOP, LMPOP and BLMPOP, which pop from the first key that has a list."""
    if is_single := (name := request[0].upper()) in (b"BLPOP", b"BRPOP"):
        keys = request[1:-1]
        end = b"LEFT" if name == b"BLPOP" else b"RIGHT"
        count = 1
    else:
        keys, end, count = multi_pop_arguments(request, ENDS)
    timeout_s = None if name == b"LMPOP" else timeout_in(request[-1 if is_single else 1])
    for key in call.keys_to_try(request, keys, Kind.LIST):
        if (items := call.store.find(key, Kind.LIST)) is not None:
            values = await _take(call, items, count, left=end == b"LEFT")
            return [call.database.name_of(key), values[0] if is_single else values]
    return Blocked(keys, timeout_s, request) if call.may_block and timeout_s is not None else NO_LIST


async def lmove(call: Call, request: Request) -> Reply:
    """LMOVE, RPOPLPUSH, BLMOVE and BRPOPLPUSH."""
    name = request[0].upper()
    from_left, to_left = map(_is_left, request[3:5]) if name.endswith(b"MOVE") else (False, True)
    timeout_s = timeout_in(request[-1]) if name.startswith(b"B") else None
    keys = request[1:2]
    if not call.keys_to_try(request, keys, Kind.LIST) or (source := call.store.find(request[1], Kind.LIST)) is None:
        return Blocked(keys, timeout_s, request) if call.may_block and timeout_s is not None else None
    destination = call.store.open(request[2], Kind.LIST)
    values = await _take(call, source, 1, left=from_left)
    await extend(call, destination, values, left=to_left)
    return values[0]


def _is_left(word: bytes) -> bool:
    if word.upper() not in ENDS:
        raise CommandError(SYNTAX_ERROR)
    return word.upper() == b"LEFT"


def _end_and_count(request: Request) -> tuple[bool, int]:
    """Whether a command takes elements from the left end, and how many."""
    match name := request[0].upper():
        case b"LPOP" | b"RPOP":
            return name == b"LPOP", count_in(request[2]) if len(request) > 2 else 1
        case b"LMPOP" | b"BLMPOP":
            _keys, end, count = multi_pop_arguments(request, ENDS)
            return end == b"LEFT", count
        case b"LMOVE" | b"BLMOVE":
            return _is_left(request[3]), 1
    return name == b"BLPOP", 1


# ---- indexes --------------------------------------------------------------------------------------------------------


async def lindex(call: Call, request: Request) -> Reply:
    if (items := call.store.find(request[1], Kind.LIST)) is None:
        return None
    index = number_in(request[2])
    values = await read(items, _between(items, index, index))
    return values[0] if values else None


async def lset(call: Call, request: Request) -> Reply:
    if (items := call.store.find(request[1], Kind.LIST)) is None:
        raise CommandError("ERR no such key")
    index = number_in(request[2])
    if not (indexes := _between(items, index, index)):
        raise CommandError("ERR index out of range")
    await _write(call, items, indexes, request[3:])
    return OK


async def lrange(call: Call, request: Request) -> Reply:
    first, last = map(number_in, request[2:])
    items = call.store.find(request[1], Kind.LIST)
    return [] if items is None else await read(items, _between(items, first, last))


async def ltrim(call: Call, request: Request) -> Reply:
    first, last = map(number_in, request[2:])
    if (items := call.store.find(request[1], Kind.LIST)) is None:
        return OK
    kept = _between(items, first, last) or range(0)
    await _trim(call, items, kept.start, kept.stop)
    return OK


# ---- searches -------------------------------------------------------------------------------------------------------


async def lpos(call: Call, request: Request) -> Reply:
    rank, count, compared = _lpos_options(request[3:])
    found: list[int] = []
    if (items := call.store.find(request[1], Kind.LIST)) is not None:
        skipped = abs(rank) - 1
        wanted = 1 if count is None else count or items.length
        indexes = _from_end(items, left=rank > 0)[: compared or None]
        found = (await _search(call, items, indexes, request[2], skipped + wanted))[skipped:]
    return next(iter(found), None) if count is None else found


def _lpos_options(arguments: Sequence[bytes]) -> tuple[int, int | None, int]:
    """RANK, COUNT and MAXLEN."""
    rank = 1
    count = None
    compared = 0
    for option, number in zip(map(bytes.upper, arguments[::2]), arguments[1::2], strict=False):
        if option == b"COUNT":
            count = count_in(number, 0, "ERR COUNT can't be negative")
        elif option == b"MAXLEN":
            compared = count_in(number, 0, "ERR MAXLEN can't be negative")
        elif option != b"RANK":
            raise CommandError(SYNTAX_ERROR)
        elif not (rank := number_in(number)):
            raise CommandError(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
                "or use negative to start from the end of the list"
            )
    if len(arguments) % 2:
        raise CommandError(SYNTAX_ERROR)
    return rank, count, compared


async def linsert(call: Call, request: Request) -> Reply:
    _name, key, side, pivot, value = request
    if side.upper() not in (b"BEFORE", b"AFTER"):
        raise CommandError(SYNTAX_ERROR)
    if (items := call.store.find(key, Kind.LIST)) is None:
        return 0
    length = items.length
    if not (found := await _search(call, items, range(length), pivot, 1)):
        return -1
    index = found[0] + (side.upper() == b"AFTER")
    if min(index, length - index) > MOVES_MAX and _may_split(items, 2):
        _set_runs(items, [*_runs(items, 0, index), run := _new_run(1), *_runs(items, index, length)])
        items.put(run.subkey(0), value, is_new=True)
    else:
        left = 2 * index <= length
        moved = await _take(call, items, index if left else length - index, left=left)
        await extend(call, items, [value, *reversed(moved)], left=left)
    return items.length


async def lrem(call: Call, request: Request) -> Reply:
    count = number_in(request[2])
    if (items := call.store.find(request[1], Kind.LIST)) is None:
        return 0
    if not (removed := set(await _search(call, items, _from_end(items, left=count >= 0), request[3], abs(count)))):
        return 0
    parts = [range(low + 1, high) for low, high in pairwise([-1, *sorted(removed), items.length])]
    unmoved = max(parts, key=len)
    parts = list(filter(None, parts))
    if items.length - len(removed) - len(unmoved) > MOVES_MAX and _may_split(items, len(parts) - 1):
        async for [index] in chunks(call, list(removed), 1):
            items.delete(*_subkeys(items, [index]))
        _set_runs(items, [run async for [one] in chunks(call, parts, 1) for run in _runs(items, one.start, one.stop)])
        return len(removed)
    before, after = [
        [value for index, value in enumerate(await read(items, side), side.start) if index not in removed]
        for side in (range(unmoved.start), range(unmoved.stop, items.length))
    ]
    start = unmoved.start - len(before)
    stop = unmoved.stop + len(after)
    await _write(call, items, range(start, unmoved.start), before)
    await _write(call, items, range(unmoved.stop, stop), after)
    await _trim(call, items, start, stop)
    return len(removed)


# ---- prefetching ----------------------------------------------------------------------------------------------------


def _popped(items: Collection, requests: Sequence[Request], *, only_source: bool = False) -> Iterator[bytes]:
    if items.kind is not Kind.LIST:
        return
    counts = {True: 0, False: 0}
    for request in requests:
        if not only_source or request[1] == items.name:
            with suppress(CommandError):
                left, count = _end_and_count(request)
                counts[left] += min(count, PAGE_PAIRS_MAX)
    for left, count in counts.items():
        yield from _subkeys(items, _from_end(items, left=left)[:count])


def _indexed(items: Collection, requests: Sequence[Request]) -> Iterator[bytes]:
    if items.kind is Kind.LIST:
        for request in requests:
            with suppress(CommandError):
                if len(indexes := _between(items, number_in(request[2]), number_in(request[-1]))) <= PAGE_PAIRS_MAX:
                    yield from _subkeys(items, indexes)


def _searched(items: Collection, requests: Sequence[Request]) -> Iterator[bytes]:
    if items.kind is Kind.LIST:
        # A negative count or RANK searches from the right end.
        for left in {not any(word.startswith(b"-") for word in request[2::2]) for request in requests}:
            yield from _subkeys(items, _from_end(items, left=left)[: NEAR_ELEMENTS + len(requests) - 1])


COMMANDS: Final = {
    **dict.fromkeys((b"LPUSH", b"RPUSH", b"LPUSHX", b"RPUSHX"), Command(push)),
    **dict.fromkeys((b"LPOP", b"RPOP"), Command(pop, _popped)),
    **dict.fromkeys((b"BLPOP", b"BRPOP", b"LMPOP", b"BLMPOP"), Command(pop_first, _popped)),
    **dict.fromkeys(
        (b"LMOVE", b"BLMOVE", b"RPOPLPUSH", b"BRPOPLPUSH"), Command(lmove, partial(_popped, only_source=True))
    ),
    b"LINDEX": Command(lindex, _indexed),
    b"LSET": Command(lset),
    b"LRANGE": Command(lrange, _indexed),
    b"LTRIM": Command(ltrim),
    b"LPOS": Command(lpos, _searched),
    b"LINSERT": Command(linsert, _searched),
    b"LREM": Command(lrem, _searched),
}
