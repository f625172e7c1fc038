"""The writes that add, move and remove a job within a transaction. `queue_layout` describes the keys."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.lanes import lane_for, lane_of, priority_of
from nokv.recipes._async.jobs.histories import Histories
from nokv.recipes._async.leases.lease import remove_lease
from nokv.recipes.arguments import checked_delay
from nokv.recipes.leases.lease_terms import Terms, seconds_until
from nokv.recipes.queue_layout import (
    DELAYED,
    KEYED,
    NOW,
    SCHEDULED,
    Due,
    History,
    Label,
    Outcome,
    QueueKeys,
    RetryPolicy,
    decode_history,
    decode_reason,
    encode_label,
    encode_reason,
    job_id_at,
    kind_of,
    label_of,
    marked_as_moved,
    suffix_of,
    time_of,
    without_lane,
)

MOVED_BYTES_MAX: Final = 256 << 10
"""A transaction of `make_due` takes no further job once it has written this much."""


class Stored(NamedTuple):
    """A job that a transaction moves. `attempts` is the count with which the job arrives."""

    job_id: bytes
    value: bytes
    attempts: int
    history: History


def now_ms(tx: AsyncTxn) -> int:
    """The oracle's time at the snapshot."""
    return physical_ms(Ts(tx.start_ts))


async def add_job(
    tx: AsyncTxn,
    keys: QueueKeys,
    suffix: bytes,
    value: bytes,
    due: Due = NOW,
    label: Label | None = None,
    *,
    is_moved: bool = False,
) -> bytes:
    """Add a job, and return its ID."""
    await tx.start()
    has_time = due.at_ms and due.at_ms > now_ms(tx)
    if has_time:
        checked_delay("the time until the job is due", seconds_until(due.at_ms, tx.start_ts))
        job_id = job_id_at(ts_of(due.at_ms), suffix)
    else:
        job_id = job_id_at(tx.start_ts, suffix, due.delay_s)
    job_id = due.lane + (marked_as_moved(job_id) if is_moved else job_id)

    if label is None:
        await tx.put(keys.jobs + job_id, value)
    else:
        if label.kept is not None and not is_moved:
            label = replace(label, kept=replace(label.kept, put_at=time_of(now_ms(tx))))
        label_key, *entries = keys.of_label(job_id)
        pairs = {keys.jobs + job_id: value, label_key: encode_label(replace(label, job_id=job_id))}
        await tx.write_many(pairs | dict.fromkeys(entries, b""))
    if has_time:
        await tx.put_until(keys.claims + job_id, DELAYED, due.at_ms)
    elif due.delay_s:
        await tx.put(keys.claims + job_id, DELAYED, ttl=due.delay_s)
    return job_id


