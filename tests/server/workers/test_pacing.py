"""Background work uses idle time, yields to requests, and always keeps a share."""

from collections.abc import Callable

import pytest

from nokv.workers.base.pacing import (
    HOLD_MS_MAX,
    MOVE_SHARE,
    NOTHING_DUE_MS,
    PAUSE_MS_MAX,
    SCRUB_SHARE,
    SCRUB_SHARE_SPARE,
    SHARE_MAX,
    SHARE_MIN,
    SPARE_SHARE,
    UNSAVED_BYTES_IDLE,
    UNSAVED_BYTES_SERVING,
    WINDOW_MS,
    Pace,
    Pacer,
)


class Machine:
    """A clock, and a pacer that has measured one period."""

    def __init__(self, *, requests: int = 0, busy: float = 0.0, waiting_per_running: int = 0) -> None:
        self.now_ms = WINDOW_MS
        self.pacer = Pacer(lambda: self.now_ms)
        self.pacer.tick(self.now_ms, requests=requests, busy_us=int(busy * WINDOW_MS * 1000))
        for second in range(1, 10):
            self.pacer.note_cpu(1000 * second, 1000 * second * waiting_per_running)

    def share_of(self, share: Callable[[], float]) -> float:
        """The share of a second that work in steps of 1 ms gets."""
        pace, steps, end_ms = Pace(self.pacer, share), 0, self.now_ms + 1000
        while self.now_ms < end_ms:
            pace.begin_step()
            self.now_ms += 1
            pace.end_step()
            self.now_ms, steps = max(self.now_ms, pace.due_ms), steps + 1
        return steps / 1000


@pytest.mark.parametrize(
    ("machine", "copy", "move"),
    [
        pytest.param(Machine(waiting_per_running=1), 1, 1, id="idle"),
        pytest.param(Machine(requests=1), 1, 1, id="health checks"),
        pytest.param(Machine(requests=50, busy=0.05), SPARE_SHARE, SPARE_SHARE, id="light load"),
        pytest.param(Machine(requests=500, busy=0.15), SHARE_MAX, SHARE_MAX, id="busy"),
        pytest.param(Machine(requests=50, busy=0.05, waiting_per_running=5), SHARE_MIN, SHARE_MIN, id="contended"),
        pytest.param(Machine(requests=5000, busy=0.9, waiting_per_running=5), SHARE_MAX, MOVE_SHARE, id="saturated"),
    ],
)
def test_the_share_follows_the_load(machine: Machine, copy: float, move: float) -> None:
    assert machine.share_of(machine.pacer.send_share) == copy
    machine.now_ms += 1000
    assert machine.share_of(machine.pacer.move_source_share) == move


def test_all_work_that_somebody_waits_for_shares_the_spare_time() -> None:
    machine = Machine(requests=50, busy=0.05)
    pacer = machine.pacer
    kinds = [pacer.send_share, pacer.low_priority_share, lambda: pacer.scrub_share("check", is_requested=True)]
    for share in kinds:
        share()

    assert sum(share() for share in kinds) == pytest.approx(SPARE_SHARE)
    machine.now_ms += 1000
    assert pacer.receive_share() == SPARE_SHARE


def test_a_requested_scrub_alone_gets_only_a_part_of_the_spare_time() -> None:
    pacer = Machine(requests=50, busy=0.05).pacer

    assert SCRUB_SHARE < pacer.scrub_share("check", is_requested=True) == SCRUB_SHARE_SPARE < SPARE_SHARE


def test_periodic_scrubs_and_upkeep_get_no_spare_time() -> None:
    pacer = Machine(requests=50, busy=0.05).pacer

    assert (pacer.scrub_share("check", is_requested=False), pacer.upkeep_share()) == (SCRUB_SHARE, SHARE_MAX)


@pytest.mark.parametrize(("quota", "share"), [(None, SPARE_SHARE), (4, SPARE_SHARE), (3.5, SHARE_MAX)])
def test_a_quota_below_a_cpu_for_each_worker_leaves_no_spare_time(quota: float | None, share: float) -> None:
    pacer = Machine(requests=50, busy=0.05).pacer
    pacer.note_quota(quota, workers=4)

    assert pacer.low_priority_share() == share


