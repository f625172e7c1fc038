"""`nokv table`, `nokv queue` and `nokv export` show records and jobs without the types of the programs."""

import csv
import json
import sys
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from unittest.mock import ANY
from uuid import UUID

import msgspec
import pytest
from click.testing import CliRunner

import nokv
from nokv.cli import data
from nokv.cli.common import entry
from nokv.cli.node import node
from nokv.recipes import Queue
from nokv.testing import ManualClock, MemoryClient

CONTROLS = "\x1b[2J\x9b2J\r"


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def db(clock):
    with MemoryClient(clock=clock) as db:
        yield db


@pytest.fixture
def command(db, monkeypatch, capsys):
    monkeypatch.setattr(nokv, "Client", lambda *_, **__: MemoryClient(db.store))
    return lambda *arguments: (entry.run(data.data, "nokv", list(arguments)), "".join(capsys.readouterr()))


def filled(db, records, codec=None, key="id", **options):
    table = nokv.Table(db, "t", codec or nokv.Json(dict), key=key, **options)
    table.create()
    table.put_many(records)
    return table


def ids(result):
    assert result[0] == 0, result
    return [json.loads(line)["id"] for line in result[1].splitlines()]


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("007", "007"),
        ("", ""),
        (-3, "-3"),
        (0.1, "0.1"),
        (Decimal("1.50"), "1.5"),
        (True, "true"),
        (b"\xff", "hex:ff"),
        (date(2030, 1, 31), "2030-01-31"),
        (datetime(2030, 1, 31, tzinfo=UTC), "2030-01-31T01:00:00+01:00"),
        (time(8), "08:00:00"),
        (timedelta(seconds=90), "PT90S"),
        (UUID(int=7), str(UUID(int=7))),
    ],
)
def test_values_of_all_types_are_found(db, command, codec, value, text):
    kind = msgspec.defstruct("Record", [("id", int), ("x", type(value) | None)])
    indexes = {"up": nokv.Index("x", unique=True), "down": nokv.Index("x", "id", descending=True)}
    filled(db, [kind(1, value), kind(2, None)], codec(kind), indexes=indexes)
    for index in indexes:
        assert [ids(command("table", "find", "t", index, "--", one)) for one in (text, "null")] == [[1], [2]]


def test_get_needs_the_whole_key_and_find_the_first_values(db, command):
    records = [{"shop": "a" * (1 + number % 2), "id": number} for number in range(600)]
    filled(db, records, key=("shop", "id"), indexes={"shop": nokv.Index("shop", "id")})
    assert command("table", "get", "t", "a", "2") == (0, '{"shop":"a","id":2}\n')
    assert command("table", "get", "t", "a") == (3, "error: not found: the fields are ['shop', 'id']\n")
    for missing in ("1", '"2"', "x" * 9000, "1e99999999999999999999", "\udcff", "{}"):
        assert command("table", "get", "t", "a", missing) == (3, "error: not found\n")
    assert ids(command("table", "find", "t", "shop", "a")) == list(range(0, 600, 2))
    assert ids(command("table", "find", "t", "--limit", "2")) == [0, 2]


def test_the_commands_tell_local_entries_from_records(db, command, tmp_path):
    indexes = {"state": nokv.Index("shop", "state", local=True), "payment": nokv.Index("payment", unique=True)}
    records = [{"shop": "ab"[number % 2], "id": number, "state": -number, "payment": number} for number in range(4)]
    table = filled(db, records, key=("shop", "id"), indexes=indexes)

    assert ids(command("table", "find", "t")) == [0, 2, 1, 3]
    assert ids(command("table", "find", "t", "state")) == [2, 0, 3, 1]
    assert ids(command("table", "find", "t", "state", "b")) == [3, 1]
    assert ids(command("table", "find", "t", "state", "--", "b", "-1")) == ids(command("table", "get", "t", "b", "1"))
    assert command("table", "check") == (0, "t: 4 records, no differences\n")
    shown = json.loads(command("table", "show", "t", "--json")[1])
    assert (shown["records"], shown["global_indexes"], shown["indexes"]["state"]["local"]) == (4, ["payment"], True)
    assert "writes   not local, because of the global index payment\n" in command("table", "show", "t")[1]

    before = dict(db.scan())
    command("export", str(path := tmp_path / "t.csv"), "--table", "t", "--records")
    table.drop()
    assert command("import", str(path))[0] == 0 and dict(db.scan()) == before
    command("table", "drop", "t", "--index", "payment", "--yes")
    assert "writes   local to each shop\n" in command("table", "show", "t")[1]


