"""The encoding of keys and index values keeps equality and order, and is a stored format."""

import math
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.proto.table_keys import column_end
from nokv.tables.values import decode, encode

NUMBERS = st.integers() | st.integers(-20, 20) | st.floats(allow_nan=False) | st.booleans()
KINDS = [
    NUMBERS,
    st.integers() | st.decimals(allow_nan=False, allow_infinity=False, places=30),
    st.text("ab\0\1é😀"),
    st.binary(max_size=3),
    st.dates(),
    st.datetimes(),
    st.datetimes(timezones=st.just(UTC)),
    st.timedeltas(timedelta(days=-9999), timedelta(days=9999)),
    st.times(),
    st.uuids(),
    st.lists(NUMBERS, max_size=3).map(tuple),
]


class Color(Enum):
    RED = "red"


class Level(IntEnum):
    LOW = 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS, ids=map(str, range(len(KINDS))))
@given(data=st.data())
def test_rows_have_the_order_of_their_values_and_are_decoded_again(
    kind: st.SearchStrategy[object], data: st.DataObject
) -> None:
    one, other = data.draw(st.tuples(st.tuples(kind, kind), st.tuples(kind, kind)))
    assert (encode(one) < encode(other), encode(one) == encode(other)) == (one < other, one == other)
    assert encode(decode(encode(one))) == encode(one)


@given(st.recursive(st.one_of(st.none(), *KINDS), lambda inner: st.tuples(inner, inner), max_leaves=3), st.binary())
def test_the_end_of_a_column_is_found_without_decoding_it(value: object, rest: bytes) -> None:
    column = encode([value])
    assert column_end(b"r/" + column + rest, 2) == 2 + len(column)
    assert not any(column_end(column[:size]) for size in range(len(column)))


@pytest.mark.parametrize(
    ("equal", "stored"),
    [
        ([None], "01"),
        ([-math.inf, Decimal("-inf")], "10"),
        ([-1.5, Decimal("-1.50")], "117fffd9ff"),
        ([0, -0.0, False, Decimal("0e5")], "12"),
        ([0.1, Decimal("0.1")], "137fff20"),
        ([1, 1.0, True, Decimal("1.00"), Level.LOW], "13800020"),
        ([1200, 1.2e3], "1380032300"),
        ([math.inf], "14"),
        ([b"\0a"], "2000ff610001"),
        (["red", Color.RED], "217265640001"),
        ([date(1, 1, 2)], "308000000000000002"),
        ([datetime(1970, 1, 1, 0, 0, 0, 1)], "318000000000000001"),
        (
            [datetime(1970, 1, 1, tzinfo=UTC), datetime(1970, 1, 1, 2, tzinfo=timezone(timedelta(hours=2)))],
            "328000000000000000",
        ),
        ([timedelta(microseconds=-1)], "337fffffffffffffff"),
        ([UUID(int=1)], "40" + "00" * 15 + "01"),
        ([(None, 0)], "50011200"),
    ],
)
def test_equal_values_have_the_same_stored_bytes(equal: list[object], stored: str) -> None:
    assert {encode([value]).hex() for value in equal} == {stored}
    assert decode(bytes.fromhex(stored)) == (equal[0],)


@pytest.mark.parametrize("value", [math.nan, Decimal("sNaN"), Decimal("1e40000"), "\ud800", timedelta.max])
def test_a_value_without_an_encoding_is_refused(value: object) -> None:
    with pytest.raises(nokv.CodecError):
        encode([value])


@given(st.binary(max_size=12))
def test_damaged_bytes_raise_only_codec_errors(data: bytes) -> None:
    try:
        assert isinstance(decode(data), tuple)
    except nokv.CodecError as error:
        assert "not a key" in str(error)
