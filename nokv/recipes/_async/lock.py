"""Locks with leases and fencing tokens, and the election of a leader. `lock_layout` describes their keys."""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from itertools import count
from types import TracebackType
from typing import Final, NamedTuple, Self
from weakref import WeakKeyDictionary, ref

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.background.async_helper import AsyncHelper
from nokv.client.errors import ConflictError, NokvError, UsageError, WatchCompactedError
from nokv.client.key_range import KeyRange
from nokv.client.limits import BytesLike, Duration, checked_key
from nokv.client.lookup import Query
from nokv.client.results import KV, Change
from nokv.client.transactions.write import Write
from nokv.proto.kv import Condition
from nokv.proto.region import printable
from nokv.recipes._async.leases.lease import AsyncLease, Keeper, remove_lease
from nokv.recipes._async.leases.line import Waiter
from nokv.recipes._async.leases.turns import Turns
from nokv.recipes._async.retries import Retries, add_to, clean_up, commit_if, transact
from nokv.recipes.arguments import checked_kind
from nokv.recipes.leases.lease_terms import TTL_S, Predecessors, Terms, Written, checked_lease_ttl
from nokv.recipes.leases.local_line import Blocked, LocalLine, Place
from nokv.recipes.leases.lock_layout import LockKeys, TriedLease, owner_of

LOSS_POLL_S: Final = 0.5
"""How often the next user of a shared object checks whether its holder has lost the lock. The other users sleep."""
_context: Final[ContextVar[object]] = ContextVar("nokv_lock_context", default=None)
"""Tells apart the requests that one thread of a framework's pool serves in turn. Each runs in its own context."""


class Holding(NamedTuple):
    """One acquisition."""

    lease: AsyncLease
    turn: Place
    caller: ref[object]
    """The thread or task that has acquired the lock."""
    context: object


