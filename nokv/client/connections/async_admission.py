"""Lets new calls and transactions of an asynchronous client wait while the begun ones are slow. Otherwise thousands
would advance together, and all would time out before their ends. ops/bench/overload.py measures it.

- At most a *window* of calls is in flight. The window grows while the calls are fast, or their rate grows.
- A transaction counts only while it has a call in flight. So transactions that wait for each other hold no places.
  Nor does a call that waits for a lock, a leader or a connection.
- Calls inside a transaction, and renewals in the background, never wait.
- A call is *late* if its time would not suffice any more. It fails without any effect.
- Calls begin in their order, but one with less than the usual time goes ahead by the difference.
- While more calls wait than can finish, they need twice the time. Otherwise every call would begin with just enough
  time, and the smallest delay would leave its outcome unknown.
- While other calls can still finish, late calls fail at a limited rate, because each error takes CPU time.
"""

import asyncio
import math
from bisect import insort
from collections import deque
from contextvars import ContextVar
from operator import attrgetter
from typing import Final, NamedTuple, cast
from weakref import ref

from nokv.client.call_context import ATTEMPT_S, CallContext, Enclosing
from nokv.client.config import ClientConfig
from nokv.client.connections.async_net import AsyncNet, settle
from nokv.client.connections.forks import Forkable
from nokv.client.errors import BusyError, NokvError, TimeoutError
from nokv.client.hooks import in_background

TICK_S: Final = 0.001
TARGET_PART: Final = 1 / 24
"""The part of its timeout that a begun call should take."""
NOISE_FACTOR: Final = 1.3
"""Rates that differ by less count as equal."""
WINDOW_LIFE_S: Final = 1.0
"""How long a grown window applies after the last wait. Later calls may cost more."""
REFUSALS_PER_S: Final = 1000
"""Late calls that fail beside busy ones, and one more for each two places that become free. Each takes about 50 µs."""
REFUSALS_MAX: Final = 1024
"""Refusals in one iteration of the loop."""

_LOADS: Final = (type(None), BusyError)
"""The last failures of calls that load the cluster, and wait for nothing else."""
_enclosing: Final[ContextVar["ref[Enclosing] | None"]] = ContextVar("nokv_transaction", default=None)


class _Waiter(NamedTuple):
    """A call in the queue, which is ordered by `rank`."""

    rank: float
    deadline: float
    timeout_s: float
    weight: int
    turn: asyncio.Future[bool]


class Window:
    """The number of calls that may be in flight. It changes each time that many calls have ended."""

    def __init__(self, size: int, minimum: int, now: float) -> None:
        self.size, self._minimum = size, minimum
        self.call_s: float | None = None
        """The last duration of calls, by Little's law."""
        self.rate = math.inf
        """The places that become free in a second."""
        self._shortest_s, self._best_rate = math.inf, 0.0
        self.begin_period(now)

    def begin_period(self, now: float) -> None:
        """Begin to count the calls that end."""
        self._since_s, self._ended = now, 0

    def add_ended(self, calls: int, timeout_s: float, now: float) -> None:
        """Adapt the size. A distant cluster is slow with any window, so it also grows while the rate does."""
        self._ended += calls
        if self._ended >= self.size and now > self._since_s:
            self.rate = self._ended / (now - self._since_s)
            self.call_s = self.size / self.rate
            self._shortest_s = min(self._shortest_s, self.call_s)
            factor = max(TARGET_PART * timeout_s, self._shortest_s) / self.call_s
            if self.rate > NOISE_FACTOR * self._best_rate:
                factor, self._best_rate = 2, self.rate
            self.size = max(self._minimum, int(self.size * min(2.0, factor)))
            self.begin_period(now)

    def needed_s(self, timeout_s: float) -> float:
        """The time that a call must have left to begin."""
        return timeout_s / 4 if self.call_s is None else min(timeout_s / 3, 3 * self.call_s)


