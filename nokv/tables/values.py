"""Encodes primary keys and index values as bytes in the order of the values. See docs/architecture/tables.md.

A key or an index value is a row of *columns*: the elements of a tuple, or one other value.

- Each column begins with the tag of its type, so that decoding and comparing need no record type.
- No encoded column is a prefix of another one. So the rows that begin with given columns form a range of keys.
- Numbers of all types share one encoding, because `1 == 1.0 == True`. An Enum is encoded as its value.
- A descending column has all its bits inverted. All tags are below 0x80, so a first byte of 0x80 or more marks a
  descending column.
- Nodes also parse keys to find the end of a column, so a new type must be added to `nokv.proto.table_keys` too.
"""

import math
from binascii import unhexlify
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final
from uuid import UUID

from nokv.client.errors import CodecError
from nokv.client.spaces.codecs import Int, escaped, unescaped

END: Final = b"\x00"
"""Ends a row or a nested tuple. It is below all tags, so a shorter row comes first."""
ABOVE_NONE: Final = b"\x02"
"""Above None, and below all other values."""
ABOVE_ALL: Final = b"\x80"
"""Above all ascending columns, and below all descending ones."""

_NONE: Final = b"\x01"
_MINUS_INFINITY: Final = b"\x10"
_NEGATIVE: Final = b"\x11"
_ZERO: Final = b"\x12"
_POSITIVE: Final = b"\x13"
_INFINITY: Final = b"\x14"
_BYTES: Final = b"\x20"
_TEXT: Final = b"\x21"
_DATE: Final = b"\x30"
_NAIVE_TIME: Final = b"\x31"
_TIME: Final = b"\x32"
_DURATION: Final = b"\x33"
_TIME_OF_DAY: Final = b"\x34"
_UUID: Final = b"\x40"
_TUPLE: Final = b"\x50"

TYPE_NAMES: Final = {
    **dict.fromkeys(range(_MINUS_INFINITY[0], _INFINITY[0] + 1), "number"),
    _BYTES[0]: "bytes",
    _TEXT[0]: "str",
    _DATE[0]: "date",
    _NAIVE_TIME[0]: "naive datetime",
    _TIME[0]: "aware datetime",
    _DURATION[0]: "timedelta",
    _TIME_OF_DAY[0]: "time",
    _UUID[0]: "UUID",
    _TUPLE[0]: "tuple",
}
"""The type of a column by its first byte. Values of different types are never equal."""
CLASSES: Final[dict[str, tuple[type, ...]]] = {
    "number": (int, float, Decimal),
    "str": (str,),
    "bytes": (bytes, bytearray),
    "date": (date,),
    "time": (time,),
    "timedelta": (timedelta,),
    "UUID": (UUID,),
}
"""The Python classes for each type name. `datetime` is absent, because its type name depends on the time zone."""

_CONSTANTS: Final = {_NONE: None, _MINUS_INFINITY: -math.inf, _ZERO: 0, _INFINITY: math.inf}
_EXPONENT_BIAS: Final = 1 << 15
_TO_NIBBLES: Final = bytes.maketrans(b"0123456789", b"123456789a")
_TO_DIGITS: Final = str.maketrans("123456789a", "0123456789")
_INVERTED: Final = bytes(range(255, -1, -1))
_MICROSECOND: Final = timedelta(microseconds=1)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_EPOCH: Final = _EPOCH.replace(tzinfo=None)
_INT: Final = Int()


def columns_of(value: object) -> tuple[object, ...]:
    """The columns of a key or an index value."""
    return value if isinstance(value, tuple) else (value,)


def value_of(columns: tuple[object, ...]) -> object:
    """The key or index value with these columns."""
    return columns[0] if len(columns) == 1 else columns


def encode(columns: Iterable[object], descending: Container[int] = ()) -> bytes:
    """The bytes of a row. `descending` has the positions of the descending columns.

    Raises:
        TypeError: a column has a type without an order, or a type that is not supported.
        CodecError: a column is NaN, or out of range.
    """
    row = b""
    for at, value in enumerate(columns):
        column = _ENCODERS.get(type(value), _derived)(value)
        row += inverted(column) if at in descending else column
    return row


