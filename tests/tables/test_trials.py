"""A table knows the record types and migrations of its releases, and tries a new release on all records."""

import json
from dataclasses import dataclass, make_dataclass
from typing import Any
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest

import nokv
from nokv.proto.access import AccessPolicy, AccessReply, Role
from nokv.proto.access import User as AccessUser
from nokv.tables.inference.code import summary
from nokv.testing import MemoryClient
from tests.tables.support import EMAIL, User, assert_correct, ids

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)


def declared(db: nokv.Client, kind: Any = dict, step: Any = None, **indexes: Any) -> nokv.Table[Any, Any]:
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations={2: step} if step else {})


def started(db: nokv.Client, kind: Any = dict, step: Any = None, **indexes: Any) -> nokv.Table[Any, Any]:
    (table := declared(db, kind, step, **indexes)).create()
    return table


def changing(field: str, function: Any) -> Any:
    return lambda row: row | {field: function(row[field])}


def test_one_changed_entry_among_many_refuses_the_release_and_changes_nothing(db: MemoryClient) -> None:
    started(db, email=EMAIL).put_many({"id": n, "email": f"u{n}" if n < 250 else "uZ"} for n in range(251))
    before, new = dict(db.scan()), declared(db, dict, changing("email", str.lower), email=EMAIL)
    for call in (new.create, new.migrate):
        with pytest.raises(nokv.TableError, match="record 250"):
            call()
    assert not new.plan().ok and dict(db.scan()) == before


def test_a_migration_that_changes_a_primary_key_is_refused(db: MemoryClient) -> None:
    started(db).put_many([{"id": 1}, {"id": -2}])
    with pytest.raises(nokv.RecordError, match="changes its key to 2"):
        started(db, dict, changing("id", abs))


def test_a_write_is_refused_if_older_programs_would_not_find_it(db: MemoryClient) -> None:
    started(db, email=EMAIL)
    new = started(db, dict, nokv.Migration(changing("email", str.upper), changing("email", str.lower)), email=EMAIL)
    with pytest.raises(nokv.RecordError, match="changes the indexed value"):
        new.put({"id": 1, "email": "A"})


def test_only_the_first_start_of_a_release_reads_the_records(db: MemoryClient) -> None:
    started(db).put({"id": 1})
    started(db, dict, step := Mock(return_value=None))
    started(db).put_many({"id": n} for n in range(50))
    step.reset_mock()
    started(db, dict, step)
    assert step.call_count < 5


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_migration_that_has_run_may_be_rewritten_only_with_its_changes(db: MemoryClient, is_complete: bool) -> None:
    started(db).put({"id": 1, "price": 3, "name": "secret"})
    started(db, dict, changing("price", lambda price: price * 10))
    corrected = started(db, dict, changing("price", lambda price: price * 100))
    corrected.migrate() if is_complete else corrected.put({"id": 2, "price": 5})

    def rewritten(row: Any) -> None:
        row.update(price=row.pop("price") * 10 * 10)

    for edited in (changing("price", lambda price: price * 10), rewritten):
        with pytest.raises(nokv.TableError, match=r"version 2 with other code.*declare its `changes`"):
            started(db, dict, edited)
    assert started(db, dict, changing("price", lambda cents: cents * 100)).get(1)["price"] == 300
    assert started(db, dict, nokv.Migration(rewritten, changes="price")).get(1)["price"] == 300


@pytest.mark.parametrize("is_complete", [False, True])
@pytest.mark.parametrize("logic", ["0123456789abcdef", "3.14.8-O0:0123456789abcdef"])
def test_a_migration_that_another_python_has_stored_starts_and_is_then_guarded(db, is_complete, logic):
    started(db).put_many({"id": n, "price": 3} for n in range(2))
    table = started(db, dict, step := changing("price", lambda price: price * 100))
    table.migrate() if is_complete else table.put({"id": 1, "price": 5})
    history = json.loads(db.get(b"_table/t/H")) | {"passed": []}
    history["migrations"]["2"] |= {"code": "0", "logic": logic, "examples": [["e30=", "0"]]}
    db.put(b"_table/t/H", json.dumps(history).encode())
    edited = declared(db, dict, changing("price", lambda price: price * 10))
    assert is_complete or not edited.plan().ok  # a stored record shows the edit

    assert started(db, dict, step).get(0)["price"] == 300
    with pytest.raises(nokv.TableError, match="other code"):
        edited.create()


