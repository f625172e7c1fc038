"""The back end for `django.tasks`. Each queue of Django is a `Queue` that keeps outcomes, and each task is a job.

- Inside `atomic()`, the job is added after the SQL commit. All checks come before that commit, so that only an outage
  or a crash can separate the two.
- A task that is bound to a transaction of NoKV is added by that transaction instead.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache, partial
from typing import Any, Final, Self

from django.conf import settings
from django.core.checks import CheckMessage, Error
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.tasks import DEFAULT_TASK_QUEUE_NAME, Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone

from nokv.client._sync.client import Client
from nokv.client._sync.interface import known_limits, refuse_in_transaction
from nokv.client._sync.transactions.txn import Txn
from nokv.client.errors import LimitError, UsageError
from nokv.client.limits import Duration
from nokv.django.connection import shared_client
from nokv.django.results import (
    Call,
    PlainJson,
    call_of,
    import_task,
    local_time,
    result_id_of,
    result_of,
    split_result_id,
)
from nokv.recipes import JobNotFoundError, Queue
from nokv.recipes._sync.jobs.job_writes import now_ms
from nokv.recipes.arguments import checked_delay
from nokv.recipes.queue_layout import time_of

QUEUE_NAME: Final = re.compile(r"[A-Za-z0-9_.-]{1,29}")
"""The id of a result has the queue's name and 34 further characters, and Django promises fewer than 64. With a colon,
the keys of one queue could lie inside another queue."""
QUEUE_OPTIONS: Final = frozendict(keep=timedelta(days=7), max_attempts=3, backoff=15, ttl=15)
"""The arguments of `Queue` that OPTIONS may have, with their defaults."""
QUEUES_CACHED: Final = 256
JSON: Final = PlainJson()
RETRIED: Final = "_nokv_retry_on"
"""The attribute of a function in which `retry_on` stores its arguments."""


def retry_on[F: Callable[..., Any]](*kinds: type[Exception]) -> Callable[[F], F]:
    """A decorator below `@task`. After these exceptions the task is tried again, up to `max_attempts`.

    It is no argument of `@task`, because other back ends, such as those for tests, would refuse that.
    """
    if not kinds or not all(isinstance(kind, type) and issubclass(kind, Exception) for kind in kinds):
        raise TypeError(f"retry_on takes classes of exceptions, as in @retry_on(OSError), not {kinds!r:.80}")

    def mark(function: F) -> F:
        if isinstance(function, Task):
            raise TypeError(f"@retry_on is above @task of {function.module_path}: put it below")
        setattr(function, RETRIED, kinds)
        return function

    return mark


def retried_errors(task: Task) -> tuple[type[Exception], ...]:
    """The arguments of a task's `retry_on`."""
    return getattr(task.func, RETRIED, ())


@dataclass(frozen=True, slots=True, kw_only=True)
class NokvTask(Task):
    """What `@task` returns with this back end."""

    target: Client | Txn | None = field(default=None, compare=False, repr=False)
    """The argument of `on`."""

    def on(self, target: Client | Txn) -> Self:
        """The same task, for which `enqueue` does not wait for an SQL transaction.

        With a transaction of NoKV, the task is enqueued by its commit. With the client, it is enqueued at once.
        """
        if not isinstance(target, Txn) and target is not shared_client():
            raise UsageError(f"on takes a nokv.Txn or the result of shared_client(), not {target!r:.80}")
        return replace(self, target=target)


