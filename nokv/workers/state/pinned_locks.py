"""Keeps the locks of value leases for their whole duration in real time. Other workers answer lookups from such a lease
without a timestamp (transactions/value_leases.py), so its lock must not expire early when the oracle's time jumps.

No request of a client ends a pinned lock, except a status check that finds it expired (nokv.mvcc.two_phase.lease). So
the leader keeps the lock by withholding the oracle's time from these checks.

- The worker that has proposed a lock keeps it for its TTL from the proposal on. No promise to a holder ends later.
- Any other worker keeps a lock for its whole TTL from the moment at which it first reads the lock, which is after the
  proposal. This covers each way to get a lock from another leader: election, split, merge, move and restart.
- These rules depend neither on the settings of this node, nor on the data format that it has learned.
"""

from collections.abc import Callable
from typing import Final

from nokv.mvcc.records import LockRecord, decode_lock
from nokv.mvcc.two_phase.txn_status import expired
from nokv.proto.ids import Ts
from nokv.proto.kv import CheckTxnStatusRequest
from nokv.region.structures import defines_table
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import encode_key


class PinnedLocks:
    """The times until which one worker keeps pinned locks. Times are monotonic milliseconds."""

    def __init__(self, reader: Reader, is_blocked: Callable[[], bool], clock_ms: Callable[[], int]) -> None:
        """`is_blocked` returns whether a checkpoint blocks the engine, so that the engine must not be read."""
        self._reader: Final = reader
        self._is_blocked: Final = is_blocked
        self._clock_ms: Final = clock_ms
        self._kept_until_ms: Final[dict[tuple[bytes, Ts], int]] = {}
        """By the key and the start_ts of the lock."""

    def note_proposal(self, key: bytes, start_ts: Ts, ttl_ms: int) -> None:
        """Begin to keep a lock that this worker is about to propose."""
        self._kept_until_ms[key, start_ts] = self._clock_ms() + ttl_ms

    def left_ms(self, key: bytes, start_ts: Ts) -> int:
        """How long a lock must still be kept, or 0. REQUIRES: no checkpoint blocks the engine."""
        lock = self._lock(key, start_ts)
        if lock is None or not lock.is_pinned:
            return 0
        now_ms = self._clock_ms()
        return max(0, self._kept_until_ms.setdefault((key, start_ts), now_ms + lock.ttl_ms) - now_ms)

    def promised_ms(self, key: bytes, start_ts: Ts) -> int:
        """How much is left of a lock that this worker has proposed, counted from the proposal. Any other leader keeps
        the lock at least as long.

        REQUIRES: the proposal is being applied, so that no other method has found the lock yet.
        """
        return self.left_ms(key, start_ts) if (key, start_ts) in self._kept_until_ms else 0

    def may_expire(self, key: bytes, start_ts: Ts) -> bool:
        """Whether a status check that is proposed now may roll this lock back.

        A lock that the key does not have yet may be pinned by the time at which the check is applied.
        """
        if not defines_table(key):
            return True
        return not self._is_blocked() and self._lock(key, start_ts) is not None and not self.left_ms(key, start_ts)

    def ends_lease(self, check: CheckTxnStatusRequest) -> bool:
        """Whether a status check finds a lease expired, pinned or not. Holders have used the leased value up to the
        lease's end, so no write of the key may commit below that end, even if it has got its timestamp earlier.

        REQUIRES: the check has a `current_ts` only if its lock `may_expire`.
        """
        if not check.current_ts or not defines_table(check.primary):
            return False
        lock = self._lock(check.primary, check.lock_ts)
        return lock is not None and not lock.txn_size and expired(lock, check.current_ts)

    def tick(self, now_ms: int) -> None:
        """Forget the locks that have ended."""
        if self._is_blocked():
            return
        for (key, start_ts), until_ms in tuple(self._kept_until_ms.items()):
            if until_ms <= now_ms and self._lock(key, start_ts) is None:
                del self._kept_until_ms[key, start_ts]

    def _lock(self, key: bytes, start_ts: Ts) -> LockRecord | None:
        raw = self._reader.get(ColumnFamily.LOCK, encode_key(key))
        lock = None if raw is None else decode_lock(raw)
        return lock if lock is not None and lock.start_ts == start_ts else None