def test_a_migration_that_is_older_than_its_table_may_be_edited(db: MemoryClient) -> None:
    started(db, dict, changing("price", int)).put({"id": 1, "price": 3})
    assert started(db, dict, changing("price", float)).get(1)["price"] == 3


@pytest.mark.parametrize("starts", [("2030-01-01", "2030-01-02"), (1_900_000_000.5, 1_900_000_060.5)])
def test_a_migration_that_adds_the_start_time_of_its_process_is_not_edited(db: MemoryClient, starts: Any) -> None:
    started(db).put({"id": 1})
    for start in starts:
        (table := started(db, dict, lambda row, start=start: row | {"seen": start})).put({"id": 2})
    table.migrate()
    assert table.get(1)["seen"] == starts[1]


def test_the_tick_of_a_clock_in_a_migration_fails_no_read(db: MemoryClient) -> None:
    started(db).put({"id": 1})
    clock = Mock(side_effect=[1, 2, 2])
    assert declared(db, dict, lambda row: row | {"day": clock()}).get(1) == {"id": 1, "day": 1}


def test_create_does_not_evaluate_a_lazy_object_that_a_function_names(db: MemoryClient) -> None:
    settings = type("Lazy", (), {"__class__": property(Mock(side_effect=RuntimeError))})()
    table = started(db, city=nokv.Index(lambda row: row["city"] or settings.CITY))
    table.put({"id": 1, "city": "Oslo"})
    assert table.find("city", "Oslo").count() == 1


def test_large_data_of_a_function_are_hashed_as_a_whole(db: MemoryClient) -> None:
    towns = {str(code): "a" for code in range(5000)}
    started(db, town=(index := nokv.Index(lambda row: towns[row["code"]]))).put({"id": 1, "code": "7"})
    assert len(summary([index.function]).lines) < 50
    towns["7"] = "b"
    with pytest.raises(nokv.TableError, match="disagrees"):
        started(db, town=index)


def test_a_reader_may_change_the_values_of_an_index_that_it_does_not_declare(db: MemoryClient) -> None:
    @dataclass
    class Report:
        id: int
        email: str

        def __post_init__(self) -> None:
            self.email = self.email.upper()

    started(db, User, email=EMAIL).put(User(1, "a"))
    reader = started(db, Report)
    assert reader.get(1).email == "A"
    assert "other entries" in reader.plan().obstacles[-1]
    with pytest.raises(nokv.TableError):
        reader.put(Report(2, "b"))
    with pytest.raises(nokv.TableError, match="disagrees"):
        started(db, Report, email=EMAIL)
    reader.put(Report(1, "b"))
    assert_correct(declared(db, User, email=EMAIL))


def test_a_completed_migration_may_be_emptied(db: MemoryClient) -> None:
    started(db).put({"id": 1, "a": 1})
    declared(db, dict, nokv.Rename({"a": "b"})).migrate()
    with pytest.raises(nokv.TableError, match="other code"):
        started(db, dict, nokv.Rename({"a": "c"}))
    assert started(db, dict, nokv.Migration()).get(1) == {"id": 1, "b": 1}


def test_random_values_of_a_migration_are_read_only_after_they_are_stored(db: MemoryClient) -> None:
    started(db).put({"id": 1})
    new = started(db, dict, lambda row: row | {"token": uuid4().hex})
    with pytest.raises(nokv.RecordError, match="other values in each read"):
        new.get(1)
    new.migrate()
    assert new.get(1)["token"] == new.get(1)["token"]


