"""Reads in transactions: the snapshot with the transaction's own writes, compared with a dictionary."""

import random

import pytest

import nokv
from nokv.client.errors import LimitError
from nokv.client.key_range import KeyRange
from nokv.client.limits import Limits
from nokv.client.transactions.write_buffer import WriteBuffer, value_of
from nokv.proto.kv import Mutation, MutationOp
from tests.client.fakes.fake_cluster import FakeCluster
from tests.client.fakes.simulation import Simulation

ALPHABET = [bytes([first, second]) for first in b"agkpz" for second in b"\x00a\xff"] + [b"a", b"ab\0", b"\xff\xff"]


class Twin:
    """A dictionary, and the expected results of its scans."""

    def __init__(self, pairs: dict[bytes, bytes]) -> None:
        self.pairs = dict(pairs)

    def scan(self, start: bytes, end: bytes | None, limit: int | None, reverse: bool) -> list[tuple[bytes, bytes]]:
        found = sorted((key, value) for key, value in self.pairs.items() if start <= key and (not end or key < end))
        return (found[::-1] if reverse else found)[: len(found) if limit is None else limit]


@pytest.mark.parametrize("seed", range(8))
def test_random_transactions_read_like_a_dictionary(seed: int) -> None:
    """Several regions, with puts, deletes and locks between the reads."""
    generator = random.Random(seed)
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")), seed=seed)
    stored = {key: b"old" + key for key in ALPHABET if generator.random() < 0.6}
    sim.cluster.put(stored.items())
    twin = Twin(stored)

    async def check(tx: nokv.AsyncTxn) -> None:
        match generator.randrange(3):
            case 0:
                key = generator.choice(ALPHABET)
                assert await tx.get(key, for_update=generator.random() < 0.3) == twin.pairs.get(key)
                assert await tx.exists(key) == (key in twin.pairs)
            case 1:
                keys = generator.choices(ALPHABET, k=5)
                found = await tx.get_many(keys)
                assert list(found.items()) == [
                    (key, twin.pairs[key]) for key in dict.fromkeys(keys) if key in twin.pairs
                ]
            case _:
                start = generator.choice([b"", *ALPHABET])
                end = generator.choice([None, *ALPHABET])
                limit = generator.choice([None, 1, 3, 100])
                reverse = generator.random() < 0.5
                scan = tx.scan(start, end, limit=limit, reverse=reverse, page=generator.choice([1, 2, 1000]))
                assert [pair async for pair in scan] == twin.scan(start, end, limit, reverse)

    async def scenario() -> None:
        async with sim.client() as db, db.begin() as tx:
            for _ in range(60):
                key, value = generator.choice(ALPHABET), b"new%d" % generator.randrange(100)
                match generator.randrange(5):
                    case 0 | 1:
                        await tx.put(key, value)
                        twin.pairs[key] = value
                    case 2:
                        await tx.delete(key)
                        twin.pairs.pop(key, None)
                    case 3:
                        await tx.lock(key)
                    case _:
                        sim.cluster.put([(key, b"other client's")])
                        await check(tx)
            scan = [pair async for pair in tx.scan(keys_only=True)]
            assert scan == [(key, b"") for key in sorted(twin.pairs)]
            await tx.rollback()

    sim.run(scenario())


def test_a_scan_returns_own_writes_ahead_of_its_position() -> None:
    sim = Simulation(FakeCluster(cuts=(b"h",)))
    sim.cluster.put((b"%c" % letter, b"old") for letter in b"bdfjl")

    async def scenario() -> None:
        async with sim.client() as db:
            for reverse in (False, True):
                async with db.begin() as tx:
                    seen = []
                    async for key, value in tx.scan(page=2, reverse=reverse):
                        seen.append(key + value)
                        if len(seen) == 2:
                            for written in (b"a", b"e", b"k", b"m"):
                                await tx.put(written, b"new")
                            await tx.delete(b"f")
                    expected = [b"bold", b"dold", b"enew", b"jold", b"knew", b"lold", b"mnew"]
                    if reverse:
                        expected = [b"lold", b"jold", b"enew", b"dold", b"bold", b"anew"]
                    assert seen == expected
                    # A program may delete each key that the scan returns.
                    async for key, _ in tx.scan(reverse=reverse):
                        await tx.delete(key)
                    assert [pair async for pair in tx.scan()] == []
                    await tx.rollback()

    sim.run(scenario())


def test_a_limited_scan_fetches_more_if_own_deletes_hide_pairs() -> None:
    sim = Simulation()
    sim.cluster.put((b"%03d" % number, b"v") for number in range(50))

    async def scenario() -> None:
        async with sim.client() as db, db.begin() as tx:
            await tx.delete_many([b"000", b"001", b"002"])
            await tx.put_many({b"0005": b"mine"})
            assert [key async for key, _ in tx.scan(limit=2)] == [b"0005", b"003"]
            assert await tx.get_many([b"000", b"0005", b"003"]) == {b"0005": b"mine", b"003": b"v"}
            with pytest.raises(nokv.UsageError):
                tx.scan(b"b", limit=0)
            await tx.rollback()

    sim.run(scenario())


# ---- the buffer -----------------------------------------------------------------------------------------------------


def put(key: bytes, value: bytes = b"v") -> Mutation:
    return Mutation(MutationOp.PUT, key, value)


def test_the_buffer_keeps_the_last_write_and_never_replaces_it_by_a_lock() -> None:
    buffer, limits = WriteBuffer(), Limits()
    for mutation in (put(b"b"), Mutation(MutationOp.LOCK, b"a"), put(b"a", b"12"), Mutation(MutationOp.LOCK, b"a")):
        buffer.write(mutation, limits)
    assert [(m.key, m.op) for m in buffer.mutations()] == [(b"a", MutationOp.PUT), (b"b", MutationOp.PUT)]
    assert buffer.size_bytes == 3 + 2
    buffer.write(Mutation(MutationOp.DELETE, b"a"), limits)
    assert buffer.size_bytes == 1 + 2
    written = buffer.written(b"a")
    assert written is not None
    assert value_of(written) is None
    buffer.write(Mutation(MutationOp.LOCK, b"c"), limits)
    assert buffer.written(b"c") is None, "a lock is no write"
    assert len(buffer) == 3
    assert buffer.next_written(KeyRange(b"c", b""), reverse=False) is None
    last = buffer.next_written(KeyRange(b"", b""), reverse=True)
    assert last is not None
    assert last.key == b"b"


def test_the_buffer_refuses_writes_above_the_limits_and_stays_unchanged() -> None:
    buffer, limits = WriteBuffer(), Limits(commit_keys_max=2, commit_bytes_max=10)
    buffer.write(put(b"a", b"12345"), limits)
    for too_much in (put(b"b", b"1234"), put(b"a", b"1234567890")):
        with pytest.raises(LimitError, match="commit_bytes_max"):
            buffer.write(too_much, limits)
    buffer.write(put(b"b", b""), limits)
    with pytest.raises(LimitError, match="commit_keys_max"):
        buffer.write(put(b"c", b""), limits)
    assert [m.value for m in buffer.mutations()] == [b"12345", b""]
    assert buffer.size_bytes == 7
