"""Makes new calls and transactions of an asynchronous client wait while the running calls are slow. Otherwise thousands
of calls would advance together, and all would time out. ops/bench/overload.py measures the effect.

- The *window* limits the calls in flight (call_window.py). Its size is counted in *places*: a call takes one place, and
  a transaction takes TRANSACTION_WEIGHT places.
- A transaction counts only while it has a call in flight. So transactions that wait for each other hold no places. A
  call that waits for a lock, a leader or a connection holds no place either.
- Calls inside a transaction, and renewals in the background, never wait.
- Calls begin in the order of their arrival. A call whose timeout is x seconds shorter than usual is queued as if it had
  arrived x seconds earlier.
- A call is *late* if too little of its time is left to finish. It fails without any effect, at the latest at its
  deadline. So the queue holds only calls that have arrived within one timeout.
- No call is refused on arrival, because the window may grow fast enough to finish a burst.
"""

import asyncio
import math
from bisect import insort
from collections import deque
from contextvars import ContextVar
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter
from typing import Final, NamedTuple, cast
from weakref import ref

from nokv.client.base.forks import Forkable
from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.calls.call_context import CLOCK_S, CallContext, Enclosing
from nokv.client.calls.call_window import QUICK_PART, RESTART_SIZE, CallWindow, Congestion
from nokv.client.config import CALL_WINDOW_DEFAULT, ClientConfig
from nokv.client.connections.async_net import AsyncNet
from nokv.client.errors import BusyError, LockedError, NokvError, TimeoutError
from nokv.client.hooks import in_background

TICK_S: Final = 0.001
WINDOW_LIFE_S: Final = 1.0
"""How long an adapted window applies after the queue has emptied. The window then returns to its initial size, because
later calls may be cheaper or more expensive."""
EARLY_REFUSALS_MAX: Final = 8
"""A waiting call is late if it has too little time left to finish. One tick fails at most this many late calls before
their deadlines, because each error takes CPU time from the running calls."""
EXPIRY_TICKS: Final = 64
"""One tick fails at most 1/EXPIRY_TICKS of the queued calls, or CALL_WINDOW_DEFAULT calls if that is more.

After the event loop was blocked, the deadlines of very many calls may have passed. Failing them all in one tick would
keep the loop from reading the replies of running calls. The limit is a fraction of the queue and not a fixed number, so
that expired calls cannot pile up without bound, however fast new calls arrive.
"""

_LOADS: Final = (type(None), BusyError)
"""A call puts load on the cluster if it has had no failure, or if its last failure was a BusyError. After other
failures, the call mostly waits."""
_enclosing: Final[ContextVar[ref[Enclosing] | None]] = ContextVar("nokv_transaction", default=None)


class _Waiter(NamedTuple):
    """A waiting call. The queue admits calls in the order of `rank`. `deadline` is the first field, so that the heap
    `_deadlines` orders the same tuples by deadline."""

    deadline: float
    number: int
    rank: float
    timeout_s: float
    weight: int
    turn: asyncio.Future[bool]


