"""Regions: a key range, the replicas that store it, and its state.

- `start` is inclusive and `end` exclusive. An `end` of b"" means "no upper bound".
- The epoch's `version` rises with every change of the range, and its `conf_ver` rises with every change of the
  members.
- The boundary at which a region begins is *fixed* or *automatic*. Schedulers remove only automatic boundaries.
- nokv.region.lifecycle has the state transitions. Raft decides which replica leads (see control.RegionStatus).
"""

from collections.abc import Collection
from enum import IntEnum
from typing import Final

from msgspec import Struct

from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.key_text import B64, HEX, hex_text, key_text

KEY_BYTES_MAX: Final = 400
"""Longest key, in bytes. 400 is a round number below 439, the largest length that fits into LMDB's limit of 511 bytes.
A key of n bytes takes 9 * (n // 8 + 1) bytes when encoded (nokv.storage.keys), plus 8 for a timestamp: 467 in total for
n = 400, 503 for 439, and 512 for 440. A cluster may have a lower limit for new keys (limits.key_bytes_max)."""


class RegionEpoch(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, order=True):
    """Version of a region's range and members. Epochs are ordered by version, then by conf_ver."""

    version: int
    conf_ver: int


class PeerRole(IntEnum):
    """Role of a replica in quorums.

    The roles after LEARNER exist only while the region is *joint*: the region is changing from one set of voters to
    another, and each decision needs a majority of both sets (Raft thesis 4.3). In a joint region, a VOTER belongs to
    both sets.
    """

    VOTER = 0
    LEARNER = 1
    """The replica receives the log but has no vote."""
    INCOMING_VOTER = 2
    """The replica votes in the new set only, and becomes a VOTER when the joint configuration ends."""
    OUTGOING_VOTER = 3
    """The replica votes in the old set only, and is removed when the joint configuration ends."""
    DEMOTING_VOTER = 4
    """The replica votes in the old set only, and becomes a LEARNER when the joint configuration ends."""


JOINT_ROLES: Final = frozenset({PeerRole.INCOMING_VOTER, PeerRole.OUTGOING_VOTER, PeerRole.DEMOTING_VOTER})
ROLE_WORDS: Final = {
    PeerRole.VOTER: "",
    PeerRole.LEARNER: "(learner)",
    PeerRole.INCOMING_VOTER: "(incoming)",
    PeerRole.OUTGOING_VOTER: "(outgoing)",
    PeerRole.DEMOTING_VOTER: "(demoting)",
}


class Peer(Struct, array_like=True, frozen=True, gc=False):
    """One replica of a region."""

    id: PeerId
    store_id: StoreId
    role: PeerRole = PeerRole.VOTER


class RegionState(IntEnum):
    """State of a region on one store.
    nokv.region.lifecycle has the legal transitions."""

    NEW = 0
    RUNNING = 1
    REMOVING = 2
    TOMBSTONE = 3
    MERGING = 4
    """The region is frozen, because its neighbour is about to get its keys (nokv.region.merge)."""

    @property
    def is_here(self) -> bool:
        """Whether the store has a replica of the region, and not only a tombstone."""
        return self is not RegionState.TOMBSTONE


class Region(Struct, array_like=True, frozen=True, gc=False):
    """The replicated description of a region."""

    id: RegionId
    start: bytes
    end: bytes
    epoch: RegionEpoch
    peers: tuple[Peer, ...]
    state: RegionState = RegionState.RUNNING
    automatic_start: bool = False
    """Whether a scheduler has made the boundary at `start` and may remove it again. Otherwise the boundary is fixed."""
    # Older versions of NoKV drop this field, which makes the boundary fixed. So replicas with the same epoch can
    # disagree about the field. Applying a log entry may change the field, but must not otherwise depend on it.

    def covers(self, key: bytes) -> bool:
        """Whether `key` is in this region's range."""
        return self.start <= key and (not self.end or key < self.end)

    def covers_all(self, keys: Collection[bytes]) -> bool:
        """Whether all `keys` are in this region's range."""
        return not keys or (self.covers(min(keys)) and self.covers(max(keys)))

    def overlaps(self, other: Region) -> bool:
        """Whether the ranges of both regions have a key in common."""
        return (not self.end or other.start < self.end) and (not other.end or self.start < other.end)

    def peer_on(self, store_id: StoreId) -> Peer | None:
        """This region's replica on a store, or None."""
        for peer in self.peers:
            if peer.store_id == store_id:
                return peer
        return None

    def peer(self, peer_id: PeerId) -> Peer | None:
        """The replica with this id, or None."""
        for peer in self.peers:
            if peer.id == peer_id:
                return peer
        return None

    @property
    def joint(self) -> bool:
        """Whether the region is changing from one set of voters to another."""
        return any(peer.role in JOINT_ROLES for peer in self.peers)

    def quorums(self) -> tuple[frozenset[StoreId], ...]:
        """The stores of the voters. A joint region has two such sets, and needs a majority of each."""
        new = frozenset(peer.store_id for peer in self.peers if peer.role in (PeerRole.VOTER, PeerRole.INCOMING_VOTER))
        if not self.joint:
            return (new,)
        without_old_vote = (PeerRole.LEARNER, PeerRole.INCOMING_VOTER)
        return new, frozenset(peer.store_id for peer in self.peers if peer.role not in without_old_vote)

    def describe(self) -> str:
        """One line for logs: `region 7 ["a", "m") v3 c2 peers 101@1 102@2`."""
        peers = " ".join(f"{peer.id}@{peer.store_id}{ROLE_WORDS[peer.role]}" for peer in self.peers)
        start = printable(self.start) if self.start else "-inf"
        end = printable(self.end) if self.end else "+inf"
        return f"region {self.id} [{start}, {end}) v{self.epoch.version} c{self.epoch.conf_ver} peers {peers}"


FIRST_EPOCH: Final = RegionEpoch(1, 1)


def printable(key: bytes) -> str:
    """A key in readable form: quoted text if it is printable ASCII, else `hex:...`."""
    text = key_text(key)
    return hex_text(key) if not text or '"' in text or text.startswith((HEX, B64)) else f'"{text}"'


def prefix_end(prefix: bytes) -> bytes:
    """The smallest key above all keys with this prefix. b"" if there is none (no prefix, or only 0xff bytes)."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else b""
