"""Scripts: the built-in ones, and the isolation and limits of Lua. reference/test_scripts.py compares with Redis."""

import asyncio
import sys
from collections.abc import AsyncIterator
from hashlib import sha1
from unittest.mock import patch

import pytest
from redis.lock import Lock

from nokv import AsyncTxn
from nokv.gateway.commands.scripts import SCRIPTS
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.lua import cache, pool
from nokv.gateway.resp import OK
from nokv.proto.access import Role
from tests.gateway.memory_gateway import MemoryGateway, answers
from tests.gateway.security.policies import apply, logged_in

DJANGO_INCR = """
                    local exists = redis.call('EXISTS', KEYS[1])
                    if (exists == 1) then
                        return redis.call('INCRBY', KEYS[1], ARGV[1])
                    else return false end
                    """
OLD_EXTEND, OLD_REACQUIRE = "a4e8783852e6b949f9ef3a97212805108459a890", "1cac51482acf5858da00f6d685d68f886cd6b6b2"
"""The scripts of redis-py until version 7."""


def test_the_scripts_of_the_installed_redis_py_are_known() -> None:
    for text in (Lock.LUA_RELEASE_SCRIPT, Lock.LUA_EXTEND_SCRIPT, Lock.LUA_REACQUIRE_SCRIPT):
        assert sha1(text.encode()).hexdigest() in SCRIPTS


@pytest.mark.parametrize(
    ("script", "arguments", "left_ms"),
    [
        (Lock.LUA_RELEASE_SCRIPT, "", -2),
        (Lock.LUA_EXTEND_SCRIPT, "20000 0", 30_000),
        (Lock.LUA_EXTEND_SCRIPT, "20000 1", 20_000),
        (Lock.LUA_EXTEND_SCRIPT, "-20000 0", 10_000),
        (Lock.LUA_REACQUIRE_SCRIPT, "20000", 20_000),
        (Lock.LUA_REACQUIRE_SCRIPT, "0", 10_000),
        (OLD_EXTEND, "20000 0", 30_000),
        (OLD_EXTEND, "-20000 0", -2),
        (OLD_REACQUIRE, "20000", 20_000),
        (OLD_REACQUIRE, "0", -2),
    ],
)
async def test_the_scripts_of_a_lock_change_it_only_for_its_owner(script: str, arguments: str, left_ms: int) -> None:
    name = script if len(script) == 40 else sha1(script.encode()).hexdigest()
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET lock mine PX 10000")
        assert await gateway(f"EVALSHA {name} 1 lock other {arguments}", "PTTL lock") == [0, 10_000]
        assert await gateway(f"EVALSHA {name.upper()} 1 lock mine {arguments}", "PTTL lock") == [1, left_ms]
        assert await gateway(f"EVALSHA {name} 1 missing mine {arguments}") == [0]


async def test_the_script_of_django_redis_increments_only_existing_keys() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET n 1 PX 10000")
        increments = [[b"EVAL", DJANGO_INCR.encode(), b"1", key, b"4"] for key in (b"n", b"missing")]
        assert await answers(gateway.session, increments) == [5, None]
        assert await gateway("PTTL n", "EXISTS missing") == [10_000, 0]


async def test_without_lupa_only_the_built_in_scripts_work(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "lupa", None)
    gateway = MemoryGateway()
    async with gateway.db:
        for reply in await gateway('EVAL "return 1" 0', 'SCRIPT LOAD "return 1"'):
            assert "nokv[redis]" in str(reply)
        assert await gateway("EVALSHA abc 0") == ["NOSCRIPT No matching script. Please use EVAL."]
        assert await gateway(f"SCRIPT EXISTS abc {OLD_EXTEND}", f"EVALSHA {OLD_EXTEND} 1 a b 1 0") == [[0, 1], 0]


# ---- Lua ------------------------------------------------------------------------------------------------------------


@pytest.fixture
async def gateway() -> AsyncIterator[MemoryGateway]:
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


async def test_a_script_sees_keys_without_the_prefix_of_its_database(gateway: MemoryGateway) -> None:
    line = """EVAL "return {KEYS[1], redis.call('hincrby', KEYS[1], ARGV[1], 1), redis.call('incr', 'n')}" 1 h f"""
    assert await gateway("SELECT 1", line, line) == [OK, [b"h", 1, 1], [b"h", 2, 2]]
    assert await gateway("GET n", "SELECT 0", "DBSIZE") == [b"2", OK, 0]


async def test_a_read_only_script_cannot_write(gateway: MemoryGateway) -> None:
    for start in ('EVAL_RO "', r'EVAL "#!lua flags=no-writes\n'):
        replies = await gateway(start + """return redis.pcall('incr', 'n')" 0""", "GET n")
        assert replies == ["ERR Write commands are not allowed from read-only scripts.", None]


