"""Runs a handler for the jobs of some queues, so that a program needs no loop of its own.

Each runner is a thread or task that claims a job and then runs it; `slots` tells it which queue to ask. The calling
thread or task runs no job itself. So it can return after the grace period even if a handler hangs.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, NamedTuple, get_args, overload

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.background.async_helper import CANCEL_S, AsyncHelper
from nokv.client.deadline import deadline
from nokv.client.errors import (
    ACCESS_ERRORS,
    ClientClosedError,
    CodecError,
    NokvError,
    TimeoutError,
    UsageError,
    is_no_job,
)
from nokv.client.limits import Duration, checked_seconds
from nokv.proto.region import printable
from nokv.recipes._async.job import AsyncJob, AsyncJobs
from nokv.recipes._async.jobs.deaths import Deaths
from nokv.recipes._async.queue import AsyncQueue
from nokv.recipes._async.retries import log
from nokv.recipes.arguments import WORK_HINT, Event, checked_queues
from nokv.recipes.errors import DeclinedError, WrongHandler, is_temporary, overdue
from nokv.recipes.jobs.async_handler import call_handler, check_handler
from nokv.recipes.jobs.sigterm import Sigterm
from nokv.recipes.jobs.slots import QueueOrder, Runner, Slots, State
from nokv.recipes.jobs.states import QueuedJob

TICK_S: Final = 0.1
"""How often the caller looks for a stop and for overdue jobs, which needs no request. Runners see a stop at once."""
LEAVE_S: Final = 1.0
"""How long a stopping worker tries to remove its tickets. Other workers skip a remaining ticket after some seconds."""
DENIED_PAUSE_S: Final = 2.0
"""How often a worker asks a queue to which it has lost access."""

type DeadHook = Callable[[AsyncTxn, QueuedJob[Any]], Awaitable[object]]


class Served(NamedTuple):
    """A queue with its handler."""

    queue: AsyncQueue[Any]
    handler: Callable[[AsyncJob[Any]], Awaitable[object]]
    timeout_s: float | None
    deaths: Deaths[Any] | None = None
    """The queue's hook for dead jobs."""


