"""The times of a schedule. The library cronsim evaluates the expression, with the rules of Debian's cron for daylight
saving time. It is loaded on first use, because most programs have no schedule.

This module only computes times. The rule that several missed times give only one job is decided by `following_ms` in
recipes/_async/jobs/schedules.py, which asks for the first time after the previous job was taken.
"""

import re
from datetime import UTC, datetime, tzinfo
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


def oversized_step(cron: str) -> str | None:
    """Describe a step that exceeds its field, such as */90 for minutes. Cron then matches only the first value."""
    for text, (field, size) in zip(reversed(cron.split()), _FIELDS, strict=False):
        for step in map(int, re.findall(r"/([0-9]{1,9})", text)):
            if step > size:
                return f"the step {step} exceeds the {size} values of the field {field}, so it matches only the first"
    return None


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
    for minute in CronSim(" ".join(cron.split()[-5:]), start):
        minute_s = int(minute.timestamp())
        for second in seconds:
            time_ms = (minute_s + second) * 1000
            if time_ms > after_ms:
                return time_ms
    raise UsageError(f"cron={cron!r:.80} matches no future date")


def _zone(name: str) -> tzinfo:
    try:
        return UTC if name == "UTC" else zoneinfo.ZoneInfo(name)
    except KeyError, ValueError, OSError:
        raise UsageError(f'the time zone {name!r:.80} is unknown: give a name such as "Europe/Oslo"') from None
