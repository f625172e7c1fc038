"""What a call promises after an error. A contract asserts that the client's statements agree with the stored data."""

from collections.abc import Callable
from dataclasses import dataclass, field

import nokv

PART_DONE = "a part of the call may be done"


@dataclass
class Ending:
    """What a program has seen of one call."""

    result: object = None
    error: nokv.NokvError | None = None
    resolved: list[int | nokv.UsageError | None] = field(default_factory=list)
    """The answers of `db.resolve(error)`, and of `error.resolve()` if the error has this method."""
    before: object = None
    after: object = None
    """What another client reads before the call, and after the call and its background work."""
    after_repetition: object = None
    messages: int = 0

    @property
    def is_denied(self) -> bool:
        return self.error.outcome == "not_applied" or None in self.resolved

    @property
    def is_confirmed(self) -> bool:
        return any(isinstance(answer, int) for answer in self.resolved)

    @property
    def refusals(self) -> list[nokv.UsageError]:
        return [answer for answer in self.resolved if isinstance(answer, nokv.UsageError)]


Contract = Callable[[Ending, Ending], None]
"""Gets the ending of a call that has raised an error, and the ending of the same call without a fault."""


def check(contract: Contract, ending: Ending, healthy: Ending) -> None:
    if ending.error is None:
        assert ending.after == healthy.after, "the call has returned, but was not applied exactly once"
        assert ending.result == healthy.result, f"the call has returned {ending.result}, not {healthy.result}"
        return
    assert isinstance(ending.error, nokv.UnreachableError | nokv.CommitUnknownError | nokv.TransientError), (
        "the error blames something other than the fault"
    )
    assert len(set(map(str, ending.resolved))) == 1, "the two resolve methods disagree"
    contract(ending, healthy)


def read_only(ending: Ending, healthy: Ending) -> None:
    assert ending.error.outcome == "not_applied", "a read says that it may have written"
    atomic(ending, healthy)


def atomic(ending: Ending, healthy: Ending) -> None:
    """All or nothing, and `resolve` tells which."""
    assert not ending.refusals, "resolve refuses a call with one commit"
    in_parts(ending, healthy)


def in_parts(ending: Ending, healthy: Ending) -> None:
    """A part may be applied. `resolve` may refuse to answer, but an answer holds for the whole call."""
    if ending.is_denied:
        assert ending.after == healthy.before, "the client denies a call that has changed data"
    if ending.is_confirmed:
        assert ending.after == healthy.after, "resolve confirms a call that was not applied completely"


def needs_job(ending: Ending, healthy: Ending) -> None:
    """As `in_parts`, and a refusal names the remedy."""
    in_parts(ending, healthy)
    assert all("job=" in str(refusal) for refusal in ending.refusals), "resolve refuses without naming job="


def repeatable(ending: Ending, healthy: Ending) -> None:
    """As `in_parts`, and a repetition completes the work."""
    in_parts(ending, healthy)
    assert ending.after_repetition == healthy.after, "a repetition does not complete the work exactly once"


def resumable(ending: Ending, healthy: Ending) -> None:
    """`outcome` and `resolve` may describe only the last step if the text says so. A repetition completes the work."""
    assert not ending.refusals, "resolve refuses a call that programs repeat after its answer"
    if ending.is_confirmed:
        assert ending.after != healthy.before, "resolve confirms a call that has changed nothing"
    if PART_DONE not in str(ending.error):
        in_parts(ending, healthy)
    assert ending.after_repetition == healthy.after, "a repetition does not complete the work exactly once"


def undone(ending: Ending, healthy: Ending) -> None:
    """Whatever the outcome, the client gives back in the background what the call has taken."""
    assert ending.after == healthy.before, "the client keeps what a failed call has taken"


def completed(ending: Ending, healthy: Ending) -> None:
    """Whatever the outcome, the client completes the call in the background."""
    assert ending.after == healthy.after, "the client does not complete the call in the background"
