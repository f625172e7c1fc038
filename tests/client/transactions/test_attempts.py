"""Ways to leave a loop over `attempts()`. None of them may lose a write unnoticed."""

import asyncio
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

import nokv
from nokv.testing import AsyncMemoryClient, MemoryClient

Told = list[warnings.WarningMessage]


@pytest.fixture
def reported() -> Iterator[Told]:
    """The warnings about lost transactions."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("ignore")  # warnings for garbage of other tests
        warnings.filterwarnings("always", message="a transaction")
        yield caught


def meet_conflict(db: nokv.Client, tx: nokv.Txn, *, commits: bool = True) -> None:
    """Commit, with a write conflict in the first attempt."""
    tx.put(b"k", b"mine")
    if tx.attempt == 1:
        db.put(b"k", b"theirs")
    if commits:
        tx.commit()


async def meet_conflict_async(db: nokv.AsyncClient, tx: nokv.AsyncTxn) -> None:
    await tx.put(b"k", b"mine")
    if tx.attempt == 1:
        await db.put(b"k", b"theirs")
    await tx.commit()


def check_loss_is_told(reported: Told, log: pytest.LogCaptureFixture) -> None:
    """There is one warning, which points to this file, and one line in the log."""
    assert [(warning.category, warning.filename) for warning in reported] == [(RuntimeWarning, __file__)]
    assert "NOT committed: attempt 1 failed (ConflictError: " in str(reported[0].message)
    logged = [(record.levelname, record.message) for record in log.records if record.name == "nokv.txn"]
    assert logged == [("ERROR", str(reported[0].message))]


@pytest.mark.parametrize("way", ["return", "break"])
def test_leaving_the_loop_before_a_due_attempt_warns(
    way: str, reported: Told, caplog: pytest.LogCaptureFixture
) -> None:
    def lose(db: nokv.Client) -> str:
        for attempt in db.attempts():
            with attempt as tx:
                meet_conflict(db, tx)
            if way == "return":
                return "return"
            break
        check_loss_is_told(reported, caplog)  # at once, although `attempt` still exists
        return "break"

    with MemoryClient() as db:
        assert lose(db) == way
        check_loss_is_told(reported, caplog)
        assert db.get(b"k") == b"theirs"


@pytest.mark.parametrize("way", ["return", "break"])
async def test_leaving_the_async_loop_before_a_due_attempt_warns(
    way: str, reported: Told, caplog: pytest.LogCaptureFixture
) -> None:
    async def lose(db: nokv.AsyncClient) -> str:
        async for attempt in db.attempts():
            async with attempt as tx:
                await meet_conflict_async(db, tx)
            if way == "return":
                return "return"
            break
        check_loss_is_told(reported, caplog)
        return "break"

    async with AsyncMemoryClient() as db:
        assert await lose(db) == way
        check_loss_is_told(reported, caplog)
        assert await db.get(b"k") == b"theirs"


def test_a_return_behind_the_commit_is_reached_only_by_the_attempt_that_commits(reported: Told) -> None:
    def pay(db: nokv.Client) -> int | None:
        for attempt in db.attempts():
            with attempt as tx:
                meet_conflict(db, tx)
                return tx.attempt
        return None

    with MemoryClient() as db:
        assert (pay(db), db.get(b"k"), reported) == (2, b"mine", [])


def test_a_conflict_that_the_block_catches_is_repeated_too() -> None:
    with MemoryClient() as db:
        for attempt in db.attempts():
            with attempt as tx, suppress(nokv.NokvError):
                meet_conflict(db, tx)
        assert (tx.attempt, db.get(b"k")) == (2, b"mine")


def test_a_block_that_has_written_must_commit_or_roll_back() -> None:
    with MemoryClient() as db:
        with pytest.raises(nokv.UsageError, match=r"without tx\.commit"), next(db.attempts()) as tx:
            tx.put(b"k", b"mine")
        with next(db.attempts()) as tx:
            tx.put(b"k", b"mine")
            tx.rollback()
        with next(db.attempts()) as tx:
            assert tx.get(b"k") is None


def test_an_error_behind_the_commit_does_not_repeat_it() -> None:
    def count(db: nokv.Client) -> None:
        for attempt in db.attempts():
            with attempt as tx:
                tx.add(b"k")
                tx.commit()
                raise nokv.ConflictError("of another call", key=b"other")

    with MemoryClient() as db:
        with pytest.raises(nokv.ConflictError):
            count(db)
        assert db.get(b"k") == b"1"


def test_an_attempt_without_a_successor_raises_its_error() -> None:
    with MemoryClient() as db, pytest.raises(nokv.ConflictError), next(db.attempts()) as tx:
        meet_conflict(db, tx)


def test_other_ways_to_leave_the_loop_do_not_warn(reported: Told) -> None:
    def attempt_all(db: nokv.Client, max_attempts: int | None, on_retry: Callable[[], object]) -> None:
        for attempt in db.attempts(max_attempts=max_attempts, on_retry=lambda _error, _attempt: on_retry()):
            with attempt as tx:
                meet_conflict(db, tx)

    with MemoryClient() as db:
        attempt_all(db, None, lambda: None)
        assert db.get(b"k") == b"mine"
        with pytest.raises(nokv.ConflictError):
            attempt_all(db, 1, lambda: None)
        with pytest.raises(ZeroDivisionError):
            attempt_all(db, None, lambda: 1 // 0)
        with pytest.raises(nokv.UsageError, match="closed"):
            attempt_all(db, None, db.close)
    assert reported == []


def test_an_interrupted_run_does_not_warn(reported: Told, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C interrupts the program just before the second attempt."""
    calls = iter([nokv.Attempts.__next__])

    def ask(attempts: nokv.Attempts) -> nokv.Txn:
        for call in calls:
            return call(attempts)
        raise KeyboardInterrupt

    monkeypatch.setattr(nokv.Attempts, "__next__", ask)
    with MemoryClient() as db, pytest.raises(KeyboardInterrupt):
        db.run(lambda tx: meet_conflict(db, tx, commits=False))
    assert reported == []


async def test_a_cancelled_wait_does_not_warn(reported: Told) -> None:
    async def attempt_all(db: nokv.AsyncClient) -> None:
        task = asyncio.current_task()
        assert task is not None
        async for attempt in db.attempts(on_retry=lambda _error, _attempt: task.cancel()):
            async with attempt as tx:
                await meet_conflict_async(db, tx)

    async with AsyncMemoryClient() as db:
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(attempt_all(db))
    assert reported == []
