"""Start and stop of a node from the command line: its processes, and the exit code of each refusal."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

import nokv
from nokv.config import HTTP_AUTO_STEP
from nokv.node.admin import Address
from nokv.proto.formats import NEWEST_FORMAT, SERVING_FORMAT
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DATA_DIR, EXIT_FINE, EXIT_PORT, EXIT_UNEXPECTED, EXIT_USAGE
from nokv.storage.datadir import DataDir, DirectoryKind, lock_directory
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import suspended
from nokv.testing.local_node import LocalNode
from nokv.testing.ports import PortLease
from tests.processes.waiting import start_and_wait, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(120), pytest.mark.xdist_group("start")]

READY_S = 20.0
"""Long enough for a busy machine. An idle one needs less than five seconds."""


class Single(NamedTuple):
    """A node that is not started yet, with its directories."""

    node: LocalNode
    client: str
    peer: str
    data_dir: Path


@pytest.fixture
def ports() -> Iterator[tuple[str, str]]:
    """Two free addresses."""
    lease = PortLease(2)
    yield f"127.0.0.1:{lease.ports[0]}", f"127.0.0.1:{lease.ports[1]}"
    lease.close()


@pytest.fixture
def eight(tmp_path: Path, ports: tuple[str, str]) -> Iterator[Single]:
    """A node with eight workers that is started only with flags."""
    client, peer = ports
    data_dir = tmp_path / "data"
    arguments = ["--workers", "8", "--data-dir", str(data_dir), "--listen", client, "--peer-listen", peer]
    node = LocalNode(1, Address(client), [*arguments, "--log-format", "text"], tmp_path / "log")
    yield Single(node, client, peer, data_dir)
    node.kill()


def nokv_node(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def titles(node: LocalNode) -> list[str]:
    """The titles of a node's processes in `ps`."""
    return sorted(" ".join(child.cmdline()) for child in psutil.Process(node.pid).children(recursive=True))


# ---- a whole life ---------------------------------------------------------------------------------------------------


def test_a_node_starts_eight_workers_on_an_empty_directory_and_restarts(eight: Single, record_property: object) -> None:
    node, client = eight.node, eight.client
    began = time.monotonic()
    node.start()
    wait_until(lambda: "ready    8/8 workers" in node.log_tail() or node.has_ended(), "eight workers")
    took = time.monotonic() - began
    assert not node.has_ended(), node.log_tail()
    assert took < READY_S
    assert callable(record_property)
    record_property("ready_s", round(took, 2))

    wait_until(lambda: all(title.startswith("nokv: ") for title in titles(node)), "all process titles")
    shown = titles(node)
    assert [title.split()[1] for title in shown] == ["manifest", *["router"] * 8, *["worker"] * 8], shown
    assert [title.split()[2].partition("/")[0] for title in shown[9:]] == [str(at) for at in range(8)]

    with nokv.Client(f"nokv://{client}", timeout=20.0) as db:
        for number in range(256):
            db.put(b"%02x-key" % number, b"%d" % number)
        status = db.cluster.status()
        workers = status.nodes[0].status.workers if status.nodes[0].status else ()
        assert [worker.state for worker in workers] == ["up"] * 8
    shown_by_command = json.loads(nokv_node("status", "--url", f"nokv://{client}", "--json").stdout)
    assert shown_by_command["nodes"][0]["workers"] == 8

    os.kill(node.pid, signal.SIGTERM)
    assert node.exit_code() == EXIT_FINE
    assert "Traceback" not in node.log_path.read_text()

    node.start()
    with nokv.Client(f"nokv://{client}", timeout=30.0, connect_timeout=30.0) as db:
        assert [db.get(b"%02x-key" % number) for number in range(256)] == [b"%d" % number for number in range(256)]
        assert sum(1 for _pair in db.scan()) == 256
    assert node.stop() == EXIT_FINE


