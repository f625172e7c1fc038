"""Seeded series of releases. Whenever `plan` reports nothing, all releases that are not retired work together."""

import copy
import dataclasses
import enum
from collections import Counter
from functools import cached_property
from random import Random
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest

import nokv
from nokv.testing import MemoryClient

VALUES = {
    "int": [0, -7, 300],
    "float": [0.5, 2.25],
    "str": ["", "a", "longer text"],
    "short": ["", "abc"],
    "positive": [1, 300],
    "optional": [None, 5],
    "state": ["open", "paid"],
    "states": ["open", "paid", "refunded"],
    "colour": ["red"],
    "colours": ["red", "blue"],
    "numbers": [[], [1, 2]],
}
TYPES = list(VALUES)
VALUES |= {"id": [0], "hundreds": [0, -700, 30_000]}
CONTAINERS = ["object", "list", "dict", "optional object"]


@dataclasses.dataclass
class Field:
    kind: str
    has_default: bool = False
    inner: Shape | None = None


@dataclasses.dataclass
class Shape:
    fields: dict[str, Field]
    options: set[str] = dataclasses.field(default_factory=set)


@dataclasses.dataclass
class Release:
    library: str
    shape: Shape
    migrations: dict[int, nokv.Migration] = dataclasses.field(default_factory=dict)

    @cached_property
    def codec(self) -> nokv.Json[Any]:
        return nokv.Json(class_of(self.shape, self.library))

    def table(self, db: nokv.Client) -> nokv.Table[int, Any]:
        return nokv.Table(db, "t", self.codec, key="id", migrations=self.migrations)


def annotation_of(field: Field, library: str) -> Any:
    if field.inner:
        inner = class_of(field.inner, library)
        return {"object": inner, "list": list[inner], "dict": dict[str, inner]}.get(field.kind, inner | None)
    limit = pydantic.Field if library == "pydantic" else msgspec.Meta
    if field.kind.startswith("colour"):
        return enum.Enum("Colour", {name: name for name in VALUES[field.kind]})
    if field.kind.startswith("state"):
        return Literal[tuple(VALUES[field.kind])]
    limited = {"short": Annotated[str, limit(max_length=3)], "positive": Annotated[int, limit(gt=0)]}
    limited["hundreds"] = Annotated[int, limit(multiple_of=100)]
    plain = {"id": int, "int": int, "float": float, "str": str, "optional": int | None, "numbers": list[int]}
    return (plain | limited)[field.kind]


def class_of(shape: Shape, library: str) -> Any:
    make = {"struct": msgspec.field, "dataclass": dataclasses.field, "pydantic": pydantic.Field}[library]
    fields = []
    for name, field in sorted(shape.fields.items(), key=lambda one: one[1].has_default):
        kind, options = annotation_of(field, library), {}
        if field.has_default and field.kind in ("list", "numbers", "dict"):
            options["default_factory"] = dict if field.kind == "dict" else list
        elif field.has_default and field.kind != "object":
            options["default"] = None if field.inner else msgspec.convert(VALUES[field.kind][0], kind)
        fields.append((name, kind, make(**options)))
    if library == "struct":
        return msgspec.defstruct("Record", fields, **dict.fromkeys(shape.options, True))
    if library == "dataclass":
        return dataclasses.make_dataclass("Record", fields)
    config = {"extra": "forbid"} if "forbid_unknown_fields" in shape.options else {}
    return pydantic.create_model("Record", __config__=config, **{name: (kind, one) for name, kind, one in fields})


def new_field(random: Random, depth: int) -> Field:
    if depth < 2 and random.random() < 0.3:
        kind = random.choice(CONTAINERS)
        return Field(kind, kind != "object" and random.random() < 0.7, new_shape(random, depth + 1))
    return Field(random.choice(TYPES), random.random() < 0.7)


def new_shape(random: Random, depth: int) -> Shape:
    options = {one for one in ("omit_defaults", "forbid_unknown_fields") if random.random() < 0.1}
    return Shape({f"f{random.randrange(10**6)}": new_field(random, depth) for _ in range(3)}, options)


