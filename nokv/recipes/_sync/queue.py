# Generated from _async/queue.py by `python -m nokv.client._unasync`. Do not edit.
# fmt: off
# ruff: noqa
"""A queue of jobs for any number of workers, which may die at any time.

Each job is a key, in the order in which the jobs were added. A worker takes the first job without a claim, and writes
the claim: a lease. The same transaction reads the claims and writes the new one, so two workers never take a job at the
same time. Only jobs in progress have claims, and the store skips the keys of finished jobs. So the time to take a job
does not grow with the number of jobs.

    job:ID             the value
    claim:ID           the token of the worker that has the job; it expires
    claim:ID:attempt   how often the job was taken
"""

import math
import os
from collections.abc import Iterator
from itertools import count
from random import Random
from types import TracebackType
from typing import Final, Generic, NamedTuple, Self, TypeVar

from nokv.client._sync.client import Client
from nokv.client._sync.txn import Txn
from nokv.client.call_context import CLOCK_S
from nokv.client.deadline import deadline
from nokv.client.errors import CodecError, TimeoutError, UsageError
from nokv.client.limits import BytesLike, as_bytes, checked_seconds
from nokv.client.results import Change
from nokv.client.spaces.codecs import Codec
from nokv.recipes._sync.lease import TTL_S, Lease, checked_lease_ttl
from nokv.recipes.blocking_helper import BlockingHelper

CHOICE: Final = 32
"""After a conflict with another worker, a worker picks at random among this many jobs."""

ATTEMPT: Final = b":attempt"
NO_JOB: Final = "the queue had no free job within the time"

V = TypeVar("V")


class _Found(NamedTuple):
    """A job that was claimed."""

    job_id: bytes
    value: bytes
    attempt: int
    claim: bytes
    since: float
    """When the claim was written, or shortly before."""


