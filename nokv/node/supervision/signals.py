"""Makes signals readable like a socket, so that the supervisor can wait for them together with its pipes.

A signal handler that did real work could see half-changed state. Here the handler does nothing, and the main loop acts
on the signal.

- Use it in the main thread only. The previous handlers and wakeup descriptor are restored at the end.
"""

import signal
import socket
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

_Handler = Callable[[int, FrameType | None], Any] | int | None


class SignalInbox:
    """A context manager that writes the given signals to a socket; see `fileno`."""

    def __init__(self, numbers: Iterable[int]) -> None:
        self._numbers = tuple(numbers)
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

        self._handlers: list[tuple[int, _Handler]] = []
        self._wakeup_fd = -1

    def __enter__(self) -> SignalInbox:
        self._wakeup_fd = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        for number in self._numbers:
            self._handlers.append((number, signal.signal(number, _do_nothing)))
        return self

    def __exit__(self, *_exc: object) -> None:
        for number, handler in self._handlers:
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._wakeup_fd)
        self._reader.close()
        self._writer.close()

    def fileno(self) -> int:
        """The descriptor that becomes readable when a signal arrives."""
        return self._reader.fileno()

    def take(self) -> bytes:
        """The numbers of the signals that have arrived, in order, one byte each."""
        try:
            return self._reader.recv(4096)
        except BlockingIOError:
            return b""


def _do_nothing(_number: int, _frame: FrameType | None) -> None:
    """Do nothing, because Python has already written the number to the wakeup descriptor."""