class AsyncLock:
    """A lock for one holder at a time in the whole cluster::

        async with AsyncLock(db, b"lock:report") as lock:
            async with db.begin() as tx:
                await lock.guard(tx)  # this transaction commits only if we still have the lock
                await tx.put(b"report", b"...")

    - The lock is a lease: it expires `ttl` seconds after its holder has died, and is renewed while the holder lives.
    - A holder that was paused or cut off for longer than `ttl` does not know that it has lost the lock. `guard` and
      `token` stop its late writes.
    - Waiters get the lock in the order in which they asked, and keep waiting during an outage.
    - Tasks or threads may share an object. They wait for each other.
    - Keep a reference to the object while it has the lock. The lock of a dropped object expires.
    """

    def __init__(
        self, db: AsyncClient, key: BytesLike, *, ttl: Duration = TTL_S, owner: str = "", auto_renew: bool = True
    ) -> None:
        """The constructor sends no request.

        Args:
            key: the key that stands for the lock. Nobody else may write it.
            ttl: seconds after which the lock is free if its holder does not renew it.
            owner: name of this program for `holder`. By default its host and process id.
            auto_renew: renew the lock in the background. Else call `renew`.

        Raises:
            UsageError: an argument is invalid.
        """
        # Constant
        self._db = checked_kind("db", db, AsyncClient)
        self._keys = LockKeys(checked_key(key))
        self._ttl = checked_lease_ttl(ttl)
        self._owner = owner
        self._auto_renew = auto_renew
        self._numbers = count()

        # Volatile
        self._turns: dict[int, LocalLine] = {}
        """For each process id, the line of the holder and the waiting calls of `acquire`. Only the first in line sends
        requests."""
        self._holding: Holding | None = None
        self._replaced: WeakKeyDictionary[object, Holding] = WeakKeyDictionary()
        """Threads or tasks that have lost the lock to another user of this object, and have not released it yet."""
        self._leftover: tuple[int, TriedLease | None] = 0, None
        """The pair (process id, lease) for the last lease that this object has tried to take.

        The lease may still be stored after a failure, so the next `acquire` in the same process removes it.
        """

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock, as far as it knows without a request. False soon after it was lost."""
        holding = self._own()
        return holding is not None and holding.lease.is_held

    @property
    def token(self) -> int:
        """The fencing token: higher than those of all earlier holders. Pass it to other systems with each write. They
        should refuse a token that is lower than one they have seen.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
        """
        lease = self._taken().lease
        if not lease.is_held:
            raise lease.lost()
        return int(lease.taken_ts)

    # ---- taking and releasing ---------------------------------------------------------------------------------------

    async def acquire(self, timeout: Duration | None = None) -> bool:
        """Take the lock. Returns False if it is not free within `timeout` seconds. Without a timeout, wait as long as
        necessary.

        If the call is cancelled or raises an error, the lock is given back in the background.

        Raises:
            UsageError: the caller has the lock through this object.
            NokvError: the cluster has not answered within the timeout, or a retry cannot help.
        """
        retries = Retries(f"waiting for the lock {printable(self._keys.lock)}", timeout)
        caller = AsyncHelper.caller()
        _context.set(context := _context.get() or object())
        if (held := self._holding) and held.caller() is caller and held.context is context and held.lease.is_held:
            raise UsageError(f"this object already holds the lock {printable(self._keys.lock)}: call release() first")
        turns = self._local_turns()
        turn = Place(b"%016x" % next(self._numbers), retries.helper.notify)
        try:
            turns.add(turn)
            if not await self._wait_for_turn(turns, turn, retries) or (lease := await self._take(retries)) is None:
                return False
            self._replaced.pop(caller, None)
            self._holding = Holding(lease, turn, ref(caller), context)
            return True
        finally:
            if self._holding is None or self._holding.turn is not turn:
                turns.remove(turn)

    async def _wait_for_turn(self, turns: LocalLine, turn: Place, retries: Retries) -> bool:
        """Wait for the other users of this object. Returns False at the timeout."""
        while True:
            holding = self._holding
            if holding is not None and not holding.lease.is_held:
                self._replace(holding, turns)
            if not turns.is_first_or_second(turn):
                if not await retries.wait_for(lambda: turns.is_first_or_second(turn), retries.left_s):
                    return False
                continue
            if await retries.wait_for(lambda: turns.is_first(turn), min(LOSS_POLL_S, retries.left_s)):
                return True
            if not retries.left_s:
                return False

    async def _take(self, retries: Retries) -> AsyncLease | None:
        db = self._db
        pid = os.getpid()
        resource = _FreeLock(db, self._keys, self._ttl, self._owner or f"{socket.gethostname()}:{pid}")
        resource.tried = self._leftover[1] if self._leftover[0] == pid else None
        try:
            taken = await Waiter(db, self._keys.tickets, resource, retries).take()
        finally:
            self._leftover = pid, resource.tried
        if taken is None:
            return None
        lease = AsyncLease(db, taken[0].terms, taken[1], keeper := Keeper())
        if self._auto_renew:
            keeper.start(db, lease.terms.ttl, taken[1])
        # If taking the lock has used up most of its TTL, renew the lease before the program relies on it.
        if not lease.is_held:
            try:
                with suppress(NokvError):
                    await lease.renew()
            except BaseException as error:
                lease.stop()
                await clean_up(partial(transact, db, remove_lease, lease.terms), after=error, within_s=self._ttl)
                raise
        return lease

    async def release(self) -> None:
        """Let others have the lock. If the call is cancelled, the release continues in the background.

        Raises:
            UsageError: this object does not have the lock.
            LeaseLostError: the lock was lost before. Somebody else may have had it at the same time.
            NokvError: the cluster does not answer. The release continues in the background.
        """
        turns = self._local_turns()
        holding = None
        try:
            with turns.lock:
                holding = self._taken()
                if self._replaced.pop(AsyncHelper.caller(), None) is not None:
                    raise holding.lease.lost()
                self._holding = None
            was_held = await holding.lease.end()
            self._leftover = 0, None
        finally:
            if holding is not None:
                turns.remove(holding.turn)
        if not was_held:
            raise holding.lease.lost()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._holding is not None and self._holding.lease.is_inherited:
            return  # the child of a fork must not release the lock of its parent
        try:
            await self.release()
        except NokvError:
            if error is None:  # the error of the block says more, and the lock expires by itself
                raise

    # ---- while it is held -------------------------------------------------------------------------------------------

    async def guard(self, tx: AsyncTxn) -> None:
        """Make the transaction fail if another owner takes the lock before the commit.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
            NokvError: the cluster does not answer.
        """
        checked_kind("tx", tx, AsyncTxn)
        lease = self._taken().lease
        keys = self._keys
        lease.is_guard = True
        # Renewals write the lock's key, so a serializable read would conflict with them. Read with snapshot isolation
        # instead. `check` below makes sure at the commit that the lock is still ours.
        if await tx.get(keys.lock, isolation="snapshot") != lease.terms.value:
            raise lease.lost()

        async def check() -> None:
            if await lease.lock_in(tx):
                return
            # A renewal has written the lock's key since the transaction began, so locking that key would conflict. Lock
            # the fence key instead, which renewals do not touch but new holders lock. The read below detects a release,
            # and also holders of older versions, which do not lock the fence.
            await tx.lock(keys.fence)
            if await self._db.get(keys.lock) != lease.terms.value:
                raise ConflictError(f"{lease.lost()} during the transaction", key=keys.lock)

        tx.before_commit(check)

    async def renew(self) -> None:
        """Keep the lock for `ttl` seconds from now on. Only necessary without `auto_renew`.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
            NokvError: the cluster does not answer.
        """
        await self._taken().lease.renew()

    # ---- others -----------------------------------------------------------------------------------------------------

    async def holder(self) -> str | None:
        """The name of the owner that has the lock now, or None.

        Raises:
            NokvError: the cluster does not answer.
        """
        return owner_of(await self._db.get(self._keys.lock))

    # ---- the threads or tasks that share this object ----------------------------------------------------------------

    def _local_turns(self) -> LocalLine:
        return self._turns.setdefault(os.getpid(), LocalLine())

    def _replace(self, holding: Holding, turns: LocalLine) -> None:
        """End a holding whose lease was lost. The holding is kept in `_replaced`, so that the thread or task that has
        lost it does not use or release the next holder's lock."""
        with turns.lock:
            if self._holding is holding and not holding.lease.is_inherited:
                holding.lease.stop()
                if (caller := holding.caller()) is not None:
                    self._replaced[caller] = holding
                self._holding = None
                turns.remove(holding.turn)

    def _own(self) -> Holding | None:
        """The holding that the caller has lost and not yet released, or else the current holding."""
        return self._replaced.get(AsyncHelper.caller(), self._holding) if self._replaced else self._holding

    def _taken(self) -> Holding:
        holding = self._own()
        if holding is None:
            raise UsageError(f"this object does not hold the lock {printable(self._keys.lock)}: call acquire() first")
        return holding


