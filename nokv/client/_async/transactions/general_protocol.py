"""Commits a write with locks. This protocol suits every write, so it takes those that one request cannot commit.

1. A blind write takes a snapshot. The conditions are read at the snapshot, unless steps 2 and 3 can check them.
2. The keys outside the primary's region are locked, in all regions at once.
3. The primary's region commits its own keys in one request. This decides the write, and the caller returns.
4. The leader of the primary's region asks the other regions to turn their locks into commit records. For a large
   write, the client does this in the background (background_commits.py).

For example, `put_many({b"a": 1, b"z": 2})` with a split at "m" locks "z", commits "a", and returns.
A write instead locks all keys and commits in two phases if it is too large, if step 2 has to wait, or if it has atomic
updates or serializable reads outside the primary's region.

This module does step 1, and repeats a blind write after a conflict. For a small write, the leader of the primary's
region does steps 2 to 4 (`CoordinatedCommit`). `LockingCommit` does them for a large write, and for one that has queued
for its keys or has been handed back. Only a leader's prewrites check conditions.

Concurrent blind writes with conditions, such as inserts, first try steps 2 to 4 as one transaction. They then share its
requests and locks (`python -m ops.bench.scaling.workers`, load `global`). After a refusal, each write continues by
itself.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from nokv.client._async.transactions.coordinated_commit import CoordinatedCommit
from nokv.client._async.transactions.locking_commit import LockingCommit, LockingParts
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import MANY_KEYS, Reservation
from nokv.client.errors import (
    AlreadyExistsError,
    ConflictError,
    LockedError,
    NokvError,
    SnapshotTooOldError,
)
from nokv.client.key_range import KeyRange
from nokv.client.lookup import Query
from nokv.client.outcome import Event, Outcome, Progress
from nokv.client.routing.retry import OnRefusal
from nokv.client.transactions.protocols import CommitProtocol
from nokv.client.transactions.write import ConditionError, Write
from nokv.commits.attempt import CommitAttempt, joined
from nokv.proto.coordination import BYTES_MAX, KEYS_MAX
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition

RECENT_S: Final = 0.25
"""A prefetched timestamp may serve as a snapshot only up to this age. Other clients compute the age of a lock from its
start timestamp. And older transactions have precedence, so a write with an old timestamp would overtake the
reservations of these clients."""
FRESH_S: Final = 10.0
"""After a prefetched timestamp has caused a conflict, writes without conditions take a new one for this long."""


class _Insert(NamedTuple):
    """A blind write with conditions that may share a transaction. It needs no fence function, because `commit_before`
    already limits the time of its commit."""

    attempt: CommitAttempt
    progress: Progress


class GeneralProtocol:
    """The commits with locks of one client."""

    def __init__(self, parts: LockingParts) -> None:
        self._parts = parts
        self._sender = sender = parts.common.sender
        self._reservations = parts.common.reservations
        self._now = sender.net.now
        self._fresh_until_s = 0.0
        self._coalescer: AsyncCoalescer[_Insert, None] = AsyncCoalescer(
            sender.net, sender.cache, self._try_together, self._try_singly, writes=True
        )

    async def commit_at_snapshot(
        self, ctx: CallContext, write: Write, attempt: CommitAttempt, protocol: CommitProtocol
    ) -> None:
        """Make one attempt that has a snapshot. Raises as `Commits.commit`."""
        await self._lock_and_commit(ctx, write, attempt.after_reads(attempt.conditions), protocol)

    async def commit_blindly(
        self, ctx: CallContext, write: Write, attempt: CommitAttempt, protocol: CommitProtocol
    ) -> None:
        """Repeat a blind attempt with new snapshots until it has no conflict. After a conflict, the write queues for
        its keys. Raises as `Commits.commit`."""
        reservations = self._reservations
        progress = write.progress
        keys = write.conflicting_keys
        ctx.reservation = reservations.hot_keys.predict_for(keys)
        delay_s = 0.0
        begun_s = self._now()
        try:
            if protocol is CommitProtocol.COORDINATED and ctx.reservation is None:
                if attempt.conditions:
                    await self._try_without_reads(ctx, _Insert(attempt, progress))
                elif begun_s >= self._fresh_until_s and not await self._try_alone(ctx, _Insert(attempt, progress)):
                    self._fresh_until_s = begun_s + FRESH_S
            while not progress.commit_ts:
                if not await self._reserve(ctx) and delay_s:
                    await self._sender.pause(ctx, delay_s)
                begun_s = self._now()
                try:
                    checked = await self._check_at_new_snapshot(ctx, attempt, begun_s)
                    await self._lock_and_commit(ctx, write, checked, protocol)
                except (ConflictError, LockedError) as conflict:
                    ctx.reservation = ctx.reservation or Reservation()
                    ctx.reservation.add_conflict(conflict.key, keys, progress.start_ts, self._now() - begun_s)
                    ctx.retrying(conflict, delay_s := ctx.backoff())
            reservations.hot_keys.record(MANY_KEYS, ctx.reservation, keys, self._now() - begun_s)
        finally:
            if ctx.reservation is not None:
                reservations.release(ctx.reservation, keys if progress.commit_ts else ())
                ctx.reservation = None

    async def check(self, ctx: CallContext, conditions: Sequence[Condition], ts: Ts, stable: bytes = b"") -> Ts:
        """Check conditions by reading their keys at `ts`, and return the timestamp of the read.

        If `ts` is 0, the read takes a new timestamp. `stable` is passed on as `Query.stable`.

        Raises:
            ConditionError: a condition does not hold.
            NokvError: a request has failed.
        """
        lookups = self._parts.lookups
        begin = partial(ctx.child, ctx.name, self._now())
        keys = [one.key for one in conditions if one.end is None]
        found = await lookups.read(begin, Query(list(dict.fromkeys(keys)), stable=stable), ts)
        for one in conditions:
            if one.end is None:
                holds = one.holds_for(found.values[one.key], found.expiries.get(one.key, 0))
            else:
                holds = not (await lookups.read(begin, Query((), KeyRange(one.key, one.end), 1), found.ts)).pairs
            if not holds:
                raise ConditionError(one.key)
        return found.ts

    async def recent_snapshot(self, ctx: CallContext) -> tuple[float, Ts]:
        """The `begun_s` and `snapshot_ts` for a write that reads nothing."""
        oracle = self._parts.common.oracle
        begun_s = self._now() - RECENT_S
        return begun_s, oracle.write_ids.take(RECENT_S) or await oracle.get_timestamp(ctx, refill=True)

    async def _reserve(self, ctx: CallContext) -> bool:
        """Wait for the call's reservation, if it has one (see Reservations.acquire).

        A blind write must not raise ConflictError. So if the keys stay reserved for too long, this raises TimeoutError.
        """
        try:
            return ctx.reservation is not None and await self._reservations.acquire(ctx, ctx.reservation)
        except ConflictError as conflict:
            self._reservations.hot_keys.record_timeout(MANY_KEYS)
            ctx.last = conflict
            ctx.met_leader = True
            raise ctx.expired() from conflict

    async def _check_at_new_snapshot(self, ctx: CallContext, attempt: CommitAttempt, begun_s: float) -> CommitAttempt:
        yields = self._reservations.can_queue(ctx.deadline - ctx.started)
        conditions = (*attempt.conditions, *attempt.stable, *attempt.leased)
        ts = await self.check(ctx, conditions, Ts(0), attempt.leased[0].key if attempt.leased else b"")
        return attempt.at_snapshot(ts, begun_s, yields=yields).after_reads(has_new_snapshot=True)

    async def _lock_and_commit(
        self, ctx: CallContext, write: Write, attempt: CommitAttempt, chosen: CommitProtocol
    ) -> None:
        """Commit an attempt that has a snapshot and no stable keys."""
        progress = write.progress
        region = (await self._sender.route_of(ctx, attempt.mutations[0].key)).region
        last_region = region if chosen is not CommitProtocol.TWO_PHASES and attempt.can_end_in(region) else None

        try:
            if chosen is CommitProtocol.COORDINATED and ctx.reservation is None:
                attempt = await self._after_reading(ctx, attempt, attempt.conditions_to_read(last_region))
                if write.fence is not None:
                    write.fence(is_late=False)
                if await CoordinatedCommit(
                    self._parts, ctx, attempt, progress, region, has_two_phases=last_region is None
                ).commit():
                    return
            attempt = await self._after_reading(ctx, attempt, attempt.conditions)
            protocol = CommitProtocol.TWO_PHASES if last_region is None else CommitProtocol.LOCKS
            await LockingCommit(
                self._parts, ctx, attempt, progress, protocol=protocol, region=region, fence=write.fence
            ).run()
        finally:
            if progress.outcome is Outcome.BLOCKED:
                self._parts.background.roll_back(attempt, progress, ctx.trace, has_locks=True)

    async def _after_reading(
        self, ctx: CallContext, attempt: CommitAttempt, conditions: Sequence[Condition]
    ) -> CommitAttempt:
        """Check some conditions of an attempt at its snapshot, and remove them."""
        if not conditions:
            return attempt
        await self.check(ctx, conditions, attempt.snapshot_ts)
        read = set(conditions)
        return attempt.after_reads([one for one in attempt.conditions if one not in read])

    # ---- inserts ----------------------------------------------------------------------------------------------------

    async def _try_without_reads(self, ctx: CallContext, insert: _Insert) -> None:
        """Try the general protocol without reading the conditions first, which suits an insert. The progress says
        whether it has committed. If a region refuses, the next attempt reads the conditions and so finds the cause."""
        if not self._coalescer.batches:
            await self._try_alone(ctx, insert)
            return

        attempt, progress = insert
        # The coalescer joins concurrent writes into one transaction. `weight` is this write's share of the largest
        # transaction that a leader coordinates.
        weight = max(len(attempt.mutations) / KEYS_MAX, attempt.size_bytes / BYTES_MAX)
        try:
            await self._coalescer.submit(ctx, attempt.mutations[0].key, insert, weight)
        except NokvError as error:
            # A batch gives its error to all its calls, also to those that `joined` has left out. These were not sent.
            concerns_other_writes = error.outcome == "unknown" and progress.outcome is not Outcome.UNKNOWN
            if not concerns_other_writes:
                progress.add_to(error)
                raise

    async def _try_singly(self, ctx: CallContext, insert: _Insert) -> None:
        await self._try_alone(ctx, insert)

    async def _try_alone(self, ctx: CallContext, insert: _Insert) -> bool:
        """Try a blind write with a prefetched timestamp as its snapshot. Returns False after a conflict."""
        region = (await self._sender.route_of(ctx, insert.attempt.mutations[0].key)).region
        if not insert.attempt.needs_no_snapshot(region):
            return True

        begun_s, ts = await self.recent_snapshot(ctx)
        attempt = insert.attempt.at_snapshot(ts, begun_s, yields=True)
        try:
            await CoordinatedCommit(self._parts, ctx, attempt, insert.progress, region, is_disposable=True).commit()
        except ConflictError, ConditionError, AlreadyExistsError, SnapshotTooOldError:
            if not insert.progress.is_refused:
                raise
            return False
        return True

    async def _try_together(
        self, ctx: CallContext, pending: Callable[[], tuple[_Insert, ...]], _on_refusal: OnRefusal
    ) -> Mapping[bytes, None]:
        """Try to commit concurrent writes as one transaction.

        The deciding request, which goes to the primary's region, commits the first key of each write. So each caller
        can still use its own first key as the primary when it asks for the outcome.
        """
        keys = [insert.attempt.mutations[0].key for insert in pending()]
        region = (await self._sender.route_of(ctx, keys[0])).region
        begun_s, ts = await self.recent_snapshot(ctx)
        inserts = pending()
        attempt, included = joined([insert.attempt for insert in inserts], region)
        members = [inserts[position].progress for position in included]
        if not members:
            return dict.fromkeys(keys)

        for member in members:
            member.begin(ts)
            member.note(Event.HANDED_OVER)
        attempt = attempt.at_snapshot(ts, begun_s, yields=True)
        progress = Progress()
        try:
            await CoordinatedCommit(self._parts, ctx, attempt, progress, region, is_disposable=True).commit()
        finally:
            if progress.state != "unknown":
                for member in members:
                    member.decide(progress.commit_ts)
        return dict.fromkeys(keys)
