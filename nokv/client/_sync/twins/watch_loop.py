"""The event loop in which the watches of a blocking client read.

The first watch imports this module, so a blocking client without watches does not load asyncio.
"""

import asyncio
import concurrent.futures
import math
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from datetime import datetime
from functools import partial
from typing import Any

from nokv.client._async.client import AsyncClient
from nokv.client._async.twins.watch import NO_CHANGE, ChangeSource
from nokv.client.background.blocking_helper import BlockingHelper
from nokv.client.config import ClientConfig
from nokv.client.connections.connection import BlockingDial, DirectConnection
from nokv.client.errors import ClientClosedError, TimeoutError
from nokv.client.key_range import KeyRange
from nokv.client.watching.delivery import Commit, position_before


class BackgroundLoop:
    """A thread with an event loop and an asynchronous client."""

    def __init__(self, config: ClientConfig, dial: BlockingDial | None) -> None:
        self._loop = asyncio.SelectorEventLoop()  # the default loop of Windows would need a second thread
        self._client = AsyncClient(config, dial=None if dial is None else partial(DirectConnection, self._loop, dial))
        self._helper = BlockingHelper("nokv-watch")
        self._helper.start(self._loop.run_forever, Context())

    def submit[R](self, work: Coroutine[Any, Any, R]) -> concurrent.futures.Future[R]:
        """Run a coroutine in the loop.

        Raises:
            ClientClosedError: the client was closed.
        """
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:
            work.close()
            raise ClientClosedError("the client is closed") from None

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Call a function in the loop, unless the client was closed."""
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(callback)

    def source(
        self, wanted: KeyRange, since: int | datetime | None, *, previous: bool, progress: bool
    ) -> BackgroundSource:
        """The part of a watch that reads."""
        feeds = self._client._watches.feeds
        return BackgroundSource(self, ChangeSource(feeds, wanted, since, previous=previous, progress=progress))

    def stop(self) -> None:
        """End the client and the thread."""
        if not self._helper.is_running():
            return
        with suppress(Exception):  # this client is internal, so its errors must not reach the program
            self.submit(self._client.close(0.0)).result(1.0)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._helper.join(1.0)
        if not self._helper.is_running():
            self._loop.close()


class BackgroundSource:
    """A source of changes in the background. Other threads call its methods and block until they finish."""

    def __init__(self, background: BackgroundLoop, source: ChangeSource) -> None:
        self.loop = background
        self.changes = source
        self._taking: concurrent.futures.Future[list[Commit]] | None = None
        """A `take` whose result was not returned yet."""

    def take(self, due: float) -> list[Commit]:
        """See ChangeSource. If an exception ends the call, the next `take` returns the changes."""
        taking = self._taking
        if taking is None:
            taking = self._taking = self.loop.submit(self.changes.take())
        done, _ = concurrent.futures.wait((taking,), None if due == math.inf else max(0.0, due - time.monotonic()))
        if not done:
            raise TimeoutError(NO_CHANGE)
        self._taking = None
        try:
            return taking.result()
        except concurrent.futures.CancelledError:
            raise ClientClosedError("the client was closed") from None

    def position(self) -> int:
        """The timestamp up to which `take` has returned all changes."""
        return self.loop.submit(self._position(self._taking)).result()

    async def _position(self, taking: concurrent.futures.Future[list[Commit]] | None) -> int:
        """Compute the position in the loop's thread, so that a `take` cannot finish during the computation."""
        is_done = taking is not None and taking.done() and not taking.cancelled() and taking.exception() is None
        commits = taking.result() if taking is not None and is_done else []
        return position_before(commits, self.changes.position)
