"""The tables of results are those of the recorded run."""

from ops.bench.published import regions
from ops.bench.published.parts import REGION_PARTS
from ops.bench.published.render import BLOCKS, MARKED, PAGES, rendered
from ops.bench.published.run import REGION_RESULTS, RESULTS, load


def test_the_pages_show_the_recorded_run() -> None:
    run = load(RESULTS)
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        assert text == rendered(text, run), "run: python -m ops.bench.published.render"
        assert text == rendered(text, load(REGION_RESULTS), regions.BLOCKS), "run the same with --regions"


def test_the_recorded_run_follows_the_rules_for_published_results() -> None:
    assert load(RESULTS).faults() == [], "run: ./run bench --publish --new"
    assert load(REGION_RESULTS).faults(REGION_PARTS) == [], "run: ./run bench --publish --new --regions"


def test_each_block_appears_once() -> None:
    names = [name for page in PAGES for name in MARKED.findall(page.read_text(encoding="utf-8"))]
    assert sorted(names) == sorted([*BLOCKS, *regions.BLOCKS])
