"""`doctor` and `pin verify` look at the running node, from any directory and account, or say that they could not."""

import json
import os
import re
import socket
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from nokv.cli.doctor import host_facts
from nokv.cli.doctor.cluster_checks import check_settings
from nokv.cli.inspect.doctor import doctor
from nokv.cli.local.pin import verify
from nokv.config import NodeConfig
from nokv.node.local_nodes import silent_local
from nokv.proto.settings import SettingsReply
from nokv.settings.values import flatten
from nokv.testing.cluster import LocalCluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host_facts, "STEAL_S", 0.01)


def run(command, *arguments):
    result = CliRunner().invoke(command, [*arguments, "--timeout", "20"], standalone_mode=False, catch_exceptions=False)
    return result.return_value, result.stdout


def findings(cluster, *arguments):
    code, text = run(doctor, "--url", cluster.url, "--json", *arguments)
    return code, {one["check"]: f"{one['level']} {one['text']}" for one in json.loads(text)["findings"]}


def test_the_disk_and_the_cpus_are_those_of_the_node(cluster):
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        _code, found = findings(cluster, "--probe-disk")
    finally:
        os.sched_setaffinity(0, allowed)

    data_dir = str(cluster.nodes[0].log_path.parent / "node-1")
    assert data_dir in found["disk-space"] and data_dir in found["sync-time"]
    usable = host_facts.pinning.read_cpus(cluster.nodes[0].children("worker")[0].ppid()).usable
    assert found["oversubscription"] == f"ok 1 workers, {usable} usable CPUs"


def test_a_sync_that_does_not_end_counts_with_its_time_so_far(cluster, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(host_facts, "PROBE_S", 0.1)
    monkeypatch.setattr("nokv.system.files.sync_data", lambda _file: released.wait())

    _code, found = findings(cluster, "--probe-disk")

    released.set()
    assert found["sync-time"].startswith("warn")


def test_a_machine_without_a_node_says_so_and_probes_the_disk_of_a_new_node(cluster, monkeypatch):
    monkeypatch.setattr(host_facts, "find_local", lambda _answers: [])

    code, found = findings(cluster, "--probe-disk")

    assert code == 0 and "a synced write takes" in found["sync-time"]
    assert found["disk-space"].startswith("unknown no node of the cluster runs on this machine; the probe is for a new")
    assert findings(cluster, "--probe-disk", "--strict")[0] == 3
    assert findings(cluster, "--strict")[0] == 3


def test_a_requested_check_that_cannot_be_made_fails_unless_it_is_not_strict(cluster):
    in_use = "--data-dir", str(cluster.nodes[0].log_path.parent / "node-1")

    refused = CliRunner().invoke(doctor, ["--url", cluster.url, "--timeout", "20", *in_use], standalone_mode=False)

    assert refused.return_value == 3 and "give --no-strict" in refused.stderr
    assert findings(cluster, *in_use, "--no-strict")[0] == 0


def test_an_account_that_cannot_read_the_run_directory_gets_no_ok_from_pin_verify(cluster, monkeypatch):
    assert run(verify, "--url", cluster.url)[0] == 0
    monkeypatch.setattr(host_facts, "run_dir_of", lambda _router: Path("/nonexistent"))

    code, text = run(verify, "--url", cluster.url)

    assert code == 3 and "not checked" in text and " ok" not in text
    assert findings(cluster)[1]["affinity"].startswith("ok"), "doctor has the settings from the node itself"


def test_a_node_that_hangs_is_named_and_no_other_disk_is_approved():
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        address = f"127.0.0.1:{hanging.getsockname()[1]}"
        assert silent_local({address: "no answer", "127.0.0.1:1": "refused"}) == [address]

        result = CliRunner().invoke(doctor, ["--url", f"nokv://{address}", "--probe-disk", "--timeout", "0.1"])

    assert re.findall(r"(?m)^(\w+) +sync-time +(.*)", result.stdout) == [
        ("unknown", f"the node at {address} does not answer")
    ]


@pytest.mark.slow
def test_the_doubtful_settings_of_a_running_node_are_reported():
    reply = SettingsReply(0, {}, flatten(NodeConfig()) | {"gc.lifetime_ms": 1000}, {"gc.lifetime_ms": "--set"})
    assert ["gc.lifetime_ms" in one.text for one in check_settings((), {"a:1": reply})] == [True]
