"""One background task of an asynchronous client. It starts when there is work and ends when there is none.

The client uses it for work that may happen after a call has returned, such as committing secondary keys and sending
heartbeats. The twin for threads is `blocking_task`.

- `step` never runs twice at the same time, and no `wake` is lost.
- `AsyncNet.close` waits for the task, up to its timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable

from nokv.client.base.forks import Forkable
from nokv.client.connections.async_net import AsyncNet


class AsyncBackgroundTask(Forkable):
    """Runs `step` after `wake`. `step` returns the seconds until it must run again, or None if no work is left."""

    def __init__(self, net: AsyncNet, step: Callable[[], Awaitable[float | None]]) -> None:
        self._net = net
        self._step = step
        self.begin_anew()
        net.restart_with(self)
        net.on_close(self._finish)

    def begin_anew(self) -> None:
        """See Forkable. The parent does the work that it has begun."""
        self._task: asyncio.Task[None] | None = None
        self._has_work = asyncio.Event()
        self.is_sleeping = False
        """Whether `step` will run again without a `wake`."""

    def wake(self) -> None:
        """Start the task, or end its sleep, because there is work."""
        self._has_work.set()
        if self._task is None:
            self._task = self._net.spawn(self._run())

    async def _run(self) -> None:
        try:
            while self._has_work.is_set():
                self._has_work.clear()
                if (delay_s := await self._step()) is not None:
                    self.is_sleeping = True
                    timer = self._net.loop.call_later(delay_s, self._has_work.set)
                    await self._has_work.wait()
                    timer.cancel()
                    self.is_sleeping = False
        finally:
            self._task = None

    async def _finish(self, timeout_s: float) -> None:
        """Let the task finish its work for up to `timeout_s`."""
        if self._task is not None:
            self.wake()  # the task may be sleeping
            await asyncio.wait((self._task,), timeout=timeout_s)
