"""Commands on keys: deletion, renaming, expiry and listing."""

from collections.abc import AsyncIterator
from typing import Final

from nokv import AsyncTxn
from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, expire_conditions, number_in, scan_options, ttl_ms_of
from nokv.gateway.call import Call, Request
from nokv.gateway.databases import copy_options
from nokv.gateway.fairness.share import Buffer
from nokv.gateway.fairness.window import WINDOW_KEYS
from nokv.gateway.patterns import literal_prefix, pattern_of
from nokv.gateway.resp import OBJECT_BYTES, OK, Reply, Status
from nokv.gateway.transaction import RedisTransaction
from nokv.proto.region import KEY_BYTES_MAX

SCAN_KEYS_MIN: Final = 1000
"""Minimum number of keys that one SCAN with MATCH examines, because most of them may not match."""
SCAN_KEYS_MAX: Final = 10_000
SAMPLE_KEYS: Final = 1000
"""Number of keys from which RANDOMKEY chooses."""

# ---- existence and deletion -----------------------------------------------------------------------------------------


async def exists(call: Call, request: Request) -> Reply:
    """EXISTS and TOUCH: a key that is named twice counts twice."""
    found = await call.values_of(request[1:])
    return sum(key in found for key in request[1:])


async def type_(call: Call, request: Request) -> Reply:
    return Status("none" if await call.store.get(request[1]) is None else "string")


async def delete(call: Call, request: Request) -> Reply:
    """DEL and UNLINK."""
    if isinstance(call.store, RedisTransaction):
        return await _delete_found(call.store, request[1:])
    return await call.store.run(_delete_found, request[1:])


async def _delete_found(tx: AsyncTxn | RedisTransaction, keys: Request) -> int:
    found = await tx.get_many(dict.fromkeys(keys))
    await tx.delete_many(found)
    return len(found)


# ---- renaming and copying -------------------------------------------------------------------------------------------


async def rename(call: Call, request: Request) -> Reply:
    """RENAME and RENAMENX. The value keeps its expiry."""
    name, source, destination = request
    if_absent = name.upper() == b"RENAMENX"
    tx = call.transaction
    if await tx.get(source) is None:
        raise CommandError("ERR no such key")
    if if_absent and await tx.get(destination) is not None:
        return 0
    if source != destination:
        tx.copy(source, destination)
        await tx.delete_many([source])
    return 1 if if_absent else OK


async def copy(call: Call, request: Request) -> Reply:
    """COPY, with the expiry. `with_prefix` has put the destination into its database."""
    _name, source, destination, *options = request
    _database, replace = copy_options(options, call.database)
    if source == destination:
        raise CommandError("ERR source and destination objects are the same")
    tx = call.transaction
    if await tx.get(source) is None or (not replace and await tx.get(destination) is not None):
        return 0
    tx.copy(source, destination)
    return 1


# ---- expiry ---------------------------------------------------------------------------------------------------------


async def ttl(call: Call, request: Request) -> Reply:
    """TTL returns seconds, and PTTL milliseconds. -1: the key does not expire. -2: there is no such key."""
    left_s = await call.store.ttl(request[1])
    if not left_s:
        return -1 if left_s is None else -2
    left_ms = max(0, round(left_s * 1000))
    return left_ms if request[0][:1].upper() == b"P" else (left_ms + 500) // 1000


async def expiretime(call: Call, request: Request) -> Reply:
    """EXPIRETIME returns seconds since 1970, and PEXPIRETIME milliseconds. -1: the key does not expire. -2: there is
    no such key."""
    if await call.transaction.get(request[1]) is None:
        return -2
    expire_ms = call.transaction.expire_ms(request[1])
    if not expire_ms:
        return -1
    expire_ms += call.now_ms - call.transaction.now_ms
    return expire_ms if request[0][:1].upper() == b"P" else (expire_ms + 500) // 1000


async def expire(call: Call, request: Request) -> Reply:
    """EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT. A time in the past deletes the key."""
    name, key, number, *options = request
    command = name.decode().lower()
    conditions = expire_conditions(options)
    is_time = command.endswith("at")
    since_ms = call.now_ms if is_time else 0
    ttl_ms = ttl_ms_of(number_in(number), 1 if command.startswith("p") else 1000, command, since_ms=since_ms)
    if not isinstance(call.store, RedisTransaction):
        return int(await call.store.touch(key, ttl_ms / 1000))
    if await call.store.get(key) is None or not _may_expire(call.store, key, ttl_ms, conditions):
        return 0
    call.store.set_expiry(key, ttl_ms, is_time=is_time)
    return 1


