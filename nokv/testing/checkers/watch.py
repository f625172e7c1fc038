"""Checks watches: each committed change is returned exactly once, in the order of the commits, and together with the
other changes of its transaction; and each value that expires is reported at its time.

- All watchers must have seen the same commits in the time that both have watched. So a change that one watcher has
  missed is found even if the writer does not know whether it was committed.
- A write that was acknowledged between the first and the last operation of a watcher must be among its changes. A
  failed write must never appear. A write's deletes must appear if the watcher knows that the keys had
  values.
- The expiry of a value follows from its commit timestamp. The watch must report the expiry at exactly that time, unless
  the key was written again first.
- A get that follows the start of a watch must see every change up to the position at which the watch has started.

A watcher that has lost its position, for example to garbage collection, continues under a new id, and is checked as a
separate watcher.
"""

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from itertools import pairwise

from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import Follow, GetAfterStart, SeenChange, SeenCommit, WriteTogether

Writes = dict[int, tuple[Call, WriteTogether]]
"""The writes of a history by their numbers."""


def check_watches(calls: Iterable[Call]) -> list[Anomaly]:
    """Return all violations in what watchers have seen."""
    writes: Writes = {}
    watchers: dict[int, list[tuple[Call, Follow]]] = {}
    gets: list[GetAfterStart] = []
    for call in calls:
        match call.operation:
            case WriteTogether() as write:
                writes[write.number] = call, write
            case Follow() as follow if call.told:
                watchers.setdefault(follow.watcher, []).append((call, follow))
            case GetAfterStart() as get if call.told:
                gets.append(get)
            case _:
                pass
    everything = {
        commit.ts: commit for follows in watchers.values() for _call, follow in follows for commit in follow.commits
    }
    found = [Anomaly(name, proof) for name, proof in _gaps(gets, everything.values())]
    for watcher, follows in watchers.items():
        seen = [commit for _call, follow in follows for commit in follow.commits]
        first = follows[0][1].since
        last = follows[-1][1].until
        expected = [everything[ts] for ts in sorted(everything) if first < ts <= last]
        problems = [
            *_order(seen, first, last),
            *_differences(seen, expected),
            *_transactions(seen, writes),
            *_missing_deletes(seen, writes),
            *_missing(seen, writes, follows[0][0], follows[-1][0]),
            *_expiries(seen, writes, last),
        ]
        found += (Anomaly(name, f"watcher {watcher}, {first} to {last}: {proof}") for name, proof in problems)
    return found


Problems = Iterable[tuple[str, str]]


def _gaps(gets: Sequence[GetAfterStart], commits: Iterable[SeenCommit]) -> Problems:
    """Find changes that a get has not seen, although they lie at or below the start position of the preceding watch. A
    program would miss such a change, because the watch does not return it either."""
    by_key: dict[str, list[tuple[int, int | None]]] = {}
    for commit in sorted(commits, key=lambda commit: commit.ts):
        for change in commit.changes:
            by_key.setdefault(change.key, []).append((commit.ts, change.number))
    for get in gets:
        for (_ts, number), (next_ts, _number) in pairwise(by_key.get(get.key, ())):
            if number is not None and number == get.number and next_ts <= get.position:
                yield "change before the start of a watch", f"{get} lacks the change at {next_ts}"


def _order(seen: Sequence[SeenCommit], first: int, last: int) -> Problems:
    before = first
    for commit in seen:
        if not before < commit.ts <= last:
            yield "change out of order", f"{commit} after {before}"
        before = commit.ts


def _differences(seen: Sequence[SeenCommit], expected: Sequence[SeenCommit]) -> Problems:
    own = {commit.ts: commit for commit in seen}
    for commit in expected:
        if own.get(commit.ts) != commit:
            yield "watches differ", f"{own.get(commit.ts)} instead of {commit}, which another watcher has seen"


def _transactions(seen: Sequence[SeenCommit], writes: Writes) -> Problems:
    """Check that commits contain only complete transactions that may have committed, and each only once."""
    known: set[int] = set()
    for commit in seen:
        numbers = {change.number for change in commit.changes if change.number is not None}
        for number in sorted(numbers):
            if number not in writes or writes[number][0].outcome is Outcome.FAIL:
                yield "change without a commit", f"{commit} has {number}, which was not committed"
                continue
            if number in known:
                yield "repeated change", f"{commit} has {number} again"
            puts = {change.key for change in commit.changes if change.number == number}
            if puts != set(writes[number][1].puts):
                yield "incomplete transaction", f"{commit} has only a part of {writes[number][1]}"
        known |= numbers
        deleted = {change.key for change in commit.changes if change.kind == "delete"}
        allowed = {key for number in numbers if number in writes for key in writes[number][1].deletes}
        if not deleted <= allowed:
            yield "change without a commit", f"{commit} deletes keys that no transaction in it has deleted"


def _missing_deletes(seen: Sequence[SeenCommit], writes: Writes) -> Problems:
    """Check that the watcher has seen all deletes of each commit: afterwards, a deleted key must have no value in the
    watcher's view."""
    with_value: set[str] = set()
    for commit in seen:
        deleted: set[str] = set()
        for change in commit.changes:
            if change.kind == "put":
                with_value.add(change.key)
            else:
                with_value.discard(change.key)
            if change.number in writes:
                deleted.update(writes[change.number][1].deletes)
        for key in sorted(deleted & with_value):
            yield "incomplete transaction", f"{commit} lacks the delete of {key}"


def _missing(seen: Sequence[SeenCommit], writes: Writes, first: Call, last: Call) -> Problems:
    """A watcher must see all writes between the end of its first operation and the start of its last one."""
    known = {change.number for commit in seen for change in commit.changes}
    for number, (call, write) in writes.items():
        if call.outcome is Outcome.OK and first.precedes(call) and call.precedes(last) and number not in known:
            yield "missing change", f"{write} was acknowledged and never returned"


def _expiries(seen: Sequence[SeenCommit], writes: Writes, last: int) -> Problems:
    """Check that each expiry is reported at its exact time.

    The local `due` has the time at which each current value expires, or 0 for never. It lacks keys that were written
    before the watch began.
    """
    due: dict[str, int] = {}
    queue: list[tuple[int, str]] = []
    for commit in (*seen, SeenCommit(last + 1, ())):
        while queue and queue[0][0] < commit.ts:
            ts, key = heappop(queue)
            if due.get(key) == ts:
                del due[key]
                yield "missing expiry", f"{key} expired at {ts}, which is not reported before {commit}"
        for change in commit.changes:
            if change.kind == "expire" and due.get(change.key, commit.ts) != commit.ts:
                yield "unexpected expiry", f"{commit}: {change.key} expires at {due[change.key]}"
            due[change.key] = _expiry_of(change, commit, writes)
            if due[change.key]:
                heappush(queue, (due[change.key], change.key))


def _expiry_of(change: SeenChange, commit: SeenCommit, writes: Writes) -> int:
    written = writes.get(change.number or 0)
    if written is None or not written[1].ttl_ms:
        return 0
    return ts_of(physical_ms(Ts(commit.ts)) + written[1].ttl_ms)
