"""A model cluster whose workers have capacities, and whose clients wait for each reply before they send the next call.

Each worker, and the oracle, is a queue. The throughput is the one at which the calls in all queues add up to the number
of clients. So a slow leader collects the clients and leaves the other workers idle, as in a real cluster.
"""

from collections import Counter
from collections.abc import Mapping
from functools import cache

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, StoreView, Worker
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import StepRequest, new_voters
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.labels import Labels
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import PeerRole, Region
from nokv.proto.stats import WorkerStats
from tests.server.control.model import Model

LEADER_S, FOLLOWER_S, TIMESTAMP_S = 100e-6, 40e-6, 20e-6
"""CPU time for a call on the leader, for a write on a follower, and for the timestamp of a write."""
QUOTA_PERIOD_MS = 100


class LoadedModel(Model):
    """`spots` has the shares of the calls. Stores are in the zones a, b, c, a, and so on."""

    def __init__(
        self, seed: int, settings: ScheduleSection, *, stores: int, regions: int, workers: int, zones: int
    ) -> None:
        super().__init__(seed, stores=stores, regions=regions, replicas=3, workers=workers)
        self.settings = settings
        self.zones = zones
        self.stores = {id_: replace(store, labels=self._labels(id_)) for id_, store in self.stores.items()}
        self.workers = {key: WorkerId(self.rng.randrange(workers)) for key in self.workers}
        self.spots = [(0.0, 1.0, 1.0)]
        self.clients = 64
        self.client_s = 0.002
        """The time that a call spends outside the cluster."""
        self.write_share = 0.0
        self.capacities: dict[Worker, float] = {}
        """The cores of the workers that get less than one. The manifest gets as much as its node's fastest worker."""
        self.throughput = 0.0
        self.best: float | None = None
        """See `best_throughput`."""
        self.handovers: list[tuple[int, StoreId]] = []
        """The times and the targets of the automatic transfers of the control plane."""
        self._stats: dict[Worker, WorkerStats] = {}
        self._shares: dict[RegionId, float] = {}
        self._solved: object = None
        self._load_keys = cache(super()._load_key)
        self.elect(self.control_leader, settings)

    def _labels(self, store_id: StoreId) -> Labels:
        return Labels("abc"[(store_id - 1) % self.zones] if self.zones else "")

    # ---- events -----------------------------------------------------------------------------------------------------

    def join(self) -> None:
        id_ = StoreId(max(self.stores) + 1)
        self.stores[id_] = StoreView(id_, 0, self.stores[StoreId(1)].workers, labels=self._labels(id_))

    def lose(self, store_id: StoreId) -> None:
        self.stores[store_id] = replace(self.stores[store_id], age_ms=1)
        for region in self.regions.values():
            if self.leaders[region.id] == store_id:
                self.leaders[region.id] = self.rng.choice(self.live_voters(region))
        if self.control_leader == store_id:
            self.hand_over(self.rng.choice(self.live_stores()))

    def hand_over(self, store_id: StoreId) -> None:
        """Change the leader of the control plane. Unfinished replacements are given up."""
        pauses = self.planner.starvation.pauses(self.now_ms)
        self.regions = {id_: _without_learners(region) for id_, region in self.regions.items()}
        self.elect(store_id, self.settings)
        self.planner.starvation.inherit(pauses, self.now_ms)

    def set_spots(self, spots: list[tuple[float, float, float]]) -> None:
        self.spots = spots
        self._load_keys.cache_clear()

    def tick(self, passed_ms: int = 1000) -> None:
        for id_, store in self.stores.items():
            if store.age_ms:
                self.stores[id_] = replace(store, age_ms=store.age_ms + passed_ms)
        self._solve()
        super().tick(passed_ms)
        successor = self.planner.choose_leader(self.control_leader, self.now_ms, is_leading=True)
        if successor is not None:
            assert all(worker.store != successor for worker in self.planner.starvation.limits), "chosen in its pause"
            self.handovers.append((self.now_ms, successor))
            self.hand_over(successor)

    def request(self, operation: Operation, request: StepRequest, now_ms: int) -> None:
        """Carry out a step, and check that it keeps the region as safe as it was."""
        before = self.regions.get(request.region_id)
        receivers = [request.store_id, *new_voters(operation.plan.steps[operation.step_index])]
        if any(self.stores[id_].age_ms for id_ in receivers):
            return  # a lost store does not answer, and does not copy a region
        super().request(operation, request, now_ms)
        after = self.regions.get(request.region_id)
        if before is not None and after is not None and operation.plan.scheduler != "repair":
            old, new = self.live_voters(before), self.live_voters(after)
            assert len(new) >= len(old), operation.plan
            assert len({self._labels(id_) for id_ in new}) >= len({self._labels(id_) for id_ in old}), operation.plan

    # ---- capacities -------------------------------------------------------------------------------------------------

    def live_stores(self) -> list[StoreId]:
        return [id_ for id_, store in self.stores.items() if not store.age_ms]

    def live_voters(self, region: Region) -> list[StoreId]:
        voters = [peer.store_id for peer in region.peers if peer.role is PeerRole.VOTER]
        return [id_ for id_ in voters if not self.stores[id_].age_ms]

    def workers_of(self, store_id: StoreId) -> list[Worker]:
        return [Worker(store_id, WorkerId(index)) for index in range(self.stores[store_id].workers)]

    def _worker(self, region_id: RegionId, store_id: StoreId) -> Worker:
        return Worker(store_id, self.workers[region_id, store_id])

    def _node_capacity(self, store_id: StoreId) -> float:
        return max(self.capacities.get(worker, 1.0) for worker in self.workers_of(store_id))

    def _demands(self, leaders: Mapping[RegionId, StoreId]) -> Counter[Worker]:
        """The CPU time of each worker for an average call."""
        demands = Counter[Worker]()
        for region in self.regions.values():
            for id_ in self.live_voters(region):
                cost_s = LEADER_S if id_ == leaders[region.id] else FOLLOWER_S * self.write_share
                demands[self._worker(region.id, id_)] += self._shares[region.id] * cost_s
        return demands

    def _throughput(self, leaders: Mapping[RegionId, StoreId], control_leader: StoreId) -> float:
        """Calls wait for leaders and for the oracle. A slow follower merely falls behind."""
        demands = self._demands(leaders)
        leading = {self._worker(region_id, store_id) for region_id, store_id in leaders.items()}
        times = [demands[worker] / self.capacities.get(worker, 1.0) for worker in sorted(leading)]
        times.append(TIMESTAMP_S * self.write_share / self._node_capacity(control_leader))
        low, high = 0.0, 1 / max(times)
        for _ in range(14):
            rate = (low + high) / 2
            if rate * (self.client_s + sum(time / (1 - rate * time) for time in times)) < self.clients:
                low = rate
            else:
                high = rate
        return low

    def best_throughput(self) -> float | None:
        """The throughput with an even spread of leaders over the healthy voters. None if a region has no such voter."""
        counts = Counter[StoreId]()
        leaders = {}
        healthy = {
            id_: [one for one in self.live_voters(region) if self._worker(id_, one) not in self.capacities]
            for id_, region in self.regions.items()
        }
        for region_id, voters in sorted(healthy.items(), key=lambda item: len(item[1])):
            if not voters:
                return None
            leaders[region_id] = min(voters, key=counts.__getitem__)
            counts[leaders[region_id]] += 1
        # A worker without replicas is never starved, so its node keeps the control plane.
        may_hand_over = self._demands(self.leaders).keys() >= set(self.workers_of(self.control_leader))
        fastest = max(self.live_stores(), key=self._node_capacity)
        return self._throughput(leaders, fastest if may_hand_over else self.control_leader)

    def _solve(self) -> None:
        """Compute the throughput and what the workers measure."""
        placement = dict(self.regions), dict(self.leaders), dict(self.workers), self.live_stores(), self.control_leader
        state = placement, dict(self.capacities), self.spots, self.clients
        if state == self._solved:
            return
        self._solved = state
        self._seen = None
        total = self.requests(0.0, 1.0)
        self._shares = {id_: self.requests(*self.bounds(region)) / total for id_, region in self.regions.items()}
        self.throughput = self._throughput(self.leaders, self.control_leader)
        self.best = self.best_throughput()

        demands = self._demands(self.leaders)
        oracle_busy = self.throughput * TIMESTAMP_S * self.write_share / self._node_capacity(self.control_leader)
        self._stats = {}
        for store_id in self.live_stores():
            for worker in self.workers_of(store_id):
                capacity = self.capacities.get(worker, 1.0)
                used = min(capacity, self.throughput * demands[worker])
                busy = used / capacity
                if store_id == self.control_leader and self._node_capacity(store_id) < 1 and used:
                    busy = max(busy, oracle_busy)  # the processes of a slow node are throttled together
                queued = min(self.clients, busy / max(1 - busy, 1e-6))
                wait_ms = 1000 * queued * LEADER_S / capacity + QUOTA_PERIOD_MS * (1 - capacity) * max(0, 2 * busy - 1)
                share = used / busy if busy > 0.5 else 1.0
                self._stats[worker] = WorkerStats(input_wait_ms=round(wait_ms), cpu_used=used, cpu_share=share)

    # ---- what is measured -------------------------------------------------------------------------------------------

    def _load_key(self, low: float, high: float, rate: float) -> bytes:
        return self._load_keys(low, high, rate)

    def load(self, region: Region, store_id: StoreId) -> RegionLoad:
        load = super().load(region, store_id)
        rate = self.throughput * self._shares[region.id]
        return replace(
            load,
            cost_us_per_s=1e6 * rate * (LEADER_S if load.leads else FOLLOWER_S * self.write_share),
            reads_per_s=rate * (1 - self.write_share),
            writes_per_s=rate * self.write_share,
            served_per_s=(rate,),
        )

    def _view(self) -> ClusterView:
        view = super()._view()
        stores = {
            id_: replace(store, cpu={one.id: self._stats[one] for one in self.workers_of(id_) if one in self._stats})
            for id_, store in view.stores.items()
        }
        return ClusterView(stores, view.regions)


def _without_learners(region: Region) -> Region:
    return replace(region, peers=tuple(peer for peer in region.peers if peer.role is PeerRole.VOTER))
