"""The most important functions on real processes: one encrypted cluster of three nodes serves all tests of this file.

These tests run with every commit. The simulator checks the rules under far more faults, but only real processes show
that supervisors, sockets, files, signals and commands work together. Longer tests of each subject are in the other
files of this folder, and `./run soak` runs them.

- A test leaves the cluster healthy, with the regions and nodes that it had before.
- Faults occur while clients write, and every acknowledged write must be there afterwards.
"""

import asyncio
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from random import Random

import pytest
import redis

import nokv
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, StoreId
from nokv.proto.kv import GetRequest
from nokv.runtime.exit_codes import EXIT_FINE, EXIT_RETIRED
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import kill_everything
from nokv.testing.harness import Harness
from nokv.testing.lost_writes.audit import compare_replicas, read_back
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers, key_of
from nokv.testing.ports import PortLease
from tests.processes.raw import NoAnswer, RawClient
from tests.processes.waiting import region_at, retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(180), pytest.mark.xdist_group("essentials")]

NODES, WORKERS, REGIONS = 3, 2, 4
SETTINGS = {"chaos.enabled": True, "storage.checkpoint_ms": 200}
TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def shared() -> Iterator[Harness]:
    """Three nodes with two workers each, with encryption on both ports."""
    with LocalCluster(NODES, WORKERS, regions=REGIONS, settings=SETTINGS, curve=True) as cluster:
        cluster.wait_ready()
        yield Harness(cluster)
        assert cluster.complaints() == []


@pytest.fixture
def cluster(shared: Harness) -> Iterator[Harness]:
    """The shared cluster, which must be healthy before and after the test."""
    yield shared
    shared.close_clients()
    shared.heal()


@pytest.fixture
def db(cluster: Harness) -> nokv.Client:
    """A client of the shared cluster."""
    return cluster.client(timeout=TIMEOUT_S)


@contextmanager
def load(cluster: Harness) -> Iterator[Ledger]:
    """Write during the block and a moment longer. Then check that no acknowledged write is lost."""
    ledger, ended = Ledger(), threading.Event()

    async def write() -> None:
        async with cluster.async_client(timeout=TIMEOUT_S) as db:
            writers = Writers(db, ledger, count=8, keys_each=4)
            writers.start()
            await asyncio.to_thread(ended.wait)
            await writers.stop()
            assert await read_back(db, ledger) == []

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(asyncio.run, write())
        try:
            wait_for_writes(ledger)
            yield ledger
            wait_for_writes(ledger)
        finally:
            ended.set()
            running.result()


def wait_for_writes(ledger: Ledger) -> None:
    """Wait until every writer has had some more writes acknowledged."""
    goal = ledger.acknowledged + 50
    wait_until(lambda: ledger.acknowledged > goal, "writes to be acknowledged")


def replicas_are_equal(cluster: Harness) -> bool:
    """Whether all replicas of each region have the same data."""
    addresses = {StoreId(node.store_id): node.address for node in cluster.cluster.nodes}
    views = compare_replicas(cluster.cluster.admin, addresses, cluster.cluster.routes())
    return all(view.equal for view in views)


