"""Each duration of the public interface may be a timedelta."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

import pytest

import nokv
import nokv.recipes
import nokv.testing
from nokv.recipes import CachedSpace, Election, Lock, Registration
from nokv.testing import MemoryClient

SPAN = timedelta(days=1, milliseconds=500)
SECONDS = 86_400.5


@dataclass
class Row:
    id: int


def space(db: nokv.Client) -> nokv.Space[bytes, int]:
    return db.space(b"k", key=nokv.Raw(), value=nokv.Counter())


WRITES: dict[str, Callable[[nokv.Client], object]] = {
    "put": lambda db: db.put(b"k1", b"1", ttl=SPAN),
    "put_many": lambda db: db.put_many({b"k1": b"1"}, ttl=SPAN),
    "loader": lambda db: db.loader({b"k1": b"1"}, ttl=SPAN).run(),
    "cas": lambda db: db.cas(b"k1", None, b"1", ttl=SPAN),
    "touch": lambda db: (db.put(b"k1", b"1"), db.touch(b"k1", SPAN)),
    "add": lambda db: db.add(b"k1", ttl=SPAN),
    "tx.add": lambda db: db.run(lambda tx: tx.add(b"k1", ttl=SPAN)),
    "space.add": lambda db: space(db).add(b"1", ttl=SPAN),
    "space.on.add": lambda db: db.run(lambda tx: space(db).on(tx).add(b"1", max=1, ttl=SPAN)),
    "tx.put": lambda db: db.run(lambda tx: tx.put(b"k1", b"1", ttl=SPAN)),
    "tx.put_many": lambda db: db.run(lambda tx: tx.put_many({b"k1": b"1"}, ttl=SPAN, keep_ttl=True)),
    "tx.write_many": lambda db: db.run(lambda tx: tx.write_many({b"k1": b"1"}, ttl=SPAN)),
    "space.put": lambda db: space(db).put(b"1", 1, ttl=SPAN),
    "space.put_many": lambda db: space(db).put_many({b"1": 1}, ttl=SPAN),
    "space.loader": lambda db: space(db).loader({b"1": 1}, ttl=SPAN).run(),
    "space.cas": lambda db: space(db).cas(b"1", None, 1, ttl=SPAN),
    "space.touch": lambda db: (db.put(b"k1", b"1"), space(db).touch(b"1", SPAN)),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_ttl_may_be_a_timedelta(nokv_memory: MemoryClient, name: str) -> None:
    WRITES[name](nokv_memory)
    assert nokv_memory.ttl(b"k1") == pytest.approx(SECONDS, abs=0.1)


def test_the_ttl_of_a_record_may_be_a_timedelta(nokv_memory: MemoryClient) -> None:
    rows = nokv.Table(nokv_memory, "rows", nokv.Json(Row), key="id")
    rows.create()
    rows.put(Row(1), ttl=SPAN)
    rows.insert(Row(2), ttl=SPAN)
    rows.put_many([Row(3)], ttl=SPAN)
    with nokv_memory.begin() as tx:
        rows.on(tx).put(Row(4), ttl=SPAN)
        assert [rows.on(tx).ttl(key) for key in (1, 2, 3, 4)] == pytest.approx([SECONDS] * 4, abs=0.1)


def test_the_durations_of_recipes_may_be_timedeltas(nokv_memory: MemoryClient) -> None:
    db = nokv_memory
    for key, kind in ((b"lock", Lock), (b"election", Election)):
        lock = kind(db, key, ttl=SPAN)
        assert lock.acquire(SPAN)
        assert db.ttl(key) == pytest.approx(SECONDS, abs=5)
        assert not kind(db, key).acquire(timedelta(0))
        lock.release()
    with Registration(space(db), b"1", 1, ttl=SPAN), CachedSpace(space(db)) as cached:
        assert db.ttl(b"k1") == pytest.approx(SECONDS, abs=5)
        cached.refresh(SPAN)


def test_timeouts_may_be_timedeltas(nokv_memory: MemoryClient) -> None:
    db = nokv_memory
    names = ("timeout", "txn_timeout", "connect_timeout", "reserve_timeout")
    with nokv.Client("nokv://unused", **dict.fromkeys(names, SPAN)) as configured:
        assert [getattr(configured.config, name) for name in names] == [SECONDS] * 4
    with nokv.deadline(SPAN), db.begin(timeout=SPAN) as tx:
        tx.put(b"k1", b"1")
    assert nokv.transactional(timeout=SPAN)(lambda tx: tx.get(b"k1"))(db) == b"1"
    assert db.get(b"k1", max_staleness=timedelta(0)) == b"1"
    assert space(db).get(b"1", max_staleness=timedelta(0)) == 1
    assert db.locks.outcome(b"k1", tx.start_ts, timeout=SPAN) == tx.commit_ts
    db.cluster.prepare_load(b"k", patience=SPAN)
    with pytest.raises(nokv.TimeoutError), nokv.deadline(timedelta(0)):
        db.get(b"k1")
    db.close(SPAN)
