"""The times of a schedule. The library cronsim evaluates the expression, with the rules of Debian's cron for daylight
saving time. It is loaded on first use, because most programs have no schedule.

This module only computes times. The rule that several missed times give only one job is decided by `following_ms` in
recipes/_async/jobs/schedules.py, which asks for the first time after the previous job was taken.
"""

from datetime import UTC, datetime, tzinfo

from nokv.client.errors import UsageError


def next_time_ms(cron: str, zone: str, after_ms: int) -> int:
    """The first time of a schedule after `after_ms`. Both times are milliseconds since 1970.

    Raises:
        UsageError: the expression or the zone is invalid, or the expression has no further time.
    """
    from cronsim import CronSim, CronSimError

    start = datetime.fromtimestamp(after_ms // 1000 - 60, _zone(zone))
    try:
        seconds = sorted(CronSim(cron, start).seconds)
    except CronSimError as error:
        hint = 'give minute, hour, day, month and weekday, such as "0 7 * * MON-FRI"'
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
    from zoneinfo import ZoneInfo

    try:
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise UsageError(f'the time zone {name!r:.80} is unknown: give a name such as "Europe/Oslo"') from None
