"""Reads every record of a worker's data and checks checksums, format, and whether the records fit together.

- If a commit record does not contain its value, the value is stored at (key, start_ts).
- The commit timestamp is above the start timestamp.

The check stops after FINDINGS_MAX findings, so that a damaged file does not fill the terminal.
"""

from collections.abc import Iterator
from typing import Final

from nokv.mvcc.records import TxnRecordTag, WriteKind, decode_commit, decode_lock, decode_txn_record
from nokv.proto.ids import Ts
from nokv.proto.region import printable
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, CorruptionError, Reader

FINDINGS_MAX: Final = 20


def bad_records(reader: Reader) -> tuple[int, tuple[str, ...]]:
    """The number of records, and what is wrong with the first damaged ones."""
    count = 0
    bad: list[str] = []
    for family, key, problem in _read(reader):
        count += 1
        if problem:
            bad.append(f"{family.name} {printable(key)}: {problem}")
            if len(bad) >= FINDINGS_MAX:
                break
    return count, tuple(bad)


def _read(reader: Reader) -> Iterator[tuple[ColumnFamily, bytes, str]]:
    for family in (ColumnFamily.WRITE, ColumnFamily.LOCK, ColumnFamily.DEFAULT):
        try:
            for stored, value in reader.scan(family, b"", b""):
                try:
                    yield family, stored, _problem(reader, family, stored, value)
                except CorruptionError as error:
                    yield family, stored, str(error)
        except CorruptionError as error:
            yield family, b"", str(error)  # after a wrong checksum, further records cannot be found reliably


def _problem(reader: Reader, family: ColumnFamily, stored: bytes, value: bytes) -> str:
    if family is ColumnFamily.LOCK:
        key = keys.decode_key(stored)
        lock = decode_lock(value)
        if lock.kind is WriteKind.PUT and lock.value is None:
            return _value_problem(reader, key, lock.start_ts)
        return ""
    if family is ColumnFamily.DEFAULT:
        keys.decode_versioned_key(stored)
        decode_txn_record(value)
        return ""
    key, commit_ts = keys.decode_versioned_key(stored)
    record = decode_commit(value)
    if record.start_ts >= commit_ts:
        return f"committed at {commit_ts}, before its start at {record.start_ts}"
    if record.kind is WriteKind.PUT and record.value is None:
        return _value_problem(reader, key, record.start_ts)
    return ""


def _value_problem(reader: Reader, key: bytes, start_ts: Ts) -> str:
    trace = reader.get(ColumnFamily.DEFAULT, keys.versioned_key(key, start_ts))
    if trace is None:
        return f"its value at {start_ts} is missing"
    tag = decode_txn_record(trace).tag
    return "" if tag in (TxnRecordTag.VALUE, TxnRecordTag.RAISED) else f"its value at {start_ts} is a {tag.name} mark"
