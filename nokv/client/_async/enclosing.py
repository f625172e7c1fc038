"""Lets a call of a client find the transaction whose function makes this call, if that has no snapshot yet.

A transaction of `run` takes its snapshot with its first read. Its function must not be able to see that, so the
snapshot is taken before any other call that the function makes.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final

late_start: Final[ContextVar[Callable[[], Awaitable[None]] | None]] = ContextVar("nokv_late_start", default=None)
"""Takes the snapshot of the enclosing transaction."""


async def start_enclosing() -> None:
    """Take the snapshot of the enclosing transaction, if there is one without a snapshot.

    Raises:
        NokvError: the oracle does not answer.
    """
    if (start := late_start.get()) is not None:
        await start()
