"""Writes the node's log to stderr without ever failing or blocking for long.

If the reader of the log ends, writes fail; if it stops reading, they block. Neither case may stop a healthy node.
The same holds for the child processes, whose reader is the supervisor.

- A write waits at most WRITE_TIMEOUT_S for buffer space.
- Lines are written completely or not at all. Lines that do not fit are dropped and counted, and the count is logged as
  soon as there is space again.
- The rest of a line that was partly written is kept here. If a Python file object buffered that rest, the interpreter
  would try to flush it at exit, and a failure would change the exit code.
"""

import os
import select
import time
from collections.abc import Callable
from typing import Final

STDERR: Final = 2
WRITE_TIMEOUT_S: Final = 0.1
"""Longest time that a write waits for buffer space. A reader that works normally has read the full pipe by then."""


class Console:
    """The stderr of a process."""

    def __init__(self, lost: Callable[[int], str], *, stream: int = STDERR) -> None:
        """`lost` makes the line that reports the number of dropped lines."""
        self._lost = lost
        self._stream = _non_blocking(stream)
        self._room = select.poll()
        self._room.register(self._stream, select.POLLOUT)

        self._rest = b""
        """The unwritten part of a line."""
        self._lost_lines = 0
        self._is_stuck = False
        """Whether a write has waited in vain. No further write waits until the reader has made space."""

    def write(self, text: str, *, waits: bool = True) -> None:
        """Write complete lines. Call it with "" to retry what is left from earlier calls."""
        give_up_s = time.monotonic() + (WRITE_TIMEOUT_S if waits and not self._is_stuck else 0)
        self._flush(give_up_s)
        if self._lost_lines and self._write_line(self._lost(self._lost_lines), give_up_s):
            self._lost_lines = 0
            self._is_stuck = False
        for line in text.split("\n")[:-1]:
            if not self._write_line(f"{line}\n", give_up_s):
                self._lost_lines += 1
                self._is_stuck |= waits

    def _write_line(self, line: str, give_up_s: float) -> bool:
        """Write a line. Returns False if no byte of it could be written."""
        if self._rest:
            return False
        self._rest = whole = line.encode(errors="backslashreplace")
        self._flush(give_up_s)
        if self._rest == whole:
            self._rest = b""
            return False
        return True

    def _flush(self, give_up_s: float) -> None:
        """Write the rest of a line, as far as possible until `give_up_s`.

        If poll reports the stream as writable, PIPE_BUF bytes fit, so the write itself never blocks.
        """
        while self._rest and self._room.poll(max(0.0, give_up_s - time.monotonic()) * 1000):
            try:
                self._rest = self._rest[os.write(self._stream, self._rest[: select.PIPE_BUF]) :]
            except OSError:
                return


def _non_blocking(stream: int) -> int:
    """For a terminal, a second, non-blocking descriptor; else the stream itself.

    A terminal is reported as writable even if only a few bytes fit, so a write could block. The original descriptor
    must stay blocking, because the shell reads from it, too.
    """
    try:
        return os.open(os.ttyname(stream), os.O_WRONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return stream
