"""Each kind of request for keys passes through a whole worker. This finds the steps that a new kind has missed."""

import pytest
from msgspec import Struct, structs

from nokv.mvcc.footprint import footprint_of
from nokv.proto import errors, kv
from nokv.proto.frame import Kind
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.fairness.costs import SMALL_COST_MAX
from tests.server.access.samples import OWN, READS, WRITES
from tests.server.workers.cluster import Cluster

KINDS = sorted({*kv.REQUEST_OF, *kv.PLAIN_KINDS} - {Kind.KV_GC})
"""Only a worker itself sends KV_GC."""
LONG_PAGE = 2 * SMALL_COST_MAX


def requests_of(kind: Kind) -> list[Struct]:
    """The samples of a kind, with long pages over all keys."""
    samples = [one for table in (READS, WRITES) if kind in table for one in table[kind](OWN)]
    assert samples, f"add a sample of {kind.name} to tests/server/access/samples.py"
    whole = {"start": b"", "end": b"", "limit": LONG_PAGE}
    return [structs.replace(one, **whole) if getattr(one, "limit", 0) else one for one in samples]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_worker_answers_small_and_large_requests(kind: Kind) -> None:
    cluster = Cluster()
    leader = cluster.leader()
    puts = tuple(kv.Mutation(kv.MutationOp.PUT, b"k%04d" % number, b"v") for number in range(3 * LONG_PAGE))
    load = kv.OnePhaseRequest(FIRST_EPOCH, puts, cluster.timestamp(), True)
    assert not cluster.answer(cluster.send(leader, Kind.KV_ONE_PHASE, load)).refused

    for request in 2 * requests_of(kind):  # after a long page, the next one is a large request
        fresh = {name: cluster.timestamp() for name in ("ts", "start_ts") if name in request.__struct_fields__}
        answer = cluster.answer(cluster.send(leader, kind, structs.replace(request, **fresh)))
        assert not (answer.refused and isinstance(answer.detail, errors.UnknownKind))


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_a_request_with_a_limit_declares_its_page(kind: Kind) -> None:
    for request in requests_of(kind):
        if getattr(request, "limit", 0):
            assert footprint_of(request).page >= LONG_PAGE, "set `page` in nokv/mvcc/footprint.py"
