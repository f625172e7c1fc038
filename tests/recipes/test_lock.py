"""A lock has one holder at a time, and what a former holder writes late is refused."""

import asyncio
import os
import sys
import threading
from itertools import islice
from types import ModuleType

import pytest

import nokv
from nokv.proto.ids import Ts
from nokv.recipes import AsyncLock, Election, LeaseLostError, Lock
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from tests.client.fakes.memory_stores import CollectingStore
from tests.recipes.support import take_as_older_version, until

KEY = b"lock:report"


def test_one_object_at_a_time_has_the_lock(db: MemoryClient) -> None:
    first, second = Lock(db, KEY, owner="ada"), Lock(db, KEY, owner="bob")
    with first:
        assert first.is_held
        assert not second.acquire(timeout=0)
        assert not second.acquire(timeout=0.05)
        assert second.holder() == "ada"
        earlier = first.token
    assert not first.is_held
    assert first.holder() is None
    with second:
        assert second.token > earlier
        assert first.holder() == "bob"


def test_a_waiting_program_gets_the_lock_when_it_is_released(db: MemoryClient) -> None:
    first, second = Lock(db, KEY), Lock(db, KEY)
    assert first.acquire()
    got = threading.Event()
    waiting = threading.Thread(target=lambda: second.acquire(timeout=10) and got.set())
    waiting.start()
    assert not got.wait(0.05)
    first.release()
    assert got.wait(10)
    waiting.join()
    second.release()


def test_a_waiting_program_gets_the_lock_when_the_lease_of_a_dead_holder_expires(
    db: MemoryClient, clock: ManualClock
) -> None:
    dead, heir = Lock(db, KEY, ttl=15, auto_renew=False), Lock(db, KEY)
    assert dead.acquire()
    got = threading.Event()
    waiting = threading.Thread(target=lambda: heir.acquire(timeout=10) and got.set())
    waiting.start()
    clock.advance(14)
    assert not got.wait(0.05)
    clock.advance(1)
    assert got.wait(10)
    waiting.join()
    with pytest.raises(LeaseLostError):
        dead.renew()
    assert not dead.is_held
    with pytest.raises(LeaseLostError):
        _ = dead.token
    with pytest.raises(LeaseLostError):
        dead.release()
    assert heir.is_held


def test_a_holder_that_was_paused_cannot_write_in_a_guarded_transaction(db: MemoryClient, clock: ManualClock) -> None:
    paused, heir = Lock(db, KEY, auto_renew=False), Lock(db, KEY, auto_renew=False)

    def write(tx: nokv.Txn, lock: Lock, value: bytes) -> None:
        lock.guard(tx)
        tx.put(b"report", value)

    assert paused.acquire()
    db.run(write, paused, b"1")
    clock.advance(20)
    assert heir.acquire()
    db.run(write, heir, b"2")
    with pytest.raises(LeaseLostError):
        db.run(write, paused, b"3")
    assert db.get(b"report") == b"2"


def test_a_lock_that_changes_hands_during_a_guarded_transaction_ends_it(db: MemoryClient, clock: ManualClock) -> None:
    paused, heir = Lock(db, KEY, auto_renew=False), Lock(db, KEY, auto_renew=False)
    assert paused.acquire()
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        paused.guard(tx)
        tx.put(b"report", b"late")
        clock.advance(20)
        assert heir.acquire()
    assert db.get(b"report") is None


def test_the_lock_is_renewed_in_the_background(db: MemoryClient) -> None:
    with Lock(db, KEY, ttl=0.15), db.watch(KEY) as changes, nokv.deadline(10):
        assert [change.kind for change in islice(changes, 3)] == ["put"] * 3


def test_an_error_in_the_block_is_not_hidden_by_a_lost_lock(db: MemoryClient, clock: ManualClock) -> None:
    with pytest.raises(ZeroDivisionError), Lock(db, KEY, auto_renew=False):
        clock.advance(20)
        raise ZeroDivisionError
    with pytest.raises(LeaseLostError), Lock(db, KEY, auto_renew=False):
        clock.advance(20)


