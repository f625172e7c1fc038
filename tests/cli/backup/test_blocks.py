"""A restore handles whole blocks. Its results equal those of references that handle one pair after the other."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import TypeVar

import pytest

from nokv.backup.blocks import FILE_HEAD, Change, Pair, Scan, encode_block, encode_end
from nokv.backup.errors import BackupDamagedError
from nokv.backup.files import Chain, Directory, PartWriter
from nokv.backup.index import FORMAT, BackupIndex, Part
from nokv.backup.layout import region_starts
from nokv.backup.renaming import UNCHANGED, Renaming
from nokv.backup.restore import batches
from nokv.backup.restore_order import early_heads, fence_of, is_definition
from nokv.backup.restore_plan import LivePairs
from nokv.client.key_range import KeyRange
from nokv.client.limits import Limits
from nokv.proto.gateway_keys import GENERATION_BYTES, GROUPS, MARK, MESSAGES, SWEEPS
from nokv.proto.placement.scheduling import PrepareLoadReply
from nokv.tables.definition import TABLES

T = TypeVar("T")

NOW_MS = 100
GENERATION = bytes(GENERATION_BYTES)
PREFIXES = (b"A", b"k", b"z", MESSAGES, SWEEPS, TABLES, TABLES + b"t/", TABLES + b"t/r/", TABLES + b"u/")
COLLECTIONS = tuple(name + MARK + rest for name in (b"c", b"d") for rest in (b"", GENERATION, GENERATION + GROUPS))

seeds = pytest.mark.parametrize("seed", range(60))


def some_pairs(random: Random) -> list[Pair]:
    prefixes = random.sample(PREFIXES + COLLECTIONS, random.randint(1, 9))
    keys = {prefix + b"%d" % number for prefix in prefixes for number in range(random.randrange(40))} | set(prefixes)
    expiries = random.choice([[0], [0] * 20 + [NOW_MS, NOW_MS + 1]])
    return [(key, bytes(random.choice([0, 5, 5, 5, 300])), random.choice(expiries)) for key in sorted(keys)]


def divided[T](random: Random, items: list[T]) -> list[list[T]]:
    cuts = {0, len(items), *random.choices(range(len(items) + 1), k=random.choice([0, 3, 30]))}
    return [items[start:end] for start, end in pairwise(sorted(cuts))]


def some_boundaries(random: Random, pairs: list[Pair]) -> list[bytes]:
    return sorted({b"", *(pair[0] + random.choice([b"", b"\0"]) for pair in random.choices(pairs, k=3))})


def single_batches(pairs: list[Pair], boundaries: Sequence[bytes], limits: Limits) -> Iterator[list[Pair]]:
    batch: list[Pair] = []
    for pair in pairs:
        written = [(key, value) for key, value, _expire_ms in [*batch, pair]]
        written += [(fence_of(key), b"") for key, _value in written if fence_of(key)]
        fits = (
            len(written) <= limits.txn_keys_max and sum(len(b"".join(one)) for one in written) <= limits.txn_bytes_max
        )
        if batch and not (fits and bisect_right(boundaries, batch[0][0]) == bisect_right(boundaries, pair[0])):
            yield batch
            batch = []
        batch.append(pair)
    yield batch


def single_heads(found: list[list[Pair]]) -> tuple[list[Pair], list[Pair]]:
    first = [pair for batch in found for pair in batch if is_definition(pair[0])]
    groups = []
    for batch in found:
        names = {batch[0][0].partition(MARK)[0], batch[-1][0].partition(MARK)[0]}
        heads = [pair for pair in batch if fence_of(pair[0]) and pair[0].partition(MARK)[0] in names]
        first += [pair for pair in heads if pair[0].endswith(MARK)]
        groups += [pair for pair in heads if not pair[0].endswith(MARK)]
    return sorted(first), sorted(groups)


@seeds
def test_batches_and_their_early_heads_do_not_depend_on_the_blocks(seed: int) -> None:
    random = Random(seed)
    pairs = some_pairs(random)
    boundaries = some_boundaries(random, pairs)
    limits = Limits(txn_keys_max=random.choice([1, 7, 60]), txn_bytes_max=random.choice([200, 1500, 1 << 18]))

    found = list(batches(divided(random, pairs), boundaries, limits))

    assert found == list(single_batches(pairs, boundaries, limits))
    assert early_heads(found) == single_heads(found)


@seeds
@pytest.mark.sample(15)
def test_the_prepared_regions_do_not_depend_on_the_blocks(seed: int) -> None:
    random = Random(seed)
    pairs = [(b"%05d" % number, bytes(random.choice([0, 20, 400])), 0) for number in range(1500)]
    boundaries = some_boundaries(random, pairs)
    sizes = PrepareLoadReply(random.choice([1, 40_000, 1 << 30]), random.choice([50, 300, 1 << 30]))

    found = region_starts(divided(random, pairs), boundaries, sizes)

    assert found == region_starts([[pair] for pair in pairs], boundaries, sizes)


def written_chain(random: Random, path: Path, levels: list[list[Change]]) -> Chain:
    chain: Chain = []
    for number, changes in enumerate(levels):
        (path / str(number)).mkdir()
        directory = Directory(path / str(number))
        writer = PartWriter(directory, Part("part", "", ""))
        for block in divided(random, changes):
            writer.add(block)
        chain.append((directory, BackupIndex(FORMAT, 1, number, "", "", (writer.finish(),), None)))
    return chain


@seeds
def test_the_blocks_of_a_chain_have_the_newest_live_pairs_of_a_range(seed: int, tmp_path: Path) -> None:
    random = Random(seed)
    levels: list[list[Change]] = [
        [(key, None if random.random() < 0.1 else value, expire_ms) for key, value, expire_ms in some_pairs(random)]
        for _ in range(random.choice([1, 1, 3]))
    ]
    renaming = random.choice([UNCHANGED, Renaming(b"", b"new/")])
    newest = {renaming.key(key): (value, expire_ms) for level in levels for key, value, expire_ms in level}
    start, end = sorted(random.choices(list(newest), k=2))
    live = LivePairs(written_chain(random, tmp_path, levels), [renaming.range(KeyRange(b"", b""))], NOW_MS, renaming)

    blocks = list(live.blocks(start, end))

    stored = [(key, *newest[key]) for key in sorted(newest) if start <= key < end and newest[key][0] is not None]
    wanted = [pair for pair in stored if pair[2] != NOW_MS and not pair[0].startswith(MESSAGES)]
    assert [pair for block in blocks for pair in block] == wanted
    assert all(blocks)
    assert live.expired == len(stored) - len(wanted)


@seeds
def test_a_key_that_does_not_ascend_is_damage_unless_its_change_is_repeated(seed: int) -> None:
    random = Random(seed)
    distinct: list[Change] = [(b"%02d" % number, b"v", 0) for number in range(20)]
    at = random.randrange(1, len(distinct))
    key = distinct[at][0]
    extra = random.choice([distinct[at], distinct[at - 1], (key, b"other", 0), (key, b"v", 1)])
    changes = [*distinct[: at + 1], extra, *distinct[at + 1 :]]
    scan = Scan("x", FILE_HEAD + b"".join(map(encode_block, divided(random, changes))) + encode_end(len(changes)))

    if extra == distinct[at]:
        assert [change for block in scan for change in block] == distinct
        assert scan.complete
    else:
        with pytest.raises(BackupDamagedError, match="out of order"):
            list(scan)
