"""Handles merge requests at the leader of the source region, until the source is frozen.

An impossible merge must be refused before any region is frozen. The obstacle may be on another store: the two regions
may be in different workers there, or a replica may lag.

- The source is frozen only after every store has confirmed that one of its workers serves both regions, and
  when no replica lacks more than LAG_BYTES_MAX of the log.
- Each source has at most one request at a time. A merge request gets one reply: the merged region, or a refusal
  if its deadline has passed or if the leader or an epoch has changed.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.config import MIB, NodeConfig
from nokv.events.attempts import Attempt, Attempts
from nokv.events.regions import MERGE, REGION_EXTENDED
from nokv.proto import errors
from nokv.proto.fixed_texts import DIFFERENT_WORKERS
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import LogIndex, RegionId, StoreId, Term
from nokv.proto.region import Region
from nokv.proto.replication.region_changes import (
    MergeCheckReply,
    MergeCheckRequest,
    MergeReply,
    MergeRequest,
    PrepareMerge,
    decode_merge_check,
    decode_merge_request,
)
from nokv.region.merge import fault_passes, merge_fault
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pending_request import PendingRequest
from nokv.workers.region_changes.causes import is_redirect, refusal_cause, request_cause
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import reply_frame
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.requests import decode_or_refuse, refuse
from nokv.workers.replica.states import State
from nokv.workers.replica_host import ReplicaHost

MERGE_MS_MAX: Final = 10_000
"""Longest time that a request waits for other stores, for replicas that lag, and for the logs of both regions."""

LAG_BYTES_MAX: Final = 1 * MIB
"""A source is frozen when its slowest replica lacks at most this much of the log. CommitMerge contains the entries
that the slowest replica may lack."""


RETRY_TICKS: Final = 3
"""Ticks after which a store that has not replied is asked again."""

BUSY_RETRY_MS: Final = 50
"""Time after which a client should repeat the request if one of the regions is being changed."""

RESERVED_MS: Final = 2_000
"""After a store is asked about a merge, it neither changes nor moves the two regions for this long. Questions are
repeated every RETRY_TICKS, and some of them may get lost or arrive late. If a merge is refused, both regions are
free after this time."""


class PendingMerge:
    """A merge request at the leader of the source."""

    def __init__(self, waiter: Waiter, request: MergeRequest, term: Term, round: int, attempt: Attempt) -> None:
        self.attempt: Final = attempt
        self.waiter: Final = waiter
        self.request: Final = request
        self.term: Final = term
        self.round: Final = round
        self.replies: dict[StoreId, MergeCheckReply] = {}
        self.waits_for = ""
        self.proposed = False
        self.ticks = 0


class MergeRequests(Job):
    """All merge requests at one worker. Times are monotonic milliseconds."""

    def __init__(
        self, config: NodeConfig, host: ReplicaHost, merged_into: Callable[[RegionId], tuple[Region, ...]]
    ) -> None:
        """`merged_into` returns the region that has the keys of a region that was merged in this worker."""
        self._store_id: Final = StoreId(config.node.store_id)
        self._host: Final = host
        self._replicas: Final = host.replicas
        self._merged_into: Final = merged_into
        self._attempts: Final = Attempts(host.journal, MERGE)

        self.pending: Final[dict[RegionId, PendingMerge]] = {}
        """Source region -> its pending request."""
        self._rounds = 0
        self._reserved: dict[tuple[RegionId, RegionId], int] = {}  # (source, target) -> end of the reservation
        self._outbox: list[tuple[StoreId, bytes]] = []
        self._now_ms = 0

    def merge_of(self, region_id: RegionId) -> str:
        """Describes the merge for which a region is reserved, "" if there is none."""
        for (source_id, target_id), until_ms in self._reserved.items():
            if region_id in (source_id, target_id) and until_ms > self._now_ms:
                return f"region {source_id} is about to be merged into region {target_id}"
        return ""

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Repeat questions, and refuse requests that have waited too long."""
        self._now_ms = now_ms
        self._reserved = {regions: until_ms for regions, until_ms in self._reserved.items() if until_ms > now_ms}
        for region_id, pending in tuple(self.pending.items()):
            source = self._replicas.get(region_id)
            pending.ticks += 1
            detail = self._refusal_by_now(source, pending, now_ms)
            if detail is not None:
                self._answer(region_id, detail, effects)
            elif source is not None and not source.frozen and pending.ticks % RETRY_TICKS == 0:
                self._ask_stores(source, pending)

    def _refusal_by_now(self, source: Replica | None, pending: PendingMerge, now_ms: int) -> errors.ErrorDetail | None:
        if now_ms >= pending.waiter.deadline_ms:
            region_id = pending.request.target if source is None else source.region_id
            return errors.OutcomeUnknown(region_id) if pending.proposed else errors.DeadlineExceeded(pending.waits_for)
        if source is not None and not pending.proposed and (not source.leads or source.term != pending.term):
            return source.not_leader()
        return None

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self.pending or self._outbox)

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Freeze the sources that have nothing left to wait for, and send questions and replies. Called in the first
        half of a pass."""
        for region_id, pending in tuple(self.pending.items()):
            if not pending.proposed:
                self._prepare(region_id, pending, effects)
        outbox = self._outbox
        self._outbox = []
        for store_id, frame in outbox:
            effects.to_store(store_id, frame)

    # ---- requests of clients ---------------------------------------------------------------------------------------

    def request(self, address: bytes, frame: Frame, effects: Effects, now_ms: int, now_us: int) -> None:
        """Handle a client's request."""
        region_id = RegionId(frame.region_id)
        if (request := decode_or_refuse(address, frame, decode_merge_request, effects)) is None:
            return
        source = self._replicas.get(region_id)
        refusal = self._refusal(region_id, request, source)
        if refusal is not None:
            if not is_redirect(refusal):
                self._attempts.failed(self._begin(address, region_id, request, now_ms), refusal_cause(refusal))
            refuse(address, frame, refusal, effects)
            return
        assert source is not None
        effects.pending[address, frame.request_id] = PendingRequest(frame.kind, now_us, frame.trace)
        waiter = Waiter(address, frame.request_id, now_ms + min(frame.deadline_ms, MERGE_MS_MAX))
        self._rounds += 1
        attempt = self._begin(address, region_id, request, now_ms)
        pending = self.pending[region_id] = PendingMerge(waiter, request, source.term, self._rounds, attempt)
        self._host.jobs.add(self)
        self._ask_stores(source, pending)

    def _begin(self, address: bytes, region_id: RegionId, request: MergeRequest, now_ms: int) -> Attempt:
        return self._attempts.begin(request_cause(address), now_ms, region=region_id, target=request.target)

    def _refusal(self, region_id: RegionId, request: MergeRequest, source: Replica | None) -> errors.ErrorDetail | None:
        if source is None:
            return errors.EpochNotMatch(region_id, self._merged_into(region_id))
        if request.epoch != source.region.epoch:
            return errors.EpochNotMatch(source.region_id, (source.region,))
        if not source.leads:
            return source.not_leader()
        if source.region_id in self.pending or source.frozen:
            return errors.ServerIsBusy("a merge of this region is under way")
        target = self._replicas.get(request.target)
        if target is None:
            return errors.InvalidArgument(
                DIFFERENT_WORKERS, f"merge: {self._different_workers()}, or the store has no region {request.target}"
            )
        if request.target_epoch != target.region.epoch:
            return errors.EpochNotMatch(source.region_id, (source.region, target.region))
        return refusal_of(source.region, target.region)

    def _different_workers(self) -> str:
        return f"the regions are on different workers of store {self._store_id}"

    # ---- the source is frozen --------------------------------------------------------------------------------------

    def _prepare(self, region_id: RegionId, pending: PendingMerge, effects: Effects) -> None:
        """Propose PrepareMerge as soon as all stores can merge the source, and none of its replicas lags too far."""
        source = self._replicas.get(region_id)
        target = self._replicas.get(pending.request.target)
        detail: errors.ErrorDetail | None = None
        if source is None or target is None:
            detail = errors.EpochNotMatch(region_id)
        elif (source.region.epoch, target.region.epoch) != (pending.request.epoch, pending.request.target_epoch):
            detail = errors.EpochNotMatch(region_id, (source.region, target.region))
        elif refusal := next((one for one in pending.replies.values() if one.fault and not one.temporary), None):
            detail = errors.InvalidArgument(
                DIFFERENT_WORKERS if refusal.different_workers else "target", f"merge: {refusal.fault}"
            )
        else:
            detail = refusal_of(source.region, target.region)
        if detail is not None:
            self._answer(region_id, detail, effects)
            return
        assert source is not None and target is not None
        pending.waits_for = self._obstacle(source, pending)
        if pending.waits_for or not source.leads:
            return
        command = PrepareMerge(target.region, LogIndex(lowest_match(source) + 1))
        pending.proposed = propose(self._host, source, command)

    def _obstacle(self, source: Replica, pending: PendingMerge) -> str:
        """The reason why the source's leader cannot freeze the source yet, or "" if it can."""
        silent = [store for store in self._other_stores(source.region) if store not in pending.replies]
        if silent:
            return f"merge: no answer from store {silent[0]}"
        faults = [one.fault for one in pending.replies.values() if one.fault]
        if faults:
            return f"merge: {faults[0]}"
        lowest = lowest_match(source)
        if not lowest or lowest < source.log.first_index() - 1 or source.log.bytes_behind(lowest) > LAG_BYTES_MAX:
            return f"merge: a replica of region {source.region_id} lags"
        return ""

    def _other_stores(self, region: Region) -> list[StoreId]:
        return [peer.store_id for peer in region.peers if peer.store_id != self._store_id]

    # ---- questions between stores ----------------------------------------------------------------------------------

    def _ask_stores(self, source: Replica, pending: PendingMerge) -> None:
        self._reserve(source.region_id, pending.request.target)
        question = encode_body(MergeCheckRequest(self._store_id, pending.request.target, pending.round))
        for store_id in self._other_stores(source.region):
            self._outbox.append((store_id, encode(Kind.PEER_MERGE, 0, source.region_id, question)))
        self._host.touch(source)

    def receive(self, frame: Frame) -> bool:
        """Handle a question from the leader of a source, or a reply to a question of this worker. Returns False if the
        frame is ignored."""
        source = self._replicas.get(RegionId(frame.region_id))
        if source is None:
            return False
        try:
            message = decode_merge_check(frame.body)
        except DECODE_ERRORS:
            return False
        if isinstance(message, MergeCheckRequest):
            if message.store_id not in self._other_stores(source.region):
                return False
            fault = self._check(source, message.target)
            apart = message.target not in self._replicas
            reply = MergeCheckReply(self._store_id, message.round, fault, apart, temporary=not apart)
            self._outbox.append((message.store_id, encode(Kind.PEER_MERGE, 0, source.region_id, encode_body(reply))))
            self._host.jobs.add(self)
        else:
            pending = self.pending.get(source.region_id)
            if pending is None or pending.round != message.round:
                return False
            pending.replies[message.store_id] = message
        self._host.touch(source)
        return True

    def _check(self, source: Replica, target_id: RegionId) -> str:
        """The reason why this store cannot merge the regions now. If the store can merge the regions, the result is
        "", and both regions are reserved."""
        target = self._replicas.get(target_id)
        if target is None:
            return self._different_workers()
        if State.RESTORING in (source.state, target.state):
            return f"store {self._store_id} installs a snapshot of one of the regions"
        if source.has_damaged_files:
            return f"store {self._store_id} has damaged files"
        if source.difference is not None or target.difference is not None:
            return "the replicas of one of the regions differ"
        self._reserve(source.region_id, target_id)
        return ""

    def _reserve(self, source_id: RegionId, target_id: RegionId) -> None:
        self._reserved[source_id, target_id] = self._now_ms + RESERVED_MS

    # ---- answers ---------------------------------------------------------------------------------------------------

    def merged(self, source_id: RegionId, target: Region, effects: Effects, now_ms: int) -> None:
        """Reply to the client after the target has taken the keys of the source on this store."""
        self._reserved = {regions: until_ms for regions, until_ms in self._reserved.items() if regions[0] != source_id}
        if source_id in self.pending:
            self._attempts.done(self.pending[source_id].attempt, now_ms)
            self._host.journal.add(REGION_EXTENDED, region=target.id, source=source_id)
            self._answer(source_id, MergeReply(target), effects)

    def region_changed(self, region_id: RegionId, effects: Effects) -> None:
        """Refuse the request if its source has changed other than by freezing, or if the merge was rolled back."""
        pending = self.pending.get(region_id)
        replica = self._replicas.get(region_id)
        if pending is None or replica is None or replica.frozen or replica.region.epoch == pending.request.epoch:
            return
        target = self._replicas.get(pending.request.target)
        regions = (replica.region,) if target is None else (replica.region, target.region)
        self._answer(region_id, errors.EpochNotMatch(region_id, regions), effects)

    def _answer(self, region_id: RegionId, outcome: MergeReply | errors.ErrorDetail, effects: Effects) -> None:
        """Reply to a request and forget it."""
        pending = self.pending.pop(region_id)
        if not isinstance(outcome, MergeReply):
            self._attempts.failed(pending.attempt, refusal_cause(outcome))
        if not pending.proposed:
            self._reserved.pop((region_id, pending.request.target), None)
        frame = reply_frame(outcome, pending.waiter.request_id, region_id)
        effects.reply(pending.waiter.address, pending.waiter.request_id, frame)


def refusal_of(source: Region, target: Region) -> errors.ErrorDetail | None:
    """The reason why two regions cannot be merged now, or None if they can. A temporary reason is ServerIsBusy."""
    fault = merge_fault(source, target)
    if fault and fault_passes(source, target):
        return errors.ServerIsBusy(f"merge: {fault}", BUSY_RETRY_MS)
    return errors.InvalidArgument("target", f"merge: {fault}") if fault else None


def lowest_match(source: Replica) -> LogIndex:
    """The last entry that is durable on all replicas, as far as their leader knows. 0 if the leader does not know the
    progress of one replica."""
    matches = source.node.match_indexes()
    return min((matches.get(peer.id, LogIndex(0)) for peer in source.region.peers), default=LogIndex(0))


def propose(host: ReplicaHost, replica: Replica, command: msgspec.Struct) -> bool:
    """Propose a step of a merge. Returns False if the step is not possible now. If a step is not possible, the caller
    tries again after a tick."""
    proposed = replica.proposals.propose_admin(encode_body(command), replica.region.epoch, Waiter(b"", 0, 0))
    if proposed:
        host.touch(replica)
    return proposed
