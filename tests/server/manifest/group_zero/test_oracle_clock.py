"""The oracle follows the clocks of the majority of the voters, not the clock of its leader."""

import pytest

from nokv.proto.control import TransferLeaderReply, TransferLeaderRequest, TsoReply, TsoRequest
from nokv.proto.errors import InvalidArgument
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId, physical_ms, ts_of
from tests.server.manifest.cores import WALL_MS, Cores

HOUR_MS = 3_600_000
MONTH_MS = 30 * 24 * HOUR_MS
WINDOW_MS = 3_000


def ahead_ms(cores: Cores) -> int:
    """How far the oracle is ahead of the right time."""
    return physical_ms(cores.ask(Kind.TSO, TsoRequest(1), TsoReply).first) - (WALL_MS + cores.now_ms)


@pytest.mark.slow
@pytest.mark.parametrize("off_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_a_leader_with_a_wrong_clock_does_not_change_the_time(off_ms: int) -> None:
    """If the time went two hours ahead, the values of the next two hours would expire at once."""
    cores = Cores(3)
    assert abs(ahead_ms(cores)) < 1_000
    cores.run(2_000)
    wrong = next(at for at in cores.nodes if at != cores.leader())
    cores.wall_off_ms[wrong] = off_ms
    cores.ask(Kind.TRANSFER_LEADER, TransferLeaderRequest(StoreId(wrong)), TransferLeaderReply)
    cores.until(lambda: cores.leader() == wrong)
    for _ in range(7):
        assert -1_000 < ahead_ms(cores) <= WINDOW_MS
        cores.run(1_000)
    assert abs(ahead_ms(cores)) < 1_000, "the window that was skipped is made up for"
    off = {at: cores.core(at).node_status(cores.now_ms).oracle.wall_off_ms for at in cores.nodes}
    assert abs(off.pop(wrong) - off_ms) < 1_000
    assert all(abs(other_ms) < 1_000 for other_ms in off.values())


@pytest.mark.parametrize("seed", [3, 6])
def test_after_a_month_without_power_the_first_timestamp_is_current(seed: int) -> None:
    """With these seeds the leader is elected before it knows another clock. A transaction that began with the old time
    would be too old as soon as the oracle follows the clocks."""
    cores = Cores(3, seed=seed, heartbeat_ms=1500)
    ahead_ms(cores)
    for at in cores.nodes:
        cores.stop(at)
    cores.wall_off_ms = dict.fromkeys(cores.nodes, MONTH_MS)
    for at in (1, 2):
        cores.start(at)
        cores.run(200)
    assert abs(ahead_ms(cores) - MONTH_MS) < 1_000


def test_two_wrong_clocks_of_five_change_nothing_while_two_others_are_unknown() -> None:
    """The two wrong clocks are a majority of the clocks that the new leader knows at first."""
    cores = Cores(5)
    ahead_ms(cores)
    for at in cores.nodes:
        cores.stop(at)
    cores.wall_off_ms = dict.fromkeys((1, 2), 2 * HOUR_MS)
    for at in (1, 2, 3):
        cores.start(at)
    assert ahead_ms(cores) <= WINDOW_MS


def test_a_request_can_move_the_oracle_above_a_timestamp_for_all_later_leaders() -> None:
    cores = Cores(3)
    above = ts_of(WALL_MS + MONTH_MS)
    cores.ask(Kind.TSO, TsoRequest(1), TsoReply)
    moved = cores.ask(Kind.TSO, TsoRequest(1, above), TsoReply)
    assert moved.first >= moved.origin > above, "the skipped timestamps are not part of the history"
    cores.run(4_000)
    cores.crash(cores.leader())
    later = cores.ask(Kind.TSO, TsoRequest(1), TsoReply)
    assert later.first > moved.first and later.origin == moved.origin


def test_the_leader_reports_an_oracle_that_is_far_ahead_until_the_clocks_reach_it() -> None:
    cores = Cores(1)
    cores.wall_off_ms[1] = MONTH_MS
    ahead_ms(cores)
    cores.wall_off_ms[1] = 0
    cores.run(200)
    (problem,) = cores.core(1).node_status(cores.now_ms).problems
    assert "30 days ahead" in problem.cause and "--reset-clock" in problem.remedy
    cores.wall_off_ms[1] = MONTH_MS - 2 * WINDOW_MS
    cores.run(200)
    assert not cores.core(1).node_status(cores.now_ms).problems


def test_a_request_cannot_use_up_the_range_of_timestamps() -> None:
    assert isinstance(Cores(1).refusal(Kind.TSO, TsoRequest(1, ts_of(1 << 45))), InvalidArgument)


@pytest.mark.parametrize("step_ms", [HOUR_MS, 400, -400, -HOUR_MS])
def test_steps_of_the_leaders_clock_between_two_ticks_do_not_move_the_time(step_ms: int) -> None:
    cores = Cores(3)
    ahead_ms(cores)
    cores.run(2_000)
    for steps in (1, 2, 3, 0, 1, 0):
        cores.wall_off_ms[cores.leader()] = steps * step_ms
        assert abs(ahead_ms(cores)) < 100
        cores.run(730)


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
@pytest.mark.parametrize("turn_ms", [130, 500, 1700])
def test_clocks_that_are_wrong_in_turns_are_no_majority(step_ms: int, turn_ms: int) -> None:
    cores = Cores(3)
    ahead_ms(cores)
    cores.run(2_000)
    for wrong in (1, 2, 3, 2, 1, 3, 1):
        cores.wall_off_ms = {wrong: step_ms}
        cores.run(turn_ms)
        assert abs(ahead_ms(cores)) < 100


@pytest.mark.parametrize("step_ms", [HOUR_MS, -HOUR_MS])
def test_the_last_clock_of_a_dead_node_makes_no_majority(step_ms: int) -> None:
    cores = Cores(3)
    ahead_ms(cores)
    dead = next(at for at in cores.nodes if at != cores.leader())
    cores.wall_off_ms = {dead: step_ms}
    cores.run(2_000)
    cores.crash(dead)
    cores.wall_off_ms = {cores.leader(): step_ms}
    cores.run(4_000)
    assert abs(ahead_ms(cores)) < 100


def test_the_oracle_follows_a_majority_that_steps_one_node_after_another() -> None:
    cores = Cores(3)
    ahead_ms(cores)
    for at, expected_ms in ((1, 0), (2, HOUR_MS), (3, HOUR_MS)):
        cores.wall_off_ms[at] = HOUR_MS
        cores.run(2_000)
        assert abs(ahead_ms(cores) - expected_ms) < 100


@pytest.mark.parametrize("wrong", [1, 2, 3])
@pytest.mark.parametrize("off_ms", [MONTH_MS, -MONTH_MS])
def test_a_new_cluster_begins_with_the_time_of_the_majority(wrong: int, off_ms: int) -> None:
    cores = Cores(3)
    cores.wall_off_ms[wrong] = off_ms
    assert abs(ahead_ms(cores)) < 100


def test_a_timestamp_between_two_ticks_has_the_time_of_its_request() -> None:
    cores = Cores(1)
    cores.leader()
    cores.run(1000)
    for _ in range(5):
        cores.run(17)
        asked_ms = cores.wall_ms(1)
        assert physical_ms(cores.ask(Kind.TSO, TsoRequest(1), TsoReply).first) >= asked_ms
