"""The writes that add, move and remove a job within a transaction. `queue_layout` describes the keys."""

from typing import Final

from msgspec.structs import replace

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.recipes._async.leases.lease import remove_lease
from nokv.recipes.arguments import checked_delay
from nokv.recipes.leases.lease_terms import Terms, seconds_until
from nokv.recipes.queue_layout import (
    DELAYED,
    KEYED,
    KIND,
    NOW,
    TS_DIGITS,
    Due,
    Label,
    QueueKeys,
    RetryPolicy,
    decode_label,
    encode_label,
    job_id_at,
)

ERROR_CHARACTERS_MAX: Final = 1000
"""The longest error text that is stored with a dead job."""


def now_ms(tx: AsyncTxn) -> int:
    """The oracle's time at the snapshot."""
    return physical_ms(Ts(tx.start_ts))


async def add_job(
    tx: AsyncTxn, keys: QueueKeys, suffix: bytes, value: bytes, due: Due = NOW, label: Label | None = None
) -> bytes:
    """Add a job, and return its ID."""
    await tx.start()
    has_time = due.at_ms and due.at_ms > now_ms(tx)
    if has_time:
        checked_delay("the time until the job is due", seconds_until(due.at_ms, tx.start_ts))
        job_id = job_id_at(ts_of(due.at_ms), suffix)
    else:
        job_id = job_id_at(tx.start_ts, suffix, due.delay_s)
    if label is None:
        await tx.put(keys.jobs + job_id, value)
    else:
        encoded = encode_label(replace(label, job_id=job_id))
        await tx.write_many({keys.jobs + job_id: value, keys.label(job_id): encoded, keys.label_times + job_id: b""})
    if has_time:
        await tx.put_until(keys.claims + job_id, DELAYED, due.at_ms)
    elif due.delay_s:
        await tx.put(keys.claims + job_id, DELAYED, ttl=due.delay_s)
    return job_id


async def read_label(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> Label | None:
    """The label of a job. It names an earlier ID if a worker of an older version has moved the job."""
    encoded = await tx.get(keys.label(job_id), isolation="snapshot")
    if encoded is None:
        return None
    label = decode_label(encoded)
    # Another suffix means that the label belongs to a schedule, and has moved on to the schedule's next job.
    return label if label.job_id[TS_DIGITS:] == job_id[TS_DIGITS:] else None


async def remove_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> None:
    """Remove a job with its claim and its key."""
    await tx.delete_many((*keys.of_job(job_id), keys.claims + job_id))


async def move_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes, value: bytes, attempts: int, due: Due = NOW) -> bytes:
    """Move a job that was taken to the end of the queue, and return its new ID. The caller removes the old claim."""
    label = await read_label(tx, keys, job_id) if job_id[KIND] == KEYED else None
    await tx.delete_many(keys.of_job(job_id))
    if label is not None:
        await tx.delete_many(keys.of_label(label.job_id))
        label = replace(label, was_taken=True)
    job_id = await add_job(tx, keys, job_id[TS_DIGITS:], value, due, label)
    if attempts:
        await tx.put(keys.attempts(job_id), b"%d" % attempts)
    return job_id


async def make_dead(tx: AsyncTxn, keys: QueueKeys, job_id: bytes, value: bytes, attempts: int, error: str) -> None:
    """Move a job to the dead jobs."""
    await remove_job(tx, keys, job_id)
    await tx.put(keys.dead_jobs + job_id, value)
    text = error[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace")
    await tx.put(keys.dead_reasons + job_id, b"%d %s" % (attempts, text))


async def fail_job(
    tx: AsyncTxn, keys: QueueKeys, policy: RetryPolicy, job_id: bytes, value: bytes, attempts: int, error: str
) -> None:
    """Move a job to the end of the queue, or after its last attempt to the dead jobs."""
    if policy.is_exhausted(attempts):
        await make_dead(tx, keys, job_id, value, attempts, error)
    else:
        await tx.delete(keys.claims + job_id)
        await move_job(tx, keys, job_id, value, attempts, Due(policy.delay_s(attempts)))


async def give_back_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes, claim: Terms, attempt: int) -> None:
    """Undo a claim, so that the job is free at once and the attempt does not count.

    Nothing happens to the job if the claim is gone. The count of attempts may then belong to the next worker, whose
    attempt has the same number.
    """
    if not await remove_lease(tx, claim) or (value := await tx.get(keys.jobs + job_id)) is None:
        return
    if attempt > 1:
        await tx.put(keys.attempts(job_id), b"%d" % (attempt - 1))
    else:
        await tx.delete(keys.attempts(job_id))
    await tx.put(keys.jobs + job_id, value)  # idle workers watch the jobs, so rewriting the job wakes one
