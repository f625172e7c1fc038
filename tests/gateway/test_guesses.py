"""A gateway skips the read of values that it knows, and outdated knowledge changes no reply."""

import asyncio
from random import Random

import pytest

from nokv.client.hooks import Hooks
from nokv.gateway.data import guesses
from tests.gateway.memory_gateway import MemoryGateway


class Calls(Hooks):
    def __init__(self):
        self.names = []

    def start(self, operation):
        if operation not in ("begin", "txn"):
            self.names.append(operation)


@pytest.mark.parametrize(
    ("lines", "calls"),
    [
        (["LPUSH l x"], ["commit"]),
        (["LPUSH l x", "RPOP l"], ["commit"]),
        (["HSET h g x"], ["lookup", "commit"]),
        (["MULTI", "ZREM z 1", "HDEL h f", "EXEC"], ["commit"]),
        (["MULTI", "ZADD z 1 m", "HSET h f x", "EXEC"], ["lookup", "commit"]),
    ],
)
async def test_a_write_to_known_collections_reads_only_unknown_elements(lines, calls):
    gateway = MemoryGateway(hooks := Calls(), regions=1)
    async with gateway.db:
        for at in range(2):
            await gateway(f"LPUSH l {at}", f"HSET h f {at}", f"ZADD z 1 {at}")
        hooks.names.clear()
        await gateway(*lines)
        assert hooks.names == calls


@pytest.mark.slow
@pytest.mark.parametrize("regions", [1, 3])
@pytest.mark.parametrize("known", ["RPUSH l a", "LPOP l"])
@pytest.mark.parametrize("change", ["RPUSH l b", "LPOP l", "DEL l", "SET l x", "PEXPIRE l 500", "HSET l f v"])
@pytest.mark.parametrize(
    "lines",
    [
        ["RPUSH l c"],
        ["LPOP l"],
        ["LPUSHX l c"],
        ["RPUSH l c", "LPOP l"],
        ["LLEN l", "RPUSH ~ c"],
        ["LMOVE l ~ LEFT LEFT"],
        ["LSET l 1 c"],
    ],
    ids=" ".join,
)
async def test_a_change_by_another_gateway_has_the_same_effect_as_an_own_change(regions, known, change, lines):
    async def replies(*, is_own):
        gateway = MemoryGateway(regions=regions)
        async with gateway.db:
            for _ in range(2):
                await gateway(known, "RPUSH ~ a")
            await gateway(change, session=None if is_own else gateway.connect(gateway.other_gateway()))
            gateway.clock.advance(1)
            return await gateway(*lines) + await gateway("TYPE l", "LRANGE l 0 -1", "LRANGE ~ 0 -1")

    assert await replies(is_own=False) == await replies(is_own=True)


async def test_gateways_that_take_turns_on_a_key_waste_at_most_one_commit():
    gateway = MemoryGateway(hooks := Calls(), regions=1)
    async with gateway.db:
        sessions = [gateway.session] * 3 + [gateway.connect(gateway.other_gateway()), gateway.session] * 10
        assert [(await gateway("RPUSH l x", session=one))[0] for one in sessions] == list(range(1, 24))
        assert hooks.names.count("commit") == 24


async def test_a_name_is_guessed_again_when_it_was_right_several_times():
    gateway = MemoryGateway(hooks := Calls(), regions=1)
    async with gateway.db:
        for session in (None, None, gateway.connect(gateway.other_gateway()), None):
            await gateway("RPUSH l x", session=session)
        hooks.names.clear()
        for _ in range(9):
            await gateway("RPUSH l x")
        assert hooks.names.count("lookup") == guesses.HITS_NEEDED_AFTER_MISS


async def test_the_name_that_was_written_first_is_forgotten(monkeypatch):
    monkeypatch.setattr(guesses, "KEYS_MAX", 6)
    gateway = MemoryGateway(hooks := Calls(), regions=1)
    async with gateway.db:
        for name in "aabbccba":
            await gateway(f"HSET {name} f v")
        assert hooks.names[-5:] == ["commit", "commit", "lookup", "lookup", "commit"]


@pytest.mark.parametrize(
    ("change", "replies"),
    [("GET n", [b"8", -1]), ("SET n 1", [b"3", -1]), ("EXPIRE n 50", [b"8", 50]), ("DEL n", [b"2", -1])],
)
async def test_a_busy_counter_is_not_read_and_keeps_the_changes_of_others(change, replies):
    gateway = MemoryGateway(hooks := Calls(), regions=1)

    async def count_twice():
        hooks.names.clear()
        await asyncio.gather(gateway("INCR n"), gateway("INCR n", session=gateway.connect()))
        return list(hooks.names)

    async with gateway.db:
        assert [await count_twice() for _ in range(3)][-1] == ["commit"]
        await gateway(change, session=gateway.connect(gateway.other_gateway()))
        await count_twice()
        assert await gateway("GET n", "TTL n") == replies


@pytest.mark.slow
@pytest.mark.parametrize("regions", [1, 3])
async def test_outdated_elements_change_no_reply(regions):
    lines = ["RPUSH l {}", "LPUSH l {}", "RPOP l", "LSET l 0 {}", "LMOVE l ~ LEFT LEFT", "HINCRBY h {} 1", "HDEL h {}"]
    lines += ["ZINCRBY z 1 {}", "ZREM z {}", "ZPOPMIN z", "SADD s {}", "SREM s {}"]
    lines += ["ZADD z" + "".join(f" {{0}} {at}" for at in range(guesses.ELEMENTS_MAX))]

    async def replies(*, with_guesses):
        gateway, random, found = MemoryGateway(regions=regions), Random(regions), []
        async with gateway.db:
            for _ in range(300):
                session = None if random.random() < 0.9 and with_guesses else gateway.connect(gateway.other_gateway())
                found += await gateway(random.choice(lines).format(random.randrange(3)), session=session)
        return found

    assert await replies(with_guesses=True) == await replies(with_guesses=False)
