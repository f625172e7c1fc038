"""Lets reads pass the locks of a long commit. Only the lock on a transaction's primary key can promise a lowest commit
timestamp (min_commit_ts). Without this module, a read of any other key of the transaction would wait until the whole
commit has ended.

A read that meets such a lock is refused, and its client repeats it. Meanwhile the leader sends an *inquiry* to the
primary's region, which raises min_commit_ts above the timestamp of the read (gc/lock_cleanup.py). The leader then
treats all locks of the transaction as if they had this min_commit_ts.

- A min_commit_ts never falls, and the primary enforces it. So a learned value remains a valid lower bound for all
  regions, terms and later reads.
- Nothing is stored or replicated. A worker that has forgotten a transaction asks again.
"""

from collections.abc import Callable, Iterator
from typing import Final

from nokv.mvcc.key_state import read_key_state, read_lock
from nokv.mvcc.records import with_min_commit_ts
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, RegionId, Ts, physical_ms
from nokv.proto.kv import SECONDARIES_MAX
from nokv.storage.engine import Block, ColumnFamily, Reader, first_block

OVERDUE_MS: Final = 500
"""If a live lock of at least this age blocks a reader, the leader sends an inquiry, which costs a log entry.

The transaction may have committed, and the announcement of the commit may be lost
(nokv.workers.transactions.secondaries).
"""
TXNS_MAX: Final = 256
"""Transactions that a worker remembers."""

_LOCK: Final = ColumnFamily.LOCK


class UndecidedTxns:
    """The min_commit_ts values that a worker has learned for long commits.

    The class is also a Reader of the engine, which returns the locks of these transactions with the learned values.
    """

    def __init__(self, reader: Reader, is_blocked: Callable[[], bool] = bool) -> None:
        """`is_blocked` returns whether a checkpoint blocks the engine, so that the engine must not be read."""
        self._reader: Final = reader
        self._is_blocked: Final = is_blocked
        self.seek = reader.seek
        self.seek_key = reader.seek_key
        self.seek_back = reader.seek_back
        self._min_commit_ts: Final[dict[tuple[Ts, bytes], Ts]] = {}
        self.blocked: Final[list[tuple[RegionId, KeyIsLocked, Ts]]] = []
        """The locks that have refused reads in this pass, with the timestamps of the reads."""

    def passes(self, lock: KeyIsLocked, ts: Ts) -> bool:
        """Whether the transaction of a lock is known to commit above `ts`."""
        return ts < self._min_commit_ts.get((lock.start_ts, lock.primary), 0)

    def note_blocked(self, region_id: RegionId, lock: KeyIsLocked, ts: Ts, recent_ts: Ts) -> None:
        """Record that a lock has blocked a read at `ts`, so that an inquiry is sent.

        A small and new transaction is not recorded, because it ends before an inquiry would be answered.
        """
        is_overdue = physical_ms(max(ts, recent_ts)) - physical_ms(lock.start_ts) > OVERDUE_MS
        if ts != LATEST and (is_overdue or lock.txn_size > SECONDARIES_MAX):
            self.blocked.append((region_id, lock, ts))

    def learn(self, start_ts: Ts, primary: bytes, min_commit_ts: Ts) -> None:
        """Record the min_commit_ts of the lock on a primary."""
        known = self._min_commit_ts
        known[start_ts, primary] = max(min_commit_ts, known.pop((start_ts, primary), min_commit_ts))
        if len(known) > TXNS_MAX:
            del known[next(iter(known))]

    def may_be_pushed(self, primary: bytes, start_ts: Ts) -> bool:
        """Whether this worker has the primary lock of a transaction, and readers may raise its min_commit_ts.

        Readers can pass the locks of such a transaction, so `UserLocks.refusal` lets these locks live longer. While a
        checkpoint blocks the engine, the lock cannot be read, and the result is False.
        """
        lock = None if self._is_blocked() else read_key_state(self._reader, primary, start_ts).lock
        return lock is not None and (lock.start_ts, lock.primary) == (start_ts, primary) and lock.may_be_pushed

    def may_be_large(self, primary: bytes) -> bool:
        """Whether a key may have the lock of a large transaction."""
        if self._is_blocked():
            return True
        return (lock := read_lock(self._reader, primary)) is not None and lock.txn_size > SECONDARIES_MAX

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """See Reader."""
        raw = self._reader.get(cf, key)
        return raw if raw is None or cf is not _LOCK else with_min_commit_ts(raw, self._min_commit_ts)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reader."""
        pairs = self._reader.scan(cf, start, end, reverse=reverse)
        return self._pushed_locks(pairs) if cf is _LOCK else pairs

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """See Reader."""
        if cf is _LOCK:
            return first_block(self.scan(cf, start, end), records_max, bytes_max)
        return self._reader.read_block(cf, start, end, records_max, bytes_max)

    def _pushed_locks(self, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        # A compiled generator expression would read all locks of the range at once.
        for key, raw in pairs:
            yield key, with_min_commit_ts(raw, self._min_commit_ts)
