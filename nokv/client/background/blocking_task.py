"""One background thread of a blocking client. It starts when there is work and ends after IDLE_S without any.

A commit returns as soon as it is decided, and this thread processes the remaining keys. The twin for event loops is
`async_task`.

- `step` never runs twice at the same time, and no `wake` is lost.
- `BlockingNet.close` waits for the thread, up to its timeout.
- The thread is a daemon. It does not keep the process alive, and it keeps a dropped client alive for at most IDLE_S.
- If nodes are reached by function calls (`BlockingNet.is_direct`), there is no thread. `wake` does the work before it
  returns, and work that would have to wait is dropped.
"""

import threading
from collections.abc import Callable
from contextvars import Context
from typing import Final

from nokv.client.background.blocking_helper import BlockingHelper
from nokv.client.base.forks import Forkable, restart_after_fork
from nokv.client.connections.blocking_net import BlockingNet

IDLE_S: Final = 1.0
"""How long the thread waits for more work. Reusing the thread saves the 100 µs that a new thread takes to start."""


class BlockingBackgroundTask(Forkable):
    """Runs `step` after `wake`. `step` returns the seconds until it must run again, or None if no work is left."""

    def __init__(self, net: BlockingNet, step: Callable[[], float | None]) -> None:
        # Constant
        self._net = net
        self._step = step

        self.begin_anew()
        restart_after_fork(self)
        net.on_close(self._finish)

    def begin_anew(self) -> None:
        """See Forkable. The parent does the work that it has begun."""
        self._running = threading.Lock()
        """This lock is held while `step` runs. Unlike a flag, it is tested and set in one step. That matters because a
        signal handler may interrupt `wake` and call `wake` again."""

        # Protected by the lock. Use `with self._lock`: an exception from a signal handler can make `with` of a
        # condition leave its lock taken.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._idle = True
        self._has_work = False
        self._closing = False
        self.is_sleeping = False
        """Whether `step` will run again without a `wake`."""

    def wake(self) -> None:
        """Start the thread, or end its sleep, because there is work."""
        with self._lock:
            self._has_work = True
            self._idle = False
            self._changed.notify_all()
            if not self._running.locked() and not self._net.is_direct:
                BlockingHelper("nokv-helper").start(self._run, Context())
        if self._net.is_direct:
            self._run()

    def _wait(self, seconds: float | None) -> bool:
        """Wait up to `seconds` for the next `wake`. Returns False if the thread must end.

        `seconds` is None if no work is left. The thread then waits for IDLE_S.
        """
        with self._lock:
            if not self._has_work:
                self._idle = seconds is None
                self._changed.notify_all()
                if not self._closing and not self._net.is_direct:
                    timeout_s = IDLE_S if seconds is None else seconds
                    self.is_sleeping = seconds is not None
                    self._changed.wait_for(lambda: self._has_work or self._closing, timeout_s)
                    self.is_sleeping = False
                if not self._has_work and (seconds is None or self._closing or self._net.is_direct):
                    self._end()
                    return False
            self._has_work = False
            self._idle = False
            return True

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):
            return  # the running `step` will see the work
        try:
            while self._wait(self._step()):
                pass
        except BaseException:
            with self._lock:
                self._end()
            raise

    def _end(self) -> None:
        self._running.release()
        self._idle = True
        self._changed.notify_all()

    def _finish(self, timeout_s: float) -> None:
        """Let the thread finish its work for up to `timeout_s`."""
        with self._lock:
            if not self._idle:
                self._has_work = True  # the thread may be sleeping
                self._changed.notify_all()
            self._changed.wait_for(lambda: self._idle, timeout_s)
            self._closing = True
            self._changed.notify_all()
