"""A release starts only if the stored records keep their values, and are found."""

import time
from dataclasses import field, make_dataclass
from datetime import date
from typing import Literal, NamedTuple
from unittest.mock import patch
from uuid import UUID, uuid4

import msgspec
import pytest

import nokv
from nokv.proto.access import AccessPolicy, AccessReply, Role, User
from nokv.tables import inference
from nokv.tables._sync import trials

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)


def declared(db, kind=dict, step=None, **indexes):
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations={2: step} if step else {})


def started(db, kind=dict, step=None, **indexes):
    (table := declared(db, kind, step, **indexes)).create()
    return table


def record(*fields, **options):
    return msgspec.defstruct("Record", [("id", int), *fields], **options)


def assert_refused(db, table, text):
    before = dict(db.scan())
    assert text in table.plan().refusals[0]
    for call in (table.create, table.migrate):
        with pytest.raises(nokv.TableError, match=text):
            call()
    assert dict(db.scan()) == before


AROUND = {
    "object": (lambda kind: kind, lambda value: value),
    "list": (lambda kind: list[kind], lambda value: [value]),
    "optional list": (lambda kind: list[kind] | None, lambda value: [value]),
    "lists in a dict": (lambda kind: dict[str, list[kind]], lambda value: {"a": [value]}),
    "dicts in a list": (lambda kind: list[dict[str, kind]], lambda value: [{"a": value}]),
}


def point(*names):
    return NamedTuple("Point", [(name, float) for name in names])


@pytest.mark.parametrize(("kind", "value"), AROUND.values(), ids=AROUND)
def test_swapped_fields_of_a_tuple_are_refused(db, kind, value):
    started(db, record(("at", kind(point("lat", "lon"))))).put({"id": 1, "at": value([59.9, 10.7])})

    assert_refused(db, declared(db, record(("at", kind(point("lon", "lat"))))), "its position has changed")


@pytest.mark.parametrize("changes", ["at", None])
def test_a_migration_may_swap_the_fields_of_a_tuple(db, changes):
    started(db, record(("at", point("lat", "lon")))).put({"id": 1, "at": [59.9, 10.7]})
    kind = record(("at", point("lon", "lat")))
    assert_refused(db, declared(db, kind, lambda row: None), "its position has changed")

    new = started(db, kind, nokv.Migration(lambda row: row["at"].reverse(), changes=changes))

    assert new.get(1).at.lat == 59.9


@pytest.mark.parametrize(("kind", "value"), AROUND.values(), ids=AROUND)
@pytest.mark.parametrize("options", [{}, {"array_like": True}])
def test_the_default_of_a_later_field_changes_only_after_the_records_store_it(db, kind, value, options):
    def release(*fields):
        return declared(db, record(("part", kind(record(*fields, **options)))))

    (first := release()).create()
    first.put({"id": 1, "part": value([1] if options else {"id": 1})})
    (second := release(("is_public", bool, False))).create()
    third = release(("is_public", bool, True))
    assert_refused(db, third, "its default has changed")

    second.scan().update(lambda one: one)
    third.create()

    assert "is_public=False" in repr(third.get(1))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"default": "user"}, {"default": "admin"}),
        ({"default_factory": lambda: "user"}, {"default_factory": lambda: "admin"}),
    ],
)
def test_the_default_of_a_dataclass_changes_only_after_the_records_store_it(db, before, after):
    def release(**default):
        role = [("role", str, field(**default))] * bool(default)
        part = make_dataclass("Part", role, frozen=True)
        return declared(db, make_dataclass("Row", [("id", int), ("parts", list[part]), *role]))

    started(db).put({"id": 1, "parts": [{}]})
    (second := release(**before)).create()
    assert_refused(db, release(**after), "its default has changed")

    second.scan().update(lambda one: one)
    (third := release(**after)).create()

    assert third.get(1).role == third.get(1).parts[0].role == "user"


def test_a_default_in_an_object_that_a_factory_supplies_cannot_change(db):
    def release(default):
        part = msgspec.defstruct("Part", [("is_public", bool, default)])
        return declared(db, record(("part", part, msgspec.field(default_factory=part))))

    started(db).put({"id": 1})
    release(False).create()

    assert_refused(db, release(True), "'part.is_public'")


