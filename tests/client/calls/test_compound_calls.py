"""How the outcomes of several commits combine into the outcome of their call."""

import json
import pickle

import pytest

import nokv
from nokv.client.compound import PART_MAY_BE_DONE, CompoundCall, inner_write
from nokv.client.errors import Part
from nokv.testing import MemoryClient

LAST = Part(is_last=True)
BOOKKEEPING = Part(has_effect=False)


@pytest.fixture
def db():
    with MemoryClient() as client:
        yield client


def unanswered(db, *, commits):
    """The error of a commit without an answer."""
    with db.begin() as tx:
        if commits:
            tx.put(b"k", b"v")
    return nokv.CommitUnknownError("no answer", start_ts=tx.start_ts, primary=b"k", client=db)


def resolved(resolve, argument):
    try:
        return "nothing" if resolve(argument) is None else "all"
    except nokv.UsageError as error:
        assert "the remedy" in str(error)
        return "a part"


@pytest.mark.parametrize(
    ("has_applied", "parts", "expected"),
    [
        (False, [(Part(), False), (LAST, False)], "nothing"),
        (False, [(BOOKKEEPING, True), (LAST, False)], "nothing"),
        (False, [(Part(), True), (LAST, False)], "a part"),
        (True, [(LAST, False)], "a part"),
        (True, [(Part(), True)], "a part"),
        (True, [(LAST, True), (LAST, False)], "all"),
        (False, [(Part(), True), (LAST, True)], "all"),
    ],
)
def test_both_resolve_methods_describe_the_whole_call(db, has_applied, parts, expected):
    with pytest.raises(nokv.CommitUnknownError) as caught, CompoundCall(remedy="the remedy") as call:
        if has_applied:
            call.note_applied()
        for part, commits in parts:
            call.note_failure(error := unanswered(db, commits=commits), part)
        raise error

    error = pickle.loads(pickle.dumps(caught.value))
    assert resolved(db.resolve, error) == resolved(error.resolve, db) == expected


@pytest.mark.parametrize(("part", "outcome"), [(Part(), "unknown"), (BOOKKEEPING, "not_applied")])
def test_a_later_error_counts_an_unanswered_part_if_that_part_has_an_effect(db, part, outcome):
    with pytest.raises(nokv.BusyError) as caught, CompoundCall() as call:
        call.note_failure(unanswered(db, commits=True), part)
        raise nokv.BusyError("busy")

    assert caught.value.outcome == outcome


def test_the_fields_of_an_error_suit_json_logs_and_the_unpickling_by_older_versions(db):
    with pytest.raises(nokv.BusyError) as caught, CompoundCall(remedy="the remedy") as call:
        call.note_failure(unanswered(db, commits=True), LAST)
        raise nokv.BusyError("busy")

    fields = vars(caught.value)
    assert "the remedy" in json.dumps(fields, default=str)
    assert b"nokv" not in pickle.dumps(fields)


def test_a_commit_that_nobody_has_reported_does_not_stand_for_the_call(db):
    with pytest.raises(nokv.CommitUnknownError) as caught, CompoundCall(remedy="the remedy"):
        raise unanswered(db, commits=True)

    assert resolved(db.resolve, caught.value) == "a part"


@pytest.mark.parametrize("has_applied", [False, True])
def test_a_resumable_call_keeps_its_outcome_and_mentions_partial_work(has_applied):
    with pytest.raises(nokv.BusyError) as caught, CompoundCall(is_resumable=True) as call:
        if has_applied:
            call.note_applied()
        raise nokv.BusyError("busy")

    assert (caught.value.outcome, PART_MAY_BE_DONE in str(caught.value)) == ("not_applied", has_applied)


def test_an_inner_write_does_not_stand_for_the_write_of_the_program(db):
    with pytest.raises(nokv.TimeoutError) as caught, inner_write():
        raise unanswered(db, commits=True)

    assert (caught.value.outcome, db.resolve(caught.value)) == ("not_applied", None)
