"""Checks the arguments of recipes before anything is sent."""

import math
import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Final, Protocol, cast

from nokv.client.errors import UsageError
from nokv.client.limits import VALUE_TTL_MS_MAX, Duration, checked_seconds
from nokv.proto.lanes import PRIORITY_MAX, lane_for
from nokv.recipes.queue_layout import EPOCH, NO_KEY, NOW, Due

NAME_CHARACTERS_MAX: Final = 1000
"""The longest key of a job or name of a schedule. The limit exists because workers read many names in one request."""

CLASS_HINT: Final = "with asyncio, use the classes that begin with Async, and otherwise none of them"
WORK_HINT: Final = "use work() with a Queue and a plain function, or async_work() with an AsyncQueue and `async def`"

_ID: Final = re.compile(r"[0-9a-f]{1,64}")
_NEW_ID: Final = re.compile(NO_KEY.decode() + "0[0-9a-f]{23}")


class Event(Protocol):
    """An event of `threading`, `asyncio` or `multiprocessing`."""

    def is_set(self) -> bool:
        """Whether the event has happened."""


def checked_kind[T](name: str, given: T, expected: type[T], *, hint: str = CLASS_HINT) -> T:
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


def checked_queues[T](queues: T | Iterable[T], expected: type[T], *, hint: str) -> list[T]:
    """Check an argument that is one queue or several. Raises TypeError or UsageError."""
    # Recognise a single queue by its method `get_many`. A blocking queue is iterable like a list of queues, but
    # iterating over it would claim its jobs.
    is_single = hasattr(queues, "get_many") or not isinstance(queues, Iterable) or isinstance(queues, str | bytes)
    given = cast("Iterable[T]", [queues] if is_single else queues)
    checked = [checked_kind("each queue", queue, expected, hint=hint) for queue in given]
    if not checked:
        raise UsageError("the list of queues is empty: give at least one queue")
    return checked


def checked_delay(name: str, delay: Duration) -> float:
    """The seconds for which a job waits. Raises TypeError or UsageError."""
    seconds = checked_seconds(name, delay)
    if not seconds >= 0:
        raise UsageError(f"{name} must be 0 or more seconds, not {seconds!r}")
    if seconds * 1000 > VALUE_TTL_MS_MAX:
        raise UsageError(f"{name} must be at most {VALUE_TTL_MS_MAX // 1000} seconds (34 years), not {seconds!r}")
    return seconds


def checked_limit(limit: int | None) -> int | None:
    """Check the most jobs that a call reads. Raises UsageError."""
    if limit is not None and (not isinstance(limit, int) or isinstance(limit, bool) or limit < 1):
        raise UsageError(f"limit must be an int above 0, not {limit!r:.80}; None means no limit")
    return limit


def checked_due(delay: Duration, at: datetime | None, priority: int) -> Due:
    """Check the arguments that give a job its place. Raises TypeError or UsageError."""
    if at is None and type(delay) is float and not delay and type(priority) is int and not priority:
        return NOW  # saves some calls in every plain put
    if not isinstance(priority, int):
        raise TypeError(f"priority must be an int, not {type(priority).__name__}")
    if abs(priority) > PRIORITY_MAX:
        raise UsageError(f"priority must be from -{PRIORITY_MAX} to {PRIORITY_MAX}, not {priority}")
    if at is None:
        return Due(checked_delay("delay", delay), lane=lane_for(priority))
    if delay:
        raise UsageError(f"the job has both at and delay={delay!r}: give only one of them")
    if not isinstance(at, datetime):
        raise TypeError(f"at must be a datetime with a zone, not {type(at).__name__}; delay takes seconds")
    if at.utcoffset() is None:
        raise UsageError(f"at={at.isoformat()} has no time zone: use for example datetime.now(UTC)")
    return Due(at_ms=max(0, math.ceil((at - EPOCH) / timedelta(milliseconds=1))), lane=lane_for(priority))


def checked_id(job_id: str) -> bytes:
    """The suffix for the id of a job. Raises TypeError."""
    if not isinstance(job_id, str):
        raise TypeError(f"the id of a job must be a str, not {type(job_id).__name__}")
    # Any other text names no job, and must not name another key of the queue.
    return job_id.encode() if _ID.fullmatch(job_id) else b"unknown"


def checked_new_id(job_id: str) -> bytes:
    """The suffix for an id from `new_id`. Raises UsageError."""
    if not isinstance(job_id, str) or not _NEW_ID.fullmatch(job_id):
        raise UsageError(f"the id {job_id!r:.80} does not come from new_id(); key= takes a name of your choice")
    return job_id.encode()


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
