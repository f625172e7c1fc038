"""What `nokv table import` reads, refuses and writes."""

import gzip
import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from random import Random
from typing import Annotated, Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

import nokv
from nokv.exchange import loop
from nokv.tables._sync.imports import put_decided
from nokv.testing import MemoryClient
from tests.tables.shell.commands import Shell
from tests.tables.support import User, Users, assert_correct, expiries, ids


@dataclass
class Home:
    zip: str


@dataclass
class Item:
    id: int
    name: str = "x"
    note: str | None = "none yet"
    is_new: bool = False
    count: int = 0
    price: Decimal = Decimal(0)
    ratio: float = 0.0
    day: date | None = None
    at: datetime | None = None
    took: timedelta | None = None
    data: bytes = b""
    token: UUID = field(default_factory=uuid4)
    home: Home | None = None
    tags: list[str] = field(default_factory=list)
    clock: time | None = None
    extra: Any = None
    times: list[datetime] = field(default_factory=list)
    amounts: list[Decimal] = field(default_factory=list)
    labels: set[int] = field(default_factory=set)


@pytest.fixture
def items(db: MemoryClient) -> Any:
    table = nokv.Table(db, "items", nokv.Json(Item), key="id")
    table.create()
    return table


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "BATCH_ROWS", 3)


@pytest.mark.parametrize(
    ("name", "cell", "value"),
    [
        ("note", "", None),
        ("note", '""', ""),
        ("note", " a ", " a "),
        ("note", "'=1", "'=1"),
        ("is_new", "t", True),
        ("Is New", "FALSE", False),
        ("count", " 9007199254740993 ", 9007199254740993),
        ("count", "5.0", 5),
        ("price", "12345678901234567890.10", Decimal("12345678901234567890.10")),
        ("day", '""', None),
        ("day", "2030-01-31 00:00:00", date(2030, 1, 31)),
        ("at", "2030-01-31 09:00:00.5+01", datetime(2030, 1, 31, 8, 0, 0, 500_000, UTC)),
        ("at", "1890-01-01 00:53:28+00:53:28", datetime(1890, 1, 1, tzinfo=UTC)),
        ("at", "2030-01-31 8:00", datetime(2030, 1, 31, 8)),
        ("took", "-1 days +02:00:00.25", timedelta(days=-1, hours=2, seconds=0.25)),
        ("took", "3 days", timedelta(days=3)),
        ("data", "\\x00ff", b"\x00\xff"),
        ("home", '"{""zip"": ""007""}"', Home("007")),
        ("note", '"NULL"', "NULL"),
        ("name", "NULL", "NULL"),
        ("ratio", "12.50", 12.5),
        ("ratio", "0.30000000000000004", 0.1 + 0.2),
        ("ratio", str(1 << 70), float(1 << 70)),
        ("day", "2030/01/31", date(2030, 1, 31)),
        ("day", "31.1.2030", date(2030, 1, 31)),
        ("day", '"Feb 1, 2030"', date(2030, 2, 1)),
        ("at", "2030/1/2 8:00", datetime(2030, 1, 2, 8)),
        ("at", "2030-01-31 24:00:00", datetime(2030, 2, 1)),
        (
            "extra",
            '"[0.1, 12.50, 1e3, ""24:00"", ""0.1234567890123456789""]"',
            [0.1, 12.5, 1e3, "24:00", "0.1234567890123456789"],
        ),
        ("amounts", "[1234567890.1234567890]", [Decimal("1234567890.1234567890")]),
        ("labels", '"[2, 1]"', {1, 2}),
    ],
)
def test_a_cell_is_read_by_the_type_of_its_field(items, shell: Shell, name, cell, value) -> None:
    assert shell.imports(items, f"id,{name}\n1,{cell}\n") == (0, "1 row: 1 created\n")

    assert getattr(items.get(1), name.lower().replace(" ", "_")) == value


