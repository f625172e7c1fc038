"""Resolves locks that no reader has resolved: locks from below the safe point, and locks whose time to live has passed.

The leader of a region asks the region of a transaction's primary key for the outcome of the transaction, and then
commits or rolls back its locks. The same inquiry lets reads pass the locks of a live transaction (undecided.py).

- A region is cleared when a complete scan finds no lock from below the safe point.
- Requests are sent through a manifest, which knows the routes. Lost requests are repeated.
- Each region has at most QUERIES_MAX pending status queries, one per transaction.
- A transaction is identified by its start_ts and its primary. One user could otherwise decide the transaction of
  another user by reusing its start_ts.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from struct import Struct as Layout
from typing import Final

import msgspec

from nokv.config import GcSection
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.records import NO_TS, LockRecord, WriteKind, decode_lock
from nokv.proto import errors
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId, Ts, physical_ms
from nokv.proto.kv import SECONDARIES_MAX, CheckTxnStatusReply, CheckTxnStatusRequest, ResolveLockRequest, WriteRequest
from nokv.proto.region import Region, RegionEpoch
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.proto.replication.txn_messages import (
    StatusInquiry,
    TxnStatus,
    encode_txn_message,
)
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import decode_key, encode_bounds
from nokv.workers.base.effects import Effects, ask_control_plane
from nokv.workers.replica.proposals import PendingWrite
from nokv.workers.replica.replica import Replica
from nokv.workers.state.pinned_locks import PinnedLocks
from nokv.workers.state.undecided import OVERDUE_MS, UndecidedTxns

QUERIES_MAX: Final = 256
"""Maximum number of pending status queries of one region."""

RESOLVED_MAX: Final = 4096
"""Maximum number of locks that one reply resolves. After a reply for many locks, the next step of the scan reads this
many locks. Resolving them takes about half of `gc.turn_ms`."""

RETRY_MS: Final = 3000
"""Time after which a request or a proposal without a result is repeated."""

OLD_SCAN_MS: Final = 1000
"""Time between two scans for locks from below the safe point, if the last scan found some. The transactions of the
locks that were found may still be alive."""

EXPIRED_SCAN_MS: Final = 2000
"""Time between two scans for expired locks. In a region without locks, a scan is a single seek."""

GRACE_MS: Final = 1000
"""Time between the expiry of a lock and its cleanup. So a client that commits a little late is not rolled back without
need. Readers resolve expired locks at once."""

NEW_LEADER_MS: Final = 5000
"""Time in which a new leader does not let the locks of a large transaction expire.

