"""Runs a function in a background task. The twin for threads is `blocking_helper`.

The task does not inherit the deadline of the block that starts it.
"""

import asyncio
import builtins
import threading
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Final

from nokv.client.hooks import background_context

END_S: Final = 2.0
"""How long `join` waits. The wait is limited because `main` may be stuck in a request that gets no answer."""
CANCEL_S: Final = END_S
"""How long to wait after `cancel`, so that the task can clean up."""
NEVER_S: Final = 1e9
"""The delay of a timer that is not meant to fire."""


_running: Final[set[asyncio.Task[None]]] = set()
"""Keeps the running tasks alive, because a loop has only weak references to its tasks."""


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
        """Begin the work. If `main` calls code of the program, pass a copy of the program's context."""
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

    @contextmanager
    def on_loop_close(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call `callback` if the loop is closed during the block, as happens to a task that nobody cancels."""
        # A loop has no hook for this event, but it drops its timers when it closes.
        loop = self._loop
        notice = weakref.finalize(loop.call_later(NEVER_S, bool), lambda: callback() if loop.is_closed() else None)
        notice.atexit = False
        try:
            yield
        finally:
            if (pending := notice.detach()) is not None:
                pending[0].cancel()

    def notify(self) -> None:
        """Make every `wait_for` check its condition again."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds or `end` is called, at most `seconds`. Returns whether it holds."""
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
