"""Hibernation: idle replicas get no ticks, and idle regions send no messages.

A cluster can have thousands of regions, but only a few busy ones. The cost of a region must depend on its load.

In short, each worker sends *group heartbeats*: one message to each other store, for all its Raft groups together. For
an idle region, they replace Raft's heartbeats. They keep the followers from campaigning, and renew the leader's lease.
The followers hibernate first, and then the leader. A replica wakes up when it has work, or when the heartbeats stop.

"Leases" below explains why reads stay correct, and "Elections" why a failed leader is still replaced. "Commit indexes"
and "Steady leaders" only save CPU time. The docstring of `Hibernation` names the method for each step.

Followers. A leader sends SLEEP_REQUEST to its followers. A follower that agrees replies with SLEEP_READY. After
SLEEP_READY, the follower treats all group heartbeats of the leader's worker (store_heartbeats.py) as heartbeats of its
leader, so it needs no ticks. A hibernating follower still accepts and acknowledges entries. SLEEP_REQUEST contains the
commit index, and SLEEP_READY repeats this index.

Leaders. A leader needs ticks while it has waiting requests, a follower that lacks entries, or a follower that does not
hibernate. A hibernating leader answers reads as long as group heartbeats renew its lease (see "Leases").

Commit indexes. While many regions are written, a leader may hibernate before its followers know that its last writes
are committed. The next append carries the commit index to the followers. If no append follows, the leader wakes up to
send the index after ANNOUNCE_TICKS, or when a follower reads.

Steady leaders. While a region is written, its appends do the work of ticks: they carry the commit index, and their
acknowledgements show that the followers are alive. So a worker with several written regions skips most ticks of a
leader whose followers hibernate and keep up. In place of a skipped tick, the leader only sends the entries that it has
held back for batching.

Waking up. After each pass, each replica that was visited gets ticks again if it needs them (`update`).

- A follower wakes up and sends WAKE to its leader when it gets a message for the region, such as a vote request, from
  anyone but the leader of its current term.
- A follower wakes up without sending WAKE when the leader's worker has restarted, or was silent for an election
  timeout less one tick.
- A leader wakes up when a follower sends WAKE, when the worker of a hibernating follower was silent or has
  restarted, and when a silent store returns whose follower is not hibernating.
- A leader may hibernate without the agreement of followers on silent stores. These followers send WAKE when they start,
  and the leader notices when their store returns.

Leases. A voter ignores vote requests until an election timeout has passed since it heard from its leader. For a
hibernating follower, heartbeats of the leader's worker count as messages of the leader. When the follower wakes up, its
election timer is set to the ticks since the last heartbeats, or since the last message of its leader if that was later.
The timer never counts more ticks than have passed. Stores echo heartbeats, so the leader knows the newest heartbeats
that a quorum of hibernating voters has received. Its lease counts from the time at which its worker sent those
heartbeats (`lease_from_ms`).

A follower counts for such a renewal of the lease only while it hibernates. So each heartbeat of a worker says how often
its followers have woken up. The leader's worker compares this number with the number of WAKE messages that it has
received. The numbers differ if a WAKE was lost, or if a follower woke up without sending WAKE. The leader then no
longer assumes that any follower of that worker hibernates. Heartbeats that arrive after newer ones are ignored.
Heartbeats that a follower received before it began to hibernate also count for the lease: a hibernating follower is in
the leader's term, so it has not voted in a later term.

Elections. If the process of a leader fails or is disconnected, no heartbeats arrive. The followers of this leader wake
up and campaign as if the last group heartbeats had been a Raft heartbeat. So the election begins at most one heartbeat
interval later than without hibernation.

Followers cannot tell from group heartbeats that their leader has stepped down, because its worker keeps sending them.
The former leader may also be unable to wake them by a campaign. So the former leader sends WAKE to all other replicas
at its next tick, and again after each election timeout until it knows a leader. A replica that starts sends WAKE to all
other replicas too. If the replica was the leader before its restart, the other replicas must no longer rely on it. If
the replica was a follower, its leader must send heartbeats to it. If these WAKE messages are lost, the started replica
campaigns, which wakes all other replicas. A leader that is stopped for a move to another worker sends WAKE at once and
in each tick.

Each replica is either in `awake` or in `_hibernating`, and gets ticks only in `awake`. Hibernation changes no rule of
Raft: missing ticks are like those of a slow machine. With `hibernate_ticks` 0, no replica hibernates.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from nokv.config import NodeConfig
from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.raft import NO_INDEX, Message, MessageType
from nokv.proto.region import Peer, PeerRole, RegionState
from nokv.proto.replication.group_heartbeats import GroupHeartbeats, GroupMessage, GroupMessageKind
from nokv.workers.base.effects import Effects
from nokv.workers.hibernation.store_heartbeats import RemoteWorker, StoreHeartbeats, message_of
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import Activity, State

IN_USE_TICKS: Final = 10
"""Number of ticks for which group heartbeats stay as frequent as Raft heartbeats, after they have renewed a lease for a
read.