The transaction's client could not send heartbeats during the election, and may still wait for the old leader.
"""

REPLY_ADDRESS: Final = Layout(">cQQQ")
"""The reply address of a CheckTxnStatus request from another region, instead of a client's address: b"G", store,
region, start_ts. The primary follows."""

_check_reply: Final = msgspec.msgpack.Decoder(CheckTxnStatusReply)


def propose_command(
    replica: Replica, kind: Kind, request: WriteRequest, now_ms: int, *, reply_address: bytes = b""
) -> bool:
    """Propose a command that no client has sent. Returns False if the replica cannot accept the command now."""
    if _meets_damage(replica, request):
        return False
    frame = encode(kind, 0, replica.region_id, encode_body(request))
    return replica.offer_write(PendingWrite(reply_address, 0, now_ms + RETRY_MS, frame)) is None


def _meets_damage(replica: Replica, request: WriteRequest) -> bool:
    return replica.has_damaged_files and replica.damage_refusal(footprint_of(request)) is not None


def sparing_locks(
    request: CheckTxnStatusRequest, replica: Replica, undecided: UndecidedTxns, pinned: PinnedLocks, now_ms: int
) -> CheckTxnStatusRequest:
    """Return the status check that the leader proposes for `request`. Each status check must pass this function.

    A check without `current_ts` cannot find the lock expired. This spares a lease until its time is over, and a large
    transaction within NEW_LEADER_MS.
    """
    is_new = now_ms < replica.timestamp_floor.received_ms + NEW_LEADER_MS
    is_spared = not pinned.may_expire(request.primary, request.lock_ts) or (
        is_new and undecided.may_be_large(request.primary)
    )
    return msgspec.structs.replace(request, current_ts=NO_TS) if is_spared else request


@dataclass
class _TxnQuery:
    """An inquiry about a transaction, and the locks that wait for the reply."""

    expires_ms: int
    locks: dict[bytes, LockRecord | errors.KeyIsLocked]
    blocked_at: bytes = b""
    """The last key at which a large transaction has blocked a read."""


@dataclass(slots=True)
class _LockScans:
    """The progress of both scans of one region. The progress is not stored, so the scans start again
    after a restart."""

    # the scan for expired locks
    next_expired_scan_ms: int = 0
    expired_cursor: bytes = b""
    grace_ms: int = GRACE_MS
    # Whether the next scan also asks about live locks that are older than OVERDUE_MS.
    asks_early: bool = False
    has_backlog: bool = False  # a large transaction has ended and left its locks
    lock_free_index: int = -1  # the region had no lock at all at this applied index

    # the scan for locks from below the safe point
    next_old_scan_ms: int = 0
    old_ts: Ts = NO_TS
    old_cursor: bytes = b""
    old_found: bool = False
    cleared_ts: Ts = NO_TS
    cleared_epoch: RegionEpoch | None = None

    queries: dict[tuple[Ts, bytes], _TxnQuery] = field(default_factory=dict)
    unanswered: int = 0  # number of queries that have timed out since the last reply

    def drop_expired_queries(self, now_ms: int) -> None:
        """Forget queries without a reply. The next scan repeats unanswered queries, and sends them to another
        manifest."""
        kept = {txn: query for txn, query in self.queries.items() if query.expires_ms > now_ms}
        self.unanswered += len(kept) < len(self.queries)
        self.queries = kept


class LockCleanup:
    """Lock cleanup in all regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: GcSection,
        store_id: StoreId,
        reader: Reader,
        replicas: Mapping[RegionId, Replica],
        touch: Callable[[Replica], None],
        undecided: UndecidedTxns,
        pinned: PinnedLocks,
    ) -> None:
        """`touch` includes a replica in the next pass of the loop."""
        self.config = config
        self._store_id: Final = store_id
        self._reader: Final = reader
        self._replicas: Final = replicas
        self._touch: Final = touch
        self._undecided: Final = undecided
        self._pinned: Final = pinned

        self._scans: dict[RegionId, _LockScans] = {}
        self.reply_addresses: set[bytes] = set()  # addresses of other regions' inquiries that have no reply yet
        self.queries_sent = 0

    def _scans_of(self, region_id: RegionId) -> _LockScans:
        if region_id not in self._scans:
            self._scans[region_id] = _LockScans()
        return self._scans[region_id]

    def forget_removed(self) -> None:
        """Drop the state of regions that have no replica in this worker."""
        self._scans = {region_id: scans for region_id, scans in self._scans.items() if region_id in self._replicas}

    def cleared_ts(self, region: Region) -> Ts:
        """The timestamp up to which the region is proven to be free of old locks, in its current epoch."""
        scans = self._scans.get(region.id)
        return scans.cleared_ts if scans is not None and scans.cleared_epoch == region.epoch else Ts(0)

    def may_have_locks(self, replica: Replica) -> bool:
        """Whether the region has locks, or may have got some since the last complete scan."""
        scans = self._scans.get(replica.region_id)
        return scans is None or scans.lock_free_index != replica.applied or bool(scans.queries)

    # ---- scans -----------------------------------------------------------------------------------------------------

    def scan_old(self, replica: Replica, safe_point: Ts, effects: Effects, now_ms: int) -> None:
        """Continue the scan for locks from below the safe point, and ask for the status of their transactions."""
        scans = self._scans_of(replica.region_id)
        region = replica.region
        if scans.cleared_epoch != region.epoch:
            scans.old_cursor, scans.cleared_ts, scans.cleared_epoch = b"", Ts(0), region.epoch
        if not scans.old_cursor:
            scans.old_found = False
            scans.old_ts = safe_point
        scans.drop_expired_queries(now_ms)
        low, high = encode_bounds(max(region.start, scans.old_cursor), region.end)
        scans.old_cursor = b""
        for count, (encoded, raw) in enumerate(self._reader.scan(ColumnFamily.LOCK, low, high)):
            lock = decode_lock(raw)
            old = lock.start_ts < scans.old_ts
            if count >= self.config.locks_per_turn or (old and len(scans.queries) >= QUERIES_MAX):
                scans.old_cursor = decode_key(encoded)
                return
            if old:
                scans.old_found = True
                self._inquire(replica, scans, decode_key(encoded), lock, effects, now_ms)
        if scans.old_found:
            scans.next_old_scan_ms = now_ms + OLD_SCAN_MS
        else:
            scans.cleared_ts = scans.old_ts
            replica.note_status_change()

    def is_old_scan_due(self, replica: Replica, now_ms: int) -> bool:
        """Whether enough time has passed since the last scan found old locks."""
        return now_ms >= self._scans_of(replica.region_id).next_old_scan_ms

    def scan_expired(self, replica: Replica, effects: Effects, now_ms: int) -> None:
        """Continue the scan for locks whose time to live has passed if it is due, and ask for the status of their
        transactions.

        The newest timestamp that this replica knows serves as the clock. A region without traffic learns no new
        timestamps, so it asks the oracle for one as long as there are locks. The next scan of an idle region uses the
        oracle's reply.
        """
        scans = self._scans_of(replica.region_id)
        if now_ms < scans.next_expired_scan_ms or scans.lock_free_index == replica.applied:
            return
        scans.drop_expired_queries(now_ms)
        if any(len(query.locks) >= RESOLVED_MAX for query in scans.queries.values()):
            return  # the query is full, so the scan would skip further locks of its transaction
        scans.next_expired_scan_ms = now_ms + EXPIRED_SCAN_MS
        locks_max = max(self.config.locks_per_turn, RESOLVED_MAX * scans.has_backlog)
        scans.has_backlog = False
        oracle_ms = physical_ms(replica.proposals.max_known_ts)
        low, high = encode_bounds(max(replica.region.start, scans.expired_cursor), replica.region.end)
        from_start = not scans.expired_cursor
        scans.expired_cursor = b""
        found = False
        grace_ms = scans.grace_ms
        scans.grace_ms = GRACE_MS
        asks_early = scans.asks_early
        scans.asks_early = False
        for count, (encoded, raw) in enumerate(self._reader.scan(ColumnFamily.LOCK, low, high)):
            if count >= locks_max or len(scans.queries) >= QUERIES_MAX:
                scans.expired_cursor = decode_key(encoded)
                scans.next_expired_scan_ms = now_ms + self.config.turn_ms
                break
            found = True
            lock = decode_lock(raw)
            age_ms = oracle_ms - physical_ms(lock.start_ts)
            is_live = age_ms <= lock.ttl_ms + grace_ms
            if not is_live or (asks_early and age_ms > OVERDUE_MS and lock.kind is not WriteKind.LOCK):
                self._inquire(replica, scans, decode_key(encoded), lock, effects, now_ms, is_live=is_live)
        if found:
            replica.timestamp_floor.ask(replica.term, replica.region, effects)
        elif from_start:
            scans.lock_free_index = replica.applied

    def hurry(self, region_id: RegionId) -> None:
        """Scan for expired locks at once, without waiting GRACE_MS after their expiry. A lock has blocked a user who
        lacks the permission to resolve it. The user's client repeats its request, so this method is called until the
        lock is gone."""
        if region_id in self._replicas:
            scans = self._scans_of(region_id)
            scans.next_expired_scan_ms = scans.grace_ms = 0
            scans.asks_early = True

    # ---- inquiries about transactions ------------------------------------------------------------------------------

    def inquire_for_readers(self, effects: Effects, now_ms: int) -> None:
        """Ask the transactions whose locks have refused reads to commit above these reads."""
        for region_id, lock, ts in self._undecided.blocked:
            if (replica := self._replicas.get(region_id)) is not None and replica.leads:
                scans = self._scans_of(region_id)
                scans.drop_expired_queries(now_ms)
                if len(scans.queries) < QUERIES_MAX:
                    self._inquire(replica, scans, lock.key, lock, effects, now_ms, is_live=True, read_ts=ts)
                    if lock.txn_size > SECONDARIES_MAX:
                        scans.queries[lock.start_ts, lock.primary].blocked_at = lock.key
        self._undecided.blocked.clear()

    def _inquire(
        self,
        replica: Replica,
        scans: _LockScans,
        key: bytes,
        lock: LockRecord | errors.KeyIsLocked,
        effects: Effects,
        now_ms: int,
        *,
        is_live: bool = False,
        read_ts: Ts = NO_TS,
    ) -> None:
        """Request the status of a lock's transaction. One request covers all locks of the transaction."""
        query = scans.queries.get((lock.start_ts, lock.primary))
        if query is not None:
            if len(query.locks) < RESOLVED_MAX:
                query.locks.setdefault(key, lock)
            return
        scans.queries[lock.start_ts, lock.primary] = _TxnQuery(now_ms + RETRY_MS, {key: lock})
        self.queries_sent += 1
        current_ts = Ts(0) if is_live else max(scans.old_ts, replica.proposals.max_known_ts)
        inquiry = StatusInquiry(
            store_id=self._store_id,
            region_id=replica.region_id,
            primary=lock.primary,
            start_ts=lock.start_ts,
            current_ts=current_ts,
            read_ts=read_ts,
        )
        frame = encode_txn_message(inquiry, GROUP_ZERO)
        ask_control_plane(frame, replica.region, self._store_id, scans.unanswered, effects)

    def _resolve(self, replica: Replica, status: TxnStatus, now_ms: int) -> None:
        """Propose to resolve the locks of a transaction whose outcome is known."""
        scans = self._scans.get(replica.region_id)
        if scans is None:
            return
        query = scans.queries.pop((status.start_ts, status.primary), None)
        scans.unanswered = 0
        if status.min_commit_ts:
            self._undecided.learn(status.start_ts, status.primary, status.min_commit_ts)
        if query is None or status.is_alive:
            return
        scans.has_backlog |= len(query.locks) > QUERIES_MAX
        # Continue the scan where a reader waits. A user with limited permissions resolves only the locks that it meets,
        # one in each round trip, until the scan arrives.
        if query.blocked_at and replica.region.covers(query.blocked_at):
            scans.expired_cursor = query.blocked_at
            scans.has_backlog = True
        # Clients must commit at or above the min_commit_ts of each of their locks. If a client has committed lower, the
        # lock is committed at its min_commit_ts. Otherwise the lock could never be resolved, and would stop garbage
        # collection in the whole cluster.
        by_commit_ts: dict[Ts, list[bytes]] = {}
        for key, lock in query.locks.items():
            if not replica.region.covers(key):
                continue  # a split has moved the key to another region, whose leader will find the lock
            commit_ts = max(status.commit_ts, lock.min_commit_ts) if status.commit_ts else Ts(0)
            by_commit_ts.setdefault(commit_ts, []).append(key)
        for commit_ts, keys in by_commit_ts.items():
            request = ResolveLockRequest(replica.region.epoch, status.start_ts, commit_ts, tuple(keys))
            if propose_command(replica, Kind.KV_RESOLVE_LOCK, request, now_ms):
                self._touch(replica)

    def receive(self, replica: Replica, message: StatusInquiry | TxnStatus, now_ms: int) -> bool:
        """Handle an inquiry of another region's leader, or the status of a transaction. Returns False if the
        message is ignored. The sender repeats an ignored inquiry."""
        if not replica.serves_reads or not replica.has_timestamp_floor:
            return False
        if isinstance(message, StatusInquiry):
            return self._check_status(replica, message, now_ms)
        self._resolve(replica, message, now_ms)
        return True

    def _check_status(self, replica: Replica, request: StatusInquiry, now_ms: int) -> bool:
        """Determine the status of a transaction whose primary key is in this region. Determining the status needs a
        log entry, because an expired transaction is rolled back."""
        if not request.primary or not request.start_ts or not replica.region.covers(request.primary):
            return False
        address = REPLY_ADDRESS.pack(b"G", request.store_id, request.region_id, request.start_ts) + request.primary
        if address in self.reply_addresses:
            return True
        command = CheckTxnStatusRequest(
            replica.region.epoch,
            request.primary,
            request.start_ts,
            request.read_ts,
            request.current_ts,
            rollback_if_not_exist=bool(request.current_ts),
        )
        if _meets_damage(replica, command):
            return False
        command = sparing_locks(command, replica, self._undecided, self._pinned, now_ms)
        if self._pinned.ends_lease(command):
            replica.proposals.note_read(command.current_ts)
        if not propose_command(replica, Kind.KV_CHECK_TXN_STATUS, command, now_ms, reply_address=address):
            return False
        self._touch(replica)
        self.reply_addresses.add(address)
        return True

    def send_replies(self, effects: Effects) -> None:
        """Send the results of `_check_status` to the leaders that asked for them."""
        # Use the order of the replies, because the order of a set of bytes differs between processes.
        for address in [address for address in effects.replies if address in self.reply_addresses]:
            self.reply_addresses.discard(address)
            _mark, store_id, region_id, start_ts = REPLY_ADDRESS.unpack_from(address)
            for frame in split(b"".join(effects.replies.pop(address))):
                status = status_in(frame, Ts(start_ts), address[REPLY_ADDRESS.size :])
                if status is None:
                    continue
                message = encode_txn_message(status, region_id)
                if store_id == self._store_id:
                    effects.local.append((TO_OWN_STORE, message))
                else:
                    effects.to_store(StoreId(store_id), message)


