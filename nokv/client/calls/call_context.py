"""The state of one client call: its deadline, its failed attempts, and the error it ends with.

All requests of a call share one deadline, also those for timestamps and locks.

- An error says truthfully whether the call may have changed anything (`progress`, see outcome.py).
- Errors raised through `failed` and `expired` carry the region, the number of attempts and the elapsed time.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from enum import Enum
from itertools import count, repeat
from operator import and_
from random import Random
from threading import get_ident
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from nokv.client.base.backoff import BACKOFF_S_MAX, retry_backoff
from nokv.client.base.forks import Forkable, restart_after_fork
from nokv.client.calls.contention import Reservation
from nokv.client.connections.link import NO_DESCRIPTORS
from nokv.client.errors import NokvError, ProtocolError, TimeoutError, UnavailableError
from nokv.client.hooks import Hooks, Observer
from nokv.client.outcome import MAY_BE_APPLIED, Outcome, Progress, report
from nokv.proto.frame import TRACE_MASK, trace_text
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.region import Region, RegionEpoch
from nokv.region.route_table import NO_STORE
from nokv.runtime.backoff import Backoff

REDIRECTS_MAX: Final = 16
"""Redirects to follow without a pause. One call normally meets fewer replicas and splits than this."""
CLOCK_S: Final = 0.001
"""Resolution of the clocks of event loops."""
EARLY_S: Final = 1e-8
"""A deadline this close counts as passed. asyncio runs a timer up to a nanosecond early, and with a virtual clock a
pause for the remaining time would never reach the deadline."""

TRANSACTION_WEIGHT: Final = 4
"""The places that a transaction takes in the client's call window. A transaction needs about this many round trips."""

_NO_TS: Final = Ts(0)


type Decode[T] = Callable[[bytes], T]


class TraceIds(Forkable):
    """Trace ids for the calls of one client. Any thread may take the next one from `ids`.

    They start at a random number, so that two clients use different ids. The state of `random` does not change, so that
    trace ids do not alter a seeded run.
    """

    def __init__(self, random: Random) -> None:
        twin = Random()
        with suppress(NotImplementedError):  # SystemRandom has no state
            twin.setstate(random.getstate())
        self.ids = _trace_ids(twin)
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self.ids = _trace_ids(Random())


def _trace_ids(random: Random) -> Iterator[int]:
    return map(and_, count(random.getrandbits(32)), repeat(TRACE_MASK))


class CallCounter(Protocol):
    """Counts the calls in flight, so that closing the client can wait for them."""

    calls: dict[object, int]
    """The calls of the program that have begun and not ended, each with the id of its thread."""
    is_closing: bool

    def call_ended(self) -> None:
        """A call has ended while the client is closing."""

    def now(self) -> float:
        """The clock of the calls, in seconds."""


class Enclosing(Protocol):
    """A transaction, inside which calls need no admission."""

    @property
    def outcome(self) -> str:
        """The state, which is "open" until it has ended."""


class Admission(Protocol):
    """The queue of new calls. See calls/async_admission.py."""

    def note_success(self, call: CallContext) -> None:
        """Record the duration of a call."""

    def note_failure(self, call: CallContext, error: NokvError) -> None:
        """Record the error of a call. If the client is overloaded, add this fact to the error's message."""

    def is_open(self, now: float, weight: int) -> bool:
        """Whether a new call may begin without `wait`."""

    def enter_transaction(self, tx: Enclosing) -> None:
        """Let the further calls of the current task begin at once, until the transaction ends."""

    def wait(self, deadline: float, weight: int) -> Any:
        """Return an awaitable that waits for the turn of a new call. It gives the time of admission, or raises
        TimeoutError."""


class SkipReason(Enum):
    """Why a call does not ask a store again until all others have failed, too."""

    NOT_LEADER = "it does not lead the region"
    NO_ANSWER = "it did not answer"
    NO_REGION = "it does not have the region with this epoch"
    BUSY = "it was busy several times, so the region may have another leader by now"
    DISK_FULL = "its disk is nearly full, so it transfers its leaderships"


class Refusal(NamedTuple):
    """An error, with the store that has sent it."""

    store_id: StoreId
    error: NokvError


