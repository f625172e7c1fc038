"""The phases of a checkpoint, and what may run in each phase.

Applied entries change one open transaction of the engine. A checkpoint commits this transaction on a helper thread, so
the loop continues meanwhile. Raft and the log run in every phase, and writes are proposed until too many entries wait.
The rest depends on the phase:

    phase       the engine                  the phase ends when
    IDLE        is usable                   the transaction is large or old, or a part of the process wants a checkpoint
    WRITING     is blocked                  the data is written (see below), or the disk is full
    SYNCING     is usable (1)               the data is durable
    POSTPONED   is usable (2)               the loop tries again, after a second
    RETRYING    is blocked                  as WRITING

    (1) The engine is blocked again as soon as the next transaction is full.
    (2) No range is deleted, because a deletion needs space. A full transaction accepts no further entries. Snapshots
        and moves are not received either while the disk is full.

While the engine is blocked, nothing reads or writes it: no entry is applied, no read is answered, no snapshot begins
or is installed, no replica starts, moves or ends, no merge is decided, and garbage collection and wait queues pause.
Snapshots and moves that have begun continue to send, because they read an earlier checkpoint. Requests are still
admitted.

A worker's checkpoint usually passes through SYNCING, so that the engine is blocked only briefly. Entries that are
applied during the sync belong to the next checkpoint. Some work needs a *complete* checkpoint, which contains all
applied entries when it ends: a new replica, a received snapshot, a move, a shutdown (`Core.checkpoint_blocks_engine`).
A complete checkpoint stays in WRITING until it is durable. The manifest's checkpoints are complete unless its disk is
slow.
"""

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
    """The checkpoint phase of one process."""

    def __init__(self) -> None:
        self.phase = Phase.IDLE
        self.transaction_full = False
        """Whether the open transaction had reached its largest size when it was last measured."""
        self.divisor = 1
        """The size limit of a transaction is divided by this value.

        It is SMALL_CHECKPOINT_DIVISOR while transactions must be small.
        """

        # The following values are derived from `phase` and `transaction_full`. They are stored instead of computed by
        # properties, because each pass reads them several times.
        self.is_running = False
        """Whether the helper thread works on a checkpoint, so that no other checkpoint can begin."""
        self.blocks_engine = False
        """Whether the engine must not be used."""
        self.lacks_space = False
        """Whether the last checkpoint has failed because the disk is full."""

    def advance(self, event: CheckpointEvent) -> None:
        """Enter the phase that follows."""
        before = self.phase
        assert event in TRANSITIONS[before], f"a checkpoint in phase {before.name} cannot become {event.name}"
        self.phase = TRANSITIONS[before][event]
        self.is_running = self.phase in _RUNS
        self.lacks_space = self.phase in _LACKS_SPACE
        begins_transaction = before in _WRITES and event is not CheckpointEvent.DISK_FULL
        self.set_full(full=self.transaction_full and not begins_transaction)

    def set_full(self, *, full: bool) -> None:
        """Record whether the open transaction is full."""
        self.transaction_full = full
        self.blocks_engine = self.phase in _WRITES or (full and self.phase is Phase.SYNCING)

    @property
    def is_stuck(self) -> bool:
        """Whether nothing can be applied until the disk has space."""
        return self.transaction_full and self.lacks_space
