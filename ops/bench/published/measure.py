"""`python -m ops.bench.published.measure`: measures all published results, and writes them to one JSON file.

Each part is a program that prints a JSON report. The parts run one after the other, the most important first, and each
replaces its earlier result in the file at once. A part that fails or exceeds the time limit keeps its earlier result.
The machine must have no other work. The comparison needs etcd: see docs/contributing/benchmarks.md.

Exit code 0 if all requested parts were measured; 3 if not; 2 if the run cannot start.
"""

import argparse
import os
import platform
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
import psutil

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from ops.bench.comparison.options import argument
from ops.bench.comparison.results import file_system
from ops.bench.comparison.rounds import MissingError
from ops.bench.etcd_load import KINDS, find_generator
from ops.bench.nokv_peer import parse_version
from ops.bench.published.run import RESULTS, ROOT, Machine, Measurement, Report, Run, load, save
from ops.cluster_tests.program import log_to_stderr as log

DATA: Final = Path("/tmp")
"""`LocalCluster` keeps its data below this directory, so the comparison does too."""
CODE: Final = ("nokv", "ops", "tests")
STOP_S: Final = 20.0
"""Time that an interrupted program gets to stop its nodes."""
PARTS: Final = {
    "comparison": f"ops.bench.compare_etcd --json --dir {DATA} --cases '*b-1r,put-8c-1r,get-8c-1r'"
    " --rounds 3 --seconds 2 --warmup 0.5 --nokv-python pure=.",
    "data": "ops.bench.data_costs",
    # With one size of values, the cases with many keys need no clusters of their own.
    "calls": f"ops.bench.compare_versions --json --dir {DATA} --cases '*-16b-8r,txn-1c-8r,scan,*-many' --value 128"
    " --rounds 3 --seconds 1 --warmup 0.5 pure=.",
    "control-plane": "tests.server.manifest.bench --json 10x4000 100x4000 100x40000",
    "raft": "tests.server.raft.bench --json",
    "crash-all": "ops.cluster_tests crashes --kill all --rounds 3",
    "crash-one": "ops.cluster_tests crashes --kill child --rounds 3",
    "contention": "ops.bench.contention --json --processes 16 --rounds 1 --seconds 10",
    "transactions": "ops.bench.transactions --json",
    "watches": "ops.cluster_tests watch-cost --rounds 3 --seconds 1 --written-mib 48",
    "many-regions": "ops.bench.many_regions --regions 8 1000 --keys 50000 --seconds 2 --warmup 1",
    "idle": "ops.cluster_tests idle-cost --settle 10 --seconds 5",
    "worker-counts": "ops.cluster_tests worker-counts --keys 50000 --regions 16 --counts 8,3",
    "zone-loss": "ops.cluster_tests zone-loss",
    "access-cost": "ops.cluster_tests access-cost",
    "point-in-time": "ops.cluster_tests point-in-time",
    "disk-space": "ops.cluster_tests disk-space",
    "growth": "ops.cluster_tests growth",
}
"""The arguments of `python -m` for each part, in the order of the run."""
LONG_PARTS: Final = ("zone-loss", "access-cost", "point-in-time", "disk-space", "growth")
"""These take minutes each, and run only if they are named."""
USUAL_PARTS: Final = [name for name in PARTS if name not in LONG_PARTS]
COMPILED: Final = {"comparison": "--nokv-python ", "calls": ""}
"""The parts that can also measure compiled modules, and the text before that argument."""


class PartError(Exception):
    """A program has printed no report."""


