"""Admission checks each client request before it costs much work or reaches a log.

An entry that cannot be applied would stop every replica of its region, and a client should not wait in a queue to learn
that its request cannot be served.

- Checks go from cheap to expensive: `_request_refusal` has the checks of all requests, and `_write_refusal` the further
  checks of a write. The replica finally checks its leadership. The refusal names the first check that fails. A refused
  request has changed nothing.
- The rules for disk space, timestamps and contended keys are in policies/.
- Below SERVING_FORMAT, a worker serves only reads, and the writes that resolve locks (nokv.proto.formats).
- Clients before 0.10 do not know all stored forms, and can destroy the values that they read and write back. They name
  no version, but their lookups and scans lack fields, so these reads are refused.
- The epoch in the request is compared with the applied description of the region. The epoch is checked again
  when the entry is applied (state_machine.py).
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import astuple

from nokv.access.draining import stored_pairs
from nokv.config import NodeConfig
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint
from nokv.mvcc.limits import LIMITS, Limits
from nokv.mvcc.validate import validate
from nokv.proto import errors
from nokv.proto.control import TransferLeaderReply, TransferLeaderRequest
from nokv.proto.coordination import CoordinatedRequest
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import DECODE_ERRORS, HEADER_BYTES, Frame, Kind, encode, encode_body
from nokv.proto.ids import LATEST, RegionId, StoreId, Ts
from nokv.proto.kv import (
    PLAIN_KINDS,
    READ_KINDS,
    STAMPED_KINDS,
    BatchGetRequest,
    ChangesRequest,
    CheckedScan,
    CheckTxnStatusRequest,
    DecidingRequest,
    GcRequest,
    GetRequest,
    KvRequest,
    LookupRequest,
    PrewriteRequest,
    ReadMode,
    ReadRequest,
    ScanRequest,
    SequenceRequest,
    encode_request,
)
from nokv.proto.region import KEY_BYTES_MAX, Region
from nokv.proto.replication import memory
from nokv.proto.stats import Problem
from nokv.workers.base.pending_request import PendingRequest
from nokv.workers.fairness.costs import SMALL_COST_MAX
from nokv.workers.fairness.reply_budget import Allowance
from nokv.workers.gc.lock_cleanup import sparing_locks
from nokv.workers.gc.old_versions import LARGE_BYTES
from nokv.workers.leader_eviction import degraded_successor
from nokv.workers.metrics.watchers import Watchers
from nokv.workers.policies.contention import ContentionPolicy
from nokv.workers.policies.incoming_write import IncomingWrite
from nokv.workers.policies.space import SpacePolicy
from nokv.workers.policies.timestamps import TimestampPolicy
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.proposals import PendingWrite
from nokv.workers.replica.reads import PendingRead, StaleRead, reply_frame
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.requests import refuse
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.transactions.coordinator import Coordinator
from nokv.workers.transactions.secondaries import Secondaries
from nokv.workers.transactions.value_leases import HeldLeases

SLOW_LINK_BYTES_PER_S: Final = 100 << 10
"""The slowest link between nodes that can carry large writes. The deadline of a large write is extended by the time
that the write needs on such a link. Without a longer deadline, the client would repeat a large write while its
entry is on the way, and each repetition would become another large entry."""

KEY_WORK_BYTES: Final = 128
"""In a request with several keys, each key adds this many bytes, besides its own length, towards the size limit of an
entry (limits.entry_batch_bytes). So an entry of 1 MiB combines at most 8,192 such keys, and takes about 100 ms to
apply."""

KEY_READS: Final = frozenset({BatchGetRequest, LookupRequest})
"""Reads of several keys that are answered on arrival if they are small."""

KINDS_OF_READERS: Final = READ_KINDS | {Kind.KV_CHECK_TXN_STATUS, Kind.KV_RESOLVE_LOCK, Kind.KV_BATCH_ROLLBACK}
"""The reads, and the writes that resolve the locks which a read meets. All data formats have these writes."""

FIELDS_MIN: Final[dict[int, int]] = {Kind.KV_LOOKUP: 11, Kind.KV_SCAN: 10}
"""The number of fields that clients of 0.10 send in these requests."""
FIXARRAY: Final = 0x90
"""MessagePack adds this value to the length of a short array, and begins the array with the sum."""
OUTDATED_CLIENT: Final = errors.InvalidArgument(
    "client", "this client or Redis gateway could damage data that it does not know; upgrade it to NoKV 0.10 or later"
)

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


def _format_refusal(problem: Problem | None) -> errors.ErrorDetail:
    """The refusal of a write below SERVING_FORMAT. Clients repeat the write, because the format rises by itself."""
    if problem is None:
        return errors.ServerIsBusy(f"the region's leader waits for data format {SERVING_FORMAT}")
    return errors.ServerIsBusy(f"{problem.cause}; {problem.remedy}")


class Admission:
    """Checks client requests and gives them to the replicas that answer them. Times are monotonic milliseconds."""

    def __init__(
        self,
        *,
        host: RegionHost,
        space: SpacePolicy,
        timestamps: TimestampPolicy,
        contention: ContentionPolicy,
        held_leases: HeldLeases,
        secondaries: Secondaries,
        coordinator: Coordinator,
        watchers: Watchers,
    ) -> None:
        self._host: Final = host
        self._space: Final = space
        self._timestamps: Final = timestamps
        self._contention: Final = contention
        self._held_leases: Final = held_leases
        self._secondaries: Final = secondaries
        self._coordinator: Final = coordinator
        self._watchers: Final = watchers
        self._state: Final = host.state
        self._meter: Final = host.meter
        self._store_id: Final = StoreId(host.config.node.store_id)

    def admit(self, address: bytes, frame: Frame, footprint: Footprint, arrived_ms: int, now_ms: int) -> None:
        """Give a read or write to its region's replica, or answer it."""
        if frame.kind == Kind.KV_LEASED_WRITE:
            self._held_leases.for_write(address, frame, footprint, arrived_ms, now_ms)
            return

        waited_ms = now_ms - arrived_ms
        frame.deadline_ms -= waited_ms
        is_stamped = frame.kind in STAMPED_KINDS
        if is_stamped and frame.kind in PLAIN_KINDS:
            frame = frame.with_kind(PLAIN_KINDS[frame.kind])  # the log has only plain kinds
        if type(footprint.request) is ScanRequest and frame.has_low_priority:
            footprint.request = CheckedScan(*astuple(footprint.request))

        replica = self._host.replicas.get(RegionId(frame.region_id))
        refusal = self._request_refusal(address, frame, footprint, replica)
        if refusal is not None:
            self.refuse(address, frame, refusal)
            return
        assert replica is not None

        is_unconfirmed = not is_stamped and footprint.read_ts > self._host.issued.limit_ts
        if is_unconfirmed and self._timestamps.defer_until_confirmed(address, frame, footprint, replica, now_ms):
            return  # the request is admitted again after the confirmation

        arrived_us = self._meter.now_us - waited_ms * 1000
        if frame.kind in READ_KINDS:
            refusal = self._admit_read(address, frame, footprint, replica, arrived_us, now_ms)
        else:
            may_be_large = frame.end - frame.start > LARGE_BYTES and replica.leads
            large_pairs = _large_pairs(footprint.request) if may_be_large else ()
            write = IncomingWrite(address, frame, footprint, replica, is_stamped, large_pairs, now_ms)
            refusal = self._write_refusal(write) or self._admit_write(write, arrived_us)
        if refusal is not None:
            self.refuse(address, frame, refusal)

    def admit_coordinated(
        self, address: bytes, frame: Frame, request: CoordinatedRequest, arrived_ms: int, now_ms: int
    ) -> None:
        """Give a commit over several regions to the coordinator, or refuse it. Its parts are admitted one by one."""
        waited_ms = now_ms - arrived_ms
        frame.deadline_ms -= waited_ms
        replica = self._host.replicas.get(RegionId(frame.region_id))
        primary = tuple([mutation.key for mutation in request.mutations[:1]])
        refusal = self._request_refusal(address, frame, Footprint(request, primary), replica)
        if refusal is None:
            assert replica is not None
            refusal = self._coordinator_refusal(replica, now_ms) or self._coordinator.refusal(address, request)
        if refusal is not None:
            self.refuse(address, frame, refusal)
            return

        assert replica is not None
        arrived_us = self._meter.now_us - waited_ms * 1000
        self._host.pending[address, frame.request_id] = PendingRequest(frame.kind, arrived_us, frame.trace, 1)
        self._meter.requests += 1
        self._coordinator.begin(address, frame, request, replica, arrived_ms, now_ms)

    def _coordinator_refusal(self, replica: Replica, now_ms: int) -> errors.ErrorDetail | None:
        if not replica.leads:
            return replica.not_leader()
        if self._state.is_shutting_down and len(replica.region.peers) > 1:
            return errors.ShuttingDown(self._store_id)
        return self._timestamps.silent_oracle_refusal(replica, now_ms)

    def refuse(self, address: bytes, frame: Frame, detail: errors.ErrorDetail) -> None:
        """Count and answer a request that is not admitted."""
        self._meter.requests += 1
        self._meter.refused(PLAIN_KINDS.get(frame.kind, frame.kind), errors.tag_of(detail))
        refuse(address, frame, detail, self._host.effects)

    # ---- all requests ------------------------------------------------------------------------------------------------

    def _request_refusal(
        self, address: bytes, frame: Frame, footprint: Footprint, replica: Replica | None
    ) -> errors.ErrorDetail | None:
        host = self._host
        request = footprint.request
        region_id = RegionId(frame.region_id)

        if (address, frame.request_id) in host.pending:
            return errors.DuplicateRequest(frame.request_id)
        if len(host.pending) >= host.config.limits.requests_waiting_max:
            return errors.ServerIsBusy("requests_waiting_max")
        if not frame.deadline_ms:
            self._meter.expired += 1
            return errors.DeadlineExceeded("arrival")
        if frame.kind in FIELDS_MIN and frame.message[frame.start + HEADER_BYTES] < FIXARRAY + FIELDS_MIN[frame.kind]:
            return OUTDATED_CLIENT
        if (invalid := validate(request, host.limits)) is not None:
            self._meter.bad_input += 1
            return invalid

        if replica is None:
            return host.changes.refusal_for_missing(region_id)
        region = replica.machine.region
        if request.epoch != region.epoch:
            return errors.EpochNotMatch(region_id, (region, *self._split_off(replica)))
        if not footprint.is_within(region.start, region.end):
            return errors.EpochNotMatch(region_id, (region,))

        if self._state.data_format < SERVING_FORMAT and frame.kind not in KINDS_OF_READERS:
            return _format_refusal(self._state.format_problem) if replica.leads else replica.not_leader()
        return replica.damage_refusal(footprint) if self._state.findings.is_damaged else None

    def _split_off(self, replica: Replica) -> list[Region]:
        """The regions with a replica in this worker that now have keys of this replica's region."""
        replicas = self._host.replicas
        return [replicas[part].region for part in replica.split_off if part in replicas]

    # ---- reads -------------------------------------------------------------------------------------------------------

    def _admit_read(
        self, address: bytes, frame: Frame, footprint: Footprint, replica: Replica, arrived_us: int, now_ms: int
    ) -> errors.ErrorDetail | None:
        """Answer a read at once, or queue it at its replica. Returns the refusal, or None."""
        host = self._host
        read: ReadRequest = footprint.request  # type: ignore[assignment]  # READ_KINDS decode to nothing else
        if type(read) is LookupRequest and read.stable:
            read = self._held_leases.for_lookup(replica, read, now_ms)
        if read.ts != LATEST and (refusal := self._timestamps.future_refusal("ts", read.ts, replica, now_ms)):
            return refusal

        outcome = self._evaluate_small(address, read, footprint, replica, now_ms)
        if outcome is None and (refusal := self._offer_read(address, frame, read, replica, now_ms)):
            return refusal

        calls = footprint.calls
        host.pending[address, frame.request_id] = PendingRequest(frame.kind, arrived_us, frame.trace, calls)
        self._meter.requests += calls
        self._meter.reads += calls
        replica.traffic.reads += calls
        if outcome is None:
            host.touch(replica)
            return None

        reply = reply_frame(outcome, frame.request_id, replica.region_id)
        size_bytes = len(reply)
        self._meter.lease_reads += 1
        replica.traffic.bytes += size_bytes
        if size_bytes >= memory.LARGE_BYTES:
            host.replies.add_reply(address, size_bytes)
        host.effects.reply(address, frame.request_id, reply)
        return None

    def _evaluate_small(
        self, address: bytes, read: ReadRequest, footprint: Footprint, replica: Replica, now_ms: int
    ) -> object:
        """Evaluate a small read that need not wait (`./run bench --compare postgres`, `get` and `find`).

        Returns the outcome, or None if the read must be queued at its replica. Large reads wait until the writes of the
        pass are proposed.
        """
        host = self._host
        if host.replies.is_used and host.replies.allowance(address) is not Allowance.ANYTHING:
            return None

        if type(read) is LookupRequest and read.ts in (0, LATEST):
            if not read.ts or not replica.is_quiet or host.write_timestamps.is_silent:
                return None
            outcome = host.read_at_once(replica, read, now_ms)
            replica.proposals.untimed_reads += outcome is not None
            return outcome

        if type(read) is GetRequest:
            is_eligible = read.mode is ReadMode.LEASE
        else:
            is_eligible = type(read) in KEY_READS and len(footprint.keys) + footprint.page <= SMALL_COST_MAX
        return host.read_at_once(replica, read, now_ms) if is_eligible else None

    def _offer_read(
        self, address: bytes, frame: Frame, read: ReadRequest, replica: Replica, now_ms: int
    ) -> errors.ErrorDetail | None:
        deadline_ms = now_ms + min(frame.deadline_ms, self._host.config.limits.read_timeout_ms)
        if type(read) is LookupRequest and read.ts in (0, LATEST):
            lookup = PendingRead(address, frame.request_id, frame.kind, read, deadline_ms)
            return self._offer_unstamped(lookup, replica, now_ms)

        if self._state.is_disk_exhausted and replica.leader and not replica.leads:
            # A follower with almost no disk space may ignore new entries (base/disk_reserve.py). The read could wait
            # for these entries in vain, so send the client to the leader.
            return replica.not_leader()
        if type(read) is ChangesRequest and read.ts != LATEST and replica.leads:
            self._watchers.note(address, read, now_ms)

        mode = read.mode if type(read) is GetRequest else ReadMode.LEASE
        if type(read) is GetRequest and read.max_staleness_ms and mode is ReadMode.FOLLOWER and read.ts == LATEST:
            return replica.offer_stale_read(StaleRead(address, frame.request_id, read, deadline_ms), now_ms)
        return replica.offer_read(PendingRead(address, frame.request_id, frame.kind, read, deadline_ms, mode), read.ts)

    def _offer_unstamped(self, lookup: PendingRead, replica: Replica, now_ms: int) -> errors.ErrorDetail | None:
        refusal = self._timestamps.silent_oracle_refusal(replica, now_ms) or replica.offer_unstamped(lookup)
        if refusal is None:
            self._timestamps.request_timestamps(replica)
        return refusal

    # ---- writes ------------------------------------------------------------------------------------------------------

    def _write_refusal(self, write: IncomingWrite) -> errors.ErrorDetail | None:
        replica = write.replica
        if type(write.footprint.request) is GcRequest and not self._host.config.gc.by_clients:
            return errors.InvalidArgument("kind", "gc.by_clients is off, so clients cannot request garbage collection")
        if refusal := self._space.full_disk_refusal(write):
            return refusal
        if self._state.is_shutting_down and replica.leads and len(replica.region.peers) > 1:
            return errors.ShuttingDown(self._store_id)
        if write.large_pairs and (refusal := self._space.old_versions_refusal(write)):
            return refusal
        return (
            self._contention.throttle_refusal(write)
            or self._timestamps.write_refusal(write)
            or self._contention.reservation_refusal(write)
        )

    def _admit_write(self, write: IncomingWrite, arrived_us: int) -> errors.ErrorDetail | None:
        """Give a checked write to its replica. Returns the replica's refusal, or None."""
        frame = write.frame
        replica = write.replica
        pending = self._prepare_proposal(write)
        if refusal := self._contention.offer_in_order(write, pending):
            return refusal

        if write.large_pairs:
            self._space.count_old_versions(write)
        if pending.stamped:
            self._timestamps.request_timestamps(replica)

        calls = write.footprint.calls
        self._host.pending[write.address, frame.request_id] = PendingRequest(frame.kind, arrived_us, frame.trace, calls)
        self._meter.requests += calls
        self._meter.writes += calls
        replica.traffic.writes += calls
        if replica.proposals.gathered or replica.hibernating:
            self._host.touch(replica)  # otherwise the replica has nothing to do until the write's timestamp arrives
        return None

    def _prepare_proposal(self, write: IncomingWrite) -> PendingWrite:
        frame = write.frame
        footprint = write.footprint
        request = footprint.request

        send_ms = (frame.end - frame.start) // SLOW_LINK_BYTES_PER_S * 1000
        timeout_ms = min(frame.deadline_ms, self._host.config.limits.command_timeout_ms + send_ms)
        awaits_timestamp = (
            write.is_stamped
            or self._contention.must_queue_behind_own_write(write)
            or self._timestamps.needs_new_timestamp(write)
        )
        reads_snapshot = footprint.observes and footprint.has_snapshot

        if isinstance(request, PrewriteRequest):
            command = self._timestamps.prewrite_command(write, request)
        elif type(request) is CheckTxnStatusRequest:
            check = sparing_locks(request, write.replica, self._host.undecided, self._host.pinned_locks, write.now_ms)
            command = encode(frame.kind, frame.request_id, frame.region_id, encode_body(check))
            # The check counts as a read at a new timestamp, because a client may have made up its `current_ts`.
            awaits_timestamp |= self._host.pinned_locks.ends_lease(check)
        else:
            command = frame.whole

        choose_items = None
        if type(request) is SequenceRequest and request.claim is not None:
            choose_items = partial(_with_free_items, write.replica, frame, request)
        on_success = self._contention.pause_lease_renewals(write)
        if isinstance(request, DecidingRequest) and request.secondaries:
            on_success = partial(self._secondaries.announce, request)

        return PendingWrite(
            address=write.address,
            request_id=frame.request_id,
            deadline_ms=write.now_ms + timeout_ms,
            frame=command,
            start_ts=footprint.read_ts,
            assign_ts=type(request) in NEEDS_COMMIT_TS,
            observes=footprint.observes,
            refreshes=footprint.refreshes,
            stamped=awaits_timestamp,
            keys=footprint.keys if awaits_timestamp and not reads_snapshot else (),
            complete=choose_items,
            work_bytes=footprint.work * KEY_WORK_BYTES if footprint.work > 1 else 0,
            is_awaited=self._contention.is_awaited(write),
            on_success=on_success,
        )

    # ---- leadership --------------------------------------------------------------------------------------------------

    def transfer_leader(self, address: bytes, frame: Frame, *, is_for_balance: bool) -> None:
        """Begin to transfer a region's leadership, and answer the request. A transfer for balance is never urgent, so
        it waits until the successor has applied its log."""
        refusal = self._begin_transfer(frame, is_for_balance=is_for_balance)
        if refusal is not None:
            self.refuse(address, frame, refusal)
            return
        self._meter.requests += 1
        body = encode_body(TransferLeaderReply())
        self._host.effects.reply_untracked(address, encode(Kind.OK, frame.request_id, frame.region_id, body))

    def _begin_transfer(self, frame: Frame, *, is_for_balance: bool) -> errors.ErrorDetail | None:
        host = self._host
        if not frame.deadline_ms:
            self._meter.expired += 1
            return errors.DeadlineExceeded("arrival")
        replica = host.replicas.get(RegionId(frame.region_id))
        if replica is None:
            return host.changes.refusal_for_missing(RegionId(frame.region_id))
        try:
            to_store = _transfer_decoder.decode(frame.body).to_store
        except DECODE_ERRORS as error:
            return errors.MalformedFrame(str(error))

        if degraded := degraded_successor(to_store, self._store_id, host.reserve.degraded):
            return degraded

        refusal = replica.plan_transfer(to_store) if is_for_balance else replica.transfer_leader(to_store)
        if refusal is None:
            host.touch(replica)
        return refusal


def _large_pairs(request: KvRequest) -> Sequence[tuple[bytes, bytes]]:
    return [(key, value) for key, value in stored_pairs(request) if len(value) >= LARGE_BYTES]


def _with_free_items(
    replica: Replica, frame: Frame, claim: SequenceRequest, ts: Ts, taken: dict[bytes, bytes]
) -> bytes:
    machine = replica.machine
    assert isinstance(machine, RegionStateMachine)
    body = encode_request(machine.with_free_items(claim, ts, taken))
    return encode(frame.kind, frame.request_id, frame.region_id, body)
