"""The checkers of tables, queues and locks find and name planted anomalies, and accept what faults explain."""

import pytest
from msgspec.structs import replace

from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import (
    CheckTable,
    CountJobs,
    DeleteRow,
    FindRows,
    FinishJob,
    PutJob,
    ReadTokens,
    Row,
    TakeJob,
    UseLock,
    WriteRow,
)
from ops.cluster_tests.checks.locks import check_locks
from ops.cluster_tests.checks.queues import check_queue
from ops.cluster_tests.checks.tables import check_table
from tests.testing.checkers.making import call, in_sequence

pytestmark = pytest.mark.slow

Cases = dict[str, tuple[str | None, list[Call]]]

A1, A2 = Row("a", 1, "e1", "c1", "t1"), Row("a", 2, "e2", "c2", "t1")
B3, B4 = Row("b", 3, "e3", "c1", "t1"), Row("b", 4, "e1", "c1", "t1")
WRONG = "not linearizable"


def put(row: Row, refused_by: str = "") -> WriteRow:
    return WriteRow("put", row, refused_by=refused_by)


def in_c1(*rows: Row, limit: int = 0, reverse: bool = False) -> FindRows:
    return FindRows("city", "c1", reverse, limit, rows)


TABLE_CASES: Cases = {
    "a record moves to another city": (None, in_sequence([put(A1), in_c1(A1), put(A2), in_c1()])),
    "missing entry": (WRONG, in_sequence([put(A1), in_c1()])),
    "outdated record": (WRONG, in_sequence([put(A1), put(A2), in_c1(A1)])),
    "stale entry": ("wrong selection", in_sequence([put(A1), put(A2), in_c1(A2)])),
    "wrong order": ("wrong selection", in_sequence([put(A1), put(B3), in_c1(B3, A1)])),
    "a page ends early": (None, in_sequence([put(A1), put(B3), in_c1(A1, limit=1), in_c1(B3, limit=1, reverse=True)])),
    "a page skips a record": (WRONG, in_sequence([put(A1), put(B3), in_c1(B3, limit=1)])),
    "a short page lacks a record": (WRONG, in_sequence([put(A1), put(B3), in_c1(A1, limit=2)])),
    "late write of unknown outcome": (None, [call(put(A1), 0), call(in_c1(), 1, 2), call(in_c1(A1), 3, 4)]),
    "an unknown write hides a record": (None, [call(put(A1), 0, 1), call(put(A2), 2), call(in_c1(), 3, 4)]),
    "a record disappears after it was found": (WRONG, [call(put(A1), 0), call(in_c1(A1), 1, 2), call(in_c1(), 3, 4)]),
    "record of a failed write": ("unknown record", [call(put(A1), 0, 1, failed=True), call(in_c1(A1), 2, 3)]),
    "an email is taken twice": (WRONG, in_sequence([put(A1), put(B4)])),
    "an email is taken twice at once": (
        "not unique",
        [call(put(A1), 0, 2), call(put(B4), 1, 3), call(in_c1(A1, B4), 4, 5)],
    ),
    "an email is refused until it is free": (None, in_sequence([put(A1), put(B4, "a"), put(A2), put(B4)])),
    "a free email is refused": (WRONG, in_sequence([put(A1), put(A2), put(B4, "a")])),
    "an insert is refused": (None, in_sequence([put(A1), WriteRow("insert", A2, refused_by="a"), in_c1(A1)])),
    "an insert replaces a record": (WRONG, in_sequence([put(A1), WriteRow("insert", A2)])),
    "lost update": (WRONG, [call(WriteRow("update", A1), 0, 2), call(WriteRow("update", A2), 1, 3)]),
    "a record is deleted": (None, in_sequence([put(A1), DeleteRow("a", True), DeleteRow("a"), in_c1()])),
    "a record is deleted twice": (
        WRONG,
        [call(put(A1), 0, 1), call(DeleteRow("a", True), 2, 4), call(DeleteRow("a", True), 3, 5)],
    ),
    "the check finds a difference": ("index differs", in_sequence([CheckTable(("stale",))])),
}

PUT, TAKE, AGAIN, COUNT = PutJob(1), TakeJob(1, 1), TakeJob(1, 2), FinishJob(1, is_counted=True)
COUNT_AGAIN = FinishJob(1, 2, is_counted=True)
NEVER, ONCE = CountJobs(), CountJobs(((1, 1),))

