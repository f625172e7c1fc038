"""`nokv-node stats`: all figures by name, from the manifest and from status files."""

import json
import re
from asyncio import to_thread
from pathlib import Path

import pytest

from nokv.cli.common.entry import run
from nokv.cli.node import node as nokv_node
from nokv.gateway.metrics import GatewayMetrics
from nokv.proto.control import StatusReply
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.stats import HotKey, NodeSummary, WorkerSummary
from nokv.runtime.exit_codes import EXIT_FINE, EXIT_UNREACHABLE, EXIT_USAGE
from nokv.status.server.http import HttpServer
from nokv.status.status_file import StatusFileWriter
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from tests.cli.fake_node import FakeNode
from tests.server.status.node_maker import (
    STATS_NAMES,
    WALL_MS,
    cluster_state,
    node_status,
    op,
    router_status,
    store,
    worker_status,
)


def test_figures_are_read_from_status_files_without_a_request(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With `--run-dir`, the command works even if the node does not answer."""
    status = worker_status(0, 1000, ops=(op(Kind.KV_GET, 4, us=1000),), gathered=7)
    StatusFileWriter(tmp_path, "worker-0").write(status)
    assert run(nokv_node, "nokv-node", ["stats", "--run-dir", str(tmp_path)]) == EXIT_FINE
    lines = dict(line.rsplit(" ", 1) for line in capsys.readouterr().out.splitlines())
    assert lines["node.worker-0.figures.shard.gathered"] == "7"
    assert lines["node.worker-0.figures.shard.ops.0.latency.count"] == "4"
    assert lines["node.worker-0.figures.shard.ops.0.outcomes.0"] == "4"
    assert int(lines["node.worker-0.age_ms"]) > 0


def test_the_names_of_figures_do_not_change(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Scripts use these names."""
    hot = (HotKey('"k"', RegionId(1), 7.0),)
    StatusFileWriter(tmp_path, "worker-0").write(
        worker_status(0, 1000, ops=(op(Kind.KV_GET, 4),), hot=hot, txns={"committed": 1})
    )
    StatusFileWriter(tmp_path, "router").write(router_status(1000))
    assert run(nokv_node, "nokv-node", ["stats", "--run-dir", str(tmp_path), "--json"]) == EXIT_FINE
    names = set(json.loads(capsys.readouterr().out)["nodes"]["node"])
    assert not [name for name in names if not re.fullmatch(r"[a-z0-9_-]+(\.[a-z0-9_]+)+", name)]
    assert {name.partition(".figures.")[2] for name in names} >= set(STATS_NAMES.split())
    assert (
        run(nokv_node, "nokv-node", ["stats", "--run-dir", str(tmp_path), "--json", "--no-region-metrics"]) == EXIT_FINE
    )
    fewer = set(json.loads(capsys.readouterr().out)["nodes"]["node"])
    assert {name.partition(".figures.")[2].partition(".")[0] for name in names - fewer} == {"hot"}


def test_a_folder_without_status_files_is_an_error(tmp_path: Path) -> None:
    assert run(nokv_node, "nokv-node", ["stats", "--run-dir", str(tmp_path)]) == EXIT_UNREACHABLE


def test_all_figures_of_a_node_are_requested(capsys: pytest.CaptureFixture[str]) -> None:
    """The figures include the number of regions in each state."""
    fake = FakeNode()
    try:
        drawn = cluster_state(1000)
        summary = NodeSummary(WALL_MS, (WorkerSummary(WorkerId(0), "up", loop=0.5),))
        fake.status = StatusReply(node_status(1), drawn.own.regions, summary)
        host, _, port = fake.address.partition(":")
        info = store(1)
        fake.stores = (type(info)(info.id, f"{host}:{port}", info.peer_addr),)
        fake.routes = drawn.routes
        assert run(nokv_node, "nokv-node", ["stats", "--url", f"nokv://{fake.address}", "--json"]) == EXIT_FINE
    finally:
        fake.close()
    figures = json.loads(capsys.readouterr().out)["nodes"]["1"]
    assert (figures["region.total"], figures["region.here"], figures["region.leader"]) == (2, 2, 1)
    assert figures["second.workers.0.loop"] == 0.5
    assert figures["workers.0.state"] == "up"


def test_without_an_answer_the_command_fails() -> None:
    """There is an error instead of an empty table."""
    assert run(nokv_node, "nokv-node", ["stats", "--url", "nokv://127.0.0.1:1", "--timeout", "0.2"]) == EXIT_UNREACHABLE


async def test_the_counters_of_a_redis_gateway_are_included(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The gateway is a process of its own with its own address."""
    StatusFileWriter(tmp_path, "router").write(router_status(1000))
    figures = GatewayMetrics()
    figures.commands["ping"] = 10

    async def stats(place: str) -> int:
        return await to_thread(run, nokv_node, "nokv-node", ["stats", "--run-dir", str(tmp_path), "--redis", place])

    lease = PortLease(1)
    address = f"127.0.0.1:{lease.ports[0]}"
    server = HttpServer(address, "", figures.page)
    await server.start()
    try:
        for place in (address, f"http://{address}/debug/vars"):
            assert await stats(place) == EXIT_FINE
            lines = dict(line.rsplit(" ", 1) for line in capsys.readouterr().out.splitlines())
            assert (lines["redis.commands_total"], lines["redis.commands.ping"]) == ("10", "10")
    finally:
        await server.close()
    assert await stats(address) == EXIT_UNREACHABLE
    assert await stats("6381") == EXIT_USAGE
    lease.close()


@pytest.mark.slow
def test_the_figures_of_a_stopped_node_come_from_its_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """No process needs to run."""
    with LocalCluster(nodes=1, workers=1, regions=2, data_dir=tmp_path / "d") as cluster:
        assert cluster.nodes[0].stop() == EXIT_FINE
        data = cluster.data_root / "node-1"
        assert run(nokv_node, "nokv-node", ["stats", "--workdir", str(data)]) == EXIT_FINE
        lines = dict(line.rsplit(" ", 1) for line in capsys.readouterr().out.splitlines())
        assert lines["1.regions"] == "2" and int(lines["1.parts.0.map_used_bytes"]) > 0
