"""The histogram against exact percentiles, and what a run's figures say about themselves."""

import time
from collections import Counter
from random import Random

import click
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.cli.bench.clients import Launch
from nokv.cli.bench.command import BenchResult, bench, render, summarise
from nokv.cli.bench.histogram import VALUE_MAX, Histogram, bucket_of, upper_end
from nokv.cli.bench.load import BATCHES, Load, LoadResult, LoadSpec
from nokv.cli.bench.ycsb import MIXES, THETA, Records, Zipf, zeta
from nokv.runtime.topology import presplit
from nokv.testing import AsyncMemoryClient, LocalCluster, MemoryClient
from nokv.testing.lost_writes.writers import key_of
from tests.processes.waiting import wait_until


@given(st.integers(0, VALUE_MAX))
def test_a_bucket_holds_its_values_with_a_small_error(value: int) -> None:
    bucket = bucket_of(value)
    assert value <= upper_end(bucket) <= value + max(0, value // 32)
    assert bucket_of(upper_end(bucket)) == bucket
    assert bucket == 0 or upper_end(bucket - 1) < value


def test_buckets_are_contiguous() -> None:
    ends = [upper_end(bucket) for bucket in range(bucket_of(VALUE_MAX) + 1)]
    assert ends == sorted(set(ends))
    assert all(bucket_of(end + 1) == bucket + 1 for bucket, end in enumerate(ends[:-1]))


@given(st.lists(st.integers(0, 10_000_000), min_size=1, max_size=300), st.sampled_from([50.0, 90.0, 99.0, 99.9, 100.0]))
def test_percentiles_agree_with_sorting(values: list[int], percent: float) -> None:
    histogram = Histogram()
    for value in values:
        histogram.record(value)
    ordered = sorted(values)
    rank = max(0, -(-int(percent * 10 * len(values)) // 1000) - 1)
    assert ordered[rank] <= histogram.percentile(percent) <= ordered[rank] + ordered[rank] // 32
    assert histogram.max_us == ordered[-1]
    assert histogram.percentile(100) == ordered[-1]


def test_histograms_add_and_travel() -> None:
    random = Random(1)
    one, two, whole = Histogram(), Histogram(), Histogram()
    for at in range(2000):
        value = random.randrange(1 << random.randrange(1, 30))
        (one if at % 3 else two).record(value)
        whole.record(value)
    merged, sent, empty = msgspec.json.decode(msgspec.json.encode([one, two, Histogram()]), type=list[Histogram])
    merged.add(sent)
    assert merged == whole
    assert merged.count == 2000
    assert empty.percentile(99) == 0


SPEC = LoadSpec("nokv://x", "put", 100, 128, 64, 0.0, 0.0, 1.0, 2.0, 7)


def result(**changes: object) -> LoadResult:
    histogram = Histogram()
    for value in range(1, 1001):
        histogram.record(value * 10)
    base = LoadResult(histogram, histogram, cpu_share=0.5)
    return msgspec.structs.replace(base, **changes)


def test_processes_are_summed() -> None:
    summary = summarise(SPEC, [result(), result(errors=0)], 0.0)
    assert (summary.count, summary.ops_per_s, summary.procs) == (2000, 1000.0, 2)
    assert 5000 <= summary.latency.p50_us <= 5160
    assert summary.verdict == "ok"


def test_figures_that_must_not_be_used_say_so() -> None:
    def verdict(*results: LoadResult) -> str:
        return summarise(SPEC, list(results), 0.0).verdict

    assert verdict(result(), result(errors=2)) == "FAILED: 2 errors, 0 wrong answers"
    assert verdict(result(wrong=1)).startswith("FAILED")
    assert verdict(result(overloaded=3)).startswith("VOID: overloaded")
    assert verdict(result(), result(cpu_share=0.99)).startswith("VOID: a client process was 99% busy")


def test_loops_are_labelled_as_what_they_are() -> None:
    closed = render(summarise(SPEC, [result()], 0.0))
    assert "closed loop, 64 in flight" in closed
    assert "5.0" in closed
    spec = msgspec.structs.replace(SPEC, rate=500.0)
    opened = render(summarise(spec, [result(error_samples=["BusyError: full"], errors=1)], 4.0))
    assert "open loop 500/s   LATENCY FROM WHEN A REQUEST WAS DUE" in opened
    assert "filled in 4.0 s" in opened
    assert "error: BusyError: full" in opened


def test_results_survive_json() -> None:
    summary = summarise(SPEC, [result()], 1.0)
    assert msgspec.json.decode(msgspec.json.encode(summary), type=BenchResult) == summary


@given(st.integers(1, 100_000), st.integers(0, 1 << 30))
def test_records_are_chosen_within_their_number(count: int, seed: int) -> None:
    random, zipf = Random(seed), Zipf(count)
    assert all(0 <= zipf.choose(random) < count for _ in range(50))


def test_the_first_records_are_requested_as_often_as_in_ycsb() -> None:
    random, zipf, times = Random(1), Zipf(1000), 50_000
    found = Counter(zipf.choose(random) for _ in range(times))
    for rank in (0, 1):
        assert found[rank] / times == pytest.approx(1 / (rank + 1) ** THETA / zeta(1000), rel=0.05)
    assert zeta(50_000) == pytest.approx(sum(1 / number**THETA for number in range(1, 50_001)), rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("workload", MIXES)
async def test_every_ycsb_workload_gets_right_answers(workload: str) -> None:
    spec = msgspec.structs.replace(SPEC, workload=workload, warmup_s=0.0, duration_s=0.05, process=1, processes=3)
    async with AsyncMemoryClient(regions=4) as db:
        for number in range(spec.keys):
            await db.put(key_of(number), bytes(spec.value_bytes))
        done = Histogram()
        while done.count < 10:
            load = Load(msgspec.structs.replace(spec, start_at_s=time.monotonic()), db)
            await load.prepare()
            result = await load.run()
            assert (result.errors, result.wrong) == (0, 0)
            done.add(result.latency)


async def run_briefly(db: AsyncMemoryClient, **changes: object) -> LoadResult:
    """The load for a moment, and again if the machine let the moment pass."""
    spec = msgspec.structs.replace(SPEC, warmup_s=0.0, duration_s=0.05, **changes)
    while True:
        load = Load(msgspec.structs.replace(spec, start_at_s=time.monotonic()), db)
        await load.prepare()
        result = await load.run()
        if result.latency.count:
            return result


@pytest.mark.parametrize("workload", BATCHES)
async def test_requests_with_many_keys_count_each_key(workload: str) -> None:
    async with AsyncMemoryClient(regions=4) as db:
        await db.put_many({key_of(number): bytes(SPEC.value_bytes) for number in range(SPEC.keys)})
        result = await run_briefly(db, workload=workload, batch=30, clients=1)
        requests = result.latency.count
        assert (result.errors, result.wrong) == (0, 0)
        assert requests <= result.keys <= 30 * requests, "a scan may end with the last key"
        assert workload == "scan" or result.keys == 30 * requests


async def test_an_answer_that_lacks_a_key_is_wrong() -> None:
    async with AsyncMemoryClient(regions=4) as db:
        await db.put_many({key_of(number): bytes(SPEC.value_bytes) for number in range(SPEC.keys - 1)})
        result = await run_briefly(db, workload="get-many", batch=SPEC.keys)
        assert result.wrong == result.latency.count


@pytest.mark.parametrize(("reads", "written"), [(1.0, False), (0.0, True)])
async def test_the_share_of_reads_can_be_chosen(reads: float, written: bool) -> None:
    async with AsyncMemoryClient(regions=4) as db:
        await db.put_many({key_of(number): bytes(SPEC.value_bytes) for number in range(SPEC.keys)})
        result = await run_briefly(db, workload="mixed", reads=reads)
        assert bool(result.written) == written


def test_more_keys_in_a_request_than_there_are_is_refused() -> None:
    with pytest.raises(click.UsageError, match="--batch 100 is larger than --keys 30: lower --batch or raise --keys"):
        bench.main(["--workload", "get-many", "--keys", "30"], standalone_mode=False)


def test_inserted_records_differ_between_processes_and_are_read_first() -> None:
    random = Random(1)
    one, two = (Records("ycsb-d", 100, process, 2) for process in range(2))
    numbers = [records.new() for records in (one, two) for _ in range(3)]
    assert sorted(numbers) == list(range(100, 106))
    assert all(one.existing(random) < 100 for _ in range(100))
    for number in numbers[:3]:
        one.inserted(number)
    assert Counter(one.existing(random) for _ in range(1000)).most_common(1)[0][0] == numbers[2]


@pytest.mark.parametrize("workload", ["mixed", "txn"])
async def test_the_load_tells_which_keys_it_has_written(workload: str) -> None:
    spec = msgspec.structs.replace(SPEC, workload=workload, warmup_s=0.0, duration_s=0.05)
    async with AsyncMemoryClient(regions=4) as db:
        written: set[bytes] = set()
        while not written:  # a machine that stands still may let the moment pass
            load = Load(msgspec.structs.replace(spec, start_at_s=time.monotonic()), db)
            await load.prepare()
            written = (await load.run()).written
        assert {pair.key async for pair in db.scan()} == written


@pytest.mark.parametrize(
    ("options", "stay"),
    [
        (["--workload", "get"], 0),
        (["--workload", "put"], 0),
        (["--workload", "get", "--keep"], 30),
        (["--workload", "mixed", "--no-fill"], 10),
    ],
)
def test_a_run_deletes_its_keys_and_no_others(monkeypatch: pytest.MonkeyPatch, options: list[str], stay: int) -> None:
    """Also those that were there before --no-fill stay."""
    with MemoryClient() as db:

        def run(specs: list[LoadSpec], _timeout_s: float, _launch: Launch) -> list[LoadResult]:
            """Stands in for the client processes: they fill, or write ten keys."""
            numbers = range(specs[0].fill_from, specs[0].fill_to) or range(10)
            written = {key_of(number) for number in numbers}
            db.put_many(dict.fromkeys(written, b"v"))
            return [result(written=written)]

        monkeypatch.setattr("nokv.cli.bench.clients.run_clients", run)
        monkeypatch.setattr(nokv, "Client", lambda _url, timeout: MemoryClient(db.store, timeout=timeout))
        db.put(b"user:ada", b"1815")
        assert bench.main(["--keys", "30", *options], standalone_mode=False) == 0
        assert db.get(b"user:ada") == b"1815"
        assert len(list(db.scan())) == 1 + stay


@pytest.mark.processes
@pytest.mark.soak
def test_many_client_processes_start_together_and_report_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a buffer, as in most containers, a large report would be cut off."""
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url) as db:
        command = ["--url", cluster.url, "--procs", "8", "--duration", "2", "--warmup", "0", "--keys", "100000"]
        assert bench.main(command, standalone_mode=False) == 0
        assert list(db.scan()) == []


def test_keys_of_the_load_reach_every_first_region() -> None:
    from nokv.proto.control import StoreInfo
    from nokv.proto.ids import ClusterId, StoreId

    regions = presplit(ClusterId(1), (StoreInfo(StoreId(1), "h:1", "h:2"),), regions=16).regions
    counts = {region.id: sum(region.covers(key_of(number)) for number in range(4000)) for region in regions}
    assert sum(counts.values()) == 4000
    assert min(counts.values()) > 4000 / 16 / 4
    assert len({key_of(number) for number in range(4000)}) == 4000


@pytest.mark.processes
@pytest.mark.soak
def test_transactions_in_a_new_cluster_get_two_regions_for_their_run(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=1, workers=1, regions=1) as cluster:
        options = ["--url", cluster.url, "--workload", "txn", "--warmup", "0", "--duration", "1", "--rate", "20"]
        bench.main(options, standalone_mode=False)
        assert "each of two keys in two regions" in capsys.readouterr().out
        wait_until(lambda: len(cluster.routes()) == 1, "the regions to be merged", 30)
