"""Schedules of a queue. A schedule is stored as the `Label` (see `queue_layout`) of its next job, and that job waits
like any other delayed job. So workers need no timers or requests for schedules that are not due.

- A worker that takes the job *continues* the schedule before its program gets the job: one transaction adds the next
  job, and moves the label to it. So each scheduled time gives at most one job.
- Missed times give only one job. While no worker takes the waiting job, no further job is added. The next job is then
  due at the first time after the waiting job was taken (`following_ms`). recipes/jobs/cron.py computes that time.
- The label stays on the old job if the worker dies before that transaction, or if its NoKV is too old to know
  schedules. `sweeping` then continues the schedule.
"""

from typing import Final

from msgspec.structs import replace

from nokv.client._async.client import AsyncClient
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import UsageError
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.proto.region import printable
from nokv.recipes._async.jobs.job_writes import add_job, now_ms, remove_job
from nokv.recipes._async.retries import log
from nokv.recipes.jobs.cron import next_time_ms
from nokv.recipes.queue_layout import (
    SCHEDULED,
    Due,
    Label,
    QueueKeys,
    Schedule,
    decode_label,
    due_ms,
    encode_label,
    job_id_at,
    kind_of,
    time_of,
)

CHECKED_SCHEDULES: Final = 128
"""The number of schedules that one call of `add_missing_jobs` reads, between two jobs of a worker."""


async def set_schedule(tx: AsyncTxn, keys: QueueKeys, wanted: Label) -> Label | None:
    """Store a schedule unless it is stored already, and return the schedule that it replaces. A job that is due stays.

    Raises:
        UsageError: the expression or the zone is invalid.
    """
    stored = await _read_schedule(tx, keys, wanted.name)
    if stored is not None and stored.name != wanted.name:
        raise UsageError(f"the schedules {wanted.name!r} and {stored.name!r} have the same hash: choose another name")
    first_ms = next_time_ms(wanted.cron, wanted.zone, now_ms(tx))
    if stored is None:
        await _add_next_job(tx, keys, wanted, first_ms)
        return None

    wanted = replace(wanted, job_id=stored.job_id)
    # After a restore, a stored schedule may have no job: see `add_missing_jobs`.
    if not await tx.exists(keys.label_times + stored.job_id, isolation="snapshot"):
        await _add_next_job(tx, keys, wanted, first_ms)
    elif wanted == stored:
        return None
    elif due_ms(stored.job_id) <= now_ms(tx):
        await tx.put(keys.schedule(wanted.name), encode_label(wanted))
    elif await _add_next_job(tx, keys, wanted, first_ms) != stored.job_id:
        await _remove_next_job(tx, keys, stored.job_id)
    else:
        await tx.lock(keys.attempts(stored.job_id))  # no worker may take the job with its old value
    return None if wanted == stored else stored


def describe_change(keys: QueueKeys, old: Label, new: Label) -> str:
    """The log line for a schedule that is replaced."""
    value = "" if old.value == new.value else ", with another value"
    return (
        f"replacing the schedule {new.name!r} of {printable(keys.prefix)}: "
        f"{old.cron!r} in {old.zone} becomes {new.cron!r} in {new.zone}{value}"
    )


async def remove_schedule(tx: AsyncTxn, keys: QueueKeys, name: str) -> bool:
    """Remove a schedule, and return whether it existed. A job that is due stays."""
    stored = await _read_schedule(tx, keys, name)
    if stored is None or stored.name != name:
        await tx.lock(keys.schedule(name))
        return False
    await tx.delete(keys.schedule(name))
    await _remove_next_job(tx, keys, stored.job_id)
    return True


def following_ms(schedule: Label, taken_ms: int) -> int | None:
    """The time of the schedule's next job. Times up to `taken_ms` are skipped, so missed times add no jobs.

    Returns None if this process cannot evaluate the schedule, for example because its list of time zones is older. The
    label then stays for other workers.
    """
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
    await tx.delete(keys.label_times + schedule.job_id)
    await _add_next_job(tx, keys, schedule, time_ms)
    return True


async def add_missing_jobs(tx: AsyncTxn, keys: QueueKeys, start: bytes) -> bytes:
    """Check one page of schedules, and give a next job to those that have none. Returns the start of the next page.

    If a worker continues a schedule during a restore, the restore may remove the new job and keep the label.
    """
    first = keys.labels + SCHEDULED
    page = await tx.lookup(Query((), KeyRange(start or first, prefix_end(first)), CHECKED_SCHEDULES))
    schedules = [decode_label(pair.value) for pair in page.pairs]
    if not schedules:
        return first
    listed = await tx.get_many(keys.label_times + schedule.job_id for schedule in schedules)
    for schedule in schedules:
        if keys.label_times + schedule.job_id not in listed:
            await _add_next_job(tx, keys, schedule, due_ms(schedule.job_id))
    return page.pairs[-1].key + b"\0" if len(schedules) == CHECKED_SCHEDULES else first


async def list_schedules(db: AsyncClient, keys: QueueKeys) -> list[Schedule]:
    """All schedules in the order of their names."""
    found = []
    async for _, encoded in db.scan(prefix=keys.labels + SCHEDULED):
        label = decode_label(encoded)
        due = time_of(due_ms(label.job_id))
        found.append(Schedule(label.name, label.cron, label.zone, due, label.value))
    return sorted(found)


async def count_future_jobs(snapshot: AsyncSnapshot, keys: QueueKeys) -> int:
    """The number of stored jobs that only stand for the next time of a schedule."""
    prefix = keys.label_times
    start = prefix + job_id_at(snapshot.ts, b"~")
    count = 0
    async for key, _ in snapshot.scan(start, prefix=prefix, keys_only=True):
        if kind_of(key.removeprefix(prefix)) == SCHEDULED:
            count += 1
    return count


async def _read_schedule(tx: AsyncTxn, keys: QueueKeys, name: str) -> Label | None:
    encoded = await tx.get(keys.schedule(name), isolation="snapshot")
    await tx.start()
    return None if encoded is None else decode_label(encoded)


async def _add_next_job(tx: AsyncTxn, keys: QueueKeys, schedule: Label, time_ms: int) -> bytes:
    suffix = keys.scheduled_suffix(schedule.name, time_ms)
    return await add_job(tx, keys, suffix, schedule.value, Due(at_ms=time_ms), schedule)


async def _remove_next_job(tx: AsyncTxn, keys: QueueKeys, job_id: bytes) -> None:
    """Remove the next job of a schedule. If the job is already due, it stays as an ordinary job."""
    await tx.delete(keys.label_times + job_id)
    if due_ms(job_id) > now_ms(tx):
        await remove_job(tx, keys, job_id)
