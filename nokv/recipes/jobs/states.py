"""What `stats`, `jobs` and `job` of a queue return. `_async/jobs/inspection.py` and `outcomes.py` read the keys."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Literal, NamedTuple

from nokv.client.spaces.codecs import Codec
from nokv.proto.lanes import priority_of
from nokv.recipes.attempt_log import JobAttempt
from nokv.recipes.errors import decoded_or_none
from nokv.recipes.queue_layout import (
    DELAYED,
    History,
    QueueKeys,
    decode_outcome,
    due_ms,
    suffix_of,
    time_of,
    without_lane,
)

JobState = Literal["ready", "running", "delayed", "retrying", "dead", "finished", "cancelled"]


class Codecs[V](NamedTuple):
    """The codecs of a queue."""

    value: Codec[V]
    result: Codec[Any]


class Entry(NamedTuple):
    """A job with its state."""

    job_id: bytes
    state: JobState
    attempts: int


def state_of(claim: bytes | None, attempts: int) -> JobState:
    """The state of a job that is not dead, from the stored values of its claim and its count of attempts."""
    if claim is None:
        return "ready"
    if claim != DELAYED:
        return "running"
    return "retrying" if attempts else "delayed"


@dataclass(frozen=True)
class QueueStats:
    """The numbers of a queue's jobs at one moment. The future times of schedules do not count."""

    ready: int
    """Jobs that are due, and wait for a worker."""
    running: int
    """Jobs that a worker has claimed."""
    delayed: int
    """Jobs that are not due yet, including `retrying`."""
    retrying: int
    """Delayed jobs that have used an attempt."""
    dead: int
    """Jobs that are not tried again."""
    oldest_age: float
    """Seconds since the first ready or running job became due, or 0. A retry becomes due after its pause."""
    attempts_max: int
    """The most attempts that a ready, running or delayed job has used."""
    lower_bounds: frozenset[str]
    """The names of the fields whose true values may be higher, because counting has stopped at the limit."""


@dataclass(frozen=True)
class QueuedJob[V]:
    """A job as `Queue.jobs` and `Queue.job` describe it. The fields from `put_at` on need a queue with `keep`."""

    id: str
    """The id that `put` has returned."""
    state: JobState
    """One of "ready", "running", "delayed", "retrying", "dead", "finished" and "cancelled"."""
    key: str | None
    """The key that `put` has given the job."""
    time: datetime
    """When the next attempt is due, in UTC. For a job that runs or has ended, about when its last attempt was due."""
    due: datetime | None
    """When the first attempt was due, as in `Job.due`."""
    attempts: int
    """The attempts so far, including a running one."""
    error: str | None
    """The error of the last attempt that has failed, or None if no error is stored."""
    value: V | None
    """The decoded value, or None if the codec cannot decode it."""
    raw: bytes
    """The stored bytes of the value."""
    priority: int = 0
    """The priority that `put` has given the job."""
    position: str = ""
    """Pass this as `after` to `Queue.jobs` for the next page."""
    put_at: datetime | None = None
    """When the job was put, in UTC."""
    ended: datetime | None = None
    """When the job was finished or cancelled, or has died."""
    log: tuple[JobAttempt, ...] = ()
    """The last ten attempts, including a running one."""
    result: Any = None
    """The decoded result of a finished job."""
    raw_result: bytes | None = None
    """The stored bytes of the result, unless it is None."""


def queued_job[V](
    keys: QueueKeys, codecs: Codecs[V], entry: Entry, history: History, raw: bytes, running: JobAttempt | None = None
) -> QueuedJob[V]:
    """Describe a job. `running` has what is known about its running attempt."""
    job_id, state, attempts = entry
    kept = history.kept
    if state == "running":
        running = running or JobAttempt(attempts)
    key = (keys.dead_jobs if state == "dead" else keys.jobs) + job_id
    return QueuedJob(
        id=suffix_of(job_id).decode(),
        state=state,
        key=history.key or None,
        time=time_of(due_ms(job_id)),
        due=history.due,
        attempts=attempts,
        error=history.error or None,
        value=decoded_or_none(codecs.value.decode, raw),
        raw=raw,
        priority=history.priority or priority_of(job_id),
        position=key.removeprefix(keys.prefix).hex(),
        put_at=None if kept is None else kept.put_at,
        log=() if kept is None else kept.log_of(attempts, running),
    )


def ended_job[V](
    keys: QueueKeys, codecs: Codecs[V], suffix: bytes, stored: Mapping[bytes, bytes]
) -> QueuedJob[V] | None:
    """Describe a job from the keys of its outcome, without decoding its result. Returns None if it has not ended."""
    key, value_key, result_key = keys.of_outcome(suffix)
    if key not in stored or value_key not in stored:
        return None
    outcome = decode_outcome(stored[key])
    if outcome.state is None:
        return None
    job_id = without_lane(outcome.job_id)
    job = queued_job(keys, codecs, Entry(job_id, outcome.state, outcome.attempts), outcome.history, stored[value_key])
    return replace(
        job,
        priority=priority_of(outcome.job_id),
        position=job.position if outcome.state == "dead" else key.removeprefix(keys.prefix).hex(),
        ended=outcome.ended,
        raw_result=stored.get(result_key),
    )
