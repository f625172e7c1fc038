"""Adds and finds a job by its id, and waits for its end. `queue_layout` describes the keys.

Two keys are named by the id alone, so a lookup needs no scan. The label names the present ID of a job that waits or
runs. The outcome describes a job that has ended, or names the ID of a job that has no label of its own.
"""

from dataclasses import replace
from typing import Final

from nokv.client._async.client import AsyncClient
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.deadline import deadline
from nokv.client.errors import TimeoutError
from nokv.proto.ids import Ts, physical_ms
from nokv.recipes._async.jobs.histories import Histories
from nokv.recipes._async.jobs.job_writes import add_job, cancel_job, read_history
from nokv.recipes._async.retries import Retries, transact
from nokv.recipes.arguments import checked_id
from nokv.recipes.attempt_log import JobAttempt
from nokv.recipes.errors import JobNotFoundError
from nokv.recipes.jobs.claims import worker_of
from nokv.recipes.jobs.states import Codecs, Entry, QueuedJob, ended_job, queued_job, state_of
from nokv.recipes.queue_layout import DELAYED, Due, Label, QueueKeys, decode_label, decode_outcome, suffix_of, time_of

ENDED: Final = "finished", "dead", "cancelled"


async def read_job[V](tx: AsyncTxn, histories: Histories, codecs: Codecs[V], suffix: bytes) -> QueuedJob[V] | None:
    """The job with this id, or None.

    Raises:
        CodecError: the result cannot be decoded.
    """
    keys = histories.keys
    # Many outcomes lie in other regions than the labels, so reading both at once would cost each ended job more.
    stored = await tx.get_many(keys.of_outcome(suffix))
    if (job := ended_job(keys, codecs, suffix, stored)) is not None:
        return job if job.raw_result is None else replace(job, result=codecs.result.decode(job.raw_result))
    if keys.outcomes + suffix not in stored:
        stored = await tx.get_many((keys.label_by_suffix(suffix),))
    job_id = _present_id(keys, suffix, stored)
    if job_id is None:
        return None

    wanted = keys.jobs + job_id, keys.claims + job_id, keys.attempts(job_id), *await histories.keys_of(job_id)
    stored = await tx.get_many(wanted)
    if keys.jobs + job_id not in stored:
        return None
    claim = stored.get(keys.claims + job_id)
    attempts = int(stored.get(keys.attempts(job_id), b"0"))
    entry = Entry(job_id, state_of(claim, attempts), attempts)
    running = None
    if claim not in (None, DELAYED) and (claimed_ts := await tx.written_at(keys.attempts(job_id))):
        running = JobAttempt(attempts, worker_of(claim), time_of(physical_ms(Ts(claimed_ts))))
    history = await read_history(tx, histories, job_id, attempts)
    return queued_job(keys, codecs, entry, history, stored[keys.jobs + job_id], running)


async def put_by_id(tx: AsyncTxn, histories: Histories, suffix: bytes, value: bytes, due: Due) -> None:
    """Add a job with this id, unless it exists or has an outcome."""
    keys = histories.keys
    # Snapshot isolation suffices, because each transaction that adds the job writes its label.
    if not await tx.get_many((keys.label_by_suffix(suffix), keys.outcomes + suffix), isolation="snapshot"):
        await add_job(tx, keys, suffix, value, due, Label("", kept=histories.kept))


async def cancel_by_id(tx: AsyncTxn, histories: Histories, suffix: bytes) -> bool:
    """Remove the job with this id if it waits, and return whether it did."""
    keys = histories.keys
    # A serializable read would conflict with renewals. The removal conflicts with each claim and move anyway.
    stored = await tx.get_many((keys.label_by_suffix(suffix), keys.outcomes + suffix), isolation="snapshot")
    job_id = _present_id(keys, suffix, stored)
    if job_id is None:
        return False
    stored = await tx.get_many((keys.jobs + job_id, keys.claims + job_id, keys.attempts(job_id)), isolation="snapshot")
    if keys.jobs + job_id not in stored or stored.get(keys.claims + job_id, DELAYED) != DELAYED:
        return False
    await cancel_job(tx, histories, job_id)
    return True


def _present_id(keys: QueueKeys, suffix: bytes, stored: dict[bytes, bytes]) -> bytes | None:
    """The ID that the label or the outcome of a job names."""
    if (encoded := stored.get(keys.outcomes + suffix)) is not None:
        outcome = decode_outcome(encoded)
        return outcome.job_id if outcome.state is None else None
    if (encoded := stored.get(keys.label_by_suffix(suffix))) is None:
        return None
    job_id = decode_label(encoded).job_id
    return job_id if suffix_of(job_id) == suffix else None  # the label of a schedule may have moved on


async def wait_for_end[V](
    db: AsyncClient, histories: Histories, codecs: Codecs[V], job_id: str, timeout: float | None
) -> QueuedJob[V]:
    """Wait until a job has ended, also during an outage. See `AsyncQueue.wait`."""
    suffix = checked_id(job_id)
    name = f"the job {job_id!r:.80}"
    retries = Retries(f"waiting for {name}", timeout)

    async def read(tx: AsyncTxn) -> tuple[QueuedJob[V] | None, int]:
        job = await read_job(tx, histories, codecs, suffix)
        await tx.start()
        return job, tx.start_ts

    async def wait() -> QueuedJob[V] | None:
        while True:
            job, ts = await transact(db, read)
            if job is None:
                raise JobNotFoundError(
                    f"{name} is unknown: its outcome has expired, it was not put into this queue with keep=, "
                    "or a worker of NoKV 0.10 has ended it"
                )
            if job.state in ENDED:
                return job
            if not retries.left_s:
                return None
            # Every worker deletes this key when it ends or moves the job.
            async with db.watch(histories.keys.prefix + bytes.fromhex(job.position), since=ts) as changes:
                try:
                    with deadline(retries.left_s):
                        await anext(changes)
                except TimeoutError:
                    if retries.left_s:
                        raise
                    return None

    job = await retries.run(wait)
    if job is None:
        raise TimeoutError(f"{name} has not ended within {timeout:g} s")
    return job
