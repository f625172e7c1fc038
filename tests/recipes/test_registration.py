"""A registration exists as long as its program."""

import pytest

import nokv
from nokv.recipes import AsyncRegistration, Registration
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient


def workers_in(db: nokv.Client) -> nokv.Space[str, int]:
    return db.space(b"worker:", key=nokv.Utf8(), value=nokv.Json(int))


def test_the_registry_lists_the_programs_that_are_registered(db: MemoryClient) -> None:
    workers = workers_in(db)
    with Registration(workers, "one", 80) as one, Registration(workers, "two", 81):
        assert dict(workers) == {"one": 80, "two": 81}
        assert one.is_held
        one.close()
        assert not one.is_held
        assert dict(workers) == {"two": 81}
    assert dict(workers) == {}


def test_the_entry_of_a_dead_program_disappears(db: MemoryClient, clock: ManualClock) -> None:
    workers = workers_in(db)
    with MemoryClient(db.store) as dying:
        Registration(workers_in(dying), "dead", 80, ttl=30).start()
    clock.advance(29)
    assert dict(workers) == {"dead": 80}
    with workers.watch() as changes, nokv.deadline(10):
        clock.advance(1)
        assert next(changes)[:2] == ("expire", "dead")
    assert dict(workers) == {}


def test_a_registration_without_a_reference_is_renewed(db: MemoryClient) -> None:
    workers = workers_in(db)
    with workers.watch() as changes, nokv.deadline(10):
        Registration(workers, "one", 80, ttl=0.3).start()
        assert [next(changes).kind for _ in range(3)] == ["put"] * 3


def test_an_entry_that_has_expired_during_a_pause_is_written_again(db: MemoryClient, clock: ManualClock) -> None:
    workers = workers_in(db)
    with workers.watch() as changes, Registration(workers, "one", 80, ttl=0.3), nokv.deadline(10):
        clock.advance(60)
        while next(changes).kind != "expire":
            pass
        assert next(changes).kind == "put"
        assert dict(workers) == {"one": 80}


def test_a_program_does_not_remove_the_entry_of_its_successor(db: MemoryClient) -> None:
    workers = workers_in(db)
    old = Registration(workers, "one", 80)
    old.start()
    successor = Registration(workers, "one", 90)
    successor.start()
    old.close()
    assert dict(workers) == {"one": 90}
    successor.close()


def test_wrong_registrations_are_refused(db: MemoryClient) -> None:
    workers = workers_in(db)
    with db.begin() as tx, pytest.raises(nokv.UsageError, match="client's space"):
        Registration(workers.on(tx), "one", 80)
    with pytest.raises(nokv.UsageError, match="above 0"):
        Registration(workers, "one", 80, ttl=-1)
    with Registration(workers, "one", 80) as one, pytest.raises(nokv.UsageError, match="already started"):
        one.start()


async def test_an_asynchronous_program_can_register() -> None:
    async with AsyncMemoryClient() as db:
        workers = db.space(b"worker:", key=nokv.Utf8(), value=nokv.Json(int))
        async with AsyncRegistration(workers, "one", 80):
            assert [pair async for pair in workers.items()] == [("one", 80)]
        assert not await workers.exists("one")
