"""The load that a worker measures for the schedulers: rates, costs, sizes, and keys that halve a region by size or
load."""

from random import Random

import pytest

from nokv.client.connections.link import request_frame
from nokv.client.priority import LOW_PRIORITY_TRACE
from nokv.config import NodeConfig, RaftSection
from nokv.mvcc.footprint import footprint_of
from nokv.proto.frame import PASSES, Kind, encode, encode_body, split
from nokv.proto.ids import LATEST, RegionId, Ts, WorkerId
from nokv.proto.kv import GcRequest, GetRequest, Mutation, MutationOp, OnePhaseRequest, ScanRequest
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.proto.region import FIRST_EPOCH
from nokv.proto.stats import Skew
from nokv.storage.sizes.size_map import RangeSize
from nokv.workers.base.meter import Meter
from nokv.workers.gc.lock_cleanup import propose_command
from nokv.workers.metrics.load_watch import QUIET_MS, SAMPLES_PER_S, LoadWatch
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.region_changes.members import ADD, MemberCluster
from tests.server.workers.regions import request_split

ONE = RegionId(1)


def watch_of(cluster: Cluster, store_id: int) -> LoadWatch:
    core = cluster.core(store_id)
    return LoadWatch(WorkerId(0), core.host, core.sizes, Random(1))


def sample_get(watch: LoadWatch, key: bytes, region_id: int = 1) -> None:
    watch.sample(next(split(encode(Kind.KV_GET, 1, region_id))), footprint_of(GetRequest(FIRST_EPOCH, key, LATEST)))


def use_cpu(meter: Meter, cpu_us: int, until_ms: int) -> None:
    meter.cpu_us_total, meter.cpu_read_ms = meter.cpu_us_total + cpu_us, until_ms


def written(values: dict[bytes, bytes]) -> tuple[Cluster, int]:
    cluster = Cluster(region())
    leader = cluster.leader()
    for key, value in values.items():
        assert not cluster.answer(cluster.put(leader, key, value)).refused
    return cluster, leader


def test_followers_report_no_sizes_and_cost_what_they_apply() -> None:
    cluster, leader = written({b"a": b"1"})
    follower = next(store for store in cluster.stores if store != leader)
    meter = cluster.core(follower).host.meter
    watch = watch_of(cluster, follower)
    watch.loads(1000)
    for number in range(10):
        cluster.answer(cluster.put(leader, b"k%d" % number, b"v"))
    cluster.run(500)
    use_cpu(meter, 500_000, 3000)
    (load,) = watch.loads(3000)
    assert (load.leads, load.size_bytes, load.writes_per_s) == (False, UNKNOWN_BYTES, 0.0)
    assert load.cost_us_per_s > 0


def test_a_replica_without_data_is_reported() -> None:
    """The scheduler cancels a new replica that its store does not report, and a snapshot can take hours."""
    cluster = MemberCluster(region(), stores=4)
    leader = cluster.leader()
    cluster.blocked = {(store, 4) for store in (1, 2, 3)}
    cluster.request_change(leader, (ADD, 4))
    cluster.until(lambda: cluster.replica(4) is not None)
    cluster.run(1000)
    assert cluster.replica(4).applied == 0  # type: ignore[union-attr]
    assert [load.region_id for load in watch_of(cluster, 4).loads(1000)] == [ONE]


def test_rates_and_costs_follow_the_load() -> None:
    cluster, leader = written({b"a": b"1"})
    meter = cluster.core(leader).host.meter
    watch = watch_of(cluster, leader)
    watch.loads(0)
    for second in range(1, 11):
        for _ in range(20):
            cluster.answer(cluster.get(leader, b"a"))
        use_cpu(meter, 300_000, second * 1000)
        (load,) = watch.loads(second * 1000)
    assert load.reads_per_s == pytest.approx(20, rel=0.1)
    assert load.cost_us_per_s == pytest.approx(300_000, rel=0.1)
    (load,) = watch.loads(11_000)
    assert load.reads_per_s == pytest.approx(16, rel=0.1)


