"""Faults of a running cluster: kill, pause and disconnect processes and nodes, and undo it.

A kill ends processes with SIGKILL. Unlike a power failure, a kill does not lose writes that were not synced. A stall
stops a process for some time, and a partition separates nodes.

When a kill returns, all its target processes have ended. Context managers undo a pause or partition when the block
ends, also after an exception.
"""

import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final, NamedTuple

import msgspec
import psutil

from nokv.node.admin import AdminClient, AdminError, AdminRequest
from nokv.proto.control import ChaosReply, ChaosRequest
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.stats import SERVING
from nokv.runtime.process import FAULT_SITE
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import KINDS, POLL_S, LocalNode, kill_processes, quietly

CHAOS_TIMEOUT_MS: Final = 2000


def children_of(node: LocalNode) -> list[psutil.Process]:
    """The running processes of a node: routers, manifest and workers."""
    return [child for kind in KINDS for child in node.children(kind)]


def start_doomed(node: LocalNode, site: str) -> int:
    """Start a node in which one process of each kind dies once when it reaches `site`, a named place in the code (a
    *fault site*). Returns the number of such deaths before this start."""
    before = deaths_at(node, site)
    os.environ[FAULT_SITE] = f"{site}:1:kill"
    try:
        node.start()
    finally:
        del os.environ[FAULT_SITE]
    return before


def deaths_at(node: LocalNode, site: str) -> int:
    """How often a process of a node has died at a fault site, according to its log."""
    lines = node.log_path.read_text(errors="replace").splitlines()
    return sum(line.endswith(f"at fault site {site}") for line in lines)


def kill_everything(nodes: Iterable[LocalNode]) -> None:
    """Kill every process of every node: supervisors first, so that nothing starts again."""
    nodes = [node for node in nodes if node.is_running()]
    children = [child for node in nodes for child in children_of(node)]
    kill_processes([psutil.Process(node.pid) for node in nodes] + children)
    for node in nodes:
        node.kill()


def kill_children(nodes: Iterable[LocalNode]) -> None:
    """Kill every process of every node except the supervisors, which start them again."""
    kill_processes([child for node in nodes for child in children_of(node)])


@contextmanager
def suspended(*processes: psutil.Process) -> Iterator[None]:
    """Pause processes (SIGSTOP) during the block, like a stalled machine or a debugger."""
    try:
        for process in processes:
            process.suspend()
        yield
    finally:
        for process in processes:
            quietly(process.resume)


def is_whole(cluster: LocalCluster, node: LocalNode) -> bool:
    """Whether all processes of a node run and its manifest has heard from each of them.

    The status alone is not enough: it shows a worker as up until several heartbeats are missing.
    """
    pids = {kind: [child.pid for child in node.children(kind)] for kind in KINDS}
    if len(pids["worker"]) != cluster.workers:
        return False
    try:
        status = cluster.status(node).node
    except AdminError:
        return False
    workers = [worker.pid for worker in status.workers]
    up = all(worker.state in SERVING for worker in status.workers)
    routers = list(status.router_pids or (status.router_pid,))
    return up and pids == {"manifest": [status.manifest_pid], "router": routers, "worker": workers}


def supervisor_of(node: LocalNode) -> psutil.Process:
    """The supervisor. While it is paused, it restarts no process."""
    return psutil.Process(node.pid)


class Victim(NamedTuple):
    """One child of a node. `number` counts the children of its kind from 0."""

    node: LocalNode
    kind: str
    number: int
    process: psutil.Process

    @property
    def name(self) -> str:
        """Name for messages, such as "node 2 worker 1"."""
        number = f" {self.number}" if self.kind == "worker" or self.number else ""
        return f"node {self.node.store_id} {self.kind}{number}"

    def is_replaced(self) -> bool:
        """Whether a new process has taken its place."""
        pids = [child.pid for child in self.node.children(self.kind)]
        return len(pids) > self.number and pids[self.number] != self.process.pid


def pick_child(node: LocalNode, random: Random) -> Victim:
    """A random child of a node, each kind with the same probability. All children of the node must be running."""
    kind = random.choice(KINDS)
    children = node.children(kind)
    index = random.randrange(len(children))
    return Victim(node, kind, index, children[index])


# ---- partitions (nodes must run with chaos.enabled) -----------------------------------------------------------------


def block(admin: AdminClient, node: LocalNode, stores: Iterable[int]) -> None:
    """Disconnect a node from these stores in both directions; an empty list reconnects it. Returns when the change is
    in effect.

    Raises:
        AdminError: no answer in time, or `chaos.enabled` is off there.
    """
    body = msgspec.msgpack.encode(ChaosRequest(tuple(StoreId(store) for store in sorted(stores))))
    admin.request(AdminRequest(node.address, Kind.CHAOS, body), ChaosReply, timeout_ms=CHAOS_TIMEOUT_MS)


def block_patiently(admin: AdminClient, node: LocalNode, stores: Iterable[int], *, timeout_s: float = 20.0) -> None:
    """Like `block`, repeated while the node does not answer. Raises AdminError."""
    deadline = time.monotonic() + timeout_s
    wanted = tuple(stores)
    while True:
        try:
            block(admin, node, wanted)
            return
        except AdminError as error:
            if error.detail is not None or time.monotonic() >= deadline:
                raise
            time.sleep(POLL_S)


@contextmanager
def isolated(cluster: LocalCluster, *nodes: LocalNode) -> Iterator[None]:
    """Disconnect these nodes from all others during the block. They stay connected to each other."""
    inside = {node.store_id for node in nodes}
    outside = {node.store_id for node in cluster.nodes} - inside
    try:
        for node in nodes:
            block_patiently(cluster.admin, node, outside)
        yield
    finally:
        for node in nodes:
            if node.is_running():
                block_patiently(cluster.admin, node, ())
