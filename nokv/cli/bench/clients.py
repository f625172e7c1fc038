"""Runs the client processes of a benchmark side by side and collects their measurements.

Python needs several processes to use several cores, and programs of users are usually several processes, too. All
processes of a run start at the same time. While they run, `Launch.watch` can measure other processes.
"""

import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from nokv.cli.bench.load import LoadResult, LoadSpec
from nokv.cli.common.entry import CommandError
from nokv.node.supervision.children import module_command
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNEXPECTED

START_DELAY_S: Final = 0.3
"""Delay between the moment when all clients are ready and their common start."""
GRACE_S: Final = 60.0
FILL_TIMEOUT_S: Final = 600.0

Watch = Callable[[Sequence[int], float, float], None]
"""Called with the process ids of the clients, and with begin and end of the measured time on the monotonic clock. The
function may block until the measured time ends."""


class Launch(Struct, frozen=True):
    """How client processes are started."""

    command: tuple[str, ...] = module_command("nokv.cli.bench.load")
    """The command of a client process. It gets a `LoadSpec` as its last argument, and behaves as load.py describes."""
    environ: Mapping[str, str] = {}
    """Further environment variables."""
    watch: Watch | None = None


LAUNCH: Final = Launch()


def fill_keys(spec: LoadSpec, procs: int, launch: Launch = LAUNCH) -> float:
    """Write every key once. Returns the duration in seconds.

    Raises:
        CommandError: a client process died.
    """
    boundaries = [spec.keys * at // procs for at in range(procs + 1)]
    replace = msgspec.structs.replace
    specs = [replace(spec, fill_from=boundaries[at], fill_to=boundaries[at + 1]) for at in range(procs)]
    results = run_clients([part for part in specs if part.fill_to > part.fill_from], FILL_TIMEOUT_S, launch)
    return max(result.fill_s for result in results)


def measure(spec: LoadSpec, procs: int, launch: Launch = LAUNCH) -> list[LoadResult]:
    """Run the load in `procs` processes, which share clients and rate between them.

    Raises:
        CommandError: a client process died, or started too late to measure anything.
    """
    shares = [spec.clients * (at + 1) // procs - spec.clients * at // procs for at in range(procs)]
    specs = [
        msgspec.structs.replace(
            spec,
            clients=share,
            rate=spec.rate / procs,
            seed=spec.seed + 1000 * at,
            process=at,
            processes=procs,
        )
        for at, share in enumerate(shares)
        if share
    ]
    results = run_clients(specs, START_DELAY_S + spec.warmup_s + spec.duration_s + GRACE_S, launch)
    late_s = max(result.late_start_s for result in results)
    if late_s > max(spec.warmup_s, 0.1):
        raise CommandError(
            f"a client process was {late_s:.1f} s late: the machine is too busy to measure", EXIT_DEGRADED
        )
    return results


def run_clients(specs: Sequence[LoadSpec], timeout_s: float, launch: Launch = LAUNCH) -> list[LoadResult]:
    """Run a client process for each of `specs`.

    Raises:
        CommandError: a client process failed.
    """
    processes = [
        subprocess.Popen(
            (*launch.command, msgspec.json.encode(spec).decode()),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **launch.environ},
        )
        for spec in specs
    ]
    try:
        if not specs[0].fill_to:
            start_s = _start_together(processes)
            if launch.watch is not None:
                measure_from_s = start_s + specs[0].warmup_s
                launch.watch(
                    [process.pid for process in processes], measure_from_s, measure_from_s + specs[0].duration_s
                )
        results = []
        for process in processes:
            output, errors = process.communicate(timeout=timeout_s)
            if process.returncode:
                last = errors.decode(errors="replace").strip().splitlines()[-1:] or ["no message"]
                raise CommandError(f"a client process failed: {last[0]}", EXIT_UNEXPECTED)
            results.append(msgspec.json.decode(output, type=LoadResult))
        return results
    except subprocess.TimeoutExpired as error:
        raise CommandError(f"a client process did not end within {timeout_s:g} s", EXIT_UNEXPECTED) from error
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _start_together(processes: Sequence[subprocess.Popen[bytes]]) -> float:
    """Tell all processes the time of the start once they are ready, and return it.

    A process that has died is reported by the caller.
    """
    for process in processes:
        assert process.stdout is not None
        process.stdout.readline()
    start_s = time.monotonic() + START_DELAY_S
    for process in processes:
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.write(b"%f\n" % start_s)
            process.stdin.flush()
    return start_s
