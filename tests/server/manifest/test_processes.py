"""The messages of the manifest process to the router and the workers of its node, and its use of their reports."""

import msgspec
import pytest

from nokv.config import NodeConfig, NodeSection
from nokv.control.replicated.directory import Directory
from nokv.manifest.catalog import Catalog
from nokv.manifest.identity import IDENTITY_FORMAT, StoreIdentity
from nokv.manifest.processes import MERGED_AFTER_MS, Processes
from nokv.manifest.status import NodeStatusBoard
from nokv.proto.control import Assign, RegionStatus, Register, RouterReport, Routing, WorkerHeartbeat
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import ClusterId, Incarnation, LogIndex, RegionId, StoreId, Term, WorkerId
from nokv.proto.region import Region, RegionEpoch, RegionState
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import TO_ROUTER, worker_address
from nokv.proto.replication.region_changes import PeerRemoved, decode_peer_removed
from nokv.proto.stats import RouterStats, WorkerStats
from nokv.proto.stores import StoreStart
from nokv.settings.cluster import effective
from nokv.storage.memory_engine import MemoryEngine
from nokv.workers.base.effects import Effects
from tests.server.control.builders import region, store
from tests.server.manifest.cores import Cores

CLUSTER, S1 = ClusterId(7), StoreId(1)
W0, W1 = WorkerId(0), WorkerId(1)
LEFT, RIGHT = region(1, b"", b"m"), region(2, b"m", b"")


def identity(workers: int) -> StoreIdentity:
    return StoreIdentity(IDENTITY_FORMAT, CLUSTER, S1, workers)


def processes() -> Processes:
    return catalog_and_processes()[1]


def catalog_and_processes() -> tuple[Catalog, Processes]:
    """A catalog in which region 1 is assigned to worker 0, and region 2 to worker 1."""
    catalog = Catalog(MemoryEngine(), S1)
    catalog.place(LEFT, W0)
    catalog.place(RIGHT, W1)
    board = NodeStatusBoard(cluster_id=CLUSTER, store_id=S1, version="", manifest_pid=1, workers=2, started_ms=0)
    return catalog, Processes(
        effective(NodeConfig(), {}, {}), identity(2), catalog, (store(1),), board, StoreStart(), ClusterRecords()
    )


def routed(effects: Effects) -> dict[int, int]:
    """The last routing table that the router has received, as region to worker. Empty if the router has received no
    table."""
    tables = [
        msgspec.msgpack.decode(frame.body, type=Routing).placement
        for address, message in effects.local
        if address == TO_ROUTER
        for frame in split(message)
        if frame.kind == Kind.ROUTING
    ]
    return {int(region_id): int(worker) for region_id, worker in tables[-1]} if tables else {}


def heartbeat(worker: WorkerId, *served: Region, gone: tuple[Region, ...] = ()) -> WorkerHeartbeat:
    zero = LogIndex(0)
    statuses = tuple(
        RegionStatus(one, one.peers[0].id, worker, "leader", one.peers[0].id, Term(6), zero, zero, zero, zero)
        for one in served
    )
    return WorkerHeartbeat(worker, Incarnation(1), 1, statuses, WorkerStats(state="up", regions=len(served)), gone)


def test_the_router_gets_all_regions_before_any_worker_heartbeat() -> None:
    effects = Effects({})
    processes().tick(effects, 0)
    assert routed(effects) == {1: 0, 2: 1}


def test_a_restarted_router_gets_its_table_at_once() -> None:
    """Without the table the router cannot serve any region."""
    core = Cores(1).core(1)
    core.tick(0, 0, 1)
    core.propose(0)
    for has_routes, given in ((True, False), (False, True)):
        report = RouterReport(20, RouterStats(), has_routes)
        core.receive(b"R", encode(Kind.ROUTER_STATS, 0, 0, encode_body(report)), 10)
        effects, _logged = core.propose(10)
        assert any(address == TO_ROUTER for address, _message in effects.local) is given


def test_the_routers_table_follows_worker_heartbeats() -> None:
    """A region that was created by a split is added at once, and a removed replica disappears from the table."""
    node = processes()
    shrunk, part = region(1, b"", b"g", version=2), region(3, b"g", b"m", version=2)
    effects = Effects({})
    assert node.heartbeat(heartbeat(W0, shrunk, part), effects, 100, writable=True)
    assert routed(effects) == {1: 0, 2: 1, 3: 0}
    effects = Effects({})
    ended = region(3, b"g", b"m", version=3, state=RegionState.TOMBSTONE)
    assert node.heartbeat(heartbeat(W0, region(1, b"", b"m", version=4), gone=(ended,)), effects, 200, writable=True)
    assert routed(effects) == {1: 0, 2: 1}
    effects = Effects({})
    assert not node.heartbeat(heartbeat(W0, region(1, b"", b"m", version=4)), effects, 300, writable=True)
    assert routed(effects) == {}, "a heartbeat without changes causes no new routing table"


def test_a_worker_gets_its_regions_at_each_start() -> None:
    """A restarted worker gets only its own regions, even if other workers have crashed too."""
    node = processes()
    for incarnation in (1, 2):
        effects = Effects({})
        node.register(Register(W1, Incarnation(incarnation), 10), effects)
        ((address, message),) = effects.local
        assert address == worker_address(W1)
        assign = msgspec.msgpack.decode(next(split(message)).body, type=Assign)
        assert [seed.region for seed in assign.regions] == [RIGHT]
        assert assign.obsolete_copies == (RegionId(1),)
    effects = Effects({})
    node.register(Register(WorkerId(9), Incarnation(1), 10), effects)
    assert effects.local == [], "a worker that this node does not have gets no answer"


