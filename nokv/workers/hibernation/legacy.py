"""The hibernation protocol of version 0.1.0, for rolling upgrades from that version. Version 0.4.0 removes this module.

Workers of 0.1.0 do not echo heartbeats, so their followers never count towards a lease. Such a follower wakes up with
each message, and hibernates only together with its leader: the leader sends SLEEP_REQUEST after `hibernate_ticks`
without work, and SLEEP when all followers have answered SLEEP_READY. This module plays both roles.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nokv.config import NodeConfig
from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, Term, WorkerId
from nokv.proto.raft import Message
from nokv.proto.region import Peer
from nokv.proto.replication.group_heartbeats import GroupMessage, GroupMessageKind
from nokv.workers.hibernation.hibernation import FollowedLeader, HibernatingFollower, Hibernation, LedGroup
from nokv.workers.hibernation.store_heartbeats import RemoteWorker
from nokv.workers.replica.replica import Replica


class _OldFollowers:
    """What a leader knows about its followers of version 0.1.0."""

    def __init__(self, group: LedGroup) -> None:
        self.group: Final = group
        self.use = Term(0), LogIndex(0), 0
        """Changes when the leader is used: (term, applied index, number of requests)."""
        self.idle_since = 0
        self.ready: Final[dict[PeerId, tuple[RemoteWorker, int]]] = {}
        """Follower that has sent SLEEP_READY -> (its worker, tick of this worker at that time)."""


class CompatibleHibernation(Hibernation):
    """Hibernation in a cluster that may have nodes of version 0.1.0."""

    def __init__(
        self,
        config: NodeConfig,
        worker_id: WorkerId,
        incarnation: Incarnation,
        replicas: Mapping[RegionId, Replica],
        obstacle: Callable[[Replica], str],
        touch: Callable[[Replica], None],
    ) -> None:
        super().__init__(config, worker_id, incarnation, replicas, obstacle, touch)
        self._old: Final[dict[RegionId, _OldFollowers]] = {}

    def remove(self, replica: Replica) -> None:
        """See Hibernation."""
        super().remove(replica)
        self._old.pop(replica.region_id, None)

    def _handle(
        self,
        replica: Replica,
        message: GroupMessage,
        remote: RemoteWorker,
        step: Callable[[Replica, Message], None],
        *,
        newest: bool,
    ) -> None:
        kind, sender = message.kind, replica.region.peer(message.sender)
        if sender is None or sender.store_id != remote.address[0]:
            super()._handle(replica, message, remote, step, newest=newest)
        elif kind is GroupMessageKind.SLEEP:
            if replica.region_id not in self._followed and self._can_sleep_with_leader(replica, message):
                self._followed[replica.region_id] = FollowedLeader(message.sender, message.term, remote, self._now_ms)
                self._hibernate(replica)
        elif kind is GroupMessageKind.SLEEP_REQUEST and not remote.supports_echo:
            if self._can_sleep_with_leader(replica, message):
                self._send(GroupMessageKind.SLEEP_READY, replica, sender, message.commit)
        elif kind is GroupMessageKind.SLEEP_READY and not remote.supports_echo:
            group = self._groups.get(replica.region_id)
            is_current = group is not None and group.is_of(replica) and message.term == group.term
            if group is not None and newest and is_current and message.commit == replica.applied:
                self._old_followers(replica, group).ready[sender.id] = remote, self._ticks
        else:
            if kind is GroupMessageKind.WAKE and replica.region_id in self._old:
                self._old[replica.region_id].ready.pop(sender.id, None)
            super()._handle(replica, message, remote, step, newest=newest)

    # ---- a follower of an old leader ---------------------------------------------------------------------------------

    def before_step(self, replica: Replica, message: Message, now_ms: int) -> None:
        """See Hibernation. Each message wakes a follower of an old leader."""
        followed = self._followed.get(replica.region_id)
        if followed is None or followed.remote.supports_echo:
            super().before_step(replica, message, now_ms)
        else:
            self._now_ms = now_ms
            self._stop_following(replica, notify=message.sender != followed.leader)

    def _can_sleep_with_leader(self, replica: Replica, message: GroupMessage) -> bool:
        return (
            self._config.hibernate_ticks > 0
            and replica.node.follows(message.sender, message.term)
            and replica.node.has_applied_all(message.commit)
            and replica.idle
            and not self._is_blocked(replica)
        )

    # ---- a leader of old followers -----------------------------------------------------------------------------------

    def _old_followers(self, replica: Replica, group: LedGroup) -> _OldFollowers:
        old = self._old.get(replica.region_id)
        if old is None or old.group is not group:
            old = self._old[replica.region_id] = _OldFollowers(group)
        return old

    def _wake(self, replica: Replica) -> None:
        group = self._groups.get(replica.region_id)
        if group is not None and replica.leads and replica.region_id in self._hibernating:
            for other_id in [id_ for id_, one in group.hibernating.items() if not one.remote.supports_echo]:
                del group.hibernating[other_id]  # the follower wakes up with the next message
        super()._wake(replica)

    def _ask_followers(self, replica: Replica, group: LedGroup, others: Sequence[Peer]) -> None:
        old = [other for other in others if not self._heartbeats.supports_echo(other.store_id)]
        present = [other for other in old if not self._is_absent(replica, other)]
        super()._ask_followers(replica, group, [other for other in others if other not in present])
        if present:
            self._sleep_together(replica, group, old)

    def _sleep_together(self, replica: Replica, group: LedGroup, others: Sequence[Peer]) -> None:
        old = self._old_followers(replica, group)
        use = replica.term, replica.applied, replica.traffic.reads + replica.traffic.writes
        if old.use != use or not replica.idle:
            old.use, old.idle_since = use, self._ticks
            old.ready.clear()
            return
        is_rested = self._ticks - old.idle_since >= self._config.hibernate_ticks
        if not is_rested or not replica.has_timestamp_floor or self._is_blocked(replica):
            return
        since = self._ticks - self._config.election_ticks
        if any(old.ready.get(other.id, (None, since))[1] <= since for other in others):
            matches = replica.node.match_indexes()
            for other in others:
                self._request_hibernation(replica, other, matches.get(other.id, LogIndex(0)))
            return
        for other in others:
            group.hibernating[other.id] = HibernatingFollower(old.ready.pop(other.id)[0], replica.applied, votes=True)
        if self._leader_can_hibernate(replica, group):
            for other in others:
                self._send(GroupMessageKind.SLEEP, replica, other, replica.applied)
            self._hibernate(replica)
        else:
            for other in others:
                del group.hibernating[other.id]
