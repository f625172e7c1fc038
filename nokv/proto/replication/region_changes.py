"""Changes of regions: splits, merges and changes of members. Each kind of change has requests of clients, commands in
the region's log, and messages between stores. The log of a region determines every change of its state, so all
replicas make the same changes.

- Tags and enum values are in logs and must not change. The tags of splits and merges are all different.
- New ids come from group 0, never from the caller.
- A merge is decided by two logs: first by the log of the *source*, the region that disappears, then by the log of the
  *target*, which gets the keys of the source. Each command contains the descriptions of both regions that its proposer
  knew, with their epochs. A command has no effect if one of the regions has changed since.
- A change of members is a Raft configuration change (Raft thesis 4). The log entry contains all information
  that a store needs for the change: a raft.ConfChangeV2 with a PeerChangeContext. A change names stores,
  because a store has at most one replica of a region.

The rules are in nokv.region (split, merge, membership), the steps in nokv.workers.region_changes.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, StoreId, Term
from nokv.proto.raft import Entry
from nokv.proto.region import Peer, Region, RegionEpoch

SPLIT_KEYS_MAX: Final = 64
"""Maximum number of split keys in one command. Each split key creates a Raft group on every store of the region, and
the other regions of the worker wait meanwhile."""

# ---- splits ---------------------------------------------------------------------------------------------------------


class SplitRequest(Struct, array_like=True, frozen=True):
    """Split the region at `keys`, in ascending order. A key at which the region already begins creates no region.

    Unless the request is `automatic`, the boundaries at all `keys` become *fixed*: no scheduler removes them by a
    merge.
    """

    epoch: RegionEpoch
    keys: tuple[bytes, ...]
    automatic: bool = False
    """Whether a scheduler sends the request.

    If so, schedulers may later remove the new boundaries by merges, and an existing boundary stays as it is.
    """
    automatic_start: bool = False
    """`Region.automatic_start` as the caller knows it. The leader's replica may have lost the value, because older
    versions drop that field of a region."""


class SplitReply(Struct, array_like=True, frozen=True):
    """The resulting regions in key order. The first resulting region keeps the id of the split region."""

    regions: tuple[Region, ...]


class Split(Struct, array_like=True, frozen=True, tag=1):
    """Split the region at `keys`. The new regions and their replicas get the ids from `first_id` on.

    `automatic` says that the new boundaries are automatic. `fix_start` says that the boundary at which the region
    begins becomes fixed.
    """

    keys: tuple[bytes, ...]
    first_id: int
    automatic: bool = False
    fix_start: bool = False


class NewRegions(Struct, array_like=True, frozen=True):
    """A worker tells its node's router that it has split off these regions and serves them.

    The worker tells the manifest at the same time, and the manifest includes the regions in its next control.Routing.
    """

    region_ids: tuple[RegionId, ...]


class PeerIdsRequest(Struct, array_like=True, frozen=True):
    """A region's leader requests `count` ids from group 0. The ids are sent to `store_id`, together with the id of the
    region."""

    store_id: StoreId
    region_id: RegionId
    term: Term
    count: int


class PeerIdsGrant(Struct, array_like=True, frozen=True):
    """The ids first .. first + count - 1 belong to the requester."""

    first: int
    count: int
    term: Term


# ---- merges ---------------------------------------------------------------------------------------------------------


class MergeRequest(Struct, array_like=True, frozen=True):
    """Merge the region of the frame's header, the *source*, into its neighbour `target`. The request has the epochs of
    both regions that the caller knows.

    The request is sent to the source's leader, which replies when the target has the source's keys, or when the merge
    has failed.
    """

    epoch: RegionEpoch
    target: RegionId
    target_epoch: RegionEpoch


class MergeReply(Struct, array_like=True, frozen=True):
    """The target, which now includes the source's keys."""

    region: Region


class PrepareMerge(Struct, array_like=True, frozen=True, tag=2):
    """An entry in the source's log: freeze the region, which will be merged into `target`.

    Every replica of the source has durably stored all log entries before `min_index`.
    """

    target: Region
    min_index: LogIndex


class CommitMerge(Struct, array_like=True, frozen=True, tag=3):
    """An entry in the target's log: take over the keys of the source. `source` describes the source region as it was
    frozen.

    `entries` are the committed entries of the source from `min_index` to its PrepareMerge or later. `log_term` is the
    term of the entry before them. With these entries, a lagging replica can catch up, even if no other store serves the
    source any more.
    """

    source: Region
    min_index: LogIndex
    log_term: int
    entries: tuple[Entry, ...]


class RollbackMerge(Struct, array_like=True, frozen=True, tag=4):
    """An entry in the source's log: the source serves again, because the target will never take its keys. The rollback
    is valid only for the epoch in which the source is frozen."""

    target: RegionId


class CancelMerge(Struct, array_like=True, frozen=True, tag=5):
    """An entry in the target's log: raise the version of the target, so that a CommitMerge of `source` that was
    prepared for the old version has no effect.

    With `fix_start`, the entry also makes the boundary at which the region begins fixed, and `source` is 0. The higher
    version stops every merge that was planned while the boundary was automatic.
    """

    source: RegionId
    fix_start: bool = False


