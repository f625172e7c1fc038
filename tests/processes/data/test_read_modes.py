"""Read modes on real nodes: which replicas answer, and that none of them returns a stale value.

There are three nodes with one region. The simulator tests all read modes under faults.
"""

from collections.abc import Iterator

import msgspec
import pytest

import nokv
from nokv.proto import errors
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST
from nokv.proto.kv import GetReply, GetRequest, ReadMode
from nokv.proto.region import FIRST_EPOCH
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import isolated
from nokv.testing.local_node import LocalNode
from tests.processes.raw import RawClient, detail_of
from tests.processes.waiting import retry, settled, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(120), pytest.mark.xdist_group("partition")]

KEY = b"shown"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=3, workers=1, regions=1, settings={"chaos.enabled": True}) as made:
        yield made


def ask(cluster: LocalCluster, node: LocalNode, mode: ReadMode, deadline_ms: int = 5000) -> object:
    """The answer of this node: the value or an error."""
    body = encode_body(GetRequest(FIRST_EPOCH, KEY, LATEST, mode))
    with RawClient(node.client_addr) as raw:
        answer = raw.ask(Kind.KV_GET, cluster.topology.regions[0].id, body, deadline_ms=deadline_ms)
    return msgspec.msgpack.decode(answer.body, type=GetReply).value if answer.kind == Kind.OK else detail_of(answer)


def leader_and_followers(cluster: LocalCluster) -> tuple[LocalNode, list[LocalNode]]:
    """Wait until one node answers and both others name it. After an isolation, a follower may not know it yet."""
    found: list[LocalNode] = []

    def all_know_the_leader() -> bool:
        answers = {node: ask(cluster, node, ReadMode.LEASE) for node in cluster.nodes}
        found[:] = [node for node, answer in answers.items() if not isinstance(answer, errors.NotLeader)]
        named = {answer.leader_store for answer in answers.values() if isinstance(answer, errors.NotLeader)}
        return len(found) == 1 and named == {found[0].store_id}

    wait_until(all_know_the_leader, "one leader that both followers know")
    return found[0], [node for node in cluster.nodes if node is not found[0]]


def test_a_follower_read_returns_every_acknowledged_write(cluster: LocalCluster) -> None:
    """Followers are asked directly after each write, and must learn of it first."""
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"first"))
        leader, followers = leader_and_followers(cluster)
        for number in range(60):
            value = b"%d" % number
            db.put(KEY, value)
            assert ask(cluster, followers[number % 2], ReadMode.FOLLOWER) == value
            assert ask(cluster, leader, ReadMode(number % 3)) == value
        assert isinstance(ask(cluster, followers[0], ReadMode.READ_INDEX), errors.NotLeader)


def test_the_client_distributes_reads_over_followers(cluster: LocalCluster) -> None:
    """Writes still go to the leader, whichever replica answered the last read."""
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"spread"))
        leader, followers = leader_and_followers(cluster)
        before = settled(lambda: {node: served(cluster, node) for node in cluster.nodes})
        for _ in range(50):
            assert db.get(KEY, read_mode="follower") == b"spread"
        assert db.get(KEY, read_mode="read-index") == b"spread"
        db.put(KEY, b"after")
        wait_until(lambda: all(served(cluster, node) - before[node] >= 20 for node in followers), "reads at followers")
        assert served(cluster, leader) - before[leader] < 20
        with pytest.raises(nokv.UsageError, match="read_mode"):
            db.get(KEY, read_mode="stale")  # type: ignore[call-overload]


def served(cluster: LocalCluster, node: LocalNode) -> int:
    return sum(worker.stats.reads for worker in cluster.status(node).node.workers)


def test_an_isolated_replica_refuses_reads(cluster: LocalCluster) -> None:
    """An isolated replica, follower or leader, cannot prove that its data are current. The client finds a replica that
    can."""
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"before"))
        leader, followers = leader_and_followers(cluster)
        with isolated(cluster, followers[0]):
            db.put(KEY, b"since")
            refusal = ask(cluster, followers[0], ReadMode.FOLLOWER, deadline_ms=1500)
            assert isinstance(refusal, errors.DeadlineExceeded | errors.NotLeader)
            assert [db.get(KEY, read_mode="follower") for _ in range(4)] == [b"since"] * 4
        cluster.wait_ready()
        with isolated(cluster, leader):
            refusal = ask(cluster, leader, ReadMode.READ_INDEX, deadline_ms=1500)
            assert isinstance(refusal, errors.DeadlineExceeded | errors.NotLeader)
        cluster.wait_ready()


def test_followers_answer_reads_with_max_staleness_while_all_nodes_are_isolated(cluster: LocalCluster) -> None:
    with nokv.Client(cluster.url, timeout=30.0) as db:
        retry(lambda: db.put(KEY, b"recent"))
        _leader, followers = leader_and_followers(cluster)
        assert [ask(cluster, node, ReadMode.FOLLOWER) for node in followers] == [b"recent"] * 2
        with isolated(cluster, followers[0]), isolated(cluster, followers[1]):
            assert [db.get(KEY, max_staleness=100) for _ in range(4)] == [b"recent"] * 4
            with pytest.raises((nokv.TimeoutError, nokv.UnavailableError)), nokv.deadline(1.0):
                db.get(KEY, max_staleness=0.001)
        cluster.wait_ready()
