"""Worker is the core of a worker process: it connects the RegionHost, which runs the replicas, with the clients, the
manifest of the node, garbage collection and reports.

The core makes all decisions and opens no file or socket. It waits for the disk only at its start, when it stamps the
data directory and prepares its replicas (`_assign`).

- A worker serves no region before the manifest has assigned its regions.
- A worker reports a new replica as durable only after a durable checkpoint contains the replica.
- A *drain* prepares the worker for the shutdown of its node. In regions that have other replicas, the worker refuses
  new writes and transfers its leaderships.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final

import msgspec

from nokv.access.shares import LimitedUsers
from nokv.config import NodeConfig
from nokv.mvcc.footprint import Footprint, footprint_of
from nokv.mvcc.limits import Limits
from nokv.proto.control import (
    Assign,
    Drain,
    Drained,
    PeerHello,
    RegionStatus,
    Register,
    SafePoints,
    Stores,
    WorkerHeartbeat,
)
from nokv.proto.coordination import decode_coordinated
from nokv.proto.errors import ErrorDetail, MalformedFrame, ProtocolMismatch, ServerIsBusy, UnknownKind, encode_error
from nokv.proto.formats import NEWEST_FORMAT, SERVING_FORMAT
from nokv.proto.frame import DECODE_ERRORS, VERSION, Frame, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, Incarnation, RegionId, StoreId, WorkerId
from nokv.proto.kv import PLAIN_KINDS, REQUEST_DECODERS
from nokv.proto.placement.compaction import decode_request
from nokv.proto.placement.repairs import Action, DamageOrder, decode_damage_order
from nokv.proto.replication import scrub
from nokv.proto.replication.link import (
    FROM_CLIENT,
    FROM_MANIFEST,
    FROM_ORACLE_LINK,
    FROM_ROUTER,
    FROM_STORE,
    FROM_WORKER,
    TO_MANIFEST,
)
from nokv.proto.replication.memory import LARGE_BYTES, NO_MEMORY, UnreadReplies
from nokv.proto.replication.txn_messages import (
    CommitNotice,
    LeaseReply,
    LeaseRequest,
    StatusInquiry,
    TxnStatus,
    decode_txn_message,
)
from nokv.proto.stores import StoreStart
from nokv.proto.vitals import is_exhausted
from nokv.runtime.fault_sites import site
from nokv.settings.values import with_overrides
from nokv.storage.engine import CorruptionError, Engine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.admission import Admission, mvcc_limits
from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import NOTHING_DUE_MS
from nokv.workers.compaction.commands import CompactionCommands
from nokv.workers.damage.findings import Findings
from nokv.workers.fairness.arrivals import Arrivals
from nokv.workers.fairness.backpressure import Backpressure
from nokv.workers.fairness.costs import REQUEST_KEYS, SMALL_COST_MAX, known_cost
from nokv.workers.fairness.large_requests import LargeRequests
from nokv.workers.fairness.write_budget import WriteBudget
from nokv.workers.gc.collector import GarbageCollector
from nokv.workers.gc.old_versions import OldVersions
from nokv.workers.metrics.apply_lag import ApplyLag
from nokv.workers.metrics.load_watch import LoadWatch
from nokv.workers.metrics.region_reports import RegionReports, status_of
from nokv.workers.metrics.size_watch import SizeWatch
from nokv.workers.metrics.watchers import Watchers
from nokv.workers.policies.contention import ContentionPolicy
from nokv.workers.policies.space import SpacePolicy
from nokv.workers.policies.timestamps import TimestampPolicy
from nokv.workers.region_changes.causes import is_from_scheduler
from nokv.workers.region_changes.scheduler_steps import request_in, send_outcomes
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.startup import make_empty_replica, prepare_assigned
from nokv.workers.replica.states import Activity
from nokv.workers.scrub.replica_hash import answer_replica_hash
from nokv.workers.scrub.scrubber import Scrubber
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.stored_state import stored_region, stored_regions
from nokv.workers.status_report import ReplicaTotals, WorkerReporter
from nokv.workers.transactions.coordinator import Coordinator
from nokv.workers.transactions.relay import FROM_COORDINATOR, Relay
from nokv.workers.transactions.secondaries import Secondaries
from nokv.workers.transactions.value_leases import GrantedLeases, HeldLeases
from nokv.workers.waiting.change_waits import ChangeWaits
from nokv.workers.waiting.wait_queues import WaitQueues

_assign_decoder: Final = msgspec.msgpack.Decoder(Assign)
_stores_decoder: Final = msgspec.msgpack.Decoder(Stores)
_safe_points_decoder: Final = msgspec.msgpack.Decoder(SafePoints)
_unread_decoder: Final = msgspec.msgpack.Decoder(UnreadReplies)
_drain_decoder: Final = msgspec.msgpack.Decoder(Drain)


class Worker:
    """The decisions of a worker process. Times are monotonic milliseconds, `wall_ms` is milliseconds
    since the epoch."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        limits: Limits,
        worker_id: WorkerId,
        incarnation: Incarnation,
        pid: int,
        engine: Engine,
        wal: Wal,
        clock_ms: Callable[[], int],
        rng: Random,
        claim: Callable[[ClusterId, StoreId], None],
        findings: Findings | None = None,
    ) -> None:
        """`claim` binds the data directory to its cluster and store. `claim` raises an error if the directory belongs
        to another cluster or store (DataDir.claim)."""
        self._config = config
        self._overrides: dict[str, Any] = {}
        """The cluster-wide settings, which override the node's own values in `_config`."""
        self._worker_id: Final = worker_id
        self._incarnation: Final = incarnation
        self._pid: Final = pid
        self._claim: Final = claim
        self._clock_ms: Final = clock_ms
        self.store_id: Final = StoreId(config.node.store_id)
        self.engine: Final = engine
        self.wal: Final = wal
        self._log_opened: Final = wal.durable_position

        if findings is not None:
            findings.begin_serving(engine)
        host = RegionHost(config, limits, worker_id, incarnation, engine, wal, clock_ms, rng, findings)
        self.host: Final = host
        self.state: Final = host.state
        self._changes: Final = host.changes
        self.users: Final = LimitedUsers()
        self.wait_queues: Final = WaitQueues(engine, host.replicas, self.users)
        self.change_waits: Final = ChangeWaits(engine, host.replicas, host.tracker, incarnation, self.users)
        self._secondaries: Final = Secondaries(host, self.wait_queues, clock_ms)
        self.gc: Final = GarbageCollector(config.gc, self.store_id, engine, host)
        self._held_leases: Final = HeldLeases(host, self.users, self._admit_with_leases, self._refuse, incarnation)
        self._granted_leases: Final = GrantedLeases(
            host, engine, self.wait_queues.is_reserved, lambda: self.gc.safe_points.safe_point, clock_ms
        )

        self._relay: Final = Relay(host, self._client_frame, self.receive, incarnation)
        self._coordinator: Final = Coordinator(host, self._relay, self.users)

        self.old_versions: Final = OldVersions()
        self._watchers: Final = Watchers(host.search, host.journal)
        self._contention: Final = ContentionPolicy(host, self.wait_queues, self._held_leases, self._granted_leases)
        self._admission: Final = Admission(
            host=host,
            space=SpacePolicy(host, self.old_versions),
            timestamps=TimestampPolicy(host, self.users),
            contention=self._contention,
            held_leases=self._held_leases,
            secondaries=self._secondaries,
            coordinator=self._coordinator,
            watchers=self._watchers,
        )

        queue_of = self.users.queue_of
        self._write_budget: Final = WriteBudget(config.node.buffer_bytes, queue_of)
        self._arrivals: Final = Arrivals(self._client_frame, queue_of, self._refuse)
        self._backpressure: Final = Backpressure(
            host.changes.moves.credit, self._admission.admit, queue_of, self._refuse
        )
        self.sizes: Final = SizeWatch(host, engine, clock_ms)
        self._loads: Final = LoadWatch(worker_id, host, self.sizes, Random(incarnation), host.changes.copied_bytes)
        self._large: Final = LargeRequests(
            self._backpressure.offer, queue_of, self._refuse, host.pacer, self._loads.note_long_page
        )

        self.compactions: Final = CompactionCommands(worker_id)
        self.scrubber: Final = Scrubber(self.store_id, worker_id, incarnation, host, engine, wal, self.damage_found)
        self._reports: Final = RegionReports(host)
        self._apply_lag: Final = ApplyLag(host)
        self.metrics: Final = WorkerReporter(
            config=config,
            worker_id=worker_id,
            engine=engine,
            wal=wal,
            host=host,
            old_versions=self.old_versions,
            watchers=self._watchers,
            change_waits=self.change_waits,
            apply_lag=self._apply_lag,
            totals=ReplicaTotals(worker_id, host),
            loads=self._loads,
        )

        self.cluster_id = ClusterId(0)
        self._nonce = b""
        self._node_run = StoreStart()
        self._hellos: Final[dict[StoreId, bytes]] = {}
        self._counts_sizes = self._drained = self.assigned = self.stopped = False
        self.stores: Stores = Stores(())
        self.stores_changed = False
        self.offers_files = False
        """Whether the worker has stopped so that the manifest can have its files deleted."""
        self._next_register_ms = self._next_heartbeat_ms = self._drain_until_ms = 0
        self._pass_cost = 0
        """The cost of the requests that this pass has handled (fairness/arrivals.py)."""

    def apply_settings(self, now: NodeConfig) -> None:
        """Use changed settings of the running node (nokv.node.runtime_settings)."""
        self._config = now
        self._use_settings()

    def _set_overrides(self, overrides: dict[str, Any]) -> None:
        if overrides != self._overrides:
            self._overrides = overrides
            self._use_settings()

    def _use_settings(self) -> None:
        config = with_overrides(self._config, self._overrides)
        if config.limits != self.host.config.limits:
            self.host.set_limits(mvcc_limits(config))
        self.host.apply_settings(config)
        self.gc.apply_settings(config.gc)
        self._contention.apply_settings(config)

    # ---- for the loop ------------------------------------------------------------------------------------------------

    def stop(self, now_ms: int) -> None:
        """Stop at once after SIGTERM. The manifest has drained this worker before."""
        self.stopped = True

    def damage_found(self, error: CorruptionError) -> None:
        """Handle damage that a check has found in this worker's files.

        The check has changed nothing. This method may raise `error`, which ends the process.
        """
        self.state.findings.found(error)

    def hello_to(self, store_id: StoreId) -> bytes:
        """The first frame of each message to another store. The frame identifies the sending store."""
        frame = self._hellos.get(store_id)
        if frame is None:
            hello = PeerHello(
                VERSION, self.cluster_id, self.store_id, store_id, self._nonce, self._node_run, reconnects=True
            )
            frame = self._hellos[store_id] = encode(Kind.HELLO, 0, 0, encode_body(hello))
        return frame

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a checkpoint must begin now, because a drain, a change or a job waits for it."""
        if self.host.checkpoint.is_wanted or (self.state.is_shutting_down and self._drain_wants_checkpoint):
            return True
        return bool(self.host.jobs.active) and self.host.jobs.wants_checkpoint

    @property
    def checkpoint_blocks_engine(self) -> bool:
        """See Core. Only a drain needs a complete checkpoint."""
        return self._drain_wants_checkpoint

    @property
    def idle_ticks(self) -> int:
        """See Core."""
        host = self.host
        has_waiting = host.issued.waiting or self._held_leases.waiting or self._coordinator.running or host.meter.queued
        has_requests = has_waiting or self.wait_queues.regions or self._secondaries.deferred
        has_jobs = self._counts_sizes or (host.jobs.active and self._changes.moves.under_way)
        if has_requests or has_jobs or self.state.is_shutting_down or not self.assigned:
            return 1
        return host.hibernation.idle_ticks

    @property
    def _drain_wants_checkpoint(self) -> bool:
        return self.state.is_shutting_down and not self._drained and not self._leads_shared_region()

    def set_disk(self, *, free_bytes: int, full: bool) -> None:
        """Record the result of the loop's check of the disk (`Loop._check_disk`)."""
        exhausted = full and self._has_only_reserve_left(free_bytes)
        if exhausted != self.state.is_disk_exhausted:
            # Report the change at once, because leaders on other stores may have to refuse writes.
            self._next_heartbeat_ms = 0
        self.state.note_disk_check(free_bytes=free_bytes, is_full=full, is_exhausted=exhausted)

    def _has_only_reserve_left(self, free_bytes: int) -> bool:
        """Whether a full disk has only its reserve left (base/disk_reserve.py). A worker keeps a reserve only if its
        store can give up the replicas that fall behind."""
        host = self.host
        schedule = host.config.schedule
        if self.state.data_format < SERVING_FORMAT or not (schedule.repair and schedule.repair_full_disk):
            return False
        if not host.meter.file_bytes:
            return False  # the files are not measured yet
        if self.state.is_log_full or host.checkpoint.lacks_space:
            return True
        own_bytes = host.meter.file_bytes + host.meter.wal_bytes
        free_bytes_min = host.config.storage.free_bytes_min
        return is_exhausted(free_bytes, free_bytes_min, own_bytes, was_exhausted=self.state.is_disk_exhausted)

    # ---- input -------------------------------------------------------------------------------------------------------

    def receive(self, address: bytes, message: bytes, now_ms: int) -> None:
        """Handle the frames that the router delivers from one address."""
        origin = address[0] if address else 0
        try:
            if origin == FROM_CLIENT:
                for frame in split(message):
                    if frame.end - frame.start >= LARGE_BYTES and not self._write_budget.admits(address, frame, now_ms):
                        self._refuse(address, frame, ServerIsBusy(NO_MEMORY, self._config.router.retry_after_ms))
                    elif not self._arrivals.holds(address, frame, self._pass_cost, now_ms):
                        self._pass_cost += self._client_frame(address, frame, now_ms, now_ms)
            elif origin == FROM_COORDINATOR:  # the coordinator's worker has counted the memory of the whole commit
                for frame in split(message):
                    if not self._arrivals.holds(address, frame, self._pass_cost, now_ms):
                        self._pass_cost += self._client_frame(address, frame, now_ms, now_ms)
            elif origin in (FROM_STORE, FROM_ORACLE_LINK):
                for frame in split(message):
                    self._peer_frame(frame, now_ms)
            elif origin == FROM_MANIFEST:
                for frame in split(message):
                    self._manifest_frame(address, frame, now_ms)
            elif origin == FROM_WORKER and self.assigned:
                for frame in split(message):
                    self._changes.moves.receive(address, frame, now_ms)
            elif origin == FROM_ROUTER:
                for frame in split(message):
                    self._router_frame(frame, now_ms)
        except FrameError as error:
            self.host.meter.count_bad_input()
            if origin == FROM_CLIENT:
                self.host.effects.reply_untracked(address, encode(Kind.ERROR, 0, 0, encode_error(frame_refusal(error))))
        if self.host.issued.confirmed:
            for client, request in self.host.issued.take_confirmed():
                self.receive(client, request, now_ms)

    def _router_frame(self, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.PEER_TSO_GRANT:
            self.host.note_grant(frame, now_ms)
        elif frame.kind == Kind.UNREAD_REPLIES:
            self.host.replies.add_report(_unread_decoder.decode(frame.body), now_ms)
        else:
            # The frame is LOCK_MET: a lock has blocked a user who may not resolve it.
            self.gc.lock_cleanup.hurry(RegionId(frame.region_id))

    # ---- ticks, passes and checkpoints -------------------------------------------------------------------------------

    def tick(self, now_ms: int, wall_ms: int, ticks: int) -> None:
        """Do the periodic work after `ticks` tick intervals."""
        self._secondaries.tick()
        self.host.tick(now_ms, ticks)
        meter = self.host.meter
        requests = meter.requests + meter.applied_commands - meter.txns.gc_steps
        self.host.pacer.tick(now_ms, requests=requests, busy_us=meter.loop_busy_us_total)
        self.host.oracle_clock.tick(wall_ms, now_ms)
        self._arrivals.queue.expire(now_ms)
        self._large.expire(now_ms)
        self._backpressure.queue.expire(now_ms)
        self._write_budget.expire(now_ms)
        self._coordinator.tick(now_ms)
        self._held_leases.tick(now_ms)
        self._granted_leases.tick(now_ms)
        if not self.state.findings.is_damaged:
            self.gc.tick()
            self.host.jobs.add_at(self.sizes, self.sizes.next_step_ms)
            self._counts_sizes = self.sizes.counting
        elif self.assigned and not self.host.checkpoint.blocks_engine:
            self.state.findings.check_again(self.engine)
        if not self.assigned:
            self._register(now_ms)
            return
        if self.state.is_shutting_down:
            self._drain(now_ms)
        else:
            self.scrubber.tick(now_ms, wall_ms)
        self._apply_lag.tick(now_ms)
        if self._apply_lag.has_news or now_ms >= self._next_heartbeat_ms or self._reports.urgent:
            self._heartbeat(now_ms)

    def propose(self, now_ms: int) -> tuple[Effects, bool]:
        """See Core."""
        if self._arrivals.queue.count:
            self._arrivals.fill_pass(self._pass_cost, now_ms)
        self._pass_cost = 0
        if self._large.queue.count and not self.host.checkpoint.blocks_engine:
            self._large.admit_next(now_ms)
        if self._backpressure.queue.count:
            self._backpressure.admit_due(now_ms)
        logged = self.host.propose(now_ms)
        return self._take_effects(), logged

    @property
    def wants_apply(self) -> bool:
        """See Core."""
        host = self.host
        if host.wants_apply or self.state.is_shutting_down or self.wait_queues.regions or self.change_waits.regions:
            return True
        had_waiting = host.meter.queued or host.requests_due_ms != NOTHING_DUE_MS
        return bool(had_waiting or self._arrivals.queue.count or host.write_timestamps.waiting or self._large.has_work)

    def apply(self, now_ms: int) -> tuple[Effects, bool]:
        """See Core."""
        host = self.host
        logged = host.apply(now_ms)
        effects = host.effects
        self._large.end_pass(effects, now_ms)
        if host.events:
            logged |= self._follow_events(now_ms)
        if not host.checkpoint.blocks_engine:
            if self.wait_queues.regions:
                self.wait_queues.step(effects, now_ms)
            if host.jobs.active:
                logged |= host.jobs.step(effects, now_ms)
        if self.change_waits.regions or now_ms >= self.change_waits.next_sweep_ms:
            self.change_waits.step(effects, now_ms, may_read=not host.checkpoint.blocks_engine)
        effects = self._take_effects()
        queued = self._arrivals.queue.count + self._large.queue.count + self._backpressure.queue.count
        has_waiting = queued or host.write_timestamps.waiting
        host.note_waiting_requests(queued, self._requests_due_ms(now_ms) if has_waiting else NOTHING_DUE_MS)
        return effects, logged

    def _follow_events(self, now_ms: int) -> bool:
        """Continue the changes of regions that this pass has applied. Returns whether the log has new records."""
        changed = self._changes.follow_ranges(now_ms)
        self._changes.follow_members(now_ms)
        if any(event.split_off or event.absorbed for event in changed):
            self._heartbeat(now_ms)  # clients and other stores need the new routes at once
        return any(event.split_off for event in changed)

    def _requests_due_ms(self, now_ms: int) -> int:
        """Time at which a queued request gets its turn, or a write may ask for its timestamp."""
        if self._arrivals.queue.count or (self._backpressure.queue.count and self._backpressure.is_due):
            return 0
        due_ms = NOTHING_DUE_MS if self.host.checkpoint.blocks_engine else self._large.due_ms(now_ms)
        return self.host.write_timestamps.due_ms(due_ms)

    def _take_effects(self) -> Effects:
        """Complete the messages of half a pass, and return them. Replies to requests of other stores become messages to
        these stores."""
        host = self.host
        effects = self.host.effects
        if effects.replies:
            if self._relay.is_used:
                self._relay.pass_on_replies(effects, self._clock_ms())
            if self._write_budget.writes:
                self._write_budget.answered(effects.replies)
            if self.gc.lock_cleanup.reply_addresses:
                self.gc.lock_cleanup.send_replies(effects)
            send_outcomes(effects, self.store_id)
        if host.undecided.blocked:
            self.gc.lock_cleanup.inquire_for_readers(effects, self._clock_ms())
        if host.write_timestamps.waiting:
            host.write_timestamps.ask(effects, self._clock_ms())
        if effects.group_messages or host.hibernation.unsent:
            host.hibernation.add_to(effects, self._clock_ms)
        return host.take_effects()

    def end_checkpoint(self, *, committed: bool) -> None:
        """End a checkpoint, and continue the work that has waited for it (base/checkpoint.py)."""
        is_complete = self.host.end_checkpoint(committed=committed)
        self._reports.removed(self._changes.merges.take_tombstones())
        if is_complete and self._drain_wants_checkpoint:
            self._report_drained()

    # ---- clients -----------------------------------------------------------------------------------------------------

    def _client_frame(
        self, address: bytes, frame: Frame, arrived_ms: int, now_ms: int, footprint: Footprint | None = None
    ) -> int:
        """Handle one request of a client, and return its cost for this pass (see arrivals.Handle). A coordinator in
        this worker passes the `footprint`, so that its request is not decoded again."""
        if footprint is None:
            decoder = REQUEST_DECODERS.get(PLAIN_KINDS.get(frame.kind, frame.kind))
            if decoder is None:
                if frame.kind == Kind.KV_COORDINATED:
                    return self._coordinated_frame(address, frame, arrived_ms, now_ms)
                frame.deadline_ms -= now_ms - arrived_ms
                self._other_request(address, frame, now_ms)
                return REQUEST_KEYS
            try:
                footprint = footprint_of(decoder.decode(frame.body))
            except DECODE_ERRORS as error:
                self.host.meter.count_bad_input()
                self._refuse(address, frame, MalformedFrame(str(error)))
                return REQUEST_KEYS

        self._loads.count(frame, footprint)
        cost = known_cost(footprint, frame.end - frame.start)
        if not self._large.holds(address, frame, footprint, cost, arrived_ms, now_ms):
            backpressure = self._backpressure
            if backpressure.credit.region_id or backpressure.queue.count:
                backpressure.offer(address, frame, footprint, arrived_ms, now_ms)
            else:
                self._admission.admit(address, frame, footprint, arrived_ms, now_ms)
        # Cap the cost: this pass has only decoded a large request, which is admitted later.
        return REQUEST_KEYS + min(cost, SMALL_COST_MAX)

    def _coordinated_frame(self, address: bytes, frame: Frame, arrived_ms: int, now_ms: int) -> int:
        try:
            request = decode_coordinated(frame.body)
        except DECODE_ERRORS as error:
            self.host.meter.count_bad_input()
            self._refuse(address, frame, MalformedFrame(str(error)))
            return REQUEST_KEYS
        self._admission.admit_coordinated(address, frame, request, arrived_ms, now_ms)
        return REQUEST_KEYS + min(len(request.mutations), SMALL_COST_MAX)

    def _admit_with_leases(
        self, address: bytes, frame: Frame, footprint: Footprint, arrived_ms: int, now_ms: int
    ) -> None:
        """Admit a write that Admission has passed to HeldLeases, and that has got its leases."""
        self._admission.admit(address, frame, footprint, arrived_ms, now_ms)

    def _refuse(self, address: bytes, frame: Frame, detail: ErrorDetail) -> None:
        self._admission.refuse(address, frame, detail)

    def _other_request(self, address: bytes, frame: Frame, now_ms: int) -> None:
        """Handle a request that neither reads nor writes keys."""
        host = self.host
        kind = frame.kind
        if kind != Kind.KV_RESERVE:
            # This request may wait for keys of the region, or change the region. So first propose the commits of
            # secondary locks that the region has deferred.
            self._secondaries.hurry(RegionId(frame.region_id))
        if kind == Kind.KV_AWAIT_CHANGE:
            self.change_waits.request(address, frame, host.effects, now_ms)
        elif kind in (Kind.KV_RESERVE, Kind.KV_AWAIT_UNLOCK):
            self.wait_queues.request(address, frame, host.effects, now_ms)
        elif kind == Kind.TRANSFER_LEADER:
            self._admission.transfer_leader(address, frame, is_for_balance=is_from_scheduler(address))
        elif kind == Kind.SPLIT_REGION:
            self._changes.splits.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.MERGE_REGION:
            self._changes.merges.requests.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.CHANGE_PEERS:
            self._changes.membership.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.REPLICA_HASH:
            self._answer_hash(address, frame)
        else:
            self._refuse(address, frame, UnknownKind(kind))

    def _answer_hash(self, address: bytes, frame: Frame) -> None:
        try:
            answer_replica_hash(self.host, self.engine, address, frame, self.host.effects)
        except CorruptionError as error:
            region = self.host.replicas[RegionId(frame.region_id)].region
            self._refuse(address, frame, self.state.findings.refusal(error, region))

    def _receive_removal(self, frame: Frame) -> bool:
        """Handle PeerRemoved. If the data file is damaged, deleting the replica could destroy records of other
        replicas. Its data then stay until the files are replaced."""
        return not self.state.findings.is_damaged and self._changes.removals.receive(frame)

    def _peer_frame(self, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.RAFT or not self._take_for_worker(frame, now_ms):
            self.host.receive(frame, now_ms)

    def _take_for_worker(self, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of another store. Returns False if it is addressed to a replica instead."""
        effects = self.host.effects
        if frame.kind in (Kind.PEER_TXN_STATUS, Kind.PEER_TXN_STATUS_REPLY):
            taken = self._txn_message(frame, now_ms)
        elif frame.kind == Kind.PEER_RELAY:
            taken = self._relay.receive(frame, now_ms)
        elif frame.kind == Kind.PEER_MERGE:
            taken = self._changes.merges.requests.receive(frame)
        elif frame.kind == Kind.PEER_SCRUB:
            taken = self.scrubber.receive(frame)
        elif frame.kind == Kind.OPERATION_STEP:
            request = request_in(frame)
            taken = request is not None
            if request is not None:
                self._other_request(*request, now_ms)
        elif frame.kind == Kind.PEER_REMOVED:
            taken = self._receive_removal(frame)
        elif frame.kind == Kind.PEER_IDS_GRANT and self._changes.membership.receive_grant(frame, effects, now_ms):
            taken = True
        elif frame.kind == Kind.GROUP_HEARTBEATS:
            self.host.receive_group_heartbeats(frame, now_ms)  # counts refusals itself
            taken = True
        else:
            return False
        if not taken:
            self.host.meter.count_refused_peer_frame()
        return True

    def _txn_message(self, frame: Frame, now_ms: int) -> bool:
        """Handle a message of another region's leader about a lock or a lease. Returns False if it is ignored."""
        try:
            message = decode_txn_message(frame)
        except DECODE_ERRORS:
            return False
        if isinstance(message, TxnStatus) and self._held_leases.awaits(message.primary, message.start_ts):
            message = LeaseReply(message.primary, message.start_ts, lease=None)
        if isinstance(message, LeaseReply):
            self._held_leases.receive(message, now_ms)
            return True

        replica = self.host.replicas.get(RegionId(frame.region_id))
        if replica is None:
            return False
        match message:
            case CommitNotice():
                self._secondaries.receive(replica, message)
            case LeaseRequest():
                self._granted_leases.request(replica, message, now_ms)
            case StatusInquiry() | TxnStatus():
                return self.gc.lock_cleanup.receive(replica, message, now_ms)
        return True

    # ---- manifest ----------------------------------------------------------------------------------------------------

    def _manifest_frame(self, address: bytes, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.ASSIGN:
            self._assign(_assign_decoder.decode(frame.body), now_ms)
        elif frame.kind == Kind.STORES:
            self._follow_stores(_stores_decoder.decode(frame.body))
        elif frame.kind == Kind.SAFE_POINTS:
            self._follow_safe_points(_safe_points_decoder.decode(frame.body))
        elif frame.kind == Kind.PEER_REMOVED:
            self._receive_removal(frame)
        elif frame.kind == Kind.DAMAGE:
            self._follow_damage_order(decode_damage_order(frame.body))
        elif frame.kind == Kind.COMPACTION:
            report = self.compactions.receive(decode_request(frame.body))
            self.host.effects.local.append((TO_MANIFEST, encode(Kind.COMPACTION, 0, 0, encode_body(report))))
        elif frame.kind == Kind.SCRUB:
            self.scrubber.request(scrub.REQUEST_DECODER.decode(frame.body).id, now_ms)
        elif frame.kind == Kind.DRAIN and not self.state.is_shutting_down:
            self._drain_until_ms = now_ms + _drain_decoder.decode(frame.body).budget_ms
            self.state.begin_shutdown()
            self.scrubber.stop()
        else:
            self._changes.moves.receive(address, frame, now_ms)

    def _follow_stores(self, stores: Stores) -> None:
        host = self.host
        self.stores = stores
        self.stores_changed = True
        self._set_overrides(stores.settings)
        self.state.learn_format(stores.data_format, stores.format_problem)
        self._follow_access()
        host.pacer.note_node(is_serving=stores.serving)
        self.state.note_stores_behind(stores.behind)
        host.reserve.note_stores(stores.space, stores.degraded_disks)
        host.leader_eviction.set_degraded_stores(stores.degraded_disks, self.store_id)

    def _follow_safe_points(self, safe_points: SafePoints) -> None:
        self.gc.set_safe_points(safe_points)
        self.sizes.roles.set_safe_points(safe_points)
        self.old_versions.collect(safe_points.collect_ts)
        self._reports.manifest_heard(safe_points.incarnation)

    def _follow_damage_order(self, order: DamageOrder) -> None:
        if order.incarnation != self._incarnation:
            return
        if order.action is Action.WAIT and self.state.findings.is_damaged:
            # End this process. The next process keeps the damaged files closed (damage/quarantine.py).
            self.stopped = True
        elif order.action is Action.CLOSE:
            self.stopped = self.offers_files = True

    def _follow_access(self) -> None:
        if self.stores.records.revision != self.users.policy.revision:
            self.users.follow(self.stores.records)
            self.sizes.set_roles(self.users.policy.roles)

    def _register(self, now_ms: int) -> None:
        if now_ms < self._next_register_ms:
            return
        self._next_register_ms = now_ms + self._config.manifest.register_ms
        body = encode_body(Register(self._worker_id, self._incarnation, self._pid, self._log_opened))
        self.host.effects.local.append((TO_MANIFEST, encode(Kind.REGISTER, 0, 0, body)))

    def _assign(self, assign: Assign, now_ms: int) -> None:
        """Start the replicas that the manifest has placed here. New replicas become durable in one checkpoint before
        they start."""
        if self.assigned:
            self._add_empty_replicas(assign, now_ms)
            return
        if any(seed.awaits_snapshot for seed in assign.regions):
            # the message was meant for the previous process of this worker, and the assignment for this process follows
            return
        if self.host.checkpoint.is_running:
            return  # the worker registers again, so the manifest repeats the assignment
        assert assign.store_id == self.store_id and assign.worker_id == self._worker_id
        self.cluster_id = assign.cluster_id
        self._nonce = assign.nonce
        self._node_run = assign.start
        self._hellos.clear()
        self._claim(assign.cluster_id, assign.store_id)
        self.stores = Stores(assign.stores, records=assign.records)
        self.stores_changed = True
        self.state.learn_format(assign.data_format)
        self._set_overrides(assign.settings)
        self._follow_access()
        new = prepare_assigned(
            self.engine, self.wal, assign, self._config.storage.checkpoint_bytes, is_disk_full=self.state.is_disk_full
        )
        self._changes.moves.resume_deletions()
        # This includes the regions that were split off and that the assignment does not list yet.
        regions = [region for region in stored_regions(self.engine) if region.state.is_here]
        self._reports.removed(
            self._changes.merges.delete_old_logs(self.wal, {seed.region.id for seed in assign.regions})
        )
        campaign = {seed.region.id for seed in assign.regions if seed.campaign}
        for region in regions:
            self.host.start_region(region.id, now_ms, fresh=region.id in new, first_leader=region.id in campaign)
        self._apply_lag.begin([one for one in self.host.replicas.values() if one.region_id not in new], now_ms)
        self.assigned = True

    def _add_empty_replicas(self, assign: Assign, now_ms: int) -> None:
        """Start replicas without data for regions that were created on other stores. Replicas without data get
        snapshots from the leaders of their regions.

        A replica is not created while another replica of this worker has some of its keys. Nor is it created if this
        worker's log has records of the region. In that case, replaying the parent region's log repeats the split and
        restores the replica with its earlier votes.
        """
        for seed in assign.regions:
            region = seed.region
            here = self.host.occupies(region) or self._changes.moves.occupies(region)
            if (
                not seed.awaits_snapshot
                or here
                or self.host.checkpoint.blocks_engine
                or region.id in self.host.replicas
            ):
                continue
            if self._changes.merges.keeps_log(region.id):
                continue  # the coming deletion of an ended replica's log would hit the log of the new replica
            known = stored_region(self.engine, region.id)
            if known is not None and region.epoch <= known.epoch:
                continue  # a replica that was merged or removed does not return
            if RaftLog(self.wal, region.id).last_index() == 0:
                make_empty_replica(self.engine, region)
                site("arrival.made")
                self.host.start_region(region.id, now_ms, fresh=True, activity=Activity.NEW)
                if self.store_id in region.quorums()[0]:  # so this node has missed the split that has created it
                    self._apply_lag.begin([self.host.replicas[region.id]], now_ms)

    # ---- reports and drain -------------------------------------------------------------------------------------------

    def _heartbeat(self, now_ms: int) -> None:
        """Report this worker and its replicas to the manifest."""
        self._next_heartbeat_ms = now_ms + self._config.manifest.heartbeat_ms
        self._watchers.expire(now_ms)
        replicas, tombstones, full = self._reports.take(now_ms)
        heartbeat = WorkerHeartbeat(
            self._worker_id,
            self._incarnation,
            self._pid,
            tuple(map(self._status, replicas)),
            self.metrics.stats(),
            tombstones,
            () if self.state.findings.is_damaged else self._loads.changed_loads(now_ms, full=full),
            full=full,
            serving=self.host.pacer.serving,
            known_format=NEWEST_FORMAT,
            is_damaged=self.state.findings.is_damaged,
            scrub=self.scrubber.status(),
        )
        self.host.effects.local.append((TO_MANIFEST, encode(Kind.WORKER_HEARTBEAT, 0, 0, encode_body(heartbeat))))

    def _status(self, replica: Replica) -> RegionStatus:
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        cleared_ts = self.gc.lock_cleanup.cleared_ts(replica.region)
        collected_ts = machine.gc_state.collected
        return msgspec.structs.replace(
            status_of(replica, self._worker_id),
            region=self._changes.membership.published_region(replica),
            cleared_ts=cleared_ts,
            collected_ts=collected_ts,
            snapshot_range=self.host.snapshot_receiver.snapshot_range(replica.region_id),
        )

    def _leads_shared_region(self) -> bool:
        """Whether this worker leads a region that another store could lead."""
        return any(replica.leads and len(replica.region.peers) > 1 for replica in self.host.replicas.values())

    def _drain(self, now_ms: int) -> None:
        """Transfer all leaderships. When the time of the drain ends, stop waiting for the transfers."""
        if self._drained:
            return
        if now_ms >= self._drain_until_ms:
            self._report_drained()
            return
        for replica in self.host.replicas.values():
            if replica.leads and (target := replica.transfer_target()) is not None:
                replica.transfer_leader(target, "the worker stops")
                self.host.touch(replica)

    def _report_drained(self) -> None:
        self._drained = True
        self.host.effects.local.append((TO_MANIFEST, encode(Kind.DRAINED, 0, 0, encode_body(Drained(self._worker_id)))))


def frame_refusal(error: FrameError) -> ProtocolMismatch | MalformedFrame:
    """The refusal for a client whose message is no valid frame."""
    if error.theirs is not None:
        return ProtocolMismatch(VERSION, error.theirs)
    return MalformedFrame(error.reason)
