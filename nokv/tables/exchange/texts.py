"""Reads and writes single values as the cells of a table. A text with several possible meanings is refused, because a
wrong guess would be stored without notice.

Each `parse_` function raises ValueError. Its message continues a sentence that begins with the text.
"""

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum, auto
from functools import partial
from typing import Final, Literal
from uuid import UUID

import msgspec

from nokv.proto import key_text
from nokv.tables.records.rounding import EXACT_MAX

Parser = Callable[[str], object]
DecimalMark = Literal[".", ",", "unknown"]
"""With "unknown", a point is the decimal mark, but a number such as 1.234 is refused: it may mean 1234."""


class Kind(Enum):
    """What the cells of a column contain."""

    TEXT = auto()
    BOOL = auto()
    INT = auto()
    FLOAT = auto()
    DECIMAL = auto()
    UUID = auto()
    DATETIME = auto()
    DATE = auto()
    TIME = auto()
    DURATION = auto()
    BYTES = auto()
    JSON = auto()
    """Nested values, values without a declared type, and unions of the other kinds."""


POSTGRES_BYTES: Final = "\\x"

_BOOLS: Final = dict.fromkeys(("t", "true", "y", "yes", "on", "1"), True) | dict.fromkeys(
    ("f", "false", "n", "no", "off", "0"), False
)
_INT: Final = re.compile(r"([+-]?[0-9]+)(?:\.00?)?")  # 1.000 may be a thousand
_NUMBER: Final = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")
_NOT_FINITE: Final = re.compile(r"[+-]?(?:inf|infinity|nan)", re.IGNORECASE)
_MAYBE_THOUSANDS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
_DAY: Final = r"[0-9]{4}-[0-9]{2}-[0-9]{2}"
_CLOCK: Final = r"[0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]+)?)?"
_ZONE: Final = r"Z|UTC|[+-][0-9]{2}(?::?[0-5][0-9]){0,2}"
_DATE: Final = re.compile(rf"({_DAY})(?:[T ]00:00(?::00(?:\.0+)?)?)?")
_TIME: Final = re.compile(rf"({_CLOCK}) ?({_ZONE})?")
_DATETIME: Final = re.compile(rf"({_DAY})[T ]({_CLOCK}) ?({_ZONE})?")
_BELOW_MICROSECONDS: Final = re.compile(r"\.[0-9]{6}0*[1-9]")
_INTERVAL: Final = re.compile(r"(?:([+-]?[0-9]+) days?)? ?(?:([+-]?)([0-9]+):([0-5][0-9]):([0-5][0-9](?:\.[0-9]+)?))?")
_UUID: Final = re.compile(r"\{?[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}\}?", re.IGNORECASE)
_MINUTE: Final = timedelta(minutes=1)


def parsers(decimal_mark: DecimalMark) -> Mapping[Kind, Parser]:
    """The parser for each kind. It expects a text without spaces around it."""
    return {
        Kind.TEXT: str,
        Kind.BOOL: parse_bool,
        Kind.INT: parse_int,
        Kind.FLOAT: partial(parse_float, decimal_mark),
        Kind.DECIMAL: partial(parse_decimal, decimal_mark),
        Kind.UUID: parse_uuid,
        Kind.DATETIME: parse_datetime,
        Kind.DATE: parse_date,
        Kind.TIME: parse_time,
        Kind.DURATION: parse_duration,
        Kind.BYTES: parse_bytes,
        Kind.JSON: parse_json,
    }


def parse_bool(text: str) -> bool:
    """A boolean in any of PostgreSQL's spellings."""
    if (value := _BOOLS.get(text.lower())) is None:
        raise ValueError("is no boolean: write true or false")
    return value


def parse_int(text: str) -> int:
    """An integer of any size."""
    found = _INT.fullmatch(text)
    if found and ("." not in text or abs(int(found[1])) < EXACT_MAX):
        return int(found[1])
    if found or ("e" in text.lower() and _NUMBER.fullmatch(text.replace(",", "."))):
        raise ValueError("may be rounded, because a program has written it as a float: let it treat the column as text")
    raise ValueError("is no integer: write only its sign and its digits")


def parse_float(decimal_mark: DecimalMark, text: str) -> float:
    """A float, which may be NaN or infinite."""
    number = float(_plain_number(decimal_mark, text))
    if math.isinf(number) and not _NOT_FINITE.fullmatch(text):
        raise ValueError("is too large for a float")
    return number


def parse_decimal(decimal_mark: DecimalMark, text: str) -> Decimal:
    """A decimal with all its digits."""
    try:
        return Decimal(_plain_number(decimal_mark, text))
    except InvalidOperation:
        raise ValueError("has too large an exponent") from None