class AsyncAdmission(Forkable):
    """The queue of one client."""

    def __init__(self, net: AsyncNet, config: ClientConfig) -> None:
        self._net = net
        self._initial_size = config.call_window
        self._may_restart = config.call_window == CALL_WINDOW_DEFAULT and not config.keeps_call_window
        self._usual_s = min(config.timeout, config.txn_timeout)
        self._numbers = count()
        self.begin_anew()
        net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._waiting: deque[_Waiter] = deque()
        self._deadlines: list[_Waiter] = []
        """A heap of the waiting and the late calls. A waiter that has ended is removed only at the top of the heap."""
        self._failure: NokvError | None = None
        """A failure of a running call, from the last tick in which most running calls were blocked. The errors of
        refused calls name this failure as the cause."""
        self._congestion = Congestion()
        self._reset_window(0.0)

        # At the last tick
        self._tick_s = -math.inf
        self._begun_places = 0
        self._last_timeout_s = 0.0

    def is_open(self, now: float, weight: int) -> bool:
        """Whether a new call may begin without `wait`."""
        if not self._waiting:
            if self._window_until is not None and now >= self._window_until:
                self._reset_window(now)
            if len(self._net.calls) * weight < self._window.size:
                return True
        return in_background.get() or _is_in_transaction()

    def enter_transaction(self, tx: Enclosing) -> None:
        """Let the further calls of the current task begin at once, until the transaction ends."""
        if not _is_in_transaction():
            _enclosing.set(ref(tx))

    async def wait(self, deadline: float, weight: int) -> float:
        """Wait for the turn of a new call, and return the time of its admission. Raises TimeoutError."""
        loop = self._net.loop
        now = loop.time()
        ahead = len(self._net.calls) + len(self._waiting)
        if self not in self._net.calls:
            self._start_ticks(now)
        rank = min(deadline, now + self._usual_s)
        waiter = _Waiter(deadline, next(self._numbers), rank, deadline - now, weight, loop.create_future())
        heappush(self._deadlines, waiter)
        if self._waiting and rank < self._waiting[-1].rank:
            insort(self._waiting, waiter, key=attrgetter("rank"))
        else:
            self._waiting.append(waiter)
        if not await waiter.turn:
            text = f"the client is overloaded, so the call was not begun: {ahead:,} others came first"
            remedy = f"Their last failure: {self._failure}" if self._failure else "Make fewer calls at the same time"
            raise TimeoutError(f"{text}. {remedy}", code="overloaded")
        return self._tick_s

    def note_success(self, call: CallContext) -> None:
        """Record the duration of a call. A "begin" call is ignored: it asks only the oracle, which stays fast while the
        workers are overloaded."""
        took_s = self._net.now() - call.admitted_s
        # While all answers are quick, skip the bookkeeping. The case `get` of the benchmarks measures this fast path.
        if self._congestion.is_quiet and took_s < QUICK_PART * self._usual_s:
            return
        if call.name != "begin" and not _has_met_lock(call):
            # Compare with at least the usual timeout, so that a call with a short deadline does not look slow.
            allowed_s = max(call.deadline - call.admitted_s, self._usual_s)
            self._congestion.add_answer(took_s / allowed_s, call.weight)

    def note_failure(self, call: CallContext, error: NokvError) -> None:
        """Record the error of a call. If the client is overloaded, add this fact to the error's message."""
        if error.code == "overloaded":
            return
        if self in self._net.calls:
            # The window estimates the duration of calls from the rate at which they end. A failed call would distort
            # this estimate, so remove it from the count.
            self._begun_places -= call.weight
            if error.code in ("timeout", "unavailable", "max_inflight"):
                error.args = (f"{error}; the client is overloaded with further calls", *error.args[1:])
        now = self._net.now()
        is_timeout = now + CLOCK_S >= call.deadline and error.code != "unavailable" and not _has_met_lock(call)
        if is_timeout and self._may_restart and self._congestion.add_timeout(call.weight):
            self._window = CallWindow(RESTART_SIZE, RESTART_SIZE, now, is_restarted=True)
            # Keep the small window for a whole timeout, because the failed callers may pause before they call again.
            self._keep_window(now + self._usual_s)

    def _reset_window(self, now: float) -> None:
        self._window = CallWindow(self._initial_size, self._initial_size, now)
        self._window_until: float | None = None

    def _keep_window(self, until: float) -> None:
        self._window_until = max(until, self._window_until or until)

    def _calls(self) -> list[CallContext]:
        return cast("list[CallContext]", [call for call in self._net.calls if call is not self])

    def _start_ticks(self, now: float) -> None:
        self._begun_places = sum([call.weight for call in self._calls()])
        self._failure = None
        last = self._window
        self._window = CallWindow(min(last.size, self._begun_places), last.floor, now, is_restarted=last.is_restarted)
        self._net.calls[self] = 0  # the queue counts as a call in flight, so that `close` waits for it
        self._net.loop.call_soon(self._tick)

    def _tick(self) -> None:
        now = self._net.now()
        calls = self._calls()
        window = self._window
        begun = sum([call.weight for call in calls])
        in_flight = self._held_places(calls, now)
        is_blocked = 2 * in_flight < begun
        if is_blocked:
            self._failure = next(filter(None, (call.last for call in calls)), None)
        # Discard durations that do not reflect the current window size. After a restart with a small window, they
        # mislead while many calls from the larger window still run. Without a restart, they mislead while most calls
        # are blocked, as in an outage.
        is_misleading = in_flight > 2 * window.size if window.is_restarted else is_blocked
        if is_misleading:
            window.begin_round(now)
        else:
            window.add_freed(self._begun_places - begun, self._last_timeout_s, now)
        self._begun_places = begun + self._admit(math.inf if self._net.is_closed else window.size - in_flight, now)
        self._refuse_late(now)
        self._tick_s = now
        self._keep_window(now + WINDOW_LIFE_S)
        self._net.loop.call_later(TICK_S, self._tick if self._waiting or self._deadlines else self._leave)

    def _held_places(self, calls: list[CallContext], now: float) -> int:
        """The places held by calls that put load on the cluster. A call that has waited long for its answer is probably
        stuck, so it counts only while the cluster is overloaded."""
        if self._window.is_restarted and self._congestion.is_slow:
            return sum([call.weight for call in calls if not _has_met_lock(call)])
        stuck_s = now - max(ATTEMPT_S, self._last_timeout_s / 4)
        recent = [call for call in calls if call.admitted_s > stuck_s and not call.has_queued_for_keys]
        return sum([call.weight for call in recent if isinstance(call.last, _LOADS)])

    def _admit(self, places: float, now: float) -> int:
        """Begin the first calls, and skip the late ones. Returns the places that were taken."""
        waiting = self._waiting
        capacity = (waiting[-1].deadline - now) * self._window.rate / waiting[-1].weight if waiting else 0
        admitted = 0
        while waiting:
            first = waiting[0]
            needed_s = self._window.needed_s(first.timeout_s, has_backlog=len(waiting) > capacity)
            if now + needed_s <= first.deadline and not first.turn.done():
                if admitted >= places:
                    break
                admitted += first.weight
                self._last_timeout_s = first.timeout_s
                first.turn.set_result(True)
            waiting.popleft()
        return admitted

    def _refuse_late(self, now: float) -> None:
        """Refuse the calls whose deadline has passed, and a few other late calls."""
        expired_max = max(CALL_WINDOW_DEFAULT, len(self._deadlines) // EXPIRY_TICKS)
        refused = 0
        while self._deadlines:
            first = self._deadlines[0]
            if not first.turn.done():
                was_skipped = not self._waiting or first.rank < self._waiting[0].rank
                is_due = first.deadline <= now and refused < expired_max
                if not is_due and not (was_skipped and refused < EARLY_REFUSALS_MAX):
                    return
                first.turn.set_result(False)
                refused += 1
            heappop(self._deadlines)

    def _leave(self) -> None:
        """End the ticks after the last waiting calls have begun, unless new calls have arrived meanwhile."""
        if self._waiting:
            self._tick()
        else:
            del self._net.calls[self]
            self._net.call_ended()


def _is_in_transaction() -> bool:
    enclosing = _enclosing.get()
    tx = None if enclosing is None else enclosing()
    return tx is not None and tx.outcome == "open"


def _has_met_lock(call: CallContext) -> bool:
    """Whether the call has waited for another transaction, so that its duration says nothing about the load."""
    return call.has_queued_for_keys or isinstance(call.last, LockedError)


def admission_of(net: AsyncNet, config: ClientConfig) -> AsyncAdmission | None:
    """The queue of a client, if it has one."""
    return AsyncAdmission(net, config) if config.call_window else None