def expire_needs_transaction(request: Request) -> bool:
    """Whether an EXPIRE may depend on the old expiry, or delete the key."""
    return len(request) > 3 or request[2][:1] in b"-0" or request[0].upper().endswith(b"AT")


def _may_expire(tx: RedisTransaction, key: bytes, ttl_ms: int, conditions: frozenset[bytes]) -> bool:
    """Whether the conditions of EXPIRE hold. A key without an expiry counts as a key that expires after all others."""
    current_ms, new_ms = tx.expire_ms(key), tx.now_ms + ttl_ms
    return not (
        (b"NX" in conditions and current_ms)
        or (b"XX" in conditions and not current_ms)
        or (b"GT" in conditions and (not current_ms or new_ms <= current_ms))
        or (b"LT" in conditions and current_ms and new_ms >= current_ms)
    )


async def persist(call: Call, request: Request) -> Reply:
    """PERSIST: 1 if an expiry was removed."""
    if not await call.store.ttl(request[1]):
        return 0
    return int(await call.store.touch(request[1], None))


# ---- all keys of a database -----------------------------------------------------------------------------------------


async def dbsize(call: Call, _request: Request) -> Reply:
    """DBSIZE counts the keys, which takes time."""
    count = 0
    async for _key in _keys_of(call):
        count += 1
    return count


async def keys(call: Call, request: Request) -> Reply:
    pattern = pattern_of(request[1])
    names, size_bytes = [], 0
    async for key in _keys_of(call, literal_prefix(request[1])):
        if pattern.fullmatch(name := call.database.name_of(key)):
            names.append(name)
            size_bytes += len(name) + OBJECT_BYTES
            if len(names) % SCAN_KEYS_MIN == 0:
                call.session.share.hold(Buffer.REPLIES, size_bytes)
    return names


async def randomkey(call: Call, _request: Request) -> Reply:
    found = [key async for key in _keys_of(call, limit=SAMPLE_KEYS)]
    return call.database.name_of(call.cursors.random.choice(found)) if found else None


async def scan(call: Call, request: Request) -> Reply:
    """SCAN returns keys in their order. A key that exists during the whole iteration is returned exactly once."""
    next_key = call.cursors.next_key(request[1])
    options = scan_options(request[2:])
    pattern = pattern_of(options.pattern)
    limit = min(SCAN_KEYS_MAX, options.count if options.pattern == b"*" else max(options.count, SCAN_KEYS_MIN))
    cursor, count, names = 0, 0, []
    async for key in _keys_of(call, literal_prefix(options.pattern), start=next_key, limit=limit + 1):
        count += 1
        if count > limit:
            cursor = call.cursors.add(key, call.session.share.user)
        elif pattern.fullmatch(name := call.database.name_of(key)):
            names.append(name)
    call.session.share.hold(Buffer.REPLIES, sum(map(len, names)) + OBJECT_BYTES * len(names))
    return [b"%d" % cursor, names if options.type == b"string" else []]


async def flushdb(call: Call, request: Request) -> Reply:
    """FLUSHDB and FLUSHALL. Both wait for the deletion, even with ASYNC."""
    if len(request) > 2 or (len(request) == 2 and request[1].upper() not in (b"SYNC", b"ASYNC")):
        raise CommandError(SYNTAX_ERROR)
    everything = request[0].upper() == b"FLUSHALL"
    for start, end in [(b"", None)] if everything else call.database.ranges():
        if isinstance(call.store, RedisTransaction):
            await call.store.delete_many([key async for key in call.store.scan(start, end)])
        else:
            await call.store.delete_range(start, end)
    return OK


async def _keys_of(
    call: Call, prefix: bytes = b"", *, start: bytes = b"", limit: int | None = None
) -> AsyncIterator[bytes]:
    """The keys of the database with this prefix that the user may read, from `start` on. Other connections run in
    between."""
    if len(call.database.prefix + prefix) > KEY_BYTES_MAX:
        return
    count = 0
    time_slice = call.session.share.time_slice()
    readable = call.session.login.rights.read
    for first, end in (part for whole in call.database.ranges(prefix) for part in readable.parts_of(*whole)):
        first = max(first, start)
        if count == limit or (end is not None and first >= end):
            continue
        left = None if limit is None else limit - count
        if isinstance(call.store, RedisTransaction):
            found = call.store.scan(first, end, limit=left)
        else:
            pairs = call.store.scan(first, end, limit=left, keys_only=True, page=WINDOW_KEYS)
            found = (pair.key async for pair in pairs)
        async for key in found:
            count += 1
            if time_slice.is_over:
                await time_slice.pause()
                call.session.timer.check()
            yield key