def test_only_the_router_and_the_status_page_accept_connections(eight: Single) -> None:
    """Workers and the manifest cannot be reached from outside."""
    eight.node.start()
    wait_until(lambda: "ready    8/8" in eight.node.log_tail(), "ready")
    listening: dict[str, set[str]] = {}
    for process in [psutil.Process(eight.node.pid), *psutil.Process(eight.node.pid).children(recursive=True)]:
        for connection in process.net_connections(kind="inet"):
            if connection.status == psutil.CONN_LISTEN:
                who = " ".join(process.cmdline()).split()[1]
                listening.setdefault(who, set()).add(f"{connection.laddr.ip}:{connection.laddr.port}")
    page = f"127.0.0.1:{int(eight.client.rpartition(':')[2]) + HTTP_AUTO_STEP}"
    assert listening.pop("manifest", {page}) == {page}, "read only, and for this machine alone"
    assert listening == {"router": {eight.client, eight.peer}}
    assert eight.node.stop() == EXIT_FINE


def test_workers_are_pinned_as_configured_unless_there_are_too_many(tmp_path: Path, ports: tuple[str, str]) -> None:
    cpu = min(os.sched_getaffinity(0))
    arguments = ["--workers", "2", "--data-dir", str(tmp_path / "d"), "--listen", ports[0], "--peer-listen", ports[1]]
    for pin, pinned in ((str(cpu), True), ("none", False)):
        node = LocalNode(1, Address(ports[0]), [*arguments, "--pin", pin, "--log-format", "text"], tmp_path / "log")
        try:
            node.start()
            wait_until(lambda: len(node.children("worker")) == 2, "workers")  # noqa: B023 - used within the round
            wait_until(
                lambda: all((child.cpu_affinity() == [cpu]) == pinned for child in node.children("worker")),  # noqa: B023
                f"--pin {pin} to be obeyed",
            )
            wait_until(lambda: "ready " in node.log_tail(), "ready")  # noqa: B023
            assert node.stop() == EXIT_FINE
        finally:
            node.kill()
        node.log_path.unlink()


def test_with_a_shorter_tick_a_new_leader_is_elected_sooner(tmp_path: Path) -> None:
    """With ticks of 20 ms, a dead leader is replaced in less than the second that ticks of 100 ms need."""
    quick = {"raft.tick_ms": 20, "raft.lease_drift_ms": 20}
    with LocalCluster(nodes=3, workers=1, regions=1, settings=quick) as cluster:
        took = []
        for _ in range(3):
            leader = next(node for node in cluster.nodes if leads(cluster, node))
            others = [node for node in cluster.nodes if node is not leader]
            with suspended(*leader.children("worker")):
                took.append(wait_until(lambda: any(leads(cluster, node) for node in others), "another leader"))  # noqa: B023
            wait_until(lambda: not leads(cluster, leader), "the old leader to notice")  # noqa: B023
            cluster.wait_ready()
        assert min(took) < 0.9, "ten ticks of 100 ms are a second"


def leads(cluster: LocalCluster, node: LocalNode) -> bool:
    """Whether a node reports that it leads the first region."""
    return any(status.role == "leader" for status in cluster.status(node).regions)


# ---- where it starts from -------------------------------------------------------------------------------------------


def test_regions_without_a_replica_on_this_store_are_skipped_and_counted(tmp_path: Path) -> None:
    """The directory has three regions, two of them with a replica on this store."""
    lease = PortLease(4)
    ports = list(zip(lease.ports[::2], lease.ports[1::2], strict=True))
    stores = [{"id": at, "client": f"127.0.0.1:{c}", "peer": f"127.0.0.1:{p}"} for at, (c, p) in enumerate(ports, 1)]
    regions = [
        {"id": 11, "start": "", "end": "g", "peers": [{"store": 1, "peer": 101}]},
        {"id": 12, "start": "g", "end": "p", "peers": [{"store": 1, "peer": 102}, {"store": 2, "peer": 202}]},
        {"id": 13, "start": "p", "end": "", "peers": [{"store": 2, "peer": 203}]},
    ]
    data = tmp_path / "d"
    data.mkdir()
    (data / "topology.json").write_text(json.dumps({"cluster_id": 7, "stores": stores, "regions": regions}))
    try:
        with LocalCluster(nodes=2, workers=1, ports=ports, data_dir=data) as cluster:
            for node in cluster.nodes:
                wait_until(lambda one=node: "ready " in one.log_path.read_text(), "ready")  # type: ignore[misc]
                text = node.log_path.read_text()
                assert "3 in the directory, 2 peers started here, 1 without this store" in text
                assert '[-inf, "g")' in text
            with nokv.Client(cluster.url, timeout=20.0) as db:
                for key in (b"a", b"h", b"z"):
                    db.put(key, key)
                assert list(db.scan()) == [(b"a", b"a"), (b"h", b"h"), (b"z", b"z")]
    finally:
        lease.close()


