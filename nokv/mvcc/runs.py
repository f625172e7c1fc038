"""Checks and commits many keys in one pass. A *run* is the sorted list of the encoded keys of one request.

Key by key, a write needs four searches for each key. In a run, one search covers all keys up to the next stored record,
adjacent records are read by stepping, and the engine updates its derived data once (`python -m ops.bench.bulk`).

- Runs give the same replies and store the same bytes as the paths for single keys, which the replicas of older versions
  take (tests/server/mvcc/writes/test_runs.py).
- A check that finds anything unusual writes nothing, and leaves the decision to these paths.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from nokv.mvcc.key_state import StoredCommit, first_commit_above
from nokv.proto.ids import Ts
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import ABOVE_ALL_KEYS, decode_ts, encode_ts
from nokv.storage.sizes.buckets import cut_before_run

RUN_KEYS_MIN: Final = 32
"""With fewer keys, sorting them and building the lists costs more than it saves."""
STEPS_MAX: Final = 8
"""Number of records that are read one by one to reach the next key, before a search skips the remaining ones."""
SEARCHES: Final = 32
"""After steps have failed to reach a key, the keys are probably scattered. So this many keys are searched."""

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
_DEFAULT: Final = ColumnFamily.DEFAULT
_END: Final = (ABOVE_ALL_KEYS, b"")


class Run(NamedTuple):
    """Ascending encoded keys, and the first record of each in one column family: its lock, or its newest commit."""

    keys: Sequence[bytes]
    records: list[StoredCommit | None]
    is_adjacent: bool
    """Whether no other key is known to have a record between the first and the last key. False if in doubt."""


def read_run(reader: Reader, cf: ColumnFamily, keys: Sequence[bytes]) -> Run:
    """Read the first record of each key in LOCK or WRITE. REQUIRES: there is a key, and the keys ascend."""
    records: list[StoredCommit | None] = []
    steps: Iterator[tuple[bytes, bytes]] = reader.scan(cf, keys[0], b"")
    near = next(steps, _END)
    previous = keys[0]
    if near[0] > keys[-1] and not near[0].startswith(keys[-1]):  # no record lies among the keys, as in a load
        return Run(keys, [None] * len(keys), is_adjacent=True)

    is_adjacent = True
    searches = 0
    for key in keys:
        steps_left = 0 if searches else STEPS_MAX
        while near[0] < key and steps_left:
            if not near[0].startswith(previous):
                is_adjacent = False
            near = next(steps, _END)
            steps_left -= 1

        if near[0] < key:
            is_adjacent = False
            searches = (searches or SEARCHES) - 1
            if searches:
                near = reader.seek(cf, key) or _END
            else:
                steps = reader.scan(cf, key, b"")
                near = next(steps, _END)
        records.append(near if near[0].startswith(key) else None)
        previous = key
    return Run(keys, records, is_adjacent)


def has_any(reader: Reader, cf: ColumnFamily, keys: Sequence[bytes], suffix: bytes = b"") -> bool:
    """Whether one of some ascending keys, followed by `suffix`, has a record. No long value is read."""
    at = 0
    while at < len(keys):
        wanted = keys[at] + suffix
        near = reader.seek_key(cf, wanted)
        if near is None or near == wanted:
            return near is not None
        at = bisect_left(keys, near[: len(near) - len(suffix)], at + 1)
    return False


def free_run(
    reader: Reader, keys: Sequence[bytes], start_ts: Ts, commit_ts: Ts
) -> tuple[Run, dict[bytes, bool]] | None:
    """The newest commits of ascending keys, with the result of `key_state.committed_keys`. None if that is None."""
    started = encode_ts(start_ts)
    if has_any(reader, _LOCK, keys) or has_any(reader, _DEFAULT, keys, started):
        return None
    run = read_run(reader, _WRITE, keys)
    newer: dict[bytes, bool] = {}
    if not any(run.records):
        return run, newer
    for key, newest in zip(keys, run.records, strict=True):
        if newest is not None:
            is_newer = newer[key] = newest[0] < key + started  # newer timestamps sort first
            if is_newer and (decode_ts(newest[0]) >= commit_ts or first_commit_above(reader, key, start_ts)):
                return None
    return run, newer


def commit_run(engine: Engine, run: Run, commit_ts: Ts, records: Sequence[bytes]) -> None:
    """Give each key of a run in WRITE a commit record. REQUIRES: `commit_ts` is above the commits of all these keys."""
    committed = encode_ts(commit_ts)
    stored = [key + committed for key in run.keys]
    are_first = [newest is None for newest in run.records]
    if run.is_adjacent and all(are_first):
        cut_before_run(engine, run.keys[0])
    engine.add_commits(stored, records, are_first, is_adjacent=run.is_adjacent)
