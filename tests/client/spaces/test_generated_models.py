"""For generated types and values, each codec reads back what it accepts, and accepts what is ordinary."""

import dataclasses
import math
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import hypothesis
import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import nokv
from nokv.tables.records.codec import PrimaryKey
from tests.client.spaces.zones import repeated_time

Draw = Callable[[st.SearchStrategy[Any]], Any]


class Shape(NamedTuple):
    """A type and its values."""

    kind: Any
    values: st.SearchStrategy[Any]


class Color(Enum):
    RED = "red"
    BLUE = "blue"


INTS = st.integers(-(1 << 63), (1 << 63) - 1)
TEXTS = st.text("a0\0é😀$", max_size=4)
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=-3, minutes=-30))])
TIMES = st.datetimes(datetime(1970, 1, 2), datetime(2100, 1, 1), timezones=ZONES) | st.builds(
    repeated_time, st.booleans()
)
ORDINARY = [
    Shape(int, INTS),
    Shape(str, TEXTS),
    Shape(bool, st.booleans()),
    Shape(float, st.floats(allow_nan=False, allow_infinity=False) | st.integers(-9, 9)),
    Shape(bytes, st.binary(max_size=4)),
    Shape(Decimal, st.decimals(-1000, 1000, places=2) | st.integers(-9, 9)),
    Shape(datetime, TIMES),
    Shape(date, st.dates()),
    Shape(UUID, st.uuids()),
    Shape(Color, st.sampled_from(Color)),
]
ODD_ZONES = st.none() | st.builds(timezone, st.timedeltas(timedelta(hours=-23), timedelta(hours=23)))
ODD_FLOATS = st.floats() | st.sampled_from([math.inf, -math.inf, math.nan, (1 << 53) + 1])
SCALARS = st.one_of(st.none(), ODD_FLOATS, *(shape.values for shape in ORDINARY))
UNTYPED = st.one_of(
    SCALARS,
    st.lists(SCALARS, max_size=2),
    st.tuples(SCALARS),
    st.frozensets(INTS, max_size=2),
    st.dictionaries(TEXTS | INTS, SCALARS, max_size=2),
    st.just({"$base64": "AA=="}),
)
ODD = [
    Shape(int, st.integers() | st.sampled_from([1 << 64, -(10**30)])),
    Shape(str, st.text(st.sampled_from("a\0\ud800"), max_size=2)),
    Shape(float | None, ODD_FLOATS),
    Shape(Decimal, st.decimals()),
    Shape(datetime, st.datetimes(timezones=ODD_ZONES)),
    Shape(time, st.times(timezones=ODD_ZONES)),
    Shape(timedelta, st.timedeltas()),
    Shape(Any, UNTYPED),
    Shape(dict, st.dictionaries(TEXTS | INTS, UNTYPED, max_size=2)),
]
ODD_FOR_PYDANTIC = [
    Shape(pydantic.SecretStr, st.builds(pydantic.SecretStr, TEXTS)),
    Shape(Annotated[str, pydantic.PlainSerializer(str.upper)], TEXTS),
    Shape(Annotated[int, pydantic.AfterValidator(lambda number: number // 2)], INTS),
    Shape(str | bytes | datetime, TEXTS | st.binary(max_size=2) | TIMES),
    Shape(bytes | dict, st.binary(max_size=2) | st.just({"$base64": "AA=="})),
]
KEYS = [Shape(str, TEXTS), Shape(int, INTS), Shape(UUID, st.uuids())]


def any_shape(draw: Draw, family: str, depth: int, *, is_odd: bool) -> Shape:
    """A scalar, a container or a record of the family."""
    form = draw(st.sampled_from(["scalar", "scalar", "optional", "list", "tuple", "dict", "set", "record"]))
    if form == "scalar" or depth == 0:
        odd = ODD + ODD_FOR_PYDANTIC * (family == "pydantic")
        return draw(st.sampled_from(odd if is_odd and draw(st.booleans()) else ORDINARY))
    if form == "record" and family != "plain":
        return record_shape(draw, family, depth, is_odd=is_odd)
    if form == "set":
        kind, values = draw(st.sampled_from(ORDINARY))
        return Shape(frozenset[kind], st.frozensets(values, max_size=2))
    kind, values = any_shape(draw, family, depth - 1, is_odd=is_odd)
    if form == "optional":
        return Shape(kind | None, values | st.none())
    if form == "tuple":
        return Shape(tuple[kind, int], st.tuples(values, INTS))
    if form == "dict":
        key = draw(st.sampled_from(KEYS))
        return Shape(dict[key.kind, kind], st.dictionaries(key.values, values, max_size=2))
    return Shape(list[kind], st.lists(values, max_size=2))


def record_shape(draw: Draw, family: str, depth: int, *, is_odd: bool) -> Shape:
    """A record class. If it is odd, its values may belong to a subclass with a further field."""
    shapes = {name: any_shape(draw, family, depth - 1, is_odd=is_odd) for name in "abc"[: draw(st.integers(1, 3))]}
    kinds = [(name, shape.kind) for name, shape in shapes.items()]
    if family == "dataclass":
        fields = [(*field, dataclasses.field(compare=draw(st.booleans()))) for field in kinds]
        base: Any = dataclasses.make_dataclass("Base", fields)
        child: Any = dataclasses.make_dataclass("Child", [("more", int, 1)], bases=(base,))
    elif family == "struct":
        options = draw(st.sampled_from([{}, {"array_like": True}, {"rename": "upper"}, {"tag": True}, {"eq": False}]))
        base = msgspec.defstruct("Base", kinds, **options)
        child = msgspec.defstruct("Child", [("more", int, 1)], bases=(base,))
    else:
        config = pydantic.ConfigDict(strict=draw(st.booleans()), extra=draw(st.sampled_from(["ignore", "forbid"])))
        declared = {name: (kind, pydantic_field(draw, name, is_odd=is_odd)) for name, kind in kinds}
        model = pydantic.create_model("Base", __config__=config, **declared)
        make_child = pydantic.create_model("Child", __base__=model, more=(int, 1)) if is_odd else model
        base, child = model.model_construct, make_child.model_construct
    makers = st.sampled_from([base, base, base, child] if is_odd else [base])
    arguments = st.fixed_dictionaries({name: shape.values for name, shape in shapes.items()})
    return Shape(
        model if family == "pydantic" else base, st.builds(lambda make, fields: make(**fields), makers, arguments)
    )


def pydantic_field(draw: Draw, name: str, *, is_odd: bool) -> Any:
    options = [
        {},
        {"alias": name.upper()},
        {"serialization_alias": f"out_{name}"},
        {"validation_alias": f"in_{name}"},
        {"validation_alias": pydantic.AliasChoices(f"in_{name}", f"old_{name}"), "serialization_alias": f"out_{name}"},
        {"validation_alias": pydantic.AliasPath("path", name, 1)},
    ]
    default = {"default": None} if draw(st.booleans()) else {}
    return pydantic.Field(**default, **draw(st.sampled_from(options + [{"exclude": True}] * is_odd)))


def comparable(value: Any) -> object:
    """A form for `==` in which NaN is equal to itself, aware times are instants, and all fields of records count."""
    match value:
        case float() | Decimal() if "nan" in str(value).lower():
            return type(value), str(value)
        case datetime() if value.tzinfo is not None:
            return "instant", value - datetime(2000, 1, 1, tzinfo=UTC)
        case dict():
            return {comparable(key): comparable(item) for key, item in value.items()}
        case list() | tuple() | frozenset():
            return type(value)(map(comparable, value))
        case msgspec.Struct():
            return type(value), comparable(msgspec.structs.asdict(value))
        case _ if isinstance(value, pydantic.BaseModel) or dataclasses.is_dataclass(value):
            return type(value), comparable(vars(value))
    return value


def check_values(seed: int, examples: int, case: Callable[[Draw], tuple[Any, Any]], *, is_odd: bool) -> None:
    """`case` draws a codec and a strategy for its values. Only odd values may be refused."""

    @hypothesis.seed(seed)
    @settings(max_examples=examples, suppress_health_check=list(HealthCheck))
    @given(st.data())
    def check(data: st.DataObject) -> None:
        codec, values = case(data.draw)
        for value in data.draw(st.lists(values, min_size=3, max_size=3)):
            try:
                encoded = codec.encode(value)
            except nokv.CodecError, TypeError:
                if not is_odd:
                    raise
            else:
                assert comparable(codec.decode(encoded)) == comparable(value)

    check()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("examples", [20, pytest.param(250, marks=pytest.mark.soak)])
@pytest.mark.parametrize("is_odd", [False, True], ids=["ordinary", "odd"])
@pytest.mark.parametrize("family", ["plain", "dataclass", "struct", "pydantic"])
@pytest.mark.parametrize("made", [nokv.Json, nokv.Msgpack])
def test_a_typed_codec_reads_back_each_value_that_it_accepts(
    made: Any, family: str, is_odd: bool, examples: int, seed: int
) -> None:
    def case(draw: Draw) -> tuple[Any, Any]:
        kind, values = (any_shape if family == "plain" else record_shape)(draw, family, 3, is_odd=is_odd)
        return made(kind, strict=is_odd), values

    check_values(seed, examples, case, is_odd=is_odd)


@pytest.mark.parametrize("seed", [0])
def test_the_other_codecs_read_back_each_value_that_they_accept(seed: int) -> None:
    simple = st.sampled_from(
        [
            (nokv.Raw(), st.binary(max_size=4)),
            (nokv.Utf8(), TEXTS),
            (nokv.Int(), st.integers()),
            (nokv.Counter(), st.integers()),
            (PrimaryKey(("id",)), SCALARS),
        ]
    )

    def case(draw: Draw) -> tuple[Any, Any]:
        codecs, values = zip(*draw(st.lists(simple, min_size=1, max_size=3)), strict=True)
        return (codecs[0], values[0] | SCALARS) if len(codecs) == 1 else (nokv.Tuple(*codecs), st.tuples(*values))

    check_values(seed, 100, case, is_odd=True)
