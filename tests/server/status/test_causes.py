"""Clusters with a wrong configuration: commands, page and API report the cause and the remedy."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from nokv.node.admin import Address
from nokv.proto.control import StoreInfo
from nokv.proto.ids import ClusterId, StoreId
from nokv.router.curve import make_node_dir
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_FINE
from nokv.runtime.topology import encode, presplit
from nokv.testing.local_node import LocalNode
from nokv.testing.ports import PortLease
from tests.processes.waiting import wait_until
from tests.server.status.server.live import fetch

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240), pytest.mark.xdist_group("causes")]

NODES = (1, 2, 3)


class Cluster:
    """Three nodes that are started one by one, some with a mistake."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lease = PortLease(4 * len(NODES))
        ports = iter(self._lease.ports)
        self.addresses = {at: [f"127.0.0.1:{next(ports)}" for _ in range(4)] for at in NODES}
        self.nodes: list[LocalNode] = []

    def start(self, *, wrong_peer: int = 0, extra: dict[int, list[str]] | None = None) -> None:
        """`wrong_peer`: the node announces a port for other nodes on which nothing listens, as the
        topology file says."""
        stores = tuple(
            StoreInfo(StoreId(at), client, nowhere if at == wrong_peer else peer, http)
            for at, (client, peer, http, nowhere) in self.addresses.items()
        )
        topology = self._folder / "topology.json"
        topology.write_bytes(encode(presplit(ClusterId(7), stores, regions=2)))
        for at, (client, peer, http, nowhere) in self.addresses.items():
            arguments = ["--topology", str(topology), "--store-id", str(at), "--workers", "1", "--pin", "none"]
            arguments += ["--data-dir", str(self._folder / f"data-{at}"), "--peer-listen", peer]
            arguments += ["--peer-advertise", nowhere] if at == wrong_peer else []
            arguments += ["--set", f"listen.http={http}", *(extra or {}).get(at, [])]
            node = LocalNode(at, Address(client), arguments, self._folder / f"{at}.log", http_addr=http)
            self.nodes.append(node)
            node.start()

    def command(self, *words: str) -> tuple[int, str]:
        """Run a command about the cluster. Returns exit code and output."""
        url = "nokv://" + ",".join(node.client_addr for node in self.nodes)
        argv = [sys.executable, "-m", "nokv.cli.node", *words, "--url", url]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
        return done.returncode, done.stdout

    def problems(self) -> dict[str, Any]:
        """The kinds of problems that `status` reports."""
        return {row["kind"]: row for row in json.loads(self.command("status", "--json")[1])["problems"]}

    def healthy(self) -> bool:
        return self.command("status")[0] == EXIT_FINE

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
        self._lease.close()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    made.close()


def assert_all_views_say(cluster: Cluster, cause: str, remedy: str) -> None:
    code, text = cluster.command("status")
    assert code == EXIT_DEGRADED
    views = [text, cluster.command("top", "--once")[1], fetch(cluster.nodes[0], "/readyz?verbose").decode()]
    views.append(fetch(cluster.nodes[0], "/api/v1/status").decode())
    assert [(cause in view, remedy in view) for view in views] == [(True, True)] * 4, views


def test_a_wrong_peer_port_is_reported_everywhere(cluster: Cluster) -> None:
    """If the wrong port were not reported, two of three replicas would fall behind unnoticed, and the loss of one node
    would stop all writes."""
    cluster.start(wrong_peer=2, extra={1: ["--found-without", "2"]})
    wait_until(lambda: "unreachable" in cluster.problems(), "the report")
    wrong = cluster.addresses[2][3]
    assert_all_views_say(cluster, f"store 2 cannot be reached at {wrong}: nobody accepts", "--peer-advertise HOST:PORT")
    wait_until(lambda: "lagging" in cluster.problems(), "replicas that lag")
    assert set(cluster.problems()) == {"unreachable", "lagging", "awaits-founders"}


def test_encryption_on_only_one_node_is_reported_everywhere(cluster: Cluster, tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    make_node_dir(keys)
    cluster.start(extra={1: ["--found-without", "3"], 3: ["--curve-dir", str(keys)]})
    wait_until(lambda: "refuses-connections" in cluster.problems(), "the report")
    assert_all_views_say(
        cluster, "only one of the two stores uses CURVE encryption", "start all nodes with --curve-dir"
    )


def test_a_stopped_node_is_reported_until_it_is_back(cluster: Cluster) -> None:
    cluster.start()
    wait_until(cluster.healthy, "a healthy cluster")
    cluster.nodes[2].stop()
    address = cluster.nodes[2].client_addr
    wait_until(lambda: not cluster.healthy(), "the report")
    assert_all_views_say(cluster, f"node 3 at {address} does not answer", "start the node: nokv-node start")
    assert set(cluster.problems()) == {"node-down"}
    cluster.nodes[2].start()
    wait_until(cluster.healthy, "a healthy cluster")
