"""`--start`, `--end` and `--reverse` select what the same arguments select in a program."""

import json
from datetime import UTC, datetime, timedelta
from random import Random

import msgspec
import pytest

import nokv
from nokv.testing import MemoryClient
from tests.tables.shell.commands import Shell

BEGIN = datetime(2030, 1, 1, tzinfo=UTC)


class Reading(msgspec.Struct):
    sensor: str
    at: datetime
    level: int


@pytest.fixture
def readings(db: MemoryClient):
    indexes = {
        "level": nokv.Index("level"),
        "local": nokv.Index("sensor", "level", local=True),
        "falling": nokv.Index("sensor", "level", descending="level"),
    }
    table = nokv.Table(db, "readings", nokv.Json(Reading), key=("sensor", "at"), indexes=indexes)
    table.create()
    table.put_many(Reading(str(n % 3), BEGIN + timedelta(hours=n), n * 7 % 11 - 5) for n in range(30))
    return table


def test_the_empty_text_is_a_value(readings, shell: Shell) -> None:
    readings.put(Reading("", BEGIN, 99))

    for options in (["--key", ""], ["--start", "", "--end", "0"]):
        assert [line["record"]["level"] for line in shell.listed(readings, *options)] == [99]
    code, content, _messages = shell.exports(readings, "--index", "local", "--value", "")
    assert code == 0 and json.loads(content)["level"] == 99


@pytest.mark.slow
def test_a_range_has_the_records_of_the_selection(readings, shell: Shell) -> None:
    random = Random(3)
    bounds = {"sensor": ["0", "1", "2"], "at": [BEGIN + timedelta(hours=n) for n in range(31)], "level": range(-6, 7)}
    orders = {None: ["sensor", "at"], "level": ["level"], "local": ["sensor", "level"], "falling": ["sensor", "level"]}
    for _ in range(60):
        index, fields = random.choice(list(orders.items()))
        equal = [random.choice(bounds["sensor"])] * random.randrange(len(fields))
        limits = {name: random.choice(bounds[fields[len(equal)]]) for name in ("start", "end") if random.random() < 0.7}
        reverse = random.random() < 0.5
        options = [f"--{name}={msgspec.to_builtins(value)}" for name, value in limits.items()] + ["--reverse"] * reverse
        select = readings.scan if index is None else lambda *a, index=index, **k: readings.find(index, *a, **k)
        expected = msgspec.to_builtins(select(*equal, **limits, reverse=reverse).all())
        by_key = [f"--key={one}" for one in equal]

        code, found = shell("table", "find", "readings", *([index, *equal] if index else by_key), *options)
        by_index = [f"--index={index}", *(f"--value={one}" for one in equal)]
        exported = shell.exports(readings, *(by_index if index else by_key), *options)[1]

        assert code == (0 if expected else 3)
        assert not expected or list(map(json.loads, found.splitlines())) == expected
        assert list(map(json.loads, exported.splitlines())) == expected


def test_the_last_records_of_a_partition(readings, shell: Shell) -> None:
    output = shell("table", "find", "readings", "--key", 1, "--reverse", "--limit", 2)[1]

    assert [json.loads(line)["at"] for line in output.splitlines()] == ["2030-01-02T04:00:00Z", "2030-01-02T01:00:00Z"]


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["--key=1", "--start=2030-01-01"], "the field 'at' has the type aware datetime"),
        (["--key=1", "--end=2030-01-01T10:00:00"], "has the type naive datetime"),
        (["level", "--start=high"], "the field 'level' has the type number"),
        (["level", "1", "--start=1"], "none is left"),
    ],
)
def test_a_bound_that_could_match_nothing_is_refused(readings, shell: Shell, arguments, cause) -> None:
    code, output = shell("table", "find", "readings", *arguments)

    assert code == 2 and cause in output
