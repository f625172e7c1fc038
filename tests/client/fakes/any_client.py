"""One interface for both clients, so that the same test can run with each of them over real sockets."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any

import uvloop

import nokv

KINDS = ("blocking", "asyncio", "uvloop")


class ProactorLoop(asyncio.SelectorEventLoop):
    """Cannot watch descriptors, like the default loop of Windows."""

    def add_reader(self, *_arguments: Any) -> None:
        raise NotImplementedError

    def remove_reader(self, *_arguments: Any) -> bool:
        raise NotImplementedError


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"uvloop": uvloop.new_event_loop, "proactor": ProactorLoop}


class AnyClient:
    """Calls the methods of a client, and waits if they are coroutines."""

    def __init__(self, kind: str, url: str | None, **options: Any) -> None:
        self.kind = kind
        self._runner: asyncio.Runner | None = None
        self.client: Any
        if kind == "blocking":
            self.client = nokv.Client(url, **options)
        else:
            self._runner = asyncio.Runner(loop_factory=LOOPS.get(kind))
            self.client = nokv.AsyncClient(url, **options)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self.client, name)
        return lambda *args, **kwargs: self.wait(method(*args, **kwargs))

    def wait(self, result: Any) -> Any:
        """The result of a call, or the list of a scan."""
        if self._runner is None:
            return list(result) if isinstance(result, nokv.Scan) else result
        if isinstance(result, nokv.AsyncScan):
            return self._run(_collect(result))
        return self._run(_awaited(result)) if inspect.isawaitable(result) else result

    def snapshot_reads(self, at: int | None, *reads: Callable[[Any], Any]) -> list[Any]:
        """Read in a snapshot. The result begins with the timestamp."""
        if self._runner is None:
            with self.client.snapshot(at) as snapshot:
                return [snapshot.ts, *(self.wait(read(snapshot)) for read in reads)]
        return self._run(self._snapshot_reads(at, reads))  # type: ignore[no-any-return]

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        # By default a runner uses the context of its first run, without the deadline around this call.
        assert self._runner is not None
        return self._runner.run(work, context=copy_context())

    async def _snapshot_reads(self, at: int | None, reads: tuple[Callable[[Any], Any], ...]) -> list[Any]:
        async with self.client.snapshot(at) as snapshot:
            results: list[Any] = [snapshot.ts]
            for read in reads:
                found = read(snapshot)
                results.append(await _collect(found) if isinstance(found, nokv.AsyncScan) else await found)
            return results

    def end(self) -> None:
        """Close the client and its loop."""
        self.wait(self.client.close())
        if self._runner is not None:
            self._runner.close()


async def _awaited(awaitable: Any) -> Any:
    return await awaitable


async def _collect(scan: nokv.AsyncScan) -> list[nokv.KV]:
    return [pair async for pair in scan]
