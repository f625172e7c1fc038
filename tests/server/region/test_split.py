"""Splits: which keys are accepted, and how the resulting regions look."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch
from nokv.proto.replication.region_changes import SPLIT_KEYS_MAX
from nokv.region.route_table import tiling_fault
from nokv.region.split import ids_needed, split, split_fault

PEERS = (Peer(PeerId(11), StoreId(1)), Peer(PeerId(12), StoreId(2), PeerRole.LEARNER))
WHOLE = Region(RegionId(1), b"", b"", RegionEpoch(3, 7), PEERS)
INNER = Region(RegionId(2), b"c", b"p", RegionEpoch(1, 1), PEERS)


@pytest.mark.parametrize(
    ("region", "keys"),
    [
        (WHOLE, ()),
        (WHOLE, (b"",)),
        (WHOLE, (b"b", b"a")),
        (WHOLE, (b"b", b"b")),
        (WHOLE, (b"k" * 401,)),
        (WHOLE, tuple(b"%03d" % n for n in range(SPLIT_KEYS_MAX + 1))),
        (INNER, (b"c",)),
        (INNER, (b"p",)),
        (INNER, (b"a",)),
        (INNER, (b"d", b"z")),
    ],
)
def test_split_keys_must_ascend_strictly_inside_the_region(region: Region, keys: tuple[bytes, ...]) -> None:
    """If the start key of a region were accepted, the region could be split again and again at the same key."""
    assert split_fault(region, keys, key_bytes_max=400)


def test_all_parts_get_the_same_epoch_and_ids_in_order() -> None:
    """The resulting regions also keep the roles of the peers."""
    left, middle, right = split(INNER, (b"d", b"m"), 100)
    assert (left.id, left.start, left.end, left.epoch, left.peers) == (2, b"c", b"d", RegionEpoch(3, 1), PEERS)
    assert (middle.id, middle.start, middle.end, middle.epoch) == (100, b"d", b"m", RegionEpoch(3, 1))
    assert [(peer.id, peer.store_id, peer.role) for peer in right.peers] == [(104, 1, 0), (105, 2, 1)]
    assert right.id == 103 and right.end == b"p"
    assert ids_needed(INNER, 2) == 6


@given(st.sets(st.binary(min_size=1, max_size=8), min_size=1, max_size=20), st.integers(1000, 1 << 40))
def test_the_parts_cover_exactly_the_region(keys: set[bytes], first_id: int) -> None:
    parts = split(WHOLE, sorted(keys), first_id)
    assert tiling_fault(parts) is None
    ids = [part.id for part in parts[1:]] + [peer.id for part in parts[1:] for peer in part.peers]
    assert sorted(ids) == list(range(first_id, first_id + ids_needed(WHOLE, len(keys))))
    assert {part.epoch for part in parts} == {RegionEpoch(3 + len(keys), 7)}
