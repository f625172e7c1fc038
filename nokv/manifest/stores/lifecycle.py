"""Lets stores join and leave the cluster: answers the requests, and advances the stores step by step.

Joining and leaving take many small steps, some of them minutes apart. Only the leader of group 0 performs these steps.
A new leader continues from the replicated state and the store heartbeats, and repeats a step that was lost.

The rules are in `nokv.control.replicated.store_lifecycle` and `nokv.control.leader.voters`. The schedulers move the
replicas, and `membership` ends the process of a store that has left.
"""

from collections.abc import Callable, Container
from typing import Final

from nokv.config import NodeConfig
from nokv.control.cluster_view import kept_bytes_of
from nokv.control.leader.voters import (
    GroupZeroMembers,
    MemberStep,
    cause_of,
    next_steps,
    spread_voters,
    successor,
    surplus_voters,
)
from nokv.control.replicated.data_format import outdated_fault
from nokv.control.replicated.state import ControlState
from nokv.control.replicated.store_lifecycle import (
    STORE_ID_MAX,
    STORES_MAX,
    DecommissionContext,
    address_fault,
    decommission_fault,
)
from nokv.control.stores.heartbeats import NEVER_MS, Heartbeats
from nokv.events.attempts import Attempt, Attempts
from nokv.events.journal import Journal
from nokv.events.regions import MEMBERS
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, Proposal
from nokv.manifest.stores.labels import StoreLabels
from nokv.manifest.stores.runs import Runs
from nokv.proto import errors
from nokv.proto.control import ControlCommand, PutStore, StoreHeartbeat
from nokv.proto.fixed_texts import RECOVER_REMEDY
from nokv.proto.frame import Kind
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.region_changes import PeerChangeKind
from nokv.proto.stores import (
    LOST_NONCE_PREFIX,
    ChangeStore,
    DecommissionRequest,
    JoinRequest,
    ReadmitReply,
    ReadmitRequest,
    RegisterStore,
    StoreEvent,
    StoreInfo,
    StoreRecord,
    StoreRefusalReason,
    StoresReply,
    StoresRequest,
    StoreState,
    StoreView,
)
from nokv.proto.vitals import ABSENT_MS
from nokv.region.membership import change_fault, quorum_fault, remaining_changes, with_changes
from nokv.status.health import has_quorum
from nokv.workers.region_changes.causes import describe_changes, describe_members, refusal_cause
from nokv.workers.replica.replica import Replica

NO_MEMBER: Final = "none"
KEY_NOT_LISTED: Final = (
    "the key of this node is not in peers.allow; run on every node of the cluster, with its --curve-dir as DIR: "
    "nokv-node keygen allow DIR '{key}' --plane peer"
)
"""The refusal for a joining node with an unknown key. A node that has joined can send Raft messages to all stores, so
an operator must allow its key first."""
STEP_MS: Final = 500
"""Time between two changes of group 0's members. Within this time the previous change is applied or lost."""
HANDOVER_MS: Final = 10_000
"""Time between two attempts to transfer the leadership, if the leader must lose its vote so that the voters are spread
better over failure domains. Each attempt pauses the timestamps."""