@pytest.mark.pure_python
@pytest.mark.parametrize(("region_keys", "repeats"), [(1_000_000, False), (10_000, True)], ids=["once", "repeatedly"])
@pytest.mark.parametrize(
    ("scan", "trace", "is_load"),
    [
        (ScanRequest(FIRST_EPOCH, b"a", b"z", 1000, LATEST), 1, True),
        (ScanRequest(FIRST_EPOCH, b"a", b"z", 1000, LATEST), LOW_PRIORITY_TRACE, False),
        (ScanRequest(FIRST_EPOCH, b"a", b"z", 1000, LATEST, count_only=True), 1, True),
        (ScanRequest(FIRST_EPOCH, b"a", b"", 1000, LATEST, count_only=True), 1, False),
    ],
    ids=["scan", "backup", "count within the region", "count beyond the region"],
)
def test_a_single_pass_through_a_region_is_not_its_load(
    scan: ScanRequest, trace: int, is_load: bool, region_keys: int, repeats: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, leader = written({b"a": b"1"})
    monkeypatch.setattr(cluster.core(leader).sizes, "size_of", lambda _replica: RangeSize(region_keys, region_keys))
    watch = watch_of(cluster, leader)
    watch.loads(0)
    frame = next(split(request_frame(1, Kind.KV_SCAN, ONE, b"", 1.0, trace)))
    size_bytes = 20 if scan.count_only else 90_000
    traffic = cluster.core(leader).host.replicas[ONE].traffic

    for second in range(1, 11):
        cluster.answer(cluster.get(leader, b"a"))
        for _ in range(100):
            traffic.reads += 1
            traffic.bytes += size_bytes
            watch.note_long_page(frame, footprint_of(scan), 1000, size_bytes)
        use_cpu(cluster.core(leader).host.meter, 800_000, second * 1000)
        (load,) = watch.loads(second * 1000)

    assert load.cost_us_per_s == pytest.approx(800_000 * (is_load or repeats), abs=40_000)
    assert load.reads_per_s == pytest.approx(101, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(("marked", "unmarked", "share"), [(10, 0, 0.0), (0, 10, 1.0), (5, 5, 0.5)])
def test_marked_writes_are_no_load_on_any_of_three_nodes(marked: int, unmarked: int, share: float) -> None:
    cluster, leader = written({b"a": b"1"})
    watches = {store: watch_of(cluster, store) for store in cluster.stores}
    deletes = tuple(Mutation(MutationOp.DELETE, b"k%d" % number) for number in range(200))
    for watch in watches.values():
        watch.loads(0)

    for second in range(1, 4):
        for flag in [PASSES] * marked + [0] * unmarked:
            request = OnePhaseRequest(FIRST_EPOCH, deletes, cluster.timestamp(), True)
            frame = encode(Kind.KV_ONE_PHASE, 1, ONE, encode_body(request), deadline_ms=5000 | flag)
            watches[leader].count(next(split(frame)), footprint_of(request))
            cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request, deadline_ms=5000 | flag))
        cluster.run(300)
        for store in watches:
            use_cpu(cluster.core(store).host.meter, 800_000, second * 1000)
        costs = [watch.loads(second * 1000)[0].cost_us_per_s for watch in watches.values()]

    assert costs == pytest.approx([800_000 * share] * 3, abs=40_000)


@pytest.mark.parametrize(("last", "is_load"), [(MutationOp.DELETE, False), (MutationOp.PUT, True)])
def test_collecting_deleted_keys_is_no_load_but_collecting_old_versions_is(last: MutationOp, is_load: bool) -> None:
    cluster, leader = written({})
    for op in (MutationOp.PUT, last):
        mutations = tuple(Mutation(op, b"k%d" % number) for number in range(200))
        request = OnePhaseRequest(FIRST_EPOCH, mutations, cluster.timestamp(), True)
        assert not cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, request)).refused
    cluster.run(300)
    watches = {store: watch_of(cluster, store) for store in cluster.stores}
    for watch in watches.values():
        watch.loads(0)

    collect = GcRequest(FIRST_EPOCH, cluster.timestamp(), b"", 1000)
    replica = cluster.core(leader).host.replicas[ONE]
    assert propose_command(replica, Kind.KV_GC, collect, cluster.now_ms)
    cluster.core(leader).host.touch(replica)
    cluster.run(500)

    for store, watch in watches.items():
        use_cpu(cluster.core(store).host.meter, 800_000, 1000)
        (load,) = watch.loads(1000)

        assert (load.cost_us_per_s > 40_000) == is_load


def test_a_replica_that_has_stopped_working_soon_has_no_load_and_is_left_out_of_heartbeats() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    cluster.answer(cluster.get(leader, b"a"))
    use_cpu(cluster.core(leader).host.meter, 300_000, 1000)

    costs = [
        [load.cost_us_per_s for load in watch.changed_loads(now_ms, full=False)]
        for now_ms in range(1000, QUIET_MS + 3000, 1000)
    ]

    assert all(cost > 0 for (cost,) in costs[:-2])
    assert costs[-2:] == [[0.0], []]


def test_a_split_is_reported_at_once_and_does_not_change_the_load_of_its_worker() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    for second in range(3):
        cluster.answer(cluster.get(leader, b"a"))
        use_cpu(cluster.core(leader).host.meter, 300_000, second * 1000)
        (before,) = watch.loads(second * 1000)

    cluster.answer(cluster.get(leader, b"a"))
    assert not cluster.answer(request_split(cluster, leader, b"m")).refused
    cluster.run(100)
    left, right = watch.loads(2001)

    assert left.cost_us_per_s + right.cost_us_per_s == before.cost_us_per_s > 0