def test_a_replaced_index_has_pages_and_counts_in_all_steps_of_a_rollout(db: MemoryClient) -> None:
    old = started(db, email=EMAIL)
    new = declared(db, dict, nokv.Migration(changing("email", int), changing("email", str)), number=EMAIL)
    new.create(require_unique=False)
    old.put_many({"id": n, "email": str(n)} for n in range(12))
    with pytest.raises(nokv.UniqueError):
        new.put({"id": 20, "email": 3})

    def compare(_progress: object = None) -> None:
        found = new.find("number", start=7, reverse=True)
        rest = found.page(2, after=found.page(2).next_token).records
        assert ([row["id"] for row in rest], found.count()) == ([9, 8], 5)

    compare()
    new.migrate(on_progress=compare)
    assert new.index_states() == {"number": "ready"}
    assert_correct(new)


def test_a_strict_start_names_the_remedy_for_an_unreadable_record(db: MemoryClient) -> None:
    started(db, dict).put_many([{"id": 1}, {"id": 2, "age": "old"}])

    with pytest.raises(nokv.RecordError, match=r"record 2: .*; repair the record, or start without require_compatible"):
        declared(db, User).create(require_compatible=True)


def test_a_plan_reports_builds_failed_records_and_obstacles(db: MemoryClient) -> None:
    assert declared(db, User, email=EMAIL).plan() == nokv.TablePlan("t", builds=("email",))
    started(db, User).put_many([User(1, "a"), User(2), User(3, "a")])
    before, lower = dict(db.scan()), nokv.Index[User](lambda user: user.email.lower())
    plan = declared(db, User, email=EMAIL, lower=lower).plan()
    assert (plan.builds, list(plan.failures), plan.older_can_continue) == (("email", "lower"), [2], False)
    assert "[1, 3]" in plan.refusals[0]
    plan = declared(db, User, nokv.Migration(), lower=lower).plan()
    assert (plan.waiting, plan.to_convert, plan.older_can_continue) == (("lower",), 3, True)
    with pytest.raises(nokv.TableError, match="'age' changes from"):
        declared(db, make_dataclass("Next", [("id", int), ("age", float)])).create(require_compatible=True)
    assert [key for key, value in db.scan() if before.get(key) != value] == [b"_table/t/H"]


@pytest.mark.slow
def test_older_programs_maintain_an_index_on_a_model_with_aliases_and_a_validator(db: MemoryClient) -> None:
    pydantic = pytest.importorskip("pydantic")

    class Old(pydantic.BaseModel, alias_generator=str.upper):
        id: int

    class New(Old):
        team: str = "a"

        @pydantic.model_validator(mode="after")
        def check(self) -> Any:
            assert self.team
            return self

    old, new = started(db, Old), started(db, New, team=nokv.Index("team"))
    new.put(New(ID=1, TEAM="b"))
    old.put_many([Old(ID=1), Old(ID=2)])
    assert ids(new.find("team")) == [2, 1]
    assert_correct(new)


def test_older_programs_do_not_guess_a_field_that_code_derives(db: MemoryClient) -> None:
    @dataclass
    class New:
        id: int
        twice: int = 0

        def __post_init__(self) -> None:
            self.derive()

        def derive(self) -> None:
            self.twice = 2 * self.id

    old, new = started(db, User), declared(db, New, twice=nokv.Index("twice"))
    assert not new.plan().older_can_continue
    new.create()
    with pytest.raises(nokv.TableError, match="needs the field 'twice'"):
        old.put(User(1))


def carts(db: nokv.Client, *fields: Any) -> nokv.Table[Any, Any]:
    lines = list[make_dataclass("Line", [("item", str), *fields])]
    return started(db, make_dataclass("Cart", [("id", int), ("lines", lines), ("later", lines)]))


CART = {"id": 1, "lines": [{"item": item, "size": size} for size, item in enumerate("aab")], "later": []}


