"""All records of one key, in readable form. Tests use the history of a key to check what a request has stored."""

from itertools import islice

from msgspec import Struct

from nokv.mvcc.records import (
    CommitRecord,
    LockRecord,
    TxnRecord,
    TxnRecordTag,
    WriteKind,
    decode_commit,
    decode_lock,
    decode_txn_record,
)
from nokv.proto.ids import Ts, physical_ms
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import after_versions, decode_ts, encode_key


class History(Struct, frozen=True):
    """A key's lock, its commit records by commit_ts and its transaction records by start_ts, both newest first."""

    lock: LockRecord | None
    commits: tuple[tuple[Ts, CommitRecord], ...]
    txn_records: tuple[tuple[Ts, TxnRecord], ...]

    def describe(self) -> list[str]:
        """One line for each record: `write 20.0 PUT by 10.0, 5 bytes`."""
        lines = [] if self.lock is None else [_describe_lock(self.lock)]
        lines += [f"write {_ts(ts)} {_describe_commit(record)}" for ts, record in self.commits]
        lines += [f"record {_ts(ts)} {_describe_txn_record(txn_record)}" for ts, txn_record in self.txn_records]
        return lines


def history(reader: Reader, key: bytes, *, records_max: int) -> History:
    """The records of `key`: at most `records_max` commit records and as many transaction records."""
    encoded = encode_key(key)
    raw_lock = reader.get(ColumnFamily.LOCK, encoded)
    behind = after_versions(encoded)
    commits = islice(reader.scan(ColumnFamily.WRITE, encoded, behind), records_max)
    txn_records = islice(reader.scan(ColumnFamily.DEFAULT, encoded, behind), records_max)
    return History(
        lock=None if raw_lock is None else decode_lock(raw_lock),
        commits=tuple((decode_ts(stored), decode_commit(raw)) for stored, raw in commits),
        txn_records=tuple((decode_ts(stored), decode_txn_record(raw)) for stored, raw in txn_records),
    )


def _ts(ts: Ts) -> str:
    return f"{physical_ms(ts)}.{ts & ((1 << 18) - 1)}"


def _describe_lock(lock: LockRecord) -> str:
    size = "long value" if lock.kind is WriteKind.PUT and lock.value is None else f"{len(lock.value or b'')} bytes"
    return (
        f"lock {_ts(lock.start_ts)} {lock.kind.name} primary {lock.primary!r} ttl {lock.ttl_ms} ms "
        f"min_commit {_ts(lock.min_commit_ts)}, {size}"
    )


def _describe_commit(record: CommitRecord) -> str:
    raised = ", raised" if record.raised else ""
    if record.kind is WriteKind.LOCK:
        return f"LOCK by {_ts(record.start_ts)} over {_ts(record.last_change)}{raised}"
    if record.kind is WriteKind.DELETE:
        return f"DELETE by {_ts(record.start_ts)}{raised}"
    size = "long value" if record.value is None else f"{len(record.value)} bytes"
    expires = f", expires at {record.expire_ms} ms" if record.expire_ms else ""
    return f"PUT by {_ts(record.start_ts)}, {size}{expires}{raised}"


def _describe_txn_record(txn_record: TxnRecord) -> str:
    if txn_record.tag is TxnRecordTag.VALUE:
        return f"VALUE of {len(txn_record.value or b'')} bytes"
    if txn_record.tag is TxnRecordTag.ROLLED_BACK:
        return "ROLLED_BACK"
    return f"{txn_record.tag.name} {_ts(txn_record.ts)}"
