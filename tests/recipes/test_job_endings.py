"""All ways in which a handler can end. docs/reference/recipes.md has the expected fates as a table.

The handlers are written once, as coroutines. With a blocking client they never suspend.
"""

import asyncio
import inspect
import time
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from itertools import product

import pytest

import nokv
from nokv.client.background.blocking_helper import BlockingHelper
from nokv.recipes import AsyncQueue, LeaseLostError, Queue, async_work, work
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient, MemoryStore
from tests.recipes.support import in_virtual_time

TIMEOUT_S, POSTPONE_S, BACKOFF_S = 60, 200, 400

FATE_AFTER_RETURN = {
    ("nothing", "no transaction"): "finished",
    ("finish", "no transaction"): "finished",
    ("finish", "committed"): "finished",
    ("finish", "unknown"): "finished",
    ("finish", "conflict"): "failed",
    ("finish", "failed read"): "failed",
    ("finish", "rollback"): "failed",
    ("finish", "own exception"): "failed",
    ("finish", "next attempt commits"): "failed",
    ("finish", "next attempt fails"): "failed",
    ("finish", "conflict, then finish"): "finished",
    ("postpone", "no transaction"): "postponed",
    ("postpone", "committed"): "postponed",
    ("postpone", "unknown"): "postponed",
    ("postpone", "conflict"): "postponed",
    ("postpone", "failed read"): "postponed",
    ("postpone", "own timeout"): "postponed",
    ("postpone", "duplicate"): "finished",
    ("postpone", "rollback"): "finished",
    ("postpone", "own exception"): "finished",
    ("postpone", "next attempt commits"): "finished",
    ("postpone", "next attempt fails"): "postponed",
    ("postpone", "conflict, then finish"): "finished",
}
APPLIED = ("no transaction", "committed", "unknown", "conflict, then finish")
"""After these, the call has ended the job, whatever the handler does next."""
FATE_OF_ENDING = {"raises": "failed", "times out": "failed", "is cancelled": "free"}


class InterruptingStore(MemoryStore):
    """Interrupts a blocking client after its next request, because its timeout would pass in real time."""

    interrupts = False

    def receive(self, message):
        try:
            return super().receive(message)
        finally:
            if self.interrupts:
                self.interrupts = False
                raise KeyboardInterrupt


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


@asynccontextmanager
async def entered(block):
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(block) if hasattr(block, "__aenter__") else stack.enter_context(block)


def run_blocking(coroutine):
    with pytest.raises(StopIteration):
        coroutine.send(None)


async def add_conflict(db, tx):
    await result_of(tx.get(b"rival"))
    await result_of(tx.put(b"rival", b"1"))
    await result_of(db.put(b"rival", b"2"))


async def act(db, job, call, commit):
    """Call `finish` or `postpone`, end the transaction as `commit` says, and catch its error."""

    async def make_call(tx):
        if call != "nothing":
            await result_of(job.finish(tx) if call == "finish" else job.postpone(POSTPONE_S, tx=tx))

    async def attempt(tx):
        if tx.attempt == 1:
            await make_call(tx)
            await add_conflict(db, tx)
        elif commit == "next attempt fails":
            await result_of(tx.add(b"counter", 1, max=0))

    with suppress(nokv.NokvError, LookupError, TimeoutError):
        if commit == "no transaction":
            await make_call(None)
        elif commit.startswith("next attempt"):
            await result_of(
                db.run(attempt if isinstance(db, nokv.AsyncClient) else lambda tx: run_blocking(attempt(tx)))
            )
        else:
            async with entered(db.begin()) as tx:
                await make_call(tx)
                await end_transaction(db, tx, commit)
    if commit == "conflict, then finish":
        await result_of(job.finish())


async def end_transaction(db, tx, commit):
    if commit.startswith("conflict"):
        await add_conflict(db, tx)
    elif commit == "rollback":
        await result_of(tx.rollback())
    elif commit == "own exception":
        raise LookupError
    elif commit == "own timeout":
        raise TimeoutError
    elif commit == "duplicate":
        raise nokv.AlreadyExistsError("the marker exists", key=b"marker")
    elif commit == "failed read":
        with db.store.unreachable(), nokv.deadline(0.001):
            await result_of(tx.get(b"other"))
    elif commit == "unknown":
        db.store.interrupts = not isinstance(db, nokv.AsyncClient)
        with db.store.losing_answers(), pytest.raises((nokv.CommitUnknownError, KeyboardInterrupt)):
            await result_of(tx.commit())
        assert tx.outcome == "unknown"


def serve_blocking(store, driver, handle, ending):
    async def end(patch):
        if ending == "is cancelled":
            raise KeyboardInterrupt
        if driver == "loop":
            raise TimeoutError
        patch.setattr(BlockingHelper, "now", staticmethod(lambda: time.monotonic() + 2 * TIMEOUT_S))

    with MemoryClient(store=store) as db, pytest.MonkeyPatch.context() as patch:
        queue = Queue(db, b"q:", nokv.Int(), backoff=BACKOFF_S)

        def handler(job):
            run_blocking(handle(db, job, lambda: end(patch)))

        with suppress(ValueError, TimeoutError, KeyboardInterrupt):
            if driver == "work":
                work(queue, handler, timeout=TIMEOUT_S, until_idle=True)
            else:
                with next(queue) as job:
                    handler(job)


async def serve_async(store, driver, handle, ending):
    task = asyncio.current_task()

    async def end():
        if ending == "is cancelled":
            task.cancel()
        await asyncio.Event().wait()

    async with AsyncMemoryClient(store=store) as db:
        queue = AsyncQueue(db, b"q:", nokv.Int(), backoff=BACKOFF_S)
        with suppress(ValueError, TimeoutError, asyncio.CancelledError):
            if driver == "async_work":
                await async_work(queue, lambda job: handle(db, job, end), timeout=TIMEOUT_S, until_idle=True)
            else:
                async with await anext(queue) as job, asyncio.timeout(TIMEOUT_S):
                    await handle(db, job, end)