def test_a_record_of_another_kind_does_not_keep_a_default(db):
    def release(default):
        return started(db, record(("is_public", bool, default), tag="post") | record(tag="like"))

    release(False).put_many([{"type": "like", "id": 1}, {"type": "post", "id": 2, "is_public": False}])

    assert not release(True).get(2).is_public


def test_an_omitted_default_changes_only_with_a_migration(db):
    before, after = (record(("is_public", bool, default), omit_defaults=True) for default in (False, True))
    started(db, before).put(before(1))
    declared(db, after).retire_other_releases()
    assert_refused(db, declared(db, after), "its default has changed")

    new = started(db, after, nokv.Migration(lambda row: {"is_public": False} | row, changes="is_public"))
    new.migrate()

    assert not new.get(1).is_public


@pytest.mark.parametrize(("kind", "value"), AROUND.values(), ids=AROUND)
def test_releases_that_omit_different_defaults_store_them(db, kind, value):
    def release(default):
        return started(db, record(("part", kind(record(("is_public", bool, default), omit_defaults=True)))))

    (old := release(False)).put({"id": 0, "part": value({"id": 0, "is_public": True})})
    (new := release(True)).migrate()

    old.put({"id": 1, "part": value({"id": 1})})
    new.put({"id": 2, "part": value({"id": 2})})

    assert "is_public=False" in repr(new.get(1)) and "is_public=True" in repr(old.get(2))


@pytest.mark.parametrize(("kind", "factory"), [(UUID, uuid4), (date, date.today), (int, lambda: int(time.time()))])
def test_a_new_field_needs_a_lasting_value(db, kind, factory):
    started(db).put({"id": 1})
    new = declared(db, make_dataclass("Record", [("id", int), ("new", kind, field(default_factory=factory))]))
    assert_refused(db, new, "may differ in each read")

    new.scan().update(lambda one: one)
    new.create()

    assert new.get(1) == new.get(1)


def test_a_factory_of_a_constant_is_a_lasting_value(db):
    started(db).put({"id": 1})

    new = started(db, record(("roles", list[str], msgspec.field(default_factory=lambda: ["user"]))))

    assert new.get(1).roles == ["user"]


def test_a_validator_that_fills_a_new_field_with_random_values_is_refused(db):
    def fill(one):
        one.token = one.token or uuid4().hex

    started(db).put({"id": 1})

    assert_refused(db, declared(db, record(("token", str, ""), namespace={"__post_init__": fill})), "each read")


def test_a_record_that_only_raises_an_error_is_named_and_stops_no_start(db, caplog):
    started(db).put_many([{"id": 1, "age": 3}, {"id": 2, "age": "?"}])

    assert started(db, record(("age", int))).get(1).age == 3
    assert "record 2" in caplog.text


def test_a_plan_registers_no_release(db):
    started(db, record(("size", int, 0)))

    assert not declared(db, record(("size", str, ""))).plan().older_can_continue
    assert declared(db, record(("size", int, 0), ("note", str, ""))).plan().older_can_continue


def test_a_user_who_may_read_only_some_records_checks_these_and_starts(db):
    started(db).put({"id": 1})
    policy = AccessPolicy(True, (User("ann", (), ("app",)),), (Role("app", read=(b"_table/t/r/\x13",)),))
    walk = trials.Walk

    def partial_walk(view, place, keys, **options):
        if keys == place.range:
            raise nokv.PermissionDeniedError("refused")
        return walk(view, place, keys, **options)

    with (
        patch.object(type(db.access), "read", return_value=AccessReply(policy, "ann")),
        patch.object(trials, "Walk", partial_walk),
    ):
        started(db, record(("age", int, 0)))
        with pytest.raises(nokv.TableError, match="each read"):
            started(db, record(("link", UUID, msgspec.field(default_factory=uuid4))))


def test_older_writers_maintain_a_new_index_beside_a_validator_that_reads_the_clock(db):
    def stamp(one):
        one.created = one.created or time.time()

    fields = [("created", float, 0.0)]
    old = started(db, before := record(*fields, namespace={"__post_init__": stamp}))
    new = started(
        db, record(*fields, ("city", str, "none"), namespace={"__post_init__": stamp}), city=nokv.Index("city")
    )

    old.put(before(1))

    assert new.find("city", "none").count() == 1


