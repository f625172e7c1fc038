"""Queues the reads of one region, and answers them when the local state is proven to be recent enough.

A replica may serve a read from its own state only if it has applied all writes that were acknowledged before the read
arrived. The proof is the leader lease, or a ReadIndex round that began after the arrival. All waiting reads share the
same rounds. A follower has no lease; it asks the leader for rounds (Raft thesis 6.4).

- A read is evaluated when the applied index has reached its `wait_index`. On a leader, `wait_index` is at least
  the commit index at the time of the read's arrival, because a follower may already have answered a read from
  that state.
- After a read was evaluated under the lease, the lease is checked again with a fresh clock value
  (`lease_held`). The process may have been suspended between reading the clock and reading the data.
- A `StaleRead` is also proven by a round that began shortly before its arrival (freshness.py). The age of the
  round is measured with a clock value from after the arrival. A later suspension does no harm, because the
  allowed age counts from the beginning of the client's call.
- A lookup for which the leader takes the timestamp joins the queue only when the timestamp has arrived. An earlier
  proof would not exclude a new leader that commits below the timestamp.
- A read waits at most until its deadline.
"""

from collections.abc import Callable, Sequence
from typing import Final

from nokv.proto.errors import REMEDY
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.kv import GetRequest, ReadMode
from nokv.proto.raft import NO_INDEX
from nokv.proto.replication.memory import LARGE_BYTES
from nokv.workers.fairness.reply_budget import Allowance, ReplyBudget
from nokv.workers.replica.freshness import Freshness, age_limit_ms
from nokv.workers.replica.lease import Lease
from nokv.workers.state.state_machine import RegionStateMachine, StateMachine

_LEASE: Final = ReadMode.LEASE
_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)


class PendingRead:
    """An admitted read without a reply."""

    __slots__ = (
        "address",
        "deadline_ms",
        "is_large",
        "kind",
        "mode",
        "proven_at",
        "request",
        "request_id",
        "round",
        "wait_index",
    )

    def __init__(
        self,
        address: bytes,
        request_id: int,
        kind: int,
        request: object,
        deadline_ms: int,
        mode: ReadMode = ReadMode.LEASE,
    ) -> None:
        self.address = address
        self.request_id = request_id
        self.kind = kind
        self.request = request
        self.deadline_ms = deadline_ms
        self.mode = mode
        self.is_large = False
        """Whether the read was postponed because its reply was too large for the memory that is left for replies."""
        self.wait_index = NO_INDEX
        """Index that must be applied before the read is evaluated."""
        self.round = 0
        """The first ReadIndex round that proves this read."""
        self.proven_at: LogIndex | None = None
        """Index that must be applied before the read is evaluated, once a round has succeeded. Later rounds do not
        raise this index, because a replica that lags might never reach a rising index."""


class StaleRead(PendingRead):
    """A follower read that may lack the newest writes."""

    __slots__ = ("age_limit_ms",)

    def __init__(self, address: bytes, request_id: int, request: GetRequest, deadline_ms: int) -> None:
        super().__init__(address, request_id, Kind.KV_GET, request, deadline_ms, ReadMode.FOLLOWER)
        self.age_limit_ms: Final = age_limit_ms(request.max_staleness_ms)
        """How long ago a round that proves this read may have begun."""


