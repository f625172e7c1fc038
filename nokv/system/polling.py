"""Waits for descriptors, and wakes a loop that waits. Linux has epoll and eventfd.

The portable form uses poll and a pipe. It does not use kqueue, because a loop watches few descriptors, and because
tests on Linux can run poll.
"""

import os
import select
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from nokv.system import IS_LINUX

READABLE: Final = select.POLLIN
WRITABLE: Final = select.POLLOUT
"""Events. epoll has the same values."""


class HasDescriptor(Protocol):
    def fileno(self) -> int: ...


class Poller(Protocol):
    """A set of watched descriptors. A descriptor is reported for as long as it is ready."""

    def register(self, fd: int | HasDescriptor, events: int, /) -> None: ...
    def modify(self, fd: int | HasDescriptor, events: int, /) -> None: ...
    def unregister(self, fd: int | HasDescriptor, /) -> None: ...
    def close(self) -> None: ...

    def poll(self, timeout_s: float, most: int, /) -> list[tuple[int, int]]:
        """Wait, and return ready descriptors with their events. Those beyond `most` may wait for the next call."""
        ...


if sys.platform == "linux" and IS_LINUX:

    def _open_signal() -> tuple[int, Callable[[], None], Callable[[], object]]:
        fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        return fd, partial(os.eventfd_write, fd, 1), partial(os.eventfd_read, fd)

    def new_poller() -> Poller:
        return select.epoll()  # looked up late, because gevent removes it from the module

else:
    _PIPE_BYTES: Final = 1 << 16
    """The capacity of a pipe, so that one read empties it."""

    def _open_signal() -> tuple[int, Callable[[], None], Callable[[], object]]:
        def write() -> None:
            with suppress(BlockingIOError):  # a full pipe is readable already
                os.write(writer, b"\0")

        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)
        return reader, write, partial(os.read, reader, _PIPE_BYTES)

    class _PortablePoller:
        def __init__(self) -> None:
            self._poll: Final = select.poll()
            self.register: Final = self._poll.register
            self.modify: Final = self._poll.modify
            self.unregister: Final = self._poll.unregister

        def poll(self, timeout_s: float, most: int, /) -> list[tuple[int, int]]:
            return self._poll.poll(round(timeout_s * 1000))

        def close(self) -> None:
            pass

    def new_poller() -> Poller:
        return _PortablePoller()


class WakeUp:
    """A descriptor that is readable from `set` until `take` or `clear`. It lasts as long as the process.

    Signal handlers and other threads may call `set`. `take` raises BlockingIOError if the descriptor is not set.
    """

    def __init__(self) -> None:
        self.fd, self.set, self.take = _open_signal()

    def clear(self) -> None:
        """Make `fd` unreadable, whether it is set or not."""
        with suppress(BlockingIOError):
            self.take()