def test_a_lock_whose_acquisition_was_not_answered_can_be_acquired_again(db: MemoryClient, clock: ManualClock) -> None:
    lock = Lock(db, KEY, ttl=15)
    with db.store.losing_answers(), nokv.deadline(0.1), pytest.raises(nokv.NokvError) as caught:
        lock.acquire()
    assert caught.value.outcome == "unknown"
    assert not Lock(db, KEY).acquire(timeout=0)
    clock.advance(12)
    assert lock.acquire(timeout=0)
    clock.advance(12)  # its time begins anew
    assert not Lock(db, KEY).acquire(timeout=0)
    lock.release()


def test_a_deadline_of_the_program_ends_the_wait_with_an_error(db: MemoryClient) -> None:
    with Lock(db, KEY), nokv.deadline(0.05), pytest.raises(nokv.TimeoutError), Lock(db, KEY):
        pytest.fail("the block was entered without the lock")


def test_wrong_use_of_a_lock_is_refused(db: MemoryClient) -> None:
    with pytest.raises(TypeError, match=r"\.encode\(\)"):
        Lock(db, "report")  # type: ignore[arg-type]
    with pytest.raises(nokv.UsageError, match="above 0"):
        Lock(db, KEY, ttl=0)
    lock = Lock(db, KEY)
    with pytest.raises(nokv.UsageError, match="does not hold the lock"):
        lock.release()
    with lock, pytest.raises(nokv.UsageError, match="already holds the lock"):
        lock.acquire()


def test_every_change_of_the_leader_is_reported(db: MemoryClient, clock: ManualClock) -> None:
    ada, bob = (Election(db, KEY, owner=name, auto_renew=False) for name in ("ada", "bob"))
    leaders = Election(db, KEY).leaders()
    with nokv.deadline(10):
        assert next(leaders) is None
        with nokv.deadline(0.02), pytest.raises((nokv.TimeoutError, nokv.UnavailableError)):  # it may still connect
            next(leaders)
        assert ada.acquire()
        assert next(leaders) == "ada"
        with nokv.deadline(0.02), pytest.raises(nokv.TimeoutError):
            next(leaders)
        ada.renew()
        clock.advance(20)
        assert next(leaders) is None
        assert bob.acquire()
        assert next(leaders) == "bob"
        assert next(Election(db, KEY).leaders()) == "bob"


async def test_tasks_that_share_a_lock_do_not_overwrite_each_other() -> None:
    async with AsyncMemoryClient(regions=3) as db:

        async def count() -> int:
            async with AsyncLock(db, KEY) as lock:
                number = int(await db.get(b"count", b"0")) + 1
                await asyncio.sleep(0)
                await db.put(b"count", b"%d" % number)
                return lock.token

        tokens = await asyncio.gather(*(count() for _ in range(12)))
        assert len(set(tokens)) == 12
        assert await db.get(b"count") == b"12"


def test_is_held_follows_the_clock_of_the_store(db: MemoryClient, clock: ManualClock) -> None:
    lock = Lock(db, KEY, auto_renew=False)
    assert lock.acquire()
    clock.advance(11)
    assert lock.is_held
    clock.advance(2)
    assert not lock.is_held
    lock.renew()
    assert lock.is_held


@pytest.mark.parametrize("isolation", ["snapshot", "serializable"])
def test_renewals_do_not_conflict_with_a_guarded_transaction(db: MemoryClient, clock: ManualClock, isolation) -> None:
    with Lock(db, KEY, auto_renew=False) as lock, db.begin(isolation=isolation) as tx:
        lock.renew()
        lock.guard(tx)
        for _ in range(3):
            clock.advance(10)
            lock.renew()
        tx.put(b"report", b"done")
    assert db.get(b"report") == b"done"


@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_holder_of_an_older_version_ends_a_guarded_transaction(
    db: MemoryClient, clock: ManualClock, is_renewed: bool
) -> None:
    paused = Lock(db, KEY, auto_renew=False)
    assert paused.acquire()
    assert not take_as_older_version(db, KEY)
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        paused.guard(tx)
        if is_renewed:
            paused.renew()
        clock.advance(20)
        assert take_as_older_version(db, KEY)
    assert paused.holder() == "old"
    assert not paused.acquire(timeout=0)


