"""Runs many seeds on all cores, with one process for each core, and returns the reports in the order of the seeds.

Each process has its own hash seed (PYTHONHASHSEED). Code that depends on the order of a set of bytes therefore gives
different results when two processes run the same seed.

If a process dies, the report of its seed says so.
"""

import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from random import Random

import msgspec
from msgspec import Struct

from tests.sim.damage import DamageWorld, draw_damage
from tests.sim.dying import DyingWorld, draw_dying
from tests.sim.faults import kinds_of
from tests.sim.impairments.availability import ImpairedWorld, draw_healthy
from tests.sim.impairments.kinds import impairments_of
from tests.sim.mutants import SEEDS_MAX, Mutant, applied
from tests.sim.options import SECONDS, Options, draw
from tests.sim.recovery import RecoveryWorld, draw_disaster
from tests.sim.scaling import ScalingWorld, draw_cluster
from tests.sim.short import ShortWorld, draw_short
from tests.sim.trace import TraceLog
from tests.sim.world import Report, World, run


class Job(Struct, frozen=True):
    """What to run with each seed."""

    workload: str = ""
    faults: str = "all"
    seconds: int = SECONDS
    mutant: str = ""
    impaired: str = ""
    """Impairments, as a list of names or "all". Each seed chooses one impairment instead of faults. "" means a run
    with faults."""
    load: str = ""
    """A pattern of load that the schedulers must spread, instead of faults (scaling.py)."""
    recover: bool = False
    """Whether the faults end with the loss of a majority, and a recovery (recovery.py)."""
    short: bool = False
    """Whether the cluster is small, and the run ends after few operations (short.py)."""
    dying: bool = False
    """Whether clients die at the steps of their commits (dying.py)."""
    data_format: int = 0
    """The data format of the cluster. 0 means that the seed chooses it."""
    damage: bool = False
    """Whether the files of workers are damaged during the faults (damage.py)."""


def one(seed: int, job: Job, *, trace: bool = False) -> Report:
    """Run a seed in this process."""
    handler = TraceLog()
    root = logging.getLogger()
    before = root.handlers[:], root.level
    root.handlers[:], level = [handler], logging.INFO if trace else logging.CRITICAL + 1
    root.setLevel(level)
    try:
        with applied(job.mutant):
            return run(partial(_world, seed, job, print if trace else None), handler)
    finally:
        root.handlers[:] = before[0]
        root.setLevel(before[1])


def _world(seed: int, job: Job, out: Callable[[str], None] | None) -> World:
    """The world of a job, with the check of its health report. Short runs stay short, and have none."""
    world = _plain_world(seed, job, out)
    if job.short or job.dying or job.recover or job.damage:
        return world
    if job.impaired or world.options.rates:
        world.ends_with_problem = True
    else:
        world.health.expect_healthy()
    return world


def _plain_world(seed: int, job: Job, out: Callable[[str], None] | None) -> World:
    def in_format(options: Options) -> Options:
        return msgspec.structs.replace(options, data_format=job.data_format or options.data_format)

    if job.load:
        return ScalingWorld(draw_cluster(seed), job.load, out)
    if job.impaired:
        impairment = Random(f"draw {seed}").choice(impairments_of(job.impaired))
        return ImpairedWorld(in_format(draw_healthy(seed, job.workload)), impairment, out)
    kinds = kinds_of(job.faults)
    if job.dying:
        return DyingWorld(in_format(draw_dying(seed, kinds, job.workload)), out)
    always = frozenset(job.faults.split(",")) & frozenset(kinds)
    if job.short:
        return ShortWorld(in_format(draw_short(seed, kinds, job.workload, always)), out)
    if job.damage:
        return DamageWorld(draw_damage(seed, kinds, always, job.workload, job.seconds), out)
    if job.recover:
        return RecoveryWorld(in_format(draw_disaster(seed, kinds, always)), out)
    return World(in_format(draw(seed, kinds=kinds, always=always, workload=job.workload, seconds=job.seconds)), out)


def many(seeds: Sequence[int], job: Job, *, jobs: int, hash_seed: int = 0, minutes: float = 0.0) -> Iterator[Report]:
    """The reports of `seeds`, in the same order.

    If `minutes` is above 0, no new seeds begin after so many minutes.
    """
    until = time.monotonic() + minutes * 60 if minutes else float("inf")
    workers = [_Worker(job, hash_seed) for _ in range(max(1, min(jobs, len(seeds))))]
    free = SimpleQueue[_Worker]()
    for worker in workers:
        free.put(worker)

    def run_next(seed: int) -> Report | None:
        if seed != seeds[0] and time.monotonic() >= until:
            return None
        worker = free.get()
        try:
            return worker.run(seed)
        finally:
            free.put(worker)

    threads = ThreadPoolExecutor(len(workers))  # a thread for each process, so that no process waits for a slower one
    try:
        for report in threads.map(run_next, seeds):
            if report is None:
                return
            yield report
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
        for worker in workers:
            worker.end()


def job_of(mutant: Mutant) -> Job:
    """The runs that find a planted bug."""
    job = Job(mutant.workload, mutant.faults, mutant.seconds, mutant.name, mutant.impaired, damage=mutant.damage)
    return msgspec.structs.replace(job, recover=mutant.recover, short=mutant.short)


def hunt(mutant: Mutant, *, jobs: int) -> Report | None:
    """The report of the first seed that finds a planted bug. None if SEEDS_MAX seeds have not found the bug.

    The seed that is known to find the bug runs first, in this process.
    """
    job = job_of(mutant)
    known = one(mutant.seed, job)
    if mutant.is_found_by(known.failure):
        return known
    others = [seed for seed in range(SEEDS_MAX) if seed != mutant.seed]
    return next((report for report in many(others, job, jobs=jobs) if mutant.is_found_by(report.failure)), None)


class _Worker:
    """A process that runs one seed at a time."""

    def __init__(self, job: Job, hash_seed: int) -> None:
        environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
        command = [sys.executable, "-m", "tests.sim.runner"]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)
        self._send(msgspec.json.encode(job))

    def _send(self, line: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + b"\n")
        self._process.stdin.flush()

    def run(self, seed: int) -> Report:
        """Run a seed.

        Raises:
            RuntimeError: the process has died.
        """
        assert self._process.stdout is not None
        self._send(b"%d" % seed)
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the process that ran seed {seed} died with {self._process.wait()}")
        return msgspec.json.decode(line, type=Report)

    def end(self) -> None:
        """End the process."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.kill()
        self._process.wait()
        self._process.stdin.close()
        self._process.stdout.close()


def main() -> None:
    """The main function of a process that runs seeds. The process reads a job and then seeds, one per line, and writes
    a report as a line of JSON for each seed."""
    lines = iter(sys.stdin.buffer.readline, b"")
    job = msgspec.json.decode(next(lines), type=Job)
    for line in lines:
        sys.stdout.buffer.write(msgspec.json.encode(one(int(line), job)) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
