"""The codecs Json and Msgpack take pydantic models."""

import subprocess
import sys
import threading
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar
from uuid import UUID

import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, computed_field

import nokv

T = TypeVar("T")

codecs = pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])


class Line(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    price: Decimal
    size: tuple[int, int]
    count: int = Field(gt=0)

    @computed_field
    @property
    def total(self) -> Decimal:
        return self.price * self.count


class Order(BaseModel):
    id: UUID = Field(alias="orderId")
    placed: datetime
    lines: list[Line] = []


class Login(BaseModel):
    password: SecretStr


LINE = Line(price=Decimal("1.10"), size=(2, 3), count=2)
ORDER = Order(orderId=UUID(int=7), placed=datetime(2026, 1, 2, tzinfo=UTC), lines=[LINE])


@codecs
@pytest.mark.parametrize(
    ("kind", "value"), [(Order, ORDER), (list[Line], [LINE]), (dict[str, Order | None], {"a": ORDER, "b": None})]
)
def test_a_model_or_a_container_of_models_is_read_as_it_was_written(codec, kind, value) -> None:
    assert codec(kind).decode(codec(kind).encode(value)) == value


@codecs
@pytest.mark.parametrize("value", [ORDER, "text", None, LINE.model_copy(update={"count": 0})])
def test_a_value_that_the_model_does_not_accept_is_not_written(codec, value) -> None:
    with pytest.raises(nokv.CodecError, match="does not have the type of its codec"):
        codec(Line).encode(value)


class State(Enum):
    NEW = "new"


@codecs
@pytest.mark.parametrize(
    ("kind", "default", "expected"),
    [
        (State, State.NEW, "new"),
        (Sequence[str], (), []),
        (Decimal, 9.99, Decimal("9.99")),
        (Path, "/srv", Path("/srv")),
        (pydantic.HttpUrl, "https://example.com", pydantic.HttpUrl("https://example.com/")),
        (timedelta, 30, timedelta(seconds=30)),
    ],
)
def test_a_default_is_read_as_the_model_validates_it(codec, kind, default, expected) -> None:
    model = pydantic.create_model("Model", __config__=ConfigDict(use_enum_values=True), field=(kind, default))
    assert codec(model).decode(codec(model).encode(model())).field == expected


@codecs
@pytest.mark.parametrize(("kind", "default"), [(Any, (1, 2)), (Any, State.NEW), (float | None, float("inf"))])
def test_a_default_that_the_format_would_change_is_refused_if_strict(codec, kind, default) -> None:
    model = pydantic.create_model("Model", field=(kind, default))
    with pytest.raises(nokv.CodecError, match="the field 'field' would not be read as it is written"):
        codec(model, strict=True).encode(model())


@codecs
def test_a_secret_that_would_be_stored_as_stars_is_refused_and_not_shown(codec) -> None:
    with pytest.raises(nokv.CodecError, match="the field 'password' would not be read as it is written") as caught:
        codec(Login).encode(Login(password="hunter2"))
    assert "hunter2" not in str(caught.value)


@codecs
@pytest.mark.parametrize("data", [b"", b"\xc1", b"{}", b"\x80", b"\x81\x90\x01", b"\xa1\xff"])
def test_bytes_that_are_no_such_model_raise_a_codec_error(codec, data: bytes) -> None:
    with pytest.raises(nokv.CodecError):
        codec(Line).decode(data)


class Payment(BaseModel):
    cents: int = 0
    digest: str = Field("", exclude=True)
    number: Annotated[str, pydantic.PlainSerializer(lambda number: "*" * len(number))] = ""
    _token: str = ""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Payment) and self.cents == other.cents


class Card(Payment):
    reference: str


class Cash(Payment):
    pass


def with_token() -> Payment:
    payment = Payment()
    payment._token = "a"
    return payment


@codecs
@pytest.mark.parametrize(
    ("value", "field"),
    [
        (Card(reference="r"), "a.reference"),
        (Cash(), "a"),
        (Payment(digest="d"), "a.digest"),
        (Payment(number="12"), "a.number"),
        (with_token(), "a._token"),
    ],
)
def test_a_field_that_would_be_lost_is_named_although_the_models_are_equal(codec, value, field: str) -> None:
    with pytest.raises(nokv.CodecError, match=f"the field '{field}' would not be read as it is written"):
        codec(dict[str, Payment], strict=True).encode({"a": value})


