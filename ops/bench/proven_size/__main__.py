"""The command line, the kept data, and the order of the steps."""

import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Annotated, Final

from msgspec import Meta, Struct

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench import proven_size
from ops.bench.proven_size.observer import Observed, Observer
from ops.bench.proven_size.service import Service, WrongResultError
from ops.bench.proven_size.steps import READY_S, RECORDS_MIN, STEPS, Step, gets, load, pair_bytes
from ops.bench.published.conditions import OtherWork
from ops.bench.storage import data_files
from ops.cluster_tests.program import Log, Program, execute

SETTINGS: Final = {"schedule.scrub_interval_s": 0}
"""Otherwise the scrub that follows a crash would run beside the later steps."""


class Options(Struct, frozen=True):
    """Options of a run."""

    records: tuple[Annotated[int, Meta(ge=RECORDS_MIN)], ...] = (5_000_000, 50_000_000)
    steps: tuple[str, ...] = ()
    workers: Annotated[int, Meta(gt=0)] = 2
    sample_s: Annotated[float, Meta(gt=0)] = 180.0
    dir: str = ""
    resume: bool = False
    logs: str = ""


class Cost(Struct, frozen=True):
    """The results of one step. The times are extrapolated if only a `share` below 1 of its work was measured."""

    seconds: float
    cpu_us_per_record: float
    memory_mib: int
    p99_ms: float
    failed_calls: int
    share: float
    other_cores: float
    """The cores that other processes of the machine have used meanwhile."""


class Failure(Struct, frozen=True):
    """A `FailedCall` with its step. The step of a call between two steps is named "before" the later one."""

    records: int
    step: str
    call: str
    time: str
    after_s: float
    took_s: float
    cause: str


class Size(Struct, frozen=True):
    """The loaded table on the first node."""

    pair_bytes: float
    """The mean size of the key and the value of a record."""
    file_bytes: int
    regions: int


class Report(Struct, frozen=True):
    """The costs by the number of records and by step, the wrong results, and the small calls that have failed."""

    costs: dict[int, dict[str, Cost]]
    findings: list[str]
    failures: list[Failure] = []
    sizes: dict[int, Size] = {}
    workers: int = 0
    rounds: int = 1

    @property
    def passed(self) -> bool:
        """Whether all results were right."""
        return not self.findings

    @property
    def missed(self) -> list[str]:
        """One line for each wrong result."""
        return self.findings


def run(options: Options, *, log: Log) -> Report:
    """Measure each size. Raises ClusterError."""
    report = Report({records: {} for records in options.records}, [], workers=options.workers)
    with nullcontext(options.dir) if options.dir else TemporaryDirectory() as directory:
        for records in options.records:
            _measure_size(Path(directory) / str(records), records, options, report, log)
    log(table_of(report))
    return report


def _measure_size(directory: Path, records: int, options: Options, report: Report, log: Log) -> None:
    kept, work = directory / "loaded", directory / "work"
    if kept.exists() and not (options.resume and work.exists()):
        shutil.rmtree(work, ignore_errors=True)
        _copy(kept, work)

    with (
        _keeping_logs(work, options.logs, log),
        _cluster(work, options.workers) as cluster,
        nokv.Client(cluster.url) as db,
        closing(Observer(cluster.url)) as observer,
    ):
        service = Service(cluster, db, observer, records, options.sample_s)

        def end_period(name: str) -> Observed:
            observed = observer.take()
            for call in observed.failed_calls:
                report.failures.append(Failure(records, name, *call))
                log(f"a small call has failed: {report.failures[-1]}")
            return observed

        def measure(name: str, step: Step) -> None:
            with OtherWork() as other_work:
                end_period(f"before {name}")
                try:
                    share = step(service) or 1.0
                except (WrongResultError, nokv.NokvError) as error:
                    report.findings.append(f"{name} with {records:,} records: {error}")
                    log(report.findings[-1])
                    return
                finally:
                    observed = end_period(name)
            cost = report.costs[records][name] = _cost_of(observed, share, records, other_work.cores())
            log(f"{records:,} records, {name}: {cost}")

        if not kept.exists():
            measure("load", load)
            if report.findings:
                return
            if options.dir:
                _keep(cluster, kept)
                gets(service, 1)  # replaces the connection that the stop has ended
                observer.take()  # the calls during this stop belong to no step
        report.sizes[records] = _size_of(service)
        for name, step in STEPS.items():
            if name in options.steps or not options.steps:
                measure(name, step)
    if not report.findings:
        shutil.rmtree(work)


