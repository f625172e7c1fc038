"""Migrations that declare their changes, and the releases that a table remembers."""

import json
from dataclasses import field, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, NamedTuple
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest
from msgspec import Meta

import nokv
from nokv.testing import MemoryClient
from tests.tables.support import EMAIL, assert_correct

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)


def declared(db: nokv.Client, kind: Any = dict, step: Any = None, **indexes: Any) -> nokv.Table[Any, Any]:
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations={2: step} if step else {})


def started(db: nokv.Client, kind: Any = dict, step: Any = None, **indexes: Any) -> nokv.Table[Any, Any]:
    (table := declared(db, kind, step, **indexes)).create()
    return table


def waiting(db: nokv.Client, step: Any, **indexes: Any) -> nokv.Table[Any, Any]:
    with pytest.raises(nokv.IndexNotReadyError, match="require_unique=False"):
        started(db, dict, step, **indexes)
    (table := declared(db, dict, step, **indexes)).create(require_unique=False)
    return table


def record(*fields: Any) -> Any:
    return make_dataclass("Record", [("id", int), *fields])


def changing(name: str, function: Any) -> Any:
    return lambda row: row | {name: function(row[name])}


CENTS = nokv.Migration(changing("price", lambda n: n * 100), changing("price", lambda n: n // 100), changes=["price"])
LOWER = nokv.Migration(changing("email", str.lower), changes=("email",))


# ---- declared migrations ---------------------------------------------------------------------------------------------


def test_after_a_plan_create_calls_no_migration_and_reads_no_record(db: MemoryClient, monkeypatch: Any) -> None:
    indexes = {"email": EMAIL, "length": nokv.Index(lambda row: len(row["email"]))}
    started(db, **indexes).put_many({"id": n, "email": str(n)} for n in range(50))
    step = nokv.Migration(upgrade := Mock(return_value=None), changes=("note",))
    assert declared(db, dict, step, **indexes).plan().ok
    upgrade.reset_mock()
    monkeypatch.setattr(db, "snapshot", Mock(side_effect=AssertionError))

    new = started(db, dict, step, **indexes)

    assert not upgrade.called
    monkeypatch.undo()
    assert new.find("email", "7").first()["id"] == 7 and upgrade.call_count == 1


def test_plan_create_and_migrate_name_a_record_that_contradicts_the_declaration(db: MemoryClient) -> None:
    old = started(db)
    old.put_many({"id": n, "lines": [{"item": "a" if n != 7 else " a", "size": 1}]} for n in range(10))
    strip = changing("lines", lambda lines: [{"item": one["item"].strip(), "size": 2} for one in lines])
    new = declared(db, dict, nokv.Migration(strip, changes=("lines.size",)))

    assert "record 7" in new.plan().refusals[0]
    for call in (new.create, new.migrate):
        with pytest.raises(nokv.RecordError, match=r"record 7: the migration to version 2 changes 'lines\.item'"):
            call()
    old.put({"id": 7, "lines": []})
    declared(db, dict, nokv.Migration(strip, changes="lines")).migrate()


@pytest.mark.parametrize("changes", [5, [5], [""], ["a..b"], True, b"a"])
def test_changes_must_be_names(db: MemoryClient, changes: Any) -> None:
    with pytest.raises(TypeError, match="changes takes the names of fields"):
        nokv.Migration(changes=changes)


def test_an_index_on_a_changed_field_finds_the_records_of_both_releases(db: MemoryClient) -> None:
    (old := started(db, email=EMAIL)).put_many([{"id": 1, "email": "Ada"}, {"id": 3, "email": "Cy"}])
    new = waiting(db, LOWER, email=EMAIL)
    old.put({"id": 2, "email": "Bob"})
    new.put({"id": 3, "email": "cyd"})

    assert new.plan().ok and "each lookup in it reads all records" in new.plan().obstacles[-1]
    for _ in range(2):
        assert [row["email"] for row in new.find("email")] == ["ada", "bob", "cyd"]
        new.migrate()
    assert_correct(new)


def test_duplicates_after_a_declared_migration_refuse_migrate(db: MemoryClient) -> None:
    (old := started(db, email=EMAIL)).put_many([{"id": 1, "email": "a"}, {"id": 2, "email": "A"}])
    with pytest.raises(nokv.UniqueError):
        waiting(db, LOWER, email=EMAIL).migrate()
    assert old.delete(2)


def test_a_changed_field_gets_its_index_under_a_new_name(db: MemoryClient) -> None:
    (old := started(db, price=nokv.Index("price"))).put({"id": 1, "price": 3})
    new = declared(db, dict, CENTS, cents=nokv.Index("price"))
    new.create(require_compatible=True)
    new.put({"id": 2, "price": 400})

    assert old.find("price", 4).count() == new.find("cents", 300).count() == 1
    new.migrate()
    assert new.index_states() == {"cents": "ready"} and new.find("cents", 400).count() == 1
    assert_correct(new)


def test_only_a_new_index_on_a_changed_field_waits_for_the_migration(db: MemoryClient) -> None:
    kind = record(("price", int), ("email", str))
    (old := started(db, kind)).put(kind(1, 3, "a"))
    new = started(db, kind, CENTS, email=EMAIL, price=nokv.Index("price"))
    old.put(kind(2, 4, "b"))
    assert new.index_states() == {"email": "ready"} and new.find("email", "b").all() == [kind(2, 400, "b")]


@pytest.mark.parametrize("changes", [("price",), None])
def test_a_plan_compares_the_fields_beside_a_migration(db: MemoryClient, changes: Any) -> None:
    before, after = (
        record(("price", int), ("state", Literal["a"])),
        record(("price", str), ("state", Literal["a", "b"])),
    )
    started(db, before).put(before(1, 3, "a"))
    plan = declared(db, after, nokv.Migration(changing("price", str), changing("price", int), changes=changes)).plan()
    assert plan.obstacles == ("the field 'state' changes from 'a' to 'a' | 'b'",)


def test_a_plan_finds_records_that_lack_a_computed_default(db: MemoryClient) -> None:
    started(db).put({"id": 1})
    new = declared(db, record(("link", UUID, field(default_factory=uuid4))))
    assert "'link' of the record 1" in new.plan().refusals[0]
    new.scan().update(lambda one: one)
    assert new.plan().ok and new.plan().older_can_continue and new.get(1) == new.get(1)


def test_a_downgrade_whose_result_cannot_be_read_again_is_refused(db: MemoryClient) -> None:
    started(db, kind := record(("price", int))).put(kind(1, 2))
    new = declared(db, kind, nokv.Migration(CENTS.upgrade, changing("price", lambda n: n / 100), changes="price"))
    assert "writes fail until migrate()" in new.plan().obstacles[0]
    with pytest.raises(nokv.RecordError, match="got `float`"):
        new.put(kind(2, 300))


def test_two_migrations_to_one_version_are_an_obstacle(db: MemoryClient) -> None:
    started(db)
    started(db, dict, CENTS)
    with pytest.raises(nokv.TableError, match="version 2 that changes other fields"):
        declared(db, dict, nokv.Migration(id, id, changes="size")).create(require_compatible=True)


def test_a_plan_reports_that_the_release_cannot_write(db: MemoryClient) -> None:
    started(db, length=nokv.Index(len))
    assert "this release cannot write" in declared(db).plan().obstacles[0]
    declared(db).create(require_compatible=True)


def with_one_capital(db, step=None):
    """The record with a capital lies outside all samples."""
    old = started(db, dict, step, email=nokv.Index(lambda row: row["email"], unique=True))
    old.put_many({"id": n, "email": "m@X" if n == 50 else f"a{n}"} for n in range(100))
    return old


LOWERED = nokv.Index(lambda row: row["email"].lower(), unique=True, revision=1)


@pytest.mark.parametrize("is_complete", [True, False])
def test_a_migration_without_work_hides_no_changed_index(db, is_complete):
    step = nokv.Migration(Mock(side_effect=AssertionError) if is_complete else None, changes="note")
    with_one_capital(db, step if is_complete else None)

    for start in (nokv.Table.create, nokv.Table.migrate, nokv.Table.create):
        with pytest.raises(nokv.TableError, match="about the record 50"):
            start(declared(db, dict, step, email=LOWERED))


def test_a_changed_index_beside_a_pending_migration_is_refused(db):
    old = with_one_capital(db)

    with pytest.raises(nokv.TableError, match="record 50"):
        started(db, dict, nokv.Migration(lambda row: None, changes="note"), email=LOWERED)

    assert old.find("email", "m@X").count() == 1


def test_a_function_of_a_changed_field_finds_what_an_older_program_writes_later(db):
    index = nokv.Index(lambda row: row["email"][:3])
    old = started(db, start=index)
    new = started(db, dict, LOWER, start=index)

    old.put({"id": 1, "email": "Bobby"})

    assert new.find("start", "bob").all() == [{"id": 1, "email": "bobby"}]


def test_a_migration_with_random_values_starts_only_after_migrate(db):
    started(db).put({"id": 1})
    new = declared(db, dict, nokv.Migration(lambda row: row | {"token": uuid4().hex}, changes="token"))
    with pytest.raises(nokv.RecordError, match=r"call migrate\(\)"):
        new.create()

    new.migrate()
    new.create()

    assert new.get(1) == new.get(1)


def test_an_index_function_may_follow_a_declared_migration(db):
    started(db, euros=nokv.Index(lambda row: row["price"])).put({"id": 1, "price": 3})
    new = started(db, dict, CENTS, euros=nokv.Index(lambda row: row["price"] // 100, revision=1))
    new.put({"id": 2, "price": 300})
    assert (new.find("euros", 3).count(), new.find("euros", 4).count()) == (2, 0)


@pytest.mark.parametrize("name", ["price", "cents"])
@pytest.mark.parametrize("local", [True, False])
@pytest.mark.parametrize(
    ("equal", "bounds", "shops"),
    [
        (("c", 100), {}, "c"),
        (("c",), {"end": 900}, "c"),
        ((), {"prefix": "c"}, "c"),
        ((), {"start": "b", "end": ("c", 200)}, "bc"),
    ],
)
def test_a_search_reads_only_its_partitions(db, name, local, equal, bounds, shops):
    index = nokv.Index("shop", "price", local=local)
    old = nokv.Table(db, "t", nokv.Json(dict), key=("shop", "id"), indexes={"price": index})
    old.create()
    old.put_many({"shop": shop, "id": 1, "price": 1} for shop in "abcef")
    step = nokv.Migration(upgrade := Mock(wraps=CENTS.upgrade), CENTS.downgrade, changes="price")
    new = nokv.Table(db, "t", nokv.Json(dict), key=("shop", "id"), indexes={name: index}, migrations={2: step})

    assert [row["shop"] for row in new.find(name, *equal, **bounds)] == list(shops)
    assert {call.args[0]["shop"] for call in upgrade.call_args_list} == set(shops)


# ---- stored releases -------------------------------------------------------------------------------------------------


def test_a_canary_that_was_rolled_back_hides_nothing(db: MemoryClient) -> None:
    started(db, running := record(("state", Literal["a"])))
    started(db, record(("state", Literal["a", "b"])))
    new = declared(db, record(("state", Literal["a", "b"]), ("note", str, "")))

    assert "'state' changes" in new.plan().obstacles[0] and "retire_other_releases" in new.plan().obstacles[0]
    started(db, running)
    with pytest.raises(nokv.TableError, match="'state' changes"):
        new.create(require_compatible=True)


def test_a_release_is_compared_with_a_canary_of_a_later_version(db: MemoryClient) -> None:
    started(db, record(("price", int)))
    started(db, record(("price", str), ("size", int, 0)), CENTS)
    assert declared(db, record(("price", int), ("size", str, ""))).plan().obstacles == (
        "the field 'size' changes from str to int",
    )


@pytest.mark.parametrize("retire", [nokv.Table.retire_other_releases, nokv.Table.migrate])
def test_a_retired_release_is_no_obstacle_until_it_starts_again(db: MemoryClient, retire: Any) -> None:
    started(db, first := record(("old", int)))
    second, third = started(db, record(("old", int, 0))), declared(db, record())
    assert not third.plan().older_can_continue
    retire(second)
    assert third.plan().older_can_continue
    started(db, first)
    assert not third.plan().older_can_continue


def test_a_program_need_not_retire_releases_to_start(db: MemoryClient) -> None:
    for kind in (record(("old", int)), record(("old", int, 0)), record()):
        declared(db, kind).create(require_compatible=True)
    assert not declared(db, kind).plan().older_can_continue


def test_a_release_that_restarted_during_a_rollout_gives_a_warning_and_stops_no_later_release(db, caplog):
    first, second = record(("old", int)), record(("old", int, 0))
    for kind in (first, second, first, second):
        started(db, kind)

    declared(db, record()).create(require_compatible=True)

    assert "'old' has no default" in caplog.text


@pytest.mark.parametrize("limit", [Meta(max_length=3), Meta(max_length=9), Meta(pattern=r"^(\d)( 'a)*$")])
def test_a_changed_limit_gives_a_warning_and_stops_no_release(db, caplog, limit):
    started(db, record(("names", list[Annotated[str, Meta(max_length=5)]])))
    new = declared(db, record(("names", list[Annotated[str, limit]])))
    assert not new.plan().older_can_continue

    new.create(require_compatible=True)

    assert "'names' changes from" in caplog.text


def test_a_canary_that_was_rolled_back_gives_a_warning_and_stops_no_later_release(db, caplog):
    for kind in (running := record(("size", int, 0)), record(("size", str, "")), running):
        started(db, kind)
    caplog.clear()

    declared(db, record(("size", int, 0), ("note", str, ""))).create(require_compatible=True)

    assert "'size' changes from str to int" in caplog.text


def test_the_release_of_a_history_of_0_5_starts_and_is_compared(db: MemoryClient) -> None:
    kind = record(("counts", dict[str, int]))
    started(db, kind).put({"id": 1, "counts": {}})
    fields = b'{"id":[["int"],null,null,false,false],"counts":[["dict[int, str]"],null,null,false,false]}'
    db.put(b"_table/t/H", b'{"types":[{"version":1,"fields":%s}],"passed":["0"],"is_complete":true}' % fields)

    assert "'counts' changes" in declared(db, record(("counts", list[int]))).plan().obstacles[0]
    declared(db, kind).create(require_compatible=True)


def orders(db: nokv.Client, *fields: Any) -> nokv.Table[Any, Any]:
    return started(db, record(("lines", list[make_dataclass("Line", [("count", int), *fields])])))


def count_more(order: Any) -> None:
    order.lines[0].count += 1


def test_only_a_value_that_differs_from_its_default_stops_an_older_writer(db: MemoryClient) -> None:
    old = orders(db)
    old.put({"id": 0, "lines": []})
    new = orders(db, ("discount", int, 0))
    new.put_many({"id": discount, "lines": [{"count": 1, "discount": discount}]} for discount in (0, 5))
    new.scan().update(lambda order: order)

    old.update(0, count_more)
    with pytest.raises(nokv.RecordError, match="would erase"):
        old.update(5, count_more)
    assert [(one.lines[0].count, one.lines[0].discount) for one in new.scan()] == [(2, 0), (1, 5)]


def test_the_fields_of_another_service_are_in_use_until_retire_other_releases(db: MemoryClient) -> None:
    shop, warehouse = orders(db, ("price", int)), orders(db)
    shop.put_many({"id": n, "lines": [{"count": 1, "price": 250}]} for n in range(2))

    for step in (warehouse.create, warehouse.migrate):
        step()
        with pytest.raises(nokv.RecordError, match="would erase"):
            warehouse.update(1, count_more)
    warehouse.retire_other_releases()
    assert warehouse.update(1, count_more).lines[0].count == 2


def test_a_service_that_upgrades_nokv_retires_no_later_service(db):
    orders(db)
    shop = orders(db, ("price", int, 0))
    shop.put({"id": 1, "lines": [{"count": 1, "price": 250}]})
    as_of_0_5 = [{"version": 1, "fields": one["fields"]} for one in json.loads(db.get(b"_table/t/H"))["types"][:2]]
    db.put(b"_table/t/H", json.dumps({"types": as_of_0_5, "is_complete": True}).encode())

    for _start in range(2):
        warehouse = orders(db)
        warehouse.migrate()
        with pytest.raises(nokv.RecordError, match="would erase"):
            warehouse.update(1, count_more)


def test_a_release_may_remove_a_field_of_a_class_that_0_5_has_not_described(db):
    orders(db, ("price", int, 0)).put({"id": 1, "lines": [{"count": 1, "price": 250}]})
    fields = json.loads(db.get(b"_table/t/H"))["types"][0]["fields"]
    as_of_0_5 = {"version": 1, "fields": {path: one for path, one in fields.items() if "." not in path}}
    db.put(b"_table/t/H", json.dumps({"types": [as_of_0_5], "is_complete": True}).encode())
    orders(db, ("price", int, 0))

    without_price = orders(db)
    without_price.retire_other_releases()

    assert without_price.update(1, count_more).lines[0].count == 2


def test_the_fields_of_a_named_tuple_may_get_new_names_but_keep_their_types_and_order(db):
    def release(**fields):
        return declared(db, record(("route", list[NamedTuple("Point", list(fields.items()))])))

    release(x=int, y=int).create()

    assert release(lat=int, lon=int).plan().older_can_continue
    assert not release(lat=int, lon=str).plan().older_can_continue
    assert not release(y=int, x=int).plan().older_can_continue


# ---- migrations without changes --------------------------------------------------------------------------------------


def test_a_value_that_an_index_does_not_support_refuses_migrate(db: MemoryClient) -> None:
    (old := started(db, email=EMAIL)).put_many([{"id": 1, "email": "a"}, {"id": 2, "email": "b"}])
    with pytest.raises(nokv.LimitError):
        declared(
            db, dict, changing("email", lambda email: email * 9000 if email == "b" else email), email=EMAIL
        ).migrate()
    assert old.delete(2)


def test_a_migration_may_note_the_time(db: MemoryClient) -> None:
    started(db).put({"id": 1, "at": "2020-01-01T00:00:00"})
    assert started(db, dict, lambda row: row | {"at": datetime.now(UTC).isoformat()}).get(1)["at"] > "2021"


def test_an_unreadable_record_stops_only_the_lookups_that_select_it(db: MemoryClient) -> None:
    started(db, email=EMAIL).put_many([{"id": 1, "email": "a", "age": "3"}, {"id": 2, "email": "b", "age": "?"}])
    new = started(db, dict, lambda row: row | {"email": row["email"].strip(), "age": int(row["age"])}, email=EMAIL)
    assert new.find("email", "a").first()["age"] == 3
    with pytest.raises(nokv.RecordError, match="record 2"):
        new.find("email", "b").first()


def test_a_changed_variable_of_a_migration_that_has_run_is_refused(db: MemoryClient) -> None:
    def release(currency: str) -> nokv.Table[Any, Any]:
        return started(db, dict, lambda row: row | {"currency": currency})

    started(db).put({"id": 1})
    release("EUR").put({"id": 2})
    with pytest.raises(nokv.TableError, match="other code or variables"):
        release("USD")


def test_a_stale_entry_does_not_stop_a_start(db: MemoryClient) -> None:
    indexes = {"email": EMAIL, "length": nokv.Index(lambda row: len(row["email"]))}
    started(db, **indexes).put({"id": 1, "email": "new"})
    stale = dict(db.scan(prefix=b"_table/t/i/"))
    declared(db, **indexes).put({"id": 1, "email": "restored"})
    db.put_many(stale)

    started(db, dict, lambda row: row | {"note": ""}, **indexes).put({"id": 2, "email": "b"})

    assert {one.kind for one in declared(db, **indexes).check().differences} == {"stale"}
