"""Clients of a store in memory: the real clients, connected to an object in this process.

A test with `MemoryClient` is valid for `nokv.Client`, because `MemoryClient` is a subclass with another connection. No
socket is opened, and only watches of `MemoryClient` need a thread. Answers arrive in the thread of the caller, or in a
later step of its event loop.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from random import Random

from nokv.client._async.client import AsyncClient
from nokv.client._sync.client import Client
from nokv.client.connections.connection import Endpoint, Listener
from nokv.client.expiry_clock import ExpiryClock
from nokv.client.hooks import Hooks
from nokv.client.limits import Duration, Isolation
from nokv.testing.memory.store import ADDRESS, SYSTEM_CLOCK, MemoryStore

URL = f"nokv://{ADDRESS}"
KEPT_OPTIONS = ("timeout", "txn_timeout", "reserve_timeout", "isolation", "max_inflight", "call_window")


class MemoryClient(Client):
    """`nokv.Client` on a `store` in memory, by default a new one. May be used by any number of threads."""

    def __init__(
        self,
        store: MemoryStore | None = None,
        *,
        regions: int = 1,
        splits: Sequence[bytes] = (),
        clock: Callable[[], float] = SYSTEM_CLOCK,
        timeout: Duration | None = None,
        max_inflight: int | None = None,
        hooks: Sequence[Hooks] = (),
        random: Random | None = None,
        isolation: Isolation | None = None,
    ) -> None:
        """Connect to a store.

        Args:
            store: the store to use. Without it, `regions`, `splits` and `clock` describe the new one.
            timeout, max_inflight, hooks, random, isolation: as for `nokv.Client`.

        Raises:
            UsageError, ValueError: an argument is wrong.
        """
        self.store = _store(store, regions, splits, clock)
        dial = partial(_BlockingConnection, self.store)
        super().__init__(
            URL, timeout=timeout, max_inflight=max_inflight, hooks=hooks, random=random, dial=dial, isolation=isolation
        )

    def expiry_clock(self) -> ExpiryClock:
        """The clock of the store."""
        return self.store.expiry_clock


class AsyncMemoryClient(AsyncClient):
    """`nokv.AsyncClient` on a store in memory, by default a new one. For one event loop."""

    def __init__(
        self,
        store: MemoryStore | None = None,
        *,
        regions: int = 1,
        splits: Sequence[bytes] = (),
        clock: Callable[[], float] = SYSTEM_CLOCK,
        timeout: Duration | None = None,
        max_inflight: int | None = None,
        hooks: Sequence[Hooks] = (),
        random: Random | None = None,
        isolation: Isolation | None = None,
    ) -> None:
        """See MemoryClient."""
        self.store = _store(store, regions, splits, clock)
        dial = partial(_AsyncConnection, self.store)
        super().__init__(
            URL, timeout=timeout, max_inflight=max_inflight, hooks=hooks, random=random, dial=dial, isolation=isolation
        )

    def expiry_clock(self) -> ExpiryClock:
        """The clock of the store."""
        return self.store.expiry_clock


@contextmanager
def redirected(db: Client | AsyncClient, store: MemoryStore | str) -> Iterator[None]:
    """Let a client of the program use a store in memory, or the cluster with this URL, during the block.

    The client is changed in place, so the redirection also applies to its tables, spaces and recipes, and in all
    modules that have imported the client.

    Raises:
        TypeError: `db` is not a client.
    """
    if not isinstance(db, Client | AsyncClient):
        raise TypeError(f"pass the program's nokv.Client or nokv.AsyncClient, not {type(db).__name__}")
    kind, connection = (Client, _BlockingConnection) if isinstance(db, Client) else (AsyncClient, _AsyncConnection)
    options = {name: getattr(db.config, name) for name in KEPT_OPTIONS}
    options |= {"url": store} if isinstance(store, str) else {"url": URL, "dial": partial(connection, store)}
    twin = kind(hooks=db._hooks, **options)
    own = db.__dict__
    added = dict[str, object](expiry_clock=twin.expiry_clock)
    if not isinstance(store, str):
        added = {"store": store, "expiry_clock": lambda: store.expiry_clock}
    twin.__dict__ = db.__dict__ = own | twin.__dict__ | added
    try:
        yield
    finally:
        db.__dict__ = own
        if isinstance(twin, Client):
            twin.close()
        else:  # `close` needs the client's event loop, which may have ended, so only mark the client as closed
            twin._net.is_closing = True


def _store(store: MemoryStore | None, regions: int, splits: Sequence[bytes], clock: Callable[[], float]) -> MemoryStore:
    if store is None:
        return MemoryStore(regions=regions, splits=splits, clock=clock)
    if regions != 1 or splits or clock not in (SYSTEM_CLOCK, time.time):
        raise ValueError("store cannot be combined with regions, splits or clock: pass these to MemoryStore")
    return store


class _BlockingConnection:
    __slots__ = ("exchange",)

    def __init__(self, store: MemoryStore, endpoint: Endpoint) -> None:
        self.exchange = store.receive

    def close(self) -> None:
        """Nothing has to be released."""


class _AsyncConnection:
    """Answer in the next iteration of the loop, so that concurrent calls are batched as on a network."""

    def __init__(self, store: MemoryStore, endpoint: Endpoint, listener: Listener) -> None:
        self._store = store
        self._listener = listener
        self._loop = asyncio.get_running_loop()
        self._open = True

    def send(self, message: bytes) -> bool:
        """Send a message. The queue is never full."""
        self._loop.call_soon(self._serve, message)
        return True

    def close(self) -> None:
        """Drop pending answers."""
        self._open = False

    def _serve(self, message: bytes) -> None:
        if not self._open:
            return
        try:
            reply = self._store.receive(message)
        except ConnectionError as error:
            self._open = False
            self._listener.lost(str(error))
        else:
            self._loop.call_soon(self._deliver, reply)

    def _deliver(self, reply: bytes) -> None:
        if self._open:
            self._listener.received(reply)
