"""The CPU time of all workers of the cluster, and the ways in which load can go from one worker to another.

Such a movement of load is called a *shift*. `balance-workers` and `split-by-load` consider the same shifts, so a region
is split only if a part of it will be moved. The schedulers that balance counts or bytes call `disturbs`, so that they
do not undo the work of these two schedulers.

- A worker is *overloaded* if it uses at least `schedule.worker_busy_min` CPUs, and clearly more than the mean.
  If its node has an idle worker, less suffices: seven saturated workers of eight are only 14 % above the mean.
- A shift leaves both workers below the load that the source had. So the sum of the squared loads falls with each
  shift, and the shifts come to an end.
"""

from collections.abc import Iterator
from math import inf
from typing import Final, NamedTuple

from nokv.config import MIB, ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView, Worker
from nokv.control.execution.steps import AddLearner, MoveToWorker, Replace, Step, TransferLeader
from nokv.control.schedulers.common import (
    US_PER_S,
    accepts_leader_of,
    accepts_leaders,
    accepts_replicas,
    has_room,
    has_waiting_input,
    is_fresh,
    may_change_stores,
    may_change_worker,
    may_split,
    spread_of,
)
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationKind, RegionLoad

ABOVE_MEAN: Final = 1.17
ABOVE_MEAN_AT_REST: Final = 1.27
"""A worker is overloaded only above ABOVE_MEAN times the mean load of all workers: removing smaller differences would
need many more regions. The higher factor ABOVE_MEAN_AT_REST applies instead when no load has been moved for a while
(`ClusterView.is_at_rest`), so that noise starts no new changes."""
IDLE_SHARE: Final = 0.1
"""A worker is idle if it has less than this share of the mean load."""
ERROR_SHARE: Final = 0.05
"""Assumed error of the difference between two loads, as a share of the higher load."""
COOL_SHARE: Final = 0.02
"""A replica is *cool* if it uses less than this share of `schedule.worker_busy_min`. Cool replicas are placed by number
and bytes, and all others by load."""
COPY_BYTES: Final = 64 * MIB
"""Copying this many bytes adds as much to `Shift.effort` as one transfer of a leadership costs."""


class Shift(NamedTuple):
    """A change of one region that moves load from the worker `source` to the worker `target`.

    `shed` is the CPU time that the source loses, and `added` is the CPU time that the target gains, both in
    microseconds per second. `copies` says how often the region's data is copied.
    """

    region: RegionView
    source: Worker
    target: Worker
    shed: float
    added: float
    kind: OperationKind
    steps: tuple[Step, ...]
    copies: int

    @property
    def effort(self) -> float:
        """The effort of the shift, where a transfer of a leadership counts as 1."""
        return 1 + self.copies * (0.25 + max(0, self.region.size_bytes) / COPY_BYTES)


def cool_us_per_s(settings: ScheduleSection) -> float:
    """The CPU time below which a replica is cool."""
    return COOL_SHARE * settings.worker_busy_min * US_PER_S