def test_a_missing_or_incomplete_index_is_refused(db, command):
    filled(db, [{"id": 1}])
    assert "does not exist" in command("table", "find", "t", "new", "1")[1]
    with pytest.raises(ZeroDivisionError):
        nokv.Table(db, "t", nokv.Json(dict), key="id", indexes={"new": nokv.Index("id")}).create(
            on_progress=lambda _: 1 / 0
        )
    assert "is not ready" in command("table", "find", "t", "new", "1")[1]


@pytest.mark.parametrize("name", ["t.ndjson", "t.csv", "t.tsv"])
def test_a_migrated_record_is_readable_and_returns_unchanged(db, command, tmp_path, name):
    path, text = tmp_path / name, 'Zoë;=1,"\n'
    filled(db, [{"id": 1, "name": text}])
    filled(db, [], migrations={2: nokv.Rename({"name": "title"})}).migrate()
    shown, before = json.loads(command("table", "get", "t", "1", "--json")[1]), dict(db.scan())
    assert (shown["version"], shown["record"]) == (2, {"id": 1, "title": text})
    assert command("export", "--format", "csv", "--table", "t")[1].splitlines()[0] == "key,value"
    command("export", str(path), "--table", "t", "--records")
    lines = path.read_text().splitlines()
    rows = map(json.loads, lines) if "json" in name else csv.DictReader(lines, delimiter="," if "csv" in name else "\t")
    assert [json.loads(row["record"]) for row in rows if row.get("record")] == [shown["record"]]
    db.delete_range(b"", None)
    assert command("import", str(path))[0] == 0 and dict(db.scan()) == before


def with_dead_jobs(db, texts):
    queue = Queue(db, b"q:", nokv.Utf8(), ttl=600, max_attempts=1)
    job_ids = queue.put_many(texts)
    for text in texts:
        with suppress(OSError), queue.get():
            raise OSError(text)
    return queue, job_ids


def test_jobs_are_counted_by_their_state(db, clock, command):
    queue, _ = with_dead_jobs(db, ["dead"])
    queue.put_many(["later"] * 3, delay=100)
    assert json.loads(command("queue", "show", "q:", "--json")[1])["oldest"] is None
    first, *_ = queue.put_many(["a", "b", "c"])
    clock.advance(41.5)
    with queue.get():
        expected = f"ready    2\nrunning  1\ndelayed  3\ndead     1\noldest   {first}, due for 41s: a\n"
        assert command("queue", "show", "q:") == (0, expected)
    assert "another prefix" in command("queue", "show", "q")[1]
    assert "another prefix" in command("queue", "dead", "q")[1]


def test_priorities_and_outcomes_are_shown(db, command):
    queue = Queue(db, b"q:", nokv.Utf8(), keep=600)
    low, high = queue.put("a", priority=-3), queue.put("b", priority=7)
    assert [line.split()[:3] for line in command("queue", "list", "q:")[1].splitlines()] == [
        ["ID", "STATE", "PRIORITY"],
        [high, "ready", "7"],
        [low, "ready", "-3"],
    ]
    assert "keys" not in command("queue", "show", "q:")[1]

    queue.get().finish(result={"sent": 1})
    assert command("queue", "cancel", "q:", "--id", low) == (0, "1 cancelled\n")

    assert command("queue", "list", "q:", "--state", "finished")[1].split()[-1] == '{"sent":1}'
    assert 'result   {"sent":1}\nattempt 1 on ' in command("queue", "job", "q:", high, "--wait")[1]
    assert json.loads(command("queue", "job", "q:", low, "--json")[1])["state"] == "cancelled"
    assert command("queue", "job", "q:", "abc")[0] == 3


