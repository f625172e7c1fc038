"""Locks with leases and fencing tokens, and the election of a leader.

The key of a lock has a value while somebody holds it: the token and the name of the owner. The token is the start
timestamp of the transaction that took the lock. The store refuses a transaction if the key was written after the
transaction started, so each token is higher than all earlier ones.
"""

import math
import os
import socket
from collections.abc import AsyncIterator
from types import TracebackType
from typing import Self

from nokv.client._async.client import AsyncClient
from nokv.client._async.txn import AsyncTxn
from nokv.client.call_context import CLOCK_S
from nokv.client.deadline import deadline
from nokv.client.errors import NokvError, TimeoutError, UsageError
from nokv.client.limits import BytesLike, checked_key, checked_seconds
from nokv.client.results import Change
from nokv.client.watching.async_watch import AsyncWatch
from nokv.recipes._async.lease import TTL_S, AsyncLease, checked_lease_ttl
from nokv.recipes.async_helper import AsyncHelper


class AsyncLock:
    """A lock for one holder at a time in the whole cluster::

        async with AsyncLock(db, b"lock:report") as lock:
            async with db.begin() as tx:
                await lock.guard(tx)  # this transaction commits only if we still have the lock
                await tx.put(b"report", b"...")

    - The lock is a lease: it expires `ttl` seconds after its holder has died, and is renewed while the holder lives.
    - A holder that was paused or cut off for longer does not know that it has lost the lock. `guard` and `token` stop
      its late writes.
    - Waiting costs no requests. Those who wait get the lock in any order.
    - Each task needs an object of its own.
    """

    def __init__(
        self, db: AsyncClient, key: BytesLike, *, ttl: float = TTL_S, owner: str = "", auto_renew: bool = True
    ) -> None:
        """Nothing is sent yet.

        Args:
            key: the key that stands for the lock. Nobody else may write it.
            ttl: seconds after which the lock is free if its holder does not renew it.
            owner: name of this program for `holder`. By default its host and process id.
            auto_renew: renew the lock in the background. Else call `renew`.

        Raises:
            UsageError: an argument is invalid.
        """
        self._db = db
        self._key = checked_key(key)
        self._ttl = checked_lease_ttl(ttl)
        self._owner = owner or f"{socket.gethostname()}:{os.getpid()}"
        self._auto_renew = auto_renew
        self._lease: AsyncLease | None = None
        self._token = 0
        self._tried = b"", 0
        """The value of the last attempt to take the lock, and its token. The outcome may be unknown."""
        self._tried_at = 0.0

    # ---- taking and releasing ---------------------------------------------------------------------------------------

    async def acquire(self, timeout: float | None = None) -> bool:
        """Take the lock. Returns False if it is not free within `timeout` seconds. None: wait as long as necessary.

        After an error with an unknown outcome, call `acquire` again. Otherwise the lock may stay held until it expires.

        Raises:
            UsageError: this object has the lock.
            NokvError: the cluster does not answer.
        """
        if self.is_held:
            raise UsageError("this object has the lock: release it, or make one for each thread or task")
        helper = AsyncHelper("nokv-lease")
        until = math.inf if timeout is None else helper.now() + checked_seconds("timeout", timeout)
        if await self._take(helper):
            return True
        if timeout == 0:
            return False
        async with self._db.watch(self._key) as changes:
            while not await self._take(helper):
                try:
                    with deadline(max(0.0, until - helper.now())):
                        while (await anext(changes)).kind == "put":
                            pass  # renewed
                except TimeoutError:
                    if helper.now() < until - CLOCK_S:
                        raise  # a `deadline` of the program has ended the call
                    return False
        return True

    async def _take(self, helper: AsyncHelper) -> bool:
        """Take the lock if nobody has it."""

        async def take(tx: AsyncTxn) -> bool:
            found = await tx.get(self._key)
            if found is None:
                self._tried = b"%d %s" % (tx.start_ts, self._owner.encode()), tx.start_ts
            elif found != self._tried[0]:
                return False
            self._tried_at = helper.now()
            await tx.put(self._key, self._tried[0], ttl=self._ttl)
            return True

        if not await self._db.run(take):
            return False
        value, self._token = self._tried
        self._lease = AsyncLease(
            self._db, self._key, value, self._ttl, helper, since=self._tried_at, auto_renew=self._auto_renew
        )
        return True

    async def release(self) -> None:
        """Let others have the lock.

        Raises:
            UsageError: this object does not have the lock.
            LeaseLostError: the lock was lost before. Somebody else may have had it at the same time.
            NokvError: the cluster does not answer. The lock expires.
        """
        lease, self._lease = self._taken(), None
        if not await lease.end():
            raise lease.lost()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.release()
        except NokvError:
            if error is None:  # the error of the block says more, and the lock expires by itself
                raise

    # ---- while it is held -------------------------------------------------------------------------------------------

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock, as far as it knows without a request. False soon after it was lost."""
        return self._lease is not None and self._lease.is_held

    @property
    def token(self) -> int:
        """The fencing token: higher than those of all earlier holders. Pass it to other systems with each write. They
        should refuse a token that is lower than one they have seen.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
        """
        lease = self._taken()
        if not lease.is_held:
            raise lease.lost()
        return self._token

    async def guard(self, tx: AsyncTxn) -> None:
        """Make the transaction fail if another owner takes the lock before the commit.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
            NokvError: the cluster does not answer.
        """
        lease = self._taken()
        if await tx.get(self._key, for_update=True) != lease.value:
            raise lease.lost()

    async def renew(self) -> None:
        """Keep the lock for `ttl` seconds from now on. Only necessary without `auto_renew`.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
            NokvError: the cluster does not answer.
        """
        await self._taken().renew()

    def _taken(self) -> AsyncLease:
        if self._lease is None:
            raise UsageError("this object does not have the lock: acquire it first")
        return self._lease

    # ---- others -----------------------------------------------------------------------------------------------------

    async def holder(self) -> str | None:
        """The name of the owner that has the lock now, or None.

        Raises:
            NokvError: the cluster does not answer.
        """
        return _owner_of(await self._db.get(self._key))


class AsyncElection(AsyncLock):
    """Elects a leader among all programs that use the same key. The leader is the one that has the lock::

    async with AsyncElection(db, b"leader:cron", owner="host-1") as election:  # waits until it is the leader
        while election.is_held:
            ...
    """

    def leaders(self) -> AsyncIterator[str | None]:
        """The name of the current leader, and then of each new one, as they change. None: there is no leader.

        The iterator remains usable after a TimeoutError.
        """
        return _Leaders(self._db, self._key)


class _Leaders(AsyncIterator[str | None]):
    def __init__(self, db: AsyncClient, key: bytes) -> None:
        self._db = db
        self._key = key
        self._leader: str | None = None
        self._changes: AsyncWatch[Change[bytes, bytes]] | None = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> str | None:
        if self._changes is None:
            async with self._db.snapshot() as snapshot:
                self._leader = _owner_of(await snapshot.get(self._key))
            self._changes = self._db.watch(self._key, since=snapshot.ts)
            return self._leader
        leader = self._leader
        while leader == self._leader:
            leader = _owner_of((await anext(self._changes)).value)
        self._leader = leader
        return leader


def _owner_of(value: bytes | None) -> str | None:
    return None if value is None else value.partition(b" ")[2].decode(errors="replace")
