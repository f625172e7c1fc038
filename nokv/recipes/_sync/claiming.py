# Generated from _async/claiming.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Claims the first free jobs of a queue for one call. `queue_layout` describes the keys.

Usually the leader of the queue's region chooses and claims the jobs in one request, so workers do not conflict. If the
first jobs lie in another region than their claims, the worker lists their IDs, and the leader chooses among these.

If that finds no job, a transaction reads the claims and the jobs. It also finds out how long to wait, and it works with
all data formats. It reads only up to the first job that is not due yet, and the store skips the keys of finished jobs.
So the time to take a job does not grow with the number of jobs.
"""

import math
from contextlib import suppress
from functools import cached_property, partial
from itertools import takewhile
from random import SystemRandom
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec import Struct
from msgspec.structs import astuple, replace

from nokv.client._sync.client import Client
from nokv.client._sync.transactions.txn import Txn
from nokv.client.lookup import Query
from nokv.client.results import Change
from nokv.client.routing.key_range import KeyRange, prefix_end
from nokv.client.spaces.codecs import Codec
from nokv.client.watching.blocking_watch import Watch
from nokv.proto.ids import Ts
from nokv.proto.kv import LISTED_ITEMS_MAX, Claim, Mark, MutationOp, SequenceReply
from nokv.proto.updates import Add, encode_steps
from nokv.recipes._sync.job import add_job, fail_job, give_back_job, make_dead, remove_job
from nokv.recipes._sync.lease import remove_lease, run_timed
from nokv.recipes._sync.line import Blocked
from nokv.recipes._sync.retries import add_to, transact
from nokv.recipes.lease_terms import Predecessors, Terms, Written, new_token, seconds_until
from nokv.recipes.queue_layout import ATTEMPT, DELAYED, TS_DIGITS, QueueKeys, RetryPolicy, decode_job, due_ms, job_id_at

CHOICE: Final = 32
"""After a conflict with another worker, a transaction picks at random among this many further jobs."""
PAGE: Final = 256
"""Keys in one request. A worker reads up to this many keys of delayed jobs in vain."""
SPARE_IDS: Final = 8
"""A worker lists this many IDs more than the leader had to pass the last time."""
LISTED_BYTES_MAX: Final = 256 << 10
"""A listing includes the values up to about this size, which costs less than two further requests."""
NO_RESULT: Final = "the claim has expired: the worker has died, was cut off, or has dropped the job"

_COUNT: Final = encode_steps((Add(1, None, None),))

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


class Hints(Struct):
    """What the earlier calls of a queue object have found. It only chooses between requests with the same result."""

    reads_first: bool = False
    listed: int = 0
    """How many IDs to list beyond the limit. 0: the region of the claims has the first jobs too."""
    job_bytes: int = 0


class Claimed(Struct, Generic[V], frozen=True):
    """A job that was claimed."""

    job_id: bytes
    value: V
    attempt: int
    claim: Terms


class Undecodable(NamedTuple):
    """A job that was moved to the end of the queue or to the dead jobs instead."""

    job_id: bytes
    error: Exception
    is_dead: bool


class Taken(NamedTuple, Generic[V]):
    """One try to take jobs. Its claims have the value `token`, and its commit locks the key `receipt`."""

    token: bytes
    receipt: bytes
    jobs: list[Claimed[V] | Undecodable]


class NextJobs(Generic[V]):
    """The resource that a worker waits for. See line.Resource."""

    def __init__(
        self,
        db: Client,
        keys: QueueKeys,
        codec: Codec[V],
        ttl: float,
        policy: RetryPolicy,
        limit: int,
        hints: Hints,
    ) -> None:
        self._db = db
        self._keys = keys
        self._codec = codec
        self._ttl = ttl
        self._policy = policy
        self._limit = limit
        self._hints = hints
        self._skips_leader = hints.reads_first
        self.was_empty = False
        """Whether the call has found no free job at some time."""
        self.met_repeated = False
        """Whether a batch has ended at a job that is tried again. The leader would claim too many of the next jobs."""
        self.tried: Taken[V] | None = None

    @cached_property
    def _predecessors(self) -> Predecessors:
        return Predecessors(self._db.expiry_clock())

    def take_at_once(self) -> tuple[Taken[V], Written] | None:
        """A claim is a log entry even if it finds no job, so a worker that is mostly idle reads first."""
        if self._skips_leader or self.was_empty:
            return None
        since, keys, reply = self._db.expiry_clock().now(), self._keys, None
        if not self._hints.listed:
            self.tried = self._new_try()
            reply = self._db.claim(keys.jobs, self._request(self.tried), receipt=self.tried.receipt)
        if reply is None or reply.claimed == ():
            reply = self._claim_listed()
        if reply is not None and reply.claimed is None:  # the first reply was lost, so the jobs are given back
            return None
        if reply is None or not reply.claimed or (taken := self.tried) is None:
            self.tried, self._skips_leader = None, True
            return None
        jobs = [_Free(job_id, raw, int(attempt) - 1) for job_id, raw, (attempt,) in map(astuple, reply.claimed)]
        batch, to_move = self._batch_of(jobs), []
        for job in batch:
            with suppress(ValueError):
                if not job.attempts:
                    value = decode_job(self._codec, job.raw)
                    taken.jobs.append(Claimed(job.job_id, value, 1, self._terms(taken, job.job_id)))
                    continue
            to_move.append(job)
        written = Written(since, reply.commit_ts)
        if to_move or len(batch) < len(jobs):
            move = partial(self._move, taken=taken, jobs=to_move, surplus=jobs[len(batch) :])
            moved, _ = run_timed(self._db, move)
            taken.jobs.extend(moved)
            written = Written(since, math.inf)
        return (taken, written) if taken.jobs else None

    def _claim_listed(self) -> SequenceReply | None:
        """Claim jobs that lie in another region than their claims. None: that is not necessary, or not possible."""
        db, keys, hints = self._db, self._keys, self._hints
        if not hints.listed and db.needs_listing(keys.claims, keys.jobs + b"~"):
            hints.listed = SPARE_IDS
        listed = hints.listed
        while listed:
            self.tried = None
            ts, jobs = transact(db, self._list, min(self._limit + listed, LISTED_ITEMS_MAX))
            if not (ids := list(jobs)):
                break
            taken = self.tried = self._new_try(ids[0])
            reply = db.claim(keys.jobs, self._request(taken, ts), receipt=taken.receipt, names=ids)
            if reply is not None and reply.claimed:
                first, unread = reply.claimed[0].name, [one.name for one in reply.claimed if jobs[one.name] is None]
                if unread:
                    values = db.get_many([keys.jobs + job_id for job_id in unread])
                    jobs |= {key.removeprefix(keys.jobs): raw for key, raw in values.items()}
                found = [replace(one, value=raw) for one in reply.claimed if (raw := jobs[one.name]) is not None]
                hints.job_bytes = 1 + max([len(one.value) for one in found], default=0)
                is_cut = db.needs_listing(keys.claims, keys.jobs + first)
                hints.listed = max(ids.index(first) + SPARE_IDS, listed * 7 // 8) if is_cut else 0
                return replace(reply, claimed=tuple(found))
            if reply is None or reply.claimed is None or len(ids) < self._limit + listed:
                return reply
            listed *= 2
        return None

    def _list(self, tx: Txn, size: int) -> tuple[int, dict[bytes, bytes | None]]:
        """The timestamp, and the first jobs that are due by their IDs. Their values are None unless they are short."""
        prefix, pairs = self._keys.jobs, list[tuple[bytes, bytes | None]]()
        if 0 < size * self._hints.job_bytes <= LISTED_BYTES_MAX:
            found = tx.lookup(Query((), KeyRange(prefix, prefix_end(prefix)), size))
            pairs += [(pair.key, pair.value) for pair in found.pairs]
        else:
            pairs += [(key, None) for key, _ in tx.scan(prefix=prefix, limit=size, keys_only=True)]
        due = prefix + job_id_at(tx.start_ts, b"~")
        return tx.start_ts, {key.removeprefix(prefix): raw for key, raw in pairs if key < due}

    def take(self, tx: Txn, *, has_turn: bool) -> Taken[V] | Blocked:
        """A worker that is awake takes a free job even without its turn, because waking another one costs more."""
        free, blocked = self._find(tx, self._limit + (0 if tx.attempt == 1 else CHOICE - 1))
        if not free:
            self.was_empty = True
            return blocked
        taken = self._new_try()
        for job in self._batch_of(sorted(SystemRandom().sample(free, min(len(free), self._limit)))):
            taken.jobs.extend(self._claim(tx, taken, job))
        tx.lock(taken.receipt)
        return taken if taken.jobs else Blocked(tx.start_ts, retry_s=0.0)

    def give_back(self, tx: Txn, tried: Taken[V]) -> None:
        """The attempts do not count."""
        keys = self._keys
        tx.lock(tried.receipt)
        claims = tx.scan(keys.claims, keys.claims + job_id_at(tx.start_ts, b"~"))
        pairs = [pair for pair in claims if pair.value == tried.token and not pair.key.endswith(ATTEMPT)]
        for job_id in (pair.key.removeprefix(keys.claims) for pair in pairs):
            attempt = int(tx.get(keys.attempts(job_id), b"1"))
            give_back_job(tx, keys, job_id, self._terms(tried, job_id), attempt)

    def _batch_of(self, jobs: list[_Free]) -> list[_Free]:
        """The first of the jobs that a worker gets together. A job that is tried again may have killed its last worker,
        so it comes alone."""
        batch = list(takewhile(lambda job: not job.attempts, jobs)) or jobs[:1]
        self.met_repeated = self._limit > 1 and any(job.attempts for job in jobs)
        return batch

    def _new_try(self, beside: bytes = b"") -> Taken[V]:
        return Taken(b"%d" % new_token(), self._keys.new_receipt(beside), [])

    def _terms(self, taken: Taken[V], job_id: bytes) -> Terms:
        claim = Terms(self._keys.claims + job_id, taken.token, self._ttl)
        return claim.exclusive(self._keys.markers + job_id + taken.receipt[-8:], self._db.expiry_clock().jump_s)

    def _request(self, taken: Taken[V], listed_ts: int = 0) -> Claim:
        """What `_claim` writes for a new job. The markers may lie in another region than listed claims, see `_move`."""
        keys, terms = self._keys, self._terms(taken, b"")
        puts, markers = map(astuple, terms.puts()), (keys.markers,) if terms.marker or not listed_ts else ()
        marks = [Mark(MutationOp.UPDATE, keys.claims, ATTEMPT, _COUNT)]
        for prefix, (op, key, value, ttl_ms) in zip((keys.claims, keys.markers), puts, strict=False):
            marks.append(Mark(op, prefix, key.removeprefix(prefix), value, ttl_ms))
        return Claim(self._limit, tuple(marks), (keys.claims,), markers, Ts(listed_ts))

    def _move(
        self, tx: Txn, taken: Taken[V], jobs: list[_Free], surplus: list[_Free]
    ) -> list[Claimed[V] | Undecodable]:
        """Correct the claims of the leader: `jobs` must first move to the end or to the dead jobs, and the `surplus`
        does not belong to the batch."""
        keys, moved = self._keys, list[Claimed[V] | Undecodable]()
        tx.get_many([prefix + job.job_id for job in (*jobs, *surplus) for prefix in (keys.claims, keys.jobs)])
        for job_id, _raw, attempts in surplus:
            give_back_job(tx, keys, job_id, self._terms(taken, job_id), attempts + 1)
        for job in jobs:
            terms = self._terms(taken, job.job_id)
            if taken.receipt.startswith(keys.claims) and not terms.marker and self._wait_s(tx, job.job_id):
                give_back_job(tx, keys, job.job_id, terms, job.attempts + 1)
                self._skips_leader = True
            elif remove_lease(tx, terms):
                moved += self._claim(tx, taken, job)
        return moved

    def _claim(self, tx: Txn, taken: Taken[V], job: _Free) -> list[Claimed[V] | Undecodable]:
        """Claim a free job. The result is empty if the job has had all its attempts."""
        keys, (job_id, raw, attempts) = self._keys, job
        if self._policy.is_exhausted(attempts):
            make_dead(tx, keys, job_id, raw, attempts, NO_RESULT)
            return []
        try:
            value = decode_job(self._codec, raw)
        except ValueError as error:
            policy, reason = self._policy, f"cannot be decoded: {error}"
            if policy.max_attempts is None:  # a damaged job would return for ever
                make_dead(tx, keys, job_id, raw, attempts, reason)
            else:  # a worker of a newer release may know the job
                fail_job(tx, keys, policy, job_id, raw, attempts + 1, reason)
            return [Undecodable(job_id, error, policy.max_attempts is None or policy.is_exhausted(attempts + 1))]
        if attempts:  # jobs that keep killing their workers must not stay at the front
            remove_job(tx, keys, job_id)
            job_id = add_job(tx, keys, job_id[TS_DIGITS:], raw)
        claim = self._terms(taken, job_id)
        add_to(tx, claim.puts())
        tx.put(keys.attempts(job_id), b"%d" % (attempts + 1))
        return [Claimed(job_id, value, attempts + 1, claim)]

    def _find(self, tx: Txn, wanted: int) -> tuple[list[_Free], Blocked]:
        """The first free jobs, and how long to wait if there is none."""
        keys, start = self._keys, b"0"  # IDs are hex digits
        claims = self._read_claims(tx, start)
        free, blocked = list[_Free](), Blocked(tx.start_ts)
        while True:
            blocked = blocked._replace(retry_s=min(blocked.retry_s, claims.retry_s))
            end = None if claims.end is None else keys.jobs + claims.end
            page = min(len(claims.taken) + wanted, PAGE)
            for key, raw in tx.scan(keys.jobs + start, end, prefix=keys.jobs, page=page):
                job_id = key.removeprefix(keys.jobs)
                if job_id in claims.taken:
                    continue
                if job_id in claims.attempts and (wait_s := self._wait_s(tx, job_id)):
                    blocked = Blocked(tx.start_ts, min(blocked.retry_s, wait_s), is_soon=True)
                    continue
                free.append(_Free(job_id, raw, claims.attempts.get(job_id, 0)))
                if len(free) == wanted:
                    break
            if free or claims.end is None or claims.is_last:
                return free, blocked
            claims = self._read_claims(tx, start := claims.end)

    def _read_claims(self, tx: Txn, start: bytes) -> _Claims:
        """One page of the claims from the job `start` on."""
        prefix = self._keys.claims
        taken, attempts, retry_s = set[bytes](), dict[bytes, int](), math.inf
        ts, pairs, _, _ = tx.lookup(Query((), KeyRange(prefix + start, prefix_end(prefix)), PAGE))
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

    def _wait_s(self, tx: Txn, job_id: bytes) -> float:
        """How long the last worker of a job may still consider its expired claim valid."""
        markers = [marker for marker in tx.scan(prefix=self._keys.markers + job_id)]
        return self._predecessors.wait_s(markers, tx.start_ts)

    def is_free(self) -> bool:
        free, _ = transact(self._db, self._find, 1)
        return bool(free)

    def watch(self, since: int) -> Watch[Change[bytes, bytes]]:
        return self._db.watch(prefix=self._keys.jobs, since=since)

    def may_free(self, change: Change[bytes, bytes]) -> bool:
        return change.kind == "put"
