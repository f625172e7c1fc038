"""A difference of replicas holds a repair back, and repairs are logged. tests/sim/damage.py checks the other rules."""

import pytest

from nokv.events.journal import Journal
from nokv.manifest.repairs import RepairLog, is_explained_by_damage
from nokv.proto.ids import LogIndex, RegionId, StoreId, WorkerId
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


def test_repeated_decisions_give_one_event_for_each_change() -> None:
    journal = Journal()
    log = RepairLog(journal)

    for _ in range(2):
        log.waits(WorkerId(1), "the repair is off")
    for now_ms in (1000, 1500):
        log.runs(WorkerId(1), 4, "its files are damaged", now_ms)
    for now_ms in (3000, 3500):
        log.all_ended(now_ms)

    records = journal.take()
    assert [one.type.name for one in records] == ["repair_blocked", "repair_begun", "repair_ended"]
    assert records[-1].fields == {"worker": 1, "duration_ms": 2000}
