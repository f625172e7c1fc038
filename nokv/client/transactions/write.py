"""The one value that describes a change of the store. Puts, tables, recipes, the loader and transactions each build a
`Write`, and `_async/transactions/commits.py` sends it.

An insert into a table, for example, is::

    Write([put of the record, put of its entry], [the record has no value], stable=[the definition is unchanged])
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import Enum
from itertools import takewhile
from operator import attrgetter
from typing import Final, Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from nokv.client.errors import LimitError, NokvError, error_of
from nokv.client.limits import BATCH_KEYS_MAX, Limits
from nokv.client.outcome import Outcome as Outcome  # a released import path
from nokv.client.outcome import Progress
from nokv.client.transactions.read_set import NO_READS, ReadSpans
from nokv.proto import kv
from nokv.proto.errors import ErrorDetail, ReadConflict
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import SPANS_MAX, Condition, Mutation, MutationOp, Secondaries, Until, WithExpiry, are_within
from nokv.proto.region import Region, RegionEpoch, printable

ONE_PHASE_KEYS_MAX: Final = 4096
ONE_PHASE_BYTES_MAX: Final = 4 << 20
"""Larger transactions take two phases even inside one region, because one large log entry delays all other writes."""
BATCH_BYTES_MAX: Final = 1 << 20
"""The most bytes in one prewrite, commit or rollback request."""
WINDOW_BATCHES: Final = 8
WINDOW_KEYS_MAX: Final = WINDOW_BATCHES * BATCH_KEYS_MAX
"""The most batches and keys that a commit has in flight. A worker would not admit more at once."""

_SPAN: Final = attrgetter("key", "end")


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


class Write(Struct, frozen=True):
    """Mutations that take effect together or not at all, and what they depend on. Commit each object only once.

    A write without a snapshot is *blind*. The commit chooses its snapshot, and takes a later one after a conflict.
    """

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
    snapshot_ts: Ts = Ts(0)
    begun_s: float = 0.0
    """When `snapshot_ts` was issued, on the client's clock."""
    yields: bool = False
    """Whether the commit gives way to other transactions instead of waiting, because the caller will queue and try
    again (precedence.py)."""
    stamp_ts: Ts = Ts(0)
    """A timestamp that the oracle has issued after the commit was called. If it is 0, the leader fetches such a
    timestamp."""
    min_commit_ts: Ts = Ts(0)
    leased: Sequence[Condition] = ()
    """The conditions that the commit has moved out of `stable`, because the primary's leader can check them against
    leases."""
    leased_until: Ts = Ts(0)
    """The `leased` keys are known to keep their values below this timestamp."""
    secondaries: Secondaries = ()
    """The locks in other regions. The last request of the general protocol names them, so that the primary's leader
    asks their regions to commit them."""
    operation: kv.AtomicRequest | kv.SequenceRequest | None = None
    """A request whose mutations the region computes. `mutations` then only names its primary and its TTL."""
    progress: Progress = field(default_factory=Progress)
    fence: Fence | None = None
    """Raises an error if the write must not commit any more. commits.py explains why this check also holds if the
    process pauses after calling the function."""
    commit_before: Ts = Ts(0)
    """A commit in one request is refused from this timestamp on. 0 means no limit."""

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
        return [mutation.key for mutation in takewhile(lambda one: one.op is MutationOp.UPDATE, self.mutations)]

    @property
    def conflicting_keys(self) -> Collection[bytes]:
        """The keys to reserve after a conflict. Keys of updates are left out, so that updates do not wait for each
        other."""
        return {mutation.key: None for mutation in self.mutations if mutation.op is not MutationOp.UPDATE}

    @property
    def has_only_updates(self) -> bool:
        """Whether nothing conflicts with the write, so that it does not depend on its snapshot."""
        depends = self.conditions or self.reads.spans or self.stable or self.leased
        return not depends and self.mutations[-1].op is MutationOp.UPDATE

    @property
    def has_ttl(self) -> bool:
        """Whether a value expires. Its lifetime counts from the commit timestamp, which must therefore be recent."""
        return any(mutation.ttl_ms for mutation in self.mutations)

    @property
    def names_expiry(self) -> bool:
        """Whether a mutation or a condition has an expiry time, which needs data format 5."""
        checks = WithExpiry in [type(condition.value) for condition in self.conditions]
        return checks or Until in [type(mutation.ttl_ms) for mutation in self.mutations]

    @property
    def expiry_delay_ms(self) -> int | None:
        """How much later than their expiry times the committed values expire. None if the write has no expiry times."""
        commit_ts = self.progress.commit_ts
        ttl_ts = self.progress.ttl_ts
        return physical_ms(commit_ts) - physical_ms(ttl_ts or commit_ts) if self.names_expiry else None

    @property
    def fits_entry(self) -> bool:
        """Whether one log entry may commit the write."""
        is_small = len(self.mutations) <= ONE_PHASE_KEYS_MAX and self.size_bytes <= ONE_PHASE_BYTES_MAX
        conditions = len(self.conditions) + len(self.stable) + len(self.leased)
        return is_small and self.reads.fits_entry and conditions <= SPANS_MAX

    def lies_in(self, region: Region) -> bool:
        """Whether the region has all keys that the write changes or depends on."""
        start, end = region.start, region.end
        if self.operation is not None:
            return isinstance(self.operation, kv.AtomicRequest) or are_within(self.operation.spans, start, end)
        for mutation in self.mutations:
            if mutation.key < start or (end and mutation.key >= end):
                return False
        return are_within((*map(_SPAN, (*self.conditions, *self.stable)), *self.reads.spans), start, end)

    def can_end_in(self, region: Region) -> bool:
        """Whether one log entry of the region can evaluate all updates and refresh all reads."""
        spans = (*[(key, None) for key in self.updates], *self.reads.spans)
        return self.fits_entry and are_within(spans, region.start, region.end)

    def without_reads(self, region: Region) -> "Write | None":
        """A copy of the write whose conditions need no separate reads, or None if no such copy is possible.

        The last request checks the conditions inside `region`. Outside the region, a prewrite can check only that the
        key of a put has no value. Any other condition outside the region needs a read.
        """
        inside = [one for one in self.conditions if are_within((_SPAN(one),), region.start, region.end)]
        absent = {one.key for one in self.conditions if one.value is one.end is None and not region.covers(one.key)}
        inserts = {
            one.key: replace(one, op=MutationOp.INSERT)
            for one in self.mutations
            if one.op is MutationOp.PUT and one.key in absent
        }
        if len(inside) + len(inserts) < len(self.conditions) or self.reads.spans:
            return None
        if self.stable and not region.covers_all([one.key for one in self.stable]):
            return None
        return replace(self, mutations=[inserts.get(one.key, one) for one in self.mutations], conditions=inside)

    def request_kinds(self) -> tuple[int, int]:
        """The kinds of the stamped and of the plain request (see one_phase.py). The plain kind is 0 if no plain request
        can express the write."""
        if self.operation is not None:
            is_atomic = isinstance(self.operation, kv.AtomicRequest)
            return (Kind.KV_ATOMIC_PREFETCHED, Kind.KV_ATOMIC) if is_atomic else (Kind.KV_SEQUENCE, 0)
        if self.conditions or self.stable or self.leased or self.commit_before:
            return Kind.KV_LEASED_WRITE if self.leased else Kind.KV_CONDITIONAL_WRITE, 0
        if self.reads.spans or self.mutations[0].op is MutationOp.UPDATE:
            return Kind.KV_CONDITIONAL_WRITE, Kind.KV_EXTENDED_ONE_PHASE if self.snapshot_ts else 0
        return Kind.KV_CONDITIONAL_WRITE if self.secondaries else Kind.KV_ONE_PHASE_PREFETCHED, Kind.KV_ONE_PHASE

    def request_body(self, kind: int, epoch: RegionEpoch, min_commit_ts: Ts) -> Struct:
        """The body of a commit in one request. `kind` is one of `request_kinds`."""
        if self.operation is not None:
            return replace(self.operation, epoch=epoch, start_ts=self.progress.start_ts)
        common = epoch, tuple(self.mutations), self.progress.start_ts, not self.snapshot_ts, min_commit_ts
        if kind in (Kind.KV_CONDITIONAL_WRITE, Kind.KV_LEASED_WRITE):
            # The region checks that the reads are unchanged since the snapshot. A blind write has no snapshot, so it
            # sends no reads.
            reads = self.reads.spans if self.snapshot_ts else ()
            conditions = (*self.conditions, *self.stable, *self.leased)
            return kv.ConditionalWriteRequest(*common, reads, conditions, self.commit_before, self.secondaries)
        if kind == Kind.KV_EXTENDED_ONE_PHASE:
            return kv.ExtendedOnePhaseRequest(*common, self.reads.spans)
        return kv.OnePhaseRequest(*common)

    def error_for(self, detail: ErrorDetail) -> NokvError:
        """The error for a final refusal of a commit in one request."""
        if isinstance(detail, ReadConflict):
            has_condition = any(condition.key == detail.key for condition in self.conditions)
            may_be_late = detail.key == self.mutations[0].key and not detail.conflict_commit_ts
            if may_be_late and (self.leased or (self.commit_before and not has_condition)):
                return LateCommitError("the commit has come too late")
            if not self.snapshot_ts or has_condition:
                return ConditionError(detail.key)
        return error_of(detail)

    def identify(self, error: NokvError) -> None:
        """Name the write in an error with an unknown outcome, for `client.resolve`."""
        if error.outcome == "unknown" and not error.start_ts:
            error.primary, error.start_ts = self.mutations[0].key, self.progress.start_ts


