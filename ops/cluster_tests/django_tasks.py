"""Tasks of Django run on three nodes, while `nokv_worker` processes and nodes are killed at random.

The tasks have mixed priorities. Some are delayed, some raise an exception, and a few kill their worker in each attempt.
The seed chooses the tasks and the faults, but not their timing. The program checks through `get_result`:

- Every task ends, so none stays READY or RUNNING.
- A result that was read during the faults is the same at the end.
- A return value belongs to the task's arguments and to its last attempt.
- A task fails only if it raises an exception, or has used all its attempts.

At the end, the queue must have no job left to run, and one outcome for each enqueue.
"""

import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import Empty, SimpleQueue
from random import Random
from threading import Event
from typing import Annotated, Final, Literal

from django.tasks import TaskResult, TaskResultStatus, task_backends
from django.tasks.exceptions import TaskResultDoesNotExist
from msgspec import Meta, Struct

import nokv
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.load import SHOWN
from ops.cluster_tests.program import Log, Program
from ops.django_project import Project
lazy from ops.django_project import tasks

MAX_ATTEMPTS: Final = 4
TTL_S: Final = 4
WORKER: Final = ("django", "nokv_worker", "--concurrency", "8", "--grace", "2", "--verbosity", "0")
PRODUCERS: Final = 8
"""Threads that enqueue."""
WORKER_FAULT_GAP_S: Final = (1.0, 4.0)
NODE_UP_S: Final = (3.0, 8.0)
NODE_DOWN_S: Final = (1.0, 5.0)
FAULTS_FACTOR_MAX: Final = 3
"""A slow machine enqueues for longer than `--seconds`. The faults end after this multiple of that time."""
POLL_S: Final = 0.05
END_S: Final = 180.0
"""How long the last enqueues may take, and then the last tasks, after the last fault."""


class Options(Struct, frozen=True):
    """The size of a run."""

    tasks: Annotated[int, Meta(ge=100)] = 20_000
    seconds: Annotated[float, Meta(ge=10)] = 60.0
    crashing: Annotated[int, Meta(ge=0, le=100)] = 3
    workers: Annotated[int, Meta(gt=0)] = 3
    seed: int = 0


class Report(Struct):
    """The counts of a run, and the number of faults of each kind.

    A task of a failed enqueue may exist. `repeated` tasks have succeeded after their first attempt, and `exhausted`
    tasks were interrupted in all attempts.
    """

    enqueued: int = 0
    failed_enqueues: int = 0
    outcomes: int = 0
    successful: int = 0
    repeated: int = 0
    raised: int = 0
    crashed: int = 0
    exhausted: int = 0
    read_during_faults: int = 0
    killed_workers: int = 0
    stopped_workers: int = 0
    killed_nodes: int = 0
    killed_leaders: int = 0
    faults: dict[str, int] = {}

    @property
    def passed(self) -> bool:
        """Whether tasks have run under faults, and every task has its one result."""
        return self.successful > 0 and self.killed_workers > 0 and self.killed_nodes > 0 and not self.faults


class Plan(Struct, frozen=True):
    """A task, which is enqueued `at_s` seconds after the start."""

    number: int
    kind: Literal["double", "refuse", "crash"]
    at_s: float = 0.0
    priority: int = 0
    delay_s: float = 0.0
    work_s: float = 0.0

    @property
    def args(self) -> list[float]:
        """The arguments of the task."""
        return [self.number, self.work_s] if self.kind == "double" else [self.number]


class Fault(Struct, frozen=True):
    """A broken promise."""

    kind: str
    detail: str


def plan_tasks(options: Options) -> list[Plan]:
    """The tasks of a run. A few tasks take long, so that most kills interrupt a task."""
    random = Random(options.seed)
    crashing = random.sample(range(options.tasks), options.crashing)
    plans = []
    for number in range(options.tasks):
        kind = "refuse" if random.random() < 0.02 else "double"
        plans.append(
            Plan(
                number,
                "crash" if number in crashing else kind,
                at_s=options.seconds * number / options.tasks,
                priority=random.choice((-100, -1, 0, 0, 0, 1, 100)),
                delay_s=random.uniform(0.1, 10) if random.random() < 0.05 else 0,
                work_s=0.3 if random.random() < 0.02 else 0,
            )
        )
    return plans


