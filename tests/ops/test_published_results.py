"""How the published results are measured, stored and rendered."""

import os
import signal
import subprocess
import sys
import threading
import time
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import structs, to_builtins

from ops.bench.comparison.cpu_time import cpu_seconds
from ops.bench.comparison.rounds import Sample
from ops.bench.proven_size import __main__ as proven_size
from ops.bench.proven_size.service import Service
from ops.bench.proven_size.steps import STEPS
from ops.bench.published import conditions, measure, render, sizing
from ops.bench.published.markdown import number, of_part, rate_ratio
from ops.bench.published.measure import PartError, main, measure_part, measure_parts
from ops.bench.published.parts import PARTS, UNRECORDED
from ops.bench.published.render import BLOCKS, rendered
from ops.bench.published.run import RESULTS, ROOT, Machine, Measurement, Report, Run, load, save
from ops.bench.systems.nokv_peer import parse_version

pytestmark = pytest.mark.slow
needs_postgres = pytest.mark.skipif(
    not all(map(find_spec, ("psycopg", "sqlalchemy"))), reason="needs the extra bench, and PostgreSQL"
)

MACHINE = Machine("cpu", 2, 8, "ext4", "6.1", "3.11.2")
COMMIT = "0123abcd"
EARLIER = Measurement("python -m earlier", COMMIT, "2030-01-02", 0.0, 1.0, [{"rounds": 3}])


def run_with(**parts: Measurement) -> Run:
    return Run(MACHINE, parts, "9.1")


def measured(*reports: Report) -> Measurement:
    return structs.replace(EARLIER, reports=list(reports))


def printing(report: str, folder: Path) -> str:
    """The arguments of a part that prints this report."""
    (path := folder / "report.json").write_text(report)
    return f"json.tool --compact {path}"


@pytest.fixture
def good_conditions(monkeypatch: pytest.MonkeyPatch) -> None:
    """MACHINE has no other work, and a clean checkout of COMMIT."""
    monkeypatch.setattr(conditions, "this_machine", lambda: MACHINE)
    monkeypatch.setattr(conditions, "present_commit", lambda: COMMIT)
    monkeypatch.setattr(conditions, "changed_files", list)
    monkeypatch.setattr(conditions, "busy_cores", lambda: 0.0)
    monkeypatch.setattr(conditions.OtherWork, "cores", lambda _self: 0.0)


@pytest.mark.usefixtures("good_conditions")
def test_a_measured_part_replaces_its_result_and_all_other_results_stay(tmp_path: Path) -> None:
    results = tmp_path / "results.json"
    parts = {"failing": f"json.tool {tmp_path / 'missing.json'}", "again": printing('{"per_s": 5}', tmp_path)}

    missing = measure_parts(run_with(other=EARLIER, failing=EARLIER, again=EARLIER), parts, COMMIT, results, 60.0)

    assert missing == ["failing"]
    reports = {name: part.reports for name, part in load(results).parts.items()}
    assert reports == {"other": EARLIER.reports, "failing": EARLIER.reports, "again": [{"per_s": 5}] * 3}