def test_failing_jobs_are_found_and_run_again(db, command):
    queue = Queue(db, b"q:", nokv.Utf8(), backoff=600)
    first, second = queue.put("a", key="bill:1"), queue.put("b")
    queue.put("timer", delay=60)
    for _ in range(2):
        with suppress(OSError), queue.get(0):
            raise OSError("no route")

    assert command("queue", "show", "q:")[1].splitlines()[2:] == [
        "delayed  3",
        "dead     0",
        "keys     1",
        "retrying 2",
    ]
    assert "delayed  3 or more\n" in command("queue", "show", "q:", "--limit", "2")[1]
    assert json.loads(command("queue", "show", "q:", "--limit", "3", "--json")[1])["lower_bounds"] == []
    assert json.loads(command("queue", "list", "q:", "--state", "retrying", "--limit", "1", "--json")[1]) == {
        "schema": "nokv.queue.list.v1",
        "ts": ANY,
        "id": first,
        "state": "retrying",
        "key": "bill:1",
        "time": "2027-01-15T08:10:00+00:00",
        "due": "2027-01-15T08:00:00+00:00",
        "attempts": 1,
        "error": "OSError: no route",
        "value": "a",
        "priority": 0,
        "ended": None,
        "result": None,
        "position": ANY,
    }
    assert 'nokv_queue_retrying_jobs{queue="q:"} 2.0' in command("queue", "metrics", "q:")[1]

    assert command("queue", "retry", "q:", second) == (0, "1 retried\n")
    assert command("queue", "retry", "q:", second)[0] == 3
    assert command("queue", "retry", "q:") == (0, "1 retried\n")
    assert ids(command("queue", "list", "q:", "--state", "ready", "--json")) == [second, first]


def test_dead_jobs_are_discarded_by_id_or_all_together(db, command):
    _, (first, *_) = with_dead_jobs(db, ["a", "b", "c"])
    assert [command("queue", "discard", "q:", *more)[0] for more in ([], [first], [first])] == [2, 0, 3]
    assert command("queue", "discard", "q:", "--all") == (0, "2 discarded\n")
    assert list(db.scan()) == []


def test_dead_jobs_are_listed_and_requeued(db, command):
    queue, (first, *_) = with_dead_jobs(db, ["a", "b", "c"])
    assert command("queue", "dead", "q:", "--limit", "1")[1].split()[4:] == [first, "1", "OSError:", "a", "a"]
    assert [command("queue", "requeue", "q:", *more)[0] for more in ([], [first, "--all"], [first], [first])] == [
        2,
        2,
        0,
        3,
    ]
    assert command("queue", "requeue", "q:", "--all") == (0, "2 requeued\n")
    assert (queue.size(), command("queue", "dead", "q:")) == (3, (0, "no dead jobs\n"))


@pytest.mark.parametrize(
    "line",
    ["queue show q:", "queue list q:", "queue dead q:", "queue dead q: --json", "table get t 1", "table find t --json"],
)
def test_stored_text_cannot_control_the_terminal(db, command, monkeypatch, line):
    with_dead_jobs(db, [CONTROLS])[0].put(CONTROLS)
    filled(db, [{"id": 1, "text": CONTROLS}])
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    code, text = command(*line.split())
    assert code == 0 and "[2J" in text and text.replace("\n", "").isprintable()


@pytest.mark.usefixtures("command")
def test_a_command_returns_its_exit_code_to_a_program():
    for group, words in (data.data, ["put", "a", "b"]), (node, ["completion", "fish"]):
        assert CliRunner().invoke(group, words, standalone_mode=False).return_value == 0


def test_keys_and_schedules_are_shown_as_text_and_can_be_cancelled(db, command):
    queue = Queue(db, b"q:", nokv.Utf8())
    queue.put("late", key=CONTROLS, delay=60)
    first = queue.put("soon", key="sla:17")
    queue.schedule(CONTROLS, "digest", cron="0 7 * * *", zone="Europe/Oslo")

    shown = json.loads(command("queue", "show", "q:", "--json")[1])
    assert [shown[name] for name in ("ready", "delayed", "keys", "schedules")] == [1, 1, 2, 1]
    assert ids(command("queue", "keys", "q:", "--json", "--limit", "1")) == [first]
    listed = command("queue", "keys", "q:")[1] + command("queue", "schedules", "q:")[1]
    assert all(word in listed for word in ("sla:17", "delayed", "0 7 * * *", "Europe/Oslo"))
    assert not set(listed) & set("\x1b\x9b\r")

    assert command("queue", "cancel", "q:", "sla:17", CONTROLS) == (0, "2 cancelled\n")
    assert command("queue", "cancel", "q:", CONTROLS)[0] == 3
    assert command("queue", "cancel", "q:", CONTROLS, "--schedule") == (0, "1 cancelled\n")
    assert list(db.scan(prefix=b"q:")) == []
