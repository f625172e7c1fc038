"""Schedules of a queue. A schedule is the label of its next job, and that job waits like any other delayed job. So
workers need no timers or requests for schedules that are not due.

- A worker that takes the job *continues* the schedule before its program gets the job: one transaction removes the
  label, and adds the next job with a new label. So each time gives at most one job.
- The next time is the first one after the job was taken. So the times that pass while a job waits give no further job.
- The label stays if the worker dies first or has an older version. `sweeping` then continues the schedule.
"""

from datetime import UTC, datetime

from msgspec.structs import replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.proto.ids import Ts, physical_ms
from nokv.recipes._async.job_keys import find_labels, lock_name
from nokv.recipes._async.job_writes import add_job, remove_job
from nokv.recipes._async.retries import log
from nokv.recipes.cron import next_time_ms
from nokv.recipes.queue_layout import (
    KIND,
    SCHEDULED,
    Due,
    Label,
    QueueKeys,
    Schedule,
    decode_label,
    due_ms,
    encode_label,
    job_id_at,
    new_named_suffix,
)


async def set_schedule(tx: AsyncTxn, keys: QueueKeys, wanted: Label) -> None:
    """Store a schedule unless it is stored already. A job that is due stays.

    Raises:
        UsageError: the expression or the zone is invalid.
    """
    stored = await _find_schedule(tx, keys, wanted.name)
    if stored is not None and stored == replace(wanted, job_id=stored.job_id):
        return
    first_ms = next_time_ms(wanted.cron, wanted.zone, now_ms(tx))
    if stored is not None and due_ms(stored.job_id) <= now_ms(tx):
        await tx.put(keys.label(stored.job_id), encode_label(replace(wanted, job_id=stored.job_id)))
    else:
        await _add_next_job(tx, keys, wanted, first_ms)
        if stored is not None:
            await _remove(tx, keys, stored)
    await lock_name(tx, keys, SCHEDULED, wanted.name)


async def remove_schedule(tx: AsyncTxn, keys: QueueKeys, name: str) -> bool:
    """Remove a schedule, and return whether it existed. A job that is due stays."""
    stored = await _find_schedule(tx, keys, name)
    await lock_name(tx, keys, SCHEDULED, name)
    if stored is not None:
        await _remove(tx, keys, stored)
    return stored is not None


def following_ms(schedule: Label, taken_ms: int) -> int | None:
    """The time of the job that follows the label's job. None: this process cannot evaluate the schedule, for example
    because its list of time zones is older. The label then stays for other workers."""
    try:
        return next_time_ms(schedule.cron, schedule.zone, max(taken_ms, due_ms(schedule.job_id)))
    except UsageError as error:
        log.error("this worker cannot continue the schedule %r: %s", schedule.name, error)
        return None


async def continue_schedule(tx: AsyncTxn, keys: QueueKeys, schedule: Label, taken_ms: int) -> bool:
    """Move the label from a job that was taken at `taken_ms` to the next job. Returns whether that was possible."""
    time_ms = following_ms(schedule, taken_ms)
    if time_ms is None:
        return False
    await tx.delete_many(keys.of_label(schedule.job_id))
    await _add_next_job(tx, keys, schedule, time_ms)
    return True


async def list_schedules(db: AsyncClient, keys: QueueKeys) -> list[Schedule]:
    """All schedules in the order of their names."""
    found = []
    async for _, encoded in db.scan(prefix=keys.labels + SCHEDULED):
        label = decode_label(encoded)
        due = datetime.fromtimestamp(due_ms(label.job_id) / 1000, UTC)
        found.append(Schedule(label.name, label.cron, label.zone, due, label.value))
    return sorted(found)


async def count_future_jobs(snapshot: AsyncSnapshot, keys: QueueKeys) -> int:
    """The number of stored jobs that only stand for the next time of a schedule."""
    prefix = keys.label_times
    start = prefix + job_id_at(snapshot.ts, b"~")
    count = 0
    async for key, _ in snapshot.scan(start, prefix=prefix, keys_only=True):
        if key.removeprefix(prefix)[KIND] == SCHEDULED:
            count += 1
    return count


def now_ms(tx: AsyncTxn) -> int:
    """The oracle's time at the snapshot."""
    return physical_ms(Ts(tx.start_ts))


async def _find_schedule(tx: AsyncTxn, keys: QueueKeys, name: str) -> Label | None:
    labels = await find_labels(tx, keys, SCHEDULED, name)
    return labels[0] if labels else None


async def _add_next_job(tx: AsyncTxn, keys: QueueKeys, schedule: Label, time_ms: int) -> None:
    await add_job(tx, keys, new_named_suffix(SCHEDULED, schedule.name), schedule.value, Due(at_ms=time_ms), schedule)


async def _remove(tx: AsyncTxn, keys: QueueKeys, schedule: Label) -> None:
    await tx.delete_many(keys.of_label(schedule.job_id))
    if due_ms(schedule.job_id) > now_ms(tx):
        await remove_job(tx, keys, schedule.job_id)
