"""One real node for all examples, and a gateway for those of the Redis protocol."""

import subprocess
import sys
import urllib.request
from collections.abc import Iterator

import pytest

from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from tests.processes.waiting import wait_until

running: list[LocalCluster] = []
"""The cluster of `node`, for tests that pytester runs."""


def is_reported_ready(cluster: LocalCluster) -> bool:
    """Whether the status page knows what the node does. It asks the processes once a second."""
    try:
        with urllib.request.urlopen(f"http://{cluster.nodes[0].http_addr}/readyz", timeout=10) as reply:
            return bool(reply.status == 200)
    except OSError:
        return False


@pytest.fixture(scope="package")
def node() -> Iterator[LocalCluster]:
    """A cluster of one node. Examples clean up or use keys of their own."""
    with LocalCluster(nodes=1, workers=1, regions=2, http=True) as cluster:
        wait_until(lambda: is_reported_ready(cluster), "the status page to report the node as ready")
        running.append(cluster)
        yield cluster
        running.clear()


@pytest.fixture(scope="package")
def redis_port(node: LocalCluster) -> Iterator[int]:
    """Port of a Redis gateway to `node`."""
    lease = PortLease(1)
    command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", node.url, "--metrics-addr", ""]
    command += ["--addr", f"127.0.0.1:{lease.ports[0]}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as gateway:
        assert gateway.stdout is not None
        assert gateway.stdout.readline().startswith("redis protocol on")
        yield lease.ports[0]
        gateway.terminate()
    lease.close()
