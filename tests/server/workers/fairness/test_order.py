"""Which requests pass each other in a worker."""

import pytest

from nokv.proto import kv
from nokv.proto.frame import Kind
from nokv.workers.fairness.large_requests import YIELDING_PAGE_KEYS
from tests.server.workers.cluster import FIRST_EPOCH, LATEST, Cluster, region


@pytest.fixture
def cluster():
    cluster = Cluster(stores=1)
    cluster.leader()
    return cluster


def put_many(cluster, prefix, client, keys=300, store_id=1):
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"%s:%d" % (prefix, number), b"large") for number in range(keys))
    request = kv.OnePhaseRequest(FIRST_EPOCH, puts, cluster.timestamp(), True)
    return cluster.send(store_id, Kind.KV_ONE_PHASE, request, client=client)


def answered_before(cluster, small, others):
    assert not cluster.answer(small).refused
    count = sum(token in cluster.answers for token in others)
    assert not any(cluster.answer(token).refused for token in others)
    return count


@pytest.mark.parametrize("client", [b"Cbatch", b"Cx"])
def test_a_put_passes_a_backlog_of_large_writes(cluster, client):
    backlog = [put_many(cluster, b"%d" % number, client) for number in range(12)]
    assert answered_before(cluster, cluster.put(1, b"web", b"1"), backlog) <= (3 if client == b"Cbatch" else 8)


def test_a_put_follows_a_large_write_of_its_connection_and_key(cluster):
    backlog = [put_many(cluster, b"%d" % number, b"Cx") for number in range(12)]
    assert answered_before(cluster, cluster.put(1, b"11:7", b"later"), backlog) == 12
    assert cluster.value(cluster.answer(cluster.get(1, b"11:7"))) == b"later"


def test_a_get_passes_a_flood_of_small_requests(cluster):
    request = kv.GetRequest(FIRST_EPOCH, b"k", LATEST)
    flood = [cluster.send(1, Kind.KV_GET, request, client=b"Cflood") for _ in range(1000)]
    assert answered_before(cluster, cluster.get(1, b"web"), flood) < 200


def test_a_long_scan_gets_short_pages_only_beside_small_requests(cluster):
    def page():
        request = kv.ScanRequest(FIRST_EPOCH, b"", b"", 500, cluster.timestamp())
        body = cluster.answer(cluster.send(1, Kind.KV_SCAN, request, client=b"Cscan")).frame.body
        reply = kv.REPLY_DECODERS[Kind.KV_SCAN].decode(body)
        return len(reply.pairs), reply.more

    cluster.answer(put_many(cluster, b"k", b"Cbatch", 600))
    assert page() == (500, True)
    cluster.run(200)
    assert page() == (500, True)
    cluster.answer(cluster.get(1, b"web"))
    assert page() == (YIELDING_PAGE_KEYS, True)


def test_a_large_write_without_a_quorum_does_not_stop_other_large_requests():
    cluster = Cluster(region())
    leader = cluster.leader()
    cluster.answer(cluster.get(leader, b"web"))
    cluster.cut(leader)
    stuck = put_many(cluster, b"k", b"Cbatch", 9000, leader)
    cluster.run(1)
    read = kv.BatchGetRequest(FIRST_EPOCH, tuple(b"%d" % number for number in range(300)), LATEST)
    assert not cluster.answer(cluster.send(leader, Kind.KV_BATCH_GET, read), within_ms=100).refused
    assert stuck not in cluster.answers
