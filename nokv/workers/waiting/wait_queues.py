"""The queues in which clients wait at a region's leader for contended keys. Without queues, concurrent transactions
abort each other again and again, and a client that waits for a lock has to poll.

A call that has lost a conflict *reserves* its keys before the next attempt. The priority of a reservation is the first
timestamp of the call, so all regions serve the calls in the same order, and no calls wait for each other in a cycle.

- A reservation is granted when it is the oldest on all its keys, and none of these keys is locked. A lock does not
  count if the request or the commit decision that removes it has arrived. An older reservation goes ahead of a granted
  reservation (wound-wait).
- A write that began after the oldest reservation of one of its keys is refused, so that its caller queues too. The
  start_ts of a stamped write does not say when the write began, so the priority with which its call has queued is
  used instead.
- Transactions with a single attempt do not queue, but repeat the refused write. The
  repeated write is admitted, and so are further writes of a connection that never queues. Otherwise a queue that never
  empties would exclude these clients. Their writes cannot starve the queue either: after a granted attempt has failed,
  its reservation becomes `strict`, and a strict reservation refuses these writes too.
- A strict reservation is not granted while an earlier prewrite is unanswered. The holder of the reservation would meet
  the lock of that prewrite, and the lock's owner may first have to write a reserved key in another region.
- A serializable transaction also reserves the ranges that it reads. While its reservation is granted, younger writes of
  these ranges are refused, and their reservations wait. A prewrite does not end the transaction's reservation, because
  the transaction has yet to refresh its reads. The reservation lasts until the client releases it.
- Clients choose priorities and start timestamps, so these values do not prove who has sent a request. Therefore a
  request replaces or releases only a reservation that was made with the same CURVE key. Likewise, a commit or rollback
  counts only for the locks on the keys that it names.
- The queues exist only in the leader's memory and are dropped when the leadership or the region changes. Isolation
  depends only on the checks of nokv.mvcc.
"""

from bisect import insort
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

import msgspec

from nokv.access.shares import LimitedUsers, Shares
from nokv.mvcc.footprint import Footprint
from nokv.mvcc.key_state import read_lock
from nokv.proto import errors
from nokv.proto.fixed_texts import RESERVED
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, RegionId, Term, Ts
from nokv.proto.kv import (
    PREWRITE_KINDS,
    AtomicRequest,
    BatchRollbackRequest,
    CommitRequest,
    OnePhaseRequest,
    PrewriteRequest,
    ResolveLockRequest,
)
from nokv.proto.region import RegionEpoch
from nokv.proto.replication.link import caller_key
from nokv.proto.waiting.reservations import (
    CONTENDED_KEYS_MAX,
    AwaitUnlockReply,
    AwaitUnlockRequest,
    ReserveReply,
    ReserveRequest,
    decode_await_unlock,
    decode_reserve,
)
from nokv.storage.engine import CorruptionError, Engine, raise_unless_guarded
from nokv.workers.base.effects import Effects
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.requests import decode_or_refuse, refuse
from nokv.workers.state.state_machine import RegionStateMachine

WAITING_MAX: Final = 4096
"""Maximum number of reservations and waits for locks in one region. Each takes about 500 bytes."""
KEYS_MAX: Final = 2_200_000
"""Maximum number of keys in all reservations of one region. It is so high that the largest transaction fits into one
user's share. Each key takes up to 200 bytes plus its length."""
REFUSED_MAX: Final = 1024
"""Calls whose refused writes a region remembers, to recognise their repetitions."""
EXEMPT_MS: Final = 1000
"""How long the writes of a connection are admitted after it has repeated a refused write, unless it queues."""
LOCK_REPORT_MS: Final = 50
"""A lock that delays the oldest reservation for this long is reported to the caller, because its owner may be dead."""
EXPIRY_CHECK_MS: Final = 25
"""Shortest interval between two checks of all deadlines. An idle worker checks them once in each tick."""


_Place = tuple[Ts, str, int]
"""Identifies a reservation and orders it in the queues: its priority, the CURVE key of its caller, and its part."""


class _Request:
    """A request that waits for its reply until `due_ms`."""

    __slots__ = ("address", "due_ms", "request_id", "user")

    def __init__(self, address: bytes, user: str, frame: Frame, wait_ms: int, now_ms: int) -> None:
        self.user: Final = user
        self.address: Final = address
        self.request_id: Final = frame.request_id
        self.due_ms: Final = now_ms + min(wait_ms, frame.deadline_ms)


