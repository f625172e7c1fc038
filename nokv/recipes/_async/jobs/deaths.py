"""Brings each dead job of a queue to the program's hook, whichever worker has made it dead.

A worker with the hook turns each death into a *notice*: a job in a second queue. So hooks get the retries, the claims
and the exactly-once writes of jobs, and a hook that fails blocks nothing.

- The transaction that adds the notice also marks the dead job as noticed. The mark is a part of its reason, so it ends
  with the dead job, and a backup has both.
- A worker looks for unmarked jobs at its start, and then watches the dead jobs.
- The first worker with a hook marks the jobs that are dead already, without notices. It takes no job before that.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import batched
from typing import Any, Final

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.deadline import deadline
from nokv.client.errors import TimeoutError
from nokv.client.spaces.codecs import Raw
from nokv.recipes._async.job import AsyncJob
from nokv.recipes._async.jobs.inspection import describe_dead
from nokv.recipes._async.jobs.job_writes import add_job
from nokv.recipes._async.queue import AsyncQueue
from nokv.recipes._async.retries import transact
from nokv.recipes.jobs.states import QueuedJob
from nokv.recipes.queue_layout import NOTICED, decode_outcome, new_suffix

MARKED_TOGETHER_MAX: Final = 64
"""The most dead jobs in one transaction. It conflicts with the other workers that notice them."""
BACKOFF_S_MIN: Final = 1.0
"""The shortest first pause before a hook is tried again."""
STOP_CHECK_S: Final = 1.0
"""How often a watching thread looks for a stop, which needs no request."""
PAGE: Final = 2000


class Deaths[V]:
    """The hook of one queue in one call of `work`."""

    def __init__(self, queue: AsyncQueue[V], hook: Callable[[AsyncTxn, QueuedJob[V]], Awaitable[object]]) -> None:
        # Constant
        self._queue = queue
        self._hook = hook
        self._db = queue._db
        self._keys = queue._keys
        backoff_s = max(queue._policy.backoff_s, BACKOFF_S_MIN)
        self.notices = AsyncQueue(self._db, self._keys.notices, Raw(), ttl=queue._ttl, backoff=backoff_s)

        # Volatile
        self.is_installed = False

    async def report(self, notice: AsyncJob[Any]) -> None:
        """The handler of a notice. The hook does not run if the job was requeued or discarded."""

        async def call(tx: AsyncTxn) -> object:
            await notice.finish(tx)
            jobs = await describe_dead(tx, self._keys, self._queue._codecs, [notice.value])
            if not jobs:
                return None
            await tx.lock(self._keys.dead_reasons + notice.value)
            return await self._hook(tx, await self._with_end(tx, jobs[0]))

        await self._db.run(call)

    async def _with_end(self, tx: AsyncTxn, job: QueuedJob[V]) -> QueuedJob[V]:
        """Add the time of the death, which only a kept outcome has."""
        stored = await tx.get(self._keys.outcomes + job.id.encode(), isolation="snapshot") if job.log else None
        return job if stored is None else replace(job, ended=decode_outcome(stored).ended)

    async def install(self) -> None:
        """Mark the jobs that have died before the queue's first hook."""
        if await self._db.get(self._keys.hook_installed) is None:
            unmarked, _ts = await self._find_unmarked()
            for batch in (*batched(unmarked, MARKED_TOGETHER_MAX, strict=False), ()):
                await transact(self._db, self._install_step, batch)
        self.is_installed = True

    async def _install_step(self, tx: AsyncTxn, job_ids: Sequence[bytes]) -> None:
        """Mark jobs, or end the installation if there are none. Once another worker has ended it, deaths count."""
        if await tx.get(self._keys.hook_installed, for_update=True) is not None:
            return
        if job_ids:
            await self._mark(tx, job_ids)
        else:
            await tx.put(self._keys.hook_installed, b"")

    async def collect(self) -> tuple[int, int]:
        """Add the missing notices. Returns their number, and the timestamp up to which no death lacks one."""
        unmarked, ts = await self._find_unmarked()
        await self._notice(unmarked)
        return len(unmarked), ts

    async def follow(self, is_stopping: Callable[[], bool]) -> None:
        """Add a notice for each death, until the worker stops."""
        prefix = self._keys.dead_reasons
        _count, ts = await self.collect()
        async with self._db.watch(prefix=prefix, since=ts) as changes:
            while not is_stopping():
                change = None
                with suppress(TimeoutError), deadline(STOP_CHECK_S):
                    change = await anext(changes)
                if change is not None and change.value is not None and not change.value.startswith(NOTICED):
                    await self._notice([change.key.removeprefix(prefix)])

    async def _find_unmarked(self) -> tuple[list[bytes], int]:
        prefix = self._keys.dead_reasons
        async with self._db.snapshot() as snapshot:
            reasons = snapshot.scan(prefix=prefix, page=PAGE)
            unmarked = [key.removeprefix(prefix) async for key, reason in reasons if not reason.startswith(NOTICED)]
            return unmarked, snapshot.ts

    async def _notice(self, job_ids: Sequence[bytes]) -> None:
        async def add(tx: AsyncTxn, batch: Sequence[bytes]) -> None:
            for job_id in await self._mark(tx, batch):
                await add_job(tx, self.notices._keys, new_suffix(), job_id)

        for batch in batched(job_ids, MARKED_TOGETHER_MAX, strict=False):
            await transact(self._db, add, batch)

    async def _mark(self, tx: AsyncTxn, job_ids: Sequence[bytes]) -> list[bytes]:
        """Mark those of these jobs that are still dead and unmarked, and return them."""
        prefix = self._keys.dead_reasons
        reasons = await tx.get_many(prefix + job_id for job_id in job_ids)
        marked = {key: NOTICED + reason for key, reason in reasons.items() if not reason.startswith(NOTICED)}
        await tx.put_many(marked)
        return [key.removeprefix(prefix) for key in marked]
