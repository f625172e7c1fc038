"""Lets RQ, BullMQ and single commands clear backlogs on a node with default settings, and times GETs of another key.

A step's *slowdown* is its median GET, divided by that of the idle node. The limit is 5, and 25 during a large ZADD. The
slowdown also depends on the machine. So if a step exceeds its limit, this version and the last release take turns for
three rounds. The median of the rounds must then keep the limit, or be at most 1.15 times that of the last release.

Exit code: 0 if all steps have passed, 3 if not, 77 if a tool is missing.
"""

import argparse
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Final

import redis

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.cluster_tests.program import SKIPPED, Skipped
from ops.cluster_tests.upgrade.rolling import Version, extract
from ops.redis_programs import servers
from ops.redis_programs.catalog import NODE, PYTHON
from ops.redis_programs.libraries import CACHE
from ops.release.commits import LAST_RELEASE

PROGRAMS: Final = {
    "rq": (PYTHON, "python", "rq_backlog.py"),
    "bullmq": (NODE, "node", "bullmq_backlog.js"),
    "commands": (PYTHON, "python", "large_commands.py"),
}
"""Each takes a port and a number of jobs. It prints the name of a step before the step, and an empty line after it."""
SLOWDOWN_MAX: Final = 5
ZADD_SLOWDOWN_MAX: Final = 25
"""Guards the delay in docs/performance.md. Giving GETs precedence would make large commands miss their timeouts."""
ROUNDS: Final = 3
RELEASE_FACTOR_MAX: Final = 1.15
PAUSE_S: Final = 0.02
TIMEOUT_S: Final = 1800
GETS_MIN: Final = 10
"""Fewer GETs have no useful median."""

Slowdowns = dict[str, float]
"""By the names of the steps."""


class ProgramError(Exception):
    """A program has failed."""


def get_ms(db: redis.Redis) -> float:
    """The duration of a GET after a pause."""
    time.sleep(PAUSE_S)
    began_s = time.perf_counter()
    assert db.get("other") == b"value"
    return 1000 * (time.perf_counter() - began_s)


def measure(name: str, jobs: int, port: int, label: str) -> Slowdowns:
    """Run one program and print its steps. Raises ProgramError."""
    libraries, interpreter, file = PROGRAMS[name]
    environment = os.environ | libraries.install(CACHE)
    db = redis.Redis("127.0.0.1", port)
    db.set("other", "value")
    idle_ms = median(get_ms(db) for _ in range(100))

    slowdowns = {}
    command = ["timeout", TIMEOUT_S, interpreter, Path(__file__).with_name("programs") / file, port, jobs]
    with subprocess.Popen(list(map(str, command)), env=environment, stdout=subprocess.PIPE, bufsize=0) as program:
        assert program.stdout is not None
        while step := program.stdout.readline().decode().strip():
            began_s, times_ms = time.monotonic(), [get_ms(db)]
            while not select.select([program.stdout], [], [], 0)[0]:
                times_ms.append(get_ms(db))
            program.stdout.readline()
            slowdowns[step] = median(times_ms) / idle_ms if len(times_ms) >= GETS_MIN else 1.0
            gets = f"median {median(times_ms):.2f} ms, longest {max(times_ms):.0f} ms, idle {idle_ms:.2f} ms"
            print(f"{label}: {step}: {time.monotonic() - began_s:.1f} s; GET: {gets}", flush=True)
    if program.returncode:
        raise ProgramError(f"{label} has ended with exit code {program.returncode}")
    return slowdowns


def run_round(name: str, jobs: int, version: Version | None = None) -> Slowdowns:
    """Run one program on a new node, by default of this version. Raises ProgramError."""
    with tempfile.TemporaryDirectory() as directory, servers.restarting_node(Path(directory), 0, version) as server:
        return measure(name, jobs, server.port, name if version is None else f"{name}, {version.name}")


def slow_steps(rounds: Sequence[Slowdowns], rounds_of_release: Sequence[Slowdowns] = ()) -> list[str]:
    """The steps whose median slowdown exceeds its limit, and clearly that of the last release."""
    found = []
    for step in rounds[0]:
        limit: float = ZADD_SLOWDOWN_MAX if step.startswith("ZADD") else SLOWDOWN_MAX
        if rounds_of_release:
            limit = max(limit, RELEASE_FACTOR_MAX * median(one[step] for one in rounds_of_release))
        if (slowdown := median(one[step] for one in rounds)) > limit:
            found.append(f"{step}: the slowdown of GETs is {slowdown:.1f}, and its limit is {limit:.1f}")
    return found


def check(name: str, jobs: int) -> list[str]:
    """Run one program, and return its slow steps. Raises ProgramError."""
    rounds = [run_round(name, jobs)]
    if not slow_steps(rounds):
        return []

    with tempfile.TemporaryDirectory() as directory:
        release = Version("last release", Path(directory))
        try:
            extract(LAST_RELEASE, release.directory)
        except Skipped as reason:
            return [*slow_steps(rounds), f"no comparison is possible: {reason}"]
        rounds_of_release = [run_round(name, jobs, release)]
        while len(rounds) < ROUNDS:
            rounds.append(run_round(name, jobs))
            rounds_of_release.append(run_round(name, jobs, release))
    return slow_steps(rounds, rounds_of_release)


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m ops.redis_programs.backlogs", description=__doc__)
    parser.add_argument("name", choices=PROGRAMS)
    parser.add_argument("--jobs", type=int, default=50_000, help="commands change 5 elements for each (%(default)s)")
    options = parser.parse_args()
    if options.jobs <= 0 or options.jobs % 1000:
        parser.error(f"--jobs is {options.jobs}; use a positive multiple of 1000")
    try:
        faults = check(options.name, options.jobs)
    except ProgramError as error:
        faults = [str(error)]
    except Skipped as reason:
        print(f"skipped: {reason}")
        return SKIPPED
    print(*faults, "FAILED" if faults else "passed", sep="\n")
    return EXIT_DEGRADED if faults else EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
