"""A command starts and commits only while its client can still wait for it."""

from itertools import product

import pytest

from nokv.gateway.clients.presence import CLOSED_S, OVERDUE_S, Presence, State, Work
from nokv.gateway.clients.stalls import CUT_OFF_S, TICK_S, Stalls
from nokv.testing import ManualClock

QUIET_S = {"reply": 0, "wait": 2 * CLOSED_S, "long wait": 2 * OVERDUE_S}
EVENTS = (*QUIET_S, "close", "report", "reset", "stall", "late", "stop")


class World:
    """A client and its gateway. The event loop reports a close only some time after the kernel has seen it."""

    def __init__(self, may_half_close, finishes):
        self.may_half_close = may_half_close
        self.seen = set()
        self.quiet_s = 0.0
        self.has_given_up = False
        self.presence = Presence(lambda: self.quiet_s, self.left_in_stall, finishes_abandoned=finishes)

    def left_in_stall(self):
        return {"close", "stall"} <= self.seen

    def happen(self, event):
        is_first_report = event in ("report", "reset") and "report" not in self.seen
        self.seen.add(event)
        if event in ("report", "reset"):
            self.seen |= {"close", "report"}
            self.presence.closed(may_half_close=self.may_half_close, is_lost=event == "reset")
        elif event in QUIET_S:
            self.quiet_s = QUIET_S[event]
        elif event == "late":
            self.presence.may_commit(is_late=True)
        elif event == "stop":
            self.presence.stop()

        if is_first_report:
            self.has_given_up = not self.may_half_close or self.quiet_s > CLOSED_S or "stall" in self.seen
        elif "report" not in self.seen:
            self.has_given_up = self.left_in_stall()
        elif self.quiet_s > OVERDUE_S:
            self.has_given_up |= event == "late" or "stall" in self.seen

    def may_start(self):
        try:
            self.presence.check_start()
        except ConnectionError:
            return False
        return True


@pytest.mark.slow
@pytest.mark.parametrize("length", [4, pytest.param(5, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("work", "may_half_close", "finishes"), list(product(Work, (True, False), (True, False))))
def test_the_decisions_are_right_after_every_order_of_events(length, work, may_half_close, finishes):
    states = set()
    for events in product(EVENTS, repeat=length):
        world = World(may_half_close, finishes)
        with world.presence.working(work):
            for event in events:
                world.happen(event)
                is_wanted = not world.has_given_up or (work is Work.FLUSHING and not world.left_in_stall())
                assert world.presence.may_commit() == (finishes or is_wanted), events
                states.add(world.presence.state)

            if work is Work.BLOCKING:
                expected = not world.left_in_stall() and world.seen.isdisjoint({"report", "stop"})
            else:
                has_left = "reset" in world.seen or ("report" in world.seen and world.quiet_s > CLOSED_S)
                expected = finishes or (is_wanted and (work is Work.FLUSHING or not has_left))
            assert world.may_start() == expected, events
    assert states == set(State) or not may_half_close


def run_for(stalls, clock, seconds, *, is_cut_off=False):
    for _ in range(int(seconds / TICK_S)):
        clock.advance(TICK_S)
        stalls.ticked()
        if not is_cut_off:
            stalls.answered()


@pytest.mark.parametrize("is_paused", [True, False], ids=["paused", "cut off"])
def test_a_stall_concerns_older_connections_until_tcp_has_repeated_their_data(is_paused):
    stalls = Stalls(clock := ManualClock())
    opened_s = clock()
    run_for(stalls, clock, 10)
    assert not stalls.may_have_delayed(opened_s, clock())

    clock.advance(10) if is_paused else run_for(stalls, clock, 10, is_cut_off=True)
    assert stalls.may_have_delayed(opened_s, received_s := clock())

    run_for(stalls, clock, 10)
    assert stalls.may_have_delayed(opened_s, clock()) and not stalls.may_have_delayed(clock() - 9, clock())
    run_for(stalls, clock, 2 * CUT_OFF_S)
    assert stalls.may_have_delayed(opened_s, received_s) and not stalls.may_have_delayed(opened_s, clock())
