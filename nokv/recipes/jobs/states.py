"""What `stats` and `jobs` of a queue return. `_async/jobs/inspection.py` reads the keys."""

from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from nokv.recipes.queue_layout import DELAYED

JobState = Literal["ready", "running", "delayed", "retrying", "dead"]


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
    """A job in the result of `Queue.jobs`."""

    id: str
    """The id that `put` has returned."""
    state: JobState
    """One of "ready", "running", "delayed", "retrying" and "dead"."""
    key: str | None
    """The key that `put` has given the job."""
    time: datetime
    """When the next attempt is due, in UTC. For a running or dead job, about when its last attempt was due."""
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
