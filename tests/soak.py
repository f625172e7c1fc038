"""Runs tests that take too long for every commit, with new seeds each time: `./run soak --minutes M`. Every commit runs
the same seeds, so that only the commit itself can cause a failure. New seeds find bugs that nobody has seen yet.

- One lane runs real processes, and the other lanes run simulations and random tests.
- Each lane alternates between kinds of tests, so that a short run does some of each.
- A rolling upgrade from the last release runs once, and is skipped without the git history. So is the backup to S3,
  without the program `weed` of SeaweedFS.
- The simulator's fixed seeds and planted bugs run once, in a lane of their own.
- The programs for Redis run once. They install their libraries into ~/.cache/nokv, and some need npm.
- The client for Windows runs once under Wine. It is skipped without Wine or micromamba.
- No lane starts a command after the time of the run is over.
- Checks that compare latencies with those of an idle node run after all lanes, because other work would distort them.
- A failure prints the command that repeats it.
"""

import argparse
import math
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from random import Random

import psutil
from msgspec import Struct

from ops.cluster_tests.program import SKIPPED
from ops.redis_programs.catalog import PROGRAMS as REDIS_PROGRAMS

ROOT = Path(__file__).parents[1]
SEED_MAX = 1_000_000_000
TESTS_AT_ONCE = 4
"""Number of tests of one file that run together and share its cluster."""
COMPUTATIONS_AT_ONCE = 40
"""Number of tests without processes that run together. They take about a minute."""
STEP_S_MAX = 1200.0
"""Limit for one command. Most commands take less than a minute, so one that exceeds the limit hangs."""
LOAD_S_MAX = 2400.0
"""Limit for a simulation with `--load`, which needs up to six minutes of CPU time and shares its core with the other
lane. The simulation has its own limits in virtual time."""
NO_TESTS = 5
"""Exit code of pytest if a file has no test of the chosen kind."""
SHOWN_LINES = 60
"""Number of lines that are printed of the output of a failed command."""
CLUSTER_TESTS = (".venv/bin/python", "-m", "ops.cluster_tests")
REDIS_COPY = (".venv/bin/python", "-m", "ops.bench.gateway.copy_redis")
REDIS_FAULTS = (".venv/bin/python", "-m", "ops.redis_programs.faults")
KNOWN_SEEDS = (".venv/bin/pytest", "-q", "-m", "soak", "tests/sim/test_seeds.py")
PLANTED_BUGS = (".venv/bin/pytest", "-q", "tests/sim/mutants/test_mutants.py::test_a_planted_bug_is_found")
LONGER_S_MAX = {REDIS_COPY: 2400.0, REDIS_FAULTS: 2400.0, KNOWN_SEEDS: 3600.0, PLANTED_BUGS: 3600.0}
"""Limits for the commands that take more than STEP_S_MAX beside the other lanes on two cores."""
SHORT_LOGS = ("raft.log_lag_bytes_max=2097152", "raft.log_retain_bytes=1048576", "raft.log_retain_entries=64")
"""Settings with which a store needs a snapshot after it has missed a few megabytes."""
SMALL_GROWTH = ("--megabytes=24", "--split-mib=2", "--rate=50", "--quiet-s=10", "--watch-s=0")
"""Enough regions to fill four nodes evenly."""
NO_LIMIT = ("--limit-ms", "30000")
"""Latencies have no limit on a busy machine."""

Command = tuple[str, ...]
Kind = Callable[[Random], Iterator[Command]]
"""Commands that run in turn. The sequence of commands may be endless."""


class Outcome(Struct, frozen=True):
    """A command that has ended."""

    kind: str
    command: Command
    passed: bool | None
    """None: the command was skipped."""


# ---- kinds of work --------------------------------------------------------------------------------------------------


def simulator(rng: Random) -> Iterator[Command]:
    """Simulate whole clusters on virtual time, under random faults."""
    while True:
        first = rng.randrange(SEED_MAX)
        yield "./run", "sim", "--seeds", f"{first}:{first + 3}", "--jobs", "1", "--quiet"


