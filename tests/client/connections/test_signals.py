"""Signal handlers may interrupt a call at any point. They may use the same client, and they may raise an exception.

Python runs handlers when a function begins, and after calls of C functions. It also calls the function of
`sys.setprofile` there. So the tests put a handler at these points in turn, and a failure can be repeated.
"""

import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from types import FrameType, TracebackType

import pytest

import nokv
from nokv.runtime.variant import variant
from tests.client.fakes.fake_nodes import FakeNodes


class Interruption:
    """Calls `handler` once, at point number `at` of those in its block."""

    def __init__(self, at: int, handler: Callable[[], object]) -> None:
        self.at = at
        self.points = 0
        self._handler = handler

    def __enter__(self) -> Interruption:
        sys.setprofile(self._count)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        sys.setprofile(None)

    def _count(self, frame: FrameType, event: str, _argument: object) -> None:
        if event in ("call", "c_return") and frame.f_code is not Interruption.__exit__.__code__:
            self.points += 1
            if self.points == self.at:
                self._handler()


def interruptions(handler: Callable[[], object]) -> Iterator[Interruption]:
    """An interruption for every fifth point in turn, until one is behind the end of the block."""
    for at in count(1, 5):
        interruption = Interruption(at, handler)
        yield interruption
        if interruption.points < at:
            return


class HandlerError(Exception):
    """Raised by a handler."""


def test_a_handler_can_use_the_client_at_every_point_of_a_call(nodes: FakeNodes) -> None:
    with nokv.Client(nodes.url, max_inflight=1) as db:
        db.put(b"b", b"0")
        for interruption in interruptions(lambda: db.put(b"a", b"handler")):
            value = b"%d" % interruption.at
            with interruption:
                db.put(b"b", value)
            assert db.get_many([b"a", b"b"]) == {b"a": b"handler", b"b": value}
        assert interruption.at > 50


def test_a_handler_can_use_the_client_while_the_first_call_connects(nodes: FakeNodes) -> None:
    for at in range(1, 1000, 50):
        with nokv.Client(nodes.url, max_inflight=1) as db:
            with Interruption(at, lambda db=db: db.put(b"a", b"handler")):
                db.put(b"b", b"%d" % at)
            assert db.get_many([b"a", b"b"]) == {b"a": b"handler", b"b": b"%d" % at}


def test_the_client_stays_usable_after_a_handler_has_raised_at_any_point(nodes: FakeNodes) -> None:
    """The client must also stay usable for other threads."""

    def fail() -> None:
        raise HandlerError

    with nokv.Client(nodes.url, max_inflight=1) as db:
        db.put(b"a", b"0")
        for interruption in interruptions(fail):
            with suppress(HandlerError), interruption:
                db.put(b"a", b"1")
            thread = threading.Thread(target=db.put, args=(b"b", b"%d" % interruption.at))
            thread.start()
            thread.join()
            assert db.get(b"b") == b"%d" % interruption.at
        assert interruption.at > (50 if variant() == "compiled" else 100)  # compiled functions have no points


def test_a_handler_can_close_the_client(nodes: FakeNodes) -> None:
    """Closing the client in a signal handler does not wait for the call that the handler has interrupted."""
    for at in range(50, 200, 10):
        db = nokv.Client(nodes.url)
        db.put(b"a", b"0")
        began = time.monotonic()
        with suppress(nokv.ClientClosedError), Interruption(at, lambda db=db: db.close(timeout=100)):
            db.put(b"a", b"1")
        assert time.monotonic() - began < 50


def test_real_signals_do_not_disturb_calls(nodes: FakeNodes) -> None:
    handled = 0
    ready = threading.Event()
    ready.set()

    with nokv.Client(nodes.url) as db:

        def handle(_signal: int, _frame: object) -> None:
            nonlocal handled
            db.add(b"handler")
            handled += 1
            ready.set()

        def send() -> None:
            while handled < 30:
                assert ready.wait(30)
                ready.clear()
                signal.pthread_kill(main, signal.SIGUSR1)

        before = signal.signal(signal.SIGUSR1, handle)
        main = threading.get_ident()
        thread = threading.Thread(target=send)
        thread.start()
        calls = 0
        while handled < 30:
            calls += 1
            assert db.add(b"main") == calls
        thread.join()
        signal.signal(signal.SIGUSR1, before)
        assert db.get(b"handler") == b"%d" % handled


def test_an_rlock_is_free_after_real_signals_whose_handler_raises() -> None:
    """The client relies on this. Only a real signal can arrive between `__enter__` and the block."""

    def fail(_signal: int, _frame: object) -> None:
        raise HandlerError

    lock = threading.RLock()
    before = signal.signal(signal.SIGVTALRM, fail)
    try:
        for _ in range(50):
            with suppress(HandlerError):
                signal.setitimer(signal.ITIMER_VIRTUAL, 1e-4)
                while True:
                    with lock:
                        pass
            with pytest.raises(RuntimeError, match="un-acquired"):
                lock.release()
    finally:
        signal.signal(signal.SIGVTALRM, before)
