"""The clients that the conformance tests use: each kind of client, with the store in memory and with a real cluster.
Users test their programs with `MemoryClient`, so it must behave exactly like a client of a cluster."""

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Callable
from contextvars import copy_context
from typing import Any

import nokv
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient

REGIONS = 3
KINDS = ("memory", "memory-async", "cluster", "cluster-async")


class Backend:
    """One interface for synchronous and asynchronous clients. It awaits coroutines, and turns iterators into lists."""

    def __init__(self, client: Any, pause: Callable[[float], None]) -> None:
        self.client = client
        self.pause = pause
        """Let `seconds` pass on the clock that determines when values expire."""
        self._runner = asyncio.Runner() if isinstance(client, nokv.AsyncClient) else None

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self.client, name)
        return lambda *args, **kwargs: self.wait(method(*args, **kwargs))

    def wait(self, result: Any) -> Any:
        """The result of a call. If the call returns an iterator, the result is a list."""
        if inspect.isawaitable(result):
            return self._run(_awaited(result))
        if isinstance(result, AsyncIterator):
            return self._run(_collected(result))
        return list(result) if hasattr(result, "__next__") else result

    def within(self, make: Callable[[], Any], *steps: Callable[[Any], Any]) -> list[Any]:
        """Enter a context manager of the client, run steps in it, and leave it. Returns the results of the steps."""
        if self._runner is None:
            with make() as inside:
                return [self.wait(step(inside)) for step in steps]
        return self._run(_within(make, steps))  # type: ignore[no-any-return]

    def end(self) -> None:
        """Close the client and its event loop."""
        self.wait(self.client.close())
        if self._runner is not None:
            self._runner.close()

    def _run(self, work: Any) -> Any:
        # A runner keeps the context of its first run, but a deadline that was set around this call must apply.
        assert self._runner is not None
        return self._runner.run(work, context=copy_context())


def in_memory(kind: str) -> Backend:
    """A client of a new store in memory, whose clock stands still except for explicit pauses."""
    clock = ManualClock()
    made = MemoryClient if kind == "memory" else AsyncMemoryClient
    return Backend(made(regions=REGIONS, clock=clock), clock.advance)


def on_cluster(kind: str, url: str) -> Backend:
    """A client of real nodes, for which a pause takes real time."""
    made = nokv.Client if kind == "cluster" else nokv.AsyncClient
    return Backend(made(url, timeout=30.0), time.sleep)


async def _awaited(awaitable: Any) -> Any:
    return await awaitable


async def _collected(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


async def _within(make: Callable[[], Any], steps: tuple[Callable[[Any], Any], ...]) -> list[Any]:
    async with make() as inside:
        found = []
        for step in steps:
            result = step(inside)
            if isinstance(result, AsyncIterator):
                result = _collected(result)
            found.append(await result if inspect.isawaitable(result) else result)
        return found
