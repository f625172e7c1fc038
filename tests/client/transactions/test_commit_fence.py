"""A client that pauses after the call of its fence overwrites no later write."""

import pytest

from nokv.client._sync.transactions.commits import FENCE_S
from nokv.testing import ManualClock, MemoryClient


class GaveUpError(Exception):
    pass


def commit(db, form, fence):
    def write(tx):
        tx.fence = fence
        if "blind" in form:
            tx.expect({b"b": None}, isolation="snapshot")
        if "two phases" in form:
            tx.get(b"y", isolation="serializable")
        tx.put_many(dict.fromkeys([b"a", b"z"] if "two" in form else [b"a"], b"old"))

    db.attempts(lazy=True).run(write)


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def db(clock):
    with MemoryClient(regions=1, clock=clock) as db:
        db.store.split(b"m")
        db.get_many([b"a", b"z"])
        yield db


pytestmark = pytest.mark.parametrize("form", ["blind", "snapshot", "blind in two regions", "two regions", "two phases"])


@pytest.mark.parametrize("newer", [b"new", None], ids=["overwritten", "read in a snapshot"])
def test_a_commit_has_no_effect_after_a_pause_in_which_its_caller_gave_up(db, clock, form, newer):
    calls = []
    commit(db, form, lambda is_late: calls.append(is_late))
    db.delete_many([b"a", b"z"])

    def pause_after_the_last_call(is_late):
        if not calls:
            raise GaveUpError
        calls.pop()
        if not calls:
            clock.advance(60)
            with MemoryClient(db.store) as other:
                other.put(b"a", newer) if newer else other.run(lambda tx: tx.get(b"a"))

    with pytest.raises(GaveUpError):
        commit(db, form, pause_after_the_last_call)
    assert (db.get(b"a"), db.get(b"z")) == (newer, None)


def test_a_commit_that_is_always_slow_succeeds_while_its_caller_waits(db, clock, form):
    commit(db, form, lambda is_late: clock.advance(FENCE_S + 0.1))
    assert db.get(b"a") == b"old"
