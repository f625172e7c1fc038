"""The exchange of store heartbeats, from which each node learns the addresses, leaders and loads of all other stores.

- `HeartbeatSender` decides when this store sends a heartbeat, and builds it. Services add parts (heartbeat_parts.py).
- `HeartbeatReceiver` decides whether a received heartbeat comes from a valid process of a member of the cluster.
- `HeartbeatRecorder` acts on each valid heartbeat, including the heartbeats of this store.

The last heartbeat of each store is kept in `nokv.control.stores.heartbeats`. Times are monotonic milliseconds.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from nokv.config import labels_of
from nokv.control.replicated.state import ControlState
from nokv.control.stores.change_detector import ChangeDetector
from nokv.control.stores.heartbeats import HeartbeatDelta, Heartbeats, RoundTrips
from nokv.control.stores.majority_clock import MajorityClock
from nokv.manifest.group_zero.data_format import FormatDriver
from nokv.manifest.group_zero.proposals import ControlProposals
from nokv.manifest.group_zero.safe_point import SafePointDriver
from nokv.manifest.heartbeat_parts import HeartbeatPart, HeartbeatSource
from nokv.manifest.processes import Processes
from nokv.manifest.role_usage import UsageBoard
from nokv.manifest.status import NodeStatusBoard
from nokv.manifest.status_reporter import StatusReporter
from nokv.manifest.stores.addresses import TRY_MS, Addresses, authenticated
from nokv.manifest.stores.founders import Founders
from nokv.manifest.stores.lifecycle import StoreLifecycle
from nokv.manifest.stores.membership import StoreMembership
from nokv.manifest.stores.runs import Runs, RunStatus
from nokv.proto import control, stores
from nokv.proto.frame import Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, StoreId, WorkerId
from nokv.proto.stats import NodeStatus
from nokv.storage.wal.log import Wal
from nokv.workers.replica_host import ReplicaHost

_store_heartbeat: Final = msgspec.msgpack.Decoder(control.StoreHeartbeat)

HEARTBEAT_MS_MIN: Final = 20
"""Shortest time between two store heartbeats, even if regions are split faster. Each heartbeat may list all regions."""


class HeartbeatRecorder:
    """Stores valid heartbeats, and passes their news to the workers and to group 0."""

    def __init__(
        self,
        *,
        host: ReplicaHost,
        state: ControlState,
        processes: Processes,
        status: NodeStatusBoard,
        heartbeats: Heartbeats,
        clock: MajorityClock,
        safe_point: SafePointDriver,
        usage: UsageBoard,
        store_lifecycle: StoreLifecycle,
        update_usage: Callable[[int], None],
        proposals: ControlProposals,
    ) -> None:
        """`update_usage` is called with the current time when a router has begun to use a significant share of a role's
        request rate (role_usage.py)."""
        self._host: Final = host
        self._state: Final = state
        self._processes: Final = processes
        self._status: Final = status
        self._heartbeats: Final = heartbeats
        self._clock: Final = clock
        self._safe_point: Final = safe_point
        self._usage: Final = usage
        self._store_lifecycle: Final = store_lifecycle
        self._update_usage: Final = update_usage
        self._proposals: Final = proposals
        self._store_id: Final = StoreId(host.config.node.store_id)
        self._replica: Final = host.replicas[GROUP_ZERO]
        self._changes: Final = ChangeDetector()

    def record_leaders_seen(self, now_ms: int) -> None:
        """Tell the directory the leaders that the replicas on this node know."""
        directory = self._state.directory
        leaders_seen = self._status.leaders_seen(now_ms)
        if not self._changes.unchanged("leaders", leaders_seen, directory.changes):
            for seen in leaders_seen:
                directory.note_leader(seen.region_id, seen.leader_store, seen.term)

    def record_own(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> None:
        """Record a heartbeat that this store has sent, and forget what the directory has made obsolete."""
        self.record(heartbeat, now_ms)
        self._heartbeats.prune(self._state.directory)

    def record(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> None:
        """Record a complete heartbeat. The leader of group 0 also proposes the new information in the heartbeat."""
        self._heartbeats.record(heartbeat, now_ms)
        self._clock.record(heartbeat)
        if self._usage.has_news(heartbeat.store.id, heartbeat.role_rates):
            self._update_usage(now_ms)
        degraded_disks = self._heartbeats.degraded_disks()
        since_ms = now_ms - self._host.config.manifest.down_after_ms
        space = self._heartbeats.space(since_ms)
        self._processes.set_disks(degraded_disks, space, self._host.effects)
        # A leader that must leave prefers a successor that is neither behind nor starved.
        starved = self._heartbeats.starved(since_ms)
        self._processes.set_behind((*self._heartbeats.behind(), *starved), self._host.effects)
        self._host.state.note_stores_behind(starved)
        # Do not transfer the leadership of group 0 to a store that is leaving the cluster, because that store would
        # give the leadership back at once (nokv.control.leader.voters.successor).
        leaving = self._store_lifecycle.others_leaving()
        self._host.leader_eviction.set_degraded_stores((*degraded_disks, *leaving), self._store_id)
        state = self._state
        replica = self._replica
        store_id = heartbeat.store.id
        # Only workers get the messages from which packet loss is detected. So the replica of group 0 treats the network
        # as lossy if a worker of this node does.
        if store_id == self._store_id:
            self._host.leader_eviction.lossy_network = any(one.stats.lossy_network for one in heartbeat.node.workers)
        if not self._changes.unchanged(("cleared", store_id), heartbeat.leads):
            self._safe_point.schedule.record_reports(heartbeat.leads)
        if not replica.leads:
            return
        commands = self._store_lifecycle.registry_update(heartbeat)
        if not self._changes.unchanged(("regions", store_id), heartbeat.leads, state.directory.changes, replica.term):
            regions = state.directory.new_descriptions(route.region for route in heartbeat.leads)
            commands += [control.PutRegion(region) for region in regions]
            if regions:
                # A proposal can be lost, so compare again at each heartbeat until the directory has the descriptions.
                self._changes.reset(("regions", store_id))
        self._proposals.propose(commands)


class OwnLogs:
    """The write-ahead logs of this node. Create this object before the manifest process serves anything."""

    def __init__(self, wal: Wal, processes: Processes) -> None:
        self._wal: Final = wal
        self._processes: Final = processes
        self._log_opened: Final = wal.durable_position

    def extents(self, node: NodeStatus) -> tuple[stores.LogExtent, ...]:
        """The ends of the logs of this process and of the workers. Other stores compare these log positions to detect a
        disk that was restored from an older image."""
        own = stores.LogExtent(self._log_opened, self._wal.durable_position)
        reported = {worker.worker_id: worker.stats.wal_position for worker in node.workers}
        opened = enumerate(self._processes.logs_opened)
        return (own, *(stores.LogExtent(at, reported.get(WorkerId(worker), 0)) for worker, at in opened))


class RoundTripProbe:
    """Echoes the received heartbeats, so that their senders can measure round trips, and reports the own results."""

    def __init__(self, round_trips: RoundTrips, stopwatch_us: Callable[[], int]) -> None:
        self._round_trips: Final = round_trips
        self._stopwatch_us: Final = stopwatch_us

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        sent_us = self._stopwatch_us()
        round_trips = self._round_trips
        return HeartbeatPart(sent_us=sent_us, echoes=round_trips.echoes(sent_us), rtt_us=round_trips.measured_us())


class HeartbeatSender:
    """Sends a regular heartbeat every `manifest.heartbeat_ms`, and an early heartbeat when this store has news."""

    def __init__(
        self,
        *,
        host: ReplicaHost,
        incarnation: Incarnation,
        processes: Processes,
        addresses: Addresses,
        reporter: StatusReporter,
        logs: OwnLogs,
        sources: Iterable[HeartbeatSource],
        delta: HeartbeatDelta,
        recorder: HeartbeatRecorder,
    ) -> None:
        """Create the sender. The first heartbeat is due at once."""
        self._host: Final = host
        self._incarnation: Final = incarnation
        self._processes: Final = processes
        self._addresses: Final = addresses
        self._reporter: Final = reporter
        self._logs: Final = logs
        self._sources: Final = tuple(sources)
        self._delta: Final = delta
        self._recorder: Final = recorder
        self._store_id: Final = StoreId(host.config.node.store_id)
        self._replica: Final = host.replicas[GROUP_ZERO]

        self.has_news = False
        self._sent_ms = 0
        self._due_ms = 0

    def note_news(self) -> None:
        """Ask for an early heartbeat, because other stores should learn about a change at once.

        Examples: a region of this node has a new range, a new worker or its first leader; the founding of the cluster
        has advanced; a router has begun to use much of a role's request rate.
        """
        self.has_news = True

    def make_due(self, now_ms: int) -> None:
        """Let the next call of `send_if_due` send the regular heartbeat."""
        self._due_ms = now_ms

    def send_if_due(self, now_ms: int) -> bool:
        """Send the regular heartbeat if its time has come. Returns whether it was due."""
        if now_ms < self._due_ms:
            return False
        self._due_ms = now_ms + self._host.config.manifest.heartbeat_ms
        self._send(now_ms)
        return True

    def send_news(self, now_ms: int) -> None:
        """Send an early heartbeat if the last heartbeat is at least HEARTBEAT_MS_MIN old."""
        if now_ms - self._sent_ms >= HEARTBEAT_MS_MIN:
            self._send(now_ms)

    def _send(self, now_ms: int) -> None:
        """Send a store heartbeat to all other stores, and record it in this process as well."""
        self._sent_ms = now_ms
        self.has_news = False
        if not self._replica.not_leader().leader_store:
            self._addresses.add_found(now_ms)
        self._recorder.record_leaders_seen(now_ms)

        own = next((store for store in self._processes.stores if store.id == self._store_id), None)
        if own is None:
            return

        heartbeat = self._build(own, now_ms)
        frame = encode(Kind.STORE_HEARTBEAT, 0, GROUP_ZERO, encode_body(self._delta.outgoing(heartbeat, now_ms)))
        for store in self._processes.stores:
            if store.id != self._store_id:
                self._host.effects.to_store(store.id, frame)
        self._recorder.record_own(heartbeat, now_ms)

    def _build(self, own: control.StoreInfo, now_ms: int) -> control.StoreHeartbeat:
        report = self._reporter.for_heartbeat(now_ms)
        parts = HeartbeatPart()
        for source in self._sources:
            parts.update(source.heartbeat_part(now_ms))

        return control.StoreHeartbeat(
            store=own,
            incarnation=self._incarnation,
            nonce=self._processes.nonce,
            start=self._processes.start,
            locations=self._addresses.for_heartbeat(),
            labels=labels_of(self._host.config),
            node=report.node,
            summary=report.summary,
            leads=report.leads,
            loads=report.loads,
            logs=self._logs.extents(report.node),
            **parts,
        )


class HeartbeatReceiver:
    """Checks the heartbeats of other stores, and passes the valid ones to the recorder.

    `key` is the public key of the sender, or b"" without CURVE. A malformed frame raises one of DECODE_ERRORS.
    """

    def __init__(
        self,
        *,
        host: ReplicaHost,
        state: ControlState,
        status: NodeStatusBoard,
        heartbeats: Heartbeats,
        round_trips: RoundTrips,
        data_format: FormatDriver,
        stopwatch_us: Callable[[], int],
        addresses: Addresses,
        founders: Founders,
        delta: HeartbeatDelta,
        recorder: HeartbeatRecorder,
        store_lifecycle: StoreLifecycle,
        store_membership: StoreMembership,
        runs: Runs,
        update_connections: Callable[[], None],
    ) -> None:
        """`update_connections` is called when `StoreMembership.reachable` has changed."""
        self._host: Final = host
        self._state: Final = state
        self._status: Final = status
        self._heartbeats: Final = heartbeats
        self._round_trips: Final = round_trips
        self._data_format: Final = data_format
        self._stopwatch_us: Final = stopwatch_us
        self._addresses: Final = addresses
        self._founders: Final = founders
        self._delta: Final = delta
        self._recorder: Final = recorder
        self._store_lifecycle: Final = store_lifecycle
        self._store_membership: Final = store_membership
        self._runs: Final = runs
        self._update_connections: Final = update_connections
        self._store_id: Final = StoreId(host.config.node.store_id)

    def receive(self, frame: Frame, key: bytes, now_ms: int) -> None:
        """Handle a heartbeat that the router has accepted."""
        heartbeat = self._decode(frame, key)
        if self._heartbeats.is_outdated(heartbeat):
            return  # the shorter logs of an outdated heartbeat would look like a disk that was rolled back
        if not self._founders.observe(heartbeat, now_ms):
            if self._store_membership.update(self._host.effects, now_ms):
                self._update_connections()
            return
        status = self._observe_run(heartbeat, now_ms)
        registered = self._state.store(heartbeat.store.id)
        if status is RunStatus.REFUSED:
            return
        if status is not RunStatus.ACCEPTED and registered is not None:
            heartbeat = replace(heartbeat, store=registered, start=stores.StoreStart())
        if self._store_membership.received_from(heartbeat.store, self._host.effects, now_ms):
            self._update_connections()
        if self._store_lifecycle.is_gone(heartbeat.store.id):
            return
        # If a region has no replica on this store, only heartbeats tell this store who leads the region.
        for route in heartbeat.leads:
            self._state.directory.note_leader(route.region.id, heartbeat.store.id, route.leader_term)
        heartbeat = self._delta.incoming(heartbeat, now_ms)
        self._status.record_store(heartbeat.store.id, now_ms)
        self._data_format.observe(heartbeat.node.formats)
        self._round_trips.record(heartbeat, self._stopwatch_us())
        self._recorder.record(heartbeat, now_ms)

    def receive_from_former_store(self, frame: Frame, now_ms: int) -> None:
        """Handle a heartbeat of a store that the router refuses, because the store has left or has lost its data."""
        heartbeat = _store_heartbeat.decode(frame.body)
        if self._store_membership.received_from_refused(heartbeat, self._host.effects, now_ms):
            self._update_connections()

    def receive_misdirected(self, frame: Frame, key: bytes, now_ms: int) -> None:
        """Handle a heartbeat whose sender expects another store at this address, or uses the id of another store. Only
        the sender's run and addresses are recorded."""
        self._observe_run(self._decode(frame, key), now_ms)

    def _decode(self, frame: Frame, key: bytes) -> control.StoreHeartbeat:
        """Decode a heartbeat. If `key` does not authenticate the sender as that store, the registered addresses replace
        the announced ones."""
        heartbeat = _store_heartbeat.decode(frame.body)
        store = authenticated(heartbeat.store, key.decode(), self._state.stores())
        return heartbeat if store is heartbeat.store else replace(heartbeat, store=store)

    def _observe_run(self, heartbeat: control.StoreHeartbeat, now_ms: int) -> RunStatus:
        """Decide whether the sender is the valid process of its store, and not a copy. Use the addresses of a valid
        process."""
        echoed_ms = self._round_trips.echoed_ms(heartbeat, self._stopwatch_us(), now_ms)
        store = next((at.store for at in heartbeat.locations if at.store.id == heartbeat.store.id), heartbeat.store)
        is_registered = store == self._state.store(heartbeat.store.id)
        record = self._state.store_record(heartbeat.store.id)
        # The logs are compared to detect a disk that was rolled back. Skip the comparison if the registry has already
        # recorded the rollback, because the store's replicas are then being removed.
        logs = () if record is not None and record.disk_reverted else heartbeat.logs
        status = self._runs.observe(
            store, heartbeat.start, now_ms, echoed_ms=echoed_ms, is_registered=is_registered, logs=logs
        )
        if status in (RunStatus.ACCEPTED, RunStatus.EXPECTED):
            receives_ours = echoed_ms > now_ms - TRY_MS
            self._addresses.announced(heartbeat.store, heartbeat.start, now_ms, receives_ours=receives_ours)
            self._addresses.add_hints((at for at in heartbeat.locations if at.store.id != self._store_id), now_ms)
        return status
