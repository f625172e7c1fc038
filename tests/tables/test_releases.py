"""The next release of a program changes its table, while processes of the last release still run."""

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest
from msgspec import Struct

import nokv
from nokv.tables._sync import batches
from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import EMAIL, User, Users, assert_correct, expiries, ids, users_with

LOWER = nokv.Index[User](lambda user: user.email.lower())


@dataclass
class Line:
    product: str


@dataclass
class Order:
    id: int
    placed: datetime
    lines: list[Line] = field(default_factory=list)
    last: Line | None = None


@dataclass
class PricedLine:
    product: str
    price: int = 0


@dataclass
class PricedOrder:
    id: int
    placed: datetime
    lines: list[PricedLine] = field(default_factory=list)
    last: PricedLine | None = None
    paid: datetime | None = None
    state: str = "open"


class Person(Struct, frozen=True):
    """The second version of User."""

    number: int
    mail: str | None = None
    city: str = "Oslo"
    age: int | None = 30


RENAME = nokv.Rename({"id": "number", "email": "mail"})
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def table_of(db: nokv.Client, kind: Any, **indexes: nokv.Index[Any]) -> nokv.Table[Any, Any]:
    table = nokv.Table(db, "users", nokv.Json(kind), key="id", indexes=indexes)
    table.create()
    return table


def people(db: nokv.Client, migration: Any, **indexes: nokv.Index[Any]) -> nokv.Table[int, Person]:
    indexes = {"email": nokv.Index("mail", unique=True), **indexes}
    return nokv.Table(db, "users", nokv.Json(Person), key="number", indexes=indexes, migrations={2: migration})


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "BATCH_RECORDS", 4)


@pytest.fixture
def old(db: MemoryClient) -> Users:
    table = table_of(db, User, email=EMAIL)
    table.put_many(User(number, f"u{number}") for number in range(10))
    return table


# ---- indexes ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("index", "text"),
    [
        (nokv.Index("lines"), "is a list.* pass each='lines'"),
        (nokv.Index("last"), "is a Line"),
        (nokv.Index("last.prodcut"), "no field 'last.prodcut'"),
        (nokv.Index("lines.product"), "no field 'lines.product'"),
        (nokv.Index("lines.prodcut", each="lines"), "no field 'lines.prodcut'"),
        (nokv.Index("placed", each="placed"), "'placed' is not a list"),
        (nokv.Index("placed", where={"id": "1"}), "whose type is number"),
    ],
)
def test_an_index_that_no_record_can_have_is_not_stored(db: MemoryClient, index: nokv.Index[Any], text: str) -> None:
    running = table_of(db, Order)
    with pytest.raises(nokv.UsageError, match=text):
        table_of(db, Order, new=index)
    assert running.index_states() == {}


def test_a_failed_build_names_its_record_and_removes_all_new_indexes(old: Users, db: MemoryClient) -> None:
    old.put(User(9))
    before, new = expiries(db), users_with(db, first=nokv.Index(lambda user: user.age), lower=LOWER)
    with pytest.raises(nokv.RecordError, match="record 9: AttributeError") as caught:
        new.create()
    assert (caught.value.primary_key, old.index_states(), expiries(db)) == (9, {"email": "ready"}, before)
    old.put(User(9, "u9"))
    new.create()
    assert_correct(new)


def test_a_failed_unique_build_reports_all_duplicates_up_to_a_limit(old: Users, db: MemoryClient) -> None:
    old.put_many(User(number, age=number % 150) for number in range(310))
    with pytest.raises(nokv.UniqueError, match=r"0 in the records \[0, 150, 300\];.* 140 more") as caught:
        users_with(db, age=nokv.Index("age", unique=True)).create()
    assert (len(caught.value.duplicates), caught.value.duplicates[99]) == (100, [99, 249])