AdminCommand = Split | PrepareMerge | CommitMerge | RollbackMerge | CancelMerge
"""The body of an ADMIN entry (see command.py)."""


class MergeCheckRequest(Struct, array_like=True, frozen=True, tag=1):
    """The source's leader on `store_id` asks another store whether the worker that serves the source also serves
    `target`.

    The region id of the frame is that of the source. `round` is the number of the check, repeated in the reply.
    """

    store_id: StoreId
    target: RegionId
    round: int


class MergeCheckReply(Struct, array_like=True, frozen=True, tag=2):
    """The reason why `store_id` cannot merge the regions, or "" if it can.

    `different_workers` says that two workers of the store serve the regions. `temporary` says that the check may
    succeed later.
    """

    store_id: StoreId
    round: int
    fault: str
    different_workers: bool = False
    temporary: bool = False


MergeCheck = MergeCheckRequest | MergeCheckReply


# ---- changes of members ---------------------------------------------------------------------------------------------


class PeerChangeKind(IntEnum):
    """Change of a store's replica. The values of this enum are on disks, so they must not change."""

    ADD_LEARNER = 0
    """The store gets a replica without a vote, which catches up from a snapshot."""
    PROMOTE = 1
    """The store's learner becomes a voter, after it has caught up."""
    REMOVE = 2
    """The store's replica is removed with its data."""
    DEMOTE = 3
    """The store's voter becomes a learner."""


class ChangeRefusalReason(IntEnum):
    """The reason why a change is refused. The values of this enum are sent in errors.ChangeRefused."""

    IMPOSSIBLE = 1
    """The change is impossible for this region, and waiting does not help."""
    PENDING = 2
    """Another change is in progress, or the region is joint."""
    NOT_CAUGHT_UP = 3
    """The learner lacks too much of the log to become a voter."""
    LEADER = 4
    """The change removes the leader, which must transfer its leadership first."""
    QUORUM = 5
    """Too few of the future voters respond."""
    NOT_READY = 6
    """The leader was just elected, or waits for ids or for space in its log."""


class PeerChange(Struct, array_like=True, frozen=True):
    """One change. `peer_id` is 0 in requests. In the log, `peer_id` is the id of the replica."""

    kind: PeerChangeKind
    store_id: StoreId
    peer_id: PeerId = PeerId(0)


class ChangePeersRequest(Struct, array_like=True, frozen=True):
    """Ask the region's leader to make `changes` in one step. A request without changes ends a joint configuration.

    The region id is in the frame header. Changes that are already in effect are ignored. The leader waits for a short
    time if the change is not possible yet, and then replies with ChangeRefused. A refused change may be requested
    again.
    """

    epoch: RegionEpoch
    changes: tuple[PeerChange, ...]


class ChangePeersReply(Struct, array_like=True, frozen=True):
    """The region as it is now. The region may still be `joint`, and leaves the joint configuration automatically."""

    region: Region


class PeerChangeContext(Struct, array_like=True, frozen=True):
    """Context of a configuration change in the region's log: its proposer, its epoch, and the result.

    Each replica computes `peers` and `to_epoch` from the region and `changes`, and refuses the entry if either value
    differs.
    """

    incarnation: Incarnation
    sequence: int
    epoch: RegionEpoch
    changes: tuple[PeerChange, ...]
    peers: tuple[Peer, ...]
    to_epoch: RegionEpoch


class PeerRemoved(Struct, array_like=True, frozen=True):
    """Tells a replica that it was removed. `region` is newer than the replica's own state and does not list the replica
    as a member."""

    to_peer: PeerId
    region: Region


# ---- decoding -------------------------------------------------------------------------------------------------------


decode_new_regions: Final = msgspec.msgpack.Decoder(NewRegions).decode
decode_split_request: Final = msgspec.msgpack.Decoder(SplitRequest).decode
decode_ids_request: Final = msgspec.msgpack.Decoder(PeerIdsRequest).decode
decode_ids_grant: Final = msgspec.msgpack.Decoder(PeerIdsGrant).decode
decode_split: Final = msgspec.msgpack.Decoder(Split).decode
decode_merge_request: Final = msgspec.msgpack.Decoder(MergeRequest).decode
decode_change_request: Final = msgspec.msgpack.Decoder(ChangePeersRequest).decode
decode_changed: Final = msgspec.msgpack.Decoder(PeerChangeContext).decode
decode_peer_removed: Final = msgspec.msgpack.Decoder(PeerRemoved).decode
decode_admin: Final[Callable[[bytes], AdminCommand]] = msgspec.msgpack.Decoder(AdminCommand).decode
"""The command in the body of an ADMIN entry. Raises msgspec.DecodeError."""
decode_merge_check: Final[Callable[[bytes], MergeCheck]] = msgspec.msgpack.Decoder(MergeCheck).decode
"""A check or its reply. Raises one of DECODE_ERRORS."""