def command(cluster: Harness, program: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `nokv` (data) or `nokv-node` (node) on the cluster."""
    line = [sys.executable, "-m", f"nokv.cli.{program}", *words, "--url", cluster.url]
    return subprocess.run(line, capture_output=True, text=True, timeout=90, check=False)


# ---- serving --------------------------------------------------------------------------------------------------------


def test_a_cluster_serves_all_its_regions(cluster: Harness, db: nokv.Client) -> None:
    pairs = {key_of(number): b"%d" % number for number in range(200)}
    db.put_many(pairs)
    assert dict(db.scan()) == pairs
    assert db.get_many([*pairs, b"missing"]) == pairs
    db.delete(key_of(0))
    assert db.get(key_of(0)) is None
    assert {node.status.workers[0].state for node in db.cluster.status().nodes if node.status} == {"up"}


def test_commands_read_write_and_show_the_cluster(cluster: Harness) -> None:
    assert command(cluster, "data", "put", "hello", "world").returncode == EXIT_FINE
    assert command(cluster, "data", "get", "hello").stdout == "world"
    shown = json.loads(command(cluster, "node", "status", "--json").stdout)
    assert [node["workers"] for node in shown["nodes"]] == [cluster.cluster.workers] * NODES


def test_the_gateway_serves_redis_clients(cluster: Harness, db: nokv.Client) -> None:
    lease = PortLease(1)
    line = [
        sys.executable,
        "-m",
        "nokv.cli.node",
        "redis",
        "--url",
        cluster.url,
        "--no-require-auth",
        "--metrics-addr",
        "",
    ]
    with subprocess.Popen([*line, "--addr", f"127.0.0.1:{lease.ports[0]}"], stdout=subprocess.PIPE) as gateway:
        assert gateway.stdout is not None and gateway.stdout.readline()
        with redis.Redis(port=lease.ports[0]) as other:
            assert other.set("from redis", 41) and other.incr("from redis") == 42
        assert db.get(b"from redis") == b"42"
        gateway.terminate()
        assert gateway.wait(20) == EXIT_FINE
    lease.close()


def test_without_a_key_neither_port_of_a_node_can_be_used(cluster: Harness) -> None:
    node = cluster.cluster.topology.stores[0]
    client = nokv.Client(f"nokv://{node.client_addr}", timeout=1.0, connect_timeout=1.0)
    with client, pytest.raises(nokv.ConnectError):
        client.get(b"k")
    for address in (node.client_addr, node.peer_addr):
        with RawClient(address) as stranger, pytest.raises(NoAnswer):
            stranger.send(b"hello")
            stranger.receive(timeout_s=0.3)


def test_a_restored_backup_has_the_same_keys_and_values(cluster: Harness, db: nokv.Client, tmp_path: Path) -> None:
    db.put_many({key_of(number): b"%d" % number for number in range(300)})
    before = dict(db.scan())
    assert command(cluster, "node", "backup", str(tmp_path / "b")).returncode == EXIT_FINE
    db.delete_range(b"", None)
    done = command(cluster, "node", "restore", str(tmp_path / "b"))
    assert done.returncode == EXIT_FINE, done.stderr
    assert dict(db.scan()) == before


# ---- faults ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["worker", "router", "manifest"])
def test_a_killed_process_is_restarted_and_no_write_is_lost(cluster: Harness, kind: str) -> None:
    leader = cluster.leader_of(key_of(0))
    kill = {"worker": cluster.kill_worker, "router": cluster.kill_router, "manifest": cluster.kill_manifest}
    with load(cluster):
        kill[kind](leader)
        cluster.wait_whole()


def test_no_write_fails_when_a_node_is_killed_and_it_catches_up(cluster: Harness) -> None:
    with load(cluster) as ledger:
        cluster.kill_node(cluster.leader_of(key_of(0)))
        wait_for_writes(ledger)
        cluster.heal()
    assert replicas_are_equal(cluster)


def test_no_write_is_lost_when_all_nodes_lose_power(cluster: Harness) -> None:
    with load(cluster):
        kill_everything(cluster.cluster.nodes)
        cluster.heal()
    assert replicas_are_equal(cluster)


def test_an_isolated_leader_returns_no_stale_value(cluster: Harness, db: nokv.Client) -> None:
    """A client that reaches only the old leader gets errors. It never sees values that the others have overwritten."""
    key = key_of(0)
    db.put(key, b"old")
    store = cluster.cluster.topology.stores[cluster.leader_of(key) - 1]
    assert cluster.cluster.keys is not None
    with cluster.partitioned(store.id):
        db.put(key, b"new")
        with RawClient(store.client_addr, server_key=store.server_key, keys=cluster.cluster.keys.client) as raw:
            region = region_at(cluster.cluster, key)
            answer = raw.ask(Kind.KV_GET, region.id, encode_body(GetRequest(region.epoch, key, LATEST)))
            assert answer.kind != Kind.OK
    assert db.get(key) == b"new"


def test_the_sum_of_accounts_stays_the_same_while_a_leader_is_killed(cluster: Harness, db: nokv.Client) -> None:
    """Every snapshot shows the same sum, whatever the outcome of a transaction is."""
    accounts = [key_of(number) for number in range(8)]
    db.put_many(dict.fromkeys(accounts, b"100"))
    done: list[int] = []
    ended = threading.Event()

    def transfer(tx: nokv.Txn, source: bytes, target: bytes) -> None:
        found = tx.get_many([source, target])
        tx.put(source, b"%d" % (int(found[source]) - 1))
        tx.put(target, b"%d" % (int(found[target]) + 1))

    def work(seed: int) -> None:
        rng, client = Random(seed), cluster.client(timeout=TIMEOUT_S, txn_timeout=TIMEOUT_S)
        while not ended.is_set():
            client.run(transfer, *rng.sample(accounts, 2))
            assert sum(map(int, client.get_many(accounts).values())) == 100 * len(accounts)
            done.append(seed)

    with ThreadPoolExecutor(4) as threads:
        workers = [threads.submit(work, seed) for seed in range(4)]
        try:
            for _ in range(2):
                goal = len(done) + 20
                wait_until(lambda: len(done) > goal, "transfers")  # noqa: B023 - used within the round
                cluster.kill_worker(cluster.leader_of(accounts[0]))
                cluster.wait_whole()
        finally:
            ended.set()
        for worker in workers:
            worker.result()


# ---- changes under load ---------------------------------------------------------------------------------------------


def test_regions_are_split_moved_and_merged_under_load(cluster: Harness, db: nokv.Client) -> None:
    cut = key_of(0)
    with load(cluster) as ledger:
        before = db.cluster.regions()
        left, right = db.cluster.split(cut)
        wait_for_writes(ledger)
        leader = cluster.leader_of(cut)
        replicas = cluster.cluster.status(cluster.cluster.node(leader)).regions
        worker = next(one.worker_id for one in replicas if one.region.id == right.id)
        db.cluster.move_worker(right.id, leader, (worker + 1) % WORKERS)
        wait_for_writes(ledger)
        assert db.cluster.merge(right.id, left.id).covers(cut)
    assert len(db.cluster.regions()) == len(before)
    assert replicas_are_equal(cluster)


@pytest.mark.slow
def test_a_watch_returns_each_change_once_while_regions_change_and_a_leader_is_killed(
    cluster: Harness, db: nokv.Client
) -> None:
    expected: list[tuple[bytes, bytes]] = []

    def write(count: int) -> None:
        for number in range(len(expected), len(expected) + count):
            expected.append((b"watched/%02d" % (number * 7 % 40), b"%d" % number))
            db.put(*expected[-1])

    def read(changes: nokv.Watch[nokv.Change[bytes, bytes]]) -> list[tuple[bytes, bytes | None]]:
        with nokv.deadline(TIMEOUT_S):
            return [(change.key, change.value) for change in islice(changes, 160)]

    with db.watch(prefix=b"watched/") as changes, ThreadPoolExecutor(1) as thread:
        reading = thread.submit(read, changes)
        write(40)
        left, right = db.cluster.split(b"watched/20")
        write(40)
        cluster.kill_worker(cluster.leader_of(b"watched/30"))
        write(40)
        cluster.wait_whole()
        retry(lambda: db.cluster.merge(right.id, left.id))
        write(40)
        assert reading.result() == expected
        with nokv.deadline(0.2), pytest.raises(nokv.TimeoutError):
            next(changes)


@pytest.mark.slow
def test_a_node_joins_takes_a_replica_and_leaves_without_a_failed_request(cluster: Harness, db: nokv.Client) -> None:
    with load(cluster) as ledger:
        node = cluster.cluster.join()
        region = region_at(cluster.cluster, key_of(0))
        after = db.cluster.replace_peer(region.id, NODES, node.store_id)
        assert {int(peer.store_id) for peer in after.peers} == {1, 2, node.store_id}
        wait_for_writes(ledger)
        done = command(cluster, "node", "decommission", str(node.store_id), "--wait")
        assert done.returncode == EXIT_FINE, done.stderr
        assert node.exit_code() == EXIT_RETIRED
        cluster.cluster.nodes.remove(node)
    assert (ledger.refused, ledger.unknown) == (0, 0)
    assert replicas_are_equal(cluster)


@pytest.mark.slow
def test_a_node_restarts_with_another_number_of_workers_without_a_failed_request(cluster: Harness) -> None:
    """The node transfers its leaderships and stops. When it starts, it moves its regions to the new workers."""
    node = cluster.cluster.nodes[0]
    with load(cluster) as ledger:
        for workers in (WORKERS + 1, WORKERS):
            assert node.stop() == EXIT_FINE
            node.workers = workers
            node.start()
            cluster.cluster.wait_ready()
    assert (ledger.refused, ledger.unknown) == (0, 0)
