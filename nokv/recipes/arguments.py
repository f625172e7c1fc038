"""Checks the arguments of recipes before anything is sent."""

import math
from datetime import UTC, datetime, timedelta
from typing import Final, Protocol, TypeVar

from nokv.client.errors import UsageError
from nokv.client.limits import VALUE_TTL_MS_MAX, checked_seconds
from nokv.recipes.queue_layout import NOW, Due

NAME_CHARACTERS_MAX: Final = 1000
"""The longest key of a job or name of a schedule. The limit exists because workers read many names in one request."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)

CLASS_HINT: Final = "with asyncio, use the classes that begin with Async, and otherwise none of them"
WORK_HINT: Final = "use work() with a Queue and a plain function, or async_work() with an AsyncQueue and `async def`"

T = TypeVar("T")


class Event(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool:
        """Whether the event has happened."""


def checked_kind(name: str, given: T, expected: type[T], *, hint: str = CLASS_HINT) -> T:
    """Check the argument `name`. An object of the program that wraps the expected kind is accepted.

    With the wrong kind of client or transaction, a blocking recipe would take the coroutine of an asynchronous call
    for its result: a lock would seem to be acquired, and a job to be stored.

    Raises:
        TypeError: the argument is another object of the client, or a plain value such as a URL.
    """
    if isinstance(given, expected):
        return given
    if type(given).__module__ == "builtins" or any(one.__module__.startswith("nokv.") for one in type(given).__mro__):
        raise TypeError(f"{name} must be a nokv.{expected.__name__}, not {type(given).__name__}: {hint}")
    return given


def checked_delay(name: str, seconds: float) -> float:
    """Check a time for which a job waits. Raises TypeError or UsageError."""
    if not checked_seconds(name, seconds) >= 0:
        raise UsageError(f"{name} must be 0 or more seconds, not {seconds!r}")
    if seconds * 1000 > VALUE_TTL_MS_MAX:
        raise UsageError(f"{name} must be at most {VALUE_TTL_MS_MAX // 1000} seconds (34 years), not {seconds!r}")
    return seconds


def checked_due(delay: float, at: datetime | None) -> Due:
    """Check the arguments that say when a job is due. Raises TypeError or UsageError."""
    if at is None and type(delay) is float and not delay:  # saves two calls in every plain put
        return NOW
    if at is None:
        return Due(checked_delay("delay", delay))
    if delay:
        raise UsageError(f"the job has both at and delay={delay!r}: give only one of them")
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime with a zone, not {type(at).__name__}; delay takes seconds")
    if at.utcoffset() is None:
        raise UsageError(f"at={at.isoformat()} has no time zone: use for example datetime.now(UTC)")
    return Due(at_ms=max(0, math.ceil((at - _EPOCH) / timedelta(milliseconds=1))))


def checked_text(name: str, text: str) -> str:
    """Check a key, a name or an expression. Raises TypeError or UsageError."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be a str, not {type(text).__name__}")
    if not 0 < len(text) <= NAME_CHARACTERS_MAX:
        raise UsageError(f"{name} must have 1 to {NAME_CHARACTERS_MAX} characters, not {len(text)}")
    try:
        return text.encode().decode()  # a plain str, also for a subclass
    except UnicodeEncodeError as error:
        raise UsageError(f"{name} is not valid Unicode: {error}") from None
