"""SORT and SORT_RO. The keys of BY, GET and STORE are not among the keys of the request, so this module puts them into
the database, checks the permissions on them and loads them."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import isinf
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, number_in
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.keyspace import WRONG_TYPE
from nokv.gateway.data.layout import LONG_NAME_BYTES_MAX, Kind
from nokv.gateway.resp import Reply
from nokv.gateway.security.commands import check_keys
from nokv.gateway.types import hashes, lists, sets, sorted_sets
from nokv.gateway.types.counts import chunks
from nokv.gateway.types.strings import float_in

LOOKUPS_MAX: Final = 1 << 18
"""The limit for the number of elements times the number of GET patterns.

Without a limit, a short request could build a reply of any length.
"""
NO_SCORE: Final = "ERR One or more scores can't be converted into double"


@dataclass
class _Options:
    by: bytes = b"#"
    get: list[bytes] = field(default_factory=list)
    store: bytes | None = None
    start: int = 0
    stop: int | None = None
    sorts: bool = True
    is_descending: bool = False
    is_alpha: bool = False


def _options_in(request: Request) -> _Options:
    options = _Options()
    words = list(request[:1:-1])
    while words:
        match word := words.pop().upper():
            case b"ASC" | b"DESC":
                options.is_descending = word == b"DESC"
            case b"ALPHA":
                options.is_alpha = True
            case b"LIMIT" if len(words) >= 2:
                options.start, count = max(0, number_in(words.pop())), number_in(words.pop())
                options.stop = None if count < 0 else options.start + count
            case b"STORE" if words and request[0].upper() == b"SORT":
                options.store = words.pop()
            case b"BY" if words:
                options.by = words.pop()
                options.sorts &= b"*" in options.by
            case b"GET" if words:
                options.get.append(words.pop())
            case _:
                raise CommandError(SYNTAX_ERROR)
    return options


def destinations(request: Request) -> list[bytes]:
    """The key that SORT writes, if any. An invalid request writes none."""
    try:
        store = _options_in(request).store
    except CommandError:
        return []
    return [] if store is None else [store]


async def sort(call: Call, request: Request) -> Reply:
    options = _options_in(request)
    if options.store is None:
        return await _results(call, request[1], options)
    destination = call.database.prefix + options.store
    check_keys(call.session.login.rights.write, [destination])
    await call.store.load([destination])
    results = await _results(call, request[1], options)
    await lists.extend(call, call.store.create(destination, Kind.LIST), [value or b"" for value in results])
    return len(results)


async def _results(call: Call, key: bytes, options: _Options) -> Sequence[bytes | None]:
    if (collection := call.store.value(key)) is None:
        return []
    if isinstance(collection, bytes) or collection.kind not in (Kind.LIST, Kind.SET, Kind.ZSET):
        raise CommandError(WRONG_TYPE)
    elements = (await _ordered(call, collection, options))[options.start : options.stop]
    if (count := len(elements) * len(options.get)) > LOOKUPS_MAX:
        raise CommandError(f"ERR SORT would get {count} values, the limit is {LOOKUPS_MAX}; use LIMIT")
    columns = [await _look_up(call, pattern, elements) async for [pattern] in chunks(call, options.get, 1)]
    return list(chain.from_iterable(zip(*columns, strict=True))) if columns else elements


async def _ordered(call: Call, collection: Collection, options: _Options) -> list[bytes]:
    if collection.kind is Kind.LIST:
        elements = await lists.read(collection, range(collection.length))
    else:
        elements = await (sets.members(collection) if collection.kind is Kind.SET else sorted_sets.members(collection))
    reverse = options.is_descending
    if not options.sorts and collection.kind is Kind.SET:  # Redis gives scripts and STORE a repeatable order
        return elements if call.may_block and options.store is None else sorted(elements, reverse=reverse)
    if not options.sorts:
        return elements[::-1] if reverse else elements
    weights = await _look_up(call, options.by, elements)
    if options.is_alpha:
        texts = dict(zip(elements, [(weight is not None, weight or b"") for weight in weights], strict=True))
        return sorted(elements, key=texts.__getitem__, reverse=reverse)
    scores = [_score_in(weight or b"") async for chunk in chunks(call, weights) for weight in chunk]
    return [element for _score, element in sorted(zip(scores, elements, strict=True), reverse=reverse)]


def _score_in(weight: bytes) -> float:
    """Parse a C string as strtod does."""
    try:
        number = float_in((weight.partition(b"\0")[0] or b"0").lstrip())
    except CommandError:
        raise CommandError(NO_SCORE) from None
    score = float(number)
    if number and number.is_finite() and (isinf(score) or not score):
        raise CommandError(NO_SCORE)
    return score


async def _look_up(call: Call, pattern: bytes, elements: Sequence[bytes]) -> Sequence[bytes | None]:
    """For each element, the string `a*b` or the field `a*b->name`, with the element in place of the star."""
    if pattern == b"#":
        return elements
    before, star, after = pattern.partition(b"*")
    before = call.database.prefix + before
    name = after.partition(b"->")[2]
    after = after.partition(b"->")[0] if name else after
    store = call.store
    subkeys = [hashes.subkey_of(name)]
    found = dict[bytes, bytes | None]()
    async for chunk in chunks(call, list(dict.fromkeys(elements)) if star else []):
        keys = {
            one: before + one + after for one in chunk if 0 < len(before) + len(one) + len(after) <= LONG_NAME_BYTES_MAX
        }
        check_keys(call.session.login.rights.read, keys.values())
        await store.load(keys.values())
        if name:
            owners = {one: store.open(key, Kind.HASH) for one, key in keys.items() if store.kind(key) is Kind.HASH}
            await store.prefetch((fields, subkeys) for fields in owners.values())
            found |= {one: await hashes.value_of(fields, name) for one, fields in owners.items()}
        else:
            found |= {one: await store.get(key) for one, key in keys.items() if store.kind(key) is Kind.STRING}
    return list(map(found.get, elements))


COMMANDS: Final = {b"SORT": Command(sort), b"SORT_RO": Command(sort)}