def test_an_old_process_does_not_bring_a_dropped_index_back(old: Users, db: MemoryClient, caplog: Any) -> None:
    users_with(db, lower=LOWER).create()
    old.drop_index("lower")
    (restarted := users_with(db, lower=LOWER)).create()
    restarted.put(User(1))
    assert old.index_states() == {"email": "ready"} and "was dropped" in caplog.text
    old.put(User(1, "a"))
    restarted.create(restore_dropped=True)
    restarted.drop_index("lower")
    restarted.create()
    assert ids(restarted.find("lower", "a")) == [1]


def test_an_old_process_starts_and_writes_after_its_index_was_replaced(old: Users, db: MemoryClient) -> None:
    old.drop_index("email")
    new = table_of(db, User, email=nokv.Index("email", "age"))
    restarted = users_with(db, email=EMAIL)
    with pytest.raises(nokv.TableError, match="not enforced"):
        restarted.create()
    restarted.create(require_unique=False)
    restarted.put(User(20, "u0"))
    assert ids(new.find("email", "u0")) == [0, 20]


def test_a_start_builds_a_dropped_unique_index_again(old: Users, db: MemoryClient) -> None:
    old.drop_index("email")
    users_with(db, email=EMAIL).create(require_unique=False)
    assert old.index_states() == {}
    restarted = table_of(db, User, email=EMAIL)
    with pytest.raises(nokv.UniqueError):
        restarted.insert(User(20, "u0"))


def test_a_start_fails_if_its_unique_index_would_stop_other_writers(old: Users, db: MemoryClient) -> None:
    lower = nokv.Index[User](lambda user: user.email.lower(), unique=True)
    table_of(db, User, lower=lower).drop_index("lower")
    waiting = people(db, RENAME, upper=nokv.Index(lambda person: person.mail.upper(), unique=True))
    for table in (users_with(db, lower=lower), waiting):
        with pytest.raises(nokv.TableError, match="not enforced"):
            table.create()
        table.create(require_unique=False)
        old.put(User(20, "a"))
    waiting.migrate()
    waiting.create()
    assert waiting.index_states() == {"email": "ready", "upper": "ready"}


# ---- record types ----------------------------------------------------------------------------------------------------


def test_an_old_program_keeps_new_fields_and_maintains_their_indexes(db: MemoryClient) -> None:
    old = table_of(db, Order)
    indexes = {"paid": nokv.Index("paid", "state"), "price": nokv.Index("lines.price", each="lines")}
    new = table_of(db, PricedOrder, **indexes)
    pen, ink = PricedLine("pen", 2), PricedLine("ink", 3)
    new.put(order := PricedOrder(1, NOON, [pen, ink], ink, NOON, "paid"))
    old.put(Order(2, NOON, [Line("pen")]))
    old.update(1, lambda one: replace(one, lines=[Line("cap"), *one.lines[::-1]]))
    assert new.find("paid", NOON).all() == [replace(order, lines=[PricedLine("cap"), ink, pen])]
    assert ids(new.find("paid", None, "open")) == [2] and ids(new.find("price")) == [1, 2, 1, 1]
    with pytest.raises(nokv.RecordError, match="changed element of the list 'lines'"):
        old.put(Order(1, NOON, [Line("pencil")]))
    assert_correct(new)
    assert_correct(old)


def test_kept_fields_are_logged_once_also_if_each_read_differs(db: MemoryClient, caplog: Any) -> None:
    @dataclass
    class Traced(Order):
        trace: UUID | None = None

        def __post_init__(self) -> None:
            self.trace = uuid4()

    old, new = table_of(db, Traced), table_of(db, PricedOrder)
    new.put(order := PricedOrder(1, NOON, [PricedLine("pen", 2)], state="paid"))
    for _ in range(2):
        old.put(old.get(1))
    assert new.get(1) == order
    assert len(caplog.messages) == 1 and "(lines.price, paid, state)" in caplog.text


