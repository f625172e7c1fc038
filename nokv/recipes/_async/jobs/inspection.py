"""Counts and lists the jobs of a queue in a snapshot. It writes nothing, so it needs only the permission to read.

The jobs that are due, those that are not, and the dead jobs lie in three ranges of keys. A limit applies to each range,
so a backlog in one range does not hide the others. Retries behind many timers are found by their histories. The cost
of a count depends only on the limit.
"""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from nokv.client._async.interface import count_pairs
from nokv.client._async.snapshot import AsyncSnapshot
from nokv.client.errors import PermissionDeniedError
from nokv.client.spaces.codecs import Codec
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.recipes.errors import decoded_or_none
from nokv.recipes.jobs.states import JobState, QueuedJob, QueueStats, state_of
from nokv.recipes.queue_layout import (
    ATTEMPT,
    KEYED,
    KIND,
    MARK,
    MOVED,
    SCHEDULED,
    TS_DIGITS,
    History,
    QueueKeys,
    decode_history,
    decode_reason,
    due_ms,
    job_id_at,
    label_of,
    time_of,
)

PAGE: Final = 5000
"""The most keys of jobs in one request."""
DETAILED_PAGE: Final = 256
"""The most jobs whose values are read together."""
FIRST_ID: Final = b"0"
END_OF_IDS: Final = b"g"

_JOB_ID: Final = re.compile(rb"[0-9a-f]{%d,}" % TS_DIGITS)


class Entry(NamedTuple):
    """A job that is not dead."""

    job_id: bytes
    state: JobState
    attempts: int


@dataclass
class Walk:
    """Reads the jobs whose IDs lie from `start` to `end`, page by page."""

    snapshot: AsyncSnapshot
    keys: QueueKeys
    start: bytes
    end: bytes = END_OF_IDS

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
        future = [job_id for job_id in ids if job_id[KIND] == SCHEDULED and job_id >= first_future]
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
        """Count jobs, which come in the order of the queue."""
        for job_id, state, attempts in entries:
            self.states[state] += 1
            self.attempts_max = max(self.attempts_max, attempts)
            if not self.oldest_id and state in ("ready", "running"):
                self.oldest_id = job_id


async def count_jobs(snapshot: AsyncSnapshot, keys: QueueKeys, limit: int | None) -> tuple[QueueStats, bytes]:
    """The numbers of jobs, and the ID of the oldest job that is due, or b""."""
    tally = _Tally()
    lower_bounds = set[str]()
    due = Walk(snapshot, keys, FIRST_ID, first_future_id(snapshot))
    await tally.add(due, limit)
    if not due.is_complete:
        lower_bounds.add("ready")
        if await due.has_further_claims():
            lower_bounds |= {"running", "delayed", "retrying", "attempts_max"}

    future = Walk(snapshot, keys, first_future_id(snapshot))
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


async def count_keys(snapshot: AsyncSnapshot, prefix: bytes, limit: int | None) -> tuple[int, bool]:
    """The number of keys with a prefix, up to `limit`, and whether there are more."""
    keys = snapshot.scan(prefix=prefix, limit=None if limit is None else limit + 1, keys_only=True, page=PAGE)
    count = await count_pairs(keys)
    if limit is not None and count > limit:
        return limit, True
    return count, False


# ---- listing ---------------------------------------------------------------------------------------------------------


async def list_jobs[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codec: Codec[V], state: JobState | None, limit: int | None
) -> list[QueuedJob[V]]:
    """The jobs in a state, or all jobs, in the order of the queue. Dead jobs come last."""
    entries = [] if state == "dead" else await find_entries(snapshot, keys, state, limit)
    jobs = list[QueuedJob[V]]()
    for at in range(0, len(entries), DETAILED_PAGE):
        jobs += await _described(snapshot, keys, codec, entries[at : at + DETAILED_PAGE])
    if state in (None, "dead") and len(jobs) != limit:
        jobs += await _dead_jobs(snapshot, keys, codec, None if limit is None else limit - len(jobs))
    return jobs


async def find_entries(
    snapshot: AsyncSnapshot, keys: QueueKeys, state: JobState | None, limit: int | None
) -> list[Entry]:
    """The first jobs in a state other than "dead". Retrying jobs are delayed, too."""
    wanted = ("delayed", "retrying") if state == "delayed" else (state,)
    walk = Walk(snapshot, keys, FIRST_ID)
    found = list[Entry]()
    while not walk.is_complete and (limit is None or len(found) < limit):
        if state not in (None, "ready"):
            await _skip_to_claim(walk)
        found += [entry for entry in await walk.page() if state is None or entry.state in wanted]
    return found[:limit]


async def _skip_to_claim(walk: Walk) -> None:
    """Pass the jobs before the next claim, so that a backlog of ready jobs costs nothing."""
    prefix = walk.keys.claims
    scan = walk.snapshot.scan(prefix + walk.start, prefix + walk.end, limit=1, keys_only=True)
    claimed = [key.removeprefix(prefix).partition(b":")[0] async for key, _ in scan]
    walk.start = claimed[0] if claimed else walk.end


async def _described[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codec: Codec[V], entries: list[Entry]
) -> list[QueuedJob[V]]:
    ids = [entry.job_id for entry in entries]
    stored = await snapshot.get_many(keys.jobs + job_id for job_id in ids)
    stored |= await _permitted_values(snapshot, (keys.label(job_id) for job_id in ids if job_id[KIND] == KEYED))
    stored |= await _permitted_values(snapshot, (keys.histories + job_id for job_id in ids if job_id[MARK] == MOVED))
    jobs = []
    for entry in entries:
        job_id = entry.job_id
        if (encoded := stored.get(keys.histories + job_id)) is not None:
            history = decode_history(encoded)
        else:
            label = label_of(job_id, stored.get(keys.label(job_id)))
            history = keys.implied_history(job_id, entry.attempts, label, was_moved=entry.state == "retrying")
        jobs.append(_job(entry, history, history.error or None, codec, stored[keys.jobs + job_id]))
    return jobs


async def _dead_jobs[V](
    snapshot: AsyncSnapshot, keys: QueueKeys, codec: Codec[V], limit: int | None
) -> list[QueuedJob[V]]:
    dead = await read_dead(snapshot, keys, limit)
    stored = await _permitted_values(snapshot, (keys.dead_histories + one.job_id for one in dead))
    jobs = []
    for job_id, raw, attempts, error in dead:
        encoded = stored.get(keys.dead_histories + job_id)
        history = keys.implied_history(job_id, attempts) if encoded is None else decode_history(encoded)
        jobs.append(_job(Entry(job_id, "dead", attempts), history, error, codec, raw))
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


def _job[V](entry: Entry, history: History, error: str | None, codec: Codec[V], raw: bytes) -> QueuedJob[V]:
    return QueuedJob(
        id=entry.job_id[TS_DIGITS:].decode(),
        state=entry.state,
        key=history.key,
        time=time_of(due_ms(entry.job_id)),
        due=history.due,
        attempts=entry.attempts,
        error=error,
        value=decoded_or_none(codec.decode, raw),
        raw=raw,
    )


async def _permitted_values(snapshot: AsyncSnapshot, wanted: Iterable[bytes]) -> dict[bytes, bytes]:
    """Read keys under `intake:`. The result is empty for a user who may read only the keys of jobs and claims."""
    keys = list(wanted)
    try:
        return await snapshot.get_many(keys) if keys else {}
    except PermissionDeniedError:
        return {}