def contention(rng: Random) -> Iterator[Command]:
    """Simulate clients that all write the same keys, under random faults."""
    while True:
        first = rng.randrange(SEED_MAX)
        seeds = "--seeds", f"{first}:{first + 2}"
        yield "./run", "sim", "--workload", "contention", *seeds, "--jobs", "1", "--quiet"


def strict(rng: Random) -> Iterator[Command]:
    """Check strict serializability in many short simulations, and the repair of damage."""
    while True:
        first = rng.randrange(SEED_MAX)
        yield "./run", "sim", "--short", "--seeds", f"{first}:{first + 60}", "--jobs", "1", "--quiet"
        yield "./run", "sim", "--damage", "--seeds", f"{first}:{first + 4}", "--jobs", "1", "--quiet"
        yield "./run", "sim", "--dying", "--seeds", f"{first}:{first + 30}", "--jobs", "1", "--quiet"


def layers(rng: Random) -> Iterator[Command]:
    """Simulate tables, queues and locks under random faults, in short runs and in long ones."""
    command = "./run", "sim", "--workload", "table,queue,lock,timers", "--jobs", "1", "--quiet"
    while True:
        first = rng.randrange(SEED_MAX)
        yield *command, "--short", "--seeds", f"{first}:{first + 30}"
        yield *command, "--seeds", f"{first}:{first + 2}"


def loads(rng: Random) -> Iterator[Command]:
    """Simulate large clusters on virtual time, whose schedulers must spread a load."""
    while True:
        load = rng.choice(("uniform", "zipf", "moving", "sequential"))
        yield "./run", "sim", "--load", load, "--seeds", str(rng.randrange(SEED_MAX)), "--jobs", "1"


def impaired(rng: Random) -> Iterator[Command]:
    """Simulate whole clusters on virtual time, with one store or link that stays broken for long."""
    while True:
        first = rng.randrange(SEED_MAX)
        yield "./run", "sim", "--impair", "all", "--seeds", f"{first}:{first + 10}", "--jobs", "1", "--quiet"


def recoveries(rng: Random) -> Iterator[Command]:
    """Simulate clusters that lose a majority, whose nodes return with empty disks, and that are recovered."""
    while True:
        first = rng.randrange(SEED_MAX)
        yield "./run", "sim", "--recover", "--seeds", f"{first}:{first + 4}", "--jobs", "1", "--quiet"


def raft(rng: Random) -> Iterator[Command]:
    """Run the Raft core with random faults."""
    while True:
        first = rng.randrange(SEED_MAX)
        yield ".venv/bin/python", "-m", "tests.server.raft.explorer", "--seeds", f"{first}:{first + 100}"


def properties(rng: Random) -> Iterator[Command]:
    """Run the tests with random input, one file at a time."""
    files = sorted({*files_with("from hypothesis import"), *files_with('parametrize("seed"')})
    while True:
        seed = rng.randrange(SEED_MAX)
        seeds = f"--hypothesis-seed={seed}", f"--first-seed={seed}"
        yield ".venv/bin/pytest", "-q", "-m", "(hypothesis or seeded) and not soak", *seeds, rng.choice(files)


