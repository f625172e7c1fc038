"""One real node: it starts, serves, restarts, refuses invalid starts, and drains."""

import json
import os
import signal
import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

import nokv
from nokv.cli.common.entry import run
from nokv.cli.node import node as nokv_node
from nokv.node.local_nodes import find_local, run_dir_of
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_PORT
from nokv.testing.cluster import LocalCluster
from tests.ports import reserved_port
from tests.processes.waiting import start_and_wait, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]


@pytest.fixture
def single() -> Iterator[LocalCluster]:
    """A node with two workers that is ready."""
    with LocalCluster(nodes=1, workers=2, regions=4) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    """Like `single`, for all tests that only observe the node."""
    with LocalCluster(nodes=1, workers=2, regions=4) as cluster:
        yield cluster


def test_a_node_has_one_router_one_manifest_and_its_workers(shared: LocalCluster) -> None:
    node = shared.nodes[0]
    assert [len(node.children(kind)) for kind in ("router", "manifest", "worker")] == [1, 1, 2]
    assert len(psutil.Process(node.pid).children(recursive=True)) == 4
    wait_until(lambda: shared.status(node).node.router_pid, "the router's first report")
    status = shared.status(node).node
    assert status.manifest_pid == node.children("manifest")[0].pid
    assert status.router_pid == node.children("router")[0].pid
    assert [worker.pid for worker in status.workers] == [process.pid for process in node.children("worker")]


@pytest.mark.soak
def test_the_run_directory_is_found_before_the_router_has_reported(shared: LocalCluster) -> None:
    """Commands that change settings need the run directory, and must work as soon as the node is ready."""
    answer = shared.status(shared.nodes[0])
    early = replace(answer, node=replace(answer.node, router_pid=0))
    (found,) = find_local({"": early})
    assert found.router is not None
    assert run_dir_of(found.router) == shared.run_root / "n1"


@pytest.mark.soak
def test_the_first_log_lines_show_what_the_node_serves(shared: LocalCluster) -> None:
    wait_until(lambda: "ready    2/2 workers" in shared.nodes[0].log_path.read_text(), "the ready line")
    text = shared.nodes[0].log_path.read_text()
    assert "4 in the directory, 4 peers started here, 0 without this store" in text
    assert "[-inf, " in text
    assert f"client {shared.nodes[0].client_addr}" in text


def test_the_run_directory_is_private(shared: LocalCluster) -> None:
    run_dir = shared.run_root / "n1"
    assert stat.S_IMODE(run_dir.stat().st_mode) == 0o700
    assert (run_dir / "pid").read_text().strip() == str(shared.nodes[0].pid)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["worker", "router", "manifest"])
def test_a_killed_process_is_restarted_and_no_data_are_lost(single: LocalCluster, kind: str) -> None:
    with nokv.Client(single.url, timeout=20.0) as db:
        for number in range(40):
            db.put(b"%d-key" % number, b"before")
        killed = single.nodes[0].signal_child(kind, signal.SIGKILL)
        wait_until(lambda: killed not in [child.pid for child in single.nodes[0].children(kind)], "the kill")
        for number in range(40):
            assert db.get(b"%d-key" % number) == b"before"
            db.put(b"%d-key" % number, b"after")
        single.wait_ready()
        assert all(db.get(b"%d-key" % number) == b"after" for number in range(40))


@pytest.mark.soak
def test_after_a_drain_and_a_restart_all_data_are_there(single: LocalCluster) -> None:
    node = single.nodes[0]
    with nokv.Client(single.url, timeout=20.0) as db:
        db.put(b"a", b"1")
        assert node.stop() == 0
        assert not (single.run_root / "n1").exists()
        node.start()
        single.wait_ready()
        assert db.get(b"a") == b"1"
    text = node.log_path.read_text()
    assert "draining" in text
    assert "Traceback" not in text
    assert "killed" not in text


