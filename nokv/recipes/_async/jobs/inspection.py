"""Counts and lists the jobs of a queue in a snapshot. It writes nothing, so it needs only the permission to read.

The jobs that are due, those that are not, and the dead jobs lie in different ranges of keys, and each lane has its
own ranges. A limit applies to each range,
so a backlog in one range does not hide the others. Retries behind many timers are found by their histories. The cost
of a count depends only on the limit and the number of lanes.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import Final, NamedTuple

from nokv.client._async.interface import count_pairs
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.errors import PermissionDeniedError
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.lanes import USUAL, lane_end, lane_of, rank_of
from nokv.recipes.errors import decoded_or_none
from nokv.recipes.jobs.states import Codecs, Entry, JobState, QueuedJob, QueueStats, ended_job, queued_job, state_of
from nokv.recipes.queue_layout import (
    ATTEMPT,
    KEYED,
    SCHEDULED,
    TS_DIGITS,
    QueueKeys,
    decode_history,
    decode_reason,
    due_ms,
    has_moved,
    job_id_at,
    kind_of,
    label_of,
    without_lane,
)

PAGE: Final = 5000
"""The most keys of jobs in one request."""
DETAILED_PAGE: Final = 256
"""The most jobs whose values are read together."""
LANES_PAGE: Final = 32
"""The keys in one step of the search for lanes."""
FIRST_ID: Final = b"0"
END_OF_IDS: Final = b"g"

_JOB_ID: Final = re.compile(rb"(?:[+-]\d\d)?[0-9a-f]{%d,}" % TS_DIGITS)


@dataclass
class Walk:
    """Reads the jobs whose IDs lie from `start` to `end`, page by page."""

    snapshot: AsyncSnapshot
    keys: QueueKeys
    start: bytes
    end: bytes

    @property
    def is_complete(self) -> bool:
        """Whether all jobs were read."""
        return self.start >= self.end

    async def page(self, size: int = PAGE) -> list[Entry]:
        """Read the next `size` keys. Returns their jobs, except those that only stand for a schedule's next time."""
        keys = self.keys
        scan = self.snapshot.scan(
            keys.jobs + self.start, keys.jobs + self.end, limit=size + 1, keys_only=True, page=PAGE
        )
        names = [key.removeprefix(keys.jobs) async for key, _ in scan]
        self.start = names.pop() if len(names) > size else self.end
        ids = list(filter(_JOB_ID.fullmatch, names))
        if not ids:
            return []

        scan = self.snapshot.scan(keys.claims + ids[0], keys.claims + ids[-1] + b";", page=PAGE)
        claims = {key.removeprefix(keys.claims): value async for key, value in scan}
        first_future = first_future_id(self.snapshot)
        future = [job_id for job_id in ids if kind_of(job_id) == SCHEDULED and job_id >= first_future]
        planned = await _permitted_values(self.snapshot, (keys.label_times + job_id for job_id in future))

        entries = []
        for job_id in ids:
            if keys.label_times + job_id not in planned:
                attempts = int(claims.get(job_id + ATTEMPT, b"0"))
                entries.append(Entry(job_id, state_of(claims.get(job_id), attempts), attempts))
        return entries

    async def further_retries(self, limit: int | None) -> list[Entry]:
        """The retrying jobs among the first `limit` jobs that were not read yet and have a history."""
        keys = self.keys
        prefix = keys.histories
        try:
            scan = self.snapshot.scan(prefix + self.start, prefix + self.end, limit=limit, keys_only=True, page=PAGE)
            ids = [key.removeprefix(prefix) async for key, _ in scan]
        except PermissionDeniedError:
            return []
        found = await self.snapshot.get_many(key for one in ids for key in (keys.claims + one, keys.attempts(one)))
        entries = []
        for job_id in ids:
            attempts = int(found.get(keys.attempts(job_id), b"0"))
            if state_of(found.get(keys.claims + job_id), attempts) == "retrying":
                entries.append(Entry(job_id, "retrying", attempts))
        return entries

    async def has_further_claims(self) -> bool:
        """Whether a job that was not read yet may be claimed or delayed, or has used an attempt."""
        prefix = self.keys.claims
        scan = self.snapshot.scan(prefix + self.start, prefix + self.end, limit=1, keys_only=True)
        return bool([pair async for pair in scan])


def first_future_id(snapshot: AsyncSnapshot) -> bytes:
    """The IDs of the jobs that are due lie below this bound."""
    return job_id_at(ts_of(physical_ms(Ts(snapshot.ts)) + 1), b"")


async def find_lanes(snapshot: AsyncSnapshot, keys: QueueKeys) -> list[bytes]:
    """The usual lane and those that have jobs, from the highest priority to the lowest."""
    lanes = {b""}
    start = b""
    while True:
        scan = snapshot.scan(keys.jobs + start, keys.jobs + USUAL, limit=LANES_PAGE, keys_only=True)
        names = [key.removeprefix(keys.jobs) async for key, _ in scan]
        lanes.update(map(lane_of, filter(_JOB_ID.fullmatch, names)))
        if len(names) < LANES_PAGE:
            return sorted(lanes, key=lambda lane: rank_of(lane + FIRST_ID))
        start = lane_end(names[-1])