class Tasks:
    """Enqueues tasks and reads their results, in several threads. `results` has the first result of each task."""

    def __init__(self) -> None:
        self.plans: dict[str, Plan] = {}
        self.failed_enqueues: list[Plan] = []
        self.results: dict[str, TaskResult] = {}
        self.faults: list[Fault] = []
        self.stop = Event()
        self._unfinished: SimpleQueue[str] = SimpleQueue()
        self._began = time.monotonic()

    def enqueue(self, plans: Sequence[Plan]) -> None:
        """Enqueue each task at its time. A failed call is not repeated, because its task may exist."""
        for plan in plans:
            if self.stop.wait(self._began + plan.at_s - time.monotonic()):
                return
            run_after = datetime.now(UTC) + timedelta(seconds=plan.delay_s) if plan.delay_s else None
            task = getattr(tasks, plan.kind).using(priority=plan.priority, run_after=run_after)
            try:
                task_id = task.enqueue(*plan.args).id
            except nokv.NokvError:
                self.failed_enqueues.append(plan)
                continue
            if self.plans.setdefault(task_id, plan) is plan:
                self._unfinished.put(task_id)
            else:
                self.faults.append(Fault("same id", f"{plan} and {self.plans[task_id]} have the id {task_id}"))

    def observe(self) -> None:
        """Read the unfinished tasks in turn, until `stop` is set."""
        while not self.stop.is_set():
            try:
                task_id = self._unfinished.get(timeout=POLL_S)
            except Empty:
                continue
            try:
                result = task_backends["default"].get_result(task_id)
            except TaskResultDoesNotExist:
                self.faults.append(Fault("lost", f"{self.plans[task_id]} did not exist after its enqueue"))
                result = None
            except nokv.NokvError:
                result = None

            if result is not None and result.is_finished:
                self.results[task_id] = result
            else:
                self._unfinished.put(task_id)
                time.sleep(0.002)  # leaves CPU time to the workers


class Workers:
    """Worker processes, which are started again when they end."""

    def __init__(self, project: Project, count: int, log_path: Path) -> None:
        self.faults: list[Fault] = []
        self._project = project
        self._log_path = log_path
        self._processes = [project.start(WORKER, log_path) for _ in range(count)]
        self._stopped: set[subprocess.Popen[bytes]] = set()

    def send_signal(self, index: int, number: signal.Signals) -> None:
        """Send a signal to one worker."""
        self._processes[index].send_signal(number)
        if number == signal.SIGTERM:
            self._stopped.add(self._processes[index])

    def restart_ended(self) -> None:
        """Replace the workers that have ended. A worker must not end without a signal."""
        for index, process in enumerate(self._processes):
            if (code := process.poll()) is None:
                continue
            # SIGTERM kills a worker that has not installed its handler yet.
            if code != -signal.SIGKILL and not (process in self._stopped and code in (0, -signal.SIGTERM)):
                self.faults.append(Fault("worker ended", f"exit code {code}, see {self._log_path}"))
            self._processes[index] = self._project.start(WORKER, self._log_path)

    def close(self) -> None:
        """Kill all workers."""
        for process in self._processes:
            process.kill()
            process.wait()


def disturb_workers(workers: Workers, producers: Sequence[Future[None]], options: Options, report: Report) -> None:
    """Kill workers, and stop every fourth worker with SIGTERM instead, until all tasks are enqueued."""
    random = Random(f"workers {options.seed}")
    deadline = time.monotonic() + FAULTS_FACTOR_MAX * options.seconds
    while time.monotonic() < deadline and not all(producer.done() for producer in producers):
        until = time.monotonic() + random.uniform(*WORKER_FAULT_GAP_S)
        while time.monotonic() < until:
            time.sleep(POLL_S)
            workers.restart_ended()

        index = random.randrange(options.workers)
        if (report.killed_workers + report.stopped_workers) % 4 == 3:
            workers.send_signal(index, signal.SIGTERM)
            report.stopped_workers += 1
        else:
            workers.send_signal(index, signal.SIGKILL)
            report.killed_workers += 1


def disturb_nodes(cluster: LocalCluster, stop: Event, seed: int, report: Report, log: Log) -> None:
    """Kill and restart one node at a time, until `stop` is set. At least every second node is the queue's leader."""
    random = Random(f"nodes {seed}")
    while not stop.wait(random.uniform(*NODE_UP_S)):
        leader = next(route.leader_store for route in cluster.routes() if route.region.id)
        node = random.choice(cluster.nodes)
        if leader and report.killed_nodes % 2 == 0:
            node = cluster.node(leader)
        node.kill()
        report.killed_nodes += 1
        report.killed_leaders += node.store_id == leader
        log(f"killed node {node.store_id}; the queue's leader was node {leader}")

        time.sleep(random.uniform(*NODE_DOWN_S))
        node.start()
        cluster.wait_ready()


