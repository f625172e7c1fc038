"""The tables of results are those of the recorded run."""

from ops.bench.published.render import BLOCKS, MARKED, PAGES, rendered
from ops.bench.published.run import RESULTS, load
from ops.bench.published.workers import CHART, chart_caption


def test_the_pages_show_the_recorded_run() -> None:
    run = load(RESULTS)
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        assert text == rendered(text, run), "run: python -m ops.bench.published.render"


def test_the_chart_is_that_of_the_recorded_commit() -> None:
    run = load(RESULTS)
    for text in (chart_caption(run), run.parts["workers"].commit):
        assert text in CHART.read_text(encoding="utf-8"), "run: python -m ops.bench.published.render"


def test_the_recorded_run_follows_the_rules_for_published_results() -> None:
    assert load(RESULTS).faults() == [], "run: ./run bench --publish --new"


def test_each_block_appears_once() -> None:
    names = [name for page in PAGES for name in MARKED.findall(page.read_text(encoding="utf-8"))]
    assert sorted(names) == sorted(BLOCKS)
