"""The tasks of the project."""

import os
import signal
import time

from django.tasks import TaskContext, task


@task
def stamp(number: int) -> tuple[int, int, float]:
    """Return the argument, the worker's process id and the time. All processes share the monotonic clock."""
    return number, os.getpid(), time.monotonic()


@task(takes_context=True)
def double(context: TaskContext, number: int, seconds: float) -> dict[str, object]:
    """Work for some time. The result names the attempt that has produced it."""
    time.sleep(seconds)
    return {"doubled": 2 * number, "attempt": context.attempt, "worker": context.task_result.worker_ids[-1]}


@task
def refuse(number: int) -> None:
    """Raise an exception."""
    raise ValueError(f"task {number} is refused")


@task
def crash(number: int) -> None:
    """Kill the worker, as the kernel does if a task uses all memory."""
    os.kill(os.getpid(), signal.SIGKILL)
