"""The rules that compare two record types, for each library of types."""

import enum
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NotRequired
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from nokv.tables.history import Step, StoredType, TypeField
from nokv.tables.records.stored_types import Description
from nokv.tables.releases.compatibility import obstacles


def described(kind: Any, version: int = 1) -> StoredType:
    return StoredType(version, Description(kind).fields, Description(kind).root)


def plain(**fields: Any) -> Any:
    return make_dataclass(
        "Record", [(name, *one) if isinstance(one, tuple) else (name, one) for name, one in fields.items()]
    )


def model(**fields: Any) -> Any:
    return pydantic.create_model(
        "Record", **{name: one if isinstance(one, tuple) else (one, ...) for name, one in fields.items()}
    )


def found(older: Any, newer: Any, *steps: Step) -> str:
    return "; ".join(obstacles(described(older), described(newer), steps))


@pytest.mark.parametrize(("record", "limit"), [(plain, msgspec.Meta), (model, pydantic.Field)])
@pytest.mark.parametrize("around", [lambda one: one, lambda one: list[one], lambda one: dict[str, one | None]])
def test_each_change_of_the_values_of_a_nested_field_is_an_obstacle(record: Any, limit: Any, around: Any) -> None:
    kinds = [
        *(int, float, str, int | None, Decimal, list[int], list[str], tuple[int, str], tuple[str, int]),
        *(Literal["a"], Literal["a", "b"], enum.Enum("State", {"a": "a", "c": "c"}), dict[str, int], dict[int, str]),
        *(Annotated[str, limit(max_length=length)] for length in (3, 4)),
        list[Annotated[int, limit(gt=0)]],
    ]
    types = [described(record(part=around(record(value=kind)))) for kind in kinds]
    for older in types:
        for newer in types:
            assert ["value' changes from" in text for text in obstacles(older, newer, ())] == [True] * (
                older is not newer
            )


def test_the_names_of_classes_and_the_library_do_not_matter() -> None:
    fields = {"id": UUID, "at": datetime | None, "tags": (list[str], []), "price": (Decimal, Decimal(0))}
    as_dataclass = plain(state=Literal["a"], **fields | {"tags": (list[str], field(default_factory=list))})
    assert not found(as_dataclass, model(state=enum.Enum("State", {"A": "a"}), **fields))


def test_the_forms_and_limits_that_only_pydantic_has_count() -> None:
    short = pydantic.create_model("Record", __config__={"str_max_length": 3}, value=(str, ...))
    assert found(plain(value=bytes), model(value=bytes))
    assert found(model(value=pydantic.PastDatetime), model(value=datetime))
    assert found(short, model(value=str))
    assert found(model(value=tuple[int]), model(value=tuple[int, ...]))
    assert not found(plain(value=tuple[int, ...]), model(value=tuple[int, ...]))


def test_a_limit_after_a_validator_counts() -> None:
    older, newer = (
        model(name=Annotated[str, pydantic.AfterValidator(str.lower), pydantic.Field(max_length=length)])
        for length in (3, 4)
    )
    assert found(older, newer) == "the field 'name' changes from str(max_length=3) to str(max_length=4)"


@pytest.mark.parametrize("record", [plain, model])
def test_a_field_may_come_and_go_only_with_a_constant_default_outside_lists(record: Any) -> None:
    factory = field if record is plain else pydantic.Field
    bare, new = record(id=int), record(id=int, new=(int, 0))
    cases = [
        (bare, new, ""),
        (record(parts=dict[str, bare]), record(parts=dict[str, new]), ""),
        (bare, record(id=int, new=int), "'new' has no default"),
        (
            record(parts=dict[str, bare]),
            record(parts=dict[str, record(id=int, new=int)]),
            "'parts.*.new' has no default",
        ),
        (bare, record(id=int, new=(UUID, factory(default_factory=uuid4))), "'new' has a default_factory"),
        (record(lines=list[bare]), record(lines=list[new]), "'lines.new' is in a list"),
    ]
    for one, other, text in cases:
        for texts in (found(one, other), found(other, one)):
            assert text in texts and bool(texts) == bool(text)


def test_a_model_that_forbids_extra_fields_gets_no_new_field() -> None:
    closed = pydantic.create_model("Record", __config__={"extra": "forbid"}, id=(int, ...))
    assert "forbid_unknown_fields" in found(closed, model(id=int, new=(int, 0)))


@pytest.mark.parametrize("record", [plain, model])
def test_a_field_that_a_writer_may_omit_cannot_become_required(record: Any) -> None:
    older, newer = (record(part=TypedDict("Part", {"a": kind})) for kind in (NotRequired[int], int))
    assert "'part.a' changes its default" in found(older, newer)


def test_a_named_tuple_gets_no_further_field() -> None:
    class Triple(NamedTuple):
        x: int
        y: int = 0

    assert found(plain(at=NamedTuple("Single", [("x", int)])), plain(at=Triple))


def test_the_members_of_a_union_are_compared_one_by_one() -> None:
    def paid(card: type, bank: type, *more: str) -> Any:
        kinds = {"card": card, "bank": bank} | dict.fromkeys(more, int)
        first, *rest = [msgspec.defstruct("Way", [("number", kind)], tag=tag) for tag, kind in kinds.items()]
        for other in rest:
            first |= other
        return plain(way=first)

    assert "'way.number' changes" in found(paid(int, str), paid(str, int))
    assert "'way' changes" in found(paid(int, str), paid(int, str, "cash"))


def test_a_recursive_type_is_described() -> None:
    class Tree(pydantic.BaseModel):
        children: list[Tree]
        extra: pydantic.JsonValue

    assert list(described(Tree).fields) == ["children", "extra"]


def test_migrations_exempt_only_the_fields_that_they_declare() -> None:
    older = plain(euros=int, home=plain(zip=int), state=Literal["open"])
    newer = plain(price=str, address=plain(zip=int), state=Literal["open", "paid"])
    steps = Step(("euros", "cents"), {}, True), Step((), {"cents": "price", "home": "address"}, True)
    assert found(older, newer, *steps) == "the field 'state' changes from 'open' to 'open' | 'paid'"


def test_a_type_that_0_5_has_stored_is_compared_as_far_as_it_is_known() -> None:
    @dataclass
    class Record:
        name: Annotated[str, msgspec.Meta(max_length=3)]
        counts: dict[str, int]
        sizes: tuple[int, ...]
        extra: Any
        id: int
        age: float

    stored = {"name": "str", "counts": "dict[int, str]", "sizes": "tuple[..., int]", "id": "UserId", "age": "int"}
    stored["extra"] = "object"
    older = StoredType(1, {name: TypeField((text,), None) for name, text in stored.items()})
    assert list(obstacles(older, described(Record), ())) == ["the field 'age' changes from int to float"]
