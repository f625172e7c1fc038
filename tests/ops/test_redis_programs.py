"""The runner of the Redis programs detects lost jobs, failed calls and ended workers."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from ops.redis_programs.backlogs import slow_steps
from ops.redis_programs.catalog import PROGRAMS
from ops.redis_programs.failover import Run
from ops.redis_programs.faults.writes import Finding, Step, findings
from ops.redis_programs.servers import running
from tests import soak

pytestmark = pytest.mark.slow


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    with running(["sleep", "300"], tmp_path / "worker.log") as process:
        yield process


@pytest.fixture
def run(tmp_path: Path, worker: subprocess.Popen[bytes]) -> Run:
    (tmp_path / "acknowledged").write_text("1\n2\n")
    (tmp_path / "executed").write_text("2\n1\n2\n3\n")
    return Run(tmp_path, {"worker": worker})


def test_repeated_and_unacknowledged_jobs_are_allowed(run: Run) -> None:
    assert run.result().passed(calls_may_fail=False)
    assert run.result().repeated == 1


def test_an_acknowledged_job_that_was_not_executed_fails_the_program(run: Run) -> None:
    (run.directory / "executed").write_text("1\n1\n3\n")
    assert run.result().faults == ["1 acknowledged jobs were not executed, first 2"]
    assert not run.result().passed(calls_may_fail=True)


def test_a_failed_call_is_allowed_only_on_request(run: Run) -> None:
    (run.directory / "errors").write_text("step 3: TRYAGAIN\n")
    assert not run.result().passed(calls_may_fail=False)
    assert run.result().passed(calls_may_fail=True)


def test_a_worker_that_has_ended_fails_the_program(run: Run, worker: subprocess.Popen[bytes]) -> None:
    worker.kill()
    worker.wait()
    assert not run.result().passed(calls_may_fail=True)


@pytest.mark.parametrize(
    ("error", "value", "count", "silent_s", "expected"),
    [
        ("", b"new", 1, 0, []),
        ("timeout", b"new", 0, 0, []),
        ("", b"new", 0, 0, [Finding.LOST]),
        ("timeout", None, 1, 0, [Finding.LOST]),
        ("timeout", b"old", 1, 15, [Finding.OVERWRITTEN]),
        ("", b"new", 2, 5, [Finding.TWICE]),
        ("", b"new", 2, 15, [Finding.REPLY_LOST]),
        ("", b"new", 3, 15, [Finding.TWICE]),
        ("", b"new", 2, 25, [Finding.TWICE]),
    ],
)
def test_only_a_lost_reply_excuses_a_wrong_result_in_a_fault(
    error: str, value: bytes | None, count: int, silent_s: float, expected: list[Finding]
) -> None:
    step = Step("ioredis", "multi-2", "tag", began_s=10, ended_s=20, error=error)
    assert list(findings(step, [b"new", value], [1, count], silent_s)) == expected


@pytest.mark.parametrize(
    ("ours", "of_release", "is_slow"),
    [
        ([5.5], [], True),
        ([9.0, 4.0, 4.9], [2.0, 2.0, 2.0], False),
        ([5.5, 5.4, 5.6], [4.9, 5.2, 3.0], False),
        ([6.5, 6.0, 4.0], [4.9, 9.0, 4.0], True),
    ],
)
def test_a_step_of_a_backlog_is_slow_above_its_limit_unless_the_last_release_is_as_slow(
    ours: list[float], of_release: list[float], is_slow: bool
) -> None:
    found = slow_steps([{"drain": one} for one in ours], [{"drain": one} for one in of_release])
    assert bool(found) == is_slow


def test_soak_runs_each_program() -> None:
    commands = [*soak.WITH_PROCESSES["redis programs"](Random(1)), *soak.backlogs(Random(1))]
    assert (".venv/bin/python", "-m", "ops.redis_programs.silence") in commands
    assert (".venv/bin/python", "-m", "ops.redis_programs.faults") in commands
    assert {word for command in commands for word in command[3:]} == {
        *PROGRAMS,
        "--outage-s=8",
        "--restarts=10",
        "--sentinel",
        "commands",
    }
