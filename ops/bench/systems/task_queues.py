"""The task queues of `./run bench --compare django`: their servers, and the load of the process that enqueues.

The functions from `migrate` on run in a process that has called `Project.set_up`.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from django.conf import settings
from django.core.management import call_command
from django.db import connection

from nokv.testing.cluster import LocalCluster
from ops.bench.gateway.redis_servers import durable_redis
from ops.bench.systems.postgres_cluster import PostgresCluster, find_programs
lazy from ops.django_project import celery_app, tasks

WAIT_S: Final = 120.0
"""Longest time that a result, or the start of the workers, may take."""
POLL_S: Final = 0.1
"""The pause between two reads of a missing result. It is no part of a measured time."""
GAP_S: Final = (0.05, 0.15)
"""The range of the pauses between two tasks of an idle system."""


class Stamp(NamedTuple):
    """The result of a task."""

    number: int
    pid: int
    started: float


@contextmanager
def nokv_server() -> Iterator[str]:
    """Run one node with default settings, and yield its URL."""
    with LocalCluster(nodes=1, fixed_layout=False) as cluster:
        yield cluster.url


@contextmanager
def postgres_server() -> Iterator[str]:
    """Run PostgreSQL with default settings, and yield its URL."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = PostgresCluster(find_programs(), Path(directory), nodes=1)
        try:
            cluster.start()
            yield cluster.url
        finally:
            cluster.stop()


@contextmanager
def redis_server() -> Iterator[str]:
    """Run a Redis that syncs each write, and yield its URL."""
    with durable_redis() as port:
        yield f"redis://127.0.0.1:{port}"


def migrate() -> None:
    """Create the tables, if the task queue has any."""
    if _uses_sql():
        call_command("migrate", verbosity=0)


def fill(count: int) -> tuple[list[str], float]:
    """Enqueue tasks one after the other. Returns their ids, and the enqueues per second."""
    ids = [_enqueue(0)]  # opens the connection
    began = time.monotonic()
    ids += map(_enqueue, range(1, count))
    per_s = (count - 1) / (time.monotonic() - began)

    if _uses_sql():
        # Autovacuum does this within a minute. Until then, the planner may sort the whole backlog for each task.
        with connection.cursor() as cursor:
            cursor.execute("ANALYZE")
    return ids, per_s


def collect(ids: Sequence[str]) -> list[Stamp]:
    """Wait for the results of tasks that have the arguments 0, 1, 2 and so on.

    Raises:
        RuntimeError: a result is missing or wrong.
    """
    _wait(ids[-1])  # reading the other results earlier would take CPU time from the workers
    stamps = [_wait(task_id) for task_id in ids]
    for number, stamp in enumerate(stamps):
        if stamp.number != number:
            raise RuntimeError(f"task {number} has the result of task {stamp.number}")
    return stamps


def idle_delays(count: int, processes: int, seed: int) -> list[float]:
    """Enqueue single tasks at random times. Returns the seconds from each call to the start of its task.

    Raises:
        RuntimeError: a worker did not start, or a result is missing or wrong.
    """
    random = Random(seed)
    _warm_up(processes, random)

    ids = []
    calls = []
    for number in range(count):
        time.sleep(random.uniform(*GAP_S))
        calls.append(time.monotonic())
        ids.append(_enqueue(number))
    time.sleep(POLL_S)
    return [stamp.started - called for stamp, called in zip(collect(ids), calls, strict=True)]


def _warm_up(processes: int, random: Random) -> None:
    """Enqueue tasks until each worker process has run a task."""
    deadline = time.monotonic() + WAIT_S
    pids: set[int] = set()
    while len(pids) < processes:
        if time.monotonic() >= deadline:
            raise RuntimeError(f"only {len(pids)} of {processes} workers have run a task after {WAIT_S:g} s")
        time.sleep(random.uniform(*GAP_S))
        pids.update(stamp.pid for stamp in collect([_enqueue(number) for number in range(10 * processes)]))


def _uses_sql() -> bool:
    return "django_tasks_db" in settings.INSTALLED_APPS


def _uses_celery() -> bool:
    return hasattr(settings, "CELERY_BROKER_URL")


def _enqueue(number: int) -> str:
    result = celery_app.stamp.delay(number) if _uses_celery() else tasks.stamp.enqueue(number)
    return str(result.id)


def _wait(task_id: str) -> Stamp:
    deadline = time.monotonic() + WAIT_S
    while (stamp := _stored_result(task_id)) is None:
        if time.monotonic() >= deadline:
            raise RuntimeError(f"task {task_id} has no result after {WAIT_S:g} s")
        time.sleep(POLL_S)
    return stamp


def _stored_result(task_id: str) -> Stamp | None:
    """The result of a task, or None if it has not ended. Raises RuntimeError if it has failed."""
    if _uses_celery():
        meta = celery_app.app.backend.get_task_meta(task_id, cache=False)
        if meta["status"] == "FAILURE":
            raise RuntimeError(f"task {task_id} has failed: {meta['traceback']}")
        return Stamp(*meta["result"]) if meta["status"] == "SUCCESS" else None

    result = tasks.stamp.get_result(task_id)
    if result.status == "FAILED":
        raise RuntimeError(f"task {task_id} has failed: {result.errors[-1].traceback}")
    return Stamp(*result.return_value) if result.is_finished else None
