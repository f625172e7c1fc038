"""Ranks, counts and offsets in sorted sets that have a rank index."""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from random import Random
from typing import Any, Final

import pytest
from hypothesis import HealthCheck, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from nokv import AsyncTxn
from nokv.client.lookup import Found, Query
from nokv.gateway.data.layout import END, GENERATION_BYTES, MARK
from nokv.gateway.sweeping.sweeper import sweep
from nokv.gateway.types.sorted_sets import ranges, rank_index, sorted_set
from nokv.proto.gateway_keys import COUNTS
from nokv.region.structures import tracks_collection
from tests.gateway.memory_gateway import MemoryGateway

RANDOMS: Final = st.binary(min_size=4, max_size=4).map(Random)
MEMBERS: Final = [
    f"{start}{number}" for start in ("a", "p" * 60, "p" * 200, "p" * 49 + "q" * 99) for number in range(15)
]
"""Short ones, long ones that are stored in their order, and ties."""

Step = tuple[str, object]
"""A command and its expected reply."""


async def records(gateway: MemoryGateway) -> dict[bytes, bytes]:
    """The stored elements of the set `z`, after the removal of its former generations."""
    gateway.clock.advance(1)
    await sweep(gateway.db)
    return {pair.key: pair.value async for pair in gateway.db.scan(b"z" + MARK + b"\0", b"z" + MARK + END)}


def nodes_among(keys: Sequence[bytes]) -> int:
    return sum(key.startswith(COUNTS, len(b"z" + MARK) + GENERATION_BYTES) for key in keys)


class Model(RuleBasedStateMachine):
    """Compares the set `z` with a sorted list. The commands of a rule share one transaction."""

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.gateway = MemoryGateway()
        self.scores: dict[str, int] = {}
        self.score_max = 0

    def order(self) -> list[str]:
        return sorted(self.scores, key=lambda member: (self.scores[member], member))

    def send(self, steps: Sequence[Step]) -> None:
        replies = self.runner.run(self.gateway(*(line for line, _ in steps)))
        assert [(line, reply) for (line, _), reply in zip(steps, replies, strict=True)] == list(steps)

    def addition(self, random: Random) -> Step:
        members, length = random.sample(MEMBERS, random.choice([1, 1, 3, 40])), len(self.scores)
        self.scores |= {member: random.randint(0, self.score_max) for member in members}
        return "ZADD z " + " ".join(f"{self.scores[one]} {one}" for one in members), len(self.scores) - length

    def removal(self, random: Random) -> Step:
        order, count, start = self.order(), random.choice([1, 1, 5, 20, 60]), random.randrange(len(self.scores) + 1)
        lowest, named = order[:count], random.sample(MEMBERS, count)
        line, members = random.choice(
            [
                (f"ZPOPMIN z {count}", lowest),
                (f"ZREMRANGEBYRANK z {start} {start + count - 1}", order[start : start + count]),
                (f"ZREM z {' '.join(named)}", [member for member in named if member in self.scores]),
            ]
        )
        pairs = [part for member in members for part in (member.encode(), self.scores.pop(member))]
        return line, pairs if members is lowest else len(members)

    def queries(self, random: Random) -> list[Step]:
        order, member = self.order(), random.choice(MEMBERS)
        words, at, count = [one.encode() for one in order], random.randint(0, len(order)), random.randint(1, 9)
        low, high = random.randint(-1, self.score_max), random.randint(0, self.score_max + 1)
        first, last = sorted(random.choices(MEMBERS, k=2))
        by_score = [one.encode() for one in order if low < self.scores[one] <= high]
        by_member = [one.encode() for one in order if first <= one < last]
        offset = random.randint(0, 9)
        steps: list[Step] = [
            (f"ZRANK z {member}", order.index(member) if member in order else None),
            (f"ZRANGE z {at} {at + count - 1}", words[at : at + count]),
            (f"ZREVRANGE z {at} {at + count - 1}", words[::-1][at : at + count]),
            (f"ZCOUNT z ({low} {high}", len(by_score)),
            (f"ZRANGEBYSCORE z ({low} {high} LIMIT {offset} {count}", by_score[offset:][:count]),
            (f"ZREVRANGEBYSCORE z {high} ({low} LIMIT {offset} -1", by_score[::-1][offset:]),
        ]
        if not self.score_max:
            steps.append((f"ZLEXCOUNT z [{first} ({last}", len(by_member)))
            steps.append(
                (f"ZREVRANGEBYLEX z ({last} [{first} LIMIT {offset} {count}", by_member[::-1][offset:][:count])
            )
        return steps

    @initialize(score_max=st.sampled_from([0, 3, 100]))
    def begin(self, score_max: int) -> None:
        self.score_max = score_max

    @rule(random=RANDOMS)
    def change_and_query(self, random: Random) -> None:
        steps: list[Step] = []
        for change in random.choices([self.addition, self.removal], [2, 1], k=random.randint(1, 4)):
            steps += [change(random), *self.queries(random)]
        self.send(steps)

    @rule(random=RANDOMS)
    def remove_with_writes_that_a_full_disk_accepts(self, random: Random) -> None:
        before = self.runner.run(records(self.gateway))
        self.send([self.removal(random)])
        for key, value in self.runner.run(records(self.gateway)).items() - before.items():
            assert tracks_collection(key, value) and len(value) <= len(before[key])
        self.send(self.queries(random))

    @rule()
    def rename(self) -> None:
        self.runner.run(self.gateway("RENAME z y", "RENAME y z"))

    def teardown(self) -> None:
        try:
            if sys.exception() is None:  # a second failure would hide the first
                self.send([("ZREMRANGEBYRANK z 0 -1", len(self.scores))])
                assert not self.runner.run(records(self.gateway))
        finally:
            self.runner.run(self.gateway.db.close())
            self.runner.close()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(("positions", "children"), [(2, 2), (3, 4), (4, 3)])
