"""Splits while clients write: no data are lost, all nodes agree, and nothing changes after restarts."""

import asyncio
import json
import subprocess
import sys
import time
from random import Random

import pytest

import nokv
from nokv.proto.ids import StoreId
from nokv.region.route_table import tiling_fault
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import kill_everything
from nokv.testing.lost_writes.audit import compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers, key_of
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("split")]

SPLITS = 50
REGIONS = SPLITS + 1


async def split_under_load(cluster: LocalCluster, ledger: Ledger) -> tuple[float, float]:
    """Split at keys that are being written. Returns the longest duration of a split and of a write in seconds."""
    waited_s = 0.0

    def note(_key: bytes, began: float, ended: float) -> None:
        nonlocal waited_s
        waited_s = max(waited_s, ended - began)

    cuts = sorted({key_of(number) for number in range(SPLITS)})
    assert len(cuts) == SPLITS
    slowest_s = 0.0
    async with nokv.AsyncClient(cluster.url, timeout=20) as db:
        writers = Writers(db, ledger, count=32, keys_each=8, on_ack=note)
        writers.start()
        try:
            for cut in Random(7).sample(cuts, SPLITS):
                began = time.monotonic()
                parts = await db.cluster.split(cut)
                slowest_s = max(slowest_s, time.monotonic() - began)
                assert any(part.start == cut for part in parts)
                await asyncio.sleep(0.02)
        finally:
            await writers.stop()
        assert await read_back(db, ledger) == []
    return slowest_s, waited_s


def agreed(cluster: LocalCluster) -> bool:
    """Whether the replicas of every node match the directory, which must cover every key exactly once."""
    routes = cluster.routes()
    if len(routes) != REGIONS or tiling_fault([route.region for route in routes]) is not None:
        return False
    wanted = {(route.region.id, route.region.epoch) for route in routes}
    views = [cluster.status(node).regions for node in cluster.nodes]
    return all({(status.region.id, status.region.epoch) for status in view} == wanted for view in views)


def test_no_data_are_lost_by_fifty_splits_under_load() -> None:
    ledger = Ledger()
    with LocalCluster(nodes=3, workers=2, regions=1) as cluster:
        slowest_s, waited_s = asyncio.run(split_under_load(cluster, ledger))
        print(f"slowest split {slowest_s:.2f} s, slowest write {waited_s:.2f} s, {ledger.acknowledged} acknowledged")
        assert ledger.acknowledged > 1000, "a run without load proves nothing"
        wait_until(lambda: agreed(cluster), "every node to know all regions")
        check_replicas(cluster)
        kill_everything(cluster.nodes)
        cluster.start()
        cluster.wait_ready()
        wait_until(lambda: agreed(cluster), "every node to know all regions after a power cut")
        asyncio.run(check_values(cluster, ledger))
        check_replicas(cluster)
        check_the_command(cluster)
        assert cluster.complaints() == []


async def check_values(cluster: LocalCluster, ledger: Ledger) -> None:
    async with nokv.AsyncClient(cluster.url, timeout=20) as db:
        assert await read_back(db, ledger) == []


def check_replicas(cluster: LocalCluster) -> None:
    addresses = {StoreId(node.store_id): node.address for node in cluster.nodes}
    views = compare_replicas(cluster.admin, addresses, cluster.routes())
    assert len(views) == REGIONS
    assert all(view.equal for view in views), [view.describe() for view in views if not view.equal]


def check_the_command(cluster: LocalCluster) -> None:
    """`nokv-node regions split` refuses keys that are not inside a region."""
    last = max((route.region for route in cluster.routes()), key=lambda region: region.start)

    def run(region_id: int, key: bytes) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "nokv.cli.node", "regions", "--url", cluster.url, "--json", "--timeout", "20"]
        command += ["split", str(region_id), "--hex", "--key", key.hex()]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    outside = run(last.id, b"\0")
    assert outside.returncode == 2 and "does not lie inside" in outside.stderr
    unknown = run(999_999, b"m")
    assert unknown.returncode == 3
    done = run(last.id, last.start + b"\xff")
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)["regions"]) == 2