@pytest.mark.parametrize(
    ("name", "cell", "cause"),
    [
        ("name", "", "--empty-as-text"),
        ("count", "", "cannot be None"),
        ("count", "1.000", "no integer"),
        ("count", "1.23E+18", "may be rounded"),
        ("count", "9007199254740992.0", "may be rounded"),
        ("count", "1_000", "no integer"),
        ("price", '"1,5"', "--decimal-mark ,"),
        ("price", "$5", "no number"),
        ("ratio", "1e999", "too large"),
        ("is_new", "2", "no boolean"),
        ("day", "01/02/2030", "ambiguous"),
        ("day", "2030-01-31 08:00", "no date"),
        ("at", "infinity", "no time"),
        ("at", "2030-01-31 08:00:00.1234567Z", "below a microsecond"),
        ("took", "1 mon", "no fixed length"),
        ("data", "abcd", "form of bytes"),
        ("token", "123", "no UUID"),
        ("tags", '"{a,b}"', "to_json()"),
        ("tags", "[1]", "Expected `str`"),
        ("clock", "24:00:00", "the end of the day"),
        ("ratio", "0.12345678901234567890", "would be rounded"),
        ("ratio", "9007199254740993", "would be rounded"),
        ("ratio", "1e-999", "would be rounded"),
        ("price", "1e999999999999999999999", "exponent above 4,300"),
        pytest.param("ratio", "1" * 100_000 + "x", "longer than a number may be", id="long"),
        pytest.param("extra", "[" * 5000 + "]" * 5000, "more than 100 levels", id="deep"),
        ("extra", "[0.12345678901234567890]", "would not be stored exactly"),
        ("extra", "[1e-99999999999999999999]", "exponent above"),
        ("extra", '"{""a"": 1, ""a"": 2}"', "occurs twice"),
        ("times", '"[""2030-01-31T08:00:00.123456789Z""]"', "would not be stored exactly"),
        ("labels", '"[1, 2, 1]"', "would drop: remove them, or declare a list"),
        ("note", "NULL", "--null 'NULL' if it stands for None, or --null ''"),
        ("day", "\\N", "--null '\\N'"),
        ("home", '"{""zip"": ""1"", ""town"": ""Oslo""}"', "no field 'home.town'"),
    ],
)
def test_a_doubtful_cell_is_refused_with_its_line_and_column(items, shell: Shell, name, cell, cause) -> None:
    code, output = shell.imports(items, f"id,{name}\n\n1,{cell}\n")

    assert code == 3 and f"line 3: column '{name}': " in output and cause in output and len(output) < 400
    assert items.count() == 0


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("id,name,note\n1,a\n", "line 2: has 2 of 3 fields"),
        ("id,name\n1,a,b\n", "line 2: has 3 fields"),
        ("id,nmae\n1,a\n", "line 1: column 'nmae': the record type has no such field"),
        ("id,name,Name\n1,a,b\n", "occurs twice"),
        ("name,note\na,b\n", "no column is called id"),
        (",id\n0,1\n", "column 1 has a value, but no name"),
        ("2,b\nid,name\n1,a\n", "line 1: this row has data"),
        ("id,name\nid,name\n", "repeats the header"),
        ('id,name\n1,"a\n', "never closed"),
        ("id;price\n1;1.234\n", "--decimal-mark ."),
        ("id,ratio\n1,NaN\n", "ratio"),
        ('{"name": "a"}\n', "column 'id': it is missing"),
        ('{"id": 1, "nmae": "a"}\n', "column 'nmae'"),
        ('"id","note"\n"1",""\n', "--null '\"\"'"),
        ('"id","note"\n"1","NULL"\n', "--null 'NULL'"),
        ('{"id": 1, "ratio": 9007199254740993}', "would be rounded"),
        ('{"id": 1, "ratio": 0.12345678901234567890}', "would be rounded"),
        pytest.param('{"id": 1, "extra": ' + "[" * 5000 + "]" * 5000 + "}", "100 levels", id="deep"),
        pytest.param('[{"id": 1, "extra": ' + "[" * 5000 + "]" * 5000 + "}]", "100 levels", id="deep array"),
        ('{"id": 1e18}\n', "may be rounded"),
        ('{"id": 1, "ratio": NaN}\n', "at 'NaN}'"),
        ('{"id":1,"id":2}\n', "occurs twice: remove one"),
        ('{"id": 1, "name": 5}\n', "column 'name': Expected `str`"),
        ('{\n"id": 1}\n', "one object on each line"),
    ],
)
def test_a_file_that_could_be_misread_is_refused(items, shell: Shell, content, cause) -> None:
    code, output = shell.imports(items, content)

    assert code == 3 and cause in output and items.count() == 0


