"""Commands on keys: deletion, renaming, expiry, inspection and listing.

Tools inspect a key with MEMORY USAGE and OBJECT REFCOUNT. The other subcommands describe data structures of Redis that
the gateway does not have.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Final

from nokv.gateway.arguments import SYNTAX_ERROR, CommandError, expire_conditions, number_in, scan_options, ttl_ms_of
from nokv.gateway.call import Call, Command, Request, Scope
from nokv.gateway.clients.presence import Work
from nokv.gateway.data import layout
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import Kind
from nokv.gateway.data.listing import PAGE_KEYS, Listed, current_names, stored_names
from nokv.gateway.databases import DATABASES, Database, copy_options, database_of
from nokv.gateway.fairness.share import Buffer
from nokv.gateway.patterns import literal_prefix, pattern_of
from nokv.gateway.resp import OBJECT_BYTES, OK, Reply, Status
from nokv.gateway.security.commands import check_keys
from nokv.gateway.sweeping.usage import used_ranges
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.region import prefix_end

SCAN_KEYS_MIN: Final = 1000
"""Minimum number of keys that one SCAN with MATCH examines, because most of them may not match."""
SCAN_KEYS_MAX: Final = 10_000
SCAN_EXTRA_KEYS_MAX: Final = 1000
"""Maximum number of keys that SCAN adds to a full page, so that long names with the same beginning stay in one page."""
FLUSHED_KEYS: Final = 1000
"""Number of keys that FLUSHDB deletes together."""
CHECKED_KEYS: Final = 64
"""Number of keys that `_finish_abandoned_flush` deletes together. It is small because each key needs a read of its
own."""
SAMPLE_KEYS: Final = 1000
"""Number of keys from which RANDOMKEY chooses."""
MEMORY_SAMPLES: Final = 5

# ---- existence and deletion -----------------------------------------------------------------------------------------


async def exists(call: Call, request: Request) -> Reply:
    """EXISTS and TOUCH: a key that is named twice counts twice."""
    return sum(call.store.kind(key) is not None for key in request[1:])


async def type_(call: Call, request: Request) -> Reply:
    return Status(call.store.kind(request[1]) or "none")


async def length(call: Call, request: Request, *, kind: Kind) -> Reply:
    """HLEN, LLEN, SCARD, ZCARD and XLEN: the number of elements of a collection."""
    collection = call.store.find(request[1], kind)
    return 0 if collection is None else collection.length


async def delete(call: Call, request: Request) -> Reply:
    """DEL and UNLINK."""
    return sum(map(call.store.delete, request[1:]))


# ---- renaming and copying -------------------------------------------------------------------------------------------


async def rename(call: Call, request: Request) -> Reply:
    """RENAME and RENAMENX. The value keeps its expiry."""
    name, source, destination = request
    if_absent = name.upper() == b"RENAMENX"
    tx = call.store
    if tx.kind(source) is None:
        raise CommandError("ERR no such key")
    if if_absent and tx.kind(destination) is not None:
        return 0
    if source != destination:
        await tx.copy(source, destination, await used_ranges(tx.value(source)))
        tx.delete(source)
    return 1 if if_absent else OK


async def copy(call: Call, request: Request) -> Reply:
    """COPY, with the expiry. `with_prefix` has put the destination into its database."""
    _name, source, destination, *options = request
    _database, replace = copy_options(options, call.database)
    if source == destination:
        raise CommandError("ERR source and destination objects are the same")
    tx = call.store
    if tx.kind(source) is None or (not replace and tx.kind(destination) is not None):
        return 0
    await tx.copy(source, destination, await used_ranges(tx.value(source)))
    return 1


async def move(call: Call, request: Request) -> Reply:
    """MOVE is RENAMENX into another database."""
    destination = database_of(request[2]).prefix + call.database.name_of(request[1])
    if destination == request[1]:
        raise CommandError("ERR source and destination objects are the same")
    check_keys(call.session.login.rights.write, [destination])
    if call.store.kind(request[1]) is None:
        return 0
    return await call.services.run(call, (b"RENAMENX", request[1], destination))


# ---- expiry ---------------------------------------------------------------------------------------------------------


async def ttl(call: Call, request: Request) -> Reply:
    """TTL and EXPIRETIME return seconds, from now or since 1970, and PTTL and PEXPIRETIME milliseconds.

    The reply is -1 if the key does not expire, and -2 if there is no such key.
    """
    if not (expire_ms := call.store.expire_ms(request[1])):
        return -2 if call.store.kind(request[1]) is None else -1
    name = request[0].upper()
    left_ms = expire_ms - call.store.now_ms
    time_ms = call.now_ms + left_ms if name.endswith(b"TIME") else max(0, left_ms)
    return time_ms if name.startswith(b"P") else (time_ms + 500) // 1000


async def expire(call: Call, request: Request) -> Reply:
    """EXPIRE, PEXPIRE, EXPIREAT and PEXPIREAT. A time in the past deletes the key."""
    name, key, number, *options = request
    command = name.decode().lower()
    conditions = expire_conditions(options)
    is_time = command.endswith("at")
    since_ms = call.now_ms if is_time else 0
    ttl_ms = ttl_ms_of(number_in(number), 1 if command.startswith("p") else 1000, command, since_ms=since_ms)
    if call.store.kind(key) is None or not _may_expire(call.store, key, ttl_ms, conditions):
        return 0
    call.store.set_expiry(key, ttl_ms, is_time=is_time)
    return 1


def _may_expire(tx: Keyspace, key: bytes, ttl_ms: int, conditions: frozenset[bytes]) -> bool:
    """Whether the conditions of EXPIRE hold. A key without an expiry counts as a key that expires after all others."""
    current_ms = tx.expire_ms(key)
    new_ms = tx.now_ms + ttl_ms
    return not (
        (b"NX" in conditions and current_ms)
        or (b"XX" in conditions and not current_ms)
        or (b"GT" in conditions and (not current_ms or new_ms <= current_ms))
        or (b"LT" in conditions and current_ms and new_ms >= current_ms)
    )


async def persist(call: Call, request: Request) -> Reply:
    """PERSIST: 1 if an expiry was removed."""
    if not call.store.expire_ms(request[1]):
        return 0
    call.store.set_expiry(request[1], None)
    return 1


# ---- inspection -----------------------------------------------------------------------------------------------------


async def memory(call: Call, request: Request) -> Reply:
    """MEMORY USAGE: the bytes of the stored keys and values. For a collection, they are estimated from samples."""
    if request[1].upper() == b"HELP":
        return [Status("MEMORY USAGE key [SAMPLES count]")]
    name = request[2]
    samples = MEMORY_SAMPLES
    words = iter(request[3:])
    for word in words:
        if word.upper() != b"SAMPLES" or (number := next(words, None)) is None or (samples := number_in(number)) < 0:
            raise CommandError(SYNTAX_ERROR)
    if not isinstance(value := call.store.value(name), Collection):
        return None if value is None else len(name) + len(value)
    pairs = await value.scan(limit=samples or None)
    size_bytes = sum(len(value.prefix) + len(subkey) + len(element) for subkey, element in pairs)
    count = value.length * (2 if value.kind in (Kind.SET, Kind.ZSET) else 1)  # a member has a key in two indexes
    if 0 < len(pairs) == samples < count:
        size_bytes = size_bytes * count // samples
    return len(layout.stored_keys(name)[1]) + len(value.stored.record()) + size_bytes


async def object_(call: Call, request: Request) -> Reply:
    """OBJECT REFCOUNT. Keys never share a value."""
    if request[1].upper() == b"HELP":
        return [Status("OBJECT REFCOUNT key")]
    return None if call.store.kind(request[2]) is None else 1


# ---- all keys of a database -----------------------------------------------------------------------------------------


async def dbsize(call: Call, _request: Request) -> Reply:
    """DBSIZE counts the keys, which takes time."""
    count = 0
    async for _key in _keys_of(call):
        count += 1
    return count


async def keys(call: Call, request: Request) -> Reply:
    pattern = pattern_of(request[1])
    names = []
    size_bytes = 0
    async for found in _keys_of(call, literal_prefix(request[1])):
        if pattern.fullmatch(name := call.database.name_of(found.name)):
            names.append(name)
            size_bytes += len(name) + OBJECT_BYTES
            if len(names) % SCAN_KEYS_MIN == 0:
                call.session.share.hold(Buffer.REPLIES, size_bytes)
    return names


async def randomkey(call: Call, _request: Request) -> Reply:
    found = [one.name async for one in _keys_of(call, limit=SAMPLE_KEYS)]
    return call.database.name_of(call.services.cursors.random.choice(found)) if found else None


async def scan(call: Call, request: Request) -> Reply:
    """SCAN returns keys in their order. A key that exists during the whole iteration is returned exactly once."""
    next_key = await call.services.cursors.next_key(request[1])
    options = scan_options(request[2:])
    pattern = pattern_of(options.pattern)
    limit = min(SCAN_KEYS_MAX, options.count if options.pattern == b"*" else max(options.count, SCAN_KEYS_MIN))
    cursor = 0
    count = 0
    names = []
    last_key = b""
    async with aclosing(_keys_of(call, literal_prefix(options.pattern), start=next_key, expected=limit + 1)) as listed:
        async for key, stored_name, kind, _expire_ms in listed:
            # The stored key of a long name changes with the form of its value, but keeps its first HEAD_BYTES (the
            # head). A page should end only between two heads, so that such a name cannot move past the cursor.
            head = stored_name[: layout.HEAD_BYTES]
            if count >= limit and (head > last_key or count == limit + SCAN_EXTRA_KEYS_MAX):
                cursor = await call.services.cursors.add(head if head > last_key else key, call.session.share.user)
                break
            count = count + 1
            last_key = key
            name = call.database.name_of(stored_name)
            if pattern.fullmatch(name) and options.type in (None, str(kind).encode()):
                names.append(name)
    call.session.share.hold(Buffer.REPLIES, sum(map(len, names)) + OBJECT_BYTES * len(names))
    return [b"%d" % cursor, names]


async def flushdb(call: Call, request: Request) -> Reply:
    """FLUSHDB and FLUSHALL. Both wait for the deletion, even with ASYNC."""
    if len(request) > 2 or (len(request) == 2 and request[1].upper() not in (b"SYNC", b"ASYNC")):
        raise CommandError(SYNTAX_ERROR)
    databases = list(map(Database, range(DATABASES))) if request[0].upper() == b"FLUSHALL" else [call.database]
    if call.keyspace is not None:
        await _flush(call, databases)
        return OK
    presence = call.session.presence
    # The flushes of a user run one at a time. Otherwise a client that repeats its flush could get a reply while its
    # first flush still deletes keys.
    async with call.services.flushes[call.session.share.user]:
        with presence.working(Work.FLUSHING):
            began_ts = await call.services.db.now()
            presence.fence(is_late=False)  # a client that leaves in a later stall writes only after `began_ts`
            try:
                await _flush(call, databases)
                return OK
            except ConnectionError:
                if presence.may_commit():
                    raise
    await _finish_abandoned_flush(call, databases, began_ts)
    return OK


async def _flush(call: Call, databases: Iterable[Database]) -> None:
    async for page in _pages(databases, partial(_listed, call), FLUSHED_KEYS):
        await _delete_page(call, page)


async def _pages(
    databases: Iterable[Database], names_in: Callable[[bytes, bytes | None], AsyncIterator[Listed]], size: int
) -> AsyncIterator[list[Listed]]:
    """All names of the databases, in pages of `size` names. The last page is shorter, and may be empty."""
    page: list[Listed] = []
    for start, end in (part for database in databases for part in database.ranges()):
        async for found in names_in(start, end):
            page.append(found)
            if len(page) == size:
                yield page
                page = []
    yield page


async def _delete_page(call: Call, page: list[Listed]) -> None:
    """Delete the listed keys by name.

    Deleting a range of stored keys instead could remove only a part of a collection that is written meanwhile.
    """
    if call.keyspace is not None:
        await call.services.run(call, [b"DEL", *(one.name for one in page)])
        return
    call.session.presence.check_start()
    call.session.timer.resumed()
    if collections := [one.name for one in page if one.key != one.name]:
        await call.services.execute(call.session, [b"DEL", *collections])
    if strings := [one.name for one in page if one.key == one.name]:
        async for attempt in call.services.db.attempts(isolation="snapshot"):
            async with attempt as tx:
                tx.fence = call.session.presence.fence
                await tx.delete_many(strings)
                await tx.commit()


async def _finish_abandoned_flush(call: Call, databases: Iterable[Database], began_ts: int) -> None:
    """Finish a flush whose client has left while the gateway was paused or cut off from the cluster.

    The client may since have written new values through another gateway. So names that were written after `began_ts`
    are kept.
    """
    names_in = partial(stored_names, call.services.db, now_ms=call.now_ms)
    async for page in _pages(databases, names_in, CHECKED_KEYS):
        await _delete_unchanged(call, page, began_ts)


async def _delete_unchanged(call: Call, page: list[Listed], since_ts: int) -> None:
    """Delete the listed names that nobody has written after `since_ts`. A changed collection stays as a whole."""
    db = call.services.db
    async for attempt in db.attempts(isolation="snapshot"):
        async with attempt as tx:
            unchanged = []
            for found in page:
                written_ts = await tx.written_at(found.key)
                if written_ts is not None and written_ts <= since_ts:
                    unchanged.append(found)
            store = Keyspace(tx, db.limits, call.now_ms, call.session.share, None, call.session.timer.prolong)
            await store.load(found.name for found in unchanged)
            for found in unchanged:
                # A name may have both a string key and a metadata key. Only the key of the visible value is written
                # with each change, so only that key's timestamp shows that the name is unchanged.
                string_key, metadata_key = layout.stored_keys(found.name)
                visible_key = string_key if isinstance(store.value(found.name), bytes) else metadata_key
                if found.key == visible_key:
                    store.delete(found.name)
            await store.write(locks_reads=True)
            await tx.commit()


async def _keys_of(
    call: Call, prefix: bytes = b"", *, start: bytes = b"", limit: int | None = None, expected: int = PAGE_KEYS
) -> AsyncGenerator[Listed]:
    """The keys of the database with this prefix that the user may read, from the stored key `start` on."""
    count = 0
    readable = call.session.login.rights.read
    wanted = call.database.prefix + prefix
    for first, end in (part for whole in call.database.ranges(prefix) for part in readable.parts_of(*whole)):
        head = layout.HEAD_BYTES  # only this much of a long name decides where it is stored
        low, high = max(first[:head], start), (prefix_end(end[:head]) or None) if end and len(end) > head else end
        async with aclosing(_listed(call, low, high, expected)) as listed:
            async for found in listed:
                if found.kind is not None and found.name.startswith(wanted) and readable.has(found.name):
                    yield found
                    if (count := count + 1) == limit:
                        return
        if high is None:
            return
        start = max(start, high)


async def _listed(call: Call, start: bytes, end: bytes | None, expected: int = PAGE_KEYS) -> AsyncGenerator[Listed]:
    """The names of a range, from one snapshot. Other connections run in between."""
    time_slice = call.session.share.time_slice()

    async def advance() -> None:
        if time_slice.is_over:
            await time_slice.pause()
            if call.keyspace is None:
                call.session.presence.check_start()
                call.session.timer.prolong(0)

    async with AsyncExitStack() as stack:
        if call.keyspace is not None:
            names = current_names(call.keyspace, start, end)
        else:
            snapshot = await stack.enter_async_context(call.services.db.snapshot())
            names = stored_names(
                snapshot, start, end, physical_ms(Ts(snapshot.ts)), expected, call.services.db, advance
            )
        async for found in names:
            await advance()
            yield found


COMMANDS: Final = {
    b"EXISTS": Command(exists),
    b"TOUCH": Command(exists),
    b"TYPE": Command(type_),
    b"HLEN": Command(partial(length, kind=Kind.HASH)),
    b"LLEN": Command(partial(length, kind=Kind.LIST)),
    b"SCARD": Command(partial(length, kind=Kind.SET)),
    b"ZCARD": Command(partial(length, kind=Kind.ZSET)),
    b"XLEN": Command(partial(length, kind=Kind.STREAM)),
    b"DEL": Command(delete),
    b"UNLINK": Command(delete),
    b"RENAME": Command(rename),
    b"RENAMENX": Command(rename),
    b"MOVE": Command(move),
    b"COPY": Command(copy),
    b"TTL": Command(ttl),
    b"PTTL": Command(ttl),
    b"EXPIRETIME": Command(ttl),
    b"PEXPIRETIME": Command(ttl),
    b"EXPIRE": Command(expire),
    b"PEXPIRE": Command(expire),
    b"EXPIREAT": Command(expire),
    b"PEXPIREAT": Command(expire),
    b"PERSIST": Command(persist),
    b"MEMORY": Command(memory),
    b"OBJECT": Command(object_),
    b"DBSIZE": Command(dbsize, scope=Scope.CLUSTER),
    b"KEYS": Command(keys, scope=Scope.CLUSTER),
    b"SCAN": Command(scan, scope=Scope.CLUSTER),
    b"RANDOMKEY": Command(randomkey, scope=Scope.CLUSTER),
    b"FLUSHDB": Command(flushdb, scope=Scope.CLUSTER),
    b"FLUSHALL": Command(flushdb, scope=Scope.CLUSTER),
}
