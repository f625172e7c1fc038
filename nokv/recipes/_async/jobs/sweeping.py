"""Finds labels that were left behind, by workers of older versions or by a worker that died just after its claim. A
sweep removes the labels of finished jobs, and continues schedules.

Labels are listed in the order of their jobs, and workers take jobs in that order. So leftover labels come before the
label of the first waiting job. A sweep therefore ends at that job. The periods decide only how soon a label is found.
No job is lost or repeated if a sweep comes late.

Older workers also leave histories behind, which are listed in the same order. Their keys lie just before the list of
the labels, so one read shows that all three lists are empty. Sweeps leave out the jobs in lanes and those without
a key: these have no schedules, and workers that know them leave nothing behind.
"""

import math
from itertools import takewhile
from typing import Final, NamedTuple

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import PermissionDeniedError
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.lanes import USUAL
from nokv.recipes._async.jobs.job_writes import now_ms, read_label
from nokv.recipes._async.jobs.schedules import add_missing_jobs, continue_schedule, following_ms
from nokv.recipes._async.retries import transact
from nokv.recipes.queue_layout import SCHEDULED, Label, QueueKeys, due_ms, kind_of

PERIOD_S: Final = 3.0
"""The time between the sweeps of busy workers."""
PLAIN_PERIOD_S: Final = 30.0
"""The time between sweeps if the last sweep has found no labels."""
DENIED_PERIOD_S: Final = 600.0
"""The time between sweeps if the user has no permission for the keys of the labels."""
CHECK_PERIOD_S: Final = 30.0
"""How often a sweep also checks a page of the schedules that are not due, and of the histories of dead jobs."""
PAGE_SIZES: Final = (4, 32, *[128] * 16)
"""How many labels each transaction of a sweep reads. The total limits how long a sweep delays a worker."""


class Page(NamedTuple):
    """The result of one transaction."""

    ts: int
    has_added_job: bool
    resume: bytes | None
    """The key at which the sweep continues, or None if the sweep is complete."""
    ends_list: bool = False
    """Whether `resume` is the start of another list."""


