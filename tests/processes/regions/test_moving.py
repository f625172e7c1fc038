"""Replicas move between workers while clients write and processes are killed."""

import asyncio
import time
from random import Random

import pytest

import nokv
from nokv.cli.common.entry import run
from nokv.cli.node import node as nokv_node
from nokv.node.admin import Address
from nokv.proto.ids import StoreId
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.audit import compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers
from tests.processes.waiting import wait_for, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(300), pytest.mark.xdist_group("moving")]

MOVES = 16


def placement(cluster: LocalCluster) -> dict[tuple[int, int], int]:
    """The worker of each replica, by store and region."""
    found = {}
    for node in cluster.nodes:
        for status in cluster.status(node).regions:
            found[node.store_id, int(status.region.id)] = int(status.worker_id)
    return found


async def move_under_load(cluster: LocalCluster, ledger: Ledger, rng: Random) -> tuple[float, float]:
    """Move random replicas while clients write. Returns the longest duration of a write and of a move in seconds."""
    slowest_s = move_s = 0.0

    def note(_key: bytes, began: float, ended: float) -> None:
        nonlocal slowest_s
        slowest_s = max(slowest_s, ended - began)

    async with nokv.AsyncClient(cluster.url, timeout=20) as db:
        writers = Writers(db, ledger, count=16, keys_each=8, on_ack=note)
        writers.start()
        try:
            for _ in range(MOVES):
                (store, region), worker = rng.choice(sorted(placement(cluster).items()))
                began = time.monotonic()
                await db.cluster.move_worker(region, store, (worker + 1) % cluster.workers)
                move_s = max(move_s, time.monotonic() - began)
                await asyncio.sleep(0.05)
        finally:
            await writers.stop()
        assert await read_back(db, ledger) == []
    return slowest_s, move_s


@pytest.mark.parametrize("nodes", [1, 3])
def test_no_write_is_lost_while_replicas_move_between_workers(nodes: int) -> None:
    """A region pauses while its leader changes the worker."""
    with LocalCluster(nodes=nodes, workers=2, regions=6) as cluster:
        ledger = Ledger()
        slowest_s, move_s = asyncio.run(move_under_load(cluster, ledger, Random(nodes)))
        print(f"{nodes} nodes: a move took {move_s:.3f} s, a write {slowest_s:.3f} s at most")
        assert len(ledger.keys()) > 50
        views = compare_replicas(
            cluster.admin, {StoreId(node.store_id): node.address for node in cluster.nodes}, cluster.routes()
        )
        assert all(view.equal for view in views), [view.describe() for view in views if not view.equal]
        assert all(not node_snapshots(cluster, node.address) for node in cluster.nodes)
        assert cluster.complaints() == []


def node_snapshots(cluster: LocalCluster, address: Address) -> int:
    """The number of snapshots that a node has received: 0 if no data came from other stores."""
    status = cluster.admin.status(address, regions=False, timeout_ms=2000)
    return sum(worker.stats.snapshots_taken for worker in status.node.workers)


@pytest.mark.parametrize("victim", ["source", "target", "manifest"])
def test_after_a_crash_during_a_move_there_is_exactly_one_replica(victim: str) -> None:
    """Processes are killed at different times after the begin of a move."""
    with LocalCluster(nodes=1, workers=2, regions=2) as cluster, nokv.Client(cluster.url, timeout=30) as db:
        pairs = {b"k%05d" % at: b"v" * 200 + b"%d" % at for at in range(3000)}
        db.put_many(pairs)
        node = cluster.nodes[0]
        for round_number in range(3):
            (store, region), worker = sorted(both_replicas(cluster).items())[round_number % 2]
            other = 1 - worker
            index = {"source": worker, "target": other, "manifest": 0}[victim]
            child = node.children("manifest" if victim == "manifest" else "worker")[index]
            asked = asyncio.run(ask_and_kill(cluster, region, store, other, child.kill, after_s=0.01 * round_number))
            assert both_replicas(cluster)[store, region] in (worker, other)
            assert dict(db.scan(b"k", b"l")) == pairs, (victim, asked)
            db.put(b"after %d" % round_number, b"yes")
        assert cluster.complaints() == []


def both_replicas(cluster: LocalCluster) -> dict[tuple[int, int], int]:
    """The next placement with two replicas. A moved replica is missing between the heartbeats of its two workers."""

    def complete() -> dict[tuple[int, int], int] | None:
        node = cluster.status(cluster.nodes[0]).node
        if any(worker.state != "up" for worker in node.workers) or node.regions_without_leader:
            return None
        found = placement(cluster)
        return found if len(found) == 2 else None

    return wait_for(complete, "both replicas")


async def ask_and_kill(
    cluster: LocalCluster, region: int, store: int, worker: int, kill: object, *, after_s: float
) -> str:
    """Begin a move and kill a process. Returns the result of the move."""
    assert callable(kill)
    async with nokv.AsyncClient(cluster.url, timeout=20) as db:
        asking = asyncio.create_task(db.cluster.move_worker(region, store, worker))
        await asyncio.sleep(after_s)
        kill()
        try:
            await asking
        except nokv.NokvError as error:
            return str(error)
    return "done"


def test_the_command_reports_the_result_of_a_move(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(nodes=1, workers=2, regions=2) as cluster:
        (_store, region), worker = sorted(placement(cluster).items())[0]
        url = ["--url", f"nokv://{cluster.nodes[0].client_addr}"]
        code = run(nokv_node, "nokv-node", ["regions", *url, "move", str(region), "--worker", str(1 - worker)])
        assert code == 0, capsys.readouterr().err
        assert f"region {region} is served by worker {1 - worker} of store 1" in capsys.readouterr().out
        wait_until(lambda: placement(cluster).get((1, region)) == 1 - worker, "the worker's report")
        assert run(nokv_node, "nokv-node", ["regions", *url, "move", str(region), "--worker", "7"]) != 0
        assert "this node has workers 0 to 1" in capsys.readouterr().err
        assert run(nokv_node, "nokv-node", ["regions", *url, "move", "99", "--worker", "0"]) != 0
