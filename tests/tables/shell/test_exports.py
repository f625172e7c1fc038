"""What `nokv table export` writes, refuses and reports."""

import json
from collections import namedtuple
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import pydantic
import pytest

import nokv
from nokv.testing import MemoryClient
from tests.tables.shell.commands import Shell
from tests.tables.support import User, Users


@dataclass
class Note:
    id: int
    text: str | None = None
    data: bytes = b"\x00\xff"
    took: timedelta = timedelta(days=-1, hours=-1)
    tags: tuple[str, ...] = ("a",)


def filled(db: MemoryClient, codec: Any, *records: Any, **options: Any) -> Any:
    table = nokv.Table(db, "t", codec, key="id", **options)
    table.create()
    table.put_many(records)
    return table


def test_csv_marks_formulas_and_reports_them(db: MemoryClient, shell: Shell) -> None:
    table = filled(db, nokv.Json(Note), Note(-1, "+49"), Note(2, ""), Note(3))

    code, content, messages = shell.exports(table, "--format", "csv")

    rest = ',hex:00ff,\'\xa0-P1DT3600S,"[""a""]"\n'
    assert content == f'id,text,data,took,tags\n-1,\'\xa0+49{rest}2,""{rest}3,{rest}'
    assert code == 0 and "marked 4 cells" in messages and messages.endswith("3 records\n")


def test_the_format_postgres_has_no_marks(db: MemoryClient, shell: Shell) -> None:
    table = filled(db, nokv.Json(Note), Note(1, "@a"), Note(2, "\\."))

    _code, content, messages = shell.exports(table, "--format", "postgres")

    rest = ',\\x00ff,-1 days -01:00:00.000000,"[""a""]"\n'
    assert (content, messages) == (f'id,text,data,took,tags\n1,@a{rest}2,"\\."{rest}', "2 records\n")


def test_without_the_program_ndjson_has_the_lines_of_find(users: Users, shell: Shell) -> None:
    users.put(User(1, "a\u2028"), ttl=100)

    _code, content, messages = shell.exports(users, app=False)

    assert (
        json.loads(content) | {"ts": 0, "edit": 0} == shell.get(users, 1) | {"ts": 0, "edit": 0}
        and "\u2028" not in content
    )
    assert "nokv.expires_at" in json.loads(content) and messages == "1 record\n"


def test_csv_has_a_column_for_the_expiry_only_if_a_selected_record_expires(users: Users, shell: Shell) -> None:
    users.put(User(1, "a"))
    users.put(User(2, "NULL"), ttl=100)

    assert shell.exports(users, "--format", "csv")[1].startswith("id,email,city,age,nokv.expires_at\n1,a,Oslo,30,\n2,")
    assert shell.exports(users, "--format", "csv", "--key", 1)[1] == "id,email,city,age\n1,a,Oslo,30\n"


def test_the_format_postgres_needs_a_decision_on_expiring_records(users: Users, shell: Shell) -> None:
    users.put(User(1, "NULL"), ttl=100)

    code, content, messages = shell.exports(users, "--format", "postgres")

    assert (code, content) == (3, "") and "--expiry" in messages and "--no-expiry" in messages
    assert shell.exports(users, "--format", "postgres", "--no-expiry")[1] == 'id,email,city,age\n1,"NULL",Oslo,30\n'


def test_without_the_program_csv_has_the_stored_fields(db: MemoryClient, shell: Shell) -> None:
    table = filled(db, nokv.Json(dict), {"id": 1, "a": "", "b": [1]}, {"b": None, "a": True, "id": 1 << 60})

    assert shell.exports(table, "--format", "csv", app=False)[1] == f'id,a,b\n1,"",[1]\n{1 << 60},true,\n'


@pytest.mark.parametrize(
    ("codec", "records", "cause"),
    [
        (nokv.Json(dict), [{"id": 1}, {"id": 2, "a": 1}], "the record 2 has the field 'a'"),
        (nokv.Msgpack(dict), [{"id": 1, "a": b""}], "types JSON lacks"),
        (nokv.Json(namedtuple("Pair", "id a")), [(1, 2)], "no field names"),
    ],
)
def test_without_the_program_csv_refuses_what_it_would_hide(db, shell, codec, records, cause) -> None:
    code, content, messages = shell.exports(filled(db, codec, *records), "--format", "csv", app=False)

    assert (code, content) == (3, "") and cause in messages and "--app" in messages


def test_only_the_program_converts_versions(db: MemoryClient, shell: Shell) -> None:
    filled(db, nokv.Json(dict), {"id": 1, "city": "oslo"})
    upper = nokv.Migration(lambda row: row.update(city=row["city"].upper()), changes=["city"])
    table = filled(db, nokv.Json(User), User(2, city="ROME"), migrations={2: upper})

    assert "the versions 1 and 2: give --app" in shell.exports(table, "--format", "csv", app=False)[2]
    assert shell.exports(table, "--format", "csv")[1] == "id,email,city,age\n1,,OSLO,30\n2,,ROME,30\n"

    content = shell.exports(table, app=False)[1]
    table.scan().delete()
    assert shell.imports(table, content)[0] == 0
    assert [user.city for user in table.scan()] == ["OSLO", "ROME"]


def test_an_index_that_a_pending_migration_changes_is_refused(db: MemoryClient, shell: Shell) -> None:
    indexes = {"city": nokv.Index("city")}
    filled(db, nokv.Json(User), User(1, city="oslo"), indexes=indexes)
    upper = nokv.Migration(lambda row: row.update(city=row["city"].upper()), changes=["city"])
    table = nokv.Table(db, "t", nokv.Json(User), key="id", indexes=indexes, migrations={2: upper})

    code, _content, messages = shell.exports(table, "--index", "city", "--value", "OSLO")

    assert code == 3 and "migrate()" in messages


@dataclass
class Loose:
    id: int
    extra: Any


def test_the_export_names_what_the_file_cannot_carry(db: MemoryClient, shell: Shell) -> None:
    now = datetime.now(UTC)
    filled(db, nokv.Msgpack(dict), {"id": 1, "extra": [now]}, {"id": 2, "extra": [1], "newer": 1})
    table = nokv.Table(db, "t", nokv.Msgpack(Loose), key="id")

    messages = shell.exports(table)[2]

    assert "cannot carry values that an import would change or refuse: 1 record" in messages
    assert "cannot carry stored fields that the record type lacks: 1 record" in messages


class Stamped(pydantic.BaseModel):
    id: int
    at: Annotated[datetime, pydantic.PlainSerializer(lambda at: at.timestamp())]


def test_a_model_that_the_import_would_refuse_is_reported(db: MemoryClient, shell: Shell) -> None:
    table = filled(db, nokv.Json(Stamped), Stamped(id=1, at=datetime(2030, 1, 1, tzinfo=UTC)))

    assert "an import would change or refuse: 1 record" in shell.exports(table, "--format", "csv")[2]


def test_values_that_select_nothing_get_a_warning(users: Users, shell: Shell) -> None:
    assert "no record has these values for id" in shell.exports(users, "--key", "abc")[2]


def test_an_empty_table_has_its_header(users: Users, shell: Shell) -> None:
    assert shell.exports(users, "--format", "csv") == (0, "id,email,city,age\n", "0 records\n")


def test_the_table_of_the_program_must_be_the_named_one(users: Users, shell: Shell) -> None:
    shell.app.table = users

    code, output = shell("table", "export", "orders", "--app", "shop_app:table")

    assert code == 2 and '"users", not "orders"' in output
