"""How the comparisons of ops/bench choose cases, order measurements and compute ratios."""

import json
import subprocess
import sys
import time
from importlib import util
from pathlib import Path
from random import Random
from xml.etree import ElementTree

import pytest
from msgspec import structs

import nokv
from nokv.cli.doctor.facts import ReplicaFacts
from nokv.testing.lost_writes.writers import key_of
from ops.bench import bulk, table_files
from ops.bench.calls import nokv_shop
from ops.bench.calls.shop import Shop
from ops.bench.comparison import command, compare_etcd, compare_postgres, compare_versions
from ops.bench.comparison.cases import APPLICATION_CALLS, CASES, Case, Layout, choose
from ops.bench.comparison.consistency import unequal_regions
from ops.bench.comparison.cpu_time import CpuTime, cpu_seconds
from ops.bench.comparison.plot import plot
from ops.bench.comparison.results import busiest_thread, compare, median
from ops.bench.comparison.rounds import Load, Period, Sample, measure_rounds
from ops.bench.profiles.hot_functions import Function, hottest
from ops.bench.proven_size import __main__ as proven_size
from ops.bench.proven_size.steps import STEPS
from ops.bench.scaling import many_regions, replicated, schedulers, workers
from ops.bench.systems import postgres_cluster
from ops.bench.systems.etcd_load import parse_report
from ops.bench.systems.nokv_peer import NokvPeer, Version, parse_version

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def sample(per_s: float, cpu_us: float = 1.0, errors: int = 0) -> Sample:
    return Sample(per_s, 1000 / per_s, 2000 / per_s, errors, {"client": cpu_us / 4, "worker": cpu_us * 3 / 4})


class FakePeer:
    """Writes down what happens to it."""

    def __init__(self, name: str, events: list[str]) -> None:
        self.name = name
        self._events = events

    def has(self, case: Case) -> bool:
        return self.name == "nokv" or case.workload == "put"

    def start(self, layout: Layout, folder: Path) -> None:
        (folder / "data").touch()
        self._events.append(f"{self.name} starts {layout.regions}")

    def measure(self, case: Case, period: Period, seed: int) -> Sample:
        self._events.append(f"{self.name} {case.name}")
        return sample(100.0 * seed)

    def check(self, layout: Layout) -> None:
        self._events.append(f"{self.name} is checked")

    def stop(self) -> None:
        self._events.append(f"{self.name} stops")


def test_systems_alternate_within_a_round_and_change_places_after_it(tmp_path: Path) -> None:
    events: list[str] = []
    peers = [FakePeer("nokv", events), FakePeer("etcd", events)]
    cases = choose(["put-1c-1r", "get-1c-1r"])
    samples = measure_rounds(peers, cases, rounds=2, period=Period(1, 0), folder=tmp_path, log=lambda _line: None)
    first = ["nokv starts 1", "etcd starts 1", "nokv put-1c-1r", "etcd put-1c-1r", "nokv get-1c-1r"]
    second = ["etcd starts 1", "nokv starts 1", "etcd put-1c-1r", "nokv put-1c-1r", "nokv get-1c-1r"]
    first += ["nokv is checked", "etcd is checked", "etcd stops", "nokv stops"]
    second += ["etcd is checked", "nokv is checked", "nokv stops", "etcd stops"]
    assert events == first + second
    assert {case: list(of_case) for case, of_case in samples.items()} == {
        "put-1c-1r": ["nokv", "etcd"],
        "get-1c-1r": ["nokv"],
    }
    assert not list(tmp_path.iterdir()), "no data stay"


def test_a_cluster_that_does_not_start_is_stopped_and_its_data_are_deleted(tmp_path: Path) -> None:
    class Broken(FakePeer):
        def start(self, layout: Layout, folder: Path) -> None:
            super().start(layout, folder)
            raise RuntimeError("no port is free")

    events: list[str] = []
    with pytest.raises(RuntimeError, match="no port"):
        measure_rounds(
            [FakePeer("nokv", events), Broken("other", events)],
            choose(["put-latency"]),
            rounds=1,
            period=Period(1, 0),
            folder=tmp_path,
            log=lambda _line: None,
        )
    assert events[-2:] == ["other stops", "nokv stops"]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("complete", [1, 2])
