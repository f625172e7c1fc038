"""Worker is the core of a worker process. The core makes all decisions and opens no file or socket. It
accesses the disk through the engine and the log, and through `claim`, which stamps the data directory at the start.

The class connects the ReplicaHost, which runs the replicas, with the clients, the manifest of the node, and the
background jobs: splits, merges, membership changes, moves between workers, garbage collection and reports.

- A worker serves no region before the manifest has assigned its regions.
- A worker reports a new replica as durable only after a checkpoint contains the replica.
- During a drain, a worker refuses new writes and transfers its leaderships.
"""

from collections.abc import Callable
from random import Random
from typing import Final

import msgspec

from nokv.config import NodeConfig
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
from nokv.proto.errors import MalformedFrame, ProtocolMismatch, encode_error
from nokv.proto.frame import VERSION, Frame, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, Incarnation, LogIndex, StoreId, Term, WorkerId
from nokv.proto.kv import READ_KINDS, REQUEST_DECODERS
from nokv.proto.link import FROM_CLIENT, FROM_MANIFEST, FROM_STORE, FROM_WORKER, TO_MANIFEST
from nokv.proto.region import Region
from nokv.proto.stores import StoreStart
from nokv.runtime.fault_sites import site
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, Engine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.admission import Admission
from nokv.workers.effects import Effects
from nokv.workers.gc.collector import GarbageCollector
from nokv.workers.hibernation.hibernation import Hibernation
from nokv.workers.metrics.load_watch import LoadWatch
from nokv.workers.metrics.region_reports import RegionReports, status_of
from nokv.workers.metrics.status_report import ReplicaTotals, WorkerReporter
from nokv.workers.region_changes.membership import MembershipChanges
from nokv.workers.region_changes.merges import Merges
from nokv.workers.region_changes.moves.move_record import recover_moves
from nokv.workers.region_changes.moves.moves import WorkerMoves
from nokv.workers.region_changes.replica_removal import ReplicaRemovals
from nokv.workers.region_changes.scheduler_steps import request_in, send_outcomes
from nokv.workers.region_changes.splits import Splits
from nokv.workers.replica.change_waits import ChangeWaits
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.startup import begin_log, make_replica, restore_all, start_replica
from nokv.workers.replica.state_machine import RegionStateMachine
from nokv.workers.replica.stored_state import stored_region, stored_regions, write_applied, write_region
from nokv.workers.replica.wait_queues import WaitQueues
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.snapshots.replica_hash import answer_replica_hash
from nokv.workers.snapshots.service import Snapshots

NOT_SAMPLED: Final = frozenset({Kind.SPLIT_REGION, Kind.MERGE_REGION, Kind.REPLICA_HASH})
"""Requests that do not count as load of a region."""