# ---- counting --------------------------------------------------------------------------------------------------------


@dataclass
class _Tally:
    states: Counter[JobState] = field(default_factory=Counter)
    attempts_max: int = 0
    oldest_id: bytes = b""

    async def add(self, walk: Walk, limit: int | None) -> None:
        """Count the jobs of a walk, up to `limit`."""
        left = limit
        while not walk.is_complete and left != 0:
            size = PAGE if left is None else min(left, PAGE)
            self.count(await walk.page(size))
            left = None if left is None else left - size

    def count(self, entries: list[Entry]) -> None:
        """Count jobs of one lane, which come in the order of the queue."""
        first = next((job_id for job_id, state, _ in entries if state in ("ready", "running")), b"")
        if first and (not self.oldest_id or without_lane(first) < without_lane(self.oldest_id)):
            self.oldest_id = first
        for _job_id, state, attempts in entries:
            self.states[state] += 1
            self.attempts_max = max(self.attempts_max, attempts)


async def count_jobs(snapshot: AsyncSnapshot, keys: QueueKeys, limit: int | None) -> tuple[QueueStats, bytes]:
    """The numbers of jobs, and the ID of the oldest job that is due, or b""."""
    tally = _Tally()
    lower_bounds = set[str]()
    for lane in await find_lanes(snapshot, keys):
        due = Walk(snapshot, keys, lane + FIRST_ID, lane + first_future_id(snapshot))
        await tally.add(due, limit)
        if not due.is_complete:
            lower_bounds.add("ready")
            if await due.has_further_claims():
                lower_bounds |= {"running", "delayed", "retrying", "attempts_max"}

        future = Walk(snapshot, keys, due.end, lane + END_OF_IDS)
        await tally.add(future, limit)
        if not future.is_complete:
            tally.count(await future.further_retries(limit))
            lower_bounds |= {"delayed", "retrying", "attempts_max"}

    dead, has_more = await count_keys(snapshot, keys.dead_jobs, limit)
    if has_more:
        lower_bounds.add("dead")

    age_ms = physical_ms(Ts(snapshot.ts)) - due_ms(tally.oldest_id) if tally.oldest_id else 0
    stats = QueueStats(
        ready=tally.states["ready"],
        running=tally.states["running"],
        delayed=tally.states["delayed"] + tally.states["retrying"],
        retrying=tally.states["retrying"],
        dead=dead,
        oldest_age=max(0, age_ms) / 1000,
        attempts_max=tally.attempts_max,
        lower_bounds=frozenset(lower_bounds),
    )
    return stats, tally.oldest_id


async def count_keys(snapshot: AsyncSnapshot, prefix: bytes, limit: int | None, start: bytes = b"") -> tuple[int, bool]:
    """The number of keys with a prefix from `start` on, up to `limit`, and whether there are more."""
    keys = snapshot.scan(start, prefix=prefix, limit=None if limit is None else limit + 1, keys_only=True, page=PAGE)
    count = await count_pairs(keys)
    if limit is not None and count > limit:
        return limit, True
    return count, False


# ---- listing ---------------------------------------------------------------------------------------------------------


async def list_jobs[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codecs: Codecs[V], state: JobState | None, limit: int | None, after: bytes
) -> list[QueuedJob[V]]:
    """The jobs in a state, or all jobs that wait, run or are dead. `after` is the key of the last page's last job."""
    if state in ("finished", "cancelled"):
        return await _ended_jobs(snapshot, keys, codecs, state, limit, after)

    jobs = list[QueuedJob[V]]()
    if state != "dead" and not after.startswith(keys.dead_jobs):
        entries = await find_entries(snapshot, keys, state, limit, after.removeprefix(keys.jobs))
        for page in batched(entries, DETAILED_PAGE, strict=False):
            jobs += await _described(snapshot, keys, codecs, page)
    if state in (None, "dead") and len(jobs) != limit:
        start = after + b"\0" if after.startswith(keys.dead_jobs) else b""
        left = None if limit is None else limit - len(jobs)
        dead = snapshot.scan(start, prefix=keys.dead_jobs, limit=left, keys_only=True)
        dead_ids = [key.removeprefix(keys.dead_jobs) async for key, _ in dead]
        for ids in batched(dead_ids, DETAILED_PAGE, strict=False):
            jobs += await describe_dead(snapshot, keys, codecs, ids)
    return jobs


