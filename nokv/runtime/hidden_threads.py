"""Starts threads that the surrounding program does not notice, like the threads of libzmq.

- `threading` does not list them, so they do not block a program that joins all its threads. Their work must not log,
  because a log record registers its thread with `threading`.
- They receive no signals.
- They are operating system threads even with gevent or eventlet, so their work may block.
"""

import _thread
import signal
import sys
from collections.abc import Callable
from typing import Any


def start_hidden(work: Callable[[], None]) -> bool:
    """Run `work` in a new thread. Returns False if the process is ending, or cannot start another thread."""
    try:
        _original("start_new_thread")(_run, (work,))
    except RuntimeError:
        return False
    return True


def pause(seconds: float) -> None:
    """Wait in real time. This function waits on a lock, because the tests of a program may have replaced
    `time.sleep`."""
    lock = _original("allocate_lock")()
    lock.acquire()
    lock.acquire(timeout=seconds)


def _run(work: Callable[[], None]) -> None:
    if sys.platform != "win32":
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    work()


def _original(name: str) -> Any:
    """A function of `_thread`, even if a library has replaced it."""
    function = getattr(_thread, name)
    library = function.__module__.partition(".")[0]
    if library == "gevent":
        return sys.modules["gevent.monkey"].get_original("_thread", name)
    if library == "eventlet":
        return getattr(sys.modules["eventlet.patcher"].original("_thread"), name)
    return function
