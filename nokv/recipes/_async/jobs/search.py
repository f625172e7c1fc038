"""Finds the first free jobs in a transaction. This works with any region boundaries.

The search reads each lane only up to its first job that is not due yet, and the store skips the keys of finished
jobs. So its time does not grow with the number of jobs.
"""

from dataclasses import dataclass

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.client.results import KV
from nokv.proto.lanes import HIGH, LAST, LOW, USUAL, lane_end
from nokv.recipes._async.jobs.sweeping import Sweeper
from nokv.recipes.jobs.claims import (
    PAGE,
    Claims,
    Free,
    Hints,
    claims_in,
)
from nokv.recipes.leases.lease_terms import Predecessors
from nokv.recipes.leases.local_line import Blocked
from nokv.recipes.queue_layout import (
    QueueKeys,
    job_id_at,
    without_lane,
)


async def scan_due(
    tx: AsyncTxn,
    prefix: bytes,
    start: bytes = b"",
    end: bytes = LAST,
    limit: int | None = None,
    *,
    keys_only: bool = False,
) -> list[KV]:
    """The first pairs of a list of IDs, such as the claims, whose jobs are due. They are in the order of their keys,
    and their IDs lie from `start` to `end`."""
    due = list[KV]()
    future = job_id_at(tx.start_ts, LAST)
    end = prefix + min(end, future)
    size = limit or PAGE
    while limit is None or len(due) < limit:
        page = [pair async for pair in tx.scan(prefix + start, end, limit=size, keys_only=keys_only, page=size)]
        for pair in page:
            name = pair.key.removeprefix(prefix)
            if name < start:  # in a lane that has no further due job
                continue
            if without_lane(name) < future:
                due.append(pair)
                start = name + b"\0"
            else:
                start = lane_end(name)
        if len(page) < size:
            break
        size = PAGE
    return due[:limit]


@dataclass(eq=False)
class JobSearch:
    """The searches of one call for jobs."""

    keys: QueueKeys
    hints: Hints
    sweeper: Sweeper
    predecessors: Predecessors

    async def find(self, tx: AsyncTxn, wanted: int) -> tuple[list[Free], Blocked]:
        """The first free jobs in the order of the queue, and how long to wait if there is none."""
        free, blocked = await self._find_from(tx, HIGH, wanted)
        if any(job.job_id.startswith(LOW) for job in free):  # their keys come before those of priority 0
            usual, _ = await self._find_from(tx, USUAL, wanted)
            if usual:
                return [*(job for job in free if job.job_id.startswith(HIGH)), *usual][:wanted], blocked
        return free, blocked

    async def _find_from(self, tx: AsyncTxn, start: bytes, wanted: int) -> tuple[list[Free], Blocked]:
        """The first free jobs in the order of their keys."""
        keys = self.keys
        claims = await self._read_claims(tx, start)
        free = list[Free]()
        blocked = Blocked(tx.start_ts)
        while True:
            blocked = blocked._replace(retry_s=min(blocked.retry_s, claims.retry_s))
            end = None if claims.end is None else keys.jobs + claims.end
            page = min(len(claims.taken) + wanted, PAGE)
            async for key, raw in tx.scan(keys.jobs + start, end, prefix=keys.jobs, page=page):
                job_id = key.removeprefix(keys.jobs)
                if job_id in claims.taken:
                    continue
                if job_id in claims.attempts and (wait_s := await self.wait_s(tx, job_id)):
                    blocked = Blocked(tx.start_ts, min(blocked.retry_s, wait_s), is_soon=True)
                    continue
                free.append(Free(job_id, raw, claims.attempts.get(job_id, 0)))
                if len(free) == wanted:
                    break
            if free or claims.resume is None:
                return free, blocked
            claims = await self._read_claims(tx, start := claims.resume)

    async def wait_s(self, tx: AsyncTxn, job_id: bytes) -> float:
        """How long the last worker of a job may still consider its expired claim valid."""
        markers = [marker async for marker in tx.scan(prefix=self.keys.markers + job_id)]
        return self.predecessors.wait_s(markers, tx.start_ts)

    async def _read_claims(self, tx: AsyncTxn, start: bytes) -> Claims:
        """One page of the claims from the job `start` on."""
        prefix = self.keys.claims
        size = self.hints.claims_page
        ts, pairs, _, _ = await tx.lookup(Query((), KeyRange(prefix + start, prefix_end(prefix)), size))
        claims = claims_in(pairs, prefix, ts, size)
        self.hints.claims_page = claims.next_page
        if claims.may_have_labels:
            self.sweeper.note_label()
        return claims
