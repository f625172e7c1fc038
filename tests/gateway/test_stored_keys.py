"""What collections leave in the store."""

from unittest.mock import patch

import pytest

import nokv
from nokv.gateway.data.layout import RECORDS, SWEEPS
from nokv.gateway.resp import OK
from nokv.gateway.sweeping.sweeper import sweep
from tests.gateway.memory_gateway import MemoryGateway


@pytest.fixture
async def gateway():
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("HSET h" + "".join(f" f{at} 1" for at in range(100)))
        yield gateway


async def stored(gateway):
    return [pair.key async for pair in gateway.db.scan()]


async def test_all_keys_of_a_collection_begin_with_its_name_and_only_the_name_is_listed(gateway):
    await gateway("SET g 1", "SET h2 1", "EXPIRE h 5")
    assert all(key.startswith((b"g", b"h", RECORDS)) for key in await stored(gateway))
    assert await gateway("KEYS *", "SCAN 0 TYPE hash", "DBSIZE") == [[b"g", b"h", b"h2"], [b"0", [b"h"]], 3]


@pytest.mark.parametrize("line", ["DEL h", "FLUSHDB", "PEXPIRE h 5", "SET h 1 PX 5"])
async def test_the_elements_of_a_deleted_collection_are_removed_later(gateway, line):
    await gateway(line)
    gateway.clock.advance(1)
    assert await gateway("EXISTS h", "KEYS *") == [0, []]
    assert len(await stored(gateway)) > 100
    await sweep(gateway.db)
    assert await stored(gateway) == []


async def test_small_collections_share_the_commits_of_their_sweeps(gateway):
    await gateway(*(line for at in range(127) for line in (f"HSET k{at} a 1 b 2", f"EXPIRE k{at} 1")), "EXPIRE h 1")
    gateway.clock.advance(2)

    with patch.object(gateway.db, "attempts", wraps=gateway.db.attempts) as transactions:
        await sweep(gateway.db)

    assert await stored(gateway) == []
    assert transactions.call_count == 3


async def test_a_refused_sweep_does_not_hold_back_the_others_of_its_step(gateway):
    await gateway(*(line for at in range(9) for line in (f"SADD k{at} a", f"EXPIRE k{at} 1")), "EXPIRE h 1")
    gateway.clock.advance(2)
    delete = nokv.AsyncTxn.delete

    async def delete_except_h(tx, key):
        if key.startswith(b"h"):
            raise nokv.PermissionDeniedError("the key belongs to another gateway")
        await delete(tx, key)

    with patch.object(nokv.AsyncTxn, "delete", delete_except_h):
        await sweep(gateway.db)

    assert {key[:1] for key in await stored(gateway)} == {b"h", SWEEPS[:1]}


async def test_the_messages_of_one_second_expire_together(gateway):
    for _ in range(8):
        await gateway("PUBLISH channel text")
        gateway.clock.advance(0.125)
    assert len({pair.expire_ms async for pair in gateway.db.scan(prefix=RECORDS)}) in (1, 2)


async def test_a_sweep_follows_a_prolonged_life(gateway):
    await gateway("EXPIRE h 1")
    await gateway("EXPIRE h 3")
    for keys in (102, 0):
        gateway.clock.advance(2)
        await sweep(gateway.db)
        assert len(await stored(gateway)) == keys


@pytest.mark.parametrize("line", ["DBSIZE", "SCAN 0", "DEL h"])
async def test_a_restored_collection_without_a_sweep_is_removed_when_a_command_finds_it_expired(gateway, line):
    await gateway("EXPIRE h 1")
    await gateway.db.delete_range(SWEEPS, SWEEPS + b"\xff")
    gateway.clock.advance(100)

    await gateway(line)
    await sweep(gateway.db)

    assert await stored(gateway) == []


async def test_a_string_of_the_python_client_hides_a_collection_until_both_are_deleted(gateway):
    await gateway.db.put(b"h", b"text")
    assert await gateway("GET h", "KEYS *", "DEL h") == [b"text", [b"h"], 1]
    assert await gateway("EXISTS h", "SET a 1") == [0, OK]


@pytest.mark.parametrize("line", ["SET k value", "RPUSH k {}", "HSET k {}", "SADD k {}", "ZADD k {}", "XADD k * {}"])
async def test_memory_usage_tells_the_stored_bytes(gateway, line):
    await gateway(line.format(" ".join(map(str, range(100, 200)))))
    size_bytes = sum([len(key) + len(value) async for key, value in gateway.db.scan(b"k", b"l")])

    exact, estimate = await gateway("MEMORY USAGE k SAMPLES 0", "MEMORY USAGE k")

    assert exact == size_bytes
    assert estimate == pytest.approx(size_bytes, rel=0.5)


async def test_commands_cannot_name_the_keys_of_elements(gateway):
    for line in (r'SET "h\x00\xffnokv" 1', r'GET "\xff\xffdb.sweep:"'):
        assert "which the gateway reserves" in (await gateway(line))[0]
