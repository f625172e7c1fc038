"""Merges: which regions can be merged, and how each step of a merge changes their descriptions."""

import msgspec
import pytest

from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch, RegionState
from nokv.region.lifecycle import IllegalTransition
from nokv.region.merge import (
    ABSORBED_MAX,
    Merging,
    absorbed_with,
    cancelled,
    frozen,
    may_commit,
    merge_fault,
    merged,
    never_commits,
    thawed,
    touches,
    vanished,
)
from nokv.region.route_table import tiling_fault

REPLACE = msgspec.structs.replace


def region(number: int, start: bytes, end: bytes, *, version: int = 3, stores: tuple[int, ...] = (1, 2, 3)) -> Region:
    peers = tuple(Peer(PeerId(10 * number + store), StoreId(store)) for store in stores)
    return Region(RegionId(number), start, end, RegionEpoch(version, 2), peers)


LEFT, RIGHT = region(1, b"", b"m"), region(2, b"m", b"", version=7)


@pytest.mark.parametrize(
    ("one", "other", "near"),
    [
        ((b"", b"m"), (b"m", b""), True),
        ((b"c", b"m"), (b"m", b"t"), True),
        ((b"c", b"m"), (b"n", b"t"), False),
        ((b"c", b""), (b"", b"c"), True),
        ((b"c", b""), (b"", b"b"), False),
        ((b"", b""), (b"", b""), False),
    ],
)
def test_regions_touch_in_either_order(one: tuple[bytes, bytes], other: tuple[bytes, bytes], near: bool) -> None:
    """A region without an end does not touch a region without a start."""
    left, right = region(1, *one), region(2, *other)
    assert touches(left, right) == touches(right, left) == near
    assert (merge_fault(left, right) == "") == near


@pytest.mark.parametrize(("source", "target"), [(LEFT, RIGHT), (RIGHT, LEFT)])
def test_the_merged_region_covers_both_and_is_newer_than_either(source: Region, target: Region) -> None:
    """If one of the two regions has no start or no end, the merged region has none either."""
    stopped = frozen(source)
    one = merged(target, stopped)
    assert (one.start, one.end, one.id, one.peers) == (b"", b"", target.id, target.peers)
    assert one.epoch.version > max(stopped.epoch.version, target.epoch.version, source.epoch.version)
    assert one.epoch.conf_ver == target.epoch.conf_ver and one.state is RegionState.RUNNING
    assert tiling_fault([one]) is None


def test_each_step_of_a_merge_raises_the_epoch() -> None:
    stopped = frozen(LEFT)
    assert stopped.state is RegionState.MERGING and stopped.epoch == RegionEpoch(4, 3)
    again = thawed(stopped)
    assert again.state is RegionState.RUNNING and again.epoch == RegionEpoch(5, 3)
    assert frozen(again).epoch > again.epoch > stopped.epoch, (
        "a second merge must have a higher epoch than the first one"
    )
    gone = vanished(stopped)
    assert gone.state is RegionState.TOMBSTONE and gone.peers == LEFT.peers
    for state in (stopped, gone):
        with pytest.raises(IllegalTransition):
            thawed(vanished(state))
    with pytest.raises(IllegalTransition):
        frozen(gone)


@pytest.mark.parametrize(
    ("target", "word"),
    [
        (LEFT, "itself"),
        (REPLACE(RIGHT, start=b"n"), "not neighbours"),
        (REPLACE(RIGHT, state=RegionState.MERGING), "merging"),
        (REPLACE(RIGHT, state=RegionState.NEW), "new"),
        (region(2, b"m", b"", stores=(1, 2, 4)), "not on the same stores"),
        (region(2, b"m", b"", stores=(1, 2)), "not on the same stores"),
        (REPLACE(RIGHT, peers=(*RIGHT.peers[:2], REPLACE(RIGHT.peers[2], role=PeerRole.LEARNER))), "different roles"),
        (
            REPLACE(RIGHT, peers=(*RIGHT.peers[:2], REPLACE(RIGHT.peers[2], role=PeerRole.INCOMING_VOTER))),
            "being changed",
        ),
    ],
)
def test_merge_fault_names_the_reason(target: Region, word: str) -> None:
    assert word in merge_fault(LEFT, target)


def test_regions_can_merge_whatever_the_order_of_their_peers() -> None:
    assert merge_fault(LEFT, REPLACE(RIGHT, peers=RIGHT.peers[::-1])) == ""


def test_a_merge_can_commit_only_at_the_epoch_that_the_source_was_frozen_for() -> None:
    """With this rule, a merge cannot be both committed and rolled back. Versions are compared before `conf_ver`."""
    merging = Merging(RIGHT, LogIndex(7))
    assert may_commit(merging, RIGHT) and not never_commits(merging, RIGHT)
    behind = REPLACE(RIGHT, epoch=RegionEpoch(6, 9))
    assert not may_commit(merging, behind) and not never_commits(merging, behind), (
        "a replica that is behind may still reach the epoch of the merge"
    )
    for epoch in (RegionEpoch(7, 3), RegionEpoch(8, 1), cancelled(RIGHT).epoch, frozen(RIGHT).epoch):
        passed = REPLACE(RIGHT, epoch=epoch)
        assert never_commits(merging, passed) and not may_commit(merging, passed)


def test_a_region_remembers_the_newest_regions_that_were_merged_into_it() -> None:
    assert absorbed_with((7, 5), (9, 5), RegionId(4)) == (4, 9, 5, 7)  # type: ignore[arg-type]
    many = tuple(RegionId(number) for number in range(100, 100 + ABSORBED_MAX))
    kept = absorbed_with(many, (), RegionId(4))
    assert len(kept) == ABSORBED_MAX and kept[0] == 4
