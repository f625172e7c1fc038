"""Decides what a worker with damaged files does, and asks the scheduler `repair` to replace the worker's replicas.

A replica may forget its votes and entries only after its region has removed it. This module applies that rule to the
replicas of one worker, while the rest of the node continues to serve.

1. The worker keeps its files closed. If each of its regions has an intact majority with space for its log, the store
   *gives the replicas up*: it asks for their removal. While such a majority is missing, the worker instead keeps its
   whole log and serves the data that it can prove intact.
2. The regions commit the removals, and their leaders report them to the directory.
3. When the directory shows that no region can rely on the worker, its replicas become tombstones in the catalog.
4. When the tombstones are durable, the worker may replace its files.
5. The store asks to become a voter of these regions again, and gets learners with new peer ids.

- The safety of the data depends only on the check in step 3 (`is_dispensable`). This check uses committed descriptions,
  and neither heartbeats nor times.
- The catalog may lack a region that the worker has just split off. So step 3 waits until each replica of the store is
  known to be on another worker.
- Only the worker keeps a durable record of the damage, so a restarted manifest process begins at step 1. If the files
  were replaced before the restart, it continues with step 5 (former_voters.py).

A worker on a full disk (full_workers.py) takes the same steps, but keeps running until step 3. It gives up a replica
only if the region has an intact majority on stores with enough space. The worker deletes these replicas as usual.
Deleting needs some space itself, so the worker's files are deleted as a whole if no replica is left and the disk is
still full.
"""

import math
from collections.abc import Container, Iterable
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.config import NodeConfig
from nokv.control.replicated.state import ControlState
from nokv.control.stores.heartbeats import Heartbeats
from nokv.events import maintenance
from nokv.events.journal import Journal
from nokv.manifest.catalog import Catalog
from nokv.manifest.former_voters import FormerVoters
from nokv.manifest.full_workers import FullWorkers, cannot_follow
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.proto.control import WorkerHeartbeat
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Incarnation, PeerId, RegionId, StoreId, WorkerId
from nokv.proto.placement.repairs import NO_NEEDS, Action, DamageOrder, DamageReport, RepairNeeds
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.link import worker_address
from nokv.proto.replication.scrub import Difference
from nokv.proto.stats import Problem, repairing_stores
from nokv.proto.vitals import FRESH_MS, Space, space_of
from nokv.region.membership import is_majority
from nokv.runtime.fault_sites import site
from nokv.workers.base.effects import Effects
from nokv.workers.replica.replica import Replica

DECIDE_MS: Final = 500
"""Time between two decisions. Each decision examines all regions."""
RESTORE: Final = (
    "restore the newest backup into a new data directory: nokv-node restore (nokv-node backup --skip-damaged saves the "
    "intact data of a stopped node)"
)
KEEP_DATA: Final = (
    "delete no data directory, and start the nodes that are down; if a majority is damaged, stop all nodes and run "
    f"nokv-node recover with all data directories that it can read, which keeps the newest data, or {RESTORE}"
)


class _Obstacle(Struct, frozen=True):
    """Why a damaged worker cannot be repaired now. `action` is the order that the worker gets meanwhile."""

    cause: str
    remedy: str
    action: Action = Action.SERVE
    is_temporary: bool = False
    """Whether the obstacle ends when all nodes are ready. The repair then begins at once, so it counts as under way."""


class _DamagedWorker(Struct, frozen=True):
    """The last report of a worker."""

    serves: bool
    is_usable: bool = True


class _OtherStores(Struct, frozen=True):
    """What the last heartbeats say about the stores on which a repair relies."""

    intact: dict[StoreId, set[RegionId]]
    """The regions of which each store runs a replica without known damage."""
    damaged: dict[StoreId, Container[RegionId]]
    full: set[StoreId]
    """The stores whose replicas cannot follow their leaders for lack of space."""
    disputed: set[RegionId]
    """The regions with a difference that the damage of this store does not explain."""
    growing: set[RegionId]
    """The regions that are getting a voter back from the repair of another store."""


