"""Runs calls of the storage in threads. The client of an object store retries requests for a long time. So context
variables tell that client whether the caller still waits, and where to report failures."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from threading import Event
from typing import Final

CANCELLED: Final = ContextVar[Event]("cancelled")
"""When the event is set, failed requests are not repeated."""
REPORT: Final = ContextVar[Callable[[Exception | None], object]]("report", default=lambda _error: None)
"""Receives the error of a request that keeps failing, and None when this request has succeeded."""


async def in_thread[T](work: Callable[..., T], *arguments: object, executor: Executor | None = None) -> T:
    """Use the storage without blocking the event loop. A cancelled call waits until its thread has ended, so that the
    thread cannot write after the caller has released a lock."""
    context = copy_context()
    cancelled = Event()
    context.run(CANCELLED.set, cancelled)
    running = asyncio.get_running_loop().run_in_executor(executor, lambda: context.run(work, *arguments))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.gather(running, return_exceptions=True)
        raise


def read_ahead[S, T](read: Callable[[S], T], items: Sequence[S], jobs: int) -> Iterator[T]:
    """Like `map`, with `jobs` calls at once. The pool's threads do not retry. A failed call is repeated in the caller's
    thread instead, where the retries can be cancelled."""
    (cancelled := Event()).set()
    pool = ThreadPoolExecutor(jobs, "nokv-read", CANCELLED.set, (cancelled,))
    try:
        running = deque(pool.submit(read, item) for item in items[:jobs])
        for ahead, item in enumerate(items, start=jobs):
            yield read(item) if (first := running.popleft()).exception() else first.result()
            running.extend(pool.submit(read, later) for later in items[ahead : ahead + 1])
    finally:
        # After an error of the caller, the garbage collector closes this generator. That can happen in any thread, also
        # while it holds a lock of `threading` that a join needs. The threads only read, so they may end later.
        pool.shutdown(wait=False)
