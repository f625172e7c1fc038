"""Leases on the definitions of tables. Every call of a table depends on the table's definition, so the worker that
stores the definition would have to take part in every call. With a lease, the worker that has the records of a call
knows the definition too.

A worker holds one lease for all its clients, so even clients that seldom call benefit from it. The worker requests the
lease from the leader of the definition's region. While the lease is in use, the worker requests the next lease when
half of the time has passed.

- A lease is a lock that changes nothing and commits no key. Writers wait until it has expired.
- The lock is removed before its expiry only by the log entry that writes the next lease, which does not end earlier.
- The end of a lease is a timestamp. A write that relies on the lease commits below this timestamp (`commit_before`),
  and a lookup with a timestamp reads below it. They depend on no clock. The status check that removes an expired lease
  counts as a read, so the key's next write commits above the end.
- The lock is pinned, so it also lasts in real time (state/pinned_locks.py), and a lookup needs no timestamp. Like a
  leader lease, this promise counts on the boot clock from before the request, and ends early by the drift. A node with
  `raft.leases = false` neither makes such a promise nor relies on it.
- No lease is renewed while a writer waits for the key, so the writer waits for at most one lease.
- Only definitions are leased, because a lease lets a user who may only read delay the writers of the key.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.access.shares import LimitedUsers, Shares
from nokv.config import RaftSection
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint, footprint_of
from nokv.mvcc.key_state import read_lock
from nokv.mvcc.reader import get
from nokv.proto.errors import ErrorDetail, KeyIsLocked, ServerIsBusy
from nokv.proto.fixed_texts import NO_LEASE, OVERTAKEN
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, LATEST, RegionId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.kv import (
    CommitRequest,
    ConditionalWriteRequest,
    GetReply,
    LeaseCommand,
    LookupRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    ValueLease,
)
from nokv.proto.replication.txn_messages import (
    LeaseReply,
    LeaseRequest,
    encode_txn_message,
)
from nokv.region.structures import defines_table
from nokv.storage.engine import Reader
from nokv.workers.base.effects import ask_control_plane
from nokv.workers.fairness.fair_queue import Queued
from nokv.workers.fairness.large_requests import Admit
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.waiters import PendingWrite
from nokv.workers.state.state_machine import RegionStateMachine

LEASE_MS: Final = 1000
"""The usual duration of a lease."""
LEASE_MS_MAX: Final = 3000
ROUND_TRIPS: Final = 5
"""If workers are saturated, a lease lasts this many times as long as the last request for a lease took, so that the
next lease arrives in time.

With LEASE_MS_MAX, a lease never delays a writer for longer than the lock of a dead client does.
"""
READS_MIN: Final = 3
"""Number of lookups within LEASE_MS that justify the log entry of a lease.

A single write justifies it too, because the lease saves the write a two-phase commit.
"""
DECLINED_MS: Final = 250
"""Time until a worker asks again for a lease that it has not got."""
KEYS_MAX: Final = 4096
"""Maximum number of definitions on which a worker holds or grants leases.

Calls of further tables check their definitions without a lease.
"""
WAITING_BYTES_MAX: Final = 64 << 20
"""Memory for the writes that wait for a lease."""

_DECLINED: Final = ServerIsBusy(NO_LEASE)
_UNANSWERED: Final = ServerIsBusy("the leader of the table's definition has not answered the request for a lease yet")

Refuse = Callable[[bytes, Frame, ErrorDetail], None]


class _Write(NamedTuple):
    """A write that waits for a lease."""

    queued: Queued
    footprint: Footprint
    user: str


@dataclass(slots=True)
class _Holding:
    """A worker's use of one definition."""

    used_ms: int
    reads: int = 0
    """Lookups since `used_ms`."""
    lease: ValueLease | None = None
    ends_ms: int = 0
    duration_ms: int = LEASE_MS
    question: int = 0
    """The number of the request in flight, or 0."""
    asked_ms: int = 0
    next_question_ms: int = 0
    unanswered: int = 0
    waiting: list[_Write] = field(default_factory=list)


