"""Codecs: values survive encoding, keys keep their order, and foreign bytes are refused."""

import math
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, TypedDict
from uuid import UUID

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nokv import Codec, CodecError, Counter, Int, Json, Msgpack, Raw, Tuple, Utf8

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=8)
numbers = st.integers(-(1 << 63), (1 << 63) - 1)
blobs = st.binary(max_size=8) | st.lists(st.sampled_from([b"\0", b"\1", b"\xff", b"a"]), max_size=6).map(b"".join)

NESTED: Any = Tuple(Raw(), Tuple(Utf8(), Int()), Raw())
KEYS: list[tuple[Any, Any]] = [
    (Raw(), blobs),
    (Utf8(), texts),
    (Int(), numbers),
    (Tuple(Utf8()), st.tuples(texts)),
    (Tuple(Raw(), Int()), st.tuples(blobs, numbers)),
    (Tuple(Int(), Raw(), Utf8()), st.tuples(st.sampled_from([-1, 0, 1]), blobs, texts)),
    (Tuple(Raw(), Raw(), Raw(), Raw()), st.tuples(blobs, blobs, blobs, blobs)),
    (NESTED, st.tuples(blobs, st.tuples(texts, numbers), blobs)),
]


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize(("codec", "values"), KEYS)
def test_encoded_keys_decode_to_the_same_value_and_keep_their_order(
    codec: Codec[Any], values: st.SearchStrategy[Any]
) -> None:
    @given(values, values)
    def check(left: Any, right: Any) -> None:
        assert codec.decode(codec.encode(left)) == left
        assert (codec.encode(left) < codec.encode(right)) == (left < right)
        assert (codec.encode(left) == codec.encode(right)) == (left == right)

    check()


@given(st.tuples(blobs, blobs), st.tuples(blobs, blobs))
@example((b"", b"\xff"), (b"\0", b""))
@example((b"a", b"\xff\xff"), (b"a\0", b""))
def test_a_tuple_prefix_matches_only_tuples_that_begin_with_it(
    left: tuple[bytes, bytes], right: tuple[bytes, bytes]
) -> None:
    codec = Tuple(Raw(), Raw())
    assert codec.encode(right).startswith(codec.prefix(left[0])) == (left[0] == right[0])
    assert codec.encode(left).startswith(codec.prefix())
    assert codec.prefix(*left) == codec.encode(left)


def test_the_encoding_does_not_change_between_versions() -> None:
    """Stored data must stay readable."""
    assert Int().encode(0).hex() == "8000000000000000"
    assert Int().encode(-1).hex() == "7fffffffffffffff"
    assert Tuple(Utf8(), Int()).encode(("a", 5)).hex() == "61" + "0001" + "8000000000000005"
    assert Tuple(Raw(), Raw()).encode((b"\0", b"")).hex() == "00ff" + "0001" + "0001"
    assert Counter().encode(-42) == b"-42"


@given(numbers)
def test_counters_are_encoded_as_decimal_text(number: int) -> None:
    assert Counter().encode(number) == str(number).encode()
    assert Counter().decode(Counter().encode(number)) == number


class User(msgspec.Struct):
    name: str
    born: int = 0


@dataclass
class Point:
    x: float
    y: float


@pytest.mark.parametrize("made", [Json, Msgpack])
def test_typed_values_decode_to_the_same_value(made: Any) -> None:
    assert made(User).decode(made(User).encode(User("ada", 1815))) == User("ada", 1815)
    assert made(Point).decode(made(Point).encode(Point(1.5, -2))) == Point(1.5, -2)
    assert made(dict[str, list[int]]).decode(made(dict[str, list[int]]).encode({"a": [1]})) == {"a": [1]}
    for wrong in (b"", b"\xc1", made(list[int]).encode([1])):
        with pytest.raises(CodecError):
            made(User).decode(wrong)
    with pytest.raises(TypeError):
        made(object).encode(object())


@pytest.mark.parametrize(
    ("codec", "wrong"),
    [
        (Raw(), "text"),
        (Utf8(), b"bytes"),
        (Int(), 1.5),
        (Int(), "1"),
        (Counter(), "1"),
        (Tuple(Utf8()), "a"),
        (Tuple(Utf8()), ("a", "b")),
        (Tuple(Utf8(), Int()), ("a",)),
        (Tuple(Utf8(), Int()), ["a", 1]),
        (Tuple(Utf8(), Int()), (1, "a")),
    ],
)
def test_codecs_refuse_values_of_other_types(codec: Any, wrong: object) -> None:
    with pytest.raises(TypeError):
        codec.encode(wrong)


