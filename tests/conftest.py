"""Options and order of all tests.

- `--first-seed N` adds N to the parameter `seed` of each test that has one. A commit is judged by the same seeds every
  time, and `./run soak` tries new ones.
- Tests marked `pure_python` are skipped if the modules are compiled (docs/contributing/compiled-modules.md).
- Long tests run first, so that no process is left alone with one at the end.
- The garbage collector skips the collected tests, and runs seldom.
"""

import gc
from typing import Final

import pytest
from hypothesis import settings

from nokv.runtime.variant import variant


def pytest_addoption(parser: pytest.Parser) -> None:
    """See the module."""
    parser.addoption(
        "--first-seed", type=int, default=0, help="added to the parameter `seed` of all tests that have one"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Let `-m seeded` choose these tests, and let Hypothesis obey `--hypothesis-seed` everywhere."""
    settings.register_profile("nokv", derandomize=False, deadline=None, database=None, print_blob=True)
    settings.load_profile("nokv")
    config.addinivalue_line("markers", "seeded: has a parameter `seed`; set by tests/conftest.py")


LONG_FIRST: Final = (
    "sim/test_seeds",
    ".ci/test_checks",
    "mutants/test_mutants",
    "impairments/test_availability",
    "processes/test_essentials",
    "node/test_real_node",
)
"""Test modules whose single tests take longest, in this order."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Shift the seeds, before tests are chosen by their markers, skip what cannot run, and sort the tests."""
    compiled = variant() == "compiled"
    for item in items:
        if compiled and item.get_closest_marker("pure_python"):
            item.add_marker(pytest.mark.skip(reason="not possible with compiled modules"))
        callspec = getattr(item, "callspec", None)
        if callspec is not None and "seed" in callspec.params:
            item.add_marker("seeded")
            callspec.params["seed"] += config.getoption("first_seed")
    rank = {name: at for at, name in enumerate(LONG_FIRST)}
    items.sort(key=lambda item: rank.get(f"{item.path.parent.name}/{item.path.stem}", len(rank)))


def pytest_collection_finish() -> None:
    """Keep thousands of tests and their modules out of later collections, one of which follows each simulator run."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000)
