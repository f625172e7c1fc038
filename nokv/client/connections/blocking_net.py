"""Sends requests over connections of the calling thread. The twin for event loops is `async_net`.

ZeroMQ sockets belong to one thread. With its own connections, a thread sends and waits without handing its request to
an I/O thread.

Every request ends with an answer, a lost connection or a timeout. At most `max_inflight` requests of all threads are in
flight. Closing the net wakes every waiting thread.

A signal handler may interrupt a call at any point, use the same client, and raise an exception:

- A handler's calls use separate connections, so they never receive an answer that belongs to the interrupted call. The
  next handler reuses these connections.
- If an exception interrupts a request, the state of its connections is not known, so they are closed.
- A handler never deadlocks on a lock that its own thread holds: each lock is reentrant, or is taken and released inside
  one C function. `threading.Event` and `threading.Semaphore` are written in Python and not reentrant, so they are not
  used here.
"""

import math
import os
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import setitem
from queue import Empty, SimpleQueue
from typing import Any, Final

from nokv.client.base.forks import Forkable, notice_fork, restart_after_fork
from nokv.client.base.latch import Latch
from nokv.client.connections.connection import BlockingDial, Dial, DirectConnection, Endpoint
from nokv.client.connections.link import Answer, Session
from nokv.client.connections.net import BUSY, WITHDRAWN, BuildBody, Links, NetSettings, OnConnect, Request
from nokv.client.connections.thread_loop import ThreadLoop
from nokv.client.connections.zmq_socket import ZmqConnection
from nokv.client.errors import ClientClosedError, NokvError
from nokv.client.limits import EXPIRY_TS_AGE_S_MAX
from nokv.proto.region import Region

RenewTimestamp = Callable[[], None]
"""Takes a new timestamp for a request that has waited long; see `OnePhaseCommit`."""

THREADS_MAX: Final = 32_768
"""The most slots that a client creates. Each thread needs only one slot, so a higher `max_inflight` would matter only
with more threads than this."""
SPARE_CONNECTIONS_MAX: Final = 256
"""The most connections of ended threads that a process keeps for reuse, over all its clients. Each connection also
takes a descriptor and memory in a node."""
OPEN_FILES_PER_SPARE: Final = 32
"""A process keeps one spare connection for this many files that it may open. A connection has four descriptors, so
spare connections take an eighth of the limit of open files."""


class _Slot:
    """The right to have a request in flight. If a signal handler raises, the finalizer returns the slot to the pool."""

    __slots__ = ("_others",)

    def __init__(self, others: weakref.ref[SimpleQueue[_Slot]]) -> None:
        self._others = others

    def __del__(self) -> None:
        others = self._others()
        if others is not None:
            others.put(_Slot(self._others))


class _ThreadState:
    """What each thread has for itself."""

    __slots__ = ("__weakref__", "free", "takes_slot")

    def __init__(self, pool: weakref.ref[_Pool]) -> None:
        self.free: list[tuple[ThreadLoop, Links]] = []
        """The connections that no request uses. There are several if signal handlers use the client. `pop` is
        atomic, so connections need no lock."""
        self.takes_slot = False
        """Whether a request of this thread has a slot or waits for one."""
        weakref.finalize(self, _pass_on, self.free, pool).atexit = False  # at the end of the thread


class _Pool:
    """The threads that have connections, and the connections of threads that have ended. New threads reuse these
    connections, because Django under ASGI starts a new thread for each request."""

    def __init__(self, closed: Latch) -> None:
        self.closed = closed
        self.threads: weakref.WeakSet[_ThreadState] = weakref.WeakSet()
        """The set is weak, because a thread may end without notice."""
        self.spare: list[tuple[ThreadLoop, Links]] = []
        weakref.finalize(self, _close_all, self.spare).atexit = False


_recent_pools: Final[defaultdict[int, dict[weakref.ref[_Pool], None]]] = defaultdict(dict)
"""For each process id, the pools that may have spare connections. The pool that has received connections most recently
comes last."""


def _pass_on(free: list[tuple[ThreadLoop, Links]], reference: weakref.ref[_Pool]) -> None:
    """Move the connections of an ended thread to the pool, for reuse. The pool keeps at most one set of connections per
    running thread, or one set if no thread runs."""
    if (pool := reference()) is not None:
        with suppress(IndexError):
            pool.spare.append(free.pop())
        _close_all(pool.spare, 0 if pool.closed.is_set() else max(1, len(pool.threads)))
        _limit_spare_connections(reference)
    _close_all(free)