@pytest.mark.parametrize(
    ("codec", "wrong"),
    [(Utf8(), "\ud800"), (Int(), 1 << 63), (Int(), -(1 << 63) - 1), (Counter(), 1 << 63)],
)
def test_values_that_cannot_be_encoded_are_refused(codec: Any, wrong: object) -> None:
    with pytest.raises(CodecError):
        codec.encode(wrong)


@pytest.mark.parametrize(
    ("codec", "foreign"),
    [
        (Utf8(), b"\xff"),
        (Int(), b""),
        (Int(), b"1234567"),
        (Int(), b"123456789"),
        (Counter(), b""),
        (Counter(), b"+1"),
        (Counter(), b"01"),
        (Counter(), b"1_0"),
        (Counter(), b" 1"),
        (Counter(), b"9223372036854775808"),
        (Tuple(Raw()), b""),
        (Tuple(Raw()), b"a"),
        (Tuple(Raw()), b"a\0"),
        (Tuple(Raw()), b"a\0\2"),
        (Tuple(Raw()), b"a\0\1b"),
        (Tuple(Raw(), Int()), b"a\0\1123"),
        (Tuple(Int()), b"123456789"),
    ],
)
def test_bytes_that_no_codec_has_written_are_refused(codec: Any, foreign: bytes) -> None:
    with pytest.raises(CodecError):
        codec.decode(foreign)


def test_invalid_tuples_are_refused() -> None:
    with pytest.raises(TypeError, match="at least one"):
        Tuple()  # type: ignore[call-overload]
    with pytest.raises(TypeError, match="the Tuple has only 1"):
        Tuple(Raw()).prefix(b"a", b"b")


@given(st.binary(max_size=20))
def test_decoded_bytes_encode_to_the_same_bytes(data: bytes) -> None:
    """Each value has exactly one encoding."""
    codec = Tuple(Raw(), Int(), Raw())
    try:
        value = codec.decode(data)
    except CodecError:
        return
    assert codec.encode(value) == data


class Positive(msgspec.Struct):
    number: Annotated[int, msgspec.Meta(gt=0)]


@pytest.mark.parametrize("made", [Json, Msgpack])
@pytest.mark.parametrize(
    ("kind", "wrong", "place"),
    [
        (User, User("bob", "1916"), r"\.born"),  # type: ignore[arg-type]
        (Point, Point(1.5, None), r"\.y"),  # type: ignore[arg-type]
        (dict[str, list[int]], {"a": [1, "2"]}, r"\[\.\.\.\]\[1\]"),
        (Positive, Positive(0), r"\.number"),
        (User, {"born": 1916}, "name"),
        (int, None, "int"),
    ],
)
def test_values_that_could_not_be_decoded_are_refused(made: Any, kind: Any, wrong: object, place: str) -> None:
    """A stored value that cannot be decoded would make every scan of its space fail. The error names the field."""
    with pytest.raises(CodecError, match=place):
        made(kind).encode(wrong)


def test_floats_that_json_does_not_have_are_refused() -> None:
    with pytest.raises(CodecError):
        Json(dict[str, float]).encode({"x": float("nan")})
    assert Json(dict[str, float | None]).encode({"x": None}) == b'{"x":null}'


def test_values_that_a_format_does_not_support_raise_codec_errors() -> None:
    depth = 500_000  # only the size of the stack limits the recursion of C code
    deep: list[Any] = []
    for _ in range(depth):
        deep = [deep]
    for codec, wrong in ((Msgpack(int), 1 << 70), (Json(str), "\ud800"), (Msgpack(str), "\ud800"), (Json(list), deep)):
        with pytest.raises(CodecError, match="cannot be encoded"):
            codec.encode(wrong)  # type: ignore[attr-defined]
    with pytest.raises(CodecError):
        Json(list).decode(b"[" * depth + b"]" * depth)


@dataclass
class Point3(Point):
    z: float


@dataclass
class Sensor:
    limit: float | None = field(compare=False)


class Named(TypedDict):
    name: str


class Color(Enum):
    RED = "red"


class Job(msgspec.Struct, rename="camel", tag=True):
    user_ids: list[int] = []
    options: dict[str, Any] = {}


