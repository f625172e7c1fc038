"""StoreHeartbeats: one message from a worker to each other store, with the heartbeats of all its Raft groups.

A separate frame for each group would cost far more than its content. And hibernating groups rely on these heartbeats to
notice that the worker of their leader has failed.

- A worker sends heartbeats to each store with which it shares a region, at least every `interval_ticks`, even
  without content. Only a worker's own heartbeats prove that the worker is alive, because other frames may have
  another origin.
- Raft heartbeats are grouped only for stores that have lately sent group heartbeats.
- If a store gets at most SINGLE_MAX Raft heartbeats, they are sent as separate frames, because group heartbeats are
  delivered to all workers of the store.
- A worker never counts more ticks of silence than have really passed. Leader leases rely on this (hibernation.py).
- Heartbeats to a worker echo the send time of the newest heartbeats that were received from that worker
  (`RemoteWorker.echoed_ms`).
- WAKE messages are counted, so that `receive` notices a lost one.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from nokv.config import LEASE_MS_MAX, RaftSection
from nokv.proto.frame import Kind, encode
from nokv.proto.ids import Incarnation, StoreId, WorkerId
from nokv.proto.raft import Message, MessageType, encode_message
from nokv.proto.replication.group_heartbeats import (
    EVERY_WORKER,
    GROUP_MESSAGES_MAX,
    GroupHeartbeats,
    GroupMessage,
    GroupMessageKind,
    HeartbeatEcho,
    encode_group_heartbeats,
)
from nokv.workers.base.effects import Effects
from nokv.workers.transport.stalls import StallDetector

Address = tuple[StoreId, WorkerId]
"""Identifies a worker of another store."""

SINGLE_MAX: Final = 2
"""Maximum number of Raft heartbeats for one store that are sent separately."""

MESSAGE_TYPES: Final = {
    GroupMessageKind.HEARTBEAT: MessageType.HEARTBEAT,
    GroupMessageKind.HEARTBEAT_RESP: MessageType.HEARTBEAT_RESP,
}
"""Group messages that are Raft messages."""


def interval_ticks(raft: RaftSection) -> int:
    """Longest time between two heartbeats to a store, in ticks. Two heartbeats may be lost before a follower
    campaigns."""
    return max(raft.heartbeat_ticks, min(raft.election_ticks - 1, LEASE_MS_MAX // raft.tick_ms) // 2)


def message_of(message: GroupMessage) -> Message:
    """The Raft message that a group message contains."""
    return Message(
        type=MESSAGE_TYPES[message.kind],
        to=message.to,
        sender=message.sender,
        term=message.term,
        index=message.index,
        commit=message.commit,
        context=message.context,
    )


class RemoteWorker:
    """A worker process of another store, as far as its heartbeats describe it. `heard_ms` and `echoed_ms` are times of
    this node's monotonic clock."""

    __slots__ = (
        "address",
        "echoed_ms",
        "heard_ms",
        "incarnation",
        "number",
        "sent_ms",
        "silent_ticks",
        "wakes",
    )

    def __init__(self, address: Address, heartbeats: GroupHeartbeats, now_ms: int) -> None:
        self.address: Final = address
        self.incarnation: Final = heartbeats.incarnation
        self.heard_ms = now_ms
        self.silent_ticks = 0
        """Ticks of this worker since the last heartbeats of the remote worker arrived."""
        self.number = heartbeats.number
        """Sequence number of the newest heartbeats."""
        self.sent_ms = heartbeats.sent_ms
        """Time at which the remote worker sent its newest heartbeats, by its own clock."""
        self.wakes = heartbeats.wakes_sent
        """Number of WAKE messages that the remote worker has sent to this store."""
        self.echoed_ms = 0
        """Time at which this worker sent the newest heartbeats that the remote worker has echoed. The value is 0 if the
        remote worker has echoed no heartbeats yet."""


