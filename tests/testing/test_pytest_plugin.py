"""The pytest plugin works in the project of a user. Each test runs pytest in a separate process and folder."""

import runpy
import subprocess
import sys
from collections.abc import Callable
from importlib.metadata import entry_points

import pytest

from nokv.testing import pytest_plugin

pytest_plugins = ["pytester"]

INSTALLED = any(point.value == "nokv.testing.pytest_plugin" for point in entry_points(group="pytest11"))
LOADED = () if INSTALLED else ("-p", "nokv.testing.pytest_plugin")
QUIET = ("-p", "no:cacheprovider", "-p", "no:asyncio", "--strict-markers")


def run(pytester: pytest.Pytester, source: str, *arguments: str) -> pytest.RunResult:
    pytester.makepyfile(source)
    return pytester.runpytest_subprocess(*LOADED, *QUIET, *arguments, timeout=240)


@pytest.mark.slow
def test_fixtures_provide_stores_in_memory(pytester: pytest.Pytester) -> None:
    result = run(
        pytester,
        """
        import nokv, pytest
        from nokv.testing import AsyncMemoryClient

        @pytest.mark.parametrize("turn", [1, 2])
        def test_each_test_gets_an_empty_store(nokv_memory, turn):
            assert list(nokv_memory.scan()) == []
            nokv_memory.put(b"k", b"v")

        def test_time_passes_only_when_the_clock_is_advanced(nokv_memory, nokv_clock):
            nokv_memory.put(b"k", b"v", ttl=3600)
            nokv_clock.advance(3599)
            assert nokv_memory.get(b"k") == b"v"
            nokv_clock.advance(1)
            assert nokv_memory.get(b"k") is None

        def test_many_regions(nokv_memory, nokv_store):
            assert len(nokv_store.regions) == 3
            with nokv_memory.begin() as tx:
                for key in (b"0", b"b", b"z"):
                    tx.put(key, b"v")
            assert len(list(nokv_memory.scan())) == 3

        def test_both_kinds_of_client_see_the_same_store(nokv_memory, nokv_store):
            import asyncio
            nokv_memory.put(b"k", b"v")
            async def read():
                async with AsyncMemoryClient(nokv_store) as db:
                    return await db.get(b"k")
            assert asyncio.run(read()) == b"v"
        """,
        "-W", "error",
    )  # fmt: skip
    result.assert_outcomes(passed=5)


def test_the_plugin_imports_nothing_before_a_fixture_is_used() -> None:
    """Projects that do not use the fixtures must not pay for their imports."""
    code = "import sys, nokv.testing.pytest_plugin\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True, timeout=60)
    assert not set(done.stdout.split()) & {"zmq", "msgspec", "psutil", "lmdb", "nokv.client", "nokv.testing.memory"}


