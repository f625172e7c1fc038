"""A model cluster for the planner: tables of regions, leaders, sizes and loads. Requests of schedulers change the model
at once.

Keys have eight bytes. Data is spread evenly over the key space, and `spots` says where the requests are.
"""

from collections.abc import Sequence
from copy import copy
from random import Random

import msgspec

from nokv.config import ScheduleSection
from nokv.control.cluster_view import INFINITE_MS, ClusterView, RegionView, StoreView, Worker
from nokv.control.execution.operations import Operation
from nokv.control.execution.steps import StepRequest
from nokv.control.planner import Planner
from nokv.control.schedulers import SCHEDULERS
from nokv.control.work import Work, finish
from nokv.proto.control import TransferLeaderRequest
from nokv.proto.frame import Kind
from nokv.proto.ids import PeerId, RegionId, StoreId, WorkerId
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import (
    PeerChange,
    PeerChangeKind,
    decode_change_request,
    decode_merge_request,
    decode_split_request,
)
from nokv.region.merge import merged
from nokv.region.split import ids_needed, split

KEY_BYTES = 8
TICK_MS = 1000
CORE = 10_000.0
"""Requests per second that cost a leader one CPU."""


def key_at(share: float) -> bytes:
    """The key that has this share of the key space below it."""
    return int(share * (1 << 8 * KEY_BYTES - 1)).to_bytes(KEY_BYTES, "big")


def place_of(key: bytes) -> float:
    return int.from_bytes(key.ljust(KEY_BYTES, b"\0")[:KEY_BYTES], "big") / (1 << 8 * KEY_BYTES - 1)


