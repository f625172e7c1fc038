"""`nokv table put` beside a program that writes too, and after an editor has rounded numbers."""

import json
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from random import Random
from typing import Any
from uuid import UUID, uuid4

import pytest

import nokv
from nokv.testing import MemoryClient
from tests.tables.shell.commands import Shell
from tests.tables.support import User, Users, assert_correct

LARGE = 1234567890123456789
ROUNDED = [1234567890123456768, 1234567890123456800]


def edited(line, **fields):
    return line | {"record": line["record"] | fields}


@pytest.fixture
def lines(users: Users, shell: Shell):
    """Three listed records, of which a program then changes the second and deletes the third."""
    users.put_many([User(1), User(2), User(3)])
    lines = shell.listed(users)
    users.put(User(2, city="Bern"))
    users.delete(3)
    return lines


def test_unedited_lines_are_skipped(lines, users: Users, shell: Shell) -> None:
    code, output = shell.put(users, edited(lines[0], age=1), *lines[1:])

    assert code == 0 and output.startswith("updated 1\nskipped 2\nskipped 3\nnote: ") and "--replace" in output
    assert users.scan().all() == [User(1, age=1), User(2, city="Bern")]
    assert shell.put(users, edited(lines[0], age=1), if_unchanged=True) == (0, "unchanged 1\n")


@pytest.mark.parametrize(
    ("at", "fields", "cause"),
    [(1, {"age": 1}, "has changed since"), (2, {"age": 1}, "is gone"), (0, {"id": 7}, "the key 1 was edited to 7")],
)
def test_an_edit_of_an_outdated_record_or_of_a_key_is_refused_before_any_write(
    lines, users, shell, at, fields, cause
) -> None:
    code, output = shell.put(users, {"id": 9}, edited(lines[at], **fields))

    assert code == 3 and cause in output and "--replace" in output
    assert users.scan().all() == [User(1), User(2, city="Bern")]


def test_a_line_without_its_origin_stops_the_command_before_any_write(lines, users: Users, shell: Shell) -> None:
    code, output = shell.put(users, edited(lines[0], age=1), {"id": 9}, if_unchanged=True)

    assert code == 3 and "line 2" in output and "--json" in output
    assert users.get(1) == User(1)


def test_a_file_without_edits_fails_if_records_differ_and_needs_replace(lines, users: Users, shell: Shell) -> None:
    code, output = shell.put(users, *lines)
    assert code == 3 and "2 unedited lines" in output and "--replace" in output
    assert shell.put(users, *lines, if_unchanged=True)[0] == 0
    assert users.scan().all() == [User(1), User(2, city="Bern")]

    assert shell.put(users, *lines, replace=True) == (0, "unchanged 1\nupdated 2\ncreated 3\n")
    assert users.scan().all() == [User(1), User(2), User(3)]


def test_edits_never_overwrite_a_state_that_was_not_listed(users: Users, shell: Shell) -> None:
    random, model, listed = Random(2), dict[int, User](), []
    for step in range(150):
        id_, action = random.randrange(3), random.choice(["put", "delete", "list", "edit", "edit", "keep"])
        if action == "put":
            users.put(model.setdefault(id_, User(id_, age=step)))
        elif action == "delete":
            users.delete(id_)
            model.pop(id_, None)
        elif action == "list" and model:
            listed += shell.listed(users)
        elif listed:
            line = random.choice(listed[-4:])
            seen = User(**line["record"])
            code, _ = shell.put(users, edited(line, age=step) if action == "edit" else line, if_unchanged=True)
            assert code == (3 if action == "edit" and model.get(seen.id) != seen else 0)
            if action == "edit" and code == 0:
                model[seen.id] = User(seen.id, age=step)
        assert {user.id: user for user in users.scan()} == model
    assert_correct(users)


def documents(db: MemoryClient, key: Any = "id") -> Any:
    table = nokv.Table(db, "t", nokv.Json(dict[str, Any]), key=key)
    table.create()
    return table


