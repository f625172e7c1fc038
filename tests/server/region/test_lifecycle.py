"""The states of a replica: which changes are allowed, for every pair of states and every event."""

from itertools import product

import pytest

from nokv.proto.region import RegionState as S
from nokv.region.lifecycle import (
    TRANSITIONS,
    IllegalTransition,
    RegionEvent,
    check_change,
    may_become,
    next_state,
)

LEGAL = {
    (S.NEW, S.RUNNING),
    (S.NEW, S.TOMBSTONE),
    (S.RUNNING, S.REMOVING),
    (S.REMOVING, S.TOMBSTONE),
    (S.RUNNING, S.TOMBSTONE),
    (S.RUNNING, S.MERGING),
    (S.MERGING, S.RUNNING),
    (S.MERGING, S.TOMBSTONE),
}
"""(old state, new state) of the changes that a single event makes."""
BETWEEN_REPORTS = {(S.NEW, S.MERGING), (S.NEW, S.REMOVING), (S.MERGING, S.REMOVING)}
"""Further changes that several events between two reports can make."""


@pytest.mark.parametrize(("old", "new"), list(product(S, S)))
def test_a_replica_changes_only_between_the_listed_states(old: S, new: S) -> None:
    legal = old is new or (old, new) in LEGAL | BETWEEN_REPORTS
    assert may_become(old, new) == legal
    if legal:
        check_change(old, new)
    else:
        with pytest.raises(IllegalTransition) as refused:
            check_change(old, new)
        assert (refused.value.old, refused.value.wanted) == (old, new)


@pytest.mark.parametrize(("state", "event"), list(product(S, RegionEvent)))
def test_events_lead_to_legal_states_or_are_refused(state: S, event: RegionEvent) -> None:
    if (state, event) in TRANSITIONS:
        assert may_become(state, next_state(state, event))
    else:
        with pytest.raises(IllegalTransition, match=state.name):
            next_state(state, event)


def test_no_event_revives_a_tombstone() -> None:
    for event in RegionEvent:
        assert TRANSITIONS.get((S.TOMBSTONE, event), S.TOMBSTONE) is S.TOMBSTONE
    with pytest.raises(IllegalTransition):
        next_state(S.TOMBSTONE, RegionEvent.ACTIVATED)


@pytest.mark.parametrize("event", list(RegionEvent))
def test_a_repeated_event_changes_nothing(event: RegionEvent) -> None:
    for state in S:
        once = TRANSITIONS.get((state, event))
        if once is not None:
            assert next_state(once, event) is once
