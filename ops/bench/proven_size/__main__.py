"""The command line, the kept data, and the order of the steps."""

import shutil
import sys
import time
from contextlib import closing, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final

from msgspec import Meta, Struct

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench import proven_size
from ops.bench.proven_size.observer import Observer
from ops.bench.proven_size.steps import RECORDS_MIN, STEPS, TIMEOUT_S, Service, Step, WrongResultError, load
from ops.cluster_tests.program import Log, Program, execute


class Options(Struct, frozen=True):
    """Options of a run."""

    records: tuple[Annotated[int, Meta(ge=RECORDS_MIN)], ...] = (5_000_000, 50_000_000)
    steps: tuple[str, ...] = ()
    workers: Annotated[int, Meta(gt=0)] = 2
    dir: str = ""


class Cost(Struct, frozen=True):
    """The results of one step."""

    seconds: float
    memory_mib: int
    p99_ms: float
    failed_calls: int


class Report(Struct, frozen=True):
    """The costs by the number of records and by step, and the wrong results."""

    costs: dict[int, dict[str, Cost]]
    findings: list[str]

    @property
    def passed(self) -> bool:
        """Whether all results were right."""
        return not self.findings


def run(options: Options, *, log: Log) -> Report:
    """Measure each size. Raises ClusterError."""
    report = Report({records: {} for records in options.records}, [])
    with nullcontext(options.dir) if options.dir else TemporaryDirectory() as directory:
        for records in options.records:
            _measure_size(Path(directory) / str(records), records, options, report, log)
    log(table_of(report))
    return report


def _measure_size(directory: Path, records: int, options: Options, report: Report, log: Log) -> None:
    kept, work = directory / "loaded", directory / "work"
    if kept.exists():
        shutil.rmtree(work, ignore_errors=True)
        shutil.copytree(kept, work)

    with (
        LocalCluster(1, options.workers, data_dir=work, fixed_layout=False) as cluster,
        nokv.Client(cluster.url, timeout=TIMEOUT_S, txn_timeout=TIMEOUT_S) as db,
        closing(Observer(cluster.url)) as observer,
    ):
        service = Service(cluster, db, records)

        def measure(name: str, step: Step) -> None:
            observer.take()
            began_s = time.monotonic()
            try:
                step(service)
            except WrongResultError as error:
                report.findings.append(f"{name} with {records:,} records: {error}")
            cost = report.costs[records][name] = Cost(round(time.monotonic() - began_s, 2), *observer.take())
            log(f"{records:,} records, {name}: {cost}")

        if not kept.exists():
            measure("load", load)
            if options.dir:
                _keep(cluster, kept)
        for name, step in STEPS.items():
            if name in options.steps or not options.steps:
                measure(name, step)
    shutil.rmtree(work)


def _keep(cluster: LocalCluster, kept: Path) -> None:
    cluster.drain()
    unfinished = kept.with_suffix(".new")
    shutil.rmtree(unfinished, ignore_errors=True)
    shutil.copytree(cluster.data_root, unfinished)
    unfinished.rename(kept)
    cluster.start()
    cluster.wait_ready(TIMEOUT_S)


def table_of(report: Report) -> str:
    """One line for each step, with the sizes side by side."""
    lines = [
        " " * 12 + "".join(f"{f'{records:,} records':>28}" for records in report.costs),
        " " * 12 + f"{'s':>12}{'MiB':>8}{'p99':>8}" * len(report.costs),
    ]
    for name in ("load", *STEPS):
        costs = [of_size.get(name) for of_size in report.costs.values()]
        cells = [f"{one.seconds:12.1f}{one.memory_mib:8}{one.p99_ms:8.0f}" if one else " " * 28 for one in costs]
        if any(costs):
            lines.append(f"{name:12}{''.join(cells)}")
    return "\n".join(lines)


ARGUMENTS: Final = {
    "records": {"nargs": "+", "type": int},
    "steps": {"nargs": "+", "choices": list(STEPS), "help": "default: all"},
    "dir": {"help": "where the data are kept; default: a temporary directory"},
}
PROGRAM: Final = Program("nokv.proven-size.v1", Options, run, proven_size.__doc__, ARGUMENTS)

if __name__ == "__main__":
    sys.exit(execute("python -m ops.bench.proven_size", PROGRAM, sys.argv[1:]))
