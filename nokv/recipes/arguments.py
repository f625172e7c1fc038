"""Checks the arguments of recipes before anything is sent."""

from typing import Final, Protocol, TypeVar

from nokv.client.errors import UsageError
from nokv.client.limits import VALUE_TTL_MS_MAX, checked_seconds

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
