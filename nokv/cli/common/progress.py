"""A line on a terminal that counts the progress of a long command, and disappears at its end."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def counting(text: str) -> Iterator[Callable[[int], None]]:
    """Show `text` and a sum. Yields a function that adds to the sum, from any thread. Without a terminal, nothing is
    shown."""
    if not sys.stderr.isatty():
        yield lambda _count: None
        return
    from rich.console import Console
    from rich.text import Text

    total = 0
    lock = threading.Lock()

    def add(count: int) -> None:
        nonlocal total
        with lock:
            total += count
            status.update(Text(f"{text}: {total:,}"))

    with Console(stderr=True).status(Text(f"{text}: 0")) as status:
        yield add