def inverted(column: bytes) -> bytes:
    """The bytes of a descending column, or of its beginning."""
    return column.translate(_INVERTED)


def are_same(rows: Sequence[Iterable[object]], others: Sequence[Iterable[object]]) -> bool:
    """Whether two lists have the same rows.

    Returns True if a value cannot be encoded, because the caller raises that error when it encodes the value.
    """
    try:
        return rows == others or set(map(encode, rows)) == set(map(encode, others))
    except TypeError, CodecError:
        return True


def shown(encoded: bytes) -> object:
    """An encoded primary key or index value, as programs and people see it. Damaged bytes stay as they are."""
    try:
        return value_of(decode(encoded))
    except CodecError:
        return encoded


def encode_prefix(prefix: str | bytes) -> bytes:
    """Encode a prefix. An encoded column begins with the result exactly if its value begins with `prefix`."""
    if not isinstance(prefix, str | bytes):
        raise TypeError(f"a prefix must be str or bytes, not {type(prefix).__name__}")
    return encode((prefix,))[:-2]


def type_name(column: object) -> str | None:
    """The type of a column, or None for None. Raises as `encode` does."""
    return TYPE_NAMES.get(encode((column,))[0])


def type_range(column: object) -> tuple[bytes, bytes]:
    """The start and the end of the encoded columns that have the type of this column, which is not None."""
    wanted = type_name(column)
    tags = [tag for tag, name in TYPE_NAMES.items() if name == wanted]
    return bytes([min(tags)]), bytes([max(tags) + 1])


def bound_columns(columns: Iterable[object], before: bytes = b"") -> Iterator[tuple[bytes, object]]:
    """Yield (preceding bytes, column) for each column of a bound that is not None, also within tuples.

    A row that begins with the preceding bytes equals the bound so far. The column matters only for such rows.
    """
    for column in columns:
        if column is not None:
            yield before, column
        if isinstance(column, tuple):
            yield from bound_columns(column, before + _TUPLE)
        before += encode((column,))


def decode(data: bytes) -> tuple[object, ...]:
    """The columns up to END or the end of the bytes. A number is an int if it is whole, else a float if possible.

    Raises:
        CodecError: `encode` does not produce these bytes.
    """
    try:
        return _row(data, 0)[0]
    except (ValueError, ArithmeticError) as error:
        raise CodecError(f"the bytes are not a key or an index value of a table: {error}") from error


def _derived(value: object) -> bytes:
    """A column whose class is not in `_ENCODERS`."""
    if isinstance(value, Enum):
        return encode((value.value,))
    for kind, encoder in _ENCODERS.items():
        if isinstance(value, kind):
            return encoder(value)
    raise TypeError(
        f"{type(value).__name__} is not supported in keys and indexes: use str, bytes, a number, None, "
        "datetime, date, time, timedelta, UUID, Enum, or a tuple of these"
    )


def _text(text: str) -> bytes:
    try:
        return _TEXT + escaped(text.encode())
    except UnicodeEncodeError as error:
        raise CodecError(str(error)) from error


