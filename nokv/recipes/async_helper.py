"""A background task that works for a recipe. The twin for threads is `blocking_helper`.

The task does not inherit the deadline of the block that starts it.
"""

import asyncio
import builtins
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from typing import Final, TypeVar

from nokv.client.hooks import background_context
from nokv.recipes.arguments import WORK_HINT
from nokv.recipes.errors import WrongHandler, overdue

END_S: Final = 2.0
"""How long `join` waits. A request that is not answered may take longer."""
CANCEL_S: Final = END_S
"""How long to wait after `cancel`, so that the task can clean up."""

T = TypeVar("T")

_running: Final[set["asyncio.Task[None]"]] = set()
"""A loop keeps only weak references to its tasks."""


class AsyncHelper:
    """Runs `main` once. `main` returns soon after `end` was called."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.is_ending = False

    def now(self) -> float:
        """The loop's clock, in seconds. It only moves forward."""
        return self._loop.time()

    def is_loop_closed(self) -> bool:
        """Whether the event loop is closed, so that `main` does not run any more."""
        return self._loop.is_closed()

    @staticmethod
    def caller() -> object:
        """The task that runs, or else the thread."""
        with suppress(RuntimeError):
            return asyncio.current_task() or threading.current_thread()
        return threading.current_thread()

    def start(self, main: Callable[[], Awaitable[None]], context: Context | None = None) -> None:
        """Begin the work. Code of the program needs a copy of the program's `context`."""
        if context is None:
            context = background_context()

        async def run() -> None:
            await main()

        self._task = self._loop.create_task(run(), name=self._name, context=context)
        _running.add(self._task)
        self._task.add_done_callback(_running.discard)

    def start_later(self, delay_s: float, main: Callable[[], Awaitable[None]]) -> None:
        """Begin the work after a delay, unless `end` is called first."""
        self._timer = self._loop.call_later(max(0.0, delay_s), self.start, main, context=background_context())

    def notify(self) -> None:
        """Make every `wait_for` check its condition again."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds or the helper is to end, at most `seconds`. Returns whether it holds."""
        with suppress(builtins.TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                while not condition() and not self.is_ending:
                    await self._changed.wait()
        return condition()

    def end(self) -> None:
        """Tell `main` to return."""
        self.is_ending = True
        if self._timer is not None:
            self._timer.cancel()
        self.notify()

    def cancel(self) -> None:
        """As `end`, and interrupt `main`."""
        self.end()
        if self._task is not None:
            self._task.cancel()

    async def join(self) -> None:
        """Wait for the end of `main`."""
        task = self._task
        if task is not None and task is not asyncio.current_task() and not self.is_loop_closed():
            await asyncio.wait((task,), timeout=END_S)
            task.cancel()


def check_handler(handler: object) -> None:
    """Raises TypeError if the handler cannot be awaited. A plain function passes, because it may return a coroutine."""
    if inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator: remove its `yield`")


async def call_handler(handler: Callable[[T], Awaitable[object]], job: T, timeout_s: float | None) -> None:
    """Run a handler of the program, and cancel it after the timeout. It gets its own task, so that its context
    variables and cancellations do not reach the next job."""

    async def run() -> BaseException | None:
        try:
            result: object = handler(job)
            if not inspect.isawaitable(result):
                kind = type(result).__name__
                raise WrongHandler(f"the handler has returned {kind}, which cannot be awaited: {WORK_HINT}")
            await result
        except (KeyboardInterrupt, SystemExit) as stop:  # a task that raises these ends the event loop
            return stop
        return None

    limit = asyncio.timeout(timeout_s)
    try:
        async with limit:
            stop = await asyncio.create_task(run(), name="nokv-job")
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
