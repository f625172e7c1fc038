"""A line of waiters for a lock or for jobs. It serves them in order and wakes one at a time, so that the cost of a turn
does not depend on the number of waiters.

Each waiter stores a *ticket*: a key that ends with a timestamp. The first waiter watches the resource, and every other
one watches the ticket before its own. Of the waiters that share a client, only the first one sends requests.

- For the jobs of a queue, the region's leader can watch on behalf of the waiter (`turns`).
- The line decides only the order. The transaction that takes the resource ensures that only one waiter gets it. So a
  program that ignores the line, as a call with `timeout=0` does, is safe.
- The ticket of a dead waiter does not expire quickly, because frequent renewals of all tickets would cost more than
  serving the waiters. Instead, waiters check now and then whether the resource stays free while the line does not move.
  If so, the first waiter is probably dead, and the waiter that has noticed it removes all tickets before its own.
  Living waiters write their tickets again, under the same keys, and so keep their order.
- Every watch begins at the timestamp at which its keys were read, so it misses no change.
"""

import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import Final, Protocol

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.deadline import block_deadline, deadline
from nokv.client.errors import NokvError, TimeoutError
from nokv.client.priority import DRAINS_TRACE, Flagged
from nokv.client.results import Change
from nokv.recipes._async.leases.lease import run_timed
from nokv.recipes._async.leases.turns import CHECK_S, POLL_S, Turns
from nokv.recipes._async.retries import ISOLATION, Retries, clean_up, transact
from nokv.recipes.errors import is_temporary
from nokv.recipes.leases.lease_terms import Written
from nokv.recipes.leases.local_line import Blocked, Joined, LocalLine, Place, line_of

FAR_PLACES: Final = 12
FAR_CHECK_S: Final = 8.0
"""A waiter with FAR_PLACES or more waiters ahead checks at this interval instead of CHECK_S. One of the waiters ahead
is probably alive and checks sooner."""
GRACE_S: Final = 1.0
"""How long a resource may stay free before the first waiter counts as dead."""
RETURN_S: Final = 0.25
"""After a waiter has removed the tickets before its own, their owners get this time to write them again if they are
alive."""
TICKET_TTL_S: Final = 600.0
"""Tickets expire after this time, so that dead waiters leave nothing behind in a line that nobody uses any more."""
REWRITE_S: Final = TICKET_TTL_S / 3
OVERTIME_S: Final = 1.0
"""How long the requests of a waiter may continue after its timeout."""
CLEANUP_S: Final = 60.0
"""How long a call that has ended tries to remove its ticket and to give back what it may have taken."""


class Resource[T](Protocol):
    """What one call waits for."""

    tried: T | None
    """What the last transaction has tried to take. Its outcome may be unknown."""

    async def take_at_once(self, *, may_wait: bool) -> tuple[T, Written] | Joined | None:
        """Take the resource without a transaction and without a turn, if that is possible."""

    async def take_in_turn(self, ticket: bytes, turns: Turns) -> tuple[T, Written] | None:
        """Wait at the leader, take the resource and remove the ticket, if that is possible."""

    async def take(self, tx: AsyncTxn, *, has_turn: bool) -> T | Blocked:
        """Take the resource if it is free. If `has_turn` is False, a free resource may be left to the waiters in the
        line."""

    async def give_back(self, tx: AsyncTxn, tried: T) -> None:
        """Undo `take` if it has committed, and make sure that it does not commit later."""

    async def repair(self) -> bool:
        """Complete what other programs have left undone. Returns whether `take` should be tried again."""

    async def is_free(self) -> bool:
        """Whether `take` would succeed."""

    def watch(self, since: int) -> AsyncWatch[Change[bytes, bytes]]:
        """The changes of the keys that `take` has read."""

    def may_free(self, change: Change[bytes, bytes]) -> bool:
        """Whether `take` should be tried again after this change."""


