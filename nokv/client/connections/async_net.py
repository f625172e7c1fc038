"""Sends requests over connections on one event loop. The twin for threads is `blocking_net`.

Thousands of calls share a few connections, so a request costs one future and two dictionary entries, but no task, timer
or message of its own:

- `request` adds a frame to the outbox of the node's link and waits. At the end of the loop's iteration, one callback
  sends each outbox as one message. Answers are matched by request id.
- One timer serves all deadlines. It fires at the earliest deadline and then checks all requests. Most requests have a
  time limit of one second and end much earlier, so the timer fires about once a second.

Every request ends with an answer, a lost connection, a timeout or a cancellation. At most `max_inflight` requests are
in flight.
"""

import asyncio
import math
import sys
import threading
from collections import defaultdict, deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial, wraps
from typing import Any, Final, cast

from nokv.client.base.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.connections.async_write_window import WINDOW_IS_FULL, LargeWrite, WriteWindow
from nokv.client.connections.connection import Connection, Dial, Endpoint, Listener
from nokv.client.connections.link import EXPIRY_SLACK_S, NOT_YET, UNSENT, Answer, Link, LinkState, Session
from nokv.client.connections.net import BUSY, WITHDRAWN, BuildBody, Links, NetSettings, OnConnect, Request
from nokv.client.connections.socket_loop import SocketLoop
from nokv.client.connections.zmq_socket import CurveKey, ZmqConnection
from nokv.client.errors import ClientClosedError, NokvError, WrongThreadError
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.proto.region import Region
from nokv.proto.replication.memory import LARGE_BYTES, VALUE_KINDS

RenewTimestamp = Callable[[], Awaitable[None]]
"""Takes a new timestamp for a request that has waited long; see `OnePhaseCommit`."""


_READY: Final = LinkState.READY


