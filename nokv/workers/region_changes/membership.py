"""Handles requests for changes of a region's members, from their arrival at the region's leader to the reply and the
steps that follow a change.

Whether a change is possible depends on things that only the leader knows: ids from group 0, the progress of a learner,
and which voters reply. So a request waits at the leader until the change is possible. After a short time, a waiting
request is refused with the reason.

- Each region has at most one pending change. Each request gets one reply: the new description of the region, or
  a refusal.
- A leader that would lose its vote transfers its leadership first. After the transfer, the client repeats its
  request at the new leader.
- The leader reports a removal, to the removed replica and to the directory, only when a majority of the
  remaining voters durably knows that the removal is committed. Before that, the voters could forget the removal in a
  crash, and would need the vote of a replica that no longer exists.
- Raft leaves a joint configuration by itself. If the proposal to leave a joint configuration is lost, the
  leader repeats it. So a region stays joint only while one of the two majorities is missing. If a region stays
  joint, a voter of the missing majority must be repaired, because only this majority can prove which entries
  were committed.

The rules are in nokv.region.membership. Changes of several steps are planned by clients and by group 0's schedulers.
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import MEMBERS
from nokv.proto import errors
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, LogIndex, PeerId, RegionId, StoreId, Term
from nokv.proto.raft import ConfChangeV2
from nokv.proto.region import Region
from nokv.proto.replication.region_changes import (
    ChangePeersReply,
    ChangePeersRequest,
    ChangeRefusalReason,
    PeerChange,
    PeerChangeKind,
    PeerIdsRequest,
    PeerRemoved,
    decode_change_request,
    decode_ids_grant,
)
from nokv.raft import ProposalDropped
from nokv.raft.peers.progress import Flow
from nokv.region.membership import Fault, change_fault, quorum_fault, remaining_changes, takes_vote_of, with_changes
from nokv.workers.base.disk_reserve import DiskReserve
from nokv.workers.base.effects import Effects, ask_control_plane
from nokv.workers.base.pending_request import PendingRequest
from nokv.workers.region_changes.causes import (
    describe_changes,
    describe_members,
    is_from_scheduler,
    is_redirect,
    is_usual_wait,
    refusal_cause,
    request_cause,
)
from nokv.workers.replica.conf_changes import propose_change
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import reply_frame
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.requests import decode_or_refuse, refuse

WAIT_MS_MAX: Final = 1500
"""Longest time that a request waits until it can be proposed. This is longer than an election timeout plus a heartbeat
interval, so all live voters have replied by then. For conditions that take longer, such as a snapshot for a learner,
the client repeats the request."""

OUTCOME_MS_MAX: Final = 3000
"""Longest time that a request waits for the outcome after it was proposed."""

CAUGHT_UP_ENTRIES: Final = 256
"""Maximum number of entries that a learner may lack when it is promoted. The learner can receive this many entries in
one or two round trips."""
CAUGHT_UP_TICKS: Final = 3
"""Number of consecutive ticks in which the learner must lack at most CAUGHT_UP_ENTRIES entries. This shows that the
learner keeps up with the current writes. A learner that lacks no entry need not wait for these ticks."""

RETRY_TICKS: Final = 5
"""Ticks after which a request or a proposal without effect is repeated."""

_IDS_PER_CHANGE: Final = 1
"""Number of ids that a change requests. A split requests more ids, so the number shows whether group 0's reply belongs
to a change or to a split."""


class _PendingChange:
    """A change that a client waits for. Times are monotonic milliseconds."""

    def __init__(
        self, waiter: Waiter, request: ChangePeersRequest, term: Term, propose_until_ms: int, attempt: Attempt
    ) -> None:
        self.attempt: Final = attempt
        self.waiter: Final = waiter
        self.request: Final = request
        self.term: Final = term
        self.propose_until_ms: Final = propose_until_ms
        self.peer_id = PeerId(0)
        """The id of the learner that is added. 0 until group 0 has allocated one."""
        self.caught_up_ticks = 0
        self.ticks = 0
        self.proposed = False

    @property
    def adds_learner(self) -> bool:
        return any(change.kind is PeerChangeKind.ADD_LEARNER for change in self.request.changes)

    def describe(self) -> str:
        """Describe the pending change and how long it may still take, for another client that has to wait."""
        steps = describe_changes(self.request.changes, "store")
        longest_s = (WAIT_MS_MAX + OUTCOME_MS_MAX) / 1000
        return f"another change is under way ({steps}), for {longest_s:g} s at most"


class _UnreportedRemoval:
    """A removal of replicas that is reported only after a majority of the remaining voters durably knows of it."""

    def __init__(self, replica: Replica, before: Region) -> None:
        self.before: Final = before
        self.term: Final = replica.term
        self.index: Final = replica.log.last_index()
        """The end of the log when the removal was applied. When a later entry is committed, followers know that the
        removal is committed."""
        self.removed: Final = tuple(peer for peer in before.peers if replica.region.peer(peer.id) is None)


class MembershipChanges:
    """All membership changes of the regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        replicas: Mapping[RegionId, Replica],
        obstacle: Callable[[Replica], str],
        touch: Callable[[Replica], None],
        reserve: DiskReserve,
        journal: Journal,
    ) -> None:
        """Begin without any pending changes.

        Args:
            obstacle: describes another pending change of the region, or returns "" if there is none.
            touch: includes a replica in the next pass of the loop.
        """
        self._store_id: Final = StoreId(config.node.store_id)
        self._replicas: Final = replicas
        self._obstacle: Final = obstacle
        self._touch: Final = touch
        self._reserve: Final = reserve
        self._attempts: Final = Attempts(journal, MEMBERS)

        self._pending: dict[RegionId, _PendingChange] = {}
        self._joint: dict[RegionId, int] = {}  # region in a joint configuration -> ticks since it became joint
        self._removals: dict[RegionId, _UnreportedRemoval] = {}
        # The last id that each region has used. A reply of group 0 may arrive twice, and its id must not be used again.
        self._last_id: dict[RegionId, PeerId] = {}

    def is_busy(self, replica: Replica) -> bool:
        """Whether a region must stay awake and in this worker because of a change."""
        region_id = replica.region_id
        return region_id in self._pending or region_id in self._joint or region_id in self._removals

    def published_region(self, replica: Replica) -> Region:
        """The description to report. It includes removed replicas until a majority knows of their removal."""
        removal = self._removals.get(replica.region_id)
        return replica.region if removal is None else removal.before

    # ---- requests --------------------------------------------------------------------------------------------------

    def request(self, address: bytes, frame: Frame, effects: Effects, now_ms: int, now_us: int) -> None:
        """Handle a request of a client or a scheduler."""
        region_id = RegionId(frame.region_id)
        if (request := decode_or_refuse(address, frame, decode_change_request, effects)) is None:
            return
        replica = self._replicas.get(region_id)
        refusal = self._refusal(region_id, request, replica)
        if refusal is not None and not is_redirect(refusal):
            self._attempts.failed(self._begin(address, region_id, request, now_ms), refusal_cause(refusal))
        if refusal is not None or replica is None:
            refuse(address, frame, refusal or errors.EpochNotMatch(region_id), effects)
            return
        self._touch(replica)
        if not remaining_changes(replica.region, request.changes) and (request.changes or not replica.region.joint):
            effects.reply_untracked(address, reply_frame(ChangePeersReply(replica.region), frame.request_id, region_id))
            return
        effects.pending[address, frame.request_id] = PendingRequest(frame.kind, now_us, frame.trace)
        waiter = Waiter(address, frame.request_id, now_ms + min(frame.deadline_ms, WAIT_MS_MAX + OUTCOME_MS_MAX))
        propose_until_ms = min(now_ms + WAIT_MS_MAX, waiter.deadline_ms)
        attempt = self._begin(address, region_id, request, now_ms)
        pending = self._pending[region_id] = _PendingChange(waiter, request, replica.term, propose_until_ms, attempt)
        self._advance(replica, pending, effects, now_ms, ticked=False)

    def _begin(self, address: bytes, region_id: RegionId, request: ChangePeersRequest, now_ms: int) -> Attempt:
        change = describe_changes(request.changes)
        return self._attempts.begin(request_cause(address), now_ms, region=region_id, change=change)

    def _refusal(
        self, region_id: RegionId, request: ChangePeersRequest, replica: Replica | None
    ) -> errors.ErrorDetail | None:
        if replica is None:
            return errors.EpochNotMatch(region_id)
        if not replica.leads:
            return replica.not_leader()
        if request.epoch != replica.region.epoch:
            return errors.EpochNotMatch(region_id, (replica.region,))
        other = self._pending.get(region_id)
        if other is not None:
            return errors.ChangeRefused(region_id, ChangeRefusalReason.PENDING, other.describe())
        return None

    # ---- a pending change ------------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Advance pending changes, leave joint configurations, and report removals."""
        for region_id, pending in tuple(self._pending.items()):
            replica = self._replicas.get(region_id)
            if replica is None:
                self._answer(region_id, errors.EpochNotMatch(region_id), effects)
            else:
                self._advance(replica, pending, effects, now_ms, ticked=True)
        for region_id in tuple(self._joint):
            self._leave_joint(region_id)
        for region_id, removal in tuple(self._removals.items()):
            self._report_removal(region_id, removal, effects)

    def _advance(
        self, replica: Replica, pending: _PendingChange, effects: Effects, now_ms: int, *, ticked: bool
    ) -> None:
        """Take the next step of a change: wait, propose or reply. `ticked` says whether a tick has passed."""
        region = replica.region
        region_id = replica.region_id
        pending.ticks += ticked
        if region.epoch != pending.request.epoch:
            self._finish(replica, pending, effects, now_ms)
        elif not replica.leads or replica.term != pending.term:
            detail = errors.OutcomeUnknown(region_id) if pending.proposed else replica.not_leader()
            self._answer(region_id, detail, effects)
        elif pending.proposed:
            if now_ms >= pending.waiter.deadline_ms:
                self._answer(region_id, errors.OutcomeUnknown(region_id), effects)
            elif pending.ticks % RETRY_TICKS == 0 and replica.applied == replica.log.last_index():
                pending.proposed = False  # Raft could not take the change and has replaced it by an empty entry
        else:
            fault = self._fault(replica, pending, ticked=ticked)
            if fault is None:
                pending.proposed = self._propose(replica, pending)
            elif fault.why is ChangeRefusalReason.IMPOSSIBLE or now_ms >= pending.propose_until_ms:
                self._answer(region_id, errors.ChangeRefused(region_id, fault.why, fault.text), effects)
            elif fault.why is ChangeRefusalReason.LEADER:
                self._transfer_leadership(replica, pending)
            elif not pending.peer_id and pending.adds_learner and (not ticked or pending.ticks % RETRY_TICKS == 0):
                self._request_id(replica, pending, effects)

    def _finish(self, replica: Replica, pending: _PendingChange, effects: Effects, now_ms: int) -> None:
        """Reply to a request whose region has another epoch now, because of this change or of another one."""
        region = replica.region
        changes = pending.request.changes
        remaining = remaining_changes(region, changes)
        done = not changes or not remaining or (pending.proposed and region.joint)
        if done:
            self._attempts.done(pending.attempt, now_ms, members=describe_members(region))
            self._answer(replica.region_id, ChangePeersReply(region), effects)
        else:
            self._answer(replica.region_id, errors.EpochNotMatch(replica.region_id, (region,)), effects)

    def _fault(self, replica: Replica, pending: _PendingChange, *, ticked: bool) -> Fault | None:
        """The reason why the change cannot be proposed, or cannot be proposed yet. None if the change
        can be proposed."""
        changes = self._with_peer_ids(replica, pending)
        if not pending.request.changes:
            return None if replica.region.joint else Fault(ChangeRefusalReason.IMPOSSIBLE, "the region is not joint")
        fault = change_fault(replica.region, changes)
        if fault is not None:
            return fault
        if replica.region_id in self._removals:
            return Fault(
                ChangeRefusalReason.PENDING,
                "a majority has not confirmed the last change yet, which takes a few round trips",
            )
        if obstacle := self._obstacle(replica):
            return Fault(ChangeRefusalReason.PENDING, obstacle)
        if not replica.serves_reads or not replica.has_timestamp_floor:
            return Fault(
                ChangeRefusalReason.NOT_READY, f"store {self._store_id} has just been elected and does not serve yet"
            )
        after = with_changes(replica.region, changes)
        progress = replica.node.status().progress
        answering = {replica.peer_id, *(id for id, one in progress.items() if one.recent_active)}
        behind = {id for id, one in progress.items() if one.match < replica.commit and id != replica.peer_id}
        # lagging replicas on exhausted disks would ignore the change
        answering -= behind & self._reserve.exhausted_peers(after)
        fault = self._learner_fault(replica, pending, ticked=ticked) or quorum_fault(after, answering)
        if fault is not None:
            return fault
        if takes_vote_of(replica.peer_id, after):
            return Fault(
                ChangeRefusalReason.LEADER,
                f"store {self._store_id} leads the region and transfers its leadership first",
            )
        if pending.adds_learner and not pending.peer_id:
            return Fault(
                ChangeRefusalReason.NOT_READY, "the control plane has not allocated an id for the new replica yet"
            )
        return None

    def _learner_fault(self, replica: Replica, pending: _PendingChange, *, ticked: bool) -> Fault | None:
        """The reason why a learner cannot be promoted yet: it lacks too many entries, or does not respond. None if
        the learner can be promoted."""
        progress = replica.node.status().progress
        for change in pending.request.changes:
            learner = replica.region.peer_on(change.store_id)
            if change.kind is not PeerChangeKind.PROMOTE or learner is None:
                continue
            one = progress.get(learner.id)
            match = LogIndex(0) if one is None or one.flow is not Flow.REPLICATE else one.match
            missing = replica.log.last_index() - match
            close = match and missing <= CAUGHT_UP_ENTRIES
            pending.caught_up_ticks = pending.caught_up_ticks + ticked if close else 0
            if missing and pending.caught_up_ticks < CAUGHT_UP_TICKS:
                lacks = f"{missing} entries of the log" if match else "the region's data"
                text = f"the replica on store {change.store_id} still lacks {lacks}"
                return Fault(ChangeRefusalReason.NOT_CAUGHT_UP, text)
            if one is None or not one.recent_active:
                # A dead learner of an idle region lacks no entry. Its vote would only raise the quorum.
                return Fault(ChangeRefusalReason.NOT_CAUGHT_UP, f"store {change.store_id} has not answered lately")
        return None

    def _with_peer_ids(self, replica: Replica, pending: _PendingChange) -> tuple[PeerChange, ...]:
        """The requested changes with the ids of the replicas. The id of a new replica is 0 until group 0 has allocated
        it."""
        changes = []
        for change in pending.request.changes:
            known = replica.region.peer_on(change.store_id)
            peer_id = known.id if known is not None else pending.peer_id
            changes.append(msgspec.structs.replace(change, peer_id=peer_id))
        return tuple(changes)

    def _propose(self, replica: Replica, pending: _PendingChange) -> bool:
        if not pending.request.changes:
            self._joint[replica.region_id] = 0
            self._leave_joint(replica.region_id)
            return True
        return propose_change(replica.region, self._with_peer_ids(replica, pending), replica.node, replica.proposals)

    def _transfer_leadership(self, replica: Replica, pending: _PendingChange) -> None:
        """Transfer the leadership to a voter that keeps its vote."""
        if pending.ticks % RETRY_TICKS:
            return
        after = with_changes(replica.region, self._with_peer_ids(replica, pending))
        candidates = tuple(peer for peer in replica.region.peers if not takes_vote_of(peer.id, after))
        successor = replica.transfer_target(msgspec.structs.replace(replica.region, peers=candidates))
        if successor is not None:
            replica.transfer_leader(successor, "this replica is to be removed")

    # ---- ids of new replicas ---------------------------------------------------------------------------------------

    def _request_id(self, replica: Replica, pending: _PendingChange, effects: Effects) -> None:
        request = PeerIdsRequest(self._store_id, replica.region_id, replica.term, _IDS_PER_CHANGE)
        frame = encode(Kind.PEER_IDS, 0, GROUP_ZERO, encode_body(request))
        ask_control_plane(frame, replica.region, self._store_id, pending.ticks // RETRY_TICKS, effects)

    def receive_grant(self, frame: Frame, effects: Effects, now_ms: int) -> bool:
        """Handle ids from group 0. Returns False if the ids are not for a change of members."""
        try:
            region_id = RegionId(frame.region_id)
            grant = decode_ids_grant(frame.body)
        except DECODE_ERRORS:
            return False
        if grant.count != _IDS_PER_CHANGE:
            return False
        pending = self._pending.get(region_id)
        new = grant.first > self._last_id.get(region_id, 0)
        if pending is not None and new and not pending.peer_id and grant.term == pending.term:
            pending.peer_id = self._last_id[region_id] = PeerId(grant.first)
            if (replica := self._replicas.get(region_id)) is not None:
                self._advance(replica, pending, effects, now_ms, ticked=False)
                self._touch(replica)
        return True

    # ---- after a change --------------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """Track a replica that this worker serves from now on."""
        if replica.region.joint:
            self._joint[replica.region_id] = 0

    def applied(self, before: Region, replica: Replica, effects: Effects, now_ms: int) -> None:
        """Handle a membership change that a replica has applied. `before` is the region without this change."""
        region = replica.region
        if region.joint:
            self._joint[region.id] = 0
        else:
            self._joint.pop(region.id, None)
        pending = self._pending.get(region.id)
        if pending is not None:
            self._advance(replica, pending, effects, now_ms, ticked=False)
        removal = _UnreportedRemoval(replica, before)
        if replica.leads and removal.removed:
            self._removals[region.id] = removal
            replica.propose_empty()
            self._touch(replica)

    def _report_removal(self, region_id: RegionId, removal: _UnreportedRemoval, effects: Effects) -> None:
        """Notify the removed replicas and publish the new description of the region, as soon as a majority durably
        knows of the removal.

        If PeerRemoved is lost, the manifest on the removed replica's store finds the removal in the directory and sends
        PeerRemoved to its worker. If the leader changes before this report, the new leader reports the region when its
        own first entry is committed. That commit also proves that a majority knows of the removal.
        """
        replica = self._replicas.get(region_id)
        leads = replica is not None and replica.leads and replica.term == removal.term
        if replica is not None and leads and replica.commit <= removal.index:
            if replica.log.last_index() <= removal.index:
                replica.propose_empty()
                self._touch(replica)
            return
        del self._removals[region_id]
        if replica is None:
            return
        replica.note_status_change()
        self._touch(replica)
        if leads:
            for peer in removal.removed:
                frame = encode(Kind.PEER_REMOVED, 0, region_id, encode_body(PeerRemoved(peer.id, replica.region)))
                effects.to_store(peer.store_id, frame)

    def _leave_joint(self, region_id: RegionId) -> None:
        """Propose to leave a joint configuration, if Raft's own proposal had no effect for some ticks."""
        replica = self._replicas.get(region_id)
        if replica is None or not replica.region.joint:
            del self._joint[region_id]
            return
        self._joint[region_id] += 1
        if self._joint[region_id] % RETRY_TICKS or not replica.leads or replica.applied != replica.log.last_index():
            return
        try:
            replica.node.propose_conf_change(ConfChangeV2())
        except ProposalDropped:
            return
        self._touch(replica)

    # ---- answers ---------------------------------------------------------------------------------------------------

    def _answer(self, region_id: RegionId, outcome: ChangePeersReply | errors.ErrorDetail, effects: Effects) -> None:
        pending = self._pending.pop(region_id)
        waiter = pending.waiter
        if not isinstance(outcome, ChangePeersReply) and not (
            is_from_scheduler(waiter.address) and is_usual_wait(outcome)
        ):
            self._attempts.failed(pending.attempt, refusal_cause(outcome))
        effects.reply(waiter.address, waiter.request_id, reply_frame(outcome, waiter.request_id, region_id))