@pytest.mark.parametrize(
    ("codec", "value", "text"),
    [
        (Json(Sensor), Sensor(math.inf), "'limit' .* from float to None"),
        (Msgpack(list[Point]), [Point3(1, 2, 3)], r"'\[0\].z' .* would be lost"),
        (Json(Point), Point((1 << 53) + 1, 0), "'x' .* from int to float"),
        (Json(User), {"name": "ada", "city": "Oslo"}, "'city' .* would be lost"),
        (Msgpack(Named), {"name": "ada", "city": "Oslo"}, "'city' .* would be lost"),
        (Json(dict), {"a": {1: 2}}, r"'a\[1\]' .* would be lost"),
        (Json(dict), {"a": b"x"}, "'a' .* from bytes to str"),
        (Msgpack(dict), {"a": date(2030, 1, 1)}, "'a' .* from date to str"),
        (Json(Job), Job(options={"size": (1, 2)}), "'options.size' .* from tuple to list"),
        (Json(set[int]), [1, 1], "the value .* from list to set"),
        (Json(bytes), "abcd", "the value .* from str to bytes"),
        (Json(datetime), "2030-01-01T00:00:00.123456789Z", "the value .* from str to datetime"),
        (Msgpack(Job), Job([1, 1 << 70]), r"'user_ids\[1\]' cannot be encoded"),
    ],
)
def test_a_strict_codec_names_the_field_that_would_be_read_differently(codec: Any, value: object, text: str) -> None:
    with pytest.raises(CodecError, match=text):
        type(codec)(codec.kind, strict=True).encode(value)


@dataclass
class Cart:
    prices: list[float]
    total: float = 0
    note: Any = None

    def __post_init__(self) -> None:
        self.total = sum(self.prices)


@dataclass
class CountedCart(Cart):
    count: int = field(init=False)
    _cache: str = ""

    def __post_init__(self) -> None:
        self.count = len(self.prices)


@pytest.mark.parametrize(
    ("codec", "value", "text"),
    [
        (Json(Sensor), Sensor(math.inf), "'limit' .* from float to None"),
        (Json(str), b"abc", "from bytes to str"),
        (Json(dict[str, str | None]), {"a": b"abc"}, "'a' .* from bytes to str"),
        (Json(Named), {"name": b"ada"}, "'name' .* from bytes to str"),
        (Json(Sensor), {"limit": math.inf, "other": 1}, "'limit' .* from float to None"),
        (Json(list[float | None]), (math.nan,), "from float to None"),
        (Json(Point), Point((1 << 53) + 1, 0), "'x' .* from int to float"),
        (Msgpack(list[Point]), [Point3(1, 2, 3)], r"'\[0\].z' .* would be lost"),
        (Json(tuple[Any, dict[str, Point]]), [(), {1: Point3(1, 2, 3)}], r"\.z' .* would be lost"),
    ],
)
def test_a_value_that_would_lose_declared_data_is_refused(codec: Any, value: object, text: str) -> None:
    with pytest.raises(CodecError, match=text):
        codec.encode(value)


@pytest.mark.parametrize("made", [Json, Msgpack])
@pytest.mark.parametrize("part", [(1, 2), {1}, {404: 2}, UUID(int=5), date.min, Decimal(1), Color.RED, Sensor(1.5)])
def test_untyped_parts_and_private_derived_or_undeclared_fields_are_no_loss(made: Any, part: object) -> None:
    form = msgspec.json if made is Json else msgspec.msgpack
    usual = form.decode(form.encode(part))
    for kind, value, read in (
        (dict, {"a": part}, {"a": usual}),
        (Job, Job(options={"a": part}), Job(options={"a": usual})),
        (Cart, CountedCart([1.5], note=part), Cart([1.5], note=usual)),
        (Named, {"name": "ada", "more": part}, {"name": "ada"}),
    ):
        assert made(kind).decode(made(kind).encode(value)) == read


@pytest.mark.parametrize("made", [Json, Msgpack])
@pytest.mark.parametrize(
    ("kind", "value", "read"),
    [
        (User, {"name": "ada"}, User("ada")),
        (Job, {"type": "Job", "userIds": (1, 2)}, Job([1, 2])),
        (Job, Job((1, 2)), Job([1, 2])),  # type: ignore[arg-type]
        (dict[str, tuple[int, ...]], OrderedDict(a=[1]), {"a": (1,)}),
        (set[int], [2, 1], {1, 2}),
        (list[int], {1}, [1]),
        (Color, "red", Color.RED),
        (Decimal, 0.1, Decimal("0.1")),
        (
            dict[UUID, datetime],
            {str(UUID(int=1)): "2030-01-01T00:00:00Z"},
            {UUID(int=1): datetime(2030, 1, 1, tzinfo=UTC)},
        ),
    ],
)
def test_a_value_that_the_declared_type_converts_without_loss_is_accepted(
    made: Any, kind: Any, value: object, read: object
) -> None:
    assert made(kind).decode(made(kind).encode(value)) == read
    assert made(kind, strict=True).encode(value) == made(kind).encode(value)


def test_msgpack_keeps_the_floats_that_json_does_not_have() -> None:
    read = Msgpack(Point).decode(Msgpack(Point).encode(Point(math.nan, math.inf)))
    assert math.isnan(read.x) and read.y == math.inf
