"""SizeWatch knows the size of each region and a key that halves it, for the schedulers that split, merge and move.

Sizes are counted by scanning at most RECORDS_PER_TICK records per tick, only in regions that this worker leads and that
have changed.
"""

from bisect import bisect_left
from typing import Final, NamedTuple

from nokv.proto.ids import LogIndex, RegionId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES
from nokv.proto.region import Region, RegionEpoch
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, decode_key, encode_bounds
from nokv.workers.change_tracker import Change
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost

RECORDS_PER_TICK: Final = 256
"""Number of records that are counted per tick, which takes about 0.5 ms."""
RECORD_BYTES: Final = 4 << 10
"""A record costs 1 + len(value) // RECORD_BYTES of the budget RECORDS_PER_TICK. The value of a long record is read and
checked, which takes about 2 ms per MiB."""
SCAN_START_COST: Final = 16
"""Cost of finding the first record of a range, in records."""
COUNT_INTERVAL_MS: Final = 5_000
"""Shortest time between two counts of the same region."""
SEARCH_INTERVAL_MS: Final = 1_000
"""Time between two searches for regions to count, if the last search found none."""
MARKS_MAX: Final = 256
"""Number of keys that are remembered during a count. With this number, the middle of a region is found with an error
of at most 0.5 %."""


