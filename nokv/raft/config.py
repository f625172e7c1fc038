"""The settings and limits of one Raft node. Impossible combinations are refused before the node starts.

The settings do not contain the peers of the node, which come from the configuration in the storage.
"""

from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from typing import Protocol

from nokv.proto.ids import LogIndex, PeerId
from nokv.proto.raft import NO_INDEX, NUMBER_MAX
from nokv.raft.errors import ConfigError
from nokv.raft.storage import Storage


class ReadOnly(Enum):
    """How a leader proves that it still leads before it answers a read."""

    SAFE = auto()
    """A quorum must respond to a round of heartbeats."""
    LEASE_BASED = auto()
    """The leader relies on the lease of `check_quorum`. This mode is cheaper, but requires bounded clock drift."""


class Sink(Protocol):
    """Receives log lines. Without a sink, the core creates no log texts."""

    def debug(self, text: str) -> None:
        """Routine events."""
        ...

    def info(self, text: str) -> None:
        """Elections and changes of the configuration."""
        ...

    def warning(self, text: str) -> None:
        """Abnormal states that should be temporary."""
        ...

    def error(self, text: str) -> None:
        """Requests of the owner that are refused."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The settings with which a node starts.

    Args:
        id: id of this peer. The id is never 0, and never used again after the peer was removed.
        storage: the storage from which durable state is read.
        rng: draws election timeouts. The core uses no other random numbers.
        election_tick: ticks without a leader before a campaign; the timeout is drawn from [n, 2n).
        heartbeat_tick: ticks between a leader's heartbeats.
        applied: last index that the owner had applied before a restart.
        async_storage_writes: storage writes are messages to local threads (see the package docstring).
        max_size_per_msg: maximum bytes of entries in one append. With 0, each append has one entry.
        max_committed_size_per_ready: maximum bytes of entries that are being applied. 0 means max_size_per_msg.
        max_uncommitted_entries_size: maximum bytes of uncommitted proposals. Further proposals are dropped. 0: no
            limit.
        max_inflight_msgs: maximum number of appends in flight to one follower.
        max_inflight_bytes: maximum bytes in flight to one follower. 0: no limit.
        check_quorum: a leader steps down if it has heard from no quorum for an election timeout. Followers with an
            active leader ignore campaigns.
        pre_vote: ask whether a campaign would succeed before the term is raised (thesis 9.6).
        read_only: how `read_index` proves that the leader still leads.
        disable_proposal_forwarding: followers drop proposals.
        disable_conf_change_validation: the owner validates configuration changes when it applies them.
        step_down_on_removal: a leader that is removed or demoted steps down.
        log: receives log lines.
    """

    id: PeerId
    storage: Storage
    rng: Random
    election_tick: int = 10
    heartbeat_tick: int = 2
    applied: LogIndex = NO_INDEX
    async_storage_writes: bool = False
    max_size_per_msg: int = 1 << 20
    max_committed_size_per_ready: int = 0
    max_uncommitted_entries_size: int = 0
    max_inflight_msgs: int = 256
    max_inflight_bytes: int = 0
    check_quorum: bool = False
    pre_vote: bool = False
    read_only: ReadOnly = ReadOnly.SAFE
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    step_down_on_removal: bool = False
    log: Sink | None = None

    def __post_init__(self) -> None:
        """Check all settings.

        Raises:
            ConfigError: a setting or a combination is impossible.
        """
        for name, holds, allowed in (
            ("id", 0 < self.id <= NUMBER_MAX, "1 to 2**63 - 1"),
            ("heartbeat_tick", self.heartbeat_tick > 0, "at least 1"),
            ("election_tick", self.election_tick > self.heartbeat_tick, "more than heartbeat_tick"),
            ("applied", self.applied >= 0, "at least 0"),
            ("max_size_per_msg", self.max_size_per_msg >= 0, "at least 0"),
            ("max_committed_size_per_ready", self.max_committed_size_per_ready >= 0, "at least 0"),
            ("max_uncommitted_entries_size", self.max_uncommitted_entries_size >= 0, "at least 0"),
            ("max_inflight_msgs", self.max_inflight_msgs > 0, "at least 1"),
            (
                "max_inflight_bytes",
                self.max_inflight_bytes == 0 or self.max_inflight_bytes >= self.max_size_per_msg,
                "0, or at least max_size_per_msg",
            ),
            ("check_quorum", self.check_quorum or self.read_only is ReadOnly.SAFE, "True with LEASE_BASED reads"),
        ):
            if not holds:
                raise ConfigError(f"{name} is {getattr(self, name)}: use {allowed}")
