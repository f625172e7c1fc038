"""The one value that describes a change of the store. Puts, tables, recipes, the loader and transactions each build a
`Write`, and `_async/transactions/commits.py` sends it in one or more attempts (nokv.commits.attempt).

An insert into a table, for example, is::

    Write([put of the record, put of its entry], [the record has no value], stable=[the definition is unchanged])
"""

from collections.abc import Sequence
from enum import Enum
from typing import Protocol

from msgspec import field

from nokv.client.errors import LimitError, NokvError, error_of
from nokv.client.limits import Limits
from nokv.client.outcome import Progress
from nokv.commits.attempt import CommitAttempt
from nokv.commits.content import BATCH_KEYS_MAX, WriteContent
from nokv.proto.errors import ErrorDetail, ReadConflict
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation
from nokv.proto.region import printable


class ConditionError(NokvError):
    """A condition of a write does not hold, and nothing was written. The condition that a range is empty also fails if
    the range has too many deleted keys to check."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"{printable(key)} does not have the expected value", code="condition")
        self.key = key


class Fence(Protocol):
    """A function that raises an error if a write must not commit any more. `is_late` is True if an earlier request of
    the write has missed its time limit."""

    def __call__(self, *, is_late: bool) -> None: ...


class Write(WriteContent, frozen=True):
    """What a caller wants to commit. Commit each object only once.

    A write without a snapshot is *blind*. The commit chooses its snapshot, and takes a later one after a conflict.
    """

    snapshot_ts: Ts = Ts(0)
    begun_s: float = 0.0
    """When `snapshot_ts` was issued, on the client's clock."""
    yields: bool = False
    """Whether the commit gives way to other transactions instead of waiting, because the caller will queue and try
    again (precedence.py)."""

    progress: Progress = field(default_factory=Progress)
    """The commit records the outcome here, so that the caller has it after an error or a cancellation, too."""
    fence: Fence | None = None
    """Raises an error if the write must not commit any more. commits.py explains why this check also holds if the
    process pauses after calling the function."""

    def identify(self, error: NokvError) -> None:
        """Name the write in an error with an unknown outcome, for `client.resolve`."""
        if error.outcome == "unknown" and not error.start_ts:
            error.primary, error.start_ts = self.mutations[0].key, self.progress.start_ts


class Declined(Enum):
    """Why one request cannot commit a write. Nothing was committed."""

    MANY_REGIONS = "its keys lie in several regions"
    SPLIT = "its region was split during the commit"
    NOT_STAMPED = "it needs a stamped request or a lease, which the leader does not offer"
    TOO_LARGE = "one log entry cannot check it"
    TOO_LATE = "it has missed the time limit of its fence"
    HANDED_BACK = "the leader that has coordinated it has met an obstacle"
    TOO_SLOW = "its locks in other regions need heartbeats"


class LateCommitError(NokvError):
    """The commit has come after the end of a lease or after `commit_before`, and its start timestamp is rolled back."""


def first_attempt(write: Write) -> CommitAttempt:
    """The attempt that sends a write as its caller has built it."""
    return CommitAttempt(
        write.mutations,
        write.conditions,
        write.reads,
        write.stable,
        write.snapshot_ts,
        write.begun_s,
        write.yields,
    )


def error_for(attempt: CommitAttempt, detail: ErrorDetail) -> NokvError:
    """The error for a final refusal of a commit in one request."""
    if isinstance(detail, ReadConflict):
        has_condition = any(condition.key == detail.key for condition in attempt.conditions)
        may_be_late = detail.key == attempt.mutations[0].key and not detail.conflict_commit_ts
        if may_be_late and (attempt.leased or (attempt.commit_before and not has_condition)):
            return LateCommitError("the commit has come too late")
        if not attempt.snapshot_ts or has_condition:
            return ConditionError(detail.key)
    return error_of(detail)


class PendingWrite:
    """The mutations of `client.write_if`, and the progress of their commit."""

    def __init__(self, *mutations: Mutation) -> None:
        self.mutations = mutations
        self.progress = Progress()


def check_size(mutations: Sequence[Mutation], limits: Limits) -> None:
    """Check the size of a write of many keys.

    Raises:
        LimitError: too many bytes. The number of keys is checked only if `txn_keys_max` is below BATCH_KEYS_MAX, the
            usual size of the requests of a large transaction.
    """
    if len(mutations) > limits.txn_keys_max < BATCH_KEYS_MAX:
        raise LimitError("txn_keys_max", limits.txn_keys_max, len(mutations))
    size_bytes = sum([len(mutation.key) + len(mutation.value) for mutation in mutations])
    if size_bytes > limits.txn_bytes_max:
        error = LimitError("txn_bytes_max", limits.txn_bytes_max, size_bytes)
        error.add_note("client.loader writes any number of pairs, but not atomically.")
        raise error
