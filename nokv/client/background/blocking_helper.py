"""Runs a function in a background thread. The twin for event loops is `async_helper`."""

import os
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from contextvars import Context
from typing import Final

from nokv.client.base.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.hooks import background_context

END_S: Final = 2.0
"""How long `join` waits. The wait is limited because `main` may be stuck in a request that gets no answer."""
CANCEL_S: Final = 0.2
"""How long to wait after `cancel`. A thread that takes longer is blocked, and ends by itself later."""


class BlockingHelper:
    """Runs `main` once. `main` returns soon after `end` was called."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.is_ending = False
        # These dicts are keyed by process id, because the child of a fork can use neither the threads nor the locks of
        # its parent.
        self._threads: dict[int, threading.Thread] = {}
        self._waits: dict[int, tuple[threading.RLock, threading.Condition]] = {}
        """The lock and the condition of `wait_for`. Its first call adds them, because most helpers never wait."""

    now = staticmethod(time.monotonic)
    """A clock that only moves forward, in seconds."""
    is_loop_closed = staticmethod(lambda: False)

    @staticmethod
    def on_loop_close(_callback: Callable[[], None]) -> nullcontext[None]:
        """A thread has no event loop, so the callback is never called."""
        return nullcontext()

    @staticmethod
    def caller() -> object:
        """The thread that runs."""
        return threading.current_thread()

    def start(self, main: Callable[[], None], context: Context | None = None) -> None:
        """Begin the work. If `main` calls code of the program, pass a copy of the program's context."""
        if context is None:
            context = background_context()
        thread = threading.Thread(target=context.run, args=(main,), name=self._name, daemon=True)
        self._threads[os.getpid()] = thread
        thread.start()

    def start_later(self, delay_s: float, main: Callable[[], None]) -> None:
        """Begin the work after a delay, unless `end` is called first. The helper has no thread during the delay."""
        _starter.add(self, self.now() + delay_s, main)

    def notify(self) -> None:
        """Make every `wait_for` check its condition again."""
        if self._waits and (wait := self._waits.get(os.getpid())):
            lock, changed = wait
            with lock:
                changed.notify_all()

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait until a condition holds or `end` is called, at most `seconds`. Returns whether it holds."""
        new = threading.RLock()
        lock, changed = self._waits.setdefault(os.getpid(), (new, threading.Condition(new)))
        with lock:
            timeout_s = min(max(0.0, seconds), threading.TIMEOUT_MAX)
            changed.wait_for(lambda: condition() or self.is_ending, timeout_s)
        return condition()

    def end(self) -> None:
        """Tell `main` to return."""
        self.is_ending = True
        _starter.waiting.pop(self, None)
        self.notify()

    cancel = end
    """The same as `end`, because a thread cannot be interrupted."""

    def is_running(self) -> bool:
        """Whether `main` runs in this process."""
        thread = self._threads.get(os.getpid())
        return thread is not None and thread.is_alive()

    def join(self, timeout_s: float = END_S) -> None:
        """Wait for the end of `main`."""
        thread = self._threads.get(os.getpid())
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout_s)


class _Starter(Forkable):
    """Starts the helpers of a process when they are due. Its thread ends when it wakes and no helper waits."""

    def __init__(self) -> None:
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The helpers belong to the parent."""
        self.waiting: dict[BlockingHelper, tuple[float, Callable[[], None]]] = {}
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._wakes_at: float | None = None
        """When the starter's thread wakes next, or None if no such thread runs."""

    def add(self, helper: BlockingHelper, due: float, main: Callable[[], None]) -> None:
        """Start a helper at the time `due` of the monotonic clock."""
        notice_fork()
        with self._lock:
            self.waiting[helper] = due, main
            if self._wakes_at is None:
                BlockingHelper("nokv-timer").start(self._run)
                self._wakes_at = due
            elif due < self._wakes_at:
                self._wakes_at = due
                self._changed.notify()

    def _run(self) -> None:
        with self._lock:
            while self._wakes_at is not None:
                self._changed.wait(min(max(0.0, self._wakes_at - time.monotonic()), threading.TIMEOUT_MAX))
                if (now := time.monotonic()) < self._wakes_at:
                    continue
                for helper, (due, main) in self.waiting.copy().items():
                    if due <= now and self.waiting.pop(helper, None) is not None:
                        with suppress(RuntimeError):  # no thread can start while the interpreter exits
                            helper.start(main)
                self._wakes_at = min((due for due, _main in self.waiting.copy().values()), default=None)


_starter: Final = _Starter()
