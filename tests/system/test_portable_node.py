"""Real nodes with the portable forms, which macOS uses. tests/docs/test_tutorial.py runs the tutorial with them."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event

import pytest

import nokv
from nokv.testing import LocalCluster
from nokv.testing.faults import children_of, kill_everything
from nokv.testing.local_node import is_alive, quietly
from tests.processes.waiting import wait_until
from tests.system.portable import FORMS, WITHOUT_LINUX, run_python

pytestmark = [pytest.mark.slow, pytest.mark.processes]

RECORDS = {b"key%05d" % number: b"%d" % number * 40 for number in range(3000)}


@pytest.fixture(autouse=True)
def portable_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", WITHOUT_LINUX["PYTHONPATH"])


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, workers=2, regions=2) as made:
        with nokv.Client(made.url, timeout=60) as db:
            db.put_many(RECORDS)
        yield made


def nokv_node(*arguments: object, code: int = 0) -> str:
    command = [Path(sys.executable).with_name("nokv-node"), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def content(cluster: LocalCluster) -> dict[bytes, bytes]:
    with nokv.Client(cluster.url, timeout=60) as db:
        return dict(db.scan())


def test_an_operator_checks_compacts_and_restores_a_node(cluster: LocalCluster, tmp_path: Path) -> None:
    url = "--url", cluster.url

    assert "HEALTHY" in nokv_node("status", *url)
    assert "finished" in nokv_node("scrub", "--wait", *url)
    nokv_node("compact", *url)
    nokv_node("top", "--once", *url)
    assert "Thread" in nokv_node("debug", "stacks", *url)
    findings = json.loads(nokv_node("doctor", "--json", "--probe-disk", *url))["findings"]
    (tmp_path / "backup").mkdir()
    (tmp_path / "backup/.DS_Store").touch()
    nokv_node("backup", tmp_path / "backup", *url)
    with LocalCluster(nodes=1, workers=1, regions=1) as other:
        nokv_node("restore", tmp_path / "backup", "--url", other.url)
        restored = content(other)

    assert restored == content(cluster) == RECORDS
    assert any(one["check"] == "python" for one in findings)
    assert "for development only" in "\n".join(cluster.nodes[0].log_path.read_text().splitlines()[:8])


def test_doctor_accepts_the_low_limit_of_open_files_of_a_shell(cluster: LocalCluster) -> None:
    code = """
        import resource, sys
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
        from nokv.cli.node import main
        main()
    """

    assert "open files limits are high enough" in run_python(code, "doctor", "--json", "--url", cluster.url)


def test_a_data_directory_moves_between_both_forms(cluster: LocalCluster) -> None:
    (node,) = cluster.nodes
    expected = dict(RECORDS)

    for form in ("linux", "portable"):
        kill_everything([node])
        node.environ = {"PYTHONPATH": "", **FORMS[form]}
        node.start()
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=60) as db:
            db.put(form.encode(), b"was here")
        expected[form.encode()] = b"was here"

        assert content(cluster) == expected
    assert node.log_path.read_text().count("for development only") == 2


def test_no_child_outlives_a_killed_supervisor(cluster: LocalCluster) -> None:
    (node,) = cluster.nodes
    stopped, *running = children_of(node)
    stopped.suspend()

    os.kill(node.pid, signal.SIGKILL)
    wait_until(lambda: not any(map(is_alive, running)), "the running children to end")
    quietly(stopped.resume)  # the kernel may have done that, because its process group is orphaned

    wait_until(lambda: not is_alive(stopped), "the stopped child to end")
    assert len(running) == 3


@pytest.mark.parametrize("rounds", [2, pytest.param(10, marks=pytest.mark.soak)])
def test_killed_nodes_lose_no_write(rounds: int) -> None:
    acknowledged: dict[bytes, bytes] = {}
    stop = Event()

    def write(db: nokv.Client, writer: int) -> None:
        for number in count():
            key = bytes([number * 67 % 256]) + b"%d-%d" % (writer, number)
            with suppress(nokv.NokvError):
                db.put(key, key * 50)
                acknowledged[key] = key * 50
            if stop.is_set():
                return

    settings = {"storage.checkpoint_ms": 100}
    with LocalCluster(nodes=3, workers=1, regions=2, settings=settings) as cluster:
        with nokv.Client(cluster.url, timeout=5) as db, ThreadPoolExecutor(4) as threads:
            writers = [threads.submit(write, db, writer) for writer in range(4)]
            try:
                for done in range(rounds):
                    wanted = len(acknowledged) + 300
                    wait_until(lambda wanted=wanted: len(acknowledged) >= wanted, "further writes")
                    victims = cluster.nodes if done % 2 else [cluster.nodes[done % 3]]
                    kill_everything(victims)
                    for node in victims:
                        node.start()
                    cluster.wait_ready()
            finally:
                stop.set()
        assert [writer.result() for writer in writers] == [None] * 4

        assert acknowledged.items() <= content(cluster).items()


def test_settings_that_need_linux_get_a_warning() -> None:
    with LocalCluster(nodes=1, workers=1, regions=1, settings={"node.routers": 2, "node.pin": "0"}) as cluster:
        (node,) = cluster.nodes

        assert len(node.children("router")) == 1
        assert "one router starts" in node.log_tail(50) and "not pinned" in node.log_tail(50)


@pytest.mark.parametrize(
    ("command", "alternative"),
    [
        ("redis --url nokv://127.0.0.1:1 --addr 127.0.0.1:1", "use the Python client"),
        ("start --check --set listen.redis=127.0.0.1:1", "use the Python client"),
        ("pin plan", "run the node unpinned"),
    ],
)
def test_a_feature_that_needs_linux_names_the_alternative(command: str, alternative: str) -> None:
    assert alternative in nokv_node(*command.split(), code=5)


@pytest.mark.soak
def test_the_demo_passes() -> None:
    assert "PASS" in nokv_node("demo")


@pytest.mark.soak
def test_a_test_cluster_with_a_slow_network_runs_in_a_portable_process() -> None:
    code = """
        from nokv.testing import Harness, LocalCluster
        with LocalCluster(3, 1, regions=1, relayed=True) as cluster:
            harness = Harness(cluster)
            with harness.delayed(1, seconds=0.01):
                harness.client(timeout=60).put(b"a", b"1")
            print(harness.client(timeout=60).get(b"a"))
            harness.close_clients()
    """

    assert run_python(code) == "b'1'\n"
