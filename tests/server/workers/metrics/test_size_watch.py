"""The sizes that workers know for the schedulers, with real worker cores on virtual time."""

from collections.abc import Callable
from functools import partial
from itertools import count, product
from random import Random

import msgspec
import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.mvcc.records import CommitRecord, WriteKind, encode_commit, encode_put, encode_value_record
from nokv.proto import kv
from nokv.proto.access import Role
from nokv.proto.control import SafePoints, WorkerHeartbeat
from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import StoreId, Ts
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import versioned_key
from nokv.storage.sizes.buckets import buckets_of
from nokv.storage.sizes.size_map import Budget, RangeSize, SizeMap
from nokv.workers.base.effects import Effects
from nokv.workers.metrics import role_sizes, size_watch
from nokv.workers.metrics.size_watch import PAUSE_FACTOR, SizeWatch
from nokv.workers.replica.replica import Replica
from tests.server.storage.read_engine import ReadEngine
from tests.server.storage.sizes.true_size import true_size
from tests.server.workers.cluster import Cluster, Store, region
from tests.server.workers.regions import (
    ONE,
    SHORT_LOGS,
    has_caught_up,
    leave_behind,
    merged_region,
    put,
    region_at_leader,
    replicas_agree,
    replicas_on,
    request_merge,
    request_split,
    snapshots_installed,
    split_regions,
)


class ReportingCluster(Cluster):
    """A cluster that keeps the loads that leaders report."""

    def __init__(self, *args: object, **options: object) -> None:
        self.loads: list[RegionLoad] = []
        super().__init__(*args, **options)  # type: ignore[arg-type]

    def _manifest(self, store: Store, frame: Frame) -> None:
        if frame.kind == Kind.WORKER_HEARTBEAT:
            heartbeat = msgspec.msgpack.decode(frame.body, type=WorkerHeartbeat)
            self.loads += [load for load in heartbeat.loads if load.leads]
        super()._manifest(store, frame)


def assert_exact_sizes(cluster: Cluster) -> None:
    for store_id in cluster.stores:
        core = cluster.core(store_id)
        for replica in replicas_on(cluster, store_id):
            assert core.sizes.size_of(replica)[:2] == true_size(core.engine, replica.region.start, replica.region.end)


def test_the_first_reports_after_a_split_have_the_sizes_and_middles_of_the_parts() -> None:
    cluster = ReportingCluster()
    for number in range(100):
        put(cluster, b"k%02d" % number, bytes(600))
    cluster.run(2000)
    assert cluster.loads[-1].keys == 100 and b"k45" <= cluster.loads[-1].middle_key <= b"k55"
    cluster.loads.clear()
    leader = cluster.leader()
    parts = split_regions(cluster.answer(request_split(cluster, leader, b"k20")))
    cluster.until(lambda: len({load.region_id for load in cluster.loads}) == 2)
    for part, middle in zip(parts, (10, 60), strict=True):
        load = next(load for load in cluster.loads if load.region_id == part.id)
        assert (load.size_bytes, load.keys) == true_size(cluster.core(leader).engine, part.start, part.end)
        assert int(load.middle_key[1:]) == pytest.approx(middle, abs=load.keys / 20)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 12))])
def test_all_replicas_know_their_sizes_after_any_operations(seed: int) -> None:
    cluster, rng = Cluster(seed=seed), Random(seed)
    for _ in range(25):
        cluster.until(lambda: replicas_agree(cluster))
        assert_exact_sizes(cluster)
        regions = sorted((replica.region for replica in replicas_on(cluster, 1)), key=lambda one: one.start)
        key, store_id = b"k%02d" % rng.randrange(50), rng.randint(1, 3)
        at, owner = next(one for one in enumerate(regions) if one[1].covers(key))
        leader = cluster.leader(owner.id)
        match rng.choice(("put", "put", "delete", "collect", "split", "merge", "restart")):
            case "put":
                for _ in range(10):
                    put(cluster, b"k%02d" % rng.randrange(50), bytes(rng.choice((1, 200, 2000))))
            case "delete":
                request = kv.DeleteRangeRequest(owner.epoch, key, owner.end, cluster.timestamp(), 10)
                cluster.answer(cluster.send(leader, Kind.KV_DELETE_RANGE, request, region_id=owner.id))
            case "collect":
                ts = cluster.timestamp()
                cluster.push_safe_points(ts, ts)
                cluster.run(1500)
            case "split" if key != owner.start:
                cluster.answer(request_split(cluster, leader, key, region=owner))
            case "merge" if at:
                merged_region(cluster.answer(request_merge(cluster, owner.id, regions[at - 1].id)))
                assert region_at_leader(cluster, regions[at - 1].id).end == owner.end
            case "restart":
                cluster.checkpoint(rng.randint(1, 3))
                cluster.kill(store_id)
                cluster.restart(store_id)
                cluster.run(3000)
    cluster.run(2000)
    for store_id in cluster.stores:
        core = cluster.core(store_id)
        assert (core.host.meter.data_bytes, core.host.meter.data_keys) == true_size(core.engine)