@pytest.mark.parametrize(
    ("content", "options"),
    [
        ("id,name,price\r\n1,\xe4,1.5\r\n".encode("utf-16"), []),
        (
            "Items;;\n\nID;Name;Price;\n1;\xe4;1,5;\n;;;\n".encode("cp1252"),
            ["--decimal-mark", ",", "--encoding", "cp1252"],
        ),
        ('\ufeff"price"\t"id"\t"name"\n\ufeff"price"\t"id"\t"name"\n"1.5"\t"1"\t"\xe4"'.encode(), []),
        (gzip.compress("id, name, price\n1, \xe4, 1.5\n".encode()), []),
        (b'[\n {"id": "1",\n "name": "\\u00e4", "price": 1.5}\n]', []),
    ],
)
def test_files_as_people_save_them_give_the_same_record(items, shell: Shell, content, options) -> None:
    assert shell.imports(items, content, *options)[0] == 0

    assert [(one.id, one.name, one.price) for one in items.scan()] == [(1, "\xe4", Decimal("1.5"))]


@pytest.mark.parametrize(
    ("options", "notes"),
    [
        (["--null", "NULL"], [None, "NULL", "", ""]),
        (["--null", ""], ["NULL", "NULL", None, ""]),
        (["--null", '""'], ["NULL", "NULL", None, None]),
        (["--format", "postgres"], ["NULL", "NULL", None, ""]),
    ],
)
def test_an_option_says_which_cell_stands_for_none(items, shell: Shell, options, notes) -> None:
    assert shell.imports(items, 'id,note\n1,NULL\n2,"NULL"\n3,\n4,""\n', *options)[0] == 0

    assert [item.note for item in items.scan()] == notes


@pytest.mark.parametrize("content", [",id,Row No\n0,1,7\n", '{"id": 1, "row no": 7}'])
def test_columns_can_be_ignored(items, shell: Shell, content) -> None:
    assert shell.imports(items, content, "--ignore-column", "", "--ignore-column", "row no") == (
        0,
        "1 row: 1 created\n",
    )


@pytest.mark.parametrize("content", ["id,Is New\n1,true\n", '{"id": 1, "IS_NEW": true}'])
def test_a_column_is_ignored_in_each_spelling(items, shell: Shell, content) -> None:
    assert shell.imports(items, content, "--ignore-column", "is_new")[0] == 0 and not items.get(1).is_new


def test_an_option_that_cannot_protect_its_field_is_refused(items, shell: Shell) -> None:
    items.put(Item(1))

    assert "no column 'nmae' to ignore" in shell.imports(items, "id,name\n1,a\n", "--ignore-column", "nmae")[1]
    assert "with --app" in shell.imports(items, shell.exports(items, app=False)[1], "--ignore-column", "name")[1]


def test_a_date_that_two_formats_read_differently_is_refused(items, shell: Shell) -> None:
    options = ["--date-format", "%d/%m/%Y", "--date-format", "%m/%d/%Y"]

    assert "line 3: column 'day'" in shell.imports(items, "id,day\n1,13/02/2030\n2,03/02/2030\n", *options)[1]


def test_a_format_decides_what_a_date_means(items, shell: Shell) -> None:
    options = ["--date-format", "%m/%d/%Y", "--date-format", "%m/%d/%Y %I:%M %p"]

    code, output = shell.imports(
        items, "id,day,at\n1,01/02/2030,1/2/2030 8:00 PM\n2,2030-03-04,\n3,13/01/2030,\n", *options
    )

    assert code == 3 and "line 4: column 'day'" in output
    assert [(one.day, one.at) for one in items.scan()] == [
        (date(2030, 1, 2), datetime(2030, 1, 2, 20)),
        (date(2030, 3, 4), None),
    ]


