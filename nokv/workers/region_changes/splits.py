"""Handles split requests, from their arrival at the region's leader to the entry in the region's log.

Only group 0 can allocate the ids of the new regions, so a request waits at the leader until the ids arrive. Each region
has at most one pending split. Each request gets one reply: the outcome of its log entry, or a refusal if the leader or
the epoch has changed or the deadline has passed.

An operator's split at an existing automatic boundary makes this boundary fixed. If the request has no other key, it
needs no ids, and its entry is a `CancelMerge`, which raises the version on replicas of all program versions.

Every replica applies the entry. After that, its worker starts the replicas of the new regions
(`RegionChanges.follow_ranges`).
"""

from collections.abc import Callable, Mapping
from typing import Final

from nokv.config import NodeConfig
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import SPLIT
from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId
from nokv.proto.region import KEY_BYTES_MAX, Region
from nokv.proto.replication.region_changes import (
    CancelMerge,
    PeerIdsGrant,
    PeerIdsRequest,
    Split,
    SplitReply,
    SplitRequest,
    decode_split_request,
)
from nokv.region.split import ids_needed, split_fault
from nokv.workers.base.effects import Effects, ask_control_plane
from nokv.workers.base.jobs import Job, Jobs
from nokv.workers.base.pending_request import PendingRequest
from nokv.workers.region_changes.causes import describe_keys, is_redirect, refusal_cause, request_cause
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import reply_frame
from nokv.workers.replica.replica import PAUSED, Replica
from nokv.workers.replica.requests import decode_or_refuse, refuse

RETRY_TICKS: Final = 3
"""Ticks between two requests for ids. Group 0 may be electing a leader."""


class _PendingSplit:
    """A split that waits for ids. `keys` are the new boundaries."""

    def __init__(self, waiter: Waiter, request: SplitRequest, replica: Replica, attempt: Attempt) -> None:
        self.attempt: Final = attempt
        self.region_id: Final = replica.region_id
        self.waiter: Final = waiter
        self.request: Final = request
        self.keys: Final = new_boundaries(request, replica.region)
        self.term: Final = replica.term
        self.ticks = 0


