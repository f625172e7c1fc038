"""Claims the first free jobs of a queue for one call. `queue_layout` describes the keys.

Usually the leader of the queue's region chooses and claims the jobs in one request, so workers do not conflict. If the
first jobs lie in another region than their claims, the worker lists their IDs for the leader (`listing`).

If no job is free, the same request joins the line of idle workers. The worker then waits at the leader (`turns`), and
its next claim leaves the line.

In all other cases, a transaction reads the claims and the jobs (`search`). If no job is free, the transaction also
finds out how long to wait.

A request to the leader has one of four results:

    None                    the leader cannot serve the request, and has written nothing
    reply.claimed == ()     no job was free
    reply.claimed is None   an earlier attempt was applied, and its reply was lost; `give_back` undoes its claims
    reply.claimed           the jobs
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import takewhile
from random import SystemRandom
from typing import Final

from msgspec.structs import astuple, replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client._async.twins.watch import AsyncWatch
from nokv.client.errors import PermissionDeniedError
from nokv.client.lookup import Query
from nokv.client.results import Change
from nokv.client.spaces.codecs import Codec
from nokv.proto.kv import Line, SequenceReply
from nokv.proto.lanes import USUAL, rank_of
from nokv.recipes._async.jobs.histories import Histories
from nokv.recipes._async.jobs.job_writes import (
    Stored,
    fail_job,
    give_back_job,
    make_dead,
    move_job,
    now_ms,
    read_history,
    read_label,
)
from nokv.recipes._async.jobs.listing import Listing
from nokv.recipes._async.jobs.schedules import continue_schedule
from nokv.recipes._async.jobs.search import JobSearch, scan_due
from nokv.recipes._async.jobs.sweeping import Sweeper
from nokv.recipes._async.leases.lease import remove_lease
from nokv.recipes._async.leases.line import TICKET_TTL_S
from nokv.recipes._async.leases.turns import Turns
from nokv.recipes._async.retries import add_to, transact
from nokv.recipes.attempt_log import NO_RESULT, JobAttempt, with_failure, worker_name
from nokv.recipes.errors import call_program
from nokv.recipes.jobs.claims import (
    Claimed,
    Free,
    Hints,
    LastCall,
    Taken,
    Undecodable,
    claim_request,
    first_by_rank,
)
from nokv.recipes.leases.lease_terms import Predecessors, Terms, Written
from nokv.recipes.leases.local_line import Blocked, Joined
from nokv.recipes.queue_layout import (
    ATTEMPT,
    KEYED,
    SCHEDULED,
    History,
    Outcome,
    QueueKeys,
    RetryPolicy,
    is_plain,
    kind_of,
    label_of,
    new_suffix,
    time_of,
)

CHOICE: Final = 32
"""After a conflict with another worker, a transaction picks at random among this many further jobs, so that the two
workers are unlikely to choose the same job again.
"""


@dataclass(eq=False)
class NextJobs[V]:
    """The resource that a worker waits for. See line.Resource."""

    db: AsyncClient
    keys: QueueKeys
    codec: Codec[V]
    ttl: float
    policy: RetryPolicy
    limit: int
    hints: Hints
    sweeper: Sweeper
    histories: Histories
    was_empty: bool = False
    """Whether the call has found no free job at some time."""
    met_repeated: bool = False
    """Whether the last batch was cut short by a job that is being retried. The next call then uses a transaction,
    because a retried job forms a batch of its own, and the leader would again claim further jobs that the worker must
    give back."""
    skips_leader: bool = False
    """Whether only a transaction can choose the next jobs."""
    tried: Taken[V] | None = None
    has_moved_job: bool = False
    """Whether `take` has moved a job, and so may have written a history."""

    @cached_property
    def _search(self) -> JobSearch:
        return JobSearch(self.keys, self.hints, self.sweeper, Predecessors(self.db.expiry_clock()))

    def _batch_of(self, jobs: list[Free]) -> list[Free]:
        """The leading jobs that a worker gets as one batch. A job that is being retried may have killed its last
        worker, so it forms a batch of its own."""
        if self.limit == 1:
            return jobs[:1]
        self.met_repeated = any(job.attempts for job in jobs)
        return list(takewhile(lambda job: not job.attempts, jobs)) or jobs[:1]

    def _terms(self, taken: Taken[V], job_id: bytes) -> Terms:
        claim = Terms(self.keys.claims + job_id, taken.token, self.ttl)
        return claim.exclusive(self.keys.markers + job_id + taken.receipt[-8:], self.db.expiry_clock().jump_s)

    @property
    def _leader_serves_line(self) -> bool:
        return self.hints.may_write_tickets and not self.skips_leader

    async def take_at_once(self, *, may_wait: bool) -> tuple[Taken[V], Written] | Joined | None:
        """Ask the leader for jobs. Returns None if the caller must continue with a transaction, which reads first.

        A claim costs a log entry even if it finds no job. So the choice depends on how the worker's last call ended:

        - It has found a job: claim at once.
        - It has waited: claim only if the same request can also join the line.
        - It has timed out: read first. The program probably polls an empty queue, and a read that fails in an outage
          has no unknown outcome, unlike a claim.
        """
        hints = self.hints
        since = self.db.expiry_clock().now()
        if since >= self.sweeper.due_at:
            await self.sweeper.sweep_before_claim()
            since = self.db.expiry_clock().now()
        if self.skips_leader or self.was_empty or hints.last_call is LastCall.TIMED_OUT:
            return None
        may_join = may_wait and not hints.listed
        if may_join and hints.last_call is not LastCall.FOUND_JOB and self._leader_serves_line:
            reply = await self._claim_or_join()
            if reply is not None:
                return await self._jobs_or_ticket(reply, since)
        if hints.last_call is LastCall.WAITED:
            return None
        reply = await self._claim_expected_jobs(may_join=may_join)
        return await self._jobs_or_ticket(reply, since)

    async def _claim_expected_jobs(self, *, may_join: bool) -> SequenceReply | None:
        """Claim jobs. If the leader finds none, join the line, or else look for jobs in another region."""
        if self.hints.listed:
            return await self._claim_listed()
        reply = await self._claim_first()
        found_no_job = reply is not None and reply.claimed == ()
        if found_no_job and may_join and self._leader_serves_line:
            reply = await self._claim_or_join()
        if reply is not None and (reply.claimed != () or reply.ticket):
            return reply
        return await self._claim_listed()

    async def _jobs_or_ticket(
        self, reply: SequenceReply | None, since: float
    ) -> tuple[Taken[V], Written] | Joined | None:
        if reply is not None and reply.ticket:
            self.was_empty = True
            return Joined(reply.ticket, reply.commit_ts)
        return await self._accept(reply, since)

    async def take_in_turn(self, ticket: bytes, turns: Turns) -> tuple[Taken[V], Written] | None:
        keys = self.keys
        line = Line(keys.tickets, leaves=ticket.removeprefix(keys.tickets))
        while self._leader_serves_line and await turns.wait(keys.jobs, line, keys.claims, self._check):
            since = self.db.expiry_clock().now()
            reply = await self._claim_first(line)
            if reply is None or reply.claimed != ():
                return await self._accept(reply, since)
            self.tried = None
        return None

    async def _check(self) -> int:
        """Repair leftover labels while the worker is idle (sweeping.py), and return the timestamp at which the sweep
        has read.

        A user who may not sweep reads one key of the queue instead.
        """

        async def read(tx: AsyncTxn) -> int:
            await tx.lookup(Query((self.keys.tickets,)))
            await tx.start()
            return tx.start_ts

        swept = await self.sweeper.sweep()
        return await transact(self.db, read) if swept is None else swept.ts

    async def repair(self) -> bool:
        return await self.sweeper.sweep_when_idle()

    async def _claim_or_join(self) -> SequenceReply | None:
        line = Line(self.keys.tickets, joins=new_suffix(), ttl_ms=round(TICKET_TTL_S * 1000))
        try:
            return await self._claim_first(line)
        except PermissionDeniedError as error:
            if error.outcome != "not_applied":
                raise
            # Continue without joining the line: a user without the permission to write tickets may still claim jobs.
            self.hints.may_write_tickets = False
            self.tried = None
            return None

    async def _claim_first(self, line: Line | None = None) -> SequenceReply | None:
        """Let the leader choose and claim the jobs. Returns None if the keys span regions."""
        taken = self.tried = Taken[V].new(
            self.keys, joins=b"" if line is None else line.joins, is_signed=self.histories.kept is not None
        )
        request = claim_request(self.keys, self._terms(taken, b""), self.limit, line=line)
        reply = await self.db.claim(self.keys.jobs, request, receipt=taken.receipt)
        if reply is None:
            self.tried = None
        return reply

    async def _accept(self, reply: SequenceReply | None, since: float) -> tuple[Taken[V], Written] | None:
        """Decode the jobs that the leader has claimed, and give back those that the worker cannot use."""
        # `claimed` is None if an earlier attempt was applied, but its reply was lost. `tried` then stays set, so
        # `Waiter` gives its jobs back.
        if reply is not None and reply.claimed is None:
            return None
        if reply is None or not reply.claimed or (taken := self.tried) is None:
            self.tried = None
            return None
        jobs = [Free(job_id, raw, int(attempt) - 1) for job_id, raw, (attempt,) in map(astuple, reply.claimed)]
        if jobs[0].job_id < USUAL:  # the leader returns listed jobs in the order of their keys
            jobs.sort(key=lambda job: rank_of(job.job_id))
        batch = self._batch_of(jobs)
        to_move = []
        has_histories = self.histories.kept is not None
        for job in batch:
            has_records = not is_plain(job.job_id)
            with suppress(ValueError):
                if not job.attempts and not (has_records and kind_of(job.job_id) == SCHEDULED):
                    value = call_program(self.codec.decode, job.raw)
                    taken.jobs.append(
                        Claimed(job.job_id, value, 1, self._terms(taken, job.job_id), job.raw, reply.commit_ts)
                    )
                    has_histories |= has_records
                    continue
            to_move.append(job)
        if has_histories:
            taken.jobs[:] = await self._with_histories(taken.jobs)
        written = Written(since, reply.commit_ts)
        if to_move or len(batch) < len(jobs):
            move = partial(self._move, taken=taken, jobs=to_move, surplus=jobs[len(batch) :])
            taken.jobs.extend(await self.histories.transact(move))
            taken.jobs.sort(key=lambda job: rank_of(job.job_id))
            written = Written(since, math.inf)
        return (taken, written) if taken.jobs else None

    async def _with_histories(self, jobs: list[Claimed[V] | Undecodable]) -> list[Claimed[V] | Undecodable]:
        """Add the keys and first due times to first attempts. This takes one read, and no transaction, because the
        label and the history of a claimed job do not change."""
        keys = self.keys
        stored = await self.db.get_many([key for job in jobs for key in await self._described_by(job.job_id)])

        def history_of(job_id: bytes) -> History:
            label = label_of(job_id, stored.get(keys.label(job_id)))
            return self.histories.decoded(stored.get(keys.histories + job_id), job_id, 0, label)

        return [replace(job, history=history_of(job.job_id)) if isinstance(job, Claimed) else job for job in jobs]

    async def _described_by(self, job_id: bytes) -> tuple[bytes, ...]:
        """The keys of a job's label and history, as far as its ID shows that it may have them."""
        label = (self.keys.label(job_id),) if kind_of(job_id) in (KEYED, SCHEDULED) else ()
        return label + await self.histories.keys_of(job_id)

    async def _claim_listed(self) -> SequenceReply | None:
        # No earlier request has claimed a job, so there is nothing to give back.
        self.tried = None
        return await Listing(self.db, self.keys, self.hints, self.limit).claim(self._claim_among)

    async def _claim_among(self, ids: list[bytes], listed_ts: int) -> SequenceReply | None:
        taken = self.tried = Taken[V].new(self.keys, ids[0], is_signed=self.histories.kept is not None)
        request = claim_request(self.keys, self._terms(taken, b""), self.limit, listed_ts)
        reply = await self.db.claim(self.keys.jobs, request, receipt=taken.receipt, names=ids)
        if reply is None or reply.claimed == ():
            self.tried = None
        return reply

    async def take(self, tx: AsyncTxn, *, has_turn: bool) -> Taken[V] | Blocked:
        """Claim free jobs in a transaction. `has_turn` is ignored, because it costs less to serve a worker that is
        awake than to wake the first worker of the line."""
        since = self.db.expiry_clock().now()
        free, blocked = await self._search.find(tx, self.limit + (0 if tx.attempt == 1 else CHOICE - 1))
        if not free:
            self.was_empty = True
            self.hints.free_at = since + blocked.retry_s
            return blocked._replace(repair_s=self.sweeper.pause_s_max)
        taken = Taken[V].new(self.keys, is_signed=self.histories.kept is not None)
        for job in self._batch_of(first_by_rank(free, self.limit, SystemRandom())):
            self.has_moved_job |= job.attempts > 0
            taken.jobs.extend(await self._claim(tx, taken, job))
        await tx.lock(taken.receipt)
        return taken if taken.jobs else Blocked(tx.start_ts, retry_s=0.0)

    async def give_back(self, tx: AsyncTxn, tried: Taken[V]) -> None:
        """Undo the claims and the ticket of `tried`. The attempts of these jobs do not count."""
        keys = self.keys
        await tx.lock(tried.receipt)
        if tried.joins:
            tickets = [key async for key, _ in tx.scan(prefix=keys.tickets, keys_only=True)]
            await tx.delete_many([key for key in tickets if key.endswith(tried.joins)])
        await tx.start()
        pairs = [
            pair
            for pair in await scan_due(tx, keys.claims)
            if pair.value == tried.token and not pair.key.endswith(ATTEMPT)
        ]
        for job_id in (pair.key.removeprefix(keys.claims) for pair in pairs):
            attempt = int(await tx.get(keys.attempts(job_id), b"1"))
            await give_back_job(tx, keys, job_id, self._terms(tried, job_id), attempt)

    async def _move(
        self, tx: AsyncTxn, taken: Taken[V], jobs: list[Free], surplus: list[Free]
    ) -> list[Claimed[V] | Undecodable]:
        """Correct the claims that the leader has made.

        Args:
            jobs: jobs that must first move to the end of the queue or to the dead jobs, or whose schedule needs its
                next job.
            surplus: jobs that do not belong to the batch. They are given back.
        """
        keys = self.keys
        moved = list[Claimed[V] | Undecodable]()
        read = [prefix + job.job_id for job in (*jobs, *surplus) for prefix in (keys.claims, keys.jobs)]
        for job in jobs:
            read += await self._described_by(job.job_id)
        await tx.get_many(read)
        for job_id, _raw, attempts in surplus:
            await give_back_job(tx, keys, job_id, self._terms(taken, job_id), attempts + 1)
        for job in jobs:
            terms = self._terms(taken, job.job_id)
            if taken.receipt.startswith(keys.claims) and not terms.marker and await self._search.wait_s(tx, job.job_id):
                await give_back_job(tx, keys, job.job_id, terms, job.attempts + 1)
                self.skips_leader = True
            elif await remove_lease(tx, terms):
                moved += await self._claim(tx, taken, job)
        return moved

    async def _claim(self, tx: AsyncTxn, taken: Taken[V], job: Free) -> list[Claimed[V] | Undecodable]:
        """Claim a free job. The result is empty if the job has had all its attempts."""
        keys = self.keys
        job_id, raw, attempts = job
        if kind_of(job_id) == SCHEDULED and (schedule := await read_label(tx, keys, job_id)) is not None:
            await continue_schedule(tx, keys, schedule, now_ms(tx))
        history = await read_history(tx, self.histories, job_id, attempts)
        stored = Stored(job_id, raw, attempts, history)
        if self.policy.is_exhausted(attempts):
            await self._make_dead(tx, stored, NO_RESULT)
            return []
        try:
            value = call_program(self.codec.decode, raw)
        except ValueError as error:
            return [await self._set_aside(tx, stored, error)]

        # A job that was taken before may have killed its worker. Move it to the end of the queue, so that it cannot
        # block the other jobs.
        if attempts:
            if history.attempts is None:  # no history shows that the last attempt has ended
                history = replace(history, has_expired=True)
            elif history.attempts < attempts:
                history = replace(history.after_failure(NO_RESULT), has_expired=True)
            await tx.delete(keys.claims + job_id)
            job_id = await move_job(tx, self.histories, stored._replace(history=history))
        elif history.kept is not None and kind_of(job_id) == SCHEDULED:  # its label has moved on
            await self.histories.write_outcome(tx, Outcome(job_id), b"")
        claim = self._terms(taken, job_id)
        await add_to(tx, claim.puts())
        await tx.put(keys.attempts(job_id), b"%d" % (attempts + 1))
        return [Claimed(job_id, value, attempts + 1, claim, raw, tx.start_ts, history)]

    async def _set_aside(self, tx: AsyncTxn, job: Stored, error: ValueError) -> Undecodable:
        """Fail a job that the codec cannot decode."""
        reason = f"cannot be decoded: {error}"
        # Retry the job, because a worker of a newer release may be able to decode it.
        now = time_of(now_ms(tx))
        history = job.history.after_attempt(
            with_failure(JobAttempt(job.attempts + 1, worker_name(), now, now), reason, error)
        )
        failed = job._replace(attempts=job.attempts + 1, history=history)
        await fail_job(tx, self.histories, self.policy, failed, reason)
        return Undecodable(job.job_id, error, self.policy.is_exhausted(job.attempts + 1))

    async def _make_dead(self, tx: AsyncTxn, job: Stored, error: str) -> None:
        await tx.delete(self.keys.claims + job.job_id)
        await make_dead(tx, self.histories, job, error)

    async def is_free(self) -> bool:
        await self.repair()
        free, _ = await transact(self.db, self._search.find, 1)
        return bool(free)

    def watch(self, since: int) -> AsyncWatch[Change[bytes, bytes]]:
        return self.db.watch(prefix=self.keys.jobs, since=since)

    def may_free(self, change: Change[bytes, bytes]) -> bool:
        return change.kind == "put"