class StoreHeartbeats:
    """Sends the group heartbeats of one worker, and tracks the workers of other stores."""

    def __init__(self, config: RaftSection, store_id: StoreId, worker_id: WorkerId, incarnation: Incarnation) -> None:
        self._store_id: Final = store_id
        self._worker_id: Final = worker_id
        self._incarnation: Final = incarnation
        self._tick_ms: Final = config.tick_ms
        self._interval_ticks: Final = interval_ticks(config)
        self._heartbeat_ticks: Final = config.heartbeat_ticks
        self._silence_ticks: Final = config.election_ticks - 1

        self._remotes: dict[Address, RemoteWorker] = {}
        self._alive: frozenset[StoreId] = frozenset()
        self._last_tick_ms = 0
        self._sent_ms: dict[StoreId, int] = {}
        """When heartbeats were last sent to each store. The recorded time is that of the preceding tick, so the next
        heartbeats are never late."""
        self._due: set[StoreId] = set()
        self._numbers: Counter[StoreId] = Counter()
        self._wakes: Counter[StoreId] = Counter()
        self.idle_ticks = min(self._interval_ticks, self._silence_ticks)
        """How many ticks may pass at once, until heartbeats must be sent or a worker counts as silent."""
        self.stalls: Final = StallDetector(worker_id)

    # ---- receiving ---------------------------------------------------------------------------------------------------

    def remote_worker(self, address: Address) -> RemoteWorker | None:
        """The state of a remote worker, or None if it has never sent heartbeats."""
        return self._remotes.get(address)

    def is_alive(self, store_id: StoreId) -> bool:
        """Whether some worker of a store has lately sent heartbeats."""
        return store_id in self._alive

    def _responds(self, store_id: StoreId) -> bool:
        """Whether a store has lately sent heartbeats, and has confirmed (echoed) recent heartbeats of this worker.

        The confirmation normally takes up to two heartbeat intervals.
        """
        if store_id not in self._alive:
            return False
        since_ms = self._last_tick_ms - 4 * self._interval_ticks * self._tick_ms
        return any(one.address[0] == store_id and one.echoed_ms > since_ms for one in self._remotes.values())

    def receive(self, heartbeats: GroupHeartbeats, now_ms: int, waited_ms: int = 0) -> bool:
        """Handle heartbeats of another store's worker. Returns False if a WAKE message of that worker is missing."""
        address = heartbeats.store_id, heartbeats.worker_id
        self.stalls.receive(heartbeats, now_ms, waited_ms)
        if heartbeats.store_id not in self._alive:
            self._alive |= {heartbeats.store_id}
        known = self._remotes.get(address)
        if known is None or known.incarnation != heartbeats.incarnation:
            known = self._remotes[address] = RemoteWorker(address, heartbeats, now_ms)
            self._note_echo(known, heartbeats)
            return True
        known.heard_ms = now_ms
        known.silent_ticks = 0
        if heartbeats.number <= known.number:
            return True  # these heartbeats are outdated: newer ones have already arrived
        arrived = known.wakes + sum(message.kind is GroupMessageKind.WAKE for message in heartbeats.messages)
        known.number = heartbeats.number
        known.sent_ms = heartbeats.sent_ms
        known.wakes = heartbeats.wakes_sent
        self._note_echo(known, heartbeats)
        return heartbeats.wakes_sent == arrived

    def is_newest(self, heartbeats: GroupHeartbeats) -> bool:
        """Whether these heartbeats, which `receive` has handled, are the newest ones of their worker."""
        return heartbeats.number == self._remotes[heartbeats.store_id, heartbeats.worker_id].number

    def _note_echo(self, remote: RemoteWorker, heartbeats: GroupHeartbeats) -> None:
        for heard in heartbeats.echoes:
            if heard.worker_id == self._worker_id and heard.incarnation == self._incarnation:
                remote.echoed_ms = max(remote.echoed_ms, heard.sent_ms)

    def tick(self, ticks: int, now_ms: int) -> list[RemoteWorker]:
        """Count ticks. Returns the workers that have now been silent for an election timeout less one tick.

        If heartbeats of a worker arrived while several ticks passed at once, only the time since their arrival counts
        as silence.
        """
        silent = []
        alive = set()
        self.idle_ticks = min(self._interval_ticks, self._silence_ticks)
        for address, remote in self._remotes.items():
            before = remote.silent_ticks
            since_ticks = ticks if before else min(ticks, (now_ms - remote.heard_ms) // self._tick_ms)
            remote.silent_ticks += max(1, since_ticks)
            if remote.silent_ticks < self._silence_ticks:
                alive.add(address[0])
                self.idle_ticks = min(self.idle_ticks, self._silence_ticks - remote.silent_ticks)
            elif before < self._silence_ticks:
                silent.append(remote)
        self._alive = frozenset(alive)
        return silent

    # ---- sending -----------------------------------------------------------------------------------------------------

    def schedule(self, stores: Collection[StoreId], effects: Effects, now_ms: int, next_ticks: int) -> None:
        """Schedule heartbeats to each of `stores` that cannot wait for the next tick, which is `next_ticks` away.

        While ticks pass one at a time, group heartbeats are as frequent as Raft heartbeats, so that leases do not
        expire between two of them.
        """
        messages = effects.group_messages
        assert messages is not None, "a worker collects group messages"
        self._last_tick_ms = now_ms
        self.stalls.tick(stores, self._responds, now_ms, now_ms + next_ticks * self._tick_ms)
        interval_ticks = self._heartbeat_ticks if next_ticks == 1 else self._interval_ticks
        for store_id in stores:
            since_ms = now_ms - self._sent_ms.get(store_id, 0)
            if round(since_ms / self._tick_ms) + next_ticks > interval_ticks:
                messages.setdefault(store_id, [])
                self._due.add(store_id)

    def count_missing_wakes(self, store_id: StoreId, count: int) -> None:
        """Count followers that have woken up without sending WAKE to their leaders on a store.

        From this count, the other store notices that WAKE messages are missing, and no longer assumes that any follower
        in this worker hibernates.
        """
        self._wakes[store_id] += count

    def add_to(self, effects: Effects, clock_ms: Callable[[], int]) -> None:
        """Encode the group messages of this pass."""
        for store_id, messages in (effects.group_messages or {}).items():
            single = store_id not in self._alive or 0 < len(messages) <= SINGLE_MAX
            grouped = []
            for message in messages:
                if single and message.kind in MESSAGE_TYPES:
                    body = encode_message(message_of(message))
                    effects.to_store(store_id, encode(Kind.RAFT, self._store_id, message.region_id, body))
                else:
                    grouped.append(message)
            if grouped or store_id in self._due:
                self._send(store_id, grouped, effects, clock_ms())

    def _send(self, store_id: StoreId, messages: list[GroupMessage], effects: Effects, now_ms: int) -> None:
        self._sent_ms[store_id] = self._last_tick_ms
        self._due.discard(store_id)
        heard = tuple(
            HeartbeatEcho(address[1], one.incarnation, one.sent_ms, self.stalls.stalls_of(address))
            for address, one in self._remotes.items()
            if address[0] == store_id
        )
        for at in range(0, max(1, len(messages)), GROUP_MESSAGES_MAX):
            part = tuple(messages[at : at + GROUP_MESSAGES_MAX])
            self._numbers[store_id] += 1
            self._wakes[store_id] += sum(message.kind is GroupMessageKind.WAKE for message in part)
            heartbeats = GroupHeartbeats(
                self._store_id,
                self._worker_id,
                self._incarnation,
                part,
                self._numbers[store_id],
                self._last_tick_ms,
                heard,
                self._wakes[store_id],
                now_ms,
            )
            effects.to_store(
                store_id, encode(Kind.GROUP_HEARTBEATS, 0, EVERY_WORKER, encode_group_heartbeats(heartbeats))
            )
