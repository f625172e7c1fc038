"""Large reads wait and large writes are refused while their memory is taken. All other requests continue."""

import pytest

from nokv.config import MIB, NodeConfig, NodeSection
from nokv.proto import kv
from nokv.proto.errors import DeadlineExceeded, LimitExceeded
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.proto.ids import LATEST
from nokv.proto.replication.link import TO_ROUTER
from nokv.proto.replication.memory import NO_MEMORY, UnreadReplies
from nokv.workers.fairness.reply_budget import LINKS_BYTES, Allowance, ReplyBudget
from nokv.workers.fairness.write_budget import WriteBudget
from tests.server.workers.cluster import FIRST_EPOCH, Cluster, region

VALUE = bytes(MIB)
CLIENT = b"Cx"
ROUTER = CLIENT[1]


@pytest.fixture
def cluster():
    made = Cluster(region(stores=1), stores=1)
    for key, value in {b"large": VALUE, b"small": b"v"}.items():
        assert not made.answer(made.put(made.leader(), key, value)).refused
    return made


def report(cluster, *behind, is_full=False):
    body = encode_body(UnreadReplies(ROUTER, frozenset(behind), is_full))
    cluster.stores[1].inbox.append((TO_ROUTER, encode(Kind.UNREAD_REPLIES, 0, 0, body)))


def test_a_pass_reads_only_as_many_values_as_fit_into_the_link(cluster):
    gets = [cluster.get(1, b"large") for _ in range(20)]
    small = cluster.get(1, b"small")

    assert cluster.value(cluster.answer(small)) == b"v"
    assert sum(get in cluster.answers for get in gets) == LINKS_BYTES // MIB
    assert all(cluster.value(cluster.answer(get, within_ms=20)) == VALUE for get in gets)


def test_only_the_large_reads_of_a_client_that_is_behind_wait(cluster):
    report(cluster, CLIENT)
    large = cluster.get(1, b"large")
    other = cluster.send(1, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"large", LATEST), client=CLIENT + b"2")

    assert cluster.value(cluster.answer(other)) == VALUE
    assert cluster.value(cluster.answer(cluster.get(1, b"small"))) == b"v"
    assert not cluster.answer(cluster.put(1, b"small", b"w")).refused
    assert large not in cluster.answers
    report(cluster)
    assert cluster.value(cluster.answer(large, within_ms=20)) == VALUE


def test_a_waiting_read_is_refused_while_its_client_still_listens(cluster):
    report(cluster, CLIENT)
    get = cluster.send(1, Kind.KV_GET, kv.GetRequest(FIRST_EPOCH, b"large", LATEST), deadline_ms=1000)

    assert isinstance(cluster.answer(get, within_ms=700).detail, DeadlineExceeded)


def test_the_report_of_a_router_that_has_restarted_ends(cluster):
    report(cluster, CLIENT)
    cluster.run(3100)

    assert cluster.value(cluster.answer(cluster.get(1, b"large"))) == VALUE


def test_a_full_router_gets_no_batch_beyond_a_page(cluster):
    def batch(keys):
        request = kv.BatchGetRequest(FIRST_EPOCH, (b"large",) * keys, LATEST)
        return cluster.answer(cluster.send(1, Kind.KV_BATCH_GET, request))

    assert not batch(3).refused
    report(cluster, is_full=True)

    assert isinstance(batch(3).detail, LimitExceeded)
    assert not batch(1).refused


def test_a_full_link_delays_no_client_of_another_router():
    budget = ReplyBudget(NodeConfig(node=NodeSection(workers=4)))

    budget.end_pass({b"\0": LINKS_BYTES}, 0)

    assert [budget.allowance(b"C\0a"), budget.allowance(b"C\1a")] == [Allowance.SMALL, Allowance.ANYTHING]


def test_a_connection_gets_half_of_the_buffer_for_large_writes_until_they_are_answered(cluster):
    for _round in range(2):
        puts = [cluster.put(1, b"%d" % number, VALUE) for number in range(34)]
        small = cluster.put(1, b"small", b"w")

        assert [cluster.answer(put).refused for put in puts] == [False] * 32 + [True] * 2
        assert cluster.answer(puts[-1]).detail.reason == NO_MEMORY
        assert not cluster.answer(small).refused


def test_a_write_above_the_budget_fits_alone_and_delays_no_commit():
    def admits(kind, request_id):
        return budget.admits(CLIENT, next(split(encode(kind, request_id, 1, VALUE, deadline_ms=100))), 0)

    budget = WriteBudget(1000, bytes)

    assert [admits(Kind.KV_PREWRITE, 1), admits(Kind.KV_PREWRITE, 2), admits(Kind.KV_COMMIT, 3)] == [True, False, True]
    budget.expire(101)
    assert admits(Kind.KV_PREWRITE, 2)