@pytest.mark.parametrize(("low_priority_ms", "share"), [(0, SHARE_MAX), (WINDOW_MS * 45 // 100, SPARE_SHARE)])
def test_requests_with_a_low_priority_do_not_make_their_worker_busy(low_priority_ms: int, share: float) -> None:
    pacer = Pacer(lambda: WINDOW_MS)
    pacer.low_priority_ms = low_priority_ms
    pacer.tick(WINDOW_MS, requests=50, busy_us=WINDOW_MS * 500)

    assert pacer.low_priority_share() == share


def test_an_idle_worker_yields_to_the_requests_of_other_workers() -> None:
    machine = Machine()
    machine.pacer.node_serving = True
    assert machine.share_of(machine.pacer.send_share) == SPARE_SHARE


def test_full_speed_returns_after_a_period_without_requests() -> None:
    pacer = Machine(requests=50).pacer
    pacer.tick(2 * WINDOW_MS, requests=50, busy_us=0)
    assert pacer.send_share() == 1


@pytest.mark.parametrize(("requests", "share"), [(50, SPARE_SHARE), (1000, SHARE_MAX)])
def test_the_overhead_of_a_copy_counts_as_time_for_requests_only_if_there_are_many(requests: int, share: float) -> None:
    pacer = Pacer(lambda: WINDOW_MS)
    pacer.background_ms = WINDOW_MS * 40 // 100
    pacer.tick(WINDOW_MS, requests=requests, busy_us=WINDOW_MS * 600)

    assert pacer.receive_share() == share


def test_a_small_write_holds_the_steps_back_for_a_part_of_the_time() -> None:
    machine = Machine(requests=50, busy=0.05)
    pacer = machine.pacer
    pace = Pace(pacer, pacer.send_share)
    assert not pacer.hold(machine.now_ms), "no work uses the spare time"
    pace.begin_step()
    pace.end_step()

    assert pacer.hold(machine.now_ms)
    assert pace.due_ms == machine.now_ms + HOLD_MS_MAX
    pacer.release(machine.now_ms + 2)

    assert pace.due_ms == 0
    assert (pacer.hold(machine.now_ms + 7), pacer.hold(machine.now_ms + 8)) == (False, True)


def test_the_pause_after_a_step_that_was_held_up_is_limited() -> None:
    machine = Machine(requests=50)
    pace = Pace(machine.pacer, machine.pacer.send_share)
    pace.begin_step()
    machine.now_ms += 5000
    pace.end_step()
    assert pace.due_ms == machine.now_ms + PAUSE_MS_MAX


@pytest.mark.parametrize(
    ("requests", "limit_bytes", "pause_ms"), [(0, UNSAVED_BYTES_IDLE, 0), (50, UNSAVED_BYTES_SERVING, 40)]
)
def test_a_slow_disk_slows_the_copy_down(requests: int, limit_bytes: int, pause_ms: int) -> None:
    machine = Machine(requests=requests)
    pacer = machine.pacer
    pacer.wrote(limit_bytes - 1)
    assert (pacer.may_write, pacer.checkpoint_due_ms) == (True, NOTHING_DUE_MS)
    pacer.checkpoint_begun()
    pacer.wrote(limit_bytes)
    machine.now_ms += 40
    pacer.checkpoint_ended()
    assert (pacer.may_write, max(0, pacer.checkpoint_due_ms - machine.now_ms)) == (False, pause_ms)


@pytest.mark.parametrize(("record_us", "deleted"), [(1, 1000), (100, 56), (2000, 8)])
def test_a_step_deletes_fewer_records_if_they_are_slow_to_read(record_us: int, deleted: int) -> None:
    runs: list[int] = []
    pacer = Pacer(lambda: sum(runs) * record_us // 1000)
    pace = Pace(pacer, pacer.send_share)
    pace.begin_step()
    for records in pace.runs(1000):
        runs.append(records)  # noqa: PERF402 - each run advances the clock
    assert sum(runs) == deleted


@pytest.mark.parametrize(
    ("busy", "share", "parts"), [(0.95, MOVE_SHARE, 60), (0.95, SHARE_MAX, 20), (0.5, SHARE_MAX, 1)]
)
def test_a_step_after_a_long_pass_gets_its_share_only_in_a_saturated_worker(busy, share, parts) -> None:
    machine = Machine(requests=5000, busy=busy)
    pace = Pace(machine.pacer, lambda: share)
    pace.begin_step()
    pace.end_step()
    began_ms = machine.now_ms = machine.now_ms + 60

    pace.begin_step()
    machine.now_ms += 1
    while pace.has_time_left():
        machine.now_ms += 1

    assert machine.now_ms - began_ms == parts
