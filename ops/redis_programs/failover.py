"""Runs programs while their server is interrupted, and checks their journals (`programs/journal.py`).

Phases end by progress, not by time. So every program works before, during and after each interruption.
"""

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from msgspec import Struct

from ops.redis_programs.catalog import OUTAGE_QUERIES, PROGRAMS
from ops.redis_programs.servers import POLL_S, Server, running

SOURCES: Final = Path(__file__).parent / "programs"
STEPS_BEFORE: Final = 10
STEPS_AFTER: Final = 20


class Result(Struct, frozen=True):
    """The result of one program."""

    name: str
    acknowledged: int
    repeated: int
    """Further executions of jobs, which queues allow."""
    errors: list[str]
    """Calls of the client that have failed."""
    faults: list[str]
    lost: int

    def passed(self, *, calls_may_fail: bool) -> bool:
        """Whether the program has worked."""
        return not self.faults and (calls_may_fail or not self.errors)

    def text(self, *, calls_may_fail: bool) -> str:
        """One line with the counts, and one for each fault and each of the first errors."""
        verdict = "ok" if self.passed(calls_may_fail=calls_may_fail) else "FAILED"
        counts = (
            f"{self.acknowledged} acknowledged, {self.repeated} repeated, {len(self.errors)} failed, {self.lost} lost"
        )
        return "\n         ".join([f"{verdict:6} {self.name}: {counts}", *self.faults, *self.errors[:3]])


class Run:
    """A program that has been started in its own directory.

    `lost_max`: Celery pops a task before it records it, so a worker whose gateway is killed can lose that one task.
    """

    def __init__(self, directory: Path, processes: Mapping[str, subprocess.Popen[bytes]], lost_max: int = 0) -> None:
        self._lost_max = lost_max
        self.directory = directory
        self.faults: list[str] = []
        self._processes = processes

    def journal(self, name: str) -> list[str]:
        """The lines of a journal."""
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []

    def completed(self) -> int:
        """The number of steps that have reached the worker, or that were acknowledged if there is no worker."""
        return len(self.journal("executed" if "worker" in self._processes else "acknowledged"))

    def pending(self) -> list[str]:
        """The acknowledged jobs that were not executed."""
        jobs = self.journal("acknowledged") if "worker" in self._processes else []
        return sorted(set(jobs) - set(self.journal("executed")), key=int)

    def has_finished(self) -> bool:
        """Whether the client has checked its results, and all jobs were executed."""
        return self._processes["client"].poll() == 0 and len(self.pending()) <= self._lost_max

    def crashes(self) -> list[str]:
        """A line for a client that has failed and for a worker that has ended."""
        found = []
        for role, process in self._processes.items():
            if (code := process.poll()) is not None and (code or role == "worker"):
                last = (self.directory / f"{role}.log").read_text(errors="replace").strip().rpartition("\n")[2]
                found.append(f"the {role} has ended with code {code}: {last}")
        return found

    def result(self) -> Result:
        """Evaluate the journals."""
        faults, executed = self.faults + self.crashes(), self.journal("executed")
        if len(lost := self.pending()) > self._lost_max:
            faults.append(f"{len(lost)} acknowledged jobs were not executed, first {', '.join(lost[:5])}")
        repeated = len(executed) - len(set(executed))
        return Result(
            self.directory.name, len(self.journal("acknowledged")), repeated, self.journal("errors"), faults, len(lost)
        )


def run(environments: Mapping[str, dict[str, str]], server: Server, directory: Path, timeout_s: float) -> list[Result]:
    """Run the programs named in `environments`, each on its own database."""
    with ExitStack() as stack:
        runs = [
            _start(stack, directory / name, _url(server, database, name), environment)
            for database, (name, environment) in enumerate(environments.items())
        ]

        def wait(event: str, has_happened: Callable[[Run], bool]) -> None:
            deadline = time.monotonic() + timeout_s
            while late := [one for one in runs if not (one.faults or one.crashes() or has_happened(one))]:
                if time.monotonic() >= deadline:
                    for one in late:
                        one.faults.append(f"waited {timeout_s:g} s for {event}")
                time.sleep(POLL_S)

        wait("the first step", lambda one: one.completed() > 0)
        (directory / "go").touch()
        before = dict.fromkeys(runs, 0)
        for number in range(1, server.interruptions + 1):
            wait(f"steps before interruption {number}", lambda one: one.completed() >= before[one] + STEPS_BEFORE)
            server.interrupt()
            before.update({one: one.completed() for one in runs})
            (directory / "interruptions").write_text("." * number)
        before = {one: len(one.journal("acknowledged")) for one in runs}
        wait("further steps", lambda one: len(one.journal("acknowledged")) >= before[one] + STEPS_AFTER)
        (directory / "stop").touch()
        wait("the results", Run.has_finished)
        return [one.result() for one in runs]


def _url(server: Server, database: int, name: str) -> str:
    if server.sentinels:
        return ";".join(f"sentinel://127.0.0.1:{port}/{database}" for port in server.sentinels)
    query = OUTAGE_QUERIES.get(name, "") if server.has_outage else ""
    return f"redis://127.0.0.1:{server.port}/{database}{query}"


def _start(stack: ExitStack, directory: Path, url: str, libraries: Mapping[str, str]) -> Run:
    directory.mkdir()
    program = PROGRAMS[directory.name]
    # Other variables are not inherited: CELERY_BROKER_URL, for example, would select another server.
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(SOURCES), "REDIS_URL": url, **libraries}
    processes = {}
    for role, line in (("worker", program.worker), ("client", program.client)):
        if command := [word.format(programs=SOURCES, url=url) for word in shlex.split(line)]:
            processes[role] = stack.enter_context(running(command, directory / f"{role}.log", environment))
    return Run(directory, processes, lost_max=int(url.startswith("sentinel:")))
