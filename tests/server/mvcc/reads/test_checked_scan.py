"""A scan in blocks returns what a scan of single records returns."""

from random import Random

import pytest

from nokv.mvcc.checked_scan import checked_scan
from nokv.mvcc.records import LockRecord, WriteKind, encode_lock, encode_put, encode_value_record, encode_without_value
from nokv.mvcc.scan import scan
from nokv.proto.ids import LATEST, physical_ms, ts_of
from nokv.proto.kv import ScanReply
from nokv.storage.engine import ColumnFamily, InconsistentDataError
from nokv.storage.keys import decode_key, decode_keys, encode_key, versioned_key
from nokv.storage.memory_engine import MemoryEngine


def ts(number):
    return ts_of(1000 * number, 0)


def history(random, unusual):
    """Keys with versions. `unusual` is the share of deletions, expiring values, long values and long histories."""
    engine = MemoryEngine()
    for number in range(600):
        key = b"k%04d" % number + b"x" * (random.randrange(12) if random.random() < unusual else 0)
        last_change = 0
        for at in sorted(random.sample(range(2, 40), random.choice([2, 20]) if random.random() < unusual else 1)):
            start_ts = ts(at) - 1
            kind = random.choice(["delete", "lock", "expiring", "long"]) if random.random() < unusual else "short"
            record = encode_put(start_ts, b"%d" % at * random.randrange(3))
            if kind in ("delete", "lock"):
                record = encode_without_value(WriteKind[kind.upper()], start_ts, last_change, raised=False)
            elif kind == "expiring":
                record = encode_put(start_ts, b"e", expire_ms=physical_ms(ts(at + 10)))
            elif kind == "long":
                record = encode_put(start_ts, None)
                engine.put(ColumnFamily.DEFAULT, versioned_key(key, start_ts), encode_value_record(bytes(300 + at)))
            engine.put(ColumnFamily.WRITE, versioned_key(key, ts(at)), record)
            last_change = last_change if kind == "lock" else ts(at)
        if random.random() < 0.004:
            lock = LockRecord(WriteKind.PUT, key, ts(random.randrange(30, 60)), 3000, 0, 1, b"v")
            engine.put(ColumnFamily.LOCK, encode_key(key), encode_lock(lock))
    return engine


def all_pages(read_page, engine, start, end, read_ts, limit, **options):
    """Each pair with its expiry, and the refusal that has ended the scan."""
    found = []
    for _ in range(5000):
        page = read_page(engine, start, end, read_ts, limit, **options)
        if not isinstance(page, ScanReply):
            return found, page
        assert len(page.pairs) <= limit
        assert sum(len(key) + len(value) for key, value in page.pairs[:-1]) < options["bytes_max"]
        found += [(*pair, dict(page.expiries).get(at)) for at, pair in enumerate(page.pairs)]
        if not page.more:
            return found, None
        start = page.resume
    pytest.fail("the scan does not advance")


@pytest.mark.slow
@pytest.mark.parametrize("unusual", [0, 0.05, 0.6])
@pytest.mark.parametrize("seed", range(3))
def test_blocks_give_the_same_pairs_expiries_and_locks(seed, unusual):
    random = Random(seed)
    engine = history(random, unusual)
    for _ in range(12):
        start, end = sorted(b"k%04d" % random.randrange(650) for _ in range(2))
        read = start, random.choice([end, b""]), random.choice([ts(1), ts(20), ts(45), LATEST])
        limit = random.choice([1, 40, 1000])
        limits = {"bytes_max": random.choice([50, 2000, 1 << 20]), "visited_max": random.choice([1, 100, 16_384])}

        pairs, refusal = all_pages(checked_scan, engine, *read, limit, **limits, work_max=random.choice([0, 1, 20]))

        expected, expected_refusal = all_pages(scan, engine, *read, limit, **limits)
        assert refusal == expected_refusal
        shared = min(len(pairs), len(expected)) if refusal else None  # a refusal replaces its whole page
        assert pairs[:shared] == expected[:shared]


@pytest.mark.parametrize("length", [0, 1, 7, 8, 9, 23, 24])
def test_many_keys_are_decoded_like_single_ones_also_with_any_wrong_byte(length):
    keys = [Random(number).randbytes(length) for number in range(3)]
    encoded = [encode_key(key) for key in keys]
    assert decode_keys(encoded) == keys

    for at in range(len(encoded[1])):
        changed = encoded[1][:at] + bytes([encoded[1][at] ^ 1]) + encoded[1][at + 1 :]
        try:
            expected = [keys[0], decode_key(changed), keys[2]]
        except InconsistentDataError:
            with pytest.raises(InconsistentDataError):
                decode_keys([encoded[0], changed, encoded[2]])
        else:
            assert decode_keys([encoded[0], changed, encoded[2]]) == expected
