"""Reads and writes single values as the cells of a table. A text with several possible meanings is refused, because a
wrong guess would be stored without notice.

Each `parse_` function raises ValueError. Its message continues a sentence that begins with the text.
"""

import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import IntEnum, auto
from functools import lru_cache, partial
from typing import Final, Literal
from uuid import UUID

import msgspec

from nokv.exchange.formats import NUMBER_DIGITS_MAX
from nokv.exchange.json_rows import check_size
from nokv.proto import key_text
from nokv.tables.records.rounding import EXACT_MAX

Parser = Callable[[str], object]
DecimalMark = Literal[".", ",", "unknown"]
"""With "unknown", a point is the decimal mark, but a number such as 1.234 is refused: it may mean 1234."""


class Kind(IntEnum):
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
    CLASS = auto()
    """Objects that the record's own validation reads, such as addresses and time zones."""


POSTGRES_BYTES: Final = "\\x"
JSON_STARTS: Final = ('"', "{", "[")

_BOOLS: Final = dict.fromkeys(("t", "true", "y", "yes", "on", "1"), True) | dict.fromkeys(
    ("f", "false", "n", "no", "off", "0"), False
)
_INT: Final = re.compile(r"([+-]?[0-9]+)(?:\.00?)?")  # 1.000 may be a thousand
NUMBER: Final = re.compile(r"[+-]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][+-]?([0-9]++))?")
_NOT_FINITE: Final = re.compile(r"[+-]?(?:inf|infinity|nan)", re.IGNORECASE)
_MAYBE_THOUSANDS: Final = re.compile(r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}")
_DAY: Final = r"[0-9A-Za-z]{1,9}+[-/., ]{1,2}[0-9A-Za-z]{1,9}+[-/., ]{1,2}[0-9]{1,4}+"
_DAY_FORMS: Final = ("%Y %m %d", "%d %m %Y", "%m %d %Y")
_NAMED_DAY_FORMS: Final = ("%d %b %Y", "%b %d %Y", "%d %B %Y", "%B %d %Y")
_CLOCK: Final = r"[0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:\.[0-9]+)?)?"
_ZONE: Final = r"Z|UTC|[+-][0-9]{2}(?::?[0-5][0-9]){0,2}"
_DATE: Final = re.compile(rf"({_DAY})(?:[T ]0?0:00(?::00(?:\.0+)?)?)?")
_TIME: Final = re.compile(rf"({_CLOCK}) ?({_ZONE})?")
_DATETIME: Final = re.compile(rf"({_DAY})[T ]({_CLOCK}) ?({_ZONE})?")
BELOW_MICROSECONDS: Final = re.compile(r"[.,][0-9]{6}0*[1-9]")
_INTERVAL: Final = re.compile(r"(?:([+-]?[0-9]+) days?)? ?(?:([+-]?)([0-9]+):([0-5][0-9]):([0-5][0-9](?:\.[0-9]+)?))?")
_UUID: Final = re.compile(r"\{?[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}\}?", re.IGNORECASE)
_MINUTE: Final = timedelta(minutes=1)
_FORMAT_REMEDY: Final = "name its form, as in --date-format"


def parsers(decimal_mark: DecimalMark, date_formats: Sequence[str]) -> Mapping[Kind, Parser]:
    """The parser for each kind but TEXT. It expects a text without spaces around it."""
    return {
        Kind.BOOL: parse_bool,
        Kind.INT: parse_int,
        Kind.FLOAT: partial(parse_float, decimal_mark),
        Kind.DECIMAL: partial(parse_decimal, decimal_mark),
        Kind.UUID: parse_uuid,
        Kind.DATETIME: partial(parse_datetime, date_formats),
        Kind.DATE: partial(parse_date, date_formats),
        Kind.TIME: parse_time,
        Kind.DURATION: parse_duration,
        Kind.BYTES: parse_bytes,
        Kind.JSON: parse_json,
        Kind.CLASS: parse_json,
    }


def parse_bool(text: str) -> bool:
    """A boolean in any of PostgreSQL's spellings."""
    if (value := _BOOLS.get(text.lower())) is None:
        raise ValueError("is no boolean: write true or false")
    return value


def parse_int(text: str) -> int:
    """An integer with all its digits."""
    if len(text) < NUMBER_DIGITS_MAX and text.isascii() and text.isdigit():  # ops.bench.table_files
        return int(text)
    check_number(text)
    found = _INT.fullmatch(text)
    if found and ("." not in text or abs(int(found[1])) < EXACT_MAX):
        return int(found[1])
    if found or ("e" in text.lower() and NUMBER.fullmatch(text.replace(",", "."))):
        raise ValueError("may be rounded, because a program has written it as a float: let it treat the column as text")
    raise ValueError("is no integer: write only its sign and its digits")


def parse_float(decimal_mark: DecimalMark, text: str) -> float:
    """A float, which may be NaN or infinite."""
    plain = _plain_number(decimal_mark, text)
    if not fits_float(plain) and not _NOT_FINITE.fullmatch(text):
        fault = "is too large for a float" if math.isinf(float(plain)) else f"would be rounded to {float(plain)!r}"
        raise ValueError(f"{fault}: round the number, or declare the field as Decimal")
    return float(plain)


def fits_float(text: str) -> bool:
    """Whether a float holds a number, or prints it back, as with 0.1 and 12.50."""
    if len(text) <= sys.float_info.dig and "e" not in text and "E" not in text:
        return True
    return Decimal(text) in (Decimal(repr(float(text))), Decimal(float(text)))


