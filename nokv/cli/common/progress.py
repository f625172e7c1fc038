"""A line on a terminal that counts the progress of a long command, and disappears at its end. It needs neither a
library, which clients on Windows and macOS would lack, nor escape sequences, which older consoles print as text."""

import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

REDRAW_S: Final = 0.1
USUAL_COLUMNS: Final = 80
"""The width of a terminal that reports none."""


@contextmanager
def counting(text: str) -> Iterator[Callable[[int], None]]:
    """Show `text` and a sum. Yields a function that adds to the sum, from any thread. Without a terminal, nothing is
    shown."""
    if not sys.stderr.isatty() or os.environ.get("TERM") == "dumb":
        yield lambda _count: None
        return
    total = 0
    lock = threading.Lock()
    ended = threading.Event()

    def add(count: int) -> None:
        nonlocal total
        with lock:
            total += count

    def show() -> None:
        _draw(f"{text}: {total:,}")
        while not ended.wait(REDRAW_S):
            _draw(f"{text}: {total:,}")
        _draw(f"{text}: {total:,}")
        _draw("")

    thread = threading.Thread(target=show, name="nokv-progress", daemon=True)
    thread.start()
    try:
        yield add
    finally:
        ended.set()
        thread.join()


def _draw(line: str) -> None:
    """Replace the line of the cursor. A line that would wrap loses its beginning, because only one row is erased."""
    columns = 0
    with suppress(OSError):
        columns = os.get_terminal_size(sys.stderr.fileno()).columns
    width = max(1, (columns or USUAL_COLUMNS) - 1)
    sys.stderr.write(f"\r{line[-width:]:{width}}\r")
    sys.stderr.flush()
