"""The timestamp oracle: timestamps never repeat or decrease, whatever happens to leaders and clocks."""

import random
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from nokv.control.leader.tso import (
    IDLE_MS,
    PHYSICAL_MS_MAX,
    TSO_COUNT_MAX,
    TSO_WINDOW_MS,
    WINDOW_RETRY_MS,
    ClockReading,
    Oracle,
)
from nokv.proto.control import TsoReply
from nokv.proto.errors import InvalidArgument
from nokv.proto.ids import TS_LOGICAL_BITS, TS_STEP, Ts, physical_ms, ts_of

NOW_MS = 1_800_000_000_000
YEAR_MS = 365 * 24 * 3600 * 1000
PER_MS = (1 << TS_LOGICAL_BITS) // TS_STEP


def at(time_ms: int) -> ClockReading:
    """A reading with this time of the majority. The monotonic clock advances when that time does."""
    return ClockReading(time_ms, time_ms, time_ms)


def issue_timestamps(oracle: Oracle, now_ms: int, count: int = 1) -> range:
    """The timestamps in a reply of the oracle. The test fails if the request had to wait."""
    reply = oracle.grant(at(now_ms), count)
    assert reply is not None
    assert reply.count == count
    return range(reply.first, reply.first + count * reply.step, reply.step)


def leader(now_ms: int = NOW_MS, ahead_until: int = 0, **options: int) -> Oracle:
    """An oracle that leads and has its first window."""
    oracle = Oracle(**options)
    oracle.lead(Ts(ahead_until))
    until = oracle.wanted_window(at(now_ms))
    assert until is not None
    oracle.window_committed(until)
    return oracle


# ---- windows --------------------------------------------------------------------------------------------------------


def test_nothing_is_issued_before_a_new_leader_has_committed_a_window() -> None:
    oracle = Oracle()
    oracle.lead(ts_of(NOW_MS + 10_000))
    assert oracle.grant(at(NOW_MS), 1) is None
    until = oracle.wanted_window(at(NOW_MS))
    assert until is not None
    assert oracle.grant(at(NOW_MS), 1) is None
    oracle.window_committed(until)
    assert issue_timestamps(oracle, NOW_MS)[0] >= ts_of(NOW_MS + 10_000)


def test_timestamps_begin_at_the_clock_if_it_is_ahead() -> None:
    oracle = leader(ahead_until=ts_of(NOW_MS - 5))
    assert issue_timestamps(oracle, NOW_MS)[0] == ts_of(NOW_MS)


def test_the_first_timestamp_is_rounded_up_to_a_multiple_of_the_step() -> None:
    start = ts_of(NOW_MS + 1000) + 5
    assert issue_timestamps(leader(ahead_until=start), NOW_MS)[0] == ts_of(NOW_MS + 1000) + TS_STEP


def test_a_window_is_used_to_its_end_and_not_beyond() -> None:
    oracle = leader(window_ms=4, count_max=PER_MS)
    issued: list[int] = []
    while (reply := oracle.grant(at(NOW_MS), PER_MS)) is not None:
        issued += range(reply.first, reply.first + reply.count * reply.step, reply.step)
    assert len(issued) == 5 * PER_MS
    assert issued[-1] + TS_STEP == ts_of(NOW_MS + 5)
    assert oracle.statistics().waits == 1


