"""Predicts what garbage collection (gc.py) would remove, so that collection runs only where it has an effect.

Nothing here writes, and no result of a log entry depends on this module.

The *due timestamp* of a key is the lowest safe point at which `gc` removes one of its records. A key that has only a
value without an expiry is NEVER due. All keys are encoded keys.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from nokv.mvcc.records import decode_commit, is_deletion, is_lock, is_permanent_put, is_rollback
from nokv.proto.ids import LATEST, Ts, ts_of
from nokv.storage.engine import SCAN_COST_BYTES, ColumnFamily, Reader
from nokv.storage.expiry import expiry_of
from nokv.storage.keys import TS_BYTES, after_versions, decode_ts, encode_ts

NEVER: Final = LATEST
RUN_KEYS_MIN: Final = 16
"""Minimum number of adjacent deleted keys that are collected together. Fewer keys are collected one by one."""
VERSIONS_READ_MAX: Final = 6
"""Number of versions of a key that are read one by one before a seek skips to the oldest ones."""

_WRITE: Final = ColumnFamily.WRITE
_DEFAULT: Final = ColumnFamily.DEFAULT
_Record = tuple[bytes, bytes]
_END: Final = (b"", b"")


def due_after_write(cf: ColumnFamily, stored: bytes, raw: bytes, is_first: bool) -> Ts:
    """The earliest safe point at which a new record can cause garbage in its key.

    The result is a lower bound, and holds in whichever order the key's records are written.

    `is_first` says that the key had no commit record before.
    """
    if len(stored) <= TS_BYTES:
        return NEVER  # The key is malformed. An engine stores any key, and only a read reports the damage.
    if cf is not _WRITE:
        return Ts(decode_ts(stored) + 1) if is_rollback(raw) else NEVER
    return _due_alone(stored, raw) if is_first else decode_ts(stored)


def due_of(reader: Reader, key: bytes) -> Ts:
    """The lowest safe point at which `gc` removes a record of this key. Only the oldest records are read."""
    oldest = list(islice(reader.scan(_WRITE, key, after_versions(key), reverse=True), 2))
    return _with_rollbacks(reader, key, oldest, _due_of_commits(oldest))


def survey(reader: Reader, low: bytes, high: bytes, keys_max: int) -> tuple[dict[bytes, Ts], bytes]:
    """Read the first keys with low <= key < high (b"": unbounded). Returns the due timestamps other than NEVER, and the
    end of the range that was read."""
    found: dict[bytes, Ts] = {}
    commits = reader.scan(_WRITE, low, high)
    record = next(commits, _END)
    txn_key = _next_txn_key(reader, low, high)
    while record[0] or txn_key:
        key = record[0][:-TS_BYTES]
        if txn_key and (not key or txn_key < key):
            key = txn_key
        if keys_max <= 0:
            return found, key
        keys_max -= 1
        oldest: list[_Record] = []
        while record[0].startswith(key) and len(oldest) < VERSIONS_READ_MAX:
            oldest.insert(0, record)
            record = next(commits, _END)
        if len(oldest) == VERSIONS_READ_MAX:
            due = due_of(reader, key)
            keys_max = keys_max - VERSIONS_READ_MAX
            commits = reader.scan(_WRITE, after_versions(key), high)
            record = next(commits, _END)
        else:
            due = _due_of_commits(oldest)
            if txn_key == key:
                due = _with_rollbacks(reader, key, oldest, due)
        if txn_key == key:
            txn_key = _next_txn_key(reader, after_versions(key), high)
        if due < NEVER:
            found[key] = due
    return found, high


def dead_run(
    reader: Reader, low: bytes, high: bytes, safe_point: Ts, keys_max: int, records_max: int
) -> tuple[list[bytes], list[_Record]]:
    """Find the *run* of adjacent keys at the start of a range whose commit records are all garbage.

    Returns the keys and their commit records.

    A key belongs to the run if its newest commit is below the safe point, and if that commit is either a deletion or a
    LOCK without older records.
    """
    keys = list[bytes]()
    records = list[_Record]()
    oldest = encode_ts(safe_point)
    key = b""
    first = 0
    is_deleted = False
    for number, record in enumerate(reader.scan(_WRITE, low, high)):
        stored, raw = record
        if stored[:-TS_BYTES] != key:
            key = stored[:-TS_BYTES]
            first = number
            is_deleted = is_deletion(raw)
            if len(keys) >= keys_max or stored[-TS_BYTES:] <= oldest or not (is_deleted or is_lock(raw)):
                break  # newer timestamps sort first
            keys.append(key)
        if number >= records_max or not (is_deleted or number == first):
            return keys[:-1], records[:first]
        records.append(record)
    return keys, records


def portion(reader: Reader, key: bytes, safe_point: Ts, records_max: int) -> tuple[Ts, int]:
    """Limit the collection of one key to about `records_max` records.

    Returns the highest timestamp up to `safe_point` at which `gc` stays within this limit, and the approximate number
    of records that `gc` removes at that timestamp.
    """
    end = after_versions(key)
    commits = list(islice(reader.scan(_WRITE, key + encode_ts(safe_point), end, reverse=True), records_max + 2))
    if len(commits) > records_max + 1:
        commits.pop()
        safe_point = decode_ts(commits[-1][0])
    txn_records = 0
    stored = reader.seek_key(_DEFAULT, key + encode_ts(safe_point))
    while stored is not None and stored < end:
        txn_records += 1
        # Each commit has at most one long value. So above this count, most records are short rollback records, and the
        # scan below can afford to read their values.
        if txn_records > len(commits) + records_max:
            last = next(islice(reader.scan(_DEFAULT, key, end, reverse=True), records_max, None))
            return decode_ts(last[0]), records_max
        stored = reader.seek_key(_DEFAULT, stored + b"\0")
    return safe_point, max(len(commits) - 1, txn_records - 1, 1)


def obsolete_bytes(reader: Reader, low: bytes, high: bytes, safe_point: Ts, cost_max: int) -> Iterator[int]:
    """The bytes of the versions with low <= key < high that `gc` would remove, in portions.

    Each portion costs about `cost_max` units, where a record and SCAN_COST_BYTES obsolete bytes each count as one unit.
    The engine may change between two portions.
    """
    replaced = b""  # the key whose further versions are invisible at the safe point

    def next_portion(start: bytes) -> tuple[int, bytes | None]:
        nonlocal replaced
        found = cost = 0
        for stored, raw in reader.scan(_WRITE, start, high):
            if cost + found // SCAN_COST_BYTES >= cost_max:
                return found, stored
            cost += 1
            if decode_ts(stored) >= safe_point:
                continue
            key = stored[:-TS_BYTES]
            record = decode_commit(raw)
            if key == replaced or not record.has_value_at(safe_point):
                found += len(stored) + len(raw)
                if record.has_txn_record:
                    found += len(stored) + len(reader.get(_DEFAULT, key + encode_ts(record.start_ts)) or b"")
            if not is_lock(raw):
                replaced = key
        return found, None

    resume: bytes | None = low
    while resume is not None:
        size_bytes, resume = next_portion(resume)
        yield size_bytes


def _due_alone(stored: bytes, raw: bytes) -> Ts:
    """The safe point from which a commit record is garbage even if no newer version replaces it."""
    if is_permanent_put(raw):
        return NEVER
    expire_ms = expiry_of(raw)
    return Ts(min(max(decode_ts(stored) + 1, ts_of(expire_ms) if expire_ms else 0), NEVER))


def _due_of_commits(oldest: list[_Record]) -> Ts:
    """The earliest due timestamp among the commit records of a key.

    `oldest` lists the records from old to new. Only the first two matter, because no later record is due earlier.
    """
    due = _due_alone(oldest[0][0], oldest[0][1]) if oldest else NEVER
    if len(oldest) < 2:
        return due
    stored, raw = oldest[1]
    return min(due, Ts(decode_ts(stored) + is_lock(raw)))


def _with_rollbacks(reader: Reader, key: bytes, commits: list[_Record], due: Ts) -> Ts:
    """Lower `due` to the safe point at which the key's oldest rollback record becomes garbage.

    If the key has no rollback record, the long values of `commits` are not read.
    """
    low = key + encode_ts(Ts(due - 1))
    end = after_versions(key)
    stored = reader.seek_key(_DEFAULT, low)
    while stored is not None and stored < end:
        if decode_ts(stored) not in [decode_commit(raw).start_ts for _stored, raw in commits]:
            for oldest, raw in reader.scan(_DEFAULT, low, end, reverse=True):
                if is_rollback(raw):
                    return Ts(decode_ts(oldest) + 1)
            break
        stored = reader.seek_key(_DEFAULT, stored + b"\0")
    return due


def _next_txn_key(reader: Reader, low: bytes, high: bytes) -> bytes:
    stored = reader.seek_key(_DEFAULT, low)
    return b"" if stored is None or (high and stored >= high) else stored[:-TS_BYTES]
