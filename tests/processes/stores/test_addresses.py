"""Real nodes on IPv6, and clients whose only known node dies."""

import asyncio
import subprocess
import sys

import pytest

import nokv
from nokv.proto.region import PeerRole
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(180)]


def test_the_checks_of_the_demo_pass_on_ipv6() -> None:
    command = [sys.executable, "-m", "nokv.cli.node", "demo", "--ipv6", "--ports=auto", "--workers=1", "--for=5"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
    assert "workers on [::1]:" in done.stdout


def test_idle_clients_survive_the_loss_of_their_first_node() -> None:
    with LocalCluster(1, fixed_layout=False, ipv6=True) as cluster, nokv.Client(cluster.url, timeout=30) as blocking:
        without_loop = nokv.AsyncClient(cluster.url, timeout=30)
        blocking.put(b"a", b"1")
        asyncio.run(without_loop.put(b"b", b"2"))
        cluster.join()
        cluster.join()

        def has_three_voters() -> bool:
            layout = cluster.status(cluster.nodes[1]).layout
            regions = [route.region for route in cluster.routes()]
            return layout is not None and all(
                [peer.role for peer in region.peers] == [PeerRole.VOTER] * 3 for region in (layout.group_zero, *regions)
            )

        wait_until(has_three_voters, "the new nodes vote", 90)
        caches = blocking._sender.cache, without_loop._sender.cache
        wait_until(lambda: all(len(cache.endpoints()) > 1 for cache in caches), "the clients know another node")
        cluster.nodes[0].kill()
        assert blocking.get(b"b") == b"2"
        assert asyncio.run(without_loop.get(b"a")) == b"1"
        asyncio.run(without_loop.close())
