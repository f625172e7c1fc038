"""What one connection uses of the gateway, and when its commands may start.

A small command starts at once. A command is bulk work and waits for a turn if it is large, if its key is busy, or if
its user has many commands in progress while another user is active. Waiting never affects correctness: a command
that runs out of time here was not sent.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import StrEnum
from math import inf
from time import monotonic
from typing import Final, NamedTuple

import nokv
from nokv.gateway.fairness.pools import EVERYBODY, Holding, Pool
from nokv.gateway.fairness.turns import START_S, TimeSlice, Turns
from nokv.gateway.fairness.window import WINDOW_KEYS, Window, too_many_commands

BUFFER_BYTES_MAX: Final = 2 << 30
"""Memory for the requests and replies of all connections."""
OWN_BYTES: Final = 64 << 10
"""Memory that each connection may use outside BUFFER_BYTES_MAX, so that small commands are never refused."""
COUNTED_BYTES_MIN: Final = 1024
"""Buffer sizes are rounded down to a multiple of this size, so small commands need no bookkeeping."""
REQUESTS_MAX: Final = 1024
"""Maximum number of requests to the cluster that all users together have in flight. It is the default of the client's
`max_inflight`."""
COMMAND_REQUESTS_MAX: Final = 16
"""Maximum number of requests in flight for which one command counts.

A command counts once for each key, but only up to this limit, because the keys of one region share a request.
"""
SMALL_KEYS_MAX: Final = 32
"""Commands with more keys are large."""
PAGE_KEYS: Final = 256
"""Number of keys that are read together. Other connections wait while the gateway handles a page."""
ACTIVE_S: Final = 1.0
"""A user or a key counts as active for this long after a command."""
USER_SMALL_MAX: Final = 32
"""A user's concurrent transactions beyond this number are bulk work while another user is active."""
EXECUTION_S: Final = 0.25
"""A command that still waits in a queue this long before its deadline is refused. A write that started later could time
out during its commit, with an unknown outcome."""
TOO_MANY_CONNECTIONS: Final = "ERR max number of clients reached"


class Buffer(StrEnum):
    """The purposes for which a connection holds memory."""

    RECEIVED = "bytes that are not yet a complete request"
    REQUESTS = "requests that are being executed"
    STATE = "names, watched values, and requests that wait for EXEC"
    MESSAGES = "published messages that the client has not read"
    VALUES = "values and keys that the current command has read"
    CHANGES = "changes that the current command has not committed yet"
    REPLIES = "replies that the current command has computed"


class Demand(NamedTuple):
    """What commands that are executed together need from the cluster."""

    keys: Sequence[bytes]
    only_reads: bool
    is_large: bool = False
    is_busy: bool = False
    """Whether many connections have waited for the keys."""

    @property
    def weight(self) -> int:
        """The number of keys for which the commands count in their user's `Window`.

        Reads count for at most one page of keys, because they request one page at a time.
        """
        if self.is_large and not self.keys:
            return WINDOW_KEYS
        return WINDOW_KEYS // USER_SMALL_MAX + (min(PAGE_KEYS, len(self.keys)) if self.only_reads else len(self.keys))


ALL_KEYS: Final = Demand((), False, is_large=True)


