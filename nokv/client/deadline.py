"""`with nokv.deadline(0.2):` shortens the deadline of every call inside the block."""

import math
import sys
import time
from contextvars import ContextVar
from dataclasses import dataclass
from types import TracebackType
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.limits import Duration, checked_seconds


@dataclass(slots=True)
class Block:
    """A `deadline` block. The tasks that it starts share this object, so they see when the block has ended."""

    until: float
    """The deadline of the block. It becomes infinite when the block ends."""
    outer: Block | None


_block: Final[ContextVar[Block | None]] = ContextVar("nokv_deadline", default=None)


class deadline:
    """Limit all calls in the block to `seconds` in total. A nested block can only shorten the time.

    The limit applies to the task or thread that enters the block. It also applies to tasks that are started inside the
    block, but only until the block ends.

    Raises:
        UsageError: `seconds` is negative.
        TypeError: it is not a number.
    """

    __slots__ = ("_own", "_seconds")

    def __init__(self, seconds: Duration) -> None:
        seconds = checked_seconds("a deadline", seconds)
        if not seconds >= 0:
            raise UsageError(f"a deadline must be 0 or more seconds from now, not {seconds!r}")
        self._seconds = seconds
        self._own: Block | None = None

    def __enter__(self) -> None:
        outer = _block.get()
        self._own = Block(min(math.inf if outer is None else block_deadline(), _now() + self._seconds), outer)
        _block.set(self._own)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        own = self._own
        self._own = None
        assert own is not None
        own.until = math.inf
        if _block.get() is own:  # a framework may run each step of a generator in another context
            _block.set(own.outer)


innermost_block: Final = _block.get
"""Returns None outside all blocks. Calls test this first, because it costs less than `block_deadline`."""


def block_deadline() -> float:
    """When the innermost open `deadline` block ends, on the clock of the running loop (else the monotonic clock)."""
    block = _block.get()
    while block is not None and block.until == math.inf:
        block = block.outer
    return math.inf if block is None else block.until


def move_deadline(seconds: float) -> None:
    """Let the innermost `deadline` block end `seconds` from now. REQUIRES: the caller has entered that block."""
    block = _block.get()
    assert block is not None
    block.until = _now() + seconds


def _now() -> float:
    """The clock of calls made here: that of the running loop, which may be virtual, or the monotonic clock."""
    # The attribute may be missing while another thread is still importing asyncio.
    running_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    if running_loop is not None:
        loop = running_loop()
        if loop is not None:
            return float(loop.time())
    return time.monotonic()
