"""Tracks whether a write may have been applied, which is the client's main guarantee. Other modules report events, and
this module derives the outcome of the write and of its call's error. compound.py combines the outcomes of several
commits.

- An error says "not_applied" only if no request of the call has taken effect, and none can be expected to.
- A call and its write share one `Progress`. It stays valid if the call fails or is cancelled.
- A request is recorded as sent before it leaves, because the caller may be interrupted at any moment.
"""

from enum import StrEnum
from typing import Final, Literal

from msgspec import Struct

from nokv.client.errors import NokvError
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
    RULED_OUT = "the store has made sure that no request so far takes effect"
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
_IN_FLIGHT: Final = {**_UNDECIDED, Event.BLOCKED: Outcome.BLOCKED, Event.ABANDONED: Outcome.UNKNOWN}
TRANSITIONS: Final[dict[Outcome, dict[Event, Outcome]]] = {
    Outcome.NOT_APPLIED: {**_UNDECIDED, Event.SENT: Outcome.IN_FLIGHT},
    Outcome.IN_FLIGHT: {**_IN_FLIGHT, Event.REFUSED: Outcome.NOT_APPLIED},
    Outcome.BLOCKED: {**_UNDECIDED, Event.SENT: Outcome.BLOCKED_IN_FLIGHT},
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
    """How far a write has come. `outcome` changes only through `note` and `decide`."""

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

    def note(self, event: Event) -> None:
        """Record an event."""
        transitions = TRANSITIONS[self.outcome]
        if event in transitions:
            self.outcome = transitions[event]
        elif event not in IGNORED[self.outcome]:
            unexpected.add((self.outcome, event))

    def decide(self, commit_ts: Ts) -> None:
        """Record the final answer of the store. A `commit_ts` of 0 means that the attempt is rolled back."""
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


def report(error: NokvError, outcome: Outcome) -> None:
    """Let an error state this outcome, and forget the outcome of the inner request that has raised it."""
    error.outcome = "unknown" if outcome in MAY_BE_APPLIED else "not_applied"
