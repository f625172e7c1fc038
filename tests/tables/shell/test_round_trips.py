"""`nokv table export` and `nokv table import` return equal records, in every format and for every kind of class."""

import enum
import math
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import nokv
from nokv.client.spaces.round_trip import difference
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.tables.shell.commands import Shell

FORMS = ["csv", "postgres", "ndjson"]
TRAPS = ["", " ", "+49", "@a", "\\.", "=1+1", "'\xa0=1", "null", "id", '"', "a\r\nb", "\r", "a;b", "\ufeffa", "\0", "{"]
TRAPS += ["NULL", "\\N", "NA"]


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Line:
    price: Decimal
    at: date


FIELDS = {
    "id": (str, st.sampled_from(TRAPS) | st.text(max_size=4)),
    "text": (str | None, st.none() | st.sampled_from(TRAPS) | st.text(max_size=8)),
    "flag": (bool, st.booleans()),
    "count": (int | None, st.none() | st.integers(-(1 << 63), (1 << 64) - 1)),
    "ratio": (float, st.floats(allow_nan=False, allow_infinity=False)),
    "price": (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    "token": (UUID, st.uuids()),
    "data": (bytes | None, st.none() | st.binary(max_size=4)),
    "day": (date, st.dates()),
    "clock": (time, st.times()),
    "at": (
        datetime,
        st.datetimes(
            datetime(2, 1, 1),
            datetime(9998, 1, 1),
            timezones=st.sampled_from([None, UTC, timezone(timedelta(hours=-5.5))]),
        ),
    ),
    "took": (timedelta, st.timedeltas(timedelta(days=-9999), timedelta(days=9999))),
    "colour": (Colour, st.sampled_from(Colour)),
    "either": (int | str, st.sampled_from([1, "1", "", "a"])),
    "lines": (list[Line], st.lists(st.builds(Line, st.just(Decimal("1.10")), st.dates()), max_size=2)),
    "by_id": (dict[int, str], st.dictionaries(st.integers(0, 9), st.sampled_from(TRAPS), max_size=2)),
}
HINTS = {name: hint for name, (hint, _) in FIELDS.items()}
CLASSES = {
    "dataclass": dataclass(type("Plain", (), {"__annotations__": HINTS})),
    "msgspec": msgspec.defstruct("Renamed", list(HINTS.items()), rename="camel"),
    "array": msgspec.defstruct("Array", list(HINTS.items()), array_like=True),
    "pydantic": pydantic.create_model(
        "Model", __config__={"strict": True}, **{name: (hint, ...) for name, hint in HINTS.items()}
    ),
}
ROWS = st.lists(st.fixed_dictionaries({name: values for name, (_, values) in FIELDS.items()}), max_size=4)


def copied(db: MemoryClient, shell: Shell, codec: Any, records: list[Any], form: str, *, app: bool = True) -> str:
    """Export the records, and import them into an empty table twice. Returns the messages of the export."""
    db.delete_range(b"")
    table = nokv.Table(db, "t", codec, key="id")
    table.create()
    table.put_many(records)
    stored = table.scan().all()
    code, content, messages = shell.exports(table, "--format", form, app=app)
    assert code == 0, messages
    table.scan().delete()

    for result in ("created", "unchanged"):
        code, output = shell.imports(table, content, *["--format", "postgres"] * (form == "postgres"))
        assert code == 0 and (not stored or f"{len(stored)} {result}" in output), (output, content)
        assert difference(stored, table.scan().all()) is None, content
    return messages


@pytest.mark.slow
@pytest.mark.parametrize("kind", CLASSES)
@settings(max_examples=25, deadline=None, suppress_health_check=list(HealthCheck))
@given(rows=ROWS, form=st.sampled_from(FORMS), codec=st.sampled_from([nokv.Json, nokv.Msgpack]))
def test_an_import_of_an_export_has_equal_records(db, shell, kind, rows, form, codec) -> None:
    messages = copied(db, shell, codec(CLASSES[kind]), [CLASSES[kind](**row) for row in rows], form)

    assert "cannot carry" not in messages


class Created(msgspec.Struct, tag=True, omit_defaults=True):
    id: int
    name: str = "new"
    size: int | None = 1


class Moved(msgspec.Struct, tag=True):
    id: int
    to: str | None
    size: str = ""


class Cat(pydantic.BaseModel):
    id: int
    kind: Literal["cat"] = "cat"
    name: str | None = "Tom"


class Dog(pydantic.BaseModel):
    id: int
    kind: Literal["dog"] = "dog"
    tricks: list[str]


class Aliased(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="allow")

    id: int = pydantic.Field(alias="ID")
    zip: str = pydantic.Field(validation_alias=pydantic.AliasPath("home", "zip"))
    born: Annotated[
        date,
        pydantic.BeforeValidator(lambda text: datetime.strptime(text, "%d.%m.%Y").date()),
        pydantic.PlainSerializer(lambda day: day.strftime("%d.%m.%Y")),
    ]
    site: pydantic.HttpUrl

    @pydantic.model_validator(mode="before")
    @classmethod
    def unchanged(cls, data):
        return data


class Card(pydantic.BaseModel):
    id: int
    card: str | None = None


class Bank(pydantic.BaseModel):
    id: int
    iban: str


class Encoded(pydantic.BaseModel):
    id: int
    data: pydantic.Base64Bytes
    host: IPv4Address | None
    price: Annotated[
        Decimal,
        pydantic.BeforeValidator(lambda cents: Decimal(cents) / 100 if isinstance(cents, int) else cents),
        pydantic.PlainSerializer(lambda price: int(price * 100)),
    ]


class Pair(NamedTuple):
    id: int
    name: str = "a"


class Sparse(TypedDict):
    id: int
    name: NotRequired[str]


@dataclass
class Measured:
    id: int
    level: float
    extra: Any = None
    tags: set[str] = field(default_factory=set)


class Single(msgspec.Struct):
    id: str


ALIASED = {"ID": 1, "home": {"zip": "007"}, "born": "01.02.2003", "site": "https://example.com/", "more": "1"}


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("codec", "records"),
    [
        (nokv.Json(Created | Moved), [Created(1), Created(2, "", None), Moved(3, None), Moved(4, "x", "1")]),
        (nokv.Json(Cat | Dog), [Cat(id=1, name=None), Dog(id=2, tricks=["sit"])]),
        (nokv.Json(Aliased), [Aliased(**ALIASED)]),
        (nokv.Json(Card | Bank), [Bank(id=1, iban="DE89"), Card(id=2)]),
        (nokv.Json(Encoded), [Encoded(id=1, data=b"YWJjZA==", host="10.0.0.1", price=1250)]),
        (nokv.Json(Pair), [Pair(1), Pair(2, "")]),
        (nokv.Json(Sparse), [{"id": 1}, {"id": 2, "name": ""}]),
        (nokv.Json(dict[str, str]), [{"id": "1", "a": ""}, {"a": "=", "id": "2"}]),
        (nokv.Msgpack(Measured), [Measured(1, math.nan, "1"), Measured(2, -math.inf, {"a": [1]}, {"x"})]),
        (nokv.Json(Single), [Single(text) for text in TRAPS]),
    ],
)
def test_other_kinds_of_records_survive(db, shell, codec, records, form) -> None:
    assert "cannot carry" not in copied(db, shell, codec, records, form)


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
@pytest.mark.parametrize("records", [[Created(1)], [Pair(1)], [{"id": 1, "record": [1.5]}], [Aliased(**ALIASED)]])
def test_an_export_without_the_program_can_be_imported_as_ndjson(db, shell, codec, records) -> None:
    assert "cannot carry" not in copied(db, shell, codec(type(records[0])), records, "ndjson", app=False)


def test_an_asynchronous_table_works_too(db: MemoryClient, shell: Shell) -> None:
    nokv.Table(db, "t", nokv.Json(Pair), key="id").create()
    table = nokv.AsyncTable(AsyncMemoryClient(), "t", nokv.Json(Pair), key="id")

    assert shell.imports(table, "id\n1\n", "--dry-run")[0] == 0
    assert shell.imports(table, "id\n1\n") == (0, "1 row: 1 created\n")
    assert shell.exports(table, "--format", "csv") == (0, "id,name\n1,a\n", "1 record\n")