def joined(writes: Iterable[Write], region: Region) -> tuple[Write, list[Write]]:
    """Combine blind writes into one write that needs no reads. Returns the combined write and the writes that it
    includes.

    A write is left out if its primary lies outside `region`, or if it could depend on an included write.
    """
    members = []
    parts = []
    named = set[bytes]()
    for write in writes:
        keys = {mutation.key for mutation in write.mutations} | {condition.key for condition in write.conditions}
        is_independent = _names_only_keys(write) and named.isdisjoint(keys)
        if is_independent and region.covers(write.mutations[0].key) and (part := write.without_reads(region)):
            members.append(write)
            parts.append(part)
            named |= keys

    whole = _union(parts)
    changes_stable_key = not named.isdisjoint([condition.key for condition in (*whole.stable, *whole.leased)])
    return whole, [] if changes_stable_key else members


def _names_only_keys(write: Write) -> bool:
    """Whether the write has neither atomic updates nor conditions on ranges."""
    return not write.updates and all(condition.end is None for condition in write.conditions)


def _union(writes: Sequence[Write]) -> Write:
    return Write(
        mutations=[mutation for write in writes for mutation in write.mutations],
        conditions=[condition for write in writes for condition in write.conditions],
        stable=list(dict.fromkeys([condition for write in writes for condition in write.stable])),
        leased=list(dict.fromkeys([condition for write in writes for condition in write.leased])),
        commit_before=min([write.commit_before for write in writes if write.commit_before], default=Ts(0)),
    )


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
