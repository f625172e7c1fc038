"""Nodes with several routers, as real processes."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest

import nokv
from nokv.node.admin import Address
from nokv.proto.frame import Kind
from nokv.runtime.exit_codes import EXIT_FINE, EXIT_PORT
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import is_whole, supervisor_of, suspended
from nokv.testing.local_node import LocalNode, kill_processes
from nokv.testing.ports import PortLease
from tests.processes.raw import RawClient
from tests.processes.waiting import start_and_wait, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120), pytest.mark.xdist_group("routers")]

CONNECTIONS = 64
"""Enough for each of three routers to get one, except with a probability of 2e-11."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, workers=1, settings={"node.routers": 3, "router.timestamp_interval_ms": 4}) as running:
        yield running


def connections_of(router: psutil.Process) -> set[int]:
    """The clients' ports of a router's connections."""
    return {one.raddr.port for one in router.net_connections("tcp4") if one.raddr}


@pytest.mark.slow
def test_all_routers_serve_and_the_end_of_one_leaves_the_connections_of_the_others(cluster: LocalCluster) -> None:
    (node,) = cluster.nodes
    routers = node.children("router")
    assert cluster.status(node).node.router_pids == tuple(router.pid for router in routers)
    with ExitStack() as stack:
        clients = [stack.enter_context(RawClient(node.client_addr)) for _ in range(CONNECTIONS)]
        issued = [client.timestamp() for client in clients]
        assert issued == sorted(set(issued))
        before = [connections_of(router) for router in routers]
        assert all(before)
        wait_until(lambda: cluster.status(node).node.router.clients >= CONNECTIONS, "the status counts all clients")

        with suspended(supervisor_of(node)):
            kill_processes([routers[1]])
            wait_until(lambda: sum(len(connections_of(routers[at])) for at in (0, 2)) >= CONNECTIONS, "reconnections")
            assert all(client.ask(Kind.PING, 0, b"").kind == Kind.OK for client in clients)
            assert before[0] <= connections_of(routers[0]) and before[2] <= connections_of(routers[2])
            with nokv.Client(cluster.url) as db:
                db.put(b"key", b"value")
                assert db.get(b"key") == b"value"
    wait_until(lambda: is_whole(cluster, node), "the router runs again")


@pytest.mark.soak
def test_a_router_that_hangs_is_replaced_and_the_others_stay(cluster: LocalCluster) -> None:
    (node,) = cluster.nodes
    first, *others = node.children("router")
    with suspended(first):
        wait_until(lambda: not first.is_running() and is_whole(cluster, node), "the router is replaced")
    assert node.children("router")[1:] == others
    assert "router does not respond while other routers do" in node.log_path.read_text()
    with ExitStack() as stack:
        assert all(stack.enter_context(RawClient(node.client_addr)).timestamp() for _ in range(CONNECTIONS))


@pytest.mark.soak
@pytest.mark.parametrize("routers", ["1", "2"])
def test_a_second_node_is_refused_also_while_all_routers_are_down(
    cluster: LocalCluster, tmp_path: Path, routers: str
) -> None:
    (node,) = cluster.nodes
    with closing(PortLease(1)) as lease:
        arguments = ["--workers", "1", "--routers", routers, "--data-dir", str(tmp_path / "d")]
        arguments += ["--listen", node.client_addr, "--peer-listen", f"127.0.0.1:{lease.ports[0]}"]
        refused = [start_and_wait(*arguments)]
        with suspended(supervisor_of(node)):
            kill_processes(node.children("router"))
            refused.append(start_and_wait(*arguments))
    for done in refused:
        assert done.returncode == EXIT_PORT
        assert f"listen.client {node.client_addr} cannot be used: in use" in done.stderr
    wait_until(lambda: is_whole(cluster, node), "the routers run again")


@pytest.mark.soak
def test_of_two_nodes_that_start_at_the_same_moment_one_runs(tmp_path: Path) -> None:
    with closing(PortLease(2)) as lease, ExitStack() as stack:
        client, peer = (f"127.0.0.1:{port}" for port in lease.ports)
        common = ["--workers", "1", "--routers", "2", "--listen", client, "--peer-listen", peer, "--log-format", "text"]
        nodes = [
            LocalNode(1, Address(client), [*common, "--data-dir", str(tmp_path / name)], tmp_path / f"{name}.log")
            for name in "ab"
        ]
        for node in nodes:
            stack.callback(node.kill)
            node.start()
        wait_until(lambda: all(node.has_ended() or "ready    1/1" in node.log_tail() for node in nodes), "a result")
        assert sorted(node.exit_code() if node.has_ended() else node.stop() for node in nodes) == [EXIT_FINE, EXIT_PORT]


@pytest.mark.soak
@pytest.mark.parametrize(("curve", "interval_ms"), [(False, 4), (True, 0)])
def test_no_write_is_lost_while_each_router_of_a_cluster_is_killed(curve: bool, interval_ms: int) -> None:
    settings = {"node.routers": 2, "router.timestamp_interval_ms": interval_ms}
    with LocalCluster(nodes=3, workers=1, settings=settings, curve=curve) as cluster:

        def count(_task: int) -> None:
            with nokv.Client(cluster.url, timeout=30.0) as db:
                for _ in range(20):
                    db.add(b"counter", 1)

        with ThreadPoolExecutor(4) as pool:
            for node in cluster.nodes:
                for index in range(2):
                    counting = pool.map(count, range(4))
                    node.signal_child("router", signal.SIGKILL, index)
                    list(counting)
                    wait_until(lambda: is_whole(cluster, node), "the router runs again")  # noqa: B023
        with nokv.Client(cluster.url) as db:
            assert db.add(b"counter", 0) == 3 * 2 * 4 * 20
        assert [node.stop() for node in cluster.nodes] == [EXIT_FINE] * 3