class RegionAttempts:
    """The stores that one call has asked for one region."""

    __slots__ = (
        "_asked",
        "_asked_again",
        "_redirects",
        "_seen",
        "busy_answers",
        "refusal",
        "reserved_answers",
        "skipped",
    )

    def __init__(self) -> None:
        self.skipped: dict[StoreId, SkipReason] = {}
        self.busy_answers = 0
        self.reserved_answers = 0
        self.refusal: Refusal | None = None
        """The last refusal of a leader that is busy, or whose disk is nearly full. The call reports this refusal as its
        cause, even if other replicas have since been silent or have answered "not the leader"."""
        self._asked_again: set[StoreId] = set()
        self._seen: set[tuple[RegionEpoch, frozenset[StoreId]]] = set()

        # Since the last pause
        self._asked: set[StoreId] = set()
        self._redirects = 0

    def asked(self, store_id: StoreId, region: Region) -> None:
        """Record that a store was asked for the region and returned no result."""
        self._asked.add(store_id)
        self.is_new(region)

    def is_new(self, region: Region) -> bool:
        """Whether this epoch and set of stores of the region are new to the call."""
        known = len(self._seen)
        stores = frozenset(peer.store_id for peer in region.peers)
        self._seen.add((region.epoch, stores))
        return len(self._seen) > known

    def paused(self) -> None:
        """Record that the call has waited. Stores that refused may answer differently now."""
        self._asked.clear()
        self._redirects = 0

    def may_follow(self, leader: StoreId = NO_STORE) -> bool:
        """Whether to follow a redirect without a pause. `leader` is the store that it names, if it names one.

        A store that has just refused may have been elected since, so each store gets one second chance per call.
        Without this limit, two stores that keep naming each other would cause a busy loop.
        """
        self._redirects += 1
        if leader in self._asked:
            if leader in self._asked_again:
                return False
            self._asked_again.add(leader)
        return self._redirects <= REDIRECTS_MAX


