"""The times of a schedule around a change of the clock, compared with a search of all minutes."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from nokv.recipes.jobs.cron import next_time_ms


@pytest.mark.parametrize("cron", ["0 */12 * * *", "*/20 4 * * *", "*/20 1-3 * * *", "45 * * * *", "10 */7 * * * *"])
@pytest.mark.parametrize(
    ("zone", "day"),
    [
        ("Europe/Oslo", "2037-03-29"),
        ("Europe/Oslo", "2037-10-25"),
        ("Australia/Lord_Howe", "2037-10-04"),
        ("Australia/Lord_Howe", "2037-04-05"),
        ("Pacific/Chatham", "2037-09-27"),
        ("Pacific/Chatham", "2037-04-05"),
    ],
)
def test_an_expression_with_a_star_fires_whenever_the_clock_matches(cron: str, zone: str, day: str) -> None:
    midnight = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone))
    fields = CronSim(cron, midnight)
    begin_s = int(midnight.timestamp())
    clocks = [datetime.fromtimestamp(begin_s + 60 * minute, midnight.tzinfo) for minute in range(30 * 60)]
    matches = [clock for clock in clocks if clock.minute in fields.minutes and clock.hour in fields.hours]
    times_ms = [(int(clock.timestamp()) + min(fields.seconds)) * 1000 for clock in matches]

    for after_ms in range(begin_s * 1000, (begin_s + 5 * 3600) * 1000, 300_000):
        assert next_time_ms(cron, zone, after_ms) == min(time_ms for time_ms in times_ms if time_ms > after_ms)