def status_in(frame: Frame, start_ts: Ts, primary: bytes) -> TxnStatus | None:
    """Extract the transaction's status from the result of a CheckTxnStatus request. Returns None if the result has no
    status, in which case the inquiry is repeated.

    If the transaction's lock on the primary key names another key as primary, the transaction counts as rolled back,
    because it has no commit record. Without this rule, two locks that name each other as primary would never be
    resolved. NoKV's own clients never leave such locks.

    A transaction that is too old to have a record counts as rolled back too. Its primary's region refuses it from now
    on, and a commit record is kept as long as a lock depends on it.
    """
    if frame.kind == Kind.OK:
        reply = _check_reply.decode(frame.body)
        is_alive = bool(reply.lock_ttl_ms)
        return TxnStatus(start_ts, primary, reply.commit_ts, is_alive, reply.min_commit_ts)
    detail = errors.decode_error(frame.body)
    names_other_primary = isinstance(detail, errors.KeyIsLocked) and detail.start_ts == start_ts
    if names_other_primary or isinstance(detail, errors.SnapshotTooOld):
        return TxnStatus(start_ts, primary, is_alive=False)
    is_undecided = isinstance(detail, errors.TxnNotFound | errors.KeyIsLocked)
    return TxnStatus(start_ts, primary, is_alive=True) if is_undecided else None
