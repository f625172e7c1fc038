"""New writes to a moving region wait for credit, and other requests pass them."""

import pytest

from nokv.mvcc.footprint import footprint_of
from nokv.proto import kv
from nokv.proto.frame import DRAINS, Kind, encode, encode_body, split
from nokv.proto.ids import LATEST
from nokv.proto.region import FIRST_EPOCH
from nokv.workers.fairness.backpressure import Backpressure, WriteCredit


def put(key, value=b"v"):
    return kv.OnePhaseRequest(FIRST_EPOCH, (kv.Mutation(kv.MutationOp.PUT, key, value),), 1)


class Stage:
    """The stage of a worker whose region 1 has no credit."""

    def __init__(self):
        self.admitted = []
        self.credit = WriteCredit()
        self.credit.region_id = 1
        self._stage = Backpressure(self.credit, self._admit, lambda address: address, pytest.fail)

    def _admit(self, _address, _frame, footprint, _arrived_ms, _now_ms):
        self.admitted.append(footprint.request)

    def offer(self, request, *, region_id=1, flags=0):
        (frame,) = split(encode(Kind.KV_ONE_PHASE, 1, region_id, encode_body(request), deadline_ms=1000 | flags))
        self._stage.offer(b"client", frame, footprint_of(request), 0, 0)
        self._stage.admit_due(0)


@pytest.mark.parametrize(
    ("passing", "options"),
    [
        (kv.CommitRequest(epoch=FIRST_EPOCH, keys=(b"a",), start_ts=1, commit_ts=2), {}),
        (kv.BatchRollbackRequest(epoch=FIRST_EPOCH, keys=(b"a",), start_ts=1), {}),
        (kv.GetRequest(FIRST_EPOCH, b"a", LATEST), {}),
        (put(b"lease"), {"flags": DRAINS}),
        (put(b"z"), {"region_id": 2}),
    ],
)
def test_only_new_writes_to_the_moving_region_wait(passing, options):
    stage = Stage()

    stage.offer(put(b"a"))
    stage.offer(passing, **options)

    assert stage.admitted == [passing]


def test_writes_begin_in_order_as_credit_arrives_and_all_begin_when_the_limit_ends():
    stage = Stage()
    stage.offer(put(b"a"))
    stage.offer(put(b"a"), flags=DRAINS)
    assert not stage.admitted

    stage.credit.size_bytes = 1
    stage.offer(put(b"b"))
    assert stage.admitted == [put(b"a")]

    stage.credit.region_id = 0
    stage.offer(put(b"b"))
    assert stage.admitted == [put(b"a"), put(b"a"), put(b"b"), put(b"b")]


def test_small_writes_pass_large_ones_but_not_those_of_their_key():
    stage = Stage()
    stage.credit.begin()
    large = [put(key, bytes(100_000)) for key in (b"a", b"b")]

    for request in (*large, put(b"b"), put(b"lock")):
        stage.offer(request)

    assert stage.admitted == [large[0], put(b"lock")]


def test_small_writes_take_at_most_half_of_the_credit_from_waiting_large_ones():
    stage = Stage()
    large = put(b"a", bytes(2000))
    for _ in range(50):
        stage.offer(large)

    for _ in range(10):
        stage.credit.grant(4000)
        for number in range(100):
            stage.offer(put(b"small:%d" % number))

    assert stage.admitted.count(large) == 10
    assert 0 < len(stage.admitted) - 10 < 1000