def chaos(rng: Random) -> Iterator[Command]:
    """Run the programs that damage or load real clusters and check the results."""
    while True:
        seed = ("--seed", str(rng.randrange(SEED_MAX)))
        # On a slow machine the cluster needs this much time to recover. In a shorter run, nothing would be checked.
        calmer = ("--kill-server-s", "8")
        hurt = rng.choice(("child", "node", "pause", "mix"))
        programs: list[Command] = [
            ("transactions", "--seconds", "15", "--hurt", hurt, *calmer, *seed),
            ("transactions", "--seconds", "30", "--workload", "pairs", "--late", "0.01", *calmer, *seed),
            ("regions", "--operations", "30", "--seconds", "60", *seed),
            ("crashes", "--rounds", "2", "--kill", rng.choice(("all", "children", "child")), *seed),
            ("network", "--seconds", "2"),
            ("kubernetes", *rng.sample(("--ipv6", "--keys"), rng.randrange(3)), *seed),
            ("watches", "--changes", "3000", "--kills", "1", *seed),
            ("cached-space", "--seconds", "15", "--keys", "2000", *seed),
            ("point-in-time", "--moments", "6", "--seconds", "12", "--kills", "1", "--keys", "2000", *seed),
            ("orders", "--seconds", "20", *seed),
            ("redis-types", "--seconds", "30", *seed),
            ("orders", "--rollout", *seed),
            ("index-build", "--records", "50000", "--lookup-ratio", "0", *seed),
            ("long-work", "--records", "40000", "--together", "15000", *seed),
            ("web-apps", *seed),
            ("django-tasks", "--tasks", "5000", "--seconds", "30", *seed),
            ("recovery-paths",),
            ("access", "--seconds", "12"),
            ("access-cost", "--rounds", "6", "--seconds", "0.5"),
            ("zone-loss", "--regions", "6", "--losses", "4", "--late-labels", rng.choice("01")),
            ("lost-majority", "--nodes", rng.choice(("3", "5")), *seed),
            ("lagging-store", "--megabytes", "16", "--before-s", "1", "--writers", "4", "--set", *SHORT_LOGS),
            ("schedules", "--seconds", "60", "--schedules", "100", "--period-s", "5"),
            ("large-region", "--mebibytes", "32", "--set", "raft.snapshot_bytes_per_s=2M"),
            ("damage", "--damages", "8", *seed),
            ("damage", "--damages", "6", "--layout", rng.choice(("single", "one-down")), *seed),
            ("split-pauses", "--splits", "5", *seed),
            ("idle-cost", "--regions", "200", "--settle", "5", "--seconds", "15"),
            ("steady", "--minutes", "1", "--delivered", "0"),
            ("memory", "--data-factor", "0.3"),
            ("hot-region", "--seconds", "200"),
            ("growth", *SMALL_GROWTH, "--timeout-s=30", "--p99-ratio=0"),
            ("disk-space", "--megabytes", "200", "--deletion", rng.choice(("random", "range", "expiry")), *NO_LIMIT),
            ("unequal-disks", "--order", rng.choice(("ascending", "random"))),
            ("worker-counts", "--keys", "20000", "--regions", "16", "--counts", "4,2,4"),
        ]
        rng.shuffle(programs)
        for program in programs:
            yield *CLUSTER_TESTS, *program


def upgrade(rng: Random) -> Iterator[Command]:
    """Upgrade a real cluster under load from the last release, and resume watches across a downgrade."""
    yield *CLUSTER_TESTS, "upgrade"
    yield *CLUSTER_TESTS, "upgrade", "--data-format", "7"
    yield *CLUSTER_TESTS, "resumed-watches", "--seed", str(rng.randrange(SEED_MAX))


def known_seeds(_rng: Random) -> Iterator[Command]:
    """Run the simulator's fixed seeds and search for all planted bugs. Every commit runs only some of them."""
    yield KNOWN_SEEDS
    yield ".venv/bin/pytest", "-q", "-m", "soak", "tests/sim/impairments/test_availability.py"
    yield PLANTED_BUGS


def object_storage(rng: Random) -> Iterator[Command]:
    """Restore 20 random moments from an S3 server, after the follower and the server were killed."""
    yield *CLUSTER_TESTS, "point-in-time", "--s3", "--seconds=60", "--kills=1", f"--seed={rng.randrange(SEED_MAX)}"