def test_an_interrupted_run_keeps_the_rounds_that_are_complete(tmp_path: Path, complete: int) -> None:
    class Interrupted(FakePeer):
        def measure(self, case: Case, period: Period, seed: int) -> Sample:
            if seed > complete and case.workload == "get":
                raise KeyboardInterrupt
            return super().measure(case, period, seed)

    lines: list[str] = []
    arguments = {"rounds": 3, "period": Period(1, 0), "folder": tmp_path, "log": lines.append}
    cases = choose(["put-latency", "get-latency"])
    samples = measure_rounds([Interrupted("nokv", [])], cases, **arguments)
    assert {case: len(of_case["nokv"]) for case, of_case in samples.items()} == {
        "put-latency": complete,
        "get-latency": complete,
    }
    assert lines[-1] == f"interrupted after {complete} of 3 rounds"
    assert not list(tmp_path.iterdir())


def test_an_interrupt_in_the_first_round_ends_the_program(tmp_path: Path) -> None:
    class Interrupted(FakePeer):
        def start(self, layout: Layout, folder: Path) -> None:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        measure_rounds(
            [Interrupted("nokv", [])],
            choose(["put-latency"]),
            rounds=2,
            period=Period(1, 0),
            folder=tmp_path,
            log=lambda _line: None,
        )


def test_ratios_are_medians_over_pairs_of_the_same_round() -> None:
    """The machine was ten times as fast in the second round. The medians of both are equal, their ratios are not."""
    old = [sample(100, 4.0), sample(1000, 4.0), sample(10, 4.0)]
    new = [sample(200, 2.0), sample(100, 2.0), sample(20, 2.0)]
    assert median(old).per_s == median(new).per_s == 100
    ratios = compare(choose(["put-latency"])[0], {"put-latency": {"old": old, "new": new}}, "old")
    assert list(ratios) == ["new"]
    assert (ratios["new"].rate, ratios["new"].p50, ratios["new"].cpu) == (2.0, 0.5, 0.5)


def test_a_mixed_case_is_compared_with_single_requests_where_the_other_system_lacks_it() -> None:
    mixed, put = choose(["mixed-1c-1r"])[0], {"etcd": [sample(100)], "nokv": [sample(150)]}
    samples = {"mixed-1c-1r": {"nokv": [sample(300)]}, "put-1c-1r": put}
    assert compare(mixed, samples, "etcd")["nokv"].rate == 3
    assert compare(mixed, {"mixed-1c-1r": samples["mixed-1c-1r"]}, "etcd") == {}, "it was not measured"


def test_a_median_has_the_cpu_time_of_each_kind_and_all_errors() -> None:
    middle = median([sample(1, 4.0, errors=1), sample(3, 8.0), sample(2, 40.0, errors=2)])
    assert (middle.per_s, middle.errors) == (2, 3)
    assert middle.cpu_us == {"client": 2.0, "worker": 6.0}


def test_the_busiest_thread_is_chosen_by_its_median() -> None:
    rounds = [{"worker": 5.0, "router I/O": 90.0}, {"worker": 6.0, "router I/O": 2.0}, {"worker": 7.0}]
    assert busiest_thread(median([Sample(1, 1, 1, 0, {}, threads) for threads in rounds])) == ("worker", 6.0)


def test_a_pattern_chooses_cases_and_one_without_any_names_all() -> None:
    assert [case.name for case in choose(["txn-*", "put-8c-8r"])] == ["txn-1c-8r", "put-8c-8r", "txn-8c-8r"]
    assert len({case.name for case in CASES}) == len(CASES)
    assert [case.name for case in choose(["put-8c-1000r"])] == ["put-8c-1000r"]
    assert max(case.layout.regions for case in choose(["*"])) == 8, "large cases must be named in full"
    with pytest.raises(ValueError, match="no case is called 'puts'; there are: put-1c-1r, "):
        choose(["put-*", "puts"])


