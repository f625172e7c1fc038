"""The claims of jobs as a worker reads them and asks for them, and the results of a try to take jobs.
`_async/jobs/claiming.py` explains the steps and sends the requests."""

import math
from collections.abc import Sequence
from enum import Enum, auto
from random import Random
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import astuple

from nokv.client.results import KV
from nokv.proto.ids import Ts
from nokv.proto.kv import Claim, Line, Mark, MutationOp
from nokv.proto.lanes import USUAL, lane_end, lane_of
from nokv.proto.updates import Add, encode_steps
from nokv.recipes.attempt_log import worker_name
from nokv.recipes.leases.lease_terms import Terms, new_token, seconds_until
from nokv.recipes.queue_layout import (
    ATTEMPT,
    DELAYED,
    KEYED,
    SCHEDULED,
    History,
    QueueKeys,
    due_ms,
    kind_of,
)

PAGE: Final = 256
"""The most keys in one request."""
SPARE_CLAIMS: Final = 16
"""In a queue with delayed jobs, a worker reads this many keys beyond those that it needed the last time."""

SIGNED: Final = b"@"
"""Separates the random number in a claim's token from the name of its worker."""

_COUNT: Final = encode_steps((Add(1, None, None),))


class Claims(NamedTuple):
    """The claims of the jobs whose IDs are below `end`. If `end` is None, they cover all remaining jobs."""

    taken: set[bytes]
    attempts: dict[bytes, int]
    retry_s: float
    """Seconds until the first claim expires or the next job is due."""
    end: bytes | None
    resume: bytes | None
    """Where the search continues, or None if no job from `end` on is due."""

    @property
    def next_page(self) -> int:
        """How many keys the next read should get."""
        if self.resume is None and self.end is not None:
            return min(len(self.taken) + len(self.attempts) + SPARE_CLAIMS, PAGE)
        return PAGE

    @property
    def may_have_labels(self) -> bool:
        """Whether one of the jobs has a key or a schedule, to judge by its ID."""
        return any(kind_of(job_id) in (KEYED, SCHEDULED) for job_id in (*self.taken, self.end or b""))


class Free(NamedTuple):
    """A job that can be taken."""

    job_id: bytes
    raw: bytes
    attempts: int


class LastCall(Enum):
    """How the last call for jobs has ended."""

    FOUND_JOB = auto()
    WAITED = auto()
    TIMED_OUT = auto()


class Hints(Struct):
    """What the earlier calls of a queue object have found. The hints only affect which requests a call sends, not its
    result."""

    last_call: LastCall | None = None
    met_repeated: bool = False
    may_write_tickets: bool = True
    listed: int = 0
    """How many job IDs to list beyond the call's limit. It is 0 if the first jobs lie in the region of their claims, so
    that no listing is needed."""
    job_bytes: int = 0
    claims_page: int = PAGE
    free_at: float = math.inf
    """When the next job is due or the next claim expires, by the client's expiry clock and the last empty search."""


class Additions:
    """Counts the calls of this process that have added jobs to a queue. It is only a hint, so threads may race."""

    count = 0


_additions: Final[WeakValueDictionary[bytes, Additions]] = WeakValueDictionary()


def additions_to(prefix: bytes) -> Additions:
    """The counter that all queue objects with this prefix share."""
    return _additions.setdefault(prefix, Additions())


class Claimed[V](Struct, frozen=True):
    """A job that was claimed."""

    job_id: bytes
    value: V
    attempt: int
    claim: Terms
    raw: bytes
    claimed_ts: int
    history: History | None = None
    """None if the ID tells the history, as for most first attempts."""


class Undecodable(NamedTuple):
    """A job that could not be decoded, and was moved to the end of the queue or to the dead jobs."""

    job_id: bytes
    error: Exception
    is_dead: bool


class Taken[V](NamedTuple):
    """One try to take jobs. Its claims have the value `token`, and its commit locks the key `receipt`."""

    token: bytes
    receipt: bytes
    jobs: list[Claimed[V] | Undecodable]
    joins: bytes = b""
    """The key suffix of the ticket that the request adds if no job is free."""

    @staticmethod
    def new(keys: QueueKeys, beside: bytes = b"", joins: bytes = b"", *, is_signed: bool) -> Taken[V]:
        """Begin a try that has no jobs yet. See `QueueKeys.new_receipt` for `beside`. A signed token names the
        worker."""
        signature = SIGNED + worker_name().encode() if is_signed else b""
        return Taken(b"%d%s" % (new_token(), signature), keys.new_receipt(beside), [], joins)


def worker_of(claim: bytes) -> str:
    """The name of the worker in the value of a claim, or "" if the claim is not signed."""
    return claim.partition(SIGNED)[2].decode()


def first_by_rank(jobs: Sequence[Free], limit: int, random: Random) -> list[Free]:
    """Choose up to `limit` of these jobs, which are in the order of the queue. If more jobs have the highest priority,
    the choice among them is random."""
    equals = [job for job in jobs if lane_of(job.job_id) == lane_of(jobs[0].job_id)]
    return sorted(random.sample(equals, limit)) if len(equals) > limit else list(jobs[:limit])


def claims_in(pairs: Sequence[KV], prefix: bytes, ts: int, size: int) -> Claims:
    """The claims in a page of up to `size` keys with this prefix, which was read at `ts`."""
    taken = set[bytes]()
    attempts = dict[bytes, int]()
    retry_s = math.inf
    resume = b""
    for pair in pairs:
        job_id, _, is_attempt = pair.key.removeprefix(prefix).partition(b":")
        if is_attempt:
            attempts[job_id] = int(pair.value)
            continue
        if pair.value == DELAYED and (delay_s := seconds_until(due_ms(job_id), ts)) > 0:
            retry_s = min(retry_s, delay_s)
            if job_id >= USUAL:  # the last lane
                return Claims(taken, attempts, retry_s, job_id, None)
            resume = lane_end(job_id)
        taken.add(job_id)
        if pair.expire_ms:
            retry_s = min(retry_s, seconds_until(pair.expire_ms, ts))
    if len(pairs) < size:
        return Claims(taken, attempts, retry_s, None, None)
    return Claims(taken, attempts, retry_s, job_id, max(job_id, resume))


def claim_request(keys: QueueKeys, terms: Terms, limit: int, listed_ts: int = 0, line: Line | None = None) -> Claim:
    """Build the request with which the leader claims new jobs. It writes the same keys as a claim by a transaction.
    `terms` describes the lease for an empty job ID. The leader inserts the ID of each job.

    If the worker lists the jobs, the markers may lie in another region than the claims. So the leader checks markers
    only if the new lease has a marker too. Otherwise `NextJobs._move` checks them.
    """
    puts = map(astuple, terms.puts())
    markers = (keys.markers,) if terms.marker or not listed_ts else ()
    marks = [Mark(MutationOp.UPDATE, keys.claims, ATTEMPT, _COUNT)]
    for prefix, (op, key, value, ttl_ms) in zip((keys.claims, keys.markers), puts, strict=False):
        marks.append(Mark(op, prefix, key.removeprefix(prefix), value, ttl_ms))
    return Claim(limit, tuple(marks), (keys.claims,), markers, Ts(listed_ts), line)