@dataclass(slots=True, eq=False)
class _Reservation:
    """The position of one call in the queues of its keys."""

    place: _Place
    priority: Ts
    keys: tuple[bytes, ...]
    trace: int
    user: str
    ranges: tuple[tuple[bytes, bytes], ...] = ()
    behind: int = 0
    """Number of this reservation's keys that have an older reservation."""
    contended: tuple[bytes, ...] = ()
    request: _Request | None = None
    """The request that waits for the grant, or None after it was answered."""
    hold_ms: int = 0
    strict: bool = False
    outlasts_writes: bool = False
    earlier: list[tuple[bytes, int]] = field(default_factory=list)
    """Prewrites that were unanswered when a strict reservation arrived.

    The reservation waits for their locks to appear.
    """
    earlier_until_ms: int = 0
    expires_ms: int = 0
    """Before the reply: the end of the wait. After the reply: the end of the reservation."""
    lock: tuple[bytes, int] | None = None
    """The last key that was found locked, and the time at which the request first met a lock."""

    def excludes(self, trace: int, began_ts: Ts, *, is_exempt: bool) -> bool:
        """Whether this reservation refuses a write of the call `trace`, which began at `began_ts`."""
        return self.trace != trace and self.priority < began_ts and (self.strict or not is_exempt)

    def ends_with(self, kind: int) -> bool:
        """Whether the answer to a write of its own call ends this reservation."""
        refreshes_later = bool(self.ranges) and kind in PREWRITE_KINDS
        return self.request is None and not self.outlasts_writes and not refreshes_later

    def first_read(self, keys: tuple[bytes, ...]) -> bytes:
        """The first of the keys that lies in one of the ranges, or b""."""
        for key in keys:
            for start, end in self.ranges:
                if start <= key and (not end or key < end):
                    return key
        return b""