class _FreeLock:
    """The resource that `acquire` waits for. See line.Resource."""

    def __init__(self, db: AsyncClient, keys: LockKeys, ttl: float, owner: str) -> None:
        self._db = db
        self._keys = keys
        self._ttl = ttl
        self._owner = owner
        self._predecessors = Predecessors(db.expiry_clock())
        self._has_markers = False
        self._is_first_try = True
        self.tried: TriedLease | None = None

    async def take_at_once(self, *, may_wait: bool) -> tuple[TriedLease, Written] | None:
        """Try to take the lock with one conditional write.

        A short lease, which has a marker, uses `take` instead. Each release leaves a deleted marker, and the condition
        that no marker exists fails if it has to read too many records (nokv.mvcc.conditions).
        """
        db = self._db
        keys = self._keys
        terms = self._new_terms()
        if terms.marker or not self._is_first_try:
            return None
        write = Write(keys.acquisition(terms), (Condition(keys.lock), Condition(keys.markers, None, keys.end)))
        since = db.expiry_clock().now()
        self.tried = TriedLease(terms, write)
        self._is_first_try = False
        if await commit_if(db, write):
            return self.tried, Written(since, write.progress.commit_ts)
        self.tried = None
        return None

    async def take_in_turn(self, ticket: bytes, turns: Turns) -> None:
        """Do nothing, because leaders do not know the rules of locks and cannot wait for them."""

    async def repair(self) -> bool:
        """Nothing needs repair, because all keys of a lock expire by themselves."""
        return False

    async def take(self, tx: AsyncTxn, *, has_turn: bool) -> TriedLease | Blocked:
        keys = self._keys
        further = KeyRange(keys.markers, keys.tickets if has_turn else keys.end)
        ts, pairs, values, _ = await tx.lookup(Query((keys.lock,), further, 1))
        is_taken = values[keys.lock] is not None
        if is_taken and not has_turn:
            return Blocked(ts)
        markers: list[KV] = []
        if pairs and pairs[0].key.startswith(keys.tickets):
            return Blocked(ts, is_reserved=True)
        if pairs:
            async for pair in tx.scan(further.start, further.end, page=2):
                if pair.key.startswith(keys.tickets):
                    return Blocked(ts, is_reserved=True)
                markers.append(pair)
        self._has_markers = bool(markers)
        wait_s = self._predecessors.wait_s(markers, ts)
        if is_taken:
            return Blocked(ts)
        if wait_s:
            return Blocked(ts, wait_s, is_soon=True)
        await add_to(tx, keys.acquisition(terms := self._new_terms()))
        return TriedLease(terms)

    def _new_terms(self) -> Terms:
        return self._keys.new_terms(self._owner, self._ttl, self._db.expiry_clock().jump_s)

    async def give_back(self, tx: AsyncTxn, tried: TriedLease) -> None:
        # A blind write that is still in flight would not conflict with this transaction, and could take the lock
        # afterwards. So settle its outcome first.
        if tried.blind_write is not None:
            await self._db.settle(tried.blind_write)
        await remove_lease(tx, tried.terms)

    async def is_free(self) -> bool:
        return not await self._db.exists(self._keys.lock)

    def watch(self, since: int) -> AsyncWatch[Change[bytes, bytes]]:
        return self._db.watch(self._keys.lock, since=since)

    def may_free(self, change: Change[bytes, bytes]) -> bool:
        """Try again when the lock ends. For a lease with a marker, also try after each renewal: a waiter that has seen
        the last renewal need not wait for the marker after the lease has expired."""
        return change.kind != "put" or self._has_markers


