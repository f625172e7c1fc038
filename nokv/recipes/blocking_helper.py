"""A background thread that works for a recipe. The twin for event loops is `async_helper`."""

import threading
import time
from collections.abc import Callable
from typing import Final

END_S: Final = 2.0
"""How long `join` waits. A request that is not answered may take longer."""


class BlockingHelper:
    """Runs `main` once. `main` returns soon after `end` was called."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._changed = threading.Condition()
        self._thread: threading.Thread | None = None
        self.is_ending = False

    @staticmethod
    def now() -> float:
        """A clock that only moves forward, in seconds."""
        return time.monotonic()

    def start(self, main: Callable[[], None]) -> None:
        """Begin the work."""
        self._thread = threading.Thread(target=main, name=self._name, daemon=True)
        self._thread.start()

    def notify(self) -> None:
        """Make every `wait_for` check its condition again."""
        with self._changed:
            self._changed.notify_all()

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds or the helper is to end, at most `seconds`. Returns whether it holds."""
        with self._changed:
            timeout_s = min(max(0.0, seconds), threading.TIMEOUT_MAX)
            self._changed.wait_for(lambda: condition() or self.is_ending, timeout_s)
        return condition()

    def end(self) -> None:
        """Tell `main` to return."""
        self.is_ending = True
        self.notify()

    def join(self) -> None:
        """Wait for the end of `main`."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(END_S)
