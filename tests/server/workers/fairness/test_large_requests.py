"""The share of a worker's time that large requests get."""

import pytest

from nokv.client.connections.link import request_frame
from nokv.client.priority import LOW_PRIORITY_TRACE
from nokv.mvcc.footprint import footprint_of
from nokv.proto import kv
from nokv.proto.frame import Kind, encode, encode_body, split
from nokv.workers.base.effects import Effects
from nokv.workers.base.pacing import SHARE_MAX, Pacer
from nokv.workers.fairness.large_requests import SHARE, LargeRequests
from tests.server.workers.cluster import FIRST_EPOCH

LARGE_MS = 50
RUN_MS = 10_000


def share_of_large(*, small_every_ms, small_from=b"web", trace=1):
    """Run passes in which a large request is always waiting, and takes LARGE_MS."""
    now_ms = large_ms = next_small_ms = 0

    def admit(*_request):
        nonlocal now_ms, large_ms
        now_ms, large_ms = now_ms + LARGE_MS, large_ms + LARGE_MS

    def holds(address, keys, trace):
        frame = next(split(request_frame(now_ms, Kind.KV_BATCH_GET, 1, b"", 1.0, trace)))
        return large.holds(
            address, frame, footprint_of(kv.BatchGetRequest(FIRST_EPOCH, (b"k",) * keys, 0)), keys, now_ms, now_ms
        )

    large = LargeRequests(admit, bytes, lambda *refusal: pytest.fail(str(refusal)), Pacer(lambda: now_ms))
    while (began_ms := now_ms) < RUN_MS:
        assert large.queue.count or holds(b"batch", 5000, trace)
        if now_ms >= next_small_ms:
            assert not holds(small_from, 1, 1)
            next_small_ms = now_ms + small_every_ms
        large.admit_next(now_ms)
        large.end_pass(Effects({}), began_ms)
        now_ms = max(now_ms, began_ms + 1)
    return pytest.approx(large_ms / now_ms, abs=0.02)


@pytest.mark.parametrize("every_ms", [1, 50])
def test_large_requests_leave_most_of_the_time_to_small_ones(every_ms):
    assert share_of_large(small_every_ms=every_ms) == SHARE


def test_a_low_priority_has_a_smaller_share_but_only_beside_other_requests():
    assert share_of_large(small_every_ms=1, trace=LOW_PRIORITY_TRACE) == SHARE_MAX
    assert share_of_large(small_every_ms=RUN_MS, trace=LOW_PRIORITY_TRACE) == 1


def test_large_requests_yield_neither_to_rare_requests_nor_to_those_of_their_own_connection():
    assert share_of_large(small_every_ms=5000) == 1
    assert share_of_large(small_every_ms=1, small_from=b"batch") == 1


@pytest.mark.parametrize(("pairs", "noted_keys"), [(3, []), (500, [500])])
def test_a_long_page_is_noted_with_its_keys(pairs, noted_keys):
    noted = []
    large = LargeRequests(
        pytest.fail,
        bytes,
        pytest.fail,
        Pacer(lambda: 0),
        lambda _frame, _footprint, keys, _size_bytes: noted.append(keys),
    )
    frame = next(split(request_frame(7, Kind.KV_SCAN, 1, b"", 1.0, 1)))
    assert not large.holds(b"web", frame, footprint_of(kv.ScanRequest(FIRST_EPOCH, b"", b"", 1000, 0)), 32, 0, 0)
    effects = Effects({})
    effects.replies[b"web"] = [encode(Kind.OK, 7, 1, encode_body(kv.ScanReply(((b"k", b"v"),) * pairs)))]

    large.end_pass(effects, 0)

    assert noted == noted_keys
