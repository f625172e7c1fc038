"""The codecs Json and Msgpack take pydantic models."""

import subprocess
import sys
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from pydantic import BaseModel, ConfigDict, Field, SecretStr, computed_field

import nokv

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


def test_other_types_do_not_import_pydantic() -> None:
    program = "import sys, nokv; nokv.Json(list[int]); nokv.Msgpack(dict); assert 'pydantic' not in sys.modules"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