def test_a_line_that_was_only_reformatted_counts_as_unedited(db: MemoryClient, shell: Shell) -> None:
    table = documents(db)
    table.put({"id": 1, "weight": 2.0, "far": 1e16})
    (line,) = shell.listed(table)
    table.delete(1)

    reformatted = line | {"record": {"far": 10**16, "weight": 2, "id": 1}}

    assert shell.put(table, reformatted, if_unchanged=True)[1].startswith("skipped 1\n")


@pytest.mark.parametrize("rounded", ROUNDED)
@pytest.mark.parametrize("sign", [1, -1])
def test_a_rounded_value_is_refused(db: MemoryClient, shell: Shell, rounded, sign) -> None:
    table = documents(db)
    table.put({"id": 1, "owners": [5, sign * LARGE]})
    line = edited(shell.listed(table)[0], owners=[sign * rounded, 5])

    for document in (line, line["record"]):
        code, output = shell.put(table, document)
        assert code == 3 and "`$.owners[0]` is the rounded form" in output

    assert shell.put(table, line, replace=True) == (0, "updated 1\n")


@pytest.mark.parametrize("rounded", ROUNDED)
@pytest.mark.parametrize("key", ["id", ("id", "n"), ("n", "id"), ("id", "other")])
@pytest.mark.parametrize("has_origin", [True, False])
def test_a_rounded_key_is_refused(db: MemoryClient, shell: Shell, rounded, key, has_origin) -> None:
    table = documents(db, key)
    table.put({"id": LARGE, "n": 1, "other": LARGE})
    line = edited(shell.listed(table)[0], id=rounded, other=rounded)

    code, output = shell.put(table, line, replace=True) if has_origin else shell.put(table, line["record"])

    assert code == 3 and "is the rounded form of the" in output and str(LARGE) in output and table.count() == 1


def test_other_large_numbers_are_accepted(db: MemoryClient, shell: Shell) -> None:
    table = documents(db)
    table.put({"id": LARGE, "n": LARGE})

    result = shell.put(table, {"id": LARGE, "n": LARGE + 1}, {"id": LARGE + 1}, {"id": 1 << 62})

    assert result[0] == 0 and "warning" not in result[1]


@dataclass
class Device:
    name: str
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
def test_the_printed_key_is_the_generated_one(db: MemoryClient, shell: Shell, codec) -> None:
    devices = nokv.Table(db, "devices", codec(Device), key="id")
    devices.create()

    result = shell.put(devices, {"name": "boiler"})

    assert result == (0, f"created {devices.scan().first().id!r}\n")


def test_a_default_that_the_table_adds_for_other_releases_is_no_edit(db: MemoryClient, shell: Shell) -> None:
    tables = [nokv.Table(db, "t", nokv.Json(Device), key="id")]
    for default in (1, 2):
        kind = make_dataclass("Newer", [("floor", int, default)], bases=(Device,))
        tables.append(nokv.Table(db, "t", nokv.Json(kind), key="id", indexes={"floor": nokv.Index("floor")}))
    for table in tables:
        table.create()

    assert shell.put(tables[0], {"name": "boiler"})[0] == 0


@pytest.mark.slow
def test_the_commands_need_no_ctypes() -> None:
    modules = "nokv.cli.transfer, nokv.exchange.records.imports, nokv.exchange.records.exports"
    program = f"import sys; sys.modules['_ctypes'] = None; import {modules}"

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.slow
def test_a_module_with_models_of_django_can_be_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "site_settings.py").write_text("INSTALLED_APPS = ['django.contrib.contenttypes']\n")
    (tmp_path / "site_store.py").write_text(
        "import nokv, nokv.testing\n"
        "from django.contrib.contenttypes.models import ContentType\n"
        "table = nokv.Table(nokv.testing.MemoryClient(), 'pages', nokv.Json(dict), key='id')\n"
    )
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "site_settings")
    program = "from nokv.cli.records.program import load_table; print(load_table('site_store:table').name)"

    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert (done.stdout, done.stderr) == ("pages\n", "")


def test_for_edit_prints_the_same_origin_as_json(users: Users, shell: Shell) -> None:
    users.put(User(1))

    line = json.loads(shell("table", "get", "users", 1, "--for-edit")[1])

    assert line["edit"] == shell.get(users, 1)["edit"]