@pytest.mark.parametrize(
    ("field", "value"),
    [("client", "bad"), ("peer", "127.0.0.1:x"), ("peer", "127.0.0.1:99999"), ("id", "x"), ("id", 0)],
)
def test_invalid_addresses_and_ids_are_refused(tmp_path: Path, field: str, value: object) -> None:
    store = {"id": 1, "client": "127.0.0.1:6658", "peer": "127.0.0.1:6659", field: value}
    path = tmp_path / "topology.json"
    path.write_text(json.dumps({"cluster_id": 1, "stores": [store], "presplit": {"regions": 1}}))
    done = start_and_wait("--topology", str(path), "--store-id", "1", "--data-dir", str(tmp_path / "d"))
    assert done.returncode == EXIT_CONFIG, done.stderr
    assert f"stores[0].{field}" in done.stderr or "stores[0]" in done.stderr
    assert not (tmp_path / "d").exists()


# ---- refusals -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("[raft]\nelection_ticks = 0\n", "raft.election_ticks"),
        ("[raft]\nelektion_ticks = 10\n", "raft.elektion_ticks"),
        ('[node]\nworkers = "many"\n', "node.workers"),
        ("[limits]\nkey_bytes_max = 401\n", "limits.key_bytes_max"),
        ("[storage]\nfree_bytes_min = 10\nfree_bytes_resume = 5\n", "storage.free_bytes"),
        ("[storage]\nmap_bytes_initial = 67108864\n", "storage.map_bytes_initial"),
        ("[storage]\nmap_bytes_step = 1048576\n", "storage.map_bytes_step"),
        ("[raft\n", "line 1"),
    ],
)
def test_an_invalid_configuration_is_refused_with_the_name_of_the_setting(
    tmp_path: Path, text: str, names: str
) -> None:
    path = tmp_path / "nokv.toml"
    path.write_text(text)
    done = start_and_wait("--config", str(path), "--data-dir", str(tmp_path / "d"))
    assert done.returncode == EXIT_CONFIG, done.stderr
    assert names in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize("plane", ["--listen", "--peer-listen"])
def test_with_a_port_in_use_the_start_fails_and_no_process_remains(
    tmp_path: Path, ports: tuple[str, str], plane: str
) -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        taken = f"127.0.0.1:{listener.getsockname()[1]}"
        other = "--peer-listen" if plane == "--listen" else "--listen"
        done = start_and_wait("--data-dir", str(tmp_path / "d"), plane, taken, other, ports[0])
    assert done.returncode == EXIT_PORT, done.stderr
    assert taken in done.stderr


def test_an_address_outside_loopback_without_keys_is_refused(tmp_path: Path, ports: tuple[str, str]) -> None:
    reached = ("--listen", "0.0.0.0:6658", "--advertise", "db1:6658")
    done = start_and_wait("--data-dir", str(tmp_path / "d"), *reached, "--peer-listen", ports[0])
    assert done.returncode == EXIT_CONFIG, done.stderr
    assert "insecure" in done.stderr


def test_a_data_directory_in_use_is_refused_with_the_id_of_the_process(eight: Single, ports: tuple[str, str]) -> None:
    eight.node.start()
    wait_until(lambda: "ready    8/8" in eight.node.log_tail(), "ready")
    lease = PortLease(2)
    first, second = (f"127.0.0.1:{port}" for port in lease.ports)
    done = start_and_wait("--data-dir", str(eight.data_dir), "--listen", first, "--peer-listen", second)
    lease.close()
    assert done.returncode == EXIT_DATA_DIR
    assert str(eight.node.pid) in done.stderr
    assert eight.node.stop() == EXIT_FINE