@contextmanager
def _cluster(directory: Path, workers: int) -> Iterator[LocalCluster]:
    """Run the first node, and the second one if it has joined in an earlier run."""
    cluster = LocalCluster(1, workers, data_dir=directory, fixed_layout=False, settings=SETTINGS)
    try:
        cluster.start()
        if any(directory.glob("node-joined-*")):
            cluster.join(timeout_s=READY_S)
        cluster.wait_ready(READY_S)
        yield cluster
    finally:
        cluster.stop()


@contextmanager
def _keeping_logs(work: Path, logs: str, log: Log) -> Iterator[None]:
    """After the block, copy the logs of the nodes to a new directory below `logs`, unless `logs` is empty."""
    if not logs:
        yield
        return
    Path(logs).mkdir(parents=True, exist_ok=True)
    kept = mkdtemp(prefix=time.strftime("%Y-%m-%dT%H%M%SZ-", time.gmtime()), dir=logs)
    try:
        yield
    finally:
        for path in work.glob("*.log"):
            shutil.copy(path, kept)
        log(f"the logs of the nodes are in {kept}")


def _size_of(service: Service) -> Size:
    return Size(pair_bytes(service), data_files.used_bytes(service.cluster), len(service.db.cluster.regions()))


def _cost_of(observed: Observed, share: float, records: int, other_cores: float) -> Cost:
    return Cost(
        seconds=round(observed.seconds / share, 2),
        cpu_us_per_record=round(observed.cpu_s / share / records * 1e6, 2),
        memory_mib=observed.memory_mib,
        p99_ms=round(observed.p99_ms, 1),
        failed_calls=len(observed.failed_calls),
        share=round(share, 3),
        other_cores=round(other_cores, 2),
    )


def _keep(cluster: LocalCluster, kept: Path) -> None:
    cluster.drain()
    unfinished = kept.with_suffix(".new")
    shutil.rmtree(unfinished, ignore_errors=True)
    _copy(cluster.data_root, unfinished)
    unfinished.rename(kept)
    cluster.start()
    cluster.wait_ready(READY_S)


def _copy(source: Path, target: Path) -> None:
    shutil.copytree(source, target)
    os.sync()  # otherwise the first checkpoint would wait for the whole copy


def table_of(report: Report) -> str:
    """One line for each step, with the sizes side by side."""
    lines = [
        " " * 12 + "".join(f"{f'{records:,} records':>36}" for records in report.costs),
        " " * 12 + f"{'s':>11} {'CPU':>8}{'MiB':>8}{'p99':>8}" * len(report.costs),
    ]
    for name in ("load", *STEPS):
        costs = [of_size.get(name) for of_size in report.costs.values()]
        if any(costs):
            lines.append(f"{name:12}{''.join(_cells(cost) if cost else ' ' * 36 for cost in costs)}")
    return "\n".join(lines)


def _cells(cost: Cost) -> str:
    mark = "*" if cost.share < 1 else " "
    return f"{cost.seconds:11.1f}{mark}{cost.cpu_us_per_record:8.1f}{cost.memory_mib:8}{cost.p99_ms:8.0f}"


ARGUMENTS: Final[dict[str, dict[str, object]]] = {
    "records": {"nargs": "+", "type": int},
    "steps": {"nargs": "+", "choices": list(STEPS), "help": "default: all"},
    "sample_s": {"help": "how long a step of more than ten minutes is measured; inf: no step is sampled"},
    "resume": {"help": "run the steps on the data of an interrupted run, which may have a second node"},
    "dir": {"help": "where the data are kept; default: a temporary directory"},
    "logs": {"help": "keep the logs of the nodes in a new directory below this one"},
}
PROGRAM: Final = Program("nokv.proven-size.v1", Options, run, proven_size.__doc__, ARGUMENTS)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.bench.proven_size", PROGRAM, sys.argv[1:]))
