"""Lets connections run on every loop of asyncio. The default loop of Windows has no `add_reader`, so a thread waits for
the descriptors in its place, as in pyzmq and AnyIO.

- The thread only waits. All callbacks, and so all calls of libzmq, run in the loop.
- The thread runs while a descriptor is watched. It refers to the callbacks only weakly, so it also ends when a client
  is dropped without being closed.
- A callback may be called although its descriptor is not readable.
"""

import asyncio
import selectors
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import finalize, ref

from nokv.runtime.hidden_threads import start_hidden

Selector: Final[type[selectors.BaseSelector]] = getattr(selectors, "PollSelector", selectors.SelectSelector)
"""Unlike epoll and kqueue, these keep no state in the kernel about descriptors that are closed meanwhile."""


class SocketLoop:
    """See connection.Loop. A loop that can watch descriptors calls the callbacks directly."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread: _ReaderThread | None = None
        self.call_soon = loop.call_soon
        self.call_later = loop.call_later

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        """Call `callback` whenever the descriptor is readable.

        Raises:
            OSError: the thread is needed and cannot be started.
        """
        try:
            self._loop.add_reader(descriptor, callback)
        except NotImplementedError:
            if self._thread is None:
                self._thread = _ReaderThread(self._loop)
            self._thread.add(descriptor, callback)

    def remove_reader(self, descriptor: int) -> None:
        """Undo `add_reader`. The descriptor may be closed at once."""
        if self._thread is None:
            self._loop.remove_reader(descriptor)
            return
        self._thread.remove(descriptor)
        if not self._thread.callbacks:
            self._thread.stop()
            self._thread = None


class _ReaderThread:
    """The loop's side of the thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.callbacks: dict[int, Callable[[], object]] = {}
        self._awaited: set[int] = set()
        """The descriptors for which the thread waits. The thread removes a readable descriptor, and the loop adds it
        again after its callback."""
        self._waker, wakeups = socket.socketpair()
        self.stop = finalize(self, self._waker.close)
        self._waker.setblocking(False)
        if self._waker.family in (socket.AF_INET, socket.AF_INET6):  # on Windows, the pair is a TCP connection
            self._waker.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        report = partial(_report, loop, ref(self))
        if not start_hidden(partial(_report_readable, self._awaited, wakeups, report)):
            wakeups.close()
            self.stop()
            raise OSError("no thread can be started")

    def add(self, descriptor: int, callback: Callable[[], object]) -> None:
        self.callbacks[descriptor] = callback
        self._awaited.add(descriptor)
        self._wake()

    def remove(self, descriptor: int) -> None:
        del self.callbacks[descriptor]
        self._awaited.discard(descriptor)
        self._wake()

    def run_callback(self, descriptor: int) -> None:
        try:
            if descriptor in self.callbacks:
                self.callbacks[descriptor]()
        finally:
            if descriptor in self.callbacks:  # the callback may have closed its connection
                self._awaited.add(descriptor)
                self._wake()

    def _wake(self) -> None:
        with suppress(OSError):  # enough wakeups are pending, or the thread has ended because the loop is closed
            self._waker.send(b"\0")


def _report(loop: asyncio.AbstractEventLoop, reference: ref[_ReaderThread], descriptor: int) -> None:
    """Pass a readable descriptor to the loop. Raises RuntimeError if the loop is closed."""

    def run_callback() -> None:
        if (thread := reference()) is not None:
            thread.run_callback(descriptor)

    loop.call_soon_threadsafe(run_callback)


def _report_readable(awaited: set[int], wakeups: socket.socket, report: Callable[[int], object]) -> None:
    """The work of the thread. It ends when the other end of `wakeups` or the loop is closed."""
    wakeups.setblocking(False)
    with wakeups, suppress(ConnectionError, RuntimeError):
        while True:
            for descriptor in _wait(awaited.copy(), wakeups.fileno()):
                awaited.discard(descriptor)
                report(descriptor)
            with suppress(BlockingIOError):
                if not wakeups.recv(4096):
                    return


def _wait(descriptors: set[int], wakeups: int) -> set[int]:
    """Wait until `wakeups` or one of the descriptors is readable. Returns the descriptors that may be readable."""
    with Selector() as selector:
        for descriptor in {wakeups, *descriptors}:
            selector.register(descriptor, selectors.EVENT_READ)
        try:
            return {key.fd for key, _events in selector.select()} - {wakeups}
        except OSError, ValueError:  # a descriptor was closed meanwhile, or there are more than `select` accepts
            return descriptors
