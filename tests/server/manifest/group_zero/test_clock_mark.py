"""The age of the oracle's last window, as a recovery reads it from the data of a store."""

from nokv.control.replicated.state import ControlState
from nokv.manifest.group_zero.clock_mark import ClockMark, window_age_ms
from nokv.proto.control import ExtendTsoWindow
from nokv.proto.ids import ts_of
from nokv.storage.memory_engine import MemoryEngine

ORACLE_MS, WALL_MS = 1_800_000_000_000, 1_700_000_000_000


def marked(*, has_leader: bool) -> MemoryEngine:
    engine = MemoryEngine()
    state = ControlState(engine)
    mark = ClockMark(engine, state)
    state.apply(ExtendTsoWindow(ts_of(ORACLE_MS)))
    mark.tick(WALL_MS, has_leader=has_leader)
    mark.tick(WALL_MS + 30_000, has_leader=True)
    return engine


def test_the_age_of_a_window_counts_from_its_arrival_even_if_the_clock_is_behind() -> None:
    assert window_age_ms(marked(has_leader=True), ts_of(ORACLE_MS), WALL_MS + 60_000) == 60_000


def test_a_window_that_is_only_in_the_log_is_younger_than_the_mark() -> None:
    assert window_age_ms(marked(has_leader=True), ts_of(ORACLE_MS + 9000), WALL_MS + 60_000) == 51_000


def test_a_clock_that_was_set_back_gives_no_negative_age() -> None:
    assert window_age_ms(marked(has_leader=True), ts_of(ORACLE_MS), WALL_MS - 1) == 0


def test_a_window_that_is_replayed_without_a_leader_is_not_marked() -> None:
    assert window_age_ms(marked(has_leader=False), ts_of(ORACLE_MS), WALL_MS + 60_000) == 0