def redis_programs(rng: Random) -> Iterator[Command]:
    """Run each program that was written for Redis while the leader is killed, and those with workers in an outage.
    Celery also runs during planned restarts."""
    command = ".venv/bin/python", "-m", "ops.redis_programs"
    yield *command, "--restarts=10", "celery-acks-late"
    yield *command, "--sentinel", "celery-acks-late"
    yield ".venv/bin/python", "-m", "ops.redis_programs.silence"
    yield REDIS_FAULTS
    # Programs for Node.js run apart, so that a machine without npm skips only them.
    for installer in ("pip", "npm"):
        names = [name for name, program in REDIS_PROGRAMS.items() if program.libraries.installer == installer]
        rng.shuffle(names)
        yield *command, *names
        yield *command, "--outage-s=8", *(name for name in names if REDIS_PROGRAMS[name].worker)


def windows(_rng: Random) -> Iterator[Command]:
    """Run the client with the Python and the wheels of Windows."""
    yield ".venv/bin/python", "-m", "ops.windows"


def backlogs(_rng: Random) -> Iterator[Command]:
    """Let job queues clear backlogs, and compare the latency of other commands with that of the idle node."""
    for name in ("rq", "bullmq", "commands"):
        yield ".venv/bin/python", "-m", "ops.redis_programs.backlogs", name


def redis_copy(_rng: Random) -> Iterator[Command]:
    """Copy a Redis with a million keys, with an interruption."""
    yield REDIS_COPY


def long_computations(rng: Random) -> Iterator[Command]:
    """Run each test without real processes that is marked `soak` once."""
    files = tests_marked("soak and not processes")
    rng.shuffle(files)
    names = [name for file in files for name in file]
    for at in range(0, len(names), COMPUTATIONS_AT_ONCE):
        seed = f"--hypothesis-seed={rng.randrange(SEED_MAX)}"
        yield ".venv/bin/pytest", "-q", seed, *names[at : at + COMPUTATIONS_AT_ONCE]


def long_tests(rng: Random) -> Iterator[Command]:
    """Run each test with real processes that is marked `soak` once."""
    files = tests_marked("soak and processes")
    pieces = [names[at : at + TESTS_AT_ONCE] for names in files for at in range(0, len(names), TESTS_AT_ONCE)]
    rng.shuffle(pieces)
    for names in pieces:
        yield ".venv/bin/pytest", "-q", *names


def tests_marked(expression: str) -> list[list[str]]:
    """The names of the tests whose marks match an expression of pytest, grouped by file."""
    command = (".venv/bin/pytest", "-q", "--collect-only", "-m", expression)
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    names = [line for line in done.stdout.splitlines() if line.startswith("tests/") and "::" in line]
    return [list(group) for _file, group in groupby(names, key=lambda name: name.partition("::")[0])]


def files_with(text: str) -> list[str]:
    """Test files that contain a text, relative to the project."""
    files = sorted((ROOT / "tests").rglob("test_*.py"))
    return [str(file.relative_to(ROOT)) for file in files if text in file.read_text(encoding="utf-8")]


COMPUTING: Mapping[str, Kind] = {
    "simulator": simulator,
    "contention": contention,
    "strict": strict,
    "layers": layers,
    "impaired": impaired,
    "recoveries": recoveries,
    "loads": loads,
    "raft": raft,
    "properties": properties,
    "long computations": long_computations,
}
WITH_PROCESSES: Mapping[str, Kind] = {
    "upgrade": upgrade,
    "windows": windows,
    "object storage": object_storage,
    "redis programs": redis_programs,
    "redis copy": redis_copy,
    "chaos": chaos,
    "long tests": long_tests,
}


# ---- running --------------------------------------------------------------------------------------------------------


def run_lane(kinds: Mapping[str, Kind], rng: Random, until: float) -> list[Outcome]:
    """Run one command of each kind in turn until the time is over or no command is left."""
    outcomes: list[Outcome] = []
    waiting = [(name, kind(rng)) for name, kind in kinds.items()]
    while waiting:
        name, commands = waiting.pop(0)
        if time.monotonic() >= until:
            break
        command = next(commands, None)
        if command is not None:
            outcomes.append(Outcome(name, command, run(name, command)))
            waiting.append((name, commands))
    return outcomes