class _RegionQueues:
    """The queues of one region during one term and epoch of its leader."""

    def __init__(self, replica: Replica, engine: Engine) -> None:
        self._replica: Final = replica
        self._engine: Final = engine
        self._term: Final[Term] = replica.term
        self._epoch: Final[RegionEpoch] = replica.region.epoch

        self._reservations: Final[dict[_Place, _Reservation]] = {}
        self._queues: Final[dict[bytes, list[_Place]]] = {}  # key -> ascending places
        self._readers: Final[dict[_Place, _Reservation]] = {}  # granted reservations with ranges
        self._writes: Final[dict[tuple[bytes, int], _Reservation]] = {}  # unanswered writes of holders
        # The unanswered requests that remove a transaction's locks, by connection and request id. Each value has the
        # transaction's start_ts and the keys. An empty set stands for all of the transaction's locks in the region.
        self._unlocks: Final[dict[tuple[bytes, int], tuple[Ts, frozenset[bytes]]]] = {}
        self._lock_waits: list[tuple[_Request, AwaitUnlockRequest]] = []
        # The writes of each call that were refused since the call last queued. A call is identified by its connection
        # and trace id. A repeated write is recognised by its first key and its number of keys.
        self._refused: Final[dict[tuple[bytes, int], set[tuple[tuple[bytes, ...], int]]]] = {}
        self._priorities: Final[dict[tuple[bytes, int], Ts]] = {}  # (connection, trace id) of calls that have queued
        self._exempt_until_ms: Final[dict[bytes, int]] = {}
        self._queuing: Final[set[bytes]] = set()  # connections that have sent a reservation

        self.places: Final = Shares(WAITING_MAX)
        self.reserved_keys: Final = Shares(KEYS_MAX)
        self._applied = replica.applied
        self._has_requests = False
        self._check_ms = 0

    def __len__(self) -> int:
        return len(self._reservations) + len(self._lock_waits)

    def is_current(self, replica: Replica | None) -> bool:
        """Whether `replica`, which the worker has now, still leads the same region in the same term."""
        own = self._replica
        return replica is own and own.leads and own.term == self._term and own.region.epoch == self._epoch

    # ---- requests ----------------------------------------------------------------------------------------------------

    def reserve(self, request: _Request, body: ReserveRequest, trace: int, effects: Effects, now_ms: int) -> None:
        """Add, replace, renew or release the reservation of a call."""
        self._has_requests = True
        self._exempt_until_ms.pop(request.address, None)
        if len(self._queuing) >= WAITING_MAX:
            self._queuing.clear()
        self._queuing.add(request.address)
        self._refused.pop((request.address, trace), None)
        self._priorities[request.address, trace] = body.priority
        if len(self._priorities) > WAITING_MAX:
            del self._priorities[next(iter(self._priorities))]
        place = body.priority, caller_key(request.address), body.part
        if not body.keys:
            parts = [one for one in self._reservations.values() if one.place[:2] == place[:2]]
            for one in parts:
                if not body.outlasts_writes:
                    self._withdraw(one, effects)
                    self._remove(one)
                elif one.request is None:
                    one.strict, one.expires_ms = body.strict, now_ms + body.hold_ms
            self._reply(request, ReserveReply(bool(parts) and body.outlasts_writes), effects)
            return
        keys = tuple(dict.fromkeys(body.keys))
        reservation = self._reservations.get(place)
        if reservation is not None:
            self._withdraw(reservation, effects)
            if reservation.keys != keys or reservation in self._writes.values():
                self._remove(reservation)
                reservation = None
        reservation = reservation or self._add(place, keys, trace, request.user)
        reservation.request, reservation.expires_ms = request, request.due_ms
        reservation.hold_ms = body.hold_ms
        reservation.strict = body.strict
        reservation.lock = None
        reservation.ranges = body.ranges
        reservation.outlasts_writes = body.outlasts_writes
        self._readers.pop(place, None)
        pending = effects.pending.items() if body.strict else ()
        reservation.earlier = [write for write, admitted in pending if admitted.kind in PREWRITE_KINDS]
        reservation.earlier_until_ms = now_ms + LOCK_REPORT_MS

    def _withdraw(self, reservation: _Reservation, effects: Effects) -> None:
        if reservation.request is not None:
            self._reply(reservation.request, ReserveReply(False), effects)

    def _add(self, place: _Place, keys: tuple[bytes, ...], trace: int, user: str) -> _Reservation:
        reservation = self._reservations[place] = _Reservation(place, place[0], keys, trace, user)
        contended: list[bytes] = []
        for key in keys:
            queue = self._queues.setdefault(key, [])
            if queue:
                contended.append(key)
                self._reservations[max(place, queue[0])].behind += 1
            insort(queue, place)
        reservation.contended = tuple(contended[:CONTENDED_KEYS_MAX])
        self.places.add(user, 1)
        self.reserved_keys.add(user, len(keys))
        return reservation

    def await_unlock(self, request: _Request, body: AwaitUnlockRequest) -> None:
        """Add a request that waits for the end of a lock."""
        self._has_requests = True
        self.places.add(request.user, 1)
        self._lock_waits.append((request, body))

    def is_reserved(self, key: bytes) -> bool:
        """See WaitQueues."""
        return key in self._queues

    def priority_of(self, address: bytes, frame: Frame) -> Ts:
        """The priority with which the call of a write has queued.

        A call that has not queued gets LATEST, so that every reservation is older.
        """
        return self._priorities.get((address, frame.trace), LATEST)

    def blocked_key(self, address: bytes, frame: Frame, keys: tuple[bytes, ...], start_ts: Ts, now_ms: int) -> bytes:
        """The reserved key because of which a write must be refused, or b"" if the write is admitted."""
        trace = frame.trace
        is_repeated = (keys[:1], len(keys)) in self._refused.get((address, trace), ())
        is_exempt = is_repeated or now_ms < self._exempt_until_ms.get(address, 0)
        # A call that has queued is as old as its priority for readers, even if this attempt has a later start_ts.
        began_ts = min(start_ts, self.priority_of(address, frame))

        blocked = self._key_of_older_writer(keys, trace, start_ts, is_exempt=is_exempt)
        blocked = blocked or self._key_of_older_reader(keys, trace, began_ts, is_exempt=is_exempt)
        if blocked:
            self._note_refusal(address, trace, keys)
            return blocked

        own = self._own_reservation(address, trace, keys)
        if own is not None and own.ends_with(frame.kind):
            self._writes[address, frame.request_id] = own
        if is_repeated and address not in self._queuing:
            self._exempt_until_ms[address] = now_ms + EXEMPT_MS
        return b""

    def _key_of_older_writer(self, keys: tuple[bytes, ...], trace: int, began_ts: Ts, *, is_exempt: bool) -> bytes:
        for key in keys:
            queue = self._queues.get(key)
            if queue is not None and self._reservations[queue[0]].excludes(trace, began_ts, is_exempt=is_exempt):
                return key
        return b""

    def _key_of_older_reader(self, keys: tuple[bytes, ...], trace: int, began_ts: Ts, *, is_exempt: bool) -> bytes:
        for reader in self._readers.values():
            if reader.excludes(trace, began_ts, is_exempt=is_exempt) and (key := reader.first_read(keys)):
                return key
        return b""

    def _own_reservation(self, address: bytes, trace: int, keys: tuple[bytes, ...]) -> _Reservation | None:
        """The reservation that the call of a write has for the write's keys."""
        has_queued = (address, trace) in self._priorities
        own: _Reservation | None = None
        for key in keys:
            queue = self._queues.get(key)
            if queue is None:
                continue
            oldest = self._reservations[queue[0]]
            if oldest.trace == trace:
                own = oldest
            elif own is None and has_queued:
                # An older reservation is now first. Find the call's own reservation further back, so that the write
                # ends it. Otherwise that reservation would delay other calls.
                reservations = (self._reservations[place] for place in queue)
                own = next((reservation for reservation in reservations if reservation.trace == trace), None)
        return own

    def forget_write(self, address: bytes, frame: Frame) -> None:
        """Forget a write that `blocked_key` has admitted, so that its answer ends no reservation."""
        self._writes.pop((address, frame.request_id), None)

    def note_unlock(self, address: bytes, frame: Frame, start_ts: Ts, keys: tuple[bytes, ...]) -> None:
        """Record a request that removes the locks of a transaction. Later requests follow it in the log."""
        self._has_requests = True
        self._unlocks[address, frame.request_id] = start_ts, frozenset(keys)

    def note_decision(self) -> bool:
        """See WaitQueues."""
        self._has_requests = True
        return bool(self._lock_waits)

    def _note_refusal(self, address: bytes, trace: int, keys: tuple[bytes, ...]) -> None:
        self._refused.setdefault((address, trace), set()).add((keys[:1], len(keys)))
        if len(self._refused) > REFUSED_MAX:
            del self._refused[next(iter(self._refused))]

    # ---- each pass ---------------------------------------------------------------------------------------------------

    def step(self, effects: Effects, now_ms: int) -> None:
        """Answer the requests whose keys are free, and those whose time has passed."""
        is_due = now_ms >= self._check_ms
        if not is_due and not self._has_requests and self._applied == self._replica.applied:
            return
        self._applied = self._replica.applied
        self._has_requests = False
        for write in [write for write in self._writes if write not in effects.pending]:
            reservation = self._writes.pop(write)
            # A large commit sends several writes together. The reservation ends when the last one is answered.
            if reservation not in self._writes.values():
                self._remove(reservation)
        for unlock in [unlock for unlock in self._unlocks if unlock not in effects.pending]:
            del self._unlocks[unlock]
        if is_due:
            self._check_ms = now_ms + EXPIRY_CHECK_MS
            self._expire(effects, now_ms)
        self._grant(effects, now_ms)
        if self._lock_waits:
            self._answer_lock_waits(effects, now_ms)

    def _expire(self, effects: Effects, now_ms: int) -> None:
        for reservation in [one for one in self._reservations.values() if one.expires_ms <= now_ms]:
            if reservation.request is None:
                self._remove(reservation)
            else:
                self._answer(reservation, ReserveReply(False, reservation.contended), effects, now_ms)
        for address in [address for address, until_ms in self._exempt_until_ms.items() if until_ms <= now_ms]:
            del self._exempt_until_ms[address]

    def _grant(self, effects: Effects, now_ms: int) -> None:
        """Answer the reservations that are the oldest on all their keys."""
        for place in sorted(self._reservations):
            reservation = self._reservations[place]
            if reservation.behind or reservation.request is None:
                continue
            if now_ms < reservation.earlier_until_ms and any(write in effects.pending for write in reservation.earlier):
                continue
            older = (one for one in self._readers.values() if one.place < place and one.trace != reservation.trace)
            if any(one.first_read(reservation.keys) for one in older):
                continue
            lock = self._lock_of(reservation)
            if lock is not None:
                since_ms = now_ms if reservation.lock is None else reservation.lock[1]
                reservation.lock = lock.key, since_ms
                if now_ms < since_ms + LOCK_REPORT_MS:
                    continue
            self._answer(reservation, ReserveReply(lock is None, reservation.contended, lock), effects, now_ms)

    def _answer_lock_waits(self, effects: Effects, now_ms: int) -> None:
        locks = {key: self._read_lock(key) for key in dict.fromkeys([body.key for _, body in self._lock_waits])}
        left = []
        for request, body in self._lock_waits:
            lock = locks[body.key]
            unlocked = lock is None or lock.start_ts != body.lock_ts
            if unlocked or request.due_ms <= now_ms:
                self.places.add(request.user, -1)
                self._reply(request, AwaitUnlockReply(unlocked), effects)
            else:
                left.append((request, body))
        self._lock_waits = left

    def end(self, effects: Effects) -> None:
        """Answer all waiting requests, because the queues are dropped."""
        for reservation in self._reservations.values():
            if reservation.request is not None:
                self._reply(reservation.request, ReserveReply(False, reservation.contended), effects)
        for request, _ in self._lock_waits:
            self._reply(request, AwaitUnlockReply(False), effects)

    def _lock_of(self, reservation: _Reservation) -> errors.KeyIsLocked | None:
        """Find a lock on the reservation's keys that is not being removed.

        The key that was locked last time is checked first, because it is usually still locked.
        """
        awaited = reservation.keys if reservation.lock is None else (reservation.lock[0], *reservation.keys)
        for key in awaited:
            lock = self._read_lock(key)
            if lock is not None and not self._is_being_removed(lock):
                return lock
        return None

    def _read_lock(self, key: bytes) -> errors.KeyIsLocked | None:
        try:
            return read_lock(self._engine, key)
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)
            return None  # the client's next request for the key reports the damage

    def _is_being_removed(self, lock: errors.KeyIsLocked) -> bool:
        machine = self._replica.machine
        assert isinstance(machine, RegionStateMachine)
        if (decided := machine.decided.get(lock.start_ts)) is not None and lock.key in decided.keys:
            return True  # the lock is committed in the same log entry as the next write, ahead of that write
        return any(ts == lock.start_ts and (not keys or lock.key in keys) for ts, keys in self._unlocks.values())

    def _answer(self, reservation: _Reservation, reply: ReserveReply, effects: Effects, now_ms: int) -> None:
        assert reservation.request is not None
        self._reply(reservation.request, reply, effects)
        reservation.request, reservation.expires_ms = None, now_ms + reservation.hold_ms
        if not reservation.hold_ms:
            self._remove(reservation)
        elif reply.granted and reservation.ranges:
            self._readers[reservation.place] = reservation

    def _remove(self, reservation: _Reservation) -> None:
        if self._reservations.get(reservation.place) is not reservation:
            return  # the reservation has expired or was replaced while its write was in progress
        del self._reservations[reservation.place]
        self._readers.pop(reservation.place, None)
        self.places.add(reservation.user, -1)
        self.reserved_keys.add(reservation.user, -len(reservation.keys))
        for key in reservation.keys:
            queue = self._queues[key]
            if len(queue) == 1:
                del self._queues[key]
                continue
            if queue[0] == reservation.place:
                self._reservations[queue[1]].behind -= 1
            queue.remove(reservation.place)

    def _reply(self, request: _Request, reply: msgspec.Struct, effects: Effects) -> None:
        frame = encode(Kind.OK, request.request_id, self._replica.region_id, encode_body(reply))
        effects.reply_untracked(request.address, frame)