@pytest.mark.parametrize("form", ["DD/MM/YYYY", "%d/%m", "%d/%M/%Y", "%d/%m/%Y %I:%M", "%Y-%m-%d %Z", "%d%d%m%Y", "%"])
def test_a_date_format_that_would_lose_something_is_refused(items, shell: Shell, form) -> None:
    assert shell.imports(items, "id\n1\n", "--date-format", form)[0] == 2


def test_the_option_for_empty_texts_leaves_none_where_it_is_allowed(items, shell: Shell) -> None:
    shell.imports(items, "id,name,note\n1,,\n", "--empty-as-text")

    assert (items.get(1).name, items.get(1).note) == ("", None)


def test_generated_defaults_do_not_stop_a_repetition(items, shell: Shell) -> None:
    shell.imports(items, "id\n1\n")
    first = items.get(1)

    assert shell.imports(items, "id\n1\n2\n") == (0, "2 rows: 1 created, 1 unchanged\n")
    assert items.get(1) == first


@pytest.mark.parametrize("content", ["id,email\n1,b\n", '{"id": 1, "email": "b"}'])
def test_a_replacement_keeps_the_other_fields_and_the_expiry(db, users: Users, shell: Shell, content) -> None:
    users.put(User(1, "a", "Bern", 2), ttl=100)
    before = set(expiries(db))

    assert shell.imports(users, content, "--replace") == (0, "1 row: 1 replaced\n")

    assert users.get(1) == User(1, "b", "Bern", 2) and set(expiries(db)) == before
    assert_correct(users)


@dataclass(frozen=True)
class Plan:
    id: int
    owner: str
    level: str
    extra: Any = None


def test_a_replacement_needs_no_column_for_a_required_field_and_keeps_all_types(db, shell: Shell) -> None:
    table = nokv.Table(db, "plans", nokv.Msgpack(Plan), key="id")
    table.create()
    table.put(Plan(1, "ada", "free", [b"\xff"]))

    code, output = shell.imports(table, "id,level\n1,gold\n2,gold\n", "--replace")

    assert code == 3 and "line 3: Object missing required field `owner`" in output
    assert table.scan().all() == [Plan(1, "ada", "gold", [b"\xff"])]


@pytest.mark.parametrize(
    ("export", "app"),
    [([], True), ([], False), (["--format", "csv"], True), (["--format", "postgres", "--expiry"], True)],
)
def test_records_and_their_entries_keep_their_expiry_times(db, clock, users: Users, shell: Shell, export, app) -> None:
    for id_, ttl in enumerate([None, 10, 1000, 2000]):
        users.put(User(id_, f"m{id_}"), ttl=ttl)
    content = shell.exports(users, *export, app=app)[1]
    clock.advance(20)
    before = expiries(db)
    users.scan().delete()

    assert shell.imports(users, content) == (0, "4 rows: 3 created, 1 expired\n")

    assert expiries(db) == before
    assert_correct(users)


def test_a_replacement_takes_the_expiry_of_the_file(db, users: Users, shell: Shell) -> None:
    users.put_many([User(1, "a"), User(2, "b")], ttl=100)

    shell.imports(users, "ID,NOKV.EXPIRES_AT\n1,\n2,2030-01-01T00:00:00Z\n", "--replace")

    assert set(expiries(db)) == {0, datetime(2030, 1, 1, tzinfo=UTC).timestamp() * 1000}


def only_numbers(value):
    assert isinstance(value, int)
    return value


class Login(pydantic.BaseModel):
    id: int
    address: pydantic.IPvAnyAddress
    zone: ZoneInfo | None
    size: Annotated[int, pydantic.PlainValidator(only_numbers)] = 0


