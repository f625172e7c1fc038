"""The binary format of the records that transactions write into the three column families.

Grammar (integers big-endian; nokv.storage.keys has the keys)::

    LOCK    key            lock   := kind u8  flags u8  start_ts u64  ttl_ms u32  min_commit_ts u64  txn_size u32
                                     primary_bytes u16  primary  [value_ttl_ms u64]  [value]
                           kind   := PUT 0 | DELETE 1 | LOCK 2
                           flags  := INLINE 0x04 | EXPIRES 0x10 kind PUT only: the value follows; it will expire
                                   | RAISED 0x08 | FIXED 0x20   kind PUT, format 2: it commits above newer commits;
                                                                with EXPIRES, value_ttl_ms is the expiry itself
                                   | UPDATE 0x40                kind PUT, format 2: the value is the result of an update
                                   | CLOSED 0x80                format 6: readers cannot raise min_commit_ts any more
                                   | PINNED 0x01                kind LOCK, format 8: only the leader may end this lease
    WRITE   key@commit_ts  commit := head u8  start_ts u64  [expire_ms u64]  tail
                           head   := kind | INLINE 0x04 | RAISED 0x08 | EXPIRES 0x10
                           tail   := value                      kind PUT with INLINE
                                   | last_change u64            kind LOCK
                                   | nothing
    DEFAULT key@start_ts   txn    := 0x01 value                 VALUE: the long value of this transaction
                                   | 0x02                       ROLLED_BACK: it never committed here and never will
                                   | 0x03 seen_ts u64           REFUSED: the same; an atomic operation read seen_ts
                                   | 0x04 commit_ts u64 [value] RAISED: it committed above newer commits, at commit_ts

A value of at most SHORT_VALUE_BYTES_MAX bytes is stored in the lock and then in the commit record (flag INLINE). A
longer value is stored in the transaction record by prewrite and never moved. So a put costs few engine calls and few
bytes.

The numbers of kinds, flags and tags are stored on disk and must not change. Decoding is strict and raises
CorruptionError.
"""

import struct
from collections.abc import Iterable, Mapping
from operator import itemgetter
from typing import Final

from nokv.mvcc.records.types import NO_TS, CommitRecord, LockRecord, TxnRecord, TxnRecordTag, WriteKind
from nokv.proto.ids import Ts
from nokv.storage.engine import InconsistentDataError
from nokv.storage.expiry import EXPIRES
from nokv.storage.keys import TS_BYTES

_KIND_MASK: Final = 0x03
_INLINE: Final = 0x04
_RAISED: Final = 0x08
_FIXED: Final = 0x20
_UPDATE: Final = 0x40
_CLOSED: Final = 0x80
_PINNED: Final = 0x01
_LOCK_BITS: Final = (_CLOSED | _INLINE | _RAISED | EXPIRES | _FIXED | _UPDATE, _CLOSED, _CLOSED | _PINNED)
"""The flags that a lock may have, by its kind."""
_HEAD_BITS: Final = _KIND_MASK | _INLINE | _RAISED | EXPIRES

_LOCK: Final = struct.Struct(">BBQIQIH")
_COMMIT: Final = struct.Struct(">BQ")
_U64: Final = struct.Struct(">Q")
_KINDS: Final = tuple(WriteKind)
_COMMIT_BYTES: Final = _COMMIT.size
_DESCENDING: Final = bytes(range(255, -1, -1))
"""A table for `bytes.translate` that inverts all bits, because keys store their timestamps in descending order."""
_VALUE: Final = bytes([TxnRecordTag.VALUE])
ROLLBACK_RECORD: Final = bytes([TxnRecordTag.ROLLED_BACK])
"""The transaction record of a rolled back transaction."""
_REFUSED: Final = bytes([TxnRecordTag.REFUSED])
_RAISED_RECORD: Final = bytes([TxnRecordTag.RAISED])
_RAISED_HEAD_BYTES: Final = 1 + _U64.size


# ---- locks ----------------------------------------------------------------------------------------------------------


def encode_lock(lock: LockRecord) -> bytes:
    """The bytes of a lock."""
    lifetime = lock.value_expire_ms or lock.value_ttl_ms
    flags = (0 if lock.value is None else _INLINE) | (EXPIRES if lifetime else 0)
    flags |= (_RAISED if lock.raised else 0) | (_FIXED if lock.value_expire_ms else 0)
    flags |= (_UPDATE if lock.is_update else 0) | (_CLOSED if lock.is_closed else 0)
    flags |= _PINNED if lock.is_pinned else 0
    head = _LOCK.pack(
        lock.kind, flags, lock.start_ts, lock.ttl_ms, lock.min_commit_ts, lock.txn_size, len(lock.primary)
    )
    value_ttl = _U64.pack(lifetime) if lifetime else b""
    return head + lock.primary + value_ttl + (lock.value or b"")


