"""Commands of operators (pin, drain, debug, manifest, completion, config) on running and stopped nodes."""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.cli.common.entry import run
from nokv.cli.inspect.debug import clock
from nokv.cli.local.pin import Pinned, machine_script
from nokv.cli.node import node
from nokv.config import ConfigError
from nokv.node import runtime_settings
from nokv.node.pinning import CpuInfo, choose_on_one_numa_node, read_cpu_infos
from nokv.proto.ids import physical_ms
from nokv.runtime.topology import encode, presplit
from nokv.testing.cluster import LocalCluster
from tests.cli.top.sample_maker import STORES
from tests.processes.waiting import wait_until

CPUS = sorted(os.sched_getaffinity(0))
MUCH = 1 << 53
"""More than any disk has free, and the most that a setting may be."""


def nokv_node(*arguments: str, **environ: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=90, env={**os.environ, **environ}
    )


# ---- pin ------------------------------------------------------------------------------------------------------------


def fake_sysfs(root: Path) -> Path:
    """Two NUMA nodes: CPUs 0-1 on one core of the first, 2-5 on two cores of the second."""
    for numa, cpus in enumerate(("0-1", "2-5")):
        (root / "node" / f"node{numa}").mkdir(parents=True)
        (root / "node" / f"node{numa}" / "cpulist").write_text(cpus + "\n")
    for cpu, siblings in enumerate(("0-1", "0-1", "2,4", "3,5", "2,4", "3,5")):
        base = root / "cpu" / f"cpu{cpu}"
        (base / "topology").mkdir(parents=True)
        (base / "topology" / "thread_siblings_list").write_text(siblings + "\n")
        (base / "cpufreq").mkdir()
        (base / "cpufreq" / "scaling_governor").write_text("powersave\n")
    return root


def test_workers_get_cpus_of_one_numa_node_and_first_one_cpu_of_each_core(tmp_path: Path) -> None:
    places = read_cpu_infos(range(6), fake_sysfs(tmp_path))
    assert places[4] == CpuInfo(4, 2, (2, 4), 1, "powersave")
    assert choose_on_one_numa_node(places, 2) == (2, 3), "two cores of the larger node"
    assert choose_on_one_numa_node(places, 3) == (2, 3, 4)
    assert choose_on_one_numa_node(places, 5) == (0, 2, 3, 1, 4), (
        "no NUMA node has five CPUs, so each core of both nodes gets one worker first"
    )
    assert choose_on_one_numa_node(read_cpu_infos([0], tmp_path / "nothing"), 1) == (0,)


def test_the_script_for_machine_settings_asks_for_a_review(tmp_path: Path) -> None:
    places = read_cpu_infos(range(6), fake_sysfs(tmp_path))
    text = machine_script(places, (2, 3))
    assert text.startswith("#!/bin/sh\n# Review")
    assert 'echo 0,1,4,5 >"$irq/smp_affinity_list"' in text
    assert text.count("echo performance >") == 2
    assert subprocess.run(["sh", "-n"], input=text, text=True, check=False).returncode == 0


def test_a_worker_that_is_not_pinned_may_run_on_any_cpu() -> None:
    assert Pinned(1, 0, 7, (0, 1), -1).right and not Pinned(1, 0, 7, (0, 1), 0).right


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.skipif(len(CPUS) < 2, reason="one CPU: every worker is on it")
def test_pin_verify_reports_a_moved_worker_and_pin_apply_moves_it_back() -> None:
    """`pin verify` compares the planned CPUs with the affinity that the kernel reports."""
    with LocalCluster(nodes=1, workers=2, settings={"node.pin": f"{CPUS[0]},{CPUS[1]}"}) as cluster:
        wait_until(lambda: cluster.status(cluster.nodes[0]).node.router_pid, "the router to have said who it is")
        assert nokv_node("pin", "verify", "--url", cluster.url).returncode == 0
        worker = cluster.nodes[0].children("worker")[1]
        worker.cpu_affinity([CPUS[0]])
        moved = nokv_node("pin", "verify", "--url", cluster.url)
        assert (moved.returncode, f"taskset -apc {CPUS[1]} {worker.pid}" in moved.stdout) == (3, True)
        assert nokv_node("pin", "apply", "--url", cluster.url).returncode == 0
        assert worker.cpu_affinity() == [CPUS[1]]
        rows = json.loads(nokv_node("pin", "show", "--json", "--url", cluster.url).stdout)["workers"]
        assert [(row["cpus"], row["wanted"]) for row in rows] == [([CPUS[0]], CPUS[0]), ([CPUS[1]], CPUS[1])]


