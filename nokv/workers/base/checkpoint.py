"""The phases of a checkpoint, what may run in each phase, and the work that waits until a checkpoint is durable.

Applied entries change one open transaction of the engine. A checkpoint commits this transaction on a helper thread, so
the loop continues meanwhile. Raft and the log run in every phase, and writes are proposed until too many entries wait.
The rest depends on the phase:

    phase       the engine                  the phase ends when
    IDLE        is usable                   the transaction is large or old, or a part of the process wants a checkpoint
    WRITING     is blocked                  the data is written (see below), or the disk is full
    SYNCING     is usable (1)               the data is durable
    POSTPONED   is usable (2)               the loop tries again, after a second
    RETRYING    is blocked                  as WRITING

    (1) The engine is blocked again as soon as the next transaction is full. So copies and deletions of replicas use
        only half of that transaction.
    (2) No range is deleted, because a deletion needs space. A full transaction accepts no further entries. Snapshots
        and moves are not received either while the disk is full.

While the engine is blocked, nothing reads or writes it: no entry is applied, no read is answered, no snapshot begins
or is installed, no replica starts, moves or ends, no merge is decided, and garbage collection and wait queues pause.
Snapshots and moves that have begun continue to send, because they read an earlier checkpoint. Requests are still
admitted.

A worker's checkpoint passes through SYNCING, so that no replica pauses for the sync. Changes during the sync belong to
the next checkpoint. So the end of a checkpoint says nothing about the present state, and work that needs a durable
change registers with `Checkpoint.when_durable` as it makes the change:

    change                              when a durable checkpoint contains it
    the last records of a moved copy    the source is told (region_changes/moves)
    the last chunk of a snapshot        the chunk is acknowledged, and Raft gets the snapshot (snapshots/receiver.py)
    a new replica                       the manifest may rely on the replica, and the replica may move
    the tombstone of a replica          its log is deleted, and the manifest is told (region_changes/merges.py)

A shutdown needs a *complete* checkpoint, which contains all applied entries when it ends. A complete checkpoint stays
in WRITING until it is durable (`Core.checkpoint_blocks_engine`). The manifest's checkpoints are complete unless its
disk is slow and nothing waits for them.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

TRANSACTION_BYTES_MAX: Final = 40 << 20
"""Size at which the open transaction is full. The engine has room for much more, because a single entry may change
10,000 pages."""
SMALL_CHECKPOINT_DIVISOR: Final = 8
"""Factor by which transactions are smaller while the disk is nearly full. The data file was allocated for checkpoints
of full size, so small checkpoints seldom need more space, and the free space stays available for the logs. With
checkpoints of full size, deletes and garbage collection would need 50 to 80 MiB per worker."""


class Phase(IntEnum):
    """See the module docstring."""

    IDLE = 0
    WRITING = 1
    SYNCING = 2
    POSTPONED = 3
    RETRYING = 4


class CheckpointEvent(IntEnum):
    """What the loop reports about a checkpoint."""

    BEGUN = 0
    WRITTEN = 1
    DURABLE = 2
    DISK_FULL = 3


_AFTER_WRITING: Final = {
    CheckpointEvent.WRITTEN: Phase.SYNCING,
    CheckpointEvent.DURABLE: Phase.IDLE,
    CheckpointEvent.DISK_FULL: Phase.POSTPONED,
}
TRANSITIONS: Final = {
    Phase.IDLE: {CheckpointEvent.BEGUN: Phase.WRITING},
    Phase.WRITING: _AFTER_WRITING,
    Phase.SYNCING: {CheckpointEvent.DURABLE: Phase.IDLE},
    Phase.POSTPONED: {CheckpointEvent.BEGUN: Phase.RETRYING},
    Phase.RETRYING: _AFTER_WRITING,
}

_WRITES: Final = frozenset({Phase.WRITING, Phase.RETRYING})
_RUNS: Final = frozenset({Phase.WRITING, Phase.RETRYING, Phase.SYNCING})
_LACKS_SPACE: Final = frozenset({Phase.POSTPONED, Phase.RETRYING})


class Checkpoint:
    """The checkpoint phase of one process, and the work that waits for a checkpoint."""

    def __init__(self) -> None:
        self.phase = Phase.IDLE
        self.transaction_full = False
        """Whether the open transaction had reached its largest size when it was last measured."""
        self.divisor = 1
        """The size limit of a transaction is divided by this value.

        It is SMALL_CHECKPOINT_DIVISOR while transactions must be small.
        """

        self.transaction_half_full = False
        """Whether the open transaction had reached half of its largest size when a job was last active."""
        self.is_wanted = False
        """Whether the next checkpoint should begin as soon as possible."""
        self._was_wanted = False
        self._in_transaction: list[Callable[[], None]] = []  # waits for changes in the open transaction
        self._in_checkpoint: list[Callable[[], None]] = []  # waits for changes in the running checkpoint

        # The following values are derived from `phase` and `transaction_full`. They are stored instead of computed by
        # properties, because each pass reads them several times.
        self.is_running = False
        """Whether the helper thread works on a checkpoint, so that no other checkpoint can begin."""
        self.blocks_engine = False
        """Whether the engine must not be used."""
        self.lacks_space = False
        """Whether the last checkpoint has failed because the disk is full."""

    def advance(self, event: CheckpointEvent) -> None:
        """Enter the phase that follows. If the checkpoint is durable, continue the work that has waited for it."""
        before = self.phase
        assert event in TRANSITIONS[before], f"a checkpoint in phase {before.name} cannot become {event.name}"
        self.phase = TRANSITIONS[before][event]
        self.is_running = self.phase in _RUNS
        self.lacks_space = self.phase in _LACKS_SPACE
        begins_transaction = before in _WRITES and event is not CheckpointEvent.DISK_FULL
        self.set_full(full=self.transaction_full and not begins_transaction)

        if event is CheckpointEvent.BEGUN:
            self._record_contents()
        elif event is CheckpointEvent.DISK_FULL:
            self._return_contents()
        elif event is CheckpointEvent.DURABLE:
            self._release_contents()

    def _record_contents(self) -> None:
        self._in_checkpoint = self._in_transaction
        self._in_transaction = []
        self._was_wanted = self.is_wanted
        self.is_wanted = False

    def _return_contents(self) -> None:
        """The transaction is still open, so its changes wait for the next attempt."""
        self._in_transaction = self._in_checkpoint + self._in_transaction
        self._in_checkpoint = []
        self.is_wanted |= self._was_wanted

    def _release_contents(self) -> None:
        released = self._in_checkpoint
        self._in_checkpoint = []
        for then in released:
            then()

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call `then` when a durable checkpoint contains all changes so far. The running checkpoint does not count.

        The calls keep their order. The state may change meanwhile, so `then` must check that its object still exists.
        """
        self._in_transaction.append(then)

    def when_synced(self, then: Callable[[], None]) -> None:
        """Call `then` when the checkpoint that `Engine.snapshot` shows now is durable, which may be at once."""
        if self.phase is Phase.SYNCING:
            self._in_checkpoint.append(then)
        else:
            then()

    def request(self) -> None:
        """Let the next checkpoint begin as soon as possible."""
        self.is_wanted = True

    def set_full(self, *, full: bool) -> None:
        """Record whether the open transaction is full."""
        self.transaction_full = full
        self.blocks_engine = self.phase in _WRITES or (full and self.phase is Phase.SYNCING)

    @property
    def pauses_bulk_writes(self) -> bool:
        """Whether snapshots and deletions of replicas must leave the rest of the open transaction to entries."""
        return self.transaction_half_full and self.phase is Phase.SYNCING

    @property
    def is_stuck(self) -> bool:
        """Whether nothing can be applied until the disk has space."""
        return self.transaction_full and self.lacks_space