class ReadQueue:
    """Reads that wait for a proof or for entries to be applied, in order of arrival."""

    def __init__(self, lease: Lease) -> None:
        self._lease: Final = lease

        self._waiting: list[PendingRead] = []
        self.unasked: list[PendingRead] = []
        """Lookups for the next request to the oracle."""
        self._asked: list[PendingRead] = []
        self._freshness: Final = Freshness()
        self.has_stale = False
        """Whether a `StaleRead` may wait for its proof."""

    def __bool__(self) -> bool:
        return bool(self._waiting or self.unasked or self._asked)

    def __len__(self) -> int:
        return len(self._waiting) + len(self.unasked) + len(self._asked)

    @property
    def first_deadline_ms(self) -> int:
        """The deadline of the first read in the queue, or 0."""
        return self._waiting[0].deadline_ms if self._waiting else 0

    def ask_for_timestamps(self) -> int:
        """Assign the waiting lookups to the oracle request that is sent now. Returns the number of these lookups."""
        self._asked = self.unasked
        self.unasked = []
        return len(self._asked)

    def take_asked(self) -> list[PendingRead]:
        """Remove and return the lookups of the request in flight."""
        asked = self._asked
        self._asked = []
        return asked

    def take_unstamped(self) -> list[PendingRead]:
        """Remove and return all lookups that wait for a timestamp."""
        unasked = self.unasked
        self.unasked = []
        return self.take_asked() + unasked

    def add(self, read: PendingRead, wait_index: LogIndex) -> None:
        """Queue a read. REQUIRES: the caller has checked epoch, range and leadership."""
        read.wait_index, read.round = wait_index, self._lease.next_round
        self._waiting.append(read)

    def confirm(self, context: bytes, index: LogIndex) -> None:
        """Handle a successful ReadIndex round. All writes that were acknowledged before the round began are at or
        below `index`."""
        number = self._lease.confirmed(context)
        if not number:
            return
        if self._lease.trusts_clock:
            self._freshness.confirm(self._lease.confirmed_from_ms, index)
        for read in self._waiting:
            if read.proven_at is None and read.round <= number:
                read.proven_at = index

    def add_stale(self, read: StaleRead) -> None:
        """Queue a read that an earlier round may prove. REQUIRES: the caller has checked epoch and range."""
        self.add(read, NO_INDEX)
        self.has_stale = True

    def is_fresh_for(self, read: StaleRead, applied: LogIndex, now_ms: int) -> bool:
        """Whether the state at `applied` is recent enough for a read that has arrived by `now_ms`."""
        return now_ms - self._freshness.complete_until_ms(applied) <= read.age_limit_ms

    def prove_stale(self, applied: LogIndex, now_ms: int) -> bool:
        """Prove the stale reads for which the state at `applied` is recent enough. The others wait for a round.

        Returns True if the newest round is older than half of a read's allowed age. A new round should then begin, so
        that later reads need not wait.
        REQUIRES: `now_ms` was read after all waiting reads had arrived. The start time of the pass is too early.
        """
        self.has_stale = wants_round = False
        for read in self._waiting:
            if read.proven_at is not None or not isinstance(read, StaleRead):
                continue
            if self.is_fresh_for(read, applied, now_ms):
                read.proven_at = applied
                wants_round |= now_ms - self._freshness.confirmed_ms > read.age_limit_ms // 2
            else:
                self.has_stale = True
        return wants_round

    def take(self, term: Term, applied: LogIndex, now_ms: int) -> tuple[list[PendingRead], list[PendingRead]]:
        """Remove and return the reads that can be evaluated: (proven by the lease, proven by a round)."""
        if not self._waiting:
            return [], []
        leased: list[PendingRead] = []
        indexed: list[PendingRead] = []
        kept: list[PendingRead] = []
        valid = self._lease.valid(term, now_ms)
        for read in self._waiting:
            if read.wait_index > applied:
                kept.append(read)
            elif read.proven_at is not None and applied >= read.proven_at:
                indexed.append(read)
            elif valid and read.mode is _LEASE:
                leased.append(read)
            else:
                kept.append(read)
        self._waiting = kept
        return leased, indexed

    def put_back(self, reads: list[PendingRead], frames: list[bytes]) -> None:
        """Put the reads without a reply back at the front of the queue."""
        if len(frames) < len(reads) or not all(frames):
            unanswered = [read for read, frame in zip(reads, frames, strict=False) if not frame]
            self._waiting[:0] = unanswered + reads[len(frames) :]

    def lease_held(self, leased: list[PendingRead], term: Term, clock_ms: Callable[[], int]) -> bool:
        """Whether the lease is still valid after these reads were evaluated. Without a valid lease, the reads wait for
        a round."""
        if not leased or self._lease.valid(term, clock_ms()):
            return True
        for read in leased:
            read.round = self._lease.next_round
            read.proven_at = None
        self.put_back(leased, [])
        return False

    def wants_round(self, term: Term, now_ms: int) -> bool:
        """Whether some read needs a ReadIndex round."""
        has_unproven = False
        for read in self._waiting:
            if read.proven_at is None:
                if read.mode is not _LEASE:
                    return True
                has_unproven = True
        return has_unproven and not self._lease.valid(term, now_ms)

    def has_proven(self, applied: LogIndex) -> bool:
        """Whether some read was proven by a round and can be evaluated now."""
        return any(
            read.proven_at is not None and applied >= max(read.proven_at, read.wait_index) for read in self._waiting
        )

    def expire(self, now_ms: int) -> list[PendingRead]:
        """Remove and return the reads whose deadline has passed."""
        expired = [read for read in self._waiting if read.deadline_ms <= now_ms]
        if expired:
            self._waiting = [read for read in self._waiting if read.deadline_ms > now_ms]
            self.has_stale &= bool(self._waiting)
        return expired

    def abandon(self) -> list[PendingRead]:
        """Remove and return all reads."""
        left = self._waiting
        self._waiting = []
        self.has_stale = False
        return left + self.take_unstamped()


def evaluate_reads(
    reads: Sequence[PendingRead],
    machine: StateMachine,
    region_id: RegionId,
    budget: ReplyBudget,
    clock_ms: Callable[[], int],
    until_ms: int,
) -> list[bytes]:
    """Evaluate proven reads with the applied state, and return their reply frames. At least one read is evaluated, and
    further ones until `until_ms`.

    A frame is empty if the state machine cannot evaluate the read yet, or if its reply does not fit into the budget.
    """
    frames: list[bytes] = []
    has_worked = False
    for read in reads:
        if has_worked and clock_ms() >= until_ms:
            break
        if budget.is_used and isinstance(machine, RegionStateMachine):
            allowance = budget.allowance(read.address)
            if read.is_large and allowance is Allowance.SMALL:
                frames.append(b"")
                continue
            frame = _evaluate_within(read, machine, allowance)
            if not frame and allowance is Allowance.SMALL:
                read.is_large = True
                # Halve the time that the read may still wait, because a large reply needs time to reach the client.
                read.deadline_ms = (clock_ms() + read.deadline_ms) // 2
        else:
            outcome = machine.read(read.request)
            frame = b"" if outcome is None else reply_frame(outcome, read.request_id, region_id)
        if len(frame) >= LARGE_BYTES:
            budget.add_reply(read.address, len(frame))
        frames.append(frame)
        has_worked = True
    return frames


def _evaluate_within(read: PendingRead, machine: RegionStateMachine, allowance: Allowance) -> bytes:
    outcome = machine.read(read.request, allowance)
    frame = b"" if outcome is None else reply_frame(outcome, read.request_id, machine.region.id)
    return b"" if allowance is Allowance.SMALL and len(frame) >= LARGE_BYTES else frame


def reply_frame(outcome: object, request_id: int, region_id: RegionId) -> bytes:
    """The frame with the reply to a request, or with its refusal."""
    return encode(_ERROR if type(outcome) in REMEDY else _OK, request_id, region_id, encode_body(outcome))