def decode_lock(raw: bytes) -> LockRecord:
    """The lock in `raw`.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    if len(raw) < _LOCK.size:
        raise InconsistentDataError(f"lock record {raw[:64].hex()} is cut short")
    kind, flags, start_ts, ttl_ms, min_commit_ts, txn_size, primary_bytes = _LOCK.unpack_from(raw)
    primary_end = _LOCK.size + primary_bytes
    inline = flags & _INLINE
    expires = flags & EXPIRES
    value_at = primary_end + (_U64.size if expires else 0)
    known = kind < len(_KINDS) and not flags & ~_LOCK_BITS[kind]
    if not known or len(raw) < value_at or (not inline and len(raw) > value_at):
        raise InconsistentDataError(f"lock record {raw[:64].hex()} has an unknown format")
    value_ttl_ms = int.from_bytes(raw[primary_end:value_at]) if expires else 0
    if flags & (EXPIRES | _FIXED) and not value_ttl_ms:
        raise InconsistentDataError(f"lock record {raw[:64].hex()} lacks the lifetime of its value")
    primary = raw[_LOCK.size : primary_end]
    value = raw[value_at:] if inline else None
    value_ttl_ms, expire_ms = (0, value_ttl_ms) if flags & _FIXED else (value_ttl_ms, 0)
    raised = bool(flags & _RAISED)
    is_update = bool(flags & _UPDATE)
    return LockRecord(
        _KINDS[kind],
        primary,
        start_ts,
        ttl_ms,
        min_commit_ts,
        txn_size,
        value,
        value_ttl_ms,
        expire_ms,
        raised,
        is_update,
        bool(flags & _CLOSED),
        bool(flags & _PINNED),
    )


def lock_head_bytes(raw: bytes) -> int:
    """The length of a lock up to the end of its primary. The locks of one prewrite differ only after this head, except
    for their kinds and flags. REQUIRES: `decode_lock` accepts the lock."""
    return _LOCK.size + int.from_bytes(raw[_LOCK.size - 2 : _LOCK.size])


def with_min_commit_ts(raw: bytes, known: Mapping[tuple[Ts, bytes], Ts]) -> bytes:
    """Raise the min_commit_ts of an encoded lock to the value that `known` has for the lock's start_ts and primary."""
    kind, flags, start_ts, ttl_ms, min_commit_ts, txn_size, primary_bytes = _LOCK.unpack_from(raw)
    min_commit_ts = max(min_commit_ts, known.get((start_ts, raw[_LOCK.size : _LOCK.size + primary_bytes]), 0))
    return _LOCK.pack(kind, flags, start_ts, ttl_ms, min_commit_ts, txn_size, primary_bytes) + raw[_LOCK.size :]


# ---- commits --------------------------------------------------------------------------------------------------------


def encode_put(start_ts: Ts, value: bytes | None, *, raised: bool = False, expire_ms: int = 0) -> bytes:
    """The commit record of a PUT. `value` is None if the value is in the transaction record."""
    head = WriteKind.PUT | (_RAISED if raised else 0)
    if expire_ms:
        inline = 0 if value is None else _INLINE
        return _COMMIT.pack(head | EXPIRES | inline, start_ts) + _U64.pack(expire_ms) + (value or b"")
    if value is None:
        return _COMMIT.pack(head, start_ts)
    return _COMMIT.pack(head | _INLINE, start_ts) + value


def encode_commit(record: CommitRecord) -> bytes:
    """The bytes of a commit record."""
    record.check()
    if record.kind == WriteKind.PUT:
        return encode_put(record.start_ts, record.value, raised=record.raised, expire_ms=record.expire_ms)
    return encode_without_value(record.kind, record.start_ts, record.last_change, raised=record.raised)


def encode_without_value(kind: WriteKind, start_ts: Ts, last_change: Ts, *, raised: bool) -> bytes:
    """The bytes of a DELETE or LOCK commit. Only a LOCK stores `last_change`."""
    head = _COMMIT.pack(kind | (_RAISED if raised else 0), start_ts)
    return head + _U64.pack(last_change) if kind == WriteKind.LOCK else head


