"""However a program spells the type of a field, its lookups and their checks are the same."""

from dataclasses import dataclass, make_dataclass
from datetime import datetime
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    ReadOnly,
    TypeAliasType,
    TypedDict,
)
from uuid import UUID
lazy import fractions
lazy from decimal import Decimal

import msgspec
import pydantic
import pytest

import nokv
from nokv.client.spaces.hints import members
from nokv.exchange.records.columns import Columns
from nokv.tables.history import StoredType
from nokv.tables.records.stored_types import Description
from nokv.tables.releases.compatibility import obstacles
from nokv.testing import MemoryClient

if TYPE_CHECKING:
    from logging import Logger

type Version = tuple[int, int]
type Pair[T] = tuple[T, T]
type Swapped[A, B] = tuple[B, A]
type Row[*Ts] = tuple[*Ts]
type Same[T] = Annotated[T, "same"]
type Bare[T] = T
type Maybe[T = Version] = T | None
type Described = Annotated[Version, "described"]
type Nested = int | tuple[Nested, ...]
type Tree = dict[str, Tree] | int
type Open = Literal["open"]
Release = NewType("Release", Version)

VERSIONS = [Version, Pair[int], Swapped[int, int], Same[Pair[int]], Maybe[Version], Described, Release]
CLASSES = {
    "dataclass": make_dataclass,
    "Struct": msgspec.defstruct,
    "NamedTuple": NamedTuple,
    "TypedDict": lambda name, fields: TypedDict(name, {one: NotRequired[hint] for one, hint in fields}),
    "pydantic": lambda name, fields: pydantic.create_model(name, **dict(fields)),
}


@pytest.fixture
def started():
    with MemoryClient(regions=1) as db:

        def start(kind, key="id", codec=nokv.Json, **indexes):
            (table := nokv.Table(db, "t", codec(kind), key=key, indexes=indexes)).create()
            return table

        yield start


@pytest.mark.parametrize("library", CLASSES)
@pytest.mark.parametrize("hint", VERSIONS, ids=str)
def test_a_field_with_an_alias_of_a_tuple_is_one_column(started, library, hint):
    kind = CLASSES[library]("Ticket", [("id", Same[int]), ("version", hint)])
    table = started(Same[kind], version=nokv.Index("version", "id"))
    table.put(record := kind(id=1, version=(2, 5)))

    assert table.find("version", (2, 5)).all() == [record]
    for call in (lambda: table.find("version", (2, 5), "1").all(), lambda: table.get("1")):
        with pytest.raises(TypeError):
            call()


@pytest.mark.parametrize("hint", [Row[int, int], Bare[Version], Maybe, ReadOnly[Version]], ids=str)
def test_each_form_of_a_type_parameter_is_resolved(hint):
    assert members(hint)[0].hint == tuple[int, int]


@pytest.mark.parametrize("library", CLASSES)
def test_plans_and_imports_describe_aliased_fields_like_plain_ones(library):
    hints = [int, UUID | None, bytes, Literal["a", "b"], list[Box[int]], frozendict[str, int], datetime, Decimal]
    aliases = [TypeAliasType("Field", hint) for hint in hints]
    # pydantic stores an alias that occurs twice as a reference.
    plain, aliased = (
        CLASSES[library]("Record", [(f"f{at}", hint) for at, hint in enumerate(2 * one)]) for one in (hints, aliases)
    )

    assert Description(Same[aliased]).fields == Description(plain).fields != {}
    assert Columns(Same[aliased]).by_name == Columns(plain).by_name != {}


def test_recursive_aliases_are_followed_as_far_as_the_index_needs(started):
    kind = pydantic.create_model("Node", id=int, path=Nested, tree=Tree)
    table = started(kind, path=nokv.Index("path", "id"), leaf=nokv.Index("tree.a.b"))
    table.put(record := kind(id=1, path=((1,), 2), tree={"a": {"b": 3}}))

    assert table.find("path", ((1,), 2)).all() == table.find("leaf", 3).all() == [record]
    assert table.plan().older_can_continue


@pytest.mark.parametrize("hint", [Tree, list[Nested], make_dataclass("Node", [("tree", Tree)])], ids=str)
def test_a_recursive_alias_without_pydantic_is_refused_with_a_remedy(hint):
    with pytest.raises(TypeError, match="contains itself"):
        nokv.Json(hint)


class Mail(pydantic.BaseModel):
    kind: Literal["mail"] = "mail"
    id: int


class Reminder(pydantic.BaseModel):
    kind: Literal["reminder"] = "reminder"
    id: int


