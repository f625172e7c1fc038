"""The smallest event loop that connections can run on. A thread of a blocking client runs it while it waits for
answers, so both clients have the same links and sockets, and a blocking client does not load asyncio."""

import math
import select
import time
from collections import deque
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any, Final

import zmq

from nokv.client.base.forks import Forkable, restart_after_fork
from nokv.client.base.latch import Latch
from nokv.client.connections.zmq_socket import POLLIN
from nokv.client.errors import ClientForkedError

POLL_MS_MAX: Final = 100
"""A thread that waits for sockets checks at this interval whether the client was closed. Nothing else can wake it."""


class _Timer:
    def __init__(self, callback: Callable[[], object], timers: dict[_Timer, float]) -> None:
        self.callback = callback
        self._timers = timers

    def cancel(self) -> None:
        self._timers.pop(self, None)


class ThreadLoop(Forkable):
    """See connection.Loop."""

    def __init__(self, closed: Latch) -> None:
        self._closed = closed
        self._is_forked = False
        self._ready: deque[Callable[[], object]] = deque()
        self._readers: dict[object, Callable[[], object]] = {}
        self._timers: dict[_Timer, float] = {}
        # Prefer `select.poll`, because libzmq polls twice for each wait. libzmq's poller is the fallback on Windows,
        # and if gevent or eventlet has replaced `poll`.
        poll = getattr(select, "poll", None)
        self._poller: Any = poll() if isinstance(poll, BuiltinFunctionType) else zmq.Poller()
        self.call_soon = self._ready.append
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. If a signal handler has forked, the interrupted request belongs to the parent."""
        self._is_forked = True

    def call_later(self, delay_s: float, callback: Callable[[], object]) -> _Timer:
        """Call `callback` after a delay; see `expire`."""
        timer = _Timer(callback, self._timers)
        self._timers[timer] = time.monotonic() + delay_s
        return timer

    def expire(self, now: float) -> float:
        """Pass the timers that are due to the next `run_once`. Returns when the next one is due."""
        if not self._timers:
            return math.inf
        for timer, due in list(self._timers.items()):
            if due <= now:
                del self._timers[timer]
                self._ready.append(timer.callback)
        return min(self._timers.values(), default=math.inf)

    def add_reader(self, descriptor: int, callback: Callable[[], object]) -> None:
        """Call `callback` whenever the descriptor is readable."""
        self._readers[descriptor] = callback
        self._poller.register(descriptor, POLLIN)

    def remove_reader(self, descriptor: int) -> None:
        """Undo `add_reader`."""
        self._poller.unregister(descriptor)
        del self._readers[descriptor]

    def run_once(self, wait_s: float) -> None:
        """Wait up to `wait_s` for events, and process them.

        Raises:
            ClientForkedError: this is the child of a fork.
        """
        ready = self._ready
        wait_ms = 0 if ready or wait_s <= 0 else POLL_MS_MAX if wait_s * 1000 > POLL_MS_MAX else int(wait_s * 1000) + 1
        if self._readers:
            for descriptor, _events in self._poller.poll(wait_ms):
                ready.append(self._readers[descriptor])
        elif wait_ms:
            self._closed.wait(wait_ms / 1000)
        while ready and not self._is_forked:
            ready.popleft()()
        if self._is_forked:
            raise ClientForkedError("the process was forked during this call, which only the parent continues")
