"""A worker reports the age of the oldest lock, even if there are more locks than one scan reads."""

from nokv.mvcc.records import LockRecord, WriteKind, encode_lock
from nokv.proto.ids import Ts, ts_of
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.gc.lock_age import LOCKS_PER_SCAN, LockWatch

LOCK = ColumnFamily.LOCK


def lock(engine: MemoryEngine, key: bytes, begun_ms: int) -> None:
    engine.put(LOCK, key, encode_lock(LockRecord(WriteKind.PUT, key, ts_of(begun_ms), 3000, Ts(0), 1)))


def test_the_oldest_of_many_locks_is_found_and_replaced_when_it_is_gone() -> None:
    """Metrics show the oldest lock found so far, and never a lock that no longer exists."""
    engine = MemoryEngine()
    watch = LockWatch(engine)
    watch.update()
    assert watch.oldest_ms == 0
    count = 5 * LOCKS_PER_SCAN + 7
    for at in range(count):
        lock(engine, b"%06d" % at, 10_000 + at)
    lock(engine, b"%06d" % (count - 1), 500)
    lock(engine, b"%06d" % (count // 2), 700)
    watch.update()
    assert watch.oldest_ms == 10_000, "the scan has not reached the older locks yet"
    for _ in range(5):
        watch.update()
    assert watch.oldest_ms == 500
    engine.delete(LOCK, b"%06d" % (count - 1))
    watch.update()
    assert watch.oldest_ms == 700, "the second-oldest lock must be known without a new scan"
    lock(engine, b"%06d" % (count // 2), 20_000)
    watch.update()
    assert watch.oldest_ms == 10_000, "the lock of another transaction has replaced the old lock of this key"


def test_a_lock_is_found_after_all_known_ones_are_gone() -> None:
    engine = MemoryEngine()
    watch = LockWatch(engine)
    count = 3 * LOCKS_PER_SCAN
    for at in range(count):
        lock(engine, b"%06d" % at, 10_000 + at)
    for _ in range(2):
        watch.update()
    for at in range(1, count):
        engine.delete(LOCK, b"%06d" % at)
    lock(engine, b"%06d" % 0, 90_000)
    watch.update()
    assert watch.oldest_ms == 90_000
    engine.delete(LOCK, b"%06d" % 0)
    watch.update()
    assert watch.oldest_ms == 0