async def find_entries(
    snapshot: AsyncSnapshot, keys: QueueKeys, state: JobState | None, limit: int | None, after: bytes = b""
) -> list[Entry]:
    """The first jobs that wait or run, behind the ID `after`. Retrying jobs are delayed, too."""
    wanted = ("delayed", "retrying") if state == "delayed" else (state,)
    start = after + b";" if after else b"\0"  # also behind the keys "ID:..." among the claims
    found = list[Entry]()
    for lane in await find_lanes(snapshot, keys):
        walk = Walk(snapshot, keys, max(lane + FIRST_ID, start, key=rank_of), lane + END_OF_IDS)
        if rank_of(walk.start) >= rank_of(walk.end):
            continue
        while not walk.is_complete and (limit is None or len(found) < limit):
            if state not in (None, "ready"):
                await _skip_to_claim(walk)
            page = await walk.page(min(limit or PAGE, PAGE) if state is None else PAGE)
            found += [entry for entry in page if state is None or entry.state in wanted]
    return found[:limit]


async def _skip_to_claim(walk: Walk) -> None:
    """Pass the jobs before the next claim, so that a backlog of ready jobs costs nothing."""
    prefix = walk.keys.claims
    scan = walk.snapshot.scan(prefix + walk.start, prefix + walk.end, limit=1, keys_only=True)
    claimed = [key.removeprefix(prefix).partition(b":")[0] async for key, _ in scan]
    walk.start = claimed[0] if claimed else walk.end


async def _described[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codecs: Codecs[V], entries: Sequence[Entry]
) -> list[QueuedJob[V]]:
    ids = [entry.job_id for entry in entries]
    stored = await snapshot.get_many(keys.jobs + job_id for job_id in ids)
    stored |= await _permitted_values(snapshot, (keys.label(job_id) for job_id in ids if kind_of(job_id) == KEYED))
    stored |= await _permitted_values(snapshot, (keys.histories + job_id for job_id in ids if has_moved(job_id)))
    jobs = []
    for entry in entries:
        job_id = entry.job_id
        if (encoded := stored.get(keys.histories + job_id)) is not None:
            history = decode_history(encoded)
        else:
            label = label_of(job_id, stored.get(keys.label(job_id)))
            history = keys.implied_history(job_id, entry.attempts, label, was_moved=entry.state == "retrying")
        jobs.append(queued_job(keys, codecs, entry, history, stored[keys.jobs + job_id]))
    return jobs


async def describe_dead[V](
    reader: AsyncSnapshot | AsyncTxn, keys: QueueKeys, codecs: Codecs[V], job_ids: Sequence[bytes]
) -> list[QueuedJob[V]]:
    """Those of these jobs that are dead."""
    stored = await reader.get_many(prefix + one for one in job_ids for prefix in (keys.dead_jobs, keys.dead_reasons))
    stored |= await _permitted_values(reader, (keys.dead_histories + job_id for job_id in job_ids))
    jobs = []
    for job_id in job_ids:
        if (raw := stored.get(keys.dead_jobs + job_id)) is not None:
            attempts, error = decode_reason(stored.get(keys.dead_reasons + job_id))
            encoded = stored.get(keys.dead_histories + job_id)
            history = keys.implied_history(job_id, attempts) if encoded is None else decode_history(encoded)
            jobs.append(replace(queued_job(keys, codecs, Entry(job_id, "dead", attempts), history, raw), error=error))
    return jobs


async def _ended_jobs[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codecs: Codecs[V], state: JobState, limit: int | None, after: bytes
) -> list[QueuedJob[V]]:
    """The kept outcomes with this state, in the order of their ids."""
    jobs = list[QueuedJob[V]]()
    start = after + b";" if after.startswith(keys.outcomes) else b""  # behind the value and the result
    stored = dict[bytes, bytes]()
    async for key, value in snapshot.scan(start, prefix=keys.outcomes, page=DETAILED_PAGE):
        stored[key] = value
        suffix, _, part = key.removeprefix(keys.outcomes).partition(b":")
        if part != b"value":  # the last key of an outcome
            continue
        job = ended_job(keys, codecs, suffix, stored)
        stored.clear()
        if job is not None and job.state == state:
            result = None if job.raw_result is None else decoded_or_none(codecs.result.decode, job.raw_result)
            jobs.append(replace(job, result=result))
            if len(jobs) == limit:
                break
    return jobs


class Dead(NamedTuple):
    """A dead job as it is stored."""

    job_id: bytes
    raw: bytes
    attempts: int
    error: str


async def read_dead(snapshot: AsyncSnapshot, keys: QueueKeys, limit: int | None) -> list[Dead]:
    """The first dead jobs."""
    scan = snapshot.scan(prefix=keys.dead_jobs, limit=limit)
    values = {key.removeprefix(keys.dead_jobs): raw async for key, raw in scan}
    reasons = await snapshot.get_many(keys.dead_reasons + job_id for job_id in values)
    return [
        Dead(job_id, raw, *decode_reason(reasons.get(keys.dead_reasons + job_id))) for job_id, raw in values.items()
    ]


async def _permitted_values(reader: AsyncSnapshot | AsyncTxn, wanted: Iterable[bytes]) -> dict[bytes, bytes]:
    """Read keys under `intake:`. The result is empty for a user who may read only the keys of jobs and claims."""
    keys = list(wanted)
    try:
        return await reader.get_many(keys) if keys else {}
    except PermissionDeniedError:
        return {}
