"""A simulated server: the Raft core (`RawNode`), the code that drives it, a disk that survives crashes, and a state
machine. The server uses the core in both ways that it supports, with synchronous and asynchronous writes, and can
crash between any two steps.

- A crash keeps everything that was synced, and a random part of the writes that were in progress, oldest first.
- The state machine's disk may lag behind the log, so entries are applied again after a restart.

`world.py` decides when something happens.
"""

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from nokv.proto.ids import LogIndex, PeerId, Term
from nokv.proto.raft import (
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    Snapshot,
    SnapshotMetadata,
    decode_conf_change,
)
from nokv.raft import (
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    ConfChangeError,
    Config,
    MemoryStorage,
    ProposalDropped,
    RawNode,
    ReadState,
    Ready,
    SnapshotTemporarilyUnavailable,
    StepPeerNotFound,
)
from tests.server.raft.explorer.rules import BASE_INDEX, BASE_NUMBER, BASE_TERM, Ledger, View


class Disk(MemoryStorage):
    """What survives a crash. The configuration is stored with the state machine, not in the log."""

    __slots__ = ("_refresh", "busy", "conf_state", "synced")

    def __init__(self, refresh: Callable[[], None]) -> None:
        super().__init__()
        self._refresh = refresh
        self.conf_state = ConfState()
        self.busy = False
        """Whether snapshots are temporarily unavailable."""
        self.synced = HardState()
        """The hard state of the last sync. A crash may lose a hard state that changed only the commit index."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """The hard state, and the configuration of the applied entries."""
        return self._hard_state, self.conf_state

    def snapshot(self) -> Snapshot:
        """The newest snapshot."""
        if self.busy:
            raise SnapshotTemporarilyUnavailable
        self._refresh()
        return super().snapshot()

    def save(self, hard_state: HardState | None, entries: tuple[Entry, ...], snapshot: Snapshot | None) -> None:
        """Write what a `Ready` of the core contains."""
        if snapshot is not None:
            self.apply_snapshot(snapshot)
        if entries:
            self.append(entries)
        if hard_state is not None:
            self.set_hard_state(hard_state)

    def base(self) -> tuple[int, int]:
        """Term and index of the last compacted entry."""
        return self._base.term, self._base.index

    def stored(self, offset: int) -> list[Entry]:
        """Entries below `offset`."""
        return self._entries[: max(offset - self._base.index - 1, 0)]

    def term_at(self, index: int) -> int | None:
        """Term of a durable entry. 0: the entry was compacted. None: the disk does not have the entry."""
        place = index - self._base.index
        if place <= 0:
            return 0
        return self._entries[place - 1].term if place <= len(self._entries) else None

    def saved(self) -> tuple[int, int]:
        """Durable term and vote."""
        return self._hard_state.term, self._hard_state.vote

    def lose_commit(self) -> None:
        """Lose a commit index that was written without a sync."""
        self.set_hard_state(HardState(self._hard_state.term, self._hard_state.vote, self.synced.commit))


class Machine:
    """One server.

    Args:
        peer: id of the server.
        settings: arguments of `Config` except id, storage, rng and applied.
        send: sends a message to another machine.
    """

    def __init__(
        self, peer: PeerId, settings: dict[str, Any], ledger: Ledger, send: Callable[[Message], None], rng: Random
    ) -> None:
        self.peer = peer
        self._settings = settings
        self._ledger = ledger
        self._send = send
        self._rng = rng
        self.is_async: bool = settings["async_storage_writes"]

        self.freshness = rng.choice((0.1, 1.0))
        """Probability that a new snapshot is made when the core asks for one. An old snapshot may lack a peer that has
        joined since."""
        self.disk = Disk(self._refresh)
        self.durable_applied = 0
        self._number_at: dict[int, int] = {0: -1}
        """Index -> number of the state after this entry. A restart may begin with any of these states."""

        self.node: RawNode | None = None
        self.incarnation = 0
        self.applied = 0
        self._pending: Ready | None = None
        """A `Ready` that was saved but not yet applied. Only nodes with synchronous writes have such a `Ready`."""
        self.appends: deque[Message] = deque()
        self.applies: deque[Message] = deque()
        self.responses: deque[Message] = deque()
        """Responses of the local threads that the core has not received yet."""

    def found(self, conf_state: ConfState) -> None:
        """Initialize the disk of a first member."""
        metadata = SnapshotMetadata(conf_state, LogIndex(BASE_INDEX), Term(BASE_TERM))
        self.disk.save(
            HardState(Term(BASE_TERM), PeerId(0), LogIndex(BASE_INDEX)), (), Snapshot(b"%d" % BASE_NUMBER, metadata)
        )
        self.disk.synced = self.disk.initial_state()[0]
        self.durable_applied = BASE_INDEX
        self._number_at = {BASE_INDEX: BASE_NUMBER}

    def node_or_fail(self) -> RawNode:
        """The core. The machine must be running."""
        assert self.node is not None
        return self.node

    # ---- life ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start with the data on the disk."""
        assert self.node is None
        self.incarnation += 1
        # The state machine's disk may have some of the entries that were applied after the last checkpoint.
        self.applied = self._rng.randint(self.durable_applied, max(self._number_at))
        self._number_at = {index: one for index, one in self._number_at.items() if index <= self.applied}
        self.disk.conf_state = self._ledger.conf_state(self.applied)
        hard_state, _ = self.disk.initial_state()
        if self.applied > hard_state.commit:
            self.disk.set_hard_state(HardState(hard_state.term, hard_state.vote, LogIndex(self.applied)))
        self._ledger.views[self.peer] = View(self.peer, self.incarnation)
        config = Config(
            id=self.peer, storage=self.disk, rng=self._rng, applied=LogIndex(self.applied), **self._settings
        )
        self.node = RawNode(config)
        self.observe()

    def crash(self) -> None:
        """Stop, and lose everything that is not durable."""
        self.node = None
        if not self.is_async and self._rng.random() < 0.5:
            self.disk.lose_commit()
        for _ in range(self._rng.randint(0, len(self.appends))):
            self._save(self.appends.popleft())
        self._pending = None
        self.appends.clear()
        self.applies.clear()
        self.responses.clear()

    def observe(self) -> None:
        """Check the visible state of the core."""
        assert self.node is not None
        raft, disk = self.node._raft, self.disk
        unstable = raft.log.unstable
        base, pending = disk.base(), unstable.snapshot
        stored = disk.stored(unstable.offset)
        if pending is not None and pending.metadata.index > base[1]:
            base = (pending.metadata.term, pending.metadata.index)
            stored = []
        fresh = unstable.entries
        if unstable.offset <= base[1]:
            fresh = fresh[base[1] + 1 - unstable.offset :]
        self._ledger.observe(self._ledger.views[self.peer], raft, base, stored + fresh)

    # ---- input -----------------------------------------------------------------------------------------------------

    def call(self, method: Callable[..., Any], *arguments: Any) -> bool:
        """Call a method of the core. False: the core legitimately refused the call."""
        try:
            method(*arguments)
        except ProposalDropped, StepPeerNotFound:
            return False
        finally:
            self.observe()
        return True

    def read(self, context: bytes) -> None:
        """Begin a read."""
        assert self.node is not None
        self._ledger.ask(context)
        self.call(self.node.read_index, context)

    # ---- the owner's work ------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Whether the machine has work to do."""
        node = self.node
        if node is None:
            return False
        return bool(self._pending or self.appends or self.applies or self.responses or node.has_ready())

    def process_ready(self) -> None:
        """Process the next `Ready` of the core, or finish the previous one."""
        node = self.node
        assert node is not None
        if self._pending is not None:
            ready, self._pending = self._pending, None
            self._apply(ready.committed_entries)
            self.call(node.advance)
        elif node.has_ready():
            ready = node.ready()
            self._answer(ready.read_states)
            if self.is_async:
                self._route(ready.messages)
            else:
                self._save_ready(ready)
                self._pending = ready
                for message in ready.messages:
                    self._send(message)

    def _route(self, messages: list[Message]) -> None:
        asking = tuple(message for message in messages if message.type is MessageType.VOTE)
        for message in messages:
            if message.to == LOCAL_APPEND_THREAD:
                self.appends.append(msgspec.structs.replace(message, responses=(*asking, *message.responses)))
            elif message.to == LOCAL_APPLY_THREAD:
                self.applies.append(message)
            elif message.type is not MessageType.VOTE:
                self._send(message)

    def _answer(self, states: list[ReadState]) -> None:
        for state in states:
            self._ledger.answer(self.peer, state.context, state.index)

    def _save_ready(self, ready: Ready) -> None:
        self._install(ready.snapshot)
        self.disk.save(ready.hard_state, tuple(ready.entries), ready.snapshot)
        if ready.must_sync or ready.snapshot is not None:
            self.disk.synced = self.disk.initial_state()[0]

    # ---- the local threads -----------------------------------------------------------------------------------------

    def write(self) -> None:
        """Do the work of the append thread: make the oldest write durable, and then send the messages that depend on
        it."""
        message = self.appends.popleft()
        self._save(message)
        for response in message.responses:
            if response.to == self.peer:
                self.responses.append(response)
            else:
                self._send(response)
        self.observe()

    def _save(self, message: Message) -> None:
        changed = message.term or message.vote or message.commit
        hard_state = HardState(message.term, message.vote, message.commit) if changed else None
        self._install(message.snapshot)
        self.disk.save(hard_state, message.entries, message.snapshot)

    def apply(self) -> None:
        """Do the work of the apply thread: apply the oldest batch."""
        message = self.applies.popleft()
        self._apply(list(message.entries))
        self.responses.extend(message.responses)

    def respond(self) -> None:
        """Pass the oldest response of a local thread to the core."""
        assert self.node is not None
        self.call(self.node.step, self.responses.popleft())

    def _install(self, snapshot: Snapshot | None) -> None:
        """Replace the state by a snapshot."""
        if snapshot is None:
            return
        metadata, number = snapshot.metadata, int(snapshot.data)
        self._ledger.check_snapshot(self.peer, (metadata.term, metadata.index), metadata.conf_state, number)
        self.applied = self.durable_applied = metadata.index
        self._number_at = {self.applied: number}

    def _apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            if entry.index <= self.applied:
                continue  # A newer snapshot already contains this entry.
            assert entry.index == self.applied + 1, "there is a gap between two applied entries"
            number = self._ledger.apply(self.peer, entry, self._number_at[self.applied])
            if entry.type is not EntryType.NORMAL:
                self._apply_change(entry)
            self.applied = entry.index
            self._number_at[self.applied] = number

    def _apply_change(self, entry: Entry) -> None:
        assert self.node is not None
        try:
            state = self.node.apply_conf_change(decode_conf_change(entry.type, entry.data))
        except ConfChangeError:
            state = self._ledger.conf_state(entry.index - 1)
        finally:
            self.observe()
        self._ledger.set_conf_state(self.peer, entry.index, state)

    # ---- housekeeping ----------------------------------------------------------------------------------------------

    def checkpoint(self) -> None:
        """Make the state durable."""
        self.durable_applied = self.applied
        self._number_at = {self.applied: self._number_at[self.applied]}

    def snapshot(self) -> None:
        """Make a snapshot of the state."""
        self.checkpoint()
        if self.applied > self.disk._snapshot.metadata.index:
            data = b"%d" % self._number_at[self.applied]
            self.disk.create_snapshot(LogIndex(self.applied), self._ledger.conf_state(self.applied), data)

    def _refresh(self) -> None:
        if self._rng.random() < self.freshness:
            self.snapshot()

    def compact(self) -> None:
        """Remove a random number of log entries that the snapshot contains."""
        low, high = self.disk.base()[1], self.disk._snapshot.metadata.index
        if low < high:
            self.disk.compact(LogIndex(self._rng.randint(low + 1, high)))
            if self.node is not None:
                self.observe()

    def deliver(self, message: Message) -> None:
        """Receive a message."""
        if self.node is not None:
            self.call(self.node.step, message)

    def report_snapshot(self, message: Message, ok: bool) -> None:
        """Tell the core whether a snapshot that it sent has arrived."""
        assert message.type is MessageType.SNAP
        if self.node is not None:
            self.call(self.node.report_snapshot, message.to, ok)
