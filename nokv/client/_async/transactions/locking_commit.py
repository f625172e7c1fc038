"""Sends the requests of one attempt that takes locks. `CommitMachine` chooses the requests and interprets their
answers; this module adds the network, the clock and the waits for other transactions."""

from collections.abc import Callable
from typing import Final, NamedTuple

from nokv.client._async.lookups import Lookups
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.client._async.transactions.one_phase import CommitParts, OnePhaseCommit
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import (
    NokvError,
    error_of,
)
from nokv.client.outcome import Event, Outcome, Progress, report
from nokv.client.transactions.precedence import Precedence
from nokv.client.transactions.protocols import CommitProtocol
from nokv.client.transactions.write import (
    Declined,
    Fence,
)
from nokv.commits.attempt import CommitAttempt
from nokv.commits.machine import HEARTBEAT_MS, CommitMachine, Phase
from nokv.commits.requests import RegionRequest, is_temporary
from nokv.proto.errors import ErrorDetail, KeyIsLocked, OutcomeUnknown
from nokv.proto.ids import RegionId, Ts
from nokv.proto.kv import PrewriteUpdatesRequest
from nokv.proto.region import Region

UnknownError = Callable[[CallContext, bytes, Ts], NokvError]
"""Makes the CommitUnknownError for a primary and a start timestamp."""


class LockingParts(NamedTuple):
    """What a commit with locks needs from its client."""

    common: CommitParts
    lookups: Lookups
    background: BackgroundCommits
    unknown_error: UnknownError


