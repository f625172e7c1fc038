"""Commits a write in one request to one region, where one log entry checks and applies it without locks. Most writes
take only this step, and the general protocol uses it for its last region.

- The start timestamp identifies the write, so the store recognises a repeated request and returns the first outcome.
  A blind write takes this timestamp from a block that was fetched in advance (`write_ids.py`).
- A write commits above a timestamp that is issued after its call began. For a *stamped* request the leader takes that
  timestamp. If the leader cannot do that, the client asks the oracle and sends a *plain* request.
- If a request may have been applied but cannot be repeated, the region is asked for its outcome, which is then final.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from nokv.client._async.admin.data_format import request_format
from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import DECODERS, RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.transactions.reservations import Reservations
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.calls.call_context import CallContext, Decode
from nokv.client.errors import LockedError, NokvError, ProtocolError, UnreachableError, UpgradeRequiredError, error_of
from nokv.client.key_range import ManyRegionsError
from nokv.client.routing.retry import WriteStep, after_refused_write, is_stale
from nokv.client.transactions.precedence import Precedence
from nokv.client.transactions.write import Declined, Outcome, Write
from nokv.proto import kv
from nokv.proto.errors import CommitTsTooLow, ErrorDetail, KeyIsLocked, OutcomeUnknown, RolledBack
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


class _Refused(Exception):
    """Leaves the sender's retry loop after a refusal that `_take_step` has to handle."""


class _TooSlowError(Exception):
    """Leaves the sender's retry loop when the commit's `until_s` has passed."""


