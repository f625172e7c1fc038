"""Garbage collection removes the records that no read at or above the safe point can see. Every overwrite leaves an old
version and every rollback a record; without collection, scans slow down and disks fill.

- A read at ts >= safe_point returns the same result before and after a collection.
- Locks are kept, and so are commit records and rollback records at or above the safe point.
- One call removes a bounded number of records, may stop between the versions of a key, and always makes
  progress.

The caller chooses the safe point (nokv.control). REQUIRES: no lock in the whole cluster can commit below it,
because collection could otherwise remove the only evidence that the lock's transaction has committed.

`GcState` is a region's own safe point and the progress of its collection. Both change only through the region's log, so
all replicas refuse the same reads and writes. A new safe point takes effect when its log entry (GcRequest) is applied.
A region that is made from another one, by a split or a snapshot, gets the GcState with the data.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from nokv.mvcc.garbage import RUN_KEYS_MIN, dead_run
from nokv.mvcc.limits import ApplyLimits
from nokv.mvcc.records import NO_TS, CommitRecord, TxnRecordTag, WriteKind, decode_commit, decode_txn_record, txn_keys
from nokv.proto.ids import RegionId, Ts
from nokv.proto.kv import GcReply, GcRequest
from nokv.storage.engine import ColumnFamily, Engine, Reader, decode_stored
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, decode_ts, encode_bounds, encode_ts, gc_state_key

NEWER_MAX: Final = 4
"""Number of versions above the safe point that are read one by one before a seek skips the remaining ones. Most keys
have fewer versions than this number."""


class _Commits:
    """Iterates over commit records in key order. Iterating is cheaper than a search for each key."""

    __slots__ = ("_end", "_reader", "_records", "key", "raw")

    def __init__(self, reader: Reader, start: bytes, end: bytes) -> None:
        self._reader: Final = reader
        self._end: Final = end
        self._records: Iterator[tuple[bytes, bytes]] = iter(())
        self.key = b""
        """The stored key of the current record, or b"" after the last record."""
        self.raw = b""
        self.seek(start)

    def seek(self, start: bytes) -> None:
        """Continue with the first record at or after `start`."""
        self._records = self._reader.scan(ColumnFamily.WRITE, start, self._end)
        self.step()

    def step(self) -> None:
        """Continue with the next record."""
        self.key, self.raw = next(self._records, (b"", b""))

    def down_to(self, encoded: bytes, suffix: bytes) -> None:
        """Skip the records of this key that are newer than `suffix`, an encoded timestamp."""
        newer = 0
        while self.key[:-TS_BYTES] == encoded and self.key[-TS_BYTES:] < suffix:
            newer += 1
            if newer > NEWER_MAX:
                self.seek(encoded + suffix)
            else:
                self.step()


class _TxnRecords:
    """Iterates over the keys of transaction records in order. The class does not read the values of the records, which
    may be long."""

    __slots__ = ("_end", "_reader", "key")

    def __init__(self, reader: Reader, start: bytes, end: bytes) -> None:
        self._reader: Final = reader
        self._end: Final = end
        self.key = b""
        """The stored key of the current record, or b"" after the last record."""
        self.seek(start)

    def seek(self, start: bytes) -> None:
        """Continue with the first transaction record at or after `start`."""
        found = self._reader.seek_key(ColumnFamily.DEFAULT, start)
        self.key = found if found is not None and (not self._end or found < self._end) else b""

    def step(self) -> None:
        """Continue with the next transaction record."""
        self.seek(self.key + b"\0")


class _Garbage(Struct):
    """The records of one key that one call removes.

    `commits` has a pair for each commit record: its stored key, and the start_ts of its transaction record, or None if
    it has no transaction record. `txn_records` has rollback records, which belong to no commit.
    """

    commits: list[tuple[bytes, Ts | None]]
    txn_records: list[bytes]

    def __len__(self) -> int:
        return len(self.commits) + len(self.txn_records)

    def add(self, stored: bytes, record: CommitRecord) -> None:
        """Mark this commit record for removal."""
        self.commits.append((stored, record.start_ts if record.has_txn_record else None))


class _Budget(Struct):
    """The records that one call may still remove, and the bytes that it may still read."""

    records: int
    bytes: int

    def ends(self, garbage: _Garbage) -> bool:
        """Whether the call stops between the versions of a key.

        It stops there only after it has found some garbage. Otherwise the next call would read the same records again,
        and collection would never advance.
        """
        return len(garbage) >= self.records or (self.bytes <= 0 and len(garbage) > 0)


def gc(engine: Engine, request: GcRequest, *, region_start: bytes, region_end: bytes, limits: ApplyLimits) -> GcReply:
    """Collect up to `limit` keys from `start` on. `removed` counts commit and rollback records, but not long values.

    REQUIRES: validate(request) found nothing.
    """
    low, high = encode_bounds(max(request.start, region_start), region_end)
    limit = min(request.limit, limits.gc_visited_max)
    budget = _Budget(limits.gc_records_max, limits.gc_bytes_max)
    visited = 0
    resume = b""
    if limit >= RUN_KEYS_MIN:
        visited, low = _remove_dead_run(engine, low, high, request.safe_point, limit, budget)
    commits = _Commits(engine, low, high)
    txn_records = _TxnRecords(engine, low, high)
    found: list[_Garbage] = []
    while commits.key or txn_records.key:
        encoded = min(key for key in (commits.key, txn_records.key) if key)[:-TS_BYTES]
        if visited >= limit or budget.records <= 0 or budget.bytes <= 0:
            resume = decode_key(encoded)
            break
        visited += 1
        garbage, done = _garbage_of(engine, commits, txn_records, encoded, request.safe_point, budget)
        if garbage:
            budget.records -= len(garbage)
            found.append(garbage)
        if not done:
            resume = decode_key(encoded)
            break
    for garbage in found:  # remove the records only now, because writes during a scan are not allowed
        _remove(engine, garbage)
    return GcReply(limits.gc_records_max - budget.records, resume)


def _remove_dead_run(
    engine: Engine, low: bytes, high: bytes, safe_point: Ts, keys_max: int, budget: _Budget
) -> tuple[int, bytes]:
    """Remove the first keys of a range, as long as all their records are garbage.

    Returns the number of removed keys and the end of the removed range.

    This has the same effect as `_garbage_of`, in a fraction of the time (ops/bench/scaling/queue_costs.py). It stops
    before a key that has a rollback record or would exceed the budget, and `_garbage_of` handles that key.
    """
    keys, records = dead_run(engine, low, high, safe_point, keys_max, budget.records - 1)
    if len(keys) < RUN_KEYS_MIN:
        return 0, low
    owned = txn_keys(records)
    end = after_versions(keys[-1])
    txn_records = engine.first_keys(ColumnFamily.DEFAULT, low, end, len(owned) + 1)
    if not owned.issuperset(txn_records):
        end = min(set(txn_records) - owned)[:-TS_BYTES]
        del keys[bisect_left(keys, end) :], records[bisect_left(records, (end, b"")) :]
    size_bytes = sum([len(raw) for _stored, raw in records])
    if size_bytes >= budget.bytes:
        return 0, low
    engine.delete_run(ColumnFamily.DEFAULT, low, end, len(txn_records))
    budget.records -= engine.delete_run(ColumnFamily.WRITE, low, end, len(records))
    budget.bytes -= size_bytes
    return len(keys), end


def _garbage_of(
    reader: Reader, commits: _Commits, txn_records: _TxnRecords, encoded: bytes, safe_point: Ts, budget: _Budget
) -> tuple[_Garbage, bool]:
    """The records of one key that can be removed within the budget, and whether these are all obsolete records of the
    key.

    A read at the safe point sees the newest PUT or DELETE at or below the safe point. All older records are removed,
    and so are committed LOCKs between this record and the safe point. If this record is a DELETE, or a PUT that has
    expired at the safe point, no later read finds a value in it. Such a record is removed too, but only after all older
    records. Otherwise a call that stops early would make an older value visible again.
    """
    garbage = _Garbage([], [])
    tombstone: tuple[bytes, CommitRecord] | None = None
    pivot = False
    owned: set[bytes] = set()
    suffix = encode_ts(safe_point)
    commits.down_to(encoded, suffix)
    while commits.key[:-TS_BYTES] == encoded:
        if budget.ends(garbage):
            return garbage, False
        stored = commits.key
        raw = commits.raw
        budget.bytes -= len(raw)
        record = decode_commit(raw)
        if record.has_txn_record:
            owned.add(encode_ts(record.start_ts))
        if pivot or (record.kind is WriteKind.LOCK and decode_ts(stored) < safe_point):
            garbage.add(stored, record)
        elif record.kind is not WriteKind.LOCK:
            pivot = True
            if not record.has_value_at(safe_point) and decode_ts(stored) < safe_point:
                tombstone = stored, record
        commits.step()
    if tombstone is not None:
        if budget.ends(garbage):
            return garbage, False
        garbage.add(*tombstone)
    if txn_records.key[:-TS_BYTES] == encoded and txn_records.key[-TS_BYTES:] < suffix:
        txn_records.seek(encoded + suffix)
    while txn_records.key[:-TS_BYTES] == encoded:
        if budget.ends(garbage):
            return garbage, False
        if txn_records.key[-TS_BYTES:] not in owned and _is_rollback(reader, txn_records.key, safe_point, budget):
            garbage.txn_records.append(txn_records.key)
        txn_records.step()
    return garbage, True


def _is_rollback(reader: Reader, stored: bytes, safe_point: Ts, budget: _Budget) -> bool:
    """Whether a transaction record shows that a transaction below the safe point was rolled back or had no effect on
    the key."""
    raw = reader.get(ColumnFamily.DEFAULT, stored)
    assert raw is not None
    budget.bytes -= len(raw)
    return (
        decode_txn_record(raw).tag in (TxnRecordTag.ROLLED_BACK, TxnRecordTag.REFUSED)
        and decode_ts(stored) < safe_point
    )


def _remove(engine: Engine, garbage: _Garbage) -> None:
    """Remove the records, and with each commit record its transaction record."""
    for stored, start_ts in garbage.commits:
        if start_ts is not None:
            engine.delete(ColumnFamily.DEFAULT, stored[:-TS_BYTES] + encode_ts(start_ts))
        engine.delete(ColumnFamily.WRITE, stored)
    for stored in garbage.txn_records:
        engine.delete(ColumnFamily.DEFAULT, stored)


# ---- safe point and progress of a region ----------------------------------------------------------------------------


class GcState(Struct, array_like=True, frozen=True):
    """A region's safe point and the progress of its collection. The two timestamps never decrease.

    Reads and new transactions below `safe_point` are refused. A pass collects the whole region in key order.
    `collected` is the safe point of the latest pass, and is at most `safe_point`. `cursor` is the key at which this
    pass continues, or None when the pass is complete.

    Only leaders of versions up to 0.3 make passes. Newer versions still update the cursor, so that the stored state is
    equal on replicas of all versions.
    """

    safe_point: Ts = NO_TS
    collected: Ts = NO_TS
    cursor: bytes | None = None

    def after(self, request: GcRequest, reply: GcReply) -> GcState:
        """The state after `request` was applied with this reply. A `limit` of 0 only sets the safe point."""
        safe_point = max(self.safe_point, request.safe_point)
        if not request.limit or request.safe_point < self.collected:
            return msgspec.structs.replace(self, safe_point=safe_point)
        expected = self.cursor if request.safe_point == self.collected else b""
        if expected is None or request.start > expected:
            # A request that starts beyond the cursor collects its keys, but does not move the cursor.
            return GcState(safe_point, request.safe_point, expected)
        return GcState(safe_point, request.safe_point, reply.resume or None)

    def within(self, start: bytes, end: bytes) -> GcState:
        """The state of a part of the region, `start <= key < end` (b"" as end: unbounded).

        The cursor is kept if it lies in this part.
        """
        cursor = self.cursor
        if cursor is None or (end and cursor >= end):
            return msgspec.structs.replace(self, cursor=None)
        return msgspec.structs.replace(self, cursor=cursor if cursor > start else b"")


NO_GC_STATE: Final = GcState()
_encode: Final = msgspec.msgpack.Encoder().encode


def read_gc_state(reader: Reader, region_id: RegionId) -> GcState:
    """The stored state of a region.

    Raises:
        CorruptionError: the record is damaged.
    """
    stored = reader.get(ColumnFamily.META, gc_state_key(region_id))
    if stored is None:
        return NO_GC_STATE
    return decode_stored(stored, GcState, f"safe point of region {region_id}")


def write_gc_state(engine: Engine, region_id: RegionId, points: GcState) -> None:
    """Store the state, in the same transaction as the log entry that changed it."""
    engine.put(ColumnFamily.META, gc_state_key(region_id), _encode(points))