QUEUE_CASES: Cases = {
    "the second attempt finishes": (None, in_sequence([PUT, TAKE, AGAIN, COUNT_AGAIN, TakeJob(), ONCE])),
    "done twice without a transaction": (None, in_sequence([PUT, TAKE, FinishJob(1), AGAIN, FinishJob(1), NEVER])),
    "a put of unknown outcome is lost": (None, [call(PUT, 0), call(NEVER, 1, 2)]),
    "never taken": ("lost job", in_sequence([PUT, NEVER])),
    "not taken again": ("lost job", [*in_sequence([PUT, TAKE]), call(COUNT, 4), call(NEVER, 5, 6)]),
    "a finish of unknown outcome counts": (None, [*in_sequence([PUT, TAKE]), call(COUNT, 4), call(ONCE, 5, 6)]),
    "job of a failed put": ("unknown job", [call(PUT, 0, 1, failed=True), call(TAKE, 2, 3)]),
    "two workers get one attempt": ("claimed twice", in_sequence([PUT, TAKE, TAKE])),
    "a finished job returns": ("taken after finish", in_sequence([PUT, TAKE, COUNT, AGAIN])),
    "counted twice": ("finished twice", in_sequence([PUT, TAKE, COUNT, CountJobs(((1, 2),))])),
    "two transactions finish": ("finished twice", in_sequence([PUT, TAKE, COUNT, COUNT, ONCE])),
    "the first worker finishes late": ("finished without the claim", in_sequence([PUT, TAKE, AGAIN, COUNT, ONCE])),
    "finished without its writes": ("wrong count", in_sequence([PUT, TAKE, COUNT, NEVER])),
}

TAKE_1, WRITE_1, FREE_1 = (UseLock("x", name, 1) for name in ("acquire", "write", "release"))
TAKE_2, WRITE_2 = UseLock("x", "acquire", 2), UseLock("x", "write", 2)

LOCK_CASES: Cases = {
    "one after the other": (None, in_sequence([TAKE_1, WRITE_1, FREE_1, TAKE_2, WRITE_2, ReadTokens("x", (1, 2))])),
    "a lease expires": (None, [*in_sequence([TAKE_1, TAKE_2]), call(WRITE_1, 4, 5, failed=True)]),
    "locks are judged alone": (None, in_sequence([TAKE_2, UseLock("y", "acquire", 1)])),
    "lower token": ("token falls", in_sequence([TAKE_2, TAKE_1])),
    "same token": ("token repeated", in_sequence([TAKE_1, FREE_1, TAKE_1])),
    "release after the next acquisition": ("two holders", in_sequence([TAKE_1, TAKE_2, FREE_1])),
    "write during the next acquisition": (None, [call(TAKE_1, 0, 1), call(WRITE_1, 2, 6), call(TAKE_2, 3, 4)]),
    "commit after the next acquisition": (
        "two holders",
        [call(TAKE_1, 0, 1), replace(call(WRITE_1, 2, 6), commit_from=5), call(TAKE_2, 3, 4)],
    ),
    "late write of unknown outcome": (
        "guarded writes out of order",
        [call(WRITE_1, 0), call(WRITE_2, 1, 2), call(ReadTokens("x", (2, 1)), 3, 4)],
    ),
    "lost write": ("guarded write lost or repeated", in_sequence([TAKE_1, WRITE_1, ReadTokens("x")])),
    "write of a failed transaction": (
        "guarded write lost or repeated",
        [call(WRITE_1, 0, 1, failed=True), call(ReadTokens("x", (1,)), 2, 3)],
    ),
}


@pytest.mark.parametrize(("name", "calls"), TABLE_CASES.values(), ids=TABLE_CASES)
def test_an_anomaly_of_a_table_is_found_and_named(name: str | None, calls: list[Call]) -> None:
    assert [one.name for one in check_table(calls)] == ([name] if name else [])


@pytest.mark.parametrize(("name", "calls"), QUEUE_CASES.values(), ids=QUEUE_CASES)
def test_an_anomaly_of_a_queue_is_found_and_named(name: str | None, calls: list[Call]) -> None:
    assert [one.name for one in check_queue(calls)] == ([name] if name else [])


@pytest.mark.parametrize(("name", "calls"), LOCK_CASES.values(), ids=LOCK_CASES)
def test_an_anomaly_of_a_lock_is_found_and_named(name: str | None, calls: list[Call]) -> None:
    assert [one.name for one in check_locks(calls)] == ([name] if name else [])
