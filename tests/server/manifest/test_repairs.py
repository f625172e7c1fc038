"""A difference of replicas holds a repair back. tests/sim/damage.py checks the other rules."""

import pytest

from nokv.manifest.repairs import is_explained_by_damage
from nokv.proto.ids import LogIndex, RegionId, StoreId
from nokv.proto.replication.scrub import Difference


@pytest.mark.parametrize(
    ("groups", "is_explained"),
    [(((1,), (2, 3)), True), (((1, 2), (3,)), False), (((1,), (2,), (3,)), False), ((), False)],
)
def test_damage_explains_a_difference_only_if_all_logs_and_the_other_replicas_are_equal(
    groups: tuple[tuple[StoreId, ...], ...], is_explained: bool
) -> None:
    difference = Difference(RegionId(7), LogIndex(9), groups, in_log=not groups)
    assert is_explained_by_damage(difference, StoreId(1)) is is_explained