def _limit_spare_connections(newest: weakref.ref[_Pool]) -> None:
    """Close the spare connections of the least recently used clients. A finalizer calls this, so it takes no lock."""
    recent = _recent_pools[os.getpid()]
    recent.pop(newest, None)
    others = recent.copy()
    recent[newest] = None
    open_files_max = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else 1024  # Windows reports no limit
    allowed = min(SPARE_CONNECTIONS_MAX, open_files_max // OPEN_FILES_PER_SPARE)
    for reference in reversed(others):
        pool = reference()
        if pool is None or pool.closed.is_set():
            recent.pop(reference, None)
            continue
        connections = sum(len(links.by_address) for _loop, links in pool.spare.copy())
        allowed -= max(1, connections)  # an empty pool counts as 1, so that `recent` stays bounded
        if allowed < 0:
            recent.pop(reference, None)
            _close_all(pool.spare)


def _close_all(free: list[tuple[ThreadLoop, Links]], kept: int = 0) -> None:
    """Close free connections. Any thread may call this."""
    with suppress(IndexError):
        while len(free) > kept:
            free.pop(0)[1].close()


class _Local(threading.local):
    def __init__(self, pool: weakref.ref[_Pool]) -> None:
        self.state = _ThreadState(pool)


class BlockingNet(Forkable):
    """The connections of one Client, separate for each thread."""

    def __init__(
        self,
        settings: NetSettings,
        session: Session,
        dial: BlockingDial | None = None,
        on_connect: OnConnect | None = None,
    ) -> None:
        # Constant
        self._settings = settings
        self._session = session
        self._dial = dial
        self._on_connect = on_connect
        self._curve = settings.curve_key()
        self._close_callbacks: list[Callable[[float], None]] = []

        # Volatile
        self.is_closing = False
        self._reset()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. If the parent has closed the client, it stays closed in the child."""
        self._settings.random.seed()  # otherwise the child would draw the same numbers as its parent
        self._reset()

    restart_with = staticmethod(restart_after_fork)
    """See AsyncNet."""

    def _reset(self) -> None:
        # Shared by all threads
        self._closed = Latch()
        self._slots: SimpleQueue[_Slot] = SimpleQueue()
        for _ in range(min(self._settings.max_inflight, THREADS_MAX)):
            self._slots.put(_Slot(weakref.ref(self._slots)))
        self._lock = threading.RLock()
        self._idle = threading.Condition(self._lock)
        self.calls: dict[object, int] = {}
        self._pool = _Pool(self._closed)
        self._running: dict[str, threading.RLock] = {}

        self._local = _Local(weakref.ref(self._pool))

    @property
    def is_direct(self) -> bool:
        """Whether nodes are reached by function calls (`dial`). Then there are no background threads."""
        return self._dial is not None

    # ---- checks and clock -------------------------------------------------------------------------------------------

    def check(self) -> float:
        """Check that the client can be used, and return the time.

        Raises:
            ClientClosedError: the client is closed.
        """
        notice_fork()
        if self.is_closing:
            raise ClientClosedError("the client is closed")
        return time.monotonic()

    now = staticmethod(time.monotonic)
    """The monotonic clock, in seconds."""

    def sleep(self, seconds: float) -> None:
        """Wait. Returns early if the client is closed."""
        self._closed.wait(seconds)

    # ---- requests ---------------------------------------------------------------------------------------------------

    def request(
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
        long. `unbounded` requests need no slot.
        """
        thread = self._local.state
        if unbounded or thread.takes_slot:
            # A signal handler must not wait for the slot of the request that it interrupts.
            if (body := build(region)) is None:
                return WITHDRAWN
            return self.request_many(((endpoint, kind, region.id, body, due, trace),))[0]
        slot: _Slot | None = None
        try:
            thread.takes_slot = True
            try:
                slot = self._slots.get_nowait()
            except Empty:
                began = time.monotonic()
                slot_due = max(due, slot_due)
                slot = self._slots.get(timeout=max(0.0, slot_due - began))
                if renew_timestamp is not None and time.monotonic() > began + EXPIRY_TS_AGE_S_MAX:
                    renew_timestamp()
                due = min(due + time.monotonic() - began, slot_due)
            if (body := build(region)) is None:
                return WITHDRAWN
            return self.request_many(((endpoint, kind, region.id, body, due, trace),))[0]
        except Empty:
            return BUSY, b"max_inflight requests are in flight"
        finally:
            thread.takes_slot = False
            if slot is not None:
                self._slots.put(slot)

    def request_many(self, requests: Sequence[Request], deadline: float = 0.0) -> list[Answer]:
        """Send requests together and return all answers in their order. These requests need no slots. Only the
        asynchronous twin needs the `deadline` of the call.

        Raises:
            ClientClosedError: the client was closed.
        """
        thread = self._local.state
        try:
            loop, links = thread.free.pop()
        except IndexError:
            loop, links = self._new_connections(thread)
        answers: list[Any] = [None] * len(requests)
        try:
            now = time.monotonic()
            wake_at = math.inf
            for at, request in enumerate(requests):
                links.start(request, partial(setitem, answers, at), now)
                if request[4] < wake_at:
                    wake_at = request[4]
            links.flush()
            while None in answers:
                loop.run_once(wake_at - now)
                if self.is_closing and self._closed.is_set():
                    links.close()
                elif None in answers:
                    now = time.monotonic()
                    wake_at = min(links.expire(now), loop.expire(now))
        except BaseException:
            links.close()  # a signal handler may have raised anywhere, so the state of the links is unknown
            raise
        thread.free.append((loop, links))
        if self.is_closing and self._closed.is_set():
            _close_all(thread.free)
        return answers

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all (protocol, cluster or key), or None."""
        last = self._local.state.free[-1:]
        return last[0][1].refusal(endpoint) if last else None

    def renew_if_stale(self, endpoint: Endpoint, since: float) -> bool:
        """See Links. A closing client renews nothing."""
        last = self._local.state.free[-1:]
        return bool(last) and not self.is_closing and last[0][1].renew_if_stale(endpoint, since)

    def _new_connections(self, thread: _ThreadState) -> tuple[ThreadLoop, Links]:
        """Connections for a thread that has no free ones.

        Raises:
            ClientClosedError: the client was closed.
        """
        with self._lock:
            if self._closed.is_set():
                raise ClientClosedError("the client was closed") from None
            self._pool.threads.add(thread)
        with suppress(IndexError):
            return self._pool.spare.pop()
        loop = ThreadLoop(self._closed)
        dial: Dial = partial(ZmqConnection, loop, self._settings.connect_timeout_s, self._curve)
        if self._dial is not None:
            dial = partial(DirectConnection, loop, self._dial)
        elif self._on_connect is not None:
            self._on_connect(self, self._curve)
        return loop, Links(self._settings, self._session, dial, BlockingNet.now)

    # ---- calls and closing ------------------------------------------------------------------------------------------

    def run_shared(self, name: str, work: Callable[[float], None], *, due: float) -> None:
        """Run `work(due)`. If another thread is running it, wait for its end or for `due` instead.

        `work` takes at most `connect_timeout`. If the other thread takes longer, an exception has probably stopped it,
        so this thread runs `work` itself. A signal handler does not wait for its own thread, but runs `work`, too.

        Raises:
            NokvError: the error of `work`.
        """
        lock = self._running.setdefault(name, threading.RLock())
        if lock.acquire(blocking=False):
            try:
                work(due)
            finally:
                lock.release()
        elif lock.acquire(timeout=min(self._settings.connect_timeout_s, max(0.0, due - time.monotonic()))):
            lock.release()
        else:
            work(due)

    def call_ended(self) -> None:
        """See CallCounter."""
        with self._lock:
            self._idle.notify_all()

    def on_close(self, finish: Callable[[float], None]) -> None:
        """Call `finish(seconds)` on closing, after the calls have ended and before the connections close."""
        self._close_callbacks.append(finish)

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for calls in flight, then end everything. Closing twice has no effect.

        A signal handler does not wait for the interrupted call, because that call cannot continue until the handler
        returns.
        """
        notice_fork()
        until = time.monotonic() + timeout_s
        own = {threading.get_ident()}
        with self._lock:
            if self.is_closing:
                return
            self.is_closing = True
        try:
            with self._lock:
                self._idle.wait_for(lambda: own.issuperset(self.calls.copy().values()), timeout_s)
            for finish in self._close_callbacks:
                finish(max(0.0, until - time.monotonic()))
        finally:  # also if an exception interrupts this thread
            with self._lock:
                self._closed.set()
                # Connections in use are closed by their threads, which check `_closed` while they wait.
                for free in (*[thread.free for thread in list(self._pool.threads)], self._pool.spare):
                    _close_all(free)

    @property
    def is_open(self) -> bool:
        """Whether connections were made and not closed."""
        return not self.is_closing and bool(self._pool.threads or self._pool.spare)


class _Owners(threading.local):
    def __init__(self) -> None:
        self.by_pid: defaultdict[int, object] = defaultdict(object)


_owners: Final = _Owners()


def current_owner() -> object:
    """The current thread of this process. Iterators and transactions use it to notice that two threads use them at the
    same time."""
    # The process id counts, too. Otherwise a child could continue a transaction of its parent, and both would commit.
    return _owners.by_pid[os.getpid()]


def let_others_run() -> None:
    """Do nothing. Unlike its asynchronous twin, a blocking client needs no pause, because the interpreter switches
    between threads."""


def across_loops[T](method: T) -> T:
    """Return the method unchanged, because the generator of a blocking client depends on no event loop."""
    return method