class AsyncAdmission(Forkable):
    """The queue of one client."""

    def __init__(self, net: AsyncNet, config: ClientConfig) -> None:
        self._net, self._minimum, self._usual_s = net, config.call_window, min(config.timeout, config.txn_timeout)
        self.begin_anew()
        net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._waiting: deque[_Waiter] = deque()
        self._late: deque[asyncio.Future[bool]] = deque()
        self._window = Window(self._minimum, self._minimum, 0.0)
        self._begun, self._timeout_s, self._tick_s = 0, 0.0, -math.inf
        """At the last tick: the places of the begun calls, the timeout of the last one, and the time."""
        self._failure: NokvError | None = None
        """Why most begun calls have made no progress at some time since the first call began to wait."""

    def is_open(self, now: float, weight: int) -> bool:
        """Whether a new call may begin without `wait`."""
        size = self._window.size if now < self._tick_s + WINDOW_LIFE_S else self._minimum
        if (len(self._net.calls) * weight < size and not self._waiting) or in_background.get():
            return True
        return (enclosing := _enclosing.get()) is not None and (tx := enclosing()) is not None and tx.outcome == "open"

    def enter_transaction(self, tx: Enclosing) -> None:
        """Let the further calls of the current task begin at once, until the transaction ends."""
        if (enclosing := _enclosing.get()) is None or (outer := enclosing()) is None or outer.outcome != "open":
            _enclosing.set(ref(tx))

    async def wait(self, deadline: float, weight: int) -> float:
        """Wait for the turn of a new call, and return the time. Raises TimeoutError."""
        loop, calls = self._net.loop, self._net.calls
        now, turn, ahead = loop.time(), loop.create_future(), len(calls) + len(self._waiting) + len(self._late)
        if self not in calls:
            self._begun, self._tick_s, self._failure = sum([call.weight for call in self._calls()]), now, None
            self._window = Window(max(self._minimum, min(self._window.size, self._begun)), self._minimum, now)
            calls[self] = 0  # closing waits for the queue
            loop.call_soon(self._tick)
        waiter = _Waiter(min(deadline, now + self._usual_s), deadline, deadline - now, weight, turn)
        if self._waiting and waiter.rank < self._waiting[-1].rank:
            insort(self._waiting, waiter, key=attrgetter("rank"))
        else:
            self._waiting.append(waiter)
        if not await turn:
            text = f"the client is overloaded, so the call was not begun: {ahead:,} others came first"
            remedy = f"Their last failure: {self._failure}" if self._failure else "Make fewer calls at the same time"
            raise TimeoutError(f"{text}. {remedy}", code="overloaded")
        return self._tick_s

    def note_failure(self, error: NokvError, weight: int) -> None:
        """Record the error of a call. Its end says nothing about the duration of calls."""
        if self in self._net.calls and error.code != "overloaded":
            self._begun -= weight
            if error.code in ("timeout", "unavailable", "max_inflight"):
                error.args = (f"{error}; the client is overloaded with further calls", *error.args[1:])

    def _calls(self) -> list[CallContext]:
        return cast("list[CallContext]", [call for call in self._net.calls if call is not self])

    def _tick(self) -> None:
        net, now, calls = self._net, self._net.now(), self._calls()
        stuck_s, begun = now - max(ATTEMPT_S, self._timeout_s / 4), sum([call.weight for call in calls])
        in_flight = sum([one.weight for one in calls if one.admitted_s > stuck_s and isinstance(one.last, _LOADS)])
        if 2 * in_flight < begun:  # an outage says nothing about the duration of calls
            self._window.begin_period(now)
            self._failure = next(filter(None, (call.last for call in calls)), None)
        else:
            self._window.add_ended(self._begun - begun, self._timeout_s, now)
        admitted = self._admit(math.inf if net.is_closed else self._window.size - in_flight, now)
        refusals = REFUSALS_MAX
        if self._waiting or 8 * (in_flight + admitted) > self._minimum:  # other calls can still finish
            earned = int((now - self._tick_s) * REFUSALS_PER_S) + (self._begun - begun) // 2 + 1
            refusals = min(earned, REFUSALS_MAX // 4)
        for _ in range(min(len(self._late), refusals)):
            settle(self._late.popleft(), False)
        self._begun, self._tick_s = begun + admitted, now
        net.loop.call_later(TICK_S, self._tick if self._waiting or self._late else self._leave)

    def _admit(self, places: float, now: float) -> int:
        """Set the late calls aside, and begin others. Returns the places that these take."""
        waiting, admitted, window = self._waiting, 0, self._window
        capacity = (waiting[-1].deadline - now) * window.rate / waiting[-1].weight if waiting else 0
        while waiting:
            first, margin = waiting[0], 2 if len(waiting) > capacity else 1
            if now + margin * window.needed_s(first.timeout_s) > first.deadline:
                self._late.append(first.turn)
            elif admitted >= places:
                break
            elif not first.turn.done():
                admitted, self._timeout_s = admitted + first.weight, first.timeout_s
                first.turn.set_result(True)
            waiting.popleft()
        return admitted

    def _leave(self) -> None:
        """Runs after the last calls have begun."""
        if self._waiting:
            self._tick()
        else:
            del self._net.calls[self]
            self._net.call_ended()


def admission_of(net: AsyncNet, config: ClientConfig) -> AsyncAdmission | None:
    """The queue of a client, if it has one."""
    return AsyncAdmission(net, config) if config.call_window else None