class _Measurements:
    """The planner's `Cluster`. No pass is skipped."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self.store_id = model.control_leader

    def zone_of(self, store_id: StoreId) -> str:
        return self._model.stores[store_id].labels.zone

    def has_caught_up(self, store_id: StoreId) -> bool:
        return not self._model.stores[store_id].age_ms

    def voters(self, now_ms: int) -> list[StoreView]:
        return list(self._model.measured().stores.values())

    @property
    def region_count(self) -> int:
        return len(self._model.regions)

    def view(self, now_ms: int) -> Work[ClusterView]:
        yield
        return self._model.measured()

    def is_quiet(self, settings: ScheduleSection, now_ms: int, *, may_skip: bool) -> Work[bool]:
        yield
        return False


class Model:
    """A cluster whose regions, replicas and leaders are placed at random."""

    def __init__(self, seed: int, *, stores: int, regions: int, replicas: int, workers: int = 1) -> None:
        self.rng = Random(seed)
        self.now_ms = 1_000
        self.stores = {StoreId(id_): StoreView(StoreId(id_), age_ms=0, workers=workers) for id_ in range(1, stores + 1)}
        self.regions: dict[RegionId, Region] = {}
        self.leaders: dict[RegionId, StoreId] = {}
        self.workers: dict[tuple[RegionId, StoreId], WorkerId] = {}
        self.next_id = 1000
        self.replicas = replicas
        self.bytes_total = 0.0
        self.spots: list[tuple[float, float, float]] = []
        """Ranges of the key space with their requests: (from, to, requests a second)."""
        self.noise = 0.0
        """Standard deviation of the measured CPU time of a worker, as a share. An error lasts for five seconds."""
        self._errors: dict[tuple[StoreId, WorkerId], float] = {}
        self.lost = 0.0
        """The share of requests that never arrive."""
        self.operations: list[Operation] = []
        """The operations that have ended."""
        self.planned_ms = 0
        """The time of the last plan."""
        self.elect(StoreId(1), ScheduleSection())
        self._seen: tuple[object, ClusterView] | None = None
        boundaries = [b"", *(key_at(number / regions) for number in range(1, regions)), b""]
        for number in range(regions):
            members = self.rng.sample(sorted(self.stores), replicas)
            id_ = RegionId(number + 1)
            peers = tuple(Peer(PeerId(id_ * 100 + store), store) for store in members)
            self.regions[id_] = Region(
                id_, boundaries[number], boundaries[number + 1], RegionEpoch(1, 1), peers, automatic_start=number > 0
            )
            self.leaders[id_] = self.rng.choice(members)
            for store in members:
                self.workers[id_, store] = WorkerId(0)

    # ---- what is measured -------------------------------------------------------------------------------------------

    def bounds(self, region: Region) -> tuple[float, float]:
        return place_of(region.start), place_of(region.end) if region.end else 1.0

    def requests(self, low: float, high: float) -> float:
        return sum(
            rate * max(0.0, min(high, until) - max(low, since)) / (until - since) for since, until, rate in self.spots
        )

    def load(self, region: Region, store_id: StoreId) -> RegionLoad:
        low, high = self.bounds(region)
        rate = self.requests(low, high)
        size = round(self.bytes_total * (high - low))
        leads = self.leaders[region.id] == store_id
        return RegionLoad(
            region.id,
            self.workers.get((region.id, store_id), WorkerId(0)),
            cost_us_per_s=rate * (100 if leads else 40),
            leads=leads,
            reads_per_s=rate / 2,
            writes_per_s=rate / 2,
            size_bytes=size,
            keys=size // 100,
            middle_key=key_at((low + high) / 2) if size > 1000 else b"",
            load_key=self._load_key(low, high, rate) if leads else b"",
        )

    def _load_key(self, low: float, high: float, rate: float) -> bytes:
        """A key with about half of the requests on each side; b"" if one side would have less than a quarter."""
        since, until = low, high
        for _ in range(24):
            middle = (since + until) / 2
            if self.requests(low, middle) < rate / 2:
                since = middle
            else:
                until = middle
        share = self.requests(low, key_place := place_of(key_at(since))) / rate if rate else 0.0
        return key_at(since) if 0.25 <= share <= 0.75 and low < key_place < high else b""

    def view(self) -> ClusterView:
        """The cluster as group 0's leader sees it. Computed again only after changes."""
        state = (self.regions, self.leaders, self.workers, self.stores, self.bytes_total, self.spots)
        if self._seen is None or self._seen[0] != state:
            self._seen = (tuple(map(copy, state)), self._view())
        return self._seen[1]

    def _view(self) -> ClusterView:
        ordered = sorted(self.regions.values(), key=lambda region: region.start)
        stores = {
            id_: msgspec.structs.replace(
                store,
                loads={region.id: self.load(region, id_) for region in ordered if region.peer_on(id_)},
            )
            for id_, store in self.stores.items()
        }
        regions = {
            region.id: RegionView(
                region,
                self.leaders[region.id],
                load=stores[self.leaders[region.id]].loads[region.id] if self.leaders[region.id] else None,
            )
            for region in ordered
        }
        return ClusterView(stores, regions)

    def measured(self) -> ClusterView:
        """The view with the errors of measurement."""
        view = self.view()
        if not self.noise:
            return view
        if self.now_ms % (5 * TICK_MS) == 0:
            workers = ((id_, worker_id) for id_, store in view.stores.items() for worker_id in store.worker_costs)
            self._errors = {worker: self.rng.gauss(1.0, self.noise) for worker in workers}

        def wrong(store_id: StoreId, load: RegionLoad) -> RegionLoad:
            cost = load.cost_us_per_s * self._errors.get((store_id, load.worker_id), 1.0)
            return msgspec.structs.replace(load, cost_us_per_s=cost)

        stores = {
            id_: msgspec.structs.replace(store, loads={one: wrong(id_, load) for one, load in store.loads.items()})
            for id_, store in view.stores.items()
        }
        return ClusterView(stores, view.regions)

    # ---- what is done -----------------------------------------------------------------------------------------------

    def planned(self, operation: Operation) -> None:
        self.planned_ms = self.now_ms

    def request(self, operation: Operation, request: StepRequest, now_ms: int) -> None:
        if self.rng.random() >= self.lost:
            self.do(request)

    def ended(self, operation: Operation) -> None:
        self.operations.append(operation)

    def starvation_changed(self, worker: Worker, share: float | None) -> None:
        pass

    def do(self, request: StepRequest) -> None:
        """Carry out a request, as a store does."""
        if request.kind == Kind.MOVE_WORKER:
            self._move(request.store_id, request.body)
            return
        region = self.regions.get(request.region_id)
        if region is None or self.leaders[region.id] != request.store_id:
            return
        match request.kind:
            case Kind.TRANSFER_LEADER:
                target = msgspec.msgpack.decode(request.body, type=TransferLeaderRequest).to_store
                assert region.peer_on(target) is not None
                self.leaders[region.id] = target
            case Kind.SPLIT_REGION:
                self._split(region, request.body)
            case Kind.CHANGE_PEERS:
                self._change(region, request.body)
            case Kind.MERGE_REGION:
                self._merge(region, request.body)
            case _:
                raise AssertionError(request)

    def _move(self, store_id: StoreId, body: bytes) -> None:
        wanted = msgspec.msgpack.decode(body, type=MoveWorkerRequest)
        assert 0 <= wanted.worker_id < self.stores[store_id].workers
        assert (wanted.region_id, store_id) in self.workers
        self.workers[wanted.region_id, store_id] = wanted.worker_id

    def _change(self, region: Region, body: bytes) -> None:
        wanted = decode_change_request(body)
        if wanted.epoch != region.epoch or not wanted.changes:
            return
        peers = {peer.store_id: peer for peer in region.peers}
        # A leader transfers its leadership to another voter before it is removed.
        heirs = [
            peer.store_id
            for peer in region.peers
            if peer.role is PeerRole.VOTER and peer.store_id != self.leaders[region.id]
        ]
        if not heirs and PeerChange(PeerChangeKind.REMOVE, self.leaders[region.id]) in wanted.changes:
            return
        for change in wanted.changes:
            match change.kind:
                case PeerChangeKind.ADD_LEARNER:
                    assert change.store_id not in peers
                    self.next_id += 1
                    peers[change.store_id] = Peer(PeerId(self.next_id), change.store_id, PeerRole.LEARNER)
                    self.workers[region.id, change.store_id] = WorkerId(0)
                case PeerChangeKind.PROMOTE:
                    peers[change.store_id] = msgspec.structs.replace(peers[change.store_id], role=PeerRole.VOTER)
                case _:
                    del peers[change.store_id]
                    if self.leaders[region.id] == change.store_id:
                        self.leaders[region.id] = next(id_ for id_ in heirs if self.stores[id_].age_ms == 0)
        epoch = RegionEpoch(region.epoch.version, region.epoch.conf_ver + len(wanted.changes))
        self.regions[region.id] = msgspec.structs.replace(region, peers=tuple(peers.values()), epoch=epoch)
        voters = sum(peer.role is PeerRole.VOTER for peer in peers.values())
        assert voters >= self.replicas, "a region never has fewer replicas than it had"

    def _merge(self, source: Region, body: bytes) -> None:
        wanted = decode_merge_request(body)
        target = self.regions.get(wanted.target)
        if target is None or (wanted.epoch, wanted.target_epoch) != (source.epoch, target.epoch):
            return
        for peer in source.peers:
            assert self.workers[source.id, peer.store_id] == self.workers[target.id, peer.store_id]
        self.regions[target.id] = merged(target, msgspec.structs.replace(source, state=RegionState.MERGING))
        del self.regions[source.id], self.leaders[source.id]

    def _split(self, region: Region, body: bytes) -> None:
        wanted = decode_split_request(body)
        if wanted.epoch != region.epoch:
            return
        parts = split(region, wanted.keys, self.next_id, automatic=wanted.automatic)
        self.next_id += ids_needed(region, len(wanted.keys))
        for part in parts:
            self.regions[part.id] = part
            self.leaders[part.id] = self.leaders[region.id]
            for peer in part.peers:
                self.workers[part.id, peer.store_id] = self.workers[region.id, peer.store_id]

    # ---- time -------------------------------------------------------------------------------------------------------

    def elect(self, store_id: StoreId, settings: ScheduleSection) -> None:
        """Let a store lead the control plane."""
        self.control_leader = store_id
        self.planner = Planner(_Measurements(self), self, settings)
        self.planner.begin(settings, self.now_ms)

    def tick(self, passed_ms: int = TICK_MS) -> None:
        """Let time pass, and run a pass of the planner."""
        self.now_ms += passed_ms
        for id_, store in self.stores.items():
            if store.last_move_age_ms < INFINITE_MS:
                self.stores[id_] = msgspec.structs.replace(store, last_move_age_ms=store.last_move_age_ms + passed_ms)
        finish(self.planner.run_pass(self.now_ms))

    def run(
        self, names: Sequence[str], settings: ScheduleSection, *, ticks: int, lost: float = 0.0
    ) -> tuple[list[Operation], int]:
        """Run schedulers. Returns the operations that ended, and the last tick with a plan.

        `lost`: the share of requests that never arrive.
        """
        began_ms = self.planned_ms = self.now_ms
        self.lost = lost
        self.operations = []
        self.planner.apply_settings(settings, self.now_ms)
        for name in SCHEDULERS:
            self.planner.switch(name, self.now_ms, on=name in names)

        for _ in range(ticks):
            self.tick()

        pending = self.planner.queue.pending()
        assert pending == (), f"not at rest: {sorted({one.plan.scheduler for one in pending})}"
        return self.operations, (self.planned_ms - began_ms) // TICK_MS