@pytest.mark.usefixtures("good_conditions")
@pytest.mark.parametrize(
    ("rounds", "cores_before", "cores_during", "commit_after", "message"),
    [
        (2, 0.0, 0.0, COMMIT, "it has 2 rounds instead of at least 3"),
        (3, 0.9, 0.0, COMMIT, "the machine has other work: 0.90 cores are in use"),
        (3, 0.0, 0.5, COMMIT, "other processes used 0.5 cores"),
        (3, 0.0, 0.0, "4567cdef", "the code has changed from commit 0123abcd to 4567cdef"),
    ],
)
def test_a_part_that_breaks_a_rule_is_not_saved(
    rounds: int,
    cores_before: float,
    cores_during: float,
    commit_after: str,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(conditions, "busy_cores", lambda: cores_before)
    monkeypatch.setattr(conditions.OtherWork, "cores", lambda _self: cores_during)
    monkeypatch.setattr(conditions, "present_commit", iter([COMMIT, commit_after]).__next__)
    parts, results = {"part": printing(f'{{"rounds": {rounds}}}', tmp_path)}, tmp_path / "results.json"

    assert measure_parts(run_with(), parts, COMMIT, results, 60.0) == ["part"]
    assert message in capsys.readouterr().err
    assert not results.exists()


@pytest.mark.usefixtures("good_conditions")
@pytest.mark.parametrize(
    ("condition", "value", "message"),
    [
        ("this_machine", structs.replace(MACHINE, cores=4), "drop them with --new"),
        ("present_commit", "4567cdef", "has results of commit 0123abcd, but this is 4567cdef"),
        ("changed_files", ["nokv/config.py"], "uncommitted changes: nokv/config.py"),
    ],
)
def test_results_of_other_machines_or_other_code_are_not_added(
    condition: str,
    value: object,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    save(run_with(idle=EARLIER), results := tmp_path / "results.json")
    monkeypatch.setattr(conditions, condition, lambda: value)
    with pytest.raises(SystemExit):
        main(["--output", str(results), "--parts", "data", "--resume"])
    assert message in capsys.readouterr().err


@pytest.mark.usefixtures("good_conditions")
@pytest.mark.parametrize(("earlier", "exit_code", "renderings"), [(PARTS, 0, 1), (["idle"], 3, 0)])
def test_the_pages_are_written_when_all_parts_are_measured_and_missed_limits_are_printed(
    earlier: list[str],
    exit_code: int,
    renderings: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    save(run_with(**dict.fromkeys(earlier, EARLIER)), results := tmp_path / "results.json")
    calls: list[object] = []
    monkeypatch.setattr(measure, "RESULTS", results)
    monkeypatch.setattr(render, "main", calls.append)
    monkeypatch.setattr(signal, "signal", lambda _number, _handler: None)
    monkeypatch.setitem(PARTS, "data", printing('{"rounds": 3, "passed": false, "missed": ["too slow"]}', tmp_path))

    assert main(["--parts", "data"]) == exit_code
    assert len(calls) == renderings
    assert "missed limit in data: too slow" in capsys.readouterr().err


@pytest.mark.usefixtures("good_conditions")
def test_a_retired_part_is_skipped_with_a_warning_and_the_other_parts_are_measured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    save(run_with(**dict.fromkeys(PARTS, EARLIER)), results := tmp_path / "results.json")
    monkeypatch.setattr(signal, "signal", lambda _number, _handler: None)
    monkeypatch.setitem(PARTS, "data", printing('{"rounds": 4}', tmp_path))

    assert main(["--output", str(results), "--parts", "versions", "data"]) == 0
    assert capsys.readouterr().err.count("./run bench --compare versions") == 1
    assert load(results).parts["data"].reports == [{"rounds": 4}]


def test_a_process_that_is_not_a_descendant_counts_as_other_work() -> None:
    program = (
        "from ops.bench.published.conditions import OtherWork\n"
        "import time\n"
        "began = time.monotonic()\n"
        "with OtherWork() as others:\n"
        "    input('.')\n"
        "print(others.cores() * (time.monotonic() - began))"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as observer:
        assert observer.stdout is not None
        observer.stdout.read(1)
        enough_s = cpu_seconds(os.getpid()) + 0.1
        while cpu_seconds(os.getpid()) < enough_s:
            pass
        output, _ = observer.communicate(b"\n")
    assert float(output) >= 0.08


def test_a_process_that_begins_and_ends_during_a_measurement_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    other = SimpleNamespace(pid=-1, info={"ppid": 1, "cpu_times": (3.0, 0.0)})
    samples = [[], [other]]
    has_ended = threading.Event()

    def process_iter(_attributes: list[str]) -> list[SimpleNamespace]:
        if samples:
            return samples.pop(0)
        has_ended.set()
        return []

    monkeypatch.setattr(conditions, "SAMPLE_S", 0.001)
    monkeypatch.setattr(conditions.psutil, "process_iter", process_iter)
    began = time.monotonic()

    with conditions.OtherWork() as others:
        assert has_ended.wait(30)
    assert others.cores() * (time.monotonic() - began) >= 3.0


def test_an_installation_with_other_sources_is_recognised(tmp_path: Path) -> None:
    (tmp_path / "nokv").mkdir()
    (tmp_path / "nokv" / "__init__.py").touch()
    assert "__init__.py" in conditions.other_sources(parse_version(str(tmp_path)))
    assert conditions.other_sources(parse_version(str(ROOT))) == []


def test_repeated_reports_give_medians_and_the_highest_counts() -> None:
    part = measured(*({"rows": [{"per_s": per_s, "errors": n}]} for per_s, n in ((9.0, 0), (1.0, 4), (2.0, 0))))
    assert (part.rounds, part.report) == (3, {"rows": [{"per_s": 2.0, "errors": 4}]})


def test_a_limit_that_is_missed_in_any_round_is_recorded_but_the_pages_show_only_results() -> None:
    part = measured({"passed": True}, {"passed": False, "missed": ["too slow"]}, {"passed": False})

    text = of_part("part", lambda _report: "table")(run_with(part=part))

    assert part.missed == ["too slow", "at least one of those that `--help` of the command describes"]
    assert text.startswith("table\n\nMeasured in 3 rounds by") and "too slow" not in text


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (structs.replace(EARLIER, commit="4567cdef"), "different commits: 0123abcd, 4567cdef"),
        (structs.replace(EARLIER, other_cores=8.0), "data: other processes used 8 cores"),
        (measured({"rounds": 1}), "data: it has 1 rounds"),
        (EARLIER, "these parts are missing: application-1, application-3, etcd-1"),
        (EARLIER, "this branch does not contain the commit 0123abcd"),
    ],
)
def test_results_that_break_a_rule_are_not_rendered(
    part: Measurement, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save(run_with(idle=EARLIER, data=part), results := tmp_path / "results.json")
    with pytest.raises(SystemExit):
        render.main(["--input", str(results)])
    assert message in capsys.readouterr().err


@pytest.mark.usefixtures("good_conditions")
@pytest.mark.parametrize(
    ("part", "user", "message"),
    [
        ("workers", 1000, "need root for their control groups: workers"),
        ("workers", 0, "the chart needs matplotlib"),
        ("redis", 0, "redis-benchmark is missing"),
        ("proven-size", 0, "lower --proven-records"),
    ],
)
def test_no_part_runs_if_a_later_part_lacks_something(
    part: str,
    user: int,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    results = tmp_path / "results.json"
    monkeypatch.setattr(measure, "PARTS", {"first": printing('{"rounds": 3}', tmp_path), part: PARTS[part]})
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit):
        main(["--output", str(results), "--proven-records", str(10**15)])
    assert message in capsys.readouterr().err
    assert not results.exists()


def test_no_page_is_written_without_matplotlib(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "page.md"
    page.write_text("<!-- results: conditions -->\nstale\n<!-- end -->\n")
    monkeypatch.setattr(render, "PAGES", [page])
    monkeypatch.setattr(render, "is_in_history", lambda _commit: True)
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(SystemExit):
        render.main([])
    assert "the chart needs matplotlib" in capsys.readouterr().err
    assert "stale" in page.read_text()


def test_a_proven_size_of_another_machine_is_shown_with_that_machine() -> None:
    other = Run(structs.replace(MACHINE, cpu="other cpu"), {"proven-size": structs.replace(EARLIER, other_cores=0.1)})

    run = run_with(idle=EARLIER).with_proven_size(other)

    first, second = BLOCKS["conditions"](run).splitlines()[2:]
    assert first == "| 9.1 | 2030-01-02 | 2 cores, cpu | 8 GiB | ext4 | 6.1 | 3.11.2 | 0.00 cores |"
    assert second.startswith("| 9.1, [proven size](#proven-size) | 2030-01-02 | 2 cores, other cpu |")
    assert second.endswith("| 0.10 cores |")


@pytest.mark.parametrize(
    ("parts", "message"),
    [
        ({"proven-size": structs.replace(EARLIER, commit="4567cdef")}, "different commits: 0123abcd, 4567cdef"),
        ({"proven-size": structs.replace(EARLIER, other_cores=8.0)}, "proven-size: other processes used 8 cores"),
        ({"idle": EARLIER}, "has no part proven-size"),
    ],
)
def test_a_proven_size_that_breaks_a_rule_is_not_added(
    parts: dict[str, Measurement], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save(run_with(idle=EARLIER), results := tmp_path / "results.json")
    save(run_with(**parts), other := tmp_path / "other.json")

    with pytest.raises(SystemExit):
        render.main(["--input", str(results), "--proven-size", str(other)])

    assert message in capsys.readouterr().err
    assert list(load(results).parts) == ["idle"]


def test_a_part_may_be_missing_only_in_the_run_of_a_release_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(UNRECORDED, "9.0", {"redis"})
    run = run_with(**dict.fromkeys(PARTS.keys() - {"redis"}, EARLIER))
    assert run.faults() == ["these parts are missing: redis"]
    assert structs.replace(run, release="9.0").faults() == []


def test_a_block_keeps_its_text_until_the_run_has_all_its_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(UNRECORDED, "9.1", {"part"})
    monkeypatch.setitem(BLOCKS, "block", of_part("part", lambda _report: "new"))
    page = "<!-- results: block -->\nold\n<!-- end -->"

    assert rendered(page, run_with()) == page
    assert "new" in rendered(page, run_with(part=EARLIER))


def test_the_ratio_of_two_systems_is_the_median_of_the_ratios_in_the_rounds() -> None:
    rates = {"nokv": (100, 120, 200), "other": (50, 100, 100)}
    samples = {name: [Sample(per_s, 1, 1, 0, {}, {}) for per_s in rounds] for name, rounds in rates.items()}
    assert rate_ratio(to_builtins({"samples": {"put": samples}}), "put", "nokv", "other") == "2.00"


def test_a_block_states_the_length_of_its_rounds() -> None:
    part = structs.replace(EARLIER, command="python -m program --rounds 3 --seconds 2.5 --warmup 1")
    text = of_part("part", lambda _report: "table")(run_with(part=part))
    assert text.endswith("Measured in 3 rounds of 2.5 s by `python -m program`.")


def test_the_time_to_replace_a_node_lies_between_independent_copies_and_a_shared_speed() -> None:
    join = sizing.joining(records=1_000_000, pair_bytes=100, file_bytes=2e8, seconds=10)

    text = sizing.copy_times([join], {"copies_max": 8, "split_bytes": 5e8})

    results = [line.split(" | ")[1].removesuffix(" |") for line in text.splitlines()[3:]]
    assert results == ["10 MB", "50 s", "600 GB", "62 minutes", "8.3 hours"]


def small_run(arguments: dict[str, str]) -> Run:
    """The recorded run, in which some parts are measured again with further arguments."""
    run = load(RESULTS)
    for name, further in arguments.items():
        run.parts[name] = measure_part(f"{PARTS[name]} {further}", COMMIT, timeout_s=250.0)
    return run


@pytest.mark.soak
@pytest.mark.processes
@needs_postgres
def test_the_tables_show_the_orm_after_plain_psycopg() -> None:
    small = "--cases '*-1n' --procs 1 --in-flight 2 --keys 100 --rounds 1 --seconds 0.2 --warmup 0"

    run = small_run({"application-1": small})

    text = BLOCKS["application-1"](run)
    assert "| blocking: NoKV | blocking: psycopg | blocking: ORM | asyncio: NoKV |" in text
    assert "wrong answers in all cases: 0." in " ".join(text.split())
    assert "with an ORM" in BLOCKS["regions-summary"](run)
    assert not [line for line in run.parts["application-1"].missed if "sqlalchemy" in line]


@pytest.mark.soak
@pytest.mark.processes
@needs_postgres
def test_moving_a_table_is_shown_for_both_systems() -> None:
    text = BLOCKS["movement"](small_run(dict.fromkeys(("movement", "movement-postgres"), "--records 5000")))

    assert text.count(" µs |") == 8
    assert "5,000 records" in text
    assert "Measured in 3 rounds" in text


@pytest.mark.soak
@pytest.mark.processes
def test_the_ratios_of_table_files_are_shown() -> None:
    text = BLOCKS["table-files"](small_run({"table-files": "--records 2000 --rounds 1"}))
    assert "| ratio of CPU time, 2,000 records | CSV | NDJSON |" in text


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.usefixtures("good_conditions")
def test_one_round_of_the_proven_size_is_published_at_the_given_size_with_its_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = tmp_path / "results.json"
    monkeypatch.setitem(PARTS, "proven-size", f"{PARTS['proven-size']} --logs {tmp_path}")
    monkeypatch.setattr(signal, "signal", lambda _number, _handler: None)

    main(["--output", str(results), "--parts", "proven-size", "--proven-records", "20000"])

    run = load(RESULTS)
    run.parts.update(load(results).parts)
    text = BLOCKS["proven-size"](run)
    assert list(run.parts["proven-size"].report["costs"]["20000"]) == ["load", *STEPS]
    assert "20,000 records" in text
    assert "Measured in one round" in text
    assert BLOCKS["sizing-copies"](run).count("| pairs of ") == 2
    assert sorted(path.name for path in tmp_path.glob("*/*.log")) == ["node-1.log", "node-joined-1.log"]


@pytest.mark.soak
@pytest.mark.processes
def test_a_failed_step_of_the_proven_size_is_shown_with_its_failed_small_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    def outage(service: Service) -> None:
        service.cluster.nodes[0].kill()
        service.table.get(0)

    monkeypatch.setitem(STEPS, "restart", outage)

    report = proven_size.run(proven_size.Options(records=(1000,), steps=("restart",)), log=print)

    text = BLOCKS["proven-size"](run_with(**{"proven-size": measured(to_builtins(report, str_keys=True))}))
    first = report.failures[0]
    assert "**A step has failed:** `restart with 1,000 records" in text
    assert f"| kill and restart | {first.call} at {first.after_s:.1f} s" in text
    assert f"`{first.cause.partition(':')[0]}: " in text


def test_the_time_limit_ends_a_part() -> None:
    with pytest.raises(PartError, match="time limit"):
        measure_part("timeit 'while True: pass'", COMMIT, timeout_s=0.2)


def test_rendering_replaces_only_the_text_between_markers() -> None:
    page = "before\n<!-- results: conditions -->\nstale\n<!-- end -->\nafter\n"

    text = rendered(page, run_with(idle=EARLIER))

    assert text.startswith("before\n<!-- results: conditions -->\n")
    assert text.endswith("<!-- end -->\nafter\n")
    assert "| 9.1 | 2030-01-02 |" in text
    assert "stale" not in text


@pytest.mark.parametrize(("value", "text"), [(12_345.6, "12,300"), (99.96, "100"), (6.1234, "6.12"), (0.0, "0")])
def test_results_have_three_significant_digits(value: float, text: str) -> None:
    assert number(value) == text