class HeldLeases:
    """The leases that one worker relies on. Times are monotonic milliseconds."""

    def __init__(self, host: RegionHost, users: LimitedUsers, admit: Admit, refuse: Refuse, first_number: int) -> None:
        """Requests for leases are numbered from `first_number` on, which distinguishes them from the requests of other
        processes.
        """
        self._host: Final = host
        self._users: Final = users
        self._admit: Final = admit
        self._refuse: Final = refuse
        self._question = first_number
        self._shares: Final = Shares(WAITING_BYTES_MAX)
        self.holdings: Final[dict[bytes, _Holding]] = {}
        self.waiting = 0
        """The number of writes that wait for a lease."""

    def for_lookup(self, replica: Replica, lookup: LookupRequest, now_ms: int) -> LookupRequest:
        """Count a lookup that depends on a definition (`lookup.stable`), and renew the lease if it is due.

        Returns the lookup to evaluate. If a lookup at LATEST can rely on a lease only with a timestamp, it is changed
        so that the leader takes a timestamp for it.
        """
        key = lookup.stable
        # A lookup at LATEST needs no lease if this worker leads the definition's region, because it can read the
        # definition. The lookup of a transaction still uses a lease, which saves one request at the commit.
        is_useless = not replica.leads or (lookup.ts == LATEST and self._host.leads_key(key))
        if is_useless or (holding := self._holding(key, now_ms)) is None:
            return lookup
        if now_ms - holding.used_ms >= LEASE_MS:
            holding.used_ms = now_ms
            holding.reads = 0
        holding.reads += 1
        if holding.reads >= READS_MIN:
            self._renew(replica, key, holding, now_ms)
        if lookup.ts != LATEST or now_ms >= holding.ends_ms or self._host.value_lease(key, LATEST) is not None:
            return lookup
        return replace(lookup, ts=Ts(0))

    def for_write(self, address: bytes, frame: Frame, footprint: Footprint, arrived_ms: int, now_ms: int) -> None:
        """Admit a KV_LEASED_WRITE as a conditional write that must commit before its leases end."""
        request = footprint.request
        replica = self._host.replicas.get(RegionId(frame.region_id))
        assert isinstance(request, ConditionalWriteRequest)
        if replica is None or request.epoch != replica.region.epoch:  # Admission will refuse the write
            self._admit(address, frame.with_kind(Kind.KV_CONDITIONAL_WRITE), footprint, arrived_ms, now_ms)
            return
        if not replica.leads:
            self._refuse(address, frame, replica.not_leader())
            return
        region = replica.region
        own = []
        until = request.commit_before or LATEST
        for one in request.conditions:
            if one.end is not None or region.covers(one.key):
                own.append(one)
                continue
            if (holding := self._holding(one.key, now_ms)) is None:
                self._refuse(address, frame, _DECLINED)
                return
            holding.used_ms = now_ms
            self._renew(replica, one.key, holding, now_ms)
            if (lease := self._usable(holding, now_ms)) is None and holding.question:
                self._wait(holding, Queued(address, frame, arrived_ms), footprint)
                return
            if lease is None or lease.value != one.value:
                self._refuse(address, frame, _DECLINED)
                return
            until = min(until, lease.until)
        request = replace(request, conditions=tuple(own), commit_before=Ts(0) if until == LATEST else until)
        plain = frame.with_kind(Kind.KV_CONDITIONAL_WRITE, encode_body(request))
        self._admit(address, plain, footprint_of(request), arrived_ms, now_ms)
        return

    def refuse_overtaken(self, address: bytes, later: Footprint) -> None:
        """Refuse the waiting writes of a connection whose keys a later write names (policies/contention.py)."""
        if type(later.request) in NEEDS_COMMIT_TS:
            self._refuse_waiting(
                lambda one: one.queued.address == address and any(map(later.names, one.footprint.keys)),
                ServerIsBusy(OVERTAKEN),
            )

    def awaits(self, key: bytes, number: int) -> bool:
        """Whether the request with this number for a lease on a key has no answer yet."""
        holding = self.holdings.get(key)
        return holding is not None and holding.question == number and number != 0

    def receive(self, reply: LeaseReply, now_ms: int) -> None:
        """Handle the answer to a request for a lease, and continue the writes that have waited for it."""
        if not self.awaits(reply.key, reply.number):
            return
        holding = self.holdings[reply.key]
        holding.question = holding.unanswered = 0
        holding.duration_ms = min(max(LEASE_MS, ROUND_TRIPS * (now_ms - holding.asked_ms)), LEASE_MS_MAX)
        if reply.lease is not None:
            certain_ms = min(reply.certain_ms, _certain_ms(reply.left_ms, reply.left_ms, self._host.config.raft))
            self._host.value_leases[reply.key] = reply.lease, holding.asked_ms + certain_ms
            holding.lease = reply.lease
            holding.ends_ms = holding.asked_ms + reply.left_ms
        holding.next_question_ms = now_ms + (0 if reply.lease is not None else DECLINED_MS)

        waiting = holding.waiting
        holding.waiting = []
        for write in waiting:
            self._count(write, -1)
            self.for_write(write.queued.address, write.queued.frame, write.footprint, write.queued.arrived_ms, now_ms)

    def tick(self, now_ms: int) -> None:
        """Give up the requests without an answer, and forget the definitions that are out of use."""
        if self.waiting:
            self._refuse_waiting(lambda one: one.queued.is_late(now_ms), _UNANSWERED)
        for key, holding in tuple(self.holdings.items()):
            if holding.question and now_ms - holding.asked_ms >= holding.duration_ms:
                holding.question = 0
                holding.unanswered = holding.unanswered + 1
                holding.duration_ms = min(2 * holding.duration_ms, LEASE_MS_MAX)
            if now_ms - holding.used_ms >= 2 * LEASE_MS_MAX and not holding.waiting:
                del self.holdings[key]
                self._host.value_leases.pop(key, None)

    def _holding(self, key: bytes, now_ms: int) -> _Holding | None:
        if key not in self.holdings and len(self.holdings) < KEYS_MAX and defines_table(key):
            self.holdings[key] = _Holding(now_ms)
        return self.holdings.get(key)

    def _usable(self, holding: _Holding, now_ms: int) -> ValueLease | None:
        """Return the held lease, or None if it would probably end before a commit that begins now."""
        is_recent = now_ms + holding.duration_ms // (2 * ROUND_TRIPS) < holding.ends_ms
        return holding.lease if is_recent else None

    def _renew(self, replica: Replica, key: bytes, holding: _Holding, now_ms: int) -> None:
        """Ask for the next lease if it is due."""
        if holding.lease is not None and holding.lease.until <= self._host.issued.limit_ts:
            holding.ends_ms = 0  # the lease has already ended by the oracle's clock, which may have jumped
        if holding.question or now_ms < max(holding.next_question_ms, holding.ends_ms - holding.duration_ms // 2):
            return
        self._question += 1
        holding.question = self._question
        holding.asked_ms = now_ms
        holding.used_ms = now_ms
        holding.reads = 0
        store_id = StoreId(self._host.config.node.store_id)
        request = LeaseRequest(
            store_id=store_id,
            region_id=replica.region_id,
            key=key,
            number=self._question,
            duration_ms=holding.duration_ms,
        )
        frame = encode_txn_message(request, GROUP_ZERO)
        ask_control_plane(frame, replica.region, store_id, holding.unanswered, self._host.effects)

    def _wait(self, holding: _Holding, queued: Queued, footprint: Footprint) -> None:
        write = _Write(queued, footprint, self._users.at(queued.address))
        if self._shares.allows(write.user):
            self._count(write, 1)
            holding.waiting.append(write)
        else:
            self._refuse(queued.address, queued.frame, _UNANSWERED)

    def _refuse_waiting(self, is_refused: Callable[[_Write], bool], detail: ServerIsBusy) -> None:
        for holding in self.holdings.values():
            waiting = holding.waiting
            holding.waiting = []
            for write in waiting:
                if is_refused(write):
                    self._count(write, -1)
                    self._refuse(write.queued.address, write.queued.frame, detail)
                else:
                    holding.waiting.append(write)

    def _count(self, write: _Write, change: int) -> None:
        self.waiting += change
        self._shares.add(write.user, change * write.queued.size_bytes)


@dataclass(slots=True)
class _Grant:
    """What the leader of a definition knows about its lease."""

    asked_ms: int
    lease: ValueLease | None = None
    ends_ms: int = 0
    certain_until_ms: int = 0
    """The end of the promise that the lock stays in real time."""
    askers: list[LeaseRequest] = field(default_factory=list)
    """The requests that wait for the lock."""
    proposed_ms: int = 0
    writer_until_ms: int = 0
    """Time until which a writer probably waits for the key, so that the lease is not renewed."""


class GrantedLeases:
    """The leases on the definitions in the regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(
        self,
        host: RegionHost,
        reader: Reader,
        is_reserved: Callable[[RegionId, bytes], bool],
        safe_point: Callable[[], Ts],
        clock_ms: Callable[[], int],
    ) -> None:
        """`safe_point` returns the highest safe point that this worker may have proposed."""
        self._host: Final = host
        self._reader: Final = reader
        self._is_reserved: Final = is_reserved
        self._safe_point: Final = safe_point
        self._clock_ms: Final = clock_ms
        self.grants: Final[dict[bytes, _Grant]] = {}

    def request(self, replica: Replica, request: LeaseRequest, now_ms: int) -> None:
        """Answer a worker with the present lease if most of it is left, or else with the next lease."""
        key = request.key
        if not replica.region.covers(key) or not defines_table(key):
            return
        can_write = self._host.state.data_format >= SERVING_FORMAT and not replica.has_damaged_files
        if not can_write or (key not in self.grants and len(self.grants) >= KEYS_MAX):
            self._decline(request)
            return
        grant = self.grants.setdefault(key, _Grant(now_ms))
        grant.asked_ms = now_ms
        duration_ms = min(request.duration_ms, LEASE_MS_MAX)
        is_over = grant.lease is None or grant.lease.until <= self._host.issued.limit_ts
        if not is_over and 4 * (grant.ends_ms - now_ms) >= 3 * duration_ms:
            self._grant(request, grant)
            return
        if now_ms < grant.writer_until_ms or self._is_reserved(replica.region_id, key):
            self._decline(request)
            return
        if grant.askers and now_ms - grant.proposed_ms < LEASE_MS:
            grant.askers.append(request)
            return
        grant.askers = [request]
        grant.proposed_ms = now_ms
        self._propose(replica, key, grant, duration_ms)
        return

    def pause_renewals(self, footprint: Footprint, now_ms: int) -> Callable[[bytes], object] | None:
        """Stop renewing the leases on the keys of a client's write. If the write commits a leased key, returns the
        function that resumes the renewals after the commit."""
        request = footprint.request
        written = filter(footprint.names, self.grants) if footprint.bounds else self.grants.keys() & footprint.keys
        grants = [self.grants[key] for key in written]

        if type(request) in NEEDS_COMMIT_TS:
            for grant in grants:
                grant.writer_until_ms = max(grant.ends_ms, now_ms) + LEASE_MS
        if grants and isinstance(request, OnePhaseRequest | CommitRequest):
            return partial(_end_pause, grants[0])
        return None

    def tick(self, now_ms: int) -> None:
        """Forget the definitions that no worker asks for. Their last locks expire like those of a dead client."""
        for key in [key for key, grant in self.grants.items() if now_ms - grant.asked_ms >= 2 * LEASE_MS_MAX]:
            del self.grants[key]

    def _propose(self, replica: Replica, key: bytes, grant: _Grant, duration_ms: int) -> None:
        timestamps = self._host.write_timestamps
        now_ms = grant.proposed_ms
        write = PendingWrite(b"", 0, now_ms + LEASE_MS_MAX, b"", stamped=True, is_awaited=True)
        write.complete = partial(self._lock, replica, write, key, duration_ms)
        write.on_success = partial(self._locked, key, grant, write)
        if timestamps.is_silent or replica.offer_write(write) is not None:
            self._decline(grant.askers.pop())
        else:
            timestamps.waiting[replica.region_id] = replica
            self._host.touch(replica)

    def _lock(self, replica: Replica, write: PendingWrite, key: bytes, duration_ms: int, *_claims: object) -> bytes:
        """The command that writes the lock, at the timestamp that the oracle has issued for `write`."""
        start_ts = write.start_ts
        epoch = replica.region.epoch
        pinned = self._host.pinned_locks
        old = read_lock(self._reader, key)
        assert isinstance(replica.machine, RegionStateMachine)
        safe_point = max(replica.machine.safe_point, self._safe_point())

        # Remove the old lease only if the new lock is sure to be accepted in its place. That requires a start_ts above
        # both the old lock and the safe point.
        old_ts = Ts(0)
        if old is not None and is_lease(old) and max(old.start_ts, safe_point) < start_ts:
            old_ts = old.start_ts
            left_ms = physical_ms(old_ts) + old.ttl_ms - physical_ms(start_ts)
            duration_ms = max(duration_ms, left_ms, pinned.left_ms(key, old_ts))

        mutations = (Mutation(MutationOp.LOCK, key),)
        pinned.note_proposal(key, start_ts, duration_ms)
        command = LeaseCommand(epoch, mutations, key, start_ts, duration_ms, replaces=old_ts)
        return encode(Kind.KV_LEASE, 0, replica.region_id, encode_body(command))

    def _locked(self, key: bytes, grant: _Grant, write: PendingWrite, _reply: bytes) -> None:
        """Answer the waiting workers with the lease that the key has now, whoever has written it."""
        askers = grant.askers
        grant.askers = []
        lock = read_lock(self._reader, key)
        found = get(self._reader, key, LATEST)
        if lock is None or not is_lease(lock) or not isinstance(found, GetReply) or found.expire_ms:
            for request in askers:
                self._decline(request)
            return

        until_ms = physical_ms(lock.start_ts) + lock.ttl_ms
        grant.lease = ValueLease(found.value, found.commit_ts or lock.start_ts, ts_of(until_ms))
        grant.ends_ms = grant.proposed_ms + until_ms - physical_ms(write.start_ts)
        now_ms = self._clock_ms()
        kept_ms = self._host.pinned_locks.promised_ms(key, write.start_ts)
        grant.certain_until_ms = now_ms + _certain_ms(kept_ms, lock.ttl_ms, self._host.config.raft)
        for request in askers:
            self._grant(request, grant)

    def _grant(self, request: LeaseRequest, grant: _Grant) -> None:
        now_ms = self._clock_ms()  # the pass may have begun before the request was sent
        certain_ms = max(0, grant.certain_until_ms - now_ms)
        self._answer(request, LeaseReply(request.key, request.number, grant.lease, grant.ends_ms - now_ms, certain_ms))

    def _decline(self, request: LeaseRequest) -> None:
        self._answer(request, LeaseReply(request.key, request.number))

    def _answer(self, request: LeaseRequest, reply: LeaseReply) -> None:
        self._host.effects.to_store(request.store_id, encode_txn_message(reply, request.region_id))


def _certain_ms(left_ms: int, duration_ms: int, raft: RaftSection) -> int:
    """The part of a lease's remaining time for which a node trusts its clock.

    The setting for the drift is meant for leases of about LEASE_MS. Clocks drift further apart during a longer lease.
    """
    drift_ms = raft.lease_drift_ms * max(duration_ms, LEASE_MS) // LEASE_MS
    return max(0, left_ms - drift_ms) if raft.leases else 0


def is_lease(lock: KeyIsLocked) -> bool:
    """Whether a lock is a lease. `txn_size` counts the keys that its owner commits, and a lease commits none."""
    return lock.kind == MutationOp.LOCK and lock.primary == lock.key and not lock.txn_size


def _end_pause(grant: _Grant, _reply: bytes) -> None:
    grant.writer_until_ms = 0
