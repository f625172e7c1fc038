"""Reads the state of a key that decides whether a transaction may write it: its lock, its newest commit, and the
records of the transaction itself. Prewrite, one-phase commit and atomic operations use the class `KeyState`.

Reading the state of a key needs a constant number of engine calls: three, and one more if the key has a commit above
start_ts. So the work of an applied command does not grow with the history of a key. Three facts make a constant number
of calls possible:

1. Commit records of a key are added in ascending order. So if a transaction found no commit above its start_ts, its own
   commit is the *first* above start_ts, and one seek finds it.
2. A write that was committed despite newer commits, such as a blind write, stores its commit_ts in a RAISED record at
   (key, start_ts), where one get finds it.
3. Rollback records are not among the commit records, so no reader steps over them. A committed LOCK names the
  newest PUT or DELETE beneath it (`last_change`), so a reader skips any number of consecutive LOCKs with one get.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from nokv.mvcc.records import (
    NO_TS,
    CommitRecord,
    LockRecord,
    TxnRecord,
    TxnRecordTag,
    WriteKind,
    decode_commit,
    decode_lock,
    decode_txn_record,
    is_deletion,
    is_lock,
    permanent_long_value_key,
    permanent_short_value,
)
from nokv.proto.errors import KeyIsLocked, WriteConflict
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import MutationOp
from nokv.storage.engine import ColumnFamily, InconsistentDataError, Reader
from nokv.storage.keys import TS_BYTES, decode_ts, encode_key, encode_ts

_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
_DEFAULT: Final = ColumnFamily.DEFAULT
_VALUE: Final = int(TxnRecordTag.VALUE)
_NO_VERSION: Final = (NO_TS, None, 0)
ROLLED_BACK: Final = Ts(0)
"""The outcome of a transaction that was rolled back on a key."""

StoredCommit = tuple[bytes, bytes]
"""The key and the bytes of a commit record, as the engine returns them. Most reads need not decode the record."""


@dataclass
class KeyState:
    """The state of one key for the transaction `start_ts`.

    `newest` is the newest commit of any kind, and `newest_ts` is its timestamp, or 0 if there is no commit. `outcome`
    is the outcome of the transaction on this key (see `outcome_of`). The outcome is None while the key has a lock of
    the transaction.
    """

    key: bytes
    encoded: bytes
    start_ts: Ts
    lock: LockRecord | None
    newest: StoredCommit | None
    newest_ts: Ts
    outcome: Ts | None

    @property
    def locked_by_self(self) -> bool:
        """Whether the lock is the transaction's own."""
        return self.lock is not None and self.lock.start_ts == self.start_ts

    @property
    def last_change(self) -> Ts:
        """The commit_ts of the key's newest PUT or DELETE, or 0. A new LOCK commit stores it as its `last_change`."""
        if self.newest is None:
            return NO_TS
        return decode_commit(self.newest[1]).last_change if is_lock(self.newest[1]) else self.newest_ts

    def has_value(self, reader: Reader, ts: Ts) -> bool:
        """Whether the newest version is a value that has not expired at `ts`."""
        return self.newest is not None and visible_version(reader, self.encoded, self.newest, ts) is not None

    def conflict(self, primary: bytes = b"") -> WriteConflict | None:
        """The refusal if the transaction was rolled back on this key, or if there is a commit above start_ts."""
        if self.outcome == ROLLED_BACK:
            return WriteConflict(self.key, primary, self.start_ts, self.start_ts, NO_TS)
        if self.newest is not None and self.newest_ts > self.start_ts:
            return WriteConflict(
                self.key, primary, self.start_ts, decode_commit(self.newest[1]).start_ts, self.newest_ts
            )
        return None