def decode_commit(raw: bytes) -> CommitRecord:
    """The commit record in `raw`.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    if len(raw) < _COMMIT_BYTES:
        raise InconsistentDataError(f"commit record {raw[:64].hex()} is cut short")
    head, start_ts = _COMMIT.unpack_from(raw)
    kind = head & _KIND_MASK
    inline = head & _INLINE
    raised = bool(head & _RAISED)
    expires = head & EXPIRES
    tail = raw[_COMMIT_BYTES:]
    if head & ~_HEAD_BITS or kind >= len(_KINDS) or ((inline or expires) and kind != WriteKind.PUT):
        raise InconsistentDataError(f"commit record {raw[:64].hex()} has an unknown header")
    expire_ms = 0
    if expires:
        expire_ms = int.from_bytes(tail[: _U64.size])
        tail = tail[_U64.size :]
        if not expire_ms or len(raw) < _COMMIT_BYTES + _U64.size:
            raise InconsistentDataError(f"commit record {raw[:64].hex()} lacks its expiry")
    if inline:
        return CommitRecord(_KINDS[kind], start_ts, tail, NO_TS, raised, expire_ms)
    if len(tail) != (_U64.size if kind == WriteKind.LOCK else 0):
        raise InconsistentDataError(f"commit record {raw[:64].hex()} has a wrong length")
    last_change = _U64.unpack(tail)[0] if tail else NO_TS
    return CommitRecord(_KINDS[kind], start_ts, None, last_change, raised, expire_ms)


def is_permanent_put(raw: bytes) -> bool:
    """Whether a commit record is a PUT of a value that does not expire."""
    return not raw[0] & (_KIND_MASK | EXPIRES)


def are_permanent_puts(raws: Iterable[bytes]) -> bool:
    """`is_permanent_put` for all of many commit records, which have only a few different first bytes."""
    return not any(head & (_KIND_MASK | EXPIRES) for head in set(map(itemgetter(0), raws)))


def permanent_short_value(raw: bytes) -> bytes | None:
    """The value that is stored inside a commit record. None if the record contains no value or the value expires."""
    return raw[_COMMIT_BYTES:] if len(raw) >= _COMMIT_BYTES and raw[0] & ~_RAISED == _INLINE else None


def permanent_long_value_key(stored: bytes, raw: bytes) -> bytes | None:
    """The stored key of the VALUE record of a PUT that does not expire. None for any other commit record."""
    return stored[:-TS_BYTES] + raw[1:].translate(_DESCENDING) if len(raw) == _COMMIT_BYTES and not raw[0] else None


def is_deletion(raw: bytes) -> bool:
    """Whether a commit record is a DELETE."""
    return raw[0] & _KIND_MASK == WriteKind.DELETE


def is_lock(raw: bytes) -> bool:
    """Whether a commit record is a LOCK."""
    return raw[0] & _KIND_MASK == WriteKind.LOCK


# ---- transaction records --------------------------------------------------------------------------------------------


def txn_keys(commits: Iterable[tuple[bytes, bytes]]) -> set[bytes]:
    """The stored keys of the transaction records that belong to `commits`, which are pairs of stored key and record."""
    return {
        stored[:-TS_BYTES] + raw[1:_COMMIT_BYTES].translate(_DESCENDING)
        for stored, raw in commits
        if raw[0] & _RAISED or not raw[0] & (_KIND_MASK | _INLINE)
    }


def encode_value_record(value: bytes) -> bytes:
    """The transaction record of a long value."""
    return _VALUE + value


def encode_refused_record(seen_ts: Ts) -> bytes:
    """The transaction record of an atomic operation that had no effect after reading the version `seen_ts` (0: no
    value)."""
    return _REFUSED + _U64.pack(seen_ts)


def encode_raised_record(commit_ts: Ts, value: bytes | None) -> bytes:
    """The transaction record of a write that was committed above a newer commit, with its value if the
    value is long."""
    return _RAISED_RECORD + _U64.pack(commit_ts) + (value or b"")


def is_rollback(raw: bytes) -> bool:
    """Whether a transaction record shows that its transaction was rolled back or had no effect on the key."""
    return raw[:1] in (ROLLBACK_RECORD, _REFUSED)


def decode_txn_record(raw: bytes) -> TxnRecord:
    """The transaction record in `raw`. A RAISED record of a short value has the value b"", because the commit record
    contains this value.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    tag = raw[0] if raw else 0
    size = len(raw)
    if tag == TxnRecordTag.VALUE:
        return TxnRecord(TxnRecordTag.VALUE, NO_TS, raw[1:])
    if tag == TxnRecordTag.ROLLED_BACK and size == 1:
        return TxnRecord(TxnRecordTag.ROLLED_BACK)
    if tag == TxnRecordTag.REFUSED and size == _RAISED_HEAD_BYTES:
        return TxnRecord(TxnRecordTag.REFUSED, Ts(_U64.unpack_from(raw, 1)[0]))
    if tag == TxnRecordTag.RAISED and size >= _RAISED_HEAD_BYTES:
        return TxnRecord(TxnRecordTag.RAISED, Ts(_U64.unpack_from(raw, 1)[0]), raw[_RAISED_HEAD_BYTES:])
    raise InconsistentDataError(f"transaction record {raw[:64].hex()} has an unknown format")
