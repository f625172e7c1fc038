"""A connection can do no more than its user may. The first tests are generated from the table of commands."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock

import pytest

import nokv
from nokv.client.calls.contention import identity_of
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.scripts import SCRIPTS
from nokv.gateway.resp import NO_LIST, ErrorReply, Reply, encode
from nokv.gateway.security.users import OUTDATED_S
from nokv.proto.access import Role
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.security.policies import apply, codes, logged_in

DB1 = b"\xff\xffdb1:"
APP = Role("app", read=(b"shared/",), write=(b"app/", DB1 + b"app/"))
OTHER = Role("other", write=(b"other/", b"shared/"))
ADMIN = Role("root", admin=True)


def examples(names: str, *arguments: str) -> dict[str, tuple[str, ...]]:
    return dict.fromkeys(names.split(), arguments)


READS = {
    **examples("HGETALL HKEYS HVALS HLEN HRANDFIELD LLEN SCARD SMEMBERS SRANDMEMBER ZCARD", "{r}"),
    **examples("ZRANDMEMBER XLEN BITCOUNT BITFIELD_RO SORT_RO", "{r}"),
    **examples("HGET HMGET HEXISTS HSTRLEN HSCAN LINDEX LPOS SISMEMBER SMISMEMBER SSCAN", "{r} 0"),
    **examples("ZSCORE ZMSCORE ZRANK ZREVRANK ZSCAN GETBIT BITPOS XPENDING", "{r} 0"),
    **examples("LRANGE ZRANGE ZREVRANGE ZCOUNT ZRANGEBYSCORE ZREVRANGEBYSCORE", "{r} 0 1"),
    **examples("ZLEXCOUNT ZRANGEBYLEX ZREVRANGEBYLEX XRANGE XREVRANGE", "{r} - +"),
    **examples("SDIFF SINTER SUNION", "app/k {r}"),
    **examples("ZDIFF ZINTER ZUNION ZINTERCARD SINTERCARD", "2 app/k {r}"),
    **examples("XREAD", "STREAMS app/k {r} 0 0"),
    **examples("MEMORY", "USAGE {r}"),
    **examples("OBJECT", "REFCOUNT {r}"),
    **examples("XINFO", "STREAM {r}"),
    **examples("EVAL_RO EVALSHA_RO", "text 1 {r}"),
    **dict.fromkeys(("GET", "STRLEN", "TYPE", "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME"), ("{r}",)),
    **dict.fromkeys(("MGET", "EXISTS", "TOUCH", "LCS", "WATCH"), ("{r} app/k", "app/k {r}")),
    **dict.fromkeys(("GETRANGE", "SUBSTR"), ("{r} 0 -1",)),
}
WRITES = {
    **examples("LPOP RPOP SPOP ZPOPMIN ZPOPMAX BITFIELD", "{w}"),
    **examples("HDEL LPUSH RPUSH LPUSHX RPUSHX SADD SREM ZREM XDEL XSETID MOVE", "{w} 1"),
    **examples("HSET HSETNX HMSET HINCRBY HINCRBYFLOAT LSET LREM LTRIM SETBIT XACK", "{w} 1 1"),
    **examples("ZADD ZINCRBY ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREMRANGEBYLEX XTRIM", "{w} 1 1"),
    **examples("LINSERT XADD", "{w} 1 1 1"),
    **examples("XCLAIM XAUTOCLAIM", "{w} g c 0 0"),
    **examples("BLPOP BRPOP BZPOPMIN BZPOPMAX BRPOPLPUSH SMOVE", "{w} app/k 0.001", "app/k {w} 0.001"),
    **examples("RPOPLPUSH", "{w} app/k", "app/k {w}"),
    **examples("LMOVE", "{w} app/k LEFT LEFT", "app/k {w} LEFT LEFT"),
    **examples("BLMOVE", "{w} app/k LEFT LEFT 0.001", "app/k {w} LEFT LEFT 0.001"),
    **examples("LMPOP ZMPOP", "2 app/k {w} LEFT"),
    **examples("BLMPOP BZMPOP", "1 2 app/k {w} LEFT"),
    **examples("SDIFFSTORE SINTERSTORE SUNIONSTORE", "{w} app/k", "app/k {r}"),
    **examples("ZDIFFSTORE ZINTERSTORE ZUNIONSTORE", "{w} 1 app/k", "app/k 1 {r}"),
    **examples("ZRANGESTORE", "{w} app/k 0 1", "app/k {r} 0 1"),
    **examples("BITOP", "OR {w} app/k", "OR app/k {r}"),
    **examples("SORT", "{r}"),
    **examples("XGROUP", "CREATE {w} g 0 MKSTREAM"),
    **examples("XREADGROUP", "GROUP g c STREAMS {w} >"),
    **dict.fromkeys(("INCR", "DECR", "GETDEL", "PERSIST"), ("{w}",)),
    **dict.fromkeys(("SETNX", "GETSET", "INCRBY", "DECRBY", "INCRBYFLOAT", "APPEND"), ("{w} 5",)),
    **dict.fromkeys(("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT"), ("{w} 5", "{w} 0")),
    **dict.fromkeys(("SETEX", "PSETEX", "SETRANGE"), ("{w} 5 5",)),
    **dict.fromkeys(("MSET", "MSETNX"), ("{w} 5 app/k 5", "app/k 5 {w} 5")),
    **dict.fromkeys(("DEL", "UNLINK", "RENAME", "RENAMENX"), ("{w} app/k", "app/k {w}")),
    "SET": ("{w} 5", "{w} 5 GET", "{w} 5 NX", "{w} 5 EX 5"),
    "GETEX": ("{w}", "{w} EX 5"),
    "COPY": ("{r} app/k REPLACE", "app/k {w} REPLACE", "app/k {w} DB 1 REPLACE", "app/k {w} DB 0 REPLACE"),
    "EVAL": ("text 1 {w} 5",),
    "EVALSHA": tuple(f"{sha} 1 {{w}} 77 5 0" for sha in SCRIPTS),
}
WITHOUT_KEYS = {
    **examples("SUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE", "other/k"),
    **examples("PSUBSCRIBE", "other/*"),
    **examples("PUBLISH", "other/k 1"),
    **examples("PUBSUB", "CHANNELS", "NUMPAT"),
    **dict.fromkeys(("DBSIZE", "RANDOMKEY", "FLUSHDB", "FLUSHALL", "PING", "TIME", "INFO", "COMMAND"), ("",)),
    **dict.fromkeys(("MULTI", "EXEC", "DISCARD", "UNWATCH", "HELLO", "RESET", "QUIT"), ("",)),
    "KEYS": ("*", "other/*", "o*"),
    "SCAN": ("0", "0 COUNT 1", "0 MATCH other/*"),
    "SCRIPT": ("EXISTS a",),
    "SENTINEL": ("GET-MASTER-ADDR-BY-NAME mymaster",),
    "ROLE": ("",),
    "ECHO": ("a",),
    "SELECT": ("1",),
    "CLIENT": ("LIST", "LIST ID 1 2 3", "LIST TYPE normal", "INFO"),
    "CONFIG": ("GET *", "SET maxmemory 0"),
    "FUNCTION": ("FLUSH", "LIST"),
    "ACL": ("WHOAMI", "LIST", "USERS", "GETUSER root"),
    "AUTH": ("app app-secret",),
}
EXAMPLES: dict[str, tuple[str, ...]] = {**READS, **WRITES, **WITHOUT_KEYS}
"""Arguments of each command. {r} is a key that the command reads, and {w} a key that it writes."""
NAMES = [name.decode() for name in COMMAND_INFO]
FOREIGN = {prefix + key: b"77" for prefix in (b"", DB1) for key in (b"a", b"other/k", b"z", b"\xff\xffz")}


async def prepared(*, foreign: bool = True) -> MemoryGateway:
    gateway = MemoryGateway()
    await apply(gateway.users, APP, OTHER, ADMIN)
    own = {b"app/k": b"1", DB1 + b"app/k": b"1", b"shared/k": b"77"}
    await gateway.db.put_many({**own, **(FOREIGN if foreign else {})})
    return gateway


async def content(gateway: MemoryGateway) -> list[tuple[bytes, bytes, int]]:
    return [(pair.key, pair.value, pair.expire_ms) async for pair in gateway.db.scan()]


def lines(name: str, read: str, written: str) -> list[str]:
    """The examples of a command. A new command fails here until it has examples."""
    return [f"{name} {arguments.format(r=read, w=written)}" for arguments in EXAMPLES[name]]


def contexts(line: str) -> list[tuple[str, ...]]:
    """A command alone, in a batch, in a transaction and in another database."""
    return [(line,), (line,) * 5, ("MULTI", line, "EXEC"), ("MULTI", "GET app/k", line, "EXEC"), ("SELECT 1", line)]


@pytest.mark.parametrize("name", NAMES)
async def test_only_commands_that_log_in_or_out_work_without_a_login(name: str) -> None:
    gateway = await prepared()
    for line in lines(name, "app/k", "app/k"):
        (reply,) = await gateway(line, session=gateway.connect())
        assert ("NOAUTH" in str(reply)) is (name not in ("AUTH", "RESET", "QUIT")), line


@pytest.mark.parametrize("name", [name for name in NAMES if name not in WITHOUT_KEYS])
async def test_a_command_is_refused_if_one_of_its_keys_lacks_the_right(name: str) -> None:
    gateway = await prepared()
    before = await content(gateway)
    for line in (*lines(name, "other/k", "other/k"), *lines(name, "app", "shared/k")):
        for requests in contexts(line):
            replies = await gateway(*requests, session=await logged_in(gateway, "app"))
            for request, code in zip(requests, codes(replies), strict=True):
                assert (code == "NOPERM") is (request == line), requests
    assert await content(gateway) == before


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in NAMES if name not in WITHOUT_KEYS])
async def test_with_the_rights_for_its_keys_a_command_works_as_for_an_administrator(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.urandom", bytes)  # so that both get the same generations
    for line in lines(name, "shared/k", "app/new"):
        results = []
        for user in ("app", "root"):
            gateway = await prepared()
            results.append((await gateway(line, session=await logged_in(gateway, user)), await content(gateway)))
        assert results[0] == results[1], line


@pytest.mark.parametrize("name", [name for name in NAMES if name in WITHOUT_KEYS])
async def test_a_command_without_keys_neither_reveals_nor_changes_what_others_have(name: str) -> None:
    alone, shared = await prepared(foreign=False), await prepared()
    alone.connect()  # so that the connections of both gateways have the same ids
    await shared("CLIENT SETNAME private", "GET other/k", session=await logged_in(shared, "other"))
    before = await content(shared)
    for line in lines(name, "", ""):
        for requests in contexts(line):
            expected, found = [await one(*requests, session=await logged_in(one, "app")) for one in (alone, shared)]
            assert encode(found, 2) == encode(expected, 2), requests
    assert await content(shared) == before


async def test_listing_commands_show_the_keys_that_the_user_may_read() -> None:
    gateway = await prepared()
    app = await logged_in(gateway, "app")
    assert await gateway("KEYS *", "DBSIZE", "KEYS sh*", session=app) == [[b"app/k", b"shared/k"], 2, [b"shared/k"]]
    first: Any = (await gateway("SCAN 0 COUNT 1", session=app))[0]
    assert first[1] == [b"app/k"]
    assert await gateway(f"SCAN {int(first[0])} COUNT 1", session=app) == [[b"0", [b"shared/k"]]]
    assert await gateway("SELECT 1", "KEYS *", "SELECT 2", "KEYS *", session=app) == ["OK", [b"app/k"], "OK", []]


async def test_rights_apply_to_the_stored_keys_of_each_database() -> None:
    gateway = await prepared()
    app = await logged_in(gateway, "app")
    replies = await gateway("COPY app/k app/k DB 2", "MULTI", "SELECT 2", "SET app/k 5", "EXEC", session=app)
    assert codes(replies) == ["NOPERM", "OK", "QUEUED", "NOPERM", "EXECABORT"]


async def test_flushing_needs_the_right_to_write_the_whole_database() -> None:
    gateway = await prepared()
    await apply(gateway.users, Role("cache", write=(DB1,)))
    cache = await logged_in(gateway, "cache")
    replies = await gateway("FLUSHDB", "SELECT 1", "FLUSHALL", "FLUSHDB", "DBSIZE", session=cache)
    assert codes(replies) == ["NOPERM", "OK", "NOPERM", "OK", 0]
    assert await gateway.db.get(b"other/k") == b"77"


async def test_a_refused_command_does_not_affect_the_others_of_its_batch() -> None:
    gateway = await prepared()
    requests = ("SET app/a 1", "SET other/k 1", "SET app/b 2", "GET app/a", "GET other/k", "GET app/b")
    replies = await gateway(*requests, session=await logged_in(gateway, "app"))
    assert codes(replies) == ["OK", "NOPERM", "OK", b"1", "NOPERM", b"2"]


async def test_a_user_has_at_most_the_rights_of_the_gateway() -> None:
    gateway = await prepared()
    await apply(gateway.users, ADMIN, Role("own", read=(b"shared/",), write=(b"app/k",), gateway=True), own="own")
    root = await logged_in(gateway, "root")
    replies = await gateway("KEYS *", "SET app/k 2", "SET app/l 2", "SET shared/k 2", "FLUSHALL", session=root)
    assert codes(replies) == [[b"app/k", b"shared/k"], "OK", "NOPERM", "NOPERM", "NOPERM"]


async def test_the_right_to_monitor_shows_all_connections_and_counters() -> None:
    gateway = await prepared()
    await apply(gateway.users, APP, Role("watcher", monitor=True))
    app, watcher = await logged_in(gateway, "app"), await logged_in(gateway, "watcher")
    for session, sees_all in ((app, False), (watcher, True)):
        shown = encode(await gateway("CLIENT LIST", "INFO", session=session), 2)
        assert b"user=app" in shown and b"redis_version" in shown
        assert (b"user=watcher" in shown, b"total_commands_processed" in shown) == (sees_all, sees_all)


@pytest.mark.parametrize("requests", [("MULTI", "SET app/k 2"), ("WATCH shared/k", "MULTI", "PING")])
async def test_exec_checks_the_rights_again(requests: Sequence[str]) -> None:
    gateway = await prepared()
    app = await logged_in(gateway, "app")
    await gateway(*requests, session=app)
    await apply(gateway.users, Role("app", read=(b"app/",)))
    assert codes(await gateway("EXEC", "GET app/k", session=app)) == ["NOPERM", b"1"]


async def test_a_key_that_may_only_be_read_is_protected_without_a_lock_or_reservation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gateway = await prepared()
    locked: list[bytes] = []
    put = nokv.AsyncTxn.put

    async def lock(_tx: nokv.AsyncTxn, *keys: bytes) -> None:
        locked.extend(keys)

    async def put_after_a_write(tx: nokv.AsyncTxn, key: bytes, value: bytes, **options) -> None:
        if await gateway.db.get(b"shared/k") != b"changed":
            await gateway.db.put(b"shared/k", b"changed")
        await put(tx, key, value, **options)

    monkeypatch.setattr(nokv.AsyncTxn, "lock", lock)
    monkeypatch.setattr(nokv.AsyncAttempts, "reserve", AsyncMock(side_effect=AssertionError("keys are reserved")))
    monkeypatch.setattr(nokv.AsyncTxn, "put", put_after_a_write)
    app = await logged_in(gateway, "app")
    assert (await gateway("WATCH shared/k", "MULTI", "INCR app/k", "EXEC", session=app))[-1] is NO_LIST
    assert locked == []
    assert await gateway("COPY shared/k app/c", "MGET app/k app/c", session=app) == [1, [b"1", b"changed"]]

    await gateway.db.put(b"shared/k", b"old")
    script = "return redis.call('set', KEYS[1], redis.call('get', 'shared/k'))"  # it does not declare this key
    assert await gateway(f'EVAL "{script}" 1 app/s', "GET app/s", session=app) == ["OK", b"changed"]
    assert locked == []


async def test_the_hot_keys_of_one_user_are_not_reserved_for_another() -> None:
    gateway = await prepared()
    await logged_in(gateway, "app")
    of_app = identity_of(content)
    await logged_in(gateway, "other")
    assert identity_of(content) != of_app


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (nokv.TransientError('key "other/k" is locked'), "TRYAGAIN the cluster is busy, or did not answer in time"),
        (nokv.NokvError('key "other/k"', outcome="unknown"), "ERR the cluster did not answer in time (it may have"),
    ],
)
async def test_the_failure_of_a_shared_request_names_no_key(
    error: nokv.NokvError, shown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_arguments: object, **_options: object) -> None:
        raise error

    gateway = await prepared()
    monkeypatch.setattr(nokv.AsyncAttempts, "run", fail)
    app, root = await logged_in(gateway, "app"), await logged_in(gateway, "root")
    replies: list[Any] = await gateway("SET app/k 2", "MULTI", "SET app/k 2", "EXEC", session=app)
    assert replies[0].startswith(shown) and replies[3].startswith(shown)
    assert "other/k" in str(await gateway("SET app/k 2", session=root))


async def test_rights_that_cannot_be_confirmed_allow_nothing() -> None:
    gateway = await prepared()
    app = await logged_in(gateway, "app")
    gateway.clock.advance(OUTDATED_S + 1)
    requests = ("GET app/k", "WATCH app/k", "MULTI", "SET app/k 2", "EXEC", "AUTH app app-secret", "PING")
    down = "CLUSTERDOWN"
    assert codes(await gateway(*requests, session=app)) == [down, down, "OK", "QUEUED", down, down, "PONG"]
    await apply(gateway.users, APP)
    assert await gateway("GET app/k", session=app) == [b"1"]


async def test_refusals_are_logged_with_the_user(caplog: pytest.LogCaptureFixture) -> None:
    gateway = await prepared()
    replies: list[Reply] = await gateway('GET "other\\n"', "GET other/k", session=await logged_in(gateway, "app"))
    assert all(isinstance(reply, ErrorReply) for reply in replies) and gateway.metrics.denials == 2
    (record,) = caplog.records
    assert record.getMessage() == "command refused: user app lacks the permission"
    fields = {"client": "192.0.2.1:5000", "user": "app", "command": "get", "key": "hex:6f746865720a"}
    assert vars(record)["fields"] == fields
