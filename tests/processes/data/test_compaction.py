"""Real nodes compact their files while they are written and while replicas move. Full disks are in
failures/test_full_disk.py, and crashes in `python -m ops.cluster_tests disk-space`."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random
from threading import Event

import pytest

import nokv
from nokv.cli import node as node_cli
from nokv.cli.common import entry
from nokv.config import MIB
from nokv.control.leader.tso import IDLE_MS
from nokv.proto.ids import StoreId
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import deaths_at, start_doomed
from nokv.testing.lost_writes.audit import compare_replicas
from tests.processes.waiting import region_at, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240)]

KEYS = 20_000
FAST_GC = {"gc.lifetime_ms": 5000, "gc.interval_ms": 1000}


def compact(cluster: LocalCluster, *arguments: str) -> int:
    return entry.run(node_cli.node, "nokv-node", ["compact", "--url", cluster.url, *arguments])


def worker_bytes(cluster: LocalCluster, worker: int) -> int:
    directory: Path = cluster.data_root / "node-1" / f"worker-{worker:02d}"
    with suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in directory.rglob("*"))
    return worker_bytes(cluster, worker)


def test_compactions_under_writes_and_moves_change_no_replica() -> None:
    expected, stop = {b"k%05d" % number: bytes(500) for number in range(KEYS)}, Event()

    def write() -> None:
        rng = Random(1)
        while not stop.wait(0.1):
            pairs = {b"k%05d" % rng.randrange(KEYS): rng.randbytes(rng.choice((10, 500, 5000))) for _ in range(200)}
            db.put_many(pairs)
            expected.update(pairs)

    def move(region: int) -> None:
        rng = Random(2)
        while not stop.is_set():
            with suppress(nokv.TransientError):
                db.cluster.move_worker(region, rng.randint(1, 3), rng.randrange(2))

    with (
        LocalCluster(nodes=3, workers=2, regions=1, settings=FAST_GC) as cluster,
        nokv.Client(cluster.url, timeout=60) as db,
        ThreadPoolExecutor() as threads,
    ):
        db.loader(expected).run()
        work = [threads.submit(write), threads.submit(move, region_at(cluster, b"k").id)]
        try:
            assert [compact(cluster), compact(cluster)] == [0, 0]
        finally:
            stop.set()
        for done in work:
            done.result()
        assert not any(worker.restarts for node in cluster.nodes for worker in cluster.status(node).node.workers)
        for node in cluster.nodes:
            node.kill()
            node.add_arguments("--set", "gc.interval_ms=0")  # replicas are compared at one applied index
            node.start()
        cluster.wait_ready()
        assert dict(db.scan()) == expected
        addresses = {StoreId(one.store_id): one.address for one in cluster.nodes}
        views = compare_replicas(cluster.admin, addresses, cluster.routes(), settle_s=60)
        assert all(view.equal for view in views), [view.describe() for view in views]


def test_the_space_of_a_failed_move_returns_by_itself() -> None:
    with LocalCluster(nodes=1, workers=2, regions=1) as cluster, nokv.Client(cluster.url, timeout=60) as db:
        node, region = cluster.nodes[0], region_at(cluster, b"k").id
        db.loader((b"k%05d" % number, bytes(3900)) for number in range(KEYS)).run()
        target = 1 - cluster.status(node).regions[0].worker_id
        node.stop()
        start_doomed(node, "move.stopped")
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=60) as operator, pytest.raises(nokv.TransientError):
            operator.cluster.move_worker(region, 1, target)
        assert deaths_at(node, "move.stopped") == 1 and worker_bytes(cluster, target) > 75 * MIB
        wait_until(lambda: worker_bytes(cluster, target) < 20 * MIB, "the target to shrink")
        assert sum(1 for _pair in db.scan()) == KEYS


def test_the_command_reports_sizes_and_names_unknown_and_silent_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=3, workers=1, regions=1) as cluster:
        assert compact(cluster, "1", "9") == 2
        assert "there is no node 9" in capsys.readouterr().err
        cluster.nodes[1].kill()
        assert compact(cluster, "2", "3", "--timeout", "3", "--json") == 4
        silent, compacted = json.loads(capsys.readouterr().out)["workers"]
        assert silent["store_id"] == 2 and "no answer" in silent["error"]
        assert compacted["store_id"] == 3 and compacted["after_bytes"] >= 16 * MIB and not compacted["error"]


def test_a_cluster_without_requests_collects_the_keys_that_expire_later() -> None:
    """The oracle stops reserving timestamps after IDLE_MS, and the safe point cannot pass the reserved ones."""
    with LocalCluster(nodes=3, workers=1, regions=2, settings=FAST_GC) as cluster:
        with nokv.Client(cluster.url, timeout=60) as db:
            db.put_many({b"a": b"", b"z": b""}, ttl=IDLE_MS / 1000 + 6)

        def keys() -> int:
            return sum(load.keys for node in cluster.nodes for load in cluster.status(node).loads)

        wait_until(keys, "the keys to be counted")
        wait_until(lambda: not keys(), "garbage collection", every_s=0.5)
