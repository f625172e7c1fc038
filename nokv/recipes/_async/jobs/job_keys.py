"""Adds, replaces and cancels jobs by their key. Each such job has a label, see `queue_layout`.

- A key may have any number of jobs. So a failed job can return to the queue even if a new job with the same key was
  added meanwhile.
- Every claim writes the job's count of attempts. A transaction that keeps or removes a job conflicts on that count, so
  a worker gets the job either before the transaction's snapshot or after its commit.
- Transactions that add or remove jobs of a key lock the prefix of its labels. So two of them cannot both add a job.
- Workers of older versions leave labels behind. So a label does not prove that its job still waits, and `_waiting_jobs`
  also reads the job and its claim.
"""

from typing import Final, NamedTuple

from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.key_range import KeyRange, prefix_end
from nokv.client.lookup import Query
from nokv.recipes._async.jobs.histories import Histories
from nokv.recipes._async.jobs.job_writes import add_job, cancel_job, remove_job
from nokv.recipes.queue_layout import (
    DELAYED,
    Due,
    Label,
    QueueKeys,
    decode_label,
    key_prefix,
    new_keyed_suffix,
    suffix_of,
    without_lane,
)

LABELS_PER_PAGE: Final = 256


class Waiting(NamedTuple):
    """A job that no worker has at present."""

    job_id: bytes
    was_taken: bool
    is_kept: bool


async def put_keyed(tx: AsyncTxn, histories: Histories, key: str, value: bytes, due: Due, *, replaces: bool) -> bytes:
    """Add a job with a key, and return the ID suffix of the job that then waits.

    If the key already has a job that was never taken, that job stays and no job is added. With `replaces`, the new job
    replaces that job.
    """
    keys = histories.keys
    labels = [label for label in await _find_labels(tx, keys, key) if not label.was_taken]
    untaken = [job for job in await _waiting_jobs(tx, keys, labels) if not job.was_taken]
    if untaken and not replaces:
        kept = max((job.job_id for job in untaken), key=without_lane)
        # Check these keys instead of locking them, so that transactions that keep the same job do not conflict.
        await tx.expect_unchanged((keys.attempts(kept), keys.label(kept)))
        # Lock an unused key, because a transaction without writes sends no commit and would skip the check.
        await tx.lock(keys.new_receipt())
        return suffix_of(kept)
    suffix = new_keyed_suffix(key)
    await add_job(tx, keys, suffix, value, due, Label(key, kept=histories.kept))
    await _lock_key(tx, keys, key)
    for job in untaken:
        await _remove(tx, histories, job)
    return suffix


async def cancel_keyed(tx: AsyncTxn, histories: Histories, key: str) -> bool:
    """Remove the waiting jobs of a key, and return whether there were any."""
    keys = histories.keys
    jobs = await _waiting_jobs(tx, keys, await _find_labels(tx, keys, key))
    await _lock_key(tx, keys, key)
    for job in jobs:
        await _remove(tx, histories, job)
    return bool(jobs)


async def _remove(tx: AsyncTxn, histories: Histories, job: Waiting) -> None:
    if job.is_kept or histories.kept is not None:
        await cancel_job(tx, histories, job.job_id)
    else:  # needs no further read
        await remove_job(tx, histories.keys, job.job_id)
        await tx.delete_many(await histories.keys_to_delete(job.job_id))


async def _waiting_jobs(tx: AsyncTxn, keys: QueueKeys, labels: list[Label]) -> list[Waiting]:
    """The jobs of these labels that wait. This also removes the labels whose jobs are gone."""
    if not labels:
        return []
    wanted: list[bytes] = []
    for label in labels:
        wanted += (keys.jobs + label.job_id, keys.claims + label.job_id, keys.attempts(label.job_id))
    found = await tx.get_many(wanted, isolation="snapshot")  # a serializable read would conflict with renewals
    waiting = []
    for label in labels:
        job_id = label.job_id
        if keys.jobs + job_id not in found:
            await tx.delete_many(keys.of_label(job_id))
        elif found.get(keys.claims + job_id, DELAYED) == DELAYED:
            waiting.append(Waiting(job_id, label.was_taken or keys.attempts(job_id) in found, label.kept is not None))
    return waiting


async def _find_labels(tx: AsyncTxn, keys: QueueKeys, key: str) -> list[Label]:
    start = keys.labels + key_prefix(key)
    end = prefix_end(start)
    labels: list[Label] = []
    # Use lookups: unlike a scan, a lookup gets the start timestamp of a lazy transaction in the same request.
    while True:
        page = await tx.lookup(Query((), KeyRange(start, end), LABELS_PER_PAGE), isolation="snapshot")
        labels += [decode_label(pair.value) for pair in page.pairs]
        if len(page.pairs) < LABELS_PER_PAGE:
            return [label for label in labels if label.name == key]
        start = page.pairs[-1].key + b"\0"


async def _lock_key(tx: AsyncTxn, keys: QueueKeys, key: str) -> None:
    """Make `tx` conflict with other transactions that add or remove jobs with this key."""
    await tx.lock(keys.labels + key_prefix(key))
