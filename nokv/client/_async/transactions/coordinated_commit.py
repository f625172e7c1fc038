"""Sends a small commit over several regions as one request. The leader of the primary's region takes the locks and
commits (nokv.workers.transactions.coordinator). Lost answers and new leaders are handled as for any other request.

A coordinator does not wait for other transactions, and does not look for other leaders. It hands such a commit back,
and the client continues it with the same start timestamp. But after an unanswered request, another coordinator may
still run the commit. The client then lets the primary's region decide (`LockResolver.settle`).
"""

from typing import Final

from nokv.client._async.transactions.locking_commit import LockingParts
from nokv.client._async.transactions.one_phase import OnePhaseCommit, Reply
from nokv.client.calls.call_context import CallContext
from nokv.client.key_range import KeyRange
from nokv.client.outcome import Event, Outcome, Progress
from nokv.client.routing.retry import WriteStep, is_handed_back
from nokv.client.transactions.write import Declined
from nokv.commits.attempt import CommitAttempt
from nokv.proto.control import RegionRoute
from nokv.proto.coordination import ROUTES_MAX, CoordinatedRequest
from nokv.proto.errors import ErrorDetail, RolledBack
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import OnePhaseReply
from nokv.proto.region import Region

PAUSE_S: Final = 1.0
"""After a commit was handed back, the client drives its commits itself for this long. So contention or a slow region
does not make each commit try both ways."""


class CoordinatedCommit(OnePhaseCommit):
    """One attempt with a snapshot. `region` has its primary. See CoordinatedRequest for the options."""

    def __init__(
        self,
        parts: LockingParts,
        ctx: CallContext,
        attempt: CommitAttempt,
        progress: Progress,
        region: Region,
        *,
        has_two_phases: bool = False,
        is_disposable: bool = False,
    ) -> None:
        super().__init__(parts.common, ctx, attempt, progress, region=region)
        self._kind = self._stamped_kind = Kind.KV_COORDINATED
        self._plain_kind = 0
        self._lookups: Final = parts.lookups
        self._background: Final = parts.background
        self._first_region: Final = region
        self._has_two_phases: Final = has_two_phases
        self._is_disposable: Final = is_disposable
        self._routes: tuple[RegionRoute, ...] = ()

    async def commit(self) -> bool:
        """Returns False if the client has to continue. Then the outcome is BLOCKED if keys may have locks.

        Raises:
            NokvError: as `OnePhaseCommit.run`.
        """
        result = await self.run()
        if isinstance(result, Declined):
            return False

        attempt = self._attempt
        primary = attempt.mutations[0].key
        # The next call of this client may meet a secondary's lock before the leaders have committed it.
        self._parts.resolver.remember((attempt.snapshot_ts, primary), result.commit_ts)
        if self._has_two_phases and result.commit_ts >= attempt.leased_until:
            for stable in attempt.leased:
                self._lookups.miss_lease(stable, primary, result.commit_ts)
        return True

    async def _begin(self) -> Declined | None:
        """Find the other regions."""
        sender = self._parts.sender
        attempt = self._attempt
        self._progress.begin(attempt.snapshot_ts)
        if not sender.leader_timestamps.allows(Kind.KV_COORDINATED):
            return Declined.NOT_STAMPED

        keys = [mutation.key for mutation in attempt.mutations]
        if self._has_two_phases:
            keys += [one.key for one in attempt.leased]
            for start, end in attempt.reads.spans:
                parts = () if end is None else await sender.parts_of(self._ctx, KeyRange(start, end), ROUTES_MAX + 2)
                keys += [part.start for part in parts] or [start]
        own = self._first_region
        groups = await sender.group_by_region(self._ctx, [key for key in keys if not own.covers(key)])
        self._routes = tuple([route for route, _keys in groups])
        return Declined.TOO_LARGE if len(groups) > ROUTES_MAX else None

    def _build(self, region: Region) -> bytes | None:
        """The body of the request that leaves now, or None if the primary's region has other bounds by now."""
        first = self._first_region
        if region.start != first.start or region.end != first.end:
            return None

        attempt = self._attempt
        self._progress.note(Event.SENT)
        request = CoordinatedRequest(
            epoch=region.epoch,
            mutations=tuple(attempt.mutations),
            start_ts=attempt.snapshot_ts,
            min_commit_ts=Ts(0),
            reads=attempt.reads.spans,
            conditions=(*attempt.conditions, *attempt.stable),
            commit_before=attempt.commit_before,
            routes=self._routes,
            leased=tuple(attempt.leased),
            leased_until=attempt.leased_until,
            age_ms=max(0, int((self._parts.sender.net.now() - attempt.begun_s) * 1000)),
            has_two_phases=self._has_two_phases,
            is_disposable=self._is_disposable,
        )
        return encode_body(request)

    def _step_after(self, refusal: ErrorDetail) -> WriteStep:
        sender = self._parts.sender
        if is_handed_back(refusal) or isinstance(refusal, RolledBack):
            sender.leader_timestamps.avoid(Kind.KV_COORDINATED, sender.net.now() + PAUSE_S)
        return super()._step_after(refusal)

    async def _decline(self, reason: Declined) -> Reply | Declined:
        """Keep the start timestamp of a commit that was handed back, unless another coordinator may still run."""
        if self._progress.outcome is Outcome.BLOCKED:
            return Declined.HANDED_BACK
        return await super()._decline(reason)

    async def _settle(self) -> OnePhaseReply | None:
        """After a rollback, also remove the locks that a coordinator may have taken."""
        reply = await super()._settle()
        if reply is None:
            self._background.roll_back(self._attempt, self._progress, self._ctx.trace, has_locks=True)
        return reply
