"""Notices SIGTERM during a block, so that a worker can finish its jobs before the process ends."""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType


class Sigterm:
    """A block in which SIGTERM sets `has_arrived` instead of ending the process. It has no effect outside the main
    thread.

    The former handler is called too, because it may belong to a web server or another worker in the same event loop.
    The blocks of several tasks may end in any order.
    """

    def __init__(self) -> None:
        self.has_arrived = False
        self._former: Callable[[int, FrameType | None], object] | int | None = None
        self._open_in_pid = 0

    def __enter__(self) -> None:
        self._open_in_pid = os.getpid()
        self._former = signal.getsignal(signal.SIGTERM)
        if self._former is not None:  # None means a handler that was installed from C, which Python could not restore
            with suppress(ValueError):  # only the main thread may install a handler
                signal.signal(signal.SIGTERM, self)

    def __exit__(self, *_error: object) -> None:
        self._open_in_pid = 0
        self._restore()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self.has_arrived = True
        # If the block is not open in this process, as in the child of a fork, nothing reads `has_arrived`. So restore
        # the former handler, and raise the signal again.
        if self._restore():
            signal.raise_signal(number)
        elif callable(self._former):
            self._former(number, frame)

    def _restore(self) -> bool:
        """Remove this handler if it is the current one and its block is over. Returns whether it was removed."""
        is_current = signal.getsignal(signal.SIGTERM) is self
        if self._open_in_pid == os.getpid() or not is_current:
            return False
        signal.signal(signal.SIGTERM, self._former)
        if isinstance(self._former, Sigterm):
            self._former._restore()
        return True
