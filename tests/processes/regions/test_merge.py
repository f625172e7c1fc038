"""Merges while clients write and scan: no data are lost, and nothing changes after restarts."""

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
from nokv.testing.local_node import LocalNode
from nokv.testing.lost_writes.audit import compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers, key_of
from tests.processes.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("merge")]

MERGES = 30
WRITERS = 16


async def change_under_load(cluster: LocalCluster, ledger: Ledger) -> tuple[int, float, float]:
    """Split and merge alternately at keys that are written and scanned. Returns the number of scans, and the longest
    duration of a merge and of a write in seconds."""
    rng = Random(11)
    waited_s = 0.0

    def note(_key: bytes, began: float, ended: float) -> None:
        nonlocal waited_s
        waited_s = max(waited_s, ended - began)

    cuts = sorted({key_of(number) for number in range(MERGES)})
    slowest_s, merges = 0.0, 0
    async with nokv.AsyncClient(cluster.url, timeout=20) as db:
        for cut in cuts[::4]:
            await db.cluster.split(cut)
        stands = [b"\x00stands-%02d" % number for number in range(20)] + [b"\xffstands-%02d" % n for n in range(20)]
        for key in stands:
            await db.put(key, b"there")
        writers = Writers(db, ledger, count=WRITERS, keys_each=8, on_ack=note)
        writers.start()
        scanning = asyncio.create_task(scan_all_the_time(db, stands))
        try:
            while merges < MERGES:
                regions = [route.region for route in await db.cluster.regions()]
                if len(regions) < 4:
                    await db.cluster.split(rng.choice(cuts))
                    continue
                at = rng.randrange(len(regions) - 1)
                pair = [regions[at], regions[at + 1]]
                rng.shuffle(pair)
                began = time.monotonic()
                try:
                    merged = await db.cluster.merge(pair[0].id, pair[1].id)
                except nokv.UsageError:
                    continue  # this node does not know the last change yet
                slowest_s = max(slowest_s, time.monotonic() - began)
                assert merged.id == pair[1].id and merged.covers(pair[0].start) and merged.covers(pair[1].start)
                merges += 1
                if rng.random() < 0.7:
                    await db.cluster.split(rng.choice(cuts))
        finally:
            scanning.cancel()
            scans = await scanning
            await writers.stop()
        assert await read_back(db, ledger) == []
    return scans, slowest_s, waited_s


async def scan_all_the_time(db: nokv.AsyncClient, stands: list[bytes]) -> int:
    """Check that every scan returns the initial keys once and in order. Returns the number of scans."""
    scans = 0
    try:
        while True:
            seen = [key async for key, _value in db.scan(end=b"\xff\xff") if b"stands" in key]
            assert seen == stands
            scans += 1
    except asyncio.CancelledError:
        return scans


def agreed(cluster: LocalCluster) -> bool:
    """Whether the replicas of every node match the directory, which must cover every key exactly once."""
    routes = cluster.routes()
    if tiling_fault([route.region for route in routes]) is not None:
        return False
    wanted = {(route.region.id, route.region.epoch) for route in routes}
    views = [cluster.status(node).regions for node in cluster.nodes]
    return all({(status.region.id, status.region.epoch) for status in view} == wanted for view in views)


def test_no_data_are_lost_by_thirty_merges_and_splits_under_load() -> None:
    ledger = Ledger()
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster:
        scans, slowest_s, waited_s = asyncio.run(change_under_load(cluster, ledger))
        print(
            f"slowest merge {slowest_s:.2f} s, slowest write {waited_s:.2f} s, {ledger.acknowledged} acknowledged, "
            f"{scans} scans"
        )
        assert ledger.acknowledged > 500 and scans > 2, "a run without load proves nothing"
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
    assert all(view.equal for view in views), [view.describe() for view in views if not view.equal]


def check_the_command(cluster: LocalCluster) -> None:
    """`nokv-node regions merge` refuses regions that are not neighbours, and merges the others into one."""
    with nokv.Client(cluster.url, timeout=20) as db:
        db.cluster.split(b"4", b"m")  # the number of regions after the changes depends on timing
    wait_until(lambda: len(cluster.routes()) >= 3 and agreed(cluster), "the directory to have three regions")
    first, *others = [route.region for route in cluster.routes()]

    def run(source: int, target: int) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "nokv.cli.node", "regions", "--url", cluster.url, "--json", "--timeout", "20"]
        command += ["merge", str(source), str(target)]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    far = run(first.id, others[1].id)
    assert far.returncode == 2 and "not neighbours" in far.stderr, far
    assert run(first.id, 999_999).returncode == 2
    for region in others:
        done = run(first.id, region.id)
        assert done.returncode == 0, done.stderr
        first = region
    shown = json.loads(done.stdout)["region"]
    assert (shown["start"], shown["end"]) == ("-inf", "+inf")
    wait_until(lambda: len(cluster.routes()) == 1 and agreed(cluster), "one region to be left")


def test_regions_of_different_workers_can_be_merged() -> None:
    """If a store serves them by two workers, one of them moves first. Programs that do not know this get an error that
    explains it."""
    with LocalCluster(nodes=3, workers=2, regions=2) as cluster, nokv.Client(cluster.url, timeout=20) as db:
        source, target = [route.region for route in db.cluster.regions()]

        def placed(node: LocalNode, region_id: int) -> int:
            return next(one.worker_id for one in cluster.status(node).regions if one.region.id == region_id)

        assert any(placed(node, source.id) != placed(node, target.id) for node in cluster.nodes)
        keys = [b"%02x" % number for number in range(256)]
        db.put_many({bytes.fromhex(key.decode()) + b"k": key for key in keys})
        one = db.cluster.merge(source.id, target.id)
        assert (one.id, one.start, one.end) == (target.id, b"", b"")
        assert dict(db.scan()) == {bytes.fromhex(key.decode()) + b"k": key for key in keys}
        wait_until(lambda: agreed(cluster), "every node to know the one region")
        check_replicas(cluster)
        assert cluster.complaints() == []
