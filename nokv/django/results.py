"""How a task is stored as the value of a job, and how the job becomes a `TaskResult`. The values are stored data.

The back end keeps no record of its own. The status, times, errors and return value of a task are those of its job, so
they cannot disagree with the queue.
"""

import json
from datetime import datetime
from typing import Any, Final, TypedDict

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from nokv.recipes import Job, JobAttempt, QueuedJob

STATUS: Final = {
    "ready": TaskResultStatus.READY,
    "delayed": TaskResultStatus.READY,
    "retrying": TaskResultStatus.READY,
    "running": TaskResultStatus.RUNNING,
    "finished": TaskResultStatus.SUCCESSFUL,
    "dead": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}
CANCELLED: Final = TaskError(
    exception_class_path="concurrent.futures.CancelledError", traceback="the task was cancelled"
)
CRASH_CLASS: Final = "nokv.recipes.LeaseLostError"
"""The class of the error of an attempt that has ended without an exception, because its worker has died."""


class Call(TypedDict):
    """The value of a task's job."""

    task: str
    """The dotted path of the task."""
    args: list[Any]
    kwargs: dict[str, Any]
    run_after: str | None


class PlainJson:
    """The codec of calls and return values. Unlike `nokv.Json`, it accepts all that Django's own back ends accept, such
    as keys that are numbers."""

    def encode(self, value: Any, /) -> bytes:
        """The JSON text of a value that `as_json` has returned."""
        text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="backslashreplace")  # a lone surrogate becomes its escape in JSON

    def decode(self, data: bytes, /) -> Any:
        """The value of a JSON text."""
        return json.loads(data)


def as_json(name: str, value: Any) -> Any:
    """A copy of a value in the form in which it comes back from the cluster. Raises TypeError."""
    try:
        return json.loads(json.dumps(normalize_json(value)))
    except (TypeError, ValueError) as error:
        raise TypeError(f"{name} is not JSON serializable: {error}") from error


def call_of(task: Task, args: Any, kwargs: Any) -> Call:
    """The stored form of a call. It shares no list or dict with the caller. Raises TypeError."""
    run_after = None if task.run_after is None else task.run_after.isoformat()
    args, kwargs = as_json("an argument", (args, kwargs))
    return Call(task=task.module_path, args=args, kwargs=kwargs, run_after=run_after)


def import_task(path: str) -> Task:
    """The task with this dotted path. Raises ImportError also for other objects, which a worker must never call."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise ImportError(f"{path} is a {type(task).__name__}, not a task: put @task above its definition")
    return task


def result_id_of(queue_name: str, job_id: str) -> str:
    """The id of a result. It names the queue, so a lookup reads only that queue."""
    return f"{queue_name}-{job_id}"


def split_result_id(result_id: str) -> tuple[str, str]:
    """The name of the queue and the id of the job."""
    queue_name, _, job_id = result_id.rpartition("-")
    return queue_name, job_id


def local_time(time: datetime | None) -> datetime | None:
    """The time in the form that `timezone.now()` has."""
    return time if time is None or settings.USE_TZ else timezone.make_naive(time, timezone.get_default_timezone())


def result_of(job: Job[Call] | QueuedJob[Call], backend: str, queue_name: str) -> TaskResult:
    """Describe the task of a job that this worker has claimed, or that a lookup has returned.

    Raises:
        ImportError: this process does not have the task.
    """
    call = job.value
    if call is None:
        raise ImportError(f"the job {job.id} of the queue {queue_name!r} has no task: its value is not JSON")
    run_after = None if call["run_after"] is None else datetime.fromisoformat(call["run_after"])
    task = import_task(call["task"])
    settings_of_job = {"priority": job.priority, "queue_name": queue_name, "run_after": run_after, "backend": backend}
    if any(getattr(task, name) != value for name, value in settings_of_job.items()):  # `using` validates the task again
        task = task.using(**settings_of_job)

    log = job.log
    own_state = "running" if job.ended is None else "finished"
    state = job.state if isinstance(job, QueuedJob) else own_state
    starts = [local_time(attempt.started) for attempt in log if attempt.started is not None]
    errors = [_error_of(attempt) for attempt in log if attempt.error is not None]
    forgotten_attempts = log[0].number - 1 if log else 0

    result = TaskResult(
        task=task,
        id=result_id_of(queue_name, job.id),
        status=STATUS[state],
        enqueued_at=local_time(job.put_at or job.due),  # the job of a schedule has no `put_at`
        started_at=starts[0] if starts else None,
        last_attempted_at=starts[-1] if starts else None,
        finished_at=local_time(job.ended),
        args=call["args"],
        kwargs=call["kwargs"],
        backend=backend,
        errors=[*errors, CANCELLED] if state == "cancelled" else errors,
        worker_ids=[""] * forgotten_attempts + [attempt.worker for attempt in log],
    )
    object.__setattr__(result, "_return_value", job.result)  # Django's back ends set it in the same way
    return result


def _error_of(attempt: JobAttempt) -> TaskError:
    if attempt.error_class:
        return TaskError(exception_class_path=attempt.error_class, traceback=attempt.traceback)
    return TaskError(exception_class_path=CRASH_CLASS, traceback=attempt.error)