def test_the_cell_for_another_class_is_a_text(db: MemoryClient, shell: Shell) -> None:
    table = nokv.Table(db, "t", nokv.Json(Login), key="id")
    table.create()

    assert shell.imports(table, 'id,address,zone\n1,2001:db8::1,Europe/Oslo\n2,"""192.0.2.1""",\n')[0] == 0

    content = shell.exports(table, "--format", "csv")[1]
    assert content == "id,address,zone,size\n1,2001:db8::1,Europe/Oslo,0\n2,192.0.2.1,,0\n"
    assert shell.imports(table, content) == (0, "2 rows: 2 unchanged\n")
    assert "column 'address': value is not a valid IPv4" in shell.imports(table, "id,address,zone\n3,1.5,\n")[1]


def test_a_line_of_find_replaces_a_changed_record_only_on_request(users: Users, shell: Shell) -> None:
    users.put(User(1, "a", "Bern"))
    listed = shell("table", "find", "users", "--json")[1]
    users.put(User(1, "a", "Rome"))

    assert shell.imports(users, listed)[0] == 3 and users.get(1) == User(1, "a", "Rome")
    assert shell.imports(users, listed, "--replace")[0] == 0 and users.get(1) == User(1, "a", "Bern")


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", range(4))
def test_random_imports_agree_with_a_dict_and_with_their_dry_runs(users: Users, shell: Shell, seed: int) -> None:
    random, model = Random(seed), dict[int, User]()
    for _ in range(15):
        option = random.choice([[], ["--replace"], ["--skip-existing"]])
        numbers = [random.randrange(12) for _ in range(random.randrange(9))]
        rows = [User(id_, f"m{id_ % 10}", age=random.choice([1] * 5 + [2])) for id_ in numbers]
        content = "id,email,age\n" + "".join(f"{row.id},{row.email},{row.age}\n" for row in rows)
        before, refused = list(model.values()), None
        for line, row in enumerate(rows, 2):
            is_taken = any(one.email == row.email and one.id != row.id for one in model.values())
            if is_taken or (not option and model.get(row.id, row) != row):
                refused = line
                break
            if row.id not in model or option == ["--replace"]:
                model[row.id] = row

        tried = shell.imports(users, content, "--dry-run", *option)
        assert set(users.scan()) == set(before)
        done = shell.imports(users, content, *option)

        for code, output in (tried, done):
            assert code == 0 if refused is None else (code, f"line {refused}: " in output) == (3, True), output
        assert {user.id: user for user in users.scan()} == model
    assert_correct(users)


def test_records_and_their_entries_get_the_ttl(db: MemoryClient, users: Users, shell: Shell) -> None:
    shell.imports(users, "id,email\n1,a\n", "--ttl", "1h")

    assert all(expiries(db)) and db.ttl(b"_table/users/") is None


def test_an_import_continues_after_an_unknown_commit(users: Users, shell: Shell, monkeypatch) -> None:
    original, calls = put_decided, []

    def unconfirmed(*arguments):
        tally = original(*arguments)
        calls.append(tally)
        if len(calls) == 1:
            raise nokv.TimeoutError("no answer", outcome="unknown")
        return tally

    monkeypatch.setattr("nokv.tables._sync.imports.put_decided", unconfirmed)
    monkeypatch.setattr(loop, "PAUSE_S", 0)

    code, output = shell.imports(users, "id\n1\n2\n", "--json")

    assert code == 0 and "waiting for the cluster" in output and ids(users.scan()) == [1, 2]
    assert json.loads(output.splitlines()[0])["unchanged"] == 2


class Account(pydantic.BaseModel):
    id: int
    balance: int = pydantic.Field(ge=0)


