"""How the published results are measured, stored and rendered."""

from pathlib import Path

import pytest

from ops.bench.published.markdown import number
from ops.bench.published.measure import PartError, main, measure_part, measure_parts
from ops.bench.published.render import rendered
from ops.bench.published.run import Machine, Measurement, Run, load, save

MACHINE = Machine("cpu", 2, 8, "ext4", "6.1", "3.11.2")
EARLIER = Measurement("python -m earlier", "0123abcd", "2030-01-02", 0.0, 1.0, {})


def run_with(**parts: Measurement) -> Run:
    return Run(MACHINE, parts)


def test_a_measured_part_replaces_its_result_and_all_other_results_stay(tmp_path: Path) -> None:
    report, results = tmp_path / "report.json", tmp_path / "results.json"
    report.write_text('{"per_s": 5}')
    parts = {"failing": f"json.tool {tmp_path / 'missing.json'}", "again": f"json.tool --compact {report}"}

    missing = measure_parts(run_with(other=EARLIER, failing=EARLIER, again=EARLIER), parts, results, limit_s=60.0)

    assert missing == ["failing"]
    reports = {name: part.report for name, part in load(results).parts.items()}
    assert reports == {"other": {}, "failing": {}, "again": {"per_s": 5}}


def test_results_of_two_machines_are_not_mixed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save(run_with(raft=EARLIER), results := tmp_path / "results.json")
    with pytest.raises(SystemExit):
        main(["--output", str(results), "--parts", "raft"])
    assert "drop them with --new" in capsys.readouterr().err


def test_the_time_limit_ends_a_part() -> None:
    with pytest.raises(PartError, match="time limit"):
        measure_part("timeit 'while True: pass'", timeout_s=0.2)


def test_rendering_replaces_only_the_text_between_markers() -> None:
    page = "before\n<!-- results: conditions -->\nstale\n<!-- end -->\nafter\n"

    text = rendered(page, run_with(raft=EARLIER))

    assert text.startswith("before\n<!-- results: conditions -->\n")
    assert text.endswith("<!-- end -->\nafter\n")
    assert "0123abcd" in text
    assert "stale" not in text


def test_a_block_says_that_its_part_is_missing() -> None:
    assert "do not include the part `idle`" in rendered("<!-- results: idle -->\n<!-- end -->", run_with())


@pytest.mark.parametrize(("value", "text"), [(12_345.6, "12,300"), (99.96, "100"), (6.1234, "6.12"), (0.0, "0")])
def test_results_have_three_significant_digits(value: float, text: str) -> None:
    assert number(value) == text
