"""Parts of a start: run directory, checks of ports, log lines, effective configuration."""

import json
import logging
import os
import socket
import stat
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.config import ConfigError, ListenSection, NodeConfig, NodeSection
from nokv.node import rundir, runtime_settings
from nokv.node.pinning import Cpus
from nokv.node.start import resolve
from nokv.node.startup import preflight, rehoming, summary
from nokv.node.startup.preflight import check_bind, check_ports, warn_of_network_file_systems
from nokv.node.supervision.children import node_children
from nokv.node.supervision.log_relay import LINE_BYTES_MAX, LineRelay
from nokv.proto.control import RegionRoute, RegionStatus, RoutesReply, StatusReply, StoreInfo
from nokv.proto.ids import ClusterId, LogIndex, PeerId, StoreId, Term, WorkerId
from nokv.proto.region import Region
from nokv.proto.stats import NodeStatus, RouterStats, WorkerStats, WorkerStatus
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_PORT, EXIT_UNREACHABLE
from nokv.runtime.process import JsonLines, ProcessRefused, TextLines
from nokv.runtime.topology import presplit
from tests.ports import reserved_port

# ---- run directory --------------------------------------------------------------------------------------------------


def test_the_run_directory_is_private_and_removed_after_the_run(tmp_path: Path) -> None:
    path = tmp_path / "run"
    held = rundir.make(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o700
    with pytest.raises(ConfigError, match="in use by another node"):
        rundir.make(path)
    os.close(held)
    (path / runtime_settings.FILE_NAME).write_text("{}")
    os.close(rundir.make(path))  # takes over the directory of an earlier run
    assert not (path / runtime_settings.FILE_NAME).exists(), "changed settings are not"
    for name in (rundir.EFFECTIVE_NAME, rundir.PID_NAME, "link.ipc"):
        (path / name).touch()
    rundir.clear(path)
    assert not path.exists()


def test_a_run_directory_with_other_files_is_kept(tmp_path: Path) -> None:
    rundir.make(tmp_path / "run")
    (tmp_path / "run" / "mine").touch()
    rundir.clear(tmp_path / "run")
    assert [entry.name for entry in (tmp_path / "run").iterdir()] == ["mine"]


def test_a_run_directory_that_others_can_access_is_refused(tmp_path: Path) -> None:
    (tmp_path / "open").mkdir(mode=0o700)
    (tmp_path / "open").chmod(0o750)
    with pytest.raises(ConfigError, match="chmod 700"):
        rundir.make(tmp_path / "open")
    (tmp_path / "link").symlink_to(tmp_path / "open")
    with pytest.raises(ConfigError, match="not a directory of user"):
        rundir.make(tmp_path / "link")
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError):
        rundir.make(tmp_path / "file")


def test_the_name_of_the_run_directory_follows_from_the_data_and_is_short(tmp_path: Path) -> None:
    deep = tmp_path / ("d" * 120)
    first = rundir.choose("", deep, {})
    assert first == rundir.choose("", deep, {}) != rundir.choose("", tmp_path, {})
    assert len(os.fsencode(first / "link.ipc")) <= 107
    assert rundir.choose("", deep, {"RUNTIME_DIRECTORY": "/run/nokv:/run/other"}).parent == Path("/run/nokv")
    assert rundir.choose("", deep, {"RUNTIME_DIRECTORY": "/" + "r" * 110}) == first
    assert rundir.choose("/r", deep, {}) == Path("/r")
    with pytest.raises(ConfigError, match="too long"):
        rundir.choose("/" + "r" * 110, deep, {})


# ---- checks before anything starts ----------------------------------------------------------------------------------


def config_on(client: str, peer: str, **changes: object) -> NodeConfig:
    return NodeConfig(listen=msgspec.structs.replace(ListenSection(client, peer), **changes))


def test_a_port_in_use_is_reported_with_its_process() -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        held.listen()
        address = f"127.0.0.1:{held.getsockname()[1]}"
        free = f"127.0.0.1:{reserved_port()}"
        with pytest.raises(ProcessRefused) as caught:
            check_ports(config_on(free, address))
        assert caught.value.exit_code == EXIT_PORT
        assert f"listen.peer {address}" in str(caught.value)
        assert str(os.getpid()) in str(caught.value)


