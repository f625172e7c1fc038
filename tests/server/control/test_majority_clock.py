"""The majority's time moves only if a majority of the wall clocks was ahead of it or behind it at one moment."""

from itertools import product
from random import Random

import pytest
from msgspec.structs import replace

from nokv.control.stores.majority_clock import MajorityClock, Offsets, majority_offsets
from nokv.proto.control import StoreHeartbeat, StoreInfo
from nokv.proto.ids import ClusterId, Incarnation, StoreId
from nokv.proto.stats import NodeStatus, RouterStats

WALL_MS = 1_800_000_000_000
HOUR_MS = 3_600_000
NODE = NodeStatus(ClusterId(7), StoreId(1), "0", 0, 1, 1, (), RouterStats(), "follower", StoreId(1), 1, 0, 0, 0)


class Voters:
    """Stores whose heartbeats a test delivers to store 1. Only that store measures the time."""

    def __init__(self, count: int = 3) -> None:
        self.now_ms = 0
        self.off_ms = dict.fromkeys(range(1, count + 1), 0)
        self.clocks = {at: self._clock(at) for at in self.off_ms}
        self.own = self.clocks[1]
        self._echo_us = -1

    def _clock(self, at: int) -> MajorityClock:
        clock = MajorityClock(StoreId(at), lambda: WALL_MS + self.now_ms + self.off_ms[at], lambda: self.now_ms)
        clock.set_voters(frozenset(map(StoreId, self.off_ms)))
        return clock

    def heartbeat(self, at: int) -> StoreHeartbeat:
        self.now_ms += 1
        wall_ms, swing_ms = self.clocks[at].report()
        return StoreHeartbeat(
            StoreInfo(StoreId(at), "", ""),
            Incarnation(at),
            (),
            NODE,
            sent_us=self.now_ms * 1000,
            echoes=((StoreId(1), self._echo_us, 0),),
            wall_ms=wall_ms,
            wall_swing_ms=swing_ms,
        )

    def send(self, *senders: int) -> None:
        for at in senders:
            heartbeat = self.heartbeat(at)
            if at == 1:
                self._echo_us = heartbeat.sent_us
            self.own.record(heartbeat)

    def error_ms(self) -> tuple[int, int] | None:
        """How far both ends of the majority's time are ahead of the true time."""
        reading, true_ms = self.own.read(), WALL_MS + self.now_ms
        return None if reading.earliest_ms is None else (reading.earliest_ms - true_ms, reading.latest_ms - true_ms)


def measured(count: int = 3) -> Voters:
    voters = Voters(count)
    voters.send(*voters.off_ms, *voters.off_ms)
    assert voters.error_ms() == (0, 0)
    return voters


@pytest.mark.parametrize("voters", range(1, 8))
def test_with_a_minority_of_wrong_clocks_the_range_contains_the_true_time(voters: int) -> None:
    for known in range(voters + 1):
        for clocks in product((-1, 0, 1), repeat=known):
            if 2 * sum(clock != 0 for clock in clocks) >= voters:
                continue
            found = majority_offsets([Offsets(clock, clock) for clock in clocks], voters)
            if 2 * known <= voters:
                assert found is None
            else:
                assert found is not None and found.low_ms <= 0 <= found.high_ms
                assert known < voters or found == (0, 0)


@pytest.mark.parametrize("step_ms", [1, -1, HOUR_MS, -HOUR_MS])
def test_the_time_follows_a_majority_by_any_step(step_ms: int) -> None:
    voters = measured()
    voters.off_ms |= {2: step_ms, 3: step_ms}
    voters.send(2, 3, 1, 2, 3)
    assert voters.error_ms() == (step_ms, step_ms)
    assert voters.own.wall_off_ms == -step_ms


def test_a_heartbeat_that_was_sent_before_a_round_does_not_complete_it() -> None:
    voters = measured()
    voters.off_ms[2] = HOUR_MS
    voters.send(2)
    delayed = voters.heartbeat(2)
    voters.off_ms |= {1: HOUR_MS, 2: 0}
    voters.send(1)
    voters.own.record(delayed)
    assert voters.error_ms() == (0, 0)


def test_a_clock_that_was_right_between_two_heartbeats_makes_no_majority() -> None:
    voters = measured()
    voters.off_ms[2] = HOUR_MS
    voters.send(2)
    voters.off_ms |= {1: HOUR_MS, 2: 0}
    voters.clocks[2].watch_own_clock()
    voters.send(1)
    voters.off_ms |= {1: 0, 2: HOUR_MS}
    voters.send(2)
    assert voters.error_ms() == (0, 0)


def test_a_restarted_voter_does_not_complete_the_rounds_of_its_earlier_process() -> None:
    voters = measured()
    voters.off_ms |= {1: HOUR_MS, 2: HOUR_MS}
    voters.send(2, 1)
    voters.own.record(replace(voters.heartbeat(2), incarnation=Incarnation(99)))
    assert voters.error_ms() == (0, 0)


def test_two_clocks_that_disagree_give_a_range_until_the_third_decides() -> None:
    voters = Voters()
    voters.off_ms[1] = -HOUR_MS
    voters.send(2, 1, 2)
    assert voters.error_ms() == (-HOUR_MS, 0)
    voters.send(3, 1, 2, 3)
    assert voters.error_ms() == (0, 0)


def test_the_time_of_former_voters_is_forgotten() -> None:
    voters = measured()
    voters.own.set_voters(frozenset(map(StoreId, range(1, 6))))
    assert voters.error_ms() is None


def test_early_heartbeats_follow_a_step_only_until_the_clock_is_measured() -> None:
    voters = measured()
    voters.send(1, 2, 3)
    assert not voters.own.has_news
    voters.off_ms[2] = -HOUR_MS
    voters.send(2)
    assert voters.own.has_news
    voters.send(1, 2, 1, 2)
    assert not voters.own.has_news
    assert (voters.clocks[2].steps_back, voters.clocks[2].jumps) == (1, 0)


@pytest.mark.parametrize("count", [3, 5])
def test_no_order_of_steps_and_heartbeats_lets_a_minority_move_the_time(count: int) -> None:
    rng = Random(count)
    voters = measured(count)
    for _ in range(3000):
        if rng.random() < 0.2:
            wrong = rng.sample(list(voters.off_ms), count // 2)
            step_ms = rng.choice((1, -1, HOUR_MS, -HOUR_MS))
            voters.off_ms |= {at: step_ms if at in wrong else 0 for at in voters.off_ms}
            for clock in voters.clocks.values():
                clock.watch_own_clock()
        voters.send(rng.randint(1, count))
        assert voters.error_ms() == (0, 0)
