"""Starts processes that end when their parent dies, however that happens, and that survive early signals.

A parent starts a child in a `child_options` block. The child calls `follow_parent` when it has installed its handlers
for REQUESTS, which would have ended it before.

- On Linux, the child prepares both between fork and exec, and the kernel kills it.
- macOS has no such signal, and Python code is not safe there after a fork. So the child inherits a signal mask, and one
  of its threads watches the parent. A stopped child ends when it continues. Until then it holds the lock of its data
  directory, so no successor can use its files.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from nokv.system import IS_LINUX

REQUESTS: Final = (signal.SIGHUP, signal.SIGUSR1)


def ignore_requests() -> None:
    """Ignore REQUESTS in this process, and in the program that replaces it."""
    for number in REQUESTS:
        signal.signal(number, signal.SIG_IGN)


if sys.platform == "linux" and IS_LINUX:
    import ctypes

    _PR_SET_PDEATHSIG: Final = 1
    _LIBC: Final = ctypes.CDLL(None, use_errno=True)

    def die_with_parent(parent_pid: int) -> None:
        """Be killed when the thread that started this process ends. Exit now if `parent_pid` has already ended."""
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent_pid:  # the parent ended before the call above took effect
            os._exit(1)

    @contextmanager
    def child_options(environ: Mapping[str, str]) -> Iterator[dict[str, Any]]:
        """The options for a `subprocess.Popen` in the block, including the child's environment."""
        parent_pid = os.getpid()

        def before_exec() -> None:
            ignore_requests()
            die_with_parent(parent_pid)

        yield {"env": environ, "preexec_fn": before_exec}

    def follow_parent() -> None:
        """Begin to receive REQUESTS, and end with the parent."""

else:
    _PARENT_VARIABLE: Final = "_NOKV_PARENT_PID"
    _WATCH_S: Final = 0.05

    def die_with_parent(parent_pid: int) -> None:
        def watch() -> None:
            while os.getppid() == parent_pid:
                time.sleep(_WATCH_S)
            os.kill(os.getpid(), signal.SIGKILL)

        if os.getppid() != parent_pid:
            os._exit(1)
        threading.Thread(target=watch, name="watch-parent", daemon=True).start()

    @contextmanager
    def child_options(environ: Mapping[str, str]) -> Iterator[dict[str, Any]]:
        before = signal.pthread_sigmask(signal.SIG_BLOCK, REQUESTS)
        try:
            yield {"env": {**environ, _PARENT_VARIABLE: str(os.getpid())}}
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    def follow_parent() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, REQUESTS)
        if parent_pid := os.environ.pop(_PARENT_VARIABLE, ""):
            die_with_parent(int(parent_pid))
