"""Checks the timestamps that a program passes as `at` or `since`. The store holds nothing at a timestamp that is not
from its own history, so without these checks a snapshot would look empty, or a watch would skip changes.

A history begins at its `origin`, the lowest timestamp of the cluster's oracle. A cluster that is founded again or
recovered has a new origin, even with the same id. The origin is 0 if the nodes do not know it (see `TsoReply`).
"""

from datetime import UTC, datetime, timedelta
from typing import Final

from nokv.client.errors import (
    HistoryChangedError,
    InvalidPositionError,
    NotATimestampError,
    SnapshotTooOldError,
    UsageError,
)
from nokv.proto.ids import LATEST, TS_STEP, Ts, physical_ms, ts_of

BEGINNING: Final = 1
"""A watch with this `since` returns all changes that the store has ever had."""
CLOCK_SKEW_MS: Final = 1000
"""A datetime up to this far in the store's future means now, because the program may have read another clock."""

_UNIX_TIMES_END: Final = ts_of(365 * 86_400_000)
"""A lower number is probably a Unix time that was passed by mistake: as a timestamp, it would lie in 1970.

Unix times in seconds, milliseconds and microseconds are all below this limit.
"""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_REMEDY: Final = "pass a datetime, or a timestamp of the store such as snapshot.ts or the position of a watch"


def checked_ts(ts: int) -> Ts:
    """A timestamp that a program has passed.

    Raises:
        UsageError: it is out of range.
        TypeError: not an int.
    """
    if not isinstance(ts, int) or isinstance(ts, bool):
        raise TypeError(f"a timestamp must be an int, not {type(ts).__name__}")
    if not 0 < ts < LATEST:
        raise UsageError(f"{ts} is not a timestamp: pass a timestamp of the store, such as snapshot.ts")
    return Ts(ts)


def checked_moment(moment: int | datetime) -> Ts | datetime:
    """The argument `at` or `since`, as far as it can be checked without the store. A naive datetime is local time.

    Raises:
        UsageError: it is out of range.
        TypeError: neither an int nor a datetime.
    """
    if isinstance(moment, datetime):
        try:
            return moment.astimezone(UTC)
        except OverflowError, OSError, ValueError:
            raise UsageError(f"the time {moment} is out of range") from None
    if not isinstance(moment, int):
        raise TypeError(f"a timestamp must be an int, not {type(moment).__name__}: {_REMEDY}")
    return checked_ts(moment)


def refuse_unix_time(ts: Ts, *, origin: Ts, now: Ts) -> None:
    """Refuse a number that is too small for a timestamp. Such a number stands for a time in 1970. It is accepted only
    if the cluster's own clock has shown 1970, as the clock of a test may.

    Raises:
        NotATimestampError.
    """
    if fault := _unix_time_fault(ts, origin, now):
        raise NotATimestampError(fault, ts=ts, safepoint=origin or _UNIX_TIMES_END)


def _unix_time_fault(ts: Ts, origin: Ts, now: Ts) -> str:
    is_too_small = ts < _UNIX_TIMES_END <= now and not 0 < origin <= ts
    return f"{ts} is not a timestamp of the store, but may be a Unix time: {_REMEDY}" if is_too_small else ""


def snapshot_ts(at: Ts | datetime, *, origin: Ts, now: Ts) -> Ts:
    """The timestamp of a snapshot.

    Raises:
        UsageError: `at` is no timestamp, or in the future.
        SnapshotTooOldError: the cluster did not exist then.
    """
    if isinstance(at, datetime):
        ts = _ts_at(at, now)
    else:
        ts = at
        refuse_unix_time(ts, origin=origin, now=now)
    if ts > now:
        # A read in the future would push later commits above its timestamp and hide them until that time.
        raise UsageError(_in_future(ts, now))
    refuse_before_origin(ts, origin)
    return ts


def refuse_before_origin(ts: Ts, origin: Ts) -> None:
    """Refuse to read at a timestamp at which the cluster did not exist.

    Raises:
        SnapshotTooOldError.
    """
    if ts < origin - 1:
        raise SnapshotTooOldError(_before_origin(ts, origin), ts=ts, safepoint=origin)


def watch_position(since: Ts | datetime, *, origin: Ts, now: Ts) -> Ts:
    """The position at which a watch begins.

    Raises:
        UsageError: `since` is no timestamp, or a datetime in the future.
        HistoryChangedError: it is a timestamp from another history.
    """
    first = Ts(max(BEGINNING, origin - 1))
    if isinstance(since, datetime):
        return max(first, _ts_at(since, now))
    if since in (BEGINNING, first):
        return first
    if fault := _unix_time_fault(since, origin, now):
        raise InvalidPositionError(fault, position=since, earliest=now)
    check_position(since, origin, origin=origin, now=now)
    return since


def check_position(position: Ts, its_origin: Ts, *, origin: Ts, now: Ts) -> None:
    """Check that a position from the history that began at `its_origin` belongs to the store's history.

    Raises:
        HistoryChangedError.
    """
    remedy = "take a new snapshot, and watch from its timestamp"
    if its_origin and origin != its_origin:
        text = (
            f"the cluster was founded again or recovered at {_time_of(origin)}, and lacks the changes after {position}"
        )
        raise HistoryChangedError(f"{text}: {remedy}", position=position, earliest=now)
    if position < origin - 1:
        raise HistoryChangedError(f"{_before_origin(position, origin)}: {remedy}", position=position, earliest=now)
    if position > now:
        raise InvalidPositionError(f"{_in_future(position, now)}; {remedy}", position=position, earliest=now)


def _ts_at(moment: datetime, now: Ts) -> Ts:
    """The last timestamp of the oracle in the millisecond of `moment`, or `now` if that is lower.

    Raises:
        UsageError: the moment is in the future, or before 1970.
    """
    moment_ms = (moment - _EPOCH) // timedelta(milliseconds=1)
    if moment_ms < 0:
        raise UsageError(f"the time {moment} is before 1970")
    if moment_ms > physical_ms(now) + CLOCK_SKEW_MS:
        raise UsageError(f"the time {moment} is in the future: the store's time is {_time_of(now)}")
    return Ts(min(now, ts_of(moment_ms + 1) - TS_STEP))


def _in_future(ts: Ts, now: Ts) -> str:
    return f"timestamp {ts} ({_time_of(ts)}) is in the future: the store's time is {now} ({_time_of(now)})"


def _before_origin(ts: Ts, origin: Ts) -> str:
    began = f"which was founded or recovered at {_time_of(origin)}"
    return f"timestamp {ts} ({_time_of(ts)}) is older than this cluster, {began}"


def _time_of(ts: Ts) -> str:
    return (_EPOCH + timedelta(milliseconds=physical_ms(ts))).isoformat(" ", "milliseconds")
