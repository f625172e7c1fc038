"""`python -m ops.bench.published.measure`: measures all published results, and writes them to one JSON file.

Each part is an existing program that prints a JSON report. The parts run one after the other, the most important first,
and the file is written after each part. A part that fails or exceeds the time limit is left out, and `--resume` adds
it. The machine must have no other work. The comparison needs etcd on the PATH: see ops/bench/build_etcd.

Exit code 0 if the file has all requested parts; 3 if a part is missing; 2 if the run cannot start.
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
from ops.bench.etcd_load import is_installed
from ops.bench.nokv_peer import parse_version
from ops.bench.published.run import RESULTS, ROOT, Machine, Measurement, Report, Run, load, save
from ops.cluster_tests.program import log_to_stderr as log

DATA: Final = Path("/tmp")
"""`LocalCluster` keeps its data below this directory, so the comparison does too."""
STOP_S: Final = 20.0
"""Time that an interrupted program gets to stop its nodes."""
CASES: Final = "put-1c-*,get-1c-*,put-8c-8r,get-8c-8r,mixed-8c-8r,txn-1c-8r,*-latency,scan,*-many"
PARTS: Final = {
    # With one size of values, the cases with many keys need no clusters of their own.
    "comparison": f"ops.bench.compare_etcd --json --dir {DATA} --cases '{CASES}' --value 128"
    " --rounds 3 --seconds 1 --warmup 0.5 --nokv-python pure=.",
    "raft": "tests.server.raft.bench --json",
    "crash-all": "ops.cluster_tests crashes --kill all --rounds 3",
    "crash-one": "ops.cluster_tests crashes --kill child --rounds 3",
    "contention": "ops.bench.contention --json --processes 16 --rounds 2 --seconds 4",
    "watches": "ops.cluster_tests watch-cost --rounds 3 --seconds 1 --written-mib 48",
    "many-regions": "ops.bench.many_regions --regions 8 1000 --keys 50000 --seconds 2 --warmup 1",
    "idle": "ops.cluster_tests idle-cost --settle 10 --seconds 5",
    "worker-counts": "ops.cluster_tests worker-counts --keys 50000 --regions 16 --counts 8,3",
    "catch-up": "ops.cluster_tests lagging-store --megabytes 20 --before-s 3"
    " --set raft.log_retain_bytes=8MiB raft.log_lag_bytes_max=8MiB",
}
"""The arguments of `python -m` for each part, in the order of the run."""


class PartError(Exception):
    """A program has printed no report."""


def measure_part(arguments: str, timeout_s: float) -> Measurement:
    """Run one program, and return its report.

    The exit code is ignored: a program that misses its own limit for speed has still measured, and the tables show the
    failed requests and lost writes that a report counts.

    Raises:
        PartError: the program failed, or did not end within `timeout_s`.
    """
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
    return Measurement(f"python -m {arguments}", round(time.monotonic() - began, 1), report)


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
    """Add the parts that `run` lacks, and save it after each. Returns the names of the parts that are still missing."""
    deadline = time.monotonic() + limit_s
    for name, arguments in parts.items():
        left_s = deadline - time.monotonic()
        if name in run.parts or left_s <= 0:
            continue
        log(f"== {name}: python -m {arguments}")
        try:
            run.parts[name] = measure_part(arguments, left_s)
        except PartError as error:
            log(f"== {name} is left out: {error}")
            continue
        save(run, path)
        log(f"== {name} took {run.parts[name].took_s:.0f} s")
    return [name for name in parts if name not in run.parts]


def new_run() -> Run:
    """A run of this checkout on this machine, without results."""
    commit = _git("rev-parse", "--short=8", "HEAD")
    if _git("status", "--porcelain", "--", "nokv", "ops", "tests"):
        commit += "-dirty"
    cpu_lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = (line.partition(":")[2].strip() for line in cpu_lines if line.startswith("model name"))
    machine = Machine(
        cpu=next(models, platform.machine()),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(psutil.virtual_memory().total / (1 << 30)),
        file_system=file_system(DATA),
        kernel=platform.release(),
        python=platform.python_version(),
    )
    return Run(commit, time.strftime("%Y-%m-%d", time.gmtime()), machine, round(os.getloadavg()[0], 2))


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


def _installation(path: str) -> str:
    """The absolute path of an installation, as `--nokv-python` accepts it. Raises ValueError."""
    parse_version(f"compiled={path}")
    return str(Path(path).expanduser().absolute())


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=RESULTS, help="default: docs/performance.json")
    parser.add_argument("--minutes", type=float, default=7.5, help="time limit of the whole run: default 7.5")
    parser.add_argument("--parts", nargs="+", choices=list(PARTS), default=list(PARTS), help="default: all")
    parser.add_argument("--resume", action="store_true", help="keep the parts that the file has, and add the others")
    parser.add_argument(
        "--compiled",
        type=argument(_installation),
        metavar="PATH",
        help="also compare this environment or checkout, which has this commit with compiled modules",
    )
    options = parser.parse_args(arguments)
    parts = {name: text for name, text in PARTS.items() if name in options.parts}
    run = new_run()
    if options.resume:
        if not options.output.exists():
            parser.error(f"--resume: {options.output} does not exist; start a new run without --resume")
        earlier = load(options.output)
        if (earlier.commit, earlier.machine) != (run.commit, run.machine):
            parser.error(
                f"--resume: the file has commit {earlier.commit} on {earlier.machine}, but this is commit {run.commit} "
                f"on {run.machine}; start a new run without --resume"
            )
        run = earlier
    if "comparison" in parts and "comparison" not in run.parts:
        if not is_installed():
            parser.error("etcd or its load generator is not on the PATH: run ops/bench/build_etcd DIRECTORY")
        if options.compiled:
            parts["comparison"] += f" --nokv-python {shlex.quote(f'compiled={options.compiled}')}"
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job ignores SIGINT, and its children would too
        signal.signal(number, signal.default_int_handler)
    if missing := measure_parts(run, parts, options.output, options.minutes * 60):
        log(f"missing parts: {', '.join(missing)}; add them with --resume")
        return EXIT_DEGRADED
    return EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