class _Scan:
    """A scan over the records of a region in one column family."""

    __slots__ = ("cursor", "every", "keys", "last", "marks", "size_bytes", "skip")

    def __init__(self, low: bytes) -> None:
        self.cursor = low
        self.size_bytes = 0
        self.keys = 0
        self.last = b""
        self.marks: list[tuple[int, bytes]] = []
        self.every = self.skip = 1

    def take(self, key: bytes, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if key[:-TS_BYTES] != self.last:  # versions of the same key follow each other
            self.last = key[:-TS_BYTES]
            self.keys += 1
        self.skip -= 1
        if not self.skip:
            self.marks.append((self.size_bytes, key))
            if len(self.marks) >= MARKS_MAX:
                self.marks = self.marks[1::2]
                self.every *= 2
            self.skip = self.every

    def middle(self) -> bytes:
        """The stored key that divides the scanned bytes in half."""
        at = bisect_left(self.marks, (self.size_bytes // 2, b""))
        return self.marks[min(at, len(self.marks) - 1)][1] if self.marks else b""


class _Count:
    """A size measurement of one region that is in progress. It scans the write records, then the long values, which are
    stored separately."""

    __slots__ = ("epoch", "region_id", "values", "writes")

    def __init__(self, region: Region) -> None:
        low, _high = encode_bounds(region.start, region.end)
        self.region_id: Final = region.id
        self.epoch: Final = region.epoch
        self.writes: Final = _Scan(low)
        self.values: _Scan | None = None

    @property
    def size_bytes(self) -> int:
        return self.writes.size_bytes + (0 if self.values is None else self.values.size_bytes)

    def middle(self) -> bytes:
        """The middle of the write records or of the long values, whichever have more bytes in total."""
        values = self.values
        return (
            values.middle()
            if values is not None and values.size_bytes > self.writes.size_bytes
            else (self.writes.middle())
        )


class RegionSize(NamedTuple):
    """The fields of RegionLoad that describe the size."""

    size_bytes: int = UNKNOWN_BYTES
    keys: int = 0
    middle_key: bytes = b""


class _Counted(NamedTuple):
    size: RegionSize
    epoch: RegionEpoch
    applied: LogIndex
    counted_ms: int


class SizeWatch:
    """The sizes of the replicas of one worker. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost, engine: Engine) -> None:
        self._replicas: Final = host.replicas
        self._engine: Final = engine
        self._written: Final = host.tracker.subscribe(Change.VISITED, Change.READ)
        self._known: dict[RegionId, _Counted] = {}
        self._count: _Count | None = None
        self._to_count: list[RegionId] = []
        """Regions whose size must be counted, in reverse order."""
        self._next_search_ms = 0
        self._size_changed: dict[RegionId, Replica] = {}
        """Replicas that may have changed since their size was counted."""
        self._finished: dict[RegionId, Replica] = {}

    def size_of(self, replica: Replica) -> RegionSize:
        """The size of a replica."""
        known = self._counted(replica)
        return RegionSize() if known is None else known.size

    def take_changed(self) -> dict[RegionId, Replica]:
        """The replicas whose size has changed since the last call, although they may have applied no entry."""
        finished, self._finished = self._finished, {}
        return finished

    def _counted(self, replica: Replica) -> _Counted | None:
        known = self._known.get(replica.region_id)
        return known if known is not None and known.epoch == replica.region.epoch else None

    def tick(self, now_ms: int) -> None:
        """Continue counting. REQUIRES: the engine is not blocked."""
        room = RECORDS_PER_TICK
        while room > 0:
            if self._count is None:
                self._count = self._begin(now_ms)
            count = self._count
            if count is None:
                return
            replica = self._replicas.get(count.region_id)
            if replica is None or not replica.leads or replica.region.epoch != count.epoch:
                self._count = None
                continue
            low, high = encode_bounds(replica.region.start, replica.region.end)
            scan, family = (
                (count.writes, ColumnFamily.WRITE) if count.values is None else (count.values, ColumnFamily.DEFAULT)
            )
            left = self._scan(scan, family, high, room)
            if left <= 0:
                return
            room = min(left, room - SCAN_START_COST)
            if count.values is None:
                count.values = _Scan(low)
            else:
                self._count = None
                self._finish(count, replica, now_ms)

    def _scan(self, scan: _Scan, family: ColumnFamily, high: bytes, room: int) -> int:
        """Scan up to `room` records. Returns the unused part of this budget. If the result is 0 or less, the scan may
        not be complete."""
        for key, value in self._engine.scan(family, scan.cursor, high):
            scan.take(key, len(key) + len(value))
            scan.cursor = key + b"\0"
            room -= 1 + len(value) // RECORD_BYTES
            if room <= 0:
                break
        return room

    @property
    def counting(self) -> bool:
        """Whether a region is being counted, so that the next tick should come soon."""
        return self._count is not None or bool(self._to_count)

    def _begin(self, now_ms: int) -> _Count | None:
        """Begin to measure the size of the region whose last measurement is the oldest."""
        if not self._to_count and now_ms >= self._next_search_ms:
            self._to_count = self._find_changed(now_ms)
            self._next_search_ms = now_ms + SEARCH_INTERVAL_MS
        while self._to_count:
            replica = self._replicas.get(self._to_count.pop())
            if replica is not None and replica.leads:
                return _Count(replica.region)
        return None

    def _find_changed(self, now_ms: int) -> list[RegionId]:
        """The changed regions that this worker leads. The last element is the region that is counted next."""
        self._size_changed.update(self._written.take())
        if len(self._known) > len(self._replicas):
            self._known = {region_id: one for region_id, one in self._known.items() if region_id in self._replicas}
        due = []
        for region_id, replica in tuple(self._size_changed.items()):
            known = self._counted(replica)
            counted = known is not None and replica.applied == known.applied
            if counted or not replica.leads or self._replicas.get(region_id) is not replica:
                del self._size_changed[region_id]
            elif known is None:
                due.append((0, region_id))
            elif now_ms - known.counted_ms >= COUNT_INTERVAL_MS:
                due.append((known.counted_ms, region_id))
        due.sort(reverse=True)
        return [region_id for _counted_ms, region_id in due]

    def _finish(self, count: _Count, replica: Replica, now_ms: int) -> None:
        stored = count.middle()
        key = decode_key(stored[:-TS_BYTES]) if stored else b""
        size = RegionSize(count.size_bytes, count.writes.keys, key if key > replica.region.start else b"")
        self._known[count.region_id] = _Counted(size, count.epoch, replica.applied, now_ms)
        self._finished[count.region_id] = replica
