"""Resolves locks that other transactions have left behind (Percolator, section 2.2), and implements `client.locks`.

A client that dies during a commit leaves locks. The client that meets such a lock asks the primary's region for the
outcome of the transaction, and then commits or rolls back the lock.

- Only the primary's region decides that a transaction is rolled back. Its decision is final.
- The owner of a new lock usually removes it within milliseconds. So a call first waits for such a lock at the leader of
  its region, which is faster than asking for the outcome and writes no log entry.
- Locks of live transactions are left alone. If the primary's region has no record of a transaction, the transaction
  counts as alive until the lock expires, because prewrites are sent in parallel and the primary's may arrive last.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.base.backoff import BACKOFF_S_MAX, pause_for_lock
from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import WAIT_MS_MIN
from nokv.client.errors import NokvError, SnapshotTooOldError, TimeoutError, UnavailableError, error_of
from nokv.client.limits import BytesLike, Duration, checked_key
from nokv.client.outcome import Progress
from nokv.client.results import TxnStatus
from nokv.client.routing.retry import txn_log
from nokv.client.timestamps import checked_ts, refuse_unix_time
from nokv.client.transactions.lock_status import LiveLock, StatusWithheldError, TxnNotFoundError, raise_if_not_found
from nokv.client.transactions.precedence import Precedence
from nokv.commits.content import WINDOW_KEYS_MAX
from nokv.commits.requests import RegionRequest
from nokv.proto.errors import KeyIsLocked
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import CheckTxnStatusReply, CheckTxnStatusRequest, ResolveLockReply, ResolveLockRequest, TxnAction
from nokv.proto.region import Region
from nokv.proto.waiting.reservations import AwaitUnlockRequest, decode_await_unlock_reply

SMALL_TXN_KEYS: Final = 16
"""For a transaction up to this size, resolve only the locks that were met. For a larger one, resolve all its locks in
the region, or one page of them if there may be more than WINDOW_KEYS_MAX."""
OUTCOMES_MAX: Final = 2048
"""How many outcomes of transactions a client remembers. A client that meets one lock of a transaction often meets
further locks of the same transaction soon."""
NEW_LOCK_MS: Final = 500
"""A lock counts as new if its transaction began at most this long ago."""
NEW_LOCK_WAIT_S: Final = 0.05
"""How long a call waits for a new lock before it asks for the outcome."""
TIME_LEFT_S_MIN: Final = 0.5
"""A call with less time left does not wait for a lock at the leader. The leader checks its timers only once per tick,
so its answer could come after the call's deadline."""

_END_OF_TIME: Final = Ts(LATEST - 1)
_KeysIn = Callable[[Region], tuple[bytes, ...]]
_decode_status: Final = msgspec.msgpack.Decoder(CheckTxnStatusReply).decode
_decode_resolved: Final = msgspec.msgpack.Decoder(ResolveLockReply).decode


def _alive_error() -> NokvError:
    return NokvError("the transaction is alive", code="alive")


