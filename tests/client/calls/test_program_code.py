"""The errors of a program's callbacks and iterators, which run inside a call with several commits."""

import msgspec
import pytest

import nokv
from nokv.client._sync import loader
from nokv.testing import AsyncMemoryClient, MemoryClient

PAIRS = [(b"a", b""), (b"b", b"")]


class Row(msgspec.Struct):
    id: int
    count: int = 0


@pytest.fixture
def db(monkeypatch):
    monkeypatch.setattr(loader, "ROUND_PAIRS", 1)
    with MemoryClient() as client:
        yield client


def rows(db, **options):
    table = nokv.Table(db, "rows", nokv.Json(Row), key="id", **options)
    if not options:
        table.create()
        table.put_many(Row(number) for number in range(2))
    return table


def pairs_then(action):
    yield from PAIRS
    action()


CALLS = {
    "loader's progress": lambda db, action: db.loader(PAIRS).run(on_progress=lambda _: action()),
    "loader's source": lambda db, action: db.loader(pairs_then(action)).run(),
    "update's progress": lambda db, action: (
        rows(db).scan().update(lambda row: Row(row.id, 1), on_progress=lambda _: action())
    ),
    "update's function": lambda db, action: rows(db).scan().update(lambda _row: action()),
    "delete's progress": lambda db, action: rows(db).scan().delete(on_progress=lambda _: action()),
    "job's progress": lambda db, action: rows(db).scan().delete(job="j", on_progress=lambda _: action()),
    "build's progress": lambda db, action: (
        rows(db) and rows(db, indexes={"count": nokv.Index("count")}).create(on_progress=lambda _: action())
    ),
    "put_many's source": lambda db, action: db.put_many(pairs_then(action)),
    "transaction": lambda db, action: db.run(lambda _tx: action()),
}
SELECTIONS = {"update's progress", "update's function", "delete's progress"}
"""A program repeats these calls if `resolve` returns None."""


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("call", sorted(CALLS.keys() - SELECTIONS))
def test_an_unanswered_commit_of_the_program_can_be_resolved(db, call, commits):
    with db.begin() as tx:
        if commits:
            tx.put(b"position", b"1")

    def save():
        raise nokv.CommitUnknownError("no answer", start_ts=tx.start_ts, primary=b"position", client=db)

    with pytest.raises(nokv.CommitUnknownError) as caught:
        CALLS[call](db, save)

    assert caught.value.resolve() == db.resolve(caught.value) == (tx.commit_ts if commits else None)


@pytest.mark.parametrize("call", ["loader's progress", "loader's source"])
def test_a_load_that_a_write_of_the_program_ends_is_logged_as_incomplete(db, call, caplog):
    def save():
        raise nokv.CommitUnknownError("no answer", start_ts=1, primary=b"position", client=db)

    CALLS[call](db, lambda: None)
    assert "ended a load early" not in caplog.text

    with pytest.raises(nokv.CommitUnknownError):
        CALLS[call](db, save)

    assert caplog.text.count("ended a load early") == 1


@pytest.mark.parametrize("call", ["update's progress", "delete's progress"])
def test_a_lost_commit_of_the_program_does_not_hide_the_work_of_a_selection(db, call):
    with db.begin() as tx:
        pass

    def save():
        raise nokv.CommitUnknownError("no answer", start_ts=tx.start_ts, primary=b"position", client=db)

    with pytest.raises(nokv.CommitUnknownError) as caught:
        CALLS[call](db, save)

    with pytest.raises(nokv.UsageError, match="partly"):
        caught.value.resolve()


async def test_an_asynchronous_loader_keeps_the_error_of_a_write_of_the_program():
    async with AsyncMemoryClient() as db:
        with MemoryClient(db.store) as other:

            def save(_written):
                with db.store.losing_answers(), nokv.deadline(0.5):
                    other.put(b"position", b"1")

            other.put(b"position", b"0")
            with pytest.raises(nokv.NokvError) as caught:
                await db.loader(PAIRS).run(on_progress=save)

        assert (await db.resolve(caught.value) is not None) == (await db.get(b"position") == b"1")


@pytest.mark.parametrize("call", ["loader's progress", "loader's source", "update's progress", "delete's progress"])
def test_a_refusal_in_the_program_does_not_hide_the_work_of_a_failed_call(db, call):
    def refuse():
        raise nokv.BusyError("busy")

    with pytest.raises(nokv.BusyError) as caught:
        CALLS[call](db, refuse)

    assert caught.value.outcome == "unknown"
