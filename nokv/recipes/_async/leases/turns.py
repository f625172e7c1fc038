"""Waits at the leader until a ticket is the first of its line and an item is free. That takes one request, while a
waiter that watches the keys itself needs about ten. nokv.mvcc.watch.turns has the leader's part.

The client keeps all timers, because an idle leader seldom reads its clock and does not know the oracle's time.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

from nokv.client._async.client import AsyncClient
from nokv.client.deadline import block_deadline
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Line
from nokv.proto.waiting.changes import Turn
from nokv.recipes._async.retries import Retries
from nokv.recipes.leases.lease_terms import seconds_until

CHECK_S: Final = 3.0
"""How often a waiter checks for dead waiters before it."""
POLL_S: Final = 1 / 128
"""How often a waiter asks a store that cannot wait, or checks a manual clock, which a test may advance at any time."""


class Turns:
    """The waits of one call."""

    def __init__(self, db: AsyncClient, retries: Retries) -> None:
        # Constant
        self._db = db
        self._retries = retries
        self._now = retries.helper.now

        # Volatile
        self._ts = Ts(0)
        self._ts_at = 0.0
        self._end_at = 0.0
        self._free_item: int | None = None
        """The free item that the leader has reported for the last turn. If the leader reports the same item again, a
        claim cannot get this item, and the caller must read the keys to find out why."""
        self.has_checked = False
        """Whether the last request has asked if the line is stuck."""

    def note_time(self, ts: int) -> None:
        """Record a timestamp that was just issued."""
        self._ts = Ts(ts)
        self._ts_at = self._now()

    def begin(self, seconds: float) -> None:
        """Limit the total time of the following waits to `seconds`."""
        self._end_at = self._now() + seconds
        self.has_checked = False

    async def wait(self, items: bytes, line: Line, claims: bytes, read_ts: Callable[[], Awaitable[int]]) -> bool:
        """Wait until the ticket `line.leaves` has its turn. Returns False if the time is up, or if the caller must read
        the keys itself.

        Args:
            read_ts: reads from the region at a new timestamp. The read also finds the new leader if the old leader is
                cut off.

        Raises:
            NokvError: a request has failed, or the program's `deadline` has passed.
        """
        checks = False
        until_ms = self._next_check_ms()
        while self._now() < self._end_at:
            self._retries.before_wait()
            wake_at = min(self._end_at, self._ts_at + seconds_until(until_ms, self._ts))
            if (wait_s := min(wake_at, block_deadline()) - self._now()) > 0:
                turn = Turn(line.prefix, line.leaves, claims, until_ms, checks)
                self.has_checked = checks
                checks = False
                reply = await self._db.await_turn(items, turn, self._ts, wait_s)
                if reply.changed:
                    is_new = reply.free_item not in (None, self._free_item)
                    self._free_item = reply.free_item
                    if is_new:
                        self._retries.before_take()
                    return is_new
                if reply.due_ms:
                    until_ms = reply.due_ms
                    continue
            left_s = wake_at - self._now()
            if left_s > 0:
                await self._retries.wait_for(lambda: False, min(POLL_S, left_s))
            if left_s <= POLL_S:
                if wake_at == self._end_at:
                    break
                self.note_time(await read_ts())
                until_ms = self._next_check_ms()
                checks = True
        return False

    def _next_check_ms(self) -> int:
        return physical_ms(self._ts) + math.ceil((self._now() - self._ts_at + CHECK_S) * 1000)
