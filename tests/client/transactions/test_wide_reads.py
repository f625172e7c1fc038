"""A transaction with more reads than it remembers: its commit depends on ranges around them."""

from random import Random

import pytest

import nokv
from nokv.access.rights import KeySet
from nokv.client.key_range import KeyRange
from nokv.client.transactions import read_set
from nokv.client.transactions.read_set import WIDE_RANGES_MAX, ReadSet, ScannedRange, read_spans, with_wide
from nokv.commits.content import range_with
from nokv.recipes import Lock
from nokv.testing import MemoryClient

KEYS = [prefix + b"%03d" % number for prefix in (b"a:", b"z:") for number in range(100)]


@pytest.fixture(autouse=True)
def few_reads(monkeypatch):
    monkeypatch.setattr(read_set, "READS_MAX", 30)


@pytest.mark.parametrize("seed", range(20))
def test_the_spans_cover_every_read_and_only_readable_keys(seed):
    random, reads, seen = Random(seed), ReadSet(), []
    readable = KeySet([b"a", b"c\xff", b"e1", b"e3", b"\xff"])
    for _ in range(200):
        key = random.choice([b"a", b"c\xff", b"e1", b"e3", b"\xff"]) + random.randbytes(2)
        seen.append(key)
        if random.random() < 0.3:
            reads.add_scan(scan := ScannedRange(KeyRange(key, key + b"z"), reverse=False))
            scan.advance(key)
        else:
            reads.add_key(key, 0)
    assert len(reads.wide) <= WIDE_RANGES_MAX
    skipped = {b"a\x80", b"e1\x80"}
    spans = with_wide(read_spans([reads], ()), readable.parts_of, skipped)
    ranges = spans.ranges()
    assert all((key, None) in spans.spans or range_with(ranges, key) for key in seen)
    assert all(readable.has_range(*one) for one in ranges)
    assert not any(range_with(ranges, key) for key in skipped)


@pytest.mark.parametrize("isolation", [None, "serializable"])
@pytest.mark.parametrize(("changed", "conflicts"), [(b"a:001", True), (b"z:099", True), (b"m", False)])
def test_a_change_of_any_read_key_conflicts(isolation, changed, conflicts):
    attempts = []

    def report(tx):
        attempts.append(tx.attempt)
        tx.get_many(KEYS, isolation=isolation)
        if tx.attempt == 1:
            db.put(changed, b"1")
        tx.put(b"sum", b"0")

    with MemoryClient(splits=[b"k"]) as db:
        db.run(report)
    assert len(attempts) == 1 + conflicts


def test_the_renewal_of_an_own_lock_does_not_conflict():
    with MemoryClient() as db, Lock(db, b"a:0501") as lock:
        with db.begin() as tx:
            tx.get_many(KEYS)
            lock.renew()
            tx.put(b"sum", b"0")
        assert tx.outcome == "committed"
        with pytest.raises(nokv.ConflictError, match='isolation="snapshot"'), db.begin() as tx:
            tx.get_many(KEYS)
            db.put(b"a:0511", b"between the reads")
            tx.put(b"sum", b"1")
