"""The rules that the tables of outcomes obey."""

import pytest

from nokv.client import outcome
from nokv.client.outcome import IGNORED, MAY_BE_APPLIED, TRANSITIONS, Event, Outcome, Progress


@pytest.mark.parametrize("state", Outcome)
def test_an_event_either_has_a_transition_or_is_ignored(state):
    assert IGNORED[state].isdisjoint(TRANSITIONS[state])


def test_only_the_store_can_rule_out_a_write_that_may_be_applied():
    exits = {
        (state, event)
        for state in MAY_BE_APPLIED
        for event, following in TRANSITIONS[state].items()
        if following not in MAY_BE_APPLIED
    }

    assert exits == {(Outcome.UNKNOWN, Event.RULED_OUT), (Outcome.COMMITTED, Event.REUSED)}


@pytest.mark.parametrize("state", Outcome)
def test_a_write_may_be_applied_after_a_lost_request(state):
    progress = Progress(outcome=state)

    progress.note(Event.LOST)

    assert progress.outcome in MAY_BE_APPLIED


def test_an_unlisted_event_is_recorded_for_tests_and_changes_nothing():
    progress = Progress(outcome=Outcome.COMMITTED)

    progress.note(Event.RULED_OUT)

    assert progress.outcome is Outcome.COMMITTED
    assert outcome.unexpected.pop() == (Outcome.COMMITTED, Event.RULED_OUT)