def _plain_number(decimal_mark: DecimalMark, text: str) -> str:
    if decimal_mark == ",":
        if "." in text:
            raise ValueError("has a point, but the decimal mark is a comma: remove the separators of thousands")
        text = text.replace(",", ".")
    elif decimal_mark == "unknown" and _MAYBE_THOUSANDS.fullmatch(text):
        raise ValueError("is ambiguous in a file with semicolons: give --decimal-mark . if the point begins a fraction")
    if _NUMBER.fullmatch(text) or _NOT_FINITE.fullmatch(text):
        return text
    if _NUMBER.fullmatch(text.replace(",", ".")):
        raise ValueError("is ambiguous: give --decimal-mark , if the comma begins a fraction, or else remove it")
    raise ValueError("is no number: write it without a unit and without separators of thousands")


def parse_uuid(text: str) -> UUID:
    """A UUID with or without its hyphens."""
    if not _UUID.fullmatch(text):
        raise ValueError("is no UUID: it needs 32 hexadecimal digits")
    return UUID(text)


def parse_date(text: str) -> date:
    """A date, also with the midnight that spreadsheets add."""
    if found := _DATE.fullmatch(text):
        with suppress(ValueError):
            return date.fromisoformat(found[1])
    raise ValueError("is no date in the form 2030-01-31, and other forms are ambiguous")


def parse_datetime(text: str) -> datetime:
    """A time with its date. It is naive if the text has no zone."""
    _check_precision(text)
    if found := _DATETIME.fullmatch(text):
        with suppress(ValueError, OverflowError):
            value = datetime.fromisoformat(f"{found[1]}T{_iso_time(found[2], found[3])}")
            # Before there were time zones, offsets had seconds. The codecs cannot store such an offset.
            return value.astimezone(UTC) if (offset := value.utcoffset()) and offset % _MINUTE else value
    raise ValueError("is no time in the form 2030-01-31 08:00:00+01:00, with or without the zone")


def parse_time(text: str) -> time:
    """A time of day."""
    _check_precision(text)
    if found := _TIME.fullmatch(text):
        with suppress(ValueError):
            value = time.fromisoformat(_iso_time(found[1], found[2]))
            if not (value.utcoffset() or _MINUTE) % _MINUTE:
                return value
    raise ValueError("is no time of day in the form 08:00:00")


def _iso_time(clock: str, zone: str | None) -> str:
    return ("0" + clock if clock[1] == ":" else clock) + (zone or "").replace("UTC", "Z")


def parse_duration(text: str) -> timedelta:
    """A duration in the form of ISO 8601, or an interval of PostgreSQL."""
    _check_precision(text)
    with suppress(msgspec.ValidationError, OverflowError):
        if not text or not (found := _INTERVAL.fullmatch(text)):
            return msgspec.convert(text, timedelta)
        days, sign, hours, minutes, seconds = found.groups("0")
        clock = timedelta(hours=int(hours), minutes=int(minutes), seconds=float(seconds))
        return timedelta(days=int(days)) + (-clock if sign == "-" else clock)
    raise ValueError("is no duration in the form PT90S or 2 days 00:01:30; months and years have no fixed length")


def _check_precision(text: str) -> None:
    if _BELOW_MICROSECONDS.search(text):
        raise ValueError("has digits below a microsecond, which Python cannot store: round it")


def parse_bytes(text: str) -> bytes:
    """Bytes after a prefix that names their encoding."""
    with suppress(ValueError):
        if text.startswith(POSTGRES_BYTES):
            return bytes.fromhex(text.removeprefix(POSTGRES_BYTES))
        if text.startswith((key_text.HEX, key_text.B64)):
            return key_text.decode(text)
    raise ValueError(rf"is no valid form of bytes: write \x00ff, {key_text.HEX}00ff or {key_text.B64}AP8=")


def parse_json(text: str) -> msgspec.Raw:
    """A JSON text, unchanged."""
    try:
        return msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError, RecursionError:
        if text.startswith("{") and ":" not in text:
            raise ValueError("is no JSON: export an array of PostgreSQL with to_json()") from None
        raise ValueError("is no JSON, which the type of this field needs: a text has double quotes in it") from None


def float_text(number: float) -> str:
    """The shortest text that gives the same float, with PostgreSQL's words for the special values."""
    if math.isfinite(number):
        return repr(number)
    return "NaN" if math.isnan(number) else "Infinity" if number > 0 else "-Infinity"


def interval_text(duration: timedelta) -> str:
    """A duration for PostgreSQL, which refuses the negative form of ISO 8601."""
    sign = "-" if duration < timedelta(0) else ""
    size = abs(duration)
    minutes, seconds = divmod(size.seconds, 60)
    return f"{sign}{size.days} days {sign}{minutes // 60:02}:{minutes % 60:02}:{seconds:02}.{size.microseconds:06}"