def test_a_replica_knows_its_size_after_a_snapshot() -> None:
    cluster = Cluster(config=SHORT_LOGS)
    leader, away = leave_behind(cluster)
    cluster.restart(away)
    cluster.until(has_caught_up(cluster, leader, away))
    assert snapshots_installed(cluster, away) == 1
    assert_exact_sizes(cluster)


@pytest.mark.slow
def test_an_estimate_is_replaced_by_a_count_and_then_the_worker_is_idle() -> None:
    cluster = ReportingCluster(region(stores=1), stores=1, config=NodeConfig(raft=RaftSection(hibernate_ticks=5)))
    cluster.leader()
    cluster.checkpoint(1)
    cluster.kill(1)
    engine = cluster.stores[StoreId(1)].engine
    for number in range(3000):  # as a version without sizes writes
        engine.put(ColumnFamily.DEFAULT, versioned_key(b"%04d" % number, Ts(1)), bytes(300 + number % 3))
    engine.checkpoint()
    cluster.loads.clear()
    cluster.restart(1)
    cluster.until(lambda: bool(cluster.loads))
    assert cluster.loads[0].size_bytes == pytest.approx(true_size(engine)[0], rel=0.1)
    cluster.until(lambda: cluster.loads[-1].size_bytes == true_size(engine)[0])
    cluster.run(2000)
    assert not cluster.core(1).sizes.counting
    assert not any(bucket.estimated for bucket in buckets_of(engine).items)


