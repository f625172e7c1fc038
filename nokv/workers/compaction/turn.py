"""Lets one worker of a node compact at a time, so that a node needs the disk space for only one copy. The turn is a
lock on a file in the run directory, so it ends with the process that holds it.

The file contains the disk space that the compaction has borrowed, as a decimal number: the size of its copy, less the
holes in the old file. All workers add this number to the free space. So a compaction never makes a node refuse writes,
and the node does not begin to accept writes that would take the space of the copy.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.config import COMPACTION_TURN_NAME

_DIGITS: Final = 20


class Turn:
    """One worker's access to the lock.

    Raises:
        OSError: the file cannot be created.
    """

    def __init__(self, run_dir: Path) -> None:
        self._fd: Final = os.open(run_dir / COMPACTION_TURN_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._held = False
        self._borrowed_bytes = 0

    def take(self) -> bool:
        """Take the turn. Returns False if another worker has it."""
        self._held = self._lock(fcntl.LOCK_EX)
        if self._held:
            self._write()
        return self._held

    def release(self) -> None:
        """End the turn, if this worker has it."""
        self.borrow(0)
        self._held = False
        fcntl.flock(self._fd, fcntl.LOCK_UN)

    def borrow(self, size_bytes: int) -> None:
        """Tell the other workers the borrowed space. REQUIRES: this worker has the turn, or the size is 0."""
        if size_bytes != self._borrowed_bytes:
            self._borrowed_bytes = size_bytes
            self._write()

    def borrowed_bytes(self) -> int:
        """The space that a running compaction of any worker has borrowed."""
        if self._held:
            return self._borrowed_bytes
        digits = os.pread(self._fd, _DIGITS, 0)
        if not digits.removeprefix(b"-").isdigit() or not int(digits):
            return 0
        if self._lock(fcntl.LOCK_SH):  # the worker that wrote the number has died
            fcntl.flock(self._fd, fcntl.LOCK_UN)
            return 0
        return int(digits)

    def _lock(self, mode: int) -> bool:
        try:
            fcntl.flock(self._fd, mode | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def _write(self) -> None:
        # If the write fails, the other workers keep using the previous number, or 0 if there is none. While the copy
        # grows, they then count too little free space, and refuse writes earlier.
        with suppress(OSError):
            os.pwrite(self._fd, b"%0*d" % (_DIGITS, self._borrowed_bytes), 0)