def parse_decimal(decimal_mark: DecimalMark, text: str) -> Decimal:
    """A decimal with all its digits."""
    return Decimal(_plain_number(decimal_mark, text))


def check_number(text: str) -> None:
    """Refuse a number that would take long to convert."""
    if len(text) > NUMBER_DIGITS_MAX + 2:  # with a sign and a point
        raise ValueError(f"is longer than a number may be, {NUMBER_DIGITS_MAX:,} digits")
    found = NUMBER.fullmatch(text) if "e" in text or "E" in text else None
    if found and int(found[1]) > NUMBER_DIGITS_MAX:
        raise ValueError(f"has an exponent above {NUMBER_DIGITS_MAX:,}")


def _plain_number(decimal_mark: DecimalMark, text: str) -> str:
    if decimal_mark == ",":
        if "." in text:
            raise ValueError("has a point, but the decimal mark is a comma: remove the separators of thousands")
        text = text.replace(",", ".")
    elif decimal_mark == "unknown" and _MAYBE_THOUSANDS.fullmatch(text):
        raise ValueError("is ambiguous in a file with semicolons: give --decimal-mark . if the point begins a fraction")
    check_number(text)
    if NUMBER.fullmatch(text) or _NOT_FINITE.fullmatch(text):
        return text
    if NUMBER.fullmatch(text.replace(",", ".")):
        raise ValueError("is ambiguous: give --decimal-mark , if the comma begins a fraction, or else remove it")
    raise ValueError("is no number: write it without a unit and without separators of thousands")


def parse_uuid(text: str) -> UUID:
    """A UUID with or without its hyphens."""
    if not _UUID.fullmatch(text):
        raise ValueError("is no UUID: it needs 32 hexadecimal digits")
    return UUID(text)


def parse_date(formats: Sequence[str], text: str) -> date:
    """A date, also with the midnight that spreadsheets add."""
    if (value := _in_formats(formats, text)) is not None and value.timetz() == time():
        return value.date()
    if (found := _DATE.fullmatch(text)) and (day := _day(found[1], has_formats=bool(formats))):
        return day
    raise ValueError(f"is no date in the form 2030-01-31, or is ambiguous: {_FORMAT_REMEDY} %d/%m/%Y")


def parse_datetime(formats: Sequence[str], text: str) -> datetime:
    """A time with its date. It is naive if the text has no zone."""
    _check_precision(text)
    with suppress(ValueError, OverflowError):
        value = _in_formats(formats, text)
        if not value and (found := _DATETIME.fullmatch(text)) and (day := _day(found[1], has_formats=bool(formats))):
            value = datetime.fromisoformat(f"{day}T{_iso_time(found[2], found[3])}")
        if value:  # before there were time zones, offsets had seconds, which the codecs cannot store
            return value.astimezone(UTC) if (offset := value.utcoffset()) and offset % _MINUTE else value
    form = "2030-01-31 08:00:00+01:00, with or without the zone"
    raise ValueError(f"is no time in the form {form}, or is ambiguous: {_FORMAT_REMEDY} '%d/%m/%Y %H:%M'")


def _in_formats(formats: Sequence[str], text: str) -> datetime | None:
    """The only time that a text has in any of the formats."""
    found = set()
    for form in formats:
        with suppress(ValueError):
            found.add(datetime.strptime(text, form))
    return found.pop() if len(found) == 1 else None


@lru_cache(50_000)
def _day(text: str, *, has_formats: bool) -> date | None:
    """The only date that a text can mean. If the user has given formats, numbers must begin with the year."""
    forms = _NAMED_DAY_FORMS if re.search("[A-Za-z]", text) else _DAY_FORMS[:1] if has_formats else _DAY_FORMS
    value = _in_formats(forms, re.sub("[-/., ]+", " ", text))
    return value and value.date()


def check_date_format(form: str) -> None:
    """Raise ValueError unless `strptime` reads a whole date with this format, and drops nothing."""
    sample = datetime(2031, 11, 23, 14, tzinfo=UTC)
    with suppress(ValueError, re.PatternError):
        read = datetime.strptime(sample.strftime(form), form)
        if read.date() == sample.date() and read.hour in (0, 14) and "%Z" not in form:
            return
    raise ValueError(
        "needs the day, the month and the year as for strptime, such as %d/%m/%Y; %I needs %p; use %z for a zone"
    )


def parse_time(text: str) -> time:
    """A time of day."""
    _check_precision(text)
    if text.startswith("24:"):
        raise ValueError("is the end of the day, which a time of Python cannot hold: write 23:59:59.999999")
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
    with suppress(ValueError, OverflowError):
        if not text or not (found := _INTERVAL.fullmatch(text)):
            return msgspec.convert(text, timedelta)
        days, sign, hours, minutes, seconds = found.groups("0")
        clock = timedelta(hours=int(hours), minutes=int(minutes), seconds=float(seconds))
        return timedelta(days=int(days)) + (-clock if sign == "-" else clock)
    raise ValueError("is no duration in the form PT90S or 2 days 00:01:30; months and years have no fixed length")


def _check_precision(text: str) -> None:
    if BELOW_MICROSECONDS.search(text):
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
    check_size(text)
    try:
        return msgspec.json.decode(text, type=msgspec.Raw)
    except msgspec.DecodeError:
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
