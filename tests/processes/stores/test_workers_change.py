"""Nodes that restart with another number of workers: all data are there, and none come from other stores."""

import os
import re
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import nokv
from nokv.node.admin import Address
from nokv.proto.ids import StoreId
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.audit import compare_replicas

pytestmark = [
    pytest.mark.processes,
    pytest.mark.soak,
    pytest.mark.timeout(300),
    pytest.mark.xdist_group("workers-change"),
]

KEYS = 2000
PAIRS = {b"key %05d" % number: b"value %d" % number * 8 for number in range(KEYS)}


@pytest.fixture
def single() -> Iterator[LocalCluster]:
    """One node with four workers and some data."""
    with LocalCluster(nodes=1, workers=4, regions=12) as cluster:
        fill(cluster)
        yield cluster


def fill(cluster: LocalCluster) -> None:
    """Create regions of about a hundred keys each, and write all keys."""
    with nokv.Client(cluster.url, timeout=30) as db:
        db.cluster.split(*(b"key %05d" % number for number in range(100, KEYS, 100)))
        keys = sorted(PAIRS)
        for at in range(0, KEYS, 200):
            db.put_many({key: PAIRS[key] for key in keys[at : at + 200]})


def start_with(cluster: LocalCluster, workers: int) -> None:
    cluster.set_workers(workers)
    cluster.start()
    cluster.wait_ready()


def check(cluster: LocalCluster, workers: int) -> None:
    """Check that all data are there, and that every region belongs to an existing worker."""
    with nokv.Client(cluster.url, timeout=30) as db:
        assert dict(db.scan(b"key ", b"key~")) == PAIRS
    for node in cluster.nodes:
        status = cluster.status(node)
        assert {worker.worker_id for worker in status.node.workers} == set(range(workers))
        counts = [worker.stats.regions for worker in status.node.workers]
        assert sum(counts) == len(status.regions)
        assert sum(worker.stats.snapshots_taken for worker in status.node.workers) == 0
        folders = {path.name for path in (cluster.data_root / f"node-{node.store_id}").glob("worker-*")}
        assert folders == {f"worker-{worker:02d}" for worker in range(workers)}
    assert cluster.complaints() == []


def test_the_number_of_workers_can_change_and_change_back(single: LocalCluster) -> None:
    """The log of the start shows what was moved."""
    for workers in (2, 4, 1):
        assert single.drain() == [0]
        start_with(single, workers)
        check(single, workers)
    told = re.findall(r"workers +(\d) before, (\d) now: (\d+) regions? moved", single.nodes[0].log_path.read_text())
    assert [(before, after) for before, after, _moved in told] == [("4", "2"), ("2", "4"), ("4", "1")]
    assert all(int(moved) > 5 for _before, _after, moved in told)
    with nokv.Client(single.url) as db:
        db.put(b"written", b"afterwards")
        assert db.get(b"written") == b"afterwards"


def test_the_number_of_workers_can_change_after_a_power_failure() -> None:
    """Unapplied logs move with their votes, and no store sends a snapshot."""
    with LocalCluster(nodes=3, workers=3, regions=6) as cluster:
        fill(cluster)
        for workers in (1, 2):
            for node in cluster.nodes:
                node.kill()
            start_with(cluster, workers)
            check(cluster, workers)
            assert all(view.equal for view in compare_replicas(cluster.admin, addresses(cluster), cluster.routes()))


def addresses(cluster: LocalCluster) -> dict[StoreId, Address]:
    return {StoreId(node.store_id): node.address for node in cluster.nodes}


def test_a_start_killed_while_regions_move_can_be_repeated(single: LocalCluster) -> None:
    """The next start continues, with any number of workers."""
    node = single.nodes[0]
    assert single.drain() == [0]
    interrupted = 0
    for round_number, workers in enumerate((1, 3, 2, 4, 1, 3)):
        single.set_workers(workers)
        single.start()
        mover = wait_for_mover(node.pid)
        if mover is not None:
            time.sleep(0.1 + 0.04 * round_number)  # its interpreter needs a moment to start
            interrupted += mover.is_running()
        node.kill()
    assert interrupted > 0
    start_with(single, 2)
    check(single, 2)
    gone = [path for path in Path(single.data_root / "node-1").iterdir() if path.name.endswith(".gone")]
    assert gone == []


def wait_for_mover(supervisor: int) -> psutil.Process | None:
    """Wait for the process that moves regions. Returns None if the supervisor starts its children instead."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        children = psutil.Process(supervisor).children()
        for child in children:
            try:
                words = " ".join(child.cmdline())
            except psutil.NoSuchProcess:
                continue
            if "nokv.manifest.moves.rehoming_main" in words or "moving regions" in words:
                return child
            if "nokv.router" in words or "nokv: router" in words:
                return None
        time.sleep(0.005)
    raise AssertionError("the node does not start")


def test_a_start_can_be_interrupted_while_regions_move(single: LocalCluster) -> None:
    node = single.nodes[0]
    assert single.drain() == [0]
    single.set_workers(1)
    single.start()
    assert wait_for_mover(node.pid) is not None
    os.kill(node.pid, signal.SIGINT)
    code = node.exit_code()
    assert code in (0, 130)
    start_with(single, 1)
    check(single, 1)
