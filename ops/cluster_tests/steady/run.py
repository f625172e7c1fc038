"""Checks that costs do not grow with time while the load and the size of the data are constant.

Three nodes with one worker each and default settings serve a table with two indexes, a queue, and Celery through a
gateway. The rates are fixed, and need about half a slow core in total. A Celery task counts as one call. Each minute,
a line shows CPU time, memory and disk space by kind of process or directory.

The run passes if no call fails, all answers are correct, no process ends, the load is delivered, and the replicas are
equal at the end. In the last 10 minutes, the mean CPU time per call, memory and disk space of the servers (nodes and
gateway together) may be at most 1.2 times those of minutes 20 to 30. A run of less than 40 minutes does not compare
the costs. Other work on the machine changes the CPU time per call.
"""

import os
import sys
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path
from threading import Event
from typing import Annotated, Final

import psutil
from msgspec import Meta, Struct

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import KINDS
from ops.bench.comparison.cpu_time import cpu_seconds
from ops.cluster_tests.load import unequal_regions
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of
from ops.cluster_tests.steady import costs, tasks
from ops.cluster_tests.steady.loads import TIMEOUT_S, CeleryLoad, Load, QueueLoad, TableLoad
from ops.redis_programs.servers import gateway, running

ROOT: Final = Path(__file__).resolve().parents[3]

Processes = Mapping[str, Sequence[int]]
"""Process ids by kind."""


class Options(Struct, frozen=True):
    """Options of a run."""

    minutes: Annotated[int, Meta(ge=1)] = 45
    delivered: Annotated[float, Meta(ge=0, le=1)] = 0.95
    settings: tuple[str, ...] = ()


class Report(Struct):
    """The result of a run."""

    minutes: list[costs.Minute]
    ratios: dict[str, dict[str, float]]
    missed: list[str]

    @property
    def passed(self) -> bool:
        """Whether the run was correct and within its limits."""
        return not self.missed


@contextmanager
def application(cluster: LocalCluster) -> Iterator[tuple[list[Load], Processes]]:
    """Run the gateway and Celery's worker, and write the initial data. Yields the loads and all processes."""
    others = psutil.Process().children()
    with gateway(cluster.url, cluster.run_root) as port, nokv.Client(cluster.url, timeout=TIMEOUT_S) as db:
        (gateway_process,) = set(psutil.Process().children()).difference(others)
        url = f"redis://127.0.0.1:{port}/0"
        command = [sys.executable, "-m", "celery", "-A", tasks.__name__, "--broker", url, "--result-backend", url]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        with running([*command, "worker", "--concurrency=2"], cluster.run_root / "celery.log", environment) as celery:
            loads = [TableLoad(db), QueueLoad(db), CeleryLoad(url)]
            processes = {
                **{kind: [child.pid for node in cluster.nodes for child in node.children(kind)] for kind in KINDS},
                "supervisor": [node.pid for node in cluster.nodes],
                "gateway": _with_children(gateway_process.pid),
                "client": [os.getpid()],
                "celery": _with_children(celery.pid),
            }
            yield loads, processes


def _with_children(pid: int) -> list[int]:
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def measure_minute(loads: Mapping[Future[None], Load], processes: Processes, data_root: Path) -> costs.Minute:
    """Measure for a minute, or until a load fails. Raises OSError or psutil.NoSuchProcess if a process has ended."""
    began = time.monotonic()
    steps_before = {load: load.steps for load in loads.values()}
    cpu_before = {kind: sum(map(cpu_seconds, pids)) for kind, pids in processes.items()}
    wait(loads, timeout=60, return_when=FIRST_COMPLETED)
    seconds = time.monotonic() - began
    steps = {load: load.steps - before for load, before in steps_before.items()}
    cpu_s = {kind: sum(map(cpu_seconds, pids)) - cpu_before[kind] for kind, pids in processes.items()}
    calls = sum(count * load.calls_per_step for load, count in steps.items())
    return costs.Minute(
        calls,
        sum(cpu_s.values()) / seconds,
        {load.name: count / (load.steps_per_s * seconds) for load, count in steps.items()},
        {
            "cpu_us_per_call": costs.with_sum({kind: used * 1e6 / max(calls, 1) for kind, used in cpu_s.items()}),
            "rss_mib": costs.with_sum(costs.memory_mib(processes)),
            "disk_mib": costs.with_sum(costs.disk_mib(data_root)),
        },
    )


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    minutes: list[costs.Minute] = []
    missed, stop = [], Event()
    with LocalCluster(nodes=3, fixed_layout=False, settings=settings_of(options.settings)) as cluster:
        log(f"{cluster.url} has its data and logs in {cluster.data_root}")
        with application(cluster) as (loads, processes), ThreadPoolExecutor(len(loads)) as threads:
            try:
                started = {threads.submit(load.run, stop): load for load in loads}
                while len(minutes) < options.minutes and not any(future.done() for future in started):
                    minutes.append(measure_minute(started, processes, cluster.data_root))
                    log(f"minute {len(minutes):2}: {minutes[-1].describe()}")
            except (OSError, psutil.NoSuchProcess) as error:
                raise ClusterError(f"a process has ended: {error}\n{cluster.log_tails()}") from error
            finally:
                stop.set()
        for future, load in started.items():
            if failure := future.exception():
                log("".join(traceback.format_exception(failure)) + cluster.log_tails())
                missed.append(f"{load.name} failed after {load.steps} steps: {failure!r}")
        missed += unequal_regions(cluster)
    report = Report(minutes, costs.ratios_of(minutes), missed + costs.missed_limits(minutes, options.delivered))
    for resource, ratios in report.ratios.items():
        log(f"ratios of {resource}: {' '.join(f'{kind} {ratio:.2f}' for kind, ratio in ratios.items())}")
    if not report.ratios:
        log(f"the costs are not compared, because the run is shorter than {costs.MINUTES_MIN} minutes")
    log("\n".join(report.missed) or "passed")
    return report


PROGRAM: Final = Program(
    "nokv.steady/1",
    Options,
    run,
    __doc__,
    {"delivered": {"help": "the share of its planned calls that each load must make"}, "settings": SETTINGS},
)
