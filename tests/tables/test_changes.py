"""`update` and `delete` of a selection, and writes of more records than one plan has."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from msgspec.structs import replace

import nokv
from nokv.tables import jobs
from nokv.tables._sync import batches, writes
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from tests.tables.support import EMAIL, PLACE, User, Users, assert_correct, expiries, ids, users_with

COUNT = 30
JOBS = b"_table/users/j/"


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_RECORDS", 4)
    monkeypatch.setattr(writes, "PART_RECORDS", 4)
    monkeypatch.setattr(jobs, "WINDOW_BYTES_MAX", 700)


@pytest.fixture
def users(users: Users) -> Users:
    users.put_many(User(number, f"u{number}", age=COUNT - number) for number in range(COUNT))
    return users


def older(user: User) -> User:
    return replace(user, age=(user.age or 0) + 100)


def changes(users: Users) -> list[int]:
    """How often `older` has changed each record."""
    return [(user.age or 0) // 100 for user in users.scan()]


def crash_after(count: int) -> Callable[[nokv.BuildProgress], object]:
    return lambda progress: 1 / (progress.done < count)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_update_of_the_selecting_index_changes_each_record_once(
    db: MemoryClient, users: Users, in_transaction: bool
) -> None:
    seen: list[nokv.BuildProgress] = []

    with db.begin() as tx:
        found = users.on(tx if in_transaction else db).find("place", "Oslo", start=6)
        assert found.update(older, on_progress=seen.append) == 25
        assert sum(changes(users)) == (0 if in_transaction else 25)

    assert changes(users) == [1] * 25 + [0] * 5
    assert seen[-1] == nokv.BuildProgress("place", 25, 25) and {one.total for one in seen} == {25}
    assert (len(seen) == 1) == in_transaction and not list(db.scan(prefix=JOBS))
    assert_correct(users)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_delete_removes_the_selected_records_and_their_entries(
    db: MemoryClient, users: Users, in_transaction: bool
) -> None:
    with db.begin() as tx:
        table = users.on(tx if in_transaction else db)
        assert (table.scan(start=20).delete(), table.find("email", prefix="u1").delete()) == (10, 11)
        assert table.find("email", "nobody").delete() == 0

    assert ids(users.scan()) == [0, *range(2, 10)]
    assert_correct(users)


def test_a_batch_keeps_other_writes_and_skips_records_that_have_left(db: MemoryClient, users: Users) -> None:
    pending = [lambda: users.on(db).update(1, lambda user: replace(user, email="new")), lambda: users.on(db).delete(2)]
    pending += [lambda: users.on(db).put(User(3, city="Rome")), lambda: users.on(db).put(User(20, age=0))]

    def older_beside_a_writer(user: User) -> User:
        while pending:
            pending.pop()()
        return older(user)

    assert users.find("place", "Oslo").update(older_beside_a_writer) == COUNT - 2
    assert users.get_many([1, 2, 3, 20]) == {1: User(1, "new", age=129), 3: User(3, city="Rome"), 20: User(20, age=100)}


def test_a_job_continues_after_a_crash_and_stays_complete(db: MemoryClient, users: Users, clock: ManualClock) -> None:
    for count in (5, 17, COUNT):
        with pytest.raises(ZeroDivisionError):
            users.find("place").update(older, job="older", on_progress=crash_after(count))
        assert count <= sum(changes(users)) < count + 4
        clock.advance(86_400)

    assert users_with(db).find("place").update(older, job="older") == COUNT
    assert changes(users) == [1] * COUNT


def test_a_complete_job_warns_that_it_changes_nothing(users: Users, caplog: pytest.LogCaptureFixture) -> None:
    users.scan().update(older, job="older")
    assert not caplog.text

    assert users.scan().update(older, job="older") == sum(changes(users)) == COUNT
    assert "already complete" in caplog.text


def test_a_complete_job_warns_also_if_it_has_found_no_record(users: Users, caplog: pytest.LogCaptureFixture) -> None:
    users.scan(start=COUNT).update(older, job="older")
    assert not caplog.text

    assert users.scan(start=COUNT).update(older, job="older") == 0
    assert "already complete" in caplog.text


def test_another_selection_cannot_use_up_a_job(users: Users) -> None:
    with pytest.raises(ZeroDivisionError):
        users.find("place", "Oslo").update(older, job="older", on_progress=crash_after(5))

    for other in (users.find("place", "Rome"), users.find("place", prefix="Oslo"), users.find("email", "Oslo")):
        with pytest.raises(nokv.UsageError, match="begun with another"):
            other.update(older, job="older")
    with pytest.raises(nokv.UsageError, match="begun with another"):
        users.find("place", "Oslo").delete(job="older")

    assert users.find("place", "Oslo", end=1000).update(older, job="older") == COUNT
    assert changes(users) == [1] * COUNT


def test_a_job_continues_only_in_a_range_that_overlaps_its_first_range(users: Users) -> None:
    with pytest.raises(ZeroDivisionError):
        users.scan(start=10, end=20).update(older, job="older", on_progress=crash_after(4))

    for other in (users.scan(end=10), users.scan(start=20), users.scan(start=20, end=30)):
        with pytest.raises(nokv.UsageError, match="begun with another"):
            other.update(older, job="older")

    assert users.scan(start=11, end=21).update(older, job="older", once=True) == 11
    assert changes(users) == [0] * 10 + [1] * 11 + [0] * 9
    assert users.scan(start=5, end=5).update(older, job="empty") == 0


@pytest.mark.parametrize(("start", "end"), [(9, 20), (10, 21), (None, None)])
@pytest.mark.parametrize("is_complete", [False, True])
def test_an_update_continues_in_a_wider_range_only_with_once(users: Users, start, end, is_complete: bool) -> None:
    with suppress(ZeroDivisionError):
        users.scan(start=10, end=20).update(older, job="older", on_progress=None if is_complete else crash_after(4))
    before = changes(users)

    with pytest.raises(nokv.UsageError, match="once=True"):
        users.scan(start=start, end=end).update(older, job="older")
    assert changes(users) == before

    users.scan(start=start, end=end).update(older, job="older", once=True)
    assert changes(users) == before if is_complete else changes(users)[:20] == [0] * 10 + [1] * 10


def test_a_delete_with_a_wider_range_deletes_what_it_selects(users):
    totals = [users.find("place", "Oslo", end=age).delete(job="cleanup", once=False) for age in (6, 11, 11, 21)]
    assert totals == [5, 10, 10, 20] and ids(users.scan()) == list(range(10))


def test_a_narrower_call_leaves_the_rest_to_the_wider_call(db, users):
    with pytest.raises(ZeroDivisionError):
        users.find("place", "Oslo").update(older, job="older", on_progress=crash_after(4))

    assert users.find("place", "Oslo", end=6).update(older, job="older") == 9  # its records move into the wider range
    assert users.jobs() == {"older": nokv.TableJob("update", "place", 9, is_complete=False)}
    assert users.find("place", "Oslo").update(older, job="older") == COUNT

    assert changes(users) == [1] * COUNT
    assert users.jobs()["older"].is_complete and len(list(db.scan(prefix=JOBS))) == 1


def test_a_record_that_leaves_a_narrower_call_stays_in_the_job(users):
    with pytest.raises(ZeroDivisionError):
        users.find("place", "Oslo").update(older, job="older", on_progress=crash_after(4))

    users.find("place", "Oslo", end=40).update(older, job="older", on_progress=lambda _: users.put(User(9, age=50)))

    assert users.find("place", "Oslo").update(older, job="older") == COUNT
    assert changes(users) == [1] * COUNT


def test_a_forgotten_job_leaves_no_key_and_frees_its_name(db, users):
    with pytest.raises(ZeroDivisionError):
        users.scan().update(older, job="a", on_progress=crash_after(4))
    users.scan(end=5).update(older, job="a")
    for name in ("a.b", "ab"):
        users.scan(start=COUNT).delete(job=name)
    assert {name: job.is_complete for name, job in users.jobs().items()} == {"a": False, "a.b": True, "ab": True}

    assert (users.forget_job("a"), users.forget_job("a")) == (True, False)

    assert len(list(db.scan(prefix=JOBS))) == 2
    assert users.scan().delete(job="a") == COUNT


def test_only_one_of_two_concurrent_calls_forgets_a_job(users, monkeypatch):
    users.scan().update(older, job="a")
    results = []
    delete_many = nokv.Txn.delete_many

    def delete_after_another_call(tx, keys):
        monkeypatch.setattr(nokv.Txn, "delete_many", delete_many)
        results.append(users.forget_job("a"))
        delete_many(tx, keys)

    monkeypatch.setattr(nokv.Txn, "delete_many", delete_after_another_call)
    results.append(users.forget_job("a"))

    assert results == [True, False]


def test_a_job_that_is_forgotten_while_it_runs_changes_no_record_twice(users):
    with pytest.raises(nokv.UsageError, match="removed while it ran"):
        users.scan().update(older, job="a", on_progress=lambda _: users.forget_job("a"))
    assert set(changes(users)) == {0, 1}


@pytest.mark.parametrize(
    "write",
    [
        lambda table: table.update(1, older),
        lambda table: table.put(replace(table.get(1), age=0)) or True,
        lambda table: table.update(2, lambda _: table.update(1, older) and None),
        lambda table: table.put(User(1, city="Bern")) or True,
        lambda table: table.delete(1),
    ],
)
def test_the_update_of_one_record_does_not_undo_a_write_of_its_function(db, users, write):
    with db.begin() as tx, pytest.raises(nokv.UsageError, match="would undo"):
        users.on(tx).update(1, lambda user: write(users.on(tx)) and replace(user, city="Rome"))


def test_the_function_of_an_update_may_return_its_own_write(db, users):
    def travel(_user):
        return users.on(tx).update(1, lambda user: replace(older(user), city="Rome"))

    with db.begin() as tx:
        users.on(tx).update(1, travel)
    assert users.get(1) == User(1, "u1", "Rome", 129)


def test_an_update_does_not_undo_a_write_of_its_function(db: MemoryClient, users: Users) -> None:
    with db.begin() as tx:
        table = users.on(tx)

        def remove_next(user: User) -> None:
            table.delete(user.id + 1)

        with pytest.raises(nokv.UsageError, match="has written a selected record"):
            table.scan(end=2).update(remove_next)
        assert table.scan(start=10, end=11).update(remove_next) == 1

    assert not users.get_many([1, 11])
    assert_correct(users)


def test_an_interrupted_update_tells_how_many_records_it_has_changed(users: Users) -> None:
    with pytest.raises(KeyboardInterrupt) as caught:
        users.scan().update(older, on_progress=Mock(side_effect=KeyboardInterrupt))

    assert f"have changed {sum(changes(users))} records" in caught.value.__notes__[0]


def test_of_two_selections_that_begin_a_job_at_once_only_one_gets_it(users: Users) -> None:
    pending = [lambda: users.on(users.target).find("place", "Rome").update(older, job="older")]

    def older_beside_another_call(user: User) -> User:
        while pending:
            pending.pop()()
        return older(user)

    with pytest.raises(nokv.UsageError, match="begun with another"):
        users.find("place", "Oslo").update(older_beside_another_call, job="older")
    assert not any(changes(users))


def test_a_wrong_on_progress_is_refused_before_the_first_batch(users: Users) -> None:
    with pytest.raises(TypeError, match="on_progress must be a plain function, not True"):
        users.scan().update(older, on_progress=True)
    assert not any(changes(users))


def test_a_slow_function_gets_small_batches(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, progress = ManualClock(), []
    monkeypatch.setattr("nokv.tables._sync.selection_jobs.time", Mock(monotonic=clock))

    users.scan().update(lambda user: clock.advance(0.2) or older(user), on_progress=progress.append)

    assert [one.done for one in progress[:3]] == [4, 6, 8]
    assert changes(users) == [1] * COUNT


def test_two_programs_share_a_job(users: Users) -> None:
    def run_another(_progress: object) -> None:
        with pytest.raises(ZeroDivisionError):
            users.scan().update(older, job="older", on_progress=crash_after(20))

    pending = [run_another]
    done = users.scan().update(older, job="older", on_progress=lambda one: pending and pending.pop()(one))

    assert (done, changes(users)) == (COUNT, [1] * COUNT)


@pytest.mark.parametrize("db", ["one region"], indirect=True)
def test_a_batch_whose_commit_has_no_answer_is_applied_once(
    db: MemoryClient, users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "STEP_TIMEOUT_S", 0.5)
    faults, run_step, unknown = ExitStack(), batches.Steps.run_part, []

    def step(*arguments: Any) -> Any:
        with faults:
            try:
                return run_step(*arguments)
            except nokv.CommitUnknownError as error:
                unknown.append(error)
                raise

    def older_without_answer(user: User) -> User:
        if user.id == 5 and not unknown:
            faults.enter_context(db.store.losing_answers())
        return older(user)

    monkeypatch.setattr(batches.Steps, "run_part", step)
    assert users.find("place").update(older_without_answer) == COUNT
    assert changes(users) == [1] * COUNT and len(unknown) == 1


@pytest.mark.parametrize("timeouts", [batches.FAILED_READS_MAX, batches.FAILED_READS_MAX + 1])
def test_a_change_outlasts_some_timeouts_and_then_says_how_far_it_has_come(users: Users, timeouts: int) -> None:
    errors, reports = [nokv.TimeoutError("no answer")] * timeouts, list[nokv.BuildProgress]()

    def failing_after_a_batch(user: User) -> User:
        if reports and errors:
            raise errors.pop()
        return older(user)

    try:
        done = users.scan().update(failing_after_a_batch, on_progress=reports.append)
    except nokv.TimeoutError as error:
        assert f"changed {(done := reports[-1].done)} records" in error.__notes__[-1]

    assert (done == COUNT) == (timeouts <= batches.FAILED_READS_MAX)
    assert sorted(changes(users)) == [0] * (COUNT - done) + [1] * done


@pytest.mark.parametrize("in_transaction", [False, True])
def test_each_record_keeps_its_expiry(db: MemoryClient, users: Users, clock: ManualClock, in_transaction: bool) -> None:
    for number in range(0, COUNT, 3):
        users.put(User(number, f"u{number}"), ttl=100 + number)
    before = sorted(expiries(db))

    with db.begin() as tx:
        users.on(tx if in_transaction else db).scan().update(older)

    assert sorted(expiries(db)) == before
    assert_correct(users)


def test_the_records_of_one_write_exchange_unique_values_across_parts(db: MemoryClient, users: Users) -> None:
    users.put_many((User(number, f"u{COUNT - 1 - number}") for number in range(COUNT)), ttl=50)
    assert_correct(users)
    with db.begin() as tx:
        users.on(tx).scan().update(lambda user: replace(user, email=f"u{user.id}"))

    assert [(user.email, bool(users.ttl(user.id))) for user in users.scan()] == [(f"u{n}", True) for n in range(COUNT)]
    assert_correct(users)


@pytest.mark.parametrize(
    ("last", "error"),
    [
        (lambda user: replace(user, email="u0"), nokv.UniqueError),
        (lambda user: replace(user, id=99), nokv.UsageError),
        (lambda user: 1 / 0, ZeroDivisionError),
    ],
)
def test_an_error_in_the_last_part_leaves_the_transaction_unchanged(
    db: MemoryClient, users: Users, last: Callable[[User], User], error: type[Exception]
) -> None:
    with db.begin() as tx:
        users.on(tx).update(0, older)
        with pytest.raises(error):
            users.on(tx).scan().update(lambda user: last(user) if user.id == COUNT - 1 else older(user))
        assert sum(changes(users.on(tx))) == 1

    assert changes(users) == [1] + [0] * (COUNT - 1)
    assert_correct(users)


def test_an_unreadable_record_is_treated_as_in_an_iteration(db: MemoryClient, users: Users) -> None:
    db.put(next(db.scan(prefix=b"_table/users/r/")).key, b"{")

    with pytest.raises(nokv.RecordError):
        users.scan().update(older)
    assert users.scan(errors="ignore").delete() == COUNT - 1
    assert users.count() == 1 and not list(db.scan(prefix=JOBS))


def test_wrong_arguments_are_refused(db: MemoryClient, users: Users) -> None:
    with db.snapshot() as snapshot, pytest.raises(nokv.UsageError, match="read-only"):
        users.on(snapshot).scan().delete()
    with db.begin() as tx, pytest.raises(nokv.UsageError, match="job"):
        users.on(tx).scan().delete(job="all")
    with pytest.raises(nokv.UsageError, match="not a name of a job"):
        users.scan().delete(job="")
    with pytest.raises(nokv.UsageError, match="plain function"):
        users.scan().update(None)  # type: ignore[arg-type]
    assert users.count() == COUNT


@pytest.mark.slow
async def test_an_asyncio_client_changes_a_selection() -> None:
    async with AsyncMemoryClient() as db:
        users = nokv.AsyncTable(db, "users", nokv.Json(User), key="id", indexes={"email": EMAIL, "place": PLACE})
        await users.create()
        await users.put_many(map(User, range(1100)))

        assert await users.find("place", "Oslo").update(older) == 1100
        async with db.begin() as tx:
            assert await users.on(tx).find("place", "Oslo", 130).delete() == 1100
        assert await users.count() == 0 and (await users.check()).ok


@pytest.mark.slow
@pytest.mark.parametrize("way", ["client", "transaction", "loop"])
def test_an_index_that_waits_for_a_migration_selects_each_record_once(db: MemoryClient, way: str) -> None:
    old = users_with(db, age=nokv.Index("age"))
    old.create()
    old.put_many(User(number, age=number) for number in range(50))
    step = nokv.Migration(lambda row: row | {"age": row["age"] + 1}, lambda row: row | {"age": row["age"] - 1})
    users = Users(db, "users", nokv.Json(User), key="id", indexes={"new": nokv.Index("age")}, migrations={2: step})
    users.create()

    with db.begin() as tx:
        table = users.on(db if way == "client" else tx)
        if way == "loop":
            for user in table.find("new", start=11):
                table.put(older(user))
        else:
            assert table.find("new", start=11).update(older) == 40

    assert [user.age for user in old.scan()] == [*range(10), *range(110, 150)]


class ProgressBar:
    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __iter__(self):
        yield from self.items


@pytest.mark.parametrize("source", [lambda buffer: buffer, iter, ProgressBar], ids=["list", "iterator", "wrapper"])
async def test_put_many_stores_the_records_that_its_source_had_at_the_call(source: Callable[..., Any]) -> None:
    buffer = [{"id": number} for number in range(1500)]
    async with AsyncMemoryClient() as db:
        table = nokv.AsyncTable(db, "events", nokv.Json(dict[str, int]), key="id")
        await table.create()
        asyncio.get_running_loop().call_soon(buffer.clear)

        await table.put_many(source(buffer))

        assert await table.count() == 1500


class Refilled:
    """A source with a length that yields one object again and again."""

    def __len__(self):
        return 1200

    def __iter__(self):
        row = {}
        for number in range(len(self)):
            row.update(id=number, square=number * number)
            yield row
        row.clear()


@pytest.mark.parametrize("source", [Refilled, lambda: iter(Refilled())], ids=["sized", "iterator"])
async def test_put_many_stores_each_state_of_a_refilled_object(source):
    async with AsyncMemoryClient() as db:
        table = nokv.AsyncTable(db, "rows", nokv.Json(dict), key="id", indexes={"square": nokv.Index("square")})
        await table.create()

        await table.put_many(source())

        assert await table.find("square").all() == [row.copy() for row in Refilled()]


@pytest.mark.parametrize("wrap", [iter, None])
@pytest.mark.parametrize("pauses", [False, True])
async def test_other_tasks_run_while_put_many_reads_its_source_only_on_request(wrap, pauses):
    ticks, seen = [], []

    class Watched(Refilled):
        def __iter__(self):
            asyncio.get_running_loop().call_soon(ticks.append, 1)
            yield from super().__iter__()
            seen.append(bool(ticks))

    async with AsyncMemoryClient() as db:
        table = nokv.AsyncTable(db, "rows", nokv.Json(dict), key="id")
        await table.create()
        await table.put_many(wrap(Watched()) if wrap else Watched(), pauses=pauses)

    assert seen == [pauses]


def test_the_function_of_an_update_may_change_the_object_that_it_has_written(db):
    table = nokv.Table(db, "rows", nokv.Json(dict), key="id")
    table.create()
    table.put({"id": 1, "log": []})

    def pay(row):
        row["log"].append("paying")
        table.on(tx).put(row)
        row["log"].append("paid")

    with db.begin() as tx:
        table.on(tx).update(1, pay)
    assert table.get(1)["log"] == ["paying", "paid"]


def test_a_job_that_is_finished_and_forgotten_during_a_first_batch_does_not_begin_again(users):
    with pytest.raises(ZeroDivisionError):
        users.scan().update(older, job="a", on_progress=crash_after(4))
    pending = [lambda: users.forget_job("a"), lambda: users.on(users.target).scan().update(older, job="a")]

    def older_beside_another_call(user):
        while pending:
            pending.pop()()
        return older(user)

    with pytest.raises(nokv.UsageError, match="removed while it ran"):
        users.scan().update(older_beside_another_call, job="a")
    assert changes(users) == [1] * COUNT


@pytest.mark.parametrize("source", [iter, list])
def test_a_large_put_many_works_through_a_mock_that_wraps_the_client(db, source):
    table = nokv.Table(MagicMock(spec=nokv.Client, wraps=db), "spied", nokv.Json(dict), key="id")
    table.create()

    table.put_many(source([{"id": number} for number in range(600)]))

    assert table.scan().count() == 600
