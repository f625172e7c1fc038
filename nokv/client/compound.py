"""Combines the outcomes of a call with several commits. The error of such a call comes from one of its requests, so by
itself it would describe only that request.

The call runs inside `with CompoundCall(...)`, and reports each commit, called a *part*. Every error that leaves the
block then describes the whole call:

- `outcome` is "not_applied" only if no part can have had an effect.
- `resolve` returns None only if no part has had an effect, and a timestamp only if the last part has committed.

A *resumable* call continues its work when it is repeated, and programs repeat it after "not_applied". So its errors
keep their outcome, and only their message says that a part may be done.

A callback or iterator of the program may commit, too. A loader runs it inside `program_code`, so that `resolve` of its
error still describes the program's own commit. The `update` of a selection must not do so: programs repeat that call if
`resolve` returns None, which would change records twice.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Self

from nokv.client.errors import CommitUnknownError, NokvError, Part, Parts, TimeoutError, UnknownParts
from nokv.client.outcome import Outcome, report

PART_MAY_BE_DONE: Final = "a part of the call may be done, and repeating the call is safe"

_log: Final = logging.getLogger("nokv.client")


class CompoundCall:
    """The parts of one call. As a context manager, it completes the error of the call."""

    def __init__(self, *, is_resumable: bool = False, remedy: str = "") -> None:
        """`remedy` says how to continue a partly applied call that is not resumable."""
        self._is_resumable: Final = is_resumable
        self._remedy: Final = remedy
        self._is_partly_applied = False
        self._unknown: Final[UnknownParts] = {}
        self._program_error: NokvError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        is_of_program = error is self._program_error
        self._program_error = None  # the error's traceback refers to this object
        if not isinstance(error, NokvError):
            return
        if is_of_program:
            _log.warning("a write of the program has ended a load early; resolve() describes that write, not the load")
            return
        self.note_failure(error, Part())
        may_be_applied = self._is_partly_applied or any(part.has_effect for part in self._unknown.values())

        if self._is_resumable:
            if may_be_applied:
                error.args = (f"{error}; {PART_MAY_BE_DONE}", *error.args[1:])
        elif may_be_applied or error.outcome == "unknown":
            report(error, Outcome.UNKNOWN)
            error._parts = Parts(self._is_partly_applied, self._unknown, self._remedy)

    @contextmanager
    def program_code(self) -> Iterator[None]:
        """A block that runs code of the program. An error with the outcome "unknown" leaves the call unchanged.

        Other errors describe the whole call, because "not_applied" would tell the program that nothing is done.
        """
        try:
            yield
        except NokvError as error:
            if error.outcome == "unknown":
                self._program_error = error
            raise

    def note_applied(self) -> None:
        """Record that a part has had an effect. Earlier parts cannot change the outcome of the call any more."""
        self._is_partly_applied = True
        self._unknown.clear()

    def note_failure(self, error: NokvError, part: Part) -> None:
        """Record the error of a part. The block itself records an error that leaves it, as that of a plain `Part()`."""
        if error.outcome == "not_applied":
            return
        if error.start_ts and error._parts is None:
            self._unknown.setdefault((error.primary, error.start_ts), part)
        else:
            self._is_partly_applied = True


@contextmanager
def inner_write() -> Iterator[None]:
    """A block for a write that the library makes for itself before the program's write, such as a test of permissions.

    The program's write has not been sent, so each error says "not_applied", whatever becomes of the inner write.
    """
    try:
        yield
    except CommitUnknownError as unknown:
        error = TimeoutError("a request that precedes the write was not answered in time", region=unknown.region)
        error.attempts, error.elapsed, error.trace = unknown.attempts, unknown.elapsed, unknown.trace
        raise error from unknown.__cause__
    except NokvError as error:
        report(error, Outcome.NOT_APPLIED)
        error.primary, error.start_ts = b"", 0
        raise
