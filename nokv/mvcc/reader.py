"""Reads of single keys at a timestamp. A read sees the newest change committed at or below its timestamp, and stops at
a lock whose transaction may still commit at or below this timestamp (Percolator, section 2.2). With these two rules
for reads, transactions have snapshot isolation.

A get costs one lock lookup, one seek and at most two more engine calls, however long the key's history is.

Values that expire: a version has `expire_ms`, physical milliseconds of the oracle, fixed at commit. A read at `ts` sees
the version while physical_ms(ts) < expire_ms. So all replicas return the same result, whatever their clocks say.

A read at LATEST has no timestamp to compare with, and the leader knows no reliable one: its last timestamp from the
oracle may be old, and its own clock may be wrong. So a read at LATEST returns even an expired value, with its expiry.
The client then requests a timestamp from the oracle. If the value has expired by that timestamp, the client reads the
key again at that timestamp (nokv.client). Only reads of keys that expire have this additional cost.
"""

from collections.abc import Sequence
from typing import Final

from nokv.mvcc.key_state import locked_error, value_at
from nokv.mvcc.records import NO_TS, LockRecord, WriteKind, decode_lock, permanent_short_value
from nokv.proto.errors import KeyIsLocked, LimitExceeded
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import BatchGetReply, GetReply
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import ABOVE_ALL_KEYS, TS_BYTES, decode_key, decode_ts, encode_key, encode_ts

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
KEYS_PER_GAP: Final = 128
"""After a key without a value, `batch_get` may look how far the *gap* without any records reaches, once for this many
keys. The new keys of a large insert are often adjacent, and then need no search (`python -m ops.bench.bulk`)."""


_ABSENT: Final = GetReply(None, NO_TS, 0, NO_TS)


def get(reader: Reader, key: bytes, ts: Ts, read_at: bytes = b"") -> GetReply | KeyIsLocked:
    """The value of `key` at `ts`. LATEST means the newest committed value. A caller with many keys passes
    `encode_ts(ts)` as `read_at`."""
    encoded = encode_key(key)
    passed_ts = NO_TS
    raw_lock = reader.get(_LOCK, encoded)
    if raw_lock is not None:
        lock = decode_lock(raw_lock)
        if blocks(lock, key, ts):
            return locked_error(key, lock)
        if ts == LATEST and lock.kind is not WriteKind.LOCK:
            passed_ts = lock.start_ts
    # `seek_commit` and the usual case of `value_at` are inlined for speed (benchmark `get-many`).
    commit = reader.seek(_WRITE, encoded if ts == LATEST else encoded + (read_at or encode_ts(ts)))
    if commit is None or not commit[0].startswith(encoded):
        return GetReply(None, NO_TS, 0, passed_ts) if passed_ts else _ABSENT
    if (value := permanent_short_value(commit[1])) is not None:
        return GetReply(value, decode_ts(commit[0]), 0, passed_ts)
    commit_ts, value, expire_ms = value_at(reader, encoded, commit, ts)
    return GetReply(None, NO_TS, 0, passed_ts) if value is None else GetReply(value, commit_ts, expire_ms, passed_ts)


def batch_get(
    reader: Reader, keys: Sequence[bytes], ts: Ts, *, bytes_max: int
) -> BatchGetReply | KeyIsLocked | LimitExceeded:
    """Values of `keys` at `ts`, in the same order. The first blocking lock refuses the whole request.

    Returns LimitExceeded if the values of several keys together are longer than `bytes_max`.
    """
    values: list[bytes | None] = [None] * len(keys)
    expires = [0] * len(keys)
    passed = [NO_TS] * len(keys)
    read_at = encode_ts(ts)
    size = 0
    gap_start = gap_end = b""
    gaps_left = len(keys) // KEYS_PER_GAP
    for at, key in enumerate(keys):
        if gap_end and gap_start <= key < gap_end:
            continue
        answer = get(reader, key, ts, read_at)
        if not isinstance(answer, GetReply):
            return answer
        if gaps_left and answer.value is None:
            gaps_left -= 1
            gap_start, gap_end = _gap_from(reader, key)
        if answer is _ABSENT:
            continue
        values[at] = answer.value
        expires[at] = answer.expire_ms
        passed[at] = answer.passed_ts
        size += len(answer.value or b"")
        if size > bytes_max and len(keys) > 1:
            return LimitExceeded("batch_get_bytes_max", bytes_max, size)
    return BatchGetReply(
        tuple(values), tuple(expires) if ts != LATEST or any(expires) else (), tuple(passed) if any(passed) else ()
    )


def _gap_from(reader: Reader, key: bytes) -> tuple[bytes, bytes]:
    """The range from `key` up to the next key with a commit or a lock. It is empty if `key` has one."""
    encoded = encode_key(key)
    commit = reader.seek(_WRITE, encoded)
    lock = reader.seek(_LOCK, encoded)
    ends = [decode_key(near) for near in (commit and commit[0][:-TS_BYTES], lock and lock[0]) if near]
    return key, min(ends, default=ABOVE_ALL_KEYS)


def blocks(lock: LockRecord, key: bytes, ts: Ts) -> bool:
    """Whether a read of `key` at `ts` must wait until the lock's transaction is decided.

    A lock does not block the read in three cases: its kind is LOCK, which changes no value; its start_ts is above `ts`;
    or its transaction can only commit above `ts`. At LATEST, the lock on a transaction's own primary does not block
    either: the transaction commits by committing the primary, so it has not committed yet. But a lock on another key
    may belong to a transaction that has already committed.
    """
    if lock.kind is WriteKind.LOCK or lock.start_ts > ts or lock.min_commit_ts > ts:
        return False
    return not (ts == LATEST and lock.primary == key)
