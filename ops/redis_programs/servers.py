"""Starts the server on loopback: three nodes and a gateway, one node with its own gateway, or redis-server."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil
from msgspec import Struct

import nokv
from nokv.testing.cluster import READY_TIMEOUT_S, ClusterError, LocalCluster
from nokv.testing.faults import suspended
from nokv.testing.local_node import LocalNode, kill_processes
from nokv.testing.ports import PortLease
from ops.cluster_tests.program import Skipped
from ops.cluster_tests.upgrade.rolling import Version

POLL_S: Final = 0.1


class Server(Struct, frozen=True):
    """A server that accepts connections."""

    port: int
    interrupt: Callable[[], None]
    """Kills the leader, or restarts the node."""
    has_outage: bool = False
    interruptions: int = 1
    sentinels: Sequence[int] = ()
    """The ports of all gateways, if programs have to find them as Sentinel clients."""


@contextmanager
def cluster(directory: Path, outage_s: float) -> Iterator[Server]:
    """Run three nodes and a gateway. After the kill, the nodes have no majority for `outage_s`."""
    nodes = LocalCluster(nodes=3, workers=1, data_dir=directory, settings={"schedule.spread_leaders": False})
    with nodes, gateway(nodes.url, directory) as port:
        yield Server(port, lambda: _kill_leader(nodes, outage_s), has_outage=outage_s > 0)


@contextmanager
def restarting_node(directory: Path, restarts: int, version: Version | None = None) -> Iterator[Server]:
    """Run a node with its own gateway, which is stopped with SIGTERM and started again. None is this version."""

    def restart() -> None:
        if code := nodes.nodes[0].stop():
            raise ClusterError(f"the node has stopped with exit code {code}")
        nodes.start()
        nodes.wait_ready()

    with closing(PortLease(1)) as lease:
        port = lease.ports[0]
        nodes = LocalCluster(nodes=1, data_dir=directory, settings={"listen.redis": f"127.0.0.1:{port}"})
        if version is not None:
            version.install_on(nodes.nodes[0])
        with nodes:
            wait_for_port(nodes.nodes[0].is_running, port)
            yield Server(port, restart, interruptions=restarts)


@contextmanager
def sentinels(directory: Path, *, falls_silent: bool = False) -> Iterator[Server]:
    """Run three nodes with their own gateways. The leader's gateway is listed first, and dies with its node.
    `falls_silent`: their processes are suspended instead."""

    def suspend() -> None:
        silence.enter_context(suspended(*leader.processes()))

    with closing(PortLease(3)) as lease:
        listed = ",".join(f"127.0.0.1:{port}" for port in lease.ports)
        nodes = LocalCluster(nodes=3, data_dir=directory, settings={"schedule.spread_leaders": False})
        ports = dict(zip(nodes.nodes, lease.ports, strict=True))
        for node, port in ports.items():
            node.add_arguments("--redis", f"127.0.0.1:{port}", "--set", f"redis.sentinels={listed}")
        with nodes, ExitStack() as silence:
            for node, port in ports.items():
                wait_for_port(node.is_running, port)
            leader = only_leader(nodes)
            first = ports.pop(leader)
            yield Server(first, suspend if falls_silent else leader.kill, sentinels=[first, *ports.values()])


@contextmanager
def gateway(url: str, directory: Path) -> Iterator[int]:
    """Run a gateway to the cluster at `url`, and yield its port."""
    with closing(PortLease(1)) as lease:
        port = lease.ports[0]
        command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", url, "--metrics-addr", ""]
        with running([*command, "--addr", f"127.0.0.1:{port}"], directory / "gateway.log") as server:
            wait_for_port(lambda: server.poll() is None, port)
            yield port


@contextmanager
def redis(directory: Path) -> Iterator[Server]:
    """Run redis-server, which has no leader to kill."""
    if shutil.which("redis-server") is None:
        raise Skipped("redis-server is missing: apt install redis-server")
    with closing(PortLease(1)) as lease:
        port = lease.ports[0]
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        with running(command, directory / "redis.log") as server:
            wait_for_port(lambda: server.poll() is None, port)
            yield Server(port, lambda: None)


@contextmanager
def running(
    command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in the directory of its log. At the end, kill it with all its children."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            cwd=log.parent,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=0,
        )
    try:
        yield process
    finally:
        # The group contains the orphans of a worker that has crashed. RQ's children leave the group.
        children = psutil.Process(process.pid).children(recursive=True) if process.poll() is None else []
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        kill_processes(children)
        process.wait()


def only_leader(nodes: LocalCluster) -> LocalNode:
    """Make the node that serves timestamps the leader of all regions. Every program then needs it."""
    status = nodes.admin.status(nodes.nodes[0].address, timeout_ms=int(READY_TIMEOUT_S * 1000))
    leader = nodes.node(status.node.control_leader)
    with nokv.Client(nodes.url, timeout=READY_TIMEOUT_S) as db:
        for route in db.cluster.regions():
            db.cluster.transfer_leader(route.region.id, leader.store_id)
    return leader


def _kill_leader(nodes: LocalCluster, outage_s: float) -> None:
    leader = only_leader(nodes)
    with ExitStack() as outage:
        if outage_s:
            for process in next(node for node in nodes.nodes if node is not leader).processes():
                outage.enter_context(suspended(process))
        leader.kill()
        time.sleep(outage_s)


def wait_for_port(is_running: Callable[[], bool], port: int) -> None:
    """Wait until a server accepts connections. Raises ClusterError if it ends or takes too long."""
    deadline = time.monotonic() + READY_TIMEOUT_S
    while is_running() and time.monotonic() < deadline:
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(POLL_S)
    raise ClusterError(f"the server for port {port} {'does not listen' if is_running() else 'has ended'}")
