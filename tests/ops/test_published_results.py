"""How the published results are measured, stored and rendered."""

from pathlib import Path

import pytest

from ops.bench.published.measure import PartError, measure_part, measure_parts
from ops.bench.published.render import rendered
from ops.bench.published.run import Machine, Measurement, Run, load
from ops.bench.published.tables import number

MACHINE = Machine("cpu", 2, 8, "ext4", "6.1", "3.11.2")


def run_with(**parts: Measurement) -> Run:
    return Run("0123abcd", "2030-01-02", MACHINE, 0.0, parts)


def test_a_failed_part_is_left_out_and_the_other_parts_are_saved(tmp_path: Path) -> None:
    report, results = tmp_path / "report.json", tmp_path / "results.json"
    report.write_text('{"per_s": 5}')
    earlier = Measurement("python -m earlier", 1.0, {})
    failing = f"json.tool {tmp_path / 'missing.json'}"
    parts = {"earlier": failing, "failing": failing, "new": f"json.tool --compact {report}"}

    missing = measure_parts(run_with(earlier=earlier), parts, results, limit_s=60.0)

    assert missing == ["failing"]
    assert {name: part.report for name, part in load(results).parts.items()} == {"earlier": {}, "new": {"per_s": 5}}


def test_the_time_limit_ends_a_part() -> None:
    with pytest.raises(PartError, match="time limit"):
        measure_part("timeit 'while True: pass'", timeout_s=0.2)


def test_rendering_replaces_only_the_text_between_markers() -> None:
    page = "before\n<!-- results: conditions -->\nstale\n<!-- end -->\nafter\n"

    text = rendered(page, run_with())

    assert text.startswith("before\n<!-- results: conditions -->\n")
    assert text.endswith("<!-- end -->\nafter\n")
    assert "0123abcd" in text
    assert "stale" not in text


def test_a_block_says_that_its_part_is_missing() -> None:
    assert "does not include the part `idle`" in rendered("<!-- results: idle -->\n<!-- end -->", run_with())


@pytest.mark.parametrize(("value", "text"), [(12_345.6, "12,300"), (99.96, "100"), (6.1234, "6.12"), (0.0, "0")])
def test_results_have_three_significant_digits(value: float, text: str) -> None:
    assert number(value) == text