def test_a_new_holder_ends_a_renewed_transaction_even_after_its_last_check(
    db: MemoryClient, clock: ManualClock
) -> None:
    paused, successor = Lock(db, KEY, auto_renew=False), Lock(db, KEY)

    def take_over() -> None:
        clock.advance(20)
        assert successor.acquire()

    assert paused.acquire()
    with pytest.raises(nokv.ConflictError), db.begin() as tx:
        paused.guard(tx)
        paused.renew()
        tx.before_commit(take_over)


def test_threads_that_share_an_object_take_turns(db: MemoryClient) -> None:
    lock, tokens = Lock(db, KEY), list[int]()

    def count() -> None:
        for _ in range(10):
            with lock:
                db.put(b"count", b"%d" % (int(db.get(b"count", b"0")) + 1))
                tokens.append(lock.token)

    threads = [threading.Thread(target=count) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert db.get(b"count") == b"60"
    assert tokens == sorted(set(tokens))


async def test_a_task_that_has_lost_a_shared_object_does_not_release_the_next_holder(clock: ManualClock) -> None:
    async with AsyncMemoryClient(clock=clock) as db:
        lock = AsyncLock(db, KEY)
        assert await lock.acquire()
        assert not await asyncio.create_task(lock.acquire(timeout=0))
        clock.advance(13)
        assert await asyncio.create_task(lock.acquire())
        assert not lock.is_held
        with pytest.raises(LeaseLostError):
            await lock.release()
        assert await lock.holder() is not None


@pytest.mark.slow
async def test_a_cancellation_at_any_step_leaves_no_lock_and_no_waiter() -> None:
    async with AsyncMemoryClient() as db:

        async def use() -> None:
            async with AsyncLock(db, KEY):
                await asyncio.sleep(0)

        async def is_clean() -> bool:
            return not [pair async for pair in db.scan()]

        for steps in range(100):
            tasks = [asyncio.create_task(use()) for _ in range(2)]
            for _ in range(steps):
                await asyncio.sleep(0)
            for _ in range(1 + steps % 2):  # anyio cancels again and again
                for task in tasks:
                    task.cancel()
                await asyncio.sleep(0)
            await asyncio.wait(tasks)
            await until(is_clean)


def test_an_interrupt_after_the_commit_leaves_no_lock(db: MemoryClient) -> None:
    class Interrupt(nokv.Hooks):
        is_armed = True

        def commit(self, *_: object) -> None:
            if self.is_armed:
                self.is_armed = False
                raise KeyboardInterrupt

    with MemoryClient(db.store, hooks=[Interrupt()]) as interrupted:
        with pytest.raises(KeyboardInterrupt):
            Lock(interrupted, KEY).acquire()
        assert Lock(db, KEY).acquire(timeout=10)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_the_child_of_a_fork_neither_holds_nor_releases_the_lock(db: MemoryClient) -> None:
    lock, pid = Lock(db, KEY, owner="parent"), -1
    try:
        with lock:
            pid = os.fork()
            was_held = lock.is_held
        is_right = not was_held and lock.holder() == "parent" and not lock.acquire(timeout=0)
    finally:
        if pid == 0:
            os._exit(0 if locals().get("is_right") else 1)
    assert was_held
    assert not is_right
    assert os.waitpid(pid, 0)[1] == 0


def test_a_key_of_the_greatest_length_can_be_a_lock(db: MemoryClient) -> None:
    with Lock(db, b"k" * 400), Lock(db, b"k" * 399 + b"l"):
        assert not Lock(db, b"k" * 400).acquire(timeout=0.02)


def test_the_leaders_continue_after_garbage_collection() -> None:
    store = CollectingStore()
    with MemoryClient(store) as db, nokv.deadline(10):
        leaders = Election(db, KEY).leaders()
        assert next(leaders) is None
        with Election(db, KEY, owner="ada"):
            store.safe_point = Ts(db.now())
            assert next(leaders) == "ada"
        assert next(leaders) is None


def test_a_lock_works_while_another_thread_imports_asyncio(db: MemoryClient, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "asyncio", ModuleType("asyncio"))  # the first watch of a program imports it
        with Lock(db, KEY) as lock:
            assert lock.is_held
