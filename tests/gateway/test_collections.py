"""The costs of lists, hashes and sets, and the cases that a comparison of small collections with Redis misses."""

from collections import Counter
from collections.abc import AsyncIterator
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.resp import OK
from nokv.gateway.sweeping.sweeper import sweep
from nokv.gateway.types import lists
from nokv.proto.access import Role
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.security.policies import apply, logged_in


@pytest.fixture
async def gateway() -> AsyncIterator[MemoryGateway]:
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


async def ask(gateway: MemoryGateway, line: str) -> Any:
    return (await gateway(line))[0]


def numbers(count: int, form: str = "{0}") -> str:
    return " ".join(map(form.format, range(count)))


@pytest.mark.parametrize(
    ("command", "reads"),
    [("LPUSH l {}", 0), ("LTRIM l {} -1", 0)]
    + [(one, 1) for one in ("RPOP l", "LMOVE l m LEFT LEFT", "LREM l 1 {}", "HSET h {} x", "SREM s {}", "SPOP s")],
)
async def test_a_pipeline_reads_its_elements_together(gateway: MemoryGateway, command: str, reads: int) -> None:
    await gateway(f"RPUSH l {numbers(40)}", f"SADD s {numbers(40)}", "HSET h 0 0")
    with (
        patch.object(Keyspace, "read_elements", autospec=True, side_effect=Keyspace.read_elements) as points,
        patch.object(Keyspace, "read_page", autospec=True, side_effect=Keyspace.read_page) as scans,
    ):
        await gateway(*map(command.format, range(8)))
    assert (points.call_count, scans.call_count, gateway.metrics.errors) == (reads, 0, 0)


async def test_a_list_of_many_runs_loses_and_leaks_no_element(gateway: MemoryGateway) -> None:
    random, model = Random(1), list[int]()
    with patch.multiple(lists, MOVES_MAX=1, DELETES_MAX=2, RUNS_MAX=8, PAGE_PAIRS_MAX=4):
        for new in range(0, 100, 5):
            model = [new + 1, new, *model, new + 2, new + 3]
            await gateway(f"LPUSH l {new} {new + 1}", f"RPUSH l {new + 2} {new + 3}")
            await sweep(gateway.db)
            assert list(map(int, await ask(gateway, "LRANGE l 0 -1"))) == model
            (pivot, removed), first, last = random.sample(model, 2), random.randrange(4), -random.randrange(2, 4)
            await gateway(f"LINSERT l BEFORE {pivot} {new + 4}", f"LREM l 1 {removed}", f"LTRIM l {first} {last}")
            model.insert(model.index(pivot), new + 4)
            model.remove(removed)
            model = model[first : last + 1]
        assert list(map(int, await ask(gateway, "RPOP l 999"))) == model[::-1]
    await sweep(gateway.db)
    assert [pair async for pair in gateway.db.scan(b"l", b"m")] == []


async def test_a_sweep_spares_a_copy_that_replaces_the_trimmed_list(gateway: MemoryGateway) -> None:
    with patch.multiple(lists, DELETES_MAX=1):
        await gateway("RPUSH l a b c", "COPY l m", "LTRIM l 0 0")
        await gateway("LPOP l", "COPY m l")
    await sweep(gateway.db)
    assert await ask(gateway, "LRANGE l 0 -1") == [b"a", b"b", b"c"]


