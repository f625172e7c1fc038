"""The errors of recipes, and how recipes treat the errors of the client."""

import builtins
from collections.abc import Callable
from contextlib import suppress

from nokv.client.errors import (
    CommitUnknownError,
    LimitError,
    NokvError,
    SnapshotTooOldError,
    TimeoutError,
    WatchCompactedError,
)


class LeaseLostError(NokvError):
    """A lock, claim or registration has expired, or somebody else has it now. What it protects may have changed."""

    default_code = "lease_lost"


class JobNotFoundError(NokvError):
    """The queue has neither a job with this id nor its outcome."""

    default_code = "job_not_found"


class DeclinedError(Exception):
    """The `Gate` of a call has ended that call."""


class WrongHandler(BaseException):
    """A handler does not fit its kind of worker. This ends the worker, and uses no attempt of the job.

    It is not an `Exception`, because the worker treats those as failures of the job.
    """


def overdue(timeout_s: float) -> builtins.TimeoutError:
    """The error of an attempt that has taken too long."""
    return builtins.TimeoutError(f"the handler has exceeded its timeout of {timeout_s:g} s")


def is_temporary(error: NokvError) -> bool:
    """Whether an attempt that begins by reading the current state may succeed later."""
    return error.retryable or isinstance(error, CommitUnknownError) or is_outdated(error)


def is_outdated(error: NokvError) -> bool:
    """Whether a timestamp was too old, as after a long pause of the program."""
    is_old_transaction = isinstance(error, LimitError) and error.what == "lock_ttl_ms_max"
    return is_old_transaction or isinstance(error, WatchCompactedError | SnapshotTooOldError)


def as_timeout(error: CommitUnknownError) -> TimeoutError:
    """The error that a put would raise instead, for work that is safe to apply twice."""
    timeout = TimeoutError(str(error), outcome="unknown")
    timeout.primary, timeout.start_ts = error.primary, error.start_ts
    return timeout


def error_text(error: BaseException) -> str:
    """The class and the message of an error. For a group, those of the distinct errors that it contains."""
    if isinstance(error, BaseExceptionGroup):
        return f"{type(error).__name__}: {'; '.join(dict.fromkeys(map(error_text, error.exceptions)))}"
    with suppress(Exception):  # `__str__` is code of the program
        return f"{type(error).__name__}: {error}".removesuffix(": ")
    return type(error).__name__


def call_program[V](function: Callable[..., V], *arguments: object) -> V:
    """Call a function of the program, such as a decoder. Raises ValueError also for other errors of the function."""
    try:
        return function(*arguments)
    except Exception as error:
        if isinstance(error, ValueError):
            raise
        raise ValueError(error_text(error)) from error


def decoded_or_none[V](decode: Callable[[bytes], V], stored: bytes) -> V | None:
    """Call a decoder. Returns None if it fails."""
    try:
        return call_program(decode, stored)
    except ValueError:
        return None