def read_key_state(reader: Reader, key: bytes, start_ts: Ts) -> KeyState:
    """The state of `key` for the transaction `start_ts`."""
    encoded = encode_key(key)
    raw_lock = reader.get(_LOCK, encoded)
    lock = None if raw_lock is None else decode_lock(raw_lock)
    found = reader.seek(_WRITE, encoded)
    newest = found if found is not None and found[0].startswith(encoded) else None
    newest_ts = NO_TS if newest is None else decode_ts(newest[0])
    is_undecided = lock is not None and lock.start_ts == start_ts
    outcome = None if is_undecided else outcome_of(reader, encoded, start_ts, newest_ts)
    return KeyState(key, encoded, start_ts, lock, newest, newest_ts, outcome)


def committed_keys(reader: Reader, keys: Sequence[bytes], start_ts: Ts, commit_ts: Ts) -> dict[bytes, bool] | None:
    """A quick check of the encoded keys of a write, which avoids `read_key_state`.

    The result has the keys that have any commit. A key maps to True if another transaction has committed it above
    start_ts.

    Returns None if the keys need the full check: a commit above start_ts is at or above `commit_ts`, or a key is
    locked, or a key has a record of this transaction.
    """
    started = encode_ts(start_ts)
    newer: dict[bytes, bool] = {}
    for key in keys:
        newest = reader.seek_key(_WRITE, key)
        own = key + started
        # Newer timestamps sort first. So the newest commit is above start_ts if its key sorts before (key, start_ts).
        if newest is not None and newest.startswith(key):
            is_newer = newer[key] = newest < own
            if is_newer and (decode_ts(newest) >= commit_ts or first_commit_above(reader, key, start_ts) is not None):
                return None
        if reader.get(_LOCK, key) is not None or reader.get(_DEFAULT, own) is not None:
            return None
    return newer


def read_lock(reader: Reader, key: bytes) -> KeyIsLocked | None:
    """The lock of a key in the form that clients receive, or None."""
    raw = reader.get(_LOCK, encode_key(key))
    return None if raw is None else locked_error(key, decode_lock(raw))


def locked_error(key: bytes, lock: LockRecord) -> KeyIsLocked:
    """The refusal of a request because of the lock of another transaction."""
    return KeyIsLocked(
        key=key,
        primary=lock.primary,
        start_ts=lock.start_ts,
        ttl_ms=lock.ttl_ms,
        kind=MutationOp.UPDATE if lock.is_update else lock.kind,
        min_commit_ts=lock.min_commit_ts,
        txn_size=lock.txn_size,
    )


# ---- outcome of a transaction ---------------------------------------------------------------------------------------


def outcome_of(reader: Reader, encoded: bytes, start_ts: Ts, newest_ts: Ts = LATEST) -> Ts | None:
    """The outcome of the transaction on this key: its commit_ts, ROLLED_BACK, or None if it is undecided or unknown.

    REQUIRES: the key has no lock of the transaction. While a key has the transaction's lock, the outcome of the
    transaction is undecided. Commit records are read only if `newest_ts` is above start_ts.
    """
    raw = reader.get(_DEFAULT, encoded + encode_ts(start_ts))
    if raw is not None and (record := decode_txn_record(raw)).tag is not TxnRecordTag.VALUE:
        return record.ts if record.tag is TxnRecordTag.RAISED else ROLLED_BACK
    return first_commit_above(reader, encoded, start_ts) if newest_ts > start_ts else None


def read_txn_record(reader: Reader, encoded: bytes, start_ts: Ts) -> TxnRecord | None:
    """The transaction record at (key, start_ts), or None."""
    raw = reader.get(_DEFAULT, encoded + encode_ts(start_ts))
    return None if raw is None else decode_txn_record(raw)


def first_commit_above(reader: Reader, encoded: bytes, start_ts: Ts) -> Ts | None:
    """The commit_ts of the transaction, if it is the first commit above its own start_ts."""
    found = reader.seek_back(_WRITE, encoded + encode_ts(start_ts))
    if found is None or not found[0].startswith(encoded):
        return None
    assert len(found[0]) == len(encoded) + TS_BYTES
    return decode_ts(found[0]) if decode_commit(found[1]).start_ts == start_ts else None