class WorkerLoads:
    """The loads of the workers of all stores that send heartbeats. `apply` changes them as a planned shift will."""

    def __init__(self, view: ClusterView, settings: ScheduleSection) -> None:
        self._view: Final = view
        self._settings: Final = settings
        self._busy: Final = settings.worker_busy_min * US_PER_S
        self._cool: Final = cool_us_per_s(settings)
        self.spread: Final = spread_of(view, settings)

        self._workers: Final = {
            store.id: [Worker(store.id, worker_id) for worker_id in store.worker_costs]
            for store in view.stores.values()
            if store.workers and is_fresh(store)
        }
        self.costs: Final = {
            worker: view.stores[store_id].worker_costs[worker.id]
            for store_id, workers in self._workers.items()
            for worker in workers
        }
        self._leader_counts: Final = dict(view.leader_counts)
        mean = sum(self.costs.values()) / max(1, len(self.costs))
        limit = mean * (ABOVE_MEAN_AT_REST if view.is_at_rest else ABOVE_MEAN)
        with_idle = {worker.store for worker, cost in self.costs.items() if cost < IDLE_SHARE * mean}
        lower = mean * (1 + ERROR_SHARE)
        self._limits: Final = {id_: max(self._busy, lower if id_ in with_idle else limit) for id_ in self._workers}

    def overloaded(self) -> list[Worker]:
        """The overloaded workers, the busiest first."""
        found = [worker for worker, cost in self.costs.items() if cost >= self._limits[worker.store]]
        return sorted(found, key=lambda worker: (-self.costs[worker], worker))

    def replicas(self, worker: Worker) -> Iterator[tuple[RegionView, RegionLoad]]:
        """The replicas of a worker that are not cool and may change, by region id."""
        for load in self._view.stores[worker.store].loads.values():
            if load.worker_id == worker.id and load.cost_us_per_s >= self._cool:
                region = self._view.regions.get(load.region_id)
                if region is not None and worker.store in region.stores and may_split(region, self._view):
                    yield region, load

    def shifts(self, source: Worker, region: RegionView, load: RegionLoad, *, share: float = 1.0) -> Iterator[Shift]:
        """The ways in which a replica can relieve its worker, as far as the settings allow them.

        With a `share` below 1, the shifts move only a part of the region, which has this share of the load. A worker
        that lacks CPU time is no target, although it looks idle.
        """
        shifts = self._all_shifts(source, region, share * load.cost_us_per_s, share)
        return (shift for shift in shifts if shift.target not in self._view.leader_limits)

    def _all_shifts(self, source: Worker, region: RegionView, cost: float, share: float) -> Iterator[Shift]:
        target = self._idlest(source.store)
        if target != source and may_change_worker(region, self._view.stores[source.store]):
            move = MoveToWorker(target.store, target.id)
            yield Shift(region, source, target, cost, cost, OperationKind.MOVE_WORKER, (move,), 1)
        settings = self._settings
        if region.leader == source.store and (settings.spread_leaders or settings.balance_leaders):
            yield from self._transfers(source, region, cost, share)
        is_plain_voter = source.store in region.voters and len(region.voters) == len(region.stores)
        if settings.balance_replicas and is_plain_voter and may_change_stores(region, self._view, settings):
            yield from self._replacements(source, region, cost)

    def gain(self, shift: Shift) -> float:
        """By how much a shift lowers the higher load of its two workers, even if the measurements are a bit wrong."""
        source = (1 - ERROR_SHARE) * self.costs[shift.source]
        return min(shift.shed, source - self.costs[shift.target] - shift.added)

    def apply(self, shift: Shift) -> None:
        """Change the loads as a shift will change them."""
        self.costs[shift.source] -= shift.shed
        self.costs[shift.target] += shift.added
        if isinstance(shift.steps[-1], TransferLeader):
            self._leader_counts[shift.source.store] -= 1
            self._leader_counts[shift.target.store] += 1

    def move(self, cost: float, source: Worker, target: Worker) -> None:
        """Change the loads as a plan of another scheduler will change them."""
        if {source, target} <= self.costs.keys():
            self.costs[source] -= cost
            self.costs[target] += cost

    def disturbs(self, cost: float, source: Worker, target: Worker) -> bool:
        """Whether moving `cost` could overload the target, and so make `balance-workers` act.

        The load of a worker whose replicas have just changed (`ClusterView.unmeasured`) is not trusted: the new part of
        a split, for example, seems idle even if it is busy.
        """
        if not self._settings.balance_workers:
            return False
        if target in self._view.leader_limits or source in self._view.unmeasured:
            return True
        if cost < self._cool:
            return False
        if target in self._view.unmeasured:
            return True
        after = self.costs.get(target, 0.0) + cost
        return after >= self._busy and after > self.costs.get(source, 0.0) - cost

    def disturbs_store(self, region: RegionView, source: StoreId, target: StoreId) -> bool:
        """Like `disturbs`, but for a move to another store, where any worker may get the new replica. A replica with
        much data may go to a busy store if its present store is busier."""
        load = self._view.stores[source].loads.get(region.id)
        if not self._settings.balance_workers or not {source, target} <= self._workers.keys():
            return False
        if load is None or Worker(source, load.worker_id) in self._view.unmeasured:
            return bool(self._view.unmeasured)
        if (cost := max(load.cost_us_per_s, region.follower_peak_us_per_s)) < self._cool:
            return False
        if not self._view.unmeasured.isdisjoint(self._workers[target]):
            return True
        busiest = max(self.costs[worker] for worker in self._workers[target])
        is_justified = region.size_bytes >= COPY_BYTES and self._evens_stores(cost, source, target)
        return busiest + cost >= self._busy and not is_justified

    # ---- between stores ---------------------------------------------------------------------------------------------

    def _transfers(self, source: Worker, region: RegionView, cost: float, share: float) -> Iterator[Shift]:
        """Shifts that transfer the leadership to another voter. That voter stays on its worker, or first moves to the
        idlest worker of its node."""
        for store_id in region.voters:
            if store_id == source.store or not self._takes_leader(source.store, store_id):
                continue
            follower = self._view.stores[store_id].loads.get(region.id)
            if follower is None or Worker(store_id, follower.worker_id) not in self.costs:
                continue
            if not accepts_leader_of(region, store_id, self._view):
                continue
            more = cost - share * follower.cost_us_per_s
            transfer = TransferLeader(store_id)
            present = Worker(store_id, follower.worker_id)
            idlest = self._idlest(store_id)
            yield Shift(region, source, present, more, more, OperationKind.TRANSFER_LEADER, (transfer,), 0)
            if idlest != present and may_change_worker(region, self._view.stores[store_id]):
                steps = (MoveToWorker(store_id, idlest.id), transfer)
                yield Shift(region, source, idlest, more, cost, OperationKind.MOVE_WORKER, steps, 1)

    def _replacements(self, source: Worker, region: RegionView, cost: float) -> Iterator[Shift]:
        """Shifts that move the replica to the idlest worker of a less busy store. If the replica leads, the leadership
        moves too."""
        leads = region.leader == source.store
        relief = self._relief_before_copy(source, region) if leads else ()
        for store_id in self._workers:
            store = self._view.stores[store_id]
            if store_id in region.stores or not accepts_replicas(store) or not has_room(store, region):
                continue
            if leads and not self._takes_leader(source.store, store_id):
                continue
            if not self.spread.allows(region.voters, source.store, store_id):
                continue
            if not self._evens_stores(cost, source.store, store_id):
                continue
            target = self._idlest(store_id)
            steps: tuple[Step, ...] = (*relief, AddLearner(store_id), Replace(store_id, source.store))
            steps += (MoveToWorker(store_id, target.id), *([TransferLeader(store_id)] if leads else []))
            yield Shift(region, source, target, cost, cost, OperationKind.REPLACE_PEER, steps, 3)

    def _relief_before_copy(self, source: Worker, region: RegionView) -> tuple[Step, ...]:
        """A transfer that lets another voter send the copy, if the leader is saturated and that voter leads clearly
        fewer regions. A saturated worker divides a small share of its time among all its copies."""
        if not has_waiting_input(self._view.stores[source.store].cpu.get(source.id)):
            return ()
        senders = [
            (self.costs[worker], store_id)
            for store_id in region.voters
            if self._takes_leader(source.store, store_id)
            and accepts_leader_of(region, store_id, self._view)
            and self._leader_counts[store_id] + 1 < self._leader_counts[source.store]
            and (worker := self._view.worker_of(region, store_id)) is not None
            and self.costs.get(worker, inf) < self.costs[source]
        ]
        return (TransferLeader(min(senders)[1]),) if senders else ()

    def _takes_leader(self, source: StoreId, target: StoreId) -> bool:
        if target not in self._workers or not accepts_leaders(self._view.stores[target]):
            return False
        is_full = 0 < self._settings.max_leaders <= self._leader_counts[target]
        return not is_full and self.spread.allows_leader(source, target)

    def _evens_stores(self, cost: float, source: StoreId, target: StoreId) -> bool:
        """Whether the mean load per worker of `target`, with `cost` added, is below the present mean of `source`."""
        ours = self._workers[source]
        theirs = self._workers[target]
        after = (sum(self.costs[worker] for worker in theirs) + cost) / len(theirs)
        return after < sum(self.costs[worker] for worker in ours) / len(ours)

    def _idlest(self, store_id: StoreId) -> Worker:
        limited = self._view.leader_limits
        return min(self._workers[store_id], key=lambda worker: (worker in limited, self.costs[worker], worker))