class Waiter[T]:
    """One call that takes a resource."""

    def __init__(self, db: AsyncClient, prefix: bytes, resource: Resource[T], retries: Retries) -> None:
        """`prefix` is the key prefix of the tickets."""
        # Constant
        self._db = db
        self._prefix = prefix
        self._resource = resource
        self._retries = retries
        self._now = retries.helper.now

        # Volatile
        self._ticket: Place | None = None
        self._rewrite_at = 0.0
        self._was_reserved = False

    @cached_property
    def _local(self) -> LocalLine:
        return line_of(self._db, self._prefix)

    @cached_property
    def _arrivals(self) -> LocalLine:
        return line_of(self._db, self._prefix + b"arrivals")

    @cached_property
    def _turns(self) -> Turns:
        return Turns(self._db, self._retries)

    async def take(self) -> tuple[T, Written] | None:
        """Wait for the resource and take it. Returns None if the resource was not free within the timeout.

        Raises:
            NokvError: a retry cannot help, or the cluster has not answered within the timeout.
        """
        try:
            with Flagged(DRAINS_TRACE):
                return await self._retries.run(self._take)
        except BaseException as error:
            self._leave_local()
            if self._ticket is not None or self._must_give_back():
                await clean_up(partial(transact, self._db, self._withdraw), after=error, within_s=CLEANUP_S)
            has_waited = self._ticket is not None and not self._retries.left_s and self._now() < block_deadline()
            if has_waited and isinstance(error, NokvError) and is_temporary(error):
                return None
            raise
        finally:
            self._leave_local()

    async def _take(self) -> tuple[T, Written] | None:
        gate = self._retries.gate
        while True:
            is_last = not self._retries.left_s
            with deadline(math.inf if self._ticket is None else self._retries.left_s + OVERTIME_S):
                if self._must_give_back():
                    await transact(self._db, self._give_back)
                    self._resource.tried = None

                if self._ticket is None and (gate is None or gate.may_take):
                    taken = await self._resource.take_at_once(may_wait=not is_last)
                    if isinstance(taken, Joined):
                        self._enter(taken.ticket, taken.ts)
                        self._resource.tried = None
                        self._rewrite_at = self._now() + REWRITE_S
                        continue
                    if taken is not None:
                        return taken
                    if self._must_give_back():
                        continue

                if is_last:
                    self._leave_local()
                elif self._ticket is not None:
                    if (taken := await self._take_in_turn(self._ticket)) is not None:
                        return taken
                    if not await self._may_try(self._ticket):
                        continue

                found, written = await self._try_in_order(is_last=is_last)
                if not isinstance(found, Blocked):
                    return found, written
                if found.retry_s <= 0 or await self._resource.repair():
                    continue
                if not is_last:
                    await self._wait(found, written)
                    continue

            if not found.is_soon:
                return None
            await self._retries.wait_for(lambda: False, found.retry_s)

    def _must_give_back(self) -> bool:
        return self._resource.tried is not None

    async def _may_try(self, ticket: Place) -> bool:
        """Whether a waiter in line may try a transaction now. If others are ahead, this waits as `_is_first` does."""
        if self._must_give_back() or not self._left_s():
            return False
        return await self._is_first(ticket)

    async def _try_in_order(self, *, is_last: bool) -> tuple[T | Blocked, Written]:
        """Try to take the resource in a transaction. Calls of one client that have no ticket try one at a time, because
        they would all choose the same lock or job."""
        place = Place(b"", self._retries.helper.notify)
        try:
            if self._ticket is None and not is_last:
                self._arrivals.add(place)
                await self._retries.wait_for(lambda: self._arrivals.is_first(place), self._retries.left_s)
            return await run_timed(self._db, partial(self._try, is_last=is_last))
        finally:
            self._arrivals.remove(place)

    async def _try(self, tx: AsyncTxn, *, is_last: bool) -> T | Blocked:
        self._resource.tried = None  # an earlier attempt of this transaction has written nothing
        found = await self._resource.take(tx, has_turn=is_last or self._ticket is not None)
        if not isinstance(found, Blocked):
            self._retries.before_take()
            self._resource.tried = found
        if self._ticket is not None and (is_last or not isinstance(found, Blocked)):
            await tx.delete(self._ticket.key)
        return found

    async def _wait(self, blocked: Blocked, written: Written) -> None:
        """Join the line if this waiter has no ticket. Otherwise the waiter is first in line, and waits until the
        resource may be free or the time is up."""
        if self._ticket is None:
            await self._join(blocked)
            return
        retry_at = written.since + blocked.retry_s
        repair_at = written.since + blocked.repair_s
        clock = self._db.expiry_clock()
        async with self._resource.watch(blocked.read_ts) as changes:
            while (left_s := min(self._left_s(), round(retry_at - clock.now(), 4))) > 0:
                if (pause_s := round(repair_at - clock.now(), 4)) <= 0:
                    if await self._resource.repair():
                        return
                    repair_at = clock.now() + blocked.repair_s
                    continue

                left_s = min(left_s, pause_s)
                wait_s = min(left_s, POLL_S) if clock.is_manual else left_s
                if await self._has_changed(changes, wait_s, self._resource.may_free):
                    return

    # ---- tickets ----------------------------------------------------------------------------------------------------

    def _enter(self, key: bytes, ts: int) -> None:
        self._ticket = Place(key, self._retries.helper.notify)
        self._local.add(self._ticket)
        self._turns.note_time(ts)

    async def _join(self, blocked: Blocked) -> None:
        key = b"%s%016x" % (self._prefix, blocked.read_ts)
        self._enter(key, blocked.read_ts)
        self._was_reserved = blocked.is_reserved
        # Use a transaction, because a delayed blind write could restore the ticket after its removal.
        await transact(self._db, lambda tx: tx.put(key, b"", ttl=TICKET_TTL_S))
        self._rewrite_at = self._now() + REWRITE_S

    async def _rewrite(self) -> None:
        """Write the tickets of all waiters of this client, because only the first of these waiters sends requests."""
        await transact(
            self._db, lambda tx: tx.put_many(dict.fromkeys(self._local.keys_of_waiters(), b""), ttl=TICKET_TTL_S)
        )
        self._rewrite_at = self._now() + REWRITE_S

    def _leave_local(self) -> None:
        if self._ticket is not None:
            self._local.remove(self._ticket)

    async def _withdraw(self, tx: AsyncTxn) -> None:
        await self._give_back(tx)
        if self._ticket is not None:
            await tx.delete(self._ticket.key)

    async def _give_back(self, tx: AsyncTxn) -> None:
        if self._resource.tried is not None:
            await self._resource.give_back(tx, self._resource.tried)

    # ---- waiting for the turn ---------------------------------------------------------------------------------------

    async def _take_in_turn(self, ticket: Place) -> tuple[T, Written] | None:
        """Wait for the other waiters of this client, and then at the leader if that is possible."""
        self._retries.before_wait(ticket.key)
        if not await self._retries.wait_for(lambda: self._local.is_first(ticket), self._retries.left_s):
            return None
        if self._now() >= self._rewrite_at:
            await self._rewrite()
        self._turns.begin(self._left_s())
        return await self._resource.take_in_turn(ticket.key, self._turns)

    async def _is_first(self, ticket: Place) -> bool:
        """Return whether this waiter is first in line. Before returning False, wait until the line may have moved."""
        self._retries.before_wait()
        end = ticket.key + b"\0"
        async with self._db.begin(isolation=ISOLATION) as tx:
            keys = [key async for key, _ in tx.scan(self._prefix, end, reverse=True, limit=FAR_PLACES + 1)]
        if keys == [ticket.key]:
            return True
        if ticket.key in keys:
            async with self._db.watch(keys[1], end, since=tx.start_ts) as changes:
                await self._wait_behind(ticket, changes, is_far=len(keys) > FAR_PLACES)
        else:
            await self._rewrite()
            await self._retries.wait_for(lambda: False, min(RETURN_S, self._retries.left_s))
        return False

    async def _wait_behind(self, ticket: Place, changes: AsyncWatch[Change[bytes, bytes]], *, is_far: bool) -> None:
        """Wait until the ticket before this one is gone, and remove the tickets of dead waiters."""
        suspect: bytes | None = None
        period_s = FAR_CHECK_S if is_far else CHECK_S
        check_s = GRACE_S if self._was_reserved and not is_far else period_s
        if self._turns.has_checked:
            check_s = POLL_S
        while not await self._has_changed(changes, min(check_s, self._left_s()), lambda one: one.kind != "put"):
            if not self._left_s():
                return
            first = await self._first_ticket() if await self._resource.is_free() else None
            if first is not None and first == suspect:
                await self._db.delete_range(self._prefix, ticket.key)
                await self._retries.wait_for(lambda: False, min(RETURN_S, self._retries.left_s))
                return
            is_moving = first is None or suspect is not None
            suspect, check_s = (None, period_s) if is_moving else (first, GRACE_S)

    async def _first_ticket(self) -> bytes | None:
        async for key, _ in self._db.scan(prefix=self._prefix, limit=1):
            return key
        return None

    def _left_s(self) -> float:
        """Seconds until the timeout or the next write of the ticket, at least 0."""
        return max(0.0, min(self._retries.left_s, self._rewrite_at - self._now()))

    async def _has_changed(
        self, changes: AsyncWatch[Change[bytes, bytes]], seconds: float, counts: Callable[[Change[bytes, bytes]], bool]
    ) -> bool:
        """Wait up to `seconds` for a change for which `counts` is true. Returns whether such a change has arrived.

        Raises:
            NokvError: the watch has failed, or the program's `deadline` has passed.
        """
        self._retries.before_wait()
        is_own_limit = self._now() + seconds < block_deadline()
        try:
            with deadline(seconds):
                while not counts(await anext(changes)):
                    pass
        except TimeoutError:
            if is_own_limit:
                return False
            raise
        return True
