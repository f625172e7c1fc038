"""The checker of watches finds planted violations."""

import pytest

from nokv.proto.ids import ts_of
from nokv.testing.checkers.history import Call
from nokv.testing.checkers.operations import Follow, GetAfterStart, SeenChange, SeenCommit, WriteTogether
from nokv.testing.checkers.watch import check_watches
from tests.testing.checkers.making import call, in_sequence

pytestmark = pytest.mark.slow


def put(number: int, *keys: str) -> WriteTogether:
    return WriteTogether(number, keys)


def seen(ts: int, number: int, *keys: str) -> SeenCommit:
    return SeenCommit(ts, tuple(SeenChange("put", key, number) for key in keys))


def expired(ts: int, key: str) -> SeenCommit:
    return SeenCommit(ts, (SeenChange("expire", key),))


def follow(since: int, until: int, *commits: SeenCommit, watcher: int = 1) -> Follow:
    return Follow(watcher, since, until, commits)


START = follow(1, 2)
SHORT = WriteTogether(1, ("a",), ttl_ms=5)
COMMITTED, EXPIRED = ts_of(10) + 1, ts_of(15)
TWO_PUTS = [START, put(1, "a"), put(2, "a"), follow(2, 9, seen(5, 1, "a"), seen(6, 2, "a"))]

PLANTED: dict[str, list[Call]] = {
    "missing change": in_sequence([START, put(1, "a"), follow(2, 9)]),
    "repeated change": in_sequence([START, put(1, "a"), follow(2, 9, seen(5, 1, "a"), seen(6, 1, "a"))]),
    "change out of order": in_sequence(
        [START, put(1, "a"), put(2, "a"), follow(2, 9, seen(6, 1, "a"), seen(5, 2, "a"))]
    ),
    "incomplete transaction": in_sequence([START, put(1, "a", "b"), follow(2, 9, seen(5, 1, "a"))]),
    "change without a commit": [
        call(START, 0, 1),
        call(put(1, "a"), 2, 3, failed=True),
        call(follow(2, 9, seen(5, 1, "a")), 4, 5),
    ],
    "watches differ": [
        call(START, 0, 1),
        call(put(1, "a"), 2),
        call(follow(2, 9, seen(5, 1, "a")), 4, 5),
        call(follow(2, 9, watcher=2), 6, 7),
    ],
    "change before the start of a watch": in_sequence([*TWO_PUTS, GetAfterStart("a", "watch", 6, 1)]),
    "missing expiry": in_sequence([START, SHORT, follow(2, ts_of(20), seen(COMMITTED, 1, "a"))]),
    "unexpected expiry": in_sequence(
        [START, SHORT, follow(2, ts_of(12), seen(COMMITTED, 1, "a"), expired(ts_of(11), "a"))]
    ),
}

FINE: dict[str, list[Call]] = {
    "nothing": [],
    "a change after the start of a watch": in_sequence([*TWO_PUTS, GetAfterStart("a", "watch", 5, 1)]),
    "two watchers that begin at different times": in_sequence(
        [START, put(1, "a"), follow(2, 9, seen(5, 1, "a")), follow(7, 9, watcher=2)]
    ),
    "a write of unknown outcome": [call(START, 0, 1), call(put(1, "a"), 2), call(follow(2, 9), 4, 5)],
    "an expiry at its time": in_sequence(
        [START, SHORT, follow(2, ts_of(20), seen(COMMITTED, 1, "a"), expired(EXPIRED, "a"))]
    ),
    "a value that was replaced before it expired": in_sequence(
        [START, SHORT, put(2, "a"), follow(2, ts_of(20), seen(COMMITTED, 1, "a"), seen(EXPIRED - 1, 2, "a"))]
    ),
    "the expiry of a value from before the watch": in_sequence([follow(2, 9, expired(5, "a"))]),
}


@pytest.mark.parametrize("name", PLANTED)
def test_each_anomaly_is_reported_with_its_name(name: str) -> None:
    assert name in {anomaly.name for anomaly in check_watches(PLANTED[name])}


def test_a_delete_that_no_watcher_has_seen_is_reported_if_the_key_had_a_value() -> None:
    moving = WriteTogether(2, ("b",), deletes=("a",))
    calls = in_sequence([START, put(1, "a"), moving, follow(2, 9, seen(5, 1, "a"), seen(6, 2, "b"))])
    assert [anomaly.name for anomaly in check_watches(calls)] == ["incomplete transaction"]
    assert check_watches(in_sequence([START, moving, follow(2, 9, seen(6, 2, "b"))])) == []


@pytest.mark.parametrize("name", FINE)
def test_valid_histories_are_not_reported(name: str) -> None:
    assert check_watches(FINE[name]) == []
