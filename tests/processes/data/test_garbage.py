"""Garbage collection on real nodes: the safe point follows the clock but stops at open snapshots, and old versions are
removed."""

import time
from collections.abc import Iterator

import msgspec
import pytest

import nokv
from nokv.proto import control, errors, kv
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, LATEST, RegionId, Ts, physical_ms
from nokv.proto.region import FIRST_EPOCH as EPOCH
from nokv.proto.region import Region
from nokv.proto.stats import GcStats
from nokv.testing.cluster import LocalCluster
from tests.processes.raw import RawClient, detail_of
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240), pytest.mark.xdist_group("garbage")]

LIFETIME_MS = 3000
SETTINGS = {
    "raft.tick_ms": 50,
    "gc.lifetime_ms": LIFETIME_MS,
    "gc.interval_ms": 300,
    "gc.turn_ms": 50,
    "gc.keys_per_turn": 64,
    "manifest.heartbeat_ms": 300,
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3, workers=1, regions=3, settings=SETTINGS) as cluster:
        cluster.wait_ready()
        yield cluster


class LeaderConnection:
    """Sends single requests to the leader of a region."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    def ask(self, kind: Kind, region_id: int, body: bytes) -> kv.KvReply | errors.ErrorDetail:
        """The reply of the leader, which is searched among the running nodes."""
        deadline = time.monotonic() + 60
        while True:
            for node in self._cluster.nodes:
                if not node.is_running():
                    continue
                with RawClient(node.client_addr) as raw:
                    frame = raw.ask(kind, region_id, body)
                if frame.kind == Kind.OK:
                    return msgspec.msgpack.decode(frame.body, type=_REPLY[kind])
                detail = detail_of(frame)
                if not isinstance(detail, errors.NotLeader | errors.ServerIsBusy | errors.OutcomeUnknown):
                    return detail
            assert time.monotonic() < deadline, f"nobody answers {kind.name}"
            time.sleep(0.05)

    def timestamp(self) -> Ts:
        reply = self.ask(Kind.TSO, GROUP_ZERO, encode_body(control.TsoRequest(1)))
        assert isinstance(reply, control.TsoReply)
        return reply.first

    def hold(self, name: str, ts: Ts, ttl_ms: int = 60_000) -> object:
        body = encode_body(control.HoldSafePointRequest(name, ts, ttl_ms))
        return self.ask(Kind.HOLD_SAFE_POINT, GROUP_ZERO, body)

    def home(self, key: bytes) -> Region:
        return next(route.region for route in self._cluster.routes() if route.region.covers(key))

    def send(self, kind: Kind, request: msgspec.Struct, key: bytes) -> kv.KvReply | errors.ErrorDetail:
        region = self.home(key)
        return self.ask(kind, region.id, encode_body(msgspec.structs.replace(request, epoch=region.epoch)))

    def get(self, key: bytes, ts: Ts) -> kv.KvReply | errors.ErrorDetail:
        return self.send(Kind.KV_GET, kv.GetRequest(EPOCH, key, ts), key)


_REPLY: dict[int, type] = {
    **kv.REPLY_OF,
    Kind.TSO: control.TsoReply,
    Kind.HOLD_SAFE_POINT: control.HoldSafePointReply,
}


def seen(cluster: LocalCluster) -> GcStats:
    """The decisions of group 0 that the first running node knows."""
    node = next(node for node in cluster.nodes if node.is_running())
    return cluster.status(node).node.gc


def records(cluster: LocalCluster, region_id: RegionId) -> list[int]:
    """The number of records in the replica of each running node."""
    counts = []
    for node in cluster.nodes:
        if node.is_running():
            with RawClient(node.client_addr) as raw:
                body = encode_body(control.ReplicaHashRequest(b"", 8192))
                frame = raw.ask(Kind.REPLICA_HASH, region_id, body)
            if frame.kind != Kind.OK:
                return []  # a checkpoint is being written
            counts.append(msgspec.msgpack.decode(frame.body, type=control.ReplicaHashReply).records)
    return counts


def test_old_versions_are_removed_except_those_of_open_snapshots(cluster: LocalCluster) -> None:
    leader = LeaderConnection(cluster)
    with nokv.Client(cluster.url) as db:

        def write(versions: range) -> None:
            """Each version has one record. `db.put` may add a second one, by which a repeated request is recognised."""
            for version in versions:
                with db.begin() as tx:
                    tx.put(b"kept", b"%d" % version)

        write(range(20))
        held = leader.timestamp()

        def is_held() -> bool:
            """Extend the hold, as clients do while a snapshot is open."""
            return isinstance(leader.hold("test", held), control.HoldSafePointReply)

        assert is_held()
        write(range(20, 40))
        region = leader.home(b"kept").id
        wait_until(
            lambda: is_held() and seen(cluster).collect_ts >= held,
            "collection to reach the open snapshot",
        )
        wait_until(lambda: is_held() and set(records(cluster, region)) == {21}, "unused versions to be removed")
        assert seen(cluster).held_ts == held
        time.sleep(2 * LIFETIME_MS / 1000)
        assert leader.get(b"kept", held) == kv.GetReply(b"19", _commit_ts(leader, b"kept", held))
        assert leader.hold("late", Ts(held - 1)) == errors.SnapshotTooOld(Ts(held - 1), held)
        assert isinstance(leader.hold("test", Ts(0)), control.HoldSafePointReply)
        wait_until(lambda: set(records(cluster, region)) == {1}, "one version is left")
        assert isinstance(leader.get(b"kept", held), errors.SnapshotTooOld)
        assert db.get(b"kept") == b"39"
    assert cluster.complaints() == []


def test_a_snapshot_of_the_client_keeps_its_versions_after_their_lifetime(cluster: LocalCluster) -> None:
    """The client extends the lifetime of what it reads by itself. After that, the versions are removed."""
    leader = LeaderConnection(cluster)
    with nokv.Client(cluster.url) as db:
        db.put(b"outlived", b"old")
        with db.snapshot() as snapshot:
            for number in range(5):
                time.sleep(LIFETIME_MS / 1000)
                db.put(b"outlived", b"new %d" % number)
                assert snapshot.get(b"outlived") == b"old"
            held = Ts(snapshot.ts)
        wait_until(
            lambda: isinstance(leader.get(b"outlived", held), errors.SnapshotTooOld), "the version to be removed"
        )
        assert db.get(b"outlived") == b"new 4"
    assert cluster.complaints() == []


def _commit_ts(leader: LeaderConnection, key: bytes, ts: Ts) -> Ts:
    reply = leader.get(key, ts)
    assert isinstance(reply, kv.GetReply)
    return reply.commit_ts


def test_the_locks_of_a_dead_client_are_resolved_while_leaders_are_killed(cluster: LocalCluster) -> None:
    """The client of two transactions in three regions dies: once after the commit of the primary key, once before it.
    A node is killed while the locks are resolved. In the end no lock is left, and both transactions are atomic."""
    leader = LeaderConnection(cluster)
    starts_of_regions = [route.region.start for route in cluster.routes()]
    assert len(starts_of_regions) == 3
    keys = {name: [start + name for start in starts_of_regions] for name in (b"done", b"lost")}
    starts = {}
    for name, own in keys.items():
        starts[name] = start = leader.timestamp()
        for key in own:
            mutation = kv.Mutation(kv.MutationOp.PUT, key, name)
            prewrite = kv.PrewriteRequest(EPOCH, (mutation,), own[0], start, 500, Ts(start + 1))
            assert leader.send(Kind.KV_PREWRITE, prewrite, key) == kv.PrewriteReply()
    commit_ts = leader.timestamp()
    commit = kv.CommitRequest(EPOCH, (keys[b"done"][0],), starts[b"done"], commit_ts)
    assert leader.send(Kind.KV_COMMIT, commit, keys[b"done"][0]) == kv.CommitReply(commit_ts)
    victim = cluster.nodes[0]
    victim.kill()
    wait_until(lambda: seen(cluster).collect_ts > max(starts.values()), "all old locks to be removed")
    victim.start()
    cluster.wait_ready()
    now = leader.timestamp()
    for key in keys[b"done"]:
        assert leader.get(key, now) == kv.GetReply(b"done", commit_ts)
    for key in keys[b"lost"]:
        assert leader.get(key, LATEST) == kv.GetReply(None)
    assert physical_ms(seen(cluster).safe_point) > 0
    assert cluster.complaints() == []


def test_clients_cannot_remove_old_versions(cluster: LocalCluster) -> None:
    leader = LeaderConnection(cluster)
    reply = leader.send(Kind.KV_GC, kv.GcRequest(EPOCH, leader.timestamp(), b"k", 10), b"k")
    assert isinstance(reply, errors.InvalidArgument)


@pytest.mark.parametrize(
    ("name", "ahead_ms", "ttl_ms", "refusal"),
    [
        ("", 0, 1000, errors.InvalidArgument),
        ("x", 0, 0, errors.InvalidArgument),
        ("x", 0, 1 << 40, errors.LimitExceeded),
        ("x", 3_600_000, 1000, errors.InvalidArgument),
    ],
)
def test_invalid_requests_to_keep_versions_are_refused(
    cluster: LocalCluster, name: str, ahead_ms: int, ttl_ms: int, refusal: type[errors.ErrorDetail]
) -> None:
    leader = LeaderConnection(cluster)
    assert isinstance(leader.hold(name, Ts(leader.timestamp() + (ahead_ms << 18)), ttl_ms), refusal)
