"""The command `./run sim`: runs many seeds, repeats one seed, or checks that the simulator finds planted bugs. The
exit code 3 means that a check has failed."""

import argparse
import os
import shlex
import sys
import time
from collections import Counter

from nokv.proto.formats import NEWEST_FORMAT, SERVING_FORMAT
from nokv.runtime.variant import variant
from tests.sim.faults import FAULTS, kinds_of
from tests.sim.impairments.kinds import IMPAIRMENTS, impairments_of
from tests.sim.mutants import MUTANTS
from tests.sim.mutants.kinds import store_seed
from tests.sim.options import SECONDS
from tests.sim.runner import Job, hunt, many, one
from tests.sim.scaling import LOADS
from tests.sim.world import Report

EXIT_FAILED = 3


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="./run sim", description=__doc__)
    parser.add_argument(
        "--seeds", metavar="A:B", help="seeds A to B - 1, or one seed: default 0:100, and 0 with --load"
    )
    parser.add_argument("--minutes", type=float, default=0.0, help="begin no new seed after this time")
    parser.add_argument("--workload", default="", metavar="NAMES", help="workloads to choose from, with commas")
    parser.add_argument("--faults", default="all", help="groups and names to choose from: " + ", ".join(FAULTS))
    parser.add_argument(
        "--impair",
        default="",
        metavar="NAMES",
        help='instead of faults: each seed impairs one store or link for a long time ("all", or some of '
        + f"{', '.join(IMPAIRMENTS)}), and every region must accept writes meanwhile",
    )
    parser.add_argument(
        "--load",
        default="",
        choices=LOADS,
        help="instead of faults: 5 nodes with 8 workers each must spread this load, and merge their regions afterwards",
    )
    parser.add_argument("--recover", action="store_true", help="lose a majority of the nodes, and recover the others")
    parser.add_argument("--short", action="store_true", help="small clusters and few operations, for many seeds")
    parser.add_argument("--dying", action="store_true", help="short runs whose clients die at each step of a commit")
    parser.add_argument("--damage", action="store_true", help="also damage the files of workers on one to three nodes")
    formats = range(SERVING_FORMAT, NEWEST_FORMAT + 1)
    parser.add_argument("--format", type=int, default=0, choices=formats, help="the data format of all seeds")
    parser.add_argument("--seconds", type=int, default=SECONDS, help="virtual seconds until the faults end")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="number of processes")
    parser.add_argument("--hash-seed", type=int, default=0, help="PYTHONHASHSEED of these processes")
    parser.add_argument("--trace", action="store_true", help="show every event of one seed")
    parser.add_argument("--quiet", action="store_true", help="show only failed seeds and the summary")
    parser.add_argument("--mutant", default="", help="plant this bug: " + ", ".join(MUTANTS))
    parser.add_argument(
        "--mutants", nargs="*", metavar="NAME", choices=MUTANTS, help="search for these planted bugs, or all"
    )
    parser.add_argument("--renew", action="store_true", help="with --mutants: replace the seeds that miss their bugs")
    arguments = parser.parse_args()
    if (arguments.mutant or arguments.mutants is not None) and variant() == "compiled":
        parser.error("planted bugs need pure Python modules; these are compiled")
    if arguments.load and arguments.format:
        parser.error("--load has a fixed data format; omit --format")
    if arguments.damage and arguments.format:
        parser.error("--damage has a fixed data format; omit --format")
    first, _, end = (arguments.seeds or ("0" if arguments.load else "0:100")).partition(":")
    seeds = range(int(first), int(end) if end else int(first) + 1)
    kinds_of(arguments.faults)
    impairments_of(arguments.impair)
    job = Job(
        arguments.workload,
        arguments.faults,
        arguments.seconds,
        arguments.mutant,
        arguments.impair,
        arguments.load,
        arguments.recover,
        arguments.short,
        arguments.dying,
        arguments.format,
        arguments.damage,
    )
    if arguments.mutants is not None:
        return find_mutants(arguments.mutants or list(MUTANTS), arguments.jobs, renews=arguments.renew)
    if arguments.trace:
        report = one(seeds[0], job, trace=True)
        print(report.describe())
        print(report.failure)
        return EXIT_FAILED if report.failure else 0
    return run_many(seeds, job, arguments)