async def test_a_script_has_only_listed_names_and_leaves_nothing_behind(gateway: MemoryGateway) -> None:
    for name in ("python", "io", "os", "debug", "require", "package", "dofile", "loadfile", "getfenv", "print"):
        assert "nonexistent global" in str(await gateway(f"""EVAL "return loadstring('return {name}')()" 0"""))
    assert "readonly table" in str(await gateway("""EVAL "getmetatable('').__index.rep = 1" 0"""))
    assert await gateway('EVAL "table.insert(math, 1) cjson.encode_max_depth(1) redis.setresp(3)" 0') == [None]
    check = """EVAL "return {#math, cjson.encode_max_depth(), type(redis.call('get', 'a'))}" 0"""
    assert await gateway(check) == [[0, 1000, b"boolean"]]


async def test_a_script_has_the_rights_and_the_cache_of_its_user(gateway: MemoryGateway) -> None:
    await apply(gateway.users, Role("a", write=(b"a/",)), Role("b", write=(b"b/",)))
    first, second = await logged_in(gateway, "a"), await logged_in(gateway, "b")
    text = "return redis.call('incr', ARGV[1])"
    sha = sha1(text.encode()).hexdigest()
    assert await gateway(f'EVAL "{text}" 1 "" a/n', session=first) == [1]
    assert await gateway(f"SCRIPT EXISTS {sha}", "SCRIPT FLUSH", session=second) == [[0], OK]
    assert "NOPERM" in str(await gateway(f"EVALSHA {sha} 0 b/n", session=first))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "limit"),
    [
        ("while true do end", "script_ms_max"),
        ("while true do redis.call('ping') end", "script_ms_max"),
        ("('a'):rep(99):find(('a*'):rep(20) .. 'b')", "script_ms_max"),
        ("local a = 'a' while true do a = a .. a end", "script_memory_bytes_max"),
        ("redis.pcall('get', ('k'):rep(9999))", "key_bytes_max"),
    ],
)
async def test_a_script_beyond_a_limit_has_no_effect_despite_pcall(
    gateway: MemoryGateway, monkeypatch: pytest.MonkeyPatch, body: str, limit: str
) -> None:
    monkeypatch.setattr(pool, "MEMORY_BYTES_MAX", 4 << 20)
    if limit == "script_ms_max":
        monkeypatch.setattr(pool, "SCRIPT_MS_MAX", 100)
    line = f"""EVAL "redis.call('incr', 'n') pcall(function() {body} end)" 1 n"""
    stopped, other = await asyncio.gather(gateway(line), gateway("INCR n", session=gateway.connect()))
    assert limit in str(stopped)
    assert other == [1]


async def test_a_script_can_return_12_mb_that_it_has_read(gateway: MemoryGateway) -> None:
    values = [b"%0500000d" % number for number in range(24)]
    for value in values:
        await answers(gateway.session, [[b"RPUSH", b"l", value]])
    assert await gateway("""EVAL "return {redis.call('lrange', KEYS[1], 0, -1)}" 1 l""") == [[values]]


@pytest.mark.parametrize("count", [9, 4096])
async def test_a_reply_that_repeats_a_string_must_fit_into_the_memory(
    gateway: MemoryGateway, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr(pool, "MEMORY_BYTES_MAX", 8 << 20)
    line = f"""EVAL "local s, t = ('x'):rep(2 ^ 20), {{}} for i = 1, {count} do t[i] = s end return t" 0"""
    assert "script_memory_bytes_max" in str(await gateway(line))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("add", "loop"),
    [
        ("RPUSH q1", "for _ = 1, 300 do local id = redis.call('lpop', 'q1')"),
        ("RPUSH q1", "for _ = 1, 300 do local id = redis.call('rpoplpush', 'q1', 'done')"),
        ("RPUSH q1", "for _, id in ipairs(redis.call('lrange', 'q1', 0, -1)) do"),
        ("SADD q1", "for _ = 1, 300 do local id = redis.call('spop', 'q1')"),
        ("ZADD q1 0", "for _ = 1, 300 do local id = redis.call('zpopmax', 'q1')[1]"),
        ("ZADD q1 0", "local ids = redis.call('zrange', 'q1', 0, -1) for i = #ids, 1, -1 do local id = ids[i]"),
        ("", "for id = 0, 299 do"),
    ],
)
async def test_a_script_reads_ahead_in_a_walk(gateway: MemoryGateway, add: str, loop: str) -> None:
    ids = [sha1(b"%d" % number).hexdigest() if add else number for number in range(300)]
    await gateway(*(f"HSET q1:{one} f 1" for one in ids), *(f"{add} {one}" for one in ids if add))
    body = "local job = 'q1:' .. id n = n + redis.call('hget', job, 'f') + redis.call('del', job, job .. ':logs')"
    with patch.object(AsyncTxn, "lookup", autospec=True, side_effect=AsyncTxn.lookup) as lookup:
        assert await gateway(f'EVAL "local n = 0 {loop} {body} end return n" 0') == [600]
    assert 0 < lookup.call_count <= 150  # instead of more than 900