def test_the_next_window_is_proposed_once_when_less_than_half_is_left() -> None:
    oracle = leader()
    assert oracle.wanted_window(at(NOW_MS + TSO_WINDOW_MS // 2 - 10)) is None
    until = oracle.wanted_window(at(NOW_MS + TSO_WINDOW_MS // 2 + 10))
    assert until is not None
    assert until >= ts_of(NOW_MS + TSO_WINDOW_MS // 2 + 10 + TSO_WINDOW_MS)
    assert oracle.wanted_window(at(NOW_MS + TSO_WINDOW_MS // 2 + 20)) is None
    assert issue_timestamps(oracle, NOW_MS + TSO_WINDOW_MS // 2 + 20)  # the old window is still valid
    oracle.window_committed(until)
    assert oracle.wanted_window(at(NOW_MS + TSO_WINDOW_MS // 2 + 30)) is None


def test_a_dropped_proposal_is_repeated_at_once_and_a_lost_one_after_a_while() -> None:
    oracle = Oracle()
    oracle.lead(Ts(0))
    first = oracle.wanted_window(at(NOW_MS))
    assert first is not None
    assert oracle.wanted_window(at(NOW_MS + 1)) is None
    oracle.window_dropped()
    again = oracle.wanted_window(at(NOW_MS + 2))
    assert again is not None
    assert again > first
    assert oracle.wanted_window(at(NOW_MS + 3)) is None
    assert oracle.wanted_window(at(NOW_MS + 2 + WINDOW_RETRY_MS)) is not None


def test_a_new_leadership_does_not_wait_for_an_old_proposal() -> None:
    oracle = Oracle()
    oracle.lead(Ts(0))
    assert oracle.wanted_window(at(NOW_MS)) is not None
    oracle.stop()
    oracle.lead(Ts(0))
    assert oracle.wanted_window(at(NOW_MS + 1)) is not None


def test_many_requests_use_up_a_window_before_its_time() -> None:
    oracle = leader()
    for _ in range(TSO_WINDOW_MS * PER_MS // TSO_COUNT_MAX * 6 // 10):
        issue_timestamps(oracle, NOW_MS, TSO_COUNT_MAX)
    until = oracle.wanted_window(at(NOW_MS))
    assert until is not None
    assert until > ts_of(NOW_MS + TSO_WINDOW_MS)


def test_an_idle_oracle_proposes_no_window() -> None:
    """An idle cluster writes no log entries. After an idle time, the next request for a timestamp waits for one
    commit."""
    oracle = leader()
    later_ms = NOW_MS + IDLE_MS - 1
    until = oracle.wanted_window(at(later_ms))
    assert until is not None
    oracle.window_committed(until)
    assert [oracle.wanted_window(at(later_ms + step_ms)) for step_ms in range(1, 60_000, 100)] == [None] * 600
    assert not oracle.has_waiting_request
    assert oracle.grant(at(later_ms + 60_000), 1) is None
    assert oracle.has_waiting_request
    until = oracle.wanted_window(at(later_ms + 60_000))
    assert until is not None
    assert not oracle.has_waiting_request, "the window for the waiting request was already proposed"
    oracle.window_committed(until)
    assert issue_timestamps(oracle, later_ms + 60_000)
    assert not oracle.has_waiting_request


def test_a_window_that_is_committed_after_the_leadership_is_not_used() -> None:
    oracle = Oracle()
    oracle.lead(Ts(0))
    until = oracle.wanted_window(at(NOW_MS))
    assert until is not None
    oracle.stop()
    oracle.window_committed(until)
    oracle.lead(until)
    assert oracle.grant(at(NOW_MS), 1) is None
    assert oracle.statistics().windows == 0


def test_the_window_of_another_leader_stops_the_oracle() -> None:
    """Another replica has led in between. The tested replica was elected again before its oracle was stopped."""
    oracle = leader()
    of_first = issue_timestamps(oracle, NOW_MS)[0]
    of_second = ts_of(NOW_MS + 2 * TSO_WINDOW_MS, 7)
    oracle.window_committed(of_second)
    assert not oracle.leading
    assert oracle.statistics().foreign_windows == 1
    oracle.lead(of_second)
    assert oracle.grant(at(NOW_MS), 1) is None
    until = oracle.wanted_window(at(NOW_MS))
    assert until is not None
    oracle.window_committed(until)
    assert issue_timestamps(oracle, NOW_MS)[0] >= of_second > of_first


def test_an_oracle_recognises_all_of_its_proposed_windows() -> None:
    oracle = Oracle()
    oracle.lead(Ts(0))
    proposed = [oracle.wanted_window(at(NOW_MS + retry * WINDOW_RETRY_MS)) for retry in range(5)]
    for until in proposed:
        assert until is not None
        oracle.window_committed(until)
        assert oracle.leading
    assert oracle.statistics().windows == 5


def test_with_a_stopped_clock_the_same_window_is_proposed_again() -> None:
    oracle = Oracle()
    oracle.lead(ts_of(NOW_MS))
    first = oracle.wanted_window(at(NOW_MS - 1))
    assert oracle.wanted_window(at(NOW_MS - 1)) is None
    oracle.window_dropped()
    assert oracle.wanted_window(at(NOW_MS - 1)) == first
    assert first is not None
    oracle.window_committed(first)
    assert oracle.leading


def test_a_stopped_oracle_proposes_no_window() -> None:
    oracle = leader()
    oracle.stop()
    assert not oracle.leading
    assert oracle.wanted_window(at(NOW_MS + 100_000)) is None


def test_a_lower_window_does_not_shrink_the_present_one() -> None:
    oracle = leader()
    oracle.window_committed(ts_of(NOW_MS + 1))
    assert issue_timestamps(oracle, NOW_MS + TSO_WINDOW_MS - 1)


# ---- timestamps -----------------------------------------------------------------------------------------------------


def test_timestamps_continue_in_the_next_millisecond() -> None:
    oracle = leader()
    batch = issue_timestamps(oracle, NOW_MS, PER_MS + 2)
    assert batch[0] == ts_of(NOW_MS)
    assert batch[-1] == ts_of(NOW_MS + 1) + TS_STEP
    assert all(ts % TS_STEP == 0 for ts in batch)
    assert issue_timestamps(oracle, NOW_MS)[0] == batch[-1] + TS_STEP


def test_a_request_for_too_many_timestamps_gets_the_maximum() -> None:
    oracle = leader(count_max=10)
    assert oracle.refusal(0) == InvalidArgument("count", "0 is below 1")
    assert oracle.refusal(11) is None
    assert oracle.grant(at(NOW_MS), 11) == TsoReply(ts_of(NOW_MS), 10, TS_STEP)
    assert issue_timestamps(oracle, NOW_MS)[0] == ts_of(NOW_MS) + 10 * TS_STEP


def test_a_window_must_have_room_for_the_largest_request() -> None:
    with pytest.raises(AssertionError):
        Oracle(window_ms=7, count_max=TSO_COUNT_MAX)


# ---- clocks ---------------------------------------------------------------------------------------------------------


def run(oracle: Oracle, wall_ms: int, *, steps: int, step_ms: int) -> list[int]:
    """Advance the wall clock evenly. Each step has a request and, if needed, a new window."""
    issued = []
    for _ in range(steps):
        until = oracle.wanted_window(at(wall_ms))
        if until is not None:
            oracle.window_committed(until)
        issued.append(issue_timestamps(oracle, wall_ms)[0])
        wall_ms += step_ms
    return issued


def is_rising(issued: list[int]) -> bool:
    return all(left < right for left, right in pairwise(issued))


def test_after_a_clock_was_set_back_the_oracle_runs_at_half_speed() -> None:
    oracle = leader()
    before = issue_timestamps(oracle, NOW_MS)[0]
    wall_ms = NOW_MS - 10_000
    behind = run(oracle, wall_ms, steps=101, step_ms=100)
    assert before < behind[0]
    assert is_rising(behind)
    assert physical_ms(Ts(behind[-1])) == NOW_MS + 100 * 100 // 2  # at half speed, 10 s are 5 s
    assert oracle.statistics().ahead_ms == 5_000
    caught_up = run(oracle, wall_ms + 101 * 100, steps=101, step_ms=100)
    assert is_rising(behind + caught_up)
    assert caught_up[-1] == ts_of(wall_ms + 201 * 100)
    assert oracle.statistics().ahead_ms == 0


def test_half_speed_works_for_steps_of_one_millisecond() -> None:
    oracle = leader()
    issue_timestamps(oracle, NOW_MS)
    last = run(oracle, NOW_MS - 5_000, steps=1001, step_ms=1)[-1]
    assert physical_ms(Ts(last)) == NOW_MS + 500


def test_a_jump_ahead_is_followed_and_corrected_at_half_speed() -> None:
    oracle = leader()
    issue_timestamps(oracle, NOW_MS)
    future_ms = NOW_MS + YEAR_MS
    assert oracle.grant(at(future_ms), 1) is None
    until = oracle.wanted_window(at(future_ms))
    assert until is not None
    assert oracle.grant(at(future_ms), 1) is None  # the old window has ended
    oracle.window_committed(until)
    ahead = issue_timestamps(oracle, future_ms)[0]
    assert ahead == ts_of(future_ms)
    after = run(oracle, NOW_MS, steps=50, step_ms=100)
    assert ahead < after[0]
    assert is_rising(after)
    assert physical_ms(Ts(after[-1])) == future_ms + 49 * 100 // 2


def test_a_jump_below_the_oracles_clock_does_not_advance_it() -> None:
    oracle = leader()
    for time_ms in (NOW_MS - 10 * YEAR_MS, NOW_MS - YEAR_MS, NOW_MS - 4000, NOW_MS - 1):
        oracle.wanted_window(ClockReading(NOW_MS, time_ms, time_ms))
        assert oracle.clock_ms == NOW_MS


@pytest.mark.parametrize("reading", [-1, PHYSICAL_MS_MAX, 1 << 60])
def test_impossible_readings_of_the_clock_are_ignored(reading: int) -> None:
    oracle = leader()
    first = issue_timestamps(oracle, NOW_MS)[0]
    assert issue_timestamps(oracle, reading)[0] == first + TS_STEP
    assert oracle.wanted_window(at(reading)) is None
    assert oracle.statistics().refused_readings == 2
    assert issue_timestamps(oracle, NOW_MS + 7)[0] == ts_of(NOW_MS + 7)


def test_the_oracle_can_continue_above_the_highest_accepted_reading() -> None:
    oracle = leader(now_ms=PHYSICAL_MS_MAX - 1)
    assert is_rising(run(oracle, PHYSICAL_MS_MAX - 1, steps=20_000, step_ms=0))


def test_a_stopped_wall_clock_does_not_stop_the_oracle() -> None:
    oracle = leader(window_ms=8, count_max=PER_MS)
    issued = []
    for _ in range(100):
        until = oracle.wanted_window(at(NOW_MS))
        if until is not None:
            oracle.window_committed(until)
        issued.append(issue_timestamps(oracle, NOW_MS, PER_MS)[0])
    assert is_rising(issued)
    assert issued[-1] == ts_of(NOW_MS + 99)


@pytest.mark.parametrize("doubt_ms", [None, YEAR_MS])
def test_while_the_majoritys_time_is_in_doubt_the_oracle_follows_the_monotonic_clock(doubt_ms: int | None) -> None:
    oracle = Oracle()
    oracle.lead(ts_of(NOW_MS))
    bounds_ms = () if doubt_ms is None else (NOW_MS - doubt_ms, NOW_MS + doubt_ms)
    for passed_ms in (0, 1, 100, 60_000):
        oracle.wanted_window(ClockReading(7 + passed_ms, *bounds_ms))
        assert oracle.clock_ms == NOW_MS + passed_ms
    assert oracle.statistics().ahead_ms == 0


# ---- leader changes -------------------------------------------------------------------------------------------------


def test_a_new_leader_begins_above_the_window_of_the_last_one() -> None:
    first = Oracle()
    first.lead(Ts(0))
    until = first.wanted_window(at(NOW_MS))
    assert until is not None
    first.window_committed(until)
    second = leader(now_ms=NOW_MS - YEAR_MS, ahead_until=until)
    of_second = issue_timestamps(second, NOW_MS - YEAR_MS)
    last_of_first = issue_timestamps(first, NOW_MS + TSO_WINDOW_MS)[0]
    assert last_of_first + TS_STEP <= until <= of_second[0]


def test_time_passes_for_a_new_leader_whose_clock_is_behind() -> None:
    oracle = leader(now_ms=NOW_MS - 10_000, ahead_until=ts_of(NOW_MS))
    issued = run(oracle, NOW_MS - 10_000, steps=51, step_ms=100)
    assert issued[0] == ts_of(NOW_MS)
    assert issued[-1] == ts_of(NOW_MS + 50 * 100 // 2)


def test_leader_changes_push_timestamps_ahead_by_at_most_one_window() -> None:
    ahead, wall_ms = Ts(0), NOW_MS
    for _ in range(20):
        oracle = Oracle()
        oracle.lead(ahead)
        for _ in range(100):
            until = oracle.wanted_window(at(wall_ms))
            if until is not None:
                ahead = until
                oracle.window_committed(until)
            issue_timestamps(oracle, wall_ms)
            wall_ms += 100
        assert oracle.statistics().ahead_ms <= TSO_WINDOW_MS


class _ReplicatedOracle(RuleBasedStateMachine):
    """Three replicas of group 0 with separate clocks, which apply the log with any delay.

    A former leader continues to issue timestamps from its window until it applies the window of another leader. A
    proposal that is pending when the leader changes is either committed before the new leader begins, or lost. A
    replica that is elected again may not have noticed that another one has led in between.
    """

    REPLICAS = 3

    def __init__(self) -> None:
        super().__init__()
        self.oracles = [Oracle(window_ms=40, count_max=PER_MS) for _ in range(self.REPLICAS)]
        self.runs = [0] * self.REPLICAS
        self.walls = [NOW_MS] * self.REPLICAS
        self.log: list[tuple[tuple[int, int], Ts]] = []  # ((replica, number of its run), end of the window)
        self.applied = [0] * self.REPLICAS
        self.pending: list[tuple[tuple[int, int], Ts]] = []
        self.leader: int | None = None
        self.issued: set[int] = set()
        self.by_leader: list[int] = []

    @property
    def tso_ahead(self) -> Ts:
        return max((until for _origin, until in self.log), default=Ts(0))

    def issue(self, replica: int, count: int) -> list[int]:
        reply = self.oracles[replica].grant(at(self.walls[replica]), count)
        if reply is None:
            return []
        fresh = [reply.first + index * reply.step for index in range(reply.count)]
        assert not self.issued.intersection(fresh), "a timestamp was issued twice"
        assert fresh[-1] + TS_STEP <= self.tso_ahead, "a timestamp or one of its slots is outside the durable window"
        self.issued.update(fresh)
        return fresh

    @rule(replica=st.integers(0, REPLICAS - 1))
    def apply(self, replica: int) -> None:
        for origin, until in self.log[self.applied[replica] :]:
            if origin == (replica, self.runs[replica]):
                self.oracles[replica].window_committed(until)
            else:
                self.oracles[replica].stop()
        self.applied[replica] = len(self.log)

    @rule(replica=st.integers(0, REPLICAS - 1), survives=st.booleans(), noticed=st.booleans())
    def elect(self, replica: int, survives: bool, noticed: bool) -> None:
        if survives:
            self.log += self.pending
        self.pending = []
        self.leader = replica
        self.apply(replica)
        if noticed or not self.oracles[replica].leading:
            self.oracles[replica].lead(self.tso_ahead)

    @rule(replica=st.integers(0, REPLICAS - 1))
    def restart(self, replica: int) -> None:
        self.oracles[replica] = Oracle(window_ms=40, count_max=PER_MS)
        self.runs[replica] += 1
        self.applied[replica] = 0
        if replica == self.leader:
            self.leader = None

    @rule(replica=st.integers(0, REPLICAS - 1), step_ms=st.one_of(st.integers(-200, 200), st.integers(-(10**9), 10**9)))
    def move_clock(self, replica: int, step_ms: int) -> None:
        self.walls[replica] += step_ms

    @precondition(lambda self: self.leader is not None)
    @rule()
    def propose(self) -> None:
        assert self.leader is not None
        until = self.oracles[self.leader].wanted_window(at(self.walls[self.leader]))
        if until is not None:
            self.pending.append(((self.leader, self.runs[self.leader]), until))

    @precondition(lambda self: self.pending and self.leader is not None)
    @rule(dropped=st.booleans())
    def decide(self, dropped: bool) -> None:
        assert self.leader is not None
        if dropped:
            self.pending.pop()
            self.oracles[self.leader].window_dropped()
            return
        self.log.append(self.pending.pop(0))
        self.apply(self.leader)
        assert self.oracles[self.leader].leading

    @precondition(lambda self: self.leader is not None)
    @rule(count=st.integers(1, 50))
    def grant(self, count: int) -> None:
        assert self.leader is not None
        self.by_leader += self.issue(self.leader, count)

    @rule(replica=st.integers(0, REPLICAS - 1), count=st.integers(1, 50))
    def grant_without_lease(self, replica: int, count: int) -> None:
        """Request timestamps from a former leader that does not know about its successor. A real caller would not do
        this after the end of the lease, but even then no timestamp repeats."""
        if replica != self.leader and self.oracles[replica].leading:
            self.issue(replica, count)

    @invariant()
    def the_lease_holders_timestamps_rise(self) -> None:
        assert is_rising(self.by_leader[-120:])


_ReplicatedOracle.TestCase.settings = settings(max_examples=150, stateful_step_count=60, deadline=None)
TestCluster: Any = _ReplicatedOracle.TestCase


@pytest.mark.parametrize("seed", range(20))
def test_timestamps_never_repeat_in_long_random_runs(seed: int) -> None:
    """The runs use the same model, and are longer than those that hypothesis creates."""
    rng = random.Random(seed)
    cluster = _ReplicatedOracle()
    for _ in range(1_500):
        leads = cluster.leader is not None
        choice = rng.random()
        if choice < 0.03 or not leads:
            cluster.elect(rng.randrange(3), rng.random() < 0.5, rng.random() < 0.5)
        elif choice < 0.04:
            cluster.restart(rng.randrange(3))
        elif choice < 0.2:
            cluster.move_clock(rng.randrange(3), rng.choice([1, 5, 20, 50, -30, -5000, 10_000, YEAR_MS, -YEAR_MS]))
        elif choice < 0.4:
            cluster.propose()
        elif choice < 0.58:
            if cluster.pending and leads:
                cluster.decide(rng.random() < 0.1)
        elif choice < 0.6:
            cluster.apply(rng.randrange(3))
        elif choice < 0.9:
            cluster.grant(rng.randint(1, 50))
        else:
            cluster.grant_without_lease(rng.randrange(3), rng.randint(1, 50))
        assert is_rising(cluster.by_leader[-120:])
    assert len(cluster.by_leader) > 1_000