def test_the_split_key_halves_the_sampled_requests() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    rng = Random(2)
    for second in range(1, 6):
        for _ in range(40):
            sample_get(watch, b"k%03d" % rng.randrange(200))
            assert watch.countdown > 0
        (load,) = watch.loads(second * 1000)
    assert b"k070" < load.load_key < b"k130"


@pytest.mark.parametrize("requests_per_s", [50, 5000, 200_000])
def test_a_worker_examines_about_equally_many_requests_at_any_rate(requests_per_s: int) -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    for second in range(4):
        watch.loads(second * 1000)
        left, examined = requests_per_s, 0
        while left >= watch.countdown:
            left, examined = left - watch.countdown, examined + 1
            sample_get(watch, b"a")
        assert examined < 15 * SAMPLES_PER_S
    assert examined == pytest.approx(min(requests_per_s, SAMPLES_PER_S), rel=0.4)


def test_the_busiest_keys_and_the_regions_that_they_make_indivisible_are_reported() -> None:
    """A key is hot if its share of the samples is high and the region is under load."""
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    put = footprint_of(OnePhaseRequest(FIRST_EPOCH, (Mutation(MutationOp.PUT, b"busy", b"v"),), Ts(5), blind=True))
    for second in range(1, 5):
        for number in range(35):
            sample_get(watch, b"hot" if number else b"rare")
        for _ in range(5):
            watch.sample(next(split(encode(Kind.KV_ONE_PHASE, 1, 1))), put)
        watch.loads(second * 1000)
    assert watch.hot() == watch.skewed() == (), "keys of refused requests must not be reported"
    for second in range(5, 30):
        for _ in range(20):
            cluster.answer(cluster.get(leader, b"a"))
        watch.loads(second * 1000)
    hot, busy = watch.hot()
    assert (hot.key, hot.region_id, hot.reads_per_s, hot.writes_per_s) == ('"hot"', ONE, pytest.approx(17, 0.1), 0.0)
    assert (busy.key, busy.reads_per_s, busy.writes_per_s) == ('"busy"', 0.0, pytest.approx(2.5, 0.1))
    assert watch.skewed() == ((ONE, Skew.HOT_KEY),)


@pytest.mark.pure_python
def test_the_cpu_time_of_a_copy_is_no_load_of_a_region(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the schedulers would split the regions of each worker that sends a snapshot."""
    cluster, leader = written({b"a": b"1"})
    host = cluster.core(leader).host
    watch = watch_of(cluster, leader)
    watch.loads(0)
    for second in range(1, 21):
        monkeypatch.setattr(type(host), "copies_data", second > 10)
        cluster.answer(cluster.get(leader, b"a"))
        use_cpu(host.meter, 900_000 if second > 10 else 10_000, second * 1000)
        (load,) = watch.loads(second * 1000)
    assert load.cost_us_per_s == pytest.approx(10_000, rel=0.1)


def test_requests_for_other_regions_are_not_sampled() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    for second in range(1, 6):
        for number in range(40):
            sample_get(watch, b"k%03d" % number, region_id=9)
        assert watch.loads(second * 1000)[0].load_key == b""


def test_a_heartbeat_contains_changed_loads() -> None:
    cluster, leader = written({b"a": b"1"})
    core = cluster.core(leader)
    watch = LoadWatch(WorkerId(0), core.host, core.sizes, Random(1))
    assert len(watch.changed_loads(1000, full=True)) == 1
    cluster.answer(cluster.put(leader, b"b", b"2"))
    (load,) = watch.changed_loads(3000, full=False)
    assert load.keys == 2
    (load,) = watch.changed_loads(3000 + QUIET_MS, full=False)
    assert not load.writes_per_s
    assert watch.changed_loads(9000, full=False) == ()
    assert watch.changed_loads(11_000, full=True) == watch.loads(11_000) == (load,)


def test_hibernating_replicas_are_measured_once() -> None:
    """Writes after the hibernation are counted as before."""
    cluster = Cluster(region(), config=NodeConfig(raft=RaftSection(hibernate_ticks=5)))
    leader = cluster.leader()
    core = cluster.core(leader)
    watch = LoadWatch(WorkerId(0), core.host, core.sizes, Random(1))
    cluster.until(lambda: not core.host.hibernation.awake)
    for second in range(1, 4):
        watch.loads(second * 1000)
    rested = watch.loads(5000)
    assert watch.loads(7000) is rested
    cluster.answer(cluster.put(leader, b"k", b"v" * 100))
    cluster.until(lambda: not core.host.hibernation.awake)
    (load,) = watch.loads(9000)
    assert load.writes_per_s > 0
    assert load.keys == 1 and load.size_bytes > 100