def test_a_step_reads_few_long_values_and_a_slow_step_delays_the_next() -> None:
    """Reading 256 values of 1 MiB may take a second. A worker that is busy for so long would lose its leases."""
    cluster = Cluster()
    host, engine, value = cluster.core(cluster.leader()).host, ReadEngine(), bytes(1 << 20)
    for number in range(100):
        engine.put(ColumnFamily.DEFAULT, versioned_key(b"%02d" % number, Ts(1)), value)
    watch = SizeWatch(host, engine, lambda: 1000 + engine.read_bytes // len(value))  # 1 ms for each value
    watch.step(Effects({}), 1000)
    assert 0 < engine.read_bytes <= 4 * (len(value) + 100)
    assert watch.next_step_ms == 1000 + PAUSE_FACTOR * (engine.read_bytes // len(value))
    assert watch.counting and watch.size_of(host.replicas[ONE]).size_bytes == true_size(engine)[0]


TABLE, CLAIM, JOB = b"_table/t/r/%016x", b"q:claim:%016x", b"q:job:%016x"
SHOP_A, SHOP_B, SHOP_C = (b"_table/t/r/!%s\0\1!%%016x" % name for name in (b"a", b"b", b"c"))
LOW, HIGH = b"A%016x", b"z%016x"


def watch_of(
    counts: dict[bytes, int], clock_ms: Callable[[], int] = lambda: 0
) -> tuple[SizeWatch, Replica, ReadEngine]:
    """A region with so many equally large values for each form of keys."""
    cluster, engine = Cluster(region(stores=1), stores=1), ReadEngine()
    host = cluster.core(cluster.leader()).host
    watch = SizeWatch(host, engine, clock_ms)
    for form, values in counts.items():
        for number in range(values):
            engine.put(ColumnFamily.DEFAULT, versioned_key(form % number, Ts(1)), encode_value_record(bytes(1000)))
            engine.put(ColumnFamily.WRITE, versioned_key(form % number, Ts(2)), encode_put(Ts(1), None))
    return watch, host.replicas[ONE], engine


@pytest.mark.parametrize(
    ("counts", "lowest", "highest"),
    [
        pytest.param({LOW: 48, TABLE: 5, HIGH: 47}, b"_table/t/", b"_table/t/", id="before a small table"),
        pytest.param({LOW: 5, TABLE: 70, HIGH: 25}, b"_table/t0", b"_table/t0", id="after a table"),
        pytest.param({LOW: 5, TABLE: 90, HIGH: 5}, TABLE % 40, TABLE % 50, id="inside a large table"),
        pytest.param({LOW: 30, CLAIM: 30, JOB: 40}, b"q:claim:", b"q:claim:", id="before a queue"),
        pytest.param({CLAIM: 10, JOB: 90}, JOB % 35, JOB % 45, id="inside a large queue"),
        pytest.param({SHOP_A: 30, SHOP_B: 60, SHOP_C: 10}, SHOP_B[:-6], SHOP_B[:-6], id="before a partition"),
        pytest.param({SHOP_A: 5, SHOP_B: 90, SHOP_C: 5}, SHOP_B % 40, SHOP_B % 50, id="inside a large partition"),
    ],
)
def test_the_middle_key_cuts_a_structure_only_if_it_fills_the_region(
    counts: dict[bytes, int], lowest: bytes, highest: bytes
) -> None:
    watch, replica, _engine = watch_of(counts)
    assert lowest <= watch.size_of(replica).middle_key <= highest


def measured(watch: SizeWatch, replica: Replica) -> RangeSize:
    for step in range(1, 50):
        watch.step(Effects({}), 1000 * step)
        size = watch.size_of(replica)
    return size


@pytest.mark.slow
@pytest.mark.parametrize(("backlog", "neighbours"), [(0, 0), (16, 0), (7000, 0), (20_000, 0), (16, 2100)])
def test_finished_jobs_are_no_part_of_the_live_size_of_a_queue(
    monkeypatch: pytest.MonkeyPatch, backlog: int, neighbours: int
) -> None:
    monkeypatch.setattr("nokv.storage.sizes.buckets.BUCKET_BYTES_MAX", 1 << 20)
    watch, replica, engine = watch_of({JOB: 20_000, LOW: neighbours}, partial(next, count(0, 100)))
    for number in range(20_000 - backlog):
        deletion = encode_commit(CommitRecord(WriteKind.DELETE, Ts(3)))
        engine.put(ColumnFamily.WRITE, versioned_key(JOB % number, Ts(4)), deletion)
    size = measured(watch, replica)
    assert size.live is not None and size.size_bytes > 20_000_000
    assert size.live[0] == pytest.approx(1100 * (backlog + neighbours), abs=size.size_bytes / 10)
    assert size.live[1] == pytest.approx(backlog + neighbours, abs=2200)
    assert (size.middle_key == b"q:claim:") == bool(neighbours)


def test_overwritten_records_are_no_part_of_the_live_size_of_a_table() -> None:
    watch, replica, engine = watch_of({TABLE: 1000})
    for number, ts in product(range(1000), range(3, 17, 2)):
        engine.put(ColumnFamily.DEFAULT, versioned_key(TABLE % number, Ts(ts)), encode_value_record(bytes(1000)))
        engine.put(ColumnFamily.WRITE, versioned_key(TABLE % number, Ts(ts + 1)), encode_put(Ts(ts), None))
    assert measured(watch, replica).live == pytest.approx((1_100_000, 1000), rel=0.3)


def test_plain_keys_have_no_live_size() -> None:
    assert measured(*watch_of({LOW: 100})[:2]).live is None


def test_the_ends_of_a_structure_are_not_scanned_for_each_report() -> None:
    watch, replica, engine = watch_of({LOW: 48, TABLE: 5, HIGH: 47})
    watch.step(Effects({}), 1000)
    size, read_bytes = watch.size_of(replica), engine.read_bytes
    SizeMap(engine).maintain(b"", b"", Budget(0))
    assert (watch.size_of(replica), engine.read_bytes) == (size, read_bytes)


@pytest.mark.slow
def test_a_role_has_the_same_size_while_others_hold_its_garbage_as_after_the_collection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(role_sizes, "SCAN_COST", 2)
    cluster = ReportingCluster()
    sizes = cluster.core(cluster.leader()).sizes
    sizes.set_roles([Role("app", write=(b"k",), max_bytes=1)])
    for number in range(20):
        put(cluster, b"k%d" % (number % 3), bytes(100 * number))
    own_ts = cluster.timestamp()
    put(cluster, b"k0", b"newer")

    def role_bytes() -> int:
        cluster.run(5000)
        return dict(cluster.loads[-1].role_bytes)["app"]

    whole = role_bytes()
    sizes.roles.set_safe_points(SafePoints(of_roles={"app": own_ts}))
    held = role_bytes()
    cluster.push_safe_points(own_ts, own_ts)
    assert whole / 2 > held == role_bytes() == cluster.loads[-1].size_bytes


@pytest.mark.pure_python
@pytest.mark.parametrize("lock_cost", [role_sizes.LOCK_COST, size_watch.REPORT_COST // 10])
def test_the_locks_of_a_role_count_until_they_are_rolled_back(lock_cost: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(role_sizes, "LOCK_COST", lock_cost)
    cluster, keys = ReportingCluster(), tuple(b"k%03d" % number for number in range(100))
    cluster.core(leader := cluster.leader()).sizes.set_roles([Role("app", write=(b"k",), max_bytes=1)])
    puts, ts = tuple(kv.Mutation(kv.MutationOp.PUT, key, bytes(200)) for key in keys), cluster.timestamp()

    def role_bytes_after(kind: Kind, request: msgspec.Struct) -> int:
        assert not cluster.answer(cluster.send(leader, kind, request)).refused
        cluster.run(2500)
        return dict(cluster.loads[-1].role_bytes).get("app", 0)

    assert role_bytes_after(Kind.KV_PREWRITE, kv.PrewriteRequest(FIRST_EPOCH, puts, keys[0], ts, 20_000)) > 20_000
    assert role_bytes_after(Kind.KV_BATCH_ROLLBACK, kv.BatchRollbackRequest(FIRST_EPOCH, keys, ts)) < 5000


@pytest.mark.pure_python
def test_many_written_regions_are_measured_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size_watch, "REVISITS_MAX", 1)
    cluster = Cluster(region(1, b"", b"m", stores=1), region(2, b"m", b"", stores=1), stores=1)
    cluster.run(2500)
    cluster.put(1, b"a", b"v")
    cluster.put(1, b"z", b"v", region_id=2)
    meter = cluster.core(1).host.meter
    cluster.until(lambda: meter.data_keys == 1)
    cluster.run(2 * size_watch.SEARCH_INTERVAL_MS)
    assert meter.data_keys == 2