class Sweeper:
    """The sweeps of one queue object. Threads may share it: a race costs only a further sweep."""

    def __init__(self, db: AsyncClient, keys: QueueKeys) -> None:
        # Constant
        self._db = db
        self._keys = keys

        # Volatile
        self.due_at = 0.0
        """When a busy worker calls `sweep_before_claim` next, by the client's expiry clock."""
        self._may_have_labels = True
        self._denied_until: float | None = None
        self._first = keys.histories + USUAL
        """The start of the lists that the user may sweep."""
        self._start = self._first
        self._check_at: float | None = None
        self._check_start = b""
        self._dead_check_at = -math.inf
        self._dead_start = keys.dead_histories

    @property
    def pause_s_max(self) -> float:
        """How long an idle worker may wait without a sweep."""
        return PERIOD_S if self._may_have_labels and self._denied_until is None else math.inf

    def note_label(self) -> None:
        """Record that the queue has a label."""
        self._may_have_labels = True
        self.due_at = min(self.due_at, self._db.expiry_clock().now() + PERIOD_S)

    async def sweep_before_claim(self) -> None:
        """Sweep before a claim. The first call does not sweep, because a program that creates a new queue object for
        each job would otherwise pay for a sweep with every job.
        """
        if self.due_at:
            await self.sweep()
        else:
            self.due_at = self._db.expiry_clock().now() + PLAIN_PERIOD_S

    async def sweep_when_idle(self) -> bool:
        """Sweep if the queue may have labels. Returns whether a schedule has got a new job."""
        if not self._may_have_labels and self._db.expiry_clock().now() < self.due_at:
            return False
        swept = await self.sweep()
        return swept is not None and swept.has_added_job

    async def sweep(self) -> Page | None:
        """Sweep now. This takes one read if no label is due and there is no history. Returns None if the user has no
        permission for the labels."""
        now = self._db.expiry_clock().now()
        if self._denied_until is not None and now < self._denied_until:
            return None
        self._denied_until = None
        self.due_at = now + PERIOD_S
        try:
            await self._check_schedules_if_due(now)
            swept = await self._sweep_pages()
        except PermissionDeniedError:
            if self._first != self._keys.label_times:  # the user may still have the permission for the labels
                self._first = self._start = self._keys.label_times
                return await self.sweep()
            self._first = self._start = self._keys.histories + USUAL
            self.due_at = self._denied_until = now + DENIED_PERIOD_S
            return None
        if swept.resume is not None:
            self.due_at = now
        elif not self._may_have_labels:
            self.due_at = now + PLAIN_PERIOD_S
        return swept

    async def _check_schedules_if_due(self, now: float) -> None:
        if self._check_at is None:
            self._check_at = now + CHECK_PERIOD_S
        elif now >= self._check_at:
            self._check_at = now + CHECK_PERIOD_S
            self._check_start = await transact(self._db, add_missing_jobs, self._keys, self._check_start)

    async def _sweep_pages(self) -> Page:
        start = self._start
        has_added_job = False
        pages = 0
        while pages < len(PAGE_SIZES):
            page = await transact(self._db, self._sweep_page, start, PAGE_SIZES[pages])
            pages = 0 if page.ends_list else pages + 1
            has_added_job |= page.has_added_job
            if page.resume is None:
                break
            start = page.resume
        self._start = page.resume or self._first
        return page._replace(has_added_job=has_added_job)

    async def _sweep_page(self, tx: AsyncTxn, start: bytes, size: int) -> Page:
        keys = self._keys
        found = await tx.lookup(Query((), KeyRange(start, prefix_end(keys.label_times)), size))
        page = [pair.key for pair in found.pairs]
        if page and page[0] < keys.dead_histories:
            return await self._sweep_histories(tx, page)
        if page and page[0] < keys.label_times:
            return await self._sweep_dead_histories(tx, page)
        if start < keys.label_times:  # no further history of a dead job follows
            self._dead_start = keys.dead_histories
        if start <= keys.label_times:
            self._may_have_labels = bool(found.pairs)
        listed = [key.removeprefix(keys.label_times) for key in page]
        due = [job_id for job_id in listed if due_ms(job_id) <= now_ms(tx)]
        if not due:
            return Page(tx.start_ts, has_added_job=False, resume=None)
        stored = await tx.get_many([keys.claims + job_id for job_id in due] + list(map(keys.label, due)))
        stored |= await tx.get_many(keys.jobs + job_id for job_id in due if keys.claims + job_id not in stored)
        has_added_job = False
        for job_id in due:
            if keys.jobs + job_id in stored:  # the first job that waits
                return Page(tx.start_ts, has_added_job, resume=None)
            has_added_job |= await self._repair(tx, job_id, is_claimed=keys.claims + job_id in stored)
        return Page(tx.start_ts, has_added_job, found.pairs[-1].key + b"\0" if len(due) == size else None)

    async def _sweep_histories(self, tx: AsyncTxn, page: list[bytes]) -> Page:
        """Remove the histories whose jobs are gone, up to the first job that waits."""
        keys = self._keys
        listed = [key.removeprefix(keys.histories) for key in page if key.startswith(keys.histories)]
        due = [job_id for job_id in listed if due_ms(job_id) <= now_ms(tx)]
        claims = await tx.get_many(keys.claims + job_id for job_id in due)
        unclaimed = [job_id for job_id in due if keys.claims + job_id not in claims]
        jobs = await tx.get_many(keys.jobs + job_id for job_id in unclaimed)
        gone = list(takewhile(lambda job_id: keys.jobs + job_id not in jobs, unclaimed))
        await tx.delete_many(keys.histories + job_id for job_id in gone)
        if len(gone) == len(unclaimed) and len(due) == len(page):
            return Page(tx.start_ts, has_added_job=False, resume=page[-1] + b"\0")
        return self._after_histories(tx)

    def _after_histories(self, tx: AsyncTxn) -> Page:
        is_due = self._db.expiry_clock().now() >= self._dead_check_at
        resume = self._dead_start if is_due else self._keys.label_times
        return Page(tx.start_ts, has_added_job=False, resume=resume, ends_list=True)

    async def _sweep_dead_histories(self, tx: AsyncTxn, page: list[bytes]) -> Page:
        """Remove the histories whose dead jobs are gone. Dead jobs end in any order, so each check continues the last
        one. It ends with the first page that has nothing to remove."""
        keys = self._keys
        now = self._db.expiry_clock().now()
        if now < self._dead_check_at or page[0] < self._dead_start:
            return self._after_histories(tx)

        listed = [key.removeprefix(keys.dead_histories) for key in page if key.startswith(keys.dead_histories)]
        reasons = await tx.get_many(keys.dead_reasons + job_id for job_id in listed)
        gone = [job_id for job_id in listed if keys.dead_reasons + job_id not in reasons]
        await tx.delete_many(keys.dead_histories + job_id for job_id in gone)
        self._dead_start = keys.dead_histories + listed[-1] + b"\0"
        if gone:
            return Page(tx.start_ts, has_added_job=False, resume=self._dead_start)
        self._dead_check_at = now + CHECK_PERIOD_S
        return self._after_histories(tx)

    async def _repair(self, tx: AsyncTxn, job_id: bytes, *, is_claimed: bool) -> bool:
        """Handle the label of a job that is claimed or gone. Returns whether a schedule has got a new job."""
        keys = self._keys
        label = await read_label(tx, keys, job_id)
        # No label names this job, which can happen after a restore that has kept newer keys.
        if label is None or label.job_id != job_id:
            await tx.delete(keys.label_times + job_id)
        elif kind_of(job_id) == SCHEDULED:
            taken_ms = await self._overdue_claim_ms(tx, label) if is_claimed else due_ms(job_id)
            return taken_ms is not None and await continue_schedule(tx, keys, label, taken_ms)
        elif not is_claimed:
            await tx.delete_many((keys.label(job_id), keys.label_times + job_id))
        return False

    async def _overdue_claim_ms(self, tx: AsyncTxn, schedule: Label) -> int | None:
        """When the schedule's job was claimed, or None if the following scheduled time has not come yet.

        Until that time, a sweep lets the job's worker continue the schedule, because the sweep would conflict with the
        worker.
        """

        def has_further_time(after_ms: int) -> bool:
            time_ms = following_ms(schedule, after_ms)
            return time_ms is not None and time_ms <= now_ms(tx)

        if not has_further_time(0):
            return None
        taken_ts = await tx.written_at(self._keys.attempts(schedule.job_id))
        if taken_ts is None:
            return None
        taken_ms = physical_ms(Ts(taken_ts))
        return taken_ms if has_further_time(taken_ms) else None