def test_a_tree_of_tiny_nodes_agrees_with_a_sorted_list_and_leaves_no_records(
    positions: int, children: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rank_index, "BUCKET_POSITIONS_MAX", positions)
    monkeypatch.setattr(rank_index, "NODE_CHILDREN_MAX", children)
    for module in sorted_set, ranges:
        monkeypatch.setattr(module, "SKIPPED_ITEMS_MAX", 1)
    options = settings(max_examples=12, stateful_step_count=20, suppress_health_check=[HealthCheck.too_slow])
    run_state_machine_as_test(seed(1)(Model), settings=options)  # type: ignore[no-untyped-call]


@pytest.fixture
async def gateway() -> AsyncIterator[MemoryGateway]:
    gateway = MemoryGateway()
    async with gateway.db:
        yield gateway


def zadd(numbers: range) -> str:
    return "ZADD z " + " ".join(f"{number} m{number}" for number in numbers)


async def test_only_a_large_set_has_a_tree(gateway: MemoryGateway) -> None:
    for line, nodes in (zadd(range(256)), 0), (zadd(range(256, 257)), 1), ("ZPOPMIN z 128", 1), ("ZPOPMIN z", 0):
        await gateway(line)
        assert nodes_among(list(await records(gateway))) == nodes


@pytest.mark.slow
async def test_the_tree_of_a_queue_does_not_grow_with_the_members_that_have_passed(
    gateway: MemoryGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rank_index, "BUCKET_POSITIONS_MAX", 4)
    monkeypatch.setattr(rank_index, "NODE_CHILDREN_MAX", 4)
    await gateway(zadd(range(8)))
    for number in range(8, 400, 2):
        await gateway(zadd(range(number, number + 2)), "ZPOPMIN z 2")
    assert nodes_among(list(await records(gateway))) <= 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "reply", "lookups_max"),
    [
        ("ZRANK z m1500", 1500, 4),
        ("ZRANGE z 1500 1500", [b"m1500"], 4),
        ("ZCOUNT z 1500 +inf", 1500, 4),
        ("ZRANGEBYSCORE z -inf +inf LIMIT 1500 1", [b"m1500"], 4),
        ("ZINCRBY z 1000 m1000", 2000, 3),
    ],
)
async def test_a_command_in_the_middle_of_two_levels_takes_few_lookups(
    gateway: MemoryGateway, monkeypatch: pytest.MonkeyPatch, line: str, reply: object, lookups_max: int
) -> None:
    monkeypatch.setattr(rank_index, "NODE_CHILDREN_MAX", 4)
    await gateway(zadd(range(3000)))
    lookups, lookup = list[Query](), AsyncTxn.lookup

    async def record(tx: AsyncTxn, query: Query, **options: Any) -> Found:
        lookups.append(query)
        return await lookup(tx, query, **options)

    monkeypatch.setattr(AsyncTxn, "lookup", record)
    assert await gateway(line) == [reply]
    assert len(lookups) <= lookups_max


async def test_a_full_disk_accepts_the_metadata_of_a_set_with_long_members(gateway: MemoryGateway) -> None:
    await gateway(*(f"ZADD z {number} {'x' * (49 + number)}{'y' * 1500}" for number in range(140)), "EXPIRE z 99")
    await gateway("ZPOPMIN z 130", f"ZADD z -1 {'y' * 200}")
    assert tracks_collection(b"z" + MARK, await gateway.db.get(b"z" + MARK) or bytes(9999))