@pytest.mark.slow
def test_no_acknowledged_write_is_lost_when_the_node_is_killed(single: LocalCluster) -> None:
    with nokv.Client(single.url, timeout=20.0) as db:
        for round_number in range(3):
            for number in range(20):
                db.put(b"%d-key" % number, b"%d" % round_number)
            single.nodes[0].kill()
            single.nodes[0].start()
            single.wait_ready()
            assert [db.get(b"%d-key" % number) for number in range(20)] == [b"%d" % round_number] * 20


def test_sigusr1_prints_the_stacks_of_all_processes(shared: LocalCluster) -> None:
    node = shared.nodes[0]
    before = node.log_path.read_text().count("most recent call first")
    os.kill(node.pid, signal.SIGUSR1)
    wait_until(lambda: node.log_path.read_text().count("most recent call first") >= before + 5, "five stacks")
    assert node.is_running()


@pytest.mark.soak
def test_a_second_node_on_the_same_data_is_refused(single: LocalCluster) -> None:
    done = start_and_wait(
        *("--data-dir", str(single.data_root / "node-1")),
        *("--listen", "127.0.0.1:28471", "--peer-listen", "127.0.0.1:28472"),
    )
    assert done.returncode == EXIT_DATA_DIR
    assert str(single.nodes[0].pid) in done.stderr
    assert single.nodes[0].is_running()


def test_a_port_in_use_is_reported_before_any_process_starts(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        held.listen()
        address = f"127.0.0.1:{held.getsockname()[1]}"
        listens = ["--listen", address, "--peer-listen", f"127.0.0.1:{reserved_port()}"]
        assert run(nokv_node, "nokv-node", ["start", "--data-dir", str(tmp_path / "d"), *listens]) == EXIT_PORT
    assert address in capfd.readouterr().err


@pytest.mark.soak
def test_another_store_id_on_the_same_data_is_refused(tmp_path: Path) -> None:
    with LocalCluster(nodes=1, data_dir=tmp_path) as cluster:
        topology = json.loads(cluster.topology_path.read_text())
        cluster.nodes[0].stop()
        topology["stores"][0]["id"] = 2
        for region in topology["regions"]:
            region["leader"] = 2
            region["peers"] = [{"store": 2, "peer": peer["peer"]} for peer in region["peers"]]
        cluster.topology_path.write_text(json.dumps(topology))
        done = start_and_wait(
            *("--topology", str(cluster.topology_path), "--store-id", "2"),
            *("--data-dir", str(cluster.data_root / "node-1"), "--run-dir", str(cluster.run_root / "other")),
        )
        assert done.returncode == EXIT_DATA_DIR, done.stderr


@pytest.mark.soak
def test_the_regions_of_a_stopped_node_can_be_listed(single: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    arguments = ["regions", "--data-dir", str(single.data_root / "node-1"), "--json"]
    assert run(nokv_node, "nokv-node", arguments) == EXIT_DATA_DIR, "a running node's directory is locked"
    single.nodes[0].stop()
    capsys.readouterr()
    assert run(nokv_node, "nokv-node", arguments) == 0
    rows = json.loads(capsys.readouterr().out)["regions"]
    assert [row["id"] for row in rows] == [1, 2, 3, 4]
    assert {row["state"] for row in rows} == {"running"}


def test_a_node_without_configuration_founds_a_cluster(tmp_path: Path) -> None:
    from nokv.node.admin import Address
    from nokv.testing.local_node import LocalNode
    from nokv.testing.ports import PortLease

    lease = PortLease(2)
    client, peer = (f"127.0.0.1:{port}" for port in lease.ports)
    arguments = ["--data-dir", str(tmp_path / "d"), "--listen", client, "--peer-listen", peer, "--workers", "1"]
    node = LocalNode(1, Address(client), [*arguments, "--log-format", "text"], tmp_path / "log")
    try:
        for _ in range(2):
            node.start()
            wait_until(lambda: "ready " in node.log_tail() or node.has_ended(), "ready")
            with nokv.Client(f"nokv://{client}", timeout=20.0) as db:
                db.put(b"hello", b"world")
                assert db.get(b"hello") == b"world"
            assert node.stop() == 0, node.log_tail()
            node.log_path.rename(tmp_path / f"log-{time.monotonic_ns()}")
    finally:
        node.kill()
        lease.close()
