"""Commits a write in one request to one region, where one log entry checks and applies it without locks. Most writes
take only this step, and the general protocol uses it for its last region.

- The start timestamp identifies the write, so the store recognises a repeated request and returns the first outcome.
  A blind write takes this timestamp from a block that was fetched in advance (`write_ids.py`).
- A write commits above a timestamp that is issued after its call began. For a *stamped* request the leader takes that
  timestamp. If the leader cannot do that, the client asks the oracle and sends a *plain* request.
- If a request may have been applied but cannot be repeated, the region is asked for its outcome, which is then final.
"""

import math
from collections.abc import Iterable
from typing import Final, NamedTuple

from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import DECODERS, RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.transactions.reservations import Reservations
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.net import WITHDRAWN
from nokv.client.errors import LockedError, NokvError, ProtocolError, UnreachableError, error_of
from nokv.client.outcome import MAY_COMMIT_LATER, Event, Outcome, Progress, report
from nokv.client.routing.retry import Failure, WriteStep, after_refused_write, is_stale
from nokv.client.transactions.precedence import Precedence
from nokv.client.transactions.write import Declined, error_for
from nokv.commits.attempt import CommitAttempt
from nokv.proto import kv
from nokv.proto.errors import ErrorDetail, KeyIsLocked, RolledBack
from nokv.proto.frame import Kind
from nokv.proto.region import Region

Reply = kv.OnePhaseReply | kv.AtomicReply | kv.SequenceReply


class CommitParts(NamedTuple):
    """What a commit needs from its client."""

    sender: RequestSender
    oracle: AsyncOracle
    reads: Reads
    resolver: LockResolver
    reservations: Reservations


