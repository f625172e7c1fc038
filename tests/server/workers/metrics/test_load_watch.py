"""The load that a worker measures for the schedulers: rates, costs, sizes, and keys that halve a region by size or
load."""

from random import Random

import pytest

from nokv.config import NodeConfig, RaftSection
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import LATEST, RegionId, Ts, WorkerId
from nokv.proto.kv import GetRequest, Mutation, MutationOp, OnePhaseRequest
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.metrics.load_watch import PART_MIN, SAMPLES_MIN, LoadWatch, halving_key
from tests.server.workers.cluster import Cluster, region
from tests.server.workers.region_changes.members import ADD, MemberCluster

ONE = RegionId(1)


def watch_of(cluster: Cluster, store_id: int) -> LoadWatch:
    core = cluster.core(store_id)
    return LoadWatch(WorkerId(0), core.host, core.sizes, Random(1))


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
    meter.cpu_us_total = 500_000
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
        meter.cpu_us_total += 300_000
        (load,) = watch.loads(second * 1000)
    assert load.reads_per_s == pytest.approx(20, rel=0.1)
    assert load.cost_us_per_s == pytest.approx(300_000, rel=0.1)
    for second in range(11, 40):
        (load,) = watch.loads(second * 1000)
    assert load.reads_per_s < 1


def test_the_split_key_halves_the_sampled_requests() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    rng = Random(2)
    for _ in range(400):
        body = encode_body(GetRequest(FIRST_EPOCH, b"k%03d" % rng.randrange(200), LATEST))
        watch.sample(next(split(encode(Kind.KV_GET, 1, 1, body, deadline_ms=100))))
        assert watch.countdown > 0
    (load,) = watch.loads(1000)
    assert b"k060" < load.load_key < b"k140"


def test_the_busiest_keys_are_reported() -> None:
    """A key is hot if its share of the samples is high and the region is under load."""
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    for number in range(100):
        key = b"hot" if number % 2 else b"k%03d" % number
        body = encode_body(GetRequest(FIRST_EPOCH, key, LATEST))
        watch.sample(next(split(encode(Kind.KV_GET, 1, 1, body, deadline_ms=100))))
        if number % 10 == 0:
            put = (Mutation(MutationOp.PUT, b"busy", b"v"),)
            write = encode_body(OnePhaseRequest(FIRST_EPOCH, put, Ts(5), blind=True))
            watch.sample(next(split(encode(Kind.KV_ONE_PHASE, 1, 1, write, deadline_ms=100))))
    assert watch.hot() == (), "keys of refused requests must not be reported"
    for second in range(1, 20):
        for _ in range(22):
            cluster.answer(cluster.get(leader, b"a"))
        watch.loads(second * 1000)
    hot, *rest = watch.hot()
    assert (hot.key, hot.region_id, hot.writes_per_s) == ('"hot"', ONE, 0.0)
    assert hot.reads_per_s == pytest.approx(10, rel=0.1)
    assert rest == [], "a key is reported only if it gets a tenth of the requests"
    for _ in range(5):
        watch.sample(next(split(encode(Kind.KV_ONE_PHASE, 1, 1, write, deadline_ms=100))))
    assert [one.key for one in watch.hot()] == ['"hot"', '"busy"']
    assert watch.hot()[1].writes_per_s > 0 and not watch.hot()[1].reads_per_s


def test_undecodable_requests_are_not_sampled() -> None:
    cluster, leader = written({b"a": b"1"})
    watch = watch_of(cluster, leader)
    watch.loads(0)
    for kind, region_id in ((Kind.KV_GET, 1), (Kind.STATUS, 1), (Kind.KV_GET, 9)):
        watch.sample(next(split(encode(kind, 1, region_id, b"\xc1", deadline_ms=100))))
    assert watch.loads(1000)[0].load_key == b""


def test_a_split_key_needs_enough_samples_and_two_parts() -> None:
    assert halving_key([b"k%d" % number for number in range(SAMPLES_MIN - 1)], region()) == b""
    assert halving_key([b"hot"] * 100, region()) == b""
    assert halving_key([b"hot"] * 90 + [b"warm"] * 10, region()) == b""
    assert halving_key([b"a"] * 50 + [b"b"] * 50, region()) == b"b"
    inside = region(1, b"b", b"")
    assert halving_key([b"a"] * 50 + [b"b"] * 100, inside) == b"", "keys outside the region do not count"


def test_each_part_gets_a_quarter_of_the_samples_or_more() -> None:
    rng = Random(3)
    for _ in range(500):
        samples = [b"%02d" % min(99, int(rng.expovariate(rng.choice((0.01, 0.1, 1.0))))) for _ in range(100)]
        key = halving_key(samples, region())
        below = sum(sample < key for sample in samples)
        assert not key or PART_MIN * 100 <= below <= (1 - PART_MIN) * 100


def test_a_heartbeat_contains_changed_loads() -> None:
    cluster, leader = written({b"a": b"1"})
    core = cluster.core(leader)
    watch = LoadWatch(WorkerId(0), core.host, core.sizes, Random(1))
    assert len(watch.changed_loads(1000, full=True)) == 1
    cluster.answer(cluster.put(leader, b"b", b"2"))
    (load,) = watch.changed_loads(3000, full=False)
    assert load.keys == 2
    (load,) = watch.changed_loads(7000, full=False)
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
