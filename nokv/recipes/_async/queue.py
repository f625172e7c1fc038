"""A queue of jobs for any number of workers, which may die at any time. `queue_layout` describes its keys.

Each job is a key, in the order in which the jobs are due. A worker takes the first job without a claim, and writes the
claim: a lease. The same transaction reads the claims and writes the new one, so two workers never take a job at the
same time. A worker reads only up to the first job that is not due yet, and the store skips the keys of finished jobs.
So the time to take a job does not grow with the number of jobs.
"""

import math
import os
from collections.abc import AsyncIterator
from itertools import count
from random import SystemRandom
from typing import Final, Generic, NamedTuple, Self, TypeVar

from nokv.client._async.client import AsyncClient
from nokv.client._async.txn import AsyncTxn
from nokv.client.errors import CodecError, TimeoutError, UsageError
from nokv.client.limits import VALUE_TTL_MS_MAX, BytesLike, as_bytes, checked_seconds
from nokv.client.results import Change
from nokv.client.spaces.codecs import Codec
from nokv.client.watching.async_watch import AsyncWatch
from nokv.proto.region import printable
from nokv.recipes._async.job import AsyncJob, add_job, error_text, give_back_job, make_dead, remove_job
from nokv.recipes._async.lease import TTL_S, AsyncLease, Predecessors, Terms, checked_lease_ttl, seconds_until
from nokv.recipes._async.line import Blocked, Waiter
from nokv.recipes._async.retries import Retries, log, transact
from nokv.recipes.queue_layout import DELAYED, TS_DIGITS, DeadJob, QueueKeys, RetryPolicy, due_ms, job_id_at

CHOICE: Final = 32
"""After a conflict with another worker, a worker picks at random among this many jobs."""
PAGE: Final = 256
"""Keys in one request. A worker reads up to this many keys of delayed jobs in vain."""

NO_JOB: Final = "the queue had no free job within the timeout"
NO_RESULT: Final = "the claim has expired: the worker has died, was cut off, or has dropped the job"

V = TypeVar("V")


class _Claims(NamedTuple):
    """The claims of the jobs before `end` (None: of all further jobs)."""

    taken: set[bytes]
    attempts: dict[bytes, int]
    retry_s: float
    """When the first claim expires or the next job is due."""
    end: bytes | None
    is_last: bool
    """Whether no job from `end` on is due."""


class _Free(NamedTuple):
    """A job that can be taken."""

    job_id: bytes
    raw: bytes
    attempts: int


class _Claimed(NamedTuple, Generic[V]):
    """A job that was claimed."""

    job_id: bytes
    value: V
    attempt: int
    claim: Terms


class _Undecodable(NamedTuple):
    """A job that was moved to the dead jobs instead."""

    job_id: bytes
    error: Exception


