"""What sorted sets and streams read from the store, and the cases that a comparison of short collections misses."""

from collections.abc import AsyncIterator, Iterable
from random import Random
from typing import Any

import pytest

from nokv.client.results import KV
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import MARK
from nokv.gateway.resp import NO_LIST, OK
from tests.gateway.memory_gateway import MemoryGateway

Scans = list[tuple[bytes, bytes, int]]


@pytest.fixture
async def gateway() -> AsyncIterator[MemoryGateway]:
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> Scans:
    """The range that each scan has passed, and the number of its pairs."""
    seen: Scans = []
    read_page = Keyspace.read_page

    async def record(store: Keyspace, start: bytes, end: bytes, limit: int, *, reverse: bool = False) -> list[KV]:
        pairs = await read_page(store, start, end, limit, reverse=reverse)
        if len(pairs) == limit:
            start, end = (pairs[-1].key, end) if reverse else (start, pairs[-1].key)
        seen.append((start, end, len(pairs)))
        return pairs

    monkeypatch.setattr(Keyspace, "read_page", record)
    return seen


def zadd(numbers: Iterable[int]) -> str:
    return "ZADD z " + " ".join(f"{number} m{number}" for number in numbers)


def xadds(count: int) -> list[str]:
    return [f"XADD s {number + 1} f v" for number in range(count)]


async def stored(gateway: MemoryGateway, name: bytes) -> set[bytes]:
    return {pair.key async for pair in gateway.db.scan(name + MARK, name + MARK + b"\xff")}


@pytest.mark.parametrize(
    ("removal", "pop", "urgent", "following"),
    [
        ("ZPOPMIN z 150", "ZPOPMIN z", -1, 150),
        ("ZPOPMAX z 150", "ZPOPMAX z", 999, 9),
        ("ZREMRANGEBYSCORE z 0 149", "ZPOPMIN z", -1, 150),
    ],
)
async def test_a_pop_passes_no_deleted_keys_even_after_an_urgent_member(
    gateway: MemoryGateway, scans: Scans, removal: str, pop: str, urgent: int, following: int
) -> None:
    await gateway(zadd(range(160)))
    before = await stored(gateway, b"z")
    await gateway(removal)
    deleted = before - await stored(gateway, b"z")
    await gateway(zadd([urgent]))
    scans.clear()
    for number in urgent, following:
        assert await gateway(pop) == [[b"m%d" % number, number]]
    assert len(deleted) == 300 and scans
    assert not [key for key in deleted for start, end, _ in scans if start <= key < end]


@pytest.mark.parametrize("first", ["p" * 500, "q" * 500], ids=["stored in order", "tied"])
async def test_long_members_with_a_common_prefix_are_in_order(gateway: MemoryGateway, scans: Scans, first: str) -> None:
    members = [f"{'p' * 500}{number:02}{'x' * 100}" for number in range(30)]
    await gateway(f"ZADD z 2 {first}", *(f"ZADD z 1 {member}" for member in Random(1).sample(members, 30)))
    assert await gateway("ZPOPMIN z") == [[members[0].encode(), 1]]
    assert first.startswith("q") or [count for _, _, count in scans] == [2]
    assert await gateway(f"ZRANK z {members[20]}") == [19]
    assert await gateway("ZRANGE z 0 -2") == [[member.encode() for member in members[1:]]]


async def test_removals_between_the_ends_need_no_scan(gateway: MemoryGateway, scans: Scans) -> None:
    await gateway(zadd(range(160)))
    assert await gateway("ZREM z " + " ".join(f"m{number}" for number in range(1, 159))) == [158]
    assert not scans


async def test_a_range_of_ranks_is_read_from_the_nearer_end(gateway: MemoryGateway, scans: Scans) -> None:
    await gateway(zadd(range(400)))
    assert await gateway("ZRANGE z 398 398", "ZCOUNT z -inf +inf") == [[b"m398"], 400]
    assert sum(count for _, _, count in scans) < 100


async def test_removing_most_members_keeps_the_others_and_the_expiry(gateway: MemoryGateway) -> None:
    await gateway(zadd(range(300)), "EXPIRE z 100")
    assert await gateway("ZREMRANGEBYRANK z 1 -2") == [298]
    assert await gateway("ZRANGE z 0 -1", "ZSCORE z m5", "TTL z") == [[b"m0", b"m299"], None, 100]


async def test_zscan_returns_each_member_once_while_scores_change(gateway: MemoryGateway) -> None:
    await gateway(zadd(range(150)))
    cursor, seen = 0, list[bytes]()
    while cursor or not seen:
        replies: Any = await gateway(f"ZSCAN z {cursor} COUNT 40", f"ZADD z -1 m{149 - len(seen)}")
        cursor, seen = int(replies[0][0]), seen + replies[0][1][::2]
    assert sorted(seen) == sorted(b"m%d" % number for number in range(150))
    drawn: Any = await gateway("ZRANDMEMBER z 20")
    assert len(set(drawn[0]) & set(seen)) == 20


@pytest.mark.parametrize("trim", ["MAXLEN ~ 50", "MINID ~ {}"])
async def test_xadd_with_an_approximate_trim_rarely_reads(gateway: MemoryGateway, scans: Scans, trim: str) -> None:
    await gateway(*xadds(135))
    for number in range(136, 161):
        await gateway(f"XADD s {trim.format(number - 50)} {number} f v")
    assert len(scans) <= 4
    assert await gateway("XLEN s") == [60]


async def test_trimmed_entries_are_invisible_before_their_sweep(gateway: MemoryGateway) -> None:
    await gateway(*xadds(250), "XGROUP CREATE s g 0", "XREADGROUP GROUP g c COUNT 1 STREAMS s >")
    assert await gateway("XTRIM s MAXLEN 1") == [249]
    assert len(await stored(gateway, b"s")) > 250
    assert await gateway("XRANGE s - 249", "XDEL s 7", "XCLAIM s g c 0 7 FORCE") == [[], 0, []]
    assert await gateway("XREADGROUP GROUP g c STREAMS s 0") == [[[b"s", [[b"1-0", NO_LIST]]]]]
    await gateway("XDEL s 250", "XSETID s 0", "XADD s 5 new 1", "XADD s 9 new 2")
    assert await gateway("XRANGE s - +") == [[[b"5-0", [b"new", b"1"]], [b"9-0", [b"new", b"2"]]]]


async def test_a_new_group_has_nothing_of_a_destroyed_group_with_its_name(gateway: MemoryGateway) -> None:
    await gateway(*xadds(2), "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >")
    assert await gateway("XGROUP DESTROY s g", "XGROUP CREATE s g 0") == [1, OK]
    assert await gateway("XACK s g 1", "XGROUP CREATECONSUMER s g c") == [0, 1]


async def test_a_read_that_finds_nothing_neither_scans_nor_writes(gateway: MemoryGateway, scans: Scans) -> None:
    await gateway(*xadds(2), "XGROUP CREATE s g $")
    metadata = await gateway.db.get(b"s" + MARK)
    assert await gateway("XREADGROUP GROUP g c STREAMS s >", "XREAD STREAMS s $") == [NO_LIST, NO_LIST]
    assert (scans, await gateway.db.get(b"s" + MARK)) == ([], metadata)