@pytest.mark.parametrize(
    "change",
    [
        lambda cart: cart.lines.remove(cart.lines[0]),
        lambda cart: cart.later.append(cart.lines.pop()),
        lambda cart: setattr(cart.lines[2], "item", "c"),
    ],
)
def test_a_write_may_lose_a_removed_field_of_an_element_but_no_new_field(db: MemoryClient, change: Any) -> None:
    carts(db)
    carts(db, ("size", int, 0))
    declared(db).put(CART)
    with pytest.raises(nokv.RecordError, match="would erase"):
        carts(db).update(1, change)
    next_release = carts(db, ("colour", str, ""))
    next_release.retire_other_releases()
    assert next_release.update(1, change) == next_release.get(1)


@pytest.mark.parametrize("has_history", [False, True])
def test_a_rollback_to_a_type_that_was_never_stored_keeps_new_fields(db: MemoryClient, has_history: bool) -> None:
    carts(db)
    if not has_history:
        db.delete(b"_table/t/H")
    carts(db, ("size", int, 0))
    declared(db).put(CART)
    lines = list[make_dataclass("Line", [("item", str)])]
    back = started(db, make_dataclass("Cart", [("id", int), ("lines", lines), ("note", str, "")]))
    with pytest.raises(nokv.RecordError, match="would erase"):
        back.update(1, lambda cart: setattr(cart.lines[2], "item", "c"))


@pytest.mark.slow
@pytest.mark.parametrize("is_empty", [False, True])
@pytest.mark.parametrize(
    ("index", "function", "clean", "late", "value"),
    [
        (nokv.Index("v", unique=True), str.lower, "a", "B", "b"),
        (nokv.Index("v"), abs, 1, -2, 2),
        (nokv.Index("v"), lambda v: 4 if v == 3 else v, 1, 3, 4),
        (nokv.Index("v", each="v"), lambda v: [one for one in v if one != "old"], ["a"], ["b", "old"], "b"),
        (nokv.Index("id", where={"v": "b"}), str.lower, "a", "B", 2),
        (nokv.Index("v"), lambda v: {"gp": "doctor"}.get(v, v), "a", "gp", "doctor"),
        (nokv.Index("v.w"), changing("w", str.strip), {"w": "a"}, {"w": " b"}, "b"),
    ],
)
def test_a_new_release_finds_what_an_older_program_writes_after_the_trial(
    db: MemoryClient, index: Any, function: Any, clean: Any, late: Any, value: Any, is_empty: bool
) -> None:
    old, step = started(db, v=index), changing("v", function)
    old.put_many([] if is_empty else [{"id": 1, "v": clean}])
    running = declared(db, dict, step, v=index)
    assert running.plan().ok and not running.find("v", value).all()
    started(db, dict, step, v=index)
    old.put({"id": 2, "v": late})
    new = started(db, dict, step, v=index)
    assert running.find("v", value).all() == [new.get(2)] and new.find("v", value).count() == 1
    new.migrate()
    assert running.find("v", value).all() == [new.get(2)]
    assert_correct(new)


def test_migrate_removes_the_entry_of_a_late_record_that_leaves_a_partial_index(db: MemoryClient) -> None:
    index = nokv.Index("id", where={"state": "new"})
    old = started(db, fresh=index)
    new = started(db, dict, changing("state", lambda state: "open"), fresh=index)
    old.put({"id": 1, "state": "new"})

    new.migrate()

    assert new.find("fresh").all() == []
    assert_correct(new)


def test_a_lookup_on_a_function_searches_beside_a_migration_without_changes(db: MemoryClient, caplog: Any) -> None:
    index = nokv.Index(lambda row: row["state"] * 10)
    old = started(db, state=index)
    step = nokv.Migration(changing("state", lambda n: 4 if n == 3 else n), changing("state", lambda n: n))
    new = declared(db, dict, step, state=index)
    new.create(require_compatible=True)

    old.put_many([{"id": 1, "state": 3}, {"id": 2, "state": 5}])

    for table in (new, declared(db, dict, step, state=index)):
        assert table.find("state", 40).all() == [{"id": 1, "state": 4}]
        assert (table.find("state", 30).count(), table.find("state", start=40).count()) == (0, 2)
    assert "reads the records until migrate()" in caplog.text
    assert declared(db, dict, step).find("state", 50).count() == 1