class RepairLog:
    """Turns the repeated decisions about workers into one event for each change."""

    def __init__(self, journal: Journal) -> None:
        self._journal: Final = journal
        self._obstacles: Final[dict[WorkerId, str]] = {}
        self._began_ms: Final[dict[WorkerId, int]] = {}

    def waits(self, worker_id: WorkerId, cause: str) -> None:
        """Note why a worker cannot be repaired now."""
        if self._obstacles.get(worker_id) != cause:
            self._obstacles[worker_id] = cause
            self._journal.add(maintenance.REPAIR_BLOCKED, worker=worker_id, cause=cause)

    def runs(self, worker_id: WorkerId, replicas: int, cause: str, now_ms: int) -> None:
        """Note that a worker gives up replicas."""
        self._obstacles.pop(worker_id, None)
        if worker_id not in self._began_ms:
            self._began_ms[worker_id] = now_ms
            self._journal.add(maintenance.REPAIR_BEGUN, worker=worker_id, replicas=replicas, cause=cause)

    def all_ended(self, now_ms: int) -> None:
        """Note that no worker is damaged, and that no region lacks a voter because of a repair."""
        for worker_id, began_ms in self._began_ms.items():
            self._journal.add(maintenance.REPAIR_ENDED, worker=worker_id, duration_ms=now_ms - began_ms)
        self._began_ms.clear()
        self._obstacles.clear()


