"""A line on a terminal that counts the progress of a long command, and disappears at its end. It needs neither a
library, which clients on Windows and macOS would lack, nor escape sequences, which older consoles print as text."""

import os
import stat
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final

REDRAW_S: Final = 0.1
BAR_COLUMNS: Final = 20
USUAL_COLUMNS: Final = 80
"""The width of a terminal that reports none."""


@contextmanager
def counting(
    text: str, *, share: Callable[[], float] | None = None, is_shown: bool = True
) -> Iterator[Callable[[int], None]]:
    """Show `text` and a sum, and a bar if `share` tells how much is done. Yields a function that adds to the sum, from
    any thread. Without a terminal, nothing is shown."""
    if not is_shown or not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield lambda _count: None
        return
    total = 0
    lock = threading.Lock()
    ended = threading.Event()

    def add(count: int) -> None:
        nonlocal total
        with lock:
            total += count

    def line() -> str:
        return f"{text}: {total:,}" + ("" if share is None else _bar(share()))

    def show() -> None:
        _draw(line())
        while not ended.wait(REDRAW_S):
            _draw(line())
        _draw(line())
        _draw("")

    thread = threading.Thread(target=show, name="nokv-progress", daemon=True)
    thread.start()
    try:
        yield add
    finally:
        ended.set()
        thread.join()


def share_read(file: BinaryIO) -> Callable[[], float] | None:
    """A function that tells how much of a file has been read. Returns None for a pipe, whose size is not known."""
    try:
        status = os.fstat(descriptor := file.fileno())
    except OSError:
        return None
    if not stat.S_ISREG(status.st_mode) or not status.st_size:
        return None
    return lambda: min(1.0, os.lseek(descriptor, 0, os.SEEK_CUR) / status.st_size)


def _bar(share: float) -> str:
    return f" [{'#' * int(share * BAR_COLUMNS):{BAR_COLUMNS}}] {share:4.0%}"


def _draw(line: str) -> None:
    """Replace the line of the cursor. A line that would wrap loses its beginning, because only one row is erased."""
    columns = 0
    with suppress(OSError):
        columns = os.get_terminal_size(sys.stderr.fileno()).columns
    width = max(1, (columns or USUAL_COLUMNS) - 1)
    sys.stderr.write(f"\r{line[-width:]:{width}}\r")
    sys.stderr.flush()
