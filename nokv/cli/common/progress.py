"""Shows the progress of a long command on stderr: on a terminal as one line that disappears at the end, and otherwise
as a new line every few seconds."""

import os
import stat
import sys
import threading
import time
from contextlib import ExitStack
from typing import BinaryIO, Final, Self

import click
lazy from rich import console, progress

LINE_EVERY_S: Final = 5.0
MIB: Final = 1 << 20


class Progress:
    """A context manager that counts `unit` for `subject`. Any thread may report to it.

    Args:
        file: the input. If it has a size, the share that has been read is shown too.
        is_shown: False if the command prints its data on the same terminal.
    """

    def __init__(self, subject: str, unit: str, *, file: BinaryIO | None = None, is_shown: bool = True) -> None:
        self._subject = subject
        self._unit = unit
        self._file = file
        self._is_shown = is_shown

        self._lock = threading.Lock()
        self._parts: dict[str, tuple[int, int]] = {}
        """The count and the bytes of each part of the work."""
        self._next_line_s = time.monotonic() + LINE_EVERY_S
        self._display: progress.Progress | None = None
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        if self._is_shown and sys.stderr.isatty():
            columns = progress.TextColumn("{task.description}", markup=False), progress.BarColumn()
            terminal = console.Console(stderr=True)
            display = progress.Progress(*columns, console=terminal, transient=True, redirect_stdout=False)
            display.add_task(self._subject, total=None)
            self._display = self._stack.enter_context(display)
        return self

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    @property
    def has_begun(self) -> bool:
        """Whether any progress was reported."""
        return bool(self._parts)

    def add(self, count: int) -> None:
        """Count further work."""
        with self._lock:
            self._parts[""] = self._parts.get("", (0, 0))[0] + count, 0
            self._show()

    def set_part(self, name: str, count: int, size_bytes: int) -> None:
        """Report all work that one of several parts has done."""
        with self._lock:
            self._parts[name] = count, size_bytes
            self._show()

    def _show(self) -> None:
        if not self._is_shown or (self._display is None and time.monotonic() < self._next_line_s):
            return
        count, size_bytes = map(sum, zip(*self._parts.values(), strict=True))
        share = None if self._file is None else _share_read(self._file)
        text = f"{self._subject}: {count:,} {self._unit}"
        text += f", {size_bytes / MIB:,.1f} MiB" if size_bytes else ""
        text += f" ({share:.0%} of the file)" if share else ""

        if self._display is None:
            self._next_line_s = time.monotonic() + LINE_EVERY_S
            click.echo(text, err=True)
        else:
            self._display.update(self._display.task_ids[0], description=text, total=share and 1, completed=share)


def _share_read(file: BinaryIO) -> float | None:
    """The share of a file that has been read, or None for a pipe."""
    status = os.fstat(file.fileno())
    return min(1.0, file.tell() / status.st_size) if stat.S_ISREG(status.st_mode) and status.st_size else None
