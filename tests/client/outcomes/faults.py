"""The faults of the sweep, and a store in memory that begins a fault at a given message."""

import math
from contextlib import nullcontext
from enum import Enum, auto
from typing import NamedTuple, Protocol

from nokv.testing import MemoryStore
from nokv.testing.memory.clock import EPOCH_S

TIMEOUT_S = 1.0
"""The timeout of the client, for calls and for transactions."""
DEADLINE_S = 2.5
FAILURE_S_MAX = 10.0


class Fate(Enum):
    """What happens to a message."""

    ANSWERED = auto()
    LOST = auto()
    UNANSWERED = auto()
    """The store executes the message, and loses the answer if the message has a write."""
    LATE = auto()
    """The store executes the message only after the program has resolved its error."""


class Fault(NamedTuple):
    """The fates of one message, and of the further messages for `seconds` or until the call ends."""

    first: Fate
    further: Fate
    seconds: float = math.inf
    deadline_s: float = math.inf
    """The `nokv.deadline` of the call."""
    stall_s: float = 0.0
    """The time that the first message takes."""


FAULTS = {
    "deadline": Fault(Fate.ANSWERED, Fate.ANSWERED, deadline_s=DEADLINE_S, stall_s=DEADLINE_S),
    "lost answer at the deadline": Fault(Fate.UNANSWERED, Fate.ANSWERED, deadline_s=DEADLINE_S, stall_s=DEADLINE_S),
    "outage until the deadline": Fault(Fate.LOST, Fate.LOST, deadline_s=DEADLINE_S),
    "lost answers until the deadline": Fault(Fate.UNANSWERED, Fate.UNANSWERED, deadline_s=DEADLINE_S),
    "late request": Fault(Fate.LATE, Fate.LOST, deadline_s=DEADLINE_S),
    # The client repeats a request.
    "short loss of answers": Fault(Fate.UNANSWERED, Fate.UNANSWERED, 0.1),
    # An inner call times out, and the outer call may continue. A batch of a table has 60 seconds.
    "outage beyond the timeout": Fault(Fate.LOST, Fate.LOST, 1.5 * TIMEOUT_S),
    "crash for a minute": Fault(Fate.UNANSWERED, Fate.LOST, 75),
    # The work in batches gives up without a deadline.
    "lost answers for minutes": Fault(Fate.UNANSWERED, Fate.UNANSWERED, 300),
}
NO_FAULT = Fault(Fate.ANSWERED, Fate.ANSWERED)


class Clock(Protocol):
    now: float


class FaultyStore(MemoryStore):
    """A store on virtual time. `messages` counts from the last call of `plan`."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock=lambda: EPOCH_S + clock.now)
        self._time = clock
        self._late: list[bytes] = []
        self.plan(NO_FAULT, 0)

    def plan(self, fault: Fault, at: int) -> None:
        """End the current fault, and begin this fault after `at` further messages."""
        self.messages = 0
        self._planned = fault
        self._at = at
        self._began = -math.inf

    def deliver_late_messages(self) -> None:
        while self._late:
            super().receive(self._late.pop())

    def receive(self, message: bytes) -> bytes:
        fault = self._planned
        fate = fault.further if self._time.now - self._began < fault.seconds else Fate.ANSWERED
        if self.messages == self._at:
            fate = fault.first
            self._time.now += fault.stall_s
            self._began = self._time.now
        self.messages += 1

        if fate is Fate.LATE:
            self._late.append(message)
        seam = {Fate.ANSWERED: nullcontext, Fate.UNANSWERED: self.losing_answers}.get(fate, self.unreachable)
        try:
            with seam():
                return super().receive(message)
        except ConnectionError:
            # Each failure takes longer than the last, so that a fault of minutes needs only dozens of retries.
            self._time.now += min((self._time.now - self._began) / 4, FAILURE_S_MAX)
            raise