def measure_part(arguments: str, timeout_s: float) -> Measurement:
    """Run one program, and return its report.

    The exit code is ignored: a program that misses its own limit for speed has still measured, and the tables show the
    failed requests and lost writes that a report counts.

    Raises:
        PartError: the program failed, or did not end within `timeout_s`.
    """
    conditions = present_commit(), time.strftime("%Y-%m-%d", time.gmtime()), round(os.getloadavg()[0], 2)
    began = time.monotonic()
    command = [sys.executable, "-m", *shlex.split(arguments)]
    # In a process group of its own, so that Ctrl+C interrupts the program once, and not again during its cleanup.
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, process_group=0) as process:
        try:
            output, _ = process.communicate(timeout=timeout_s)
        except subprocess.TimeoutExpired:
            raise PartError(f"the time limit ended it after {timeout_s:.0f} s") from None
        finally:
            _stop(process)
    try:
        report = msgspec.json.decode(output.rstrip().rpartition(b"\n")[2], type=Report)
    except msgspec.DecodeError:
        raise PartError(f"it ended with exit code {process.returncode} and printed no report") from None
    return Measurement(f"python -m {arguments}", *conditions, round(time.monotonic() - began, 1), report)


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a program that still runs, so that it stops its nodes."""
    if process.poll() is not None:
        return
    process.send_signal(signal.SIGINT)
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)


def measure_parts(run: Run, parts: Mapping[str, str], path: Path, limit_s: float) -> list[str]:
    """Add or replace parts of `run`, and save it after each. Returns the names of the parts that were not measured."""
    deadline = time.monotonic() + limit_s
    missing = list(parts)
    for name, arguments in parts.items():
        if (left_s := deadline - time.monotonic()) <= 0:
            break
        log(f"== {name}: python -m {arguments}")
        try:
            run.parts[name] = measure_part(arguments, left_s)
        except PartError as error:
            log(f"== {name} is not measured: {error}")
            continue
        save(run, path)
        missing.remove(name)
        verdict = "" if run.parts[name].report.get("passed", True) else ", and has MISSED ITS LIMITS"
        log(f"== {name} took {run.parts[name].took_s:.0f} s{verdict}")
    return missing


def present_commit() -> str:
    """The last commit that has changed code. So a commit of results does not make them outdated."""
    commit = _git("log", "-1", "--format=%h", "--abbrev=8", "--", *CODE)
    return f"{commit}-dirty" if _git("status", "--porcelain", "--", *CODE) else commit


def this_machine() -> Machine:
    """The machine that runs this program."""
    cpu_lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = (line.partition(":")[2].strip() for line in cpu_lines if line.startswith("model name"))
    return Machine(
        cpu=next(models, platform.machine()),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(psutil.virtual_memory().total / (1 << 30)),
        file_system=file_system(DATA),
        kernel=platform.release(),
        python=platform.python_version(),
    )


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def _installation(path: str) -> str:
    """The path of an installation, relative to the checkout because it is published. Raises ValueError."""
    parse_version(f"compiled={path}")
    return os.path.relpath(Path(path).expanduser(), ROOT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=RESULTS, help="default: docs/performance.json")
    parser.add_argument("--minutes", type=float, default=60.0, help="time limit of all parts together: default 60")
    usual = f"default: all but {', '.join(LONG_PARTS)}"
    parser.add_argument("--parts", nargs="+", choices=list(PARTS), default=USUAL_PARTS, help=usual)
    earlier = parser.add_mutually_exclusive_group()
    earlier.add_argument("--resume", action="store_true", help="skip the parts that the file has from this commit")
    earlier.add_argument("--new", action="store_true", help="drop all earlier results, for example on another machine")
    parser.add_argument(
        "--compiled",
        type=argument(_installation),
        metavar="PATH",
        help="also compare this environment or checkout, which has this commit with compiled modules",
    )
    options = parser.parse_args(arguments)
    machine = this_machine()
    run = load(options.output) if options.output.exists() and not options.new else Run(machine)
    if run.machine != machine:
        parser.error(f"{options.output} has results of {run.machine}, but this is {machine}: drop them with --new")
    done = {name for name, part in run.parts.items() if options.resume and part.commit == present_commit()}
    parts = {name: text for name, text in PARTS.items() if name in options.parts and name not in done}
    try:
        for kind in KINDS if "comparison" in parts else ():
            find_generator(kind)
    except MissingError as error:
        parser.error(str(error))
    if options.compiled:
        for name in COMPILED.keys() & parts.keys():
            parts[name] += f" {COMPILED[name]}{shlex.quote(f'compiled={options.compiled}')}"
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # every process of a node would compile all sources again
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job ignores SIGINT, and its children would too
        signal.signal(number, signal.default_int_handler)
    if missing := measure_parts(run, parts, options.output, options.minutes * 60):
        log(f"not measured: {', '.join(missing)}; repeat the command with --resume")
        return EXIT_DEGRADED
    return EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