class AsyncQueue(AsyncIterator[AsyncJob[V]]):
    """Jobs for any number of workers::

        mails = AsyncQueue(db, b"queue:mail:", value=Json(Mail))
        await mails.put(Mail(...))

        async for job in mails:  # waits for the next job
            async with job:
                send(job.value)

    - A job is done at least once: if a worker dies, another one gets the job `ttl` seconds later.
    - A job is finished exactly once. `job.finish(tx)` does it together with the writes of a transaction.
    - Jobs are taken in the order in which they are due, except by workers that take jobs at the same moment.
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
        ttl: float = TTL_S,
        backoff: float | None = None,
        max_attempts: int | None = None,
    ) -> None:
        """Nothing is sent yet.

        Args:
            prefix: the prefix of all keys of the queue. Nobody else may write these keys.
            value: the codec of the jobs.
            ttl: seconds after which others can take the job of a worker that has died.
            backoff: seconds before a job that has failed is tried again. None: `ttl`. The pause doubles with each
                further attempt, up to 10 minutes.
            max_attempts: how often the workers of this object try a job before it is dead. None: no limit.

        Raises:
            UsageError: an argument is invalid.
        """
        # Constant
        self._db = db
        self._prefix = as_bytes("prefix", prefix)
        if not self._prefix:
            raise UsageError("the prefix of the queue is empty: give at least one byte")
        self._keys = QueueKeys(self._prefix)
        self._codec = value
        self._ttl = checked_lease_ttl(ttl)
        if max_attempts is not None and not isinstance(max_attempts, int):
            raise TypeError(f"max_attempts must be an int, not {type(max_attempts).__name__}")
        if max_attempts is not None and max_attempts < 1:
            raise UsageError(f"max_attempts must be 1 or more, not {max_attempts}; None means no limit")
        self._policy = RetryPolicy(ttl if backoff is None else _checked_delay("backoff", backoff), max_attempts)

        # Volatile
        self._numbers = count()

    async def put(self, value: V, *, tx: AsyncTxn | None = None, delay: float = 0.0) -> None:
        """Add a job at the end. With `tx` it is added when that transaction commits.

        Args:
            delay: seconds after the commit before a worker can take the job.

        Raises:
            CodecError, TypeError: the codec does not support the value.
            UsageError: the delay is invalid.
            NokvError: the request has failed.
        """
        delay_s, encoded = _checked_delay("delay", delay), self._codec.encode(value)
        if tx is not None:
            await add_job(tx, self._keys, self._new_suffix(), encoded, delay_s)
        elif delay_s:
            await transact(self._db, add_job, self._keys, self._new_suffix(), encoded, delay_s)
        else:
            await self._db.put(self._keys.jobs + job_id_at(await self._db.now(), self._new_suffix()), encoded)

    def _new_suffix(self) -> bytes:
        # The number keeps the order within a transaction, and random bytes tell apart the jobs of several objects.
        return b"%08x%s" % (next(self._numbers) & 0xFFFFFFFF, os.urandom(4).hex().encode())

    async def size(self) -> int:
        """The number of jobs that are neither finished nor dead, including delayed ones. This reads all their keys.

        Raises:
            NokvError: the request has failed.
        """
        found = 0
        async for _ in self._db.scan(prefix=self._keys.jobs, keys_only=True):
            found += 1
        return found

    # ---- taking jobs ------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncJob[V]:
        while True:
            try:
                return await self._get(None, raises_if_lost=False)
            except CodecError as error:
                log.warning("%s", error)

    async def get(self, timeout: float | None = None) -> AsyncJob[V]:
        """Claim the next job, and wait until there is one, also during an outage. Use the result in a `with` block.

        Raises:
            TimeoutError: no job was available within `timeout` seconds. None: wait as long as necessary.
            CodecError: the codec cannot read the job. It is a dead job now.
            NokvError: the cluster has not answered within the timeout, or a retry cannot help.
        """
        return await self._get(timeout, raises_if_lost=True)

    async def _get(self, timeout: float | None, *, raises_if_lost: bool) -> AsyncJob[V]:
        db, keys = self._db, self._keys
        retries = Retries(f"waiting for a job of {printable(self._prefix)}", timeout)
        taken = await Waiter(db, keys.tickets, _NextJob(db, keys, self._codec, self._ttl, self._policy), retries).take()
        if taken is None:
            raise TimeoutError(NO_JOB)
        job, written = taken
        key = keys.jobs + job.job_id
        if isinstance(job, _Undecodable):
            raise CodecError(f"{job.error}; the job was moved to the dead jobs", key=key) from job.error
        lease = AsyncLease(db, job.claim, written)
        return AsyncJob(
            db, key, job.claim.key, job.value, job.attempt, lease, policy=self._policy, raises_if_lost=raises_if_lost
        )

    # ---- dead jobs --------------------------------------------------------------------------------------------------

    async def dead(self, limit: int | None = None) -> list[DeadJob[V]]:
        """The jobs that have reached `max_attempts` or could not be decoded, oldest first, at most `limit`.

        Raises:
            NokvError: the request has failed.
        """
        keys, found = self._keys, list[DeadJob[V]]()
        async with self._db.snapshot() as snapshot:
            values = {
                key.removeprefix(keys.dead_jobs): raw
                async for key, raw in snapshot.scan(prefix=keys.dead_jobs, limit=limit)
            }
            reasons = await snapshot.get_many(keys.dead_reasons + job_id for job_id in values)
        for job_id, raw in values.items():
            attempts, _, error = reasons.get(keys.dead_reasons + job_id, b"0").partition(b" ")
            try:
                value = _decode(self._codec, raw)
            except ValueError:
                value = None
            found.append(DeadJob(job_id.decode(), value, raw, int(attempts), error.decode()))
        return found

    async def requeue(self, job: DeadJob[V] | str) -> bool:
        """Move a dead job, or the one with this id, to the end of the queue. Its attempts count from 1 again.

        Returns False if it is not among the dead jobs.

        Raises:
            NokvError: the request has failed.
        """

        async def move(tx: AsyncTxn) -> bool:
            raw = await self._remove_dead(tx, job)
            if raw is not None:
                await add_job(tx, self._keys, self._new_suffix(), raw)
            return raw is not None

        return await transact(self._db, move)

    async def discard(self, job: DeadJob[V] | str) -> bool:
        """Delete a dead job, or the one with this id. Returns False if it is not among the dead jobs.

        Raises:
            NokvError: the request has failed.
        """
        return await transact(self._db, self._remove_dead, job) is not None

    async def _remove_dead(self, tx: AsyncTxn, job: DeadJob[V] | str) -> bytes | None:
        if not isinstance(job, DeadJob | str):
            raise TypeError(f"a dead job must be a result of dead() or its id, not {type(job).__name__}")
        job_id = (job if isinstance(job, str) else job.id).encode()
        raw = await tx.get(self._keys.dead_jobs + job_id)
        if raw is not None:
            await tx.delete_many((self._keys.dead_jobs + job_id, self._keys.dead_reasons + job_id))
        return raw


class _NextJob(Generic[V]):
    """The resource that a worker waits for. See line.Resource."""

    def __init__(self, db: AsyncClient, keys: QueueKeys, codec: Codec[V], ttl: float, policy: RetryPolicy) -> None:
        self._db = db
        self._keys = keys
        self._codec = codec
        self._ttl = ttl
        self._policy = policy
        self._predecessors = Predecessors(db)
        self.tried: _Claimed[V] | _Undecodable | None = None

    async def take(self, tx: AsyncTxn, *, has_turn: bool) -> _Claimed[V] | _Undecodable | Blocked:
        """A worker that is awake takes a free job even without its turn, because waking another one costs more."""
        free, blocked = await self._find(tx, 1 if tx.attempt == 1 else CHOICE)
        if not free:
            return blocked
        keys, (job_id, raw, attempts) = self._keys, SystemRandom().choice(free)
        if self._policy.is_exhausted(attempts):
            await make_dead(tx, keys, job_id, raw, attempts, NO_RESULT)
            return Blocked(tx.start_ts, retry_s=0.0)
        try:
            value = _decode(self._codec, raw)
        except ValueError as error:
            await make_dead(tx, keys, job_id, raw, attempts, f"cannot be decoded: {error}")
            return _Undecodable(job_id, error)
        if attempts:  # jobs that keep killing their workers must not stay at the front
            await remove_job(tx, keys, job_id)
            job_id = await add_job(tx, keys, job_id[TS_DIGITS:], raw)
        claim = Terms(keys.claims + job_id, b"%d" % tx.start_ts, self._ttl)
        claim = claim.exclusive(keys.markers + job_id + os.urandom(4).hex().encode(), self._db.expiry_clock().jump_s)
        await claim.write(tx)
        await tx.put(keys.attempts(job_id), b"%d" % (attempts + 1))
        return _Claimed(job_id, value, attempts + 1, claim)

    async def _find(self, tx: AsyncTxn, wanted: int) -> tuple[list[_Free], Blocked]:
        """The first free jobs, and how long to wait if there is none."""
        keys, start = self._keys, b"0"  # IDs are hex digits
        free, blocked = list[_Free](), Blocked(tx.start_ts)
        while True:
            claims = await self._read_claims(tx, start)
            blocked = blocked._replace(retry_s=min(blocked.retry_s, claims.retry_s))
            end = None if claims.end is None else keys.jobs + claims.end
            page = min(len(claims.taken) + wanted, PAGE)
            async for key, raw in tx.scan(keys.jobs + start, end, prefix=keys.jobs, page=page):
                job_id = key.removeprefix(keys.jobs)
                if job_id in claims.taken:
                    continue
                if job_id in claims.attempts and (wait_s := await self._wait_s(tx, job_id)):
                    blocked = Blocked(tx.start_ts, min(blocked.retry_s, wait_s), is_soon=True)
                    continue
                free.append(_Free(job_id, raw, claims.attempts.get(job_id, 0)))
                if len(free) == wanted:
                    break
            if free or claims.end is None or claims.is_last:
                return free, blocked
            start = claims.end

    async def _read_claims(self, tx: AsyncTxn, start: bytes) -> _Claims:
        """One page of the claims from the job `start` on."""
        prefix, ts = self._keys.claims, tx.start_ts
        taken, attempts, retry_s = set[bytes](), dict[bytes, int](), math.inf
        pairs = [pair async for pair in tx.scan(prefix + start, prefix=prefix, limit=PAGE)]
        for pair in pairs:
            job_id, _, is_attempt = pair.key.removeprefix(prefix).partition(b":")
            if is_attempt:
                attempts[job_id] = int(pair.value)
                continue
            if pair.value == DELAYED and (delay_s := seconds_until(due_ms(job_id), ts)) > 0:
                return _Claims(taken, attempts, min(retry_s, delay_s), job_id, is_last=True)
            taken.add(job_id)
            if pair.expire_ms:
                retry_s = min(retry_s, seconds_until(pair.expire_ms, ts))
        is_last = len(pairs) < PAGE
        return _Claims(taken, attempts, retry_s, None if is_last else job_id, is_last)

    async def _wait_s(self, tx: AsyncTxn, job_id: bytes) -> float:
        """How long the last worker of a job may still consider its expired claim valid."""
        markers = [marker async for marker in tx.scan(prefix=self._keys.markers + job_id)]
        return self._predecessors.wait_s(markers, tx.start_ts)

    async def give_back(self, tx: AsyncTxn, tried: _Claimed[V] | _Undecodable) -> None:
        """The attempt does not count."""
        if isinstance(tried, _Claimed):
            await give_back_job(tx, self._keys, tried.job_id, tried.claim, tried.attempt)

    async def is_free(self) -> bool:
        free, _ = await transact(self._db, self._find, 1)
        return bool(free)

    def watch(self, since: int) -> AsyncWatch[Change[bytes, bytes]]:
        return self._db.watch(prefix=self._keys.jobs, since=since)

    def may_free(self, change: Change[bytes, bytes]) -> bool:
        return change.kind == "put"


def _decode(codec: Codec[V], raw: bytes) -> V:
    """Decode a job. Raises ValueError also for a codec of the program that raises other errors, as pickle does."""
    try:
        return codec.decode(raw)
    except Exception as error:
        if isinstance(error, ValueError):
            raise
        raise ValueError(error_text(error)) from error


def _checked_delay(name: str, seconds: float) -> float:
    if not checked_seconds(name, seconds) >= 0:
        raise UsageError(f"{name} must be 0 or more seconds, not {seconds!r}")
    if seconds * 1000 > VALUE_TTL_MS_MAX:
        raise UsageError(f"{name} must be at most {VALUE_TTL_MS_MAX // 1000} seconds (34 years), not {seconds!r}")
    return seconds