def test_a_pending_migration_of_another_field_hides_no_new_validator(db: MemoryClient) -> None:
    def lower(user: Any) -> None:
        user.email = user.email.lower()

    step = nokv.Migration(lambda row: None, lambda row: None)
    started(db, User, email=EMAIL).put_many(User(n, f"u{n}" if n < 50 else "uZ") for n in range(51))
    started(db, User, step, email=EMAIL)
    fields = [("id", int), ("email", str | None), ("city", str), ("age", int | None)]

    with pytest.raises(nokv.TableError, match="record 50"):
        started(db, make_dataclass("Lower", fields, namespace={"__post_init__": lower}), step, email=EMAIL)


def test_late_duplicates_refuse_migrate_while_older_programs_still_work(db: MemoryClient) -> None:
    old, new = started(db, email=EMAIL), started(db, dict, changing("email", str.lower), email=EMAIL)
    old.put_many([{"id": 1, "email": "a"}, {"id": 2, "email": "A"}])
    with pytest.raises(nokv.UniqueError):
        new.migrate()
    assert new.delete(2) and old.find("email").all() == [{"id": 1, "email": "a"}]


def test_a_migration_that_only_reads_or_renames_a_field_has_no_obstacle_for_its_index(db: MemoryClient) -> None:
    started(db, email=EMAIL).put({"id": 1, "email": "a"})
    mail = nokv.Index("mail", unique=True)
    new = declared(db, dict, lambda row: row.update(big=row["email"].upper(), mail=row.pop("email")), email=mail)
    assert new.plan().obstacles == ("a migration has no downgrade",)


def test_a_plan_tries_the_downgrade(db: MemoryClient) -> None:
    started(db).put({"id": 1, "a": 1})
    (obstacle,) = declared(db, dict, nokv.Migration(changing("a", str), changing("typo", int))).plan().obstacles
    assert "the downgrade from version 2 has failed" in obstacle


def test_the_variables_of_a_completed_migration_may_change(db: MemoryClient) -> None:
    def release(today: str) -> nokv.Table[Any, Any]:
        return started(db, dict, lambda row: row | {"since": today})

    started(db).put({"id": 1})
    release("Monday").migrate()
    assert release("Tuesday").get(1)["since"] == "Monday"


def test_an_abandoned_migration_does_not_refuse_its_successor(db: MemoryClient) -> None:
    started(db).put({"id": 1, "a": 1})
    started(db, dict, nokv.Rename({"a": "b"})).delete(1)
    started(db, dict, nokv.Rename({"a": "c"})).migrate()
    assert started(db, dict, nokv.Rename({"a": "c"})).count() == 0


def test_a_migration_gets_only_stored_records(db: MemoryClient) -> None:
    seen, ids = set(), {}
    started(db, email=EMAIL).put({"id": 1, "email": "ada"})
    for step in (
        lambda row: seen.add(row["email"]),
        lambda row: ids.setdefault(row["email"], len(ids)),
        lambda row: db.put(b"seen:" + row["email"].encode(), b""),
    ):
        started(db, dict, step, email=EMAIL).plan()
    assert seen == set(ids) == {"ada"} and dict(db.scan(prefix=b"seen:")) == {b"seen:ada": b""}


@pytest.mark.parametrize("refusal", [nokv.PermissionDeniedError, nokv.TimeoutError])
def test_a_release_that_cannot_be_stored_finds_the_records_of_older_writers(db: MemoryClient, refusal: Any) -> None:
    (old := started(db, email=EMAIL)).put({"id": 1, "email": "ada"})
    new = declared(db, dict, changing("email", str.lower), email=EMAIL)
    assert [new.find("email", "ada").count() for _ in range(2)] == [1, 1]
    with patch.object(nokv.Txn, "put", side_effect=refusal("refused")) as store:
        new.create()
    old.put({"id": 2, "email": "Bob"})
    assert store.called and new.find("email", "bob").all() == [{"id": 2, "email": "bob"}]


