"""The check finds differences between indexes and records, in a program and with `nokv table`."""

import json
import sys
from collections.abc import Callable
from datetime import date
from typing import Annotated

import pytest
from msgspec import Struct

import nokv
from nokv.cli import data
from nokv.cli.common import entry
from nokv.testing import MemoryClient
from tests.tables.support import User, Users, users_with

ONE = b"\x13\x80\x00\x20"
RECORD, ENTRY = b"_table/users/r/" + ONE, b"_table/users/i/email/\x21a\x00\x01\x00"
Command = Callable[..., tuple[int, str]]


@pytest.fixture
def command(db: MemoryClient, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    monkeypatch.setattr(nokv, "Client", lambda *_, **__: MemoryClient(db.store))

    def run(*arguments: str) -> tuple[int, str]:
        code = entry.run(data.data, "nokv", ["table", *arguments])
        return code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(
    ("damage", "in_program", "in_command"),
    [
        (lambda db: db.delete(ENTRY), {"missing"}, {"missing"}),
        (lambda db: db.delete(RECORD), {"stale"}, {"stale"}),
        (lambda db: db.put(ENTRY.replace(b"\x21a", b"\x21z"), b"\0" + ONE), {"stale"}, {"stale"}),
        (lambda db: db.put(RECORD, b'{"id":1,"email":"z"}'), {"missing", "stale"}, {"missing", "stale"}),
        (lambda db: db.touch(ENTRY, 100), {"expiry"}, {"expiry"}),
        (lambda db: db.put(RECORD, b"{"), {"unreadable"}, {"unreadable"}),
        (lambda db: db.put(RECORD, b'{"id":7,"email":"a"}'), {"key"}, {"key"}),
    ],
)
def test_a_check_names_the_damaged_record(
    users: Users,
    db: MemoryClient,
    command: Command,
    damage: Callable[[nokv.Client], object],
    in_program: set[str],
    in_command: set[str],
) -> None:
    users.drop_index("place")
    users.put_many([User(1, "a"), User(2, "b")])
    assert users.check().ok and command("check") == (0, "users: 2 records, no differences\n")
    damage(db)
    assert {(one.index, one.key, one.kind) for one in users.check().differences} == {
        ("" if kind in ("unreadable", "key") else "email", 1, kind) for kind in in_program
    }
    code, text = command("check", "users", "--json")
    found = {(one["key"], one["kind"]) for one in json.loads(text)["differences"]}
    assert (code, found) == (3, {("1", kind) for kind in in_command})


def test_a_check_finds_an_entry_that_expires_at_another_time(users: Users, db: MemoryClient) -> None:
    users.put(User(1, "a"), ttl=100)
    db.touch(ENTRY, 99.9)
    assert [(one.index, one.key, one.kind) for one in users.check().differences] == [("email", 1, "expiry")]


def test_a_check_names_a_limited_number_of_differences(users: Users, db: MemoryClient, command: Command) -> None:
    users.put_many(User(number) for number in range(150))
    db.delete_range(prefix=b"_table/users/i/")
    assert len(users.check().differences) == 100
    assert command("check")[1].startswith("users: 150 records, 100 differences or more\n")


def test_a_check_says_what_it_could_not_compare(db: MemoryClient, command: Command) -> None:
    class Event(Struct):
        id: int
        day: date

    indexes = {"day": nokv.Index("day"), "year": nokv.Index[Event](lambda event: event.day.year)}
    events = nokv.Table[int, Event](db, "events", nokv.Json(Event), key="id", indexes=indexes)
    events.create()
    events.put(Event(1, date(2030, 1, 1)))
    assert events.check().unchecked == {}
    assert list(nokv.Table(db, "events", nokv.Json(Event), key="id").check().unchecked) == ["year"]
    assert "day" not in command("check")[1]
    db.delete(b"_table/events/a")  # as in a table of 0.3
    assert command("check")[1].splitlines() == [
        "events: 1 record, no differences",
        '  index "day": not checked: 1 of the values, because the record type is needed',
        '  index "year": not checked: the values, because the function is needed',
    ]


def test_the_command_lists_and_shows_tables(db: MemoryClient, command: Command) -> None:
    assert command("list") == (0, "no tables\n")
    db.put_many({b"_table/other": b"", b"_table/x/y": b"", b"_table/\xff/": b""})
    nokv.Table(db, "users.old", nokv.Json(dict), key="\x1b[2J").create()
    users_with(db).create()
    users_with(db).put_many([User(1), User(2)])
    with pytest.raises(ZeroDivisionError):
        users_with(db, city=nokv.Index("city")).create(on_progress=lambda _progress: 1 / 0)
    assert [line.split() for line in command("list")[1].splitlines()[1:]] == [
        ["users", "id", "city", "(building)"],
        ["users.old", "\\x1b[2J"],
    ]
    assert "city   on city     building, 2 records done" in command("show", "users")[1]
    assert json.loads(command("show", "users", "--json")[1])["records"] == 2
    assert json.loads(command("show", "users", "--json", "--no-count")[1])["records"] is None
    assert "records  2" in command("show", "users")[1]
    assert "records  " not in command("show", "users", "--no-count")[1]
    assert "not checked: everything, because the index is building" in command("check", "users")[1]
    assert command("show", "none") == (3, 'error: table "none" does not exist: nokv table list shows the tables\n')
    assert command("check", "a b")[0] == 2


def test_the_command_drops_an_index_or_a_table(users: Users, db: MemoryClient, command: Command) -> None:
    users.put(User(1, "a"))
    assert [command("drop", *wrong)[0] for wrong in (["user"], ["users", "--index", "mail"], ["a b"])] == [3, 3, 2]
    assert command("drop", "users", "--index", "email") == (0, 'dropped the index "email" of table "users"\n')
    assert (users.index_states(), users.count()) == ({"place": "ready"}, 1)
    assert command("drop", "users")[0] == 0 and list(db.scan()) == []


def test_a_terminal_gets_the_count_last_and_the_progress_of_long_commands(
    users: Users, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    users.put_many(User(id_, f"u{id_}") for id_ in range(5))
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")

    assert command("show", "users")[1].endswith("ready\n\nrecords  5\n")
    assert "users: 15 records and entries read" in command("check", "users")[1]
    assert 'table "users": 17 keys deleted' in command("drop", "users", "--yes")[1]


def test_a_check_names_unreadable_records_without_an_index_and_errors_of_a_function(db: MemoryClient) -> None:
    table = users_with(db)
    table.create()
    db.put(RECORD, b'{"id":1,"age":"x"}')
    assert [(one.index, one.key, one.kind) for one in table.check().differences] == [("", 1, "unreadable")]
    table.put(User(1, "a"))
    (table := users_with(db, lower=nokv.Index(lambda user: user.email.lower()))).create()
    db.put(RECORD, b'{"id":1}')
    assert [(one.index, one.key, one.kind) for one in table.check().differences] == [("lower", 1, "unreadable")]


def test_the_command_does_not_compare_a_field_that_code_of_the_program_stores(
    db: MemoryClient, command: Command
) -> None:
    pydantic = pytest.importorskip("pydantic")

    class Model(pydantic.BaseModel):
        id: int
        name: Annotated[str, pydantic.PlainSerializer(str.upper), pydantic.AfterValidator(str.lower)]

    table = nokv.Table(db, "models", nokv.Json(Model), key="id", indexes={"name": nokv.Index("name")})
    table.create()
    table.put(Model(id=1, name="ada"))
    code, text = command("check")
    assert code == 0 and "not checked: the values, because the record type is needed" in text
