"""Requests end before their client gives up, and none starts after it has."""

import pytest

from nokv.gateway.request_timer import CLOSED_S, LARGE_REQUEST_S, REQUEST_S, RequestTimer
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


def test_nothing_starts_after_the_client_has_disconnected(clock: ManualClock) -> None:
    timer = RequestTimer(clock)
    timer.resumed()
    timer.closed()
    timer.check()  # it may have closed only its sending side
    clock.advance(CLOSED_S + 0.01)
    with pytest.raises(ConnectionError):
        timer.check()
    lost = RequestTimer(clock)
    lost.closed(is_lost=True)
    with pytest.raises(ConnectionError):
        lost.check()


def test_with_the_option_a_request_that_has_arrived_starts_without_its_client(clock: ManualClock) -> None:
    timer = RequestTimer(clock, finishes_abandoned=True)
    timer.closes_to_give_up = True
    timer.closed()
    clock.advance(1)
    timer.check()
    assert not timer.has_given_up
    with timer.blocked(lambda: None), pytest.raises(ConnectionError):
        timer.check()
