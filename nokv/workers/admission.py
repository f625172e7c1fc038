"""Admission checks each client request before it costs much work or reaches a log.

An entry that cannot be applied would stop every replica of its region, and a client should not wait in a queue to learn
that its request cannot be served.

- Checks go from cheap to expensive: duplicate id, full queue, deadline, limits; then region, epoch, key
  range and data format; for writes also a full disk, a shutdown of the node and the write rate of the keys; finally
  timestamps, reserved keys and leadership. The refusal names the first check that fails. A refused request has changed
  nothing.
- A request that older nodes do not know is refused until the cluster has its data format (nokv.proto.formats).
- While the disk is full (`Loop._check_disk` in loop.py), a leader accepts only writes that lead to less data
  (nokv.access.draining), and refuses the others with DiskFull. A follower replies NotLeader. Half of the remaining free
  space is a reserve for the writes that clients declare to lead to less data. Deletes also take space at first, so they
  are refused when they would leave no space for garbage collection (compaction/policy.py). base/disk_reserve.py has the
  rule for the disks of followers, which keep a different reserve.
- The epoch in the request is compared with the applied description of the region. The epoch is checked again
  when the entry is applied (state_machine.py).
- The leader gets a timestamp from the oracle for the kinds in kv.STAMPED_KINDS (*stamped* requests), and for lookups
  that arrive without a timestamp. A small lookup needs no timestamp while no write is in progress. After such a lookup,
  the next commit waits for a new timestamp, even if its client has already taken a timestamp.
- A write is *prefetched* if its client has fetched the start_ts in advance. The write waits at the leader for a new
  timestamp (timestamps/write_timestamps.py). The next rule keeps later writes from passing it during this wait.
- A write never overtakes a blind prefetched write of the same connection and key. (A write is *blind* if it does not
  depend on the stored values.) The caller of the earlier write may have given up, and may be cleaning up with the later
  write. If the later write is blind too, it also waits for a new timestamp, which keeps the order. A prewrite or
  delete_range is bound to its start_ts, so the earlier write is refused instead.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from nokv.access.draining import Purpose, purpose_of, stored_pairs
from nokv.access.shares import LimitedUsers
from nokv.config import NodeConfig
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint
from nokv.mvcc.limits import LIMITS, Limits
from nokv.mvcc.validate import format_of, validate
from nokv.proto import errors
from nokv.proto.control import TransferLeaderReply, TransferLeaderRequest
from nokv.proto.errors import ServerIsBusy
from nokv.proto.formats import EXPIRY_FORMAT, FIRST_FORMAT, NEWEST_FORMAT
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, RegionId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.kv import (
    OVERTAKEN,
    PLAIN_KINDS,
    READ_KINDS,
    STAMPED_KINDS,
    BatchGetRequest,
    BatchRollbackRequest,
    ChangesRequest,
    CheckTxnStatusRequest,
    CommitRequest,
    DecidingRequest,
    DeleteRangeRequest,
    GcRequest,
    GetRequest,
    KvRequest,
    LookupRequest,
    PrewriteRequest,
    ReadMode,
    ReadRequest,
    ResolveLockRequest,
    SequenceRequest,
    TxnHeartbeatRequest,
    encode_request,
)
from nokv.proto.region import KEY_BYTES_MAX, Region
from nokv.proto.replication import memory
from nokv.workers.base.disk_reserve import DiskReserve
from nokv.workers.base.effects import Effects
from nokv.workers.base.meter import Meter
from nokv.workers.fairness.costs import SMALL_COST_MAX
from nokv.workers.fairness.reply_budget import Allowance, ReplyBudget
from nokv.workers.gc.lock_cleanup import sparing_large_commits
from nokv.workers.gc.old_versions import LARGE_BYTES, OldVersions
from nokv.workers.metrics.watchers import Watchers
from nokv.workers.replica.proposals import PendingWrite
from nokv.workers.replica.reads import PendingRead, StaleRead, reply_frame
from nokv.workers.replica.replica import Replica
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.undecided import UndecidedTxns
from nokv.workers.timestamps.issued_timestamps import IssuedTimestamps
from nokv.workers.timestamps.oracle_clock import OracleClock
from nokv.workers.timestamps.write_timestamps import WriteTimestamps
from nokv.workers.transactions.secondaries import Secondaries
from nokv.workers.transactions.user_locks import LOCK_LIFE_MS_MAX, UserLocks, above_earlier_reads
from nokv.workers.transactions.value_leases import GrantedLeases, HeldLeases
from nokv.workers.waiting.wait_queues import WaitQueues

ORACLE_WAIT_MS: Final = 50
"""Time after which a client should repeat a request whose timestamp the oracle must confirm first."""

SLOW_LINK_BYTES_PER_S: Final = 100 << 10
"""The slowest link between nodes that can carry large writes. The deadline of a large write is extended by the time
that the write needs on such a link. Without a longer deadline, the client would repeat a large write while its
entry is on the way, and each repetition would become another large entry."""

KEY_WORK_BYTES: Final = 128
"""In a request with several keys, each key adds this many bytes, besides its own length, towards the size limit of an
entry (limits.entry_batch_bytes). So an entry of 1 MiB combines at most 8,192 such keys, and takes about 100 ms to
apply."""

BEGINNINGS: Final = frozenset(NEEDS_COMMIT_TS - {DeleteRangeRequest})
"""Requests that begin a write. All other writes end transactions or clean up."""
ENDINGS: Final = frozenset({CommitRequest, BatchRollbackRequest, ResolveLockRequest, CheckTxnStatusRequest})
"""Requests that remove locks."""
KEY_READS: Final = frozenset({BatchGetRequest, LookupRequest})
"""Reads of several keys that are answered on arrival if they are small."""

_transfer_decoder: Final = msgspec.msgpack.Decoder(TransferLeaderRequest)


def mvcc_limits(config: NodeConfig) -> Limits:
    """The limits of requests, in the form that nokv.mvcc uses."""
    limits = config.limits
    batch_bytes = min(LIMITS.batch_get_bytes_max, config.node.buffer_bytes // 4)  # a reply is copied several times
    return Limits(
        key_bytes_max=limits.key_bytes_max,
        value_bytes_max=limits.value_bytes_max,
        txn_keys_max=limits.txn_keys_max,
        batch_keys_max=limits.batch_keys_max,
        txn_bytes_max=limits.txn_bytes_max,
        ttl_ms_max=min(limits.lock_ttl_ms_max, LIMITS.ttl_ms_max),
        batch_get_bytes_max=max(batch_bytes, limits.value_bytes_max + KEY_BYTES_MAX),
        scan_pairs_max=limits.scan_page_keys_max,
        scan_bytes_max=limits.scan_page_bytes,
    )


def _format_refusal(needed: int) -> errors.ErrorDetail:
    """The refusal of a request that needs a newer data format.

    Clients discover the formats up to 4 by trying a request, so they get FormatTooLow. They use a later format only
    after a node has announced it, so they are told to retry until this leader knows the format too.
    """
    if needed < EXPIRY_FORMAT:
        return errors.FormatTooLow(needed)
    return errors.ServerIsBusy(f"the region's leader waits for data format {needed}")


class Admission:
    """Checks client requests and gives them to the replicas that answer them."""

    def __init__(
        self,
        config: NodeConfig,
        limits: Limits,
        store_id: StoreId,
        replicas: Mapping[RegionId, Replica],
        meter: Meter,
        reserve: DiskReserve,
        wait_queues: WaitQueues,
        secondaries: Secondaries,
        held_leases: HeldLeases,
        granted_leases: GrantedLeases,
        timestamps: WriteTimestamps,
        issued: IssuedTimestamps,
        undecided: UndecidedTxns,
        users: LimitedUsers,
        replies: ReplyBudget,
        not_here: Callable[[RegionId], errors.ErrorDetail],
        read_at_once: Callable[[Replica, ReadRequest, int], object],
    ) -> None:
        """Connect admission to the other parts of the worker.

        Args:
            not_here: returns the refusal for a region without a replica in this worker.
            read_at_once: evaluates a read immediately, or returns None if the read must wait (RegionHost.read_at_once).
        """
        self._config = config
        self.limits = limits
        self._store_id: Final = store_id
        self._replicas: Final = replicas
        self.meter: Final = meter
        self._wait_queues: Final = wait_queues
        self._secondaries: Final = secondaries
        self._held_leases: Final = held_leases
        self._granted_leases: Final = granted_leases
        self._timestamps: Final = timestamps
        self._issued: Final = issued
        self._users: Final = users
        self._replies: Final = replies
        self._reserve: Final = reserve
        self._user_locks: Final = UserLocks(undecided)
        self._undecided: Final = undecided
        self._not_here: Final = not_here
        self._read_at_once: Final = read_at_once

        self._throttle = _throttle_of(config)
        self.free_bytes = -1  # the disk was not checked yet
        self.disk_full = False
        """Whether the disk is full.

        Other classes also set their `disk_full` flag for damaged files, but this class does not (see
        `Worker.set_disk`).
        """
        self.reusable_bytes = 0
        """Size of the free pages in the data file.

        These pages count towards the reserve of a full disk, so garbage collection refills the reserve.
        """
        self._kept_bytes = 0
        """The reserve of a full disk is used up when the free space has fallen to this size."""
        self._log_full = False
        self.refuses_deletes = False
        """Whether deletes are refused, because garbage collection needs the last free space of the disk to remove the
        keys that are already deleted."""
        self.degraded_disks: tuple[StoreId, ...] = ()
        """Stores with a slow or nearly full disk. Such a store would pass on any leadership that it receives
        (leader_eviction.py)."""
        self.is_shutting_down = False
        """Whether the node is shutting down (`Worker._drain`)."""
        self.wall_ms = 0
        self.oracle_clock: OracleClock | None = None
        """The estimate of the oracle's time, which limits the timestamps of requests. None unless access rights are
        enabled."""
        self.data_format = FIRST_FORMAT
        """The data format that the cluster is known to have."""

        self.watchers: Final = Watchers()
        self.old_versions: Final = OldVersions()

    def apply_settings(self, config: NodeConfig) -> None:
        """Use other settings from now on."""
        self._config, self._throttle = config, _throttle_of(config)

    def set_disk(self, *, free_bytes: int, full: bool, log_full: bool) -> None:
        """Use the result of a check of the disk."""
        self.free_bytes = free_bytes
        self.disk_full = full
        self._log_full = log_full
        self._kept_bytes = max(self._kept_bytes, free_bytes // 2) if full else 0

    def learn_format(self, data_format: int) -> None:
        """Accept the requests of this data format from now on.

        The format never decreases, although a restarted manifest may report a lower format.
        """
        self.data_format = max(self.data_format, data_format)

    def admit(
        self, address: bytes, frame: Frame, footprint: Footprint, effects: Effects, arrived_ms: int, now_ms: int
    ) -> Replica | None:
        """Give a read or write to its region's replica. Returns the replica, or None if the request has its answer."""
        meter = self.meter
        request = footprint.request
        kind = frame.kind
        waited_ms = now_ms - arrived_ms
        frame.deadline_ms -= waited_ms
        prefetched = kind in STAMPED_KINDS
        if prefetched and kind in PLAIN_KINDS:
            kind = PLAIN_KINDS[kind]
            frame = frame.with_kind(kind)  # replicas of older versions can apply only the plain kind
        meter.requests += 1
        waiting = (address, frame.request_id)
        if waiting in effects.pending:
            return self._refuse(address, frame, errors.DuplicateRequest(frame.request_id), effects)
        if len(effects.pending) >= self._config.limits.requests_waiting_max:
            return self._refuse(address, frame, errors.ServerIsBusy("requests_waiting_max"), effects)
        if not frame.deadline_ms:
            meter.expired += 1
            return self._refuse(address, frame, errors.DeadlineExceeded("arrival"), effects)
        invalid = validate(request, self.limits)
        if invalid is not None:
            meter.bad_input += 1
            return self._refuse(address, frame, invalid, effects)
        region_id = RegionId(frame.region_id)
        replica = self._replicas.get(region_id)
        if replica is None:
            return self._refuse(address, frame, self._not_here(region_id), effects)
        region = replica.machine.region
        is_unconfirmed = not prefetched and footprint.read_ts > self._issued.limit_ts
        detail: errors.ErrorDetail | None
        outcome: object = None
        if request.epoch != region.epoch:
            detail = errors.EpochNotMatch(region_id, (region, *self._split_off(replica)))
        elif not footprint.is_within(region.start, region.end):
            detail = errors.EpochNotMatch(region_id, (region,))
        elif self.data_format < NEWEST_FORMAT and (needed := format_of(kind, request)) > self.data_format:
            detail = _format_refusal(needed) if replica.leads else replica.not_leader()
        elif is_unconfirmed and replica.leads and self._awaits_oracle(address, kind, request):
            meter.requests -= 1  # the request is counted when it is admitted again
            self._issued.wait(address, self._users.at(address), frame, region, footprint.read_ts, effects, now_ms)
            return None
        elif kind in READ_KINDS:
            read: ReadRequest = request  # type: ignore[assignment]  # READ_KINDS decode to nothing else
            if type(read) is LookupRequest and read.stable:
                read = self._held_leases.for_lookup(replica, read, now_ms)
            detail = None if read.ts == LATEST else self._unissued("ts", read.ts, replica, effects, now_ms)
            if detail is None and (outcome := self._evaluate_small(address, read, footprint, replica, now_ms)) is None:
                detail = self._offer_read(address, frame, read, replica, effects, now_ms)
        else:
            detail = self._offer_write(address, frame, footprint, replica, effects, now_ms, prefetched)
        if detail is not None:
            return self._refuse(address, frame, detail, effects)
        calls = footprint.calls
        effects.pending[waiting] = (kind, meter.now_us - waited_ms * 1000, frame.trace, calls)
        meter.requests += calls - 1
        if kind in READ_KINDS:
            meter.reads += calls
            replica.traffic.reads += calls
        else:
            meter.writes += calls
            replica.traffic.writes += calls
        if outcome is None:
            return replica
        reply = reply_frame(outcome, frame.request_id, region_id)
        meter.lease_reads += 1
        size_bytes = len(reply)
        replica.traffic.bytes += size_bytes
        if size_bytes >= memory.LARGE_BYTES:
            self._replies.add_reply(address, size_bytes)
        effects.reply(address, frame.request_id, reply)
        return None

    # ---- checks ------------------------------------------------------------------------------------------------------

    def _accepted_purpose(self) -> Purpose:
        """Decide which writes a full disk still accepts, and return the highest accepted Purpose.

        `purpose_of` (nokv.access.draining) finds the Purpose of a write. Fewer writes are accepted as the space runs
        out, because a write that the log cannot store would block the scans and snapshots of its region.
        """
        if self.refuses_deletes or not self.free_bytes:
            return Purpose.ENDS
        has_reserve = not self._log_full and self.free_bytes + self.reusable_bytes > self._kept_bytes
        return Purpose.DRAINS if has_reserve else Purpose.REMOVES

    def _split_off(self, replica: Replica) -> list[Region]:
        """The regions with a replica in this worker that now have keys of this replica's region."""
        return [self._replicas[part].region for part in replica.split_off if part in self._replicas]

    def _offer_read(
        self, address: bytes, frame: Frame, read: ReadRequest, replica: Replica, effects: Effects, now_ms: int
    ) -> errors.ErrorDetail | None:
        if type(read) is LookupRequest and read.ts in (0, LATEST):
            return self._offer_unstamped(address, frame, read, replica, effects, now_ms)
        if self._reserve.is_exhausted and replica.leader and not replica.leads:
            # A follower with almost no disk space may ignore new entries (base/disk_reserve.py). The read could wait
            # for these entries in vain, so send the client to the leader.
            return replica.not_leader()
        if type(read) is ChangesRequest and read.ts != LATEST and replica.leads:
            self.watchers.note(address, read, now_ms)
        deadline_ms = now_ms + min(frame.deadline_ms, self._config.limits.read_timeout_ms)
        mode = read.mode if type(read) is GetRequest else ReadMode.LEASE
        if type(read) is GetRequest and read.max_staleness_ms and mode is ReadMode.FOLLOWER and read.ts == LATEST:
            return replica.offer_stale_read(StaleRead(address, frame.request_id, read, deadline_ms), now_ms)
        return replica.offer_read(PendingRead(address, frame.request_id, frame.kind, read, deadline_ms, mode), read.ts)

    def _evaluate_small(
        self, address: bytes, read: ReadRequest, footprint: Footprint, replica: Replica, now_ms: int
    ) -> object:
        """Evaluate a small read that need not wait (`./run bench --compare postgres`, `get` and `find`).

        Returns the outcome, or None if the read must be queued at its replica. Large reads wait until the writes of the
        pass are proposed.
        """
        if self._replies.is_used and self._replies.allowance(address) is not Allowance.ANYTHING:
            return None
        if type(read) is LookupRequest and read.ts in (0, LATEST):
            if not read.ts or not replica.is_quiet or self._timestamps.is_silent:
                return None
            outcome = self._read_at_once(replica, read, now_ms)
            replica.proposals.untimed_reads += outcome is not None
            return outcome
        if type(read) is GetRequest:
            is_eligible = read.mode is ReadMode.LEASE
        else:
            is_eligible = type(read) in KEY_READS and len(footprint.keys) + footprint.page <= SMALL_COST_MAX
        return self._read_at_once(replica, read, now_ms) if is_eligible else None

    def _offer_unstamped(
        self, address: bytes, frame: Frame, lookup: LookupRequest, replica: Replica, effects: Effects, now_ms: int
    ) -> errors.ErrorDetail | None:
        deadline_ms = now_ms + min(frame.deadline_ms, self._config.limits.read_timeout_ms)
        read = PendingRead(address, frame.request_id, frame.kind, lookup, deadline_ms)
        refusal = self._timestamps.refusal(replica, effects, now_ms) or replica.offer_unstamped(read)
        if refusal is None:
            self._timestamps.waiting[replica.region_id] = replica
        return refusal

    def _offer_write(
        self,
        address: bytes,
        frame: Frame,
        footprint: Footprint,
        replica: Replica,
        effects: Effects,
        now_ms: int,
        prefetched: bool,
    ) -> errors.ErrorDetail | None:
        """Check a write and give it to its replica. Returns the refusal, or None if the replica has accepted it."""
        request = footprint.request
        start_ts = footprint.read_ts
        large: Sequence[tuple[bytes, bytes]] = ()
        if frame.end - frame.start > LARGE_BYTES and replica.leads:
            large = [pair for pair in stored_pairs(request) if len(pair[1]) >= LARGE_BYTES]
        if refusal := self._write_refusal(frame, footprint, large, replica, effects, now_ms):
            return refusal
        user_clock = self.oracle_clock if self.oracle_clock and self._users.at(address) else None
        if user_clock and replica.leads and (too_long := self._user_locks.refusal(request, user_clock.time_ms(now_ms))):
            return too_long
        if prefetched and (silent := self._timestamps.refusal(replica, effects, now_ms)):
            return silent
        queues = self._wait_queues
        if queues.regions and (reserved := queues.admit(address, frame, footprint, now_ms, prefetched=prefetched)):
            return reserved
        send_ms = (frame.end - frame.start) // SLOW_LINK_BYTES_PER_S * 1000
        deadline_ms = now_ms + min(frame.deadline_ms, self._config.limits.command_timeout_ms + send_ms)
        write = PendingWrite(address, frame.request_id, deadline_ms, frame.whole, start_ts)
        write.assign_ts = type(request) in NEEDS_COMMIT_TS
        write.observes = footprint.observes
        write.refreshes = footprint.refreshes
        write.work_bytes = footprint.work * KEY_WORK_BYTES if footprint.work > 1 else 0
        write.is_awaited = type(request) in ENDINGS or (bool(queues.regions) and queues.has_queued(address, frame))
        overtaken: list[PendingWrite] = []
        if not prefetched and write.observes and (earlier := replica.proposals.prefetched_of(address)):
            overtaken = list(overwritten_by(footprint, earlier))
        is_stamped = prefetched or self._needs_stamp(write, footprint, replica, is_from_user=user_clock is not None)
        if is_stamped:
            write.prefetched = True
            write.keys = () if write.observes and footprint.has_snapshot else footprint.keys
        if user_clock and isinstance(request, PrewriteRequest):
            write.frame = above_earlier_reads(frame, request, self._issued.limit_ts, user_clock.time_ms(now_ms))
        if type(request) is SequenceRequest and request.claim is not None:
            assert isinstance(replica.machine, RegionStateMachine)
            write.complete = partial(_with_free_items, replica.machine, frame, request)
        elif type(request) is CheckTxnStatusRequest:
            body = encode_body(sparing_large_commits(request, replica, self._undecided, now_ms))
            write.frame = encode(frame.kind, frame.request_id, frame.region_id, body)
        elif isinstance(request, DecidingRequest) and request.secondaries:
            write.on_success = partial(self._secondaries.announce, request)
        if self._granted_leases.grants:
            self._granted_leases.note_write(write, footprint, now_ms)
        if self._held_leases.waiting:
            self._held_leases.refuse_overtaken(address, footprint)
        if (refusal := replica.offer_write(write)) is not None:
            queues.note_refused(address, frame)
            return refusal
        if large:
            self.old_versions.add(large, replica.region_id, max(start_ts, replica.proposals.max_known_ts))
        if is_stamped:
            self._timestamps.waiting[replica.region_id] = replica
        if overtaken:
            replica.refuse_writes(overtaken, ServerIsBusy(OVERTAKEN), effects)
        return None

    def _write_refusal(
        self,
        frame: Frame,
        footprint: Footprint,
        large: Sequence[tuple[bytes, bytes]],
        replica: Replica,
        effects: Effects,
        now_ms: int,
    ) -> errors.ErrorDetail | None:
        """Check the disk space, the state of the node, the throttle and the timestamps of a write.

        `large` has the write's pairs with large values. With `frame.drains`, the client declares that the write leads
        to less data, so the write may use the reserve of a full disk (nokv.access.draining).
        """
        request = footprint.request
        start_ts = footprint.read_ts
        commit_ts = footprint.commit_ts
        if type(request) is GcRequest and not self._config.gc.by_clients:
            return errors.InvalidArgument("kind", "gc.by_clients is off, so clients cannot request garbage collection")
        if self.disk_full and purpose_of(request, drains=frame.drains) > self._accepted_purpose():
            if not replica.leads:
                return replica.not_leader()
            return errors.DiskFull(self._store_id, self.free_bytes, self._config.storage.free_bytes_resume)
        if self._reserve.stores and replica.leads and not self.disk_full:
            # This disk has space, but a commit may need a follower whose disk is exhausted (base/disk_reserve.py).
            lack = self._reserve.refusal(replica.region)
            if lack is not None and purpose_of(request, drains=frame.drains) is Purpose.ADDS:
                return lack
        if self.is_shutting_down and replica.leads and len(replica.region.peers) > 1:
            return errors.ShuttingDown(self._store_id)
        if large:
            needed_bytes = self._config.storage.free_bytes_resume
            is_guarded = self._config.limits.guard_old_versions and not frame.drains
            is_scarce = is_guarded and 0 <= self.free_bytes < 2 * needed_bytes
            if is_scarce and (wasteful := self.old_versions.refusal(large, self.free_bytes - needed_bytes)):
                return wasteful
        throttle = self._throttle
        if throttle and type(request) in BEGINNINGS and (busy := throttle.refusal(footprint.keys, now_ms)):
            self.meter.throttled += 1
            return busy
        if start_ts and (detail := self._unissued("start_ts", start_ts, replica, effects, now_ms)):
            return detail
        if commit_ts > start_ts and (detail := self._unissued("commit_ts", commit_ts, replica, effects, now_ms)):
            return detail
        if self.oracle_clock is not None and (detail := self._lives_too_long(request, replica, effects, now_ms)):
            return detail
        return None

    def _needs_stamp(self, write: PendingWrite, footprint: Footprint, replica: Replica, *, is_from_user: bool) -> bool:
        """Whether a write must wait for a new timestamp from the oracle, although its client has not asked for one
        (timestamps/write_timestamps.py)."""
        proposals = replica.proposals
        earlier = () if write.observes else proposals.prefetched_of(write.address)
        if earlier and next(overwritten_by(footprint, earlier), None) is not None:
            return True  # otherwise it would overtake a waiting write of the same client and key
        is_prewrite = isinstance(footprint.request, PrewriteRequest)
        if write.assign_ts and proposals.must_stamp:
            # An earlier lookup was answered without a timestamp, and this write must commit above the `issued_ts` in
            # that reply. A new timestamp ensures this order. If the write cannot get a new timestamp, record a read
            # instead, because a write always commits above all recorded reads.
            if not is_prewrite and not self._timestamps.is_silent:
                return True
            proposals.note_read(self._issued.passed_ts())
        # A user with limited rights may have made up the start timestamp. If the oracle has not confirmed it yet, the
        # write waits for a new timestamp, against which its start timestamp is checked.
        return is_from_user and not is_prewrite and footprint.read_ts > self._issued.limit_ts

    def _awaits_oracle(self, address: bytes, kind: int, request: KvRequest) -> bool:
        """Whether a request must wait until the oracle has confirmed its timestamp (issued_timestamps.py).

        A write reads at its start_ts, so the writes of users with limited rights are checked too. If possible, such a
        write waits for a new timestamp instead of a confirmation. The new timestamp also proves that start_ts was
        issued, and keeps the order of writes. With `gc.by_clients`, the reads of other clients are not checked, because
        a test chooses safe points in the future and must read above them.
        """
        if not self._users.at(address):
            return kind in READ_KINDS and not self._config.gc.by_clients
        return kind in READ_KINDS or isinstance(request, PrewriteRequest) or self._timestamps.is_silent

    def _unissued(
        self, field: str, ts: Ts, replica: Replica, effects: Effects, now_ms: int
    ) -> errors.InvalidArgument | errors.ServerIsBusy | None:
        """Refuse a timestamp that the oracle cannot have issued.

        The clock of this node may be wrong. So if a timestamp is far ahead of that clock, the leader first asks the
        oracle and tells the client to retry. The timestamp is refused as invalid only after the oracle has replied.
        """
        ahead_ms_max = self._config.limits.ts_ahead_ms_max
        ahead_ms = physical_ms(ts) - ahead_ms_max
        if ahead_ms <= self.wall_ms or ahead_ms <= physical_ms(replica.proposals.max_known_ts) or not replica.leads:
            if self.oracle_clock is None or not self.oracle_clock.is_ahead(ts, now_ms) or not replica.leads:
                return None
            replica.timestamp_floor.ask(replica.term, replica.region, effects)
            return errors.ServerIsBusy(f"timestamp {ts} is ahead of the oracle's last known time", 1)
        if replica.timestamp_floor.future_check.is_refuted(ts, now_ms):
            return errors.InvalidArgument(field, f"{ts} lies more than {ahead_ms_max} ms ahead of the oracle")
        replica.timestamp_floor.ask(replica.term, replica.region, effects)
        return errors.ServerIsBusy(f"timestamp {ts} is ahead of this node's clock: asking the oracle", ORACLE_WAIT_MS)

    def _lives_too_long(
        self, request: KvRequest, replica: Replica, effects: Effects, now_ms: int
    ) -> errors.ServerIsBusy | None:
        """Refuse a lock that would delay the reads and backups of other users for long after its client has gone. The
        expiry may only seem too late because this node's clock is behind. So the leader asks the oracle for the time,
        and the client may try again."""
        if isinstance(request, PrewriteRequest):
            expiry_ms = physical_ms(request.start_ts) + request.lock_ttl_ms
        elif isinstance(request, TxnHeartbeatRequest):
            expiry_ms = physical_ms(request.start_ts) + request.advise_ttl_ms
        else:
            return None
        assert self.oracle_clock is not None
        if not replica.leads or not self.oracle_clock.is_ahead(ts_of(max(0, expiry_ms - LOCK_LIFE_MS_MAX)), now_ms):
            return None
        replica.timestamp_floor.ask(replica.term, replica.region, effects)
        text = f"the lock would live for more than {LOCK_LIFE_MS_MAX} ms without a heartbeat"
        return errors.ServerIsBusy(text, ORACLE_WAIT_MS)

    def transfer_leader(self, address: bytes, frame: Frame, effects: Effects) -> Replica | None:
        """Begin to transfer a region's leadership. Returns the replica, or None if the request was refused."""
        self.meter.requests += 1
        if not frame.deadline_ms:
            self.meter.expired += 1
            return self._refuse(address, frame, errors.DeadlineExceeded("arrival"), effects)
        replica = self._replicas.get(RegionId(frame.region_id))
        if replica is None:
            return self._refuse(address, frame, self._not_here(RegionId(frame.region_id)), effects)
        try:
            request = _transfer_decoder.decode(frame.body)
        except DECODE_ERRORS as error:
            return self._refuse(address, frame, errors.MalformedFrame(str(error)), effects)
        detail: errors.ErrorDetail | None
        if request.to_store in self.degraded_disks and self._store_id not in self.degraded_disks:
            reason = (
                f"the disk of store {request.to_store} is nearly full or slow, its files are damaged, or its network "
                "loses packets, so the leadership would move away again"
            )
            detail = errors.InvalidArgument("to_store", reason)
        else:
            detail = replica.transfer_leader(request.to_store)
        if detail is not None:
            return self._refuse(address, frame, detail, effects)
        body = encode_body(TransferLeaderReply())
        effects.reply_untracked(address, encode(Kind.OK, frame.request_id, frame.region_id, body))
        return replica

    def refuse(self, address: bytes, frame: Frame, detail: errors.ErrorDetail, effects: Effects) -> None:
        """Count and answer a request that does not reach `admit`."""
        self.meter.requests += 1
        self._refuse(address, frame, detail, effects)

    def _refuse(self, address: bytes, frame: Frame, detail: errors.ErrorDetail, effects: Effects) -> Replica | None:
        """Send a refusal. Returns None, so that the caller can return the result of this function."""
        self.meter.refused(PLAIN_KINDS.get(frame.kind, frame.kind), errors.tag_of(detail))
        effects.reply_untracked(
            address, encode(Kind.ERROR, frame.request_id, frame.region_id, errors.encode_error(detail))
        )
        return None


