"""Errors of the Raft core.

Whatever a message contains, RawNode.step raises only a StepError or ProposalDropped. A StepError means that the
message has changed nothing. Bugs lead to assertion errors. Errors of a disk pass through the core unchanged.
"""


class StorageReadError(Exception):
    """A storage does not have the requested data. Storage errors of this kind occur in normal operation."""


class Compacted(StorageReadError):
    """The requested entry was compacted."""

    def __str__(self) -> str:
        return "requested index is unavailable due to compaction"


class Unavailable(StorageReadError):
    """The requested entry is after the end of the log."""

    def __str__(self) -> str:
        return "requested entry at index is unavailable"


class SnapshotOutOfDate(StorageReadError):
    """The storage already has a newer snapshot."""

    def __str__(self) -> str:
        return "requested index is older than the existing snapshot"


class SnapshotTemporarilyUnavailable(StorageReadError):
    """The storage cannot make a snapshot yet. The core tries again later."""

    def __str__(self) -> str:
        return "snapshot is temporarily unavailable"


class ConfigError(ValueError):
    """A Config with impossible values."""


class ConfChangeError(ValueError):
    """A configuration change that cannot be applied to the current configuration."""


class ProposalDropped(Exception):
    """The proposal was refused and will never commit: there is no leader, or the leader currently accepts no
    proposals."""

    def __str__(self) -> str:
        return "raft proposal dropped"


class StepError(Exception):
    """A message was refused before it changed anything."""


class StepLocalMessage(StepError):
    """A message type that a node sends only to itself came from a peer."""

    def __str__(self) -> str:
        return "raft: cannot step raft local message"


class StepPeerNotFound(StepError):
    """The sender of a response is not a member of the configuration."""

    def __str__(self) -> str:
        return "raft: cannot step as peer not found"


class StepMalformed(StepError):
    """The fields of the message contradict each other or the committed log."""