def apply_load(cluster: LocalCluster, project: Project, options: Options, report: Report, log: Log) -> Tasks:
    """Enqueue all tasks under faults, and wait until they have ended or END_S has passed."""
    plans = plan_tasks(options)
    load = Tasks()
    calm = Event()
    with (
        closing(Workers(project, options.workers, cluster.data_root / "workers.log")) as workers,
        ThreadPoolExecutor(PRODUCERS + 2) as pool,
    ):
        try:
            observer = pool.submit(load.observe)
            producers = [pool.submit(load.enqueue, plans[first::PRODUCERS]) for first in range(PRODUCERS)]
            nodes = pool.submit(disturb_nodes, cluster, calm, options.seed, report, log)
            disturb_workers(workers, producers, options, report)
            report.read_during_faults = len(load.results)
            calm.set()
            log(f"the faults end; {len(load.plans)} tasks are enqueued, and {len(load.results)} results are read")
            for thread in as_completed([*producers, nodes], END_S):
                thread.result()

            deadline = time.monotonic() + END_S
            while not observer.done() and time.monotonic() < deadline:
                if len(load.results) == len(load.plans) and not task_backends["default"].queue("default").size():
                    break
                time.sleep(POLL_S)
                workers.restart_ended()
        finally:
            calm.set()
            load.stop.set()
        observer.result()
    load.faults += workers.faults
    return load


def fault_of(plan: Plan, first: TaskResult | None, last: TaskResult) -> str | None:
    """The kind of fault in the last result of a task, or None. `first` is the first finished result that was read."""
    if not last.is_finished:
        return f"stays {last.status}"
    if first is not None and first != last:
        return "changed"
    if (last.task.name, last.args, last.task.priority) != (plan.kind, plan.args, plan.priority):
        return "wrong task"
    if not 1 <= last.attempts <= MAX_ATTEMPTS:
        return "wrong number of attempts"

    if last.status == TaskResultStatus.SUCCESSFUL:
        expected = {"doubled": 2 * plan.number, "attempt": last.attempts, "worker": last.worker_ids[-1]}
        return None if last.return_value == expected else "wrong return value"
    if not last.errors:
        return "failed without an error"
    return None if has_raised(plan, last) or last.attempts == MAX_ATTEMPTS else "failed too early"


def has_raised(plan: Plan, result: TaskResult) -> bool:
    """Whether the last error of a task is its own exception."""
    return any(f"ValueError: task {plan.number} is refused" in error.traceback for error in result.errors[-1:])


def check_results(load: Tasks, report: Report) -> Iterator[Fault]:
    """Read every result again, and count how the tasks have ended."""
    for task_id, plan in load.plans.items():
        try:
            result = task_backends["default"].get_result(task_id)
        except TaskResultDoesNotExist:
            yield Fault("lost", f"{plan} does not exist")
            continue

        first = load.results.get(task_id)
        if kind := fault_of(plan, first, result):
            yield Fault(kind, f"{plan}\n  first: {first}\n  last: {result}")
        elif result.status == TaskResultStatus.SUCCESSFUL:
            report.successful += 1
            report.repeated += result.attempts > 1
        elif has_raised(plan, result):
            report.raised += 1
        elif plan.kind == "crash":
            report.crashed += 1
        else:
            report.exhausted += 1


def check_queue(report: Report) -> Iterator[Fault]:
    """Check that the queue has no job left to run, and one outcome for each enqueue."""
    queue = task_backends["default"].queue("default")
    stats = queue.stats()
    if stats.ready or stats.running or stats.delayed:
        yield Fault("jobs left", str(stats))

    report.outcomes = len(queue.jobs("finished")) + len(queue.jobs("cancelled")) + stats.dead
    if not report.enqueued <= report.outcomes <= report.enqueued + report.failed_enqueues:
        yield Fault("wrong number of outcomes", f"{report.outcomes} for {report.enqueued} enqueues")


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. This configures Django, so a process can call it only once. Raises ClusterError."""
    report = Report()
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster:
        project = Project(cluster.url, {"ttl": TTL_S, "max_attempts": MAX_ATTEMPTS})
        project.set_up()
        load = apply_load(cluster, project, options, report, log)
        report.enqueued = len(load.plans)
        report.failed_enqueues = len(load.failed_enqueues)

        faults = [*load.faults, *check_results(load, report), *check_queue(report)]
        faults += [Fault("node log", line) for line in cluster.complaints()]
        counts: Counter[str] = Counter()
        for fault in faults:
            counts[fault.kind] += 1
            if counts[fault.kind] <= SHOWN:
                log(f"{fault.kind}: {fault.detail}")
        report.faults = dict(counts)
        if faults:
            cluster.keep_data()
            log(f"data and logs are kept in {cluster.data_root}")
    return report


PROGRAM: Final = Program(
    "nokv.django-tasks.v1",
    Options,
    run,
    __doc__,
    {
        "seconds": {"help": "the tasks are enqueued over at least this time, and faults occur meanwhile"},
        "crashing": {"help": "tasks that kill their worker"},
        "workers": {"help": "worker processes"},
    },
)