The higher frequency keeps the lease valid for further reads.
"""

ANNOUNCE_TICKS: Final = 10
"""Longest time for which a hibernating leader postpones sending its commit index to its followers.

Sending the index after each write takes a fifth of the workers' time in `python -m ops.bench.scaling.many_regions`.
"""
MANY_REGIONS: Final = 32
"""Leaders delay sending their commit index only if their worker has at least this many recently used replicas."""

STEADY_TICKS: Final = 5
"""A leader is *steady* while its region gets writes and its hibernating followers keep up (`_is_steady`).

Such a leader gets only one in this many ticks, and is no longer steady after this many ticks without a write.
"""
STEADY_REGIONS_MIN: Final = 4
"""A worker skips the ticks of steady leaders only if at least this many replicas are awake (`python -m
ops.bench.scaling.replicated`).
"""

ACCEPTED_HIBERNATING: Final = frozenset({MessageType.APP, MessageType.HEARTBEAT, MessageType.READ_INDEX_RESP})
"""Messages of the leader that do not wake a hibernating follower."""


@dataclass(slots=True, eq=False)
class FollowedLeader:
    """What a hibernating follower knows about its leader. The follower treats group heartbeats of the leader's worker
    as heartbeats of the leader."""

    leader: PeerId
    term: Term
    remote: RemoteWorker
    """The leader's worker."""
    heard_ms: int
    """Time at which the last message of the leader itself arrived."""


@dataclass(slots=True, eq=False)
class HibernatingFollower:
    """A hibernating follower, which knows that all entries up to `commit` are committed."""

    remote: RemoteWorker
    commit: LogIndex
    votes: bool


class LedGroup:
    """What a leader knows about its followers, for one term and one set of members."""

    __slots__ = (
        "conf_ver",
        "hibernating",
        "last_index",
        "next_request_at",
        "notified_absent",
        "others",
        "quorum",
        "requested_commit",
        "term",
        "ticked_at",
        "wake_at",
        "written_at",
    )

    def __init__(self, replica: Replica) -> None:
        region = replica.region
        voters = [peer for peer in region.peers if peer.role is not PeerRole.LEARNER]
        self.term: Final = replica.term
        self.conf_ver: Final = region.epoch.conf_ver
        self.others: Final = tuple(peer for peer in region.peers if peer.id != replica.peer_id)
        own_vote = len(voters) > sum(peer.id != replica.peer_id for peer in voters)
        self.quorum: Final = len(voters) if region.joint else len(voters) // 2 + 1 - own_vote
        """Number of other voters that form a majority together with the leader. In a joint configuration, all voters
        are required."""
        self.hibernating: Final[dict[PeerId, HibernatingFollower]] = {}
        self.next_request_at = 0
        """Tick at which followers that do not hibernate get the next SLEEP_REQUEST."""
        self.requested_commit = NO_INDEX
        self.ticked_at = NO_INDEX
        """The applied index at the leader's last tick.

        The leader needs another tick after it has applied further entries, because a tick checks whether the log has
        grown enough to be truncated.
        """
        self.last_index = NO_INDEX
        """The end of the log at the worker's last tick."""
        self.written_at = 0
        """The last tick at which the log had grown."""
        self.notified_absent: Final[set[PeerId]] = set()
        self.wake_at = 0
        """After the leader has stepped down: tick at which it sends the next WAKE to its former followers."""

    def is_of(self, replica: Replica) -> bool:
        """Whether the replica still leads in the same term with the same members."""
        return replica.leads and replica.term == self.term and replica.region.epoch.conf_ver == self.conf_ver


