"""Large requests with a low priority in a worker that also gets a few small requests."""

import pytest

from nokv.proto import kv
from nokv.proto.frame import LOW_PRIORITY, Kind
from nokv.workers.base.pacing import WINDOW_MS
from tests.server.workers.cluster import FIRST_EPOCH, LATEST, Cluster

KEYS = tuple(b"%d" % number for number in range(500))


@pytest.fixture
def cluster():
    cluster = Cluster(stores=1)
    cluster.leader()
    cluster.run(2 * WINDOW_MS)
    cluster.answer(cluster.get(1, b"web"))
    return cluster


def write(cluster, flags=LOW_PRIORITY, prefix=b""):
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, prefix + key, b"large") for key in KEYS)
    request = kv.OnePhaseRequest(FIRST_EPOCH, puts, cluster.timestamp(), True)
    return cluster.send(1, Kind.KV_ONE_PHASE, request, client=b"Cbatch", deadline_ms=5000 | flags)


def read(cluster, flags):
    request = kv.BatchGetRequest(FIRST_EPOCH, KEYS, LATEST)
    return cluster.send(1, Kind.KV_BATCH_GET, request, client=b"Cbatch", deadline_ms=5000 | flags)


@pytest.mark.parametrize("send", [write, read])
@pytest.mark.parametrize(("flags", "has_spare_time"), [(LOW_PRIORITY, True), (0, False)])
def test_the_keys_of_a_batch_count_as_many_requests_unless_it_has_a_low_priority(cluster, send, flags, has_spare_time):
    host = cluster.core(1).host
    assert not cluster.answer(send(cluster, flags)).refused
    host.pacer.low_priority_ms = WINDOW_MS * 40 // 100
    host.meter.loop_busy_us_total += WINDOW_MS * 600

    cluster.until(lambda: host.pacer.request_share > 0)

    assert host.pacer.has_spare_time == has_spare_time


@pytest.mark.parametrize(
    ("flags", "quota", "sync_ms", "most_in_flight"),
    [
        pytest.param(LOW_PRIORITY, None, 2, 1, id="spare time"),
        pytest.param(LOW_PRIORITY, None, 20, 2, id="slow disk"),
        pytest.param(LOW_PRIORITY, 0.5, 2, 2, id="no spare time"),
        pytest.param(0, None, 2, 2, id="usual priority"),
    ],
)
def test_writes_in_spare_time_overlap_only_if_their_answers_are_slow(cluster, flags, quota, sync_ms, most_in_flight):
    host = cluster.core(1).host
    host.pacer.note_quota(quota, workers=1)
    cluster.sync_delay_ms = sync_ms
    batches = [write(cluster, flags, b"%d:" % number) for number in range(3)]

    in_flight = []
    while not all(batch in cluster.answers for batch in batches):
        cluster.run(1)
        in_flight.append(len(host.pending))

    assert max(in_flight) == most_in_flight