def document_of(shape: Shape, random: Random) -> dict[str, Any]:
    document = {}
    for name, field in shape.fields.items():
        if field.inner is None:
            document[name] = random.choice(VALUES[field.kind])
        else:
            one, other = document_of(field.inner, random), document_of(field.inner, random)
            document[name] = {"list": [one, other], "dict": {"a": one, "b": other}}.get(field.kind, one)
    return document


def converting(name: str, function: Any) -> Any:
    return lambda record: record | ({name: function(record[name])} if name in record else {})


def successor(release: Release, random: Random) -> Release:
    after = Release(release.library, copy.deepcopy(release.shape), dict(release.migrations))
    for _ in range(random.choice([1, 1, 2])):
        shape, depth = after.shape, 0
        while (inner := [one.inner for one in shape.fields.values() if one.inner]) and random.random() < 0.4:
            shape, depth = random.choice(inner), depth + 1
        names, new_name = [one for one in shape.fields if one != "id"], f"f{random.randrange(10**6)}"
        change, version = (
            random.choice(["add", "add", "remove", "type", "default", "option", "migrate"]),
            len(after.migrations) + 2,
        )
        if change == "add" or not names:
            shape.fields[new_name] = new_field(random, depth)
            continue
        field = shape.fields[name := random.choice(names)]
        if change == "remove" and len(names) > 1:
            del shape.fields[name]
        elif change == "type" and not field.inner:
            field.kind = random.choice(TYPES)
        elif change == "default" and field.kind != "object":
            field.has_default = not field.has_default
        elif change == "option":
            shape.options ^= {random.choice(["omit_defaults", "forbid_unknown_fields"])}
        elif change == "migrate" and not depth and field.kind == "int" and field == release.shape.fields.get(name):
            after.migrations[version] = nokv.Migration(
                converting(name, lambda n: n * 100), converting(name, lambda n: n // 100), changes=(name,)
            )
            field.kind = "hundreds"
            return after
        elif change == "migrate" and not depth:
            after.migrations[version] = nokv.Rename({name: new_name})
            shape.fields[new_name] = shape.fields.pop(name)
    return after


def record_of(release: Release, id_: int, random: Random) -> Any:
    return release.codec.decode(msgspec.json.encode(document_of(release.shape, random) | {"id": id_}))


def assert_work_together(db: nokv.Client, releases: list[Release], random: Random) -> None:
    tables = [(release, release.table(db)) for release in releases]
    for id_, (writer, written) in enumerate(tables):
        for other, table in tables:
            written.put(record := record_of(writer, id_, random))
            assert written.get(id_) == record
            table.put(table.get(id_))
            assert written.get(id_) == record, "a write of the same record has lost a value"
            table.put(replacement := record_of(other, id_, random))
            assert table.get(id_) == replacement and written.get(id_) is not None
            written.delete(id_)
        written.put(record)


def play(seed: int) -> Counter[str]:
    random, outcomes = Random(seed), Counter[str]()
    first = Release(random.choice(["struct", "dataclass", "pydantic"]), new_shape(random, 0))
    first.shape.fields["id"] = Field("id")
    with MemoryClient() as db:
        first.table(db).create()
        assert_work_together(db, running := [first], random)
        for _ in range(8):
            release = successor(random.choice(running), random)  # from an earlier one after a rollback
            plan = release.table(db).plan()
            if not (plan.ok and plan.older_can_continue):
                outcomes["reported"] += 1
                continue
            release.table(db).create(require_compatible=True)
            assert_work_together(db, running := [*running, release], random)
            outcomes[f"{min(3, len(running))} releases"] += 1
            outcomes["with a migration"] += bool(release.migrations)
            if random.random() < 0.2:
                release.table(db).retire_other_releases()
                running = [release]
    return outcomes


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(16), pytest.param(range(16, 400), marks=pytest.mark.soak)])
def test_releases_without_obstacles_read_and_write_each_others_records(seeds: range) -> None:
    outcomes = Counter[str]()
    for seed in seeds:
        try:
            outcomes += play(seed)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    assert min(outcomes[one] for one in ("reported", "2 releases", "3 releases", "with a migration")) > len(seeds) / 4
