"""A cluster of three nodes that release 0.2 has written, at data format 1, reaches the serving format by itself.

All nodes were killed, node 3 before the keys `late/` and `missed/` were written. Two transactions over two regions have
left locks that name no secondaries: one has committed only its primary `a/decided`, and the other is undecided.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import nokv
from nokv.proto.formats import NEWEST_FORMAT, SERVING_FORMAT
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from ops.cluster_tests.load import unequal_regions
from tests.processes.waiting import wait_until
from tests.released.data import probes

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DATA_SET = Path(__file__).with_name("data") / "0.2-three-nodes"
STORED = {
    b"a/decided": b"new",
    b"z/decided": b"new",
    b"a/open": b"old",
    b"z/open": b"old",
    **{b"early/%02d" % number: b"%d" % number for number in range(50)},
    **{b"%s/%02d" % (b"late" if number % 2 else b"missed", number): b"%d" % number for number in range(50)},
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """The nodes of the data set, at reserved ports and with a hold of the format. None is started yet."""
    probes.unpack(DATA_SET, tmp_path)
    with closing(PortLease(6)) as lease:
        ports = list(zip(lease.ports[::2], lease.ports[1::2], strict=True))
        topology = json.loads((tmp_path / "topology.json").read_bytes())
        for store, (client, peer) in zip(topology["stores"], ports, strict=True):
            store |= {"client": f"127.0.0.1:{client}", "peer": f"127.0.0.1:{peer}"}
        (tmp_path / "topology.json").write_text(json.dumps(topology))
        cluster = LocalCluster(3, 1, ports=ports, data_dir=tmp_path, settings={"node.hold_data_format": True})
        try:
            yield cluster
        finally:
            cluster.stop()


def start_without_node_3(cluster: LocalCluster) -> None:
    """Start nodes 1 and 2, and wait until both name the absent node."""
    for node in cluster.nodes[:2]:
        node.start()
    for node in cluster.nodes[:2]:
        wait_until(lambda node=node: "store 3 is absent" in node.log_tail(200), "the name of the absent store")


def expect_all_data_and_writes(cluster: LocalCluster, data_format: int = SERVING_FORMAT) -> None:
    with nokv.Client(cluster.url, timeout=probes.TIMEOUT_S, connect_timeout=probes.TIMEOUT_S) as db:
        db.put(b"written", b"now")
        assert dict(db.scan()) == STORED | {b"written": b"now"}
    first = cluster.nodes[0]
    wait_until(lambda: cluster.status(first).node.formats.cluster == data_format, f"data format {data_format}")


def test_the_cluster_opens_completely_and_its_lagging_follower_catches_up(cluster: LocalCluster) -> None:
    cluster.start()
    cluster.wait_ready()

    expect_all_data_and_writes(cluster)
    assert unequal_regions(cluster) == []
    assert cluster.complaints() == []


def test_without_a_node_reads_and_backups_work_and_writes_resume_when_it_returns(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    start_without_node_3(cluster)
    with nokv.Client(cluster.url, timeout=probes.TIMEOUT_S, connect_timeout=probes.TIMEOUT_S) as db:
        assert dict(db.scan()) == STORED
        probes.run_command("backup", str(tmp_path / "backup"), "--url", cluster.url)
        with nokv.deadline(5), pytest.raises(nokv.NokvError, match="store 3 is absent") as caught:
            db.put(b"refused", b"")
    assert caught.value.outcome == "not_applied"

    cluster.nodes[2].start()

    expect_all_data_and_writes(cluster)


def test_writes_resume_when_a_new_node_has_replaced_the_lost_one(cluster: LocalCluster) -> None:
    start_without_node_3(cluster)

    cluster.join()
    probes.run_command("decommission", "3", "--force", "--wait", "--url", cluster.url)

    expect_all_data_and_writes(cluster)


def test_writes_resume_after_a_recovery_without_the_lost_nodes(cluster: LocalCluster, tmp_path: Path) -> None:
    start_without_node_3(cluster)
    for node in cluster.nodes[:2]:
        node.stop()

    probes.run_command("recover", "--yes", "--data-dir", str(tmp_path / "node-1"))
    cluster.nodes[0].start()

    expect_all_data_and_writes(cluster, NEWEST_FORMAT)