class OnePhaseCommit:
    """The attempts to commit one write in one request."""

    def __init__(
        self, parts: CommitParts, ctx: CallContext, write: Write, precedence: Precedence | None = None
    ) -> None:
        self._parts: Final = parts
        self._ctx: Final = ctx
        self._write = write
        self._progress: Final = write.progress
        self._precedence = precedence
        self._stamped_kind, self._plain_kind = write.request_kinds()
        self._kind = self._stamped_kind
        self._min_commit_ts = max(write.min_commit_ts, write.stamp_ts)
        self._refused_outcome = Outcome.NOT_APPLIED
        """The outcome to report if every request so far was refused, and no answer was lost."""
        self._has_conflicted = False
        self._until_s: float | None = None
        self._region: Region | None = None
        """The last region that was found to have all keys."""
        self.began_in_one_region = False
        """Whether the cache had one region for all keys at the beginning, so that the request was tried."""

    @property
    def was_stamped(self) -> bool:
        """Whether the last request was stamped, which means that the leader has fetched its timestamp. Only such a
        request names the secondaries of the write."""
        return self._kind == self._stamped_kind

    async def run(self, until_s: float | None = None) -> Reply | Declined:
        """Send the request until it has a result. After the time `until_s`, return Declined.TOO_SLOW instead of
        repeating the request, unless an earlier request may still commit.

        If only a status check shows that the write has committed, the result is a OnePhaseReply with the commit
        timestamp, whatever the kind of the request.

        Raises:
            NokvError: the write was refused, or the deadline has passed. `outcome` says whether it may be applied.
        """
        ctx = self._ctx
        progress = self._progress
        self._until_s = until_s
        ctx.maybe_applied = progress.outcome is Outcome.UNKNOWN
        try:
            result = await self._begin() or await self._send()
            if not isinstance(result, Declined):
                progress.decide(result.commit_ts)
            elif ctx.maybe_applied or (self._refused_outcome is Outcome.BLOCKED and result is not Declined.TOO_LARGE):
                result = await self._settle() or result
                # Without a commit, the start timestamp is now rolled back. A blind write can take a new timestamp, but
                # a write with a snapshot must fail.
                if not progress.commit_ts and self._write.snapshot_ts:
                    raise error_of(RolledBack(self._write.mutations[0].key, progress.start_ts))
            else:
                progress.outcome = Outcome.NOT_APPLIED
            return result
        except NokvError as error:
            # A ProtocolError may mean that the reply was unreadable, so the request in flight may have committed.
            ctx.maybe_applied |= isinstance(error, ProtocolError) and progress.outcome is Outcome.UNKNOWN
            progress.outcome = Outcome.UNKNOWN if ctx.maybe_applied else self._refused_outcome
            if isinstance(error, UnreachableError):
                # Drop the prefetched timestamps, so that the next call asks the oracle first. If the oracle is down,
                # that call fails before it sends its write, and so has a known outcome.
                self._parts.oracle.write_ids.drop()
            # The error may come from an inner request, so reset its outcome. `ctx.failed` sets the write's outcome.
            error.outcome = "not_applied"
            ctx.failed(error)
            raise

    # ---- the request ------------------------------------------------------------------------------------------------

    def _primaries(self) -> Iterable[bytes]:
        """The keys whose status shows the outcome of the request."""
        return (self._write.mutations[0].key,)

    def _build(self, region: Region) -> bytes:
        if region is not self._region and not self._write.lies_in(region):
            raise ManyRegionsError
        may_commit = self._ctx.maybe_applied or self._refused_outcome is Outcome.BLOCKED
        if self._until_s and not may_commit and self._parts.sender.net.now() > self._until_s:
            raise _TooSlowError
        self._progress.outcome = Outcome.UNKNOWN
        return kv.encode_request(self._write.request_body(self._kind, region.epoch, self._min_commit_ts))

    # ---- attempts ---------------------------------------------------------------------------------------------------

    async def _begin(self) -> Declined | None:
        """Choose the kind and the timestamps of the first request."""
        sender = self._parts.sender
        write = self._write
        progress = self._progress
        self._region = (await sender.route_of(self._ctx, write.mutations[0].key)).region
        if not write.lies_in(self._region):
            return Declined.MANY_REGIONS
        self.began_in_one_region = True
        progress.start_ts = write.snapshot_ts or progress.start_ts
        if write.stamp_ts and self._plain_kind:
            self._kind = self._plain_kind
        elif write.stamp_ts or not sender.older_nodes.allows(self._kind):
            return await self._change_to_plain()
        elif not write.snapshot_ts and not self._ctx.maybe_applied:
            progress.start_ts = self._parts.oracle.write_ids.take()
            if not progress.start_ts:
                await self._start_anew(refill=True)
        return None

    async def _send(self) -> Reply | Declined:
        sender = self._parts.sender
        ctx = self._ctx
        renew = self._renew_timestamp
        while True:
            kind = self._kind
            key = self._write.mutations[0].key
            try:
                if not self._write.snapshot_ts:
                    reply: Reply = await self._parts.reservations.call_in_turn(
                        ctx, kind, key, self._build, self._check, renew
                    )
                    return reply
                decode: Decode[Reply] = DECODERS[kind]
                return await sender.call(
                    ctx, kind, sender.cache.lookup, key, self._build, decode, self._check, renew_timestamp=renew
                )
            except ManyRegionsError:
                return Declined.MANY_REGIONS
            except _TooSlowError:
                return Declined.TOO_SLOW
            except _Refused as refused:
                step, detail = refused.args
            if (result := await self._take_step(step, detail)) is not None:
                return result

    def _check(self, detail: ErrorDetail) -> None:
        """Record a refusal, and interrupt the sender unless it should repeat the request as usual."""
        ctx = self._ctx
        write = self._write
        if isinstance(detail, KeyIsLocked | CommitTsTooLow):
            self._refused_outcome = Outcome.BLOCKED
        if not ctx.maybe_applied and not isinstance(detail, OutcomeUnknown):
            self._progress.outcome = self._refused_outcome
        if is_stale(detail):
            self._parts.oracle.write_ids.drop()
        if write.snapshot_ts and self._rules().yields_to(detail) and not ctx.maybe_applied:
            raise error_of(detail)
        step = after_refused_write(
            ctx, self._parts.sender.older_nodes, self._kind, detail, is_blind=not write.snapshot_ts
        )
        if step is not WriteStep.USUAL:
            ctx.met_leader = True
            raise _Refused(step, detail)

    async def _take_step(self, step: WriteStep, detail: ErrorDetail) -> Reply | Declined | None:
        """Prepare the next request, or return the result of the commit."""
        sender = self._parts.sender
        ctx = self._ctx
        match step:
            case WriteStep.PLAIN:
                return await self._change_to_plain()
            case WriteStep.TWO_PHASES:
                return Declined.TOO_LARGE
            case WriteStep.RAISE_FORMAT | WriteStep.CONTEND:
                try:
                    if isinstance(detail, KeyIsLocked):
                        await self._parts.resolver.wait_for_owners(ctx, self._rules(), [detail])
                    else:
                        await request_format(sender, ctx, self._kind)
                except (LockedError, UpgradeRequiredError):
                    if ctx.maybe_applied and (reply := await self._settle()):
                        return reply
                    raise
            case WriteStep.NEW_START | WriteStep.FAIL:
                ctx.maybe_applied = False
                self._refused_outcome = Outcome.NOT_APPLIED
                self._has_conflicted = True
                if step is WriteStep.FAIL:
                    raise self._write.error_for(detail)
                await sender.back_off(ctx, error_of(detail))
                await self._start_anew()
                return None
        await self._renew_timestamp(is_needed=step is WriteStep.NEW_STAMP)
        return None

    def _rules(self) -> Precedence:
        self._precedence = self._precedence or Precedence(self._write, frozenset())
        return self._precedence

    async def _settle(self) -> kv.OnePhaseReply | None:
        """Ask the region for the outcome of the requests sent so far. Returns None if the write is now rolled back."""
        ctx = self._ctx
        progress = self._progress
        self._kind = Kind.KV_CHECK_TXN_STATUS
        commit_ts = await self._parts.resolver.settle(ctx, self._primaries(), progress.start_ts)
        ctx.maybe_applied = False
        self._refused_outcome = Outcome.NOT_APPLIED
        progress.decide(commit_ts)
        return kv.OnePhaseReply(commit_ts) if commit_ts else None

    # ---- timestamps -------------------------------------------------------------------------------------------------

    async def _start_anew(self, *, refill: bool = False) -> None:
        """Give a blind write a new start timestamp. The oracle issues it during the call, so the leader need not fetch
        another timestamp, and the write can use the plain kind of request."""
        self._progress.start_ts = await self._parts.oracle.get_timestamp(self._ctx, refill=refill)
        self._kind = self._plain_kind or self._stamped_kind

    async def _change_to_plain(self) -> Declined | None:
        if not self._plain_kind:
            return Declined.NOT_STAMPED
        self._kind = self._plain_kind
        # A blind write that may be applied must keep its old start timestamp. To make it commit above a new timestamp
        # anyway, read its region at a new timestamp first.
        if self._ctx.maybe_applied and not self._write.snapshot_ts:
            await self._parts.reads.raise_commit_floor(self._ctx, self._write.mutations[0].key)
        await self._renew_timestamp(is_needed=True)
        return None

    async def _renew_timestamp(self, *, is_needed: bool = False) -> None:
        """Give a plain request a new timestamp after a delay, if the old timestamp would do harm.

        A TTL counts from the timestamp, so the value would expire early. And a write that has had a conflict would
        conflict again with each commit that it has waited for.
        """
        if self._kind == self._plain_kind and (is_needed or self._has_conflicted or self._write.has_ttl):
            if self._write.snapshot_ts:
                self._min_commit_ts = max(self._min_commit_ts, await self._parts.oracle.get_timestamp(self._ctx))
            elif not self._ctx.maybe_applied:
                await self._start_anew()
