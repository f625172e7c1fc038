"""A worker accepts the timestamps that its wall clock or the oracle's last grant makes plausible."""

from nokv.proto.ids import ts_of
from nokv.workers.oracle_clock import EXTRAPOLATED_MS_MAX, TOLERANCE_MS, OracleClock

WALL_MS = 1_000_000
HOUR_MS = 3_600_000


def test_the_wall_clock_counts_also_between_ticks() -> None:
    clock = OracleClock()
    clock.tick(WALL_MS, 5)
    assert not clock.is_ahead(ts_of(WALL_MS + 500 + TOLERANCE_MS), 505)
    assert clock.is_ahead(ts_of(WALL_MS + 501 + TOLERANCE_MS), 505)


def test_an_oracle_that_is_ahead_is_followed_for_a_limited_time_after_each_grant() -> None:
    clock = OracleClock()
    clock.tick(WALL_MS, 0)
    clock.granted(ts_of(WALL_MS + HOUR_MS), 0)
    assert not clock.is_ahead(ts_of(WALL_MS + HOUR_MS + 500), 500)
    assert clock.is_ahead(ts_of(WALL_MS + HOUR_MS + 2 * EXTRAPOLATED_MS_MAX), 9 * EXTRAPOLATED_MS_MAX)