def test_the_start_waits_for_an_address_that_the_machine_does_not_have_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a boot, the address may come a moment later. With EXIT_PORT, a service manager would not start the node
    again."""
    missing = config_on("192.0.2.77:7000", "192.0.2.77:7001")  # reserved for documentation, so no machine has it
    monkeypatch.setattr(preflight, "RETRY_S", 0.1)
    monkeypatch.setattr(preflight, "ADDRESS_TIMEOUT_S", 2)
    said: list[str] = []
    looks: list[int] = []
    with pytest.raises(ProcessRefused) as caught:
        preflight.wait_for_ports(missing, log=said.append, on_wait=looks.append)
    assert caught.value.exit_code == EXIT_UNREACHABLE
    assert len(said) == 1 < len(looks) and "192.0.2.77:7000" in said[0]

    def comes(_config: NodeConfig) -> None:
        if len(looks) < 3:
            raise ProcessRefused("not yet", EXIT_UNREACHABLE)

    looks.clear()
    monkeypatch.setattr(preflight, "ADDRESS_TIMEOUT_S", 60)
    monkeypatch.setattr(preflight, "check_ports", comes)
    preflight.wait_for_ports(missing, log=said.append, on_wait=looks.append)
    assert len(looks) == 3


def test_addresses_outside_loopback_need_keys() -> None:
    open_config = config_on("0.0.0.0:7000", "127.0.0.1:7001")
    with pytest.raises(ProcessRefused) as caught:
        check_bind(open_config)
    assert caught.value.exit_code == EXIT_CONFIG
    check_bind(config_on("0.0.0.0:7000", "127.0.0.1:7001", insecure_bind=True))
    check_bind(msgspec.structs.replace(open_config, curve=msgspec.structs.replace(open_config.curve, dir="/keys")))
    check_bind(config_on("127.0.0.9:7000", "localhost:7001"))


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "fuse.sshfs"])
def test_data_on_a_network_file_system_cause_a_warning(tmp_path: Path, kind: str) -> None:
    share, local = tmp_path / "share", tmp_path / "share" / "local"
    (share / "nokv").mkdir(parents=True)
    local.mkdir()
    (tmp_path / "link").symlink_to(share / "nokv")
    mounts = [("/", "ext4"), (str(share), "tmpfs"), (str(share), kind), (str(local), "ext4")]
    for folder in (share / "nokv", tmp_path / "link" / "worker-00"):
        (warning,) = warn_of_network_file_systems([tmp_path, folder, folder / "more"], mounts)
        assert warning.startswith(f"{folder} is on a network file system ({kind} at {share})")
    assert warn_of_network_file_systems([tmp_path, local / "nokv", tmp_path / "share-2"], mounts) == []


# ---- what children get ----------------------------------------------------------------------------------------------


def test_child_processes_get_absolute_paths_and_the_number_of_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    config = resolve(NodeConfig(node=NodeSection(data_dir="d", topology="t.json")), Cpus((0, 1, 2), {}), {})
    assert config.node.workers == 3
    assert config.node.data_dir == str(tmp_path / "d")
    assert config.node.topology == str(tmp_path / "t.json")
    assert config.curve.dir == ""
    assert config.log.format in ("text", "json")


def test_one_manifest_all_routers_and_all_workers_are_started() -> None:
    specs = node_children("/run/effective.json", (0, None), 2)
    assert [spec.name for spec in specs] == ["manifest", "router", "router 1", "worker 0", "worker 1"]
    assert [spec.cpu for spec in specs] == [None, None, None, 0, None]
    assert specs[4].command == (
        *(sys.executable, "-P", "-m", "nokv.workers", "--config", "/run/effective.json"),
        *("--worker", "1"),
    )


@pytest.mark.slow
def test_files_in_the_current_directory_do_not_replace_modules(tmp_path: Path) -> None:
    (tmp_path / "argparse.py").write_text("raise SystemExit('somebody else is run')")
    worker = node_children("/run/effective.json", (None,), 1)[-1]
    done = subprocess.run([*worker.command, "--help"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


# ---- lines ----------------------------------------------------------------------------------------------------------


@given(st.lists(st.binary(max_size=40), max_size=12))
def test_lines_are_complete_however_the_stream_was_divided(chunks: list[bytes]) -> None:
    relay = LineRelay("w", as_text=True)
    lines = [line for chunk in chunks for line in relay.feed(chunk)]
    lines += relay.end()
    once = LineRelay("w", as_text=True)
    assert lines == [*once.feed(b"".join(chunks)), *once.end()]
    assert all(line.startswith("[w] ") and line.endswith("\n") for line in lines)


def test_an_endless_line_takes_bounded_memory() -> None:
    relay = LineRelay("w", as_text=False)
    for _ in range(10):
        for line in relay.feed(b"x" * LINE_BYTES_MAX):
            assert len(json.loads(line)["message"]) <= LINE_BYTES_MAX


def test_a_log_record_is_one_line_of_text_or_one_json_object() -> None:
    try:
        raise ValueError("broken")
    except ValueError:
        record = logging.LogRecord("nokv.x", logging.WARNING, "f", 1, "queue of %d", (3,), sys.exc_info())
    text = TextLines().format(record)
    assert "warning nokv.x  queue of 3\nTraceback" in text
    fields = json.loads(JsonLines("worker 3").format(record))
    assert (fields["level"], fields["process"], fields["message"]) == ("warning", "worker 3", "queue of 3")
    assert "ValueError: broken" in fields["error"]


# ---- the first screen ------------------------------------------------------------------------------------------------


def status(regions: tuple[Region, ...]) -> StatusReply:
    workers = tuple(WorkerStatus(WorkerId(at), 100 + at, "up", 0, 0, WorkerStats()) for at in range(2))
    node = NodeStatus(
        ClusterId(1), StoreId(1), "0.1.0", 5, 1, 2, workers, RouterStats(), "leader", StoreId(1), 1, 2, 1, 0
    )
    zero = LogIndex(0)
    started = tuple(
        RegionStatus(region, PeerId(9), WorkerId(0), "follower", PeerId(0), Term(1), zero, zero, zero, zero)
        for region in regions
        if region.peer_on(StoreId(1))
    )
    return StatusReply(node, started)


def test_the_lines_of_a_ready_node_show_its_regions_and_leaders() -> None:
    stores = tuple(StoreInfo(StoreId(at), f"h{at}:1", f"h{at}:2") for at in (1, 2))
    topology = presplit(ClusterId(1), stores, regions=7, replicas=1)
    routes = RoutesReply(ClusterId(1), stores, tuple(RegionRoute(region) for region in topology.regions))
    text = "\n".join(summary.ready(NodeConfig(), status(topology.regions), routes, took_ms=900))
    assert "peers    2 at h2:2" in text
    assert "7 in the directory, 4 peers started here, 3 without this store" in text
    assert text.count("region ") == 5
    assert "[-inf, " in text
    assert "... and 2 more" in text
    assert "2/2 workers, 7 regions, 1 led here     0.9 s" in text


def test_the_lines_say_if_there_are_no_regions_yet() -> None:
    routes = RoutesReply(ClusterId(1), (StoreInfo(StoreId(1), "h:1", "h:2"),), ())
    text = "\n".join(summary.ready(NodeConfig(), status(()), routes, took_ms=10))
    assert "no regions, waiting for bootstrap" in text
    assert "peers    none" in text


def test_the_first_lines_show_sources_of_settings_and_addresses() -> None:
    lines = summary.opening(
        NodeConfig(), pid=7, sources=("defaults", "nokv.toml"), data_is_new=True, cpus="2 usable", stores=0
    )
    text = "\n".join(lines)
    assert "node 1  pid 7" in text
    assert "defaults < nokv.toml" in text and "nokv-data (new)" in text
    assert "client 127.0.0.1:6658   peer 127.0.0.1:6659   no encryption" in text


def test_the_service_manager_gets_messages_while_regions_are_moved() -> None:
    """Without these messages, the service manager would stop the start after a timeout, and each further start would
    begin anew."""
    reader, writer = os.pipe()
    told: list[int] = []

    def on_wait(now_ms: int) -> None:
        told.append(now_ms)
        if len(told) == 2:
            os.write(writer, b"one\ntw")
        if len(told) == 3:
            os.write(writer, b"o\n")
            os.close(writer)

    with os.fdopen(reader, "rb", buffering=0) as pipe:
        assert list(rehoming._lines(pipe, on_wait)) == [b"one", b"two"]
    assert told == sorted(told) and told[1] - told[0] >= 900


@pytest.mark.parametrize(("implementation", "count"), [("c", 0), ("python", 1)])
def test_checksums_in_pure_python_get_a_warning(
    monkeypatch: pytest.MonkeyPatch, implementation: str, count: int
) -> None:
    monkeypatch.setattr("google_crc32c.implementation", implementation)
    assert len(preflight.warn_of_slow_checksums()) == count