# In a union with Iterable, mypy cannot infer a dict whose queues have different types.
@overload
async def async_work(
    queues: Mapping[AsyncQueue[Any], Callable[[Any], Awaitable[object]]],
    handler: None = None,
    *,
    concurrency: int = 1,
    timeout: Duration | None = None,
    order: QueueOrder = "priority",
    grace: Duration = 25.0,
    stop: Event | None = None,
    until_idle: bool = False,
    on_dead: DeadHook | Mapping[AsyncQueue[Any], DeadHook] | None = None,
) -> None: ...
@overload
async def async_work[V](
    queues: AsyncQueue[V] | Iterable[AsyncQueue[V]] | Mapping[AsyncQueue[Any], Callable[[Any], Awaitable[object]]],
    handler: Callable[[AsyncJob[V]], Awaitable[object]] | None = None,
    *,
    concurrency: int = 1,
    timeout: Duration | None = None,
    order: QueueOrder = "priority",
    grace: Duration = 25.0,
    stop: Event | None = None,
    until_idle: bool = False,
    on_dead: DeadHook | Mapping[AsyncQueue[Any], DeadHook] | None = None,
) -> None: ...
async def async_work[V](
    queues: AsyncQueue[V] | Iterable[AsyncQueue[V]] | Mapping[AsyncQueue[Any], Callable[[Any], Awaitable[object]]],
    handler: Callable[[AsyncJob[V]], Awaitable[object]] | None = None,
    *,
    concurrency: int = 1,
    timeout: Duration | None = None,
    order: QueueOrder = "priority",
    grace: Duration = 25.0,
    stop: Event | None = None,
    until_idle: bool = False,
    on_dead: DeadHook | Mapping[AsyncQueue[Any], DeadHook] | None = None,
) -> None:
    """Call `handler(job)` for the jobs of one or more queues, until SIGTERM arrives or `stop` is set.

    A job is finished when its handler returns. A queue with `keep` stores the returned value as the job's result.

    If the handler raises an exception, the error is logged, and the job is tried again later or becomes a dead job.
    The worker continues, also after an outage. If it loses its permissions, it waits for them. A job whose claim has
    expired may have killed its last worker, so it runs without other jobs.

    Args:
        queues: a queue, a list of queues, or a mapping from each queue to its handler.
        handler: the handler of all queues. With this argument, only the keys of a mapping count.
        concurrency: how many jobs may run at the same time.
        timeout: seconds after which an attempt has failed. A task is cancelled then. A thread cannot be stopped: its
            calls of NoKV raise TimeoutError, and it keeps its job until the handler returns.
        order: "priority" takes each job from the first queue that has a job. "turns" serves the queues in turn.
        grace: seconds that running jobs get after a stop. Then tasks are cancelled, and threads are left running.
        stop: an `Event` of `threading` or `asyncio`. Setting it has the effect that SIGTERM has in the main thread.
        until_idle: for tests. Return as soon as no job is due and no handler of this call runs.
        on_dead: a function `hook(tx, job)` that runs in a transaction for each job that dies, in whichever worker.
            `job` is a `QueuedJob`. The writes through `tx` are applied exactly once. A hook that fails is tried again
            later, and `timeout` does not apply to it. A mapping gives each queue its own hook.

    Raises:
        TypeError, UsageError: an argument is invalid.
        NokvError: a retry cannot help, or the worker has started without the permissions for a queue. With
            `until_idle`, also an outage or lost permissions.
    """
    checked: list[AsyncQueue[V]] = checked_queues(queues, AsyncQueue, hint=WORK_HINT)
    if handler is None and isinstance(queues, Mapping):
        handlers = [_checked_handler(queues[queue]) for queue in checked]
    else:
        handlers = [_checked_handler(handler)] * len(checked)
    if not isinstance(concurrency, int) or isinstance(concurrency, bool) or concurrency < 1:
        raise UsageError(f"concurrency must be an int above 0, not {concurrency!r:.80}")
    timeout_s = None if timeout is None else checked_seconds("timeout", timeout)
    if timeout_s is not None and not timeout_s > 0:
        raise UsageError(f"timeout must be above 0 seconds, not {timeout!r}; None means no limit")
    if order not in get_args(QueueOrder):
        raise UsageError(f"order must be 'priority' or 'turns', not {order!r:.80}")
    grace_s = checked_seconds("grace", grace)
    if not grace_s >= 0:
        raise UsageError(f"grace must be 0 or more seconds, not {grace!r}")
    if stop is not None and not hasattr(stop, "is_set"):
        raise TypeError(f"stop must be an Event of threading or asyncio, not {type(stop).__name__}")

    # Notices come first, so that a backlog of jobs does not hide the deaths.
    hooks = _checked_hooks(checked, on_dead)
    served = [Served(deaths.notices, deaths.report, None) for deaths in hooks.values()]
    served += [Served(queue, one, timeout_s, hooks.get(queue)) for queue, one in zip(checked, handlers, strict=True)]
    await Worker(served, concurrency, order, stop, until_idle=until_idle).run(grace_s)


def _checked_hooks(
    queues: list[AsyncQueue[Any]], on_dead: DeadHook | Mapping[AsyncQueue[Any], DeadHook] | None
) -> dict[AsyncQueue[Any], Deaths[Any]]:
    if on_dead is None:
        return {}
    hooks = on_dead if isinstance(on_dead, Mapping) else dict.fromkeys(queues, on_dead)
    for queue, hook in hooks.items():
        if queue not in queues:
            raise UsageError(f"on_dead has a hook for {queue!r:.80}, which is not among the queues of the worker")
        if not callable(hook):
            raise TypeError(f"on_dead must be a function that takes a transaction and a job, not {type(hook).__name__}")
        check_handler(hook)
    return {queue: Deaths(queue, hook) for queue, hook in hooks.items()}


def _checked_handler[V](
    handler: Callable[[AsyncJob[V]], Awaitable[object]] | None,
) -> Callable[[AsyncJob[V]], Awaitable[object]]:
    if not callable(handler):
        raise TypeError(f"the handler must be a function that takes a job, not {type(handler).__name__}")
    check_handler(handler)
    return handler


