"""`nokv table put`, `delete` and `find --key`, and the warnings of `nokv import`."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from msgspec import Struct

import nokv
from nokv.tables.records.envelopes import SCHEMA
from nokv.testing import AsyncMemoryClient, MemoryClient
from tests.tables.shell.commands import Shell
from tests.tables.support import EMAIL, User, Users, assert_correct, expiries, ids, users_with

# ---- put and delete -------------------------------------------------------------------------------------------------


def test_an_edited_record_keeps_its_expiry_and_gets_the_entries_of_a_function(db: MemoryClient, shell: Shell) -> None:
    users = users_with(db, lower=nokv.Index[User](lambda user: user.city.lower()))
    users.create()
    users.put(User(1, "a"), ttl=1000)
    before = expiries(db)

    assert shell.edit(users, 1, city="ROME") == (0, "updated 1\n")

    assert ids(users.find("lower", "rome")) == [1]
    assert expiries(db) == before
    assert_correct(users)


def test_an_edit_repairs_an_entry_that_it_keeps(db: MemoryClient, users: Users, shell: Shell) -> None:
    users.put(User(1, "a"))
    db.delete(next(db.scan(prefix=b"_table/users/i/email/")).key)

    assert shell.edit(users, 1, age=31) == (0, "updated 1\n")

    assert_correct(users)


def test_an_asynchronous_table_of_another_cluster_writes_to_that_of_the_command(users: Users, shell: Shell) -> None:
    program = nokv.AsyncTable(AsyncMemoryClient(), "users", nokv.Json(User), key="id", indexes={"email": EMAIL})

    assert shell.put(program, {"id": 1, "email": "a"}, {"id": 2}) == (0, "created 1\ncreated 2\n")
    assert shell.delete(program, 2) == (0, "deleted 2\n")

    assert list(users.find("email", "a")) == list(users.scan()) == [User(1, "a")]


def test_random_writes_agree_with_a_dict(users: Users, shell: Shell) -> None:
    random, model = Random(1), dict[int, User]()
    for _ in range(60):
        id_, email = random.randrange(5), f"m{random.randrange(5)}"
        if random.random() < 0.3:
            assert shell.delete(users, id_)[0] == (0 if model.pop(id_, None) else 3)
            continue
        is_taken = any(user.email == email for user in model.values() if user.id != id_)
        assert shell.put(users, {"id": id_, "email": email})[0] == (3 if is_taken else 0)
        if not is_taken:
            model[id_] = User(id_, email)

    assert {user.id: user for user in users.scan()} == model
    assert_correct(users)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ('{"id": 1, "age": "x"}', "got `str` - at `$.age`"),
        ('{"id": 1, "emial": "b"}', "has no field 'emial'"),
        ('{"email": "b"}', "missing required field `id`"),
        ('{"id": 1, "email": "first"}', '"email"'),
        ('{"version": 2, "record": {"id": 1}}', "it has version 2"),
        ("[1]", "Expected `object`"),
    ],
)
def test_a_refused_record_changes_nothing_and_names_its_line(users: Users, shell: Shell, line: str, cause: str) -> None:
    users.put(User(1, "a"))

    code, output = shell.put(users, {"id": 0, "email": "first"}, "", line, {"id": 2})

    assert code == 3 and "line 3: " in output and cause in output and "1 earlier record done" in output
    assert list(users.scan()) == [User(0, "first"), User(1, "a")]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"id": 1,\n "age": }', "line 3: no valid JSON"),
        ('{"id": 1, "age": 1, "age": 2}', "line 2: the field 'age' occurs twice"),
        ('{"id": 1, "age": NaN}', "line 2: NaN is no valid JSON"),
        ('{"version": "1", "record": {"id": 1}}', "line 2: the version must be a whole number"),
        (f'{{"schema": "{SCHEMA}", "ttl": 5, "record": {{"id": 1}}}}', "line 2: the field 'ttl' is outside"),
    ],
)
def test_invalid_json_writes_no_record(users: Users, shell: Shell, text: str, cause: str) -> None:
    code, output = shell.put(users, {"id": 0}, text)

    assert (code, users.count()) == (3, 0) and cause in output


def test_a_record_may_take_several_lines_and_keeps_its_digits(db: MemoryClient, shell: Shell) -> None:
    class Price(Struct, omit_defaults=True):
        id: int
        amount: Decimal
        note: str = ""

    prices = nokv.Table(db, "prices", nokv.Json(Price), key="id")
    prices.create()

    assert shell.put(prices, '{\n "id": 1,\n "amount": 0.10000000000000000001,\n "note": ""\n}')[0] == 0

    assert prices.get(1) == Price(1, Decimal("0.10000000000000000001"))


def test_the_fields_of_a_newer_program_stay_and_cannot_be_edited(db: MemoryClient, shell: Shell) -> None:
    newer = nokv.Table(db, "users", nokv.Json(dict[str, Any]), key="id")
    newer.create()
    newer.put({"id": 1, "phone": "5"})
    users = users_with(db)

    assert shell.edit(users, 1, age=31)[0] == 0
    assert "no field 'phone'" in shell.edit(users, 1, phone="6")[1]
    assert "no field 'phone'" in shell.put(users, {"id": 1})[1]

    assert newer.get(1).items() >= {"age": 31, "phone": "5"}.items()


def test_a_record_is_converted_from_its_version(db: MemoryClient, shell: Shell) -> None:
    old = users_with(db)
    old.create()
    old.put(User(1, age=3))
    in_months = nokv.Migration(lambda user: user.update(age=12 * user["age"]), changes=("age",))
    new = nokv.Table(db, "users", nokv.Json(User), key="id", migrations={2: in_months})
    document = shell.get(old, 1)

    assert "the table has the versions 1 to 2" in shell.put(new, document["record"])[1]
    assert shell.put(new, document, replace=True) == (0, "unchanged 1\n")
    new.create()
    new.migrate()
    assert shell.put(new, {**document, "record": {"id": 1, "age": 4}}, replace=True) == (0, "updated 1\n")

    assert new.get(1) == User(1, age=48)


class Scan(Struct):
    id: int
    image: bytes
    extra: dict[str, Any]
    note: str = ""


@pytest.fixture
def scans(db: MemoryClient) -> Any:
    table = nokv.Table(db, "scans", nokv.Msgpack(Scan), key="id")
    table.create()
    extra = {"at": datetime(2030, 1, 1, tzinfo=UTC), "raw": [b"\xff"], "pages": {1: "a"}, "ratio": float("inf")}
    table.put(Scan(1, b"\0", extra))
    return table


def test_an_edit_keeps_the_values_that_json_lacks(scans: Any, shell: Shell) -> None:
    before = scans.get(1)

    assert shell.put(scans, shell.get(scans, 1), replace=True) == (0, "unchanged 1\n")
    assert shell.edit(scans, 1, note="seen", image="AQ==") == (0, "updated 1\n")

    assert scans.get(1) == Scan(1, b"\1", before.extra, "seen")


@pytest.mark.parametrize(
    ("extra", "place"),
    [
        ({"raw": ["/w==", "AA=="]}, "$.extra.raw"),
        ({"pages": {"2": "b"}}, "$.extra.pages"),
        ({"at": "noon"}, "$.extra.at"),
        ({"at": "2030-01-01T12:00:00"}, "$.extra.at"),
    ],
)
def test_a_value_of_an_unknown_type_is_refused(scans: Any, shell: Shell, extra: object, place: str) -> None:
    before = scans.get(1)

    code, output = shell.edit(scans, 1, extra=extra)

    assert code == 3 and f"at `{place}`" in output
    assert scans.get(1) == before


def test_a_record_is_not_created_without_its_types_or_its_expiry(scans: Any, users: Users, shell: Shell) -> None:
    users.put(User(1), ttl=1000)
    for table, lacking in ((scans, "types"), (users, "expiry")):
        document = shell.get(table, 1)
        table.delete(1)
        if table is scans:
            document["record"]["extra"] = {}

        code, output = shell.put(table, document, replace=True)

        assert code == 3 and f"lacks the {lacking}" in output
        assert table.get(1) is None
    assert shell.put(users, {**document, "omitted": []}, replace=True) == (0, "created 1\n")


def test_a_record_of_another_table_is_refused(users: Users, db: MemoryClient, shell: Shell) -> None:
    (other := nokv.Table(db, "other", nokv.Json(dict), key="id")).create()
    users.put(User(1))

    code, output = shell.put(other, shell.get(users, 1))

    assert code == 3 and 'from the table "users"' in output
    assert other.count() == 0


def test_an_edit_that_a_migration_would_overwrite_is_refused(db: MemoryClient, shell: Shell) -> None:
    (old := nokv.Table(db, "books", nokv.Json(dict), key="id")).create()
    old.put({"id": 1, "stars": 3})
    to_percent = nokv.Migration(lambda book: book.update(percent=20 * book.pop("stars", 0)))
    (new := nokv.Table(db, "books", nokv.Json(dict), key="id", migrations={2: to_percent})).create()
    document = {**shell.get(new, 1), "record": {"id": 1, "percent": 80}}

    code, output = shell.put(new, document)

    assert code == 3 and "overwrites the field 'percent'" in output
    assert new.get(1) == {"id": 1, "percent": 60}
    assert shell.put(new, {**document, "version": 2}) == (0, "updated 1\n")


def test_a_delete_needs_exactly_one_record(db: MemoryClient, shell: Shell) -> None:
    table = nokv.Table(db, "t", nokv.Json(dict[str, Any]), key=("shop", "id"))
    table.create()
    table.put_many([{"shop": "a", "id": 42}, {"shop": "a", "id": "42"}])

    assert shell.delete(table, "a") == (2, "error: 1 value for the key fields ['shop', 'id']\n")
    assert shell.delete(table, "a", 43) == (3, "error: not found\n")
    assert "match several keys" in shell.delete(table, "a", 42)[1]
    assert shell.delete(table, "a", '"42"') == (0, "deleted ('a', '42')\n")

    assert list(table.scan()) == [{"shop": "a", "id": 42}]


def test_the_commands_create_no_table(db: MemoryClient, shell: Shell) -> None:
    assert "does not exist" in shell.put(users_with(db), {"id": 1})[1]
    assert list(db.scan()) == []


@pytest.mark.parametrize(
    ("app", "cause"),
    [
        ("shop_app", "is not module:name"),
        ("no_such_app:x", "No module named"),
        ("shop_app:x", "no attribute 'x'"),
        ("json:dumps", "is a function, not a Table"),
    ],
)
def test_a_wrong_app_is_explained(shell: Shell, app: str, cause: str) -> None:
    code, output = shell("table", "delete", "--app", app, 1)

    assert code == 2 and cause in output


def test_find_lists_by_the_first_fields_of_the_primary_key(db: MemoryClient, shell: Shell) -> None:
    local = {"n": nokv.Index("shop", "n", local=True)}
    table = nokv.Table(db, "t", nokv.Json(dict[str, Any]), key=("shop", "id"), indexes=local)
    table.create()
    table.put_many({"shop": shop, "id": id_, "n": 0} for shop in ("a", "ab") for id_ in (1, 2))

    def found(*arguments: object) -> list[tuple[str, int]]:
        records = map(json.loads, shell("table", "find", "t", *arguments)[1].splitlines())
        return [(record["shop"], record["id"]) for record in records]

    assert found("--key", "a") == [("a", 1), ("a", 2)]
    assert found("--key", "ab", "--key", 2) == [("ab", 2)]
    assert [shell("table", "find", "t", *wrong)[0] for wrong in (("--key", "b"), ("n", "--key", "a"))] == [3, 2]


class Meeting(Struct):
    id: int
    times: list[datetime]


@pytest.mark.parametrize(
    ("zone", "edited", "is_lost"),
    [
        (UTC, "2030-01-02T12:00:00", True),
        (UTC, "2030-01-02T12:00:00+01:00", False),
        (None, "2030-01-02T12:00:00", False),
    ],
)
def test_a_time_that_loses_its_zone_is_refused(db: Any, shell: Shell, zone: Any, edited: str, is_lost: bool) -> None:
    table = nokv.Table(db, "meetings", nokv.Json(Meeting), key="id")
    table.create()
    table.put(Meeting(1, [datetime(2030, 1, 1, tzinfo=zone)]))

    code, output = shell.edit(table, 1, times=[edited])

    assert (code, "line 1: the time at `$.times[0]` has lost its zone" in output) == (3 * is_lost, is_lost)
    expected = datetime(2030, 1, 1, tzinfo=zone) if is_lost else datetime.fromisoformat(edited)
    assert table.get(1) == Meeting(1, [expected])
