"""Communicates with the workers and the router of this node: handles their reports, sends them their regions and the
list of stores, and stops them.

Workers and router can restart at any time. After a restart, they must get everything that they need from the manifest,
within one interval of its periodic messages.

- Messages contain complete lists, and never only differences.
- A worker gets its list of replicas each time it registers.
- A replica is confirmed when the heartbeat of its worker reports the replica as durable.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from nokv.config import advertised_limits
from nokv.control.replicated.directory import Directory
from nokv.control.stores.change_detector import ChangeDetector
from nokv.manifest.catalog import Catalog, CatalogError
from nokv.manifest.identity import StoreIdentity
from nokv.manifest.reconciliation import merged_replicas, missing_replicas, place_replicas, removed_replicas
from nokv.manifest.status import NodeStatusBoard
from nokv.proto import control, errors
from nokv.proto.access import Freshness, RoleUsage
from nokv.proto.fixed_texts import CHAOS
from nokv.proto.formats import FIRST_FORMAT
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import TO_ROUTER, worker_address
from nokv.proto.replication.region_changes import PeerRemoved
from nokv.proto.stats import Problem
from nokv.proto.stores import StoreStart
from nokv.proto.vitals import StoreSpace
from nokv.region.membership import without_peers
from nokv.settings.cluster import Effective
from nokv.workers.base.effects import Effects

DRAIN_SHARE: Final = 0.6
"""When the node stops, this is the share of `node.drain_timeout_s` in which workers transfer their leaderships. The
remaining time is for checkpoints and the end of processes."""

STORES_INTERVAL_MS: Final = 1000
"""Interval in which the list of stores is repeated to the workers."""

MERGED_AFTER_MS: Final = 30_000
"""Time after which the replica of a merged region is removed. The delay is needed because the reports of workers are
seconds old, and the replica may still have to apply the merge."""


class Processes:
    """Communication with the workers and the router. Times are monotonic milliseconds."""

    def __init__(
        self,
        settings: Effective,
        identity: StoreIdentity,
        catalog: Catalog,
        stores: tuple[control.StoreInfo, ...],
        status: NodeStatusBoard,
        start: StoreStart,
        records: ClusterRecords,
    ) -> None:
        self._config = settings.config
        self._overrides = settings.overrides
        self._cluster_id: Final = identity.cluster_id
        self.nonce: Final = identity.nonce
        self.start: Final = start
        self._store_id: Final = StoreId(settings.config.node.store_id)
        self._catalog: Final = catalog
        self._status: Final = status
        self._workers: Final = identity.workers

        self.stores = stores
        self.blocked: tuple[StoreId, ...] = ()
        self._degraded_disks: tuple[StoreId, ...] = ()
        self._behind: tuple[StoreId, ...] = ()
        self._space: dict[StoreId, StoreSpace] = {}
        self._data_format = FIRST_FORMAT
        self._format_problem: Problem | None = None
        self._records = records
        self._freshness = Freshness.UNCONFIRMED if self._config.curve.dir else Freshness.CURRENT
        self._usage: dict[str, RoleUsage] = {}
        self._serving: set[WorkerId] = set()
        self.removed_store_keys: tuple[str, ...] = ()
        self.nonces: tuple[tuple[StoreId, bytes], ...] = ()
        self.runs: tuple[tuple[StoreId, StoreStart], ...] = ()
        self.copied_runs: tuple[bytes, ...] = ()
        self.logs_opened: Final = [-1] * identity.workers
        """The end of each worker's log at the time when the log was opened (see stores.LogExtent)."""
        self._next_push_ms = 0
        self._changes: Final = ChangeDetector()
        self._merged_since_ms: dict[RegionId, int] = {}
        """For each region, the time at which `merged_replicas` first returned the region's replica."""
        self._next_stores_ms = 0
        self._drain_until_ms = 0
        self._drained: set[WorkerId] = set()

    # ---- pushes ----------------------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Repeat the routing table and the list of stores, because a full queue may have dropped a message. A worker
        can reply only to stores that it knows."""
        if now_ms >= self._next_push_ms:
            self.push_routing(effects)
            self._next_push_ms = now_ms + self._config.manifest.routing_push_ms
        if now_ms >= self._next_stores_ms:
            self._send_stores(effects)
            self._next_stores_ms = now_ms + STORES_INTERVAL_MS

    def push_routing(self, effects: Effects) -> None:
        """Tell the router which worker serves which region, and which stores may connect."""
        routing = control.Routing(
            self._cluster_id,
            self._store_id,
            self._catalog.placement(),
            self.blocked,
            peer_keys=tuple(info.server_key for info in self.stores if info.server_key),
            limits=advertised_limits(self._config) | {"data_format": self._data_format},
            removed_store_keys=self.removed_store_keys,
            nonces=self.nonces,
            runs=self.runs,
            copied_runs=self.copied_runs,
            records=self._records,
            settings=self._overrides,
            freshness=self._freshness,
            usage=self._usage,
        )
        effects.local.append((TO_ROUTER, encode(Kind.ROUTING, 0, 0, encode_body(routing))))

    def block_for_test(
        self, request: control.ChaosRequest, effects: Effects
    ) -> control.ChaosReply | errors.ErrorDetail:
        """Cut the connections to other stores at a client's request, if `chaos.enabled` is set."""
        if not self._config.chaos.enabled:
            return errors.InvalidArgument(CHAOS, "this node was not started with chaos.enabled")
        known = {store.id for store in self.stores}
        if unknown := set(request.blocked_stores) - known:
            reason = f"store {min(unknown)} is none of the stores {sorted(known)}"
            return errors.InvalidArgument("blocked_stores", reason)

        self.block(tuple(sorted(set(request.blocked_stores))), effects)
        return control.ChaosReply(self.blocked)

    def block(self, stores: tuple[StoreId, ...], effects: Effects) -> None:
        """Drop all messages from and to these stores, for tests. With an empty tuple of stores, all messages pass
        again."""
        self.blocked = stores
        self.push_stores(self.stores, effects)

    def set_disks(self, degraded: tuple[StoreId, ...], space: dict[StoreId, StoreSpace], effects: Effects) -> None:
        """Tell the workers which stores have a slow or full disk and should not lead (`degraded`), and how much disk
        space each store has left (`space`)."""
        if degraded != self._degraded_disks or space != self._space:
            self._degraded_disks = degraded
            self._space = space
            self._send_stores(effects)

    def set_behind(self, behind: tuple[StoreId, ...], effects: Effects) -> None:
        """Tell the workers which stores have not applied their logs, or have a starved worker."""
        if behind != self._behind:
            self._behind = behind
            self._send_stores(effects)

    def set_data_format(self, data_format: int, problem: Problem | None, effects: Effects) -> None:
        """Tell workers and routers the data format of the cluster, and why it stays too low for writes."""
        if data_format != self._data_format or problem != self._format_problem:
            self._data_format = data_format
            self._format_problem = problem
            self._send_stores(effects)
            self.push_routing(effects)

    def set_records(self, records: ClusterRecords, effects: Effects) -> None:
        """Tell workers and routers the cluster records."""
        if records.revision != self._records.revision:
            self._records = records
            self.push_stores(self.stores, effects)

    def set_settings(self, settings: Effective, effects: Effects) -> None:
        """Tell workers and routers the settings of the cluster."""
        self._config = settings.config
        self._overrides = settings.overrides
        self.push_stores(self.stores, effects)

    def set_freshness(self, freshness: Freshness, effects: Effects) -> None:
        """Tell the routers whether the users and roles in the records are current."""
        if freshness is not self._freshness:
            self._freshness = freshness
            self.push_routing(effects)

    def set_usage(self, usage: dict[str, RoleUsage], effects: Effects) -> None:
        """Tell the routers the stored bytes and the rates of the roles that have limits."""
        if usage != self._usage:
            self._usage = usage
            self.push_routing(effects)

    def push_stores(self, stores: tuple[control.StoreInfo, ...], effects: Effects) -> None:
        """Tell workers and router the stores of the cluster."""
        self.stores = stores
        self.push_routing(effects)
        self._send_stores(effects)

    def _send_stores(self, effects: Effects) -> None:
        stores = control.Stores(
            self.stores,
            self.blocked,
            self._degraded_disks,
            bool(self._serving),
            self._data_format,
            self._records,
            self._overrides,
            space=self._space,
            behind=self._behind,
            format_problem=self._format_problem,
        )
        for worker in range(self._workers):
            self._send(worker, Kind.STORES, stores, effects)

    @staticmethod
    def _send(worker_id: int, kind: Kind, message: Struct, effects: Effects, *, region_id: int = 0) -> None:
        effects.local.append((worker_address(worker_id), encode(kind, 0, region_id, encode_body(message))))

    def reconcile(self, directory: Directory, effects: Effects, now_ms: int) -> None:
        """Create the replicas that this store should have according to the directory, and remove all other replicas.

        REQUIRES: the engine can be written.
        """
        all_up = self._status.all_up(now_ms)
        regions = self._status.regions(now_ms)
        if self._changes.unchanged("reconcile", regions, directory.changes, self._catalog.changes, all_up):
            return
        removals = removed_replicas(directory, regions)
        if all_up:
            removals += self._merged_leftovers(directory, regions, now_ms)
        for worker_id, gone in removals:
            self._send(worker_id, Kind.PEER_REMOVED, gone, effects, region_id=gone.region.id)
        if removals:
            self._changes.reset("reconcile")  # repeat this pass until the replicas are removed
        if not all_up:
            return
        missing = missing_replicas(directory, regions, self._catalog, self._store_id)
        for worker_id, assigned in place_replicas(missing, self._catalog, self._workers).items():
            assign = control.Assign(self._cluster_id, self._store_id, worker_id, tuple(assigned), self.stores)
            self._send(worker_id, Kind.ASSIGN, assign, effects)
        if missing:
            self._changes.reset("reconcile")
            self.push_routing(effects)

    def _merged_leftovers(
        self, directory: Directory, regions: Sequence[control.RegionStatus], now_ms: int
    ) -> list[tuple[WorkerId, PeerRemoved]]:
        """Replicas that `merged_replicas` has been returning for at least MERGED_AFTER_MS, as (worker, message to this
        worker)."""
        merged = merged_replicas(directory, regions, self._catalog)
        known_since_ms = self._merged_since_ms
        self._merged_since_ms = {status.region.id: known_since_ms.get(status.region.id, now_ms) for status in merged}
        if merged:
            self._changes.reset("reconcile")
        return [
            (status.worker_id, PeerRemoved(status.peer_id, without_peers(status.region)))
            for status in merged
            if now_ms - self._merged_since_ms[status.region.id] >= MERGED_AFTER_MS
        ]

    # ---- reports ---------------------------------------------------------------------------------------------------

    def register(self, register: control.Register, effects: Effects) -> None:
        """Send a worker that has started the list of its replicas."""
        if not 0 <= register.worker_id < self._workers:
            return
        self.logs_opened[register.worker_id] = register.log_opened
        assign = control.Assign(
            self._cluster_id,
            self._store_id,
            register.worker_id,
            self._catalog.regions_for(register.worker_id),
            self.stores,
            self._catalog.placed_elsewhere(register.worker_id, range(self._workers)),
            self.nonce,
            self.start,
            self._data_format,
            self._records,
            self._overrides,
        )
        self._send(register.worker_id, Kind.ASSIGN, assign, effects)
        if self.blocked:
            self.block(self.blocked, effects)

    def heartbeat(self, heartbeat: control.WorkerHeartbeat, effects: Effects, now_ms: int, *, writable: bool) -> bool:
        """Update the catalog from the heartbeat of a worker. Returns whether the range of a region has changed.

        The heartbeat can list a replica that the catalog lacks. Either a split has created the replica, or the replica
        was added again after a removal, and a crash has undone its new catalog entry. If the engine is not `writable`
        because of a checkpoint, the catalog is not updated. `ManifestCore.end_checkpoint` then passes the same
        heartbeat again.
        """
        self._note_serving(heartbeat, effects)
        if not self._status.record_worker(heartbeat, now_ms) or not writable:
            return False
        changed = False
        for status in heartbeat.regions:
            try:
                known = self._catalog.get(status.region.id)
                if known is None or not known.region.state.is_here:
                    changed |= self._catalog.place(status.region, heartbeat.worker_id, by_split=True)
                placed = self._catalog.get(status.region.id)
                if status.durable and placed is not None and placed.worker_id == heartbeat.worker_id:
                    self._catalog.confirm(status.region.id)
                changed |= self._catalog.update(status.region)
            except CatalogError:
                continue  # a worker with a wrong replica is no reason to stop this process; the status page shows it
        changed |= self._record_removed(heartbeat)
        if changed:
            self.push_routing(effects)
        return changed

    def _note_serving(self, heartbeat: control.WorkerHeartbeat, effects: Effects) -> None:
        """Tell all workers when the node begins or ceases to serve requests (nokv.workers.base.pacing)."""
        was_serving = bool(self._serving)
        if heartbeat.serving:
            self._serving.add(heartbeat.worker_id)
        else:
            self._serving.discard(heartbeat.worker_id)
        if bool(self._serving) != was_serving:
            self._send_stores(effects)

    def _record_removed(self, heartbeat: control.WorkerHeartbeat) -> bool:
        """Write the tombstones of removed replicas to the catalog. Returns whether any of them was new."""
        changed = False
        for region in heartbeat.gone:
            entry = self._catalog.get(region.id)
            if entry is not None and entry.region.state.is_here and entry.worker_id == heartbeat.worker_id:
                changed |= self._catalog.update(region)
        return changed

    # ---- drain -----------------------------------------------------------------------------------------------------

    @property
    def draining(self) -> bool:
        """Whether the node is stopping."""
        return bool(self._drain_until_ms)

    def begin_drain(self, effects: Effects, now_ms: int) -> None:
        """Ask all workers to transfer their leaders and to take a checkpoint."""
        if self.draining:
            return
        budget_ms = int(self._config.node.drain_timeout_s * 1000 * DRAIN_SHARE)
        self._drain_until_ms = now_ms + budget_ms
        for worker in range(self._workers):
            self._send(worker, Kind.DRAIN, control.Drain(budget_ms), effects)

    def drained(self, worker_id: WorkerId) -> None:
        """Record that a worker is ready for the node to stop (see `begin_drain`)."""
        self._drained.add(worker_id)

    def is_drained(self, now_ms: int) -> bool:
        """Whether all running workers have finished their drain, or the time for the drain is over."""
        if now_ms >= self._drain_until_ms:
            return True
        waiting = (WorkerId(index) for index in range(self._workers) if WorkerId(index) not in self._drained)
        return all(self._status.is_down(worker_id, now_ms) for worker_id in waiting)
