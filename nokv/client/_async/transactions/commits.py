"""Brings a `Write` to its regions. `choose_protocol` selects the protocol; writes.py has the writes that bypass it.

The region cache tells which region has each key, and the sender delivers each request to the leader of that region.
The first key of a write is its *primary*. A *blind* write has no snapshot, because its caller has read nothing. A write
may depend on *stable* keys, which seldom change, such as the definition of a table.

1. If all keys of the write lie in one region, **one request** checks and commits it (one_phase.py). Stable keys in
   other regions do not count while the leader has leases on their values (nokv.workers.transactions.value_leases).
2. Otherwise the write takes the **general protocol** with locks (general_protocol.py). So does a write within one
   region if it is too large for one log entry, or if it has conditions and the leader gets no timestamp. A small
   write is still one request, because a leader runs this protocol for it (coordinated_commit.py).

Three objects describe a commit:

- The `Write` says what the caller wants. The commit neither changes nor copies it.
- A `CommitAttempt` has the timestamps and checks that the commit has chosen for its next requests.
- The write's `Progress` says whether any attempt may be applied (outcome.py).

After a conflict, a write that depends on its snapshot fails, so that the caller reads again. The client repeats all
other writes itself.

A write may have a *fence*: a function that raises an error if the caller no longer wants the write. The commit
timestamp is at most FENCE_S after the last call of the fence, however long the client pauses. So a delayed write never
replaces a later write.

- A commit in one request, also a coordinated one, takes a timestamp, calls the fence, and sets `commit_before`. If the
  request misses this limit, the write is repeated in two phases, so that even a slow cluster commits the write.
- A commit in two phases calls the fence when it has its locks and its commit timestamp. A later writer or snapshot
  waits for the commit, rolls it back, or forces it to take a new timestamp. Only a plain get of the primary ignores the
  lock, and returns the earlier value.
"""

from collections.abc import Callable, Sequence
from typing import Final

from nokv.client._async.lookups import Lookups
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.client._async.transactions.general_protocol import RECENT_S, GeneralProtocol
from nokv.client._async.transactions.locking_commit import LockingParts, UnknownError
from nokv.client._async.transactions.one_phase import CommitParts, OnePhaseCommit
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import (
    CommitUnknownError,
    ConflictError,
    LockedError,
    NokvError,
)
from nokv.client.hooks import Hooks
from nokv.client.outcome import Event, Outcome
from nokv.client.transactions.protocols import CommitProtocol, choose_protocol
from nokv.client.transactions.write import (
    Declined,
    Fence,
    LateCommitError,
    Write,
    first_attempt,
)
from nokv.commits.attempt import CommitAttempt
from nokv.commits.requests import RegionRequest
from nokv.proto.errors import OutcomeUnknown
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, repeated_start_ts, ts_of
from nokv.proto.kv import OnePhaseReply, OnePhaseRequest

FENCE_S: Final = 1.5
"""The time limit of a fenced commit in one request. It is below the usual timeouts of programs that wait for the
caller, such as the Redis clients of a gateway."""
_FENCE_SPAN: Final = ts_of(int(FENCE_S * 1000))