class NokvBackend(BaseTaskBackend):
    """Stores tasks and their results in the cluster of `shared_client`. `manage.py nokv_worker` runs them."""

    task_class = NokvTask
    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        """Django makes the back end from the setting TASKS. The constructor sends no request."""
        super().__init__(alias, params)
        known = "prefix", *QUEUE_OPTIONS
        for name in self.options:
            if name not in known:
                raise ImproperlyConfigured(
                    f"TASKS[{alias!r}] has the unknown option {name!r}; known: {', '.join(known)}"
                )
        self._queue_options = {**QUEUE_OPTIONS, **self.options}
        self._prefix = self._queue_options.pop("prefix", f"django:tasks:{alias}:")

    @property
    def keep_s(self) -> float:
        """The seconds for which a result is kept."""
        return checked_delay("keep", self._queue_options["keep"])

    def check(self, **kwargs: Any) -> list[CheckMessage]:
        """Django's system check. It sends no request."""
        try:
            for name in self.queues:
                self.queue(name)
        except (ImproperlyConfigured, InvalidTask) as error:
            return [Error(str(error), id="nokv.E001")]
        return []

    def queue(self, name: str = "default") -> Queue[Call]:
        """The queue behind a name of QUEUES, for example for `stats()`."""
        self._check_queue_name(name)
        try:
            return _queue(shared_client(), (self._prefix + name + ":").encode(), **self._queue_options)
        except (TypeError, UsageError) as error:
            raise ImproperlyConfigured(f"the OPTIONS of TASKS[{self.alias!r}] are invalid: {error}") from error

    def validate_task(self, task: Task) -> None:
        """Django calls this for each new or changed task. Raises InvalidTask."""
        super().validate_task(task)
        self._check_queue_name(task.queue_name)

    def _check_queue_name(self, name: str) -> None:
        if self.queues and name not in self.queues:
            raise InvalidTask(f"TASKS[{self.alias!r}] has no queue {name!r:.80}: {', '.join(sorted(self.queues))}")
        if not QUEUE_NAME.fullmatch(name):
            raise InvalidTask(f"the name of the queue {name!r:.80} must have 1 to 29 letters, digits or signs of _.-")

    def _checked_call(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        self.validate_task(task)
        try:
            import_task(task.module_path)
        except ImportError as error:
            raise InvalidTask(f"a worker could not import the task: {error}") from error
        return call_of(task, args, kwargs)

    # ---- enqueuing --------------------------------------------------------------------------------------------------

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Django calls this for `task.enqueue()`. Inside `atomic()`, the result has no `enqueued_at` until the commit.

        Raises:
            InvalidTask, TypeError: the task cannot be imported, or an argument is not JSON.
            LimitError: the arguments exceed the limit of a value.
            NokvError: the request has failed.
        """
        call = self._checked_call(task, args, kwargs)
        db = shared_client()
        queue = self.queue(task.queue_name)
        job_id = queue.new_id()
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        target = getattr(task, "target", None)
        result = TaskResult(
            task=task if target is None else replace(task, target=None),
            id=result_id_of(task.queue_name, job_id),
            status=TaskResultStatus.READY,
            enqueued_at=None,
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=call["args"],
            kwargs=call["kwargs"],
            backend=self.alias,
            errors=[],
            worker_ids=[],
        )

        def add(tx: Txn) -> int:
            queue.put(call, id=job_id, tx=tx, at=at, priority=int(task.priority))
            return now_ms(tx)

        def add_and_announce() -> None:
            put_ms = add(target) if isinstance(target, Txn) else db.attempts(isolation="snapshot", lazy=True).run(add)
            object.__setattr__(result, "enqueued_at", local_time(time_of(put_ms)))
            task_enqueued.send_robust(type(self), task_result=result)

        if target is None:
            refuse_in_transaction(db, "task")
            if _open_databases():
                _check_limits(db, call, at)
            _after_commits(add_and_announce)
        else:
            add_and_announce()
        return result

    def schedule(
        self,
        task: Task,
        *,
        cron: str,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = frozendict(),
        name: str | None = None,
        zone: str | tzinfo | None = None,
    ) -> None:
        """Enqueue a task at each time of a cron expression, until `unschedule`. See `Queue.schedule`.

        Args:
            name: distinguishes several schedules of one task. The default is the task's dotted path.
            zone: the time zone of the expression. The default is the setting TIME_ZONE.
        """
        if task.priority or task.run_after is not None:
            raise InvalidTask("a schedule has neither a priority nor run_after: pass task.using(priority=0)")
        call = self._checked_call(task, args, kwargs)
        name = name or task.module_path

        def store(tx: Txn) -> None:
            for other in self.queues - {task.queue_name}:  # the task may have moved
                self.queue(other).unschedule(name, tx=tx)
            self.queue(task.queue_name).schedule(name, call, cron=cron, zone=zone or settings.TIME_ZONE, tx=tx)

        shared_client().run(store)

    def unschedule(self, name: str | Task) -> bool:
        """Remove the schedule with this name, or that of a task without a name. Returns whether it existed."""
        queue_names = self.queues or {DEFAULT_TASK_QUEUE_NAME if isinstance(name, str) else name.queue_name}
        text = name if isinstance(name, str) else name.module_path
        removed = [self.queue(queue_name).unschedule(text) for queue_name in queue_names]
        return any(removed)

    # ---- results ----------------------------------------------------------------------------------------------------

    def get_result(self, result_id: str) -> TaskResult:
        """The present state of a task.

        Raises:
            TaskResultDoesNotExist: the id is unknown, or the result has expired.
            ImportError: this process does not have the task.
            NokvError: the request has failed.
        """
        queue_name, job_id = self._locate(result_id)
        job = self.queue(queue_name).job(job_id)
        if job is None:
            raise TaskResultDoesNotExist(result_id)
        return result_of(job, self.alias, queue_name)

    def wait(self, result_id: str, timeout: Duration | None = None) -> TaskResult:
        """Wait until a task has succeeded or failed, without polling. See `get_result`.

        Raises:
            TimeoutError: the task has not ended within `timeout` seconds.
        """
        queue_name, job_id = self._locate(result_id)
        try:
            return result_of(self.queue(queue_name).wait(job_id, timeout), self.alias, queue_name)
        except JobNotFoundError as error:
            raise TaskResultDoesNotExist(result_id) from error

    def cancel(self, result_id: str) -> None:
        """Remove a task if it waits. It has then failed with `CancelledError`. Like `enqueue`, this happens after the
        commit of `atomic()`."""
        with suppress(TaskResultDoesNotExist):
            queue_name, job_id = self._locate(result_id)
            _after_commits(partial(self.queue(queue_name).cancel, id=job_id))

    def _locate(self, result_id: str) -> tuple[str, str]:
        queue_name, job_id = split_result_id(str(result_id))
        try:
            self._check_queue_name(queue_name)
        except InvalidTask:
            raise TaskResultDoesNotExist(result_id) from None
        return queue_name, job_id


@lru_cache(QUEUES_CACHED)
def _queue(db: Client, prefix: bytes, **options: Any) -> Queue[Call]:
    """Django makes back ends for each thread or request. They share the queues, which learn how to save requests."""
    if options["keep"] is None:
        raise UsageError("keep must be a time, because Django can ask for the result of each task")
    return Queue(db, prefix, JSON, result=JSON, **options)


def _check_limits(db: Client, call: Call, at: datetime | None) -> None:
    """Raise the errors that `put` would raise only after the SQL commit."""
    if at is not None:
        checked_delay("the time until run_after", max(at - datetime.now(UTC), timedelta()))
    size = len(JSON.encode(call))
    limit = known_limits(db).value_bytes_max
    if size > limit:
        raise LimitError("value_bytes_max", limit, size)


def _open_databases() -> set[Any]:
    """The SQL connections of this thread that are inside `atomic()`."""
    return {database for database in connections.all(initialized_only=True) if database.in_atomic_block}


def _after_commits(action: Callable[[], object]) -> None:
    """Call `action` when all open SQL transactions have committed, or now if there are none."""
    waiting = _open_databases()
    if not waiting:
        action()

    def note_commit(database: Any) -> None:
        waiting.remove(database)
        if not waiting:
            action()

    for database in waiting:
        database.on_commit(partial(note_commit, database))