def has_work(replica: Replica) -> bool:
    """Whether a replica needs ticks for a reason other than writes: reads or a transfer wait, the replica is not
    RUNNING, or no checkpoint contains it yet."""
    is_waiting = bool(replica.reads) or replica.planned_transfer is not None
    return is_waiting or replica.state is not State.RUNNING or replica.activity is Activity.NEW


class Hibernation:
    """Decides which replicas of one worker get ticks.

    A region begins to hibernate in three steps:

    1. In a tick, the leader sends SLEEP_REQUEST (`_ask_followers`).
    2. Each follower records its leader in `_followed`, and replies with SLEEP_READY (`_receive_sleep_request`). It
       hibernates after the pass, unless it has work (`update`).
    3. The leader records the replies in `_groups` (`_receive_sleep_ready`). It hibernates when it has no work and its
       followers are up to date (`_is_settled`).

    RegionHost calls the four methods that wake replicas:

        update        a pass has left the replica with work
        before_step   a follower gets a Raft message other than the usual messages of its leader
        receive       group heartbeats contain WAKE, or reveal a missing WAKE, a restarted worker or a returned store
        tick          another worker has been silent for too long, or a leader must send its commit index
    """

    def __init__(
        self,
        config: NodeConfig,
        worker_id: WorkerId,
        incarnation: Incarnation,
        replicas: Mapping[RegionId, Replica],
        obstacle: Callable[[Replica], str],
        touch: Callable[[Replica], None],
    ) -> None:
        """Begin without replicas.

        `obstacle` describes the change of a region, such as a split, that keeps a replica awake, or returns "". `touch`
        makes the loop visit a replica in its next pass.
        """
        raft = config.raft
        manifest = config.manifest
        store_id = StoreId(config.node.store_id)
        self._config: Final = raft
        self._store_id: Final = store_id
        # An idle worker sleeps for several ticks at once, which delays its heartbeats to the manifest. This limit keeps
        # the delay so short that the manifest does not consider the worker failed.
        self._idle_ticks_max: Final = max(1, (manifest.down_after_ms - manifest.heartbeat_ms) // (2 * raft.tick_ms))
        self._replicas: Final = replicas
        self._obstacle: Final = obstacle
        self._touch: Final = touch
        self._heartbeats: Final = StoreHeartbeats(raft, store_id, worker_id, incarnation)

        self.awake: Final[dict[RegionId, Replica]] = {}
        self._hibernating: Final[dict[RegionId, Replica]] = {}
        self._followed: Final[dict[RegionId, FollowedLeader]] = {}
        self._groups: Final[dict[RegionId, LedGroup]] = {}
        self._announce_at: Final[dict[RegionId, int]] = {}
        """Leader that has postponed its commit index -> tick at which the index is sent. The earliest comes first."""
        self._now_ms = 0
        self._ticks = 0
        self._lease_used_at = -IN_USE_TICKS
        self._peers: Final[dict[RegionId, tuple[Peer, ...]]] = {}
        self._stores: tuple[StoreId, ...] | None = None
        """The other stores of all regions of this worker. The value is None if the stores must be determined again."""
        self.unsent: list[tuple[StoreId, GroupMessage]] = []
        """Messages that wait for `add_to`."""

        self.woken = 0

    @property
    def lossy_network(self) -> bool:
        """Whether group heartbeats show that the network of this store loses packets."""
        return self._heartbeats.stalls.lossy

    # ---- replicas ----------------------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """Add a replica that starts. It wakes the other replicas of its region, because they may still consider it
        their leader."""
        self.awake[replica.region_id] = replica
        self.wake_others(replica)

    def wake_others(self, replica: Replica) -> None:
        """Send WAKE to the other replicas of a region, so that they stop assuming that this replica leads or
        hibernates."""
        for other in replica.region.peers:
            if other.id != replica.peer_id:
                self._send(GroupMessageKind.WAKE, replica, other)

    def remove(self, replica: Replica) -> None:
        """Forget a removed replica."""
        region_id = replica.region_id
        if region_id in self._followed:
            self._stop_following(replica)
        self.awake.pop(region_id, None)
        self._hibernating.pop(region_id, None)
        self._groups.pop(region_id, None)
        self._announce_at.pop(region_id, None)
        self._peers.pop(region_id, None)
        self._stores = None

    # ---- after a pass ------------------------------------------------------------------------------------------------

    def update(self, replica: Replica) -> None:
        """Decide whether a replica that was visited in this pass gets ticks from now on."""
        peers = replica.machine.region.peers
        if self._peers.get(replica.region_id) is not peers:
            self._peers[replica.region_id] = peers
            self._stores = None
        if replica.region_id in self._hibernating:
            if not self._can_hibernate(replica):
                self._wake(replica)
        elif not replica.leads and replica.region_id in self._followed and self._can_hibernate(replica):
            self._hibernate(replica)

    def _can_hibernate(self, replica: Replica) -> bool:
        """Whether a replica needs no ticks."""
        if replica.leads:
            group = self._groups.get(replica.region_id)
            return group is not None and group.is_of(replica) and self._leader_can_hibernate(replica, group)
        followed = self._followed.get(replica.region_id)
        if followed is None:
            return False
        running = replica.region.state is RegionState.RUNNING
        if followed.term != replica.term or followed.leader != replica.leader or not running:
            self._stop_following(replica)
            return False
        return not has_work(replica)

    def _leader_can_hibernate(self, replica: Replica, group: LedGroup) -> bool:
        return group.ticked_at == replica.applied and self._is_settled(replica, group, replica.applied)

    def _is_settled(self, replica: Replica, group: LedGroup, commit: LogIndex) -> bool:
        """Whether a leader has no work, and its followers hibernate with all entries and know at least `commit`."""
        votes = 0
        absent = []
        for other in group.others:
            follower = group.hibernating.get(other.id)
            if follower is not None and follower.commit >= commit:
                votes += follower.votes
            elif follower is None and self.is_absent(replica, other):
                absent.append(other.id)
            else:
                return False
        return (
            votes >= group.quorum
            and replica.idle
            and replica.has_timestamp_floor
            and replica.serves_reads
            and replica.node.settled(absent)
            and not self._is_blocked(replica)
        )

    def is_absent(self, replica: Replica, other: Peer) -> bool:
        """Whether both a follower and its store have been silent lately. The leader does not wait for such a
        follower."""
        return not self._heartbeats.is_alive(other.store_id) and not replica.node.hears(other.id)

    def _is_blocked(self, replica: Replica) -> bool:
        return replica.region.state is not RegionState.RUNNING or bool(self._obstacle(replica))

    def _hibernate(self, replica: Replica) -> None:
        del self.awake[replica.region_id]
        self._hibernating[replica.region_id] = replica
        replica.set_activity(Activity.HIBERNATING)
        replica.sender.batcher.stop_delaying()

    def _wake(self, replica: Replica) -> None:
        """Give a replica ticks again."""
        if self._hibernating.pop(replica.region_id, None) is None:
            return
        replica.set_activity(Activity.AWAKE)
        self.awake[replica.region_id] = replica
        self.woken += 1
        if replica.leads:
            group = self._groups.get(replica.region_id)
            hibernating = {} if group is None else group.hibernating
            others = [
                peer for peer in replica.region.peers if peer.id not in hibernating and peer.id != replica.peer_id
            ]
            silent = [other.id for other in others if not self._heartbeats.is_alive(other.store_id)]
            lacking = any(not self.is_absent(replica, other) for other in others)
            replica.node.resume(0, heartbeat_now=lacking, silent_peers=silent)

    # ---- followers ---------------------------------------------------------------------------------------------------

    def before_step(self, replica: Replica, message: Message, now_ms: int) -> None:
        """Prepare a replica for a Raft message that it is about to process."""
        self._now_ms = now_ms
        followed = self._followed.get(replica.region_id)
        group = self._groups.get(replica.region_id)
        if followed is not None:
            if (
                message.sender == followed.leader
                and message.term == followed.term
                and message.type in ACCEPTED_HIBERNATING
            ):
                followed.heard_ms = now_ms
            else:
                self._stop_following(replica)
        elif group is not None and message.type in (MessageType.VOTE, MessageType.PRE_VOTE):
            group.hibernating.pop(message.sender, None)  # the sender is awake: its WAKE message was lost or will follow
        elif message.type is MessageType.READ_INDEX:
            replica.awaited_commit = replica.log.last_index()

    def _stop_following(self, replica: Replica, *, notify: bool = True, pending_ticks: int = 0) -> None:
        """Wake a follower, so that it gets ticks and its election timer runs again.

        Args:
            notify: whether to send WAKE to its leader.
            pending_ticks: passed ticks that the Raft node is still going to count.
        """
        followed = self._followed.pop(replica.region_id)
        replica.node.resume(max(0, self._silent_ticks(followed) - pending_ticks))
        leader = replica.region.peer(followed.leader)
        if notify and leader is not None:
            self._send(GroupMessageKind.WAKE, replica, leader)
        else:
            self._heartbeats.count_missing_wakes(followed.remote.address[0], 1)
        self._wake(replica)

    def _silent_ticks(self, followed: FollowedLeader) -> int:
        """Ticks that have certainly passed since the last message of the leader or its worker."""
        return min(followed.remote.silent_ticks, (self._now_ms - followed.heard_ms) // self._config.tick_ms)

    # ---- heartbeats of others ----------------------------------------------------------------------------------------

    def receive(
        self, heartbeats: GroupHeartbeats, step: Callable[[Replica, Message], None], now_ms: int, waited_ms: int = 0
    ) -> int:
        """Handle the heartbeats of another store's worker. Returns the number of messages for replicas of this worker.

        `step` passes a Raft message to a replica. The heartbeats have waited in this node for up to `waited_ms`.
        """
        if heartbeats.store_id == self._store_id:
            return 0
        self._now_ms = now_ms
        address = heartbeats.store_id, heartbeats.worker_id
        known = self._heartbeats.remote_worker(address)
        was_heard = self._heartbeats.is_alive(heartbeats.store_id)
        if known is not None and known.incarnation != heartbeats.incarnation:
            # This call needs the duration of the old process's silence, which `receive` resets below.
            self._worker_lost(known)
        complete = self._heartbeats.receive(heartbeats, now_ms, waited_ms)
        if not complete and known is not None:
            self._forget_hibernating(known)
        if not was_heard:
            self._store_returned(heartbeats.store_id)
        remote = self._heartbeats.remote_worker(address)
        assert remote is not None
        accepted = 0
        newest = complete and self._heartbeats.is_newest(heartbeats)
        for message in heartbeats.messages:
            replica = self._replicas.get(message.region_id)
            if replica is not None and message.to == replica.peer_id:
                accepted += 1
                if message.kind is GroupMessageKind.SLEEP_REQUEST:
                    self._touch(replica)  # the commit index may have advanced
                self._handle(replica, message, remote, step, newest=newest)
        return accepted

    def _handle(
        self,
        replica: Replica,
        message: GroupMessage,
        remote: RemoteWorker,
        step: Callable[[Replica, Message], None],
        *,
        newest: bool,
    ) -> None:
        kind = message.kind
        sender = replica.region.peer(message.sender)
        if kind is GroupMessageKind.HEARTBEAT or kind is GroupMessageKind.HEARTBEAT_RESP:
            if sender is None:
                replica.sender.remember_store(message.sender, remote.address[0])
            step(replica, message_of(message))
            return
        if sender is None or sender.store_id != remote.address[0]:
            return
        if kind is GroupMessageKind.WAKE:
            self._receive_wake(replica, sender)
        elif kind is GroupMessageKind.SLEEP_REQUEST:
            self._receive_sleep_request(replica, message, sender, remote)
        elif kind is GroupMessageKind.SLEEP_READY and newest:
            self._receive_sleep_ready(replica, message, sender, remote)

    def _receive_wake(self, replica: Replica, sender: Peer) -> None:
        followed = self._followed.get(replica.region_id)
        group = self._groups.get(replica.region_id)
        if followed is not None and followed.leader == sender.id:
            self._stop_following(replica)  # the leader has restarted or stepped down
        elif group is not None:
            group.hibernating.pop(sender.id, None)
            self._wake(replica)
        # A learner that has just started may need a snapshot. Its response to a heartbeat makes Raft send one.
        if replica.leads and sender.role is PeerRole.LEARNER:
            replica.node.send_heartbeats()
            self._touch(replica)
        if replica.campaign_again():  # the first leader of a new region may need the vote of a replica that starts
            self._touch(replica)

    def _receive_sleep_request(
        self, replica: Replica, message: GroupMessage, sender: Peer, remote: RemoteWorker
    ) -> None:
        """Handle a SLEEP_REQUEST, in which the leader asks this follower to hibernate."""
        if not replica.node.follows(message.sender, message.term):
            return
        replica.note_leader_commit(max(message.index, message.commit))
        if not replica.node.learn_commit(message.commit):
            return
        if not self._config.hibernate_ticks or self._is_blocked(replica):
            return
        known = self._followed.get(replica.region_id)
        if known is not None and (known.leader, known.term, known.remote) != (message.sender, message.term, remote):
            self._stop_following(replica)
        self._followed[replica.region_id] = FollowedLeader(message.sender, message.term, remote, self._now_ms)
        self._send(GroupMessageKind.SLEEP_READY, replica, sender, message.commit)

    def _receive_sleep_ready(self, replica: Replica, message: GroupMessage, sender: Peer, remote: RemoteWorker) -> None:
        group = self._groups.get(replica.region_id)
        if group is None or not group.is_of(replica) or message.term != group.term:
            return
        votes = sender.role is not PeerRole.LEARNER
        group.hibernating[sender.id] = HibernatingFollower(remote, message.commit, votes=votes)
        if replica.region_id in self.awake and self._leader_can_hibernate(replica, group):
            self._hibernate(replica)

    # ---- silent and returning workers --------------------------------------------------------------------------------

    def _worker_lost(self, remote: RemoteWorker, *, pending_ticks: int = 0) -> None:
        """Stop relying on a remote worker that is silent or has restarted."""
        for region_id in [region_id for region_id, followed in self._followed.items() if followed.remote is remote]:
            self._stop_following(self._replicas[region_id], notify=False, pending_ticks=pending_ticks)
        self._forget_hibernating(remote)

    def _forget_hibernating(self, remote: RemoteWorker) -> None:
        """Make the local leaders treat all followers on this remote worker as awake."""
        for region_id, group in self._groups.items():
            removed = [other_id for other_id, follower in group.hibernating.items() if follower.remote is remote]
            for other_id in removed:
                del group.hibernating[other_id]
            if removed:
                self._wake(self._replicas[region_id])

    def _store_returned(self, store_id: StoreId) -> None:
        """Wake leaders after a store has returned, because its followers may need their heartbeats."""
        for region_id, group in self._groups.items():
            replica = self._replicas[region_id]
            group.notified_absent.clear()
            if any(other.store_id == store_id and other.id not in group.hibernating for other in group.others):
                self._wake(replica)

    # ---- ticks -------------------------------------------------------------------------------------------------------

    @property
    def idle_ticks(self) -> int:
        """Number of ticks that may pass at once. While any replica is awake, only one tick may pass at once."""
        if self.awake or self._announce_at or self._ticks - self._lease_used_at < IN_USE_TICKS:
            return 1
        return min(self._idle_ticks_max, self._heartbeats.idle_ticks)

    def tick(self, effects: Effects, now_ms: int, ticks: int) -> list[Replica]:
        """Wake replicas that rely on silent workers, and let idle replicas hibernate. Returns the replicas that get
        this tick."""
        self._ticks += ticks
        self._now_ms = now_ms
        for remote in self._heartbeats.tick(ticks, now_ms):
            self._worker_lost(remote, pending_ticks=1)
        if self._stores is None:
            self._stores = self._other_stores()
        due = dict(takewhile(lambda item: item[1] <= self._ticks, self._announce_at.items()))
        for region_id in due:
            del self._announce_at[region_id]
            self._wake(self._replicas[region_id])
        are_many = len(self.awake) + len(self._announce_at) >= MANY_REGIONS
        ticking = dict(self.awake)
        for region_id, replica in list(ticking.items()):
            if replica.leads:
                if not self._needs_tick(replica, may_postpone=are_many and region_id not in due):
                    replica.sender.flush_entries(replica.region, replica.term, effects)
                    del ticking[region_id]
            elif (followed := self._followed.get(replica.region_id)) is not None:
                # Set the election timer to the leader's silence, less the tick that the replica is about to get.
                replica.node.resume(max(0, self._silent_ticks(followed) - 1))
            elif not replica.leader and (group := self._groups.get(replica.region_id)) and self._ticks >= group.wake_at:
                group.wake_at = self._ticks + self._config.election_ticks
                self.wake_others(replica)
        self._heartbeats.schedule(self._stores, effects, now_ms, self.idle_ticks)
        return list(ticking.values())

    def _other_stores(self) -> tuple[StoreId, ...]:
        stores = {other.store_id for peers in self._peers.values() for other in peers}
        return tuple(sorted(stores - {self._store_id}))

    def _needs_tick(self, replica: Replica, *, may_postpone: bool) -> bool:
        """Let an awake leader hibernate if it can. Returns whether the leader gets this tick."""
        if not self._config.hibernate_ticks:
            return True
        group = self._groups.get(replica.region_id)
        if group is None or not group.is_of(replica):
            group = self._groups[replica.region_id] = LedGroup(replica)
        sent_index = group.last_index
        group.last_index = replica.log.last_index()
        if group.last_index != sent_index:
            group.written_at = self._ticks
        if self._leader_can_hibernate(replica, group):
            self._hibernate(replica)
            return False
        if may_postpone and self._is_settled(replica, group, replica.awaited_commit):
            self._announce_at.setdefault(replica.region_id, self._ticks + ANNOUNCE_TICKS)
            self._hibernate(replica)
            return False
        if not self._is_steady(replica, group, sent_index):
            self._prepare_hibernation(replica, group)
        elif (self._ticks + replica.region_id) % STEADY_TICKS:
            # Skip most ticks of a steady leader. Adding the region id spreads the remaining ticks of all regions
            # evenly.
            return False
        group.ticked_at = replica.applied
        return True

    def _is_steady(self, replica: Replica, group: LedGroup, sent_index: LogIndex) -> bool:
        """Whether a leader is steady: its region gets writes, and nothing waits for its ticks.

        `sent_index` is the end of the log at the worker's previous tick.
        """
        return (
            len(self.awake) >= STEADY_REGIONS_MIN
            and self._ticks - group.written_at < STEADY_TICKS
            and len(group.hibernating) == len(group.others)
            and replica.awaited_commit <= group.ticked_at
            and replica.applied >= sent_index
            and min(replica.node.match_indexes().values(), default=NO_INDEX) >= sent_index
            and replica.has_timestamp_floor
            and not (has_work(replica) or replica.node.is_transferring)
        )

    def _prepare_hibernation(self, replica: Replica, group: LedGroup) -> None:
        """Ask the followers of a leader to hibernate, if the next request is due."""
        if not replica.serves_reads:
            return
        settled = replica.applied == replica.log.last_index()
        if self._ticks < group.next_request_at and not (settled and group.requested_commit < replica.applied):
            return
        group.next_request_at = self._ticks + self._config.heartbeat_ticks
        group.requested_commit = replica.applied
        self._ask_followers(replica, group)

    def _ask_followers(self, replica: Replica, group: LedGroup) -> None:
        """Send SLEEP_REQUEST to the followers that are awake, or lack the commit index."""
        matches = replica.node.match_indexes()
        settled = replica.applied == replica.log.last_index()
        for other in group.others:
            match = matches.get(other.id, LogIndex(0))
            follower = group.hibernating.get(other.id)
            if self.is_absent(replica, other):
                if other.id not in group.notified_absent:
                    # Ask a silent follower once anyway, because it may still receive messages from this store.
                    group.notified_absent.add(other.id)
                    self._request_hibernation(replica, other, match)
            elif follower is None or (settled and match == replica.applied > follower.commit):
                self._request_hibernation(replica, other, match)
                replica.sender.batcher.commit_known(other.id, match)

    def _request_hibernation(self, replica: Replica, other: Peer, match: LogIndex) -> None:
        """Ask a follower to hibernate. `match` is the last index that the follower is known to have.

        The follower commits its log up to the index in the request. Beyond `match`, its log may have entries that
        another leader has replaced.
        """
        self._send(GroupMessageKind.SLEEP_REQUEST, replica, other, min(match, replica.commit))

    # ---- leases ------------------------------------------------------------------------------------------------------

    def lease_from_ms(self, replica: Replica) -> int:
        """The send time of the newest heartbeats that a quorum of hibernating voters has received. Returns 0 if no
        heartbeats have reached a quorum.

        No other leader is elected within an election timeout after this time.
        """
        group = self._groups.get(replica.region_id)
        if group is None or not group.quorum or len(group.hibernating) < group.quorum or not group.is_of(replica):
            return 0
        proven = sorted([one.remote.echoed_ms for one in group.hibernating.values() if one.votes], reverse=True)
        return proven[group.quorum - 1] if len(proven) >= group.quorum else 0

    def renew_lease(self, replica: Replica, now_ms: int) -> None:
        """Use group heartbeats to renew the lease of a leader that has waiting reads, and keep these heartbeats
        frequent.

        The only member of a region is a quorum by itself: nobody else can be elected without its vote.
        """
        if replica.leads and len(replica.machine.region.peers) == 1:
            if replica.lease.wants_renewal(replica.term, now_ms):
                replica.lease.renew(replica.term, now_ms)
            return
        from_ms = self.lease_from_ms(replica)
        if from_ms:
            self._lease_used_at = self._ticks
            replica.lease.renew(replica.term, from_ms)

    # ---- output ------------------------------------------------------------------------------------------------------

    def _send(self, kind: GroupMessageKind, replica: Replica, other: Peer, commit: LogIndex = NO_INDEX) -> None:
        message = GroupMessage(
            replica.region_id, kind, other.id, replica.peer_id, replica.term, commit, b"", replica.progress()
        )
        self.unsent.append((other.store_id, message))

    def add_to(self, effects: Effects, clock_ms: Callable[[], int]) -> None:
        """Add all waiting messages and heartbeats to the effects, as the last step in each half of a pass."""
        if self.unsent:
            messages = self.unsent
            self.unsent = []
            for store_id, message in messages:
                effects.add_group_message(store_id, message)
        self._heartbeats.add_to(effects, clock_ms)
