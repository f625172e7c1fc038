"""A gateway skips the read of metadata that it knows, and outdated knowledge changes no reply."""

import pytest

from nokv.client.hooks import Hooks
from nokv.gateway.data import metadata_cache
from nokv.gateway.data.metadata_cache import HITS_NEEDED_AFTER_MISS, MetadataCache, MetadataChange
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
        (["LPUSH l x", "RPOP l"], ["lookup", "commit"]),
        (["HSET h f x"], ["lookup", "commit"]),
        (["MULTI", "ZADD z 1 m", "HSET h f x", "EXEC"], ["lookup", "commit"]),
    ],
)
async def test_a_write_to_known_collections_reads_only_elements(lines, calls):
    gateway = MemoryGateway(hooks := Calls(), regions=1)
    async with gateway.db:
        for at in range(2):
            await gateway(f"LPUSH l {at}", f"HSET h f {at}", f"ZADD z 1 {at}")
        hooks.names.clear()
        await gateway(*lines)
        assert hooks.names == calls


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


def test_a_name_is_expected_again_when_its_entry_was_right_several_times():
    cache, same = MetadataCache(), [MetadataChange(b"k", b"1", b"1", True)]
    cache.learn(same * 2)
    assert (cache.expected([b"k"]), cache.expected([b"k", b"unknown"])) == ({b"k": b"1"}, {})
    cache.record_miss([b"k"])
    cache.learn(same * (HITS_NEEDED_AFTER_MISS - 1))
    assert cache.expected([b"k"]) == {}
    cache.learn(same)
    assert cache.expected([b"k"]) == {b"k": b"1"}


def test_the_cache_forgets_the_name_that_was_written_first(monkeypatch):
    monkeypatch.setattr(metadata_cache, "NAMES_MAX", 2)
    cache = MetadataCache()
    cache.learn(MetadataChange(name, None, None, True) for name in (b"a", b"a", b"b", b"b", b"c", b"c"))
    assert [bool(cache.expected([name])) for name in (b"a", b"b", b"c")] == [False, True, True]