class StoreLifecycle:
    """Joining and leaving, as seen by this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        cluster_id: ClusterId,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        runs: Runs,
        journal: Journal,
        *,
        now_ms: int,
        may_join: Callable[[str], bool] | None = None,
    ) -> None:
        """`may_join` returns whether a node with a given public key may become a store. It is None without CURVE."""
        self.settings = config.schedule
        """Can be replaced while the node runs."""
        self._voters_max: Final = config.manifest.voters_max
        self._cluster_id: Final = cluster_id
        self._own: Final = StoreId(config.node.store_id)
        self._state: Final = state
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._runs: Final = runs
        self._labels: Final = StoreLabels(state, heartbeats)
        self._since_ms: Final = now_ms
        self._may_join: Final = may_join
        self._attempts: Final = Attempts(journal, MEMBERS)
        self._member_change: tuple[MemberStep, Attempt] | None = None
        """The change of group 0's members whose end is not logged yet."""
        self._next_step_ms = self._next_handover_ms = 0
        self._reverted_stores: set[StoreId] = set()
        """Stores that have reported that their disk was rolled back. The next `tick` proposes to record this."""

    # ---- requests --------------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.JOIN: Handler(JoinRequest, self._join),
            Kind.DECOMMISSION: Handler(DecommissionRequest, self._decommission),
            Kind.READMIT_STORE: Handler(ReadmitRequest, self._readmit),
            Kind.STORE_LIST: Handler(StoresRequest, self._list_stores),
        }

    def _join(self, _call: ClientCall, request: JoinRequest) -> Proposal | errors.ErrorDetail:
        if not self._replica.leads:
            return self._replica.not_leader()
        if request.cluster_id not in (0, self._cluster_id):
            return errors.ClusterMismatch(ours=self._cluster_id, theirs=request.cluster_id)
        if request.store.id > STORE_ID_MAX:
            return errors.InvalidArgument("store", f"store id {request.store.id} is above {STORE_ID_MAX}")
        key = request.store.server_key
        wrong = address_fault(request.store)
        if wrong:
            return errors.InvalidArgument("store", wrong)
        if self._may_join is not None and not self._may_join(key):
            return errors.StoreRefused(
                request.store.id, StoreRefusalReason.KEY_NOT_LISTED, KEY_NOT_LISTED.format(key=key)
            )
        return Proposal(RegisterStore(request.store, request.nonce, request.known_format))

    def _decommission(self, call: ClientCall, request: DecommissionRequest) -> Proposal | errors.ErrorDetail:
        if not self._replica.leads:
            return self._replica.not_leader()
        store_id = request.store_id
        record = self._state.store_record(request.store_id)
        if request.cancel:
            return Proposal(ChangeStore(store_id, StoreEvent.CANCEL))

        if record is not None and record.state is StoreState.UP and not request.forced:
            others = [info.id for info in self._state.stores() if info.id != store_id]
            alive = frozenset(other for other in others if self._is_alive(other, call.now_ms))
            receivers = frozenset(other for other in alive if self._state_of(other) is StoreState.UP)
            leaving = frozenset(other for other in others if self._state_of(other) is not StoreState.UP)
            directory = tuple(self._state.directory)
            group_zero = self._replica.region
            context = DecommissionContext(receivers, alive, leaving)
            refused = decommission_fault(store_id, directory, group_zero, context)
            if refused is not None and not self._only_surplus_is_lost(refused, len(receivers)):
                return refused
        return Proposal(ChangeStore(store_id, StoreEvent.DECOMMISSION, request.forced))

    def _only_surplus_is_lost(self, refused: errors.StoreRefused, receivers: int) -> bool:
        """Whether a store may leave despite the refusal TOO_FEW_STORES, because enough stores remain for
        `schedule.replicas`. Only regions with more replicas than configured then lose a replica."""
        wanted = self.settings.replicas
        return refused.code == StoreRefusalReason.TOO_FEW_STORES and 0 < wanted <= receivers

    def _readmit(
        self, call: ClientCall, request: ReadmitRequest
    ) -> ReadmitReply | errors.NotLeader | errors.StoreRefused:
        """Whether a store whose disk was rolled back may start again: only when no Raft group relies on its old votes
        any more."""
        store_id = request.store_id
        record = self._state.store_record(request.store_id)
        if not self._replica.leads:
            return self._replica.not_leader()
        if record is None or record.nonce != request.nonce or self._state.store(store_id) is None:
            return errors.StoreRefused(
                store_id,
                StoreRefusalReason.UNKNOWN,
                f"store {store_id} is not in the cluster, or is registered with another data directory",
            )
        outdated = outdated_fault(store_id, known=request.known_format, cluster=self._state.data_format)
        if outdated is not None:
            return outdated
        is_copy = self._runs.is_copy(store_id, request.token, call.now_ms)
        if is_copy is None:
            return ReadmitReply(record.start.count, "another node may run with the same data")
        if is_copy:
            text = f"another node runs as store {store_id} with the same data"
            return errors.StoreRefused(store_id, StoreRefusalReason.COPIED, text)
        if not record.disk_reverted:
            self._reverted_stores.add(store_id)
            return ReadmitReply(record.start.count, "the control plane is recording that the disk was rolled back")
        return ReadmitReply(record.start.count, self._replicas_in_use(store_id))

    def _replicas_in_use(self, store_id: StoreId) -> str:
        """Describe the replicas of a store whose old votes still count, "" if there are none. Regions with only one
        voter are left out, because that voter cannot be removed."""
        shared = [region for region in self._state.directory if region.peer_on(store_id) and not _is_lone(region)]
        if shared:
            text = f"{len(shared)} replicas of the store must be removed from their regions"
            return text if self.settings.repair else f"{text}; schedule.repair is off, so remove the replicas by hand"
        in_group_zero = self._replica.region.peer_on(store_id)
        return "the store's replica of the control plane must be removed" if in_group_zero else ""

    def _list_stores(self, call: ClientCall, request: StoresRequest) -> StoresReply | errors.ErrorDetail:
        """List all stores as this leader sees them. A follower answers only if the request allows it."""
        if not self._replica.leads and not request.any_store:
            return self._replica.not_leader()
        shown = [
            store_id
            for store_id, record in self._state.store_records().items()
            if request.include_removed or record.state is not StoreState.TOMBSTONE
        ]
        return StoresReply(tuple(self._view(store_id, call.now_ms) for store_id in shown))

    def _view(self, store_id: StoreId, now_ms: int) -> StoreView:
        info = self._state.store(store_id) or StoreInfo(store_id, "", "")
        here = [region for region in self._state.directory if region.peer_on(store_id) is not None]
        leads = [region for region in here if self._state.directory.leader_of(region.id) == store_id]
        peer = self._replica.region.peer_on(store_id)
        seen = self._heartbeats.store(store_id)
        workers = () if seen is None else seen.heartbeat.node.workers
        record = self._state.store_record(store_id)
        return StoreView(
            info,
            self._state_of(store_id),
            self._silent_ms(store_id, now_ms),
            len(here),
            len(leads),
            NO_MEMBER if peer is None else peer.role.name.lower(),
            sum(worker.stats.map_used_bytes for worker in workers) if workers else -1,
            self._free_bytes(store_id),
            self._waiting_reason(store_id, here, now_ms),
            had_data=record is not None and (bool(record.nonce) or record.state is StoreState.TOMBSTONE),
            labels=self._labels.of(store_id),
        )

    def _free_bytes(self, store_id: StoreId) -> int:
        """Free space on the disk of a store by its last heartbeat, -1 if unknown."""
        seen = self._heartbeats.store(store_id)
        workers = () if seen is None else seen.heartbeat.node.workers
        return min((worker.stats.free_bytes for worker in workers if worker.stats.free_bytes >= 0), default=-1)

    def _waiting_reason(self, store_id: StoreId, here: list[Region], now_ms: int) -> str:
        """What a leaving store waits for, "" for other stores."""
        state = self._state_of(store_id)
        record = self._state.store_record(store_id)
        if record is not None and record.disk_reverted:
            return f"the disk was rolled back: {self._replicas_in_use(store_id) or 'the node may start again'}"
        if state not in (StoreState.LEAVING, StoreState.OFFLINE):
            return ""
        if here:
            return self._moves_waiting_reason(here, now_ms)
        if state is StoreState.LEAVING:
            return "the control plane is recording that the store is empty"
        return "the end of the node's process" if self._is_alive(store_id, now_ms) else "removal from the registry"

    def _moves_waiting_reason(self, regions: list[Region], now_ms: int) -> str:
        """Why these regions still have replicas on a leaving store."""
        alive = {store.id for store in self._state.stores() if self._is_alive(store.id, now_ms)}
        if stuck := sum(not has_quorum(region, alive) for region in regions):
            return f"{stuck} regions have no majority: start their nodes; if they are lost for good: {RECOVER_REMEDY}"

        examples = ", ".join(str(region.id) for region in regions[:3]) + (", ..." if len(regions) > 3 else "")
        text = f"{len(regions)} replicas must be moved (regions {examples})"
        if not self.settings.repair:
            return f"{text}; schedule.repair is off, so move the replicas by hand"
        if (needed_bytes := self._space_that_no_receiver_has()) is not None:
            return f"{text}, and no other store has {needed_bytes >> 20:,} MiB of free disk space"
        return text

    def _space_that_no_receiver_has(self) -> int | None:
        """The free bytes that a store needs to receive replicas, if all stores that stay have less. Otherwise None."""
        receivers = [store.id for store in self._state.stores() if self._state_of(store.id) is StoreState.UP]
        reports = filter(None, map(self._heartbeats.store, receivers))
        needed_bytes = kept_bytes_of(worker.stats for seen in reports for worker in seen.heartbeat.node.workers)
        if receivers and all(0 <= self._free_bytes(receiver) < needed_bytes for receiver in receivers):
            return needed_bytes
        return None

    # ---- steps of the leader ---------------------------------------------------------------------------------------

    def registry_update(self, heartbeat: StoreHeartbeat) -> list[ControlCommand]:
        """The command that updates the registry if a heartbeat contains another address, a new run, or the first
        nonce."""
        store_id = heartbeat.store.id
        known = self._state.store(store_id)
        record = self._state.store_record(store_id) or StoreRecord()
        is_new_run = heartbeat.start.count > 0 and heartbeat.start != record.start
        # If a store is marked as rolled back but a valid run sends heartbeats, the mark is cleared.
        is_back = record.disk_reverted and heartbeat.start.count > 0
        has_news = known != heartbeat.store or is_new_run or is_back or (bool(heartbeat.nonce) and not record.nonce)
        if known is None or not has_news:
            return []
        return [PutStore(heartbeat.store, heartbeat.nonce, heartbeat.start, disk_reverted=False if is_back else None)]

    def tick(self) -> list[ControlCommand]:
        """The commands for stores whose next state is due. Empty unless this replica leads."""
        if not self._replica.serves_reads:
            return []
        commands: list[ControlCommand] = []
        for store_id in sorted(self._reverted_stores):
            info = self._state.store(store_id)
            commands += [] if info is None else [PutStore(info, disk_reverted=True)]
        self._reverted_stores.clear()
        for store_id, record in self._state.store_records().items():
            if record.state not in (StoreState.LEAVING, StoreState.OFFLINE) or not self._is_empty(store_id):
                continue
            if record.state is StoreState.LEAVING:
                commands.append(ChangeStore(store_id, StoreEvent.EMPTIED))
            elif self._replica.region.peer_on(store_id) is None:
                commands.append(ChangeStore(store_id, StoreEvent.REMOVED))
        return commands

    def member_step(self, now_ms: int) -> MemberStep | None:
        """The next change of group 0's members, if this replica leads and one is due."""
        if not self._replica.serves_reads or self._replica.region.joint or now_ms < self._next_step_ms:
            return None
        self._next_step_ms = now_ms + STEP_MS
        gone_ms = int(self.settings.store_gone_s * 1000)
        members = self._members(now_ms)
        answering = {peer.id for peer in members.region.peers if members.is_alive(peer.store_id)}
        for step in next_steps(members, voters_max=self._voters_max, gone_ms=gone_ms):
            refused = change_fault(members.region, step, peers_max=STORES_MAX)
            if refused is not None or quorum_fault(with_changes(members.region, step), answering):
                continue
            if self._promotes_silent_learner(step):
                self._next_step_ms = now_ms  # a live learner responds within a tick
                return None
            self._log_member_step(step, cause_of(step, members, gone_ms), now_ms)
            return step
        return None

    def _promotes_silent_learner(self, step: MemberStep) -> bool:
        """Raft notices a dead learner within an election timeout, while its store counts as alive for some seconds."""
        progress = self._replica.node.status().progress
        return any(one.kind is PeerChangeKind.PROMOTE and not progress[one.peer_id].recent_active for one in step)

    def _log_member_step(self, step: MemberStep, cause: str, now_ms: int) -> None:
        if self._member_change is not None:
            earlier, attempt = self._member_change
            if earlier == step:
                return
            self._attempts.failed(attempt, "another change is more urgent; this change may still take effect")
        attempt = self._attempts.begin(cause, now_ms, region=self._replica.region_id, change=describe_changes(step))
        self._member_change = step, attempt

    def follow_members(self, now_ms: int) -> None:
        """Log the end of the last `member_step`. Called after entries were applied."""
        if self._member_change is None:
            return
        step, attempt = self._member_change
        region = self._replica.region
        if not remaining_changes(region, step) and not region.joint:
            self._attempts.done(attempt, now_ms, members=describe_members(region))
            self._member_change = None
        elif not self._replica.leads:
            self._attempts.failed(attempt, refusal_cause(errors.OutcomeUnknown(region.id)))
            self._member_change = None

    def successor(self, now_ms: int) -> StoreId | None:
        """The store that should take the leadership of group 0 from this one, None if this store can keep it or no
        other store can take it."""
        if not self._replica.leads:
            return None
        members = self._members(now_ms)
        degraded = self._heartbeats.degraded_disks()
        return successor(members, degraded) or self._successor_of_surplus(members, degraded, now_ms)

    def _successor_of_surplus(
        self, members: GroupZeroMembers, degraded: Container[StoreId], now_ms: int
    ) -> StoreId | None:
        """The next leader, if this store is the last voter that must be demoted to spread the voters better over
        failure domains."""
        if not members.labels or now_ms < self._next_handover_ms:
            return None
        wanted = spread_voters(members, voters_max=self._voters_max, gone_ms=int(self.settings.store_gone_s * 1000))
        is_surplus = surplus_voters(members, wanted) == {self._own}
        self._next_handover_ms = now_ms + (HANDOVER_MS if is_surplus else STEP_MS)
        return next((store_id for store_id in wanted if store_id not in degraded), None) if is_surplus else None

    def others_leaving(self) -> list[StoreId]:
        """The other voters of group 0 that are about to lose their votes, and so would not keep the leadership."""
        voters = (peer.store_id for peer in self._replica.region.peers if peer.role is PeerRole.VOTER)
        return [id_ for id_ in voters if id_ != self._own and self._state_as_voter(id_) is not StoreState.UP]

    def _state_as_voter(self, store_id: StoreId) -> StoreState:
        """The state that decides whether a store may vote in group 0. A store whose disk was rolled back counts as
        OFFLINE, so that it loses its vote."""
        record = self._state.store_record(store_id) or StoreRecord()
        return StoreState.OFFLINE if record.disk_reverted else record.state

    def _members(self, now_ms: int) -> GroupZeroMembers:
        stores = [info.id for info in self._state.stores()]
        ages = {store_id: self._silent_ms(store_id, now_ms) for store_id in stores}
        # A store without any heartbeat has been silent at least since this process started, and never counts as alive.
        never_ms = max(ABSENT_MS, now_ms - self._since_ms)
        silent_ms = {store_id: never_ms if age == NEVER_MS else age for store_id, age in ages.items()}
        replica = self._replica
        states = {store_id: self._state_as_voter(store_id) for store_id in stores}
        return GroupZeroMembers(
            self._own,
            replica.region,
            states,
            silent_ms,
            replica.node.match_indexes(),
            replica.log.last_index(),
            self._labels.all(),
            self.settings.leader_zone,
        )

    # ---- states of stores ------------------------------------------------------------------------------------------

    @property
    def can_end(self) -> bool:
        """Whether this store can end: it has left, or it is leaving and has no replica and no vote any more."""
        state = self._state_of(self._own)
        peer = self._replica.region.peer_on(self._own)
        votes = peer is not None and peer.role is not PeerRole.LEARNER
        ready = state is StoreState.OFFLINE and not votes and self._is_empty(self._own)
        return state is StoreState.TOMBSTONE or ready

    def is_lost(self, store_id: StoreId) -> bool:
        """Whether `nokv-node recover` has declared a store lost."""
        record = self._state.store_record(store_id)
        return record is not None and record.nonce.startswith(LOST_NONCE_PREFIX)

    def is_gone(self, store_id: StoreId) -> bool:
        """Whether a store has left the cluster."""
        return self._state_of(store_id) is StoreState.TOMBSTONE

    def _state_of(self, store_id: StoreId) -> StoreState:
        """The state of a store. An unregistered store counts as UP. For example, this store is not registered until it
        gets its first snapshot of group 0."""
        record = self._state.store_record(store_id)
        return StoreState.UP if record is None else record.state

    def _is_empty(self, store_id: StoreId) -> bool:
        return all(region.peer_on(store_id) is None for region in self._state.directory)

    def _is_alive(self, store_id: StoreId, now_ms: int) -> bool:
        return 0 <= self._silent_ms(store_id, now_ms) < ABSENT_MS

    def _silent_ms(self, store_id: StoreId, now_ms: int) -> int:
        seen = self._heartbeats.store(store_id)
        return NEVER_MS if seen is None else max(0, now_ms - seen.seen_ms)


def _is_lone(region: Region) -> bool:
    """Whether a region has only one voter."""
    return sum(peer.role is not PeerRole.LEARNER for peer in region.peers) == 1
