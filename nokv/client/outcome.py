"""Tracks whether a write may have been applied, which is the client's main guarantee. Other modules report events, and
this module derives the outcome of the write and of its call's error. compound.py combines the outcomes of several
commits.

**A call reports "not_applied", or takes a new start timestamp, only if no request of its attempt has committed or still
can.** Every commit passes `Progress.begin` for each attempt and `Progress.add_to` for each error, which enforce this.

- A refusal proves it for the request that it answers.
- After an unanswered request, only the primary's region proves it: by a rollback record (`Progress.decide`), or by a
  refusal that `rules_out` all copies of the request. A live lock, a hand-back and a collected start timestamp prove
  nothing.
- A call and its write share one `Progress`. It stays valid if the call fails or is cancelled.
- A request is recorded as sent before it leaves, because the caller may be interrupted at any moment.
"""

from enum import StrEnum
from typing import Final, Literal

from msgspec import Struct

from nokv.client.errors import NokvError
from nokv.commits.requests import is_failed_update
from nokv.proto.errors import AlreadyExists, ErrorDetail, ReadConflict, RolledBack, WriteConflict
from nokv.proto.ids import Ts


class Outcome(StrEnum):
    """What the client knows about the requests that could apply a write."""

    NOT_APPLIED = "none was sent, or none can take effect any more"
    IN_FLIGHT = "one is in flight, and no earlier one can take effect"
    BLOCKED = "all were refused, but for a reason that may pass, so a duplicate could still commit"
    BLOCKED_IN_FLIGHT = "one is in flight, and an earlier one was blocked"
    UNKNOWN = "one will get no answer, so it may take effect at any time"
    PARTLY_APPLIED = "the call has several parts, and one of them has taken effect"
    COMMITTED = "one has committed"


class Event(StrEnum):
    """What the client observes."""

    SENT = "a request that could commit the write is leaving"
    UNSENT = "the last request has not reached a store, and the next attempt takes its place"
    REFUSED = "the last request was refused, or the commit ends without it; this says nothing about earlier requests"
    BLOCKED = "the last request was refused because of a lock, or of a timestamp that a later one may pass"
    LOST = "a request has no answer, or its answer does not tell the result"
    HANDED_OVER = "other work carries out the write from now on, even if its call ends"
    ABANDONED = "nobody will read the answer to the request in flight, if there is one"
    WITHDRAWN = "the client ends an attempt whose requests were all refused"
    RULED_OUT = "the primary's region has made sure that no request so far takes effect"
    PART_APPLIED = "a part of the call has taken effect"
    COMMITTED = "the store has confirmed the commit"
    REUSED = "a program passes a committed `Write` again"


_UNDECIDED: Final = {
    Event.LOST: Outcome.UNKNOWN,
    Event.HANDED_OVER: Outcome.UNKNOWN,
    Event.RULED_OUT: Outcome.NOT_APPLIED,
    Event.PART_APPLIED: Outcome.PARTLY_APPLIED,
    Event.COMMITTED: Outcome.COMMITTED,
}
_ANSWERED: Final = {**_UNDECIDED, Event.WITHDRAWN: Outcome.NOT_APPLIED}
_IN_FLIGHT: Final = {**_ANSWERED, Event.BLOCKED: Outcome.BLOCKED, Event.ABANDONED: Outcome.UNKNOWN}
TRANSITIONS: Final[dict[Outcome, dict[Event, Outcome]]] = {
    Outcome.NOT_APPLIED: {**_ANSWERED, Event.SENT: Outcome.IN_FLIGHT},
    Outcome.IN_FLIGHT: {**_IN_FLIGHT, Event.REFUSED: Outcome.NOT_APPLIED},
    Outcome.BLOCKED: {**_ANSWERED, Event.SENT: Outcome.BLOCKED_IN_FLIGHT},
    Outcome.BLOCKED_IN_FLIGHT: {**_IN_FLIGHT, Event.REFUSED: Outcome.BLOCKED},
    Outcome.UNKNOWN: _UNDECIDED,
    Outcome.PARTLY_APPLIED: {},
    Outcome.COMMITTED: {Event.REUSED: Outcome.NOT_APPLIED},
}
"""The next outcome after each event."""

