"""Replicas move between nodes while clients write: no write is lost, and the old replicas are removed."""

import asyncio
import json
import subprocess
import sys

import pytest

import nokv
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole, Region
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.audit import compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("members")]

STORES = (1, 2, 3, 4)


async def replace_under_load(cluster: LocalCluster, ledger: Ledger) -> dict[int, int]:
    """Move every replica of store 1 to the store without a replica of the region. Returns the new store of each
    region."""
    moved = {}
    async with nokv.AsyncClient(cluster.url, timeout=60) as db:
        writers = Writers(db, ledger, count=16, keys_each=8)
        writers.start()
        try:
            for route in await db.cluster.regions():
                held = {int(peer.store_id) for peer in route.region.peers}
                if 1 not in held:
                    continue
                target = next(store for store in STORES if store not in held)
                after = await db.cluster.replace_peer(route.region.id, 1, target)
                assert stores_of(after) == (held - {1}) | {target}
                assert all(peer.role is PeerRole.VOTER for peer in after.peers)
                moved[int(after.id)] = target
        finally:
            await writers.stop()
        assert await read_back(db, ledger) == []
    return moved


def stores_of(region: Region) -> set[int]:
    return {int(peer.store_id) for peer in region.peers}


def empty(cluster: LocalCluster, moved: dict[int, int]) -> bool:
    """Whether store 1 serves no region, and all replicas are where the directory says."""
    left = {int(status.region.id) for status in cluster.status(cluster.nodes[0]).regions}
    return not left & set(moved) and all(
        stores_of(route.region) == {1, 2, 3, 4} - {1} for route in cluster.routes() if int(route.region.id) in moved
    )


def test_all_replicas_of_a_node_can_be_moved_to_others_under_load() -> None:
    ledger = Ledger()
    with LocalCluster(nodes=4, workers=1, regions=3) as cluster:
        moved = asyncio.run(replace_under_load(cluster, ledger))
        assert moved and ledger.acknowledged > 200, "a run without load proves nothing"
        wait_until(lambda: empty(cluster, moved), "store 1 to have nothing left")
        addresses = {StoreId(node.store_id): node.address for node in cluster.nodes}
        views = compare_replicas(cluster.admin, addresses, cluster.routes())
        assert all(view.equal for view in views), [view.describe() for view in views if not view.equal]
        check_the_command(cluster, min(moved))
        assert cluster.complaints() == []


def check_the_command(cluster: LocalCluster, region_id: int) -> None:
    """`nokv-node regions remove-peer` and `add-peer` can be repeated, and give the reason for a refusal."""

    def run(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "nokv.cli.node", "regions", "--url", cluster.url, "--json"]
        command += [arguments[0], str(region_id), *arguments[1:], "--wait", "60"]
        return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)

    for _ in range(2):
        added = run("add-peer", "--store", "1")
        assert added.returncode == 0, added.stderr
        assert {peer["store"] for peer in json.loads(added.stdout)["peers"]} == {1, 2, 3, 4}
    removed = run("remove-peer", "--store", "4")
    assert removed.returncode == 0, removed.stderr
    assert {peer["store"] for peer in json.loads(removed.stdout)["peers"]} == {1, 2, 3}
    same = run("replace", "--from", "2", "--to", "2")
    assert same.returncode == 2 and "both source and target" in same.stderr
