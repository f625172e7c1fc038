"""The `lag` of a consumer group is the number of its unread entries.

Redis 7.0 miscounts after a trim, so the reference is Redis 8. `NOKV_TEST_REDIS_8` names its program.
"""

import json
import os
from contextlib import closing
from random import Random

import pytest

from nokv.gateway.types.streams import stream
from nokv.proto.gateway_keys import GROUPS
from tests.gateway.memory_gateway import MemoryGateway, words_of
from tests.gateway.reference.servers import Servers, running_redis

SEEDS = range(20)
START = ["XGROUP CREATE s a 0 MKSTREAM", "XGROUP CREATE s b 0"]


def random_commands(random, *, sets_counters):
    """Commands for a stream with two groups. The ids of its entries are 1, 2, 3 and so on."""
    last = 0
    for _ in range(150):
        group = random.choice("ab")
        near = max(0, last - random.randint(-1, 12))
        count = random.randint(1, 5)
        others = [
            f"XTRIM s MAXLEN {random.randint(0, 15)}",
            f"XTRIM s MINID {near}",
            f"XDEL s {near}",
            f"XGROUP SETID s {group} {random.choice([0, near, '$'])}",
        ]
        if sets_counters:
            others += [
                f"XCLAIM s {group} c 0 1 LASTID {near}",
                f"XSETID s {last} ENTRIESADDED {last + count} MAXDELETEDID 0-1",
            ]
        kind = random.random()
        if kind < 0.3:
            yield from (f"XADD s {last + 1 + at} f v" for at in range(count))
            last += count
        elif kind < 0.75:
            yield f"XREADGROUP GROUP {group} c COUNT {count} NOACK STREAMS s >"
        else:
            yield random.choice(others)


async def lags(gateway):
    """The reported and the actual number of unread entries of each group."""
    [groups] = await gateway("XINFO GROUPS s")
    unread = await gateway(*(f"XRANGE s ({group[b'last-delivered-id'].decode()} +" for group in groups))
    return [(group[b"lag"], len(entries)) for group, entries in zip(groups, unread, strict=True)]


async def store_as_version_0_9(gateway):
    """Remove the fields that 0.9 does not write from the groups."""
    pairs = [pair async for pair in gateway.db.scan() if pair.key.endswith((GROUPS + b"a", GROUPS + b"b"))]
    assert len(pairs) == 2
    await gateway.db.put_many({key: json.dumps(json.loads(value)[:7]).encode() for key, value in pairs})


@pytest.fixture
async def gateway():
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway(*START)
        yield gateway


@pytest.mark.parametrize("may_count", [True, False], ids=["short", "too long to count"])
@pytest.mark.parametrize("seed", SEEDS[:6])
@pytest.mark.slow
async def test_the_lag_is_the_number_of_unread_entries_or_unknown(gateway, monkeypatch, seed, may_count):
    if not may_count:
        monkeypatch.setattr(stream, "COUNTED_ENTRIES_MAX", 0)
    random = Random(seed)
    await gateway("XADD s 0-1 f v", "XTRIM s MAXLEN 0")
    for command in random_commands(random, sets_counters=may_count):
        await gateway(command)
        if may_count and random.random() < 0.05:
            await store_as_version_0_9(gateway)

        for lag, unread in await lags(gateway):
            assert lag == unread or (lag is None and unread), command


async def test_a_group_of_version_0_9_that_has_read_on_after_a_trim_gets_its_lag(gateway):
    await gateway(*(f"XADD s {number} f v" for number in range(1, 21)), "XREADGROUP GROUP a c COUNT 2 STREAMS s >")
    await gateway("XTRIM s MAXLEN 15", "XREADGROUP GROUP a c COUNT 11 STREAMS s >")

    await store_as_version_0_9(gateway)

    assert await lags(gateway) == [(4, 4), (15, 15)]


async def test_a_long_group_of_version_0_9_keeps_its_lag_after_a_trim_of_read_entries(gateway, monkeypatch):
    monkeypatch.setattr(stream, "COUNTED_ENTRIES_MAX", 0)
    await gateway(*(f"XADD s {number} f v" for number in range(1, 21)), "XREADGROUP GROUP a c COUNT 10 STREAMS s >")
    await gateway("XTRIM s MAXLEN 15")

    await store_as_version_0_9(gateway)

    assert await lags(gateway) == [(10, 10), (15, 15)]


async def test_xsetid_of_version_0_9_does_not_make_the_lag_negative(gateway):
    await gateway(*(f"XADD s {number} f v" for number in range(1, 21)), "XREADGROUP GROUP a c COUNT 19 STREAMS s >")
    await gateway("XTRIM s MAXLEN 5")
    groups = {pair.key: pair.value async for pair in gateway.db.scan() if pair.key.endswith(GROUPS + b"a")}

    await gateway("XSETID s 20 ENTRIESADDED 10")
    await gateway.db.put_many(groups)  # 0.9 does not write the groups

    assert await lags(gateway) == [(1, 1), (5, 5)]


async def test_a_long_stream_that_was_trimmed_past_a_group_needs_no_count(gateway, monkeypatch):
    monkeypatch.setattr(stream, "COUNTED_ENTRIES_MAX", 0)
    await gateway(*(f"XADD s {number} f v" for number in range(1, 21)), "XREADGROUP GROUP a c COUNT 2 STREAMS s >")
    await store_as_version_0_9(gateway)
    assert await lags(gateway) == [(18, 18), (20, 20)]

    await gateway("XTRIM s MAXLEN 10", "XREADGROUP GROUP a c COUNT 4 STREAMS s >", "XREADGROUP GROUP b c STREAMS s >")

    assert await lags(gateway) == [(6, 6), (0, 0)]


@pytest.mark.parametrize("seed", SEEDS)
def test_the_lag_is_known_wherever_redis_8_knows_it(seed):
    if not (program := os.environ.get("NOKV_TEST_REDIS_8")):
        pytest.skip("NOKV_TEST_REDIS_8 does not name the redis-server of Redis 8")
    with running_redis(program) as path, closing(Servers(path)) as servers:
        for command in [*START, *random_commands(Random(seed), sets_counters=False)]:
            servers.send(words_of(command))

            [own], [other] = (ask(words_of("XINFO GROUPS s")) for ask in (servers.ask_gateway, servers.ask_redis))
            for group, reference in zip(own[1:], other[1:], strict=True):
                last = reference[reference.index(b"$last-delivered-id") + 1][1:]
                [entries] = servers.ask_redis([b"XRANGE", b"s", b"(" + last, b"+"])
                unread = b":%d" % len(entries[1:])
                assert reference[-1] in (unread, b"null $"), command
                assert group[-1] in (unread, reference[-1] if entries[1:] else b":0"), command
