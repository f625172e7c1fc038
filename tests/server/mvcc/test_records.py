"""The format of MVCC records does not change, and decoding refuses invalid records."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.mvcc.records import (
    NO_TS,
    ROLLBACK_RECORD,
    SHORT_VALUE_BYTES_MAX,
    TTL_MS_MAX,
    TXN_SIZE_MAX,
    CommitRecord,
    LockRecord,
    TxnRecord,
    TxnRecordTag,
    WriteKind,
    decode_commit,
    decode_lock,
    decode_txn_record,
    encode_commit,
    encode_lock,
    encode_put,
    encode_raised_record,
    encode_refused_record,
    encode_value_record,
)
from nokv.proto.ids import U64_MAX, Ts
from nokv.proto.kv import MutationOp
from nokv.storage.engine import CorruptionError

GOLDEN_LOCKS = [
    (
        LockRecord(WriteKind.PUT, b"p", Ts(1), 2, Ts(3), 4, b"value"),
        "000400000000000000010000000200000000000000030000000400017076616c7565",
    ),
    (
        LockRecord(WriteKind.PUT, b"p", Ts(1), 2, Ts(3), 4, b""),
        "0004000000000000000100000002000000000000000300000004000170",
    ),
    (
        LockRecord(WriteKind.PUT, b"pp", Ts(U64_MAX), TTL_MS_MAX, NO_TS, TXN_SIZE_MAX),
        "0000ffffffffffffffffffffffff0000000000000000ffffffff00027070",
    ),
    (LockRecord(WriteKind.DELETE, b"p", Ts(1), 0, NO_TS, 0), "01000000000000000001" + "00" * 16 + "000170"),
    (LockRecord(WriteKind.LOCK, b"p", Ts(1), 0, NO_TS, 0), "02000000000000000001" + "00" * 16 + "000170"),
    (
        LockRecord(WriteKind.PUT, b"p", Ts(1), 2, Ts(3), 4, b"v", 5),
        "0014000000000000000100000002000000000000000300000004000170000000000000000576",
    ),
    (
        LockRecord(WriteKind.PUT, b"p", Ts(1), 2, Ts(3), 4, None, 5),
        "00100000000000000001000000020000000000000003000000040001700000000000000005",
    ),
    (
        LockRecord(WriteKind.LOCK, b"p", Ts(1), 0, NO_TS, 0, is_pinned=True),
        "02010000000000000001" + "00" * 16 + "000170",
    ),
]
GOLDEN_COMMITS = [
    (CommitRecord(WriteKind.PUT, Ts(5), b"v"), "04000000000000000576"),
    (CommitRecord(WriteKind.PUT, Ts(5), b""), "040000000000000005"),
    (CommitRecord(WriteKind.PUT, Ts(5)), "000000000000000005"),
    (CommitRecord(WriteKind.PUT, Ts(5), b"v", NO_TS, True), "0c000000000000000576"),
    (CommitRecord(WriteKind.PUT, Ts(5), None, NO_TS, True), "080000000000000005"),
    (CommitRecord(WriteKind.DELETE, Ts(5)), "010000000000000005"),
    (CommitRecord(WriteKind.DELETE, Ts(5), None, NO_TS, True), "090000000000000005"),
    (CommitRecord(WriteKind.LOCK, Ts(5), None, Ts(4)), "0200000000000000050000000000000004"),
    (CommitRecord(WriteKind.LOCK, Ts(5), None, NO_TS, True), "0a00000000000000050000000000000000"),
    (CommitRecord(WriteKind.PUT, Ts(5), b"v", expire_ms=9), "140000000000000005000000000000000976"),
    (CommitRecord(WriteKind.PUT, Ts(5), expire_ms=9), "1000000000000000050000000000000009"),
    (CommitRecord(WriteKind.PUT, Ts(5), b"v", NO_TS, True, 9), "1c0000000000000005000000000000000976"),
]
GOLDEN_TXN_RECORDS = [
    (encode_value_record(b"long"), TxnRecord(TxnRecordTag.VALUE, NO_TS, b"long"), "016c6f6e67"),
    (ROLLBACK_RECORD, TxnRecord(TxnRecordTag.ROLLED_BACK), "02"),
    (encode_refused_record(Ts(9)), TxnRecord(TxnRecordTag.REFUSED, Ts(9)), "030000000000000009"),
    (encode_raised_record(Ts(9), None), TxnRecord(TxnRecordTag.RAISED, Ts(9), b""), "040000000000000009"),
    (
        encode_raised_record(Ts(9), b"long"),
        TxnRecord(TxnRecordTag.RAISED, Ts(9), b"long"),
        "0400000000000000096c6f6e67",
    ),
]


@pytest.mark.parametrize(("lock", "raw"), GOLDEN_LOCKS)
def test_the_format_of_locks_does_not_change(lock: LockRecord, raw: str) -> None:
    assert encode_lock(lock).hex() == raw
    assert decode_lock(bytes.fromhex(raw)) == lock


@pytest.mark.parametrize(("record", "raw"), GOLDEN_COMMITS)
def test_the_format_of_commit_records_does_not_change(record: CommitRecord, raw: str) -> None:
    assert encode_commit(record).hex() == raw
    assert decode_commit(bytes.fromhex(raw)) == record


@pytest.mark.parametrize(("encoded", "txn_record", "raw"), GOLDEN_TXN_RECORDS)
def test_the_format_of_transaction_records_does_not_change(encoded: bytes, txn_record: TxnRecord, raw: str) -> None:
    assert encoded.hex() == raw
    assert decode_txn_record(encoded) == txn_record


def test_stored_enum_values_do_not_change() -> None:
    assert [(kind.name, int(kind)) for kind in WriteKind] == [("PUT", 0), ("DELETE", 1), ("LOCK", 2)]
    assert [int(tag) for tag in TxnRecordTag] == [1, 2, 3, 4]
    assert all(int(kind) == int(MutationOp[kind.name]) for kind in WriteKind)
    assert SHORT_VALUE_BYTES_MAX == 255


timestamps = st.integers(1, U64_MAX).map(Ts)
short_values = st.binary(max_size=SHORT_VALUE_BYTES_MAX)
locks = st.builds(
    LockRecord,
    kind=st.just(WriteKind.PUT),
    primary=st.binary(min_size=1, max_size=400),
    start_ts=timestamps,
    ttl_ms=st.integers(0, TTL_MS_MAX),
    min_commit_ts=timestamps,
    txn_size=st.integers(0, TXN_SIZE_MAX),
    value=st.none() | short_values,
    value_ttl_ms=st.just(0) | st.integers(1, U64_MAX),
)


@given(locks)
def test_encoded_locks_decode_to_the_same_lock(lock: LockRecord) -> None:
    assert decode_lock(encode_lock(lock)) == lock


@given(timestamps, st.none() | short_values, st.booleans(), st.just(0) | st.integers(1, U64_MAX))
def test_encoded_puts_decode_to_the_same_put(start_ts: Ts, value: bytes | None, raised: bool, expire_ms: int) -> None:
    record = CommitRecord(WriteKind.PUT, start_ts, value, NO_TS, raised, expire_ms)
    assert decode_commit(encode_put(start_ts, value, raised=raised, expire_ms=expire_ms)) == record
    assert record.has_txn_record == (raised or value is None)


@pytest.mark.parametrize(
    "raw",
    [
        "",
        "00",
        GOLDEN_LOCKS[0][1][:-14],  # cut inside the head
        GOLDEN_LOCKS[2][1][:-2],  # primary cut short
        GOLDEN_LOCKS[2][1] + "00",  # bytes after a lock without inline value
        "03" + GOLDEN_LOCKS[0][1][2:],  # unknown kind
        "0002" + GOLDEN_LOCKS[0][1][4:],  # unknown flag
        "0005" + GOLDEN_LOCKS[0][1][4:],
        "01" + GOLDEN_LOCKS[0][1][2:],  # an inline value in a DELETE
        "0003" + GOLDEN_LOCKS[0][1][4:],
        GOLDEN_LOCKS[6][1][:-2],  # a time to live that is cut short
        GOLDEN_LOCKS[6][1] + "00",  # bytes after a lock without inline value
        GOLDEN_LOCKS[6][1][:-2] + "00",  # a time to live of 0
        "01" + GOLDEN_LOCKS[6][1][2:],  # a DELETE that expires
    ],
)
def test_invalid_locks_are_refused(raw: str) -> None:
    with pytest.raises(CorruptionError, match="lock record"):
        decode_lock(bytes.fromhex(raw))


@pytest.mark.parametrize(
    "raw",
    [
        "",
        "0400000000000000",
        "030000000000000005",  # unknown kind
        "240000000000000005",  # unknown flag
        "140000000000000005",  # the value expires, but the record does not say when
        "1400000000000000050000000000000000",
        "10000000000000000500000000000009",
        "100000000000000005000000000000000976",  # an inline value after a record whose value is stored elsewhere
        "1100000000000000050000000000000009",  # a DELETE that expires
        "05000000000000000576",  # an inline value in a DELETE
        "0600000000000000050000000000000004",
        "00000000000000000576",  # an inline value after a PUT whose value is stored elsewhere
        "01000000000000000500",
        "020000000000000005",  # a LOCK without last_change
        "02000000000000000500000000000004",
    ],
)
def test_invalid_commit_records_are_refused(raw: str) -> None:
    with pytest.raises(CorruptionError, match="commit record"):
        decode_commit(bytes.fromhex(raw))


@pytest.mark.parametrize(
    "raw", ["", "00", "05", "0200", "03", "0300000000000009", "03000000000000000900", "0400000000000009"]
)
def test_invalid_transaction_records_are_refused(raw: str) -> None:
    with pytest.raises(CorruptionError, match="transaction record"):
        decode_txn_record(bytes.fromhex(raw))


@pytest.mark.parametrize(
    "record",
    [
        CommitRecord(WriteKind.DELETE, Ts(5), b"v"),
        CommitRecord(WriteKind.PUT, Ts(5), None, Ts(4)),
        CommitRecord(WriteKind.DELETE, Ts(5), expire_ms=4),
        CommitRecord(WriteKind.PUT, Ts(5), b"v" * (SHORT_VALUE_BYTES_MAX + 1)),
    ],
)
def test_impossible_commit_records_are_not_encoded(record: CommitRecord) -> None:
    with pytest.raises(AssertionError):
        encode_commit(record)