def _datetime(value: datetime) -> bytes:
    tag, epoch = (_NAIVE_TIME, _NAIVE_EPOCH) if value.utcoffset() is None else (_TIME, _EPOCH)
    return tag + _INT.encode((value - epoch) // _MICROSECOND)


def _time_of_day(value: time) -> bytes:
    if value.utcoffset() is not None:
        raise CodecError("a time with an offset has no order within a day: use a naive time or a datetime")
    return _TIME_OF_DAY + _INT.encode((datetime.combine(_EPOCH, value, UTC) - _EPOCH) // _MICROSECOND)


def _integer(number: int) -> bytes:
    if not 0 < number < 1 << 64:
        return _number(Decimal(number))
    digits = b"%d" % number
    return _POSITIVE + _magnitude(digits, len(digits) - 1)


def _number(number: Decimal) -> bytes:
    if number.is_nan():
        raise CodecError("NaN has no order: use None")
    if number.is_infinite():
        return _INFINITY if number > 0 else _MINUS_INFINITY
    if not number:
        return _ZERO
    if not -_EXPONENT_BIAS <= number.adjusted() < _EXPONENT_BIAS:
        raise CodecError(f"the exponent {number.adjusted()} of the number does not fit into 16 bits")
    magnitude = _magnitude("".join(map(str, number.as_tuple().digits)).encode(), number.adjusted())
    return _POSITIVE + magnitude if number > 0 else _NEGATIVE + magnitude.translate(_INVERTED)


def _magnitude(digits: bytes, exponent: int) -> bytes:
    """Encode the number d.ddd * 10 ** exponent.

    The result has the exponent, then digit + 1 in 4 bits for each digit, and then at least 4 zero bits.
    """
    nibbles = digits.rstrip(b"0").translate(_TO_NIBBLES)
    return (exponent + _EXPONENT_BIAS).to_bytes(2) + unhexlify(nibbles + (b"0" if len(nibbles) % 2 else b"00"))


_ENCODERS: Final[dict[type, Callable[[Any], bytes]]] = {
    str: _text,
    int: _integer,
    Decimal: _number,
    # A float is encoded by its shortest decimal form, because the exact value of 0.1 has 55 digits.
    float: lambda value: _number(Decimal(value if value.is_integer() else float.__repr__(value))),
    NoneType: lambda _value: _NONE,
    bytes: lambda value: _BYTES + escaped(bytes(value)),
    bytearray: lambda value: _BYTES + escaped(bytes(value)),
    datetime: _datetime,  # must precede its base class `date`, because `_derived` takes the first match
    date: lambda value: _DATE + _INT.encode(value.toordinal()),
    time: _time_of_day,
    timedelta: lambda value: _DURATION + _INT.encode(value // _MICROSECOND),
    UUID: lambda value: _UUID + value.bytes,
    tuple: lambda value: _TUPLE + encode(value) + END,
}


def _row(data: bytes, at: int) -> tuple[tuple[object, ...], int]:
    """The columns that begin at `at`, and the position after their END."""
    columns = []
    while (tag := data[at : at + 1]) not in (b"", END):
        source = inverted(data) if tag >= ABOVE_ALL else data
        value, at = _decoded(source[at : at + 1], source, at + 1)
        columns.append(value)
    return tuple(columns), at + 1


def _decoded(tag: bytes, data: bytes, at: int) -> tuple[object, int]:
    """The column whose tag is before `at`, and the position of the next column."""
    if tag in _CONSTANTS:
        return _CONSTANTS[tag], at
    if tag in (_TEXT, _BYTES):
        content, at = unescaped(data, at)
        return content.decode() if tag == _TEXT else content, at
    if tag in (_POSITIVE, _NEGATIVE):
        return _decoded_number(data, at, is_negative=tag == _NEGATIVE)
    if tag == _TUPLE:
        return _row(data, at)
    if tag == _UUID:
        return UUID(bytes=data[at : at + 16]), at + 16
    if tag not in (_DATE, _NAIVE_TIME, _TIME, _DURATION, _TIME_OF_DAY):
        raise CodecError(f"the tag 0x{tag.hex()} is not known")
    count = _INT.decode(data[at : at + 8])
    at = at + 8
    if tag == _DATE:
        return date.fromordinal(count), at
    duration = count * _MICROSECOND
    if tag == _TIME_OF_DAY:
        return (_EPOCH + duration).time(), at
    return duration if tag == _DURATION else (_EPOCH if tag == _TIME else _NAIVE_EPOCH) + duration, at


def _decoded_number(data: bytes, at: int, *, is_negative: bool) -> tuple[object, int]:
    rest = data[at:].translate(_INVERTED) if is_negative else data[at:]
    digits = rest[2:].hex().partition("0")[0].translate(_TO_DIGITS)
    scale = int.from_bytes(rest[:2]) - _EXPONENT_BIAS - len(digits) + 1
    number = Decimal(f"{'-' if is_negative else ''}{digits}e{scale}")
    at = at + 3 + len(digits) // 2
    if scale >= 0:
        return int(number), at
    return float(number) if Decimal(repr(float(number))) == number else number, at
