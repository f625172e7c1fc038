"""`with nokv.low_priority():` lets the large calls inside the block yield to the other work of the cluster."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

LOW_PRIORITY_TRACE: Final = 1 << 32
"""The bit above a trace id that marks its call as having a low priority. All requests of a call get its trace id."""

_trace_bits: ContextVar[int] = ContextVar("nokv_priority", default=0)


@contextmanager
def low_priority() -> Iterator[None]:
    """Give the calls of this task or thread a low priority. They are slower only while a worker has other requests.

    Loaders, backups, restores, index builds and migrations have a low priority by themselves.
    """
    token = _trace_bits.set(LOW_PRIORITY_TRACE)
    try:
        yield
    finally:
        _trace_bits.reset(token)


priority_bits: Final = _trace_bits.get
"""Returns LOW_PRIORITY_TRACE inside a `low_priority` block, otherwise 0."""
