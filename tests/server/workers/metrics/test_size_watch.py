"""The sizes that a worker knows for the schedulers, and keys that halve a region by size."""

from collections.abc import Iterator

from nokv.proto.ids import RegionId, Ts
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import versioned_key
from nokv.workers.metrics.size_watch import COUNT_INTERVAL_MS, SizeWatch
from tests.server.storage.read_engine import ReadEngine
from tests.server.workers.cluster import Cluster, region

ONE = RegionId(1)


def written(values: dict[bytes, bytes]) -> tuple[Cluster, int]:
    cluster = Cluster(region())
    leader = cluster.leader()
    for key, value in values.items():
        assert not cluster.answer(cluster.put(leader, key, value)).refused
    return cluster, leader


def counted(watch: SizeWatch, now_ms: int) -> None:
    for _ in range(20):
        watch.tick(now_ms)


def test_a_leader_counts_the_size_and_the_middle_of_its_region() -> None:
    cluster, leader = written({b"k%02d" % number: b"v" * 100 for number in range(40)})
    watch = SizeWatch(cluster.core(leader).host, cluster.core(leader).engine)
    assert watch.size_of(cluster.core(leader).host.replicas[ONE]).size_bytes == UNKNOWN_BYTES
    counted(watch, 1000)
    load = watch.size_of(cluster.core(leader).host.replicas[ONE])
    assert 40 * 100 < load.size_bytes < 40 * 200
    assert load.keys == 40
    assert b"k18" <= load.middle_key <= b"k22"


def test_long_values_count_at_their_keys() -> None:
    values = {b"a%02d" % number: b"v" for number in range(20)} | {b"z%02d" % n: b"v" * 5000 for n in range(8)}
    cluster, leader = written(values)
    watch = SizeWatch(cluster.core(leader).host, cluster.core(leader).engine)
    counted(watch, 1000)
    load = watch.size_of(cluster.core(leader).host.replicas[ONE])
    assert load.size_bytes > 8 * 5000
    assert b"z02" <= load.middle_key <= b"z05"


class Scanned:
    """An engine that counts its scans."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.scans = 0

    def scan(self, cf: ColumnFamily, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self.scans += 1
        return self.engine.scan(cf, start, end)


def test_unchanged_regions_are_not_counted_again() -> None:
    cluster, leader = written({b"a": b"1"})
    core = cluster.core(leader)
    cluster.run(500)
    engine = Scanned(core.engine)
    watch = SizeWatch(core.host, engine)  # type: ignore[arg-type]
    counted(watch, 1000)
    before, scans = watch.size_of(cluster.core(leader).host.replicas[ONE]).size_bytes, engine.scans
    assert scans == 2, "one scan counts the write records, and another one the long values"
    cluster.answer(cluster.put(leader, b"b", b"v" * 300))
    cluster.run(500)
    counted(watch, 1000 + COUNT_INTERVAL_MS - 1)
    assert engine.scans == scans, "a region must not be counted again within the interval"
    counted(watch, 1000 + 2 * COUNT_INTERVAL_MS)
    assert engine.scans == 2 * scans
    assert watch.size_of(cluster.core(leader).host.replicas[ONE]).size_bytes > before + 300
    counted(watch, 1000 + 4 * COUNT_INTERVAL_MS)
    assert engine.scans == 2 * scans, "an unchanged region must not be counted again"


def test_one_tick_reads_few_long_values() -> None:
    """Reading 256 values of 1 MiB takes half a second. A worker that is busy for so long would lose its leases."""
    cluster, leader = written({b"a": b"1"})
    engine, value = ReadEngine(), bytes(300 << 10)
    for number in range(20):
        engine.put(ColumnFamily.DEFAULT, versioned_key(b"%02d" % number, Ts(1)), value)
    watch = SizeWatch(cluster.core(leader).host, engine)
    most = 0
    while not engine.read_bytes or watch.counting:
        before = engine.read_bytes
        watch.tick(1000)
        most = max(most, engine.read_bytes - before)
    assert most <= (1 << 20) + len(value)
    load = watch.size_of(cluster.core(leader).host.replicas[ONE])
    assert 20 * len(value) <= load.size_bytes < 21 * len(value)


def test_several_small_regions_are_counted_in_one_tick() -> None:
    """Counting a thousand small regions must not take minutes."""
    keys = [b"%02d" % number for number in range(20)]
    bounds = [b"", *keys[1:], b""]
    regions = [region(number + 1, bounds[number], bounds[number + 1], stores=1) for number in range(len(keys))]
    cluster = Cluster(*regions, stores=1)
    for number, key in enumerate(keys):
        assert cluster.leader(number + 1) == 1
        assert not cluster.answer(cluster.put(1, key, b"v", region_id=number + 1)).refused
    watch = SizeWatch(cluster.core(1).host, cluster.core(1).engine)
    ticks = 0
    while not ticks or watch.counting:
        watch.tick(1000)
        ticks += 1
    assert [watch.size_of(one).keys for one in cluster.core(1).host.replicas.values()] == [1] * len(keys)
    assert ticks <= 4
