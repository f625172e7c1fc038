"""The manifest process is killed again and again while regions are split, and no acknowledged split is lost."""

import asyncio
import json
import subprocess
import sys

import pytest

import nokv
from nokv.proto.region import printable
from nokv.region.route_table import tiling_fault
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import LocalNode
from tests.processes.waiting import wait_until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.soak,
    pytest.mark.timeout(300),
    pytest.mark.xdist_group("manifest-killed"),
]

SPLITS = 9
KILL_EVERY = 3
"""Splits between two kills, so that some are in progress and some not yet reported when it happens."""


async def split_and_kill(node: LocalNode, url: str) -> set[bytes]:
    """Split in a loop, and kill the manifest during every third split. Returns the acknowledged boundaries."""
    acknowledged: set[bytes] = set()
    async with nokv.AsyncClient(url, timeout=30) as db:
        for number in range(SPLITS):
            key = b"%04d" % ((number * 7) % SPLITS)
            splitting = asyncio.create_task(db.cluster.split(key))
            if number % KILL_EVERY == KILL_EVERY - 1:
                await asyncio.sleep(0.002 * number)  # at another moment of the split each time
                node.children("manifest")[0].kill()
            parts = await splitting
            assert any(part.start == key for part in parts)
            acknowledged.add(key)
    return acknowledged


def boundaries(url: str) -> list[str]:
    """The start keys of the regions, as `nokv-node regions` prints them."""
    command = [sys.executable, "-m", "nokv.cli.node", "regions", "--url", url, "--json", "--timeout", "20"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    return [region["start"] for region in json.loads(done.stdout)["regions"]]


def test_acknowledged_splits_survive_a_killed_manifest() -> None:
    """The directory contains all acknowledged splits, also after a restart of all processes."""
    with LocalCluster(nodes=1, workers=2, regions=1) as cluster:
        node = cluster.nodes[0]
        acknowledged = asyncio.run(split_and_kill(node, cluster.url))
        assert len(acknowledged) == SPLITS

        def whole() -> bool:
            routes = [route.region for route in cluster.routes()]
            return {region.start for region in routes} == {b"", *acknowledged} and tiling_fault(routes) is None

        wait_until(whole, "the directory to have every acknowledged split")
        assert set(boundaries(cluster.url)) == {"-inf", *map(printable, acknowledged)}
        node.kill()
        cluster.start()
        cluster.wait_ready()
        wait_until(whole, "the same after a restart of everything")
