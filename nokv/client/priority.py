"""Blocks that tell the cluster how to treat their calls when it lacks time or space.

Each block sets a *flag*: a bit above the trace id of a call, which all requests of the call get.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

LOW_PRIORITY_TRACE: Final = 1 << 32
DRAINS_TRACE: Final = 1 << 33
NO_DISK_WAIT_TRACE: Final = 1 << 34
"""A write fails as soon as a full disk refuses it, instead of waiting for another leader. Only the client uses this
flag, so it is not sent to the nodes."""
PASSES_TRACE: Final = 1 << 35
"""The call belongs to a drop, a backfill or a restore, so the schedulers do not take it for lasting load."""

_trace_bits: ContextVar[int] = ContextVar("nokv_priority", default=0)


class Flagged:
    """A `with` block that adds flags, such as low priority, to all calls inside it."""

    def __init__(self, flags: int) -> None:
        self._flags: Final = flags

    def __enter__(self) -> None:
        self._token = _trace_bits.set(_trace_bits.get() | self._flags)

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        try:
            _trace_bits.reset(self._token)
        except ValueError:
            if kind is not GeneratorExit:  # a coroutine that is being destroyed is no longer in its context
                raise


@contextmanager
def low_priority() -> Iterator[None]:
    """Give the calls of this task or thread a low priority. They are slower only while a worker has other requests.

    Loaders, backups, restores, index builds and migrations have a low priority by themselves.
    """
    with Flagged(LOW_PRIORITY_TRACE):
        yield


@contextmanager
def draining() -> Iterator[None]:
    """Let the writes that commit in this block use the spare space that remains when a quota or disk counts as full.

    This is for work that leads to less data, such as a transaction that finishes a job and stores its result.
    """
    with Flagged(DRAINS_TRACE):
        yield


priority_bits: Final = _trace_bits.get
"""Returns the flags of the enclosing blocks."""
