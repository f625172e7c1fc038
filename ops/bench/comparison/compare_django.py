"""`./run bench --compare django`: compares the task queues of one Django project, on this machine.

    NoKV             one node, and `nokv_worker` with one thread and with --concurrency threads
    django-tasks-db  PostgreSQL with persistent connections, and `db_worker`
    Celery           Redis with `appendfsync always` as broker and result back end, and late acknowledgements

All queues sync every write, store every result, and have the same number of worker processes. Each round measures one
queue after the other with a new server, in a changing order. Every result is read and checked.

    enqueues  One process enqueues a backlog, one task after the other, while no worker runs.
    finished  The workers drain this backlog. The time begins when every worker has started a task.
    delay     From the call of `enqueue` to the start of the task, for about ten tasks per second.

`db_worker` polls, so its delay is measured with its default interval of 1 s and with --interval. The starts of its
workers are spread over the interval, which gives the shortest delay.

The limits compare NoKV with --concurrency threads to django-tasks-db with its default interval: at least as many
finished tasks, and at most a tenth of the median delay. Ratios are medians of the ratios in the same round.

Needs PostgreSQL's server programs, redis-server, and the libraries of the extra `bench`.
"""

import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from importlib import metadata
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated, Final

from msgspec import Meta, Struct, structs, to_builtins

from ops.bench.comparison.rounds import MissingError
from ops.bench.published.markdown import number
from ops.bench.published.tables import django_tasks
from ops.bench.systems import postgres_cluster, task_queues
from ops.bench.systems.task_queues import Stamp
from ops.cluster_tests.program import Log, Program, Skipped, execute
from ops.django_project import Project

FINISHED_RATIO_MIN: Final = 1.0
DELAY_RATIO_MAX: Final = 0.1
DEFAULT_INTERVAL_S: Final = 1.0
"""The default of `db_worker --interval`."""
QUICK: Final = {"rounds": 1, "tasks": 1500, "idle_tasks": 15}
LIBRARIES: Final = ("Django", "django-tasks-db", "psycopg", "celery")

type Count = Annotated[int, Meta(gt=0)]


class Options(Struct, frozen=True):
    """The size of a run."""

    rounds: Count = 3
    tasks: Annotated[int, Meta(ge=100)] = 2500
    idle_tasks: Count = 30
    processes: Count = 2
    concurrency: Annotated[int, Meta(gt=1)] = 16
    interval: Annotated[float, Meta(gt=0)] = 0.1
    quick: bool = False


class Setup(Struct, frozen=True):
    """A task queue with the arguments of `python -m` for one worker process. `poll_s` is 0 if it does not poll."""

    title: str
    server: Callable[[], AbstractContextManager[str]]
    worker: str
    poll_s: float = 0.0
    only_delay: bool = False


class Sample(Struct, frozen=True):
    """The results of one setup. The throughputs are None if only the delay is measured."""

    enqueues_per_s: float | None
    finished_per_s: float | None
    delay_p50_ms: float
    delay_max_ms: float


class Report(Struct, frozen=True):
    """The samples and their medians by the titles of the setups, and the ratios of NoKV to each other queue."""

    about: str
    rounds: int
    options: Options
    samples: dict[str, list[Sample]]
    medians: dict[str, Sample]
    ratios: dict[str, dict[str, Sample]]
    missed: list[str]

    @property
    def passed(self) -> bool:
        """Whether NoKV keeps its limits."""
        return not self.missed


def nokv_setup(threads: int) -> Setup:
    """NoKV with this many threads in each worker."""
    worker = f"django nokv_worker --concurrency {threads} --verbosity 0"
    return Setup(f"NoKV, concurrency {threads}", task_queues.nokv_server, worker)


def database_setup(interval_s: float, *, only_delay: bool = False) -> Setup:
    """django-tasks-db with this poll interval."""
    worker = f"django db_worker --interval {interval_s} --no-startup-delay --no-reload --verbosity 0"
    title = f"django-tasks-db, interval {interval_s:g} s"
    return Setup(title, task_queues.postgres_server, worker, interval_s, only_delay)


CELERY: Final = Setup(
    "Celery",
    task_queues.redis_server,
    "celery --app ops.django_project.celery_app worker --pool solo --concurrency 1 --loglevel ERROR "
    "--without-mingle --without-gossip --without-heartbeat",
)
"""The pool `solo` runs tasks in the worker's own process, as the other queues do. It is the fastest for short tasks."""


@contextmanager
def running_workers(project: Project, setup: Setup, count: int, *, gap_s: float = 0.0) -> Iterator[None]:
    """Run worker processes, which start `gap_s` after each other. An exception gets their output as a note."""
    workers: list[subprocess.Popen[bytes]] = []
    with tempfile.NamedTemporaryFile() as log:
        try:
            for _ in range(count):
                workers.append(project.start(setup.worker.split(), Path(log.name)))
                time.sleep(gap_s)
            yield
            # A killed worker of NoKV would keep its place among the waiting workers, and delay the next tasks.
            for worker in workers:
                worker.terminate()
            for worker in workers:
                worker.wait(task_queues.WAIT_S)
        except Exception as error:
            error.add_note(f"output of the workers of {setup.title}:\n{log.read().decode(errors='replace')[-4000:]}")
            raise
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()


