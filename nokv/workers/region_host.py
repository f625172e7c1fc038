"""RegionHost adds to ReplicaHost what only data regions need: idle replicas hibernate, and regions are split, merged,
moved and given other members. Group 0 is never idle, and it is neither split nor moved."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from random import Random
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.events.regions import REPLICA_CREATED
from nokv.mvcc.limits import Limits
from nokv.mvcc.watch.search import Search
from nokv.proto.control import PeerTsoGrant, RegionRoute
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind
from nokv.proto.ids import LATEST, Incarnation, RegionId, StoreId, Ts, WorkerId
from nokv.proto.kv import ReadRequest, ValueLease
from nokv.proto.raft import Message
from nokv.proto.region import Region
from nokv.proto.replication.group_heartbeats import decode_group_heartbeats
from nokv.proto.replication.region_changes import decode_ids_grant
from nokv.region.route_table import RouteTable
from nokv.storage.engine import Engine
from nokv.storage.raft_log import RaftLog
from nokv.storage.sizes.buckets import buckets_of
from nokv.storage.wal.log import Wal
from nokv.workers.base.change_tracker import Change
from nokv.workers.damage.findings import Findings
from nokv.workers.hibernation.hibernation import Hibernation
from nokv.workers.region_changes.coordinator import Operation, RegionChanges
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import Activity, State
from nokv.workers.replica_host import READS_PASS_MS, ReplicaHost
from nokv.workers.state.pinned_locks import PinnedLocks
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.stored_state import stored_region
from nokv.workers.state.undecided import UndecidedTxns
from nokv.workers.timestamps.issued_timestamps import IssuedTimestamps
from nokv.workers.timestamps.oracle_clock import OracleClock
from nokv.workers.timestamps.write_timestamps import NO_TERM, WriteTimestamps

_grant_decoder: Final = msgspec.msgpack.Decoder(PeerTsoGrant)


class RegionHost(ReplicaHost):
    """Runs the replicas of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        limits: Limits,
        worker_id: WorkerId,
        incarnation: Incarnation,
        engine: Engine,
        wal: Wal,
        clock_ms: Callable[[], int],
        rng: Random,
        findings: Findings | None = None,
    ) -> None:
        super().__init__(
            config, engine, incarnation, clock_ms, neighbours=self, group_heartbeats=True, findings=findings
        )
        self.durable_position = wal.durable_position
        self.limits = limits
        self._wal: Final = wal
        self._rng: Final = rng
        self.changes: Final = RegionChanges(config, limits, worker_id, engine, wal, self, self.start_region)
        obstacle = partial(self.changes.obstacle, Operation.HIBERNATION)
        self.hibernation: Final = Hibernation(config, worker_id, incarnation, self.replicas, obstacle, self.touch)
        self.oracle_clock: Final = OracleClock()
        self.issued: Final = IssuedTimestamps(StoreId(config.node.store_id), incarnation)
        self.write_timestamps: Final = WriteTimestamps(
            StoreId(config.node.store_id), worker_id, incarnation, self.replicas, self.touch
        )
        self.group = worker_id + 1 if config.raft.leases else 0  # see Leaders
        self.value_leases: Final[dict[bytes, tuple[ValueLease, int]]] = {}
        """The last lease on each key that this worker has got, and the time until which the lease holds without a
        timestamp (value_leases.py)."""
        self.pinned_locks: Final = PinnedLocks(engine, lambda: self.checkpoint.blocks_engine, clock_ms)
        self.undecided: Final = UndecidedTxns(engine, lambda: self.checkpoint.blocks_engine)
        self.search: Final = Search(buckets_of(engine))
        self._led: Final = RouteTable()
        self._led_changes: Final = self.tracker.subscribe(Change.STATUS, Change.STOPPED)

    def set_limits(self, limits: Limits) -> None:
        """Check and answer requests within other limits from now on."""
        self.limits = limits
        for replica in self.replicas.values():
            assert isinstance(replica.machine, RegionStateMachine)
            replica.machine.limits = limits

    # ---- replicas ----------------------------------------------------------------------------------------------------

    def start_region(
        self,
        region_id: RegionId,
        now_ms: int,
        *,
        fresh: bool = False,
        first_leader: bool = False,
        activity: Activity = Activity.AWAKE,
    ) -> Replica:
        """Start this store's replica of a region that the engine has."""
        region = stored_region(self._engine, region_id)
        assert region is not None
        log = RaftLog(self._wal, region_id)
        if fresh and not log.last_index():
            self.journal.add(REPLICA_CREATED, region=region_id)
        # Each start has its own incarnation, because a move can start the same region in this worker again.
        incarnation = Incarnation(self._rng.getrandbits(63))
        rng = Random(self._rng.getrandbits(64))
        machine = RegionStateMachine(
            self._engine, region, self.limits, self.meter.txns, self, self.undecided, self.state.findings, self.search
        )
        replica = self.start(
            machine, log, incarnation, rng, now_ms, fresh=fresh, first_leader=first_leader, activity=activity
        )
        self.hibernation.add(replica)
        self.changes.merges.add(replica)
        self.changes.membership.add(replica)
        return replica

    def stop(self, region_id: RegionId, refusal: ErrorDetail) -> Replica:
        """See ReplicaHost."""
        replica = super().stop(region_id, refusal)
        self.hibernation.remove(replica)
        if replica is self.changes.moves.moving_leader:
            self.hibernation.wake_others(replica)
        self.changes.merges.remove(region_id)
        return replica

    def begin_snapshot(self, replica: Replica, message: Message) -> bool:
        """See ReplicaHost. Damaged files are not copied."""
        return not self.state.findings.is_damaged and super().begin_snapshot(replica, message)

    def read_at_once(self, replica: Replica, read: ReadRequest, began_ms: int) -> object:
        """Evaluate a read on arrival, or return None if it must wait (see Replica.read_at_once).

        The pass need not visit the replica for such a read. This matters in a large cluster, where most regions have no
        other work. `began_ms` is the time at which the pass began.
        """
        now_ms = self._clock_ms()
        if self.checkpoint.blocks_engine or now_ms >= began_ms + READS_PASS_MS:
            return None
        self._prepare_read(replica, began_ms)
        return replica.read_at_once(read, now_ms, self._clock_ms, read.ts)

    def join(self, key: bytes, ts: Ts) -> Region | None:
        """Let a lookup also read the region of `key` (see nokv.mvcc.lookup.Leaders).

        Returns the region, or None if it could not answer a direct read now. The region records the read like a direct
        read. No data changes during a lookup, so a pause after the check of the lease does no harm.
        """
        if self._led_changes.changed:
            self._update_led()
        if (route := self._led.lookup(key)) is None:
            return None
        replica = self.replicas[route.region.id]
        now_ms = self._clock_ms()
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        self._prepare_read(replica, now_ms)
        has_state = replica.is_quiet if ts == LATEST else ts >= machine.safe_point
        if not (has_state and machine.region.covers(key) and replica.begin_leased_read(ts, now_ms)):
            return None
        replica.proposals.untimed_reads += ts == LATEST
        replica.traffic.reads += 1
        return machine.region

    def leads_key(self, key: bytes) -> bool:
        """Whether this worker leads the region of a key."""
        if self._led_changes.changed:
            self._update_led()
        return self._led.lookup(key) is not None

    def value_lease(self, key: bytes, ts: Ts) -> ValueLease | None:
        """See Leaders. As in `join`, a pause after the check of the clock does no harm."""
        if (held := self.value_leases.get(key)) is None:
            return None
        lease, certain_until_ms = held
        if ts != LATEST:
            return lease if lease.since <= ts < lease.until else None
        # The reply says that later writes commit above `issued_ts`. The lease promises that only below its `until`.
        return lease if self._clock_ms() < certain_until_ms and self.issued.limit_ts < lease.until else None

    def issued_ts(self) -> Ts:
        """See Leaders."""
        return self.issued.passed_ts()

    def _update_led(self) -> None:
        for region_id in self._led_changes.changed:
            self._led.forget(region_id)
        self._led.learn([RegionRoute(one.region) for one in self._led_changes.take().values() if one.leads])

    def _prepare_read(self, replica: Replica, now_ms: int) -> None:
        # A replica in `_touched` has unprocessed input, which may have ended its leadership. So its lease is renewed
        # only later, when the pass visits the replica.
        if replica.region_id not in self._touched:
            self.hibernation.renew_lease(replica, now_ms)
        self.tracker.note(Change.READ, {replica.region_id: replica})

    @property
    def awake(self) -> Mapping[RegionId, Replica]:
        """See ReplicaHost."""
        return self.hibernation.awake

    def moves_occupy(self, region: Region) -> bool:
        """See Neighbours."""
        return self.changes.moves.occupies(region)

    def end_replica(self, region_id: RegionId, refusal: ErrorDetail) -> None:
        """See Neighbours."""
        self.changes.merges.end_replica(region_id, refusal)

    def restored(self, replica: Replica) -> None:
        """See Neighbours."""
        self.changes.merges.add(replica)
        self.changes.membership.add(replica)
        self.touch(replica)

    # ---- input -------------------------------------------------------------------------------------------------------

    def note_grant(self, frame: Frame, now_ms: int) -> PeerTsoGrant:
        """Decode a grant of the oracle, and learn its time."""
        grant = _grant_decoder.decode(frame.body)
        self.oracle_clock.granted(grant.ts, now_ms)
        self.issued.receive(grant, self.effects, now_ms)
        return grant

    def _handle_other(self, replica: Replica, frame: Frame, now_ms: int) -> bool:
        if frame.kind == Kind.PEER_TSO_GRANT:
            grant = self.note_grant(frame, now_ms)
            if grant.term == NO_TERM:
                self.write_timestamps.receive(grant, self.effects, now_ms)
            else:
                replica.receive_timestamp(grant.ts, grant.term, now_ms, grant.version)
        elif frame.kind == Kind.PEER_IDS_GRANT:
            self.changes.splits.grant(replica, decode_ids_grant(frame.body))
        else:
            return super()._handle_other(replica, frame, now_ms)
        return True

    def _step(self, replica: Replica, message: Message, now_ms: int) -> bool:
        self.hibernation.before_step(replica, message, now_ms)
        return replica.step(message, now_ms)

    def receive_group_heartbeats(self, frame: Frame, now_ms: int) -> None:
        """Handle the group heartbeats of a worker of another store."""

        def step(replica: Replica, message: Message) -> None:
            if self._step(replica, message, now_ms):
                self._touched[replica.region_id] = replica
            else:
                self.meter.peer_frames_refused += 1

        try:
            heartbeats = decode_group_heartbeats(frame.body)
            self.meter.peer_frames += self.hibernation.receive(heartbeats, step, now_ms, self.input_wait.pass_wait_ms)
        except DECODE_ERRORS:
            self.meter.peer_frames_refused += 1

    def tick(self, now_ms: int, ticks: int) -> None:
        """See ReplicaHost. For hibernating replicas, all `ticks` count."""
        leader = self.changes.moves.moving_leader
        if leader is not None and leader.state is State.STOPPED:
            # The leader is stopped for a move. Wake its followers, which would otherwise take this worker's heartbeats
            # as a sign of a live leader, and never elect another one.
            self.hibernation.wake_others(leader)
        super().tick(now_ms, ticks)
        self.changes.tick(now_ms)
        self._update_led()  # drops the references to stopped replicas, so that their memory is freed
        self.write_timestamps.tick(self.effects, now_ms)
        self.issued.tick(self.effects, now_ms)
        self.pinned_locks.tick(now_ms)

    def _ticking(self, now_ms: int, ticks: int) -> Iterable[Replica]:
        replicas = self.hibernation.tick(self.effects, now_ms, ticks)
        self.leader_eviction.lossy_network = self.hibernation.lossy_network
        return replicas

    # ---- one pass of the loop ----------------------------------------------------------------------------------------

    def apply(self, now_ms: int) -> bool:
        """See ReplicaHost. Afterwards each visited replica gets ticks if it needs them."""
        visited = self._touched
        logged = super().apply(now_ms)
        for region_id, replica in visited.items():
            if self.replicas.get(region_id) is replica:
                self.hibernation.update(replica)
        return logged

    def _before_reads(self, replica: Replica, now_ms: int) -> None:
        self.hibernation.renew_lease(replica, now_ms)

    @property
    def copies_data(self) -> bool:
        """See ReplicaHost."""
        return self.changes.moves.under_way or super().copies_data
