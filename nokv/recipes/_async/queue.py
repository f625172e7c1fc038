"""A queue of jobs for any number of workers, which may die at any time. `queue_layout` describes its keys.

Each job is a key, in the order in which the jobs are due. A worker takes the first job without a claim, and writes the
claim: a lease (`claiming`). `job_keys` and `schedules` add jobs that have a name, and `outcomes` finds a job by its id.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from datetime import datetime, tzinfo
from functools import partial
from typing import Any, Final, Self, get_args

from nokv.client._async.client import AsyncClient
from nokv.client._async.interface import COUNT_PAGE, count_pairs, refuse_in_transaction
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.compound import CompoundCall
from nokv.client.errors import CodecError, LimitError, PermissionDeniedError, UnreachableError, UsageError, no_job_error
from nokv.client.hooks import observed
from nokv.client.limits import BytesLike, Duration, as_bytes, checked_seconds, checked_ttl, frozen
from nokv.client.outcome import Outcome, report
from nokv.client.spaces.codecs import Codec, Json
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import CLAIMED_ITEMS_MAX
from nokv.proto.region import printable
from nokv.recipes._async.job import AsyncJob, AsyncJobs, Running
from nokv.recipes._async.jobs.claiming import NextJobs
from nokv.recipes._async.jobs.histories import REFUSALS, Histories
from nokv.recipes._async.jobs.inspection import count_jobs, find_entries, list_jobs, read_dead
from nokv.recipes._async.jobs.job_keys import cancel_keyed, put_keyed
from nokv.recipes._async.jobs.job_writes import Stored, add_job, make_due, remove_dead, revive_job
from nokv.recipes._async.jobs.outcomes import cancel_by_id, put_by_id, read_job, wait_for_end
from nokv.recipes._async.jobs.schedules import (
    count_future_jobs,
    describe_change,
    list_schedules,
    remove_schedule,
    set_schedule,
)
from nokv.recipes._async.jobs.sweeping import Sweeper
from nokv.recipes._async.leases.lease import AsyncLease, Keeper
from nokv.recipes._async.leases.line import Waiter
from nokv.recipes._async.retries import ISOLATION, Gate, Retries, log, transact
from nokv.recipes.arguments import (
    checked_delay,
    checked_due,
    checked_id,
    checked_kind,
    checked_limit,
    checked_new_id,
    checked_text,
)
from nokv.recipes.attempt_log import Kept
from nokv.recipes.errors import DeclinedError, decoded_or_none
from nokv.recipes.jobs.claims import Claimed, Hints, LastCall, Undecodable, additions_to
from nokv.recipes.jobs.cron import check_steps, without_alias
from nokv.recipes.jobs.states import Codecs, JobState, QueuedJob, QueueStats
from nokv.recipes.leases.lease_terms import TTL_S, checked_lease_ttl
from nokv.recipes.queue_layout import (
    KEYED,
    NO_KEY,
    SCHEDULED,
    TS_DIGITS,
    DeadJob,
    Due,
    Label,
    QueueKeys,
    RetryPolicy,
    Schedule,
    job_id_at,
    kind_of,
    new_suffix,
    suffix_of,
    time_of,
)

KEYS_PER_JOB: Final = 8
"""The most keys that the claim of a job in a batch writes. A retried job needs more, but comes alone."""
RETRIED_TOGETHER_MAX: Final = 64
"""The most jobs that one transaction of `retry` moves. It conflicts with a worker that takes one of them."""
SHORT_QUEUE_JOBS: Final = 5000
"""`size` reads the keys of up to this many jobs in one page, before it lets the workers count."""
ANY_JSON: Final = Json[Any](object)


@observed("_db", lambda self, call: ("queue", self._prefix, call), __anext__="get", _get_through="get")
class AsyncQueue[V](AsyncIterator[AsyncJob[V]]):
    """Jobs for any number of workers::

        mails = AsyncQueue(db, b"queue:mail:", value=Json(Mail))
        await mails.put(Mail(...))

        async for job in mails:  # waits for the next job
            async with job:
                send(job.value)

    - A job is done at least once: if a worker dies, another one gets the job `ttl` seconds later.
    - A job is finished exactly once. `job.finish(tx)` does it together with the writes of a transaction.
    - Due jobs are taken by priority, and then in the order in which they are due, except by idle workers that wake at
      the same moment.
    - A job that fails moves to the end of the queue. After `max_attempts` it becomes a dead job.
    - Idle workers get jobs in the order in which they began to wait. A new job wakes one of them.
    - The loop continues after an outage, a lost claim, or a job that cannot be decoded.
    """

    def __init__(
        self,
        db: AsyncClient,
        prefix: BytesLike,
        value: Codec[V],
        *,
        ttl: Duration = TTL_S,
        backoff: Duration | Callable[[int], Duration] | None = None,
        max_attempts: int | None = None,
        keep: Duration | None = None,
        result: Codec[Any] = ANY_JSON,
    ) -> None:
        """The constructor sends no request.

        Args:
            prefix: the prefix of all keys of the queue. Nobody else may write these keys.
            value: the codec of the jobs.
            ttl: seconds after which others can take the job of a worker that has died.
            backoff: seconds before a job that has failed is tried again. The default is `ttl`. The pause doubles with
                each further attempt, up to 10 minutes. A function gets the number of the failed attempt, from 1, and
                returns the pause.
            max_attempts: how often the workers of this object try a job before it is dead. None means no limit.
            keep: seconds for which the outcome of a job is kept after its end. `job`, `wait` and `cancel(id=)` need it.
            result: the codec of the results. The default is JSON.

        Raises:
            UsageError: an argument is invalid.
        """
        # Constant
        self._db = checked_kind("db", db, AsyncClient)
        self._prefix = as_bytes("prefix", prefix)
        self._waiting_text = f"waiting for a job of {printable(self._prefix)}"
        if not self._prefix:
            raise UsageError("the prefix of the queue is empty: give at least one byte")
        self._keys = QueueKeys(self._prefix)
        self._codec = value
        self._codecs = Codecs(value, result)
        self._ttl = ttl = checked_lease_ttl(checked_seconds("a ttl", ttl))
        if keep is not None and not checked_delay("keep", keep):
            raise UsageError("keep must be above 0 seconds; None keeps no outcomes")
        self._kept = None if keep is None else Kept(checked_ttl(checked_delay("keep", keep)))
        if max_attempts is not None and not isinstance(max_attempts, int):
            raise TypeError(f"max_attempts must be an int, not {type(max_attempts).__name__}")
        if max_attempts is not None and max_attempts < 1:
            raise UsageError(f"max_attempts must be 1 or more, not {max_attempts}; None means no limit")
        if callable(backoff):
            self._policy = RetryPolicy(ttl, max_attempts, backoff)
        else:
            self._policy = RetryPolicy(ttl if backoff is None else checked_delay("backoff", backoff), max_attempts)

        # Volatile
        self._may_write_receipts = True
        self._hints = Hints()
        self._sweeper = Sweeper(db, self._keys)
        self._histories = Histories(db, self._keys, self._kept)
        self._additions = additions_to(self._prefix)
        self._target: AsyncClient | AsyncTxn | None = None
        """The argument of `on`."""

    def on(self, target: AsyncClient | AsyncTxn) -> Self:
        """The same queue for writes that are made while a transaction is open.

        With a transaction, the calls that take `tx` use it. With the queue's client, each write is committed at once.

        Raises:
            UsageError: the target is neither a transaction nor the queue's client.
        """
        if target is not self._db and not isinstance(target, AsyncTxn):
            raise UsageError(f"on takes a transaction or the client of the queue, not {target!r:.80}")
        twin = copy(self)
        twin._target = target
        return twin

    def _transaction(self, tx: AsyncTxn | None) -> AsyncTxn | None:
        """The transaction to which a write belongs. Raises UsageError if it would bypass an open one by mistake."""
        if tx is not None:
            return checked_kind("tx", tx, AsyncTxn)
        if self._target is None and self._db.open_blocks:
            refuse_in_transaction(self._db, "queue")
        return None if self._target is None or not isinstance(self._target, AsyncTxn) else self._target

    def _check_keeps(self, call: str) -> None:
        if self._kept is None:
            raise UsageError(f"{call} needs a queue that keeps outcomes: give it keep=, such as keep=timedelta(days=1)")

    def _check_separate(self, method: str) -> None:
        if self._transaction(None) is not None:
            raise UsageError(f"{method} cannot be a part of a transaction: use queue.on(db)")

    async def put(
        self,
        value: V,
        *,
        tx: AsyncTxn | None = None,
        delay: Duration = 0.0,
        at: datetime | None = None,
        priority: int = 0,
        key: str | None = None,
        replace: bool = False,
        id: str | None = None,
    ) -> str:
        """Add a job at the end, and return the `id` that it has in all attempts. With `tx` it is added when that
        transaction commits.

        Args:
            delay: seconds after the commit before a worker can take the job.
            at: the time from which a worker can take the job, with a zone. A past time means now.
            priority: from -100 to 100. Among the due jobs, a higher priority goes first.
            key: a name for `cancel`. If a job with this key waits and was never taken, that job stays, and this call
                returns its id. A worker gets that job only after `tx` has committed, or else `tx` has a conflict.
            replace: remove that waiting job instead, and add the new one.
            id: an id from `new_id`. Nothing is added if `job` finds this id, so the call can be repeated.

        Raises:
            CodecError, TypeError: the codec does not support the value.
            UsageError: an argument is invalid.
            NokvError: the request has failed.
        """
        if id is not None:
            if key is not None or replace:
                raise UsageError("the job has both an id and a key: give only one of them")
            return await self._put_once(value, checked_new_id(id), checked_due(delay, at, priority), tx)
        if key is not None:
            due = checked_due(delay, at, priority)
            put = partial(
                put_keyed,
                histories=self._histories,
                key=checked_text("key", key),
                value=frozen(self._codec.encode(value)),
                due=due,
                replaces=replace,
            )
            return (await self._add_labelled(tx, put)).decode()
        if replace:
            raise UsageError("replace=True needs the key of the job that it replaces")
        # Defaults are left out, because a subclass may override `put_many` without these arguments.
        if priority != 0:
            return (await self.put_many((value,), tx=tx, delay=delay, at=at, priority=priority))[0]
        if at is not None:
            return (await self.put_many((value,), tx=tx, delay=delay, at=at))[0]
        return (await self.put_many((value,), tx=tx, delay=delay))[0]

    def new_id(self) -> str:
        """An id for `put`, for a program that needs the id before it adds the job. The queue must have `keep`."""
        self._check_keeps("new_id")
        return (NO_KEY + new_suffix()).decode()

    async def _put_once(self, value: V, suffix: bytes, due: Due, tx: AsyncTxn | None) -> str:
        self._check_keeps("put(id=)")
        encoded = frozen(self._codec.encode(value))
        await self._add_labelled(
            tx, partial(put_by_id, histories=self._histories, suffix=suffix, value=encoded, due=due)
        )
        return suffix.decode()

    async def put_many(
        self,
        values: Iterable[V],
        *,
        tx: AsyncTxn | None = None,
        delay: Duration = 0.0,
        at: datetime | None = None,
        priority: int = 0,
    ) -> list[str]:
        """Add all these jobs or none, in their order, and return their ids. See `put`.

        Raises:
            LimitError: the jobs exceed the limits of one request (10,000 keys). A delay and `keep` each add one key
                to each job.
        """
        if type(values) is not tuple and isinstance(values, str | bytes | Mapping):
            raise TypeError(f"pass a list of jobs, not {values!r:.80}; put() adds one job")
        db = self._db
        due = checked_due(delay, at, priority)
        label = None if self._kept is None else Label("", kept=self._kept)
        kind = b"" if label is None else NO_KEY
        keys_per_job = 1 + (due.delay_s > 0 or due.at_ms > 0) + (label is not None)
        jobs = [
            (kind + new_suffix(), data if type(data) is bytes else frozen(data))
            for data in map(self._codec.encode, values)
        ]

        async def add(tx: AsyncTxn) -> None:
            for suffix, encoded in jobs:
                await add_job(tx, self._keys, suffix, encoded, due, label)

        tx = self._transaction(tx)
        written = len(jobs) * keys_per_job
        if tx is not None:
            await add(tx)
        elif written > db.limits.txn_keys_max and written > (await db.current_limits()).txn_keys_max:
            raise LimitError("txn_keys_max", db.limits.txn_keys_max, written)
        elif jobs:
            await (db.attempts(isolation=ISOLATION).run(add) if keys_per_job > 1 else self._enqueue(jobs, due.lane))
        self._additions.count += 1
        return [suffix.decode() for suffix, _encoded in jobs]

    async def _enqueue(self, jobs: list[tuple[bytes, bytes]], lane: bytes) -> None:
        receipt = self._keys.new_receipt() if self._may_write_receipts else b""
        try:
            await self._db.enqueue(self._keys.jobs + lane, jobs, receipt=receipt)
        except PermissionDeniedError as error:
            if error.outcome != "not_applied" or not receipt:
                raise
            self._may_write_receipts = False  # the user may have permissions only for the keys of jobs
            await self._enqueue(jobs, lane)

    async def size(self) -> int:
        """The number of jobs that are neither finished nor dead, including delayed ones. The future times of schedules
        do not count. The workers count the jobs that are due, and the client reads the keys of the others.

        Raises:
            NokvError: the request has failed.
        """
        # A short queue without schedules needs fewer requests.
        scan = self._db.scan(prefix=self._keys.jobs, limit=SHORT_QUEUE_JOBS, keys_only=True, page=SHORT_QUEUE_JOBS)
        first = [key async for key, _ in scan]
        if len(first) < SHORT_QUEUE_JOBS and not any(map(self._is_of_schedule, first)):
            return len(first)

        async with self._db.snapshot() as snapshot:
            jobs = partial(snapshot.scan, prefix=self._keys.jobs, keys_only=True)
            future = self._keys.jobs + job_id_at(snapshot.ts, b"~")
            count = await count_pairs(jobs(end=future, page=COUNT_PAGE))

            # Read the times of schedules only if a schedule has a job: the user may lack the permission for them.
            async for key, _ in jobs(start=future, page=SHORT_QUEUE_JOBS):
                if self._is_of_schedule(key):
                    count += await count_pairs(jobs(start=key, page=COUNT_PAGE))
                    return count - await count_future_jobs(snapshot, self._keys)
                count += 1
            return count

    def _is_of_schedule(self, job_key: bytes) -> bool:
        return job_key.startswith(SCHEDULED, len(self._keys.jobs) + TS_DIGITS)

    # ---- inspection -------------------------------------------------------------------------------------------------

    async def stats(self, limit: int | None = None) -> QueueStats:
        """Count the jobs in each state, and find the age of the oldest due job. Each job takes about 10 µs.

        Args:
            limit: count at most this many due jobs, and as many delayed and retrying jobs, of each priority, and as
                many dead jobs. The result names the numbers that are then only `lower_bounds`.

        Raises:
            UsageError: the limit is invalid.
            NokvError: the request has failed.
        """
        checked_limit(limit)
        async with self._db.snapshot() as snapshot:
            stats, _oldest_id = await count_jobs(snapshot, self._keys, limit)
        return stats

    async def jobs(
        self, state: JobState | None = None, limit: int | None = None, *, after: str | None = None
    ) -> list[QueuedJob[V]]:
        """The first `limit` jobs with their errors, in the order of the queue. Dead jobs come last.

        Args:
            state: only "ready", "running", "delayed", "retrying" or "dead" jobs. Retrying jobs are delayed, too.
                "finished" and "cancelled" list the kept outcomes instead, in the order of their ids.
            after: the `position` of the last job of the previous page.

        Raises:
            UsageError: an argument is invalid.
            NokvError: the request has failed.
        """
        if state is not None and state not in get_args(JobState):
            raise UsageError(f"state must be one of {', '.join(get_args(JobState))}, not {state!r:.80}")
        if state in ("finished", "cancelled"):
            self._check_keeps(f"jobs({state!r})")
        checked_limit(limit)
        last_key = b"" if after is None else self._key_at(after)
        async with self._db.snapshot() as snapshot:
            return await list_jobs(snapshot, self._keys, self._codecs, state, limit, last_key)

    def _key_at(self, position: str) -> bytes:
        keys = self._keys
        with suppress(ValueError):
            key = self._prefix + bytes.fromhex(checked_text("after", position))
            if key.startswith((keys.jobs, keys.dead_jobs, keys.outcomes)):
                return key
        raise UsageError(f"after must be the position of a job from jobs(), not {position!r:.80}")

    async def job(self, id: str) -> QueuedJob[V] | None:
        """The job with the id that `put` has returned, in any state, or None if it is unknown or its outcome has
        expired. The queue must have `keep`.

        Raises:
            CodecError: the codec cannot read the result.
            NokvError: the request has failed.
        """
        self._check_keeps("job")
        return await transact(self._db, read_job, self._histories, self._codecs, checked_id(id))

    async def wait(self, id: str, timeout: Duration | None = None) -> QueuedJob[V]:
        """Wait until a job is finished, dead or cancelled, also during an outage, and return it. See `job`.

        Raises:
            JobNotFoundError: the job is unknown, or its outcome has expired.
            TimeoutError: the job has not ended within `timeout` seconds.
            NokvError: the cluster has not answered within the timeout, or a retry cannot help.
        """
        self._check_keeps("wait")
        timeout_s = None if timeout is None else checked_seconds("timeout", timeout)
        return await wait_for_end(self._db, self._histories, self._codecs, id, timeout_s)

    async def retry(self, job: QueuedJob[V] | str | None = None) -> int:
        """Make all jobs that wait for a retry due now, or only this job or the one with this id. Returns their number.
        The jobs keep their attempts. After an error, some jobs may be due already, and the call can be repeated.

        Raises:
            NokvError: a request has failed.
        """
        if not isinstance(job, QueuedJob | str | None):
            raise TypeError(f"the job must be a result of jobs() or its id, not {type(job).__name__}")
        self._check_separate("retry")
        wanted = job.id if isinstance(job, QueuedJob) else job
        async with self._db.snapshot() as snapshot:
            entries = await find_entries(snapshot, self._keys, "retrying", None)
        job_ids = [entry.job_id for entry in entries if wanted in (None, suffix_of(entry.job_id).decode())]

        size = min(RETRIED_TOGETHER_MAX, max(1, self._db.limits.txn_keys_max // (2 * KEYS_PER_JOB)))
        position = 0
        count = 0
        with CompoundCall(is_resumable=True) as call:
            while batch := job_ids[position : position + size]:
                move = partial(make_due, histories=self._histories, job_ids=batch)
                handled, moved = await self._histories.transact(move)
                position += handled
                count += moved
                if moved:
                    call.note_applied()
                    self._additions.count += 1
        return count

    # ---- keys and schedules -----------------------------------------------------------------------------------------

    async def cancel(self, key: str | None = None, *, id: str | None = None, tx: AsyncTxn | None = None) -> bool:
        """Remove the waiting jobs with this key, including retries, and return whether there were any. A job that a
        worker has already claimed keeps running. With `tx` the jobs are removed when that transaction commits.

        Args:
            id: remove the job with this id instead, if it waits. The queue must have `keep`.

        Raises:
            NokvError: the request has failed.
        """
        if (key is None) == (id is None):
            raise TypeError("cancel takes either a key or id=")
        if id is not None:
            self._check_keeps("cancel(id=)")
            return await self._remove_labelled(
                tx, partial(cancel_by_id, histories=self._histories, suffix=checked_id(id))
            )
        assert key is not None
        remove = partial(cancel_keyed, histories=self._histories, key=checked_text("key", key))
        return await self._remove_labelled(tx, remove)

    async def schedule(
        self, name: str, value: V, *, cron: str, zone: str | tzinfo = "UTC", tx: AsyncTxn | None = None
    ) -> None:
        """Store a schedule that adds a job with this value at each scheduled time. A time is skipped if the previous
        job was not taken yet.

        Calling this again with the same arguments changes nothing. A call with the same name and other arguments
        replaces the schedule, and logs a warning.

        Args:
            cron: minute, hour, day, month and weekday, such as "0 7 * * MON-FRI". A sixth field in front is the second.
                The aliases are "@hourly", "@daily", "@weekly", "@monthly" and "@yearly".
            zone: the time zone of the expression, such as "Europe/Oslo" or a `ZoneInfo`.

        Raises:
            CodecError, TypeError: the codec does not support the value.
            UsageError: an argument is invalid.
            NokvError: the request has failed.
        """
        wanted = Label(
            checked_text("name", name),
            cron=without_alias(checked_text("cron", cron)),
            zone=checked_text("zone", str(zone) if isinstance(zone, tzinfo) else zone),
            value=frozen(self._codec.encode(value)),
        )
        check_steps(wanted.cron)
        replaced = await self._add_labelled(tx, partial(set_schedule, keys=self._keys, wanted=wanted))
        if replaced is not None:  # warn, because an old process that restarts stores its old schedule again
            log.warning("%s", describe_change(self._keys, replaced, wanted))

    async def unschedule(self, name: str, *, tx: AsyncTxn | None = None) -> bool:
        """Remove a schedule, and return whether it existed. The jobs of its past times stay.

        Raises:
            NokvError: the request has failed.
        """
        remove = partial(remove_schedule, keys=self._keys, name=checked_text("name", name))
        return await self._remove_labelled(tx, remove)

    async def schedules(self) -> list[Schedule]:
        """All schedules of the queue, in the order of their names.

        Raises:
            NokvError: the request has failed.
        """
        return await list_schedules(self._db, self._keys)

    async def _add_labelled[R](self, tx: AsyncTxn | None, add: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        self._sweeper.note_label()
        self._additions.count += 1
        if (tx := self._transaction(tx)) is None:
            return await self._db.attempts(isolation=ISOLATION, lazy=True).run(add)
        return await add(tx)

    async def _remove_labelled[R](self, tx: AsyncTxn | None, remove: Callable[[AsyncTxn], Awaitable[R]]) -> R:
        """Run a removal. Unlike an addition, a removal may use the reserve of a full quota or disk."""
        if (tx := self._transaction(tx)) is None:
            return await transact(self._db, remove)
        return await remove(tx)

    # ---- taking jobs ------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncJob[V]:
        while True:
            try:
                return (await self._get(1, None, raises_if_lost=False))[0]
            except CodecError as error:
                log.warning("%s", error)

    async def get(self, timeout: Duration | None = None) -> AsyncJob[V]:
        """Claim the next job, and wait until there is one, also during an outage. Use the result in a `with` block.

        Raises:
            TimeoutError: no job was available within `timeout` seconds. Without a timeout, the call waits as long as
                necessary.
            CodecError: the codec cannot read the job. The attempt has failed.
            NokvError: the cluster has not answered within the timeout, or a retry cannot help.
        """
        return (await self._get(1, timeout, raises_if_lost=True))[0]

    async def get_many(
        self, limit: int, timeout: Duration | None = None, *, error_fails_all: bool = True
    ) -> AsyncJobs[V]:
        """Claim the next jobs that are free: at least one, and at most `limit` or 256. See `get`.

        Use the list and each job in `with` blocks. A job that is tried again is returned in a list of its own, so a job
        that kills its worker costs the others at most one attempt. A job that cannot be decoded is logged. It raises
        CodecError only if there is no other job.

        Args:
            error_fails_all: an error in the list's block before its first job uses an attempt of all jobs. With False,
                the jobs are free again, and their attempts do not count.

        Raises:
            UsageError: `limit` is not an int above 0.
        """
        if not isinstance(limit, int) or isinstance(limit, bool) or limit < 1:
            raise UsageError(f"the limit of get_many must be an int above 0, not {limit!r:.80}")
        limit = min(limit, CLAIMED_ITEMS_MAX, max(1, self._db.limits.txn_keys_max // KEYS_PER_JOB))
        jobs = await self._get(limit, timeout, raises_if_lost=True)
        jobs._error_fails_all = error_fails_all
        return jobs

    async def _get_through(self, gate: Gate, timeout: float | None) -> AsyncJobs[V]:
        """Claim one job for `work`. If the gate declines, the call ends as after its timeout."""
        try:
            return await self._get(1, timeout, raises_if_lost=False, gate=gate)
        except DeclinedError:
            raise no_job_error() from None
        except PermissionDeniedError:
            # `work` waits until its access returns. The permission to write tickets may return too, so try tickets
            # again.
            self._hints.may_write_tickets = True
            raise

    def _may_have_job(self, additions: int) -> bool:
        """Whether a queue that was empty at this count of additions may have a job now. This sends no request."""
        return self._additions.count != additions or self._db.expiry_clock().now() >= self._hints.free_at

    async def _get(
        self, limit: int, timeout: Duration | None, *, raises_if_lost: bool, gate: Gate | None = None
    ) -> AsyncJobs[V]:
        db = self._db
        keys = self._keys
        retries = Retries(self._waiting_text, timeout, gate)
        wanted = NextJobs(
            db,
            keys,
            self._codec,
            self._ttl,
            self._policy,
            limit,
            self._hints,
            self._sweeper,
            self._histories,
            skips_leader=self._hints.met_repeated,
        )
        was_idle = self._hints.last_call is LastCall.WAITED
        try:
            result = await Waiter(db, keys.tickets, wanted, retries).take()
        except UnreachableError as outage:
            if was_idle and wanted.tried is not None and wanted.tried.joins:
                # The unanswered request was meant to join the line of idle workers, and `Waiter` undoes its effects in
                # the background. So report "not_applied", as for a worker that was already waiting in the line.
                report(outage, Outcome.NOT_APPLIED)
            raise
        except REFUSALS as refusal:
            if not wanted.has_moved_job or self._histories.is_paused:
                raise
            self._histories.note_refusal(refusal)
            left_s = None if timeout is None else retries.left_s
            return await self._get(limit, left_s, raises_if_lost=raises_if_lost, gate=gate)
        self._hints.met_repeated = wanted.met_repeated
        if result is None:
            self._hints.last_call = LastCall.TIMED_OUT
            raise no_job_error()
        self._hints.last_call = LastCall.WAITED if wanted.was_empty else LastCall.FOUND_JOB
        taken, written = result
        jobs = AsyncJobs[V]()
        keeper = Keeper()
        for job in taken.jobs:
            key = keys.jobs + job.job_id
            may_have_label = isinstance(job, Undecodable) or job.history is not None
            if may_have_label and kind_of(job.job_id) in (KEYED, SCHEDULED):
                self._sweeper.note_label()
            if not isinstance(job, Undecodable):
                lease = AsyncLease(db, job.claim, written, keeper)
                jobs.append(
                    AsyncJob(
                        db,
                        key,
                        job.claim.key,
                        job.value,
                        job.attempt,
                        lease,
                        policy=self._policy,
                        raises_if_lost=raises_if_lost,
                        queue=self,
                        history=job.history,
                        running=None if job.history is None or job.history.kept is None else self._running(job),
                    )
                )
                continue
            place = "the dead jobs" if job.is_dead else "the end of the queue"
            error = CodecError(f"{job.error}; the job was moved to {place}", key=key)
            if not jobs and job is taken.jobs[-1]:
                raise error from job.error
            log.warning("%s", error)
        keeper.start(db, self._ttl, written)
        return jobs

    def _running(self, job: Claimed[V]) -> Running:
        return Running(job.raw, time_of(physical_ms(Ts(job.claimed_ts))), self._db.expiry_clock().now())

    # ---- dead jobs --------------------------------------------------------------------------------------------------

    async def dead(self, limit: int | None = None) -> list[DeadJob[V]]:
        """The first `limit` jobs that have reached `max_attempts` or have called `fail`, oldest first.

        Raises:
            NokvError: the request has failed.
        """
        async with self._db.snapshot() as snapshot:
            found = await read_dead(snapshot, self._keys, limit)
        return [
            DeadJob(job_id.decode(), decoded_or_none(self._codec.decode, raw), raw, attempts, error)
            for job_id, raw, attempts, error in found
        ]

    async def requeue(self, job: DeadJob[V] | QueuedJob[V] | str, *, tx: AsyncTxn | None = None) -> bool:
        """Move a dead job, or the one with this id, to the end of the queue. Its attempts count from 1 again. With
        `tx` this happens when that transaction commits.

        Returns False if it is not among the dead jobs. With the id from `put`, this reads the keys of the dead jobs.

        Raises:
            NokvError: the request has failed.
        """

        async def move(tx: AsyncTxn) -> bool:
            removed = await self._remove_dead(tx, job)
            if removed is not None:
                await revive_job(tx, self._histories, removed)
            return removed is not None

        self._additions.count += 1
        tx = self._transaction(tx)
        return await (self._histories.transact(move) if tx is None else move(tx))

    async def discard(self, job: DeadJob[V] | QueuedJob[V] | str, *, tx: AsyncTxn | None = None) -> bool:
        """Delete a dead job, or the one with this id. Returns False if it is not among the dead jobs. With `tx` this
        happens when that transaction commits. A kept outcome stays until it expires.

        Raises:
            NokvError: the request has failed.
        """
        remove = partial(self._remove_dead, job=job)
        tx = self._transaction(tx)
        return await (self._histories.transact(remove) if tx is None else remove(tx)) is not None

    async def _remove_dead(self, tx: AsyncTxn, job: DeadJob[V] | QueuedJob[V] | str) -> Stored | None:
        """Delete a dead job. Returns None if there is no such dead job."""
        if not isinstance(job, DeadJob | QueuedJob | str):
            raise TypeError(f"a dead job must be a result of dead() or its id, not {type(job).__name__}")
        prefix = self._keys.dead_jobs
        suffix = job_id = (job if isinstance(job, str) else job.id).encode(errors="replace")
        if isinstance(job, QueuedJob) and job.state == "dead":
            job_id = (self._prefix + bytes.fromhex(job.position)).removeprefix(prefix)
        raw = await tx.get(prefix + job_id)
        if raw is None and not isinstance(job, DeadJob):
            async for key, _ in tx.scan(prefix=prefix, keys_only=True, isolation="snapshot"):
                if suffix_of(key.removeprefix(prefix)) == suffix:
                    job_id = key.removeprefix(prefix)
                    raw = await tx.get(key)
                    break
        return None if raw is None else await remove_dead(tx, self._histories, job_id, raw)
