"""Starts the servers that the benchmarks of the Redis gateway measure. Their data is temporary."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager

from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease


@contextmanager
def gateway() -> Iterator[int]:
    """Run one node and a gateway, and yield the port of the gateway."""
    with LocalCluster(nodes=1, fixed_layout=False) as cluster, closing(PortLease(1)) as lease:
        command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", cluster.url, "--metrics-addr", ""]
        with _running([*command, "--addr", f"127.0.0.1:{lease.ports[0]}"], ready=b""):
            yield lease.ports[0]


@contextmanager
def durable_redis() -> Iterator[int]:
    """Run a Redis that syncs each write before its reply, and yield its port."""
    with tempfile.TemporaryDirectory() as directory, closing(PortLease(1)) as lease:
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(lease.ports[0]), "--dir", directory]
        options = ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"]
        with _running(command + options, ready=b"Ready to accept connections"):
            yield lease.ports[0]


@contextmanager
def _running(command: list[str], *, ready: bytes) -> Iterator[None]:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            if not any(ready in line for line in process.stdout or ()):
                raise RuntimeError(f"the server has ended before it was ready: {' '.join(command)}")
            yield
        finally:
            process.terminate()