class Worker:
    """One call of `async_work`."""

    def __init__(
        self,
        served: list[Served],
        concurrency: int,
        order: QueueOrder,
        stop: Event | None,
        *,
        until_idle: bool,
    ) -> None:
        # Constant
        self._served = served
        self._stop = stop
        self._until_idle = until_idle
        self._sigterm = Sigterm()
        self._caller = AsyncHelper("nokv-work")
        self._slots = Slots(len(served), concurrency, order, self._is_stopping)
        helpers = [AsyncHelper(f"nokv-work-{number}") for number in range(concurrency + len(served) - 1)]
        self._runners = {Runner(self._slots, helper.notify): helper for helper in helpers}
        self._followers = {one.deaths: AsyncHelper("nokv-deaths") for one in served if one.deaths is not None}

        # Volatile
        self._has_stopped = False
        self._error: BaseException | None = None
        """The first error that has ended a runner."""
        self._alive: set[Runner] = set()
        self._overdue_at: dict[str, float] = {}
        """When each running attempt exceeds its timeout, by the name of the attempt."""

    def _is_stopping(self) -> bool:
        if self._sigterm.has_arrived or (self._stop is not None and self._stop.is_set()):
            self._has_stopped = True
        return self._has_stopped

    # ---- the caller -------------------------------------------------------------------------------------------------

    async def run(self, grace_s: float) -> None:
        """Start the runners, and end them after a stop."""
        with self._sigterm:
            try:
                await self._supervise()
            except KeyboardInterrupt, SystemExit:
                await self._let_jobs_finish(grace_s)
                raise
            else:
                await self._let_jobs_finish(grace_s)
            finally:
                await self._end_runners()
        if isinstance(self._error, WrongHandler):
            raise TypeError(str(self._error))
        if self._error is not None:
            raise self._error

    async def _supervise(self) -> None:
        await self._install_hooks()
        for runner, helper in self._runners.items():
            self._alive.add(runner)
            helper.start(partial(self._serve, runner, helper), copy_context())
        self._slots.assign()
        while not await self._caller.wait_for(self._is_stopping, TICK_S):
            for name, overdue_at in self._overdue_at.copy().items():
                if overdue_at + TICK_S < self._caller.now() and self._overdue_at.pop(name, None) is not None:
                    log.warning("%s has exceeded its timeout, and keeps its claim until the handler returns", name)

    async def _install_hooks(self) -> None:
        """Wait until the deaths in this worker will reach the hooks, or until a stop."""
        for deaths, helper in self._followers.items():
            if self._until_idle:
                await deaths.install()
            else:
                helper.start(partial(self._follow, deaths, helper))

        def is_over() -> bool:
            return all(deaths.is_installed for deaths in self._followers) or self._is_stopping()

        while not await self._caller.wait_for(is_over, TICK_S):
            pass

    async def _follow(self, deaths: Deaths[Any], helper: AsyncHelper) -> None:
        """Turn the deaths of a queue into notices, also after an outage or a loss of access."""
        level = logging.WARNING
        while not self._is_stopping():
            try:
                await deaths.install()
                self._caller.notify()
                await deaths.follow(self._is_stopping)
            except Exception as error:  # noqa: BLE001 - the caller raises it
                if self._is_stopping():
                    return
                may_pass = isinstance(error, NokvError) and (deaths.is_installed or is_temporary(error))
                if not may_pass or isinstance(error, ClientClosedError):
                    self._error = self._error or error
                    self._has_stopped = True
                    return
                log.log(level, "the search for dead jobs continues after an error: %s", error)
                level = logging.INFO
                await helper.wait_for(lambda: False, DENIED_PAUSE_S)

    async def _let_jobs_finish(self, grace_s: float) -> None:
        until = self._caller.now() + grace_s
        with self._slots.lock:
            self._has_stopped = True
            tickets = [(runner.source.index, runner.ticket) for runner in self._runners if runner.ticket]
        for runner in self._slots.alone.copy():
            self._runners[runner].notify()
        log.info("the worker takes no further job, and running jobs have %g s to finish", grace_s)
        # A thread that waits at the leader cannot be interrupted. It will claim no job, but its ticket would delay
        # other workers, so delete the ticket here.
        with suppress(NokvError), deadline(LEAVE_S):
            for index, ticket in tickets:
                await self._served[index].queue._db.delete(ticket)
        if not await self._caller.wait_for(lambda: not self._slots.used, until - self._caller.now()):
            running = sum(runner.state is State.RUNNING for runner in self._runners)
            log.warning("the grace period of %g s is over; unfinished jobs: %d", grace_s, running)

    async def _end_runners(self) -> None:
        with self._slots.lock:
            self._has_stopped = True
        for helper in (*self._runners.values(), *self._followers.values()):
            helper.cancel()
        await self._caller.wait_for(lambda: not self._alive, CANCEL_S)

    # ---- the runners ------------------------------------------------------------------------------------------------

    async def _serve(self, runner: Runner, helper: AsyncHelper) -> None:
        try:
            while runner.may_take or await helper.wait_for(lambda: runner.may_take, math.inf):
                await self._take_and_run(runner)
                with self._slots.lock:
                    runner.rest()
                    if self._slots.is_drained:
                        self._has_stopped = True
                if self._has_stopped and not runner.may_take:
                    break
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            if self._error is None and not helper.is_ending:
                self._error = error
            self._has_stopped = True
            runner.rest()
        finally:
            self._alive.discard(runner)
            self._caller.notify()

    async def _take_and_run(self, runner: Runner) -> None:
        served = self._served[runner.source.index]
        jobs = await self._take(runner, served)
        if jobs is None:
            return
        (job,) = jobs
        runs_alone = job._read_history is not None and job._read_history.has_expired
        runner.begin_job(runs_alone=runs_alone)
        try:
            may_begin = not runs_alone or await self._wait_until_alone(runner, job)
        except BaseException:
            async with jobs:  # frees the job after a cancellation
                raise
        if not may_begin or self._is_stopping():
            with suppress(NokvError):  # if the job cannot be given back, its claim expires
                async with jobs:  # frees the job, and its attempt does not count
                    pass
            return
        name = f"attempt {job.attempt} of job {job.id} in {printable(served.queue._prefix)}"
        try:
            async with job:
                await self._call(served, job, name)
        except Exception:  # noqa: BLE001 - the handler is code of the program
            log.exception("%s has failed", name)

    async def _wait_until_alone(self, runner: Runner, job: AsyncJob[Any]) -> bool:
        """Wait until no other job runs. Returns False if the worker stops, or cannot keep the job.

        Another job may kill the process meanwhile, so the attempt counts only when the wait is over.
        """
        if self._slots.used == 1:
            return True
        try:
            await job._count_attempt(is_counted=False)
            runner.hold()
            await self._runners[runner].wait_for(lambda: runner.state is State.RUNNING or self._has_stopped, math.inf)
            if self._has_stopped:
                return False
            await job._count_attempt(is_counted=True)
        except NokvError as error:
            log.info("the job %s is left to the next worker: %s", job.id, error)
            return False
        return True

    async def _take(self, runner: Runner, served: Served) -> AsyncJobs[Any] | None:
        queue = served.queue
        additions = queue._additions.count
        try:
            return await queue._get_through(runner, 0 if self._until_idle else None)
        except CodecError as error:
            log.warning("%s", error)
        except TimeoutError as error:
            if not is_no_job(error):
                raise
            if self._until_idle and runner.may_take:
                # Look for deaths only now, because the request that has found no job may have caused one.
                new_notices, _ts = (0, 0) if served.deaths is None else await served.deaths.collect()
                runner.note_empty(partial(queue._may_have_job, additions), has_added_jobs=new_notices > 0)
        except ACCESS_ERRORS as error:
            if self._until_idle or not runner.source.has_started:
                raise
            await self._pause_after_denial(runner, queue, error)
        return None

    async def _pause_after_denial(self, runner: Runner, queue: AsyncQueue[Any], error: NokvError) -> None:
        """Wait without a slot. Access may return: for example, a restore adds the users of a rebuilt cluster last."""
        try:
            runner.before_wait(b"")
        except DeclinedError:
            return
        if not runner.source.is_denied:
            runner.source.is_denied = True
            log.warning("the worker has lost access to %s, and waits for it: %s", printable(queue._prefix), error)
        await self._runners[runner].wait_for(lambda: False, DENIED_PAUSE_S)

    async def _call(self, served: Served, job: AsyncJob[Any], name: str) -> None:
        timeout_s = served.timeout_s or math.inf
        overdue_at = self._caller.now() + timeout_s
        self._overdue_at[name] = overdue_at
        try:
            result = await call_handler(served.handler, job, served.timeout_s)
        except WrongHandler:
            self._has_stopped = True  # stop now, so that no other runner takes the job when it is given back
            raise
        except SystemExit as stop:
            # Count the handler's SystemExit as a failed attempt. Otherwise the job would be free again at once, and
            # would make each worker that takes it exit.
            self._has_stopped = True
            self._error = self._error or stop
            raise RuntimeError(f"the handler has raised {stop!r}") from stop
        finally:
            self._overdue_at.pop(name, None)
        if self._caller.now() > overdue_at:
            raise overdue(timeout_s)
        if result is not None:
            job.result = result
