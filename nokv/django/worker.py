"""Runs the tasks of a back end, and sends Django's signals for them.

- `task_finished` follows the commit of the result, so a receiver can look the result up.
- The thread that has run a task sends that signal. If the task has killed its workers, the queue's hook sends it.
- Django replaces broken SQL connections only around requests, so the worker does the same around each task.
"""

import logging
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

from django.db import close_old_connections, connections
from django.tasks import TaskContext, TaskResult
from django.tasks.signals import task_finished, task_started

from nokv.client._sync.transactions.txn import Txn
from nokv.client.deadline import deadline
from nokv.client.errors import CodecError, LimitError, NokvError, PermissionDeniedError, QuotaExceededError
from nokv.django.results import Call, as_json, result_of
from nokv.django.tasks import NokvBackend, retried_errors
from nokv.recipes import Job, QueuedJob, work

UNSTORABLE: Final = CodecError, LimitError, PermissionDeniedError, QuotaExceededError
"""The errors with which a job dies because its result cannot be stored."""
UNKNOWN_PAUSE_MIN: Final = timedelta(seconds=1)
UNKNOWN_PAUSE_MAX: Final = timedelta(minutes=10)
"""A task that this process cannot import is postponed by a tenth of its age, within these bounds."""
GIVE_UP_S: Final = 3.0
"""How long a stopping worker tries to end the attempts that outlast the grace period. Their claims expire anyway."""

log: Final = logging.getLogger("django.tasks")


class TaskWorker:
    """Serves some queues of a back end, which take turns."""

    def __init__(self, backend: NokvBackend, queue_names: Sequence[str]) -> None:
        """Raises InvalidTask for an unknown queue."""
        # Constant
        self._backend = backend
        self._names = {backend.queue(name): name for name in queue_names}

        # Volatile
        self._running: set[Job[Call]] = set()
        self._databases: set[Any] = set()
        """The SQL connections of the threads that have run tasks."""

    @property
    def has_running_tasks(self) -> bool:
        """Whether threads still run tasks. After `run`, the process must end, because these tasks will be retried."""
        return bool(self._running)

    def run(self, **options: Any) -> None:
        """Run tasks until a stop. `options` are arguments of `nokv.recipes.work`."""
        for database in connections.settings.values():
            database["CONN_HEALTH_CHECKS"] = True  # a user repeats a failed request, but nobody repeats a failed task
        hooks = {queue: partial(self._report_death, name) for queue, name in self._names.items()}
        try:
            work(self._names, self._handle, on_dead=hooks, order="turns", **options)
        finally:
            if self._running:
                self._give_up_running()
            else:
                self._close_databases()

    def _give_up_running(self) -> None:
        """End the running attempts with an error. A claim that expires would look like a crash, and the next attempt
        would then have a whole worker to itself."""
        with deadline(GIVE_UP_S):
            for job in self._running.copy():
                with suppress(InterruptedError, NokvError), job:
                    raise InterruptedError("the worker has stopped, and the task has outlasted the grace period")
                with suppress(NokvError):
                    self._announce_stored(job)

    def _close_databases(self) -> None:
        for database in self._databases:
            database.inc_thread_sharing()  # its own thread has ended
            database.close()

    # ---- the threads of tasks ---------------------------------------------------------------------------------------

    def _handle(self, job: Job[Call]) -> None:
        try:
            result = result_of(job, self._backend.alias, self._names[job.queue])
        except Exception as error:  # importing runs code of the project
            if not self._leave_to_other_release(job, error):
                raise
            return

        self._running.add(job)
        try:
            close_old_connections()
            self._attempt(job, result)
        finally:
            self._databases.update(connections.all(initialized_only=True))
            self._running.remove(job)
            close_old_connections()

    def _leave_to_other_release(self, job: Job[Call], error: Exception) -> bool:
        """Postpone a task that this process cannot import. Returns False if the task has waited for longer than a
        result is kept, so that a task whose code was removed does not stay for ever."""
        started = job.log[-1].started
        age = timedelta() if started is None or job.due is None else started - job.due
        if age.total_seconds() > self._backend.keep_s:
            return False
        log.warning("the job %s waits for another worker, because this one cannot import its task: %r", job.id, error)
        job.postpone(min(max(age / 10, UNKNOWN_PAUSE_MIN), UNKNOWN_PAUSE_MAX))
        return True

    def _attempt(self, job: Job[Call], result: TaskResult) -> None:
        task_started.send_robust(type(self._backend), task_result=result)
        try:
            job.result = _call(result)
        except BaseException as error:  # also SystemExit, which must not end the other tasks
            if isinstance(error, retried_errors(result.task)) and not job.is_last_attempt:
                raise
            job.fail(error)
            self._announce_stored(job)  # Django logs the exception that is being handled
        else:
            self._finish(job)

    def _finish(self, job: Job[Call]) -> None:
        try:
            with job:  # the end of the block stores the result, and waits for the end of an outage
                pass
        except UNSTORABLE:
            self._announce_stored(job)
            raise
        if job.ended is None:  # the claim or the reply to the commit was lost
            self._announce_stored(job)
        else:
            self._announce(job, self._names[job.queue])

    # ---- the signal task_finished -----------------------------------------------------------------------------------

    def _report_death(self, queue_name: str, _tx: Txn, job: QueuedJob[Call]) -> None:
        """Announce a task whose last attempt has ended without an exception, because its worker has died."""

        def announce() -> None:
            try:
                self._announce(job, queue_name)
            finally:
                connections.close_all()

        if job.log and not job.log[-1].error_class:
            with ThreadPoolExecutor(1) as thread:  # outside the hook's transaction, so that receivers can enqueue
                thread.submit(announce).result()

    def _announce_stored(self, job: Job[Call]) -> None:
        """Announce the outcome of a job, if this attempt has ended it."""
        stored = job.queue.job(job.id)
        if stored is not None and stored.ended is not None and stored.attempts == job.attempt:
            self._announce(stored, self._names[job.queue])

    def _announce(self, job: Job[Call] | QueuedJob[Call], queue_name: str) -> None:
        close_old_connections()  # the task may have broken its connection
        task_finished.send_robust(type(self._backend), task_result=result_of(job, self._backend.alias, queue_name))


def _call(result: TaskResult) -> Any:
    """Call a task, and return its result in the form in which it is stored."""
    context = (TaskContext(task_result=result),) if result.task.takes_context else ()
    returned = result.task.call(*context, *result.args, **result.kwargs)
    return as_json("the return value", returned)