def test_a_version_is_a_checkout_an_environment_or_an_interpreter(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    link = tmp_path / "bin" / "python"
    link.symlink_to(sys.executable)
    assert parse_version(f"new={ROOT}").environ == {"PYTHONPATH": str(ROOT)}
    assert parse_version(str(ROOT)).name == ROOT.name
    assert parse_version(f"env={tmp_path}").python == parse_version(f"env={link}").python == str(link)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["old=/nowhere"], "/nowhere: neither an interpreter, nor an environment, nor a checkout"),
        ([f"a={ROOT}", f"a={ROOT}"], "two versions have the same name"),
        ([str(ROOT), "--cases", "unknown"], "no case is called 'unknown'"),
        ([str(ROOT), "--rounds", "0"], "--rounds 0 is too low"),
        ([str(ROOT), "--dir", "/nowhere"], "there is no such directory"),
    ],
)
def test_wrong_arguments_are_explained(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        compare_versions.main(arguments)
    assert message in capsys.readouterr().err


def test_the_cpu_time_of_another_process_is_known_while_it_runs() -> None:
    program = "import time\nwhile time.process_time() < 0.05: pass\nprint(flush=True)\ninput()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert 0.05 <= cpu_seconds(process.pid) < 5
        meter = CpuTime({"worker": [process.pid]})
        now = time.monotonic()
        meter.watch([], now, now + 0.01)
        assert meter.seconds.keys() == {"client", "worker"}
        assert 0 <= meter.seconds["worker"] < 0.05, "it waits for input"
        process.communicate()
    with pytest.raises(OSError, match="Invalid"):
        cpu_seconds(process.pid)


def test_the_cpu_time_of_a_server_includes_children_that_end_in_the_period() -> None:
    child = "import time\nwhile time.process_time() < 0.1: pass"
    program = f"import subprocess, sys\ninput('.')\nsubprocess.run([sys.executable, '-c', {child!r}])\ninput('.')"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdout.read(1)
        meter = CpuTime({"postgres": [process.pid]}, with_children=True)
        with meter.around_children():
            process.stdin.write(b"\n")
            process.stdin.flush()
            process.stdout.read(1)
        process.kill()
    assert meter.seconds["postgres"] >= 0.08, "the kernel counts ended children in steps of 10 ms"


def test_the_busiest_thread_of_a_process_is_measured_apart_from_the_others() -> None:
    program = "import threading as t\nt.Thread(target=exec, args=['while 1: pass'], daemon=True).start()\ninput('.')"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.read(1)
        meter = CpuTime({"worker": [process.pid]})
        with meter.around_children():
            enough_s = cpu_seconds(process.pid) + 0.05
            while cpu_seconds(process.pid) < enough_s:
                pass
        process.kill()
    assert meter.busiest.keys() == {"worker", "worker other"}
    assert meter.busiest["worker"] < meter.busiest["worker other"] / 2


def test_a_missing_etcd_is_explained(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("PATH", "")
    assert compare_etcd.main([]) == 2
    assert "etcd is not on the PATH: run ops/bench/build_etcd" in capsys.readouterr().err


def test_a_missing_postgres_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(postgres_cluster, "DEBIAN_VERSIONS", tmp_path)
    assert compare_postgres.main([]) == 2
    assert "run apt install postgresql" in capsys.readouterr().err


def test_each_application_call_is_measured_with_both_kinds_of_clients_on_one_node_and_on_three() -> None:
    cases = compare_postgres.parse(["--cases", "job-*"]).cases
    found = [(case.layout.nodes, case.processes, case.in_flight, case.blocking) for case in cases]
    assert found == [(1, 8, 8, True), (1, 8, 64, False), (3, 8, 8, True), (3, 8, 64, False)]
    assert sum(case.layout.regions == 1 for case in compare_postgres.parse([]).cases) == 4 * len(APPLICATION_CALLS)


def test_eight_regions_have_limits_for_the_rate_of_one_worker_and_the_cpu_time_of_four() -> None:
    cases = compare_postgres.parse(["--cases", "find-8b-1n*"]).cases
    samples = {
        case.name: {"postgres": [sample(100)], "nokv": [Sample(per_s, 1, 1, 0, {"worker": cpu_us})]}
        for case, (per_s, cpu_us) in zip(cases, [(40, 100), (19, 300), (10, 210)], strict=True)
    }

    assert compare_postgres.low_rates(cases, samples) + compare_postgres.high_costs(samples) == [
        "find-8b-1n-8r: nokv has 0.190 times the rate of PostgreSQL, less than 0.2",
        "find-8b-1n-8r-4w: nokv has 2.10 times the workers' CPU time of one region, above 2",
    ]


def test_the_data_are_cut_into_regions_of_equal_size(nokv_memory: nokv.Client) -> None:
    nokv_memory.put_many({b"a": bytes(19), b"b": bytes(9), b"c": bytes(9), b"d": bytes(19)})
    assert nokv_shop.equal_boundaries(nokv_memory, 3) == [b"b", b"d"]


def test_low_rates_of_blocking_calls_and_failed_calls_are_missed_limits(capsys: pytest.CaptureFixture[str]) -> None:
    options = compare_postgres.parse(["--cases", "find-8?-1n,job-8b-1n", "--json"])
    samples = {
        "find-8b-1n": {"postgres": [sample(100)], "nokv": [sample(10)]},
        "find-8c-1n": {"postgres": [sample(100)], "nokv": [sample(10)]},
        "job-8b-1n": {"postgres": [sample(100)], "nokv": [sample(50, errors=2)]},
    }

    low = compare_postgres.low_rates(options.cases, samples)

    assert command.report("test", options, samples, "postgres", missed=low) == 3
    assert json.loads(capsys.readouterr().out)["missed"] == [
        "find-8b-1n: nokv has 0.100 times the rate of PostgreSQL, less than 0.35",
        "2 requests have failed or got a wrong answer",
    ]


SHOP = Layout(1, 1, keys=30, application=True)


def test_the_application_calls_get_right_answers_and_lost_stock_is_noticed(nokv_memory: nokv.Client) -> None:
    nokv_shop.fill(nokv_memory, SHOP)
    calls = nokv_shop.Blocking(nokv_memory, Shop(SHOP, Random(1)))

    assert [name for name in APPLICATION_CALLS if not getattr(calls, name)()] == []
    assert nokv_shop.damage(nokv_memory, SHOP) == []
    nokv_memory.run(lambda tx: tx.add(nokv_shop.STOCK_KEY % 0, -1))
    assert nokv_shop.damage(nokv_memory, SHOP) == ["there are 1 orders, but 2 items were taken from the stock"]


def test_replicas_that_differ_or_cannot_be_read_are_damage() -> None:
    digests = {1: (b"a", b"a"), 2: (b"a", b"b")}
    replicas = [ReplicaFacts(region, at, 9, one) for region, found in digests.items() for at, one in enumerate(found)]

    assert unequal_regions([*replicas, ReplicaFacts(3, 0, error="no answer")]) == [
        "the replicas of region 2 differ: store 0: 61; store 1: 62",
        "the replicas of region 3 differ: store 0: no answer",
    ]


def test_rounds_with_many_regions_give_medians_and_all_errors() -> None:
    rounds = [many_regions.Result(8, 1.0, put_per_s=per_s, errors=n) for per_s, n in ((9.0, 1), (1.0, 0), (2.0, 0))]
    assert many_regions.medians(rounds) == many_regions.Result(8, 1.0, put_per_s=2.0, errors=1)


def test_the_report_of_the_load_generator_of_etcd_is_understood() -> None:
    report = """
Summary:
  Total:	2.5 secs.
  Slowest:	0.0516 secs.
  Fastest:	0.0012 secs.
  Average:	0.0147 secs.
  Stddev:	0.0044 secs.
  Requests/sec:	4321.6

Response time histogram:
  0.0012 [1]	|
  0.0516 [7]	|

Latency distribution:
  50% in 0.0135 secs.
  90% in 0.0198 secs.
  99% in 0.03125 secs.
  99.9% in 0.0487 secs.

Error distribution:
  [3]	context deadline exceeded
  [2]	etcdserver: request timed out
"""
    assert parse_report(report) == Load(10804, 4321.6, 13.5, 31.25, 5)
    short = report.replace("  99% in 0.03125 secs.\n", "").replace("  99.9% in 0.0487 secs.\n", "")
    assert parse_report(short).p99_ms == pytest.approx(51.6), "the slowest one"
    with pytest.raises(RuntimeError, match="no 'Requests/sec:' in what benchmark prints:\nbad"):
        parse_report("bad flag")


def test_a_function_counts_once_in_each_stack_that_contains_it() -> None:
    found = hottest(
        ["main (a.py:1);walk (a.py:5);walk (a.py:5) 6", "main (a.py:1) 2", "main (a.py:1);read (b c.py:9) 2"], 2
    )
    assert found == [Function("walk (a.py:5)", 0.6, 0.6), Function("main (a.py:1)", 0.2, 1.0)]
    assert hottest([], 2) == []


def test_numbers_of_the_cases_can_be_replaced() -> None:
    options = compare_etcd.parse(["--cases", "put-8c-8r", "--in-flight", "16", "--procs", "2", "--value", "1000"])
    (case,) = options.cases
    assert (case.in_flight, case.processes, case.layout) == (16, 2, Layout(8, 2, 1000))


def test_each_blocking_process_has_one_request_in_flight() -> None:
    (case,) = compare_etcd.parse(["--cases", "put-16b-1r", "--in-flight", "99", "--procs", "4"]).cases
    assert (case.in_flight, case.processes) == (4, 4)


def test_the_plot_shows_each_kind_of_process_and_stays_valid_with_any_name() -> None:
    cases = choose(["put-8c-8r"])
    drawn = plot(cases, {"put-8c-8r": {"old<new": [sample(100, 40.0)], "etcd": [sample(50, 20.0)]}}, "a & b")
    found = [element.text for element in ElementTree.fromstring(drawn).iter() if element.text]
    assert {"client: 10.0 us", "worker: 30.0 us", "40 us, 100/s", "old<new", "etcd"} <= set(found)


@pytest.mark.processes
@pytest.mark.soak
def test_two_versions_are_measured_in_one_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    versions = [f"old={ROOT}", f"new={sys.prefix}"]
    short = ["--cases", "put-8c-8r,get-1b-8r,get-many", "--rounds", "1", "--seconds", "0.5", "--warmup", "0.2"]
    assert compare_versions.main([*versions, *short, "--dir", str(tmp_path), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["schema"] == "nokv.compare-versions.v1"
    for case in ("put-8c-8r", "get-1b-8r", "get-many"):
        assert report["ratios"][case]["new"]["cpu"] > 0
        cpu_us = report["medians"][case]["old"]["cpu_us"]
        assert min(cpu_us[kind] for kind in ("client", "router", "worker", "manifest")) > 0


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.skipif(util.find_spec("psycopg") is None, reason="needs the dependency group bench, and PostgreSQL")
def test_all_application_calls_work_on_nokv_and_on_postgres_with_standbys(capsys: pytest.CaptureFixture[str]) -> None:
    small = ["--cases", "*-3n", "--procs", "1", "--in-flight", "2", "--keys", "100", "--dir", "/tmp"]
    compare_postgres.main([*small, "--rounds", "1", "--seconds", "0.2", "--warmup", "0", "--json"])
    medians = json.loads(capsys.readouterr().out)["medians"]
    assert len(medians) == 2 * len(APPLICATION_CALLS)
    for of_case in medians.values():
        assert [(name, one["errors"]) for name, one in of_case.items()] == [("postgres", 0), ("nokv", 0)]
        assert of_case["postgres"]["cpu_us"]["postgres"] > 0


@pytest.mark.processes
@pytest.mark.soak
def test_a_lost_key_fails_the_check_after_the_measurements(tmp_path: Path) -> None:
    peer, layout = NokvPeer(Version("nokv")), Layout(regions=2, workers=1, keys=100)
    try:
        url = peer.start(layout, tmp_path).url
        peer.check(layout)
        with nokv.Client(url) as db:
            db.delete(key_of(7))
        with pytest.raises(RuntimeError, match="1 of 100 keys have no value of 128 bytes"):
            peer.check(layout)
    finally:
        peer.stop()


def test_keys_are_divided_into_parts_of_equal_size() -> None:
    assert workers.equal_parts({b"a": 4, b"b": 1, b"c": 1, b"d": 2, b"e": 4}, 3) == [b"b", b"e"]


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.parametrize("load", workers.FACTORS_MIN)
def test_each_load_of_the_scaling_benchmark_gets_right_answers(load: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert not workers.main([load, "--workers", "2", "--share", "1", "--seconds", "0.5"])
    assert json.loads(capsys.readouterr().out)["per_s"][-1] > 0


@pytest.mark.soak
@pytest.mark.processes
def test_the_replicated_benchmark_measures_a_spread_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    replicated.main(["4:2:8", "--load", "put", "--share", "1", "--rounds", "1", "--seconds", "0.5"])
    assert json.loads(capsys.readouterr().out)["per_s"] > 0


@pytest.mark.soak
@pytest.mark.processes
def test_the_benchmark_of_the_schedulers_reports_each_period(capsys: pytest.CaptureFixture[str]) -> None:
    schedulers.main(["--workers", "2", "--share", "1", "--seconds", "20"])
    report = json.loads(capsys.readouterr().out)
    assert len(report["after_s"]) == len(report["per_s"]) == 2
    assert report["of_manual"] > 0


@pytest.mark.soak
@pytest.mark.processes
def test_the_benchmark_of_bulk_work_measures_each_call(capsys: pytest.CaptureFixture[str]) -> None:
    bulk.main(["--records", "3000", "--rounds", "1", "--without-postgres"])

    costs = json.loads(capsys.readouterr().out)["cpu_us"]["nokv"]
    assert list(costs) == list(bulk.CALLS)
    assert min(costs.values()) > 0


@pytest.mark.soak
@pytest.mark.processes
def test_each_step_of_the_proven_size_is_right_and_a_later_run_uses_the_kept_data(tmp_path: Path) -> None:
    options = proven_size.Options(records=(20_000,), dir=str(tmp_path))

    first = proven_size.run(options, log=print)
    second = proven_size.run(structs.replace(options, steps=("count",)), log=print)

    assert first.findings == second.findings == []
    assert (list(first.costs[20_000]), list(second.costs[20_000])) == (["load", *STEPS], ["count"])


@pytest.mark.soak
@pytest.mark.processes
def test_the_proven_size_can_run_the_join_directly_after_the_load(tmp_path: Path) -> None:
    report = proven_size.run(proven_size.Options(records=(20_000,), dir=str(tmp_path), steps=("join",)), log=print)

    assert report.findings == []


@pytest.mark.soak
@pytest.mark.processes
def test_the_benchmark_of_table_files_compares_each_command(capsys: pytest.CaptureFixture[str]) -> None:
    table_files.main(["--records", "2000"])

    ratios = json.loads(capsys.readouterr().out)["ratios"]
    assert len(ratios) == 5 and min(ratios.values()) > 0