def run_many(seeds: range, job: Job, arguments: argparse.Namespace) -> int:
    """Run seeds, print a line for each, and a summary."""
    began, reports = time.monotonic(), []
    for report in many(seeds, job, jobs=arguments.jobs, hash_seed=arguments.hash_seed, minutes=arguments.minutes):
        reports.append(report)
        if report.failure or not arguments.quiet:
            print(report.describe(), flush=True)
        if report.failure:
            print(f"  replay: {replay(report.seed, job)}", flush=True)
    print(summary(reports, time.monotonic() - began))
    return EXIT_FAILED if any(report.failure for report in reports) else 0


def find_mutants(names: list[str], jobs: int, *, renews: bool) -> int:
    """Search for planted bugs, and print the seed that finds each. A stale seed is a failure unless it is renewed."""
    missed, stale = [], []
    for name in names:
        began, report = time.monotonic(), hunt(MUTANTS[name], jobs=jobs)
        found = f"seed {report.seed}: {report.failure.splitlines()[-1]}" if report else "NOT FOUND"
        print(f"{name}: {found[:150]} ({time.monotonic() - began:.0f} s)", flush=True)
        if report is None:
            missed.append(name)
        elif renews:
            store_seed(name, report.seed)
        elif report.seed != MUTANTS[name].seed:
            stale.append(name)

    print(f"{len(names) - len(missed)} of {len(names)} found")
    if stale:
        print(f"their recorded seeds miss some bugs: run ./run sim --mutants {' '.join(stale)} --renew")
    return EXIT_FAILED if missed or stale else 0


def replay(seed: int, job: Job) -> str:
    """The command that repeats a seed and prints every event."""
    words = [f"./run sim --seeds {seed} --trace"]
    if job.workload:
        words.append(f"--workload {job.workload}")
    if job.faults != "all":
        words.append(f"--faults {shlex.quote(job.faults)}")
    if job.impaired:
        words.append(f"--impair {job.impaired}")
    if job.load:
        words.append(f"--load {job.load}")
    if job.recover:
        words.append("--recover")
    if job.short:
        words.append("--short")
    if job.damage:
        words.append("--damage")
    if job.dying:
        words.append("--dying")
    if job.data_format:
        words.append(f"--format {job.data_format}")
    if job.mutant:
        words.append(f"--mutant {job.mutant}")
    if job.seconds != SECONDS:
        words.append(f"--seconds {job.seconds}")
    return " ".join(words)


def deaths_by_step(reports: list[Report]) -> list[str]:
    """One line for each request of a commit, with the deaths at its steps. 0: all clients have survived the step."""
    deaths: Counter[str] = Counter()
    for report in reports:
        deaths.update(report.deaths)
    requests: dict[str, list[str]] = {}
    for step, count in sorted(deaths.items()):
        request, _, moment = step.partition(": ")
        requests.setdefault(request, []).append(f"{moment}={count}")
    return [f"deaths in {request}: {' '.join(counts)}" for request, counts in requests.items()]


def summary(reports: list[Report], wall_s: float) -> str:
    """A summary of all runs: simulated time, numbers of operations and numbers of faults."""
    faults: Counter[str] = Counter()
    for report in reports:
        faults.update(report.faults)
    operations = sum(report.operations for report in reports)
    succeeded = sum(report.succeeded for report in reports)
    virtual_s = sum(report.virtual_us for report in reports) / 1e6
    failed = [report.seed for report in reports if report.failure]
    void = [report.seed for report in reports if report.void and not report.failure]
    lines = [
        f"{len(reports)} seeds, {virtual_s / 3600:.2f} cluster-hours in {wall_s:.0f} s, {operations} operations, "
        f"{succeeded} succeeded, {sum(faults.values())} faults, {sum(report.compared for report in reports)} replicas "
        f"compared",
        "faults: " + " ".join(f"{name}={count}" for name, count in sorted(faults.items())),
        *deaths_by_step(reports),
        f"{len(failed)} failed {failed[:20]}, {len(void)} void {void[:20]}",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