class AsyncElection(AsyncLock):
    """Elects a leader among all programs that use the same key. The leader is the one that has the lock::

    async with AsyncElection(db, b"leader:cron", owner="host-1") as election:  # waits until it is the leader
        while election.is_held:
            ...
    """

    def leaders(self) -> AsyncIterator[str | None]:
        """The name of the current leader, and then of each new one, as they change. None means that there is no leader.

        The iterator waits during an outage, and remains usable after a TimeoutError. After a very long pause it
        continues with the current leader.
        """
        return _Leaders(self._db, self._keys.lock)


class _Leaders(AsyncIterator[str | None]):
    def __init__(self, db: AsyncClient, key: bytes) -> None:
        self._db = db
        self._key = key
        self._reported: list[str | None] = []
        """The last result, if there was one."""
        self._changes: AsyncWatch[Change[bytes, bytes]] | None = None

    async def __anext__(self) -> str | None:
        retries = Retries(f"watching the leader of {printable(self._key)}")
        while (leader := owner_of(await retries.run(self._next_value))) in self._reported:
            pass
        self._reported = [leader]
        return leader

    async def _next_value(self) -> bytes | None:
        if self._changes is None:
            async with self._db.snapshot() as snapshot:
                value = await snapshot.get(self._key)
            self._changes = self._db.watch(self._key, since=snapshot.ts)
            return value
        try:
            return (await anext(self._changes)).value
        except WatchCompactedError:
            self._changes.close()
            self._changes = None
            raise
