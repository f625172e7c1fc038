"""The keys of a queue, and the rules for jobs that fail. These keys are stored data, which all versions share.
nokv.proto.library_keys must recognise each key that has a value.

    job:ID               the value. ID begins with the timestamp from which the job is due, in 16 hex digits. The lane
                         of a priority comes before that (nokv.proto.lanes)
    claim:ID             the token of the worker that has the job, or DELAYED until the job is due; it expires
    claim:ID:attempt     how often the job was taken. Every worker that takes the job writes or deletes this key
    held:ID...           the marker of a short claim, see `lease`
    dead-job:ID          the value of a job that is not tried again. Its ID has no lane
    dead-reason:ID       its number of attempts, a space, and the error. NOTICED may come first
    idle-worker:...      the line of workers that wait
    intake:...           never has a value. It is the receipt of one request that adds or claims jobs
    claim:ID:...         never has a value. It is such a receipt in a queue that lies in several regions
    intake:label:SUFFIX  the `Label` of a job with a key or a kept outcome. SUFFIX is the end of its ID
    intake:label:ffHASH  the `Label` of a schedule, which names its next job
    intake:when:ID       empty. These keys list the labels in the order of their jobs, see `of_label`
    intake:moved:ID      the `History` of a job that has moved
    intake:past:ID       the `History` of a dead job, unless its ID tells the same
    on-dead:...          the queue of notices for the hook of dead jobs (`deaths`), and the empty key `installed`
    outcome:SUFFIX       the `Outcome` of a job. After the job's end, it expires
    outcome:SUFFIX:...   `value` and `result` of that job, which expire with it

A job that is tried again gets a new ID, which moves it to the end of the queue. The part after the timestamp stays,
and programs know it as the `id` of the job. The new timestamp ends with the digit MOVED, so a worker knows without a
request which jobs may have a history. Workers up to 0.7 move a job without this digit, and leave its history behind.

The suffix of a job with a label begins with KEYED or SCHEDULED and a hash of the name. So one short scan finds the jobs
of a name, and a worker can remove a label without reading it. Labels and histories use the prefix `intake:` because
nodes of all versions recognise it as a part of a queue, and keep it in the region of the claims. Outcomes lie
behind the jobs instead, so that a split can move them to other regions without cutting the queue.
"""

import logging
import math
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from itertools import count
from time import time
from typing import Final, Literal, NamedTuple
from zlib import crc32

from msgspec import Struct, msgpack
from msgspec.structs import replace

from nokv.client.limits import VALUE_TTL_MS_MAX
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.lanes import LANE_BYTES, USUAL, lane_of
from nokv.recipes.attempt_log import ERROR_CHARACTERS_MAX, JobAttempt, Kept, storable
from nokv.recipes.errors import call_program

ATTEMPT: Final = b":attempt"
DELAYED: Final = b"delayed"
TS_DIGITS: Final = 16
KEYED: Final = b"fe"
SCHEDULED: Final = b"ff"
NOTICED: Final = b"+"
"""Begins the reason of a dead job that needs no further notice. All versions read it as a part of the number."""
MOVED: Final = b"e"
"""The last digit of the timestamp of a job that has moved. It is the position of the timestamp in its step
(`proto.ids.TS_STEP`), so it does not change when the job is due. A new job gets this digit only if a client has just
read at the 13th commit of a step. Such a job costs a needless read, and its first due time counts as lost."""
HASH_DIGITS: Final = 7
"""The length of the hash of a job's key. A collision only makes a scan longer, because each label also stores the whole
key."""
NO_KEY: Final = KEYED + b"0" * HASH_DIGITS
"""Begins the suffix of a job that has a label only because its outcome is kept."""
SCHEDULE_DIGITS: Final = 16
"""The part of a suffix that all jobs of a schedule share."""
SUFFIX_DIGITS: Final = 24
BACKOFF_S_MAX: Final = 600.0
"""The pause before a retry doubles up to this limit."""
EPOCH: Final = datetime.fromtimestamp(0, UTC)


_log: Final = logging.getLogger("nokv.recipes")
_numbers: Final = count()
"""The counter of `new_suffix`.

It is global so that jobs keep their order even if a transaction puts them through several objects for one queue.
"""


