"""The core of the manifest process: it hosts this node's replica of group 0 and connects the other processes of the
node to group 0.

The manifest is the only process of a node that knows all regions and their leaders, all stores, and the time of the
cluster. The core of the manifest does no I/O. Like the core of a worker, it gets messages and the time, returns
`Effects`, and runs in the same loop.

- Timestamps are issued like linearizable reads: under group 0's leader lease, which is checked again before the
  reply, or after a ReadIndex round that began after the request had arrived. So requests for timestamps use the
  replica's read queue.
- If only the leader of group 0 can answer a request, other stores refuse it with NotLeader, which names the leader.
  Requests of region leaders are forwarded instead (group_zero/grants.py).

The rules of group 0 are in `nokv.control`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from nokv.config import NodeConfig, labels_of
from nokv.control.change_detector import ChangeDetector
from nokv.control.heartbeats import HeartbeatDelta, Heartbeats, RoundTrips
from nokv.manifest.bootstrap import Started
from nokv.manifest.compaction import CompactionRelay
from nokv.manifest.group_zero.access import AccessDriver
from nokv.manifest.group_zero.clock_mark import ClockMark
from nokv.manifest.group_zero.data_format import FormatDriver, RaiseDirectory
from nokv.manifest.group_zero.grants import ANSWERS, Grants, Relays
from nokv.manifest.group_zero.oracle import OracleDriver
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.group_zero.scheduling import SchedulerDriver
from nokv.manifest.group_zero.settings import SettingsDriver
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.moves.worker_moves import WorkerMoves
from nokv.manifest.processes import Processes
from nokv.manifest.repairs import Repairs
from nokv.manifest.role_usage import UsageBoard
from nokv.manifest.status import GroupZeroStatus, NodeStatusBoard
from nokv.manifest.stores.addresses import TRY_MS, Addresses, authenticated
from nokv.manifest.stores.founders import Founders
from nokv.manifest.stores.labels import StoreLabels
from nokv.manifest.stores.lifecycle import StoreLifecycle
from nokv.manifest.stores.membership import ALIAS_STEP, StoreMembership
from nokv.manifest.stores.runs import Runs, RunStatus
from nokv.proto import access, control, errors, formats, stores
from nokv.proto.frame import DECODE_ERRORS, VERSION, Frame, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, Incarnation, StoreId, WorkerId, physical_ms
from nokv.proto.labels import Layout
from nokv.proto.notes import NoteRequest, NoteStore
from nokv.proto.placement import compaction, moves, scheduling
from nokv.proto.placement.repairs import decode_damage_report
from nokv.proto.replication import scrub
from nokv.proto.replication.cluster_records import RECORDS_FORMAT, ChangeRecords, RecordsChanged
from nokv.proto.replication.link import (
    FROM_CLIENT,
    FROM_COMBINER,
    FROM_FORMER_STORE,
    FROM_MISDIRECTED,
    FROM_ORACLE_LINK,
    FROM_ROUTER,
    FROM_STORE,
    FROM_WORKER,
    worker_address,
)
from nokv.proto.settings import ChangeSettingsRequest, SettingsRequest
from nokv.proto.stats import NodeStatus
from nokv.proto.stores import StoreLocation
from nokv.status.cluster_state import CLUSTER_STATE_MS, REGIONS_MAX, ClusterState, PeerNode, StatusExchange
from nokv.status.process_status import ManifestMetrics
from nokv.storage.engine import Engine
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import NOTHING_DUE_MS
from nokv.workers.replica.conf_changes import propose_change
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.status_report import raft_metrics, totals_of
from nokv.workers.worker import frame_refusal

_TIMESTAMP_KINDS: Final = frozenset({Kind.TSO, Kind.PEER_TSO})
_client_decoders: Final[dict[int, "msgspec.msgpack.Decoder[object]"]] = {
    Kind.TSO: msgspec.msgpack.Decoder(control.TsoRequest),
    Kind.ROUTES: msgspec.msgpack.Decoder(control.RoutesRequest),
    Kind.STATUS: msgspec.msgpack.Decoder(control.StatusRequest),
    Kind.ALLOC_IDS: msgspec.msgpack.Decoder(control.AllocIdsRequest),
    Kind.CHAOS: msgspec.msgpack.Decoder(control.ChaosRequest),
    Kind.TRANSFER_LEADER: msgspec.msgpack.Decoder(control.TransferLeaderRequest),
    Kind.HOLD_SAFE_POINT: msgspec.msgpack.Decoder(control.HoldSafePointRequest),
    Kind.MOVE_WORKER: msgspec.msgpack.Decoder(moves.MoveWorkerRequest),
    Kind.SCRUB: msgspec.msgpack.Decoder(scrub.ScrubRequest),
    Kind.COMPACT: msgspec.msgpack.Decoder(compaction.CompactRequest),
    Kind.OPERATIONS: msgspec.msgpack.Decoder(scheduling.OperationsRequest),
    Kind.SCHEDULERS: msgspec.msgpack.Decoder(scheduling.SchedulersRequest),
    Kind.PREPARE_LOAD: msgspec.msgpack.Decoder(scheduling.PrepareLoadRequest),
    Kind.JOIN: msgspec.msgpack.Decoder(stores.JoinRequest),
    Kind.STORE_LIST: msgspec.msgpack.Decoder(stores.StoresRequest),
    Kind.DECOMMISSION: msgspec.msgpack.Decoder(stores.DecommissionRequest),
    Kind.READMIT_STORE: msgspec.msgpack.Decoder(stores.ReadmitRequest),
    Kind.ACCESS: msgspec.msgpack.Decoder(access.AccessRequest),
    Kind.CHANGE_ACCESS: msgspec.msgpack.Decoder(access.ChangeAccessRequest),
    Kind.RAISE_FORMAT: msgspec.msgpack.Decoder(formats.RaiseFormatRequest),
    Kind.NOTE: msgspec.msgpack.Decoder(NoteRequest),
    Kind.SETTINGS: msgspec.msgpack.Decoder(SettingsRequest),
    Kind.CHANGE_SETTINGS: msgspec.msgpack.Decoder(ChangeSettingsRequest),
}
_register: Final = msgspec.msgpack.Decoder(control.Register)
_worker_heartbeat: Final = msgspec.msgpack.Decoder(control.WorkerHeartbeat)
_router_report: Final = msgspec.msgpack.Decoder(control.RouterReport)
_drained: Final = msgspec.msgpack.Decoder(control.Drained)
_peer_txn_status: Final = msgspec.msgpack.Decoder(control.PeerTxnStatusRequest)
_store_heartbeat: Final = msgspec.msgpack.Decoder(control.StoreHeartbeat)

HEARTBEAT_MS_MIN: Final = 20
"""Shortest time between two store heartbeats, even if regions are split faster. Each heartbeat may list all regions."""

STORE_GONE_MS: Final = 200
"""Time between two messages that tell a refused run of a store (stores/runs.py) to stop."""


class ManifestCore:
    """The state and decisions of the manifest process.

    Times are monotonic milliseconds, except for `wall_ms`, which is milliseconds since 1970.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        started: Started,
        host: ReplicaHost,
        machine: ControlMachine,
        engine: Engine,
        wal: Wal,
        incarnation: Incarnation,
        pid: int,
        clock_ms: Callable[[], int],
        raise_directory: RaiseDirectory,
        stopwatch_us: Callable[[], int] | None = None,
        exchange: StatusExchange | None = None,
        may_join: Callable[[str], bool] | None = None,
        is_allowed_client: Callable[[str], bool] | None = None,
        found: Callable[[], Sequence[control.StoreInfo]] = tuple,
        origins: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        """Create the core of an opened store.

        Args:
            host: runs this store's replica of group 0 (`bootstrap.open_group_zero`).
            stopwatch_us: a clock for round trips and for the passes of the schedulers. The default is `clock_ms`.
            exchange: data that is shared with the status thread, if there is one.
            may_join: returns whether a node with this public key may become a store. None without CURVE.
            is_allowed_client: returns whether `clients.allow` has this public key. None without CURVE.
            found: the stores that have replied at the addresses of `--join`.
            origins: returns where the values of `config` come from.
        """
        self._settings: Final = SettingsDriver(config, machine.state, origins)
        self._config = config = self._settings.current.config
        self._incarnation: Final = incarnation
        self._clock_ms: Final = clock_ms
        self._stopwatch_us: Final = stopwatch_us or (lambda: clock_ms() * 1000)
        self.engine: Final = engine
        self.wal: Final = wal
        self._log_opened: Final = wal.durable_position
        self.store_id: Final = StoreId(config.node.store_id)
        self.cluster_id: Final = started.identity.cluster_id

        # Group 0
        state = machine.state
        self.machine: Final = machine
        self._oracle: Final = machine.oracle
        replica = host.replicas[GROUP_ZERO]
        self._replica: Final = replica
        self.host: Final = host
        host.apply_settings(config)

        # The state of this node
        identity = started.identity
        catalog = started.catalog
        workers = started.identity.workers
        founding = started.founding
        self._catalog: Final = catalog
        self._status: Final = NodeStatusBoard.of_node(config, identity, pid, clock_ms())
        self.processes: Final = Processes(
            self._settings.current, identity, catalog, started.stores, self._status, founding.start, state.records
        )
        self.moves: Final = WorkerMoves(catalog, incarnation, workers, moved=self.processes.push_routing)
        self._compactions: Final = CompactionRelay(workers)

        # Other stores
        self.heartbeats: Final = Heartbeats()
        self._heartbeat_delta: Final = HeartbeatDelta(self.heartbeats)
        self._labels: Final = StoreLabels(state, self.heartbeats)
        self._round_trips: Final = RoundTrips(self.store_id, self._stopwatch_us())
        self._addresses: Final = Addresses(self.store_id, founding.stores, started.stores)
        self._bound_address: Final = () if founding.bound is None else (StoreLocation(founding.bound, founding.start),)
        self._found_stores: Final = found
        self._runs: Final = Runs(state.runs(), clock_ms())
        self._store_lifecycle: Final = StoreLifecycle(
            config, self.cluster_id, state, replica, self.heartbeats, now_ms=clock_ms(), may_join=may_join
        )
        awaited = founding.awaited(identity.store_id, started.stores)
        has_founded = started.first_start and not started.joins
        self.founders: Final = Founders(identity, awaited, state, engine, now_ms=clock_ms(), has_founded=has_founded)
        self._store_membership: Final = StoreMembership(
            self.store_id,
            state,
            self._store_lifecycle,
            self.processes,
            engine,
            self._addresses,
            self._runs,
            self.founders,
        )

        # Requests to the leader of group 0
        self._relays: Final = Relays(self.store_id, incarnation)
        self._grants: Final = Grants(self.store_id, replica, self.host.touch, self._propose_all, self._relays, clock_ms)
        self._oracle_driver: Final = OracleDriver(self.store_id, machine, replica, self.heartbeats, self.host.touch)
        self._clock_mark: Final = ClockMark(engine, state)
        self._scheduler: Final = SchedulerDriver(
            config, state, replica, self.heartbeats, self.moves, self._stopwatch_us
        )
        self._safe_point: Final = SafePointDriver(
            config.gc, self.store_id, incarnation, state, machine.oracle, workers=workers
        )
        self._format: Final = FormatDriver(
            state,
            replica,
            self.heartbeats,
            raise_directory,
            self._status.format_of_workers,
            clock_ms(),
            holds=config.node.hold_data_format,
        )
        self._access: Final = AccessDriver(
            state, replica, self.heartbeats, has_curve=bool(config.curve.dir), is_allowed_client=is_allowed_client
        )
        self.repairs: Final = Repairs(config, state, replica, catalog, self.heartbeats, clock_ms())
        self._notes: Final = NoteStore()
        self._usage: Final = UsageBoard(state, self.heartbeats)

        # Attributes that the loop reads
        self.stores = control.Stores(started.stores)
        self.stores_changed = True
        self.stopped = False

        self._exchange: Final = StatusExchange() if exchange is None else exchange
        self._has_status_thread: Final = exchange is not None
        self._changes: Final = ChangeDetector()
        self._deferred_commands: dict[tuple[control.ControlCommand, bytes], Waiter | None] = {}
        """Commands that wait until group 0's log accepts more proposals, each with the address of its waiter."""
        self._deferred_heartbeats: list[control.WorkerHeartbeat] = []
        """Worker heartbeats that arrived during a checkpoint, when the catalog could not be written."""
        self._followed_index = -1
        self._has_control_work = False
        """Whether this pass of the loop has more to do than to issue timestamps. This is the case after a tick, after
        any frame other than a request for timestamps, and while the schedulers have paused in their own pass."""
        self._reconcile_due = False
        self._has_news = False
        """Whether the next store heartbeat should be sent early, because something has changed since the last
        heartbeat. Examples: a region of this node has a new range, a new worker or its first leader; the founding of
        the cluster has advanced; a role has become busy."""
        self._heartbeat_ms = self._next_heartbeat_ms = self._next_state_ms = self._next_gone_ms = 0

    # ---- interface of the loop -------------------------------------------------------------------------------------

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a received snapshot, a move between workers, a repair or the founding waits for a checkpoint."""
        if self.repairs.wants_checkpoint:
            return True
        return self.host.jobs.wants_checkpoint or self.moves.wants_checkpoint or self.founders.wants_checkpoint

    @property
    def checkpoint_blocks_engine(self) -> bool:
        """See Core. Checkpoints are small, and the catalog relies on them, so they usually block the engine.

        On a slow disk, a checkpoint blocks the engine only if something waits for the checkpoint. If every checkpoint
        blocked there, the oracle's windows would expire before they can be applied.
        """
        is_awaited = self.wants_checkpoint or self._catalog.has_unsaved or bool(self.host.new_replicas)
        return is_awaited or not self.host.meter.slow_syncs_us

    @property
    def idle_ticks(self) -> int:
        """Group 0 does not hibernate, so each tick counts."""
        return 1

    def hello_to(self, store_id: StoreId) -> bytes:
        """The frame that identifies this store. Every message to another store begins with this frame."""
        own = self.processes
        to = StoreId(store_id % ALIAS_STEP)
        hello = control.PeerHello(VERSION, self.cluster_id, self.store_id, to, own.nonce, own.start, reconnects=True)
        # The lost store knows only the nonce that this store had before the recovery, so send no nonce.
        if self._store_lifecycle.is_lost(to):
            hello = control.PeerHello(VERSION, self.cluster_id, self.store_id, to)
        return encode(Kind.HELLO, 0, 0, encode_body(hello))

    def set_disk(self, *, free_bytes: int, full: bool) -> None:
        """Do nothing, because the control plane writes few records, even to a full disk. The workers watch the same
        disk."""

    def apply_settings(self, config: NodeConfig) -> None:
        """Use settings that were changed while the node runs (nokv.node.runtime_settings)."""
        self._settings.set_own(config)
        self._use_settings()

    def _use_settings(self) -> None:
        self._config = config = self._settings.current.config
        self.host.apply_settings(config)
        self._safe_point.apply_settings(config.gc)
        self._scheduler.settings = self._store_lifecycle.settings = config.schedule
        self.repairs.settings = config.schedule
        self.processes.set_settings(self._settings.current, self.host.effects)

    def stop(self, now_ms: int) -> None:
        """Drain the node, then end."""
        self.processes.begin_drain(self.host.effects, now_ms)
        self.moves.draining = True
        target = self._replica.transfer_target()
        if self._replica.leads and target is not None:
            self._replica.transfer_leader(target)
            self.host.touch(self._replica)

    @property
    def retired(self) -> bool:
        """Whether the store has left its cluster. The process of such a store ends and never starts again."""
        return self._store_membership.retired

    def receive(self, address: bytes, message: bytes, now_ms: int) -> None:
        """Handle frames from the router. The first byte of `address` says who has sent them."""
        origin = address[0] if address else 0
        try:
            for frame in split(message):
                self._has_control_work |= frame.kind not in _TIMESTAMP_KINDS
                if origin in (FROM_CLIENT, FROM_COMBINER):
                    self._client_frame(address, frame, now_ms)
                elif origin == FROM_ORACLE_LINK:
                    self._grants.request(frame, self.host.effects, now_ms, address)
                elif origin == FROM_STORE:
                    self._peer_frame(frame, address[1:], now_ms)
                elif origin == FROM_FORMER_STORE:
                    heartbeat = _store_heartbeat.decode(frame.body)
                    changed = self._store_membership.received_from_refused(heartbeat, self.host.effects, now_ms)
                    self._update_stores(changed=changed)
                elif origin == FROM_MISDIRECTED:
                    self._observe_run(self._decode_heartbeat(frame, address[1:]), now_ms)
                elif origin == FROM_WORKER:
                    self._worker_frame(frame, now_ms)
                elif origin == FROM_ROUTER and frame.kind == Kind.ROUTER_STATS:
                    report = _router_report.decode(frame.body)
                    self._status.record_router(report, now_ms)
                    self._usage.record_router(report, now_ms)
                    self._has_news |= self._usage.has_news(self.store_id, self._usage.own_rates(now_ms))
                    if not report.routed:
                        self.processes.push_routing(self.host.effects)
        except FrameError as error:
            if origin == FROM_CLIENT:
                self.host.effects.reply_untracked(
                    address, encode(Kind.ERROR, 0, 0, errors.encode_error(frame_refusal(error)))
                )
        except DECODE_ERRORS:
            self.host.meter.peer_frames_refused += 1

    def tick(self, now_ms: int, wall_ms: int, ticks: int) -> None:
        """Do periodic work. Called every `raft.tick_ms`."""
        self._has_control_work = True
        if self.founders.is_waiting:
            self._has_news = True  # a router that is starting drops heartbeats, so repeat them in each tick
        else:
            self.host.tick(now_ms, ticks)
        self._tick_format(now_ms)
        self._access.tick(now_ms)
        self.processes.set_freshness(self._access.freshness, self.host.effects)
        self._oracle_driver.tick(wall_ms, now_ms)
        if not self.host.checkpoint.blocks_engine:
            self._clock_mark.tick(wall_ms, has_leader=bool(self._replica.leader))
        self._status.set_problems("oracle", self._oracle_driver.problems(self._config.manifest.tso_window_ms))
        periodic = self._safe_point.tick(self.host.effects, self._usage.safe_points, now_ms)
        self.processes.tick(self.host.effects, now_ms)
        self.moves.tick(self.host.effects, now_ms, writable=not self.host.checkpoint.blocks_engine)
        self._status.set_children(self._exchange.children)
        self._status.set_problems("settings", self._settings.problems())
        self._status.set_problems("processes", self._exchange.problems)
        if self._has_status_thread and now_ms >= self._next_state_ms:
            self._next_state_ms = now_ms + CLUSTER_STATE_MS
            self._exchange.cluster = self._cluster_state(now_ms)
        if now_ms >= self._next_heartbeat_ms:
            self._next_heartbeat_ms = now_ms + self._config.manifest.heartbeat_ms
            self._send_heartbeat(now_ms)
            self._update_usage(now_ms)
            self._reconcile_due = True
        directory = self.machine.state.directory
        if not self._changes.unchanged("reconcile", directory, directory.description_changes):
            self._reconcile_due = True  # a region may be waiting for its new replica on this store
        self._tick_stores(now_ms)
        self._propose_all(periodic)  # last, because changes of labels and members cannot be deferred
        self._scheduler.tick(self.host.effects, now_ms)
        if self.processes.draining and self.processes.is_drained(now_ms):
            self.stopped = self._oracle_driver.finish(now_ms)

    def _update_usage(self, now_ms: int) -> None:
        self._usage.update(self._access.policy, now_ms)
        self.processes.set_usage(self._usage.roles, self.host.effects)

    def _tick_format(self, now_ms: int) -> None:
        """Follow the data format of the cluster. As the leader, also raise it."""
        if self._format.tick(now_ms):
            self._next_heartbeat_ms = now_ms
        self.processes.set_data_format(self._format.formats.cluster, self.host.effects)
        command = self._format.command()
        if command is not None and self._replica.propose_control(encode_body(command), None):
            self.host.touch(self._replica)

    def _tick_stores(self, now_ms: int) -> None:
        """Follow changes of the registry. As the leader, also advance stores that join or leave."""
        membership = self._store_membership
        self._update_stores(changed=membership.update(self.host.effects, now_ms))
        self._status.set_problems("identity", membership.problems(now_ms))
        self._status.set_problems("founding", self.founders.problems(now_ms))
        if now_ms >= self._next_gone_ms:
            self._next_gone_ms = now_ms + STORE_GONE_MS
            changed = membership.stop_refused_runs(self.host.effects, now_ms, leads=self._replica.leads)
            self._update_stores(changed=changed)
        self._propose_all(self._store_lifecycle.tick())
        command = self._labels.command(now_ms) if self._replica.serves_reads else None
        if command is not None and self._replica.propose_control(encode_body(command), None):
            self.host.touch(self._replica)
        step = self._store_lifecycle.member_step(now_ms)
        if step is not None and propose_change(
            self._replica.region, (step,), self._replica.node, self._replica.proposals
        ):
            self.host.touch(self._replica)
        successor = self._store_lifecycle.successor(now_ms) or self._better_oracle_store(now_ms)
        if successor is not None:
            self._replica.transfer_leader(successor)
            self.host.touch(self._replica)
        if membership.must_end(now_ms, writable=not self.host.checkpoint.blocks_engine) and not self.processes.draining:
            self.stop(now_ms)

    def _better_oracle_store(self, now_ms: int) -> StoreId | None:
        """A healthy store on which the oracle would be closer to the writes (nokv.control.oracle_placement)."""
        wanted = self._grants.placement.tick(self._replica.not_leader().leader_store, now_ms)
        wanted = self._scheduler.in_leader_zone(wanted, now_ms)
        if wanted is None or not self._scheduler.may_hand_over or wanted in self.heartbeats.degraded_disks():
            return None
        record = self.machine.state.store_record(wanted)
        return wanted if record is None or (record.state is stores.StoreState.UP and not record.disk_reverted) else None

    def _update_stores(self, *, changed: bool) -> None:
        """If the list of stores has changed, let the loop update its connections."""
        if changed:
            self.stores = self._store_membership.reachable()
            self.stores_changed = True

    def propose(self, now_ms: int) -> tuple[Effects, bool]:
        """See Core. Also propose deferred commands, and tell workers and other stores about changes."""
        if self.founders.is_waiting and not self.host.checkpoint.blocks_engine:
            self.founders.advance(now_ms)
        if self._has_control_work and not self.host.checkpoint.blocks_engine:
            self._has_news |= self.repairs.decide(self._format.formats.directory, self.host.effects, now_ms)
            self._status.set_problems("repairs", self.repairs.problems)
        if self._has_news and now_ms - self._heartbeat_ms >= HEARTBEAT_MS_MIN:
            self._send_heartbeat(now_ms)  # clients and other stores need to know about a new region at once
        if self._reconcile_due and not self.host.checkpoint.blocks_engine:
            self._reconcile_due = False
            self.processes.reconcile(self.machine.state.directory, self.host.effects, now_ms)
        if self._oracle_driver.has_deferred_window and not self._replica.pipeline.full:
            self._oracle_driver.update(now_ms)
        elif self._deferred_commands and not self._replica.pipeline.full:
            self._propose_all(())
        logged = self.host.propose(now_ms)
        return self._take_effects(), logged

    @property
    def wants_apply(self) -> bool:
        """See Core."""
        return self._has_control_work or self.host.wants_apply

    def apply(self, now_ms: int) -> tuple[Effects, bool]:
        """See Core. Also tell followers about changes at once, and prepare a window of timestamps if a client waits."""
        if self._scheduler.is_in_pass:
            self._scheduler.resume(self.host.effects)
        self._has_control_work = self._scheduler.is_in_pass
        self.host.requests_due_ms = 0 if self._has_control_work else NOTHING_DUE_MS
        logged = self.host.apply(now_ms)
        if self.host.jobs.active and not self.host.checkpoint.blocks_engine:
            logged |= self.host.jobs.step(self.host.effects, now_ms)
        if self._followed_index != self._replica.applied:
            self._follow_state(now_ms)
        # If `reads` is empty, the request that needed a window has timed out.
        if self._oracle.has_waiting_request and self._replica.reads and not self._replica.pipeline.full:
            self._oracle_driver.has_deferred_window = True  # proposed in the next pass, which begins at once
            self.host.touch(self._replica)
        return self._take_effects(), logged

    def _follow_state(self, now_ms: int) -> None:
        """Tell the other processes and the followers about changes that applied entries or a snapshot have made."""
        self._followed_index = self._replica.applied
        if self._settings.follow_cluster():
            self._use_settings()
        revision = self._access.revision
        self._access.follow()
        self.processes.set_records(self.machine.state.records, self.host.effects)
        if revision != self._access.revision:
            self._update_usage(now_ms)
        directory = self.machine.state.directory
        replica = self._replica
        if not self._changes.unchanged("publish", directory, directory.description_changes) and replica.leads:
            # send appends at once, not only in the next tick
            replica.sender.flush(replica.region, replica.term, self.host.effects)

    def _take_effects(self) -> Effects:
        """Return the effects that were collected so far, including the replies to region leaders."""
        if self.host.effects.replies:
            self._grants.send(self.host.effects)
        return self.host.take_effects()

    def end_checkpoint(self, *, committed: bool) -> None:
        """End a checkpoint, and process the worker heartbeats that waited until the catalog could be written again."""
        if self.host.end_checkpoint(committed=committed):
            self.moves.checkpointed(self.host.effects, self._clock_ms())
            self._has_news |= self.founders.checkpointed(self._clock_ms())
        deferred = self._deferred_heartbeats
        self._deferred_heartbeats = []
        for heartbeat in deferred:
            self._worker_heartbeat(heartbeat, self._clock_ms())

    # ---- clients ---------------------------------------------------------------------------------------------------

    def _client_frame(self, address: bytes, frame: Frame, now_ms: int) -> None:
        decoder = _client_decoders.get(frame.kind)
        if decoder is None:
            self._answer(address, frame, errors.UnknownKind(frame.kind))
            return
        if self._access.must_wait(address, frame.kind):
            self._answer(address, frame, access.RIGHTS_UNKNOWN)
            return
        try:
            request = decoder.decode(frame.body)
        except DECODE_ERRORS as error:
            self._answer(address, frame, errors.MalformedFrame(str(error)))
            return
        match request:
            case control.TsoRequest():
                self._issue_timestamps(address, frame, request, now_ms)
            case control.AllocIdsRequest():
                self._alloc_ids(address, frame, request, now_ms)
            case control.HoldSafePointRequest():
                self._propose_or_refuse(address, frame, self._hold(address, request), now_ms)
            case access.AccessRequest():
                self._answer(address, frame, self._access.answer(address, request, self._usage.roles))
            case access.ChangeAccessRequest():
                changes = self._access.changes(address, request.change)
                self._change_records(address, frame, changes, now_ms, access.format_of(request.change))
            case stores.JoinRequest() | stores.DecommissionRequest():
                self._propose_or_refuse(address, frame, self._store_lifecycle.command(request, now_ms), now_ms)
            case stores.ReadmitRequest():
                self._answer(address, frame, self._store_lifecycle.readmit(request, self._runs, now_ms))
            case stores.StoresRequest():
                self._answer(address, frame, self._store_lifecycle.list_stores(request, now_ms))
            case formats.RaiseFormatRequest():
                outcome = self._format.request(request.data_format, now_ms, by_operator=request.by_operator)
                self._answer(address, frame, outcome)
            case NoteRequest():
                self._answer(address, frame, self._notes.answer(request, now_ms))
            case SettingsRequest():
                self._answer(address, frame, self._settings.reply())
            case ChangeSettingsRequest():
                self._change_records(address, frame, self._settings.changes(request, self._labels.zones()), now_ms)
            case scrub.ScrubRequest():
                for worker in range(self.host.config.node.workers):
                    self.host.effects.local.append((worker_address(worker), frame.whole))
                self._answer(address, frame, scrub.ScrubReply())
            case compaction.CompactRequest():
                self._answer(address, frame, self._compactions.request(request, self.host.effects))
            case moves.MoveWorkerRequest():
                self._answer(address, frame, self.moves.request(request, now_ms))
            case scheduling.OperationsRequest() | scheduling.SchedulersRequest() | scheduling.PrepareLoadRequest():
                self._answer(
                    address, frame, self._scheduler.answer(request, now_ms, self._access.limited_user(address))
                )
            case control.RoutesRequest():
                self._answer(address, frame, self._routes(address, request))
            case control.StatusRequest():
                self._answer(address, frame, self._status_reply(request, now_ms))
            case control.ChaosRequest():
                self._answer(address, frame, self._block_stores(request))
                self._update_stores(changed=True)
            case control.TransferLeaderRequest():
                refusal = self._replica.transfer_leader(request.to_store)
                self.host.touch(self._replica)
                self._answer(address, frame, refusal or control.TransferLeaderReply())
            case _:
                raise AssertionError(f"no answer for {request!r}")

    def _hold(
        self, address: bytes, request: control.HoldSafePointRequest
    ) -> control.HoldSafePoint | errors.ErrorDetail:
        """The command for a client's request to hold the safe point, or its refusal."""
        own = self._access.own_hold(address, request) if self._replica.leads else self._replica.not_leader()
        user = self._access.caller(address).user
        return self._safe_point.hold(own, user) if isinstance(own, control.HoldSafePointRequest) else own

    def _routes(self, address: bytes, request: control.RoutesRequest) -> control.RoutesReply | errors.ErrorDetail:
        """A page of the directory, with the leaders that this node knows."""
        if request.limit < 1:
            return errors.InvalidArgument("limit", f"{request.limit} is below 1")
        limit = min(request.limit, self._config.limits.routes_page_max)
        routes, more = self._access.routes(address, request.start, limit)
        return control.RoutesReply(self.cluster_id, self.processes.stores, routes, more, self._labels.all())

    def _status_reply(self, request: control.StatusRequest, now_ms: int) -> control.StatusReply:
        """The status of this node, which is available even if no worker runs."""
        reply = self._own_status(now_ms, regions=request.regions)
        return msgspec.structs.replace(reply, summary=self._exchange.summary) if request.summary else reply

    def _own_status(self, now_ms: int, *, regions: bool) -> control.StatusReply:
        peers = [info.id for info in self.processes.stores if info.id != self.store_id]
        reply = self._status.reply(now_ms, self._group_zero_status(), peers, regions=regions)
        layout = Layout(self._replica.region, self._labels.all(), self._scheduler.settings.leader_zone)
        return msgspec.structs.replace(reply, layout=layout, rtt_us=self._round_trips.measured_us())

    def _block_stores(self, request: control.ChaosRequest) -> control.ChaosReply | errors.ErrorDetail:
        """Cut the connections to other stores for a test, if `chaos.enabled` is set."""
        if not self._config.chaos.enabled:
            return errors.InvalidArgument("chaos", "this node was not started with chaos.enabled")
        known = {info.id for info in self.processes.stores}
        if unknown := set(request.blocked_stores) - known:
            return errors.InvalidArgument(
                "blocked_stores", f"store {min(unknown)} is none of the stores {sorted(known)}"
            )
        self.processes.block(tuple(sorted(set(request.blocked_stores))), self.host.effects)
        return control.ChaosReply(self.processes.blocked)

    def _answer(self, address: bytes, frame: Frame, outcome: msgspec.Struct) -> None:
        """Reply to a request at once, with a result or an error."""
        if type(outcome) in errors.REMEDY:
            kind = Kind.ERROR
            body = encode_body(outcome)
        else:
            kind = Kind.OK
            body = encode_body(self._access.shown(address, outcome))
        self.host.effects.reply_untracked(address, encode(kind, frame.request_id, frame.region_id, body))

    def _admit(self, address: bytes, frame: Frame) -> bool:
        """Whether a request may wait for its reply. If not, this method sends the refusal."""
        if (address, frame.request_id) in self.host.pending:
            self._answer(address, frame, errors.DuplicateRequest(frame.request_id))
        elif len(self.host.pending) >= self._config.limits.requests_waiting_max:
            self._answer(address, frame, errors.ServerIsBusy("requests_waiting_max"))
        elif not frame.deadline_ms:
            self._answer(address, frame, errors.DeadlineExceeded("arrival"))
        else:
            return True
        return False

    def _issue_timestamps(self, address: bytes, frame: Frame, request: control.TsoRequest, now_ms: int) -> None:
        refusal = self._oracle.refusal(request.count, request.above)
        if refusal is not None:
            self._answer(address, frame, refusal)
            return
        if not self._admit(address, frame):
            return
        # Try to answer at once. With the read queue, this pass of the loop would also have to process the replica.
        granted = None if self._replica.reads else self._replica.read_at_once(request, now_ms, self._clock_ms)
        if granted is None:
            deadline_ms = now_ms + min(frame.deadline_ms, self._config.limits.read_timeout_ms)
            detail = self._replica.offer_read(PendingRead(address, frame.request_id, frame.kind, request, deadline_ms))
            if detail is not None:
                self._answer(address, frame, detail)
                return
            self.host.touch(self._replica)
        self.host.pending[address, frame.request_id] = (frame.kind, self.host.meter.now_us, frame.trace, 1)
        if granted is not None:
            self.host.meter.lease_reads += 1
            reply = encode(Kind.OK, frame.request_id, GROUP_ZERO, encode_body(granted))
            self.host.effects.reply(address, frame.request_id, reply)
            if isinstance(granted, control.TsoReply):
                self._grants.announce(granted, self.host.effects)

    def _alloc_ids(self, address: bytes, frame: Frame, request: control.AllocIdsRequest, now_ms: int) -> None:
        if not self._replica.leads:
            self._answer(address, frame, self._replica.not_leader())
        elif not 0 < request.count <= self._config.manifest.ids_count_max:
            reason = f"{request.count} is outside 1 to {self._config.manifest.ids_count_max} (manifest.ids_count_max)"
            self._answer(address, frame, errors.InvalidArgument("count", reason))
        else:
            self._propose_for(address, frame, control.AllocIds(request.count), now_ms)

    def _propose_or_refuse(
        self, address: bytes, frame: Frame, command: "control.ControlCommand | errors.ErrorDetail", now_ms: int
    ) -> None:
        """Propose the command for a request, or reply with the refusal."""
        if isinstance(command, control.HoldSafePoint | stores.RegisterStore | stores.ChangeStore):
            self._propose_for(address, frame, command, now_ms)
        else:
            self._answer(address, frame, command)

    def _change_records(
        self,
        address: bytes,
        frame: Frame,
        changes: "dict[str, bytes | None] | errors.ErrorDetail",
        now_ms: int,
        data_format: int = RECORDS_FORMAT,
    ) -> None:
        """Answer a request that changes cluster records.

        `changes` is the result of checking the request against the current records: the new values, or a refusal. If
        necessary, the data format is raised first, and the client repeats its request meanwhile.
        """
        state = self.machine.state
        replica = self._replica
        if not replica.leads:
            self._answer(address, frame, replica.not_leader())
        elif not replica.serves_reads:
            self._answer(address, frame, errors.ServerIsBusy("the leader of the control plane has just been elected"))
        elif not isinstance(changes, dict):
            self._answer(address, frame, changes)
        elif state.data_format < RECORDS_FORMAT and all(value is None for value in changes.values()):
            self._answer(address, frame, RecordsChanged(state.records.revision))  # there is no record to remove
        elif not isinstance(refusal := self._format.request(data_format, now_ms), formats.RaiseFormatReply):
            self._answer(address, frame, refusal)
        else:
            self._propose_for(address, frame, ChangeRecords(state.records.revision, changes), now_ms)

    def _propose_for(self, address: bytes, frame: Frame, command: control.ControlCommand, now_ms: int) -> None:
        """Propose a command whose result is the reply to a request. REQUIRES: this replica leads."""
        if not self._admit(address, frame):
            return
        deadline_ms = now_ms + min(frame.deadline_ms, self._config.limits.command_timeout_ms)
        waiter = Waiter(address, frame.request_id, deadline_ms)
        if not self._replica.propose_control(encode_body(command), waiter):
            self._answer(address, frame, errors.ServerIsBusy("the log of group 0 accepts no proposal at present"))
            return
        self.host.pending[address, frame.request_id] = (frame.kind, self.host.meter.now_us, frame.trace, 1)
        self.host.touch(self._replica)

    def _propose_all(self, commands: Sequence[control.ControlCommand], waiter: Waiter | None = None) -> None:
        """Propose commands for which no client waits. If the log accepts no more proposals, a command is deferred.

        A lost command is proposed again, because the condition that caused it still holds. `waiter` is a region leader
        that needs the result. The retries of that leader cannot replace the deferral, because the log may be full at
        each tick.
        """
        replica = self._replica
        address = waiter.address if waiter else b""
        wanted = self._deferred_commands | {(command, address): waiter for command in commands}
        self._deferred_commands = {
            (command, asker): waiting
            for (command, asker), waiting in wanted.items()
            if replica.leads and not replica.propose_control(encode_body(command), waiting)
        }
        if len(self._deferred_commands) < len(wanted):
            self.host.touch(replica)

    # ---- other stores ----------------------------------------------------------------------------------------------

    def _peer_frame(self, frame: Frame, key: bytes, now_ms: int) -> None:
        """Handle a frame of another store. `key` is the public key of the sender, or b"" without CURVE."""
        if self.founders.is_waiting and frame.kind not in (Kind.STORE_HEARTBEAT, Kind.STORE_REMOVED):
            return
        if frame.kind in (Kind.PEER_TSO, Kind.PEER_IDS):
            self._grants.request(frame, self.host.effects, now_ms)
        elif frame.kind == Kind.PEER_TXN_STATUS:
            request = self._relays.relay_status(_peer_txn_status.decode(frame.body))
            self._safe_point.forward_txn_status(request, self.host.effects)
        elif frame.kind in ANSWERS:
            for store_id, answer in self._relays.answered(frame):
                self.host.effects.to_store(store_id, answer)
        elif frame.kind == Kind.STORE_HEARTBEAT:
            self._store_heartbeat(self._decode_heartbeat(frame, key), now_ms)
        elif frame.kind in (Kind.OPERATION_STEP, Kind.OPERATION_OUTCOME):
            self.host.meter.peer_frames_refused += not self._scheduler.frame(frame, self.host.effects, now_ms)
        elif frame.kind == Kind.STORE_REMOVED:
            self._store_membership.store_gone(stores.decode_store_removed(frame.body))
        else:
            self.host.receive(frame, now_ms)

    def _send_heartbeat(self, now_ms: int) -> None:
        """Send a store heartbeat to all other stores, and record it in this process as well."""
        if not self._replica.not_leader().leader_store:
            self._addresses.add_hints(map(StoreLocation, self._found_stores()), now_ms)
        self._heartbeat_ms = now_ms
        self._has_news = False
        directory = self.machine.state.directory
        leaders_seen = self._status.leaders_seen(now_ms)
        if not self._changes.unchanged("leaders", leaders_seen, directory.changes):
            for seen in leaders_seen:
                directory.note_leader(seen.region_id, seen.leader_store, seen.term)
        own = next((info for info in self.processes.stores if info.id == self.store_id), None)
        if own is None:
            return
        node = self.node_status(now_ms)
        sent_us = self._stopwatch_us()
        heartbeat = control.StoreHeartbeat(
            own,
            self._incarnation,
            self._status.leads(now_ms),
            node,
            self._exchange.summary,
            sent_us,
            self._round_trips.echoes(sent_us),
            self._round_trips.measured_us(),
            self._status.loads(now_ms),
            nonce=self.processes.nonce,
            wall_ms=self.machine.wall_ms(),
            start=self.processes.start,
            locations=(*self._bound_address, *self._addresses.unregistered()),
            logs=self._log_positions(node),
            added_learners=self._scheduler.learners.all(),
            labels=labels_of(self._config),
            access_revision=self._access.revision,
            founding=self.founders.report(self.processes.stores, now_ms),
            role_rates=self._usage.own_rates(now_ms),
            repairs=self.repairs.needs,
        )
        body = encode_body(self._heartbeat_delta.outgoing(heartbeat, now_ms))
        frame = encode(Kind.STORE_HEARTBEAT, 0, GROUP_ZERO, body)
        for info in self.processes.stores:
            if info.id != self.store_id:
                self.host.effects.to_store(info.id, frame)
        self._record_heartbeat(heartbeat, now_ms)
        self.heartbeats.prune(directory)

    def _log_positions(self, node: NodeStatus) -> tuple[stores.LogExtent, ...]:
        """The ends of the logs of this process and of the workers. Other stores compare these log positions to detect
        a disk that was restored from an older image."""
        own = stores.LogExtent(self._log_opened, self.wal.durable_position)
        reported = {worker.worker_id: worker.stats.wal_position for worker in node.workers}
        opened = enumerate(self.processes.logs_opened)
        return own, *(stores.LogExtent(at, reported.get(WorkerId(worker), 0)) for worker, at in opened)

    def _decode_heartbeat(self, frame: Frame, key: bytes) -> control.StoreHeartbeat:
        """Decode a heartbeat. If `key` does not authenticate the sender as that store, the registered addresses replace
        the announced ones."""
        heartbeat = _store_heartbeat.decode(frame.body)
        store = authenticated(heartbeat.store, key.decode(), self.machine.state.stores())
        return heartbeat if store is heartbeat.store else msgspec.structs.replace(heartbeat, store=store)

    def _store_heartbeat(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> None:
        if self.heartbeats.is_outdated(heartbeat):
            return  # the shorter logs of an outdated heartbeat would look like a disk that was rolled back
        if not self.founders.observe(heartbeat, now_ms):
            self._update_stores(changed=self._store_membership.update(self.host.effects, now_ms))
            return
        status = self._observe_run(heartbeat, now_ms)
        registered = self.machine.state.store(heartbeat.store.id)
        if status is RunStatus.REFUSED:
            return
        if status is not RunStatus.ACCEPTED and registered is not None:
            heartbeat = msgspec.structs.replace(heartbeat, store=registered, start=stores.StoreStart())
        changed = self._store_membership.received_from(heartbeat.store, self.host.effects, now_ms)
        self._update_stores(changed=changed)
        if self._store_lifecycle.is_gone(heartbeat.store.id):
            return
        # this is the only source for the leaders of regions without a replica on this store
        for route in heartbeat.leads:
            self.machine.state.directory.note_leader(route.region.id, heartbeat.store.id, route.leader_term)
        heartbeat = self._heartbeat_delta.incoming(heartbeat, now_ms)
        self._status.record_store(heartbeat.store.id, now_ms)
        self._format.observe(heartbeat.node.formats)
        self._round_trips.record(heartbeat, self._stopwatch_us())
        self._record_heartbeat(heartbeat, now_ms)

    def _observe_run(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> RunStatus:
        """Decide whether the sender is the valid process of its store, and not a copy. Use the addresses of a valid
        process."""
        echoed_ms = self._round_trips.echoed_ms(heartbeat, self._stopwatch_us(), now_ms)
        store = next((at.store for at in heartbeat.locations if at.store.id == heartbeat.store.id), heartbeat.store)
        is_registered = store == self.machine.state.store(heartbeat.store.id)
        record = self.machine.state.store_record(heartbeat.store.id)
        # If the store's disk is already known to be rolled back, its replicas are being removed.
        logs = () if record is not None and record.disk_reverted else heartbeat.logs
        status = self._runs.observe(
            store, heartbeat.start, now_ms, echoed_ms=echoed_ms, is_registered=is_registered, logs=logs
        )
        if status in (RunStatus.ACCEPTED, RunStatus.EXPECTED):
            receives_ours = echoed_ms > now_ms - TRY_MS
            self._addresses.announced(heartbeat.store, heartbeat.start, now_ms, receives_ours=receives_ours)
            self._addresses.add_hints((at for at in heartbeat.locations if at.store.id != self.store_id), now_ms)
        return status

    def _record_heartbeat(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> None:
        """Record a complete heartbeat. The leader of group 0 also proposes the new information in the heartbeat."""
        self.heartbeats.record(heartbeat, now_ms)
        if self._usage.has_news(heartbeat.store.id, heartbeat.role_rates):
            self._update_usage(now_ms)
        degraded_disks = self.heartbeats.degraded_disks()
        space = self.heartbeats.space(since_ms=now_ms - self._config.manifest.down_after_ms)
        self.processes.set_disks(degraded_disks, space, self.host.effects)
        # A store that leaves would give the leadership back at once (nokv.control.voters.successor).
        leaving = self._store_lifecycle.others_leaving()
        self.host.leader_eviction.set_degraded_stores((*degraded_disks, *leaving), self.store_id)
        state = self.machine.state
        replica = self._replica
        store_id = heartbeat.store.id
        if store_id == self.store_id:  # only workers get the group heartbeats that show packet loss
            self.host.leader_eviction.lossy_network = any(one.stats.lossy_network for one in heartbeat.node.workers)
        if not self._changes.unchanged(("cleared", store_id), heartbeat.leads):
            self._safe_point.schedule.record_reports(heartbeat.leads)
        if not replica.leads:
            return
        commands = self._store_lifecycle.registry_update(heartbeat)
        if not self._changes.unchanged(("regions", store_id), heartbeat.leads, state.directory.changes, replica.term):
            regions = state.directory.new_descriptions(route.region for route in heartbeat.leads)
            commands += [control.PutRegion(region) for region in regions]
            if regions:
                # repeat this pass until the proposed descriptions are applied
                self._changes.reset(("regions", store_id))
        self._propose_all(commands)

    # ---- processes of this node ------------------------------------------------------------------------------------

    def _worker_frame(self, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT:
            heartbeat = _worker_heartbeat.decode(frame.body)
            self._has_news |= self.repairs.heartbeat(heartbeat)
            if self.host.checkpoint.blocks_engine:
                self._deferred_heartbeats.append(heartbeat)
            self._worker_heartbeat(heartbeat, now_ms)
            directory = self.machine.state.directory
            for status in heartbeat.regions:
                leader = status.region.peer(status.leader_peer)
                if leader is not None:
                    directory.note_leader(status.region.id, leader.store_id, status.term)
        elif frame.kind == Kind.REGISTER:
            register = _register.decode(frame.body)
            # A worker repeats its request until it gets its regions.
            if not self.founders.is_waiting and self.moves.registered(register.worker_id, self.host.effects, now_ms):
                self.processes.register(register, self.host.effects)
        elif frame.kind == Kind.DAMAGE:
            damage = decode_damage_report(frame.body)
            if self.moves.registered(damage.worker_id, self.host.effects, now_ms):
                self.repairs.report(damage)
        elif frame.kind == Kind.MOVE:
            report = moves.decode_progress(frame.body)
            self.moves.report(report, self.host.effects, now_ms, writable=not self.host.checkpoint.blocks_engine)
        elif frame.kind in (Kind.PEER_TSO, Kind.PEER_IDS):
            self._grants.request(frame, self.host.effects, now_ms)
        elif frame.kind == Kind.PEER_TXN_STATUS:
            self._safe_point.forward_txn_status(_peer_txn_status.decode(frame.body), self.host.effects)
        elif frame.kind == Kind.MOVE_WORKER:
            self.moves.request(moves.decode_request(frame.body), now_ms, by_worker=True)
        elif frame.kind == Kind.COMPACTION:
            self._compactions.report(compaction.decode_report(frame.body))
        elif frame.kind == Kind.DRAINED:
            self.processes.drained(_drained.decode(frame.body).worker_id)

    def _worker_heartbeat(self, heartbeat: control.WorkerHeartbeat, now_ms: int) -> None:
        writable = not self.host.checkpoint.blocks_engine
        replicas = len(self._status.loads(now_ms)) if heartbeat.full else 0
        changed = self.processes.heartbeat(heartbeat, self.host.effects, now_ms, writable=writable)
        came_or_went = heartbeat.full and replicas != len(self._status.loads(now_ms))
        leads_new_region = any(one.role == "leader" and not one.durable for one in heartbeat.regions)
        self._has_news |= changed or came_or_went or leads_new_region

    # ---- status ----------------------------------------------------------------------------------------------------

    def node_status(self, now_ms: int) -> NodeStatus:
        """The status of this node, which other stores get in heartbeats."""
        return self._status.node(now_ms, self._group_zero_status())

    def report(self) -> ManifestMetrics:
        """The counters of this process, for its status file."""
        shard = raft_metrics(self.host, totals_of(self._replica))
        return ManifestMetrics(shard, self._oracle.statistics().timestamps, self._group_zero_status().role)

    def _cluster_state(self, now_ms: int) -> ClusterState:
        """The part of the status page that the status thread cannot find out itself."""
        stores = self.processes.stores
        peers = [info.id for info in stores if info.id != self.store_id]
        seen = {store_id: self.heartbeats.store(store_id) for store_id in peers}
        oracle = self._oracle.statistics()
        return ClusterState(
            made_ms=now_ms,
            cluster_id=self.cluster_id,
            store_id=self.store_id,
            stores=stores,
            routes=self.machine.state.directory.first(REGIONS_MAX),
            own=self._own_status(now_ms, regions=True),
            peers={id_: PeerNode(one.heartbeat, one.seen_ms, one.restarts) for id_, one in seen.items() if one},
            rtt_us=self._round_trips.measured_us(),
            draining=self.processes.draining,
            loads=self._status.loads(now_ms),
            blocked=self.processes.blocked,
            safepoint_ms=physical_ms(self.machine.state.safe_point.ts),
            oracle_steps_back=oracle.steps_back,
            oracle_jumps=oracle.jumps,
            missing=self._scheduler.missing,
            may_have_access_rights=self._access.may_be_enabled,
            roles=self._usage.roles,
            control_log_differs=self._replica.is_contradicted,
        )

    def _group_zero_status(self) -> GroupZeroStatus:
        replica = self._replica
        role = replica.node.basic_status().role.name.lower()
        leader = replica.not_leader().leader_store
        oracle = self._oracle.statistics()
        return GroupZeroStatus(role, leader, replica.term, oracle, self._safe_point.stats(), self._format.formats)
