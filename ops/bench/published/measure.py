"""`./run bench --publish`: measures all published results, and writes them to docs/performance.json and the manual.

Each part is a program that prints a JSON report. A program without rounds of its own runs three times. The parts run
one after the other, and each is saved at once. The pages are written when the file has all parts. The run needs root,
etcd, PostgreSQL and Redis: see docs/contributing/benchmarks.md.

The program refuses uncommitted changes of the code, a file with results of another commit or machine, and a machine
that has other work. It discards a part during which the code has changed or other processes have worked.

Exit code 0 if the file has all parts, also if they have missed limits; 3 if not; 2 if the run cannot start.
"""

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.version import __version__
from ops.bench.comparison.options import argument
from ops.bench.comparison.rounds import MissingError
from ops.bench.proven_size.steps import RECORDS_MIN
from ops.bench.published import compiled, conditions, render, workers
from ops.bench.published.parts import (
    DATA,
    PARTS,
    PROVEN_DISK_BYTES,
    PROVEN_RECORDS,
    RETIRED,
    WITH_COMPILED,
    WITH_ETCD,
    WITH_ORM,
    WITH_POSTGRES,
    WITH_ROOT,
)
from ops.bench.published.run import (
    OTHER_CORES_MAX,
    RESULTS,
    ROOT,
    ROUNDS_MIN,
    Measurement,
    Report,
    Run,
    load,
    save,
)
from ops.bench.systems.etcd_load import BUILD, Benchmark, find_generator
from ops.bench.systems.nokv_peer import parse_version
from ops.bench.systems.postgres_peer import OrmPeer, PostgresPeer
from ops.cluster_tests.program import log_to_stderr as log

STOP_S: Final = 20.0
"""Time that an interrupted program gets to stop its nodes."""


class PartError(Exception):
    """A part has no result that can be published."""


def measure_part(arguments: str, commit: str, timeout_s: float) -> Measurement:
    """Run one program, as often as it needs for ROUNDS_MIN rounds.

    The exit code is ignored: a program that misses a limit has still measured, and the page names the limit.

    Raises:
        PartError: the program failed, or did not end within `timeout_s`.
    """
    began = time.monotonic()
    with conditions.OtherWork() as others:
        reports = [_execute(arguments, began + timeout_s)]
        if "rounds" not in reports[0]:
            reports += [_execute(arguments, began + timeout_s) for _ in range(ROUNDS_MIN - 1)]
    date, took_s = time.strftime("%Y-%m-%d", time.gmtime()), round(time.monotonic() - began, 1)
    return Measurement(f"python -m {arguments}", commit, date, round(others.cores(), 2), took_s, reports)


