"""The form in which a commit sends a `Write`. The write says what the caller wants, and never changes. A
`CommitAttempt` adds the choices of the commit: its timestamps, and where each condition is checked.

An attempt is a plain value without an outcome, so background work can keep it. Each step returns a new attempt::

    first_attempt(write)
      with_time_limit, with_leases               preparations, if the write needs them; one request can send the result
        at_snapshot, then after_reads            the general protocol, after the client has read the conditions
        without_reads or joined, at_snapshot     the general protocol, if its requests can check the conditions
          last_request                           the keys that the primary's region commits without locks
"""

from collections.abc import Callable, Sequence, Set
from operator import attrgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.client.errors import NokvError, error_of
from nokv.client.transactions.write import ConditionError, LateCommitError, Write, WriteContent
from nokv.proto import kv
from nokv.proto.errors import ErrorDetail, ReadConflict
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import SPANS_MAX, Condition, MutationOp, Secondaries, are_within
from nokv.proto.region import Region, RegionEpoch

ONE_PHASE_KEYS_MAX: Final = 4096
ONE_PHASE_BYTES_MAX: Final = 4 << 20
"""Larger transactions take two phases even inside one region, because one large log entry delays all other writes."""

_SPAN: Final = attrgetter("key", "end")


class CommitAttempt(WriteContent, frozen=True):
    """One way to send a write. `Write` describes the first three fields below."""

    snapshot_ts: Ts = Ts(0)
    begun_s: float = 0.0
    yields: bool = False
    operation: kv.AtomicRequest | kv.SequenceRequest | None = None
    """A request whose mutations the region computes. `mutations` then only names its primary and its TTL."""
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
    commit_before: Ts = Ts(0)
    """A commit in one request is refused from this timestamp on. 0 means no limit."""

    # ---- what the attempt allows ------------------------------------------------------------------------------------

    @property
    def has_only_updates(self) -> bool:
        """Whether nothing conflicts with the write, so that it does not depend on its snapshot."""
        depends = self.conditions or self.reads.spans or self.stable or self.leased
        return not depends and self.mutations[-1].op is MutationOp.UPDATE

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

    # ---- steps ------------------------------------------------------------------------------------------------------

    def with_time_limit(self, commit_before: Ts) -> CommitAttempt:
        """Let the region refuse a commit in one request from this timestamp on."""
        return replace(self, commit_before=commit_before)

    def with_leases(self, region: Region, lease_end: Callable[[Condition], Ts]) -> CommitAttempt:
        """Let the leader of the region check the stable keys of other regions against its leases."""
        inside = list[Condition]()
        leased = [*self.leased]
        for one in self.stable:
            (inside if region.covers(one.key) else leased).append(one)
        return replace(self, stable=inside, leased=leased, leased_until=min(map(lease_end, leased)))

    def at_snapshot(self, snapshot_ts: Ts, begun_s: float, *, yields: bool) -> CommitAttempt:
        """Use another snapshot, which is also the start timestamp of the locks. With 0, the attempt is blind."""
        return replace(self, snapshot_ts=snapshot_ts, begun_s=begun_s, yields=yields)

    def after_reads(self, *, has_new_snapshot: bool) -> CommitAttempt:
        """Drop the conditions, because they hold at the snapshot. The stable keys then count as ordinary reads.

        A snapshot that the commit has taken itself also serves as `stamp_ts`, unless the exact time matters.
        """
        stamp_ts = self.stamp_ts
        if has_new_snapshot:
            needs_leader_ts = self.has_ttl or self.leased or self.commit_before
            stamp_ts = Ts(0) if needs_leader_ts else self.snapshot_ts
        reads = self.reads.with_keys([one.key for one in self.stable])
        return replace(self, conditions=(), stable=(), reads=reads, stamp_ts=stamp_ts)

    def without_reads(self, region: Region) -> CommitAttempt | None:
        """Let the requests that write also check the conditions. Returns None if a condition needs a read.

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

    def last_request(self, locked: Set[bytes], min_commit_ts: Ts, secondaries: Secondaries) -> CommitAttempt:
        """Keep the keys without a lock. Only a request that the leader stamps can name secondaries."""
        unlocked = [mutation for mutation in self.mutations if mutation.key not in locked]
        stamp_ts = Ts(0) if secondaries else self.stamp_ts
        return replace(
            self, mutations=unlocked, min_commit_ts=min_commit_ts, stamp_ts=stamp_ts, secondaries=secondaries
        )

    # ---- a commit in one request ------------------------------------------------------------------------------------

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

    def request_body(self, kind: int, epoch: RegionEpoch, start_ts: Ts, min_commit_ts: Ts) -> Struct:
        """The body of a commit in one request. `kind` is one of `request_kinds`."""
        if self.operation is not None:
            return replace(self.operation, epoch=epoch, start_ts=start_ts)
        common = epoch, tuple(self.mutations), start_ts, not self.snapshot_ts, min_commit_ts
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


def joined(attempts: Sequence[CommitAttempt], region: Region) -> tuple[CommitAttempt, list[int]]:
    """Combine the attempts of blind writes into one attempt that needs no reads. Also returns the positions of the
    attempts that it includes.

    An attempt is left out if its primary lies outside `region`, or if it could depend on an included attempt.
    """
    members = []
    parts = []
    named = set[bytes]()
    for position, attempt in enumerate(attempts):
        keys = {mutation.key for mutation in attempt.mutations} | {condition.key for condition in attempt.conditions}
        is_independent = _names_only_keys(attempt) and named.isdisjoint(keys)
        if is_independent and region.covers(attempt.mutations[0].key) and (part := attempt.without_reads(region)):
            members.append(position)
            parts.append(part)
            named |= keys

    whole = _union(parts)
    changes_stable_key = not named.isdisjoint([condition.key for condition in (*whole.stable, *whole.leased)])
    return whole, [] if changes_stable_key else members


def _names_only_keys(attempt: CommitAttempt) -> bool:
    """Whether the attempt has neither atomic updates nor conditions on ranges."""
    return not attempt.updates and all(condition.end is None for condition in attempt.conditions)


def _union(attempts: Sequence[CommitAttempt]) -> CommitAttempt:
    return CommitAttempt(
        mutations=[mutation for attempt in attempts for mutation in attempt.mutations],
        conditions=[condition for attempt in attempts for condition in attempt.conditions],
        stable=list(dict.fromkeys([condition for attempt in attempts for condition in attempt.stable])),
        leased=list(dict.fromkeys([condition for attempt in attempts for condition in attempt.leased])),
        commit_before=min([attempt.commit_before for attempt in attempts if attempt.commit_before], default=Ts(0)),
    )