def test_validators_and_index_functions_run(db: MemoryClient, shell: Shell) -> None:
    indexes = {"share": nokv.Index(lambda account: 100 // account.balance)}
    table = nokv.Table(db, "t", nokv.Json(Account), key="id", indexes=indexes)
    table.create()

    invalid = shell.imports(table, "id,balance\n1,50\n2,-1\n")[1]
    failing = shell.imports(table, "id,balance\n1,50\n3,20\n4,0\n5,1\n")[1]

    assert "line 3: column 'balance': Input should be greater" in invalid
    assert "line 4: ZeroDivisionError" in failing and "stopped after 2 rows" in failing
    assert [account.id for account in table.find("share")] == [1, 3]


class Part(pydantic.BaseModel):
    size: int
    token: UUID = pydantic.Field(default_factory=uuid4)


class Open(pydantic.BaseModel, extra="allow"):
    id: int
    is_active: bool = True
    at: datetime | None = None
    prices: list[Decimal] = []
    parts: list[Part] = []
    host: IPv4Address | None = None

    @pydantic.field_validator("*", mode="before")
    @classmethod
    def stripped(cls, value):
        return value.strip() if isinstance(value, str) else value


@pytest.fixture
def models(db: MemoryClient) -> Any:
    table = nokv.Table(db, "models", nokv.Json(Open), key="id")
    table.create()
    return table


def test_the_cells_of_a_model_follow_the_same_rules(models, shell: Shell) -> None:
    assert shell.imports(models, 'id,Is Active,prices,host\n1,f,"[12345678901234567.89]",10.0.0.1\n')[0] == 0
    assert models.get(1) == Open(id=1, is_active=False, prices=["12345678901234567.89"], host="10.0.0.1")
    assert "is no time" in shell.imports(models, "id,at\n2,20300131\n")[1]


class Mixed(pydantic.BaseModel):
    ratio: float
    text: str


class Lax(pydantic.BaseModel):
    id: int
    prices: list[Decimal] = []
    spans: list[timedelta] = []
    times: list[datetime] = []
    names: dict[int, str] = {}
    mixed: Mixed | None = None


@pytest.mark.parametrize(
    "field",
    [
        '"spans": ["P1M"]',
        '"spans": [0.0000001]',
        '"times": ["2030-01-31T08:00:00,123456789Z"]',
        '"times": [1900000000.1234567]',
        '"names": {"1": "a", "01": "b"}',
        '"mixed": {"ratio": 0.12345678901234567890, "text": "0.12345678901234567890"}',
    ],
)
def test_nested_values_that_pydantic_would_change_are_refused(db, shell: Shell, field) -> None:
    table = nokv.Table(db, "t", nokv.Json(Lax), key="id")
    table.create()
    exact = '{"id": 1, "prices": [12.50], "times": [1900000000.5], "mixed": {"ratio": 1e-9, "text": "24:00"}}'

    code, output = shell.imports(table, f'{exact}\n{{"id": 2, {field}}}')

    assert code == 3 and "line 2: column" in output and str(table.get(1).prices[0]) == "12.50"


def test_a_nested_generated_default_does_not_stop_a_repetition(models, shell: Shell) -> None:
    lines = [json.dumps({"id": 1, "parts": [{"size": size}]}) for size in (1, 1, 2)]

    assert [shell.imports(models, line)[0] for line in lines] == [0, 0, 3]


def test_the_defaults_of_missing_columns_are_stored(items, shell: Shell) -> None:
    shell.imports(items, "id\n1\n")

    assert shell.get(items, 1)["record"]["note"] == "none yet"


def test_a_replacement_by_a_rounded_integer_is_refused(items, shell: Shell) -> None:
    items.put(Item(1, count=1234567890123456789))

    code, output = shell.imports(items, '{"id": 1, "count": 1234567890123456800}', "--replace")

    assert code == 3 and "rounded form" in output


def test_an_encoding_without_its_byte_order_is_explained(items, shell: Shell) -> None:
    assert "utf-16-le" in shell.imports(items, "id\n1\n".encode("utf-16-le"), "--encoding", "utf-16")[1]


def test_untyped_records_need_json(db: MemoryClient, shell: Shell) -> None:
    table = nokv.Table(db, "t", nokv.Json(dict), key="id")
    assert "call create()" in shell.imports(table, "id\n1\n")[1]
    table.create()

    assert "import NDJSON" in shell.imports(table, "id\n1\n")[1]
    assert shell.imports(table, '{"id": 1, "a": "1"}\n')[0] == 0 and table.get(1) == {"id": 1, "a": "1"}
