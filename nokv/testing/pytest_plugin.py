"""Pytest fixtures that give a test an empty NoKV store, either in memory or as a cluster of real processes. So users
can test programs that use NoKV without a setup of their own: pytest finds the fixtures by itself where NoKV is
installed.

The fixtures `nokv_memory` and `nokv_store` give each test a new store in memory::

    def test_login(nokv_memory, nokv_clock):
        login(nokv_memory, "ada")
        nokv_clock.advance(3600)                    # only this call lets time pass
        assert not is_logged_in(nokv_memory, "ada")

    async def test_login_awaited(nokv_store):
        async with AsyncMemoryClient(nokv_store) as db: ...

The fixture `nokv_cluster` is a cluster of real processes. All tests of a session share the cluster: before each test,
all keys are deleted, and after each test, the faults that the test has caused are repaired::

    def test_survives(nokv_cluster):
        db = nokv_cluster.client()
        db.put(b"k", b"v")
        nokv_cluster.kill_node(nokv_cluster.leader_of(b"k"))
        assert db.get(b"k") == b"v"

    FULL = {"storage.free_bytes_min": 1 << 50, "storage.free_bytes_resume": 1 << 50}

    @pytest.mark.nokv_cluster(nodes=1, settings=FULL)     # this test gets its own cluster
    def test_full_disk(nokv_cluster): ...

    @pytest.mark.nokv_cluster(relayed=True)               # its connections can be delayed
    def test_slow_network(nokv_cluster):
        with nokv_cluster.delayed(seconds=0.05): ...      # or only for some nodes: delayed(2, seconds=0.05)

    def test_wrong_clock(nokv_cluster):
        with nokv_cluster.wrong_clock(2, seconds=3600): ...

pytest's ini file can set the size of the shared cluster: `nokv_nodes` (default 3), `nokv_workers` (1) and
`nokv_regions` (3). With pytest-xdist, each test process has its own cluster, with its own ports and directories.

When a test with a cluster fails, pytest shows the last lines of the nodes' logs. This plugin imports NoKV only when a
test uses one of the fixtures, so other tests start as fast as before. The class `Harness` in harness.py causes the
faults, for example a killed node.
"""

import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import Any, Final

import pytest

lazy from nokv import AsyncClient, Client
lazy from nokv.testing.cluster import LocalCluster
lazy from nokv.testing.harness import SETTINGS, Harness
lazy from nokv.testing.memory.clients import MemoryClient, redirected
lazy from nokv.testing.memory.clock import ManualClock
lazy from nokv.testing.memory.store import MemoryStore

MARKER: Final = "nokv_cluster"
_IN_USE: Final = pytest.StashKey["Harness"]()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the options of the ini file that set the size of the shared cluster."""
    parser.addini("nokv_nodes", "number of nodes of the shared nokv_cluster", default="3")
    parser.addini("nokv_workers", "number of workers per node of the shared nokv_cluster", default="1")
    parser.addini("nokv_regions", "number of regions with which the shared nokv_cluster starts", default="3")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `nokv_cluster`, which pytest would reject with --strict-markers otherwise."""
    shape = "nodes, workers, regions, settings, relayed"
    config.addinivalue_line("markers", f"{MARKER}({shape}): a cluster for this test alone")


@pytest.hookimpl(hookwrapper=True)  # older versions of pytest do not know wrapper=True
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the last lines of the nodes' logs to the report of a failed test."""
    outcome = yield
    report: pytest.TestReport = outcome.get_result()
    harness = item.stash.get(_IN_USE, None)
    if harness is not None and report.when == "call" and report.failed:
        report.sections.append(("NoKV nodes", harness.cluster.log_tails()))


@pytest.fixture
def nokv_clock() -> ManualClock:
    """The clock of the store in memory. Time passes only when a test calls `advance`."""
    return ManualClock()


@pytest.fixture
def nokv_time(nokv_clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> Iterator[ManualClock]:
    """`nokv_clock`, which `time.time()` and `time.time_ns()` also read during the test."""
    # These modules keep `time.time`, and must get the same function whichever test imports them first.
    import_module("nokv.testing.memory.store")
    import_module("nokv.recipes.queue_layout")

    # Other modules and objects may keep the replacements beyond the test, so these then return to the real time.
    real: dict[str, Callable[[], float]] = {"time": time.time, "time_ns": time.time_ns}
    current: dict[str, Callable[[], float]] = {"time": nokv_clock, "time_ns": lambda: round(nokv_clock() * 1e6) * 1000}
    for name in current:
        monkeypatch.setattr(time, name, partial(lambda name: current[name](), name))
    yield nokv_clock
    current.update(real)


@pytest.fixture
def nokv_store(nokv_clock: ManualClock) -> MemoryStore:
    """An empty store in memory with three regions."""
    return MemoryStore(regions=3, clock=nokv_clock)


@pytest.fixture
def nokv_memory(nokv_store: MemoryStore) -> Iterator[MemoryClient]:
    """A client of the store in memory that `nokv_store` provides."""
    with MemoryClient(nokv_store) as client:
        yield client


@pytest.fixture
def nokv_redirect(nokv_store: MemoryStore) -> Iterator[Callable[[Client | AsyncClient], None]]:
    """A function that lets a client of the program use `nokv_store` until the end of the test."""
    with ExitStack() as stack:
        yield lambda db: stack.enter_context(redirected(db, nokv_store))


@pytest.fixture(scope="session")
def nokv_session_cluster(pytestconfig: pytest.Config) -> Iterator[Harness]:
    """The cluster that the tests of a session share, for fixtures whose scope is larger than one test.

    This fixture neither deletes keys nor repairs faults.
    """
    shape = {name: int(pytestconfig.getini(f"nokv_{name}")) for name in ("nodes", "workers", "regions")}
    yield from _started(shape)


@pytest.fixture
def nokv_cluster(request: pytest.FixtureRequest) -> Iterator[Harness]:
    """A cluster of real processes, without keys and without faults.

    A test with the marker `nokv_cluster(...)` gets its own cluster. The marker takes the arguments of `LocalCluster`.
    """
    marker = request.node.get_closest_marker(MARKER)
    if marker is not None:
        for harness in _started(dict(marker.kwargs)):
            request.node.stash[_IN_USE] = harness
            yield harness
            harness.close_clients()
        return
    shared: Harness = request.getfixturevalue("nokv_session_cluster")
    shared.empty()
    request.node.stash[_IN_USE] = shared
    yield shared
    shared.close_clients()
    shared.heal()


def _started(shape: dict[str, Any]) -> Iterator[Harness]:
    settings = {**SETTINGS, **shape.pop("settings", {})}
    with LocalCluster(**{"clocks": True, **shape}, settings=settings) as cluster:
        cluster.wait_ready()
        yield Harness(cluster)