def fate_in(queue, clock):
    if not queue.size():
        return "finished"
    for fate, attempt in [("free", 1), ("postponed", 1), ("failed", 2)]:
        with suppress(nokv.TimeoutError), queue.get(0) as job:
            return fate if job.attempt == attempt else f"{fate} with attempt {job.attempt}"
        clock.advance(POSTPONE_S + 10)
    return "stuck"


def play(driver, call, commit, block, ending):
    runs = []

    async def handle(db, job, end):
        runs.append(job.attempt)
        assert runs == [1]
        async with entered(job if block == "around all" else nullcontext()):
            async with entered(job if block == "around the call" else nullcontext()):
                await act(db, job, call, commit)
            if ending == "raises":
                raise ValueError
            if ending != "returns":
                await end()

    clock = ManualClock()
    store = InterruptingStore(clock=clock)
    with MemoryClient(store=store) as db:
        queue = Queue(db, b"q:", nokv.Int())
        queue.put(1)
        if driver.startswith("async"):
            in_virtual_time(serve_async(store, driver, handle, ending))
        else:
            serve_blocking(store, driver, handle, ending)
        assert runs == [1]
        return fate_in(queue, clock)


@pytest.mark.slow
@pytest.mark.parametrize(("call", "commit"), FATE_AFTER_RETURN)
@pytest.mark.parametrize(
    "driver", ["async_work", *(pytest.param(name, marks=pytest.mark.slow) for name in ("work", "loop", "async loop"))]
)
def test_the_fate_of_a_job_follows_from_its_calls_their_commit_and_the_end_of_its_handler(driver, call, commit):
    for block, ending in product(["none", "around the call", "around all"], ["returns", *FATE_OF_ENDING]):
        # No timeout interrupts a thread, so its nested block ends without an error.
        block_returns = block == "around the call" or (block, driver, ending) == ("around all", "work", "times out")
        has_ended = block_returns or ending == "returns" or (call != "nothing" and commit in APPLIED)
        expected = FATE_AFTER_RETURN[call, commit] if has_ended else FATE_OF_ENDING[ending]

        assert play(driver, call, commit, block, ending) == expected, (block, ending)


def test_a_failed_postponement_is_logged_and_does_not_use_the_last_attempt(db, clock, caplog):
    queue = Queue(db, b"q:", nokv.Int(), max_attempts=1)
    queue.put(1)

    work(queue, lambda job: run_blocking(act(db, job, "postpone", "conflict")), until_idle=True)

    assert "so the job stays in the queue" in caplog.text
    assert fate_in(queue, clock) == "postponed"


def test_a_failed_postponement_leaves_the_job_to_a_worker_that_has_taken_it(db, clock):
    queue = Queue(db, b"q:", nokv.Int())
    queue.put(1)

    with pytest.raises(LeaseLostError), queue.get(0) as job:
        run_blocking(act(db, job, "postpone", "conflict"))
        clock.advance(16)
        other = queue.get(0)

    other.finish()
    assert queue.size() == 0


def test_a_job_stays_if_its_nested_block_fails_during_an_outage_and_the_handler_returns():
    async def main():
        async with AsyncMemoryClient() as db:

            async def handle(job):
                with suppress(ValueError), db.store.unreachable():
                    async with job:
                        raise ValueError

            queue = AsyncQueue(db, b"q:", nokv.Int(), max_attempts=1)
            await queue.put(1)
            await async_work(queue, handle, until_idle=True)
            return [dead.error for dead in await queue.dead()]

    assert in_virtual_time(main()) == ["ValueError"]


@pytest.mark.parametrize("returned", ["coroutine", "task", "coroutine of a task"])
def test_a_job_runs_once_if_its_async_handler_returns_the_work(returned):
    done = []

    async def send(job):
        await asyncio.sleep(1)
        done.append(job.value)

    async def dispatch(job):
        coroutine = send(job)
        task = None if returned == "coroutine" else asyncio.create_task(coroutine)
        return task if returned == "task" else coroutine

    async def main():
        async with AsyncMemoryClient() as db:
            queue = AsyncQueue(db, b"q:", nokv.Int())
            await queue.put_many([1, 2])
            await async_work(queue, dispatch, until_idle=True)
            await asyncio.sleep(2)
            return await queue.size()

    assert (in_virtual_time(main()), sorted(done)) == (0, [1, 2])


@pytest.mark.parametrize("start", [asyncio.ensure_future, asyncio.gather, lambda coroutine: coroutine])
async def test_a_job_fails_with_the_work_that_its_async_handler_returns(start):
    async def send():
        raise OSError("down")

    async def dispatch(job):
        return start(send())

    async with AsyncMemoryClient() as db:
        queue = AsyncQueue(db, b"q:", nokv.Int(), max_attempts=1)
        await queue.put(1)
        await async_work(queue, dispatch, until_idle=True)
        assert [dead.error for dead in await queue.dead()] == ["OSError: down"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_job_stays_if_its_async_handler_returns_a_generator(is_async):
    async def steps():
        yield

    async def dispatch(job):
        return steps() if is_async else (step for step in ())

    async with AsyncMemoryClient() as db:
        queue = AsyncQueue(db, b"q:", nokv.Int())
        await queue.put(1)
        with pytest.raises(TypeError, match="returned the generator"):
            await async_work(queue, dispatch, until_idle=True)
        assert [(job.state, job.attempts) for job in await queue.jobs()] == [("ready", 0)]
