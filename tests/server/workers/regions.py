"""Helpers for tests with regions on a cluster of workers: reads and writes, splits, merges, and lagging replicas."""

from collections.abc import Callable

import msgspec

from nokv.config import NodeConfig, RaftSection
from nokv.proto import kv
from nokv.proto.control import AssignedRegion
from nokv.proto.frame import Kind
from nokv.proto.ids import LATEST, RegionId, StoreId
from nokv.proto.region import FIRST_EPOCH, Region, RegionEpoch, RegionState
from nokv.proto.replication.region_changes import (
    CancelMerge,
    CommitMerge,
    MergeReply,
    MergeRequest,
    SplitReply,
    SplitRequest,
    decode_admin,
)
from nokv.region.route_table import tiling_fault
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.snapshot import FAMILIES as FAMILIES
from nokv.workers.replica.proposals import Proposals, Waiter
from nokv.workers.replica.replica import Replica
from tests.server.workers.cluster import Answer, Cluster, region

SHORT_LOGS = NodeConfig(
    raft=RaftSection(
        log_retain_entries=8, log_lag_entries_max=20, snapshot_piece_bytes=512, snapshot_bytes_per_s=1 << 20
    )
)
"""Logs are compacted early and chunks contain few records. So a test needs little data for a snapshot with many
chunks."""

ONE = RegionId(1)
"""The only region of most clusters."""
LEFT, RIGHT = RegionId(1), RegionId(2)
"""The two regions of the cluster that `two_regions` creates."""


# ---- replicas and their data ----------------------------------------------------------------------------------------


def replica_on(cluster: Cluster, store_id: int, region_id: int) -> Replica | None:
    """The replica of a region on a store. None if the store has no replica or is down."""
    core = cluster.stores[StoreId(store_id)].core
    return None if core is None else core.host.replicas.get(RegionId(region_id))


def replicas_on(cluster: Cluster, store_id: int) -> list[Replica]:
    return list(cluster.core(store_id).host.replicas.values())


def region_at_leader(cluster: Cluster, region_id: int) -> Region:
    """The description of a region that its leader has."""
    replica = replica_on(cluster, cluster.leader(region_id), region_id)
    assert replica is not None
    return replica.region


def data_on(cluster: Cluster, store_id: int) -> list[list[tuple[bytes, bytes]]]:
    """All records on a store in the column families with data."""
    engine = cluster.stores[StoreId(store_id)].engine
    return [list(engine.scan(family, b"", b"")) for family in FAMILIES]


def replicas_agree(cluster: Cluster) -> bool:
    """Whether all stores have the same regions with the same applied indexes, and the regions cover all keys."""
    views = [
        sorted((replica.region.start, replica.region, replica.applied) for replica in replicas_on(cluster, store_id))
        for store_id in (1, 2, 3)
    ]
    return views[0] == views[1] == views[2] and tiling_fault([region for _start, region, _applied in views[0]]) is None


def _leaders_of(cluster: Cluster, key: bytes) -> list[tuple[int, Replica]]:
    """(store, replica) of all replicas that lead the key's region, or consider themselves its leader."""
    return [
        (store_id, replica)
        for store_id, store in cluster.stores.items()
        for replica in (list(store.core.host.replicas.values()) if store.core is not None else ())
        if replica.leads and replica.region.covers(key)
    ]


def put(cluster: Cluster, key: bytes, value: bytes) -> None:
    """Write a key like a client: repeat the request until the leader of its region accepts it."""
    for _ in range(200):
        for store_id, replica in _leaders_of(cluster, key):
            mutation = kv.Mutation(kv.MutationOp.PUT, key, value)
            body = kv.OnePhaseRequest(replica.region.epoch, (mutation,), cluster.timestamp(), True)
            token = cluster.send(store_id, Kind.KV_ONE_PHASE, body, region_id=replica.region_id)
            if not cluster.answer(token, within_ms=20_000).refused:
                return
        cluster.run(20)
    raise AssertionError("no leader accepts the write")


def get(cluster: Cluster, key: bytes) -> bytes | None:
    """Read a key like a client: repeat the request until the leader of its region answers it."""
    for _ in range(200):
        for store_id, replica in _leaders_of(cluster, key):
            body = kv.GetRequest(replica.region.epoch, key, LATEST)
            answer = cluster.answer(cluster.send(store_id, Kind.KV_GET, body, region_id=replica.region_id))
            if not answer.refused:
                return cluster.value(answer)
        cluster.run(20)
    raise AssertionError("no leader answers the read")


