"""A background thread that works for a recipe. The twin for event loops is `async_helper`."""

import threading
import time
from collections.abc import Callable
from contextvars import Context
from typing import Final

from nokv.client.connections.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.connections.guard import Guard

END_S: Final = 2.0
"""How long `join` waits. A request that is not answered may take longer."""


class BlockingHelper(Forkable):
    """Runs `main` once. `main` returns soon after `end` was called."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.is_ending = False
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The thread belongs to the parent."""
        self._guard = Guard()
        self._changed = self._guard.condition()
        self._thread: threading.Thread | None = None

    @staticmethod
    def now() -> float:
        """A clock that only moves forward, in seconds."""
        return time.monotonic()

    @staticmethod
    def caller() -> object:
        """The thread that runs."""
        return threading.current_thread()

    def start(self, main: Callable[[], None]) -> None:
        """Begin the work."""
        self._thread = threading.Thread(target=Context().run, args=(main,), name=self._name, daemon=True)
        self._thread.start()

    def notify(self) -> None:
        """Make every `wait_for` check its condition again."""
        with self._guard:
            self._changed.notify_all()

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds or the helper is to end, at most `seconds`. Returns whether it holds."""
        with self._guard:
            timeout_s = min(max(0.0, seconds), threading.TIMEOUT_MAX)
            self._changed.wait_for(lambda: condition() or self.is_ending, timeout_s)
        return condition()

    def end(self) -> None:
        """Tell `main` to return."""
        notice_fork()
        self.is_ending = True
        self.notify()

    def join(self) -> None:
        """Wait for the end of `main`."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(END_S)
