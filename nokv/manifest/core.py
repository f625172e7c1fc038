"""The core of the manifest process: it hosts this node's replica of group 0 and connects the other processes of the
node to group 0.

The manifest is the only process of a node that knows all regions and their leaders, all stores, and the time of the
cluster. The core of the manifest does no I/O. Like the core of a worker, it gets messages and the time, returns
`Effects`, and runs in the same loop.

The rules of group 0 are in `nokv.control`.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.control.stores.change_detector import ChangeDetector
from nokv.control.stores.heartbeats import HeartbeatDelta, Heartbeats, RoundTrips
from nokv.manifest.bootstrap import Started
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers
from nokv.manifest.client_requests import ClientReplies, ClientRequests
from nokv.manifest.compaction import CompactionRelay
from nokv.manifest.former_voters import FormerVoters
from nokv.manifest.group_zero.access import AccessDriver
from nokv.manifest.group_zero.client_grants import ClientGrants
from nokv.manifest.group_zero.clock_mark import ClockMark
from nokv.manifest.group_zero.data_format import FormatDriver, RaiseDirectory
from nokv.manifest.group_zero.grants import ANSWERS, Grants, Relays
from nokv.manifest.group_zero.oracle import OracleDriver
from nokv.manifest.group_zero.proposals import ControlProposals
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.group_zero.scheduling import SchedulerDriver
from nokv.manifest.group_zero.settings import SettingsDriver
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.moves.worker_moves import WorkerMoves
from nokv.manifest.processes import Processes
from nokv.manifest.repairs import Repairs
from nokv.manifest.role_usage import UsageBoard
from nokv.manifest.scrub import ControlScrub
from nokv.manifest.status import NodeStatusBoard
from nokv.manifest.status_reporter import StatusReporter
from nokv.manifest.stores.addresses import Addresses
from nokv.manifest.stores.founders import Founders
from nokv.manifest.stores.heartbeats import (
    HeartbeatReceiver,
    HeartbeatRecorder,
    HeartbeatSender,
    OwnLogs,
    RoundTripProbe,
)
from nokv.manifest.stores.labels import StoreLabels
from nokv.manifest.stores.lifecycle import StoreLifecycle
from nokv.manifest.stores.membership import ALIAS_STEP, StoreMembership
from nokv.manifest.stores.runs import Runs
from nokv.proto import control, errors, stores
from nokv.proto.frame import DECODE_ERRORS, VERSION, Frame, FrameError, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, Incarnation, StoreId
from nokv.proto.notes import NoteRequest, NoteStore
from nokv.proto.placement import compaction, moves
from nokv.proto.placement.repairs import decode_damage_report
from nokv.proto.replication.link import (
    FROM_CLIENT,
    FROM_COMBINER,
    FROM_FORMER_STORE,
    FROM_MISDIRECTED,
    FROM_ORACLE_LINK,
    FROM_ROUTER,
    FROM_STORE,
    FROM_WORKER,
)
from nokv.proto.stats import NodeStatus
from nokv.proto.stores import StoreLocation
from nokv.status.cluster_state import CLUSTER_STATE_MS, StatusExchange
from nokv.status.process_status import ManifestMetrics
from nokv.storage.engine import Engine
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import NOTHING_DUE_MS
from nokv.workers.leader_eviction import degraded_successor
from nokv.workers.replica.conf_changes import propose_change
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.worker import frame_refusal

_TIMESTAMP_KINDS: Final = frozenset({Kind.TSO, Kind.PEER_TSO})
_register: Final = msgspec.msgpack.Decoder(control.Register)
_worker_heartbeat: Final = msgspec.msgpack.Decoder(control.WorkerHeartbeat)
_router_report: Final = msgspec.msgpack.Decoder(control.RouterReport)
_drained: Final = msgspec.msgpack.Decoder(control.Drained)
_peer_txn_status: Final = msgspec.msgpack.Decoder(control.PeerTxnStatusRequest)

STORE_GONE_MS: Final = 200
"""Time between two messages that tell a node to stop because its disk is a clone or is outdated (stores/runs.py)."""


class ManifestCore:
    """Creates the parts of the manifest process, and passes messages and the time to them in the right order.

    Most attributes are such parts, and each part keeps its own state. `__init__` creates them in five sections:

    1. The replica of group 0: `host` runs Raft, and `machine` applies the entries to the replicated state.
    2. This node: `processes` talks to workers and routers, and `_catalog` says which worker has each replica.
    3. Other stores (stores/): `heartbeats` has their last reports, and `_store_lifecycle` lets them join and leave.
    4. Services that build on group 0 (mostly group_zero/): timestamps, schedulers, the safe point, the data format,
       access control, repairs and quotas. Every node has these parts, but only the leader proposes commands.
    5. Parts that use all of the above: they build the status, exchange store heartbeats, and answer clients.

    A part offers its own handlers for requests of clients (`client_handlers`), and adds its own fields to the store
    heartbeat (`heartbeat_part`).

    The loop (`nokv.workers.loop.Core`) calls four main methods. `receive` dispatches each frame by its sender, and
    `tick` does the periodic work. `propose` then writes new entries to the log, and `apply` applies committed entries.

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
        self.heartbeats: Final = Heartbeats()
        self._labels: Final = StoreLabels(machine.state, self.heartbeats)
        self._settings: Final = SettingsDriver(config, machine.state, host.journal, origins, self._labels.zones)
        config = self._settings.current.config
        self._clock_ms: Final = clock_ms
        self._stopwatch_us: Final = stopwatch_us or (lambda: clock_ms() * 1000)
        self.engine: Final = engine
        self.wal: Final = wal
        self.store_id: Final = StoreId(config.node.store_id)
        self.cluster_id: Final = started.identity.cluster_id

        # 1. The replica of group 0
        state = machine.state
        self.machine: Final = machine
        replica = host.replicas[GROUP_ZERO]
        self._replica: Final = replica
        self.host: Final = host
        host.apply_settings(config)
        self._proposals: Final = ControlProposals(host)

        # 2. This node
        identity = started.identity
        catalog = started.catalog
        workers = started.identity.workers
        founding = started.founding
        self._catalog: Final = catalog
        self._status: Final = NodeStatusBoard.of_node(config, identity, pid, clock_ms())
        self.processes: Final = Processes(
            self._settings.current, identity, catalog, started.stores, self._status, founding.start, state.records
        )
        self.moves: Final = WorkerMoves(catalog, incarnation, workers, host.journal, moved=self.processes.push_routing)
        self._compactions: Final = CompactionRelay(workers)
        self._scrub: Final = ControlScrub(host, engine, wal)

        # 3. Other stores
        self._round_trips: Final = RoundTrips(self.store_id, self._stopwatch_us())
        bound = None if founding.bound is None else StoreLocation(founding.bound, founding.start)
        self._addresses: Final = Addresses(self.store_id, founding.stores, started.stores, bound=bound, found=found)
        self._runs: Final = Runs(state.runs(), clock_ms())
        self._store_lifecycle: Final = StoreLifecycle(
            config,
            self.cluster_id,
            state,
            replica,
            self.heartbeats,
            self._runs,
            host.journal,
            now_ms=clock_ms(),
            may_join=may_join,
        )
        awaited = founding.awaited(identity.store_id, started.stores)
        has_founded = started.first_start and not started.joins and len(started.stores) > 1
        self.founders: Final = Founders(
            identity, awaited, state, engine, host.journal, now_ms=clock_ms(), has_founded=has_founded
        )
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

        # 4. Services that build on group 0
        self._relays: Final = Relays(self.store_id, incarnation)
        self._scheduler: Final = SchedulerDriver(
            config, state, replica, self.heartbeats, self.moves, host.journal, self._stopwatch_us
        )
        self._grants: Final = Grants(
            self.store_id,
            replica,
            self.host.touch,
            self._proposals.propose,
            self._relays,
            clock_ms,
            self._scheduler.note_timestamp_request,
        )
        self._oracle_driver: Final = OracleDriver(machine, replica, self.host.touch)
        self._clock_mark: Final = ClockMark(engine, state)
        self._safe_point: Final = SafePointDriver(
            config.gc, self.store_id, incarnation, state, machine.oracle, replica, workers=workers
        )
        has_had_leader = state.tso_ahead or replica.log.last_index() >= replica.log.first_index()
        self._format: Final = FormatDriver(
            state,
            replica,
            self.heartbeats,
            host.journal,
            raise_directory,
            self._status.format_of_workers,
            clock_ms(),
            holds=config.node.hold_data_format,
            is_new_cluster=not started.joins and not has_had_leader,
        )
        self._usage: Final = UsageBoard(state, self.heartbeats)
        self._access: Final = AccessDriver(
            state,
            replica,
            self.heartbeats,
            host.journal,
            role_usage=lambda: self._usage.roles,
            has_curve=bool(config.curve.dir),
            is_allowed_client=is_allowed_client,
        )
        self._former_voters: Final = FormerVoters(engine, self.store_id)
        self.repairs: Final = Repairs(
            config, state, replica, catalog, self._former_voters, self.heartbeats, host.journal, clock_ms()
        )
        self._notes: Final = NoteStore()

        # 5. Status, store heartbeats and requests of clients
        self._exchange: Final = StatusExchange() if exchange is None else exchange
        self._has_status_thread: Final = exchange is not None
        self._reporter: Final = self._new_reporter()
        self._heartbeat_sender, self._heartbeat_receiver = self._new_heartbeat_exchange(incarnation)
        self._clients: Final = self._new_client_requests()

        # Attributes that the loop reads
        self.stores = control.Stores(started.stores)
        self.stores_changed = True
        self.stopped = False

        # The core's own state: which work is due
        self._changes: Final = ChangeDetector()
        self._deferred_heartbeats: list[control.WorkerHeartbeat] = []
        """Worker heartbeats that arrived during a checkpoint, when the catalog could not be written."""
        self._followed_index = -1
        self._has_control_work = False
        """Whether this pass of the loop has more to do than to issue timestamps. The flag is set by a tick and by any
        frame other than a request for timestamps. It stays set while the schedulers have unfinished work."""
        self._reconcile_due = False
        self._next_state_ms = 0
        self._next_gone_ms = 0

    def _new_reporter(self) -> StatusReporter:
        return StatusReporter(
            host=self.host,
            machine=self.machine,
            processes=self.processes,
            status=self._status,
            heartbeats=self.heartbeats,
            round_trips=self._round_trips,
            labels=self._labels,
            scheduler=self._scheduler,
            safe_point=self._safe_point,
            data_format=self._format,
            access=self._access,
            usage=self._usage,
            repairs=self.repairs,
            scrub=self._scrub,
            exchange=self._exchange,
            cluster_id=self.cluster_id,
        )

    def _new_heartbeat_exchange(self, incarnation: Incarnation) -> tuple[HeartbeatSender, HeartbeatReceiver]:
        delta = HeartbeatDelta(self.heartbeats)
        recorder = HeartbeatRecorder(
            host=self.host,
            state=self.machine.state,
            processes=self.processes,
            status=self._status,
            heartbeats=self.heartbeats,
            clock=self.machine.clock,
            safe_point=self._safe_point,
            usage=self._usage,
            store_lifecycle=self._store_lifecycle,
            update_usage=self._update_usage,
            proposals=self._proposals,
        )
        receiver = HeartbeatReceiver(
            host=self.host,
            state=self.machine.state,
            status=self._status,
            heartbeats=self.heartbeats,
            round_trips=self._round_trips,
            data_format=self._format,
            stopwatch_us=self._stopwatch_us,
            addresses=self._addresses,
            founders=self.founders,
            delta=delta,
            recorder=recorder,
            store_lifecycle=self._store_lifecycle,
            store_membership=self._store_membership,
            runs=self._runs,
            update_connections=self._update_connections,
        )
        sender = HeartbeatSender(
            host=self.host,
            incarnation=incarnation,
            processes=self.processes,
            addresses=self._addresses,
            reporter=self._reporter,
            logs=OwnLogs(self.wal, self.processes),
            sources=(
                RoundTripProbe(self._round_trips, self._stopwatch_us),
                self._oracle_driver,
                self._scheduler,
                self._access,
                self._store_membership,
                self._usage,
                self.repairs,
            ),
            delta=delta,
            recorder=recorder,
        )
        return sender, receiver

    def _new_client_requests(self) -> ClientRequests:
        replies = ClientReplies(self.host, self._access)
        return ClientRequests(
            host=self.host,
            state=self.machine.state,
            replies=replies,
            access=self._access,
            data_format=self._format,
            settings=self._settings,
            services=(
                self,
                ClientGrants(self.host, self.machine.oracle, replies, self._grants, self._clock_ms),
                self._reporter,
                self._safe_point,
                self._access,
                self._settings,
                self._format,
                self._store_lifecycle,
                self._scheduler,
                self._scrub,
                self.moves,
                self._compactions,
            ),
        )

    # ---- interface of the loop -------------------------------------------------------------------------------------

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a received snapshot, a move between workers, a repair or the founding of the cluster waits for a
        checkpoint."""
        if self.host.checkpoint.is_wanted or self.repairs.wants_checkpoint:
            return True
        return self.host.jobs.wants_checkpoint or self.moves.wants_checkpoint or self.founders.wants_checkpoint

    @property
    def checkpoint_blocks_engine(self) -> bool:
        """Whether the engine accepts no writes during a checkpoint (see `nokv.workers.loop.Core`). Usually True: the
        checkpoints of this process are short, and the catalog must not change until its checkpoint is durable.

        On a slow disk, a checkpoint blocks the engine only if something waits for the checkpoint. A blocked engine
        applies no log entries. So if every slow checkpoint blocked the engine, the timestamps that the oracle reserves
        with a log entry (its window) would be in the past before that entry is applied.
        """
        is_awaited = self.wants_checkpoint or self._catalog.has_unsaved or bool(self.host.new_replicas)
        return is_awaited or not self.host.meter.slow_syncs_us

    @property
    def idle_ticks(self) -> int:
        """Always 1: group 0 does not hibernate, so the loop must not skip ticks while the process is idle."""
        return 1

    def hello_to(self, store_id: StoreId) -> bytes:
        """The frame that identifies this store. Every message to another store begins with this frame."""
        own = self.processes
        to = StoreId(store_id % ALIAS_STEP)
        hello = control.PeerHello(VERSION, self.cluster_id, self.store_id, to, own.nonce, own.start, reconnects=True)
        # A recovery (`nokv-node recover`) gives this store a new nonce. A store that the recovery has declared lost
        # knows only the old nonce and would refuse the new nonce, so send no nonce to such a store.
        if self._store_lifecycle.is_lost(to):
            hello = control.PeerHello(VERSION, self.cluster_id, self.store_id, to)
        return encode(Kind.HELLO, 0, 0, encode_body(hello))

    def set_disk(self, *, free_bytes: int, full: bool) -> None:
        """Ignore the loop's report of the free disk space. The control plane writes so few records that it continues on
        a full disk, and the workers report the state of the same disk."""

    def apply_settings(self, config: NodeConfig) -> None:
        """Use settings that were changed while the node runs (nokv.node.runtime_settings)."""
        self._settings.set_own(config)
        self._use_settings()

    def _use_settings(self) -> None:
        config = self._settings.current.config
        self.host.apply_settings(config)
        self._safe_point.apply_settings(config.gc)
        self._scheduler.settings = self._store_lifecycle.settings = config.schedule
        self.repairs.settings = config.schedule
        self.processes.set_settings(self._settings.current, self.host.effects)

    def stop(self, now_ms: int) -> None:
        """Begin to stop the node: the workers and this replica transfer their leaderships. `tick` sets `stopped` when
        the workers have finished."""
        self.processes.begin_drain(self.host.effects, now_ms)
        self.moves.draining = True
        target = self._replica.transfer_target()
        if self._replica.leads and target is not None:
            self._replica.transfer_leader(target, "the node stops")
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
                    self._clients.handle(address, frame, now_ms)
                elif origin == FROM_ORACLE_LINK:
                    self._grants.request(frame, self.host.effects, now_ms, address)
                elif origin == FROM_STORE:
                    self._peer_frame(frame, address[1:], now_ms)
                elif origin == FROM_FORMER_STORE:
                    self._heartbeat_receiver.receive_from_former_store(frame, now_ms)
                elif origin == FROM_MISDIRECTED:
                    self._heartbeat_receiver.receive_misdirected(frame, address[1:], now_ms)
                elif origin == FROM_WORKER:
                    self._worker_frame(frame, now_ms)
                elif origin == FROM_ROUTER and frame.kind == Kind.ROUTER_STATS:
                    report = _router_report.decode(frame.body)
                    self._status.record_router(report, now_ms)
                    self._usage.record_router(report, now_ms)
                    if self._usage.has_news(self.store_id, self._usage.own_rates(now_ms)):
                        self._heartbeat_sender.note_news()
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
        """Do periodic work. Called every `raft.tick_ms`.

        These steps depend on their order:

        - Raft ticks first, so that the other steps see whether this replica still leads.
        - Steps that propose compete for the few proposals that the log accepts at a time. The data format comes first,
          because its command needs a log without unapplied proposals. The oracle's next window of timestamps comes
          second, because clients wait for timestamps. The commands for the safe point come after `_tick_stores`: they
          can be deferred, whereas changes of labels and members cannot.
        - The oracle ticks before the safe point, which is computed from the oracle's clock.
        - `_access.tick` finds out whether this node's users and roles are current, before `set_freshness` sends the
          result to the routers.
        - `_tick_format` and `_tick_status` come before the heartbeat, which reports their results.
        - The usage of roles, `_tick_stores` and the schedulers come after the heartbeat, because they read the last
          heartbeat of every store, including this store.
        - The check for the end of the process comes after `_tick_stores`, which may begin to stop the node.

        The order of the other steps does not affect correctness. But another order changes the order of messages, so a
        simulator seed would no longer reproduce the same events.
        """
        self._has_control_work = True
        if self.founders.is_waiting:
            # This store waits for the other founders of the cluster. Their routers drop heartbeats while they start, so
            # send a heartbeat in each tick.
            self._heartbeat_sender.note_news()
        else:
            self.host.tick(now_ms, ticks)
        self._tick_format(now_ms)
        self._access.tick(now_ms)
        self.processes.set_freshness(self._access.freshness, self.host.effects)
        self._oracle_driver.tick(now_ms)
        if not self.host.checkpoint.blocks_engine:
            self._clock_mark.tick(wall_ms, has_leader=bool(self._replica.leader))
        self._status.set_problems("oracle", self._oracle_driver.problems(self.host.config.manifest.tso_window_ms))
        periodic = self._safe_point.tick(self.host.effects, self._usage.safe_points, now_ms)
        self.processes.tick(self.host.effects, now_ms)
        self.moves.tick(self.host.effects, now_ms, writable=not self.host.checkpoint.blocks_engine)
        self._scrub.tick(now_ms)
        self._tick_status(now_ms)
        if self._heartbeat_sender.send_if_due(now_ms):
            self._update_usage(now_ms)
            self._reconcile_due = True
        directory = self.machine.state.directory
        if not self._changes.unchanged("reconcile", directory, directory.description_changes):
            self._reconcile_due = True  # a region may be waiting for its new replica on this store
        self._tick_stores(now_ms)
        self._proposals.propose(periodic)
        self._scheduler.tick(self.host.effects, now_ms)
        if self.processes.draining and self.processes.is_drained(now_ms):
            self.stopped = self._oracle_driver.finish(now_ms)

    def _tick_status(self, now_ms: int) -> None:
        """Copy the process states and problems that the status thread has found, and give that thread the state of the
        cluster."""
        self._status.set_children(self._exchange.children)
        self._status.set_problems("settings", self._settings.problems())
        self._status.set_problems("processes", self._exchange.problems)
        if self._has_status_thread and now_ms >= self._next_state_ms:
            self._next_state_ms = now_ms + CLUSTER_STATE_MS
            self._exchange.cluster = self._reporter.cluster_state(now_ms)

    def _update_usage(self, now_ms: int) -> None:
        self._usage.update(self._access.policy, now_ms)
        self.processes.set_usage(self._usage.roles, self.host.effects)

    def _tick_format(self, now_ms: int) -> None:
        """Follow the data format of the cluster. As the leader, also raise it."""
        if self._format.tick(now_ms):
            self._heartbeat_sender.make_due(now_ms)
        problem = self._format.problem
        self._status.set_problems("format", () if problem is None else (problem,))
        self.processes.set_data_format(self._format.formats.cluster, problem, self.host.effects)
        command = self._format.command()
        if command is not None:
            self._proposals.try_propose(command)

    def _tick_stores(self, now_ms: int) -> None:
        """Follow changes of the registry. As the leader, also take the next step for each store that joins or
        leaves."""
        membership = self._store_membership
        if membership.update(self.host.effects, now_ms):
            self._update_connections()
        self._status.set_problems("identity", membership.problems(now_ms))
        self._status.set_problems("founding", self.founders.problems(now_ms))
        if now_ms >= self._next_gone_ms:
            self._next_gone_ms = now_ms + STORE_GONE_MS
            if membership.stop_refused_runs(self.host.effects, now_ms, leads=self._replica.leads):
                self._update_connections()
        self._proposals.propose(self._store_lifecycle.tick())
        command = self._labels.command(self.host.journal, now_ms) if self._replica.serves_reads else None
        if command is not None:
            self._proposals.try_propose(command)
        step = self._store_lifecycle.member_step(now_ms)
        if step is not None and propose_change(self._replica.region, step, self._replica.node, self._replica.proposals):
            self.host.touch(self._replica)
        required = self._store_lifecycle.successor(now_ms)
        successor = required or self._scheduler.better_leader(now_ms)
        if successor is not None:
            is_starved = any(store_id == self.store_id for store_id, _worker_id, _share in self._scheduler.starved)
            better = "this node is starved of CPU time" if is_starved else "that node is a better place for the oracle"
            cause = "this node gives up its vote" if required else better
            self._replica.transfer_leader(successor, cause)
            self.host.touch(self._replica)
        if membership.must_end(now_ms, writable=not self.host.checkpoint.blocks_engine) and not self.processes.draining:
            self.stop(now_ms)

    def _update_connections(self) -> None:
        """Let the loop update its connections, because the list of stores has changed."""
        self.stores = self._store_membership.reachable()
        self.stores_changed = True

    def propose(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the first half of a pass of the loop, which writes new entries to the log. Also propose deferred
        commands, and tell workers and other stores about changes."""
        if self.founders.is_waiting and not self.host.checkpoint.blocks_engine:
            self.founders.advance(now_ms)
        if self._has_control_work and not self.host.checkpoint.blocks_engine:
            if self.repairs.decide(self.host.effects, now_ms):
                self._heartbeat_sender.note_news()
            self._status.set_problems("repairs", self.repairs.problems)
        if self._heartbeat_sender.has_news or self.machine.clock.has_news:
            self._heartbeat_sender.send_news(now_ms)
        if self._reconcile_due and not self.host.checkpoint.blocks_engine:
            self._reconcile_due = False
            self.processes.reconcile(self.machine.state.directory, self.host.effects, now_ms)
        if self._oracle_driver.has_deferred_window and not self._replica.pipeline.full:
            self._oracle_driver.update(now_ms)
        elif self._proposals.deferred and not self._replica.pipeline.full:
            self._proposals.propose(())
        logged = self.host.propose(now_ms)
        return self._take_effects(), logged

    @property
    def wants_apply(self) -> bool:
        """Whether the loop must call `apply` in this pass."""
        return self._has_control_work or self.host.wants_apply

    def apply(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the second half of a pass of the loop, which applies committed entries. Also tell followers about changes
        at once, and ask for a new window of timestamps if a client waits for a timestamp."""
        if self._scheduler.is_in_pass:
            self._scheduler.resume(self.host.effects)
        self._has_control_work = self._scheduler.is_in_pass
        self.host.requests_due_ms = 0 if self._has_control_work else NOTHING_DUE_MS
        logged = self.host.apply(now_ms)
        if self.host.jobs.active and not self.host.checkpoint.blocks_engine:
            logged |= self.host.jobs.step(self.host.effects, now_ms)
        if self._followed_index != self._replica.applied:
            self._follow_state(now_ms)
            self._store_lifecycle.follow_members(now_ms)
        # A new window is urgent only while a request waits in `reads`. If `reads` is empty, the request has timed out.
        if self.machine.oracle.has_waiting_request and self._replica.reads and not self._replica.pipeline.full:
            # `propose` proposes the window in the next pass of the loop, which begins at once.
            self._oracle_driver.has_deferred_window = True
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
            # Followers need the changed directory at once, so send the Raft messages that would wait for the next tick.
            replica.sender.flush(replica.region, replica.term, self.host.effects)

    def _take_effects(self) -> Effects:
        """Return the effects that were collected so far, including the replies to region leaders."""
        if self.host.effects.replies:
            self._grants.send(self.host.effects)
        return self.host.take_effects()

    def end_checkpoint(self, *, committed: bool) -> None:
        """End a checkpoint, and process the worker heartbeats that waited until the catalog could be written again."""
        if self.host.end_checkpoint(committed=committed):
            self._former_voters.checkpointed()
            self.moves.checkpointed(self.host.effects, self._clock_ms())
            if self.founders.checkpointed(self._clock_ms()):
                self._heartbeat_sender.note_news()
        deferred = self._deferred_heartbeats
        self._deferred_heartbeats = []
        for heartbeat in deferred:
            self._worker_heartbeat(heartbeat, self._clock_ms())

    # ---- clients ---------------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.TRANSFER_LEADER: Handler(control.TransferLeaderRequest, self._transfer_leader),
            Kind.CHAOS: Handler(control.ChaosRequest, self._block_stores),
            Kind.NOTE: Handler(NoteRequest, lambda call, request: self._notes.answer(request, call.now_ms)),
        }

    def _transfer_leader(
        self, _call: ClientCall, request: control.TransferLeaderRequest
    ) -> control.TransferLeaderReply | errors.ErrorDetail:
        degraded = degraded_successor(request.to_store, self.store_id, self.heartbeats.degraded_disks())
        if degraded is not None and self._replica.leads:
            return degraded
        refusal = self._replica.transfer_leader(request.to_store)
        self.host.touch(self._replica)
        return refusal or control.TransferLeaderReply()

    def _block_stores(self, call: ClientCall, request: control.ChaosRequest) -> control.ChaosReply | errors.ErrorDetail:
        outcome = self.processes.block_for_test(request, call.effects)
        self._update_connections()
        return outcome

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
            self._heartbeat_receiver.receive(frame, key, now_ms)
        elif frame.kind in (Kind.OPERATION_STEP, Kind.OPERATION_OUTCOME):
            self.host.meter.peer_frames_refused += not self._scheduler.frame(frame, self.host.effects, now_ms)
        elif frame.kind == Kind.STORE_REMOVED:
            self._store_membership.store_gone(stores.decode_store_removed(frame.body))
        else:
            self.host.receive(frame, now_ms)

    # ---- processes of this node ------------------------------------------------------------------------------------

    def _worker_frame(self, frame: Frame, now_ms: int) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT:
            heartbeat = _worker_heartbeat.decode(frame.body)
            if self.repairs.heartbeat(heartbeat):
                self._heartbeat_sender.note_news()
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
            # The request may be ignored for now, because a worker repeats it until the worker gets its regions.
            if not self.founders.is_waiting and self.moves.registered(register.worker_id, self.host.effects, now_ms):
                self.processes.register(register, self.host.effects)
        elif frame.kind == Kind.DAMAGE:
            damage = decode_damage_report(frame.body)
            if self.moves.registered(damage.worker_id, self.host.effects, now_ms, is_damaged=True):
                self.repairs.report(damage)
        elif frame.kind == Kind.MOVE:
            report = moves.decode_progress(frame.body)
            self.moves.report(report, self.host.effects, now_ms, writable=not self.host.checkpoint.blocks_engine)
        elif frame.kind in (Kind.PEER_TSO, Kind.PEER_IDS):
            self._grants.request(frame, self.host.effects, now_ms)
        elif frame.kind == Kind.PEER_TXN_STATUS:
            self._safe_point.forward_txn_status(_peer_txn_status.decode(frame.body), self.host.effects)
        elif frame.kind == Kind.MOVE_WORKER:
            self.moves.request(
                moves.decode_request(frame.body),
                now_ms,
                by_worker=True,
                cause="a merge needs both regions in one worker",
            )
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
        if changed or came_or_went or leads_new_region:
            self._heartbeat_sender.note_news()

    # ---- status ----------------------------------------------------------------------------------------------------

    def node_status(self, now_ms: int) -> NodeStatus:
        """The status of this node, which other stores get in heartbeats."""
        return self._reporter.node_status(now_ms)

    def report(self) -> ManifestMetrics:
        """The counters of this process, for its status file."""
        return self._reporter.metrics()
