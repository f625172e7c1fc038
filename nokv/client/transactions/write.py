"""The one value that describes a change of the store. Puts, tables, recipes, the loader and transactions each build a
`Write`, and `_async/transactions/commits.py` sends it in one or more attempts (commit_attempt.py).

An insert into a table, for example, is::

    Write([put of the record, put of its entry], [the record has no value], stable=[the definition is unchanged])
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import Enum
from operator import attrgetter
from typing import Final, Protocol

from msgspec import Struct, field

from nokv.client.errors import LimitError, NokvError
from nokv.client.limits import BATCH_KEYS_MAX, Limits
from nokv.client.outcome import Progress
from nokv.client.transactions.read_set import NO_READS, ReadSpans
from nokv.proto.ids import Ts
from nokv.proto.kv import Condition, Mutation, MutationOp
from nokv.proto.region import printable

BATCH_BYTES_MAX: Final = 1 << 20
"""The most bytes in one prewrite, commit or rollback request."""
WINDOW_BATCHES: Final = 8
WINDOW_KEYS_MAX: Final = WINDOW_BATCHES * BATCH_KEYS_MAX
"""The most batches and keys that a commit has in flight. A worker would not admit more at once."""

_TTL: Final = attrgetter("ttl_ms")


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


class WriteContent(Struct, frozen=True):
    """Mutations that take effect together or not at all, and what they depend on."""

    mutations: Sequence[Mutation]
    """One or more mutations, each with a different key. Updates come first, in key order. The first key is the
    *primary*."""
    conditions: Sequence[Condition] = ()
    """The conditions are checked either at the snapshot or at the commit. Between these two moments, only the keys in
    `mutations` and `reads` are protected from changes."""
    reads: ReadSpans = NO_READS
    """Keys and ranges that must not change between the snapshot and the commit."""
    stable: Sequence[Condition] = ()
    """Keys that seldom change, with the values that they must have at the commit. A write with a snapshot must have
    read these keys at its snapshot."""

    @property
    def size_bytes(self) -> int:
        """The bytes of all keys and values."""
        total = 0
        for mutation in self.mutations:
            total += len(mutation.key) + len(mutation.value)
        return total

    @property
    def updates(self) -> list[bytes]:
        """The keys of the atomic operations."""
        keys = []
        for mutation in self.mutations:
            if mutation.op is not MutationOp.UPDATE:
                break
            keys.append(mutation.key)
        return keys

    @property
    def conflicting_keys(self) -> Collection[bytes]:
        """The keys to reserve after a conflict. Keys of updates are left out, so that updates do not wait for each
        other."""
        return {mutation.key: None for mutation in self.mutations if mutation.op is not MutationOp.UPDATE}

    @property
    def has_ttl(self) -> bool:
        """Whether a value expires. Its lifetime counts from the commit timestamp, which must therefore be recent."""
        return any(map(_TTL, self.mutations))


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


def chunks_of(
    mutations: Iterable[Mutation], keys_max: int, bytes_max: int = BATCH_BYTES_MAX
) -> Iterator[list[Mutation]]:
    """Divide mutations into as few parts as possible that each fit into one request."""
    chunk: list[Mutation] = []
    chunk_bytes = 0
    for mutation in mutations:
        size_bytes = len(mutation.key) + len(mutation.value)
        if chunk and (len(chunk) == keys_max or chunk_bytes + size_bytes > bytes_max):
            yield chunk
            chunk = []
            chunk_bytes = 0
        chunk.append(mutation)
        chunk_bytes += size_bytes
    yield chunk


class Declined(Enum):
    """Why one request cannot commit a write. Nothing was written."""

    MANY_REGIONS = "its keys lie in several regions"
    SPLIT = "its region was split during the commit"
    NOT_STAMPED = "it needs a stamped request or a lease, which the leader does not offer"
    TOO_LARGE = "one log entry cannot check it"
    TOO_LATE = "it has missed the time limit of its fence"
    TOO_SLOW = "its locks in other regions need heartbeats"


class LateCommitError(NokvError):
    """The commit has come after the end of a lease or after `commit_before`, and its start timestamp is rolled back."""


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