class LockingCommit:
    """Locks the keys of an attempt that has a snapshot, commits, and starts the cleanup."""

    def __init__(
        self,
        parts: LockingParts,
        ctx: CallContext,
        attempt: CommitAttempt,
        progress: Progress,
        *,
        protocol: CommitProtocol,
        region: Region,
        fence: Fence | None = None,
    ) -> None:
        """`region` is the region of the primary. REQUIRES: the attempt has no conditions."""
        self._parts, self._lookups, self._background, self._unknown_error = parts
        self._sender: Final = self._parts.sender
        self._now: Final = self._sender.net.now
        self._ctx: Final = ctx
        self._attempt: Final = attempt
        self._progress: Final = progress
        self._fence: Final = fence

        self._limits: Final = self._sender.session.limits
        last_region = None if protocol is CommitProtocol.TWO_PHASES else region
        self._machine: Final = CommitMachine(attempt, progress, last_region, self._limits)
        self._precedence: Final = Precedence(attempt, self._machine.locked)
        if progress.may_be_repeated:  # a coordinator has handed the commit back
            self._machine.inherit_locks()
        self._two_phases_at_s: Final = self._now() + HEARTBEAT_MS / 1000
        """A commit that still waits at this time changes to two phases."""

    async def run(self) -> None:
        """Commit the attempt. The progress has the outcome, also if this raises.

        Raises:
            CommitUnknownError: the attempt may be committed.
            NokvError: the attempt is rolled back.
        """
        ctx = self._ctx
        machine = self._machine
        progress = ctx.progress = self._progress
        progress.begin(self._attempt.snapshot_ts)

        error = None
        try:
            await self._decide()
            if machine.commit_ts and machine.phase is not Phase.UNKNOWN:
                await self._after_commit()
        except NokvError as failure:
            error = failure
        finally:
            machine.give_up()
            if machine.phase is Phase.UNKNOWN:
                progress.note(Event.LOST)
            elif machine.commit_ts:
                progress.decide(machine.commit_ts)
            else:
                progress.note(Event.WITHDRAWN)
            is_queued = self._background.clean_up(machine, ctx.trace)

        # If the cleanup queue is full, clean up here, so that the caller cannot commit faster than locks are removed.
        if not is_queued:
            await self._background.clean_up_now(ctx, machine)
        if not progress.commit_ts:
            error = error or error_of(machine.failure or OutcomeUnknown(RegionId(ctx.region)))
            report(error, progress.outcome)
            if progress.outcome is Outcome.UNKNOWN:
                raise ctx.failed(self._unknown_error(ctx, machine.primary, progress.start_ts)) from error
            raise ctx.failed(error)

    async def _decide(self) -> None:
        """Drive the machine until the outcome is decided."""
        machine = self._machine
        while machine.is_open:
            if self._fence is not None and machine.phase in (Phase.ONE_PHASE, Phase.COMMIT):
                self._fence(is_late=False)
            if machine.phase is Phase.PREWRITE_OTHERS and self._now() > self._two_phases_at_s:
                machine.delayed()

            match machine.phase:
                case Phase.ONE_PHASE:
                    await self._commit_last_region()
                case Phase.PREWRITE:
                    self._background.keep_alive(machine)
                    await self._run_round()
                case Phase.TIMESTAMP:
                    await self._take_timestamp()
                case Phase.COMMIT:
                    self._progress.note(Event.SENT)
                    await self._run_round()
                case _:
                    await self._run_round()

    async def _after_commit(self) -> None:
        ctx = self._ctx
        machine = self._machine
        if machine.phase is Phase.DONE:
            # The next call of this client may meet a secondary's lock before the leaders have committed it. Remember
            # the outcome, so that the next call can resolve the lock at once.
            self._parts.resolver.remember((self._attempt.snapshot_ts, machine.primary), machine.commit_ts)

        # Remove the locks now if other calls wait for them, or if the next read would meet very many locks.
        if (ctx.reservation and ctx.reservation.contended) or len(self._attempt.mutations) > self._limits.txn_keys_max:
            if ctx.before_cleanup is not None:
                ctx.before_cleanup()
            await self._background.clean_up_now(ctx, machine)

    # ---- phases -----------------------------------------------------------------------------------------------------

    async def _commit_last_region(self) -> None:
        machine = self._machine
        last = machine.last_request(await self._sender.group_by_region(self._ctx, machine.keys()))
        request = OnePhaseCommit(
            self._parts, self._ctx, last, self._progress, precedence=self._precedence, until_s=self._two_phases_at_s
        )
        result = await request.run()
        if isinstance(result, Declined):
            machine.delayed()
        else:
            machine.committed(result.commit_ts, last.secondaries if request.was_stamped else ())

    async def _take_timestamp(self) -> None:
        ctx = self._ctx
        machine = self._machine
        # Close the primary's lock, so that readers can no longer raise its `min_commit_ts`. The answer is
        # ignored: if closing fails, the only risk is that a reader forces the commit to take another timestamp.
        if machine.must_close:
            route = await self._sender.route_of(ctx, machine.primary)
            await self._sender.send_all(ctx, [machine.heartbeat(route, self._now(), closes=True)])

        machine.set_timestamp(await self._parts.oracle.get_timestamp(ctx))
        if machine.commit_ts >= self._attempt.leased_until:
            for stable in self._attempt.leased:
                self._lookups.miss_lease(stable, machine.primary, machine.commit_ts)

    async def _run_round(self) -> None:
        """Send the machine's requests together, report their answers, and wait for whatever blocks the commit."""
        sender = self._sender
        ctx = self._ctx
        machine = self._machine
        windows = len(machine.locked_windows)
        requests = machine.requests(await sender.group_by_region(ctx, machine.keys()), self._now())
        exchanges = await sender.send_all(ctx, requests, machine.sent)
        locks: list[KeyIsLocked] = []
        for one in exchanges:
            locks += machine.answered(one.request, one.result)
        if not machine.is_open:
            return

        if len(machine.locked_windows) > windows:
            ctx.reset_backoff()
        for one in exchanges:
            if self._precedence.yields_to(one.result) and isinstance(one.result, ErrorDetail):
                raise error_of(one.result)
        await sender.recover(ctx, [one for one in exchanges if is_temporary(one.result)])
        if locks and not await self._queue_for_updates(requests[0], locks):
            await self._parts.resolver.wait_for_owners(ctx, self._precedence, locks)

    async def _queue_for_updates(self, request: RegionRequest, locks: list[KeyIsLocked]) -> bool:
        """Queue at the leader for the keys of atomic updates that have met locks. Returns False if the commit must
        handle the locks itself.

        Without the queue, all transactions that wait for a hot key would try again after each commit, and each attempt
        would be a command in the log.
        """
        body = request.body
        if not isinstance(body, PrewriteUpdatesRequest) or not all(
            self._precedence.waits_for(one, self._now()) for one in locks
        ):
            return False
        return await self._parts.reservations.wait_for_updates(
            self._ctx, [one.key for one in body.mutations], body.start_ts
        )