def transfer_leadership(cluster: Cluster, region_id: int, to: int) -> None:
    """Transfer a leadership to another store, and wait until this store leads."""
    replica = replica_on(cluster, cluster.leader(region_id), region_id)
    assert replica is not None
    replica.transfer_leader(StoreId(to))
    cluster.core(cluster.leader(region_id)).host.touch(replica)
    cluster.until(lambda: cluster.leader(region_id) == to)


# ---- checkpoints ----------------------------------------------------------------------------------------------------


class SlowSyncs:
    """Lets a test begin the checkpoints of a store, and decide when their syncs end."""

    def __init__(self, cluster: Cluster, store_id: int) -> None:
        self._cluster = cluster
        self._core = cluster.core(store_id)
        self._checkpoint = cluster.checkpoint

        def unless_slow(other_id: int) -> None:
            if cluster.core(other_id) is not self._core:
                self._checkpoint(other_id)

        cluster.checkpoint = unless_slow  # type: ignore[method-assign,assignment]

    def begin(self) -> None:
        """Write a checkpoint, which must leave the engine usable during its sync."""
        core = self._core
        assert isinstance(core.engine, MemoryEngine) and not core.checkpoint_blocks_engine
        core.host.begin_checkpoint()
        core.engine.manual_checkpoints = True
        core.engine.begin_checkpoint(lambda: None, lambda: None)
        core.engine.write_checkpoint()
        core.engine.manual_checkpoints = False
        core.engine.resume()
        core.host.checkpoint_written()

    def end(self) -> None:
        """End the sync."""
        self._core.engine.finish_checkpoint()
        self._core.end_checkpoint(committed=True)
        self._core.wal.flush()
        self._core.host.synced(self._core.wal.sync())

    def stop(self) -> None:
        """End the sync, and let the cluster take the checkpoints again."""
        self.end()
        self._cluster.checkpoint = self._checkpoint  # type: ignore[method-assign]


# ---- splits ---------------------------------------------------------------------------------------------------------


def request_split(cluster: Cluster, store_id: int, *keys: bytes, region: Region | None = None) -> tuple[bytes, int]:
    """Request a split at `keys`. `region` defaults to region 1 with its first epoch."""
    epoch = FIRST_EPOCH if region is None else region.epoch
    region_id = 1 if region is None else region.id
    return cluster.send(store_id, Kind.SPLIT_REGION, SplitRequest(epoch, keys), region_id=region_id)


def split_regions(answer: Answer) -> tuple[Region, ...]:
    """The regions in the reply to a split."""
    assert not answer.refused, answer.detail
    return msgspec.msgpack.decode(answer.frame.body, type=SplitReply).regions


def undo_split_on_one_store(cluster: Cluster) -> tuple[int, Region, Region]:
    """Split region 1, and crash a follower before a checkpoint contains the split. The restarted follower has to apply
    the split again. Returns the follower's store and both regions."""
    leader = cluster.leader()
    crashed = next(int(store_id) for store_id in cluster.stores if store_id != leader)
    for number in range(50):
        put(cluster, b"%02d" % number, b"v")
    left, right = split_regions(cluster.answer(request_split(cluster, leader, b"m")))
    cluster.until(lambda: len(replicas_on(cluster, crashed)) == 2 and replicas_agree(cluster))
    cluster.crash(crashed, tear=False)
    cluster.restart(crashed)
    cluster.until(lambda: bool(replicas_on(cluster, crashed)))
    return crashed, left, right


def assigned_without_data(region: Region) -> AssignedRegion:
    """The manifest's assignment of a region whose replica the worker has to create."""
    return AssignedRegion(msgspec.structs.replace(region, state=RegionState.NEW), fresh=True, awaits_snapshot=True)


# ---- merges ---------------------------------------------------------------------------------------------------------


def two_regions(**options: object) -> Cluster:
    """A cluster with region 1 [, m) and region 2 [m, ). Store 1 leads both regions at first."""
    cluster = Cluster(region(1, b"", b"m"), region(2, b"m", b""), **options)  # type: ignore[arg-type]
    cluster.leader(1)
    cluster.leader(2)
    return cluster


def request_merge(cluster: Cluster, source: int, target: int, *, store_id: int = 0) -> tuple[bytes, int]:
    """Request a merge with the current epochs, from the source's leader or from `store_id`."""
    ours, theirs = region_at_leader(cluster, source), region_at_leader(cluster, target)
    request = MergeRequest(ours.epoch, theirs.id, theirs.epoch)
    return cluster.send(store_id or cluster.leader(source), Kind.MERGE_REGION, request, region_id=source)


