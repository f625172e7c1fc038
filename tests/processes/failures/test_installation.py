"""A process of a real node ends after other code was installed in place."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(240)]


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of NoKV, which the nodes of the test run."""
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    return shutil.copytree(Path(nokv.__file__).parent, tmp_path / "site" / "nokv")


@pytest.fixture
def cluster(package: Path) -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, workers=1, regions=1) as started:
        with nokv.Client(started.url, timeout=60) as db:
            db.put(b"key", b"before")
        yield started


def change_code(package: Path) -> None:
    with open(package / "router" / "link.py", "a") as source:
        source.write("# another build of the same version\n")


def assert_all_are_replaced(cluster: LocalCluster, children: list[psutil.Process], log_text: str) -> None:
    node = cluster.nodes[0]
    wait_until(lambda: not any(child.is_running() for child in children), "the old processes to end")
    with nokv.Client(cluster.url, timeout=60, connect_timeout=60) as db:
        assert db.get(b"key") == b"before"
        db.put(b"key", b"after")
    assert node.is_running()
    assert node.log_path.read_text().count(log_text) == 1
    assert node.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["worker", *(pytest.param(kind, marks=pytest.mark.soak) for kind in ("router", "manifest"))]
)
def test_the_whole_node_restarts_once_in_the_same_process(cluster: LocalCluster, package: Path, kind: str) -> None:
    children = psutil.Process(cluster.nodes[0].pid).children()
    change_code(package)
    cluster.nodes[0].children(kind)[0].kill()
    assert_all_are_replaced(cluster, children, "restarting the whole node")


@pytest.mark.soak
def test_the_node_waits_for_the_rest_of_an_installation(cluster: LocalCluster, package: Path) -> None:
    node = cluster.nodes[0]
    children, router = psutil.Process(node.pid).children(), node.children("router")[0]
    change_code(package)
    (package / "router" / "loop.py").rename(package / "later")
    node.children("worker")[0].kill()
    wait_until(lambda: "No module named 'nokv.router.loop'" in node.log_path.read_text(), "the trial to fail")
    assert router.is_running()
    (package / "later").rename(package / "router" / "loop.py")
    assert_all_are_replaced(cluster, children, "restarting the whole node")