class AsyncNet(Forkable):
    """The connections of one AsyncClient."""

    def __init__(
        self, settings: NetSettings, session: Session, dial: Dial | None = None, on_connect: OnConnect | None = None
    ) -> None:
        # Constant
        self._settings = settings
        self._session = session
        self._max_inflight = settings.max_inflight
        self._dial = dial
        self._on_connect = on_connect
        self._close_callbacks: list[Callable[[float], Awaitable[None]]] = []
        self._users: list[Forkable] = []

        # Volatile
        self.is_closing = False
        self.is_closed = False
        self._binding = threading.Lock()
        """Protects the binding to a loop, because loops in several threads may use the client at the same time."""
        self._reset()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. If the parent has closed the client, it stays closed in the child."""
        self._settings.random.seed()  # otherwise the child would draw the same numbers as its parent
        self._binding = threading.Lock()
        self._reset()

    def restart_with(self, user: Forkable) -> None:
        """Call `user.begin_anew()` after a fork, and when a new event loop follows one that is closed."""
        restart_after_fork(user)
        self._users.append(user)

    def _leave_closed_loop(self) -> None:
        if self._loop is not None and self._loop.is_closed():
            with suppress(RuntimeError):  # waking a task that still waits on the closed loop raises RuntimeError
                self._links.close()
            self._reset()
            for user in self._users:
                user.begin_anew()

    def _reset(self) -> None:
        # Set by the first call
        self._loop: asyncio.AbstractEventLoop | None = None
        self._curve: CurveKey | None = None
        self._socket_loop: SocketLoop | None = None

        # Volatile
        self.calls: dict[object, int] = {}
        self._idle: asyncio.Future[None] | None = None
        self._links = Links(self._settings, self._session, self._open, self.now)
        self._deadlines: dict[asyncio.Future[Any], float] = {}
        self._inflight = 0
        self._write_windows: dict[str, WriteWindow] = defaultdict(lambda: WriteWindow(self.wait))
        self._slot_waiters: deque[asyncio.Future[bool | None]] = deque()
        self._flush_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._kept_tasks: dict[asyncio.Task[None], None] = {}

    # ---- checks and clock -------------------------------------------------------------------------------------------

    def check(self) -> float:
        """Check that the client can be used here, and return the time. The first call binds it to the running loop.

        Raises:
            ClientClosedError: the client is closed.
            WrongThreadError: the client belongs to another event loop, which is not closed.
        """
        notice_fork()
        loop = asyncio.get_running_loop()
        if loop is self._loop and not self.is_closing:
            return loop.time()
        if self.is_closing:
            raise ClientClosedError("the client is closed")
        with self._binding:
            self._leave_closed_loop()
            if self._loop is not None:
                remedy = "create a client for each loop, or in a test call it through the portal of the TestClient"
                raise WrongThreadError(f"this AsyncClient is used by another event loop: {remedy}")
            self._curve = self._settings.curve_key() if self._dial is None else None
            self._socket_loop = SocketLoop(loop)
            self._loop = loop
        return loop.time()

    def now(self) -> float:
        """The loop's clock, in seconds."""
        assert self._loop is not None, "check() comes first"
        return self._loop.time()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The loop of the first call."""
        assert self._loop is not None, "check() comes first"
        return self._loop

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(seconds)

    async def wait[T](self, waiter: asyncio.Future[T | None], due: float) -> T | None:
        """The result of a future that only this caller awaits. At `due` the result becomes None."""
        self._deadlines[waiter] = due
        self._wake_at(due)
        try:
            return await waiter
        finally:
            self._deadlines.pop(waiter, None)

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def request(
        self,
        endpoint: Endpoint,
        kind: int,
        region: Region,
        build: BuildBody,
        *,
        due: float,
        trace: int = 0,
        unbounded: bool = False,
        slot_due: float = 0.0,
        renew_timestamp: RenewTimestamp | None = None,
    ) -> Answer:
        """Send one request and wait for its answer until `due`.

        If max_inflight requests are in flight, the request waits for a free slot until `slot_due`, and `due` is
        extended by the time waited. The body is made when the request is sent, after `renew_timestamp` if the wait was
        long. So the body omits calls that were cancelled meanwhile. `unbounded` requests need no slot. A large
        write waits for its WriteWindow in the same way.
        """
        if unbounded:
            if (body := build(region)) is None:
                return WITHDRAWN
            return await self._exchange_one((endpoint, kind, region.id, body, due, trace))
        link = self._links.by_address.get(endpoint.address)
        is_full = self._inflight >= self._max_inflight
        began = self.now()
        slot_due = max(due, slot_due)
        if not is_full:
            self._inflight += 1
        elif not await self._wait_for_slot(slot_due):
            return BUSY, b"max_inflight requests are in flight"
        try:
            if is_full or link is None or link.state is not _READY:
                if not await self._wait_for_handshake(endpoint, min(due + self.now() - began, slot_due)):
                    return UNSENT, NOT_YET
                await self._renew_if_old(renew_timestamp, began)
                due = min(due + self.now() - began, slot_due)
            if (body := build(region)) is None:
                return WITHDRAWN
            if kind not in VALUE_KINDS or len(body) < LARGE_BYTES:
                return await self._exchange_one((endpoint, kind, region.id, body, due, trace))
            window = self._write_windows[endpoint.address]
            write = LargeWrite(frozenset({region.id}), len(body))
            # A write that must wait drops its body, and builds it again when its turn comes.
            body = body if window.is_open(write) else b""
            attempt_s = due - self.now()
            if (refusal := await window.enter(write, slot_due)) is not None:
                return refusal
            try:
                if not body:
                    await self._renew_if_old(renew_timestamp, began)
                due = min(self.now() + attempt_s, slot_due)
                if (body := body or build(region)) is None:
                    return WITHDRAWN
                answer = await self._exchange_one((endpoint, kind, region.id, body, due, trace))
                window.note_answer(region.id, answer)
                return answer
            finally:
                window.leave(write)
        finally:
            self._release_slot()

    async def request_many(self, requests: Sequence[Request], deadline: float = 0.0) -> list[Answer]:
        """Send requests together and return all answers in their order. These requests need no slots. Large writes wait
        for their WriteWindows until `deadline`, and the times of the requests are extended by the time waited.

        Raises:
            ClientClosedError: the client was closed.
        """
        large = [request for request in requests if request[1] in VALUE_KINDS and len(request[3]) >= LARGE_BYTES]
        if not large:
            return await self._exchange(requests)
        writes: dict[str, LargeWrite] = {}
        for endpoint, _kind, region_id, body, _due, _trace in large:
            region_ids, size_bytes = writes.get(endpoint.address, LargeWrite(frozenset(), 0))
            writes[endpoint.address] = LargeWrite(region_ids | {region_id}, size_bytes + len(body))
        began = self.now()
        deadline = max(deadline, *(request[4] for request in requests))
        with ExitStack() as entered:
            # All calls enter the windows in the same order, so that no two calls wait for each other.
            for address, write in sorted(writes.items()):
                if (refusal := await self._write_windows[address].enter(write, deadline)) is not None:
                    return [refusal if request[0].address == address else WINDOW_IS_FULL for request in requests]
                entered.callback(self._write_windows[address].leave, write)
            waited_s = self.now() - began
            extended = [
                (endpoint, kind, region_id, body, min(due + waited_s, deadline), trace)
                for endpoint, kind, region_id, body, due, trace in requests
            ]
            answers = await self._exchange(extended)
            for request, answer in zip(requests, answers, strict=True):
                self._write_windows[request[0].address].note_answer(request[2], answer)
            return answers

    async def _renew_if_old(self, renew_timestamp: RenewTimestamp | None, began: float) -> None:
        if renew_timestamp is not None and self.now() > began + EXPIRY_TS_AGE_S_MAX:
            await renew_timestamp()

    async def _exchange_one(self, request: Request) -> Answer:
        """A faster `_exchange` for one request. The case `find` of the benchmarks measures it."""
        self._check_not_closed()
        loop = self.loop
        waiter: asyncio.Future[Answer] = loop.create_future()
        link, request_id = self._links.start(request, partial(settle, waiter), loop.time())
        self._wake_at(request[4])
        self._flush_soon(loop)
        try:
            return await waiter
        except asyncio.CancelledError:
            link.forget(request_id)
            raise

    async def _exchange(self, requests: Sequence[Request]) -> list[Answer]:
        self._check_not_closed()
        loop = self.loop
        started: dict[asyncio.Future[Answer], tuple[Link, int]] = {}
        for request in requests:
            waiter: asyncio.Future[Answer] = loop.create_future()
            started[waiter] = self._links.start(request, partial(settle, waiter), loop.time())
            self._wake_at(request[4])
        self._flush_soon(loop)
        try:
            return [await waiter for waiter in started]
        except asyncio.CancelledError:
            for link, request_id in started.values():
                link.forget(request_id)
            raise

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all (protocol, cluster or key), or None."""
        return self._links.refusal(endpoint)

    def renew_if_stale(self, endpoint: Endpoint, since: float) -> bool:
        """See Links. A closing client renews nothing."""
        return not self.is_closing and self._links.renew_if_stale(endpoint, since)

    def _check_not_closed(self) -> None:
        if self.is_closed:
            raise ClientClosedError("the client was closed")

    def _open(self, endpoint: Endpoint, listener: Listener) -> Connection:
        timeout_s = self._settings.connect_timeout_s
        self._wake_at(self.now() + timeout_s)
        if self._dial is not None:
            return self._dial(endpoint, listener)
        if self._on_connect is not None:
            self._on_connect(self, self._curve)
        assert self._socket_loop is not None, "check() comes first"
        return ZmqConnection(self._socket_loop, timeout_s, self._curve, endpoint, listener)

    async def _wait_for_handshake(self, endpoint: Endpoint, due: float) -> bool:
        """Connect, and wait until that has succeeded or failed. Returns False if `due` comes first."""
        while not self.is_closed and (link := self._links.connect(endpoint)).state is LinkState.HANDSHAKE:
            waiter: asyncio.Future[bool | None] = self.loop.create_future()
            self._links.after_handshake.setdefault(link, []).append(partial(settle, waiter, True))
            if not await self.wait(waiter, due):
                return False
        self._check_not_closed()
        return True

    # ---- slots for requests in flight -------------------------------------------------------------------------------

    async def _wait_for_slot(self, due: float) -> bool:
        """Wait for a free slot. Returns False if there was none until `due`."""
        waiter: asyncio.Future[bool | None] = self.loop.create_future()
        self._slot_waiters.append(waiter)
        try:
            return bool(await self.wait(waiter, due))
        except asyncio.CancelledError:
            if not waiter.cancelled() and waiter.result():
                self._release_slot()  # this waiter already received the slot
            raise

    def _release_slot(self) -> None:
        """Pass the slot to the first waiter, so that a new request cannot overtake the waiters."""
        while self._slot_waiters:
            waiter = self._slot_waiters.popleft()
            if not waiter.done():
                waiter.set_result(True)
                return
        self._inflight -= 1

    # ---- callbacks of the loop --------------------------------------------------------------------------------------

    def _flush_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        # If the loop was busy, the deadline timer is overdue. Let the timer run first, so that a write that has expired
        # meanwhile is not sent.
        if self._timer_due < self.now():
            self.loop.call_soon(self._links.flush)
        else:
            self._links.flush()

    def _wake_at(self, due: float) -> None:
        """Check all deadlines at `due` at the latest."""
        if due >= self._timer_due or self.is_closed:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self.loop.call_at(due, self._expire)

    def _expire(self) -> None:
        self._timer = None
        self._timer_due = math.inf
        now = next_due = self.now()
        try:
            earliest = self._links.expire(now)
            for waiter, due in self._deadlines.items():
                if due <= now + EXPIRY_SLACK_S:
                    settle(waiter, None)
                elif due < earliest:
                    earliest = due
            next_due = earliest
        finally:  # also if a signal handler raises here
            self._wake_at(max(next_due, now + EXPIRY_SLACK_S))

    # ---- tasks and closing ------------------------------------------------------------------------------------------

    async def run_shared(self, name: str, work: Callable[[float], Coroutine[Any, Any, None]], *, due: float) -> None:
        """Run `work(inf)` unless it is running already, and wait for its end or for `due`.

        Raises:
            NokvError: the error of `work`.
        """
        task = self._tasks.get(name)
        if task is None or task.done():
            # The work gets no deadline, because callers that join it later may have later deadlines.
            task = self._tasks[name] = self.spawn(work(math.inf))
            task.add_done_callback(_mark_retrieved)
        # asyncio.wait does not cancel the task with this caller, because others may wait for it, too.
        done, _ = await asyncio.wait((task,), timeout=max(0.0, due - self.now()))
        if not done:
            return
        if task.cancelled():
            raise ClientClosedError("the client was closed")
        error = task.exception()
        if error is not None:
            raise error.copy() if isinstance(error, NokvError) else error

    def spawn(self, work: Coroutine[Any, Any, None], context: Context | None = None) -> asyncio.Task[None]:
        """Start a background task, which is cancelled when the net is closed."""
        task = self.loop.create_task(work, context=context)
        self._kept_tasks[task] = None
        task.add_done_callback(self._kept_tasks.pop)
        return task

    def call_ended(self) -> None:
        """See CallCounter."""
        if not self.calls and self._idle is not None:
            settle(self._idle, None)

    def on_close(self, finish: Callable[[float], Awaitable[None]]) -> None:
        """Await `finish(seconds)` on closing, after the calls have ended and before the connections close."""
        self._close_callbacks.append(finish)

    async def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for calls in flight, then end everything. Closing twice has no effect."""
        notice_fork()
        if self.is_closing:
            return
        self.is_closing = True
        self._leave_closed_loop()
        if self._loop is None:
            self.is_closed = True
            return
        until = self._loop.time() + timeout_s
        try:
            if self.calls:
                self._idle = self._loop.create_future()
                await asyncio.wait((self._idle,), timeout=timeout_s)
            for finish in self._close_callbacks:
                await finish(max(0.0, until - self._loop.time()))
        finally:  # also if this task is cancelled
            self.is_closed = True
            self._end()
        await asyncio.sleep(0)  # calls that still waited get their errors now

    def _end(self) -> None:
        for task in self._kept_tasks:
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self._links.close()
        for waiter in self._slot_waiters:
            settle(waiter, True)  # the request then finds the net closed

    @property
    def is_open(self) -> bool:
        """Whether connections were made and not closed."""
        return not self.is_closing and bool(self._links.by_address)


def settle[T](waiter: asyncio.Future[T], result: T) -> None:
    """Give a future its result, unless it has ended, e.g. by cancellation."""
    if not waiter.done():
        waiter.set_result(result)


def fail(waiter: asyncio.Future[Any], error: Exception) -> None:
    """As `settle`, with a copy of an error. A shared exception would collect the tracebacks of all callers."""
    if not waiter.done():
        waiter.set_exception(error.copy() if isinstance(error, NokvError) else error)


def _mark_retrieved(task: asyncio.Task[None]) -> None:
    """Retrieve the exception, so that the loop does not log it if all callers have ended before."""
    if not task.cancelled():
        task.exception()


def current_owner() -> object:
    """The current task. Iterators and transactions use it to notice that two tasks use them at the same time."""
    return asyncio.current_task()


class _AcrossLoops[T](AsyncGenerator[T]):
    """A generator that is not registered with an event loop. A loop closes its registered generators when it ends, so
    in the next loop the generator would seem to have no more items."""

    def __init__(self, steps: AsyncGenerator[T]) -> None:
        self._steps = steps

    def asend(self, value: None) -> Coroutine[Any, Any, T]:
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(firstiter=None)
        try:
            return self._steps.asend(value)
        finally:
            sys.set_asyncgen_hooks(*hooks)

    def athrow(self, *error: Any) -> Coroutine[Any, Any, T]:
        return self._steps.athrow(*error)


async def let_others_run() -> None:
    """Interrupt a long computation, so that it does not block the event loop."""
    await asyncio.sleep(0)


def across_loops[S, T](method: Callable[[S], AsyncIterator[T]]) -> Callable[[S], AsyncIterator[T]]:
    """Let the generator of `__aiter__` continue in the next event loop."""
    return wraps(method)(lambda self: _AcrossLoops(cast("AsyncGenerator[T]", method(self))))
