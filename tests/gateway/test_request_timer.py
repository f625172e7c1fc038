"""Requests end before their client gives up."""

import pytest

from nokv.gateway.request_timer import LARGE_REQUEST_S, LONG_PARSE_S, REQUEST_S, RequestTimer
from nokv.gateway.resp import OK, ClusterError, ErrorReply
from nokv.testing import ManualClock

FAILED = ClusterError("TRYAGAIN put: no answer within 3 s")


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


def test_requests_that_arrive_together_have_one_deadline(clock: ManualClock) -> None:
    timer = RequestTimer(clock)
    clock.advance(10)
    timer.resumed()
    assert timer.left_s() == REQUEST_S <= 3
    clock.advance(2)
    timer.answered([FAILED])
    assert timer.left_s() == pytest.approx(REQUEST_S - 2)
    clock.advance(2)
    assert timer.left_s() == 0


def test_a_long_pipeline_may_take_longer_while_replies_arrive(clock: ManualClock) -> None:
    timer = RequestTimer(clock)
    for reply in (OK, ErrorReply("ERR value is not an integer"), None, 5):
        clock.advance(2)
        timer.answered([FAILED, reply])
        assert timer.left_s() == REQUEST_S


def test_progress_prolongs_one_request_up_to_a_limit(clock: ManualClock) -> None:
    timer = RequestTimer(clock)
    clock.advance(100)
    timer.prolong(0)
    assert timer.left_s() == REQUEST_S
    timer.prolong(1000)
    assert timer.left_s() == LARGE_REQUEST_S - 100
    timer.answered([OK])
    assert timer.left_s() == REQUEST_S


@pytest.mark.parametrize(
    ("parse_s", "left_s"),
    [(LONG_PARSE_S / 2, REQUEST_S - LONG_PARSE_S / 2), (LONG_PARSE_S, REQUEST_S), (REQUEST_S, 0)],
    ids=["short", "long", "stalled"],
)
def test_only_long_parsing_without_a_stall_counts_as_progress(
    clock: ManualClock, parse_s: float, left_s: float
) -> None:
    timer = RequestTimer(clock)
    began_s = clock()

    clock.advance(parse_s)
    timer.parsed_part(began_s)

    assert timer.left_s() == pytest.approx(left_s)
    assert timer.quiet_s() == pytest.approx(parse_s)
