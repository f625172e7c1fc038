"""Measures the age of a worker's oldest lock, so that operators notice forgotten locks before users do.

Locks are ordered by key, not by age, so all of them have to be scanned, a few at a time. If there are at most
LOCKS_PER_SCAN locks, the result is exact. With more locks, the result is the oldest lock that the scan has found so
far. After one scan of all locks, the oldest lock is known exactly, because new locks are younger.
"""

from itertools import islice
from typing import Final

from nokv.mvcc.records import decode_lock
from nokv.proto.ids import Ts, physical_ms
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, raise_unless_guarded

LOCKS_PER_SCAN: Final = 256
"""Number of locks that one update reads. Reading takes about 2 us each, which is half a millisecond per second."""
CANDIDATES_MAX: Final = 256
"""Number of the oldest locks that are remembered. If all remembered locks are resolved, the next scan must find the
next oldest locks."""


class LockWatch:
    """Scans the locks of one engine."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine

        self._cursor = b""
        self._oldest: list[tuple[Ts, bytes]] = []
        """(start_ts, key) of the oldest locks found, the oldest first."""

        self.oldest_ms = 0
        """Physical time of the oldest start_ts, in milliseconds since the epoch. 0 if there is no lock."""

    def update(self) -> None:
        """Continue the scan, and drop locks that no longer exist. REQUIRES: the engine is not blocked."""
        try:
            self._update()
        except CorruptionError as error:
            raise_unless_guarded(self._engine, error)

    def _update(self) -> None:
        continued = self._cursor
        self._scan()
        while self._oldest and not self._exists(*self._oldest[0]):
            del self._oldest[0]
        if not self._oldest and continued:
            self._cursor = b""
            self._scan()
        self.oldest_ms = physical_ms(self._oldest[0][0]) if self._oldest else 0

    def _scan(self) -> None:
        records = list(islice(self._engine.scan(ColumnFamily.LOCK, self._cursor, b""), LOCKS_PER_SCAN))
        found = {(decode_lock(value).start_ts, key) for key, value in records}
        self._oldest = sorted(found.union(self._oldest))[:CANDIDATES_MAX]
        self._cursor = records[-1][0] + b"\0" if len(records) == LOCKS_PER_SCAN else b""

    def _exists(self, start_ts: Ts, key: bytes) -> bool:
        value = self._engine.get(ColumnFamily.LOCK, key)
        return value is not None and decode_lock(value).start_ts == start_ts
