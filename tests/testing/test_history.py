"""Histories of operations: how they are recorded, stored in files and merged, and which ones are refused."""

import pytest

from nokv.testing.checkers.history import (
    FOREVER,
    Event,
    History,
    HistoryError,
    Outcome,
    Phase,
    calls_of,
    dump,
    load,
    merge,
    tally,
)
from nokv.testing.checkers.operations import AppendTo, Cas, Get, ListTransaction, Put, ReadList, ScanKeys


def recorded() -> History:
    history = History()
    one, two, three = (history.new_process() for _ in range(3))
    history.invoke(one, Put("k", 1), 10)
    history.invoke(two, Get("k"), 11)
    history.ok(one, Put("k", 1), 12)
    history.ok(two, Get("k", 1), 12)
    history.invoke(two, Cas("k", 1, None), 12)
    history.fail(two, 13, "busy")
    history.invoke(three, ListTransaction((ReadList("x"), AppendTo("x", 3))), 14)
    history.unknown(three, 15, "timeout")
    return history


def test_a_history_contains_positions_results_and_outcomes() -> None:
    put, get, cas, transaction = recorded().calls()
    assert (put.began, put.ended, put.outcome, put.began_at, put.ended_at) == (0, 2, Outcome.OK, 10, 12)
    assert get.operation == Get("k", 1) and get.told
    assert (cas.outcome, cas.reason, cas.told) == (Outcome.FAIL, "busy", False)
    assert (transaction.outcome, transaction.ended, transaction.reason) == (Outcome.UNKNOWN, FOREVER, "timeout")
    assert tally([put, get, cas, transaction]) == {Outcome.OK: 2, Outcome.FAIL: 1, Outcome.UNKNOWN: 1}


def test_order_within_a_tick_is_the_order_of_events() -> None:
    put, get, cas, _ = recorded().calls()
    assert put.precedes(cas) and get.precedes(cas)
    assert not put.precedes(get) and not get.precedes(put)


@pytest.mark.parametrize(("applied", "outcome"), [(True, Outcome.OK), (False, Outcome.FAIL)])
def test_an_unknown_outcome_can_be_resolved_later(applied: bool, outcome: Outcome) -> None:
    history = recorded()
    process = history.events[-1].process
    history.settle(process, 20, applied=applied)
    call = history.calls()[-1]
    assert (call.outcome, call.ended, call.told) == (outcome, len(history.events) - 1, False)


def test_a_call_has_the_first_snapshot_and_the_commit_of_its_last_attempt() -> None:
    history, transaction = History(), ListTransaction((ReadList("x"), AppendTo("x", 3)))
    history.invoke(process := history.new_process(), transaction, 1)
    for phase in (Phase.SNAPSHOT, Phase.COMMIT, Phase.RETRY, Phase.SNAPSHOT, Phase.SNAPSHOT, Phase.COMMIT):
        history.note(process, phase, 1)
    history.ok(process, transaction, 2)

    (call,) = calls_of(load(dump(history.events)))

    assert (call.began, call.snapshot_by, call.commit_from, call.ended) == (0, 4, 6, 7)


def test_a_process_has_one_operation_at_a_time_and_none_after_an_unknown_outcome() -> None:
    history = recorded()
    process = history.new_process()
    history.invoke(process, Get("k"), 20)
    with pytest.raises(AssertionError, match="under way"):
        history.invoke(process, Get("k"), 20)
    history.unknown(process, 21)
    with pytest.raises(AssertionError, match="unknown outcome"):
        history.invoke(process, Get("k"), 22)
    with pytest.raises(AssertionError, match="no operation under way"):
        history.ok(process, Get("k"), 22)
    with pytest.raises(AssertionError, match="clock went back"):
        history.invoke(history.new_process(), Get("k"), 5)


def test_a_history_can_be_written_to_a_file_and_read_again() -> None:
    lines: list[bytes] = []
    history = History(sink=lines.append)
    events = [
        Event(1, history.new_process(), Phase.INVOKE, ScanKeys("a", "b")),
        Event(2, history.new_process(), Phase.OK, ScanKeys("a", "b", True, ("a",))),
        *recorded().events,
    ]
    assert load(dump(events)) == events
    history.invoke(history.new_process(), Get("k"), 3)
    assert load(b"".join(lines)) == history.events


def test_an_incomplete_last_line_is_ignored() -> None:
    text = dump(recorded().events)
    assert load(text[:-5]) == recorded().events[:-1]
    assert load(b"") == []
    with pytest.raises(HistoryError, match="line 2"):
        load(dump(recorded().events[:1]) + b"{}\n")


def test_histories_of_several_recorders_are_merged_by_time() -> None:
    first, second = History(recorder=1), History(recorder=2)
    here, there = first.new_process(), second.new_process()
    assert here != there
    first.invoke(here, Put("k", 1), 10)
    second.invoke(there, Get("k"), 20)
    first.ok(here, Put("k", 1), 20)
    second.ok(there, Get("k", 1), 30)
    put, get = calls_of(merge([first.events, second.events]))
    assert not put.precedes(get), "equal times of two clocks do not order two calls"


def test_contradictory_events_are_refused() -> None:
    events = recorded().events
    with pytest.raises(HistoryError, match="no operation under way"):
        calls_of(events[2:])
    with pytest.raises(HistoryError, match="already has an operation"):
        calls_of([events[0], events[0]])
