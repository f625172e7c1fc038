"""The rules that the tables of outcomes obey."""

import re
from pathlib import Path

import pytest

import nokv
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


@pytest.mark.parametrize("state", Outcome)
def test_a_write_that_may_be_applied_gets_no_new_start_timestamp(state):
    progress = Progress(16, state)

    if state in MAY_BE_APPLIED:
        with pytest.raises(nokv.NokvError) as caught:
            progress.begin(32)
        assert (caught.value.outcome, progress.start_ts) == ("unknown", 16)
    else:
        progress.begin(32)
        assert progress.start_ts == 32


def test_only_the_methods_of_a_progress_change_it():
    assignment = re.compile(r"(progress|member)\.(start_ts|outcome|commit_ts) = ")

    assert not [path.name for path in Path(nokv.__file__).parent.rglob("*.py") if assignment.search(path.read_text())]


def test_an_unlisted_event_is_recorded_for_tests_and_changes_nothing():
    progress = Progress(outcome=Outcome.COMMITTED)

    progress.note(Event.RULED_OUT)

    assert progress.outcome is Outcome.COMMITTED
    assert outcome.unexpected.pop() == (Outcome.COMMITTED, Event.RULED_OUT)
