"""Commands on hashes. Each field is one element, whose subkey is a digest of its name.

    state                   the number of fields that were ever added, 8 bytes
    "f" digest              a _Field, in MessagePack

- The digests are evenly distributed. So their first bits are a cursor that every gateway understands, and a random
  digest is near a random field.
- Replies list the fields in the order of their creation, as Redis does for small hashes.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from nokv.gateway.arguments import CommandError, number_in, wrong_number
from nokv.gateway.call import Call, Command, Request
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import DIGEST_BYTES, Kind, encode
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import OK, Reply
from nokv.gateway.types.counts import (
    SMALL_LENGTH_MAX,
    chunks,
    cursor_in,
    draw_arguments,
    element_scan_options,
    random_indexes,
)
from nokv.gateway.types.strings import float_in, float_sum
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, integer_of

FIELD: Final = b"f"
CURSOR_BYTES: Final = 6
"""JavaScript clients read a cursor as a float, which cannot hold more bytes exactly."""
SAMPLE_FIELDS: Final = 64
"""HRANDFIELD reads this many more consecutive fields than it returns, and chooses among them.

Taking just the first field after a random digest would favour the fields that follow large gaps between digests.
"""


class _Field(NamedTuple):
    number: int
    name: bytes
    value: bytes


_decode: Final = msgspec.msgpack.Decoder(_Field).decode


def subkey_of(name: bytes) -> bytes:
    """The subkey of a field."""
    return FIELD + blake2b(name, digest_size=DIGEST_BYTES).digest()


async def value_of(fields: Collection | None, name: bytes) -> bytes | None:
    """The value of a field."""
    record = None if fields is None else await fields.get(subkey_of(name))
    return None if record is None else _decode(record).value


async def _set(fields: Collection, values: dict[bytes, bytes]) -> None:
    subkeys = list(map(subkey_of, values))
    for (name, value), subkey, old in zip(values.items(), subkeys, await fields.get_many(subkeys), strict=True):
        number = int.from_bytes(fields.state) if old is None else _decode(old).number
        fields.put(subkey, encode(_Field(number, name, value)))
        if old is None:
            fields.state, fields.length = (number + 1).to_bytes(8), fields.length + 1


async def _in_order(call: Call, pairs: Sequence[tuple[bytes, bytes]]) -> list[_Field]:
    return sorted([_decode(record) async for chunk in chunks(call, pairs) for _subkey, record in chunk])


async def _all(call: Call, key: bytes) -> list[_Field]:
    fields = call.store.find(key, Kind.HASH)
    return [] if fields is None else await _in_order(call, await fields.scan(limit=fields.length))


def _flat(fields: Iterable[_Field]) -> list[bytes]:
    return [word for field in fields for word in (field.name, field.value)]


# ---- reads ----------------------------------------------------------------------------------------------------------


async def hget(call: Call, request: Request) -> bytes | None:
    return await value_of(call.store.find(request[1], Kind.HASH), request[2])


async def hexists(call: Call, request: Request) -> Reply:
    return int(await hget(call, request) is not None)


async def hstrlen(call: Call, request: Request) -> Reply:
    return len(await hget(call, request) or b"")


async def hmget(call: Call, request: Request) -> Reply:
    values: dict[bytes, bytes] = {}  # a field that is named many times takes its memory once
    if (fields := call.store.find(request[1], Kind.HASH)) is not None:
        async for names in chunks(call, list(set(request[2:]))):
            records = await fields.get_many(list(map(subkey_of, names)))
            values.update(_decode(record)[1:] for record in records if record is not None)
    return [values.get(name) for name in request[2:]]


async def hgetall(call: Call, request: Request) -> Reply:
    return {field.name: field.value for field in await _all(call, request[1])}


async def hkeys(call: Call, request: Request) -> Reply:
    return [field.name for field in await _all(call, request[1])]


async def hvals(call: Call, request: Request) -> Reply:
    return [field.value for field in await _all(call, request[1])]


async def hscan(call: Call, request: Request) -> Reply:
    cursor = cursor_in(request[2]) % (1 << 8 * CURSOR_BYTES)
    if (fields := call.store.find(request[1], Kind.HASH)) is None:
        return [b"0", []]
    options = element_scan_options(request[3:])
    pattern = pattern_of(options.pattern)
    start = FIELD + cursor.to_bytes(CURSOR_BYTES)
    count = fields.length if fields.length <= SMALL_LENGTH_MAX else options.count
    pairs = await fields.scan(start, limit=count + 1)
    next_cursor = 0
    # A cursor holds only the first bytes of a digest, so the page must not end between fields that share these bytes.
    if len(pairs) > count:
        next_cursor = max(cursor + 1, int.from_bytes(pairs[-1][0][len(FIELD) : len(start)]))
        pairs = await fields.scan(start, (int.from_bytes(start) + next_cursor - cursor).to_bytes(len(start)))
    found = await _in_order(call, pairs)
    matching = [field async for chunk in chunks(call, found) for field in chunk if pattern.fullmatch(field.name)]
    return [b"%d" % (next_cursor % (1 << 8 * CURSOR_BYTES)), _flat(matching)]


async def hrandfield(call: Call, request: Request) -> Reply:
    count, with_values = draw_arguments(request, b"WITHVALUES")
    if (fields := call.store.find(request[1], Kind.HASH)) is None or not count:
        return [] if len(request) > 2 else None
    size = min(fields.length, abs(count) + SAMPLE_FIELDS)
    indexes = await random_indexes(call, size, count)
    start = FIELD + call.services.cursors.random.randbytes(CURSOR_BYTES) if size < fields.length else b""
    pairs = await fields.scan(start, limit=size)
    sample = await _in_order(call, pairs + await fields.scan(end=start, limit=size - len(pairs)))
    chosen = [sample[index] for index in indexes]
    if with_values:
        return _flat(chosen) if call.session.protocol == 2 else [[field.name, field.value] for field in chosen]
    return [field.name for field in chosen] if len(request) > 2 else chosen[0].name


# ---- writes ---------------------------------------------------------------------------------------------------------


async def hset(call: Call, request: Request) -> Reply:
    """HSET and HMSET."""
    if len(request) % 2:
        raise wrong_number(request[0])
    fields = call.store.open(request[1], Kind.HASH)
    length = fields.length
    async for chunk in chunks(call, range(2, len(request), 2)):
        await _set(fields, {request[at]: request[at + 1] for at in chunk})
    return OK if request[0].upper() == b"HMSET" else fields.length - length


async def hsetnx(call: Call, request: Request) -> Reply:
    return await hset(call, request) if await hget(call, request) is None else 0


async def hdel(call: Call, request: Request) -> Reply:
    if (fields := call.store.find(request[1], Kind.HASH)) is None:
        return 0
    length = fields.length
    async for names in chunks(call, request[2:]):
        subkeys = list(map(subkey_of, dict.fromkeys(names)))
        for subkey, record in zip(subkeys, await fields.get_many(subkeys), strict=True):
            if record is not None:
                fields.delete(subkey)
                fields.length -= 1
    return length - fields.length


async def hincrby(call: Call, request: Request) -> Reply:
    step = number_in(request[3])
    old = await hget(call, request)
    if (number := 0 if old is None else integer_of(old)) is None:
        raise CommandError("ERR hash value is not an integer")
    if not INTEGER_MIN <= number + step <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    await _set(call.store.open(request[1], Kind.HASH), {request[2]: b"%d" % (number + step)})
    return number + step


async def hincrbyfloat(call: Call, request: Request) -> Reply:
    if not (step := float_in(request[3])).is_finite():
        raise CommandError("ERR value is NaN or Infinity")
    old = await hget(call, request)
    try:
        number = float_in(b"0" if old is None else old)
    except CommandError:
        raise CommandError("ERR hash value is not a float") from None
    value = float_sum(number, step)
    await _set(call.store.open(request[1], Kind.HASH), {request[2]: value})
    return value


def _named(_fields: Collection, requests: Sequence[Request], step: int = 1) -> Iterator[bytes]:
    return (subkey_of(name) for request in requests for name in request[2 : 2 + step * SMALL_LENGTH_MAX : step])


_assigned: Final = partial(_named, step=2)

COMMANDS: Final = {
    b"HGET": Command(hget, _named),
    b"HEXISTS": Command(hexists, _named),
    b"HSTRLEN": Command(hstrlen, _named),
    b"HMGET": Command(hmget, _named),
    b"HGETALL": Command(hgetall),
    b"HKEYS": Command(hkeys),
    b"HVALS": Command(hvals),
    b"HSCAN": Command(hscan),
    b"HRANDFIELD": Command(hrandfield),
    b"HSET": Command(hset, _assigned),
    b"HMSET": Command(hset, _assigned),
    b"HSETNX": Command(hsetnx, _assigned),
    b"HDEL": Command(hdel, _named),
    b"HINCRBY": Command(hincrby, _assigned),
    b"HINCRBYFLOAT": Command(hincrbyfloat, _assigned),
}