class Repairs:
    """The damaged and full workers of this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        state: ControlState,
        replica: Replica,
        catalog: Catalog,
        former: FormerVoters,
        heartbeats: Heartbeats,
        journal: Journal,
        now_ms: int,
    ) -> None:
        """`replica` is this store's replica of group 0."""
        self.settings = config.schedule
        """Can be replaced while the node runs."""
        self._store_id: Final = StoreId(config.node.store_id)
        self._workers: Final = config.node.workers
        self._silent_ms: Final = config.manifest.down_after_ms
        self._state: Final = state
        self._replica: Final = replica
        self._catalog: Final = catalog
        self._former: Final = former
        self._heartbeats: Final = heartbeats
        self._log: Final = RepairLog(journal)
        self._began_ms: Final = now_ms
        self._opened_index: Final = replica.log.last_index()

        self._damaged: Final[dict[WorkerId, _DamagedWorker]] = {}
        self._full: Final = FullWorkers(config)
        self._incarnations: Final[dict[WorkerId, Incarnation]] = {}
        self._closed: Final[set[WorkerId]] = set()
        """The workers that have closed their undamaged files on the order CLOSE, so that the files can be deleted to
        free a full disk."""
        self._blocked: Final[set[WorkerId]] = set()
        """The damaged workers with a region whose obstacle was not temporary in the last decision."""
        self._next_ms = 0
        self.needs = NO_NEEDS
        self.problems: list[Problem] = []

    @property
    def wants_checkpoint(self) -> bool:
        """Whether a former voter is not durable yet, or a worker may be waiting for its tombstones to be durable."""
        return self._former.has_unsaved or (bool(self._damaged or self._closed) and self._catalog.has_unsaved)

    @property
    def is_under_way(self) -> bool:
        """See NodeStatus.is_repairing. A store with a worker that cannot be repaired accepts no replicas."""
        if not self._damaged:
            return bool(self._former)
        is_possible = self._lasting_obstacle() is None
        return is_possible and not self._blocked.issuperset(self._damaged)

    @property
    def _is_replaying(self) -> bool:
        """Whether entries that were in the log of group 0 at the start are not applied yet."""
        return self._replica.applied < min(self._opened_index, self._replica.log.last_index())

    def report(self, report: DamageReport) -> None:
        """Handle the report of a worker that keeps its files closed."""
        self._full.forget(report.worker_id)
        self._incarnations[report.worker_id] = report.incarnation
        if report.is_intact:
            self._closed.add(report.worker_id)
            return
        self._closed.discard(report.worker_id)
        self._damaged[report.worker_id] = _DamagedWorker(serves=False, is_usable=report.is_usable)

    def heartbeat(self, heartbeat: WorkerHeartbeat) -> bool:
        """Handle the heartbeat of a worker that serves. Returns True if the worker has just run out of disk space,
        which other stores must learn at once."""
        lacked_space = self._full.lacks_space(heartbeat.worker_id)
        self._full.report(heartbeat.worker_id, heartbeat.stats)
        self._incarnations[heartbeat.worker_id] = heartbeat.incarnation
        self._closed.discard(heartbeat.worker_id)
        if heartbeat.is_damaged:
            self._damaged[heartbeat.worker_id] = _DamagedWorker(serves=True)
        else:
            self._damaged.pop(heartbeat.worker_id, None)
        return heartbeat.stats.disk_exhausted and not lacked_space

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(repairs=self.needs)

    def decide(self, effects: Effects, now_ms: int) -> bool:
        """Send each damaged or full worker its order. Returns whether `needs` has changed.

        REQUIRES: the engine can be written.
        """
        has_work = self._damaged or self._former or self.problems or self._closed or self._full.has_work
        if now_ms < self._next_ms or not has_work:
            return False
        self._next_ms = now_ms + DECIDE_MS
        self.problems = []
        self._blocked.clear()

        damaged: dict[RegionId, PeerId] = {}
        given_up = self._free_space(effects, now_ms)
        for worker_id in sorted(self._damaged):
            regions = self._regions_of(worker_id)
            damaged |= self._own_peers(regions)
            given_up |= self._repair_worker(worker_id, regions, effects, now_ms)

        is_giving_up = bool(self._damaged or given_up)
        wanted = () if is_giving_up else self._update_wanted()
        if not is_giving_up and not self._former:
            self._log.all_ended(now_ms)
        if wanted:
            self.problems.append(self._lack_of(len(wanted)))

        before = self.needs
        self.needs = RepairNeeds(tuple(sorted(self._damaged)), damaged, given_up, wanted)
        return self.needs != before

    def _repair_worker(
        self, worker_id: WorkerId, regions: list[Region], effects: Effects, now_ms: int
    ) -> dict[RegionId, PeerId]:
        """Send a damaged worker its order, and report its problem. Returns the replicas that the worker gives up."""
        lasting = self._lasting_obstacle()
        obstacle = lasting or self._obstacle(worker_id, regions, now_ms)
        action = Action.WAIT if obstacle is None else obstacle.action
        given_up: dict[RegionId, PeerId] = {}

        if obstacle is None and not self._damaged[worker_id].serves:
            self._log.runs(worker_id, len(regions), "its files are damaged", now_ms)
            given_up = self._own_peers(regions)
            self._former.remember(regions, for_space=False)
            if self.is_dispensable(worker_id):
                action = self._write_tombstones(worker_id)
        elif obstacle is not None and action is not Action.WAIT:
            self._log.waits(worker_id, obstacle.cause)
            if lasting is None and not obstacle.is_temporary:
                self._blocked.add(worker_id)

        self._order(worker_id, action, effects)
        self.problems.append(self._problem(worker_id, obstacle))
        return given_up

    def _lack_of(self, replicas: int) -> Problem:
        if self._former.lacked_space:
            cause = f"node {self._store_id} has given up {replicas} replicas because its disk was full"
            remedy = "they return when they fit: delete data, enlarge the disk, or add a node"
        else:
            cause = f"node {self._store_id} gets {replicas} replicas again after damage"
            remedy = "wait: nokv-node ctl operations"
        return Problem("repairing", cause, remedy, self._store_id)

    def _order(self, worker_id: WorkerId, action: Action, effects: Effects) -> None:
        order = encode_body(DamageOrder(self._incarnations[worker_id], action))
        effects.local.append((worker_address(worker_id), encode(Kind.DAMAGE, 0, 0, order)))

    def _problem(self, worker_id: WorkerId, obstacle: _Obstacle | None) -> Problem:
        cause = f"node {self._store_id}: the data of worker {worker_id} are damaged"
        if obstacle is None:
            remedy = "the node's log names the damage: check the disk; nokv-node ctl operations shows the repair"
            return Problem("damaged-data", f"{cause}, and the cluster replaces them", remedy, self._store_id)
        effect = "serves what it can prove" if self._damaged[worker_id].is_usable else "serves nothing"
        cause = f"{cause}, and {obstacle.cause}, so the worker {effect}"
        return Problem("damaged-data", cause, f"the node's log names the damage; {obstacle.remedy}", self._store_id)

    # ---- giving replicas up ----------------------------------------------------------------------------------------

    def _catalogued(self, worker_id: WorkerId) -> list[Region]:
        return [entry.region for entry in self._catalog.entries() if entry.exists and entry.worker_id == worker_id]

    def _own_peers(self, regions: Iterable[Region]) -> dict[RegionId, PeerId]:
        return {region.id: peer.id for region in regions if (peer := region.peer_on(self._store_id))}

    def _regions_of(self, worker_id: WorkerId) -> list[Region]:
        """The regions of the directory whose replica on this store needs the files of a worker, or may need them."""
        directory = self._state.directory
        outdated = [one for one in self._catalog.regions() if _has_other_range(one, directory.get(one.id))]
        own_ids = {region.id for region in self._catalogued(worker_id)}
        own = [region for region in outdated if region.id in own_ids]
        other_parents = [region for region in outdated if region.id not in own_ids and region.id in directory]

        def needs_worker(region: Region) -> bool:
            entry = self._catalog.get(region.id)
            if entry is None or not entry.exists:
                return any(map(region.overlaps, own)) or not any(map(region.overlaps, other_parents))
            sources = (one for one in own if one.overlaps(region) and one.epoch.version < region.epoch.version)
            awaits_merge = any(not source.overlaps(entry.region) for source in sources)
            return entry.worker_id == worker_id or awaits_merge

        return [region for region in directory if region.peer_on(self._store_id) and needs_worker(region)]

    def _lasting_obstacle(self) -> _Obstacle | None:
        if len(self._state.stores()) == 1:
            return _Obstacle("no other node has replicas", RESTORE, Action.SERVE_OR_END)
        if not (self.settings.repair and self.settings.repair_damage):
            remedy = f"switch schedule.repair and schedule.repair_damage on, or {RESTORE}"
            return _Obstacle("the repair is off", remedy, Action.SERVE_OR_END)
        # Below this format, other nodes may run a version that does not report damage. Their replicas are not known to
        # be intact, so this store must keep its own replicas.
        if self._state.data_format < SERVING_FORMAT:
            remedy = f"complete the upgrade, replace the node, or {RESTORE}"
            return _Obstacle(f"a repair needs data format {SERVING_FORMAT}", remedy, Action.SERVE)
        return None

    def _obstacle(self, worker_id: WorkerId, regions: Iterable[Region], now_ms: int) -> _Obstacle | None:
        """The obstacle of one of the regions, if possible one that is not temporary."""
        if now_ms - self._began_ms < self._silent_ms:
            return _Obstacle("the node has just started", "wait for the reports of the other nodes", Action.WAIT)
        others = self._other_stores(now_ms)
        # A full disk makes the worker serve, so that writes continue. A worker that cannot serve gains nothing by that.
        full = others.full if self._damaged[worker_id].is_usable else set()
        found = filter(None, (self._region_obstacle(region, others, full, now_ms) for region in regions))
        return min(found, key=lambda one: one.is_temporary, default=None)

    def _region_obstacle(
        self, region: Region, others: _OtherStores, full: set[StoreId], now_ms: int
    ) -> _Obstacle | None:
        if region.id in others.disputed:
            remedy = f"resolve the difference first: nokv-node scrub diff {region.id}"
            return _Obstacle(f"the replicas of region {region.id} differ", remedy)

        intact = {store_id for store_id, region_ids in others.intact.items() if region.id in region_ids}
        if not is_majority(region, intact):
            undamaged = {store_id for store_id, region_ids in others.damaged.items() if region.id not in region_ids}
            cause = f"region {region.id} has no majority that is known to be intact"
            return _Obstacle(
                cause, KEEP_DATA, is_temporary=is_majority(region, undamaged) or region.id in others.growing
            )
        if not is_majority(region, intact - full):
            cause = f"region {region.id} needs node {min(intact & full)}, whose disk is full"
            return _Obstacle(cause, "enlarge that disk, or free space on it", is_temporary=True)

        seen = self._heartbeats.region(region.id)
        if now_ms - (self._began_ms if seen is None else seen.seen_ms) > FRESH_MS:
            return _Obstacle(f"region {region.id} has no leader", KEEP_DATA, is_temporary=True)
        return None

    def _other_stores(self, now_ms: int) -> _OtherStores:
        store_ids = [info.id for info in self._state.stores()]
        reports = {id_: seen.heartbeat for id_ in store_ids if (seen := self._heartbeats.store(id_))}
        needs = {id_: reports[id_].repairs if id_ in reports else NO_NEEDS for id_ in store_ids}
        needs.pop(self._store_id, None)
        nodes = [report.node for report in reports.values()]
        differences = [one for node in nodes for one in node.differences]
        return _OtherStores(
            intact={id_: self._intact_regions(id_, now_ms) for id_ in needs},
            damaged={id_: one.damaged for id_, one in needs.items()},
            full={node.store_id for node in nodes if any(cannot_follow(one.stats) for one in node.workers)},
            disputed={one.region_id for one in differences if not is_explained_by_damage(one, self._store_id)},
            growing={region_id for id_ in repairing_stores(nodes) for region_id in reports[id_].repairs.wanted},
        )

    def _intact_regions(self, store_id: StoreId, now_ms: int) -> set[RegionId]:
        """The regions of which another store runs a replica without known damage."""
        seen = self._heartbeats.store(store_id)
        if store_id == self._store_id or seen is None or now_ms - seen.seen_ms >= self._silent_ms:
            return set()
        return {load.region_id for load in seen.heartbeat.loads} - seen.heartbeat.repairs.damaged.keys()

    # ---- full disks ------------------------------------------------------------------------------------------------

    def _free_space(self, effects: Effects, now_ms: int) -> dict[RegionId, PeerId]:
        """Send the orders for a full disk. Returns the replicas that are given up for space."""
        for worker_id in sorted(self._closed):
            action = self._write_tombstones(worker_id) if self.is_dispensable(worker_id) else Action.SERVE
            self._order(worker_id, action, effects)
        if self._full.has_work:
            wait_ms_max = int(1000 * self.settings.store_gone_s)
            self._full.choose(lambda one: self._can_free(one, now_ms), self._copies_bytes(), wait_ms_max, now_ms)
        chosen = self._full.chosen
        if chosen is None:
            return {}
        if self.is_dispensable(chosen):
            self._order(chosen, Action.CLOSE, effects)
        regions = self._spare_regions(chosen, now_ms)
        if regions:
            self._log.runs(chosen, len(regions), "its disk is too full to follow the leaders", now_ms)
        self._former.remember(regions, for_space=True)
        return self._own_peers(regions)

    def _copies_bytes(self) -> float:
        """The space that new copies of all replicas of this store would need. The largest replica counts twice, to
        allow for the copy that is in progress. The result is infinite while a leader has not measured its region."""
        sizes = {region.id: UNKNOWN_BYTES for region in self._state.directory if region.peer_on(self._store_id)}
        reports = filter(None, (self._heartbeats.store(info.id) for info in self._state.stores()))
        for seen in sorted(reports, key=lambda one: one.seen_ms):
            for load in seen.heartbeat.loads:
                if load.leads and load.region_id in sizes:
                    sizes[load.region_id] = load.size_bytes
        if UNKNOWN_BYTES in sizes.values():
            return math.inf
        return sum(sizes.values()) + max(sizes.values(), default=0)

    def _can_free(self, worker_id: WorkerId, now_ms: int) -> bool:
        is_on = self.settings.repair and self.settings.repair_full_disk and self._state.data_format >= SERVING_FORMAT
        if not is_on or worker_id in self._damaged:
            return False
        if self._spare_regions(worker_id, now_ms):
            return True
        return self._full.has_large_files(worker_id) and self.is_dispensable(worker_id)

    def _spare_regions(self, worker_id: WorkerId, now_ms: int) -> list[Region]:
        """The regions that can do without their replica on this worker: their replicas do not differ, and they have an
        intact majority on other stores with enough space."""
        reports = filter(None, (self._heartbeats.store(info.id) for info in self._state.stores()))
        nodes = {seen.heartbeat.store.id: seen.heartbeat.node for seen in reports}
        differing = {one.region_id for node in nodes.values() for one in node.differences}
        intact = {
            store_id: self._intact_regions(store_id, now_ms)
            for store_id, node in nodes.items()
            if space_of([one.stats for one in node.workers]).level is Space.ENOUGH
        }
        if not intact:
            return []
        regions = (region for region in self._regions_of(worker_id) if region.id not in differing)
        return [one for one in regions if is_majority(one, {id_ for id_ in intact if one.id in intact[id_]})]

    # ---- replacing the files ---------------------------------------------------------------------------------------

    def is_dispensable(self, worker_id: WorkerId) -> bool:
        """Whether the directory proves that all replicas in the files of a worker were removed."""
        directory = self._state.directory
        if self._is_replaying:
            return False  # an entry that is not applied yet may have given the worker a replica before the restart
        if directory.fault() is not None or self._regions_of(worker_id):
            return False
        elsewhere = {region_id for region_id, worker in self._catalog.placement() if worker != worker_id}
        if not elsewhere.issuperset(self._own_peers(directory)):
            return False
        known = self._catalogued(worker_id)
        return all(_succeeds(region, old) for old in known for region in directory if region.overlaps(old))

    def _write_tombstones(self, worker_id: WorkerId) -> Action:
        regions = self._catalogued(worker_id)
        self._former.remember(regions, for_space=worker_id in self._closed)
        for region in regions:
            self._catalog.update(replace(region, state=RegionState.TOMBSTONE))
            site("repair.tombstone")
        return Action.WAIT if self._catalog.has_unsaved else Action.REPLACE

    # ---- getting replicas again ------------------------------------------------------------------------------------

    def _update_wanted(self) -> tuple[RegionId, ...]:
        """Return the regions that lack a voter because of a repair. Forget the ranges that have their voters back."""
        directory = self._state.directory
        # After a restart, the workers must first report their damage and free space, and removals be applied again.
        is_starting = len(self._incarnations) < self._workers or self._is_replaying
        if is_starting or directory.fault() is not None:
            return self.needs.wanted
        lacking = self._former.lacking(directory)
        self._former.forget_restored(lacking)
        return tuple(sorted(region.id for region in lacking))


def is_explained_by_damage(difference: Difference, damaged: StoreId) -> bool:
    """Whether all replicas agree, apart from the data on the damaged store. If the other replicas disagree too, the
    damaged store may have the only correct replica."""
    return not difference.in_log and sum(group != (damaged,) for group in difference.groups) <= 1


def _has_other_range(region: Region, listed: Region | None) -> bool:
    return listed is None or listed.epoch.version != region.epoch.version


def _succeeds(region: Region, old: Region) -> bool:
    """Whether `region` is a newer description than `old`, which overlaps it."""
    return region.epoch > old.epoch if region.id == old.id else region.epoch.version > old.epoch.version
