"""The times of a schedule. The library cronsim evaluates the expression, with the rules of Debian's cron for daylight
saving time. It is loaded on first use, because most programs have no schedule.

This module only computes times. The rule that several missed times give only one job is decided by `following_ms` in
recipes/_async/jobs/schedules.py, which asks for the first time after the previous job was taken.
"""

import math
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final
lazy import zoneinfo

lazy from cronsim import CronSim, CronSimError

from nokv.client.errors import UsageError

ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FIELDS: Final = (("weekday", 7), ("month", 12), ("day", 31), ("hour", 24), ("minute", 60), ("second", 60))
"""The fields of an expression from the last to the first, and how many values each has."""


def without_alias(cron: str) -> str:
    """The expression that is stored. cronsim knows no aliases."""
    return ALIASES.get(cron.strip().lower(), cron)


def check_steps(cron: str) -> None:
    """Raises UsageError if a step exceeds its field, such as */90 for minutes, which matches only the minute 0."""
    for text, (field, size) in zip(reversed(cron.split()), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/([0-9]+)", text)):
            if step > size:
                raise UsageError(
                    f"cron={cron!r:.80} has the step {step}, but the field {field} has only {size} values: "
                    "put the step into a larger field, or use several schedules"
                )


def next_time_ms(cron: str, zone: str, after_ms: int) -> int:
    """The first time of a schedule after `after_ms`. Both times are milliseconds since 1970.

    Raises:
        UsageError: the expression or the zone is invalid, or the expression has no further time.
    """
    start = datetime.fromtimestamp(after_ms // 1000 - 60, _zone(zone))
    try:
        seconds = sorted(CronSim(cron, start).seconds)
    except CronSimError as error:
        hint = 'give minute, hour, day, month and weekday, such as "0 7 * * MON-FRI", or an alias such as "@daily"'
        raise UsageError(f"cron={cron!r:.80} is invalid ({str(error).lower()}): {hint}") from None
    # cronsim applies its rules for daylight saving time only to expressions without seconds. So let it compute the
    # minutes from the last five fields, and add the seconds here.
    first_ms = math.inf
    for occurrences in _matching_minutes(cron.split()[-5:], start):
        times_ms = [(minute_s + second) * 1000 for minute_s in occurrences for second in seconds]
        first_ms = min([first_ms, *(time_ms for time_ms in times_ms if time_ms > after_ms)])
        # The second occurrence of a minute comes after the first occurrences of the following minutes.
        if first_ms < (occurrences[0] + 60) * 1000:
            return int(first_ms)
    raise UsageError(f"cron={cron!r:.80} matches no future date")


def _matching_minutes(fields: list[str], start: datetime) -> Iterator[tuple[int, ...]]:
    """For each matching minute of the local clock from `start` on, when it fires, in seconds since 1970."""
    expression = " ".join(fields)
    if not any(field.startswith("*") for field in fields[:2]):
        for minute in CronSim(expression, start):
            yield (int(minute.timestamp()),)
        return

    # In a zone, cronsim advances by whole hours, and misses matches after a shift by a part of an hour. So let it match
    # local times without a zone. If the clock will be set back, the minutes before `start` occur again.
    second_pass = start.replace(fold=1).timestamp() - start.timestamp()
    for local in CronSim(expression, start.replace(tzinfo=None) - timedelta(seconds=second_pass)):
        first, second = (int(local.replace(tzinfo=start.tzinfo, fold=fold).timestamp()) for fold in (0, 1))
        if first <= second:  # otherwise the clock skips this minute
            yield first, second


def _zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else zoneinfo.ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise UsageError(f'the time zone {name!r:.80} is unknown: give a name such as "Europe/Oslo"') from None