_NO_EFFECT: Final = frozenset({Event.UNSENT, Event.REFUSED, Event.BLOCKED})
IGNORED: Final[dict[Outcome, frozenset[Event]]] = {
    # No request that could commit is in flight, so the event concerns another request of the call, such as a read.
    Outcome.NOT_APPLIED: _NO_EFFECT | {Event.ABANDONED},
    Outcome.BLOCKED: _NO_EFFECT | {Event.ABANDONED},
    # A new request takes the place of the request in flight.
    Outcome.IN_FLIGHT: frozenset({Event.UNSENT, Event.SENT}),
    Outcome.BLOCKED_IN_FLIGHT: frozenset({Event.UNSENT, Event.SENT}),
    # A later request says nothing about the lost request.
    Outcome.UNKNOWN: _NO_EFFECT | {Event.SENT, Event.ABANDONED},
    # A later part cannot undo an earlier part.
    Outcome.PARTLY_APPLIED: _NO_EFFECT | {Event.LOST, Event.HANDED_OVER, Event.RULED_OUT, Event.PART_APPLIED},
    # A commit with locks confirms the result of its last request, or is interrupted before it has seen that result.
    Outcome.COMMITTED: frozenset({Event.COMMITTED, Event.ABANDONED, Event.LOST}),
}
"""The events that are meant to leave an outcome as it is."""

unexpected: Final[set[tuple[Outcome, Event]]] = set()
"""The pairs that have occurred although neither table lists them. Such a pair fails the current test. A program keeps
the outcome and continues, because an exception would hide the result of its write."""

MAY_BE_APPLIED: Final = frozenset({Outcome.UNKNOWN, Outcome.PARTLY_APPLIED, Outcome.COMMITTED})
"""An error of the call says "unknown"."""
MAY_COMMIT_LATER: Final = frozenset({Outcome.UNKNOWN, Outcome.BLOCKED, Outcome.BLOCKED_IN_FLIGHT})
"""An earlier request can still commit, so the write needs a final answer before it takes another protocol."""
NEVER_SENT_OR_REFUSED: Final = frozenset({Outcome.NOT_APPLIED, Outcome.BLOCKED})
"""The write may be rolled back."""


class Progress(Struct, gc=False):
    """How far a write has come. Only its methods change its fields."""

    start_ts: Ts = Ts(0)
    """Identifies the last attempt, together with the primary. Earlier attempts with another start_ts had no effect."""
    outcome: Outcome = Outcome.NOT_APPLIED
    commit_ts: Ts = Ts(0)

    @property
    def state(self) -> Literal["committed", "rolled_back", "unknown"]:
        """The outcome as transactions and hooks name it."""
        if self.commit_ts:
            return "committed"
        return "rolled_back" if self.outcome in NEVER_SENT_OR_REFUSED else "unknown"

    @property
    def is_refused(self) -> bool:
        """See nokv.commits.machine.Decision."""
        return self.outcome in NEVER_SENT_OR_REFUSED

    @property
    def may_be_repeated(self) -> bool:
        """See nokv.commits.machine.Decision."""
        return self.outcome is Outcome.BLOCKED

    def begin(self, start_ts: Ts) -> None:
        """Begin an attempt. Only a repetition of an unanswered request continues without this call.

        Raises:
            NokvError: an earlier request may be applied, so that a new attempt could apply the write twice.
        """
        if self.outcome in MAY_BE_APPLIED:
            raise NokvError(f"write {self.start_ts} may be applied, so it is not tried again", outcome="unknown")
        self.start_ts = start_ts

    def note(self, event: Event) -> None:
        """Record an event."""
        transitions = TRANSITIONS[self.outcome]
        if event in transitions:
            self.outcome = transitions[event]
        elif event not in IGNORED[self.outcome]:
            unexpected.add((self.outcome, event))

    def decide(self, commit_ts: Ts) -> None:
        """Record the final answer of the primary's region: the commit timestamp, or 0 for a rollback."""
        self.commit_ts = commit_ts
        # The usual end of a write needs no further call. tests/processes/test_path_length.py counts the calls.
        if commit_ts and self.outcome is Outcome.IN_FLIGHT:
            self.outcome = Outcome.COMMITTED
        else:
            self.note(Event.COMMITTED if commit_ts else Event.RULED_OUT)

    def add_to(self, error: NokvError) -> None:
        """Count this write in the error of a call. The error says "unknown" if any write of the call may be applied."""
        if self.outcome in MAY_BE_APPLIED:
            report(error, self.outcome)


def rules_out(refusal: ErrorDetail) -> bool:
    """Whether the refusal of a commit in one request also holds for all other copies of that request.

    Such a refusal comes from the log of the primary's region, which has found no commit of the write. It has left a
    rollback record, or its cause is permanent (nokv.mvcc.one_phase). A coordinator always leaves a rollback record.
    """
    return isinstance(refusal, WriteConflict | ReadConflict | RolledBack | AlreadyExists) or is_failed_update(refusal)


def report(error: NokvError, outcome: Outcome) -> None:
    """Let an error state this outcome, and forget the outcome of the inner request that has raised it."""
    error.outcome = "unknown" if outcome in MAY_BE_APPLIED else "not_applied"