class Splits(Job):
    """All pending splits of a worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        replicas: Mapping[RegionId, Replica],
        touch: Callable[[Replica], None],
        jobs: Jobs,
        journal: Journal,
    ) -> None:
        """`touch` includes a replica in the coming pass."""
        self._store_id: Final = StoreId(config.node.store_id)
        self._replicas: Final = replicas
        self._touch: Final = touch
        self._jobs: Final = jobs
        self._attempts: Final = Attempts(journal, SPLIT)

        self._pending: dict[RegionId, _PendingSplit] = {}
        self._proposed: list[_PendingSplit] = []  # kept only to log their outcomes
        self._grants: list[tuple[Replica, PeerIdsGrant]] = []
        self._without_ids: list[tuple[Replica, _PendingSplit]] = []  # requests that only make a boundary fixed
        # The first id of the last grant that each region has used. A grant of group 0 may arrive twice, and its ids
        # must not be used again.
        self._last_used: dict[RegionId, int] = {}

    def is_busy(self, replica: Replica) -> bool:
        """Whether a split of this region waits for its ids."""
        return replica.region_id in self._pending

    def request(self, address: bytes, frame: Frame, effects: Effects, now_ms: int, now_us: int) -> None:
        """Handle a client's request."""
        region_id = RegionId(frame.region_id)
        if (request := decode_or_refuse(address, frame, decode_split_request, effects)) is None:
            return
        replica = self._replicas.get(region_id)
        refusal = self._refusal(region_id, request, replica)
        if refusal is not None:
            if not is_redirect(refusal):
                self._attempts.failed(self._begin(address, region_id, request, now_ms), refusal_cause(refusal))
            refuse(address, frame, refusal, effects)
            return
        assert replica is not None
        if not new_boundaries(request, replica.region) and not fixes_start(request, replica.region):
            effects.reply_untracked(address, reply_frame(SplitReply((replica.region,)), frame.request_id, region_id))
            return
        effects.pending[address, frame.request_id] = PendingRequest(frame.kind, now_us, frame.trace)
        deadline_ms = now_ms + min(frame.deadline_ms, replica.config.limits.command_timeout_ms)
        waiter = Waiter(address, frame.request_id, deadline_ms)
        pending = _PendingSplit(waiter, request, replica, self._begin(address, region_id, request, now_ms))
        if pending.keys:
            self._pending[region_id] = pending
            self._request_ids(replica, pending, effects)
        else:
            self._without_ids.append((replica, pending))
            self._jobs.add(self)
            self._touch(replica)

    def _begin(self, address: bytes, region_id: RegionId, request: SplitRequest, now_ms: int) -> Attempt:
        return self._attempts.begin(request_cause(address), now_ms, region=region_id, keys=describe_keys(request.keys))

    def _refusal(
        self, region_id: RegionId, request: SplitRequest, replica: Replica | None
    ) -> errors.ErrorDetail | None:
        if replica is None:
            return errors.EpochNotMatch(region_id)
        if request.epoch != replica.region.epoch:
            return errors.EpochNotMatch(replica.region_id, (replica.region,))
        keys = new_boundaries(request, replica.region)
        fault = "" if request.keys and not keys else split_fault(replica.region, keys, key_bytes_max=KEY_BYTES_MAX)
        if fault:
            return errors.InvalidArgument("keys", fault)
        if not replica.leads:
            return replica.not_leader()
        if not replica.accepts_requests:
            return PAUSED
        if replica.region_id in self._pending:
            return errors.ServerIsBusy("another split of this region waits for its ids")
        return None

    # ---- ids -------------------------------------------------------------------------------------------------------

    def _request_ids(self, replica: Replica, pending: _PendingSplit, effects: Effects) -> None:
        request = PeerIdsRequest(self._store_id, replica.region_id, pending.term, self._ids_needed(replica, pending))
        frame = encode(Kind.PEER_IDS, 0, GROUP_ZERO, encode_body(request))
        ask_control_plane(frame, replica.region, self._store_id, pending.ticks // RETRY_TICKS, effects)

    def _ids_needed(self, replica: Replica, pending: _PendingSplit) -> int:
        return ids_needed(replica.region, len(pending.keys))

    def grant(self, replica: Replica, grant: PeerIdsGrant) -> None:
        """Store ids that group 0 has allocated. The next pass of the loop uses the ids."""
        self._grants.append((replica, grant))
        self._jobs.add(self)

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self._grants or self._without_ids)

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Propose the log entries for the split requests that are ready. Called in the first half of a pass.

        A request is ready when group 0 has granted the ids for its new regions and their peers, or if it needs no ids.
        """
        grants = self._grants
        self._grants = []
        for replica, grant in grants:
            self._use_grant(replica, grant, effects)
        without_ids = self._without_ids
        self._without_ids = []
        # These requests create no region: they only turn the region's automatic start into a fixed boundary. Their
        # entry is a CancelMerge, because it raises the region's version even on replicas that run an older program.
        for replica, pending in without_ids:
            self._propose(replica, pending, CancelMerge(RegionId(0), fix_start=True), effects)

    def _use_grant(self, replica: Replica, grant: PeerIdsGrant, effects: Effects) -> None:
        """Propose the split that requested the ids in `grant`. If the split request has ended before the grant
        arrives, the ids stay unused."""
        region_id = replica.region_id
        pending = self._pending.get(region_id)
        if pending is None or pending.term != grant.term or grant.count != self._ids_needed(replica, pending):
            return
        if grant.first <= self._last_used.get(region_id, 0):
            return
        self._last_used[region_id] = grant.first
        del self._pending[region_id]
        request = pending.request
        command = Split(pending.keys, grant.first, request.automatic, fixes_start(request, replica.region))
        self._propose(replica, pending, command, effects)

    def _propose(
        self, replica: Replica, pending: _PendingSplit, command: Split | CancelMerge, effects: Effects
    ) -> None:
        region_id = replica.region_id
        detail: errors.ErrorDetail | None = None
        if self._replicas.get(region_id) is not replica:
            detail = errors.EpochNotMatch(region_id)
        elif not replica.leads or replica.term != pending.term:
            detail = replica.not_leader()
        elif pending.request.epoch != replica.region.epoch:
            detail = errors.EpochNotMatch(region_id, (replica.region,))
        elif not replica.proposals.propose_admin(encode_body(command), replica.region.epoch, pending.waiter):
            detail = errors.ServerIsBusy("Raft accepts no proposals now")
        if detail is None:
            self._proposed.append(pending)
        else:
            self._refuse(pending, detail, effects)

    def applied(self, region_id: RegionId, split_off: tuple[Region, ...], now_ms: int) -> None:
        """Log the end of a split that this worker has proposed. So a replayed entry is not logged again."""
        keys = tuple(region.start for region in split_off)
        for pending in self._proposed:
            if pending.region_id == region_id and pending.keys == keys:
                self._proposed.remove(pending)
                self._attempts.done(pending.attempt, now_ms, new_regions=[region.id for region in split_off])
                return

    def _log_lost_proposals(self) -> None:
        for pending in tuple(self._proposed):
            replica = self._replicas.get(pending.region_id)
            if replica is None or not replica.leads or replica.term != pending.term:
                cause = refusal_cause(errors.OutcomeUnknown(pending.region_id))
            elif replica.region.epoch != pending.request.epoch:
                cause = refusal_cause(errors.EpochNotMatch(pending.region_id))
            else:
                continue
            self._proposed.remove(pending)
            self._attempts.failed(pending.attempt, cause)

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Repeat requests for ids, and refuse splits that have waited too long."""
        self._log_lost_proposals()
        for region_id, pending in tuple(self._pending.items()):
            replica = self._replicas.get(region_id)
            detail: errors.ErrorDetail
            if replica is None:
                detail = errors.EpochNotMatch(region_id)
            elif not replica.leads or replica.term != pending.term:
                detail = replica.not_leader()
            elif now_ms >= pending.waiter.deadline_ms:
                detail = errors.DeadlineExceeded("ids")
            else:
                pending.ticks += 1
                if pending.ticks % RETRY_TICKS == 0:
                    self._request_ids(replica, pending, effects)
                continue
            del self._pending[region_id]
            self._refuse(pending, detail, effects)

    # ---- answers ---------------------------------------------------------------------------------------------------

    def _refuse(self, pending: _PendingSplit, detail: errors.ErrorDetail, effects: Effects) -> None:
        self._attempts.failed(pending.attempt, refusal_cause(detail))
        waiter = pending.waiter
        effects.reply(waiter.address, waiter.request_id, reply_frame(detail, waiter.request_id, pending.region_id))


def new_boundaries(request: SplitRequest, region: Region) -> tuple[bytes, ...]:
    """The requested split keys, except the region's start key. A client requests that key if it repeats a split whose
    reply was lost."""
    return tuple(key for key in request.keys if key != region.start or not key)


def fixes_start(request: SplitRequest, region: Region) -> bool:
    """Whether an operator requests the automatic boundary at which the region begins."""
    is_automatic = region.automatic_start or request.automatic_start
    return is_automatic and not request.automatic and region.start in request.keys