def _execute(arguments: str, deadline: float) -> Report:
    command = [sys.executable, "-m", *shlex.split(arguments)]
    # In a process group of its own, so that Ctrl+C interrupts the program once, and not again during its cleanup.
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, process_group=0) as process:
        try:
            output, _ = process.communicate(timeout=deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            raise PartError("the time limit has ended it") from None
        finally:
            _stop(process)
    try:
        return msgspec.json.decode(output.rstrip().rpartition(b"\n")[2], type=Report)
    except msgspec.DecodeError:
        raise PartError(f"it ended with exit code {process.returncode} and printed no report") from None


def _stop(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a program that still runs, so that it stops its nodes."""
    if process.poll() is not None:
        return
    process.send_signal(signal.SIGINT)
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)


def code_faults(commit: str) -> list[str]:
    """The reasons why the checkout does not have the code of `commit`."""
    if changed := conditions.changed_files():
        return [f"the code has uncommitted changes: {', '.join(changed)}"]
    present = conditions.present_commit()
    return [f"the code has changed from commit {commit} to {present}"] if present != commit else []


def measure_parts(run: Run, parts: Mapping[str, str], commit: str, path: Path, limit_s: float) -> list[str]:
    """Add or replace parts of `run`, and save it after each. Returns the names of the parts that were not measured."""
    deadline = time.monotonic() + limit_s
    missing = list(parts)
    for name, arguments in parts.items():
        if (cores := conditions.busy_cores()) > OTHER_CORES_MAX:
            log(f"== the machine has other work: {cores:.2f} cores are in use instead of at most {OTHER_CORES_MAX:g}")
            break
        if code_faults(commit) or (left_s := deadline - time.monotonic()) <= 0:
            break
        log(f"== {name}: python -m {arguments}")
        try:
            part = measure_part(arguments, commit, left_s)
            if faults := part.faults(name) + code_faults(commit):
                raise PartError("; ".join(faults))
        except PartError as error:
            log(f"== {name} is not measured: {error}")
            continue
        run.parts[name] = part
        save(run, path)
        missing.remove(name)
        log(f"== {name} took {part.took_s:.0f} s")
    return missing


def _check_needs(parts: Collection[str], proven_records: int) -> None:
    """Raise MissingError if one of the parts lacks root, a library, a program or disk space."""
    if (limited := WITH_ROOT.intersection(parts)) and os.geteuid() != 0:
        raise MissingError(f"these parts need root for their control groups: {', '.join(sorted(limited))}")
    if "workers" in parts and find_spec("matplotlib") is None:
        raise MissingError(workers.NO_MATPLOTLIB)
    if ("redis" in parts or "django" in parts) and not (
        shutil.which("redis-server") and shutil.which("redis-benchmark")
    ):
        raise MissingError("redis-server or redis-benchmark is missing: install the package redis-server")
    if WITH_POSTGRES.intersection(parts):
        PostgresPeer()
    if WITH_ORM.intersection(parts):
        OrmPeer()
    needed_gb = proven_records * PROVEN_DISK_BYTES / 1e9
    if "proven-size" in parts and (free_gb := shutil.disk_usage(DATA).free / 1e9) < needed_gb:
        raise MissingError(
            f"proven-size needs {needed_gb:.0f} GB, but {DATA} has {free_gb:.0f}: lower --proven-records"
        )
    if WITH_ETCD.intersection(parts):
        find_generator("python")
    if "etcd-1" in parts and not isinstance(find_generator("generator"), Benchmark):
        raise MissingError(f"etcd's own load generator is not on the PATH: {BUILD}")


def _add_compiled(parts: dict[str, str], given: str | None) -> None:
    """Name the compiled modules in the arguments of the parts that measure them. Builds them unless they are given."""
    names = parts.keys() & (WITH_COMPILED | WITH_ETCD if given else WITH_COMPILED)
    if not names:
        return
    version = shlex.quote(f"compiled={given or compiled.install()}")
    for name in names:
        parts[name] += f" --nokv-python nokv=. --nokv-python {version}"


def _installation(path: str) -> str:
    """The path of an installation, relative to the checkout because it is published. Raises ValueError."""
    if modules := conditions.other_sources(parse_version(f"compiled={path}")):
        raise ValueError(f"{path} does not have this commit: {modules[0]} differs")
    return os.path.relpath(Path(path).expanduser(), ROOT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(
        prog="./run bench --publish", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=RESULTS,
        help="another file than docs/performance.json; the pages stay as they are",
    )
    parser.add_argument("--minutes", type=float, default=360.0, help="time limit of all parts together: default 360")
    parser.add_argument(
        "--parts", nargs="+", choices=[*PARTS, *RETIRED], metavar="PART", help=f"default: all of {', '.join(PARTS)}"
    )
    earlier = parser.add_mutually_exclusive_group()
    earlier.add_argument("--resume", action="store_true", help="skip the parts that the file has")
    earlier.add_argument("--new", action="store_true", help="drop all earlier results")
    parser.add_argument(
        "--compiled",
        type=argument(_installation),
        metavar="PATH",
        help="an installation of this commit with compiled modules, for all comparisons with etcd; saves their build",
    )
    parser.add_argument(
        "--proven-records",
        type=int,
        default=PROVEN_RECORDS,
        metavar="N",
        help=f"the size of the table in the part proven-size: default {PROVEN_RECORDS:,}",
    )
    options = parser.parse_args(arguments)
    for name in RETIRED.keys() & (options.parts or ()):
        log(f"warning: the part {name} is not published, so it is skipped. Measure it with `{RETIRED[name]}`.")
    if options.proven_records < RECORDS_MIN:
        parser.error(f"--proven-records {options.proven_records} is too low: give at least {RECORDS_MIN}")
    machine, commit = conditions.this_machine(), conditions.present_commit()
    if faults := code_faults(commit):
        parser.error(faults[0])
    if options.output.exists() and not options.new:
        run = load(options.output)
    else:
        run = Run(machine, release=".".join(__version__.split(".")[:2]))
    if run.machine != machine:
        parser.error(f"{options.output} has results of {run.machine}, but this is {machine}: drop them with --new")
    if others := [one for one in run.commits if one != commit]:
        parser.error(f"{options.output} has results of commit {others[0]}, but this is {commit}: drop them with --new")
    done = run.parts.keys() if options.resume else ()
    parts = {name: text for name, text in PARTS.items() if name in (options.parts or PARTS) and name not in done}
    if "proven-size" in parts:
        parts["proven-size"] += f" --records {options.proven_records}"
    try:
        _check_needs(parts, options.proven_records)
        _add_compiled(parts, options.compiled)
    except MissingError as error:
        parser.error(str(error))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # every process of a node would compile all sources again
    for number in (signal.SIGINT, signal.SIGTERM):  # a background job ignores SIGINT, and its children would too
        signal.signal(number, signal.default_int_handler)
    failed = measure_parts(run, parts, commit, options.output, options.minutes * 60)
    for name, part in run.parts.items():
        for line in part.missed:
            log(f"missed limit in {name}: {line}")
    if missing := [name for name in PARTS if name in failed or name not in run.parts]:
        log(f"not measured: {', '.join(missing)}; continue with --resume. The pages are not changed.")
        return EXIT_DEGRADED
    if options.output == RESULTS:
        render.main([])
    return EXIT_FINE


if __name__ == "__main__":
    sys.exit(main())