class CallContext:
    """The state of one call. As a context manager, it completes errors and reports to the hooks.

    A new call uses `async with`, which first waits for its admission. A later step of a call uses `with`.
    """

    __slots__ = (
        "_admission",
        "_backoff",
        "_batch",
        "_began",
        "_counter",
        "_hooks",
        "_last_now",
        "_operation",
        "_random",
        "_timed_out_at",
        "_variables",
        "admitted_s",
        "attempts",
        "before_cleanup",
        "deadline",
        "has_queued_for_keys",
        "is_in_transaction",
        "last",
        "met_leader",
        "name",
        "nodes_seen",
        "progress",
        "read_ts",
        "region",
        "region_attempts",
        "reservation",
        "started",
        "timeouts",
        "trace",
        "weight",
    )

    def __init__(
        self,
        name: str,
        now: float,
        deadline: float,
        random: Random,
        hooks: Sequence[Hooks] = (),
        counter: CallCounter | None = None,
        trace: int = 0,
        admission: Admission | None = None,
    ) -> None:
        # Constant
        self._admission = admission
        self.name = name
        self.started = self.admitted_s = now
        self._operation = name
        """The method that the program has called. An inner call (see `child`) keeps this value, but has its own
        `name`."""
        self._began = now
        self.deadline = deadline
        self._random = random
        self._hooks = hooks
        self._counter = counter
        self._batch: Sequence[CallContext] = ()  # the calls that wait for this call, and share its retries

        self.trace = trace
        """The trace id of its requests, which appears in the logs of the nodes. Calls in one batch share an id.
        The bits above the id carry flags, such as low priority (priority.py)."""

        # History
        self.attempts = 0
        self.timeouts = self._timed_out_at = 0
        self.region = 0
        self.read_ts = _NO_TS
        self.last: NokvError | None = None
        self.progress = Progress()
        """What the call may have changed. A commit replaces this object by the progress of its write."""
        self.met_leader = False
        self.nodes_seen: dict[int, None] = {}
        self.region_attempts: dict[RegionId, RegionAttempts] | None = None
        """The failed attempts by region. It is None until an attempt fails, so most calls need no dict."""
        self.reservation: Reservation | None = None
        """None until the call has met a conflict, a lock or a reserved key."""
        self.has_queued_for_keys = False
        """Whether the call has asked for a reservation. Such a call waits for other writers, so it holds no place in
        the call window."""
        self.is_in_transaction = False
        """A call of a transaction needs no admission, because the transaction was admitted as a whole."""
        self.weight = 1
        """The places that the call takes in the call window."""
        self.before_cleanup: Callable[[], None] | None = None
        """See `Txn.before_cleanup`."""
        self._variables: Context | None = None
        self._backoff: Backoff[float] | None = None
        self._last_now = now

    def __enter__(self) -> CallContext:
        if self._counter is not None:
            self._counter.calls[self] = get_ident()
        for hook in self._hooks:
            hook.start(self.name)
            self._variables = copy_context()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._counter is not None:
            # The entry is missing in the child process if a signal handler has forked during the call.
            self._counter.calls.pop(self, None)
            if self._counter.is_closing:
                self._counter.call_ended()
            if self._hooks or error is not None:
                self._last_now = self._counter.now()
        if isinstance(error, NokvError):
            self.failed(error)
            if self._admission is not None:
                self._admission.note_failure(self, error)
        elif error is None and self._admission is not None:
            self._admission.note_success(self)
        for hook in self._hooks:
            hook.end(self.name, self._last_now - self.started, error, trace_text(self.trace))

    async def __aenter__(self) -> CallContext:
        if self._admission is not None and not self.is_in_transaction and not self._admission.is_open(self.started, 1):
            try:
                self.admitted_s = await self._admission.wait(self.deadline, 1)
            except TimeoutError:
                with self:
                    raise
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)

    def child(self, name: str, now: float, *, batch: Sequence[CallContext] = ()) -> CallContext:
        """A call inside this one, for a timestamp or a lock. It has the same deadline and its own history."""
        child = CallContext(name, now, self.deadline, self._random, (), None, self.trace)
        child._operation = self._operation
        child._began = self._began
        child._batch = batch
        return child

    # ---- time -------------------------------------------------------------------------------------------------------

    def time_left(self, now: float) -> float:
        """The seconds until the deadline.

        Raises:
            NokvError: the deadline has passed; see `expired`.
        """
        self._last_now = now
        left_s = self.deadline - now
        if left_s < CLOCK_S and (left_s <= EARLY_S or self.deadline - self._began < CLOCK_S):
            raise self.expired()
        return left_s

    def pause(self, delay_s: float, now: float) -> float:
        """The delay `delay_s`, shortened so that it ends by the deadline.

        Raises:
            NokvError: the deadline has passed.
        """
        self._last_now = now
        left_s = self.deadline - now
        if left_s <= EARLY_S:
            raise self.expired()
        return min(delay_s, left_s)

    def backoff(self, at_least_s: float = 0.0, at_most_s: float = BACKOFF_S_MAX) -> float:
        """The next delay with jitter, in seconds."""
        if self._backoff is None:
            self._backoff = retry_backoff()
        return self._backoff.next_random(self._random, at_least_s, at_most_s)

    def reset_backoff(self) -> None:
        """Begin with short delays and attempts again, because a long call has made progress."""
        self._backoff = None
        self.timeouts = min(1, self.timeouts)

    def note_timeout(self) -> None:
        """Double the time of the next attempts. Requests that were sent together count once."""
        if self._timed_out_at != self.attempts or not self.timeouts:
            self.timeouts = self.timeouts + 1
            self._timed_out_at = self.attempts

    # ---- history ----------------------------------------------------------------------------------------------------

    def attempts_in(self, region_id: RegionId) -> RegionAttempts:
        """The attempts of this call in one region."""
        if self.region_attempts is None:
            self.region_attempts = {}
        found = self.region_attempts.get(region_id)
        if found is None:
            found = self.region_attempts[region_id] = RegionAttempts()
        return found

    def retrying(self, cause: NokvError, delay_s: float) -> None:
        """An attempt failed, and the next one follows after `delay_s`."""
        self.last = cause
        for ctx in self._batch:
            ctx.retrying(cause, delay_s)
        for hook in self._hooks:
            facts = self.name, self.attempts, cause, delay_s, trace_text(self.trace)
            # A batch retries in its own task, so give the observer the context variables of the program's call.
            if self._variables is not None and isinstance(hook, Observer):
                self._variables.copy().run(hook.retry, *facts)
            else:
                hook.retry(*facts)

    def inherit(self, other: CallContext) -> None:
        """Add the history of a shared call that this one waited for, so that its error has the real cause."""
        self.attempts += other.attempts
        if other.last is not None:
            self.last = other.last
            self.region = other.region
        self.met_leader = self.met_leader or other.met_leader
        self.nodes_seen.update(other.nodes_seen)

    # ---- results ----------------------------------------------------------------------------------------------------

    def decode[T](self, decode: Decode[T], body: bytes) -> T:
        """Decode the body of an answer.

        Raises:
            ProtocolError: the body is malformed.
        """
        try:
            return decode(body)
        except msgspec.MsgspecError as error:
            raise self.failed(ProtocolError(f"unreadable reply: {error}")) from error

    def expired(self, *, is_unanswered: bool = False) -> NokvError:
        """The error after the deadline: UnavailableError if no leader was found, else TimeoutError.

        `is_unanswered` says that the call leaves a batch of writes which lacks an answer.
        """
        error: NokvError
        allowed_s = self.deadline - self._began
        if allowed_s < CLOCK_S:
            return self.failed(TimeoutError(f"{self._operation}: not sent, because the deadline had already passed"))
        text = f"{self._operation}: no answer within {allowed_s:.3g} s"
        cause = f"; last: {self.last}" if self.last is not None else ""
        outcome = Outcome.UNKNOWN if is_unanswered else self.progress.outcome
        if self.last is not None and not self.met_leader and outcome not in MAY_BE_APPLIED:
            cause = f": {NO_DESCRIPTORS}" if NO_DESCRIPTORS in cause else f", no leader found{cause}"
            error = UnavailableError(f"{text}{cause}", region=self.region, nodes_seen=tuple(self.nodes_seen))
        else:
            error = TimeoutError(f"{text}{cause}", region=self.region)
        error.__cause__ = self.last
        report(error, outcome)
        return self.failed(error)

    def failed(self, error: NokvError) -> NokvError:
        """Complete an error with the history of this call, and return it."""
        self.progress.add_to(error)
        error.region = error.region or self.region
        error.attempts = error.attempts or self.attempts
        error.elapsed = error.elapsed or max(0.0, self._last_now - self._began)
        error.trace = error.trace or trace_text(self.trace)
        return error
