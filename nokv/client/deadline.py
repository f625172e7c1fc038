"""`with nokv.deadline(0.2):` shortens the deadline of every call inside the block."""

import math
import sys
import time
from contextlib import suppress
from contextvars import ContextVar, Token
from types import TracebackType
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.limits import checked_seconds

_deadline: ContextVar[float] = ContextVar("nokv_deadline", default=math.inf)


class deadline:
    """Limit all calls in the block to `seconds` in total. A nested block can only shorten the time.

    The limit applies to the task or thread that enters the block. A task that is started inside the block keeps the
    limit for its whole life, unless it gets a context of its own.

    Raises:
        UsageError: `seconds` is negative.
        TypeError: it is not a number.
    """

    __slots__ = ("_seconds", "_token")

    def __init__(self, seconds: float) -> None:
        if not checked_seconds("a deadline", seconds) >= 0:
            raise UsageError(f"a deadline must be 0 or more seconds from now, not {seconds!r}")
        self._seconds = seconds
        self._token: Token[float] | None = None

    def __enter__(self) -> None:
        self._token = _deadline.set(min(_deadline.get(), _now() + self._seconds))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._token is not None
        with suppress(ValueError):  # a framework may run each step of a generator in another context
            _deadline.reset(self._token)
        self._token = None


block_deadline: Final = _deadline.get
"""Returns when the innermost `deadline` block ends, on the clock of the running loop (else the monotonic clock)."""


def move_deadline(seconds: float) -> None:
    """Let the innermost `deadline` block end `seconds` from now. REQUIRES: the caller has entered that block."""
    _deadline.set(_now() + seconds)


def _now() -> float:
    """The clock of calls made here: that of the running loop, which may be virtual, or the monotonic clock."""
    running_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)  # another thread may be importing it
    if running_loop is not None:
        loop = running_loop()
        if loop is not None:
            return float(loop.time())
    return time.monotonic()
