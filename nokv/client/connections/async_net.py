"""Sends requests over connections on one event loop. The twin for threads is `blocking_net`.

Thousands of calls share a few connections, so a request costs one future and two dictionary entries, but no task, timer
or message of its own:

- `request` adds a frame to the outbox of the node's link and waits. At the end of the loop's iteration, one callback
  sends each outbox as one message. Answers are matched by request id.
- One timer serves all deadlines. It fires at the earliest one and then checks all requests. As deadlines are similar,
  this happens about once a second.

Every request ends with an answer, a lost connection, a timeout or a cancellation. At most `max_inflight` requests are
in flight.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import zmq

from nokv.client.connections.connection import Connection, Dial, Endpoint
from nokv.client.connections.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.connections.link import (
    EXPIRY_SLACK_S,
    NOT_YET,
    UNSENT,
    Answer,
    Link,
    LinkState,
    Session,
    request_frame,
)
from nokv.client.connections.net import BUSY, BuildBody, NetSettings, Request
from nokv.client.connections.zmq_connection import ZmqDialer
from nokv.client.connections.zmq_socket import failure_of
from nokv.client.errors import AuthError, ClientClosedError, NokvError, WrongThreadError
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.client.routing.backoff import BACKOFF_S_MAX, Backoff
from nokv.proto.region import Region

RenewTimestamp = Callable[[], Awaitable[None]]
"""Takes a new timestamp for a request that has waited long; see `Writes`."""

_log: Final = logging.getLogger("nokv.net")
_READY: Final = LinkState.READY


class AsyncNet(Forkable):
    """The connections of one AsyncClient."""

    def __init__(self, settings: NetSettings, session: Session, dial: Dial | None = None) -> None:
        # Constant
        self._settings = settings
        self._session = session
        self._max_inflight = settings.max_inflight
        self._given_dial = dial
        self._expiry_callbacks: list[Callable[[float], float]] = []
        self._close_callbacks: list[Callable[[float], Awaitable[None]]] = []

        # Volatile
        self._closing = False
        self._closed = False
        self._reset()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. A client that the parent has closed stays closed."""
        self._settings.random.seed()  # the parent has the same generator
        self._reset()

    def _reset(self) -> None:
        # Set by the first call
        self._loop: asyncio.AbstractEventLoop | None = None
        self._dial = self._given_dial

        # Volatile
        self._calls = 0
        self._idle: asyncio.Future[None] | None = None
        self._nodes: dict[str, _Node] = {}
        self._next_id = 0
        self._inflight = 0
        self._slot_waiters: deque[asyncio.Future[None]] = deque()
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
            WrongThreadError: the client belongs to another event loop.
        """
        notice_fork()
        loop = asyncio.get_running_loop()
        if loop is self._loop and not self._closing:
            return loop.time()
        if self._closing:
            raise ClientClosedError("the client is closed")
        if self._loop is not None:
            raise WrongThreadError("this AsyncClient is used by another event loop: create a client for each loop")
        self._loop = loop
        if self._dial is None:
            timeout_s = self._settings.connect_timeout_s
            self._dial = ZmqDialer(loop, connect_timeout_s=timeout_s, curve=self._settings.curve_key())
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
        long. So the body omits calls that were cancelled meanwhile. `unbounded` requests need no slot.
        """
        if unbounded:
            return await self._exchange(endpoint, kind, region.id, build(region), due, trace)
        node = self._nodes.get(endpoint.address)
        if self._inflight >= self._max_inflight or node is None or node.link.state is not _READY:
            return await self._request_after_wait(
                endpoint, kind, region, build, due, trace, max(due, slot_due), renew_timestamp
            )
        self._inflight += 1
        try:
            return await self._exchange(endpoint, kind, region.id, build(region), due, trace)
        finally:
            self._release_slot()

    async def _request_after_wait(
        self,
        endpoint: Endpoint,
        kind: int,
        region: Region,
        build: BuildBody,
        due: float,
        trace: int,
        slot_due: float,
        renew_timestamp: RenewTimestamp | None,
    ) -> Answer:
        """Send a request that has to wait for a slot or for the node's handshake."""
        began = self.now()
        if self._inflight < self._max_inflight:
            self._inflight += 1
        elif not await self._wait_for_slot(slot_due):
            return BUSY, b"max_inflight requests are in flight"
        try:
            handshake_due = min(due + self.now() - began, slot_due)
            while (node := self._connect(endpoint)) is not None and node.link.state is LinkState.HANDSHAKE:
                left_s = handshake_due - self.now()
                if left_s <= 0:
                    return UNSENT, NOT_YET
                await asyncio.wait((node.handshake_done,), timeout=left_s)
            if renew_timestamp is not None and self.now() > began + EXPIRY_TS_AGE_S_MAX:
                await renew_timestamp()
            due = min(due + self.now() - began, slot_due)
            return await self._exchange(endpoint, kind, region.id, build(region), due, trace)
        finally:
            self._release_slot()

    async def _exchange(
        self, endpoint: Endpoint, kind: int, region_id: int, body: bytes, due: float, trace: int
    ) -> Answer:
        assert self._loop is not None
        waiter: asyncio.Future[Answer] = self._loop.create_future()
        node = self._start(endpoint, kind, region_id, body, waiter, due, trace)
        if node is None:
            return UNSENT, self._refusal_text(endpoint)
        request_id = self._next_id
        try:
            return await waiter
        except asyncio.CancelledError:
            node.link.forget(request_id)
            raise

    async def request_many(self, requests: Sequence[Request]) -> list[Answer]:
        """Send requests together and return all answers in their order. These requests need no slots."""
        assert self._loop is not None
        started: list[tuple[_Node, int] | None] = []
        waiters: list[asyncio.Future[Answer]] = []
        for endpoint, kind, region_id, body, due, trace in requests:
            waiter: asyncio.Future[Answer] = self._loop.create_future()
            node = self._start(endpoint, kind, region_id, body, waiter, due, trace)
            if node is None:
                waiter.set_result((UNSENT, self._refusal_text(endpoint)))
            started.append((node, self._next_id) if node is not None else None)
            waiters.append(waiter)
        try:
            return [await waiter for waiter in waiters]
        except asyncio.CancelledError:
            for entry in started:
                if entry is not None:
                    entry[0].link.forget(entry[1])
            raise

    def _start(
        self,
        endpoint: Endpoint,
        kind: int,
        region_id: int,
        body: bytes,
        waiter: "asyncio.Future[Answer]",
        due: float,
        trace: int,
    ) -> "_Node | None":
        """Add a request to the outbox of a link. None if there is no connection now."""
        node = self._nodes.get(endpoint.address)
        if node is None or node.link.state is not _READY:
            node = self._connect(endpoint)
            if node is None:
                return None
        assert self._loop is not None
        self._next_id = request_id = self._next_id + 1
        frame = request_frame(request_id, kind, region_id, body, due - self._loop.time(), trace)
        node.link.add(request_id, frame, waiter, due)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)
        if due < self._timer_due:
            self.wake_at(due)
        return node

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all (protocol, cluster or key), or None."""
        node = self._nodes.get(endpoint.address)
        return node.link.refusal if node is not None and node.link.state is LinkState.REFUSED else None

    def _refusal_text(self, endpoint: Endpoint) -> bytes:
        """Why there is no connection now, for the cause of an error."""
        node = self._nodes.get(endpoint.address)
        if node is None or node.link.refusal is None:
            return f"{endpoint.address}: no connection".encode()
        return str(node.link.refusal).encode()

    # ---- slots for requests in flight -------------------------------------------------------------------------------

    async def _wait_for_slot(self, due: float) -> bool:
        """Wait for a free slot. Returns False if there was none until `due`."""
        assert self._loop is not None
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._slot_waiters.append(waiter)
        handle = self._loop.call_at(due, _time_out, waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter in self._slot_waiters:
                self._slot_waiters.remove(waiter)
            elif not waiter.cancelled() and waiter.exception() is None:
                self._release_slot()  # this waiter already received the slot
            raise
        except TimeoutError:
            if waiter in self._slot_waiters:  # else _release_slot has removed it since the timeout
                self._slot_waiters.remove(waiter)
            return False
        finally:
            handle.cancel()
        return True

    def _release_slot(self) -> None:
        """Pass the slot to the first waiter, so that a new request cannot overtake the waiters."""
        while self._slot_waiters:
            waiter = self._slot_waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self._inflight -= 1

    # ---- callbacks of the loop --------------------------------------------------------------------------------------

    def flush_soon(self) -> None:
        """Send every outbox at the end of this iteration of the loop."""
        if not self._flush_scheduled and self._loop is not None:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        for node in self._nodes.values():
            if node.link.sendable:
                node.flush()

    def wake_at(self, due: float) -> None:
        """Check all deadlines at `due` at the latest."""
        if due >= self._timer_due or self._closed:
            return
        assert self._loop is not None
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        self._timer = self._loop.call_at(due, self._expire)

    def on_expiry(self, expire: Callable[[float], float]) -> None:
        """Call `expire(now)` whenever deadlines are checked. It returns its next deadline."""
        self._expiry_callbacks.append(expire)

    def _expire(self) -> None:
        assert self._loop is not None
        self._timer, self._timer_due = None, math.inf
        now = next_due = self._loop.time()
        try:
            next_due = min((node.expire(now) for node in self._nodes.values()), default=math.inf)
            for expire in self._expiry_callbacks:
                next_due = min(next_due, expire(now))
        finally:  # also if a signal handler raises here
            if next_due < math.inf:
                self.wake_at(max(next_due, now + EXPIRY_SLACK_S))

    # ---- connections ------------------------------------------------------------------------------------------------

    def _connect(self, endpoint: Endpoint) -> "_Node | None":
        """The connection to a node, or a new one. None during the pause after a connection has failed.

        Raises:
            ClientClosedError: the client was closed.
        """
        if self._closed:
            raise ClientClosedError("the client was closed")
        old = self._nodes.get(endpoint.address)
        if old is not None and old.link.usable():
            return old
        assert self._loop is not None
        assert self._dial is not None
        now = self._loop.time()
        backoff = old.backoff if old is not None else Backoff(self._settings.random)
        if old is not None and now < old.retry_at:
            return None
        self._next_id += 1
        link = Link(
            endpoint.address,
            self._session,
            hello_id=self._next_id,
            handshake_due=now + self._settings.connect_timeout_s,
        )
        node = _Node(self, link, backoff)
        self._nodes[endpoint.address] = node
        try:
            node.connection = self._dial(endpoint, node)
        except zmq.ZMQError as error:
            node.lost(failure_of(error))
            return None
        node.connection.send(link.hello_message())
        self.wake_at(link.handshake_due)
        return node

    # ---- tasks and closing ------------------------------------------------------------------------------------------

    async def run_shared(self, name: str, work: Callable[[float], Awaitable[None]], *, due: float) -> None:
        """Run `work(inf)` unless it is running already, and wait for its end or for `due`.

        Raises:
            NokvError: the error of `work`.
        """
        assert self._loop is not None
        task = self._tasks.get(name)
        if task is None:
            task = self._loop.create_task(self._run_named(name, work))
            task.add_done_callback(_mark_retrieved)
            self._tasks[name] = task
        # asyncio.wait does not cancel the task with this caller, because others may wait for it, too.
        done, _ = await asyncio.wait((task,), timeout=max(0.0, due - self._loop.time()))
        if not done:
            return
        if task.cancelled():
            raise ClientClosedError("the client was closed")
        error = task.exception()
        if error is not None:
            raise error.copy() if isinstance(error, NokvError) else error

    async def _run_named(self, name: str, work: Callable[[float], Awaitable[None]]) -> None:
        try:
            await work(math.inf)  # later callers may have later deadlines
        finally:
            del self._tasks[name]

    def keep_task(self, task: "asyncio.Task[None]") -> None:
        """Cancel a background task when the net is closed."""
        self._kept_tasks[task] = None
        task.add_done_callback(self._kept_tasks.pop)

    def call_started(self, call: object) -> None:
        """Count a call of the user."""
        self._calls += 1

    def call_ended(self, call: object) -> None:
        """See `call_started`."""
        self._calls -= 1
        if not self._calls and self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    def on_close(self, finish: Callable[[float], Awaitable[None]]) -> None:
        """Await `finish(seconds)` on closing, after the calls have ended and before the connections close."""
        self._close_callbacks.append(finish)

    async def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for calls in flight, then end everything. Closing twice has no effect."""
        notice_fork()
        if self._closing:
            return
        self._closing = True
        if self._loop is None:
            self._closed = True
            return
        until = self._loop.time() + timeout_s
        try:
            if self._calls:
                self._idle = self._loop.create_future()
                await asyncio.wait((self._idle,), timeout=timeout_s)
            for finish in self._close_callbacks:
                await finish(max(0.0, until - self._loop.time()))
        finally:  # also if this task is cancelled
            self._closed = True
            self._end()
        await asyncio.sleep(0)  # calls that still waited get their errors now

    def _end(self) -> None:
        for task in (*self._tasks.values(), *self._kept_tasks):
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()
        for node in self._nodes.values():
            node.close("the client was closed")
        for waiter in self._slot_waiters:
            if not waiter.done():
                waiter.set_exception(ClientClosedError("the client was closed"))

    @property
    def is_open(self) -> bool:
        """Whether connections were made and not closed."""
        return not self._closing and bool(self._nodes)