@pytest.mark.parametrize("command", ["COPY", "RENAME"])
@pytest.mark.parametrize(
    ("fill", "trim", "show", "stored"),
    [
        ([f"RPUSH k {numbers(3000)}"], ["LTRIM k 1000 1299"], "LRANGE {} 0 -1", 1 + 300),
        (
            [f"XADD k {at + 1} f v" for at in range(210)]
            + [f"XGROUP CREATE k {group} 207" for group in "gh"]
            + [f"XREADGROUP GROUP {group} c STREAMS k >" for group in "gh"],
            ["XTRIM k MAXLEN 5", "XGROUP DESTROY k h"],
            "XINFO STREAM {} FULL",
            1 + 5 + (1 + 1 + 3),
        ),
    ],
    ids=["list", "stream"],
)
async def test_a_copy_lacks_the_elements_that_wait_for_a_sweep(
    gateway: MemoryGateway, command: str, fill: list[str], trim: list[str], show: str, stored: int
) -> None:
    await gateway(*fill)
    await gateway(*trim)
    before = await ask(gateway, show.format("k"))

    await gateway(f"{command} k new")

    assert await ask(gateway, show.format("new")) == before
    assert len([pair async for pair in gateway.db.scan(b"new", b"o")]) == stored


@pytest.mark.soak
async def test_a_list_may_be_longer_than_a_transaction(gateway: MemoryGateway) -> None:
    for part in "abcde":
        await gateway(f"RPUSH l {numbers(5000, part + '{}')}")
    assert await gateway("EXPIRE l 99", "LREM l 1 c2500", "LINSERT l AFTER c2000 x") == [1, 1, 25_000]
    assert await gateway("LTRIM l 12000 -1", "LLEN l") == [OK, 13_000]
    assert await gateway("LTRIM l 0 1", "LRANGE l 0 -1", "TTL l") == [OK, [b"c2000", b"x"], 99]


@pytest.mark.parametrize(("add", "form", "remove"), [("SADD", "{0}", "SREM"), ("HSET", "{0} {0}", "HDEL")])
async def test_a_scan_misses_nothing_while_elements_are_removed(
    gateway: MemoryGateway, add: str, form: str, remove: str
) -> None:
    await gateway(f"{add} k {numbers(600, form)}")
    cursor, steps, seen = 0, 0, set[int]()
    while cursor or not steps:
        text, found = await ask(gateway, f"{add[0]}SCAN k {cursor} COUNT 100")
        await gateway(f"{remove} k {steps}")
        cursor, steps, seen = int(text), steps + 1, seen | set(map(int, found))
    assert steps == 6
    assert seen >= set(range(steps, 600))


async def test_random_elements_are_evenly_distributed(gateway: MemoryGateway) -> None:
    await gateway(f"HSET h {numbers(100, '{} x')}")
    popped = (await gateway(*["SADD s a b c", "SPOP s"] * 450, "SADD s a b c"))[1::2]
    for drawn in (popped, await ask(gateway, "SRANDMEMBER s -450")):
        assert Counter(drawn) == pytest.approx({b"a": 150, b"b": 150, b"c": 150}, abs=70)
    assert len(set(await gateway(*["HRANDFIELD h"] * 300))) > 80
    assert len(set(await ask(gateway, "HRANDFIELD h 30"))) == 30
    assert sorted(await ask(gateway, "SPOP s 2") + await ask(gateway, "SMEMBERS s")) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("command", ["SRANDMEMBER s -999999999", "HRANDFIELD h -999999999", "SETBIT b 4000000000 1"])
async def test_a_short_request_cannot_build_a_huge_result(gateway: MemoryGateway, command: str) -> None:
    await gateway("SADD s a", "HSET h a b")
    assert "the limit" in await ask(gateway, command)


@pytest.mark.parametrize("option", ["BY crm/*", "GET crm/*", "GET crm/*->name", "STORE crm/1"])
async def test_sort_needs_rights_on_the_keys_of_its_options(gateway: MemoryGateway, option: str) -> None:
    await gateway("RPUSH shop/l 1", "SET shop/1 tea")
    await apply(gateway.users, Role("shop", write=(b"shop/",)))
    session = await logged_in(gateway, "shop")
    allowed, refused = await gateway("SORT shop/l GET shop/*", f"SORT shop/l {option}", session=session)
    assert allowed == [b"tea"]
    assert str(refused).startswith("NOPERM")