async def read_label(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> Label | None:
    """The label of a job, see `label_of`."""
    return label_of(job_id, await tx.get(keys.label(job_id), isolation="snapshot"))


async def read_history(tx: AsyncTxn, histories: Histories, job_id: bytes, attempts: int) -> History:
    """The history of a job that waits or runs, and has used `attempts`."""
    label = await read_label(tx, histories.keys, job_id) if kind_of(job_id) == KEYED else None
    return await histories.read(tx, job_id, attempts, label)


async def remove_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> None:
    """Remove a job with its claim and its key."""
    await tx.delete_many((*keys.of_job(job_id), keys.claims + job_id))


async def cancel_job(tx: AsyncTxn, histories: Histories, job_id: bytes) -> None:
    """Remove a job that waits, and store that as its outcome if the outcome is kept."""
    keys = histories.keys
    stored = await tx.get_many((keys.jobs + job_id, keys.attempts(job_id)), isolation="snapshot")
    attempts = int(stored.get(keys.attempts(job_id), b"0"))
    history = await read_history(tx, histories, job_id, attempts)
    await remove_job(tx, keys, job_id)
    await tx.delete_many(await histories.keys_to_delete(job_id))
    if history.kept is not None:
        await tx.start()
        outcome = Outcome(job_id, "cancelled", time_of(now_ms(tx)), attempts, history)
        await histories.write_outcome(tx, outcome, stored[keys.jobs + job_id])


async def move_job(tx: AsyncTxn, histories: Histories, job: Stored, due: Due = NOW) -> bytes:
    """Move a job that was taken to the end of its lane, and return its new ID. The caller removes the old claim."""
    keys = histories.keys
    label = await read_label(tx, keys, job.job_id) if kind_of(job.job_id) == KEYED else None
    await tx.delete_many((*keys.of_job(job.job_id), *await histories.keys_to_delete(job.job_id)))
    if label is not None:
        await tx.delete_many(keys.of_label(label.job_id))
        label = replace(label, was_taken=True)
    due = due._replace(lane=lane_of(job.job_id))
    job_id = await add_job(tx, keys, suffix_of(job.job_id), job.value, due, label, is_moved=True)
    if label is None and job.history.kept is not None:
        await histories.write_outcome(tx, Outcome(job_id), b"")
    if job.attempts:
        await tx.put(keys.attempts(job_id), b"%d" % job.attempts)
    await histories.write(tx, keys.histories + job_id, replace(job.history, attempts=job.attempts))
    return job_id


async def make_dead(tx: AsyncTxn, histories: Histories, job: Stored, error: str) -> None:
    """Move a job to the dead jobs. The caller removes the claim."""
    keys = histories.keys
    await tx.delete_many((*keys.of_job(job.job_id), *await histories.keys_to_delete(job.job_id)))
    dead_id = without_lane(job.job_id)
    await tx.put(keys.dead_jobs + dead_id, job.value)
    await tx.put(keys.dead_reasons + dead_id, encode_reason(job.attempts, error))
    history = replace(job.history.without_failure(), priority=priority_of(job.job_id))
    if history != keys.implied_history(dead_id, job.attempts):
        await histories.write(tx, keys.dead_histories + dead_id, history)
    if history.kept is not None:
        await tx.start()
        outcome = Outcome(job.job_id, "dead", time_of(now_ms(tx)), job.attempts, history.after_failure(error))
        await histories.write_outcome(tx, outcome, job.value)


async def fail_job(tx: AsyncTxn, histories: Histories, policy: RetryPolicy, job: Stored, error: str) -> None:
    """Move a job to the end of the queue, or after its last attempt to the dead jobs."""
    await tx.delete(histories.keys.claims + job.job_id)
    if policy.is_exhausted(job.attempts):
        await make_dead(tx, histories, job, error)
    else:
        failed = job._replace(history=job.history.after_failure(error))
        await move_job(tx, histories, failed, Due(policy.delay_s(job.attempts)))


async def make_due(tx: AsyncTxn, histories: Histories, job_ids: Sequence[bytes]) -> tuple[int, int]:
    """End the pauses of those of these jobs that still wait for a retry. Stops early if the transaction is large.

    Returns how many IDs were handled, and how many jobs were moved.
    """
    keys = histories.keys
    wanted = list[bytes]()
    for job_id in job_ids:
        wanted += (keys.claims + job_id, keys.attempts(job_id), *await histories.keys_of(job_id))
    found = await tx.get_many(wanted)

    moved = 0
    for handled, job_id in enumerate(job_ids):
        if tx.size_bytes >= MOVED_BYTES_MAX:
            return handled, moved
        value = await tx.get(keys.jobs + job_id) if found.get(keys.claims + job_id) == DELAYED else None
        if value is not None:
            attempts = int(found[keys.attempts(job_id)])
            history = await read_history(tx, histories, job_id, attempts)
            if keys.histories + job_id not in found and kind_of(job_id) != SCHEDULED:
                history = replace(history, due_ms=None)  # the ID has the time of the retry
            await tx.delete(keys.claims + job_id)
            await move_job(tx, histories, Stored(job_id, value, attempts, history))
            moved += 1
    return len(job_ids), moved


async def remove_dead(tx: AsyncTxn, histories: Histories, job_id: bytes, value: bytes) -> Stored:
    """Delete a dead job, and return what a new start of the job needs."""
    keys = histories.keys
    history_key = keys.dead_histories + job_id
    wanted = [keys.dead_reasons + job_id, *([history_key] if await histories.are_permitted() else [])]
    found = await tx.get_many(wanted)
    await tx.delete_many((keys.dead_jobs + job_id, *found))
    if history_key in found:
        return Stored(job_id, value, 0, decode_history(found[history_key]))
    attempts, _ = decode_reason(found.get(keys.dead_reasons + job_id))
    return Stored(job_id, value, 0, keys.implied_history(job_id, attempts))


async def revive_job(tx: AsyncTxn, histories: Histories, job: Stored) -> None:
    """Add a job from `remove_dead` at the end of the queue."""
    history = histories.completed(job.history)
    due = Due(lane=lane_for(history.priority))
    job_id = await add_job(tx, histories.keys, suffix_of(job.job_id), job.value, due, is_moved=True)
    kept = None if history.kept is None else replace(history.kept, log=())
    await histories.write(tx, histories.keys.histories + job_id, replace(history, attempts=0, kept=kept, priority=0))
    if kept is not None:
        await histories.write_outcome(tx, Outcome(job_id), b"")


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
