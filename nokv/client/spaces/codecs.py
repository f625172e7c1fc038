"""Codecs convert Python values to keys and values of the store, and back.

Codecs for keys keep the order of the values, so that ranges work as expected::

    Raw      bytes, unchanged
    Utf8     str, in the order of code points, which is the order of str
    Int      int of 64 bits, signed: 8 bytes, big-endian, with the sign bit inverted
    Tuple    tuple of the others, compared element by element. An element without a fixed width is encoded as::

                 element := (byte of 0x00 as 0x00 0xff, every other byte unchanged)* 0x00 0x01

             so a shorter element sorts before a longer one that begins with it, whatever follows.

For values there are also `Counter` (decimal text, as used by `add`, `min` and `max` of the store), and `Json` and
`Msgpack`, which check the decoded value against a type.

- `decode(encode(x)) == x`. For the codecs of keys, `x < y` exactly if `encode(x) < encode(y)`.
- A value that could not be decoded again is refused by `encode`, because it would make every scan of its space fail.
- Decoding is strict: bytes that `encode` does not produce raise CodecError.
- Decoding never executes code from the data.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Literal, NoReturn, Protocol, TypeVar, cast, overload

import msgspec

from nokv.client.errors import CodecError, UsageError
from nokv.client.spaces.pydantic_types import PydanticJson, PydanticMsgpack, uses_pydantic

T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
E = TypeVar("E")


class Codec(Protocol[T]):
    """The interface of codecs. Programs may write their own."""

    def encode(self, value: T, /) -> bytes:
        """The bytes of a value.

        Raises:
            TypeError: the value has a type that the codec does not support.
            CodecError: the codec does not support the value, or a part of it.
        """
        ...

    def decode(self, data: bytes, /) -> T:
        """The value of encoded bytes.

        Raises:
            CodecError: `encode` does not produce these bytes.
        """
        ...


OnCodecError = Literal["strict", "ignore"] | Callable[[CodecError], object]
"""What a read of many keys does with stored bytes that a codec cannot decode, named as in `bytes.decode`: "strict"
raises the error, "ignore" leaves out the pair, and a function gets the error before the pair is left out."""


def codec_error_handler(errors: OnCodecError) -> Callable[[CodecError], object]:
    """The handler to call with each error. The handler may raise the error.

    Raises:
        UsageError: `errors` is neither a known word nor a function.
    """
    if callable(errors):
        return errors
    if errors not in _HANDLERS:
        raise UsageError(f'errors must be "strict", "ignore" or a function, not {errors!r:.80}')
    return _HANDLERS[errors]


def _raise(error: CodecError) -> NoReturn:
    raise error


_HANDLERS: Final[dict[str, Callable[[CodecError], object]]] = {"strict": _raise, "ignore": lambda _error: None}


class Raw:
    """Bytes, unchanged."""

    def encode(self, value: bytes) -> bytes:
        """Return the bytes unchanged. A bytearray or memoryview is copied."""
        if not isinstance(value, bytes | bytearray | memoryview):
            raise TypeError(f"Raw takes bytes, not {type(value).__name__}")
        return bytes(value)

    def decode(self, data: bytes) -> bytes:
        """Return the bytes unchanged."""
        return data


class Utf8:
    """Text."""

    def encode(self, value: str) -> bytes:
        """The text in UTF-8. A lone surrogate raises CodecError."""
        if not isinstance(value, str):
            raise TypeError(f"Utf8 takes str, not {type(value).__name__}")
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise CodecError(str(error)) from error

    def decode(self, data: bytes) -> str:
        """The text."""
        try:
            return data.decode()
        except UnicodeDecodeError as error:
            raise CodecError(str(error)) from error


_U64: Final = struct.Struct(">Q")
_SIGN: Final = 1 << 63


class Int:
    """Signed integers of 64 bits, as 8 bytes with the same order."""

    width: Final = 8

    def encode(self, value: int) -> bytes:
        """The encoded number. CodecError if it needs more than 64 bits."""
        if not isinstance(value, int):
            raise TypeError(f"Int takes int, not {type(value).__name__}")
        if not -_SIGN <= value < _SIGN:
            raise CodecError(f"{value} does not fit into 64 bits")
        return _U64.pack(value + _SIGN)

    def decode(self, data: bytes) -> int:
        """The number."""
        if len(data) != self.width:
            raise CodecError(f"the stored Int has {len(data)} bytes instead of {self.width}")
        number: int = _U64.unpack(data)[0]
        return number - _SIGN


class Counter:
    """Integers as decimal text, for `add`, `min` and `max` of the store. Only for values: the order is not that of
    numbers."""

    def encode(self, value: int) -> bytes:
        """The text."""
        if not isinstance(value, int):
            raise TypeError(f"Counter takes int, not {type(value).__name__}")
        if not -_SIGN <= value < _SIGN:
            raise CodecError(f"{value} does not fit into 64 bits")
        return b"%d" % value

    def decode(self, data: bytes) -> int:
        """The number."""
        try:
            number = int(data)
        except ValueError:
            number = _SIGN
        if b"%d" % number != data or not -_SIGN <= number < _SIGN:
            raise CodecError(f"{data[:40]!r} is not a decimal integer of 64 bits")
        return number


_END: Final = b"\x00\x01"


class Tuple(Generic[T]):
    """Tuples of a fixed length. `Tuple(Utf8(), Int())` is for `tuple[str, int]`."""

    @overload
    def __init__(self: "Tuple[tuple[A]]", first: Codec[A], /) -> None: ...
    @overload
    def __init__(self: "Tuple[tuple[A, B]]", first: Codec[A], second: Codec[B], /) -> None: ...
    @overload
    def __init__(self: "Tuple[tuple[A, B, C]]", first: Codec[A], second: Codec[B], third: Codec[C], /) -> None: ...
    @overload
    def __init__(
        self: "Tuple[tuple[A, B, C, E]]", first: Codec[A], second: Codec[B], third: Codec[C], fourth: Codec[E], /
    ) -> None: ...
    def __init__(self, *elements: Codec[Any]) -> None:
        if not elements:
            raise TypeError("the Tuple has no elements: pass at least one codec")
        self._elements = elements

    def encode(self, value: T) -> bytes:
        """The encoded elements, one after the other."""
        given = cast("tuple[object, ...]", value)
        if not isinstance(value, tuple) or len(given) != len(self._elements):
            raise TypeError(f"this Tuple takes tuples of {len(self._elements)} elements, not {value!r:.80}")
        return self._joined(given)

    def prefix(self, *first: object) -> bytes:
        """The common prefix of all encoded tuples that begin with these elements. No other tuple has it."""
        if len(first) > len(self._elements):
            raise TypeError(f"the prefix has {len(first)} elements, but the Tuple has only {len(self._elements)}")
        return self._joined(first)

    def decode(self, data: bytes) -> T:
        """The tuple."""
        values: list[object] = []
        at = 0
        for codec in self._elements:
            width: int = getattr(codec, "width", 0)
            if width:
                part, at = data[at : at + width], at + width
            else:
                part, at = unescaped(data, at)
            values.append(codec.decode(part))
        if at != len(data):
            raise CodecError(f"the stored tuple has {len(data)} bytes, but its elements have {at}")
        return cast("T", tuple(values))

    def _joined(self, values: Sequence[object]) -> bytes:
        parts = []
        for codec, value in zip(self._elements, values, strict=False):
            part = codec.encode(value)
            parts.append(part if getattr(codec, "width", 0) else escaped(part))
        return b"".join(parts)


def escaped(part: bytes) -> bytes:
    """An element without a fixed width, as a tuple contains it."""
    return part.replace(b"\x00", b"\x00\xff") + _END


def unescaped(data: bytes, start: int) -> tuple[bytes, int]:
    """The element that begins at `start`, and the start of the next one."""
    at = start
    while (at := data.find(b"\x00", at)) >= 0:
        if data[at + 1 : at + 2] == b"\x01":
            return data[start:at].replace(b"\x00\xff", b"\x00"), at + 2
        if data[at + 1 : at + 2] != b"\xff":
            break
        at += 2
    raise CodecError("an element of the stored tuple lacks its terminator")


_UNREADABLE: Final = (msgspec.MsgspecError, RecursionError)
"""The errors of msgspec for bytes that it cannot decode."""


class Json(Generic[T]):
    """JSON of values of a type, e.g. `Json(dict[str, int])`, a msgspec Struct, a dataclass or a pydantic model. Other
    programs can read it. JSON has no NaN and no infinity: they become null."""

    def __init__(self, kind: type[T]) -> None:
        self.kind: Final = kind
        self._pydantic = PydanticJson(kind) if uses_pydantic(kind) else None
        self._decode = msgspec.json.Decoder(kind).decode if self._pydantic is None else self._pydantic.decode
        self._encode = msgspec.json.Encoder().encode

    def encode(self, value: T) -> bytes:
        """The JSON text. TypeError if JSON does not support the value. CodecError if the value does not match the
        declared type; the message names the field."""
        return _checked(self._encode, self._decode, value) if self._pydantic is None else self._pydantic.encode(value)

    def decode(self, data: bytes) -> T:
        """The value. CodecError if it does not match the declared type."""
        return _decoded(self._decode, data)


class Msgpack(Generic[T]):
    """MessagePack of values of a type, e.g. a msgspec Struct, a dataclass or a pydantic model. Small and fast."""

    def __init__(self, kind: type[T]) -> None:
        self.kind: Final = kind
        self._pydantic = PydanticMsgpack(kind) if uses_pydantic(kind) else None
        self._decode = msgspec.msgpack.Decoder(kind).decode if self._pydantic is None else self._pydantic.decode
        self._encode = msgspec.msgpack.Encoder().encode

    def encode(self, value: T) -> bytes:
        """The encoded value. TypeError if MessagePack does not support it. CodecError if the value does not match the
        declared type; the message names the field."""
        return _checked(self._encode, self._decode, value) if self._pydantic is None else self._pydantic.encode(value)

    def decode(self, data: bytes) -> T:
        """The value. CodecError if it does not match the declared type."""
        return _decoded(self._decode, data)


def _checked(encode: Callable[[T], bytes], decode: Callable[[bytes], T], value: T) -> bytes:
    """The encoded value, after decoding it once. msgspec checks types only when it decodes, and needs less than a
    microsecond for a small Struct."""
    try:
        data = encode(value)
    except (OverflowError, RecursionError, UnicodeEncodeError) as error:
        raise CodecError(f"the value cannot be encoded: {error}") from error
    try:
        decode(data)
    except _UNREADABLE as error:
        raise CodecError(f"the value does not have the type of its codec: {error}") from error
    return data


def _decoded(decode: Callable[[bytes], T], data: bytes) -> T:
    try:
        return decode(data)
    except _UNREADABLE as error:
        raise CodecError(str(error)) from error