class Resources:
    """What all connections share. The class is for one event loop only."""

    def __init__(self, connections_max: int) -> None:
        self.turns: Final = Turns()
        self.connections: Final = Pool(connections_max)
        self.memory: Final = Pool(BUFFER_BYTES_MAX)
        self._requests: Final = Pool(REQUESTS_MAX)
        self._request_queues: Final[defaultdict[str, asyncio.Lock]] = defaultdict(asyncio.Lock)
        self._request_ended: Final = asyncio.Event()
        self._user_commands: Final[defaultdict[str, int]] = defaultdict(int)
        """The number of commands that each user has in progress, without those that wait for a key."""
        self._windows: Final[defaultdict[str, Window]] = defaultdict(Window)
        self._last_user = EVERYBODY
        self._last_keys: Sequence[bytes] = ()
        self._keys_changed_s = self._user_changed_s = self._small_command_s = -inf

    async def run[T](self, user: str, demand: Demand, left_s: float, execute: Callable[[], Awaitable[T]]) -> T:
        """Call `execute` when the commands may start.

        Raises:
            BusyError: the commands could not start within `left_s`.
        """
        now_s = monotonic()
        if user != self._last_user:
            self._last_user = user
            self._user_changed_s = now_s
        due_s = now_s + left_s - EXECUTION_S
        if demand.keys != self._last_keys:
            self._last_keys = demand.keys
            self._keys_changed_s = now_s
        if not demand.is_large:
            self._small_command_s = now_s
        self._user_commands[user] += 1
        try:
            if demand.is_large:
                delays_others = now_s - max(self._small_command_s, self._user_changed_s) < ACTIVE_S
            else:
                delays_others = self._user_commands[user] > USER_SMALL_MAX and now_s - self._user_changed_s < ACTIVE_S
            if not delays_others:
                return await self._start(user, demand, due_s, execute, is_bulk=demand.is_large or demand.is_busy)
            async with self._windows[user].entered(demand.weight, due_s - now_s):
                return await self._start(user, demand, due_s, execute, is_bulk=True)
        finally:
            self._user_commands[user] -= 1

    @property
    def has_several_keys(self) -> bool:
        """Whether recent commands had different keys.

        If all commands use the same keys, their batches have no other commands to delay, and need not pause.
        """
        return monotonic() - self._keys_changed_s < ACTIVE_S

    async def _start[T](
        self, user: str, demand: Demand, due_s: float, execute: Callable[[], Awaitable[T]], *, is_bulk: bool
    ) -> T:
        requests = len(demand.keys) or 1
        if requests > 1:
            requests = min(COMMAND_REQUESTS_MAX, requests, self._requests.limit_of(user)) or 1
        if self._request_queues[user].locked() or not self._requests.take(user, requests):
            await self._wait_for_requests(user, requests, due_s)
        try:
            if not is_bulk:
                return await self.turns.run_small(execute)
            await self.turns.wait(user, START_S * requests)
            return await execute()
        finally:
            self._requests.add(user, -requests)
            self._request_ended.set()

    async def _wait_for_requests(self, user: str, requests: int, due_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(due_s - monotonic()), self._request_queues[user]:
                while not self._requests.take(user, requests):
                    self._request_ended.clear()
                    await self._request_ended.wait()
                return
        raise too_many_commands()


class Share:
    """The resources of one connection. They count for the user who has last logged in on it."""

    def __init__(self, resources: Resources) -> None:
        self.resources: Final = resources
        self.user = EVERYBODY
        self._connection: Final = Holding(resources.connections)
        self._memory: Final = Holding(resources.memory)
        self._buffers: Final[dict[Buffer, int]] = {}
        self._bytes = 0

    def assign(self, user: str) -> bool:
        """Count the connection for this user. Returns False if the user has too many connections."""
        if not self._connection.change(user, 1):
            return False
        self.user = user
        return True

    def hold(self, buffer: Buffer, size_bytes: int) -> None:
        """Record the current size of a buffer.

        Raises:
            LimitError: the buffer has grown beyond the user's share of the memory. The caller must drop it.
        """
        size_bytes -= size_bytes % COUNTED_BYTES_MIN
        growth = size_bytes - self._buffers.get(buffer, 0)
        if not growth:
            return
        shared_bytes = self._bytes + growth - OWN_BYTES
        if (
            (shared_bytes > 0 or self._memory.amount)
            and not self._memory.change(self.user, max(0, shared_bytes))
            and growth > 0
        ):
            pool = self.resources.memory
            raise nokv.LimitError("user_buffer_bytes", pool.limit_of(self.user), pool.held.get(self.user, 0) + growth)
        self._buffers[buffer] = size_bytes
        self._bytes += growth

    @property
    def has_spare_memory(self) -> bool:
        """Whether the user holds less than half of the memory that it may hold."""
        return 2 * self.resources.memory.held.get(self.user, 0) < self.resources.memory.limit_of(self.user)

    def release_command(self) -> None:
        """Record that the replies of the current command are sent."""
        if self._bytes:
            self.hold(Buffer.VALUES, 0)
            self.hold(Buffer.CHANGES, 0)
            self.hold(Buffer.REPLIES, 0)

    def time_slice(self) -> TimeSlice:
        """The first slice for a loop that may take long."""
        return TimeSlice(self.resources.turns, self.user)

    def close(self) -> None:
        """Give everything back."""
        self._connection.change(self.user, 0)
        self._memory.change(self.user, 0)
