"""Batches concurrent calls into one request per region: gets and puts of single keys, and the lookups and inserts of a
table that has several regions.

Most of the cost of a small read or write is per-request overhead: in the client, in two processes of the leader's
node, in the log and at every replica. Calls that start in one iteration of the event loop are concurrent, so they may
take effect in any order, and also at the same moment.

While 8 or more calls are in progress, they are sent in rounds: new calls wait until the last round is answered. Without
this wait, the answers of the regions arrive at different times and split the calls into ever smaller batches. The calls
of a round also share one request for timestamps and one message to each node (`./run bench --compare versions`, cases
`put-1c-8r` and `put-8c-8r`).

- The limit of the wait is the duration of the last call, clamped between WAIT_LIMIT_S_MIN and WAIT_LIMIT_S_MAX. A call
  that gets no answer delays the next round by this limit, and does not delay later rounds.
- A call is sent separately if it is the only call for its region, or if its deadline is near.
- If the key of a call is locked, conflicts or is throttled, the call leaves the batch and is retried separately. After
  a refusal that concerns the whole batch, such as a full disk, all calls are retried separately.
- Writes of different tenants never share a request. After a lost answer a batch must stay together, so a lock on the
  key of one tenant would block the others.
- A write is in one request at a time. It leaves a batch only after the store has answered that nothing was written.
- A call that has ended is not sent again, whether its outcome is known or not: it could undo a later write.
- Each call keeps its own deadline and gets its own error.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum
from operator import attrgetter
from typing import Final

from nokv.client.base.forks import Forkable
from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import tenant
from nokv.client.connections.async_net import AsyncNet, fail, settle
from nokv.client.connections.link import EXPIRY_SLACK_S
from nokv.client.errors import ClientClosedError, NokvError
from nokv.client.key_range import ManyRegionsError
from nokv.client.outcome import Outcome, report
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.retry import OnRefusal
from nokv.proto.errors import DiskFull, ErrorDetail, KeyIsLocked, ServerIsBusy, WriteConflict
from nokv.proto.frame import TRACE_MASK
from nokv.proto.ids import RegionId

BATCH_CALLS_MAX: Final = 256
"""The most calls in one request. A region evaluates them in about a millisecond."""
WAIT_CALLS_MIN: Final = 8
"""While this many calls are in progress, new ones wait for the next round."""
WAIT_LIMIT_S_MIN: Final = 0.01
"""Longest wait for the next round while calls are fast: twice the time that a busy region takes for a write."""
WAIT_LIMIT_S_MAX: Final = 0.1
"""Longest wait while calls are slow. An overloaded cluster needs large batches most."""
TIME_LEFT_S_MIN: Final = 2 * ATTEMPT_S
"""Calls with less time before their deadline are sent separately, because a batch times its attempts by its latest
deadline, and would retry too late for these calls."""

_DEADLINE: Final = attrgetter("deadline")


class _NoResult(Enum):
    """How a call leaves its batch without a result."""

    SEND_SEPARATELY = "nothing was written, and the caller continues by itself"
    EXPIRED = "its deadline has passed"
    EXPIRED_UNANSWERED = "its deadline has passed, and the batch may still apply its write"


class _KeyRefusedError(Exception):
    """The store has refused the batch because of one key, and may keep refusing that key. Nothing was written."""

    def __init__(self, key: bytes) -> None:
        super().__init__(key)
        self.key = key


class _SendSeparatelyError(Exception):
    """The batch was refused but some of its calls may succeed, or all of its calls have ended."""


class _Round:
    """The calls that were sent at the same time."""

    __slots__ = ("began_s", "unfinished")

    def __init__(self, began_s: float, unfinished: int) -> None:
        self.began_s = began_s
        self.unfinished = unfinished


class _Call[T, R]:
    """A call that waits for its result."""

    __slots__ = ("ctx", "item", "key", "round", "tenant", "waiter", "weight")

    def __init__(
        self, ctx: CallContext, key: bytes, item: T, weight: float, waiter: asyncio.Future[R | _NoResult]
    ) -> None:
        self.ctx = ctx
        self.key = key
        self.item = item
        self.weight = weight
        self.waiter = waiter
        self.tenant = tenant.get()
        self.round: _Round | None = None


class _Batch[T, R]:
    """The calls of one request."""

    def __init__(self, calls: list[_Call[T, R]], now: float) -> None:
        self.calls = calls
        contexts = [call.ctx for call in calls]
        latest = max(contexts, key=_DEADLINE)
        self.first_deadline = min(map(_DEADLINE, contexts))
        self.ctx = latest.child(latest.name, now, batch=contexts)
        for ctx in contexts:  # the calls share the trace id, and the batch has the flags that all of them have
            ctx.trace = ctx.trace & ~TRACE_MASK | latest.trace & TRACE_MASK
            self.ctx.trace &= ctx.trace
        self.task: asyncio.Task[None] | None = None
        self._refusals = 0

    @property
    def lacks_answer(self) -> bool:
        """Whether a request is lost or under way. A write whose call ends now may then be applied."""
        return self.ctx.progress.outcome is Outcome.UNKNOWN or self.ctx.attempts > self._refusals

    def pending_items(self) -> tuple[T, ...]:
        """The items of the calls that still wait, in the order of the calls.

        Raises:
            _SendSeparatelyError: no call waits any more.
        """
        items = [call.item for call in self.calls if not call.waiter.done()]
        if not items:
            raise _SendSeparatelyError
        return tuple(items)

    def on_refusal(self, detail: ErrorDetail) -> None:
        """End the request if the refusal concerns only some calls, unless an earlier attempt may still take effect.

        Raises:
            _KeyRefusedError: the refusal concerns one key.
            _SendSeparatelyError: the refusal may not concern all calls.
        """
        self._refusals += 1
        if self.ctx.progress.outcome is Outcome.UNKNOWN:
            return
        if isinstance(detail, KeyIsLocked | WriteConflict | ServerIsBusy) and detail.key:
            raise _KeyRefusedError(detail.key)
        if isinstance(detail, DiskFull):
            raise _SendSeparatelyError  # a store with a nearly full disk accepts deletes, but not together with puts

    def cancel_if_abandoned(self) -> None:
        """Stop the retries if all calls have ended."""
        if self.task is not None and all(call.waiter.done() for call in self.calls):
            self.task.cancel()

    def remove_key(self, key: bytes) -> None:
        """Remove the calls of one key from the batch, or all calls if none has this key."""
        removed = [call for call in self.calls if call.key == key] or self.calls
        self.calls = [call for call in self.calls if call not in removed]
        _send_separately(removed)

    def succeed(self, results: Mapping[bytes, R]) -> None:
        """Give each call its result."""
        for call in self.calls:
            if not call.waiter.done():
                call.waiter.set_result(results[call.key])

    def fail(self, error: Exception) -> None:
        """Give each call its own copy of an error."""
        for call in self.calls:
            fail(call.waiter, error)


type PendingItems[T] = Callable[[], tuple[T, ...]]
"""Returns the items to send. Several may have the same key. A later call may return fewer items, but never new ones."""
type SendBatch[T, R] = Callable[[CallContext, PendingItems[T], OnRefusal], Awaitable[Mapping[bytes, R]]]
"""Sends items of one region as one request. Returns a result for each key."""
type SendOne[T, R] = Callable[[CallContext, T], Awaitable[R]]
"""Sends one item as a separate request."""


class AsyncCoalescer[T, R](Forkable):
    """Batches the calls of one client that are of one kind: reads or writes."""

    batches: Final = True
    """Whether calls may share a request. It is False in the blocking twin, so that callers skip their preparations for
    a batch."""

    def __init__(
        self,
        net: AsyncNet,
        cache: RegionCache,
        send_batch: SendBatch[T, R],
        send_one: SendOne[T, R],
        *,
        writes: bool,
    ) -> None:
        self._net = net
        self._cache = cache
        self._send_batch = send_batch
        self._send_one = send_one
        self._writes = writes
        self.begin_anew()
        net.restart_with(self)

    def begin_anew(self) -> None:
        """See Forkable. The parent sends the calls that have begun there."""
        self._waiting: list[_Call[T, R]] = []
        self._calls_in_progress = 0
        self._round = _Round(0.0, 0)
        self._last_call_s = 0.0
        self._flush_scheduled = False
        self._wait_timer: asyncio.TimerHandle | None = None
        self._in_flight: dict[_Batch[T, R], asyncio.TimerHandle] = {}
        """Each batch with the timer for the next deadline of its calls."""

    async def submit(self, ctx: CallContext, key: bytes, item: T, weight: float = 1 / BATCH_CALLS_MAX) -> R:
        """Send a call, in a batch if possible, and return its result. `weight` is the fraction of a batch that the call
        fills.

        Raises:
            NokvError: the request has failed, the deadline has passed, or the client was closed.
        """
        if ctx.deadline - ctx.started < TIME_LEFT_S_MIN:
            return await self._send_one(ctx, item)
        call: _Call[T, R] = _Call(ctx, key, item, weight, self._net.loop.create_future())
        self._waiting.append(call)
        self._calls_in_progress += 1
        if not self._flush_scheduled:
            self._schedule_flush()
        try:
            result = await call.waiter
            if not isinstance(result, _NoResult):
                return result
            if result is not _NoResult.SEND_SEPARATELY:
                raise ctx.expired(is_unanswered=result is _NoResult.EXPIRED_UNANSWERED)
            return await self._send_one(ctx, item)
        except asyncio.CancelledError:
            for batch in self._in_flight:
                batch.cancel_if_abandoned()
            raise
        finally:
            self._calls_in_progress -= 1
            if call.round is self._round:
                self._leave_round((call,))

    def _leave_round(self, calls: Sequence[_Call[T, R]]) -> None:
        """Record that these calls have their results. Calls of earlier rounds are ignored, because new calls wait only
        for the current round."""
        current = self._round
        unfinished = current.unfinished
        for call in calls:
            if call.round is current:
                call.round = None
                current.unfinished -= 1
        if current.unfinished < unfinished:
            self._last_call_s = self._net.now() - current.began_s
            if not current.unfinished and self._wait_timer is not None:
                self._schedule_flush()

    def _schedule_flush(self) -> None:
        """Send the waiting calls at the end of this iteration of the loop, unless they wait for the last round."""
        loop = self._net.loop
        if self._round.unfinished and self._calls_in_progress >= WAIT_CALLS_MIN:
            if self._wait_timer is None:
                wait_s = min(max(self._last_call_s, WAIT_LIMIT_S_MIN), WAIT_LIMIT_S_MAX)
                self._wait_timer = loop.call_later(wait_s, self._flush)
            return
        if self._wait_timer is not None:
            self._wait_timer.cancel()
            self._wait_timer = None
        self._flush_scheduled = True
        loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send the waiting calls, grouped by region."""
        calls = [call for call in self._waiting if not call.waiter.done()]  # without cancelled ones
        self._waiting.clear()
        self._flush_scheduled = False
        self._wait_timer = None
        self._round = _Round(self._net.now(), len(calls))
        for call in calls:
            call.round = self._round
        groups: dict[tuple[RegionId, str] | None, list[_Call[T, R]]] = {}
        lookup = self._cache.lookup
        for call in calls:
            route = lookup(call.key) if len(calls) > 1 else None
            shared = None if route is None else (route.region.id, call.tenant if self._writes else "")
            groups.setdefault(shared, []).append(call)
        _send_separately(groups.pop(None, ()))
        for group in groups.values():
            first = 0
            weight = 0.0
            for at, call in enumerate(group):
                if weight and weight + call.weight > 1:
                    self._start(group[first:at])
                    first = at
                    weight = 0.0
                weight += call.weight
            self._start(group[first:])

    def _start(self, calls: list[_Call[T, R]]) -> None:
        if len(calls) == 1:
            _send_separately(calls)
            return
        batch = _Batch(calls, self._net.now())
        self._in_flight[batch] = self._net.loop.call_at(batch.first_deadline, self._expire, batch)
        batch.task = self._net.spawn(self._run(batch))
        batch.task.add_done_callback(lambda _task: self._finish(batch))

    def _finish(self, batch: _Batch[T, R]) -> None:
        """Handle the end of a batch's task. The task may have been cancelled before it started."""
        self._in_flight.pop(batch).cancel()
        _send_separately(batch.calls)

    def _expire(self, batch: _Batch[T, R]) -> None:
        """End the calls whose deadline has passed."""
        now = self._net.now() + EXPIRY_SLACK_S
        for call in batch.calls:
            if call.ctx.deadline <= now and not call.waiter.done():
                call.ctx.inherit(batch.ctx)
                is_unanswered = self._writes and batch.lacks_answer
                call.waiter.set_result(_NoResult.EXPIRED_UNANSWERED if is_unanswered else _NoResult.EXPIRED)
        if later := [call.ctx.deadline for call in batch.calls if call.ctx.deadline > now]:
            self._in_flight[batch] = self._net.loop.call_at(min(later), self._expire, batch)
        batch.cancel_if_abandoned()

    async def _run(self, batch: _Batch[T, R]) -> None:
        try:
            while len(batch.calls) > 1:
                try:
                    results = await self._send_batch(batch.ctx, batch.pending_items, batch.on_refusal)
                except _KeyRefusedError as refused:
                    batch.remove_key(refused.key)
                else:
                    batch.succeed(results)
                    # Leave the round now, before the callers resume. They resume before the next flush, so their next
                    # calls form one batch without waiting for the timer.
                    self._leave_round(batch.calls)
                    return
        except asyncio.CancelledError:
            error = ClientClosedError("the client was closed")
            if self._writes and batch.lacks_answer:
                report(error, Outcome.UNKNOWN)
            batch.fail(error)
            raise
        except ManyRegionsError, _SendSeparatelyError:
            pass  # nothing was written; the callers continue separately
        except NokvError as error:
            if error.outcome == "unknown":
                batch.fail(error)
        except Exception as error:  # noqa: BLE001 - a hook has raised it, and a request may still be applied
            batch.fail(error)


def _send_separately[T, R](calls: Sequence[_Call[T, R]]) -> None:
    for call in calls:
        settle(call.waiter, _NoResult.SEND_SEPARATELY)