def test_a_table_that_drops_unknown_fields_replaces_records_and_their_entries(db: MemoryClient) -> None:
    new = table_of(db, PricedOrder, state=nokv.Index("state"))
    new.put(PricedOrder(1, NOON, [PricedLine("pen", 2)], state="paid"))
    nokv.Table(db, "users", nokv.Json(Order), key="id", unknown_fields="drop").put(Order(1, NOON, [Line("ink")]))
    assert new.find("state", "open").all() == [PricedOrder(1, NOON, [PricedLine("ink")])]
    assert_correct(new)
    with pytest.raises(nokv.UsageError, match="not 'ignore'"):
        nokv.Table(db, "users", nokv.Json(Order), key="id", unknown_fields="ignore")  # type: ignore[arg-type]


def test_a_write_does_not_erase_the_new_fields_of_a_record_that_it_cannot_read(db: MemoryClient) -> None:
    class Strict(User, frozen=True, forbid_unknown_fields=True):
        pass

    table_of(db, dict).put({"id": 1, "age": "unknown", "added": 1})
    table_of(db, User).put(User(1))
    with pytest.raises(nokv.RecordError, match="would erase fields"):
        table_of(db, Strict).put(Strict(1))
    assert table_of(db, dict).get(1) == {"id": 1, "email": None, "city": "Oslo", "age": 30, "added": 1}


def test_another_member_of_a_union_and_a_changed_element_inherit_no_fields(db: MemoryClient) -> None:
    class Card(Struct, tag=True):
        pass

    class Cash(Struct, tag=True):
        pass

    class Sale(Struct):
        id: int
        paid: Card | Cash
        lines: list[Line]

    stored = table_of(db, dict)
    stored.put({"id": 1, "paid": {"type": "Card", "code": 7}, "lines": [{"product": "pen", "note": None}]})
    table_of(db, Sale).put(Sale(1, Cash(), [Line("ink")]))
    assert stored.get(1) == {"id": 1, "paid": {"type": "Cash"}, "lines": [{"product": "ink"}]}


def test_a_write_removes_the_keys_of_a_dict(db: MemoryClient) -> None:
    table = table_of(db, dict)
    table.put({"id": 1, "a": {"b": 1}, "c": [{"d": 1}]})
    table.put({"id": 1, "a": {}, "c": [{}]})
    assert table.get(1) == {"id": 1, "a": {}, "c": [{}]}


@pytest.mark.parametrize("has_annex", [True, False])
@pytest.mark.parametrize("changed", ["id", "owner"])
def test_a_changed_type_of_a_key_is_refused(db: MemoryClient, changed: str, has_annex: bool) -> None:
    def kind(**types: type) -> type:
        return type("Account", (Struct,), {"__annotations__": {"id": str, "owner": str, **types}})

    text, index = str(UUID(int=7)), {"owner": nokv.Index("owner")}
    table_of(db, before := kind(), **index).put(before(text, text))
    if not has_annex:
        db.delete(b"_table/users/a")
    new = nokv.Table(db, "users", nokv.Json(kind(**{changed: UUID})), key="id", indexes=index)
    record = new.scan().first()
    find = (lambda: new.get(record.id)) if changed == "id" else new.find("owner", record.owner).first
    with pytest.raises(nokv.TableError, match=f"has the field '{changed}' as str, .* declares UUID"):
        find()
    with pytest.raises(nokv.TableError):
        new.insert(type(record)(*(UUID(int=8) if name == changed else text + "8" for name in ("id", "owner"))))


# ---- migrations ------------------------------------------------------------------------------------------------------


