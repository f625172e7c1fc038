"""A generic class with arguments, such as `Span[int]`, can be a record type or a part of a record type."""

from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from typing import Annotated, Generic, NamedTuple, TypeVar

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import nokv
from nokv.tables.records.stored_types import Description

T = TypeVar("T")


class StructBox[T](msgspec.Struct, tag=True):
    id: int
    item: T


@dataclass
class DataBox[T]:
    id: int
    item: T

    def __post_init__(self):
        assert self.id


class TupleBox[T](NamedTuple):
    id: int
    item: T


class DictBox[T](TypedDict):
    id: int
    item: T


class ModelBox[T](pydantic.BaseModel):
    id: int
    item: T


@pydantic.dataclasses.dataclass
class ValidatedBox[T]:
    id: int
    item: T


class Tree[T](msgspec.Struct, tag=True):
    id: int
    item: T
    children: list[Tree[T]] = []


class TypeVarTree(msgspec.Struct, Generic[T]):  # noqa: UP046
    id: int
    item: T
    children: "list[TypeVarTree[T]]" = []  # noqa: UP037


@dataclass
class TypeVarBox(Generic[T]):  # noqa: UP046
    id: int
    item: "T"  # noqa: UP037


class TypeVarModel(pydantic.BaseModel, Generic[T]):  # noqa: UP046
    id: int
    item: T


BOXES = [StructBox, DataBox, TupleBox, DictBox, ModelBox, ValidatedBox, Tree, TypeVarTree, TypeVarBox, TypeVarModel]
for_each_box = pytest.mark.parametrize("box", BOXES)
pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)


def table_of(db, kind, key="id", **options):
    return nokv.Table(db, "t", nokv.Json(kind), key=key, **options)


def started(db, kind, **options):
    table = table_of(db, kind, **options)
    table.create()
    return table


@for_each_box
@pytest.mark.parametrize("key", ["id", "item"])
@pytest.mark.parametrize(("argument", "item"), [(Decimal, Decimal("1.5")), (Annotated[int, "cents"], 3)])
def test_a_generic_record_is_stored_and_indexed(db, box, key, argument, item):
    record = box[argument](id=1, item=item)
    started(db, box[argument], key=key).put(record)

    indexes = {"item": nokv.Index("item", unique=True), "all": nokv.Index(lambda _record: 0)}
    table = started(db, box[argument], key=key, indexes=indexes)

    assert table.get(1 if key == "id" else item) == record
    assert list(table.find("item", item)) == list(table.find("all", 0)) == [record]
    assert table.check().ok
    with pytest.raises(TypeError, match="has the type number"):
        table.find("item", "3").all()


@for_each_box
def test_an_index_reaches_into_nested_generic_fields(db, box):
    indexes = {"inner": nokv.Index("item.item", each="item")}
    kind = box[list[box[str]] | None]
    record = kind(id=1, item=[box[str](id=2, item="a")])

    started(db, kind, indexes=indexes).put(record)

    assert list(started(db, kind, indexes=indexes).find("inner", "a")) == [record]


@for_each_box
@pytest.mark.parametrize("changes", [None, ("*",)])
def test_another_type_argument_needs_a_migration(db, box, changes):
    def upgrade(record):
        if isinstance(record, list):
            return [record[0], str(record[1])]
        return {**record, "item": str(record["item"])}

    started(db, box[int]).put(box[int](id=1, item=7))
    assert not table_of(db, box[str]).plan().ok

    table = started(db, box[str], migrations={2: nokv.Migration(upgrade, changes=changes)})
    table.migrate()

    assert table.get(1) == box[str](id=1, item="7")


def test_a_union_may_have_generic_and_recursive_kinds(db):
    table = started(db, StructBox[int] | Tree[int], indexes={"item": nokv.Index("item")})
    records = [StructBox(1, 5), Tree(2, 5, [Tree(3, 6)])]
    table.put_many(records)
    assert list(table.find("item", 5)) == records


def test_deeply_nested_generic_classes_are_described_like_plain_classes(db):
    generic = plain = int
    for _ in range(8):
        generic = DataBox[generic]
        plain = make_dataclass("Plain", [("id", int), ("item", plain)])

    started(db, generic)

    assert Description(generic).fields == Description(plain).fields
