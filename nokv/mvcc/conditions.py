"""Checks the conditions of a commit in its log entry: a key has a given value or none, or a range is empty.

Conditions save a round trip: a client guesses the state of its keys instead of reading them, and the commit fails if
the guess is wrong.

- A condition is checked against the state at the commit. Changes since start_ts do not matter.
- The commit timestamp must be above the versions that satisfy the conditions, just as an update commits above the
  version that it changes.
- The request is refused if a checked key is locked by a transaction that may commit before the request, or in the same
  *step*. A step is the interval between two timestamps of the oracle (proto.ids.TS_STEP).
"""

from collections.abc import Sequence
from typing import Final

from nokv.mvcc.key_state import KeyState, locked_error, seek_commit, value_at
from nokv.mvcc.reader import blocks
from nokv.mvcc.records import NO_TS, decode_lock
from nokv.mvcc.scan import Skips, versions_up
from nokv.proto.errors import KeyIsLocked, ReadConflict
from nokv.proto.ids import LATEST, Ts, end_of_step
from nokv.proto.kv import Condition
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import decode_key, encode_bounds, encode_key

VISITED_MAX: Final = 128
"""Maximum number of records that one commit reads to check its ranges.

The limit decides whether a commit is refused, so replicas of all versions must agree on it.
"""

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
_Outcome = Ts | ReadConflict | KeyIsLocked


def check_conditions(
    reader: Reader, conditions: Sequence[Condition], states: Sequence[KeyState], start_ts: Ts, commit_ts: Ts
) -> _Outcome:
    """Return the timestamp of the newest version that the conditions depend on (0 if none), or the first refusal.

    A range with more than VISITED_MAX records counts as not empty. The client then reads the range itself.

    `states` has the keys that the commit has already read. This saves reads, because most conditions concern keys that
    the commit writes.
    """
    newest_ts = NO_TS
    visited = 0
    known = {state.key: state for state in states if state.lock is None}
    for condition in conditions:
        if condition.end is None:
            found = _check_key(reader, condition, known.get(condition.key), start_ts, commit_ts)
        else:
            found, visited = _check_range(reader, condition.key, condition.end, start_ts, commit_ts, visited)
        if not isinstance(found, int):
            return found
        newest_ts = max(newest_ts, found)
    return newest_ts


def has_no_records(reader: Reader, low: bytes, high: bytes) -> bool:
    """Whether no encoded key from `low` up to `high` has a lock or a commit. This takes two seeks."""
    for family in (_LOCK, _WRITE):
        if (first := reader.seek_key(family, low)) is not None and (not high or first < high):
            return False
    return True


def _check_key(reader: Reader, condition: Condition, state: KeyState | None, start_ts: Ts, commit_ts: Ts) -> _Outcome:
    """Check the condition on one key. The caller passes `state` if it has already read the key and found no lock."""
    key = condition.key
    if state is not None:
        encoded = state.encoded
        commit = state.newest
    else:
        raw = reader.get(_LOCK, encoded := encode_key(key))
        if raw is not None and blocks(lock := decode_lock(raw), key, end_of_step(commit_ts)):
            return locked_error(key, lock)
        commit = seek_commit(reader, encoded, LATEST)
    version_ts, value, expire_ms = value_at(reader, encoded, commit, commit_ts)
    return version_ts if condition.holds_for(value, expire_ms) else ReadConflict(key, start_ts, version_ts)


def _check_range(
    reader: Reader, start: bytes, end: bytes, start_ts: Ts, commit_ts: Ts, visited: int
) -> tuple[_Outcome, int]:
    """Check that a range is empty.

    `visited` counts the records that were read for earlier ranges. Returns the outcome and the new count.
    """
    newest_ts = NO_TS
    (low, high) = encode_bounds(start, end)
    if has_no_records(reader, low, high):
        return newest_ts, visited
    for encoded, raw in reader.scan(_LOCK, low, high):
        key = decode_key(encoded)
        lock = decode_lock(raw)
        if blocks(lock, key, end_of_step(commit_ts)):
            return locked_error(key, lock), visited
        if (visited := visited + 1) > VISITED_MAX:
            return ReadConflict(start, start_ts), visited
    for encoded, commit, cost in versions_up(reader, low, high, Skips(None, LATEST, empty_since=LATEST)):
        version_ts, value, _ = value_at(reader, encoded, commit, commit_ts)
        newest_ts = max(newest_ts, version_ts)
        visited = visited + cost
        if value is not None or visited > VISITED_MAX:
            return ReadConflict(start, start_ts, version_ts), visited
    return newest_ts, visited
