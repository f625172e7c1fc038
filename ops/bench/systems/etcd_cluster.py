"""Three etcd nodes on this machine.

To be fair, all requests go to the leader, which saves etcd the forwarding. The settings are the defaults, and the data
are on the same disk as NoKV's.
"""

import base64
import json
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Final

from nokv.testing.ports import PortLease

READY_S: Final = 30.0


class EtcdCluster:
    """Three etcd nodes with their data in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._lease = PortLease(6)
        ports = self._lease.ports
        self._clients = [f"http://127.0.0.1:{port}" for port in ports[:3]]
        self._peers = [f"http://127.0.0.1:{port}" for port in ports[3:]]
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self) -> None:
        """Start the nodes, and wait for a leader.

        Raises:
            RuntimeError: there is none after READY_S.
        """
        cluster = ",".join(f"n{at}={url}" for at, url in enumerate(self._peers))
        for at in range(3):
            with (self._folder / f"etcd-{at}.log").open("wb") as log:
                self._processes.append(subprocess.Popen(self._command(at, cluster), stdout=log, stderr=log))
        self.leader = self._wait_leader()

    def stop(self) -> None:
        """Kill the nodes and release their ports."""
        for process in self._processes:
            process.kill()
            process.wait()
        self._lease.close()

    def _command(self, at: int, cluster: str) -> list[str]:
        return [
            "etcd",
            *("--name", f"n{at}"),
            *("--data-dir", str(self._folder / f"etcd-{at}")),
            *("--listen-client-urls", self._clients[at], "--advertise-client-urls", self._clients[at]),
            *("--listen-peer-urls", self._peers[at], "--initial-advertise-peer-urls", self._peers[at]),
            *("--initial-cluster", cluster, "--initial-cluster-state", "new"),
            *("--log-level", "error", "--logger", "zap"),
        ]

    def _wait_leader(self) -> str:
        deadline = time.monotonic() + READY_S
        while time.monotonic() < deadline:
            for url in self._clients:
                try:
                    status = post(url, "/v3/maintenance/status", {})
                except urllib.error.URLError, OSError:
                    continue
                if status.get("leader") == status["header"]["member_id"]:
                    return url
            time.sleep(0.05)
        logs = "\n".join(path.read_text(errors="replace")[-1000:] for path in self._folder.glob("etcd-*.log"))
        raise RuntimeError(f"etcd has no leader after {READY_S:g} s:\n{logs}")

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""
        return [process.pid for process in self._processes]


def post(url: str, path: str, body: dict[str, Any]) -> dict[str, Any]:
    """Send a request to the gateway."""
    request = urllib.request.Request(
        url + path, json.dumps(body).encode(), {"Content-Type": "application/json"}, method="POST"
    )
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as answer:
        result: dict[str, Any] = json.load(answer)
        return result


def in_base64(data: bytes) -> str:
    """Bytes as the gateway expects them."""
    return base64.b64encode(data).decode()
