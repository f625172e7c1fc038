"""`./run soak` alternates kinds of work, ends in time, and reports failures with the command that repeats them."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice, repeat
from pathlib import Path
from random import Random

import pytest

from ops.cluster_tests.__main__ import PROGRAMS, program_of
from ops.cluster_tests.program import SKIPPED, parse
from tests import soak
from tests.soak import Command, Outcome

pytestmark = pytest.mark.slow


def passing(_rng: Random) -> Iterator[Command]:
    """Work without end."""
    return repeat(("true",))


def failing_once(_rng: Random) -> Iterator[Command]:
    """One command, which says something and fails."""
    yield "sh", "-c", "echo two leaders; exit 3"


def test_kinds_alternate_until_the_time_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    seconds = iter(range(100))
    monkeypatch.setattr(soak.time, "monotonic", lambda: next(seconds))
    monkeypatch.setattr(soak, "run", lambda _kind, _command: True)
    outcomes = soak.run_lane({"a": passing, "b": passing}, Random(1), until=5)
    assert [outcome.kind for outcome in outcomes] == ["a", "b", "a", "b", "a"]


@pytest.fixture(autouse=True)
def own_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


def test_a_failure_shows_its_output_and_how_to_repeat_it(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert soak.soak([{"bad": failing_once}], minutes=1, seed=1) == 1
    printed = capsys.readouterr().out
    assert "two leaders\n" in printed
    (whole,) = tmp_path.glob("nokv-soak-*")
    assert str(whole) in printed and whole.read_text() == "two leaders\n"
    assert "repeat it with: sh -c 'echo two leaders; exit 3'" in printed
    assert printed.splitlines()[-1].startswith("0 passed, 1 failed in ")


def test_a_skipped_command_is_reported_and_is_no_failure(capsys: pytest.CaptureFixture[str]) -> None:
    commands = [("true",), ("sh", "-c", f"echo no index; exit {SKIPPED}")]
    assert soak.soak([{"a": lambda _rng: iter(commands)}], minutes=1, seed=1) == 0
    printed = capsys.readouterr().out
    assert ": no index\n" in printed and "skipped a: sh" in printed and "1 passed, 0 failed" in printed


def test_a_command_that_exceeds_its_limit_is_killed_with_its_children(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    with ThreadPoolExecutor() as threads:
        written = threads.submit(pipe.read_text)  # ends when no process has the pipe open any more

        code, output = soak.run_limited(("sh", "-c", f"sleep 200 >{pipe} & wait"), limit_s=1)

        assert (code, output, written.result(timeout=60)) == (-signal.SIGKILL, "\nstopped after 1 s", "")


def test_work_for_an_idle_machine_runs_after_the_time_of_the_lanes(capsys: pytest.CaptureFixture[str]) -> None:
    assert soak.soak([{"a": passing}], minutes=0, seed=1, alone={"b": failing_once}) == 1
    assert "0 passed, 1 failed" in capsys.readouterr().out


def test_a_run_without_any_work_is_a_failure() -> None:
    assert soak.soak([{"a": passing}], minutes=0, seed=1) == 1


def test_the_summary_counts_each_kind() -> None:
    outcomes = [Outcome("raft", ("x",), True), Outcome("raft", ("y", "z"), False), Outcome("chaos", ("w",), True)]
    assert soak.summary(outcomes, 90.0).splitlines() == [
        "",
        "chaos: 1 runs",
        "raft: 2 runs",
        "FAILED raft: y z",
        "2 passed, 1 failed in 1.5 minutes",
    ]


def test_equal_seeds_give_equal_commands_and_other_seeds_do_not() -> None:
    for kind in (soak.simulator, soak.raft, soak.properties, soak.chaos):
        assert next(kind(Random(1))) == next(kind(Random(1))) != next(kind(Random(2)))


def test_each_cluster_program_either_runs_in_soak_or_only_measures() -> None:
    commands = [*soak.upgrade(Random(1)), *islice(soak.chaos(Random(1)), len(PROGRAMS))]
    options_of = {name: options for _python, _m, _package, name, *options in commands}
    assert {soak.upgrade, soak.chaos} <= set(soak.WITH_PROCESSES.values())
    assert options_of.keys() == {name for name in PROGRAMS if not program_of(name).only_measures}
    for name, options in options_of.items():
        parse(name, program_of(name), options)


def test_the_name_of_a_generated_case_does_not_depend_on_the_path_that_selects_it() -> None:
    def names(*arguments: str) -> list[str]:
        command = (sys.executable, "-m", "pytest", "-q", "--collect-only", *arguments)
        done = subprocess.run(command, cwd=soak.ROOT, capture_output=True, text=True, check=True)
        return [line for line in done.stdout.splitlines() if line.startswith("tests/tables/test_changes.py::")]

    selected = names("tests/tables/test_changes.py")

    assert any("aliased" in name for name in selected)
    assert selected == names("-o", "python_files=test_changes.py")
