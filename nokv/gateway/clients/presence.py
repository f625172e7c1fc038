"""Decides whether a command may start or commit, from what the gateway has seen of its client.

A client that times out closes its connection, and repeats its command elsewhere. But `cat commands | nc` also closes
its sending side, and still reads the replies. TCP does not tell these two cases apart, so the gateway decides by the
circumstances:

- A close right after a request counts as a *half close*: the client sends no more, but still reads. A later close means
  that the client has given up.
- After a stall (stalls.py), the gateway does not know how long the client has waited before its close. So after a
  stall, a close means that the client has given up, whatever its library, unless all its requests only read.
- A client that closes right after it has connected has waited for nothing, so it cannot have timed out. Stalls and
  delays do not end its running command. The kernel records the times of both events, also in a stall. Without these
  times (tcp.py), no client counts as such.
- A client that has given up never returns, and none of its commands starts or commits. Only a flush that has begun
  continues (commands/keys.py).

A commit calls `may_commit` as its *fence*, which is its last check before it takes effect
(nokv.client._async.transactions.commits). That module also handles a pause of the gateway after the check.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum
from math import inf
from typing import Final

CLOSED_S: Final = 0.25
"""A close counts as a half close only within this time after the last request or reply.

After a half close, further commands start only while the connection has not been silent for longer.
"""
AT_ONCE_S: Final = 0.02
"""A client that closes within this time after it has connected has not waited for a reply."""
OVERDUE_S: Final = 3.0
"""For this long after a half close, the running command may commit despite a stall or a delay, such as an election."""


class State(Enum):
    """What the gateway knows about a client."""

    OPEN = "it is connected"
    STOPPING = "it is connected, and the gateway takes no further request"
    HALF_CLOSED = "it sends nothing more, and may still read"
    LOST = "it has sent requests and left without waiting, so only a running command commits"
    GAVE_UP = "it may have repeated its command elsewhere"
    GONE = "it has given up, and no reply can be sent"


class Event(Enum):
    """What the gateway observes."""

    HALF_CLOSE = "the client's data have ended right after a request or reply"
    CLOSE = "the client's data have ended in other circumstances"
    DISCONNECT = "no reply can be sent any more"
    DELAY = "the current command has waited for long"
    STOP = "the gateway ends the connection"


_CONNECTED: Final = {Event.HALF_CLOSE: State.HALF_CLOSED, Event.CLOSE: State.GAVE_UP, Event.DISCONNECT: State.GONE}
TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    State.OPEN: {**_CONNECTED, Event.STOP: State.STOPPING},
    State.STOPPING: _CONNECTED,
    State.HALF_CLOSED: {Event.DELAY: State.GAVE_UP, Event.DISCONNECT: State.LOST},
    State.LOST: {Event.DELAY: State.GONE},
    State.GAVE_UP: {Event.DISCONNECT: State.GONE},
    State.GONE: {},
}
"""The next state after each event. Other events leave the state as it is."""

CONNECTED: Final = (State.OPEN, State.STOPPING)
MAY_COMMIT: Final = (*CONNECTED, State.HALF_CLOSED, State.LOST)
DISCONNECTED: Final = (State.LOST, State.GONE)


class Work(Enum):
    """The kind of the current command."""

    PLAIN = "the state decides"
    BLOCKING = "it starts only while the connection is open, so that it takes no element for nobody"
    FLUSHING = "it cannot be undone, so it commits without its client until there is a stall"


class Presence:
    """The state machine of one connection.

    Args:
        quiet_s: the time since the last request or reply.
        left_in_stall: whether a stall concerns the current request, and the client has closed the connection. The event
            loop may not have reported that close yet.
        finishes_abandoned: the requests that have arrived run even if their client gives up.
    """

    def __init__(
        self,
        quiet_s: Callable[[], float],
        left_in_stall: Callable[[], bool] = lambda: False,
        *,
        finishes_abandoned: bool = False,
    ) -> None:
        self._quiet_s: Final = quiet_s
        self._left_in_stall: Final = left_in_stall
        self.finishes_abandoned: Final = finishes_abandoned
        self.on_change: Final[list[Callable[[], None]]] = []
        """Called when the client has closed the connection, or the gateway stops."""
        self.state = State.OPEN
        self._has_passed_fence = False
        self._has_closed_at_once = False
        self._work = Work.PLAIN

    # ---- events -----------------------------------------------------------------------------------------------------

    def closed(
        self, *, may_half_close: bool = False, is_lost: bool = False, only_reads: bool = False, open_for_s: float = inf
    ) -> None:
        """Record the end of the client's data.

        Args:
            is_lost: no reply can be sent either.
            only_reads: it is certain that no remaining request writes.
            open_for_s: the time from the handshake to the close, or an upper limit of that time.
        """
        if may_half_close and open_for_s <= AT_ONCE_S:
            self._has_closed_at_once = True
        ignores_stall = only_reads or self._has_closed_at_once
        is_half = may_half_close and self._quiet_s() <= CLOSED_S and (ignores_stall or not self._left_in_stall())
        self._move(Event.HALF_CLOSE if is_half else Event.CLOSE)
        if is_lost:
            self._move(Event.DISCONNECT)
        self._notify()

    def passed_fence(self) -> None:
        """Record that the current command is sent for commit."""
        self._has_passed_fence = True

    def answered(self) -> None:
        """Record that the current command has its reply."""
        self._has_passed_fence = False

    def stop(self) -> None:
        """Record that the gateway ends the connection."""
        self._move(Event.STOP)
        self._notify()

    @contextmanager
    def working(self, work: Work) -> Iterator[None]:
        """Mark the current command as being of the kind `work` during the `with` block."""
        self._work = work
        try:
            yield
        finally:
            self._work = Work.PLAIN

    @contextmanager
    def blocked(self, wake: Callable[[], None]) -> Iterator[None]:
        """Mark the current command as blocking during the `with` block. `wake` is called when the state changes."""
        self.on_change.append(wake)
        try:
            with self.working(Work.BLOCKING):
                yield
        finally:
            self.on_change.remove(wake)

    # ---- decisions --------------------------------------------------------------------------------------------------

    @property
    def may_be_applied(self) -> bool:
        """Whether a command without a reply may have taken effect. With `finishes_abandoned`, commits have no fence."""
        return self._has_passed_fence or self.finishes_abandoned

    def check_start(self) -> None:
        """Raises ConnectionError unless the next command, or the next attempt of a command, may start."""
        if self._work is Work.BLOCKING:
            may_start = self.state is State.OPEN and not self._left_in_stall()
        # Starting is harmless. Only the commit has an effect, and `may_commit` asks the kernel for an unreported close.
        elif self.state in CONNECTED:
            return
        elif self.finishes_abandoned or self._work is Work.FLUSHING:
            may_start = self.may_commit()
        else:
            may_start = self.state is State.HALF_CLOSED and self._quiet_s() <= CLOSED_S
        if not may_start:
            raise ConnectionError("the client has disconnected, or the gateway stops")

    def may_commit(self, *, is_late: bool = False) -> bool:
        """Whether the current command may take effect. `is_late` means that the command has waited for long."""
        if self.finishes_abandoned or (self._has_closed_at_once and self.state in MAY_COMMIT):
            return True
        has_stalled = self._left_in_stall()
        if has_stalled:
            self._move(Event.CLOSE)
        if (has_stalled or is_late) and self._quiet_s() > OVERDUE_S:
            self._move(Event.DELAY)
        return self.state in MAY_COMMIT or (self._work is Work.FLUSHING and not has_stalled)

    def fence(self, *, is_late: bool) -> None:
        """The fence of a commit that has only this client's command. Raises ConnectionError."""
        if not self.may_commit(is_late=is_late):
            raise ConnectionError("the client has given up")
        self.passed_fence()

    def _move(self, event: Event) -> None:
        self.state = TRANSITIONS[self.state].get(event, self.state)

    def _notify(self) -> None:
        for function in self.on_change.copy():
            function()
