"""The event loop of the simulator: virtual time in microseconds, for simulated events and for asyncio.

The client library uses asyncio and the cluster does not. One heap orders the events of the client library and of the
cluster.

- Time advances only when no event is left for the current moment.
- Events of the same moment run in the order in which they were scheduled.
- An exception that no code awaits ends the run.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from heapq import heapify, heappop, heappush
from math import ceil
from typing import Any, Final

US_PER_S: Final = 1_000_000
NEVER_US: Final = 1 << 62
FAR_S: Final = 1e12
"""Timers after this time never fire."""
EVENTS_PER_MOMENT_MAX: Final = 200_000
"""Maximum number of events without progress of time. The run ends at this number, because events only trigger each
other."""
EVENTS_MAX: Final = 3_000_000
"""Maximum number of events in a run. The run ends at this number, because the cluster sends too many messages. A usual
seed has 30,000 to 100,000 events."""
FREE_CALLBACKS: Final = 200
"""Number of callbacks of one moment that take no time. Each further callback takes a microsecond, as on real machines,
so code that repeats an attempt until a deadline reaches the deadline."""
CANCELLED_MAX: Final = 4096
"""Maximum number of cancelled timers in the heap. If there are more cancelled timers, the loop removes them."""


class Livelock(AssertionError):
    """The run does not end, because events trigger each other without end."""


class _Soon:
    """A callback for the current moment, which asyncio calls a handle."""

    __slots__ = ("_args", "_callback", "_context")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None) -> None:
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._context = context if context is not None else copy_context()

    def cancel(self) -> None:
        self._callback = None

    def cancelled(self) -> bool:
        return self._callback is None

    def run(self) -> None:
        if self._callback is not None:
            self._context.run(self._callback, *self._args)


class _Timer(_Soon):
    """A callback for a later moment."""

    __slots__ = ("__weakref__", "_loop", "_when")

    def __init__(
        self,
        loop: VirtualLoop,
        when: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> None:
        super().__init__(callback, args, context)
        self._loop = loop
        self._when = when

    def when(self) -> float:
        return self._when

    def cancel(self) -> None:
        if self._callback is not None:
            self._callback = None
            self._loop.note_cancelled()

    def run(self) -> None:
        callback, self._callback = self._callback, None
        if callback is not None:
            self._context.run(callback, *self._args)


Contract: Any = asyncio.AbstractEventLoop
"""The base class as an untyped name. With the type of the base class, mypy would require all 40 methods and asyncio's
own handles."""


class VirtualLoop(Contract):  # type: ignore[misc]
    """An asyncio event loop on virtual time, with the methods that tasks, futures and timers need."""

    def __init__(self) -> None:
        self.now_us = 0
        self.events = 0
        self.events_max = EVENTS_MAX
        self._heap: list[tuple[int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._ready: deque[_Soon] = deque()
        self._sequence = 0
        self._cancelled = 0
        self._closed = False
        self._failure: BaseException | None = None

    # ---- events of the simulator -----------------------------------------------------------------------------------

    def at(self, at_us: int, callback: Callable[..., object], *args: Any) -> None:
        """Call `callback` at a time that is not in the past. The call cannot be cancelled."""
        self._sequence += 1
        heappush(self._heap, (at_us, self._sequence, callback, args))

    def after(self, delay_us: int, callback: Callable[..., object], *args: Any) -> None:
        """Call `callback` after a delay."""
        self._sequence += 1
        heappush(self._heap, (self.now_us + delay_us, self._sequence, callback, args))

    # ---- turning ---------------------------------------------------------------------------------------------------

    def run_until(self, done: Callable[[], bool], *, until_us: int) -> bool:
        """Run events until `done` returns True, which is checked after each event, or until `until_us`.

        Returns whether `done` has returned True.

        Raises:
            Livelock: time does not advance, or too many events occur. Exceptions of callbacks, and of tasks
                that no code awaits, are raised too.
        """
        heap, ready = self._heap, self._ready
        moment_us, events = self.now_us, 0
        asyncio._set_running_loop(self)
        try:
            while not done():
                if ready:
                    ready.popleft().run()
                    if events > FREE_CALLBACKS:
                        self.now_us += 1
                elif heap and heap[0][0] <= until_us:
                    at_us, _sequence, callback, args = heappop(heap)
                    if at_us > moment_us:
                        moment_us = at_us
                        # callbacks may have taken longer than the time until the next event
                        self.now_us = max(at_us, self.now_us)
                        self.events += events
                        events = 0
                        if self.events > self.events_max:
                            raise Livelock(f"{self.events} events within {self.now_us} us")
                    callback(*args)
                else:
                    self.now_us = max(self.now_us, until_us)
                    return False
                if self._failure is not None:
                    raise self._failure
                events += 1
                if events > EVENTS_PER_MOMENT_MAX:
                    raise Livelock(f"{events} events at {self.now_us} us")
        finally:
            asyncio._set_running_loop(None)
        return True

    def run_for(self, us: int) -> None:
        """Run events for some time."""
        self.run_until(_never, until_us=self.now_us + us)

    def run_until_complete(self, future: Any, *, within_us: int = NEVER_US) -> Any:
        """Run a coroutine or future to its end. An exception of the coroutine is raised.

        Raises:
            TimeoutError: the coroutine did not end in time.
        """
        task = asyncio.ensure_future(future, loop=self)
        if not self.run_until(task.done, until_us=min(NEVER_US, self.now_us + within_us)):
            task.cancel()
            raise TimeoutError(f"not within {within_us / US_PER_S} virtual seconds: {task!r}")
        return task.result()

    def end(self) -> None:
        """Cancel all tasks and let them end."""
        tasks = [task for task in asyncio.all_tasks(self) if not task.done()]
        for task in tasks:
            task.cancel()
        self._failure = None
        asyncio._set_running_loop(self)
        try:
            while self._ready:
                self._ready.popleft().run()
        finally:
            asyncio._set_running_loop(None)
        self._heap.clear()
        self._closed = True

    def note_end(self, task: asyncio.Future[Any]) -> None:
        """A callback for tasks that must not fail: an exception of such a task ends the run at once."""
        if not task.cancelled():
            self._failure = task.exception()

    def note_cancelled(self) -> None:
        """Count a cancelled timer. If there are many cancelled timers, remove them from the heap."""
        self._cancelled += 1
        if self._cancelled > CANCELLED_MAX:
            self._cancelled = 0
            run = _Timer.run
            self._heap[:] = [
                event
                for event in self._heap
                if getattr(event[2], "__func__", None) is not run or not event[2].__self__.cancelled()  # type: ignore[attr-defined]
            ]
            heapify(self._heap)

    # ---- asyncio's contract ----------------------------------------------------------------------------------------

    def time(self) -> float:
        """Seconds since the start."""
        return self.now_us / US_PER_S

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        """See asyncio."""
        handle = _Soon(callback, args, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        """See asyncio."""
        return self.call_at(self.now_us / US_PER_S + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        """See asyncio. The delay is rounded up to a microsecond."""
        timer = _Timer(self, when, callback, args, context)
        at_us = ceil(when * US_PER_S) if when < FAR_S else NEVER_US
        self.at(max(at_us, self.now_us), timer.run)
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        """See asyncio."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        """See asyncio. All tasks without a name get the same name, because the numbers in asyncio's own names continue
        from run to run."""
        return asyncio.Task(coro, loop=self, name=name or "task", context=context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run because of an exception that no code awaits. An exception that no code awaits is a bug."""
        error = context.get("exception")
        self._failure = error if isinstance(error, BaseException) else AssertionError(str(context.get("message")))

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """See `call_exception_handler`."""
        self.call_exception_handler(context)

    def get_debug(self) -> bool:
        """Always False."""
        return False

    def is_running(self) -> bool:
        """Whether a callback of this loop is running."""
        return asyncio._get_running_loop() is self

    def is_closed(self) -> bool:
        """Whether `end` was called."""
        return self._closed


def _never() -> bool:
    return False


Work = Coroutine[Any, Any, Any]
