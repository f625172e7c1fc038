"""Options and order of all tests.

- `--first-seed N` adds N to the parameter `seed` of each test that has one. A commit is judged by the same seeds every
  time, and `./run soak` tries new ones.
- Of a test marked `sample(count)`, every commit runs `count` cases. The other cases get the mark `soak`.
- Tests marked `pure_python` are skipped if the modules are compiled (docs/contributing/compiled-modules.md).
- If the processes share the tests, long tests run first, so that no process is left alone with one at the end.
- The other tests of a file run in one process, which creates their fixtures once.
- No test reaches the cluster that the developer's environment names.
- A test leaves logging as it has found it.
- Processes that tests start obey SIGINT, even if the tests run in the background.
- With `--dist each`, each process collects and runs only its own share of the modules.
- If the teardown of a failed test hangs, the process prints its stacks and ends.
- The garbage collector skips the collected tests, and runs seldom.
"""

import faulthandler
import gc
import logging
import os
import re
import signal
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import pytest
from hypothesis import settings

from nokv.client import outcome
from nokv.runtime.variant import variant


def pytest_addoption(parser: pytest.Parser) -> None:
    """See the module."""
    parser.addoption(
        "--first-seed", type=int, default=0, help="added to the parameter `seed` of all tests that have one"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Let `-m seeded` choose these tests, and let Hypothesis obey `--hypothesis-seed` everywhere."""
    gc.set_threshold(20_000)
    for name in ("NOKV_URL", "NOKV_CONFIG"):
        os.environ.pop(name, None)
    config.option.loadscopereorder = False  # xdist would start with the groups that have the most tests
    if config.getoption("dist", None) == "each":
        config.pluginmanager.register(OwnModules())
    config.pluginmanager.register(TeardownLimit())
    settings.register_profile("nokv", derandomize=False, deadline=None, database=None, print_blob=True)
    settings.load_profile("nokv")
    config.addinivalue_line("markers", "seeded: has a parameter `seed`; set by tests/conftest.py")
    # A shell ignores SIGINT for jobs in the background. Their children inherit that, but not a handler.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


class TeardownLimit:
    """Limits the teardown of a failed test, because pytest-timeout stops its timer at the failure. After a deadlock,
    the teardown usually hangs too, and the run would end without naming the test."""

    def __init__(self) -> None:
        self._stderr = os.dup(2)  # pytest captures the descriptor itself while a test runs

    @pytest.hookimpl(trylast=True)  # after the debugger of --pdb has ended
    def pytest_exception_interact(self, node: pytest.Item | pytest.Collector) -> None:
        if isinstance(node, pytest.Item):
            faulthandler.dump_traceback_later(float(node.config.getini("timeout")), file=self._stderr, exit=True)

    def pytest_runtest_logfinish(self) -> None:
        faulthandler.cancel_dump_traceback_later()

    def pytest_unconfigure(self) -> None:
        faulthandler.cancel_dump_traceback_later()
        os.close(self._stderr)


FIRST_STEP: Final = "not slow and not soak"
LONG_MODULE: Final = re.compile(r"^pytestmark = .*pytest\.mark\.(slow|soak)\b", re.MULTILINE)
"""Matches a module without any test of the first step, which that step need not import."""


def pytest_collection() -> None:
    """Collecting creates millions of objects and almost no garbage."""
    gc.disable()


def has_own_modules(config: pytest.Config) -> bool:
    """Whether this process is one of `--dist each`."""
    return "has_own_modules" in getattr(config, "workerinput", {})


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With `--dist each`, give each module to one process. In the other modes of xdist, every process imports and
    collects all modules before the first test can start."""
    if not has_own_modules(config) or not collection_path.match("test_*.py"):
        return None
    if config.option.markexpr == FIRST_STEP and LONG_MODULE.search(collection_path.read_text()):
        return True
    worker = config.workerinput
    owner = crc32(bytes(collection_path.relative_to(config.rootpath))) % worker["workercount"]
    return True if worker["workerid"] != f"gw{owner}" else None


class OwnModules:
    """The part of `--dist each` in the main process."""

    def __init__(self) -> None:
        self._collected = 0

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["has_own_modules"] = True

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._collected += len(ids)

    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = self._collected  # xdist takes the number of one process for the total


LONG_FIRST: Final = (
    ".ci/test_checks",
    "sim/test_seeds",
    "mutants/test_mutants",
    "impairments/test_availability",
    "processes/test_essentials",
)
"""Test modules whose single tests take longest, in this order."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Shift the seeds and take samples before tests are chosen by their markers, skip what cannot run, and sort."""
    mark_cases_outside_samples(items)
    compiled = variant() == "compiled"
    for item in items:
        if compiled and item.get_closest_marker("pure_python"):
            item.add_marker(pytest.mark.skip(reason="not possible with compiled modules"))
        callspec = getattr(item, "callspec", None)
        if callspec is not None and "seed" in callspec.params:
            item.add_marker("seeded")
            callspec.params["seed"] += config.getoption("first_seed")
        # Without a group, each test is a unit of work, and xdist needs quadratic time in the number of units.
        if rank_of(item.path) == len(LONG_FIRST) and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    if not has_own_modules(config):
        items.sort(key=lambda item: rank_of(item.path))


@cache
def rank_of(module: Path) -> int:
    """The position of a module in LONG_FIRST. All other modules share the position after the last."""
    name = f"{module.parent.name}/{module.stem}"
    return LONG_FIRST.index(name) if name in LONG_FIRST else len(LONG_FIRST)


def mark_cases_outside_samples(items: list[pytest.Item]) -> None:
    """Mark the cases that only `./run soak` runs. A sample is spread evenly over the cases of its test."""
    cases_of: defaultdict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        if (sample := item.get_closest_marker("sample")) and not item.get_closest_marker("soak"):
            cases_of[item.nodeid.partition("[")[0], sample.args[0]].append(item)
    for (_test, count), cases in cases_of.items():
        sampled = {(2 * part + 1) * len(cases) // (2 * count) for part in range(count)}
        for at, case in enumerate(cases):
            if at not in sampled:
                case.add_marker("soak")


def pytest_collection_finish() -> None:
    """Keep thousands of tests and their modules out of later collections, one of which follows each simulator run."""
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True)
def only_expected_outcome_events() -> Iterator[None]:
    """Fail if a write has met an event that the tables of its outcome do not list, also in a background task."""
    yield
    unexpected = [f"{event.name} in {state.name}" for state, event in outcome.unexpected]
    outcome.unexpected.clear()
    assert not unexpected, "nokv/client/outcome.py does not expect these events"


@pytest.fixture(autouse=True)
def logging_restored() -> Iterator[None]:
    """Commands that run in the process of a test set up logging for good, which would change what later tests see."""
    loggers = (logging.getLogger(), logging.getLogger("nokv.net"))
    before = [(logger.level, logger.handlers[:]) for logger in loggers]
    yield
    for logger, (level, handlers) in zip(loggers, before, strict=True):
        logger.handlers[:] = handlers
        if logger.level != level:
            logger.setLevel(level)


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """Leave out the threads that renew leases. They report a lock or job that an earlier test has dropped only when its
    renewal is due. So test the messages of renewals with asyncio."""

    def is_kept(record: logging.LogRecord) -> bool:
        return record.threadName != "nokv-lease"

    handler = caplog.handler
    handler.addFilter(is_kept)
    yield caplog
    handler.removeFilter(is_kept)
