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

- For the codecs of keys, `decode(encode(x)) == x`, and `x < y` exactly if `encode(x) < encode(y)`.
- `encode` refuses a value that could not be decoded, or would lose declared data (conversions.py).
- Decoding is strict: bytes that `encode` does not produce raise CodecError.
- Decoding never executes code from the data.
"""

import collections
import json
import math
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import date
from functools import partial
from types import ModuleType, NoneType, UnionType
from typing import Any, Final, Literal, NoReturn, Protocol, TypeAliasType, cast, get_args, get_origin, overload
from uuid import UUID

import msgspec

from nokv.client.errors import CodecError, UsageError
from nokv.client.spaces.conversions import Conversions, has_bytes, lossless_for_pydantic
from nokv.client.spaces.hints import DICTS, is_exactly, members
from nokv.client.spaces.pydantic_types import PydanticJson, uses_pydantic
from nokv.client.spaces.round_trip import Convert, Path, difference, is_same_flat_model, leaves, place


class Codec[T](Protocol):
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
    """`str`, stored as UTF-8."""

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

    keeps_order: Final = False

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


class Tuple[T]:
    """Tuples of a fixed length. `Tuple(Utf8(), Int())` is for `tuple[str, int]`."""

    @overload
    def __init__[A](self: Tuple[tuple[A]], first: Codec[A], /) -> None: ...
    @overload
    def __init__[A, B](self: Tuple[tuple[A, B]], first: Codec[A], second: Codec[B], /) -> None: ...
    @overload
    def __init__[A, B, C](
        self: Tuple[tuple[A, B, C]], first: Codec[A], second: Codec[B], third: Codec[C], /
    ) -> None: ...
    @overload
    def __init__[A, B, C, E](
        self: Tuple[tuple[A, B, C, E]], first: Codec[A], second: Codec[B], third: Codec[C], fourth: Codec[E], /
    ) -> None: ...
    def __init__(self, *elements: Codec[Any]) -> None:
        if not elements:
            raise TypeError("the Tuple has no elements: pass at least one codec")
        self._elements = elements
        self.keeps_order: Final = all(map(keeps_order, elements))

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
                part = data[at : at + width]
                at = at + width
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


_FAILURES: Final = (ValueError, OverflowError, RecursionError, msgspec.MsgspecError)
"""The errors of msgspec and pydantic for a value that they cannot encode, and for bytes that they cannot decode."""
_BYTES: Final = (bytes, bytearray, memoryview)
_PLAIN: Final = (*DICTS, list, tuple, str, int, float, bool, bytes, NoneType, Any)


class _Typed[T]:
    """The base of `Json` and `Msgpack`. It reads each value back before it returns the bytes."""

    def __init__(self, kind: type[T], encoding: ModuleType, *, strict: bool) -> None:
        """`encoding` is the module `msgspec.json` or `msgspec.msgpack`."""
        self.kind: Final = kind
        self.strict: Final = strict
        self.keeps_order: Final = is_exactly(kind, date, UUID)  # texts of a fixed width sort correctly
        self._encode_untyped: Callable[[object], bytes] = encoding.Encoder().encode
        self._encode_with_options: Callable[..., bytes] = encoding.encode
        self._round_trip: Callable[[T], tuple[bytes, T]]
        self._decode: Callable[[bytes], T]
        self._exact: Convert | None
        self._lossless: Convert
        self._is_kept: Callable[[T, T, bytes], bool]
        """Takes the given value, the value read back and the bytes, and tests quickly that nothing was lost. If it
        returns False, `_checked` compares the two values part by part."""
        self._rules = rules = None if uses_pydantic(kind) else Conversions(kind)
        if rules is not None:
            self._round_trip = partial(self._checked, self._encode_untyped)
            self._decode = _decoder(encoding, kind)
            self._exact = rules.exact
            self._lossless = rules.lossless
            self._is_kept = self._quick_test(rules)
            return
        model = PydanticJson(kind)
        forms: list[Callable[[T], bytes]] = [model.own_form, model.input_form]
        self._decode = model.decode
        self._exact = None
        self._lossless = lossless_for_pydantic
        self._is_kept = lambda value, read, _data: not strict and is_same_flat_model(value, read)
        # Convert MessagePack to and from JSON, because strict models accept dates and tuples only from JSON.
        if encoding is msgspec.msgpack:
            forms = [partial(_as_msgpack, form) for form in forms]
            self._decode = lambda data: model.decode(_as_json(data))
        self._round_trip = partial(self._first_kept, forms)

    def encode(self, value: T) -> bytes:
        """The encoded value.

        Raises:
            TypeError: the format does not support a type in the value.
            CodecError: the value does not match the declared type, or would lose data. The message names the field.
        """
        return self._round_trip(value)[0]

    def decode(self, data: bytes) -> T:
        """The value. CodecError if it does not match the declared type."""
        try:
            return self._decode(data)
        except _FAILURES as error:
            raise CodecError(str(error)) from error

    def _quick_test(self, rules: Conversions) -> Callable[[T, T, bytes], bool]:
        """The cheapest test that sees every loss in a type of msgspec. ops/bench/codec_costs.py measures it."""
        is_plain = _is_plain(self.kind)
        encode = self._encode_untyped
        if self.strict:
            return lambda value, read, _data: is_plain and read == value
        has_floats = rules.has_floats
        has_texts = rules.has_texts and isinstance(self, Json)
        if is_plain:
            return lambda value, read, _data: (
                not (has_floats or has_texts) or read == value or not (has_floats or has_bytes(value))
            )
        # JSON encodes both None and NaN as null, and both str and bytes as text. Equal encodings can therefore hide a
        # loss, so a value that may contain NaN or bytes fails the quick test.
        return lambda value, read, data: (
            encode(read) == data
            and not (has_floats and b"null" in data)
            and not (has_texts and read != value and has_bytes(value))
        )

    def _first_kept(self, forms: Sequence[Callable[[T], bytes]], value: T) -> tuple[bytes, T]:
        """Encode the value in the first of `forms` from which it is read back without a loss."""
        for form in forms[:-1]:
            try:
                return self._checked(form, value)
            except CodecError:
                continue
        return self._checked(forms[-1], value)

    def _checked(self, form: Callable[[T], bytes], value: T) -> tuple[bytes, T]:
        try:
            try:
                data = form(value)
            except TypeError as error:
                if form is not self._encode_untyped:
                    raise
                data = self._encode_with_options(value, enc_hook=partial(_plain_text, error))
        except _FAILURES as error:
            raise CodecError(f"{place(self._unencodable(value))} cannot be encoded: {error}") from error
        try:
            read = self._decode(data)
        except _FAILURES as error:
            raise CodecError(f"the value does not have the type of its codec: {error}") from error
        try:
            if self._is_kept(value, read, data):
                return data, read
        except (*_FAILURES, ArithmeticError, TypeError):
            pass
        try:
            found = difference(value, read, self._exact)
            if found is not None and not self.strict:
                found = difference(value, read, self._lossless)
        except RecursionError as error:
            raise CodecError(f"the value cannot be encoded: {error}") from error
        if found is not None:
            raise CodecError(str(found))
        return data, read

    def _unencodable(self, value: object) -> Path:
        """The path of a text or a number that the format does not support, or else of the whole value."""
        with suppress(RecursionError):
            for path, part in leaves(value):
                try:
                    self._encode_untyped(part if type(part) in (str, int) else None)
                except _FAILURES:
                    return path
        return ()


def _plain_text(refusal: TypeError, value: Any) -> str:
    """Convert a subclass of str, such as a rendered template of Django. msgspec has refused a value with `refusal`."""
    if not issubclass(type(value), str):
        raise refusal
    return str.__str__(value)


def _has_duplicate_keys(data: bytes) -> bool:
    """Whether an object in a JSON text has a key twice. This is slow, so the caller first compares lengths."""
    objects: list[list[tuple[str, object]]] = []
    json.loads(data, object_pairs_hook=objects.append)
    return any(len(dict(pairs)) < len(pairs) for pairs in objects)


def _fingerprint(value: object) -> bytes:
    """Equal for a value and its usual JSON form, but not for bytes and text, or for NaN and None."""
    return msgspec.msgpack.encode(msgspec.to_builtins(value, builtin_types=_BYTES))


class Json[T](_Typed[T]):
    """JSON of values of the type `kind`, e.g. `Json(dict[str, int])`, a msgspec Struct, a dataclass or a pydantic
    model. Other programs can read it.

    A write that would lose data raises CodecError: declared data, NaN, infinity, bytes in a part without a declared
    type, or one of two keys such as 1 and "1". With `strict`, the error is raised for every value that
    would be read back differently, such as a tuple in a plain dict.
    """

    def __init__(self, kind: type[T] | UnionType | TypeAliasType, *, strict: bool = False) -> None:
        super().__init__(cast("type[T]", kind), msgspec.json, strict=strict)
        if not strict and self._rules is not None and self._rules.has_untyped_parts:
            self._round_trip = partial(self._with_untyped_parts, self._round_trip)

    def _with_untyped_parts(self, round_trip: Callable[[T], tuple[bytes, T]], value: T) -> tuple[bytes, T]:
        """Run the round trip, and refuse the values that JSON loses in parts without a declared type."""
        data, read = result = round_trip(value)
        with suppress(ArithmeticError, TypeError, ValueError):  # the comparison of a decimal or an array may fail
            if read == value:
                return result
        with suppress(*_FAILURES, TypeError):
            if _fingerprint(value) == _fingerprint(read):
                return result
        if len(self._encode_untyped(msgspec.json.decode(data))) < len(data) and _has_duplicate_keys(data):
            raise CodecError(
                'a dict has two keys that are the same in JSON, such as 1 and "1": declare the type of the keys, '
                "as in Json(dict[int, int]), or use Msgpack"
            )
        kept = collections.Counter(bytes(part) for _path, part in leaves(read) if isinstance(part, _BYTES))
        for path, part in leaves(value):
            if isinstance(part, float) and not math.isfinite(part):
                raise CodecError(f"{place(path)} is {part}, which JSON does not have: use None or Msgpack")
            if isinstance(part, _BYTES):
                kept[bytes(part)] -= 1
                if kept[bytes(part)] < 0:
                    raise CodecError(
                        f"{place(path)} is bytes, which would be read as text: declare its type, or use Msgpack"
                    )
        return result


class Msgpack[T](_Typed[T]):
    """MessagePack of values of the type `kind`, e.g. a msgspec Struct, a dataclass or a pydantic model. Compact.

    See `Json` for `strict`.
    """

    def __init__(self, kind: type[T] | UnionType | TypeAliasType, *, strict: bool = False) -> None:
        super().__init__(cast("type[T]", kind), msgspec.msgpack, strict=strict)


def round_trip_of[T](codec: Codec[T]) -> Callable[[T], tuple[bytes, T]]:
    """A function that returns the bytes of a value, and the value that they are decoded to."""
    kind: type = type(codec)
    # Compare the exact type, because a subclass may override `encode` or `decode`.
    if kind in (Json, Msgpack):
        return cast("_Typed[T]", codec)._round_trip
    return lambda value: (data := codec.encode(value), codec.decode(data))


def _decoder[T](encoding: ModuleType, kind: type[T]) -> Callable[[bytes], T]:
    try:
        return cast("Callable[[bytes], T]", encoding.Decoder(kind).decode)
    except RecursionError:
        text = f"{kind!r:.80} has an alias that contains itself, which only pydantic can decode"
        raise TypeError(f"{text}: use a pydantic model, or put a class or Any into the cycle") from None


def _is_plain(kind: object) -> bool:
    """Whether a type has no records, so that `==` sees every loss."""
    hints = [one.hint for one in members(kind)]
    return all((get_origin(hint) or hint) in _PLAIN and all(map(_is_plain, get_args(hint))) for hint in hints)


def _as_msgpack[T](form: Callable[[T], bytes], value: T) -> bytes:
    return msgspec.msgpack.encode(msgspec.json.decode(form(value)))


def _as_json(data: bytes) -> bytes:
    try:
        return msgspec.json.encode(msgspec.msgpack.decode(data))
    except TypeError as error:  # JSON does not support a key or an extension type
        raise CodecError(str(error)) from error


def keeps_order(codec: Codec[Any]) -> bool:
    """Whether the bytes have the order of the values. The default for a codec without `keeps_order` is True."""
    return bool(getattr(codec, "keeps_order", True))


def check_reads_sums(codec: Codec[Any], n: int, low: int | None, high: int | None) -> None:
    """Raises UsageError unless a codec reads the decimal text that the store writes when it adds `n` within the bounds.

    The check decodes three samples: `n`, which is the sum for a key without a value; the bound that repeated additions
    approach; and 10, which a codec with another base would misread.
    """
    if type(codec) is Counter:
        return
    low = -_SIGN if low is None else low
    high = _SIGN - 1 if high is None else high
    for number in (n, low if n < 0 else high, 10):
        if low <= number <= high:
            text = b"%d" % number
            try:
                read = codec.decode(text)
            except ValueError as error:  # includes errors of custom codecs
                raise _misreads_sum(codec, number) from error
            if read not in (number, float(number), text, text.decode()):
                raise _misreads_sum(codec, number)


def _misreads_sum(codec: Codec[Any], number: int) -> UsageError:
    return UsageError(
        f"add stores the sum as decimal text, and the codec {type(codec).__name__} of this space cannot read a sum "
        f"such as {number}: use Counter() or Json(int), or get and put the value in a transaction"
    )