def run(kind: str, command: Command) -> bool | None:
    """Run a command and print one line about it. If the command fails, print its output and how to repeat it. Returns
    whether it passed, or None if it was skipped."""
    began = time.monotonic()
    limit_s = LONGER_S_MAX.get(command, LOAD_S_MAX if "--load" in command else STEP_S_MAX)
    code, output = run_limited(command, limit_s)
    if code == SKIPPED:
        reason = output.strip().rpartition("\n")[2]
        print(f"skip   {kind}: {shlex.join(command)}: {reason}", flush=True)
        return None
    passed = code in (0, NO_TESTS)
    lines = [f"{'ok    ' if passed else 'FAILED'} {kind}: {shlex.join(command)} ({time.monotonic() - began:.0f} s)"]
    if not passed:
        with tempfile.NamedTemporaryFile("w", prefix="nokv-soak-", suffix=".log", delete=False) as kept:
            kept.write(output)
        lines += [*output.splitlines()[-SHOWN_LINES:], f"the whole output is in {kept.name}"]
        lines.append(f"repeat it with: {shlex.join(command)}")
    print("\n".join(lines), flush=True)
    return passed


def run_limited(command: Command, limit_s: float) -> tuple[int, str]:
    """The exit code and the output of a command. After the limit, the command is killed with all its processes, which
    would otherwise slow down the later commands."""
    with tempfile.TemporaryFile("w+", errors="replace") as file:
        process = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT)
        note = ""
        try:
            process.wait(limit_s)
        except subprocess.TimeoutExpired:
            note = f"\nstopped after {limit_s:g} s"
            parent = psutil.Process(process.pid)
            for one in (parent, *parent.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    one.kill()
        code = process.wait()
        file.seek(0)
        return code, file.read() + note


def summary(outcomes: list[Outcome], seconds: float) -> str:
    """A summary: which commands ran, and which of them failed."""
    ran = Counter(outcome.kind for outcome in outcomes if outcome.passed is not None)
    failed = [outcome for outcome in outcomes if outcome.passed is False]
    lines = ["", *(f"{kind}: {count} runs" for kind, count in sorted(ran.items()))]
    lines += [f"skipped {one.kind}: {shlex.join(one.command)}" for one in outcomes if one.passed is None]
    lines += [f"FAILED {outcome.kind}: {shlex.join(outcome.command)}" for outcome in failed]
    lines.append(f"{ran.total() - len(failed)} passed, {len(failed)} failed in {seconds / 60:.1f} minutes")
    return "\n".join(lines)


def soak(lanes: list[Mapping[str, Kind]], minutes: float, seed: int, alone: Mapping[str, Kind] | None = None) -> int:
    """Run all lanes at the same time, and then all commands of `alone`. Returns the exit code."""
    began = time.monotonic()
    with ThreadPoolExecutor(len(lanes)) as threads:
        running = [
            threads.submit(run_lane, kinds, Random(f"{seed} {number}"), began + minutes * 60)
            for number, kinds in enumerate(lanes)
        ]
        outcomes = [outcome for lane in running for outcome in lane.result()]
    outcomes += run_lane(alone or {}, Random(seed), math.inf)
    print(summary(outcomes, time.monotonic() - began))
    results = {outcome.passed for outcome in outcomes}
    return 0 if True in results and False not in results else 1


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="./run soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=10.0, help="the lanes begin nothing new after this time (10)")
    parser.add_argument("--seed", type=int, default=None, help="choose the same work as a run that printed this")
    options = parser.parse_args()
    seed = Random().randrange(SEED_MAX) if options.seed is None else options.seed
    print(f"seed {seed}", flush=True)
    computing = max(1, (os.cpu_count() or 1) - 1)
    once = {"known seeds": known_seeds}
    return soak([WITH_PROCESSES, *[COMPUTING] * computing, once], options.minutes, seed, {"backlogs": backlogs})


if __name__ == "__main__":
    sys.exit(main())
