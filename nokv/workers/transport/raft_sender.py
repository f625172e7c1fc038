"""RaftSender sends the Raft messages of one replica: it finds the store of each receiver, and delays some messages.

Receiving a message wakes two processes on the other store, which often costs more than processing its content. So
messages for which neither clients nor replicas wait are combined with later ones (AppendBatcher).

- A message to a replica whose store is unknown is dropped. Raft treats a dropped message like one that the
  network has lost.
- The request id field of each frame carries the sender's store id, so that a receiver can reply to a replica that it
  does not know yet.
- Snapshots are not sent as Raft messages but in chunks (snapshots/sender.py). If a snapshot cannot be sent, it
  is reported to Raft as failed.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from nokv.proto.frame import Kind, encode
from nokv.proto.ids import LogIndex, PeerId, StoreId, Term
from nokv.proto.raft import Message, MessageType, encode_message
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.group_heartbeats import GroupMessage, GroupMessageKind
from nokv.raft import RawNode
from nokv.raft.sizes import payload_bytes
from nokv.workers.base.effects import Effects
from nokv.workers.transport.large_frame import LargeFrame
from nokv.workers.transport.store_ranking import StoreRanking

GROUP_MESSAGE_KINDS: Final = {
    MessageType.HEARTBEAT: GroupMessageKind.HEARTBEAT,
    MessageType.HEARTBEAT_RESP: GroupMessageKind.HEARTBEAT_RESP,
}
"""Messages that are sent within the group heartbeats (store_heartbeats.py), if the Effects object collects group
messages."""

LARGE_BYTES: Final = 64 << 10
"""Minimum size of a large message. At 200 KiB/s, a message of this size takes a third of a second, which is an
acceptable delay for heartbeats."""

UNKNOWN_PEERS_MAX: Final = 64
"""Maximum number of replicas outside the applied membership whose stores are remembered (`remember_store`)."""

_RAFT: Final = int(Kind.RAFT)


class RaftSender:
    """Sends the Raft messages of one replica.

    Args:
        own_id: id of the replica.
        store_id: store of the replica.
        node: Raft node of the replica. The Raft node is told if a snapshot cannot be sent.
        begin_snapshot: begins to send the snapshot of a Raft message, or returns False if it cannot now.
        progress: returns the `index` for a heartbeat or its response (see GroupMessage).
        ranking: the order in which the process prefers other stores.
        lazy_appends, message_bytes_max: see AppendBatcher.
    """

    def __init__(
        self,
        own_id: PeerId,
        store_id: StoreId,
        node: RawNode,
        begin_snapshot: Callable[[Message], bool],
        progress: Callable[[], LogIndex],
        ranking: StoreRanking,
        *,
        lazy_appends: int,
        message_bytes_max: int,
    ) -> None:
        self._store_id: Final = store_id
        self._node: Final = node
        self._progress: Final = progress
        self._ranking: Final = ranking
        self.batcher: Final = AppendBatcher(own_id, lazy_appends=lazy_appends, message_bytes_max=message_bytes_max)
        self._large_appends: Final = LargeAppends(node.match_indexes)
        self._begin_snapshot: Final = begin_snapshot
        self.is_urgent = False
        """Whether each pass flushes the delayed messages. During a leadership transfer, the region accepts no writes
        before the successor has all entries."""
        self._region: Region | None = None
        self._members: dict[PeerId, StoreId] = {}
        self._unknown_peers: dict[PeerId, StoreId] = {}

    def remember_store(self, peer_id: PeerId, store_id: StoreId) -> None:
        """Remember the store of a replica that is not a member of the region as applied here.

        The other replica may have been added by entries that this replica has not applied yet, and may lead the region.
        This replica can catch up only if it can respond to the leader.
        """
        if len(self._unknown_peers) >= UNKNOWN_PEERS_MAX:
            self._unknown_peers.clear()
        self._unknown_peers[peer_id] = store_id

    def store_of(self, peer_id: PeerId, region: Region) -> StoreId | None:
        """The store of a replica, or None if it is unknown."""
        return self.members_of(region).get(peer_id) or self._unknown_peers.get(peer_id)

    def members_of(self, region: Region) -> dict[PeerId, StoreId]:
        """The store of each member. Each message needs it, so it is kept until the region changes."""
        if region is not self._region:
            self._region = region
            self._members = {peer.id: peer.store_id for peer in region.peers}
        return self._members

    def send(self, message: Message, region: Region, last_index: LogIndex, effects: Effects) -> None:
        """Send a message now or soon. `last_index` is the end of the log."""
        if message.type is MessageType.SNAP:
            if not self._begin_snapshot(message):
                self._node.report_snapshot(message.to, ok=False)
            return
        for ready in self.batcher.add(message, last_index):
            self.send_now(ready, region, effects)

    def flush(self, region: Region, term: Term, effects: Effects) -> None:
        """Send all delayed messages."""
        for message in self.batcher.flush(term):
            self.send_now(message, region, effects)

    def flush_entries(self, region: Region, term: Term, effects: Effects) -> None:
        """Send the delayed entries, but no message that has only a commit index."""
        for message in self.batcher.flush_entries(term):
            self.send_now(message, region, effects)

    def tick(self, region: Region, term: Term, last_index: LogIndex, effects: Effects) -> None:
        """Send all delayed messages, and choose the followers whose appends may be delayed until the next tick."""
        self.flush(region, term, effects)
        matches = self._node.match_indexes()
        self._large_appends.tick(matches)
        peers = sorted(region.peers, key=self._ranking.rank) if matches else []
        voters = [peer.id for peer in peers if peer.role is PeerRole.VOTER]
        if len(voters) != len(matches):  # a joint configuration, or a learner
            voters = []
        self.batcher.choose_delayed(voters, matches, last_index)

    def send_now(self, message: Message, region: Region, effects: Effects) -> None:
        """Send a message at once, ahead of any delayed messages."""
        store_id = self.store_of(message.to, region)
        if store_id is None:
            return
        kind = GROUP_MESSAGE_KINDS.get(message.type) if effects.group_messages is not None else None
        if kind is None:
            frame = encode(_RAFT, self._store_id, region.id, encode_message(message))
            if message.type is MessageType.APP:
                frame = self._large_appends.mark(message, frame)
                if store_id not in self._ranking.timed and message.entries:
                    self._ranking.sent(store_id, region.id, message)
            effects.to_store(store_id, frame)
        else:
            group_message = GroupMessage(
                region.id,
                kind,
                message.to,
                message.sender,
                message.term,
                message.commit,
                message.context,
                self._progress(),
            )
            effects.add_group_message(store_id, group_message)


class AppendBatcher:
    """Delays messages of a leader that are not urgent, so that they are combined with later ones.

    With three voters, the acknowledgement of one follower commits an entry. The other follower may get several entries
    in one message. A new commit index is sent together with the next entries.

    - Appends to the same replica are sent in order. Other messages may overtake appends.
    - No entry is delayed beyond the next tick. A commit index waits for the next tick that the replica gets.
    - Delayed appends are merged, so the follower stores, acknowledges and applies them in one step.
    - Entries are delayed only for followers that are not needed for a quorum, and only while the needed followers
      have all entries that are older than one tick. If a needed follower lacks older entries, all followers get all
      messages at once.
    - Only appends at the end of the log are delayed, so a follower that catches up is not slowed down.

    Args:
        own_id: the replica that sends.
        lazy_appends: maximum number of delayed appends to one follower. With a further append, all delayed appends are
            sent. 0 disables delays.
        message_bytes_max: merged appends stay below this size, and below LARGE_BYTES.
    """

    def __init__(self, own_id: PeerId, *, lazy_appends: int, message_bytes_max: int = LARGE_BYTES) -> None:
        assert lazy_appends >= 0
        self._own_id: Final = own_id
        self._lazy_appends: Final = lazy_appends
        self._merged_bytes_max: Final = min(message_bytes_max, LARGE_BYTES)

        self._delayed: frozenset[PeerId] = frozenset()
        self._last_index = LogIndex(0)
        self._appends: dict[PeerId, list[Message]] = {}
        self._commits: dict[PeerId, Message] = {}

    def add(self, message: Message, last_index: LogIndex) -> Sequence[Message]:
        """Take one message, and return the messages to send now. `last_index` is the end of the log."""
        if message.type is not MessageType.APP:
            return (message,)
        to = message.to
        if not message.entries:
            self._commits[to] = message
            return ()
        self._commits.pop(to, None)
        held = self._appends.pop(to, [])
        held.append(message)
        delay = to in self._delayed and message.entries[-1].index >= last_index
        if not delay or len(held) > self._lazy_appends:
            return held if len(held) == 1 else merge_appends(held, self._merged_bytes_max)
        self._appends[to] = held
        return ()

    def commit_known(self, peer: PeerId, match: LogIndex) -> None:
        """Record that another message carries the commit index to `peer`, so that no separate message is sent.

        `match` is how much of the log the peer is known to have. An empty append beyond it is still sent, because only
        its response tells the leader that an append or an acknowledgement was lost.
        """
        message = self._commits.get(peer)
        if message is not None and message.index <= match:
            del self._commits[peer]

    def stop_delaying(self) -> None:
        """Delay no messages until the next tick. A hibernating leader must not delay messages, because it gets no tick
        that would send them."""
        self._delayed, self._last_index = frozenset(), LogIndex(0)

    def flush(self, term: Term) -> list[Message]:
        """Return all delayed messages of this term. Messages of older terms are obsolete."""
        messages = self.flush_entries(term)
        commits = self._commits
        self._commits = {}
        return messages + [message for message in commits.values() if message.term == term]

    def flush_entries(self, term: Term) -> list[Message]:
        """Like `flush`, but only for the followers with delayed entries."""
        messages: list[Message] = []
        for peer, held in self._appends.items():
            if peer in self._commits:
                held.append(self._commits.pop(peer))
            messages += [message for message in merge_appends(held, self._merged_bytes_max) if message.term == term]
        self._appends.clear()
        return messages

    def choose_delayed(
        self, voters: Sequence[PeerId], matches: Mapping[PeerId, LogIndex], last_index: LogIndex
    ) -> None:
        """Choose the followers whose appends may be delayed. Called at each tick.

        Args:
            voters: the region's voters, the fastest first (store_ranking.py). Empty if no entries may be delayed: on a
                follower, in a joint configuration, or while the region has a learner.
            matches: how much of the log each replica is known to have.
            last_index: the end of the log.
        """
        before = self._last_index
        self._last_index = last_index if voters else LogIndex(0)
        others = [voter for voter in voters if voter != self._own_id]
        needed = len(voters) // 2  # number of other voters that form a quorum together with the leader
        if not self._lazy_appends or not before or len(others) <= needed:
            self._delayed = frozenset()
            return
        healthy = [voter for voter in others if matches.get(voter, LogIndex(0)) >= before]
        self._delayed = frozenset(others) - frozenset(healthy[:needed]) if len(healthy) >= needed else frozenset()


def merge_appends(appends: Sequence[Message], bytes_max: int) -> list[Message]:
    """Join appends to one follower that continue each other, as long as they stay below `bytes_max`."""
    merged: list[Message] = []
    size_bytes = 0
    for append in appends:
        added_bytes = payload_bytes(append.entries)
        size_bytes += added_bytes
        if merged and size_bytes < bytes_max and _continues(append, merged[-1]):
            merged[-1] = replace(merged[-1], entries=merged[-1].entries + append.entries, commit=append.commit)
        else:
            merged.append(append)
            size_bytes = added_bytes
    return merged


def _continues(append: Message, earlier: Message) -> bool:
    return append.term == earlier.term and append.index == earlier.index + len(earlier.entries)


class LargeAppends:
    """Decides which appends of a leader use the connection for large messages.

    The size of an append is not the only criterion, because appends to a replica must arrive in order. If an append
    overtakes another one, the receiver rejects it, and the leader sends all entries after the last acknowledgement
    again. So appends to a replica switch connections only when none is in flight.
    """

    def __init__(self, matches: Callable[[], Mapping[PeerId, LogIndex]]) -> None:
        """`matches` returns how much of the log each replica is known to have. `matches` returns nothing unless this
        replica leads."""
        self._matches: Final = matches
        self._sent: dict[PeerId, LogIndex] = {}
        """The last entry that was sent to each replica."""
        self._separate: set[PeerId] = set()

    def mark(self, append: Message, frame: bytes) -> bytes:
        """Return the frame of an append, as a LargeFrame if it uses the separate connection."""
        to = append.to
        if append.entries:
            if len(frame) >= LARGE_BYTES and to not in self._separate and self._has_all(to, self._matches()):
                self._separate.add(to)
            self._sent[to] = append.entries[-1].index
        return LargeFrame(frame) if to in self._separate else frame

    def tick(self, matches: Mapping[PeerId, LogIndex]) -> None:
        """Let replicas that have received all entries use the normal connection again. Called at each tick."""
        if not matches:
            self._sent.clear()
            self._separate.clear()
        elif self._separate:
            self._separate = {to for to in self._separate if not self._has_all(to, matches)}

    def _has_all(self, to: PeerId, matches: Mapping[PeerId, LogIndex]) -> bool:
        return matches.get(to, LogIndex(0)) >= self._sent.get(to, LogIndex(0))