class LockResolver:
    """Resolves the locks that calls of one client meet."""

    def __init__(self, sender: RequestSender, oracle: AsyncOracle) -> None:
        self._net = sender.net
        self._sender = sender
        self._cache = sender.cache
        self._oracle = oracle
        self._outcomes: OrderedDict[tuple[Ts, bytes], Ts] = OrderedDict()
        """Commit timestamps (0: rolled back) by start timestamp and primary. The start timestamp alone would let one
        user decide the transaction of another user, by reusing that timestamp."""
        self.finishing: Final[set[Ts]] = set()
        """The transactions whose locks this client is about to remove."""

    async def resolve(self, ctx: CallContext, locks: Sequence[KeyIsLocked]) -> list[LiveLock]:
        """Resolve locks whose transactions are over. Returns the locks of live transactions.

        A lock also counts as resolved if a reader has pushed its `min_commit_ts` above the read timestamp.

        Raises:
            NokvError: the deadline has passed, or a region refused and a retry cannot help.
        """
        own = ctx.child(f"{ctx.name}/resolve", self._net.now())
        own.read_ts = ctx.read_ts
        by_txn: dict[tuple[Ts, bytes], list[KeyIsLocked]] = {}
        for lock in locks:
            by_txn.setdefault((lock.start_ts, lock.primary), []).append(lock)
        live: list[LiveLock] = []
        for txn, met in by_txn.items():
            commit_ts = self._outcomes.get(txn)
            if commit_ts is None:
                status = await self._status_of(own, met[0])
                if status.lock_ttl_ms:
                    pushed = status.action is TxnAction.MIN_COMMIT_TS_PUSHED
                    left_s = status.lock_ttl_ms / 1000
                    live += (LiveLock(lock, left_s) for lock in met if not pushed or lock.key != lock.primary)
                    continue
                commit_ts = status.commit_ts
                self.remember(txn, commit_ts)
            await self._finish_met(own, met, commit_ts)
        return live

    async def resolve_one(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        """Resolve a lock that a read or write has met. Returns how long to wait before the next attempt (seconds).

        Raises:
            NokvError: as `resolve`.
        """
        try:
            now_ts = ctx.read_ts or await self._oracle.get_timestamp(ctx)
            if await self.wait_if_new(ctx, lock, now_ts):
                return 0.0
            live = await self.resolve(ctx, (lock,))
        except TimeoutError, UnavailableError:
            raise ctx.expired() from ctx.last  # the cause is the lock, not the last failure of the resolution
        if not live:
            return 0.0
        ctx.last = live[0].error()
        return await self.wait(ctx, lock, ctx.backoff(at_most_s=pause_for_lock(live[0].left_s)))

    async def wait_for_owners(self, ctx: CallContext, precedence: Precedence, locks: Sequence[KeyIsLocked]) -> None:
        """Resolve the locks that block a commit, and wait for the live ones if its precedence allows that.

        Raises:
            LockedError: the commit gives up.
            NokvError: as `resolve`.
        """
        start_ts = precedence.attempt.snapshot_ts
        now = self._net.now()
        winners = [one for one in locks if one.start_ts not in self.finishing and not precedence.waits_for(one, now)]
        if winners and precedence.attempt.yields and self.is_new(winners[0], start_ts):
            # Give up without asking for the owner's status: it is probably alive, and asking takes a log entry.
            raise error_of(winners[0])
        if not winners and await self.wait_if_new(ctx, locks[0], max(start_ts, locks[0].start_ts)):
            return
        live = await self.resolve(ctx, locks)
        for lock, left_s in live:
            if not precedence.waits_for(lock, now):
                txn_log.debug(
                    "txn %d gives up for txn %d, whose lock lives for %.3f s", start_ts, lock.start_ts, left_s
                )
                raise error_of(lock)
        if live:
            delay_s = ctx.backoff(at_most_s=pause_for_lock(min(left_s for _lock, left_s in live)))
            ctx.retrying(live[0].error(), delay_s)
            if await self.wait(ctx, live[0].lock, delay_s):
                await self._sender.pause(ctx, delay_s)

    async def settle(self, ctx: CallContext, primaries: Iterable[bytes], progress: Progress) -> Ts:
        """End an attempt of this client, and record its outcome in `progress`. Returns the commit timestamp, or 0 if
        the attempt was not applied and never will be.

        For a batch of calls, `primaries` has one key of each call. The batch counts as committed only if all these keys
        have the same commit timestamp. Checking one key is not enough, because another user may have committed that key
        with the same start_ts.

        Raises:
            NokvError: as `resolve`.
        """
        found = set()
        for key in primaries:
            found.add(await self._commit_or_rollback(ctx, key, progress.start_ts))
            if 0 in found or len(found) > 1:
                found = {Ts(0)}
                break
        progress.decide(found.pop())
        return progress.commit_ts

    async def _commit_or_rollback(self, ctx: CallContext, primary: bytes, start_ts: Ts) -> Ts:
        """Return the commit timestamp of a transaction, or roll it back and return 0.

        A coordinator may have locked the primary, and a late request could still commit that lock. At _END_OF_TIME
        the lock has expired, so the region rolls it back. Only a new leader may spare the lock for a moment.
        """
        while (status := await self.ask(ctx, primary, start_ts, _END_OF_TIME)) is not None and status.lock_ttl_ms:
            await self._sender.back_off(ctx, _alive_error())
        # Without a status, another user has locked the key with this start_ts, which also excludes the commit.
        return Ts(0) if status is None else status.commit_ts

    def is_new(self, lock: KeyIsLocked, now_ts: Ts) -> bool:
        """Whether the owner of a lock began at about `now_ts`, and is not known to have ended."""
        apart_ms = abs(physical_ms(now_ts) - physical_ms(lock.start_ts))
        return apart_ms <= NEW_LOCK_MS and (lock.start_ts, lock.primary) not in self._outcomes

    async def wait_if_new(self, ctx: CallContext, lock: KeyIsLocked, now_ts: Ts) -> bool:
        """Wait briefly for a lock that is new at `now_ts`. Returns whether the lock has ended.

        Raises:
            NokvError: the client was closed.
        """
        return self.is_new(lock, now_ts) and await self._await_unlock(ctx, lock, NEW_LOCK_WAIT_S) is True

    async def wait(self, ctx: CallContext, lock: KeyIsLocked, delay_s: float) -> float:
        """Wait at the leader until a live lock ends, for about `delay_s` at most. Returns how long the caller must
        sleep instead: `delay_s` if the leader does not let it wait, else 0.

        Raises:
            NokvError: the client was closed.
        """
        return delay_s if await self._await_unlock(ctx, lock, delay_s) is None else 0.0

    async def _await_unlock(self, ctx: CallContext, lock: KeyIsLocked, wait_s: float) -> bool | None:
        """Whether the lock has ended within `wait_s`. Returns None if the leader was not asked, or has refused."""
        now = self._net.now()
        route = self._cache.lookup(lock.key)
        if route is None or not self._cache.endpoint(route.leader_store) or ctx.deadline - now < TIME_LEFT_S_MIN:
            return None
        wait_ms = min(WAIT_MS_MIN, 1 + int(min(wait_s, (ctx.deadline - now) / 2) * 1000))
        body = AwaitUnlockRequest(route.region.epoch, lock.key, lock.start_ts, wait_ms)
        due = min(ctx.deadline, now + wait_ms / 1000 + ATTEMPT_S)
        request = RegionRequest(Kind.KV_AWAIT_UNLOCK, route, body)
        ((_, _, (code, reply)),) = await self._sender.ask_leaders(ctx.child(ctx.name, now), [request], due)
        return ctx.decode(decode_await_unlock_reply, reply).unlocked if code == Kind.OK else None

    async def ask(
        self, ctx: CallContext, primary: bytes, start_ts: Ts, now_ts: Ts, *, rollback_if_missing: bool = True
    ) -> CheckTxnStatusReply | None:
        """The status of a transaction in the primary's region. None if the region has no record of it.

        With `rollback_if_missing`, the region rolls back such a transaction and reports the rollback.
        If the reply says MIN_COMMIT_TS_PUSHED, the live transaction can commit only above `ctx.read_ts`.
        `lock_ttl_ms` of the reply is the time left at `now_ts`. It is at least 1 for a live lock.

        Raises:
            NokvError: the deadline has passed, or the region refused and a retry cannot help.
        """

        def build(region: Region) -> bytes:
            request = CheckTxnStatusRequest(region.epoch, primary, start_ts, ctx.read_ts, now_ts, rollback_if_missing)
            return encode_body(request)

        lookup = self._cache.lookup
        try:
            reply = await self._sender.call(
                ctx, Kind.KV_CHECK_TXN_STATUS, lookup, primary, build, _decode_status, raise_if_not_found
            )
        except TxnNotFoundError:
            return None
        if not reply.lock_ttl_ms:
            return reply
        left_ms = physical_ms(start_ts) + reply.lock_ttl_ms - physical_ms(now_ts)
        return msgspec.structs.replace(reply, lock_ttl_ms=max(1, left_ms))

    async def finish(self, ctx: CallContext, keys: Sequence[bytes], start_ts: Ts, commit_ts: Ts) -> int:
        """Commit (commit_ts > 0) or roll back the transaction's locks on keys of any regions. Returns their number.

        Raises:
            NokvError: the deadline has passed, or a region refused and a retry cannot help.
        """
        count = 0
        left = list(keys)
        sent: tuple[bytes, ...] = ()

        def keys_in(region: Region) -> tuple[bytes, ...]:
            nonlocal sent
            sent = tuple(key for key in left if region.covers(key))
            return sent

        while left:
            count += await self._finish_in_region(ctx, left[0], start_ts, commit_ts, keys_in)
            done = frozenset(sent)
            left = [key for key in left if key not in done]
        return count

    async def _status_of(self, ctx: CallContext, lock: KeyIsLocked) -> CheckTxnStatusReply:
        now_ts = await self._oracle.get_timestamp(ctx)
        left_ms = physical_ms(lock.start_ts) + lock.ttl_ms - physical_ms(now_ts)
        try:
            status = await self.ask(ctx, lock.primary, lock.start_ts, now_ts, rollback_if_missing=left_ms < 0)
        except StatusWithheldError:
            # This user may not decide the transaction. Treat it as alive until the region's leader resolves the lock.
            status = None
        except SnapshotTooOldError:
            # Garbage collection keeps the commit record of a primary until all locks of its transaction are resolved.
            status = CheckTxnStatusReply(TxnAction.LOCK_NOT_EXIST_ROLLBACK, Ts(0), 0)
        # If the region has no record of the transaction, the prewrite of the primary may still be on its way.
        return status if status is not None else CheckTxnStatusReply(TxnAction.NONE, Ts(0), max(1, left_ms))

    async def _finish_met(self, ctx: CallContext, met: Sequence[KeyIsLocked], commit_ts: Ts) -> None:
        """Resolve the given locks of one transaction. For a large transaction, also resolve its other locks in the same
        regions (see SMALL_TXN_KEYS)."""
        start_ts = met[0].start_ts
        one_page = met[0].txn_size > WINDOW_KEYS_MAX
        if 0 < met[0].txn_size <= SMALL_TXN_KEYS:
            await self.finish(ctx, [lock.key for lock in met], start_ts, commit_ts)
            return
        for _, keys in await self._sender.group_by_region(ctx, [lock.key for lock in met]):
            await self._finish_in_region(ctx, min(keys), start_ts, commit_ts, lambda _region: (), one_page=one_page)

    async def _finish_in_region(
        self, ctx: CallContext, at: bytes, start_ts: Ts, commit_ts: Ts, keys_in: _KeysIn, *, one_page: bool = False
    ) -> int:
        """Resolve the transaction's locks on `keys_in(region)` in the region of `at`. If `keys_in` returns no keys,
        resolve all locks of the transaction in that region."""
        count = 0
        start = at if one_page else b""
        more = True

        def build(region: Region) -> bytes:
            # A store accepts only ranges inside the region, so replace a start outside it by the region's start.
            begin = start if region.covers(start) else region.start
            return encode_body(ResolveLockRequest(region.epoch, start_ts, commit_ts, keys_in(region), begin))

        while more:
            lookup = self._cache.lookup
            reply = await self._sender.call(ctx, Kind.KV_RESOLVE_LOCK, lookup, at, build, _decode_resolved)
            count += reply.resolved
            more = reply.more and not one_page
            start = reply.resume
        return count

    def remember(self, txn: tuple[Ts, bytes], commit_ts: Ts) -> None:
        """Record the outcome of the transaction with this start timestamp and primary. Calls that meet its locks then
        resolve them at once."""
        self._outcomes[txn] = commit_ts
        if len(self._outcomes) > OUTCOMES_MAX:
            self._outcomes.popitem(last=False)


class AsyncLocks:
    """The status of transactions, and their locks, for tools and for programs that got a CommitUnknownError."""

    def __init__(
        self,
        begin: Callable[[str, Duration | None], CallContext],
        sender: RequestSender,
        oracle: AsyncOracle,
        resolver: LockResolver,
    ) -> None:
        self._begin = begin
        self._sender = sender
        self._oracle = oracle
        self._resolver = resolver

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._sender.config.address}>"

    async def status(self, primary: BytesLike, start_ts: int) -> TxnStatus:
        """The status of a transaction in the primary's region. If the region has no record of the transaction, it rolls
        the transaction back.

        Raises:
            UsageError: `start_ts` is not a timestamp.
            NokvError: the region does not answer.
        """
        key = checked_key(primary)
        with self._begin("txn_status", None) as ctx:
            return await self._status(ctx, key, checked_ts(start_ts))

    async def resolve(self, keys: Iterable[BytesLike], start_ts: int, commit_ts: int) -> int:
        """Commit (`commit_ts` > 0) or roll back (0) a transaction's locks on keys of any regions. Returns their number.

        Pass the decision that `status` returned.

        Raises:
            UsageError: a timestamp is invalid.
            NokvError: a region does not answer.
        """
        distinct = list(dict.fromkeys(map(checked_key, keys)))
        if commit_ts:
            checked_ts(commit_ts)
        with self._begin("resolve_locks", None) as ctx:
            return await self._resolver.finish(ctx, distinct, checked_ts(start_ts), Ts(commit_ts))

    async def outcome(self, primary: BytesLike, start_ts: int, *, timeout: Duration | None = None) -> int | None:
        """The commit timestamp of a transaction, or None if it is rolled back. Waits while the transaction is alive.

        Raises:
            UsageError: `start_ts` is not a timestamp.
            NokvError: not known within `timeout` seconds (None: the client's).
        """
        key = checked_key(primary)
        ts = checked_ts(start_ts)
        with self._begin("txn_outcome", timeout) as ctx:
            return await self.wait_for_outcome(ctx, key, ts)

    async def wait_for_outcome(self, ctx: CallContext, primary: bytes, start_ts: Ts) -> int | None:
        """Like `outcome`, but within the existing call `ctx` and its deadline."""
        while (status := await self._status(ctx, primary, start_ts)).state == "alive":
            delay_s = ctx.backoff(at_most_s=pause_for_lock(status.ttl_left or BACKOFF_S_MAX))
            ctx.retrying(_alive_error(), delay_s)
            await self._sender.pause(ctx, delay_s)
        return status.commit_ts or None

    async def _status(self, ctx: CallContext, primary: bytes, start_ts: Ts) -> TxnStatus:
        now_ts = await self._oracle.get_timestamp(ctx)
        refuse_unix_time(start_ts, origin=self._oracle.origin, now=now_ts)
        reply = await self._resolver.ask(ctx, primary, start_ts, now_ts)
        if reply is None or reply.lock_ttl_ms:
            return TxnStatus("alive", ttl_left=reply.lock_ttl_ms / 1000 if reply is not None else 0.0)
        return TxnStatus("committed", reply.commit_ts) if reply.commit_ts else TxnStatus("rolled_back")
