"""`nokv-node config` changes and shows the settings of a running cluster."""

import json

import pytest

import nokv
from nokv.cli.cluster.backup import explained_failures
from nokv.cli.common.entry import CommandError, run
from nokv.cli.node import node
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = pytest.mark.processes

LARGE = bytes(12 << 20)


def config(cluster: LocalCluster, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    code = run(node, "nokv-node", ["config", *arguments, "--url", cluster.url])
    captured = capsys.readouterr()
    assert code == 0, captured.err
    return captured.out


def accepts(db: nokv.Client, value: bytes) -> bool:
    try:
        db.put(b"key", value)
    except nokv.LimitError:
        return False
    return db.get(b"key") == value


@pytest.mark.slow
def test_limits_of_the_cluster_reach_connected_clients_and_survive_a_restart(
    capsys: pytest.CaptureFixture[str],
) -> None:
    def origin(path: str) -> str:
        return json.loads(config(cluster, capsys, "show", "--cluster", "--json"))["nodes"][0]["origins"][path]

    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url, timeout=60) as db:
        assert not accepts(db, LARGE)
        config(cluster, capsys, "set", "--cluster", "limits.value_bytes_max", "12MiB")
        wait_until(lambda: accepts(db, LARGE), "the higher limit")

        config(cluster, capsys, "set", "gc.turn_ms", "7")
        wait_until(lambda: origin("gc.turn_ms") == "config set", "the node's own value")
        assert "7 (config set)" in config(cluster, capsys, "set", "--cluster", "gc.turn_ms", "8")
        config(cluster, capsys, "unset", "gc.turn_ms")
        wait_until(lambda: origin("gc.turn_ms") == "cluster", "the cluster's value")

        assert cluster.nodes[0].stop() == 0
        cluster.nodes[0].start()
        cluster.wait_ready()
        assert "# origin: cluster\nturn_ms = 8\n" in config(cluster, capsys, "show")
        assert accepts(db, LARGE)
        config(cluster, capsys, "unset", "--cluster", "limits.value_bytes_max")
        wait_until(lambda: not accepts(db, LARGE) and db.limits.value_bytes_max == 1 << 20, "the lower limit")
        assert db.get(b"key") == LARGE


def test_a_restore_that_exceeds_a_limit_names_the_setting() -> None:
    remedy = r"config set --cluster limits\.value_bytes_max 3000000"
    with pytest.raises(CommandError, match=remedy), explained_failures():
        raise nokv.LimitError("value_bytes_max", 1 << 20, 3_000_000)
