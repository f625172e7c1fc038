"""Starts NoKV with two gateways, or Redis with two replicas and three sentinels, and injects their faults.

Each system gets its own network namespace. The firewall recognises the connections that a server opens by the
group id of its process. It drops packets on arrival, so that senders retransmit them as in a real network.
"""

import ctypes
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Final

import psutil
import redis
from msgspec import Struct

import nokv
from nokv.testing.cluster import READY_TIMEOUT_S, ClusterError, LocalCluster
from nokv.testing.faults import isolated, suspended
from nokv.testing.local_node import kill_processes
from ops.cluster_tests.program import Skipped
from ops.redis_programs import servers
from ops.redis_programs.faults.writes import SPLIT_KEY

FAULTS: Final = ("suspend", "cut-cluster", "cut-all", "kill", "kill-before-reply")
CLONE_NEWNET: Final = 0x40000000
PORTS: Final = (6380, 6381, 6382)
SENTINEL_PORTS: Final = (7380, 7381, 7382)
FIRST_GROUP: Final = 60001
"""The group id of the servers that clients use first."""
OTHER_GROUP: Final = 60002
FIREWALL: Final = f"""
table ip faults {{
    chain origins {{
        type filter hook output priority 0
        ct state new meta skgid {FIRST_GROUP} ct mark set {FIRST_GROUP}
        ct state new meta skgid {OTHER_GROUP} ct mark set {OTHER_GROUP}
    }}
    chain drops {{
        type filter hook input priority 0
    }}
}}
"""


class System(Struct, frozen=True):
    """Running servers, of which one is going to fail."""

    sentinels: Sequence[int]
    processes: Sequence[psutil.Process]
    """The processes that fail."""
    ports: Sequence[int]
    """The ports at which these processes serve their clients."""
    cut_from_cluster: Callable[[], AbstractContextManager[None]]

    @contextmanager
    def failing(self, fault: str) -> Iterator[None]:
        """Apply one of `FAULTS` during the block. Killed processes do not return."""
        replies = [f"tcp sport {port}" for port in self.ports]
        with ExitStack() as stack:
            if fault == "suspend":
                stack.enter_context(suspended(*self.processes))
            elif fault == "cut-cluster":
                stack.enter_context(self.cut_from_cluster())
            elif fault == "cut-all":
                stack.enter_context(self.cut_from_cluster())
                stack.enter_context(_dropping(*replies, *(f"tcp dport {port}" for port in self.ports)))
            elif fault == "kill":
                kill_processes(self.processes)
            else:
                # The rule outlasts the kill, because the kernel retransmits the replies of a dead process.
                stack.enter_context(_dropping(*(f"{match} ct mark != {OTHER_GROUP}" for match in replies)))
                time.sleep(1)
                kill_processes(self.processes)
            yield


def wait_until(event: str, has_happened: Callable[[], bool], timeout_s: float = READY_TIMEOUT_S) -> None:
    """Poll for a condition. Raises ClusterError after the timeout."""
    deadline = time.monotonic() + timeout_s
    while not has_happened():
        if time.monotonic() >= deadline:
            raise ClusterError(f"waited {timeout_s:g} s for {event}")
        time.sleep(servers.POLL_S)


@contextmanager
def cluster(directory: Path, *, leader_fails: bool) -> Iterator[System]:
    """Run three nodes and two gateways. The first gateway fails, or the leader of all regions."""
    _enter_own_network()
    settings = {"schedule.spread_leaders": False, "chaos.enabled": True}
    ports = PORTS[:2]
    with (
        LocalCluster(nodes=3, regions=1, data_dir=directory / "data", settings=settings) as nodes,
        ExitStack() as stack,
    ):
        with nokv.Client(nodes.url, timeout=READY_TIMEOUT_S) as db:
            db.cluster.split(SPLIT_KEY)
        command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", nodes.url, "--metrics-addr", ""]
        command += ["--sentinels", ",".join(f"127.0.0.1:{port}" for port in ports)]
        gateways = [_start(stack, [*command, "--addr", f"127.0.0.1:{port}"], directory, port) for port in ports]
        leader = servers.only_leader(nodes)
        if leader_fails:
            port = int(leader.client_addr.rpartition(":")[2])
            yield System(ports, leader.processes(), [port], lambda: isolated(nodes, leader))
        else:
            yield System(ports, gateways[:1], ports[:1], lambda: _dropping(f"ct mark {FIRST_GROUP}"))


@contextmanager
def replicated_redis(directory: Path) -> Iterator[System]:
    """Run three servers and three sentinels. The master fails with the first sentinel, as if they shared a machine."""
    _enter_own_network()
    with ExitStack() as stack:

        def start(port: int, settings: str, *options: str) -> psutil.Process:
            path = directory / f"{port}.conf"
            path.write_text(f"bind 127.0.0.1\nport {port}\n{settings}\n")
            return _start(stack, ["redis-server", str(path), *options], directory, port)

        master = start(PORTS[0], "repl-diskless-sync-delay 0")
        for port in PORTS[1:]:
            start(port, f"replicaof 127.0.0.1 {PORTS[0]}\ndbfilename {port}.rdb")
        client = stack.enter_context(redis.Redis(port=PORTS[0]))
        wait_until("the replicas", lambda: client.info()["connected_slaves"] == 2)
        settings = (
            f"sentinel monitor mymaster 127.0.0.1 {PORTS[0]} 2\n"
            "sentinel down-after-milliseconds mymaster 3000\n"
            "sentinel failover-timeout mymaster 4000"
        )
        sentinels = [start(port, settings, "--sentinel") for port in SENTINEL_PORTS]
        clients = [stack.enter_context(redis.Redis(port=port)) for port in SENTINEL_PORTS]
        wait_until("the sentinels", lambda: all(one.info()["master0"]["sentinels"] == 3 for one in clients))
        ports = PORTS[0], SENTINEL_PORTS[0]
        links = [f"ct mark {OTHER_GROUP} tcp {end} {port}" for port in ports for end in ("sport", "dport")]
        links.append(f"ct mark {FIRST_GROUP} tcp sport != {PORTS[0]} tcp dport != {PORTS[0]}")
        yield System(SENTINEL_PORTS, [master, sentinels[0]], ports, lambda: _dropping(*links))


def _enter_own_network() -> None:
    """Move this thread and its future children into a new network namespace. Raises Skipped without the right."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise Skipped(f"a network namespace needs root: {os.strerror(ctypes.get_errno())}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _nft(FIREWALL)


def _start(stack: ExitStack, command: Sequence[str], directory: Path, port: int) -> psutil.Process:
    group = FIRST_GROUP if port in (PORTS[0], SENTINEL_PORTS[0]) else OTHER_GROUP
    command = ["setpriv", f"--regid={group}", "--keep-groups", *command]
    server = stack.enter_context(servers.running(command, directory / f"{port}.log"))
    servers.wait_for_port(lambda: server.poll() is None, port)
    return psutil.Process(server.pid)


@contextmanager
def _dropping(*matches: str) -> Iterator[None]:
    _nft("\n".join(f"add rule ip faults drops {match} drop" for match in matches))
    try:
        yield
    finally:
        _nft("flush chain ip faults drops")


def _nft(script: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=f"{script}\n", text=True, check=True)