type Task = Annotated[Mail | Reminder, pydantic.Field(discriminator="kind")]
type Tasks = Task | list[Tasks]


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
@pytest.mark.parametrize("hint", [Task, Same[Mail], Maybe[Task], Tasks], ids=str)
def test_an_alias_of_models_is_stored_by_pydantic(codec, hint):
    assert codec(hint).decode(codec(hint).encode(Mail(id=1))) == Mail(id=1)


def test_an_alias_of_a_key_type_keeps_its_order():
    assert nokv.Json(Same[UUID]).keeps_order and not nokv.Json(Maybe[UUID]).keeps_order


def test_a_literal_may_name_an_alias(started):
    kind = pydantic.create_model("Ticket", id=int, state=Literal[Open, "closed"])
    with pytest.raises(nokv.UsageError, match="is always 'open' or 'closed'"):
        started(kind, late=nokv.Index("id", where={"state": "late"}))


@dataclass
class Box[T]:
    id: int
    item: T


@dataclass
class PairBox[T](Box[Pair[T]]):
    pass


class DictBox[T](TypedDict):
    id: int
    item: T


class PairDict(DictBox[Version]):
    pass


@pytest.mark.parametrize("kind", [Box[Version], PairBox[int], PairDict], ids=str)
def test_the_type_argument_of_a_class_or_its_base_is_the_type_of_the_field(started, kind):
    table = started(kind, item=nokv.Index("item", "id"))
    table.put(record := kind(id=1, item=(2, 5)))
    assert table.find("item", (2, 5)).all() == [record]


class Logged(pydantic.BaseModel):
    id: int
    version: "Version"  # noqa: UP037
    later: Later
    _log: Logger | None = None


class Later(pydantic.BaseModel):
    number: int


def test_an_annotation_that_fails_does_not_affect_other_fields(started):
    table = started(Logged, version=nokv.Index("version", "id"), number=nokv.Index("later.number"))
    table.put(record := Logged(id=1, version=(2, 5), later=Later(number=7)))

    assert table.find("version", (2, 5)).all() == [record]
    with pytest.raises(TypeError):
        table.find("number", "7").all()


class Custom:
    id: int
    price: Decimal
    share: fractions.Fraction
    prices: list["Decimal"]  # noqa: UP037
    log: list[Logger]


class CustomCodec(nokv.Raw):
    def __init__(self, kind):
        self.kind = kind


@pytest.mark.parametrize("options", [{"key": "log"}, {"log": nokv.Index("log")}])
def test_a_key_or_index_on_a_field_whose_annotation_fails_is_refused(started, options):
    with pytest.raises(nokv.UsageError, match=r"Custom\.log fails: name 'Logger' is not defined"):
        started(Custom, codec=CustomCodec, **options)


def test_lazily_imported_types_are_resolved(started):
    indexes = {"price": nokv.Index("price"), "prices": nokv.Index("prices", each="prices")}
    table = started(Custom, codec=CustomCodec, share=nokv.Index("share"), **indexes)
    for name in indexes:
        with pytest.raises(TypeError, match="has the type number"):
            table.find(name, "1.5").all()


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
@pytest.mark.parametrize("library", CLASSES)
def test_a_key_of_a_frozendict_is_indexed_like_that_of_a_dict(started, library, codec):
    kind = CLASSES[library]("Customer", [("id", int), ("custom", frozendict[str, str])])
    table = started(kind, codec=codec, plan=nokv.Index("custom.plan"))
    table.put_many(records := [kind(id=1, custom=frozendict(plan="gold")), kind(id=2, custom=frozendict())])

    assert table.find("plan", "gold").all() + table.find("plan", None).all() == records
    with pytest.raises(TypeError):
        table.find("plan", 1).all()
    with pytest.raises(nokv.UsageError, match="is a frozendict, which has no order"):
        started(kind, codec=codec, custom=nokv.Index("custom"))


def test_a_frozendict_may_be_the_record(started):
    table = started(frozendict[str, Any], city=nokv.Index("city"))
    table.put(frozendict(id=1, city="Oslo"))
    table.update(1, lambda record: record | {"city": "Rome"})
    assert table.find("city", "Rome").all() == [frozendict(id=1, city="Rome")]


def test_a_frozendict_loses_no_value_silently():
    with pytest.raises(nokv.CodecError, match="'a'"):
        nokv.Json(frozendict[str, float | None]).encode(frozendict(a=float("nan")))


def test_a_release_may_exchange_dict_and_frozendict():
    def stored(container):
        description = Description(make_dataclass("Cart", [("boxes", container[str, Box[int]])]))
        return StoredType(1, description.fields, description.root)

    assert obstacles(stored(dict), stored(frozendict), ()) == obstacles(stored(frozendict), stored(dict), ()) == {}