class OnePhaseCommit:
    """Sends one attempt as a single request, and repeats this request until it has a result."""

    def __init__(
        self,
        parts: CommitParts,
        ctx: CallContext,
        attempt: CommitAttempt,
        progress: Progress,
        *,
        region: Region | None = None,
        precedence: Precedence | None = None,
        until_s: float = math.inf,
    ) -> None:
        """Prepare a commit.

        Args:
            region: a region that is known to have all keys of the write.
            until_s: after this time, the commit declines instead of repeating its request, unless an earlier request
                may still commit.
        """
        self._parts: Final = parts
        self._ctx: Final = ctx
        self._attempt = attempt
        self._progress: Final = progress
        self._region = region
        self._precedence = precedence
        self._until_s: Final = until_s
        self._stamped_kind, self._plain_kind = attempt.request_kinds()
        self._kind = self._stamped_kind
        self._min_commit_ts = max(attempt.min_commit_ts, attempt.stamp_ts)
        self._has_conflicted = False

    @property
    def was_stamped(self) -> bool:
        """Whether the last request was stamped, which means that the leader has fetched its timestamp. Only such a
        request names the secondaries of the write."""
        return self._kind == self._stamped_kind

    async def run(self) -> Reply | Declined:
        """Send the request until it has a result.

        If only a status check shows that the write has committed, the result is a OnePhaseReply with the commit
        timestamp, whatever the kind of the request.

        Raises:
            NokvError: the write was refused, or the deadline has passed. `outcome` says whether it may be applied.
        """
        ctx = self._ctx
        progress = ctx.progress = self._progress
        try:
            result = await self._begin() or await self._send()
            if isinstance(result, Declined):
                return await self._decline(result)
            progress.decide(result.commit_ts)
            return result
        except NokvError as error:
            # A ProtocolError may mean that the reply was unreadable. Other errors end a request only before it leaves.
            progress.note(Event.ABANDONED if isinstance(error, ProtocolError) else Event.REFUSED)
            if isinstance(error, UnreachableError):
                # Drop the prefetched timestamps, so that the next call asks the oracle first. If the oracle is down,
                # that call fails before it sends its write, and so has a known outcome.
                self._parts.oracle.write_ids.drop()
            report(error, progress.outcome)
            ctx.failed(error)
            raise
        except BaseException:
            progress.note(Event.ABANDONED)
            raise
        finally:
            if progress.outcome is Outcome.UNKNOWN and not self._attempt.snapshot_ts:
                # The request may still arrive, and the caller may write the same keys again. A leader keeps the order
                # of the writes of one connection, but a coordinator's requests would take another way.
                self._parts.sender.leader_timestamps.avoid(Kind.KV_COORDINATED, ctx.deadline)

    async def _begin(self) -> Declined | None:
        """Choose the kind and the timestamps of the first request."""
        sender = self._parts.sender
        attempt = self._attempt
        progress = self._progress
        if self._region is None:
            primary = attempt.mutations[0].key
            self._region = (sender.cache.lookup(primary) or await sender.route_of(self._ctx, primary)).region
            if not attempt.lies_in(self._region):
                return Declined.MANY_REGIONS

        if attempt.snapshot_ts:
            progress.begin(attempt.snapshot_ts)
        if attempt.stamp_ts and self._plain_kind:
            self._kind = self._plain_kind
        elif attempt.stamp_ts or not sender.leader_timestamps.allows(self._kind):
            return await self._change_to_plain()
        elif not attempt.snapshot_ts and progress.outcome is not Outcome.UNKNOWN:
            progress.begin(self._parts.oracle.write_ids.take())
            if not progress.start_ts:
                await self._start_anew(refill=True)
        return None

    async def _send(self) -> Reply | Declined:
        """Send requests until one has a reply, or a failure ends the commit."""
        sender = self._parts.sender
        ctx = self._ctx
        primary = self._attempt.mutations[0].key
        step: WriteStep | None = None
        try:
            while True:
                leader = await sender.find_leader(ctx, sender.cache.lookup, primary)
                if step is WriteStep.USUAL:
                    await self._renew_timestamp()  # only now, because `find_leader` may take long

                result = await sender.attempt(ctx, self._kind, leader, self._build, self._renew_timestamp)
                if isinstance(result, bytes):
                    reply: Reply = ctx.decode(DECODERS[self._kind], result)
                    return reply
                if result.answer == WITHDRAWN:
                    return Declined.TOO_SLOW if self._attempt.lies_in(result.route.region) else Declined.SPLIT

                step = WriteStep.USUAL if result.refusal is None else self._step_after(result.refusal)
                if (end := await self._take_step(step, result)) is not None:
                    return end
        finally:
            if ctx.reservation is not None:
                self._end_turn()

    def _build(self, region: Region) -> bytes | None:
        """The body of the request that leaves now, or None if the commit has to decline."""
        if region is not self._region and not self._attempt.lies_in(region):
            return None
        has_time_limit = self._until_s < math.inf and self._progress.outcome not in MAY_COMMIT_LATER
        if has_time_limit and self._parts.sender.net.now() > self._until_s:
            return None

        self._progress.note(Event.SENT)
        body = self._attempt.request_body(self._kind, region.epoch, self._progress.start_ts, self._min_commit_ts)
        return kv.encode_request(body)

    # ---- after a failed request -------------------------------------------------------------------------------------

    def _step_after(self, refusal: ErrorDetail) -> WriteStep:
        """Decide how the commit continues.

        Raises:
            ConflictError: the commit gives way to a transaction that has reserved a key.
        """
        outcome = self._progress.outcome
        is_blind = not self._attempt.snapshot_ts
        if is_stale(refusal):
            self._parts.oracle.write_ids.drop()
        if not is_blind and self._rules().yields_to(refusal) and outcome is not Outcome.UNKNOWN:
            raise error_of(refusal)
        return after_refused_write(
            outcome, self._parts.sender.leader_timestamps, self._kind, refusal, is_blind=is_blind
        )

    async def _take_step(self, step: WriteStep, failure: Failure) -> Reply | Declined | None:
        """Prepare the next request, or return the result of the commit."""
        sender = self._parts.sender
        ctx = self._ctx
        refusal = failure.refusal
        if step is WriteStep.USUAL or refusal is None:
            await self._wait_before_retry(failure)
            return None

        ctx.met_leader = True
        self._end_turn()
        match step:
            case WriteStep.PLAIN:
                return await self._change_to_plain()
            case WriteStep.TWO_PHASES:
                return Declined.TOO_LARGE
            case WriteStep.NEW_STAMP:
                await self._renew_timestamp(is_needed=True)
            case WriteStep.CONTEND:
                assert isinstance(refusal, KeyIsLocked)
                return await self._wait_for_owner(refusal)
            case WriteStep.NEW_START:
                self._has_conflicted = True
                await sender.back_off(ctx, error_of(refusal))
                await self._start_anew()
            case WriteStep.FAIL:
                raise error_for(self._attempt, refusal)
        return None

    async def _wait_before_retry(self, failure: Failure) -> None:
        sender = self._parts.sender
        if not self._attempt.snapshot_ts:
            await self._parts.reservations.wait_for_turn(self._ctx, failure)
        elif delay_s := await sender.delay_after(self._ctx, failure):
            await sender.pause(self._ctx, delay_s)

    def _end_turn(self) -> None:
        """A write with a snapshot keeps its reservation, which belongs to the transaction."""
        if not self._attempt.snapshot_ts:
            self._parts.reservations.end_turn(self._ctx)

    async def _wait_for_owner(self, lock: KeyIsLocked) -> Reply | None:
        """Wait for the owner of a lock. A commit that gives up instead may find that a lost request has committed."""
        try:
            await self._parts.resolver.wait_for_owners(self._ctx, self._rules(), [lock])
        except LockedError:
            if self._progress.outcome is Outcome.UNKNOWN and (reply := await self._settle()):
                return reply
            raise
        await self._renew_timestamp()
        return None

    def _rules(self) -> Precedence:
        self._precedence = self._precedence or Precedence(self._attempt, frozenset())
        return self._precedence

    # ---- the outcome of earlier requests ----------------------------------------------------------------------------

    async def _decline(self, reason: Declined) -> Reply | Declined:
        """Make sure that no request so far commits while the write takes another protocol. Returns a reply if one has
        committed already.

        Raises:
            ConflictError: the start timestamp of a write with a snapshot is now rolled back. A blind write takes a new
                one instead.
        """
        progress = self._progress
        duplicates_fail_too = reason is Declined.TOO_LARGE and progress.outcome is not Outcome.UNKNOWN
        if duplicates_fail_too or progress.outcome not in MAY_COMMIT_LATER:
            progress.note(Event.WITHDRAWN)
            return reason

        if (reply := await self._settle()) is not None:
            return reply
        if self._attempt.snapshot_ts:
            raise error_of(RolledBack(self._attempt.mutations[0].key, progress.start_ts))
        return reason

    async def _settle(self) -> kv.OnePhaseReply | None:
        """Ask the region for the outcome of the requests sent so far. Returns None if the write is now rolled back."""
        self._kind = Kind.KV_CHECK_TXN_STATUS
        commit_ts = await self._parts.resolver.settle(self._ctx, self._primaries(), self._progress)
        return kv.OnePhaseReply(commit_ts) if commit_ts else None

    def _primaries(self) -> Iterable[bytes]:
        """The keys whose status shows the outcome of the request."""
        return (self._attempt.mutations[0].key,)

    # ---- timestamps -------------------------------------------------------------------------------------------------

    async def _start_anew(self, *, refill: bool = False) -> None:
        """Give a blind write a new start timestamp. The oracle issues it during the call, so the leader need not fetch
        another timestamp, and the write can use the plain kind of request."""
        self._progress.begin(await self._parts.oracle.get_timestamp(self._ctx, refill=refill))
        self._kind = self._plain_kind or self._stamped_kind

    async def _change_to_plain(self) -> Declined | None:
        if not self._plain_kind:
            return Declined.NOT_STAMPED
        self._kind = self._plain_kind
        # A blind write that may be applied must keep its old start timestamp. To make it commit above a new timestamp
        # anyway, read its region at a new timestamp first.
        if self._progress.outcome is Outcome.UNKNOWN and not self._attempt.snapshot_ts:
            await self._parts.reads.raise_commit_floor(self._ctx, self._attempt.mutations[0].key)
        await self._renew_timestamp(is_needed=True)
        return None

    async def _renew_timestamp(self, *, is_needed: bool = False) -> None:
        """Give a plain request a new timestamp after a delay, if the old timestamp would do harm.

        A TTL counts from the timestamp, so the value would expire early. And a write that has had a conflict would
        conflict again with each commit that it has waited for.
        """
        if self._kind == self._plain_kind and (is_needed or self._has_conflicted or self._attempt.has_ttl):
            if self._attempt.snapshot_ts:
                self._min_commit_ts = max(self._min_commit_ts, await self._parts.oracle.get_timestamp(self._ctx))
            elif self._progress.outcome is not Outcome.UNKNOWN:
                await self._start_anew()
