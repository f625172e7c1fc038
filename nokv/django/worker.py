"""Runs the tasks of a back end, and sends Django's signals for them.

- `task_finished` follows the commit of the result, so a receiver can look the result up.
- The thread that has run a task sends that signal. If the task has killed its workers, the queue's hook sends it.
- Django replaces broken SQL connections only around requests, so the worker does the same around each task.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from django.db import close_old_connections, connections
from django.tasks import TaskContext, TaskResult
from django.tasks.signals import task_finished, task_started

from nokv.client._sync.transactions.txn import Txn
from nokv.client.errors import CodecError, LimitError, PermissionDeniedError, QuotaExceededError
from nokv.django.results import Call, as_json, result_of
from nokv.django.tasks import NokvBackend
from nokv.recipes import Job, QueuedJob, work

UNSTORABLE: Final = CodecError, LimitError, PermissionDeniedError, QuotaExceededError
"""The errors with which a job dies because its result cannot be stored."""


def run_tasks(backend: NokvBackend, queue_names: Sequence[str], **options: Any) -> None:
    """Run the tasks of these queues, which take turns. `options` are arguments of `nokv.recipes.work`."""
    runners = {backend.queue(name): TaskRunner(backend, name) for name in queue_names}
    handlers = {queue: runner.run for queue, runner in runners.items()}
    hooks = {queue: runner.report_death for queue, runner in runners.items()}
    work(handlers, on_dead=hooks, order="turns", **options)


class TaskRunner:
    """The handler and the hook of one queue."""

    def __init__(self, backend: NokvBackend, queue_name: str) -> None:
        self._backend = backend
        self._queue_name = queue_name

    def run(self, job: Job[Call]) -> None:
        """Make one attempt. If this process lacks the task, the attempt fails, so a newer release can take it."""
        result = self._result_of(job)
        close_old_connections()
        task_started.send_robust(type(self._backend), task_result=result)
        try:
            job.result = _call(result)
        except BaseException as error:  # also SystemExit, which must not end the other tasks
            retry_on = getattr(result.task, "retry_on", ())
            if isinstance(error, retry_on) and not job.is_last_attempt:
                raise
            job.fail(error)
            self._announce_stored(job)  # Django logs the exception that is being handled
        else:
            self._finish(job)
        finally:
            close_old_connections()

    def _finish(self, job: Job[Call]) -> None:
        try:
            with job:  # the end of the block stores the result, and waits for the end of an outage
                pass
        except UNSTORABLE:
            self._announce_stored(job)
            raise
        if job.log[-1].ended is None:  # the claim or the reply to the commit was lost
            self._announce_stored(job)
        else:
            self._announce(job)

    def report_death(self, _tx: Txn, job: QueuedJob[Call]) -> None:
        """Announce a task whose last attempt has ended without an exception, because its worker has died."""
        if job.log and not job.log[-1].error_class:
            with ThreadPoolExecutor(1) as thread:  # outside the hook's transaction, so that receivers can enqueue
                thread.submit(self._announce_crash, job).result()

    def _announce_crash(self, job: QueuedJob[Call]) -> None:
        try:
            self._announce(self._backend.queue(self._queue_name).job(job.id) or job)  # only the outcome has the time
        finally:
            connections.close_all()

    def _announce_stored(self, job: Job[Call]) -> None:
        """Announce the outcome of a job, if this attempt has ended it."""
        stored = job.queue.job(job.id)
        if stored is not None and stored.ended is not None and stored.attempts == job.attempt:
            self._announce(stored)

    def _announce(self, job: Job[Call] | QueuedJob[Call]) -> None:
        close_old_connections()  # the task may have broken its connection
        task_finished.send_robust(type(self._backend), task_result=self._result_of(job))

    def _result_of(self, job: Job[Call] | QueuedJob[Call]) -> TaskResult:
        return result_of(job, self._backend.alias, self._queue_name)


def _call(result: TaskResult) -> Any:
    """Call a task, and return its result in the form in which it is stored."""
    context = (TaskContext(task_result=result),) if result.task.takes_context else ()
    returned = result.task.call(*context, *result.args, **result.kwargs)
    return as_json("the return value", returned)