class Job(Generic[V]):
    """A job that this program has claimed, for a `with` block. The job is finished at the end of the block.

    If the block raises, the job stays in the queue. Somebody gets it when the claim has expired.
    """

    def __init__(
        self, db: Client, key: bytes, claim_key: bytes, value: V, attempt: int, lease: Lease
    ) -> None:
        self._db = db
        self._key = key
        self._claim_key = claim_key
        self._lease = lease
        self._is_finished = False
        self.value = value
        """What was put into the queue."""
        self.attempt = attempt
        """How often the job was taken, from 1. Use this to give up on a job that keeps failing."""

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the job, as far as this object knows without a request."""
        return self._lease.is_held

    def finish(self, tx: Txn | None = None) -> None:
        """Remove the job from the queue. With `tx` this happens when that transaction commits, with all its writes.

        Raises:
            LeaseLostError: the claim has expired, so another worker may have the job. Nothing is changed.
            NokvError: the request has failed.
        """
        if tx is None:
            self._lease.stop()
            self._db.run(self._remove)
        else:
            self._remove(tx)
        self._is_finished = True

    def _remove(self, tx: Txn) -> None:
        if tx.get(self._claim_key) != self._lease.value:
            raise self._lease.lost()
        tx.delete(self._key)
        tx.delete_many((self._claim_key, self._claim_key + ATTEMPT))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None and not self._is_finished:
            self.finish()
        else:
            self._lease.stop()


class Queue(Iterator[Job[V]]):
    """Jobs for any number of workers::

        mails = Queue(db, b"queue:mail:", value=Json(Mail))
        mails.put(Mail(...))

        for job in mails:  # waits for the next job
            with job:
                send(job.value)

    - A job is done at least once: if a worker dies, another one gets the job `ttl` seconds later.
    - A job is finished exactly once. `job.finish(tx)` does it together with the writes of a transaction.
    - Jobs are taken in the order in which they were added, except by workers that take jobs at the same moment.
    - Waiting costs no requests, and finished jobs do not slow down the others.
    """

    def __init__(self, db: Client, prefix: BytesLike, value: Codec[V], *, ttl: float = TTL_S) -> None:
        """Nothing is sent yet.

        Args:
            prefix: the prefix of all keys of the queue. Nobody else may write these keys.
            value: the codec of the jobs.
            ttl: seconds after which others can take the job of a worker that has died.

        Raises:
            UsageError: an argument is invalid.
        """
        # Constant
        self._db = db
        self._prefix = as_bytes("prefix", prefix)
        if not self._prefix:
            raise UsageError("a queue needs a prefix of at least one byte")
        self._jobs = self._prefix + b"job:"
        self._claims = self._prefix + b"claim:"
        self._codec = value
        self._ttl = checked_lease_ttl(ttl)

        # Volatile
        self._random = Random()
        self._numbers = count()

    def put(self, value: V, *, tx: Txn | None = None) -> None:
        """Add a job at the end. With `tx` it is added when that transaction commits.

        Raises:
            CodecError, TypeError: the codec does not support the value.
            NokvError: the request has failed.
        """
        encoded = self._codec.encode(value)
        ts = self._db.now() if tx is None else tx.start_ts
        number = next(self._numbers) & 0xFFFFFFFF
        # The number keeps the order within a transaction, and random bytes tell apart the jobs of several objects.
        key = b"%s%016x%08x%s" % (self._jobs, ts, number, os.urandom(4).hex().encode())
        (self._db if tx is None else tx).put(key, encoded)

    def size(self) -> int:
        """The number of jobs that are not finished. This reads all their keys.

        Raises:
            NokvError: the request has failed.
        """
        found = 0
        for _ in self._db.scan(prefix=self._jobs, keys_only=True):
            found += 1
        return found

    # ---- taking jobs ------------------------------------------------------------------------------------------------

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job[V]:
        return self.get()

    def get(self, timeout: float | None = None) -> Job[V]:
        """Claim the next job, and wait until there is one. Use the result in a `with` block.

        Raises:
            TimeoutError: no job was available within `timeout` seconds. None: wait as long as necessary.
            CodecError: the codec cannot read the job. It stays in the queue, and is found again when its claim expires.
            NokvError: the cluster does not answer.
        """
        helper = BlockingHelper("nokv-lease")
        until = math.inf if timeout is None else helper.now() + checked_seconds("timeout", timeout)
        found, seen_ts = self._claim(helper)
        if found is None:
            with self._db.watch(prefix=self._prefix, since=seen_ts) as changes:
                while found is None:
                    left_s = until - helper.now()
                    if left_s < CLOCK_S:
                        raise TimeoutError(NO_JOB)
                    try:
                        with deadline(left_s):
                            while not self._frees_job(next(changes)):
                                pass
                    except TimeoutError:
                        raise TimeoutError(NO_JOB) from None
                    found, _ = self._claim(helper)
        claim_key = self._claims + found.job_id
        lease = Lease(self._db, claim_key, found.claim, self._ttl, helper, since=found.since)
        try:
            value = self._codec.decode(found.value)
        except ValueError as error:
            lease.stop()
            raise CodecError(str(error), key=self._jobs + found.job_id) from error
        return Job(self._db, self._jobs + found.job_id, claim_key, value, found.attempt, lease)

    def _frees_job(self, change: Change[bytes, bytes]) -> bool:
        """Whether a job was added, or the claim of a worker that has died has expired."""
        return change.key.startswith(self._jobs if change.kind == "put" else self._claims) and change.kind != "delete"

    def _claim(self, helper: BlockingHelper) -> tuple[_Found | None, int]:
        """Claim the first free job. Also returns the timestamp at which the queue was read."""

        def take(tx: Txn) -> tuple[_Found | None, int]:
            claimed, attempts = set[bytes](), dict[bytes, int]()
            for key, value in tx.scan(prefix=self._claims):
                job_id, _, is_attempt = key[len(self._claims) :].partition(b":")
                if is_attempt:
                    attempts[job_id] = int(value)
                else:
                    claimed.add(job_id)
            wanted = 1 if tx.attempt == 1 else CHOICE
            free: list[tuple[bytes, bytes]] = []
            for key, value in tx.scan(prefix=self._jobs, limit=len(claimed) + wanted):
                job_id = key[len(self._jobs) :]
                if job_id not in claimed and len(free) < wanted:
                    free.append((job_id, value))
            if not free:
                return None, tx.start_ts
            job_id, value = self._random.choice(free)
            claim, attempt = b"%d" % tx.start_ts, attempts.get(job_id, 0) + 1
            tx.put(self._claims + job_id, claim, ttl=self._ttl)
            tx.put(self._claims + job_id + ATTEMPT, b"%d" % attempt)
            return _Found(job_id, value, attempt, claim, helper.now()), tx.start_ts

        return self._db.run(take)
