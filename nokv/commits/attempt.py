"""The form in which a commit sends a `Write`. The write says what the caller wants, and never changes. A
`CommitAttempt` adds the choices of the commit: its timestamps, and where each condition is checked.

An attempt is a plain value without an outcome, so background work can keep it. Each step returns a new attempt::

    first_attempt(write)
      with_time_limit, with_leases               preparations, if the write needs them; one request can send the result
        at_snapshot, then after_reads            the general protocol, after the client has read some conditions
        joined, at_snapshot                      the same for inserts, whose conditions the regions can check
          last_request                           the keys that the primary's region commits without locks
"""

from collections.abc import Callable, Sequence, Set
from operator import attrgetter
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.commits.content import WriteContent
from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.proto.ids import Ts
from nokv.proto.kv import SPANS_MAX, Condition, MutationOp, Secondaries, are_within
from nokv.proto.region import Region, RegionEpoch

ONE_PHASE_KEYS_MAX: Final = 4096
ONE_PHASE_BYTES_MAX: Final = 4 << 20
"""Larger transactions take two phases even inside one region, because one large log entry delays all other writes."""

_SPAN: Final = attrgetter("key", "end")
_WITHOUT_CONDITIONS: Final = (MutationOp.UPDATE, MutationOp.CHECK_NOT_EXISTS)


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

    def conditions_to_read(self, last_region: Region | None) -> list[Condition]:
        """The conditions that no write can check, because they concern neither a locked key nor the region that
        commits in one phase."""
        if not self.conditions:
            return []
        locked = {one.key for one in self.mutations if one.op not in _WITHOUT_CONDITIONS}
        others = [one for one in self.conditions if one.end is not None or one.key not in locked]
        if last_region is None:
            return others
        return [one for one in others if not are_within((one.span,), last_region.start, last_region.end)]

    def needs_no_snapshot(self, region: Region) -> bool:
        """Whether a blind write may take an older timestamp as its snapshot, and end in the region without a read.

        A prewrite checks its conditions at the snapshot. A value may have expired since, but an absent value can appear
        only through a commit, which is a conflict.
        """
        for one in self.conditions:
            if one.value is not None and not region.covers(one.key):
                return False
        if self.stable and not region.covers_all([one.key for one in self.stable]):
            return False
        return not self.reads.spans and self.can_end_in(region) and not self.conditions_to_read(region)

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

    def after_reads(self, unread: Sequence[Condition] = (), *, has_new_snapshot: bool = False) -> CommitAttempt:
        """Keep only the `unread` conditions, because the others hold at the snapshot. The stable keys then count as
        ordinary reads.

        A snapshot that the commit has taken itself also serves as `stamp_ts`, unless the exact time matters.
        """
        stamp_ts = self.stamp_ts
        if has_new_snapshot:
            needs_leader_ts = self.has_ttl or self.leased or self.commit_before
            stamp_ts = Ts(0) if needs_leader_ts else self.snapshot_ts
        reads = self.reads.with_keys([one.key for one in self.stable]) if self.stable else self.reads
        return replace(self, conditions=unread, stable=(), reads=reads, stamp_ts=stamp_ts)

    def last_request(self, locked: Set[bytes], min_commit_ts: Ts, secondaries: Secondaries) -> CommitAttempt:
        """Keep the keys without a lock, and the conditions that no prewrite has checked. Only a request that the leader
        stamps can name secondaries."""
        return replace(
            self,
            mutations=[mutation for mutation in self.mutations if mutation.key not in locked],
            conditions=[one for one in self.conditions if one.key not in locked or one.end is not None],
            min_commit_ts=min_commit_ts,
            stamp_ts=Ts(0) if secondaries else self.stamp_ts,
            secondaries=secondaries,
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
        if is_independent and region.covers(attempt.mutations[0].key) and attempt.needs_no_snapshot(region):
            members.append(position)
            parts.append(attempt)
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
