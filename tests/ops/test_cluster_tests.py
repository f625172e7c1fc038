"""The command line of ops/cluster_tests. Short runs of the programs are in tests/processes/test_cluster_programs.py."""

import json
from pathlib import Path

import pytest
from msgspec import Struct, structs

from nokv.testing import MemoryClient
from nokv.testing.cluster import ClusterError
from ops.cluster_tests.__main__ import PROGRAMS, main, program_of
from ops.cluster_tests.program import SETTINGS, SKIPPED, Log, Program, execute, parse, settings_of
from ops.cluster_tests.upgrade import client as upgrade_client

pytestmark = pytest.mark.slow


class Options(Struct, frozen=True):
    rounds: int = 2
    limit_ms: float = 1.5
    kill: str = "all"
    scenarios: tuple[str, ...] = ("first", "second")
    settings: tuple[str, ...] = ()


class Report(Struct):
    rounds: int
    passed: bool


def program(*, passes: bool = True, starts: bool = True) -> Program:
    def run(options: Options, *, log: Log) -> Report:
        if not starts:
            raise ClusterError("the cluster did not start")
        log("some text for people")
        return Report(options.rounds, passes)

    return Program("nokv.test.v1", Options, run, "A program.", {"settings": SETTINGS})


@pytest.mark.parametrize(("passes", "exit_code"), [(True, 0), (False, 3)])
def test_the_report_is_the_only_output_and_decides_about_the_exit_code(
    passes: bool, exit_code: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert execute("test", program(passes=passes), ["--rounds", "5"]) == exit_code
    report = json.loads(capsys.readouterr().out)
    assert (report["schema"], report["rounds"], report["passed"]) == ("nokv.test.v1", 5, passes)


def test_a_cluster_that_does_not_start_is_exit_code_1(capsys: pytest.CaptureFixture[str]) -> None:
    assert execute("test", program(starts=False), []) == 1
    assert "the cluster did not start" in capsys.readouterr().err


def test_a_program_that_only_measures_passes_with_any_result() -> None:
    assert execute("test", structs.replace(program(passes=False), only_measures=True), []) == 0


@pytest.mark.parametrize("name", PROGRAMS)
def test_exactly_the_programs_that_only_measure_say_so(name: str) -> None:
    found = program_of(name)
    assert found.only_measures == ("only measures" in PROGRAMS[name]) == ("only measures" in (found.description or ""))


def test_an_upgrade_from_a_commit_that_the_history_lacks_is_skipped(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["upgrade", "--release", "0" * 40]) == SKIPPED
    assert capsys.readouterr().err.startswith("skipped: ")


@pytest.mark.parametrize("stored", [{}, {b"a": b"old 1"}, {b"a": b"old 1", b"b": b"other"}])
def test_an_upgrade_finds_an_acknowledged_write_that_is_not_complete(
    stored: dict[bytes, bytes], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    journal = tmp_path / "old.jsonl"
    operations = [
        {"name": "old 0", "keys": [b"c".hex()], "error": ""},
        {"name": "old 1", "keys": [b"a".hex(), b"b".hex()], "error": ""},
    ]
    journal.write_text("\n".join(map(json.dumps, operations)))
    with MemoryClient() as db:
        db.put_many({b"c": b"old 0", **stored})
        upgrade_client.check(db, journal)
    assert [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()] == ["old 1"]


def test_each_field_of_the_options_is_an_option_of_the_command() -> None:
    assert parse("test", program(), []) == Options()
    given = parse("test", program(), ["--limit-ms", "3", "--kill", "child", "--set", "a.b=1", "c.d=x=y"])
    assert given == Options(limit_ms=3, kill="child", settings=("a.b=1", "c.d=x=y"))
    assert settings_of(given.settings) == {"a.b": "1", "c.d": "x=y"}


@pytest.mark.parametrize("name", PROGRAMS)
def test_every_program_can_be_loaded_and_has_default_options(name: str) -> None:
    found = program_of(name)
    assert parse(name, found, []) == found.options()


def test_an_unknown_program_lists_those_that_exist(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["nothing"]) == 2
    usage = capsys.readouterr().err
    assert all(name in usage for name in PROGRAMS)