def test_pin_plan_and_pin_systemd_refuse_cpus_that_do_not_exist(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["pin", "plan", "--workers", "1", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["schema"] == "nokv.pin-plan.v1" and len(found["cpu_of"]) == 1
    assert run(node, "nokv-node", ["pin", "systemd", "--cpus", str(CPUS[0])]) == 0
    assert f"AllowedCPUs={CPUS[0]}" in capsys.readouterr().out
    assert run(node, "nokv-node", ["pin", "plan", "--pin", "4000"]) == 5
    assert run(node, "nokv-node", ["pin", "systemd", "--cpus", "4000"]) == 5


# ---- drain, stacks, bundle ------------------------------------------------------------------------------------------


@pytest.mark.processes
@pytest.mark.soak
def test_stacks_bundle_and_drain_work_on_running_nodes(tmp_path: Path) -> None:
    with LocalCluster(nodes=2, workers=1) as cluster:
        stacks = nokv_node("debug", "stacks", "--url", cluster.url)
        assert stacks.returncode == 0
        assert stacks.stdout.count("most recent call first") >= 8, "two nodes have four processes each"

        file = tmp_path / "b.tar.gz"
        assert nokv_node("debug", "bundle", str(file), "--url", cluster.url).returncode == 0
        with tarfile.open(file) as archive:
            names = {Path(name).name for name in archive.getnames()}
        assert names >= {"version.json", "nodes.json", "directory.json", "findings.json", "node-1.log", "node-2.log"}

        both = nokv_node("drain", "--url", cluster.url)
        assert both.returncode == 2 and "nodes 1, 2 run on this machine" in both.stderr
        done = nokv_node("drain", "--url", cluster.url, "--store-id", "2", "--json")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["store_id"] == 2
        assert not cluster.nodes[1].is_running() and cluster.nodes[1].exit_code(0) == 0
        assert cluster.nodes[0].is_running()
    assert nokv_node("drain", "--url", "nokv://127.0.0.1:1").returncode == 4


# ---- data of a stopped node -----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data of a drained node: a key with a short and a long version, and a deleted key."""
    kept = tmp_path_factory.mktemp("stopped") / "node-1"
    with LocalCluster(nodes=1, workers=1, regions=2) as cluster:
        with nokv.Client(cluster.url) as db:
            db.put(b"apple", b"first")
            db.run(lambda tx: tx.put(b"apple", bytes(1000)))  # a blind write may leave a RAISED record instead
            db.put(b"gone", b"x")
            db.delete(b"gone")
            db.put(b"\xff\x00", b"bytes")
        assert cluster.nodes[0].stop() == 0
        shutil.copytree(cluster.data_root / "node-1", kept)
    yield kept


@pytest.mark.processes
@pytest.mark.soak
def test_the_manifest_command_reads_the_data_of_a_stopped_node(
    stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The report has the identity, the regions, and the disk space of each part."""
    assert run(node, "nokv-node", ["manifest", "--data-dir", str(stopped), "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    (row,) = told["nodes"]
    assert told["schema"] == "nokv.manifest.v1"
    assert (row["source"], row["store_id"], row["workers"], row["regions"]) == ("checkpoint", 1, 1, 2)
    assert (row["regions_here"], row["tombstones"]) == (2, 0)
    assert [(part["name"], part["regions"]) for part in row["parts"]] == [("manifest", 0), ("worker-00", 2)]
    assert all(0 < part["map_used_bytes"] <= part["map_bytes"] and part["log_bytes"] > 0 for part in row["parts"])
    assert row["parts"][1]["log_position"] > 5, "the log has at least one record for each write"
    assert run(node, "nokv-node", ["manifest", "--data-dir", str(stopped.parent)]) == 6
    assert "not made by nokv" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.soak
def test_the_manifest_command_asks_running_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=2, workers=2, regions=4) as cluster:
        assert run(node, "nokv-node", ["manifest", "--url", cluster.url, "--json"]) == 0
        rows = json.loads(capsys.readouterr().out)["nodes"]
        assert [(row["source"], row["store_id"], row["regions"], row["regions_here"]) for row in rows] == [
            ("running", 1, 4, 4),
            ("running", 2, 4, 4),
        ]
        assert [part["name"] for part in rows[0]["parts"]] == ["worker-00", "worker-01"]
        assert len(rows[0]["stores"]) == 2
        assert all(part["log_position"] > 0 for row in rows for part in row["parts"])
        held = str(cluster.data_root / "node-1")
        assert run(node, "nokv-node", ["manifest", "--data-dir", held]) == 6
        assert "omit --data-dir" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.soak
def test_debug_key_prints_every_version_of_a_key(stopped: Path, capsys: pytest.CaptureFixture[str]) -> None:
    where = ["--data-dir", str(stopped)]
    assert run(node, "nokv-node", ["debug", "key", "apple", *where, "--json"]) == 0
    versions = json.loads(capsys.readouterr().out)["versions"]
    assert [found["family"] for found in versions] == ["write", "write", "default"]
    assert versions[0]["ts"] > versions[1]["ts"] and '"first"' in versions[1]["what"]
    assert "VALUE" in versions[2]["what"] and "1000 bytes" in versions[2]["what"]
    assert run(node, "nokv-node", ["debug", "key", "gone", *where]) == 0
    assert "DELETE of" in capsys.readouterr().out
    assert run(node, "nokv-node", ["debug", "key", "hex:ff00", *where]) == 0
    assert run(node, "nokv-node", ["debug", "key", "never", *where]) == 3
    assert run(node, "nokv-node", ["debug", "key", "hex:0", *where]) == 2


@pytest.mark.processes
@pytest.mark.soak
def test_debug_dump_and_debug_log_print_a_region_and_its_log(stopped: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Log entries are shown with the trace ids of the client calls that caused them."""
    where = ["--data-dir", str(stopped)]
    assert run(node, "nokv-node", ["debug", "key", "apple", *where, "--json"]) == 0
    region = json.loads(capsys.readouterr().out)["region"]
    assert run(node, "nokv-node", ["debug", "dump", str(region), *where, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["region"]
    assert found["state"] == "running" and found["applied"] == found["last"] and found["commits"] >= 4
    assert run(node, "nokv-node", ["debug", "log", str(region), *where, "--json"]) == 0
    entries = json.loads(capsys.readouterr().out)["entries"]
    assert [entry["index"] for entry in entries] == list(range(found["first"], found["last"] + 1))
    written = re.compile(r'KV_ONE_PHASE commit_ts \d+ trace [0-9a-f]{8} .*"apple"')
    assert any(written.match(line) for entry in entries for line in entry["commands"])
    assert run(node, "nokv-node", ["debug", "log", str(region), *where, "--from", str(found["last"])]) == 0
    assert len([line for line in capsys.readouterr().out.splitlines() if " term " in line]) == 1
    assert run(node, "nokv-node", ["debug", "dump", "99", *where]) == 3
    assert "no replica of region 99" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.soak
def test_the_data_of_a_running_node_are_not_read(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=1, workers=1) as cluster:
        data = str(cluster.data_root / "node-1")
        assert run(node, "nokv-node", ["debug", "dump", "1", "--data-dir", data]) == 3
        assert f"in use by process {cluster.nodes[0].pid}" in capsys.readouterr().err


def test_times_are_in_utc_and_impossible_timestamps_stay_numbers() -> None:
    assert clock(1_800_000_000_123) == "2027-01-15T08:00:00.123Z"
    assert clock(1 << 45) == str(1 << 45)


# ---- completion, topology -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts_cover_both_commands(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(node, "nokv-node", ["completion", shell]) == 0
    text = capsys.readouterr().out
    assert "_NOKV_NODE_COMPLETE" in text and "_NOKV_COMPLETE" in text


@pytest.mark.slow
def test_completion_returns_the_matching_commands() -> None:
    done = nokv_node(_NOKV_NODE_COMPLETE="bash_complete", COMP_WORDS="nokv-node do", COMP_CWORD="1")
    assert done.stdout.split() == ["plain,doctor"]


def test_config_stores_and_config_regions_print_a_topology(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each store or region is one line, with "-" for missing values. An invalid file leads to exit code 5."""
    path = tmp_path / "t.json"
    path.write_bytes(encode(presplit(STORES[0].id, STORES, regions=2)))  # type: ignore[arg-type]
    assert run(node, "nokv-node", ["config", "stores", str(path)]) == 0
    assert capsys.readouterr().out.splitlines()[0] == "1 127.0.0.1:6658 127.0.0.1:6659 - -"
    assert run(node, "nokv-node", ["config", "regions", str(path)]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].split()[:2] == ["1", "-"] and lines[0].endswith("1 1 1:3,2:4,3:5 1")
    assert lines[1].split()[2] == "-"
    assert run(node, "nokv-node", ["config", "regions", str(path), "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["regions"]
    assert rows[0]["end"] == rows[1]["start"] and rows[0]["peers"][0]["store_id"] == 1
    assert run(node, "nokv-node", ["config", "stores", str(path), "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["stores"]) == 3
    path.write_text("{}")
    assert run(node, "nokv-node", ["config", "stores", str(path)]) == 5


# ---- settings of a running node -------------------------------------------------------------------------------------


class Traces:
    """Hooks that record the trace ids of calls."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def start(self, operation: str) -> None: ...

    def retry(self, operation: str, attempt: int, cause: nokv.NokvError, delay_s: float, trace: str) -> None: ...

    def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
        self.seen.append(trace)

    def commit(self, start_ts: int, outcome: str, elapsed_s: float) -> None: ...


@pytest.mark.processes
@pytest.mark.soak
def test_a_change_that_contradicts_an_earlier_change_is_refused_and_later_changes_work() -> None:
    with LocalCluster(nodes=1, workers=1) as cluster:
        wait_until(lambda: cluster.status(cluster.nodes[0]).node.router_pid, "the router to have said who it is")
        default = nokv_node("config", "set", "schedule.merge_bytes", "16MiB", "--url", cluster.url)
        refused = nokv_node("config", "set", "schedule.split_bytes", "8MiB", "--url", cluster.url)
        later = nokv_node("config", "set", "log.level", "debug", "--url", cluster.url)
    assert (default.returncode, refused.returncode, later.returncode) == (0, 5, 0)
    assert "schedule.merge_bytes" in refused.stderr


@pytest.mark.processes
@pytest.mark.soak
def test_the_log_level_of_a_running_node_can_be_changed_until_it_ends() -> None:
    """The log of slow requests has the same trace id as the hooks of the client."""
    with LocalCluster(nodes=1, workers=1) as cluster:
        wait_until(lambda: cluster.status(cluster.nodes[0]).node.router_pid, "the router to have said who it is")
        run_dir = cluster.run_root / "n1"
        done = nokv_node("config", "set", "log.level", "debug", "--url", cluster.url)
        assert (done.returncode, done.stdout) == (0, "node 1: log.level is debug\n"), done.stderr
        assert json.loads((run_dir / "effective.json").read_text())["log"]["level"] == "debug"
        wait_until(lambda: "log.level is debug" in cluster.nodes[0].log_tail(), "the node to say so")
        for path, value, reason in (("log.level", "loud", "log.level"), ("raft.tick_ms", "20", "needs a restart")):
            refused = nokv_node("config", "set", path, value, "--url", cluster.url)
            assert refused.returncode == 5 and reason in refused.stderr
        done = nokv_node("config", "set", "log.slow_ms", "1", "--yes", "--url", cluster.url)
        assert (done.returncode, done.stdout) == (0, "node 1: log.slow_ms is 1\n"), done.stderr
        traces = Traces()
        with nokv.Client(cluster.url, hooks=[traces]) as db:

            def slow_put() -> bool:
                db.put(b"k", b"v" * 500_000)  # at least one of these writes takes a millisecond because of its sync
                return slow_requests(cluster) > 0

            wait_until(slow_put, "a request that is slow now")
        wait_until(lambda: set(traces.seen) & slow_traces(cluster), "a line about one of these calls")
        done = nokv_node("config", "set", "gc.lifetime_ms", "500ms", "--yes", "--url", cluster.url)
        assert (done.returncode, done.stdout) == (0, "node 1: gc.lifetime_ms is 500\n"), done.stderr
        done = nokv_node("config", "set", "gc.interval_ms", "100", "--yes", "--url", cluster.url)
        assert done.returncode == 0, done.stderr
        wait_until(lambda: safe_point_age_s(cluster) < 300, "a safe point younger than the 600 s of before")
        assert cluster.nodes[0].stop() == 0
        assert not run_dir.exists(), "the next start uses the configured level"


@pytest.mark.processes
@pytest.mark.soak
def test_disk_thresholds_and_schedulers_of_a_running_node_can_be_changed() -> None:
    """A value that contradicts other settings of the node is refused with the reason."""

    def change(path: str, value: object) -> subprocess.CompletedProcess[str]:
        return nokv_node("config", "set", path, str(value), "--yes", "--url", cluster.url)

    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url) as db:
        assert change("storage.free_bytes_resume", MUCH // 2).returncode == 0
        refused = change("storage.free_bytes_min", MUCH)
        assert refused.returncode == 5 and "(storage.free_bytes_min)" in refused.stderr
        for name in ("resume", "min"):
            assert change(f"storage.free_bytes_{name}", MUCH).returncode == 0
        wait_until(lambda: "bytes free" in refusal(db), "writes to be refused below the new mark")
        for name in ("min", "resume"):
            assert change(f"storage.free_bytes_{name}", 1).returncode == 0
        wait_until(lambda: not refusal(db), "writes to be taken again")
        assert not any(one.on for one in db.cluster.schedulers() if one.name == "limit-leaders")
        assert change("schedule.max_leaders", 3).returncode == 0
        wait_until(lambda: "limit-leaders" in [one.name for one in db.cluster.schedulers() if one.on], "the switch")


def refusal(db: nokv.Client) -> str:
    """The reason why a write is refused, or "" if it is accepted."""
    try:
        with nokv.deadline(0.5):
            db.put(b"k", b"v")
    except nokv.NokvError as error:
        return str(error)
    return ""


def slow_traces(cluster: LocalCluster) -> set[str]:
    return set(re.findall(r"slow one_phase: .* trace=(\w{8}) ", cluster.nodes[0].log_path.read_text()))


def slow_requests(cluster: LocalCluster) -> int:
    done = nokv_node("stats", "--json", "--run-dir", str(cluster.run_root / "n1"))
    figures = json.loads(done.stdout)["nodes"]["node"]
    return sum(int(value) for name, value in figures.items() if name.endswith("shard.slow"))


def safe_point_age_s(cluster: LocalCluster) -> float:
    return time.time() - physical_ms(cluster.status(cluster.nodes[0]).node.gc.safe_point) / 1000


def test_only_settings_that_processes_read_again_are_accepted(tmp_path: Path) -> None:
    runtime_settings.write(tmp_path, {"log.level": "debug"})
    assert runtime_settings.read(tmp_path) == {"log.level": "debug"}
    assert runtime_settings.read(tmp_path / "nothing") == {}
    for content in ('{"raft.tick_ms": "20"}', "[]", "{"):
        (tmp_path / runtime_settings.FILE_NAME).write_text(content)
        with pytest.raises(ConfigError):
            runtime_settings.read(tmp_path)


@pytest.mark.processes
@pytest.mark.soak
def test_the_regions_of_a_stopped_node_are_read_without_changing_a_file(
    stopped: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command also works in a read-only directory."""
    before = {path: path.stat().st_mtime_ns for path in stopped.rglob("*")}
    assert run(node, "nokv-node", ["regions", "--data-dir", str(stopped), "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["regions"]
    assert [(row["id"], row["state"]) for row in rows] == [(1, "running"), (2, "running")]
    assert {path: path.stat().st_mtime_ns for path in stopped.rglob("*")} == before
    with LocalCluster(nodes=1, workers=1) as cluster:
        data = str(cluster.data_root / "node-1")
        assert run(node, "nokv-node", ["regions", "--data-dir", data]) == 6
        assert "in use by process" in capsys.readouterr().err
