"""Names, values and expiry times beyond the limits of the store. tests/gateway/reference compares all commands."""

from random import Random

import msgspec
import pytest

import nokv
from nokv.gateway.data.chunks import CHUNK_BYTES
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import MARK, Metadata
from nokv.gateway.resp import NO_LIST
from nokv.gateway.sweeping.sweeper import sweep
from nokv.gateway.sweeping.usage import checked_collections
from nokv.proto.access import Role
from tests.gateway.memory_gateway import MemoryGateway, answers
from tests.gateway.security.policies import apply, logged_in

LONG = "n" * 8192
DISTANT_S = 2**31 - 1


@pytest.fixture
async def gateway():
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


async def stored(gateway):
    await sweep(gateway.db)
    return {key: value async for key, value in gateway.db.scan()}


@pytest.mark.parametrize("size_bytes", [(1 << 20) + 100, pytest.param(16 << 20, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("write", "read"),
    [
        ("SET {}", "GET {}"),
        ("HSET {} f", "HVALS {}"),
        ("RPUSH {}", "LPOP {}"),
        ("SADD {}", "SMEMBERS {}"),
        ("ZADD {} 1 " + "m" * 200 + " 2", "ZRANGE {} 0 -1"),
        ("XADD {} * f", "XRANGE {} - +"),
    ],
    ids=lambda line: line.split()[0],
)
async def test_each_type_takes_a_long_name_and_a_large_value_and_leaves_nothing(gateway, write, read, size_bytes):
    value = Random(1).randbytes(size_bytes)
    await answers(gateway.session, [[b"SELECT", b"15"], [*write.format(LONG).encode().split(), value]])

    assert await gateway("KEYS *", f"SCAN 0 MATCH {LONG[:999]}*") == [[LONG.encode()], [b"0", [LONG.encode()]]]
    found = await gateway(read.format(LONG))
    while not isinstance(found, bytes):
        assert isinstance(found, list | tuple), found
        found = found[-1]
    assert found == value
    await gateway("FLUSHDB")
    assert list(await stored(gateway)) == []


@pytest.mark.parametrize(
    "lines",
    [
        [f"SET {LONG} v", f"RENAME {LONG} k"],
        ["SETRANGE k 2000000 x", "SET k v"],
        [f"SET k v EX {DISTANT_S}", "PERSIST k"],
    ],
)
async def test_a_string_that_fits_again_is_stored_under_its_name(gateway, lines):
    for line in lines:
        await gateway(line)
    assert await stored(gateway) == {b"k": b"v"}


BOXING = ["SETRANGE k 2000000 x", f"SET k v EX {DISTANT_S}"]


@pytest.mark.parametrize("line", BOXING)
@pytest.mark.parametrize("name", ["k", "k" * 300], ids=len)
async def test_a_boxed_string_stays_deleted_after_the_python_client_has_replaced_it(gateway, line, name):
    await gateway(line.replace(" k ", f" {name} "))

    await gateway.db.put(name.encode(), b"new")
    await gateway.db.delete(name.encode())

    assert await gateway(f"GET {name}", f"EXISTS {name}", "KEYS *", f"APPEND {name} v") == [None, 0, [], 1]
    assert await stored(gateway) == {name.encode(): b"v"}


async def test_the_python_client_never_gets_the_placeholder_of_a_boxed_string(gateway):
    await gateway("SETRANGE k 2000000 x")

    async with gateway.db.snapshot() as snapshot, gateway.db.begin() as tx:
        for source in gateway.db, snapshot, tx:
            for read in source.get(b"k"), source.get_many([b"j", b"k"]):
                with pytest.raises(nokv.WrongTypeError, match="large string of the Redis gateway"):
                    await read
            assert [key async for key, _value in source.scan(b"k", b"k\0")] == [b"k"]
        assert await gateway.db.exists(b"k") and await tx.exists(b"k")


@pytest.mark.parametrize(("line", "life_s"), [("EXPIRE k 10", 10), (f"EXPIRE k {DISTANT_S}", DISTANT_S)])
async def test_a_boxed_string_expires_with_its_placeholder(gateway, line, life_s):
    await gateway("SETRANGE k 2000000 x", "EXPIRE k 5")
    await gateway(line)
    gateway.clock.advance(life_s - 1)
    assert await gateway("KEYS *", "STRLEN k") == [[b"k"], 2000001]

    gateway.clock.advance(2)

    assert await gateway("GET k") == [None]
    assert await stored(gateway) == {}


@pytest.mark.parametrize("line", BOXING)
async def test_a_boxed_string_of_format_5_is_read_and_gets_a_placeholder_with_its_next_write(monkeypatch, line):
    gateway = MemoryGateway()
    async with gateway.db:
        with monkeypatch.context() as format_5:
            format_5.setattr(Keyspace, "_new_metadata", lambda _self, _name, kind: Metadata(kind, b"\1" * 8))
            [_, value] = await gateway(line, "GET k")
        assert b"k" not in await stored(gateway)
        assert await gateway("GET k", "KEYS *", "APPEND k y") == [value, [b"k"], len(value) + 1]
        assert await gateway("GET k", "KEYS *") == [value + b"y", [b"k"]]
        await gateway.db.delete(b"k")
        assert await gateway("GET k") == [None]


async def test_the_largest_entries_of_older_versions_keep_their_form(gateway):
    await gateway(f"SETRANGE {LONG[:400]} 1048575 x", f"RPUSH {LONG[:256]} x")
    pairs = await stored(gateway)
    assert len(pairs[b"n" * 400]) == 1 << 20
    kind, _generation, *numbers, _state, expire_ms, sweep_ms = msgspec.msgpack.decode(pairs[b"n" * 256 + MARK])
    assert (kind, numbers, expire_ms, sweep_ms) == ("list", [1, 1], 0, 0)


@pytest.mark.parametrize("head", ["k", LONG[:300]], ids=len)
@pytest.mark.parametrize("times_s", [(DISTANT_S, 9), (9, DISTANT_S)])
async def test_scan_returns_a_string_once_although_it_changes_its_form(gateway, head, times_s):
    names, found, cursor = ["a", *(f"{head}{at}" for at in range(4)), "z"], [], b"0"
    await gateway(*(f"SET {name} v EX {times_s[0]}" for name in names))

    while not found or cursor != b"0":
        [[cursor, page]] = await gateway(f"SCAN {cursor.decode()} COUNT 2")
        found += page
        await gateway(*(f"EXPIRE {name} {times_s[1]}" for name in names))

    assert sorted(found) == [name.encode() for name in names]


async def test_a_distant_expiry_time_is_exact(gateway):
    for line in ("SET k old", f"SET k 1 EX {DISTANT_S}", "INCR k"):
        await gateway(line)
    gateway.clock.advance(DISTANT_S - 1)
    assert await gateway("GET k", "TTL k") == [b"2", 1]
    gateway.clock.advance(1)
    assert (await gateway("GET k"), await stored(gateway)) == ([None], {})


async def test_a_bit_of_a_large_string_writes_one_chunk_and_ends_a_watch(gateway, monkeypatch):
    await gateway("SETRANGE k 2000000 x", "WATCH k")
    sizes, receive = [], gateway.store.receive
    monkeypatch.setattr(gateway.store, "receive", lambda message: sizes.append(len(message)) or receive(message))

    await gateway("SETBIT k 9 1", session=gateway.connect())

    assert CHUNK_BYTES < sum(sizes) < 2 * CHUNK_BYTES
    assert (await gateway("MULTI", "DEL k", "EXEC", "GETBIT k 9"))[2:] == [NO_LIST, 1]


async def test_a_missing_chunk_is_reported_and_commands_on_the_key_read_no_chunks(gateway):
    await gateway("SETRANGE k 2000000 x")
    await gateway.db.delete(max(await stored(gateway)))

    async with gateway.db.snapshot() as snapshot:
        assert [one async for one in checked_collections(snapshot)] == [(b"k", False)]
    assert "lacks a chunk" in (await gateway("GET k"))[0]
    assert [await gateway(line) for line in ("TYPE k", "EXPIRE k 9", "DEL k")] == [["string"], [1], [1]]


async def test_a_user_lists_only_its_own_long_names_even_if_others_are_stored_among_them(gateway):
    prefixes = [b"n" * 300 + end for end in (b"a", b"b", b"c")]
    await gateway(*(f"SADD {prefix.decode()}1 x" for prefix in prefixes))
    await apply(gateway.users, Role("app", read=(prefixes[0], prefixes[2])))

    [names] = await gateway("KEYS *", session=await logged_in(gateway, "app"))

    assert sorted(names) == [prefixes[0] + b"1", prefixes[2] + b"1"]
