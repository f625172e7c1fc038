"""A running cluster for tests: clients, faults by name, and a method that repairs everything afterwards.

A test can break the cluster in one line (`cluster.kill_worker(2)`), and the next test still gets a healthy cluster. A
fault is in effect when its call returns. `heal` ends all faults of this harness and returns when all nodes are up and
every region has a leader. Nodes are numbered from 1, workers from 0.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from nokv.client._async.client import AsyncClient
from nokv.client._sync.client import Client
from nokv.client.limits import Duration, checked_seconds
from nokv.testing.cluster import READY_TIMEOUT_S, ClusterError, LocalCluster
from nokv.testing.faults import is_whole, isolated, suspended
from nokv.testing.local_node import POLL_S, LocalNode, kill_processes
from nokv.testing.slow_network import EVERYBODY

SETTINGS: Final = {"chaos.enabled": True}
"""Nodes accept the requests that simulate a partition only with this setting."""


class Harness:
    """A running `cluster` and the faults that a test can inject. Nodes are named by their numbers, from 1."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self._clients: list[Client] = []

    @property
    def url(self) -> str:
        """The URL for clients."""
        return self.cluster.url

    @property
    def nodes(self) -> tuple[int, ...]:
        """The numbers of all nodes, running or not."""
        return tuple(node.store_id for node in self.cluster.nodes)

    # ---- clients ----------------------------------------------------------------------------------------------------

    def client(self, **options: Any) -> Client:
        """A new `nokv.Client` of this cluster with these options. It is closed at the end of the test."""
        client = Client(self.url, **options)
        self._clients.append(client)
        return client

    def async_client(self, **options: Any) -> AsyncClient:
        """A new `nokv.AsyncClient` of this cluster, for an `async with` block."""
        return AsyncClient(self.url, **options)

    def empty(self) -> None:
        """Delete all keys.

        Raises:
            NokvError: the cluster cannot delete the keys now.
        """
        with Client(self.url, timeout=READY_TIMEOUT_S) as client:
            client.delete_range(b"")

    def leader_of(self, key: bytes) -> int:
        """The node that leads the region of a key. Waits until the region has a leader that runs.

        Raises:
            ClusterError: the region gets no running leader in time, or no node answers.
        """
        deadline = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline:
            for route in self.cluster.routes():
                leader = int(route.leader_store)
                if route.region.covers(key) and leader and self._node(leader).is_running():
                    return leader
            time.sleep(POLL_S)
        raise ClusterError(f"the region of {key!r:.80} has no running leader")

    # ---- faults -----------------------------------------------------------------------------------------------------

    def kill_node(self, node: int) -> None:
        """Kill all processes of a node at once with SIGKILL. The node stays down until `start_node` or `heal`."""
        self._node(node).kill()

    def start_node(self, node: int) -> None:
        """Start a node that was killed or stopped. `wait_whole` waits until it serves."""
        self._node(node).start()

    def stop_node(self, node: int) -> int:
        """Stop a node with SIGTERM: it transfers its leaderships and ends. Returns its exit code."""
        return self._node(node).stop()

    def kill_worker(self, node: int, worker: int = 0) -> None:
        """Kill one worker. The supervisor starts a new one."""
        kill_processes([self._node(node).children("worker")[worker]])

    def kill_router(self, node: int, router: int | None = None) -> None:
        """Kill all routers of a node, or only the one with this index. The supervisor starts new ones."""
        routers = self._node(node).children("router")
        kill_processes(routers if router is None else [routers[router]])

    def kill_manifest(self, node: int) -> None:
        """Kill the manifest process of a node. The supervisor starts a new one."""
        kill_processes([self._node(node).children("manifest")[0]])

    @contextmanager
    def paused(self, node: int) -> Iterator[None]:
        """Pause all processes of a node during the block, like a stalled machine."""
        paused = self._node(node)
        try:
            paused.pause()
            yield
        finally:
            paused.resume()

    @contextmanager
    def paused_worker(self, node: int, worker: int = 0) -> Iterator[None]:
        """Pause one worker during the block."""
        with suspended(self._node(node).children("worker")[worker]):
            yield

    @contextmanager
    def partitioned(self, *nodes: int) -> Iterator[None]:
        """Disconnect these nodes from all others during the block. Clients still reach every node."""
        with isolated(self.cluster, *(self._node(node) for node in nodes)):
            yield

    @contextmanager
    def delayed(self, *nodes: int, seconds: Duration) -> Iterator[None]:
        """Delay everything that these nodes send and receive, including client traffic. If no nodes are given, the
        whole network is delayed.

        Each direction is delayed, so a reply comes 2 * `seconds` later. The cluster must have relays: mark the test
        `nokv_cluster(relayed=True)`, or start `LocalCluster(relayed=True)`.
        """
        network = self.cluster.network
        if network is None:
            raise ClusterError("this cluster has no relays: mark the test with @pytest.mark.nokv_cluster(relayed=True)")
        network.set_delay(
            checked_seconds("seconds", seconds), {self._node(node).store_id for node in nodes} or EVERYBODY
        )
        try:
            yield
        finally:
            network.set_delay(0)

    @contextmanager
    def wrong_clock(self, *nodes: int, seconds: Duration) -> Iterator[None]:
        """Set the wall clocks of these nodes ahead by `seconds` during the block, or behind if `seconds` is negative.
        If no nodes are given, the clocks of all nodes change.

        The time of the cluster follows the clocks of the majority within about a second, and never goes back: after a
        test with most clocks ahead, cluster time runs at half speed until the clocks have caught up. Give such a test a
        cluster of its own.
        """
        clocks = [self.cluster.clocks[self._node(node).store_id] for node in nodes or self.cluster.clocks]
        if not clocks:
            raise ClusterError("the clocks of this cluster cannot be changed: start LocalCluster(clocks=True)")
        try:
            for clock in clocks:
                clock.set_wrong(checked_seconds("seconds", seconds))
            yield
        finally:
            for clock in clocks:
                clock.set_wrong(0)

    # ---- after faults -----------------------------------------------------------------------------------------------

    def wait_whole(self, timeout_s: Duration = READY_TIMEOUT_S) -> None:
        """Wait until all processes of all nodes are up and every region has a leader.

        Raises:
            ClusterError: a node ended, or the cluster is not ready in time.
        """
        deadline = time.monotonic() + checked_seconds("timeout_s", timeout_s)
        for node in self.cluster.nodes:
            while not is_whole(self.cluster, node):
                if time.monotonic() >= deadline or node.has_ended():
                    raise ClusterError(f"not all processes of node {node.store_id} are up\n{self.cluster.log_tails()}")
                time.sleep(POLL_S)
        self.cluster.wait_ready(max(1.0, deadline - time.monotonic()))

    def heal(self) -> None:
        """End every fault and wait until all processes are up and every region has a leader. Partitions need no repair,
        because they end with their `with` blocks.

        Raises:
            ClusterError: the cluster does not recover.
        """
        for node in self.cluster.nodes:
            node.resume()
            if not node.is_running():
                node.start()
        self.wait_whole()

    def close_clients(self) -> None:
        """Close all clients that `client` has created."""
        for client in self._clients:
            client.close()
        self._clients.clear()

    def _node(self, number: int) -> LocalNode:
        assert number in self.nodes, f"there is no node {number}; there are {self.nodes}"
        return self.cluster.node(number)