def merged_region(answer: Answer) -> Region:
    """The region in the reply to a merge."""
    assert not answer.refused, answer.detail
    return msgspec.msgpack.decode(answer.frame.body, type=MergeReply).region


def is_frozen(cluster: Cluster, store_id: int, region_id: int = 1) -> bool:
    """Whether a store has a frozen replica of a region."""
    replica = replica_on(cluster, store_id, region_id)
    return replica is not None and replica.frozen


def freeze_source(cluster: Cluster, source: int, target: int) -> tuple[bytes, int]:
    """Request a merge, and stop it when the source is frozen on its leader. `release_merge_entries` continues the
    merge."""
    hold_merge_entries(cluster, target)
    token = request_merge(cluster, source, target)
    leader = cluster.leader(source)
    cluster.until(lambda: is_frozen(cluster, leader, source))
    return token


def hold_merge_entries(cluster: Cluster, target: int) -> None:
    """Prevent all replicas of the target from proposing CommitMerge and CancelMerge."""

    def hold(proposals: Proposals) -> None:
        propose = proposals.propose_admin

        def propose_others(body: bytes, epoch: RegionEpoch, waiter: Waiter) -> bool:
            held = isinstance(decode_admin(body), CommitMerge | CancelMerge)
            return not held and propose(body, epoch, waiter)

        proposals.propose_admin = propose_others  # type: ignore[method-assign]

    for store_id in cluster.stores:
        replica = replica_on(cluster, store_id, target)
        assert replica is not None
        hold(replica.proposals)


def release_merge_entries(cluster: Cluster, target: int) -> None:
    """Undo `hold_merge_entries`."""
    for store_id in cluster.stores:
        replica = replica_on(cluster, store_id, target)
        if replica is not None and "propose_admin" in vars(replica.proposals):
            del replica.proposals.propose_admin


def cut_off_after_check(cluster: Cluster, source: int, store_id: int) -> None:
    """Cut off a store after it has confirmed that it can merge the regions, and before it gets any
    entry of the merge."""
    pending = cluster.core(cluster.leader(source)).host.changes.merges.requests.pending
    cluster.until(lambda: RegionId(source) in pending and StoreId(store_id) in pending[RegionId(source)].replies)
    cluster.cut(store_id)


# ---- lagging replicas -----------------------------------------------------------------------------------------------


def leave_behind(cluster: Cluster, *, puts: int = 120, down: bool = True) -> tuple[int, int]:
    """Write until the log is compacted, while one follower is down or cut off. Returns the leader and the lagging
    follower."""
    leader = cluster.leader()
    away = next(int(store) for store in cluster.stores if store != leader)
    for key in (b"before", b"deleted"):
        cluster.answer(cluster.put(leader, key, b"v" * 300))
    cluster.run(300)
    if down:
        cluster.crash(away)
    else:
        cluster.cut(away)
    for number in range(puts):
        assert not cluster.answer(cluster.put(leader, b"k%04d" % number, b"v%d" % number * 20)).refused
        if number % 8 == 0:
            cluster.run(100)  # leaders compact their logs in ticks
    prewrite = kv.PrewriteRequest(
        FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, b"locked", b"v"),), b"locked", cluster.timestamp(), 3000
    )
    assert not cluster.answer(cluster.send(leader, Kind.KV_PREWRITE, prewrite)).refused
    rollback = kv.BatchRollbackRequest(FIRST_EPOCH, (b"rolled back",), cluster.timestamp())
    assert not cluster.answer(cluster.send(leader, Kind.KV_BATCH_ROLLBACK, rollback)).refused
    cluster.checkpoint(leader)
    cluster.run(300)
    cluster.checkpoint(leader)
    first_index = cluster.core(leader).host.replicas[ONE].log.first_index()
    assert first_index > puts // 3, "the leader has kept the log for the follower, so no snapshot would be needed"
    return leader, away


def has_caught_up(cluster: Cluster, leader: int, away: int) -> Callable[[], bool]:
    """Returns a condition: the replica of region 1 on `away` has applied as many entries as the leader."""

    def equal() -> bool:
        replica, leading = replica_on(cluster, away, ONE), replica_on(cluster, leader, ONE)
        return replica is not None and leading is not None and replica.applied == leading.applied

    return equal


def snapshots_installed(cluster: Cluster, store_id: int) -> int:
    """How many snapshots a store has installed since its start."""
    return cluster.core(store_id).host.meter.snapshots_taken