class Commits:
    """The commits of one client."""

    def __init__(
        self, parts: CommitParts, lookups: Lookups, hooks: Sequence[Hooks], unknown_error: UnknownError
    ) -> None:
        self._parts = parts
        self._sender = parts.sender
        self._now = parts.sender.net.now
        self._lookups = lookups
        self._hooks = hooks
        self._unknown_error = unknown_error
        self._background = BackgroundCommits(parts.sender, parts.resolver)
        self.general: Final = GeneralProtocol(LockingParts(parts, lookups, self._background, unknown_error))

    async def commit(self, ctx: CallContext, write: Write) -> Ts:
        """Commit a write, and return its commit timestamp. `write.progress` has the outcome, also if this raises.

        Raises:
            ConditionError: a condition does not hold.
            ConflictError, LockedError: the write has a snapshot, and another transaction has won (precedence.py).
            NokvError: `outcome` says whether the write may be applied.
        """
        progress = ctx.progress = write.progress
        attempt = first_attempt(write)
        if write.fence is not None:
            attempt = await self._fenced(ctx, attempt, write.fence)

        try:
            await self._send(ctx, write, await self._with_leases(ctx, attempt) if attempt.stable else attempt)
        except LateCommitError:
            await self._repeat_late(ctx, write, attempt)
        except (ConflictError, LockedError) as conflict:
            if write.yields or not attempt.has_only_updates:
                raise
            # Atomic updates do not depend on their snapshot, so they continue as a blind write.
            await self._sender.back_off(ctx, conflict)
            await self._send(ctx, write, attempt.at_snapshot(Ts(0), write.begun_s, yields=False))

        return progress.commit_ts

    async def commit_transaction(
        self, ctx: CallContext, write: Write, check: Callable[[], None] | None = None, *, one_request: bool = False
    ) -> Ts:
        """Run `commit` as a whole call: hooks see a transaction, and each unknown outcome raises CommitUnknownError.

        `check` runs first. With `one_request`, a write that needs the general protocol has no effect and returns 0.
        """
        progress = write.progress
        if progress.commit_ts:
            progress.note(Event.REUSED)
        try:
            with ctx:
                if check is not None:
                    check()
                try:
                    if one_request:
                        await OnePhaseCommit(self._parts, ctx, first_attempt(write), progress).run()
                    else:
                        await self.commit(ctx, write)
                    return progress.commit_ts
                except NokvError as error:
                    progress.add_to(error)
                    if error.outcome != "unknown" or isinstance(error, CommitUnknownError):
                        raise
                    raise self._unknown_error(ctx, write.mutations[0].key, progress.start_ts) from error
        finally:
            if progress.start_ts:
                for hook in self._hooks:
                    hook.commit(progress.start_ts, progress.state, self._now() - (write.begun_s or ctx.started))

    async def commit_some(self, ctx: CallContext, writes: Sequence[Write]) -> None:
        """Commit at least one of several blind puts of distinct keys. Each is tried once, all at the same time.

        After an exception, requests may be in flight. The caller must record that it abandons them.

        Raises:
            NokvError: as `commit`.
        """
        sender = self._sender
        new_ts = await self._parts.oracle.get_timestamp(ctx)
        requests = []
        sent = []
        for write in writes:
            route = sender.cache.lookup(write.mutations[0].key)
            progress = write.progress
            if route is not None and first_attempt(write).lies_in(route.region):
                if progress.outcome is not Outcome.UNKNOWN:
                    progress.begin(new_ts)
                progress.note(Event.SENT)
                body = OnePhaseRequest(route.region.epoch, tuple(write.mutations), progress.start_ts, True)
                requests.append(RegionRequest(Kind.KV_ONE_PHASE, route, body))
                sent.append(progress)

        for progress, exchange in zip(sent, await sender.send_all(ctx, requests), strict=True):
            if isinstance(exchange.result, OnePhaseReply):
                progress.decide(exchange.result.commit_ts)
            else:
                progress.note(Event.LOST if isinstance(exchange.result, OutcomeUnknown) else Event.REFUSED)
        if not any(write.progress.commit_ts for write in writes):
            await self.commit(ctx, writes[0])

    # ---- preparations -----------------------------------------------------------------------------------------------

    async def _fenced(self, ctx: CallContext, attempt: CommitAttempt, fence: Fence) -> CommitAttempt:
        """Call the fence, and limit the time of the commit."""
        ts = attempt.snapshot_ts
        if not ts or self._now() - attempt.begun_s > RECENT_S:
            _begun_s, ts = await self.general.recent_snapshot(ctx)
        fence(is_late=False)
        return attempt.with_time_limit(Ts(ts + _FENCE_SPAN))

    async def _with_leases(self, ctx: CallContext, attempt: CommitAttempt) -> CommitAttempt:
        """Use leases for the stable keys outside the primary's region."""
        region = (await self._sender.route_of(ctx, attempt.mutations[0].key)).region
        if region.covers_all([one.key for one in attempt.stable]):
            return attempt
        if not self._sender.leader_timestamps.allows(Kind.KV_LEASED_WRITE):
            return attempt
        return attempt.with_leases(region, self._lookups.leased_until)

    # ---- attempts ---------------------------------------------------------------------------------------------------

    async def _send(
        self, ctx: CallContext, write: Write, attempt: CommitAttempt, declined: Declined | None = None
    ) -> None:
        """Commit in one request as long as that is possible, and otherwise with the general protocol."""
        sender = self._sender
        progress = write.progress
        while True:
            route = sender.cache.lookup(attempt.mutations[0].key)
            # If the write may be applied, a commit in one request finds out its outcome before it declines.
            region = None if route is None or progress.outcome is Outcome.UNKNOWN else route.region
            protocol = choose_protocol(attempt, region, sender.session.limits, sender.leader_timestamps, declined)
            if protocol is not CommitProtocol.ONE_REQUEST:
                break

            try:
                result = await OnePhaseCommit(self._parts, ctx, attempt, progress, region=region).run()
            finally:
                if attempt.snapshot_ts and progress.outcome is Outcome.BLOCKED:
                    self._background.roll_back(attempt, progress, ctx.trace, has_locks=False)
            if not isinstance(result, Declined):
                return
            attempt, declined = await self._after_decline(ctx, attempt, result)

        # A loader repeats a write with an unknown outcome, which may exceed the limits of one request by now.
        primary = attempt.mutations[0].key
        if progress.outcome is Outcome.UNKNOWN and await self._parts.resolver.settle(ctx, (primary,), progress):
            return
        if attempt.snapshot_ts:
            await self.general.commit_at_snapshot(ctx, write, attempt, protocol)
        else:
            await self.general.commit_blindly(ctx, write, attempt, protocol)

    async def _after_decline(
        self, ctx: CallContext, attempt: CommitAttempt, reason: Declined
    ) -> tuple[CommitAttempt, Declined | None]:
        """The next attempt, and what still prevents a commit in one request.

        If a split has moved only the stable keys to another region, leases on them still allow one request. Locks would
        put more load on a region that is already busy.
        """
        if reason is Declined.SPLIT and attempt.stable and not attempt.snapshot_ts:
            attempt = await self._with_leases(ctx, attempt)
            if not attempt.stable:
                return attempt, None
        return attempt, reason

    async def _repeat_late(self, ctx: CallContext, write: Write, attempt: CommitAttempt) -> None:
        """Repeat a commit that has missed the end of a lease or the limit of its fence, now without leases. The region
        has rolled back its start timestamp, so the repetition needs another timestamp for the same snapshot."""
        attempt = attempt.at_snapshot(repeated_start_ts(write.snapshot_ts), write.begun_s, yields=write.yields)
        if write.fence is None:
            await self._send(ctx, write, attempt)
        else:
            write.fence(is_late=True)
            await self._send(ctx, write, attempt, Declined.TOO_LATE)