_assign_decoder: Final = msgspec.msgpack.Decoder(Assign)
_stores_decoder: Final = msgspec.msgpack.Decoder(Stores)
_safe_points_decoder: Final = msgspec.msgpack.Decoder(SafePoints)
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
    ) -> None:
        """`claim` binds the data directory to its cluster and store. `claim` raises an error if the directory belongs
        to another cluster or store (DataDir.claim)."""
        self._config: Final = config
        self._limits: Final = limits
        self._worker_id: Final = worker_id
        self._incarnation: Final = incarnation
        self._pid: Final = pid
        self.engine: Final = engine
        self.wal: Final = wal
        self._log_opened: Final = wal.durable_position
        self._rng: Final = rng
        self._claim: Final = claim
        self.store_id: Final = StoreId(config.node.store_id)
        self.host: Final = ReplicaHost(self, engine, clock_ms, config.raft)
        self.snapshots: Final = Snapshots(config, engine, self.host.replicas, incarnation, self.host.meter)
        self.host.snapshots = self.snapshots
        self.splits: Final = Splits(config, self.host.replicas)
        self.host.splits = self.splits
        self.hibernation: Final = Hibernation(config, worker_id, incarnation, self.host.replicas)
        self.hibernation.on_peer_started = self._peer_started
        self.host.hibernation = self.hibernation
        self.merges: Final = Merges(config, worker_id, engine, self.host)
        self._reports: Final = RegionReports(self.host)
        self.snapshots.receiver.end_replica = self.merges.end_replica
        self.wait_queues: Final = WaitQueues(engine, self.host.replicas)
        self.admission: Final = Admission(
            config,
            limits,
            self.store_id,
            self.host.replicas,
            self.host.meter,
            self.wait_queues,
            self.merges.merged_into,
        )
        self.moves: Final = WorkerMoves(
            config,
            limits,
            engine,
            wal,
            self.host,
            worker_id,
            is_busy=lambda replica: (
                self.splits.is_busy(replica) or self.merges.is_busy(replica) or self.membership.is_busy(replica)
            ),
            start_replica=lambda region, now_ms: self._start(region, fresh=False, campaign=False, now_ms=now_ms),
            on_stopped=self.merges.remove,
        )
        self.host.moves = self.moves
        self.admission.pausing = self.moves.refusal
        self.snapshots.receiver.moves_occupy = self.moves.occupies
        self.gc: Final = GarbageCollector(config.gc, self.store_id, engine, self.host.replicas, self.host.touch)
        self.gc.sending_snapshots = self.snapshots.sender.__len__
        self.removals: Final = ReplicaRemovals(
            self.store_id, engine, self.host, self.merges.end_replica, self.moves.delete_removed
        )
        self.membership: Final = MembershipChanges(config, self.host.replicas, self._change_obstacle, self.host.touch)
        self.hibernation.blockers.extend((self.splits.is_busy, self.merges.is_busy, self.membership.is_busy))
        self.change_waits: Final = ChangeWaits(engine, self.host.replicas, incarnation)
        self.cluster_id, self._nonce, self._node_run = ClusterId(0), b"", StoreStart()
        self._hellos: Final[dict[StoreId, bytes]] = {}
        self._gc_due = self._drained = self.assigned = self.stopped = False
        self.stores: Stores = Stores(())
        self.stores_changed = False
        self.host.effects = Effects(self.host.pending, group_heartbeats=True)
        self._next_register_ms = self._next_heartbeat_ms = self._drain_until_ms = 0

        self.host.meter.set_slow_ms(config.log.slow_ms)
        self._loads: Final = LoadWatch(worker_id, self.host, engine, Random(incarnation))
        totals = ReplicaTotals(worker_id, self.hibernation)
        self.metrics: Final = WorkerReporter(
            config, worker_id, engine, wal, self.host, self.admission, self.change_waits, totals, self._loads
        )

    def apply_settings(self, now: NodeConfig) -> None:
        """Use changed settings of the running node (nokv.node.runtime_settings)."""
        self.host.meter.set_slow_ms(now.log.slow_ms)
        self.gc.apply_settings(now.gc)
        self.snapshots.apply_settings(now.raft)
        self.admission.free_bytes_resume = now.storage.free_bytes_resume

    # ---- for the loop ------------------------------------------------------------------------------------------------

    def stop(self, now_ms: int) -> None:
        """Stop at once after SIGTERM. The manifest has drained this worker before."""
        self.stopped = True

    def hello_to(self, store_id: StoreId) -> bytes:
        """The first frame of each message to another store. The frame identifies the sending store."""
        frame = self._hellos.get(store_id)
        if frame is None:
            hello = PeerHello(VERSION, self.cluster_id, self.store_id, store_id, self._nonce, self._node_run)
            frame = self._hellos[store_id] = encode(Kind.HELLO, 0, 0, encode_body(hello))
        return frame

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a checkpoint must begin now, because a drain, a received snapshot or a move waits for it."""
        return self._drain_wants_checkpoint or self.snapshots.wants_checkpoint or self.moves.wants_checkpoint

    @property
    def checkpoint_blocks_engine(self) -> bool:
        """See Core. A replica that is new, was removed or moves relies on the state of the checkpoint."""
        return (
            self.wants_checkpoint or self.moves.under_way or self.merges.awaits_checkpoint or not self.host.all_durable
        )

    @property
    def idle_ticks(self) -> int:
        """See Core."""
        if not self.assigned or self._drain_until_ms or self.moves.under_way or self._loads.counting:
            return 1
        return 1 if self.wait_queues.regions else self.hibernation.idle_ticks

    @property
    def _drain_wants_checkpoint(self) -> bool:
        return bool(self._drain_until_ms) and not self._drained and not self._leads_shared_region()

    def set_disk(self, *, free_bytes: int, full: bool) -> None:
        """Use the result of the loop's check of the disk. While the disk is `full`, writes that need space are
        refused."""
        self.admission.free_bytes, self.admission.disk_full = free_bytes, full
        self.host.leader_eviction.disk_full = full
        self.snapshots.receiver.disk_full = self.moves.disk_full = full

    # ---- input -------------------------------------------------------------------------------------------------------

    def receive(self, address: bytes, message: bytes, now_ms: int) -> None:
        """Handle the frames that the router delivers from one address."""
        origin = address[0] if address else 0
        try:
            if origin == FROM_CLIENT:
                for frame in split(message):
                    self._client_frame(address, frame, now_ms)
            elif origin == FROM_STORE:
                for frame in split(message):
                    self._peer_frame(frame, now_ms)
            elif origin == FROM_MANIFEST:
                for frame in split(message):
                    self._manifest_frame(address, frame, now_ms)
            elif origin == FROM_WORKER and self.assigned:
                for frame in split(message):
                    self.moves.receive(address, frame, now_ms)
        except FrameError as error:
            self.host.meter.bad_input += 1
            if origin == FROM_CLIENT:
                self.host.effects.refuse(address, encode(Kind.ERROR, 0, 0, encode_error(frame_refusal(error))))

    def after_tick(self, now_ms: int, wall_ms: int) -> None:
        """See Owner."""
        effects = self.host.effects
        self.admission.wall_ms = wall_ms
        self.merges.tick(effects, now_ms)
        self.membership.tick(effects, now_ms)
        self.moves.tick(effects, now_ms)
        self._gc_due = True
        if not self.assigned:
            self._register(now_ms)
            return
        if self._drain_until_ms:
            self._drain(now_ms)
        if now_ms >= self._next_heartbeat_ms or self._reports.urgent:
            self._heartbeat(now_ms)

    def before_propose(self, now_ms: int) -> None:
        """See Owner."""
        self.merges.propose(self.host.effects, now_ms)
        self.moves.send(self.host.effects, now_ms)

    def after_apply(self, now_ms: int) -> bool:
        """See Owner. Continue what applied entries have begun: splits, merges, membership changes and moves."""
        effects, logged = self.host.effects, False
        if effects.new_regions:
            self._start_split_off(now_ms)
            logged = True
        if effects.changed_regions or effects.awaiting_merge:
            self.merges.applied(effects)
        self.change_waits.step(effects, now_ms)
        if effects.membership_changes:
            self._members_changed(now_ms)
        if effects.new_regions or effects.merged_regions:
            self._heartbeat(now_ms)  # send the heartbeat at once, because clients and other stores need the new routes
        if self.host.checkpointing:
            return logged
        if self.wait_queues.regions:
            self.wait_queues.step(effects, now_ms)
        logged |= self.removals.step(effects)
        logged |= self.moves.step(effects, now_ms)
        if self._gc_due:
            self._gc_due = False
            self._loads.tick(now_ms)
            hibernating = self.hibernation.take_changed()
            self.gc.tick(tuple(self.hibernation.awake.values()), hibernating, effects, now_ms)
        return logged

    def before_send(self, effects: Effects) -> None:
        """See Owner."""
        self.gc.lock_cleanup.send_replies(effects)
        send_outcomes(effects, self.store_id)

    def after_checkpoint(self, *, committed: bool, complete: bool) -> None:
        """See Owner. A drain may be complete now."""
        if not complete:
            return
        effects = self.host.effects
        self._reports.removed(self.merges.checkpointed())
        self.moves.checkpointed(effects)
        if self._drain_wants_checkpoint:
            self._drained = True
            effects.local.append((TO_MANIFEST, encode(Kind.DRAINED, 0, 0, encode_body(Drained(self._worker_id)))))

    # ---- clients -----------------------------------------------------------------------------------------------------

    def _client_frame(self, address: bytes, frame: Frame, now_ms: int) -> None:
        host, kind = self.host, frame.kind
        if kind not in NOT_SAMPLED:
            self._loads.countdown -= 1
            if not self._loads.countdown:
                self._loads.sample(frame)
        if kind in REQUEST_DECODERS:
            replica = self.admission.admit(address, frame, host.effects, now_ms)
            if replica is not None and kind in READ_KINDS:
                return host.touch_for_reads(replica)
        elif kind == Kind.KV_AWAIT_CHANGE:
            return self.change_waits.request(address, frame, host.effects, now_ms)
        elif kind in (Kind.KV_RESERVE, Kind.KV_AWAIT_UNLOCK):
            return self.wait_queues.request(address, frame, host.effects, now_ms)
        elif kind == Kind.TRANSFER_LEADER:
            replica = self.admission.transfer_leader(address, frame, host.effects)
        elif kind == Kind.SPLIT_REGION:
            return self.splits.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.MERGE_REGION:
            return self.merges.requests.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.CHANGE_PEERS:
            return self.membership.request(address, frame, host.effects, now_ms, host.meter.now_us)
        elif kind == Kind.REPLICA_HASH:
            return answer_replica_hash(host, self.engine, address, frame, host.effects)
        else:
            return self.admission.refuse_unknown(address, frame, host.effects)
        if replica is not None:
            host.touch(replica)
        return None

    def _peer_frame(self, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.RAFT or not self._take_for_worker(frame, now_ms):
            self.host.receive(frame, now_ms)

    def _take_for_worker(self, frame: Frame, now_ms: int) -> bool:
        """Handle a frame of another store. Returns False if it is addressed to a replica instead."""
        if frame.kind in (Kind.PEER_TXN_STATUS, Kind.PEER_TXN_STATUS_REPLY):
            taken = self.gc.lock_cleanup.receive(frame, now_ms)
        elif frame.kind == Kind.PEER_MERGE:
            taken = self.merges.requests.receive(frame)
        elif frame.kind == Kind.OPERATION_STEP:
            request = request_in(frame)
            taken = request is not None
            if request is not None:
                self._client_frame(*request, now_ms)
        elif frame.kind == Kind.PEER_REMOVED:
            taken = self.removals.receive(frame)
        elif frame.kind == Kind.PEER_IDS_GRANT and self.membership.receive_grant(frame):
            taken = True
        elif frame.kind == Kind.GROUP_HEARTBEATS:
            self.host.receive_group_heartbeats(frame, now_ms)  # counts refusals itself
            taken = True
        else:
            return False
        self.host.meter.peer_frames_refused += not taken
        return True

    # ---- manifest ----------------------------------------------------------------------------------------------------

    def _manifest_frame(self, address: bytes, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.ASSIGN:
            self._assign(_assign_decoder.decode(frame.body), now_ms)
        elif frame.kind == Kind.STORES:
            self.stores, self.stores_changed = _stores_decoder.decode(frame.body), True
            self.admission.degraded_disks = self.stores.degraded_disks
            self.host.leader_eviction.set_degraded_stores(self.stores.degraded_disks, self.store_id)
        elif frame.kind == Kind.SAFE_POINTS:
            self.gc.safe_points = _safe_points_decoder.decode(frame.body)
            self._reports.manifest_heard(self.gc.safe_points.incarnation)
        elif frame.kind == Kind.PEER_REMOVED:
            self.removals.receive(frame)
        elif frame.kind == Kind.DRAIN and not self._drain_until_ms:
            self._drain_until_ms = now_ms + _drain_decoder.decode(frame.body).budget_ms
            self.admission.draining = self.moves.draining = True
        else:
            self.moves.receive(address, frame, now_ms)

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
        assert assign.store_id == self.store_id and assign.worker_id == self._worker_id
        self.cluster_id, self._nonce, self._node_run = assign.cluster_id, assign.nonce, assign.start
        self._hellos.clear()
        self._claim(assign.cluster_id, assign.store_id)
        self.stores, self.stores_changed = Stores(assign.stores), True
        recover_moves(
            self.engine,
            self.wal,
            here={seed.region.id for seed in assign.regions},
            elsewhere=frozenset(assign.obsolete_copies),
            checkpoint_bytes=self._config.storage.checkpoint_bytes,
        )
        fresh = [seed.region for seed in assign.regions if stored_region(self.engine, seed.region.id) is None]
        lost = [seed.region.id for seed in assign.regions if seed.region in fresh and not seed.fresh]
        if lost:
            raise CorruptionError(
                f"regions {lost} were served here before, but this worker's data directory does not have them: "
                f"restore the directory; if you cannot, {REJOIN_REMEDY}"
            )
        for region in fresh:
            make_replica(self.engine, RaftLog(self.wal, region.id), region)
        if fresh:
            site("replica.made")
            self.wal.flush()
            self.wal.sync()
            site("replica.logged")
            self.engine.checkpoint()
            site("replica.durable")
        restore_all(self.engine, self.wal, self._config.storage.checkpoint_bytes)
        regions = self._stored()
        self._reports.removed(self.merges.delete_old_logs(self.wal, {seed.region.id for seed in assign.regions}))
        campaign = {seed.region.id for seed in assign.regions if seed.campaign}
        new = {region.id for region in fresh}
        for region in regions:
            self._start(region, fresh=region.id in new, campaign=region.id in campaign, now_ms=now_ms)
        self.assigned = True

    def _stored(self) -> list[Region]:
        """All regions with a replica in this worker: regions that the manifest has assigned, and regions that were
        created by splits since."""
        return [region for region in stored_regions(self.engine) if region.state.is_here]

    def _add_empty_replicas(self, assign: Assign, now_ms: int) -> None:
        """Start replicas without data for regions that were created on other stores. Replicas without data get
        snapshots from the leaders of their regions.

        A replica is not created while another replica of this worker has some of its keys. Nor is it created if this
        worker's log has records of the region. In that case, replaying the parent region's log repeats the split and
        restores the replica with its earlier votes.
        """
        for seed in assign.regions:
            region = seed.region
            here = self.host.occupies(region) or self.moves.occupies(region)
            if not seed.awaits_snapshot or here or self.host.checkpointing or region.id in self.host.replicas:
                continue
            known = stored_region(self.engine, region.id)
            if known is not None and region.epoch <= known.epoch:
                continue  # a replica that was merged or removed does not return
            if RaftLog(self.wal, region.id).last_index() == 0:
                write_region(self.engine, region)
                write_applied(self.engine, region.id, LogIndex(0), Term(0))
                site("arrival.made")
                self._start(region, fresh=True, campaign=False, now_ms=now_ms).durable = False

    def _start(self, seed: Region, *, fresh: bool, campaign: bool, now_ms: int) -> Replica:
        """Start this store's replica of a region that the engine has."""
        region = stored_region(self.engine, seed.id)
        assert region is not None
        replica = start_replica(
            config=self._config,
            engine=self.engine,
            log=RaftLog(self.wal, region.id),
            machine=RegionStateMachine(self.engine, region, self._limits),
            incarnation=Incarnation(
                self._rng.getrandbits(63)
            ),  # a new incarnation for each start, because a move can start the same region in this worker again
            fresh=fresh,
            now_ms=now_ms,
            rng=Random(self._rng.getrandbits(64)),
            first_leader=campaign,
        )
        self.host.add(replica)
        self.merges.add(replica)
        self.membership.add(replica)
        return replica

    def _change_obstacle(self, replica: Replica) -> str:
        """The reason why the members of a region must not change now. Empty if the members may change."""
        if self.splits.is_busy(replica):
            return "a split of the region waits for its ids"
        if self.merges.is_busy(replica):
            return "a merge of the region requires that its members do not change"
        return "the replica moves to another worker" if self.moves.is_leaving(replica.region_id) else ""

    def _members_changed(self, now_ms: int) -> None:
        """Handle membership changes that were applied in this pass."""
        for before in self.host.effects.membership_changes:
            replica = self.host.replicas.get(before.id)
            if replica is not None:
                self.membership.applied(before, replica, self.host.effects, now_ms)

    def _start_split_off(self, now_ms: int) -> None:
        """Start the replicas of regions that were split off in this pass."""
        for parent_id, regions in self.host.effects.new_regions:
            parent = self.host.replicas[parent_id]
            for region in regions:
                is_new = begin_log(RaftLog(self.wal, region.id), region)
                site("split.born")
                child = self._start(region, fresh=is_new, campaign=parent.leads, now_ms=now_ms)
                child.start_after_split(parent, never_led=is_new)

    def _peer_started(self, replica: Replica) -> None:
        """Handle the start of a replica on another store. If this worker's replica of a new region is still
        campaigning, it requests votes again, because it may need the vote of the replica that has just started."""
        if replica.campaign_again():
            self.host.touch(replica)

    # ---- reports and drain -------------------------------------------------------------------------------------------

    def _heartbeat(self, now_ms: int) -> None:
        """Report this worker and its replicas to the manifest."""
        self._next_heartbeat_ms = now_ms + self._config.manifest.heartbeat_ms
        self.admission.watchers.expire(now_ms)
        replicas, tombstones, full = self._reports.take(now_ms)
        heartbeat = WorkerHeartbeat(
            self._worker_id,
            self._incarnation,
            self._pid,
            tuple(map(self._status, replicas)),
            self.metrics.stats(),
            tombstones,
            self._loads.changed_loads(now_ms, full=full),
            full=full,
        )
        self.host.effects.local.append((TO_MANIFEST, encode(Kind.WORKER_HEARTBEAT, 0, 0, encode_body(heartbeat))))

    def _status(self, replica: Replica) -> RegionStatus:
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        cleared_ts, collected_ts = self.gc.lock_cleanup.cleared_ts(replica.region), machine.gc_state.collected
        return msgspec.structs.replace(
            status_of(replica, self._worker_id),
            cleared_ts=cleared_ts,
            collected_ts=collected_ts,
            snapshot_range=self.snapshots.receiver.snapshot_range(replica.region_id),
        )

    def _leads_shared_region(self) -> bool:
        """Whether this worker leads a region that another store could lead."""
        return any(replica.leads and len(replica.region.peers) > 1 for replica in self.host.replicas.values())

    def _drain(self, now_ms: int) -> None:
        """Transfer all leaderships. When the time of the drain ends, stop waiting for the transfers."""
        if self._drained:
            return
        if now_ms >= self._drain_until_ms:
            self._drained = True
            self.host.effects.local.append(
                (TO_MANIFEST, encode(Kind.DRAINED, 0, 0, encode_body(Drained(self._worker_id))))
            )
            return
        for replica in self.host.replicas.values():
            if replica.leads and (target := replica.transfer_target()) is not None:
                replica.transfer_leader(target)
                self.host.touch(replica)


def frame_refusal(error: FrameError) -> ProtocolMismatch | MalformedFrame:
    """The refusal for a client whose message is no valid frame."""
    if error.theirs is not None:
        return ProtocolMismatch(VERSION, error.theirs)
    return MalformedFrame(error.reason)