def test_both_programs_use_the_table_during_a_rename(old: Users, db: MemoryClient) -> None:
    (new := people(db, RENAME, place=nokv.Index("city", "mail"))).create()
    new.put(Person(1, "new"))
    old.put(User(2, "old", "Rome"))
    old.create()
    assert (old.find("email", "new").first(), new.find("place", "Rome").all()) == (
        User(1, "new"),
        [Person(2, "old", "Rome")],
    )
    new.migrate()
    for call in (old.create, lambda: old.put(User(1)), old.scan().all):
        with pytest.raises(nokv.TableError, match="has version 2, but this program has 1"):
            call()
    assert db.get(b"_table/users/r/\x12") == b'\xc1v2:{"number":0,"mail":"u0","city":"Oslo","age":30}'
    assert_correct(new)


def test_an_old_program_cannot_erase_a_record_that_it_cannot_read(old: Users, db: MemoryClient) -> None:
    (new := people(db, RENAME.upgrade)).create()
    new.update(1, lambda person: Person(1, person.mail, "Rome"))
    with pytest.raises(nokv.RecordError, match="record 1: it has version 2"):
        old.get(1)
    with pytest.raises(nokv.TableError, match="record 1 in version 2"):
        old.put(User(1))
    old.put(User(2, "old"))
    assert new.find("email", "old").first() == Person(2, "old")
    assert old.check().ok and list(old.check().unchecked) == [""]


def test_an_index_that_old_programs_cannot_maintain_waits_for_the_migration(old: Users, db: MemoryClient) -> None:
    (new := people(db, RENAME, upper=nokv.Index(lambda person: person.mail.upper()))).create()
    old.put(User(1, "old"))
    with pytest.raises(nokv.IndexNotReadyError, match=r"call migrate\(\)"):
        new.find("upper", "OLD").first()
    new.migrate()
    assert new.find("upper", "OLD").first() == Person(1, "old")


def test_a_migration_continues_after_a_crash_and_keeps_expiries(
    old: Users, db: MemoryClient, clock: ManualClock
) -> None:
    old.put(User(5, "u5"), ttl=100)
    new, steps = people(db, RENAME.upgrade), []
    without = nokv.Table(db, "users", nokv.Json(Person), key="number", version=2)
    with pytest.raises(ZeroDivisionError):
        new.migrate(on_progress=lambda _progress: 1 / 0)
    with pytest.raises(nokv.TableError, match="may have records of version 1"):
        without.create()
    clock.advance(10)
    new.migrate(on_progress=steps.append)
    assert [(step.index, step.done, step.total) for step in steps] == [("", 8, 10), ("", 10, 10)]
    assert without.scan().all() == [Person(number, f"u{number}") for number in range(10)]
    assert new.ttl(5) == pytest.approx(90, abs=0.1)
    assert_correct(new)


@pytest.mark.parametrize(
    ("upgrade", "text"),
    [
        (lambda record: record["mial"], "KeyError: 'mial'"),
        (lambda record: record, "missing required field"),
        (lambda record: {"number": record["id"] + 1, "mail": record["email"]}, "changes its key"),
    ],
)
def test_a_wrong_migration_does_not_stop_old_programs(old: Users, db: MemoryClient, upgrade: Any, text: str) -> None:
    with pytest.raises(nokv.RecordError, match=text):
        people(db, upgrade).migrate()
    old.put(User(1))


@pytest.mark.parametrize("renamed", [{"emial": "mail"}, {"email": "mial"}, {"mail": "email"}, {}])
def test_a_rename_with_a_wrong_name_is_refused_although_the_field_has_a_default(db: MemoryClient, renamed: Any) -> None:
    table_of(db, User).put(User(1, "a"))
    new = people(db, nokv.Rename({"id": "number", **renamed}))
    for call in (new.create, new.migrate):
        with pytest.raises(nokv.TableError, match="stored fields that the record type lacks"):
            call()


def test_a_program_whose_migration_fails_for_all_records_does_not_start(old: Users, db: MemoryClient) -> None:
    db.put(b"_table/users/r/\x12", b"junk")
    people(db, RENAME.upgrade).create()
    with pytest.raises(nokv.RecordError):
        people(db, lambda record: record["mial"]).create()


