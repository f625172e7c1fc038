"""Stores that join and leave a cluster: ids, restarts, refusals with exit codes, and no failed request."""

import asyncio
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from nokv.node.admin import AdminError, AdminRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.stores import StoresReply, StoresRequest, StoreState
from nokv.router.curve import CLIENTS_ALLOW, allow, make_node_dir
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DATA_DIR, EXIT_DEGRADED, EXIT_FINE, EXIT_RETIRED
from nokv.storage.datadir import read_join_record
from nokv.storage.engine import REJOIN_REMEDY
from nokv.testing.cluster import LocalCluster
from nokv.testing.local_node import LocalNode
from nokv.testing.lost_writes.ledger import Ledger
from nokv.testing.lost_writes.writers import Writers
from nokv.testing.ports import PortLease
from tests.processes.waiting import start_and_wait, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240), pytest.mark.xdist_group("join")]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Three nodes with one worker each."""
    with LocalCluster(nodes=3, workers=1) as made:
        yield made


def member(db: nokv.Client, node: LocalNode) -> str:
    """The role of a store in group 0."""
    return next((view.member for view in db.cluster.stores() if view.info.id == node.store_id), "unknown")


def serves_as(cluster: LocalCluster, node: LocalNode) -> int:
    """The store id that a node reports; 0 if it does not answer."""
    try:
        return cluster.status(node).node.store_id
    except AdminError:
        return 0


def knows_data_of(cluster: LocalCluster, at: int, node: LocalNode) -> bool:
    """Whether a store knows that another one had data."""
    request = AdminRequest(cluster.node(at).address, Kind.STORE_LIST, encode_body(StoresRequest(any_store=True)))
    views = cluster.admin.request(request, StoresReply).stores
    return any(view.info.id == node.store_id and view.had_data for view in views)


def command(cluster: LocalCluster, *words: str) -> subprocess.CompletedProcess[str]:
    """Run `nokv-node` on the cluster."""
    argv = [sys.executable, "-m", "nokv.cli.node", *words, "--url", cluster.url]
    return subprocess.run(argv, capture_output=True, text=True, timeout=90, check=False)


async def load(ledger: Ledger, more: int = 200) -> None:
    """Wait until some more writes were acknowledged."""
    goal = ledger.acknowledged + more
    await asyncio.to_thread(wait_until, lambda: ledger.acknowledged > goal, "load")


async def test_a_store_joins_under_load_restarts_and_leaves_without_a_failed_request(cluster: LocalCluster) -> None:
    ledger = Ledger()
    async with nokv.AsyncClient(cluster.url, timeout=30.0) as db:
        writers = Writers(db, ledger, count=16, keys_each=4)
        writers.start()
        await load(ledger)
        node = await asyncio.to_thread(cluster.join)
        with nokv.Client(cluster.url, timeout=30.0) as looker:
            await asyncio.to_thread(wait_until, lambda: member(looker, node) == "learner", "its part in group 0")
            assert {store.id for store in looker.cluster.nodes()} == {1, 2, 3, node.store_id}
            assert await asyncio.to_thread(node.stop) == EXIT_FINE
            await load(ledger)
            node.start()  # only --join, which has no effect any more; the store knows its id
            await asyncio.to_thread(wait_until, lambda: serves_as(cluster, node) == node.store_id, "the restart")
            with nokv.Client(f"nokv://{node.client_addr}", timeout=30.0) as through_it:
                through_it.put(b"through", b"the newcomer")
            said = await asyncio.to_thread(command, cluster, "decommission", str(node.store_id), "--wait", "--json")
            assert said.returncode == EXIT_FINE, said.stderr
            assert json.loads(said.stdout)["state"] == "TOMBSTONE"
            await asyncio.to_thread(wait_until, node.has_ended, "its end")
            assert node.exit_code() == EXIT_RETIRED
            assert "has left its cluster for good" in node.log_tail()
            await load(ledger)
            assert {store.id for store in looker.cluster.nodes()} == {1, 2, 3}
        await writers.stop()
        assert (ledger.refused, ledger.unknown) == (0, 0), writers.last_error
    node.start()
    assert node.exit_code() == EXIT_RETIRED
    assert cluster.complaints() == []
    cluster.nodes.remove(node)


def test_a_store_whose_replicas_cannot_be_moved_leaves_only_by_force(cluster: LocalCluster) -> None:
    """While it is LEAVING, this can be cancelled. Repair is off, so no replica moves meanwhile."""
    with nokv.Client(cluster.url, timeout=30.0) as db:
        heard = "every store to be heard of"  # the majority must remain after the removal
        wait_until(lambda: all(view.heard_ms >= 0 for view in db.cluster.stores()), heard)
        # A leader of group 0 that leaves transfers its leadership, and the next leader switches repair on again.
        store = 3 if db.cluster.status().nodes[0].status.control_leader == 2 else 2
        with pytest.raises(nokv.StoreRefusedError) as caught:
            db.cluster.decommission(store)
        assert caught.value.code == "too_few_stores"
        assert command(cluster, "decommission", str(store)).returncode == EXIT_DEGRADED
        db.cluster.switch_scheduler("repair", on=False)
        assert db.cluster.decommission(store, force=True) is StoreState.LEAVING
        shown = command(cluster, "stores", "--json")
        row = next(row for row in json.loads(shown.stdout)["stores"] if row["store_id"] == store)
        assert row["state"] == "LEAVING" and row["replicas"] > 0 and "replicas must be moved" in row["waits"]
        assert "LEAVING" in command(cluster, "stores").stdout
        assert command(cluster, "decommission", str(store), "--cancel").stdout == f"store {store} is UP\n"
        db.cluster.switch_scheduler("repair", on=True)
        with pytest.raises(nokv.StoreRefusedError) as unknown:
            db.cluster.decommission(99_999)
        assert unknown.value.code == "unknown"


@pytest.fixture
def place(tmp_path: Path) -> Iterator[list[str]]:
    """The flags of a node that can join: ports and directories."""
    lease = PortLease(2)
    client, peer = lease.ports
    flags = ["--listen", f"127.0.0.1:{client}", "--peer-listen", f"127.0.0.1:{peer}", "--set", "listen.http=off"]
    yield [*flags, "--data-dir", str(tmp_path / "data"), "--run-dir", str(tmp_path / "run"), "--workers", "1"]
    lease.close()


def test_a_node_joins_an_encrypted_cluster_only_if_its_key_is_allowed(place: list[str], tmp_path: Path) -> None:
    """The error says what is missing. The node gets the keys of the others from the cluster."""
    with LocalCluster(nodes=2, workers=1, curve=True) as made, nokv.Client(made.url, timeout=30.0) as db:
        assert made.keys is not None
        public = make_node_dir(tmp_path / "keys").public.decode()
        for folder in made.keys.node_dirs:
            allow(folder / CLIENTS_ALLOW, public)
        refused = start_and_wait("--join", made.url.partition("&")[0], "--curve-dir", str(tmp_path / "keys"), *place)
        assert refused.returncode == EXIT_CONFIG
        assert f"nokv-node keygen allow DIR '{public}' --plane peer" in refused.stderr
        db.put(b"before", b"1")
        node = made.join()
        wait_until(lambda: member(db, node) == "voter", "a vote")
        db.put(b"after", b"2")
        assert made.complaints() == []


def test_an_encrypted_node_that_was_removed_while_it_was_down_learns_it() -> None:
    """The others no longer accept its key as that of a member, but it can still ask."""
    settings = {"schedule.replicas": 0}  # otherwise a slow run would give it a replica, and it could not leave
    with (
        LocalCluster(nodes=2, workers=1, regions=1, curve=True, settings=settings) as made,
        nokv.Client(made.url, timeout=30.0) as db,
    ):
        node = made.join()
        wait_until(lambda: member(db, node) == "voter", "a vote")
        node.kill()
        db.cluster.decommission(node.store_id)
        left = lambda: node.store_id not in {view.info.id for view in db.cluster.stores()}  # noqa: E731
        wait_until(left, "its removal", 60.0)
        node.start()
        wait_until(node.has_ended, "its end", 60.0)
        assert node.exit_code() == EXIT_RETIRED


def test_a_cluster_with_one_node_can_move_to_another_node() -> None:
    """Users can move a first trial to another machine in this way. Every region and the control plane have only one
    replica."""
    with LocalCluster(nodes=1, workers=1, regions=2) as made, nokv.Client(made.url, timeout=30.0) as db:
        db.put_many({b"%d" % number: b"v" for number in range(100)})
        founder, node = made.nodes[0], made.join()
        wait_until(lambda: member(db, node) == "learner", "its part in group 0")
        said = command(made, "decommission", str(founder.store_id), "--wait", "--json")
        assert said.returncode == EXIT_FINE, said.stderr
        wait_until(founder.has_ended, "its end")
        assert founder.exit_code() == EXIT_RETIRED
        with nokv.Client(f"nokv://{node.client_addr}", timeout=30.0) as left:
            assert dict(left.scan()) == {b"%d" % number: b"v" for number in range(100)}
            left.put(b"new", b"v")


def test_a_store_that_has_lost_its_data_can_return_only_as_a_new_store() -> None:
    """With its old identity, it would vote without its log. The test follows the instructions in the error."""
    with LocalCluster(nodes=3, workers=1, regions=1) as made, nokv.Client(made.url, timeout=30.0) as db:
        db.put(b"k", b"v")
        lost, data = made.node(3), made.data_root / "node-3"
        wait_until(lambda: all(knows_data_of(made, at, lost) for at in (1, 2)), "the others to have heard of it")
        for node in made.nodes:
            node.kill()
        shutil.rmtree(data)
        lost.start()
        wait_until(lambda: serves_as(made, lost) == 3, "its start while nobody could be asked")
        made.node(1).start()
        made.node(2).start()
        assert lost.exit_code() == EXIT_RETIRED
        assert REJOIN_REMEDY in lost.log_tail()
        shutil.rmtree(data)
        assert db.get(b"k") == b"v"
        lost.start()
        assert lost.exit_code() == EXIT_DATA_DIR
        assert REJOIN_REMEDY in lost.log_tail(1)
        assert not (data / "manifest").exists()
        made.nodes.remove(lost)
        db.cluster.decommission(3, force=True)
        new = made.join().store_id
        wait_until(lambda: {view.info.id for view in db.cluster.stores()} == {1, 2, new}, "its leaving", 90.0)
        assert db.get(b"k") == b"v"
        assert made.complaints() == []


def test_a_node_that_may_not_join_reports_the_reason_and_starts_no_process(
    cluster: LocalCluster, place: list[str], tmp_path: Path
) -> None:
    seed = cluster.nodes[0].client_addr
    taken = start_and_wait("--join", seed, "--store-id", "2", *place)
    assert taken.returncode == EXIT_CONFIG
    assert "store id 2 is taken, or was used before" in taken.stderr
    address = cluster.topology.stores[1].peer_addr
    double = start_and_wait("--join", seed, "--peer-advertise", address, *place)
    assert double.returncode == EXIT_CONFIG
    assert f"store 2 already has the address {address}" in double.stderr
    strange = start_and_wait("--join", f"nokv://{seed}?cluster_id=12345", *place)
    assert strange.returncode == EXIT_CONFIG
    assert f"node.join leads to cluster {cluster.topology.cluster_id}, but cluster 12345" in strange.stderr
    both = start_and_wait("--join", seed, "--topology", str(cluster.topology_path), *place)
    assert both.returncode == EXIT_CONFIG
    record = read_join_record(tmp_path / "data")
    assert record is not None and not record.complete
    assert not (tmp_path / "data" / "manifest").exists()


def test_a_founded_store_cannot_join_another_cluster(cluster: LocalCluster, place: list[str]) -> None:
    founder = cluster.data_root / "node-1"
    cluster.nodes[0].stop()
    place[place.index("--data-dir") + 1] = str(founder)
    refused = start_and_wait("--join", f"nokv://{cluster.nodes[1].client_addr}?cluster_id=12345", *place)
    assert refused.returncode == EXIT_DATA_DIR
    assert "which cannot join another cluster" in refused.stderr
    cluster.nodes[0].start()
    cluster.wait_ready(timeout_s=150.0)