async def test_an_invalid_key_that_is_only_predicted_does_not_stop_a_script(gateway: MemoryGateway) -> None:
    await answers(gateway.session, [[b"RPUSH", b"q", *(b"k%d" % at for at in range(30)), b"\0\xffnokv"]])
    text = "local ids = redis.call('lrange', 'q', 0, -1) for i = 1, 30 do redis.call('incr', ids[i]) end"
    assert await gateway(f'EVAL "{text}" 0', "DBSIZE") == [None, 31]


@pytest.mark.parametrize(("key", "runs", "total"), [("n:30", 2, b"1"), ("n:31", 1, b"0")])
async def test_a_script_conflicts_only_on_the_predicted_keys_that_it_uses(gateway, monkeypatch, key, runs, total):
    stores, write = [], Keyspace.write

    async def write_after_another_client(store, **options):
        stores.append(store)
        if len(stores) == 1:
            await gateway.db.put(key.encode(), b"1")
        await write(store, **options)

    monkeypatch.setattr(Keyspace, "write", write_after_another_client)
    await gateway("""EVAL "for i = 1, 30 do redis.call('incrby', 'sum', redis.call('get', 'n:' .. i) or 0) end" 0""")

    assert (len(stores), await gateway.db.get(b"sum")) == (runs, total)


async def test_script_kill_stops_a_script_and_discards_its_changes(gateway: MemoryGateway) -> None:
    text = "redis.call('incr', 'n') while true do end"
    await gateway(f'SCRIPT LOAD "{text}"')
    running = asyncio.create_task(gateway(f'EVAL "{text}" 0', session=gateway.connect()))
    while await gateway("SCRIPT KILL") != [OK]:
        await asyncio.sleep(0)
    assert await running == ["ERR Script killed by user with SCRIPT KILL..."]
    assert await gateway("GET n", 'EVAL "return 1" 0') == [None, 1]


async def test_one_user_does_not_get_all_processes(gateway: MemoryGateway, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "PROCESSES_MAX", 2)
    lua, share, endless = pool.LuaPool(), gateway.session.share, cache.Script(b"while true do end")
    monkeypatch.setattr(pool, "SCRIPT_MS_MAX", 60_000)
    tasks = [asyncio.create_task(lua.run("a", share, 60, endless, [[], [], 0])) for _ in range(3)]
    await asyncio.sleep(0)
    assert await lua.run("b", share, 30, cache.Script(b"return 1"), [[], [], 0]) == 1
    assert all(task.cancel() for task in tasks)
    await asyncio.wait(tasks)


async def test_a_loaded_script_runs_on_other_gateways_until_any_of_them_flushes() -> None:
    gateway, sha = MemoryGateway(), cache.sha_of(b"return 7").decode()
    async with gateway.db:
        await gateway.db.connect()
        second, third, fourth = (gateway.connect(gateway.other_gateway()) for _ in range(3))
        await gateway('SCRIPT LOAD "return 7"')
        assert await gateway(f"EVALSHA {sha} 0", session=second) == [7]
        assert await gateway(f"SCRIPT EXISTS {sha} {'0' * 40}", "SCRIPT FLUSH", session=third) == [[1, 0], "OK"]
        for session in third, fourth:
            assert await gateway(f"SCRIPT EXISTS {sha}", session=session) == [[0]]
        await gateway('SCRIPT LOAD "return 7"')
        assert await gateway(f"EVALSHA {sha} 0", session=third) == [7]


async def test_shared_scripts_belong_to_one_user_and_have_a_limit() -> None:
    small, large = b"return 1", b"return 2".ljust(cache.SHARED_BYTES_MAX + 1)
    async with MemoryGateway().db as db:
        await db.connect()
        first, second = cache.ScriptCache(db), cache.ScriptCache(db)
        for text in small, large:
            await first.share("ada", text)
        await first.flush("bob")
        asked = ("bob", small), ("ada", small), ("ada", large)
        assert [bool(await second.find(user, cache.sha_of(text))) for user, text in asked] == [False, True, False]


def test_a_full_cache_drops_the_oldest_scripts_of_its_largest_user(monkeypatch: pytest.MonkeyPatch) -> None:
    scripts, kept = [cache.Script(b"return %d" % number) for number in range(4)], cache.ScriptCache(MemoryGateway().db)
    monkeypatch.setattr(cache, "CACHE_BYTES_MAX", 3 * scripts[0].size_bytes)
    owned = list(zip("abbb", scripts, strict=True))
    for user, script in owned:
        kept.add(user, script)
    assert [kept.get(user, script.sha) is script for user, script in owned] == [True, False, True, True]