def test_duplicates_in_a_waiting_index_are_found_before_old_programs_are_stopped(old: Users, db: MemoryClient) -> None:
    old.put(User(20, "U9"))
    with pytest.raises(nokv.UniqueError, match=r"'u9' in the records \[9, 20\]"):
        people(db, RENAME, lower=nokv.Index(lambda person: person.mail.lower(), unique=True)).migrate()
    assert old.delete(20)


def test_a_downgrade_that_loses_data_is_refused(old: Users, db: MemoryClient) -> None:
    def downgrade(record: dict[str, Any]) -> None:
        RENAME.downgrade(record)
        record["city"] = "Oslo"

    with pytest.raises(nokv.RecordError, match="would lose data"):
        people(db, nokv.Migration(RENAME.upgrade, downgrade)).put(Person(1, city="Rome"))


@pytest.mark.parametrize(
    "migrations", [[RENAME], {1: RENAME}, {2: RENAME, 4: RENAME}, {"2": RENAME}, {2: "text"}, {2: nokv.Rename}]
)
def test_invalid_migrations_are_refused(db: MemoryClient, migrations: Any) -> None:
    with pytest.raises((TypeError, nokv.UsageError), match="migration"):
        nokv.Table(db, "users", nokv.Json(Person), key="number", migrations=migrations)


# ---- bad records and dropped tables ----------------------------------------------------------------------------------


@pytest.mark.parametrize("raw", [b'{"id":0}', b'{"id":0,"email":"other"}', b"junk"])
def test_a_record_that_does_not_match_its_entries_can_be_deleted(old: Users, db: MemoryClient, raw: bytes) -> None:
    users_with(db, lower=LOWER).create()
    db.put(b"_table/users/r/\x12", raw)
    table = users_with(db, lower=LOWER)
    assert table.delete(0)
    assert_correct(table)


def test_lookups_can_skip_and_name_unreadable_records(old: Users, db: MemoryClient) -> None:
    db.put(b"_table/users/r/\x12", b"junk")
    errors: list[Any] = []
    assert old.find("email", errors=errors.append).first().id == 1
    assert ids(old.scan(end=3, errors="ignore")) == list(old.get_many(range(3), errors=errors.append)) == [1, 2]
    assert [error.primary_key for error in errors] == [0, 0]


def test_all_calls_on_a_dropped_table_raise_the_same_error(old: Users, db: MemoryClient) -> None:
    assert all(old.get(1) for _ in range(20))
    users_with(db).drop()
    calls = [old.count, old.check, old.index_states, old.migrate, old.scan().first, old.find("email", "a").all]
    calls += [lambda: old.get(1), lambda: old.get_many([1, 2]), lambda: old.ttl(1), lambda: old.put(User(1))]
    calls += [lambda: old.delete(1), lambda: old.update(1, id), lambda: db.run(lambda tx: old.on(tx).get(1))]
    for call in calls:
        with pytest.raises(nokv.TableError, match='table "users" does not exist'):
            call()


def test_a_migration_works_after_an_interrupted_drop_of_a_declared_index(monkeypatch: pytest.MonkeyPatch) -> None:
    db, indexes = MemoryClient(), {"team": nokv.Index("team")}
    (old := nokv.Table(db, "rows", nokv.Json(dict), key="id", indexes=indexes)).create()
    old.put({"id": 1, "team": "a", "town": "Oslo"})
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("nokv.tables._sync.drops.finish_drop", Mock(side_effect=KeyboardInterrupt))
        old.drop_index("team")
    assert old.index_states() == {"team": "dropping"}
    new = nokv.Table(
        db, "rows", nokv.Json(dict), key="id", indexes=indexes, migrations={2: nokv.Rename({"town": "city"})}
    )

    new.migrate()

    assert (new.get(1)["city"], new.index_states()) == ("Oslo", {})