class _Node:
    """One node: its link, its connection, and when to connect again."""

    __slots__ = ("_net", "_unsent", "backoff", "connection", "handshake_done", "link", "retry_at")

    def __init__(self, net: AsyncNet, link: Link, backoff: Backoff) -> None:
        self._net = net
        self.link = link
        self.connection: Connection | None = None
        self.backoff = backoff
        self.retry_at = 0.0
        self.handshake_done: asyncio.Future[None] = net.loop.create_future()
        """Done when the handshake has succeeded or failed."""
        self._unsent: list[bytes] = []

    def flush(self) -> None:
        """Send the outbox in as few messages as possible."""
        assert self.connection is not None
        if self._unsent:
            return  # `writable` resumes the flush
        messages = self.link.take()
        for at, message in enumerate(messages):
            if not self.connection.send(message):
                self._unsent = messages[at:]
                return

    def received(self, message: bytes) -> None:
        """See Listener."""
        if self.link.feed(message):
            self._state_changed()

    def writable(self) -> None:
        """See Listener."""
        assert self.connection is not None
        while self._unsent and self.connection.send(self._unsent[0]):
            del self._unsent[0]
        if not self._unsent and self.link.sendable:
            self.flush()

    def looks_up(self, ongoing: bool) -> None:
        """See Listener."""
        self.link.looks_up = ongoing

    def lost(self, reason: str, *, refused_key: bool = False) -> None:
        """See Listener."""
        if refused_key:
            self.link.refuse(AuthError(f"{self.link.address}: {reason}", address=self.link.address))
        else:
            self.link.lose(reason)
        self._state_changed()

    def expire(self, now: float) -> float:
        """End the requests that are due. Returns when the next one is due."""
        if not self.link.usable():
            return math.inf
        next_due = self.link.expire(now)
        if not self.link.usable():
            self._state_changed()
        return next_due

    def close(self, reason: str) -> None:
        """Close the connection for good."""
        self.link.lose(reason)
        if self.connection is not None:
            self.connection.close()
        self._finish_handshake()

    def _finish_handshake(self) -> None:
        if not self.handshake_done.done():
            self.handshake_done.set_result(None)

    def _state_changed(self) -> None:
        """The link has become ready, or has ended."""
        self._finish_handshake()
        if self.link.state is LinkState.READY:
            _log.debug("connected to %s", self.link.address)
            self.backoff = Backoff(self._net._settings.random)
            self._net.flush_soon()
            return
        _log.info("no connection to a node: %s", self.link.refusal)
        if warning := self.link.take_warning():
            _log.warning("%s", warning)
        pause_s = BACKOFF_S_MAX if self.link.state is LinkState.REFUSED else self.backoff.next()
        self.retry_at = self._net.now() + pause_s
        if self.connection is not None:
            self.connection.close()


def _mark_retrieved(task: "asyncio.Task[None]") -> None:
    """Retrieve the exception, so that the loop does not log it if all callers have ended before."""
    if not task.cancelled():
        task.exception()


def _time_out(waiter: "asyncio.Future[None]") -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())


def current_owner() -> object:
    """The current task. Iterators and transactions compare it with the task that first used them."""
    return asyncio.current_task()