def drain_rate(stamps: Sequence[Stamp], processes: int) -> float:
    """Tasks per second while all worker processes were at work. A worker starts a task only when an earlier task has
    ended, so it finishes tasks as fast as it starts them.

    Raises:
        RuntimeError: most of the backlog was finished before all workers had started.
    """
    first_starts: dict[int, float] = {}
    for stamp in sorted(stamps, key=lambda stamp: stamp.started):
        first_starts.setdefault(stamp.pid, stamp.started)
    began = max(first_starts.values())

    starts = [stamp.started for stamp in stamps if stamp.started > began]
    if len(first_starts) < processes or len(starts) < len(stamps) / 4:
        raise RuntimeError(f"most of the {len(stamps)} tasks were finished before all workers ran: raise --tasks")
    return len(starts) / (max(starts) - began)


def measure(setup: Setup, options: Options, seed: int) -> Sample:
    """Measure one setup with a new server."""
    enqueues_per_s = finished_per_s = None
    with setup.server() as url:
        project = Project(url)
        with ProcessPoolExecutor(1, get_context("spawn"), project.set_up) as client:
            client.submit(task_queues.migrate).result()

            if not setup.only_delay:
                ids, enqueues_per_s = client.submit(task_queues.fill, options.tasks).result()
                with running_workers(project, setup, options.processes):
                    finished_per_s = drain_rate(client.submit(task_queues.collect, ids).result(), options.processes)

            # Workers that have drained a backlog together would poll at the same moments, so these are new ones.
            with running_workers(project, setup, options.processes, gap_s=setup.poll_s / options.processes):
                delays = client.submit(task_queues.idle_delays, options.idle_tasks, options.processes, seed).result()
    return Sample(enqueues_per_s, finished_per_s, 1000 * statistics.median(delays), 1000 * max(delays))


def median(samples: Sequence[Sample]) -> Sample:
    """The median of each result."""
    columns = zip(*map(structs.astuple, samples), strict=True)
    return Sample(*(None if None in column else statistics.median(column) for column in columns))


def ratio(own: Sample, other: Sample) -> Sample:
    """Each result of `own`, divided by that of `other`."""
    pairs = zip(structs.astuple(own), structs.astuple(other), strict=True)
    return Sample(*(None if divisor is None else value / divisor for value, divisor in pairs))


def median_ratio(own: Sequence[Sample], other: Sequence[Sample]) -> Sample:
    """The medians of the ratios in the same round."""
    return median(list(map(ratio, own, other, strict=True)))


def missed_limits(ratios: Sample) -> list[str]:
    """One line for each missed limit, from the ratios to django-tasks-db."""
    assert ratios.finished_per_s is not None
    missed = []
    if ratios.finished_per_s < FINISHED_RATIO_MIN:
        missed.append(f"finished tasks: {ratios.finished_per_s:.2f} of django-tasks-db, below {FINISHED_RATIO_MIN:g}")
    if ratios.delay_p50_ms > DELAY_RATIO_MAX:
        missed.append(f"delay: {ratios.delay_p50_ms:.2f} of django-tasks-db, above {DELAY_RATIO_MAX:g}")
    return missed


def cells(sample: Sample) -> list[str]:
    """The results as the cells of a table."""
    return ["" if value is None else number(value) for value in structs.astuple(sample)]


def versions() -> str:
    """The versions of the other systems. Raises Skipped if a system is not installed."""
    if shutil.which("redis-server") is None:
        raise Skipped("redis-server is missing: install the package redis-server")
    try:
        postgres = postgres_cluster.version(postgres_cluster.find_programs())
        libraries = [f"{name} {metadata.version(name)}" for name in LIBRARIES]
    except MissingError as error:
        raise Skipped(str(error)) from None
    except metadata.PackageNotFoundError as error:
        raise Skipped(f"{error.name} is missing: run {sys.executable} -m pip install -e '.[dev,bench]'") from None
    redis = subprocess.check_output(["redis-server", "--version"], text=True).partition("v=")[2].split()[0]
    return ", ".join([*libraries, postgres, f"Redis {redis}"])


def run(options: Options, *, log: Log) -> Report:
    """Measure all setups in interleaved rounds."""
    about = versions()
    if options.quick:
        options = structs.replace(options, **QUICK)
    threaded = nokv_setup(options.concurrency)
    database = database_setup(DEFAULT_INTERVAL_S)
    ours = [nokv_setup(1), threaded]
    others = [database, CELERY]
    if options.interval != DEFAULT_INTERVAL_S:
        others.insert(1, database_setup(options.interval, only_delay=True))

    setups = ours + others
    samples: dict[str, list[Sample]] = {setup.title: [] for setup in setups}
    for at in range(options.rounds):
        for setup in reversed(setups) if at % 2 else setups:
            sample = measure(setup, options, seed=at)
            samples[setup.title].append(sample)
            log(f"round {at + 1}, {setup.title}: {' | '.join(cells(sample))}")

    medians = {title: median(rounds) for title, rounds in samples.items()}
    ratios = {
        own.title: {other.title: median_ratio(samples[own.title], samples[other.title]) for other in others}
        for own in ours
    }
    missed = missed_limits(ratios[threaded.title][database.title])
    report = Report(about, options.rounds, options, samples, medians, ratios, missed)
    log("\n".join(["", django_tasks(to_builtins(report)), *missed]))
    return report


PROGRAM: Final = Program(
    "nokv.compare-django.v1",
    Options,
    run,
    __doc__,
    {
        "tasks": {"help": "tasks in the backlog"},
        "idle_tasks": {"help": "tasks whose delay is measured"},
        "processes": {"help": "worker processes of each queue"},
        "concurrency": {"help": "threads of each worker of NoKV"},
        "interval": {"help": "seconds of the second poll interval of django-tasks-db"},
        "quick": {"help": "one short round, instead of --rounds, --tasks and --idle-tasks"},
    },
)

if __name__ == "__main__":
    sys.exit(execute("./run bench --compare django", PROGRAM, sys.argv[1:]))
