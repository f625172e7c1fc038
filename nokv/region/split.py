"""The rules of splits. A region is divided into several regions with the same members.

A region is one Raft group, which uses one core. A region with many or busy keys is split, so that several cores and
stores can serve it.

- The first part keeps the region's id, replicas and log.
- Each part gets the old version plus the number of split keys, so every part is known to be newer than the
  undivided region.
- The parts cover exactly the range of the region.
- The functions are pure: the same region, keys and first id give the same parts on every replica.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec

from nokv.proto.ids import LogIndex, PeerId, RegionId, Term
from nokv.proto.region import Peer, Region, RegionEpoch, RegionState, printable
from nokv.proto.replication.region_changes import SPLIT_KEYS_MAX

FIRST_INDEX: Final = LogIndex(5)
"""The log of a new part begins after this index on every replica. No replica has the entry at this index. The index is
above 0, so that a replica that was created by a split can be distinguished from a replica without data, whose applied
index is 0."""
FIRST_TERM: Final = Term(5)
"""The term of a new part before its first election."""


def split_fault(region: Region, keys: Sequence[bytes], *, key_bytes_max: int) -> str:
    """The reason why a region cannot be split at these keys, or "" if it can."""
    if not keys:
        return "no split key is given"
    if len(keys) > SPLIT_KEYS_MAX:
        return f"{len(keys)} split keys are too many: give at most {SPLIT_KEYS_MAX} in one request"
    if any(left >= right for left, right in pairwise(keys)):
        return "the split keys are not in ascending order, or a key occurs twice"
    for key in keys:
        if not 0 < len(key) <= key_bytes_max:
            return f"a split key has {len(key)} bytes: use 1 to {key_bytes_max}"
        if key <= region.start or not region.covers(key):
            start = printable(region.start) if region.start else "-inf"
            end = printable(region.end) if region.end else "+inf"
            return f"{printable(key)} does not lie inside region {region.id} ({start}, {end})"
    return ""


def ids_needed(region: Region, cuts: int) -> int:
    """The number of ids that the new regions and their replicas need."""
    return cuts * (1 + len(region.peers))


def with_fixed_start(region: Region) -> Region:
    """The region with a fixed boundary at its start. The caller raises the version."""
    return msgspec.structs.replace(region, automatic_start=False)


def split(region: Region, keys: Sequence[bytes], first_id: int, *, automatic: bool = False) -> tuple[Region, ...]:
    """The parts in key order. If `automatic` is True, schedulers may remove the new boundaries again.

    REQUIRES: `split_fault` returned "".
    """
    epoch = RegionEpoch(region.epoch.version + len(keys), region.epoch.conf_ver)
    boundaries = [*keys, region.end]
    parts = [msgspec.structs.replace(region, end=boundaries[0], epoch=epoch)]
    next_id = first_id
    for start, end in pairwise(boundaries):
        peers = tuple(
            Peer(PeerId(next_id + place), peer.store_id, peer.role) for place, peer in enumerate(region.peers, 1)
        )
        parts.append(Region(RegionId(next_id), start, end, epoch, peers, RegionState.RUNNING, automatic))
        next_id += 1 + len(peers)
    assert next_id == first_id + ids_needed(region, len(keys))
    return tuple(parts)
