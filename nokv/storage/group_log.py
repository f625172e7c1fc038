"""The interface between the Raft core, the owner of a group, and the log of the group. The log may be in files, in an
engine or in memory.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

from nokv.proto.ids import LogIndex
from nokv.proto.raft import ConfState, Entry, HardState, Snapshot, SnapshotMetadata
from nokv.raft.errors import SnapshotTemporarilyUnavailable
from nokv.raft.storage import Storage

SnapshotSource = Callable[[], Snapshot]
"""A function that makes the snapshot for a lagging follower. The owner supplies it, because only the owner has the
data. If the function raises SnapshotTemporarilyUnavailable, the core asks again later."""


def no_snapshot() -> Snapshot:
    """The default source, for a group whose owner has not set one."""
    raise SnapshotTemporarilyUnavailable


class GroupLog(Storage, Protocol):
    """Raft's Storage, and the writes of its owner. Writes are durable after the owner's flush and sync."""

    def append(self, entries: Sequence[Entry]) -> None:
        """Append contiguous entries. The first one may replace existing entries from its index on.

        Entries at or below the base (the last compacted index) are skipped, because they are committed and compacted.
        """
        ...

    def set_hard_state(self, state: HardState) -> None:
        """Term, vote and commit."""
        ...

    def set_conf_state(self, state: ConfState) -> None:
        """Membership as of the last configuration entry applied."""
        ...

    def compact(self, index: LogIndex) -> None:
        """Forget entries up to `index`, which must be present. Raises Compacted if they are gone already."""
        ...

    def apply_snapshot(self, metadata: SnapshotMetadata) -> None:
        """Forget all entries and continue after a snapshot. Raises SnapshotOutOfDate unless the snapshot is newer than
        the log's base."""
        ...

    def destroy(self) -> None:
        """Forget the group. The object must not be used afterwards."""
        ...