class Article(BaseModel):
    title: str = ""
    slug: str = Field("", exclude=True)
    home: Path = "/srv"
    payment: Payment | None = None
    limit: float | None = None
    more: Any = None
    _lock: object = pydantic.PrivateAttr(default_factory=threading.Lock)

    def model_post_init(self, _context: object) -> None:
        self.slug = self.title.lower()


@codecs
@pytest.mark.parametrize(
    ("fields", "lost"),
    [
        ({"payment": Card(reference="r")}, "payment.reference"),
        ({"payment": Payment(digest="d")}, "payment.digest"),
        ({"payment": Payment(number="12")}, "payment.number"),
        ({"limit": float("inf")}, "limit"),
        ({"more": {"key": SecretStr("a")}}, "more.key"),
    ],
)
def test_a_model_that_would_lose_declared_data_is_refused(codec, fields, lost: str) -> None:
    with pytest.raises(nokv.CodecError, match=f"the field '{lost}' would not be read as it is written"):
        codec(Article).encode(Article(**fields))


@codecs
@pytest.mark.parametrize("payment", [Cash(), with_token()])
def test_untyped_parts_private_and_derived_fields_and_a_bare_subclass_are_no_loss(codec, payment) -> None:
    article = Article(payment=payment, more={404: (ORDER.id, ORDER.placed, {State.NEW}, Page(items=[]))})
    article.title = "New"
    read = codec(Article).decode(codec(Article).encode(article))
    assert (read.slug, read.payment) == ("new", Payment())
    assert read.more == {"404": [str(ORDER.id), "2026-01-02T00:00:00Z", ["new"], {"items": []}]}


@pydantic.dataclasses.dataclass
class Thumbnail:
    data: Annotated[bytes, pydantic.BeforeValidator(lambda data: data.strip())]
    width: int = Field(1, serialization_alias="w")


class Text(BaseModel):
    kind: Literal["text"] = "text"
    content: str = Field("", validation_alias="body")


class File(BaseModel):
    kind: Literal["file"] = "file"
    content: bytes | str
    price: Decimal = 0
    thumbnail: Thumbnail | None = None
    parts: list[Annotated["File | Text", Field(discriminator="kind")]] = []  # noqa: UP037


class Page[T](BaseModel):
    model_config = ConfigDict(extra="allow")
    items: list[T]


@codecs
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (File, File(content=b"text")),
        (File, File(content="a", thumbnail=Thumbnail(b"\xff", 2), parts=[Text(body="b"), File(content=b"\x80")])),
        (list[Text | File], [File(content=b"\xff"), Text(body="b")]),
        (Page[bytes], Page(items=[b"\xff"], more=1)),
    ],
)
def test_bytes_lone_aliases_and_defaults_of_another_type_are_kept(codec, kind, value) -> None:
    assert codec(kind).decode(codec(kind).encode(value)) == value


@codecs
def test_an_object_without_equality_is_compared_by_its_state(codec) -> None:
    class Money:
        def __init__(self, cents: int, note: str = "") -> None:
            self.cents, self.note = cents, note

    read = pydantic.PlainValidator(lambda value: value if isinstance(value, Money) else Money(value))
    kind = Annotated[Money, read, pydantic.PlainSerializer(lambda money: money.cents)]
    model = pydantic.create_model("Model", price=(kind, ...))
    assert codec(model).decode(codec(model).encode(model(price=5))).price.cents == 5
    with pytest.raises(nokv.CodecError, match="the field 'price'"):
        codec(model).encode(model(price=Money(5, "lost")))


def test_the_stored_forms_do_not_change_between_versions() -> None:
    """A model keeps its own JSON wherever that is enough, and no reader takes the other form for different bytes."""
    codec = nokv.Json(Page[bytes])
    assert codec.encode(Page[bytes](items=[b"text"])) == b'{"items":["text"]}'
    assert codec.encode(Page[bytes](items=[b"\xff"])) == b'{"items":[{"$base64":"/w=="}]}'
    assert nokv.Json(Text).encode(Text(body="b")) == b'{"kind":"text","body":"b"}'
    assert nokv.Json(Page[dict]).decode(b'{"items":[{"$base64":"/w=="}]}').items == [{"$base64": "/w=="}]
    with pytest.raises(pydantic.ValidationError):
        Page[bytes].model_validate_json(b'{"items":[{"$base64":"/w=="}]}')


def test_other_types_do_not_import_pydantic() -> None:
    program = "import sys, nokv; nokv.Json(list[int]); nokv.Msgpack(dict); assert 'pydantic' not in sys.modules"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