def test_a_reader_starts_without_a_dropped_unique_index(db: MemoryClient, caplog: pytest.LogCaptureFixture) -> None:
    started(db, email=EMAIL).drop_index("email")
    reader = declared(db, email=EMAIL)
    with patch.object(nokv.Txn, "write_many", side_effect=nokv.PermissionDeniedError("refused")):
        reader.create()
        with pytest.raises(nokv.PermissionDeniedError):
            reader.create(restore_dropped=True)
        with pytest.raises(nokv.PermissionDeniedError):
            started(db, email=EMAIL, name=nokv.Index("name"))
    assert reader.index_states() == {} and "was dropped" in caplog.text


@pytest.mark.parametrize("is_replaced", [False, True])
def test_only_a_reader_starts_without_a_unique_index_that_cannot_return(db: MemoryClient, is_replaced: bool) -> None:
    index = EMAIL if is_replaced else nokv.Index(lambda row: row["email"], unique=True)
    started(db, email=index).drop_index("email")
    if is_replaced:
        started(db, email=nokv.Index("name"))

    def as_writer_of(prefix):
        policy = AccessPolicy(True, (AccessUser("ann", (), ("app",)),), (Role("app", read=(b"",), write=(prefix,)),))
        return patch.object(type(db.access), "read", return_value=AccessReply(policy, "ann"))

    with as_writer_of(b"reports:"):
        assert started(db, email=index).count() == 0
    with as_writer_of(b""), pytest.raises(nokv.TableError):
        started(db, email=index)


def test_a_mistyped_rename_is_an_obstacle_if_only_some_records_have_the_field(db: MemoryClient) -> None:
    started(db).put_many([{"id": 1}, {"id": 2, "shelf": "A"}])
    item = make_dataclass("Item", [("id", int), ("bin", str, "")])
    mistyped = declared(db, item, nokv.Rename({"shlef": "bin"}))
    assert "'shlef'" in mistyped.plan().obstacles[0]
    with pytest.raises(nokv.TableError, match="'shlef'"):
        mistyped.create(require_compatible=True)
    assert not declared(db, item, nokv.Rename({"shelf": "bin"})).plan().obstacles


def test_a_rename_that_overwrites_a_value_is_refused(db: MemoryClient) -> None:
    (old := started(db)).put_many([{"id": 1, "lines": [{"a": 1, "b": 1}, {"a": 1, "b": None}]}])
    new = declared(db, dict, nokv.Rename({"lines.a": "lines.b"}))
    assert not new.plan().obstacles
    old.put({"id": 2, "lines": [{"a": 1, "b": 2}]})
    assert "record 2: the Rename of 'lines.a' overwrites another value: choose another name" in new.plan().refusals[0]


@pytest.mark.parametrize("ttl", [None, 3600])
def test_written_records_do_not_count_towards_the_limit_of_reads(db: MemoryClient, ttl: int | None) -> None:
    table = started(db, email=EMAIL)
    with patch("nokv.client.transactions.read_set.READS_MAX", 10):
        with db.begin() as tx:
            for n in range(20):
                table.on(tx).insert({"id": n, "email": f"a{n}"})
        table.put_many(({"id": n, "email": f"b{n}"} for n in range(20)), ttl=ttl)
        assert table.delete_many(range(20)) == 20


def test_a_running_release_finds_the_records_of_older_writers_after_a_restore(db: MemoryClient) -> None:
    (old := started(db, email=EMAIL)).put({"id": 1, "email": "ada"})
    backup, new = dict(db.scan()), started(db, dict, changing("email", str.lower), email=EMAIL)
    db.put_many(backup)
    old.put({"id": 2, "email": "Bob"})
    assert new.find("email", "bob").all() == [{"id": 2, "email": "bob"}]
