"""Checks and calls the handler of `async_work`. The twin is `blocking_handler`."""

import asyncio
import builtins
import inspect
from collections.abc import Awaitable, Callable

from nokv.recipes.arguments import WORK_HINT
from nokv.recipes.errors import WrongHandler, overdue


def check_handler(handler: object) -> None:
    """Raises TypeError if the handler cannot be awaited. A plain function passes, because it may return a coroutine."""
    if inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator: remove its `yield`")


async def call_handler[T](handler: Callable[[T], Awaitable[object]], job: T, timeout_s: float | None) -> object:
    """Run a handler of the program, and return its result. It is cancelled after the timeout. It gets its own task, so
    that its context variables and cancellations do not reach the next job."""

    async def run() -> tuple[object, BaseException | None]:
        try:
            result: object = handler(job)
            if not inspect.isawaitable(result):
                kind = type(result).__name__
                raise WrongHandler(f"the handler has returned {kind}, which cannot be awaited: {WORK_HINT}")
            return await _run_returned(await result), None
        except (KeyboardInterrupt, SystemExit) as stop:  # a task that raises these ends the event loop
            return None, stop

    limit = asyncio.timeout(timeout_s)
    try:
        async with limit:
            result, stop = await asyncio.create_task(run(), name="nokv-job")
    except builtins.TimeoutError as error:
        if timeout_s is not None and limit.expired():
            raise overdue(timeout_s) from error.__cause__
        raise
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is not None and not task.cancelling():
            raise RuntimeError("the handler has awaited something that was cancelled") from error
        raise
    if stop is not None:
        raise stop
    return result


async def _run_returned(result: object) -> object:
    """Await the work that the handler has returned without `await`, and return its result. Otherwise the job would be
    finished undone.

    Raises:
        WrongHandler: the result is a generator.
    """
    while inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            await asyncio.sleep(0)  # if the handler has given the coroutine to a task, that task starts it now
            if inspect.getcoroutinestate(result) != inspect.CORO_CREATED:
                return None
        result = await result
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        text = f"the handler has returned the generator {result.__qualname__} instead of doing the job"
        raise WrongHandler(f"{text}: iterate over it in the handler")
    return result
