"""A restore chooses few regions of equal size, and reads the backup at several keys at once."""

from bisect import bisect_right
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from nokv.backup.blocks import Pair
from nokv.backup.dump import PAGE, back_up
from nokv.backup.files import POSITION_BYTES, Directory, state_in
from nokv.backup.layout import region_starts
from nokv.backup.restore import in_turn, lanes, restore, verify
from nokv.mvcc.evaluate import evaluate
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest
from nokv.proto.placement.scheduling import LOAD_STARTS_MAX, PrepareLoadReply, stored_bytes
from nokv.proto.region import FIRST_EPOCH
from nokv.region.structures import structures_cut_by
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.snapshot import FAMILIES
from nokv.tables.values import encode
from nokv.testing import AsyncMemoryClient

BY_KEYS = PrepareLoadReply(region_bytes=1 << 30, region_keys=1000)
BY_BYTES = PrepareLoadReply(region_bytes=stored_bytes(1000, 6 * 1000, 100 * 1000), region_keys=1 << 30)


def key(number: int) -> bytes:
    return b"%06d" % number


def pairs(count: int) -> list[Pair]:
    return [(key(number), bytes(100), 0) for number in range(count)]


@pytest.mark.parametrize("sizes", [BY_KEYS, BY_BYTES])
@pytest.mark.parametrize(("count", "regions"), [(0, 0), (400, 0), (1200, 1), (1400, 2), (2900, 3), (7100, 8)])
def test_the_pairs_fill_as_few_regions_as_possible_equally(sizes: PrepareLoadReply, count: int, regions: int) -> None:
    starts = region_starts([pairs(count)], [b""], sizes)
    assert len(starts) == regions
    if starts:
        filled = Counter(bisect_right(starts, found) for found, _value, _expire_ms in pairs(count))
        assert list(filled.values()) == pytest.approx([count / regions] * regions, rel=0.05)


@pytest.mark.parametrize("key_bytes", [8, 15, 60, 400])
@pytest.mark.parametrize("value_bytes", [0, 255, 256, 10_000])
def test_the_estimated_size_of_a_pair_is_close_to_that_of_its_records(key_bytes: int, value_bytes: int) -> None:
    engine, put = MemoryEngine(), Mutation(MutationOp.PUT, b"k" * key_bytes, bytes(value_bytes))
    request = OnePhaseRequest(FIRST_EPOCH, (put,), Ts(16), True)
    evaluate(engine, request, commit_ts=Ts(17), ts_limit=Ts(31), safe_point=Ts(0), region_start=b"", region_end=b"")
    actual = sum(len(found) + len(value) for family in FAMILIES for found, value in engine.scan(family, b"", b""))
    assert stored_bytes(1, key_bytes, value_bytes) == pytest.approx(actual, rel=0.15)


def test_existing_boundaries_are_used() -> None:
    boundaries = [b"", key(100), key(1000), key(2800), b"z"]
    assert region_starts([pairs(2900)], boundaries, BY_KEYS) == [key(100), key(1000), key(1900)]


@pytest.mark.parametrize(
    ("shops", "orders", "inner_starts", "regions"),
    [
        pytest.param(30, 100, 0, 2, id="a table that fits into one region"),
        pytest.param(30, 310, 0, 10, id="small partitions"),
        pytest.param(3, 3000, 0, 4, id="partitions that fit into one region"),
        pytest.param(1, 9000, 8, 9, id="a partition that does not fit"),
    ],
)
def test_boundaries_lie_inside_a_partition_only_if_it_is_too_large(
    shops: int, orders: int, inner_starts: int, regions: int
) -> None:
    keys = [b"_table/t/r/" + encode((shop, number)) for shop in range(shops) for number in range(orders)]
    starts = region_starts([[(one, b"", 0) for one in keys]], [b""], PrepareLoadReply(1 << 30, 1000, 0, 5))
    assert (sum(len(structures_cut_by(start)) == 2 for start in starts), len(starts)) == (inner_starts, regions)


def test_the_number_of_announced_regions_is_limited() -> None:
    starts = region_starts([pairs(3 * LOAD_STARTS_MAX)], [b""], PrepareLoadReply(region_bytes=1, region_keys=1))
    assert LOAD_STARTS_MAX // 2 <= len(starts) <= LOAD_STARTS_MAX


def test_batches_come_from_several_regions_in_turn() -> None:
    assert lanes([b""], 8) == [(b"", b"")]
    assert lanes([b"", b"a", b"b", b"c"], 2) == [(b"", b"b"), (b"b", b"")]
    one, two, three = ([pair] for pair in pairs(3))
    assert list(in_turn([iter([one, two]), iter([]), iter([three])])) == [one, three, two]


@pytest.mark.slow
async def test_a_chain_is_read_from_any_key_and_restored_into_other_regions(tmp_path: Path) -> None:
    random = Random(1)
    data = {key(number): random.randbytes(POSITION_BYTES // PAGE) for number in range(3 * PAGE + 10)}
    async with AsyncMemoryClient() as db:
        await db.loader(data).run()
        await back_up(db, tmp_path / "full")
        data[key(2 * PAGE)] = b"changed"
        await db.put(key(2 * PAGE), b"changed")
        await back_up(db, tmp_path / "more", since=tmp_path / "full")
    indexes = verify(Directory(tmp_path / "more"))
    directory, index = indexes[0]
    assert next(directory.blocks(index.parts[0], key(2 * PAGE)))[0][0] == key(2 * PAGE), "earlier blocks are not read"
    for first in (PAGE - 1, PAGE, 2 * PAGE + 1):
        assert [found[:2] for found in state_in(indexes, key(first), b"")] == sorted(data.items())[first:]
    async with AsyncMemoryClient(splits=[key(5), key(PAGE - 1), key(2 * PAGE)]) as db:
        assert (await restore(db, Directory(tmp_path / "more"), jobs=3)).keys == len(data)
        assert {pair.key: pair.value async for pair in db.scan()} == data