# ---- index functions -------------------------------------------------------------------------------------------------


def exact(row):
    return row["email"]


def lower(row):
    return row["email"].lower()


def test_an_edited_function_needs_a_version_although_the_records_agree(db):
    (old := started(db, email=nokv.Index(exact))).put({"id": 1, "email": "ada"})
    assert_refused(db, edited := declared(db, email=nokv.Index(lower)), "has another function")
    with pytest.raises(nokv.TableError, match="has another function"):
        edited.put({"id": 2, "email": "Bob"})

    old.drop_index("email")
    new = started(db, email=nokv.Index(lower, version=1))

    assert new.find("email", "ada").count() == 1
    with pytest.raises(nokv.TableError):
        old.put({"id": 2, "email": "Bob"})


def test_a_revision_states_equal_results_for_one_edit(db):
    for index in (nokv.Index(exact), nokv.Index(lambda row: str(row["email"]), revision=1), nokv.Index(exact)):
        started(db, email=index).put({"id": 1, "email": "ada"})

    assert_refused(db, declared(db, email=nokv.Index(lower, revision=1)), "has another function")


@pytest.mark.parametrize("email", ["ada", "Ada"])
def test_the_function_of_another_python_is_refused_only_if_entries_differ(db, monkeypatch, email):
    started(db, email=nokv.Index(exact)).put({"id": 1, "email": email})
    monkeypatch.setattr(inference, "COMPILER", "3.99.0-O0:")

    assert declared(db, email=nokv.Index(lower)).plan().ok == email.islower()


# ---- unique indexes --------------------------------------------------------------------------------------------------


def test_a_table_writes_only_if_its_unique_index_is_stored_or_was_dropped(db):
    started(db).put({"id": 1, "email": "a"})
    table = declared(db, email=nokv.Index("email", unique=True))
    assert table.delete(2) is False
    for write in (table.put, table.insert, lambda row: table.update(1, lambda _: row | {"id": 1})):
        with pytest.raises(nokv.TableError, match=r"not stored as declared.*call create\(\)"):
            write({"id": 2, "email": "a"})

    started(db, email=nokv.Index("email", unique=True)).drop_index("email")

    table.put({"id": 2, "email": "a"})


def test_a_unique_index_waits_only_with_the_option(db):
    started(db)
    before = dict(db.scan())
    new, other = (declared(db, dict, nokv.Migration(changes=()), email=nokv.Index(lower, unique=True)) for _ in "ab")
    for call in (new.create, lambda: new.put({"id": 1, "email": "a"})):
        with pytest.raises(nokv.TableError):
            call()
    assert dict(db.scan()) == before

    other.create(require_unique=False)
    new.put({"id": 1, "email": "a"})
    new.migrate()

    with pytest.raises(nokv.UniqueError):
        other.put({"id": 2, "email": "A"})


@pytest.mark.parametrize(
    ("kind", "where"),
    [
        (record(tag="post") | record(tag="like"), {"type": "psot"}),
        (record(("state", Literal["open", "paid"])), {"state": "opne"}),
    ],
)
def test_a_misspelt_constant_in_where_is_refused(db, kind, where):
    with pytest.raises(nokv.UsageError, match="is always"):
        started(db, kind, one=nokv.Index("id", unique=True, where=where))


def with_before_validator(**fields):
    pydantic = pytest.importorskip("pydantic")
    keep = pydantic.model_validator(mode="before")(lambda document: document)
    return pydantic.create_model("Record", id=int, __validators__={"keep": keep}, **fields)


def test_a_validator_of_the_document_hides_no_changed_default(db):
    started(db).put({"id": 1})
    started(db, with_before_validator(public=(bool, False)))

    assert_refused(db, declared(db, with_before_validator(public=(bool, True))), "its default has changed")


def test_a_nested_model_whose_fields_the_history_lacks_is_no_obstacle(db):
    kind = with_before_validator(owner=with_before_validator(name=str))
    started(db, kind)
    history = msgspec.json.decode(db.get(b"_table/t/H"))
    fields = history["types"][0]["fields"]
    fields["owner"][0] = ["model-fields"]
    del fields["owner.id"], fields["owner.name"], history["passed"]
    db.put(b"_table/t/H", msgspec.json.encode(history))

    assert declared(db, kind).plan().obstacles == ()