def test_a_new_replica_replaces_a_tombstone_after_a_crash() -> None:
    """The crash came after the worker's checkpoint and before the manifest's checkpoint, so the catalog knows only the
    removal."""
    catalog = Catalog(MemoryEngine(), S1)
    catalog.place(region(1), W0)
    catalog.update(region(1, conf_ver=2, state=RegionState.TOMBSTONE))
    board = NodeStatusBoard(cluster_id=CLUSTER, store_id=S1, version="", manifest_pid=1, workers=1, started_ms=0)
    node = Processes(
        effective(NodeConfig(node=NodeSection(store_id=S1, workers=1)), {}, {}),
        identity(1),
        catalog,
        (),
        board,
        StoreStart(),
        ClusterRecords(),
    )
    for conf_ver, state in ((1, RegionState.TOMBSTONE), (3, RegionState.NEW)):
        again = region(1, conf_ver=conf_ver, learners=(1,), state=RegionState.NEW)
        node.heartbeat(heartbeat(W0, again), Effects({}), 100, writable=True)
        entry = catalog.get(RegionId(1))
        assert entry is not None
        assert entry.region.state is state
    assert catalog.placement() == ((RegionId(1), W0),)


def test_a_replica_is_created_again_after_its_removal_was_reported() -> None:
    """The directory may contain the new replica before the worker has reported the end of the old one."""
    catalog = Catalog(MemoryEngine(), S1)
    catalog.place(region(1), W0)
    catalog.confirm(RegionId(1))
    board = NodeStatusBoard(cluster_id=CLUSTER, store_id=S1, version="", manifest_pid=1, workers=1, started_ms=0)
    node = Processes(
        effective(NodeConfig(node=NodeSection(store_id=S1, workers=1)), {}, {}),
        identity(1),
        catalog,
        (),
        board,
        StoreStart(),
        ClusterRecords(),
    )
    directory = Directory([region(1, conf_ver=3)])
    ended = region(1, conf_ver=2, state=RegionState.TOMBSTONE)
    messages = []
    for gone in ((), (ended,)):
        node.heartbeat(heartbeat(W0, gone=gone), Effects({}), 100, writable=True)
        effects = Effects({})
        node.reconcile(directory, effects, 100)
        sent = [message for address, message in effects.local if address == worker_address(W0)]
        messages.append([next(split(message)).kind for message in sent])
    assert messages == [[], [Kind.ASSIGN]]


def test_replicas_are_reconciled_even_if_every_heartbeat_meets_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    """With slow syncs and short heartbeat intervals, every heartbeat can arrive during a checkpoint."""
    core, runs = Cores(1).core(1), list[int]()
    monkeypatch.setattr(core.processes, "reconcile", lambda _directory, _effects, now_ms: runs.append(now_ms))
    for now_ms in (0, 5000, 10_000):
        core.host.begin_checkpoint()
        core.tick(now_ms, now_ms, 1)
        core.propose(now_ms)
        core.apply(now_ms)
        core.engine.checkpoint()
        core.end_checkpoint(committed=True)
        core.propose(now_ms + 20)
        core.propose(now_ms + 30)
    assert runs == [20, 5020, 10_020]


def test_only_the_worker_in_the_catalog_can_confirm_a_replica() -> None:
    """If another worker could confirm the replica, the right worker would count as having lost the replica, and would
    refuse to start."""
    catalog, node = catalog_and_processes()
    node.heartbeat(heartbeat(W0, RIGHT), Effects({}), 0, writable=True)
    node.heartbeat(heartbeat(W1), Effects({}), 0, writable=True)
    (seed,) = catalog.regions_for(W1)
    assert seed.fresh
    node.heartbeat(heartbeat(W1, RIGHT), Effects({}), 1, writable=True)
    (seed,) = catalog.regions_for(W1)
    assert not seed.fresh


def test_a_new_replica_may_be_reported_as_frozen() -> None:
    """A replica can be created and frozen between two heartbeats."""
    catalog, node = catalog_and_processes()
    coming = region(3, b"x", b"y")
    node.heartbeat(heartbeat(W0, msgspec.structs.replace(coming, state=RegionState.NEW)), Effects({}), 0, writable=True)
    epoch = RegionEpoch(coming.epoch.version, coming.epoch.conf_ver + 1)
    frozen = msgspec.structs.replace(coming, epoch=epoch, state=RegionState.MERGING)
    node.heartbeat(heartbeat(W0, frozen), Effects({}), 1, writable=True)
    entry = catalog.get(RegionId(3))
    assert entry is not None and entry.region.state is RegionState.MERGING


def test_a_worker_removes_the_replica_of_a_merged_region_after_a_delay() -> None:
    node = processes()
    whole = msgspec.structs.replace(RIGHT, start=b"", epoch=RegionEpoch(3, 1))
    directory = Directory([whole])
    messages: list[PeerRemoved] = []
    for now_ms in range(0, MERGED_AFTER_MS + 2000, 500):
        node.heartbeat(heartbeat(W0, LEFT), Effects({}), now_ms, writable=True)
        node.heartbeat(heartbeat(W1, whole), Effects({}), now_ms, writable=True)
        effects = Effects({})
        node.reconcile(directory, effects, now_ms)
        frames = [
            frame for _to, message in effects.local for frame in split(message) if frame.kind == Kind.PEER_REMOVED
        ]
        messages += [decode_peer_removed(frame.body) for frame in frames]
        assert not messages or now_ms >= MERGED_AFTER_MS
    assert messages and {(gone.region.id, gone.region.peers) for gone in messages} == {(LEFT.id, ())}
