"""An event that signal handlers can use safely.

A handler may interrupt `threading.Event.wait` while `wait` holds the event's lock. If the handler then waits for the
same event, the program hangs. Here, waiting is one call of a C function.
"""

import threading


class Latch:
    """A one-shot event. Setting it wakes all waiting threads."""

    def __init__(self) -> None:
        self._set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def is_set(self) -> bool:
        """Whether `set` was called."""
        return self._set

    def set(self) -> None:
        """Wake all waiting threads, now and in future. Only one thread may call this."""
        if not self._set:
            self._set = True
            self._lock.release()

    def wait(self, seconds: float) -> bool:
        """Wait until `set` is called, at most `seconds`. Returns whether it was."""
        if not self._set and self._lock.acquire(timeout=min(seconds, threading.TIMEOUT_MAX)):
            self._lock.release()  # for the next thread that waits
        return self._set