def test_the_plugin_works_with_an_older_pluggy(monkeypatch: pytest.MonkeyPatch) -> None:
    """pytest loads the plugin wherever NoKV is installed. If pluggy 1.0 refused an option of the plugin, every run of
    pytest would fail."""

    def hookimpl(**options: bool) -> Callable[[object], object]:
        assert options.keys() <= {"hookwrapper", "optionalhook", "tryfirst", "trylast", "specname"}
        return lambda function: function

    monkeypatch.setattr(pytest, "hookimpl", hookimpl)
    runpy.run_path(pytest_plugin.__file__)


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(280)
@pytest.mark.xdist_group("pytest-plugin")
def test_fixtures_provide_real_clusters_with_faults(pytester: pytest.Pytester) -> None:
    result = run(
        pytester,
        """
        import asyncio, nokv, pytest, time

        FAST = {"timeout": 60.0}

        def test_a_worker_dies(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            db.put(b"k", b"1")
            nokv_cluster.kill_worker(nokv_cluster.leader_of(b"k"))
            db.put(b"k", b"2")
            assert db.get(b"k") == b"2"

        def test_the_next_test_gets_a_cluster_without_keys_and_faults(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            assert list(db.scan()) == []
            assert nokv_cluster.nodes == (1, 2, 3)
            assert db.cluster.status().state == "healthy"
            db.put(b"k", b"1")
            with nokv_cluster.paused(nokv_cluster.leader_of(b"k")):
                db.put(b"k", b"2")
            nokv_cluster.kill_node(1)
            assert db.get(b"k") == b"2"

        def test_nodes_come_back_and_can_be_cut_off(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            db.put(b"k", b"1")
            with nokv_cluster.partitioned(nokv_cluster.leader_of(b"k")):
                db.put(b"k", b"2")
            assert db.get(b"k") == b"2"

            async def read():
                async with nokv_cluster.async_client(**FAST) as other:
                    return await other.get(b"k")
            assert asyncio.run(read()) == b"2"

        def test_one_wrong_clock_changes_nothing(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            with nokv_cluster.wrong_clock(2, seconds=3600):
                db.put(b"k", b"1", ttl=600)
                time.sleep(2)  # as long as the cluster needs to notice a wrong clock
                assert db.ttl(b"k") > 500

        @pytest.mark.nokv_cluster(relayed=True)
        def test_a_cluster_of_its_own_can_be_slow_and_late(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            db.put(b"k", b"1", ttl=600)
            with nokv_cluster.delayed(seconds=0.1):
                began = time.monotonic()
                db.put(b"k", b"2", ttl=600)
                assert time.monotonic() - began > 0.4, "a round trip to the leader, and one to a follower"
            with nokv_cluster.wrong_clock(seconds=3600):
                while db.get(b"k") is not None:
                    time.sleep(0.05)

        @pytest.mark.nokv_cluster(nodes=1, workers=2, regions=2, settings={"limits.value_bytes_max": 1000})
        def test_a_marked_test_gets_its_own_cluster(nokv_cluster):
            assert nokv_cluster.nodes == (1,)
            db = nokv_cluster.client(**FAST)
            db.put(b"k", b"v" * 1000)
            with nokv_cluster.paused_worker(1, 1):
                nokv_cluster.kill_router(1)
            nokv_cluster.kill_manifest(1)
            nokv_cluster.wait_whole()
            assert db.get(b"k") == b"v" * 1000
            assert nokv_cluster.stop_node(1) == 0
            raise RuntimeError("to see the logs")

        FULL = {"storage.free_bytes_min": 1 << 50, "storage.free_bytes_resume": 1 << 50}

        @pytest.mark.nokv_cluster(nodes=1, settings=FULL)
        def test_full_disk(nokv_cluster):
            db = nokv_cluster.client(**FAST)
            assert db.get(b"k") is None
            with nokv.deadline(3.0), pytest.raises(nokv.NokvError, match="bytes free"):
                db.put(b"k", b"v")
        """,
    )
    result.assert_outcomes(passed=6, failed=1)
    result.stdout.fnmatch_lines(["*RuntimeError: to see the logs*", "*NoKV nodes*", "*node 1:*"])


@pytest.mark.slow
def test_invalid_cluster_options_are_refused(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nnokv_nodes = many\n")
    result = run(pytester, "def test_it(nokv_cluster): pass")
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*ValueError*many*"])


@pytest.mark.slow
@pytest.mark.parametrize("order", [("time", "plain"), ("plain", "time")], ids="-".join)
def test_the_replaced_time_affects_no_other_test(pytester: pytest.Pytester, order: tuple[str, str]) -> None:
    source = """
        import time

        REAL = time.time
        kept = []

        def assert_real_default_clock():
            from nokv.testing import MemoryClient
            clock = MemoryClient().expiry_clock()
            assert not clock.is_manual and abs(clock.now() - REAL()) < 600

        def test_time(nokv_time, nokv_memory):
            from nokv.testing import MemoryClient
            nokv_time.advance(10**8)
            nokv_memory.put(b"k", b"v")
            kept.append(time.time)
            assert time.time() == nokv_time() == time.time_ns() / 1e9
            assert MemoryClient(clock=time.time).expiry_clock().is_manual
            assert_real_default_clock()

        def test_plain(nokv_memory):
            nokv_memory.put(b"k", b"v")
            assert all(abs(clock() - REAL()) < 600 for clock in kept)
            assert_real_default_clock()
        """
    path = pytester.makepyfile(source)
    run(pytester, source, *(f"{path}::test_{name}" for name in order)).assert_outcomes(passed=2)
