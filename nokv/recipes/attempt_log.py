"""What a queue that keeps outcomes records about the attempts of a job. These records are stored data of format 8.

An attempt is recorded in the commit that ends it. So a number that the log lacks is an attempt whose claim has expired.
"""

import os
import socket
from datetime import datetime
from traceback import format_exception
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

ATTEMPTS_MAX: Final = 10
"""How many of its last attempts a job keeps. A job may be retried for ever."""
ERROR_CHARACTERS_MAX: Final = 1000
"""The longest error text that is stored with a job."""
TRACEBACK_CHARACTERS_MAX: Final = 10_000
"""A longer traceback keeps its end."""
NO_RESULT: Final = "the claim has expired: the worker has died, was cut off, or has dropped the job"


class JobAttempt(Struct, frozen=True, omit_defaults=True):
    """One attempt of a job. If its claim has expired, only `number` and `error` are known."""

    number: int
    """The position among the job's attempts, from 1."""
    worker: str = ""
    """The host and the process id of the worker, such as "web-1:4711"."""
    started: datetime | None = None
    """When the worker has claimed the job, in UTC."""
    ended: datetime | None = None
    """When the attempt has ended. None while it runs."""
    error: str | None = None
    """Why the attempt has failed, or None."""
    error_class: str = ""
    """The module and the name of the exception's class, such as "builtins.OSError", if there was an exception."""
    traceback: str = ""
    """The exception as Python prints it."""


def with_failure(attempt: JobAttempt, reason: str, error: BaseException | None = None) -> JobAttempt:
    """The same attempt with its failure."""
    attempt = replace(attempt, error=storable(reason[:ERROR_CHARACTERS_MAX]))
    if error is None:
        return attempt
    traceback = "".join(format_exception(error))[-TRACEBACK_CHARACTERS_MAX:]
    error_class = f"{type(error).__module__}.{type(error).__qualname__}"
    return replace(attempt, error_class=error_class, traceback=storable(traceback))


class Kept(Struct, frozen=True, omit_defaults=True):
    """Marks a job whose outcome is kept for `keep_ms` after its end."""

    keep_ms: int
    put_at: datetime | None = None
    log: tuple[JobAttempt, ...] = ()

    def after(self, attempt: JobAttempt) -> Kept:
        """The record after an attempt has ended."""
        return replace(self, log=(*self.log, attempt)[-ATTEMPTS_MAX:])

    def log_of(self, attempts: int, running: JobAttempt | None = None) -> tuple[JobAttempt, ...]:
        """The last of a job's `attempts`, including those that have left no record."""
        known = {attempt.number: attempt for attempt in (*self.log, running) if attempt is not None}
        numbers = range(1, attempts + 1)[-ATTEMPTS_MAX:]
        return tuple(known.get(number) or JobAttempt(number, error=NO_RESULT) for number in numbers)


def worker_name() -> str:
    """The name of this process in `JobAttempt.worker`."""
    return storable(f"{socket.gethostname()}:{os.getpid()}")


def storable(text: str) -> str:
    """The text with escapes for lone surrogates, which UTF-8 cannot encode."""
    return text.encode(errors="backslashreplace").decode()