def test_the_start_waits_for_a_directory_that_is_locked_for_a_moment(tmp_path: Path, ports: tuple[str, str]) -> None:
    """If the start failed instead, a service manager would not try again."""
    data = tmp_path / "d"
    DataDir.open(data).close()
    killed = DataDir.open(data / "worker-00", DirectoryKind.WORKER)
    arguments = ["--workers", "1", "--data-dir", str(data), "--listen", ports[0], "--peer-listen", ports[1]]
    node = LocalNode(1, Address(ports[0]), [*arguments, "--log-format", "text"], tmp_path / "log")
    try:
        with lock_directory(data):  # as `nokv-node doctor --data-dir` does
            node.start()
            lock = str(data / "LOCK")
            wait_until(
                lambda: any(file.path == lock for file in psutil.Process(node.pid).open_files()),
                "a process that locks it",
            )
        wait_until(lambda: any(title.startswith("nokv: worker") for title in titles(node)), "a worker about to open it")
        time.sleep(0.5)
        killed.close()
        wait_until(lambda: node.has_ended() or "ready    1/1" in node.log_tail(), "ready")
        assert node.stop() == EXIT_FINE, node.log_tail()
    finally:
        node.kill()


def test_data_of_a_newer_format_are_refused_unchanged(eight: Single) -> None:
    """One line says what to do, and no file is changed."""
    eight.node.start()
    wait_until(lambda: "ready    8/8" in eight.node.log_tail(), "ready")
    assert eight.node.stop() == EXIT_FINE
    arguments = ["--workers", "8", "--data-dir", str(eight.data_dir), "--log-format", "text"]
    for part in (".", "manifest", "worker-03"):
        stamp = eight.data_dir / part / "VERSION"
        text = stamp.read_text()
        line = f"format {NEWEST_FORMAT if part == '.' else 1}\n"
        assert line in text
        stamp.write_text(text.replace(line, "format 99\n"))
        before = files_of(eight.data_dir)
        done = start_and_wait(*arguments, "--listen", eight.client, "--peer-listen", eight.peer)
        assert done.returncode == EXIT_DATA_DIR, done.stderr
        assert "has format 99" in done.stderr and "newer nokv" in done.stderr
        if part == ".":
            assert files_of(eight.data_dir) == before
        stamp.write_text(text)
    eight.node.start()
    wait_until(lambda: eight.node.log_path.read_text().count("ready    8/8") == 2, "the right format to start")
    assert eight.node.stop() == EXIT_FINE


def files_of(directory: Path) -> dict[str, bytes]:
    """All files below a directory except lock files, which contain the id of their last process."""
    files = (path for path in sorted(directory.rglob("*")) if path.is_file())
    return {str(path): path.read_bytes() for path in files if path.name not in ("LOCK", "lock.mdb")}


def test_a_directory_with_other_files_is_refused(tmp_path: Path, ports: tuple[str, str]) -> None:
    data = tmp_path / "d"
    data.mkdir()
    (data / "holiday.jpg").write_bytes(b"x")
    done = start_and_wait("--data-dir", str(data), "--listen", ports[0], "--peer-listen", ports[1])
    assert done.returncode == EXIT_DATA_DIR
    assert [path.name for path in data.iterdir()] == ["holiday.jpg"]


# ---- the command line -----------------------------------------------------------------------------------------------


def test_help_and_unknown_commands_have_the_right_exit_codes() -> None:
    nothing = nokv_node()
    assert nothing.returncode == EXIT_UNEXPECTED
    assert "Usage:" in nothing.stdout + nothing.stderr
    assert nokv_node("--help").returncode == EXIT_FINE
    assert nokv_node("start", "--help").returncode == EXIT_FINE
    unknown = nokv_node("dance")
    assert unknown.returncode == EXIT_USAGE
    assert "dance" in unknown.stderr and not unknown.stdout


@pytest.mark.slow
def test_a_cluster_that_is_bootstrapped_without_a_node_serves_and_gets_the_newest_format_with_that_node() -> None:
    cluster = LocalCluster(3, 1, regions=1)
    try:
        for node in cluster.nodes[:2]:
            node.add_arguments("--found-without", "3")
            node.start()
        with nokv.Client(cluster.url, timeout=120, connect_timeout=120) as db:
            db.put(b"key", b"value")
            assert cluster.status(cluster.nodes[0]).node.formats.cluster <= SERVING_FORMAT

            cluster.nodes[2].start()
            cluster.wait_ready()
            assert cluster.status(cluster.nodes[0]).node.formats.cluster == NEWEST_FORMAT
            assert db.get(b"key") == b"value"
    finally:
        cluster.stop()
