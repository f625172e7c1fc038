"""Moments as operators write and read them. Times are those of the cluster's clock, as for `snapshot(at=...)`.

`datetime.fromisoformat` accepts many typing mistakes: it reads 08.30 as 08:00:00.300, and 08-15 as 08:00 in the zone
-15. So a text must first match a stricter form, and a local time is refused if a change of the clocks skips or repeats
it.
"""

import re
from datetime import UTC, datetime, timedelta, timezone
from typing import Final

from nokv.proto.ids import LATEST, TS_STEP, Ts, physical_ms, ts_of
from nokv.settings.units import UnitError, parse_duration

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_YEAR_MS: Final = 365 * 86_400_000
_FORMS: Final = "give a time such as 2027-01-15T08:30:00Z, an age such as 90s, 15min, 12h or 7d, or a timestamp"

_DATE: Final = re.compile(r"\d{4}(?:-\d\d-\d\d|\d{4}(?!\d)|-?W\d\d(?:-?\d)?)", re.ASCII)
_ZONE: Final = r"Z|(?:\+(?:0\d|1[0-4])|-(?:0\d|1[0-2]))(?::?[0-5]\d){0,2}"
_AFTER_DATE: Final = re.compile(
    rf"""
    (?: [^\d+-] | -(?=\d\d:\d\d:) )    # a sign could begin an offset
    (?! \d\d-\d\d(?:\d\d)?$ )          # 08-10 is hardly 08:00 in the zone -10
    (?P<time> \d\d (?: :?\d\d (?: :?\d\d (?:[.,]\d+)? )? )? )
    \ ? (?P<zone>{_ZONE})?
    """,
    re.ASCII | re.VERBOSE,
)
_LOOSE_TIME: Final = re.compile(rf"\D+(\d\d?)[-.,_:h ](\d\d)(?:[-.,_:m](\d\d)s?)? ?({_ZONE})?", re.ASCII)


def parse_moment(text: str, now_ms: int) -> Ts:
    """The timestamp for a time (see `_parse_time`), an age, or a timestamp.

    Raises:
        ValueError: the text has none of these forms, or is ambiguous.
    """
    if text.isascii() and text.isdecimal():
        if len(text) > len(str(LATEST)) or not ts_of(_YEAR_MS) <= int(text) < LATEST:
            cause = "has no unit" if len(text) <= 4 else "is not a timestamp of NoKV, but may be a Unix time or a date"
            raise ValueError(f"{text:.80} {cause}: {_FORMS}")
        return Ts(int(text))
    if date := _DATE.match(text):
        moment_ms = (_parse_time(date[0], text[date.end() :]) - _EPOCH) // timedelta(milliseconds=1)
    elif re.fullmatch(r"[0-9][0-9.,A-Za-z ]*", text):
        try:
            moment_ms = max(0, now_ms - round(parse_duration(text, "ms", needs_unit=True)))
        except UnitError as error:
            raise ValueError(f"{error}; or give a time such as 2027-01-15T08:30:00Z") from None
    else:
        raise ValueError(f"{text!r:.80} is not a time: {_FORMS}")
    if not 0 <= moment_ms < physical_ms(LATEST):
        raise ValueError(f"{text} is out of range: {_FORMS}")
    return Ts(ts_of(moment_ms + 1) - TS_STEP)


def _parse_time(date: str, rest: str) -> datetime:
    """An ISO 8601 time with its zone, which is the local one unless the text has a zone. A date means its midnight.

    Raises:
        ValueError: the text is no time, or is ambiguous. The message has the likely spelling.
    """
    text = date + rest
    if (time := _AFTER_DATE.fullmatch(rest or "T00")) is None:
        raise ValueError(f"{text!r:.80} {_fault_after(date, rest)}")
    try:
        given = datetime.fromisoformat(f"{date}T{time['time']}{time['zone'] or ''}")
        if given.tzinfo is not None:
            return given
        first, second = (given.replace(fold=fold).timestamp() for fold in (0, 1))
        if first == second:
            return given.astimezone()
    except (ValueError, OverflowError, OSError) as error:
        raise ValueError(f"{text!r:.80} is not a time ({error}): give a time such as 2027-01-15T08:30:00Z") from None
    offsets = (timedelta(seconds=round(given.replace(tzinfo=UTC).timestamp() - at)) for at in (first, second))
    spellings = " or ".join(given.replace(tzinfo=timezone(offset)).isoformat() for offset in offsets)
    fault = "occurs twice" if first < second else "does not occur"
    raise ValueError(f"{text!r:.80} {fault} in the local zone, because the clocks change: write {spellings}")


def _fault_after(date: str, rest: str) -> str:
    """Why the text after a date is refused, and its likely spelling."""
    if re.fullmatch(_ZONE, rest):
        as_time = f", or {date}T{rest[1:]} for a time of day" if rest.startswith("-") else ""
        return f"has an offset but no time: write {date}T00:00{rest} for midnight{as_time}"
    if loose := _LOOSE_TIME.fullmatch(rest):
        hour, minute, second, zone = loose.groups("")
        return f"has an unclear time of day: write {date}T{hour:0>2}:{minute}:{second or '00'}{zone}"
    return "has an invalid time of day or offset: give a time such as 2027-01-15T08:30:00Z or 2027-01-15T09:30+01:00"


def time_of(ts: int) -> str:
    """The time of a timestamp in UTC. `parse_moment` turns it into the last timestamp of the same millisecond."""
    moment = _EPOCH + timedelta(milliseconds=physical_ms(Ts(ts)))
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def last_time_up_to(ts: int) -> str:
    """The last time that `parse_moment` turns into a timestamp at or below `ts`."""
    return time_of(ts + TS_STEP - ts_of(1))