def _with_free_items(
    machine: RegionStateMachine, frame: Frame, claim: SequenceRequest, ts: Ts, taken: dict[bytes, bytes]
) -> bytes:
    return encode(
        frame.kind, frame.request_id, frame.region_id, encode_request(machine.with_free_items(claim, ts, taken))
    )


def overwritten_by(later: Footprint, writes: Sequence[PendingWrite]) -> Iterator[PendingWrite]:
    """Return the waiting prefetched writes that have a key which a later request also writes."""
    request = later.request
    if isinstance(request, DeleteRangeRequest):
        start, end = request.start, request.end
        return (write for write in writes if any(start <= key and (not end or key < end) for key in write.keys))
    if type(request) not in BEGINNINGS:
        return iter(())
    keys = set(later.keys)
    return (write for write in writes if not keys.isdisjoint(write.keys))


SECOND_MS: Final = 1000
KEYS_MAX: Final = 65_536
"""Maximum number of keys that are counted in a second. Further keys would not be throttled, but a worker cannot write
that many in a second."""


def _throttle_of(config: NodeConfig) -> "KeyThrottle | None":
    writes_per_s_max = config.limits.key_writes_per_s_max
    return KeyThrottle(writes_per_s_max) if writes_per_s_max else None


class KeyThrottle:
    """Limits how often one key is written per second (`limits.key_writes_per_s_max`, off by default).

    All writes of a key follow each other in the log of one region, so a program that hammers one key slows down the
    whole region, and no split helps. Only requests that begin a write are counted and refused, never those that end a
    transaction.
    """

    def __init__(self, writes_per_s_max: int) -> None:
        assert writes_per_s_max > 0
        self._max: Final = writes_per_s_max

        self._counts: dict[bytes, int] = {}
        self._ends_ms = 0

    def refusal(self, keys: Sequence[bytes], now_ms: int) -> ServerIsBusy | None:
        """Count a write of these keys, or return the refusal if one of them has reached its limit."""
        if now_ms >= self._ends_ms:
            self._counts = {}
            self._ends_ms = now_ms + SECOND_MS
        counts = self._counts
        for key in keys:
            if counts.get(key, 0) >= self._max:
                return ServerIsBusy("limits.key_writes_per_s_max", self._ends_ms - now_ms, key)
        if len(counts) < KEYS_MAX:
            for key in keys:
                counts[key] = counts.get(key, 0) + 1
        return None