class QueueKeys:
    """The prefixes of the keys of one queue."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self.jobs = prefix + b"job:"
        self.claims = prefix + b"claim:"
        self.markers = prefix + b"held:"
        self.dead_jobs = prefix + b"dead-job:"
        self.dead_reasons = prefix + b"dead-reason:"
        self.tickets = prefix + b"idle-worker:"
        self.labels = prefix + b"intake:label:"
        self.label_times = prefix + b"intake:when:"
        self.histories = prefix + b"intake:moved:"
        self.dead_histories = prefix + b"intake:past:"
        self.notices = prefix + b"on-dead:"
        self.hook_installed = self.notices + b"installed"
        self.outcomes = prefix + b"outcome:"
        self._receipts = prefix + b"intake:"

    def new_receipt(self, beside: bytes = b"") -> bytes:
        """A key that no other request uses. If `beside` is a job ID, the key lies next to that job's claim, so that
        both are in one region.

        The key contains the time only to keep the receipts in order, so that checkpoints and garbage collection touch
        few pages.
        """
        prefix = self.claims + beside + b":" if beside else self._receipts
        return b"%s%011x%s" % (prefix, int(time() * 1000), os.urandom(10).hex().encode())

    @staticmethod
    def unused_key(prefix: bytes) -> bytes:
        """A key with this prefix that never has a value."""
        return prefix + b"~" + os.urandom(8).hex().encode()

    def attempts(self, job_id: bytes) -> bytes:
        """The key that counts the attempts of a job."""
        return self.claims + job_id + ATTEMPT

    def label(self, job_id: bytes) -> bytes:
        """The key of a job's label."""
        return self.label_by_suffix(suffix_of(job_id))

    def label_by_suffix(self, suffix: bytes) -> bytes:
        """The key of the label of the job with this suffix."""
        return self.labels + (suffix[:SCHEDULE_DIGITS] if suffix.startswith(SCHEDULED) else suffix)

    def of_outcome(self, suffix: bytes) -> tuple[bytes, bytes, bytes]:
        """The keys of a job's outcome, value and result."""
        key = self.outcomes + suffix
        return key, key + b":value", key + b":result"

    def outcome_puts(self, outcome: Outcome, value: bytes, result: bytes | None, bytes_max: int) -> list[Mutation]:
        """The mutations that store the end of a job. `bytes_max` is the cluster's limit for a value."""
        kept = outcome.history.kept
        assert kept is not None
        encoded = encode_outcome(outcome)
        if len(encoded) > bytes_max:
            encoded = encode_outcome(replace(outcome, history=outcome.history.without_tracebacks()))
        pairs = zip(self.of_outcome(suffix_of(outcome.job_id)), (encoded, value, result), strict=True)
        return [Mutation(MutationOp.PUT, key, stored, kept.keep_ms) for key, stored in pairs if stored is not None]

    def schedule(self, name: str) -> bytes:
        """The key of a schedule's label. It never changes, so a restore cannot add a second copy."""
        return self.labels + _schedule_prefix(name)

    def scheduled_suffix(self, name: str, time_ms: int) -> bytes:
        """The suffix of the job for one time of a schedule. It differs between queues that use the same name."""
        return b"%s%08x" % (_schedule_prefix(name), (time_ms // 1000 + crc32(self.jobs)) & 0xFFFFFFFF)

    def implied_history(
        self, job_id: bytes, attempts: int, label: Label | None = None, *, was_moved: bool = False
    ) -> History:
        """The history of a job that has none stored, and has used `attempts`.

        The ID has the first due time unless the job has moved, which every second attempt does. A job with one attempt
        counts as not moved, because its worker may have died.
        """
        if kind_of(job_id) == SCHEDULED:
            time_s = (int(job_id[TS_DIGITS + SCHEDULE_DIGITS :] or b"0", 16) - crc32(self.jobs)) & 0xFFFFFFFF
            return History(time_s * 1000 if time_s * 1000 <= due_ms(job_id) else None)
        was_moved |= attempts > 1 or has_moved(job_id)
        if label is None:
            return History(None if was_moved else due_ms(job_id))
        return History(None if was_moved or label.was_taken else due_ms(job_id), label.name or None, kept=label.kept)

    def of_label(self, job_id: bytes) -> tuple[bytes, ...]:
        """The key of a label, and its entry in the list. Only sweeps need that list, so jobs in lanes and jobs without
        a key have no entry."""
        if job_id < USUAL or len(job_id) > TS_DIGITS + SUFFIX_DIGITS:  # NO_KEY makes a suffix longer
            return (self.label(job_id),)
        return self.label(job_id), self.label_times + job_id

    def of_job(self, job_id: bytes) -> tuple[bytes, ...]:
        """The keys to delete when a job ends, except for its claim. The label of a schedule outlives the job."""
        keys = (self.jobs + job_id, self.claims + job_id + ATTEMPT)
        return keys + self.of_label(job_id) if kind_of(job_id) == KEYED else keys


def suffix_of(job_id: bytes) -> bytes:
    """The part of an ID that stays when the job moves."""
    return job_id[TS_DIGITS if job_id >= USUAL else LANE_BYTES + TS_DIGITS :]


def kind_of(job_id: bytes) -> bytes:
    """The part of an ID that may be KEYED or SCHEDULED. A job with such an ID may still have no label."""
    at = TS_DIGITS if job_id >= USUAL else LANE_BYTES + TS_DIGITS
    return job_id[at : at + 2]


def has_moved(job_id: bytes) -> bool:
    """Whether an ID has the digit MOVED."""
    at = TS_DIGITS if job_id >= USUAL else LANE_BYTES + TS_DIGITS
    return job_id[at - 1 : at] == MOVED


def is_plain(job_id: bytes) -> bool:
    """Whether an ID shows that its job has neither a label nor a history."""
    at = TS_DIGITS if job_id >= USUAL else LANE_BYTES + TS_DIGITS
    return job_id[at - 1 : at] != MOVED and job_id[at : at + 2] not in (KEYED, SCHEDULED)


def without_lane(job_id: bytes) -> bytes:
    """The ID from its timestamp on."""
    return job_id.removeprefix(lane_of(job_id))


def new_suffix() -> bytes:
    """A unique ending for the key of a job or ticket. A counter orders the keys of one process that have the same
    timestamp. Random bytes distinguish the keys of different processes."""
    return b"%08x%s" % (next(_numbers) & 0x0FFFFFFF, os.urandom(8).hex().encode())


def key_prefix(key: str) -> bytes:
    """How the suffixes of all jobs with this key begin."""
    return KEYED + _hash(key)[:HASH_DIGITS]


def new_keyed_suffix(key: str) -> bytes:
    """The suffix of a new job with this key."""
    return (key_prefix(key) + os.urandom(8).hex().encode())[:SUFFIX_DIGITS]


def _schedule_prefix(name: str) -> bytes:
    return (SCHEDULED + _hash(name))[:SCHEDULE_DIGITS]


def _hash(name: str) -> bytes:
    return sha256(name.encode()).hexdigest().encode()


def job_id_at(ts: int, suffix: bytes, delay_s: float = 0.0) -> bytes:
    """The ID of a job that is due `delay_s` after a timestamp. `suffix` makes it unique."""
    return b"%016x%s" % (ts + ts_of(math.ceil(delay_s * 1000)), suffix)


def marked_as_moved(job_id: bytes) -> bytes:
    """The ID for a job that has moved. REQUIRES: it has no lane."""
    return job_id[: TS_DIGITS - 1] + MOVED + job_id[TS_DIGITS:]


def time_of(time_ms: int) -> datetime:
    """A time of the oracle in UTC."""
    return EPOCH + timedelta(milliseconds=time_ms)


def due_ms(job_id: bytes) -> int:
    """When a job is due, in the oracle's milliseconds."""
    return physical_ms(Ts(int(without_lane(job_id)[:TS_DIGITS], 16)))


class Due(NamedTuple):
    """When a new job is due: `delay_s` after its commit, or at `at_ms` by the oracle's clock. `lane` has its
    priority."""

    delay_s: float = 0.0
    at_ms: int = 0
    lane: bytes = b""


NOW: Final = Due()


class Label(Struct, frozen=True, omit_defaults=True):
    """Connects a job with its id, and with its key or its schedule. It is stored as a MessagePack map."""

    name: str
    job_id: bytes = b""
    was_taken: bool = False
    """Whether a worker has taken the job before. The count of attempts does not show this after `postpone`."""
    cron: str = ""
    zone: str = ""
    value: bytes = b""
    """The value of the next jobs of a schedule."""
    kept: Kept | None = None


encode_label: Final = msgpack.encode
decode_label: Final = msgpack.Decoder(Label).decode


def label_of(job_id: bytes, stored: bytes | None) -> Label | None:
    """The label of a job, from the value of its key. It names an earlier ID if an older worker has moved the job."""
    if stored is None:
        return None
    label = decode_label(stored)
    # Another suffix means that the label belongs to a schedule, and has moved on to the schedule's next job.
    return label if suffix_of(label.job_id) == suffix_of(job_id) else None


class History(Struct, frozen=True, omit_defaults=True):
    """What a job keeps when it gets a new ID or becomes dead. It is stored as a MessagePack map."""

    due_ms: int | None = None
    """When the job was first due. None if that time is lost."""
    key: str | None = None
    error: str = ""
    """The error of the last attempt that has failed. For a dead job, `dead-reason:` has the error instead."""
    attempts: int | None = None
    """The job's count of attempts when it has moved. A higher count shows that a later attempt has left no result."""
    has_expired: bool = False
    """Whether the claim of the last attempt has expired, so that the job may have killed its worker."""
    kept: Kept | None = None
    priority: int = 0
    """The priority of a dead job. Other jobs have it in their IDs."""

    @property
    def due(self) -> datetime | None:
        """`due_ms` in UTC."""
        return None if self.due_ms is None else time_of(self.due_ms)

    def after_failure(self, error: str) -> History:
        """The history after an attempt has failed."""
        return History(self.due_ms, self.key, _stored_text(error).decode(), kept=self.kept)

    def after_attempt(self, attempt: JobAttempt) -> History:
        """The history with an attempt that has ended, if the job's outcome is kept."""
        return self if self.kept is None else replace(self, kept=self.kept.after(attempt))

    def without_tracebacks(self) -> History:
        """A shorter history, for a cluster with a low limit for values."""
        if self.kept is None:
            return self
        log = tuple(replace(attempt, traceback="") for attempt in self.kept.log)
        return replace(self, kept=replace(self.kept, log=log))

    def without_failure(self) -> History:
        """The history of a job that is dead, or begins again."""
        return History(self.due_ms, self.key, kept=self.kept)


encode_history: Final = msgpack.encode
decode_history: Final = msgpack.Decoder(History).decode


class Outcome(Struct, frozen=True, omit_defaults=True):
    """How a job has ended. It is stored as a MessagePack map."""

    job_id: bytes
    """The job's last ID, with its lane."""
    state: Literal["finished", "dead", "cancelled"] | None = None
    """None while the job waits or runs. Such a record exists only if the job has no label that names its ID."""
    ended: datetime | None = None
    attempts: int = 0
    history: History = History()


encode_outcome: Final = msgpack.encode
decode_outcome: Final = msgpack.Decoder(Outcome).decode


def encode_reason(attempts: int, error: str) -> bytes:
    """The value of a key `dead-reason:ID`."""
    return b"%d %s" % (attempts, _stored_text(error))


def decode_reason(stored: bytes | None) -> tuple[int, str]:
    """The attempts and the error of a dead job."""
    attempts, _, error = (stored or b"0").partition(b" ")
    return int(attempts), error.decode()


def _stored_text(error: str) -> bytes:
    return storable(error[:ERROR_CHARACTERS_MAX]).encode()


class Schedule(NamedTuple):
    """A stored schedule with its `name`, `cron` expression and `zone`."""

    name: str
    cron: str
    zone: str
    due: datetime
    """The time of its next job, in UTC. It lies in the past while that job waits for a worker."""
    raw: bytes
    """The stored bytes of the value."""


class RetryPolicy(NamedTuple):
    """When a job that has failed is tried again."""

    backoff_s: float
    max_attempts: int | None = None
    backoff: Callable[[int], float | timedelta] | None = None
    """The program's function for the pause. If it fails, `backoff_s` applies."""

    def is_exhausted(self, attempts: int) -> bool:
        """Whether a job is dead after this many attempts."""
        return self.max_attempts is not None and attempts >= self.max_attempts

    def delay_s(self, attempts: int) -> float:
        """The pause after this many attempts."""
        if self.backoff is not None:
            try:
                return _checked_pause(call_program(self.backoff, attempts))
            except ValueError:  # a fault in the program's function must not prevent the retry
                _log.exception("the function `backoff` has failed for attempt %d, so the default applies", attempts)
        return min(math.ldexp(self.backoff_s, min(attempts - 1, 64)), max(self.backoff_s, BACKOFF_S_MAX))


def _checked_pause(pause: float | timedelta) -> float:
    seconds = pause.total_seconds() if isinstance(pause, timedelta) else pause
    if not isinstance(seconds, int | float) or not 0 <= seconds * 1000 <= VALUE_TTL_MS_MAX:
        raise ValueError(f"it has returned {pause!r:.80} instead of a number of seconds from 0 to 34 years")
    return seconds


class DeadJob[V](NamedTuple):
    """A job that is not tried again, with its number of `attempts` and its last `error`."""

    id: str
    """The id to pass to `requeue` and `discard`."""
    value: V | None
    """The decoded value, or None if the codec cannot decode it."""
    raw: bytes
    """The stored bytes of the value."""
    attempts: int
    error: str

    @property
    def job_id(self) -> str:
        """The id that `put` has returned."""
        return self.id[TS_DIGITS:]
