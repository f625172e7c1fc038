"""One background task of an asynchronous client. It starts when there is work and ends when there is none.

The client uses it for work that may happen after a call has returned, such as committing secondary keys and sending
heartbeats. The twin for threads is `blocking_background`.

- `main` never runs twice at the same time, and no `wake` is lost.
- `AsyncNet.close` waits for the task, up to its timeout.
"""

import asyncio
from collections.abc import Awaitable, Callable

from nokv.client.connections.async_net import AsyncNet, settle
from nokv.client.connections.forks import Forkable, restart_after_fork


class AsyncBackgroundTask(Forkable):
    """Runs `main` after `wake`. `main` does all work and then calls `wait`, in a loop, until `wait` returns False."""

    def __init__(self, net: AsyncNet, main: Callable[[], Awaitable[None]]) -> None:
        self._net = net
        self._main = main
        self.begin_anew()
        restart_after_fork(self)
        net.on_close(self._finish)

    def begin_anew(self) -> None:
        """See Forkable. The parent does the work that it has begun."""
        self._task: asyncio.Task[None] | None = None
        self._wakeup: asyncio.Future[None] | None = None
        self._has_work = False

    def wake(self) -> None:
        """Start the task, or end its `wait`, because there is work."""
        self._has_work = True
        if self._wakeup is not None:
            settle(self._wakeup, None)
        elif self._task is None:
            self._task = self._net.spawn(self._run())

    async def wait(self, seconds: float | None) -> bool:
        """Wait for the next `wake`, up to `seconds`. None: no work is left. Returns False if `main` must return."""
        if not self._has_work:
            if seconds is None:
                self._task = None
                return False
            loop = self._net.loop
            self._wakeup = wakeup = loop.create_future()
            handle = loop.call_later(seconds, settle, wakeup, None)
            try:
                await wakeup
            finally:
                handle.cancel()
                self._wakeup = None
        self._has_work = False
        return True

    async def _run(self) -> None:
        try:
            self._has_work = False
            await self._main()
        finally:
            self._task = None

    async def _finish(self, timeout_s: float) -> None:
        """Let the task finish its work for up to `timeout_s`."""
        if self._task is not None:
            self.wake()  # the task may be sleeping
            await asyncio.wait((self._task,), timeout=timeout_s)
