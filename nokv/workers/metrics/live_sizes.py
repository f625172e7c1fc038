"""Estimates the size of a region without its old versions. Much data may pass through a small queue before garbage
collection removes it, and that must not cause a split (nokv.region.structures).

The region is divided into parts of about equal size. A few commit records of each part stand for the whole part.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from nokv.mvcc.records import decode_commit, is_lock
from nokv.proto.ids import Ts
from nokv.storage.engine import SCAN_COST_BYTES, Bucket, ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, encode_ts, has_timestamp
from nokv.storage.sizes.size_map import CALL_COST, Budget, SizeMap
from nokv.workers.replica.replica import Replica

INTERVAL_MS: Final = 5000
"""Shortest time between two estimates of a region. An estimate takes about 2 ms for each GiB."""
PARTS_MIN: Final = 16
PART_BYTES_MAX: Final = 32 << 20
"""An estimate may be wrong by about one part or one bucket where the live keys begin."""
PROBE_RECORDS: Final = 32


class LiveSize:
    """The estimate for one replica, as long as it has the same range. Times are monotonic milliseconds."""

    def __init__(self, replica: Replica, sizes: SizeMap, engine: Engine) -> None:
        self._region: Final = replica.region
        self._replica, self._sizes, self._engine = replica, sizes, engine
        self._applied, self._due_ms = -1, 0
        self._work: Iterator[int] = iter(())
        self.found: tuple[int, int] | None = None
        """The bytes and the keys of the newest values. None until the first estimate is complete."""

    def describes(self, replica: Replica) -> bool:
        """Whether this is the estimate of a replica with its present range."""
        return replica is self._replica and replica.region.epoch.version == self._region.epoch.version

    @property
    def is_outdated(self) -> bool:
        """Whether entries were applied since the last estimate began, or its buckets were too large."""
        return self._applied != self._replica.applied

    def advance(self, size_bytes: int, budget: Budget, now_ms: int) -> None:
        """Continue the estimate, or begin the next one. REQUIRES: SizeMap.measure has just returned `size_bytes`."""
        while not budget.spent:
            if (cost := next(self._work, None)) is not None:
                budget.cost -= cost
            elif self.is_outdated and now_ms >= self._due_ms:
                self._applied = -1 if self._sizes.has_large else self._replica.applied
                self._due_ms = now_ms + INTERVAL_MS
                part_bytes = min(size_bytes // PARTS_MIN, PART_BYTES_MAX)
                self._work = self._estimate(self._sizes.parts(self._region.start, self._region.end, part_bytes))
            else:
                return

    def _estimate(self, parts: list[tuple[Bucket, bytes]]) -> Iterator[int]:
        """Yields the cost of each probe. The engine may change between two probes."""
        live_bytes = live_keys = 0.0
        for part, end in parts:
            of_bytes, of_keys, cost = probe(self._engine, part.start, end, self._replica.proposals.max_known_ts)
            live_bytes, live_keys = live_bytes + of_bytes * part.size_bytes, live_keys + of_keys * part.keys
            yield cost
        self.found = round(live_bytes), round(live_keys)


def probe(engine: Engine, low: bytes, high: bytes, ts: Ts) -> tuple[float, float, int]:
    """The shares of the bytes and of the keys that are live at the beginning of a range of stored keys, and the cost.

    Long values take most of the bytes. So the probe begins at the first of them, whose length stands for all.
    """
    first = engine.seek_key(ColumnFamily.DEFAULT, low)
    low = max(low, first[:-TS_BYTES]) if first is not None and (not high or first < high) else low
    records = list(islice(engine.scan(ColumnFamily.WRITE, low, high), PROBE_RECORDS))
    decided = low[:-TS_BYTES] if has_timestamp(low) else b""  # the newest version of this key has been passed
    long_bytes, sizes, live = 0, list[int](), dict[bytes, int]()
    for stored, raw in records:
        key, record = stored[:-TS_BYTES], decode_commit(raw)
        if record.has_txn_record and not long_bytes:
            long_bytes = len(stored) + len(engine.get(ColumnFamily.DEFAULT, key + encode_ts(record.start_ts)) or b"")
        sizes.append(len(stored) + len(raw) + long_bytes * record.has_txn_record)
        if key != decided and not is_lock(raw):
            decided, live[key] = key, sizes[-1] * record.has_value_at(ts)
    of_keys = sum(map(bool, live.values())) / max(1, len({stored[:-TS_BYTES] for stored, _raw in records}))
    if len(records) == PROBE_RECORDS:  # the first record is seldom an old version, however many there are
        live.pop(records[0][0][:-TS_BYTES], None)
        del sizes[0]
    return (
        sum(live.values()) / max(1, sum(sizes)),
        of_keys,
        CALL_COST + 2 * len(records) + long_bytes // SCAN_COST_BYTES,
    )