class WaitQueues:
    """The queues of all regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(self, engine: Engine, replicas: Mapping[RegionId, Replica], users: LimitedUsers) -> None:
        self._users: Final = users
        self._engine: Final = engine
        self._replicas: Final = replicas
        self.regions: Final[dict[RegionId, _RegionQueues]] = {}
        """The regions with a reservation or a wait. Empty in a worker without contention."""

    def request(self, address: bytes, frame: Frame, effects: Effects, now_ms: int) -> None:
        """Handle a KV_RESERVE or KV_AWAIT_UNLOCK request of a client."""
        body: ReserveRequest | AwaitUnlockRequest | None
        if frame.kind == Kind.KV_RESERVE:
            body = decode_or_refuse(address, frame, decode_reserve, effects)
        else:
            body = decode_or_refuse(address, frame, decode_await_unlock, effects)
        if body is None:
            return
        region_id = RegionId(frame.region_id)
        replica = self._replicas.get(region_id)
        user = self._users.at(address)
        refusal = self._refusal(region_id, body, replica, user)
        if refusal is not None:
            refuse(address, frame, refusal, effects)
            return
        assert replica is not None
        queues = self.regions.get(region_id)
        if queues is None or not queues.is_current(replica):
            if queues is not None:
                queues.end(effects)
            queues = self.regions[region_id] = _RegionQueues(replica, self._engine)
        request = _Request(address, user, frame, body.wait_ms, now_ms)
        if isinstance(body, ReserveRequest):
            queues.reserve(request, body, frame.trace, effects, now_ms)
        else:
            queues.await_unlock(request, body)

    def _refusal(
        self, region_id: RegionId, body: ReserveRequest | AwaitUnlockRequest, replica: Replica | None, user: str
    ) -> errors.ErrorDetail | None:
        if replica is None:
            return errors.EpochNotMatch(region_id)
        keys = body.keys if isinstance(body, ReserveRequest) else (body.key,)
        if body.epoch != replica.region.epoch or not all(map(replica.region.covers, keys)):
            return errors.EpochNotMatch(region_id, (replica.region,))
        if not replica.leads:
            return replica.not_leader()
        queues = self.regions.get(region_id)
        if keys and queues is not None and not (queues.places.allows(user) and queues.reserved_keys.allows(user)):
            return errors.ServerIsBusy("too many requests already wait for keys")
        return None

    def admit(
        self, address: bytes, frame: Frame, footprint: Footprint, now_ms: int, *, stamped: bool
    ) -> errors.ServerIsBusy | None:
        """Record a write that is about to be proposed, or return its refusal because of a reserved key."""
        queues = self.regions.get(RegionId(frame.region_id))
        if queues is None:
            return None
        write = footprint.request
        if isinstance(write, CommitRequest | BatchRollbackRequest | ResolveLockRequest):
            queues.note_unlock(address, frame, write.start_ts, footprint.keys)
        elif isinstance(write, OnePhaseRequest | PrewriteRequest | AtomicRequest):
            began_ts = queues.priority_of(address, frame) if stamped and not footprint.has_snapshot else write.start_ts
            key = queues.blocked_key(address, frame, footprint.keys, began_ts, now_ms)
            return errors.ServerIsBusy(RESERVED, 0, key) if key else None
        return None

    def is_reserved(self, region_id: RegionId, key: bytes) -> bool:
        """Whether a call has reserved a key, or waits for a reservation of it."""
        return region_id in self.regions and self.regions[region_id].is_reserved(key)

    def has_queued(self, address: bytes, frame: Frame) -> bool:
        """Whether the call of a write has waited in a queue of the write's region."""
        queues = self.regions.get(RegionId(frame.region_id))
        return queues is not None and queues.priority_of(address, frame) != LATEST

    def note_decision(self, region_id: RegionId) -> bool:
        """Record that the owner of some locks has committed. Returns whether a request waits until a lock is gone."""
        return region_id in self.regions and self.regions[region_id].note_decision()

    def note_refused(self, address: bytes, frame: Frame) -> None:
        """Record that the replica has refused an admitted write. Its call keeps the reservation for the repetition."""
        queues = self.regions.get(RegionId(frame.region_id))
        if queues is not None:
            queues.forget_write(address, frame)

    def step(self, effects: Effects, now_ms: int) -> None:
        """Answer the requests that need not wait any longer. REQUIRES: the engine is not blocked."""
        for region_id, queues in tuple(self.regions.items()):
            is_current = queues.is_current(self._replicas.get(region_id))
            if is_current:
                queues.step(effects, now_ms)
            if not is_current or not len(queues):
                queues.end(effects)
                del self.regions[region_id]
