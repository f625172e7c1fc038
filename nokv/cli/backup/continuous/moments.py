"""Moments as operators write and read them. Times are those of the cluster's clock, as for `snapshot(at=...)`."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from nokv.proto.ids import LATEST, TS_STEP, Ts, physical_ms, ts_of

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_MS: Final = {"s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_AGO: Final = re.compile(r"([0-9]{1,9})([smhd])")
_YEAR_MS: Final = 365 * _UNIT_MS["d"]
_FORMS: Final = "give a time such as 2027-01-15T08:30:00Z, an age such as 90s, 15m, 12h or 7d, or a timestamp"


def parse_moment(text: str, now_ms: int) -> Ts:
    """The timestamp for an ISO 8601 time (local time if it has no zone), an age, or a timestamp.

    Raises:
        ValueError: it is none of them.
    """
    if text.isascii() and text.isdecimal() and len(text) <= len(str(LATEST)):
        if not ts_of(_YEAR_MS) <= int(text) < LATEST:
            raise ValueError(f"{text} is not a timestamp of NoKV, but may be a Unix time: {_FORMS}")
        return Ts(int(text))
    if ago := _AGO.fullmatch(text):
        moment_ms = max(0, now_ms - int(ago[1]) * _UNIT_MS[ago[2]])
    else:
        try:
            moment_ms = (datetime.fromisoformat(text).astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1)
        except (ValueError, OverflowError, OSError):
            raise ValueError(f"{text!r:.80} is not a time: {_FORMS}") from None
    if not 0 <= moment_ms < physical_ms(LATEST):
        raise ValueError(f"{text} is out of range: {_FORMS}")
    return Ts(ts_of(moment_ms + 1) - TS_STEP)


def time_of(ts: int) -> str:
    """The time of a timestamp in UTC. `parse_moment` turns it into the last timestamp of the same millisecond."""
    moment = _EPOCH + timedelta(milliseconds=physical_ms(Ts(ts)))
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def last_time_up_to(ts: int) -> str:
    """The last time that `parse_moment` turns into a timestamp at or below `ts`."""
    return time_of(ts + TS_STEP - ts_of(1))