# ---- commits and values ---------------------------------------------------------------------------------------------


def seek_commit(reader: Reader, encoded: bytes, ts: Ts) -> StoredCommit | None:
    """The newest commit of the key at or below `ts`, of any kind, or None."""
    found = reader.seek(_WRITE, encoded if ts == LATEST else encoded + encode_ts(ts))
    return found if found is not None and found[0].startswith(encoded) else None


def newest_commit(reader: Reader, encoded: bytes, ts: Ts) -> tuple[Ts, CommitRecord] | None:
    """Like `seek_commit`, but decoded: (commit_ts, record), or None."""
    found = seek_commit(reader, encoded, ts)
    return None if found is None else (decode_ts(found[0]), decode_commit(found[1]))


def visible_version(reader: Reader, encoded: bytes, commit: StoredCommit, ts: Ts) -> tuple[Ts, CommitRecord] | None:
    """The PUT that a read at `ts` sees, given the newest commit at or below `ts`. None if the key has no value."""
    if is_deletion(commit[1]):
        return None
    version = newest_version(reader, encoded, (decode_ts(commit[0]), decode_commit(commit[1])))
    return version if version is not None and version[1].has_value_at(ts) else None


def newest_version(
    reader: Reader, encoded: bytes, commit: tuple[Ts, CommitRecord] | None
) -> tuple[Ts, CommitRecord] | None:
    """The newest PUT or DELETE of the key at or below `commit`. The search takes at most one engine call."""
    if commit is None or commit[1].kind is not WriteKind.LOCK:
        return commit
    last_change = commit[1].last_change
    raw = reader.get(_WRITE, encoded + encode_ts(last_change)) if last_change else None
    # The record may be missing because garbage collection has removed a DELETE and all older versions. The key then has
    # no value.
    return None if raw is None else (last_change, decode_commit(raw))


def current_value(reader: Reader, state: KeyState, ts: Ts) -> tuple[Ts, bytes | None, int]:
    """Commit timestamp, value and expiry of the newest version. Returns (0, None, 0) if the key has no value, or if
    the value has expired at `ts`."""
    found = value_at(reader, state.encoded, state.newest, ts)
    return _NO_VERSION if found[1] is None else found


def value_at(reader: Reader, encoded: bytes, commit: StoredCommit | None, ts: Ts) -> tuple[Ts, bytes | None, int]:
    """Return the timestamp, value and expiry of the newest version at or below `commit`.

    The timestamp is 0 if there is no version. The value is None if it was deleted or has expired at `ts`.
    """
    if commit is None:
        return _NO_VERSION
    # This fast path avoids decoding the record (benchmark `get-many`).
    if (value := permanent_short_value(commit[1])) is not None:
        return decode_ts(commit[0]), value, 0
    # Most table definitions are long values without an expiry and take this fast path (benchmark `owned-find`).
    txn_key = permanent_long_value_key(commit[0], commit[1])
    if txn_key is not None and (raw := reader.get(_DEFAULT, txn_key)) and raw[0] == _VALUE:
        return decode_ts(commit[0]), raw[1:], 0
    version = newest_version(reader, encoded, (decode_ts(commit[0]), decode_commit(commit[1])))
    if version is None:
        return _NO_VERSION
    version_ts, record = version
    return version_ts, read_value(reader, encoded, record) if record.has_value_at(ts) else None, record.expire_ms


def read_value(reader: Reader, encoded: bytes, record: CommitRecord) -> bytes | None:
    """The value of a PUT or DELETE.

    Raises:
        CorruptionError: a long value is missing.
    """
    if record.value is not None or record.kind is WriteKind.DELETE:
        return record.value
    assert record.kind is not WriteKind.LOCK
    txn_record = read_txn_record(reader, encoded, record.start_ts)
    if txn_record is None or txn_record.value is None:
        raise InconsistentDataError(f"value of {encoded.hex()} written by {record.start_ts} is missing")
    return txn_record.value
