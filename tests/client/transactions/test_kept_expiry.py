"""A put in a transaction does not remove an expiry by mistake."""

from dataclasses import dataclass
from random import Random

import pytest

import nokv
from nokv.client.transactions import expiring_reads
from nokv.testing import ManualClock, MemoryClient


@dataclass
class Session:
    id: int
    clicks: int = 0


@pytest.fixture
def db():
    with MemoryClient(clock=ManualClock()) as made:
        yield made


READS = {
    "get": lambda tx: tx.get(b"k3"),
    "snapshot get": lambda tx: tx.get(b"k3", isolation="snapshot"),
    "get_many": lambda tx: tx.get_many([b"k1", b"k2", b"k3"]),
    "scan": lambda tx: list(tx.scan(prefix=b"k")),
}


@pytest.mark.parametrize("remembered", [1, 100])
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_a_put_after_a_read_must_say_what_becomes_of_the_expiry(db, read, remembered, monkeypatch):
    monkeypatch.setattr(expiring_reads, "EXPIRING_KEYS_MAX", remembered)
    db.put_many(dict.fromkeys([b"k1", b"k2", b"k3"], b"old"), ttl=60)
    with db.begin() as tx:
        read(tx)
        with pytest.raises(nokv.UsageError, match="keep_ttl=True, a new ttl, or ttl=None"):
            tx.put(b"k3", b"new")
        with pytest.raises(nokv.UsageError):
            tx.put_many({b"other": b"new", b"k3": b"new"})
        assert not tx.size_bytes
        tx.put(b"k25", b"new")
        tx.put(b"k3", b"new", ttl=None)
    assert db.ttl(b"k3") is None


def test_the_expiry_of_an_own_write_counts_once_it_is_read(db):
    with db.begin() as tx:
        counts = db.space(b"c", key=nokv.Int(), value=nokv.Counter()).on(tx)
        counts.put(1, 1, ttl=60)
        with pytest.raises(nokv.UsageError, match="keep_ttl"):
            counts[1] += 1


def test_a_table_refuses_only_after_the_programs_own_read(db):
    sessions = nokv.Table(db, "sessions", nokv.Json(Session), key="id", indexes={"clicks": nokv.Index("clicks")})
    sessions.create()
    sessions.put_many([Session(1), Session(2, 7), Session(3, 9)], ttl=60)
    with db.begin() as tx:
        table = sessions.on(tx)
        for read in table.get(1), table.find("clicks", 7).first():
            with pytest.raises(nokv.UsageError, match=f'record {read.id} of table "sessions".*keep_ttl'):
                table.put(read)
        table.put_many([Session(1, 1), Session(2, 8), Session(4)], keep_ttl=True)
        table.put(Session(3))
        table.put(Session(3, 1))
    assert [sessions.ttl(key) is None for key in (1, 2, 3, 4)] == [False, False, True, True]


@pytest.mark.parametrize("seed", range(5))
def test_expiries_agree_with_a_dict(db, seed):
    space, random, model = db.space(b"s", key=nokv.Int(), value=nokv.Counter()), Random(seed), {}

    def step(view):
        keys, ttl, keeps = random.sample(range(4), 2), random.choice([None, 100, 500]), random.random() < 0.6
        if random.random() < 0.2:
            view.delete(keys[0])
            model.pop(keys[0], None)
            return
        if random.random() < 0.5:
            view.put_many(dict.fromkeys(keys, 1), ttl=ttl, keep_ttl=keeps)
        else:
            keys.pop()
            view.put(keys[0], 1, ttl=ttl, keep_ttl=keeps)
        model.update({key: model.get(key, ttl) if keeps else ttl for key in keys})

    for _ in range(30):
        step(space)
        with db.begin() as tx:
            for _ in range(3):
                step(space.on(tx))
        assert {key: (left := space.ttl(key)) and round(left, -2) for key in space} == model
