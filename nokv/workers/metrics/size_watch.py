"""SizeWatch knows the size of each replica and a key that halves it, for the schedulers that split, merge and move.

The engine counts every write (nokv.storage.sizes), so a size is a sum of a few numbers. SizeWatch gives the remaining
work, short scans, a limited share of the worker's time:

- A replica is visited after it has applied entries, and while its size is an estimate. Idle replicas cost nothing.
- Time that the visits leave is used to fill in the summaries that buckets lack, as in data of versions before 0.9.
- Steps take at most a tenth of the time, also if they wait for the disk, and usually 1 to 2 ms each.
- A size that is needed now, as after a split, is found at once from a separate budget.
- If possible, the middle key does not lie inside a table, a partition, a queue or a lock (nokv.region.structures). If
  the middle key must lie inside such a structure, the leader also reports the size without old versions (LiveSize).
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from nokv.mvcc.records import decode_commit, is_lock
from nokv.proto.access import Role
from nokv.proto.ids import LogIndex, RegionId, Ts
from nokv.proto.region import Region
from nokv.region.structures import is_costly_cut, nearest_end, structures_cut_by
from nokv.storage.engine import SCAN_COST_BYTES, Bucket, ColumnFamily, Engine
from nokv.storage.keys import TS_BYTES, encode_ts, has_timestamp
from nokv.storage.sizes.buckets import BUCKET_RECORDS_MAX
from nokv.storage.sizes.size_map import CALL_COST, PART_MIN, SCAN_COST_MAX, Budget, RangeSize, SizeMap
from nokv.workers.base.change_tracker import Change
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.metrics.role_sizes import RoleSizes
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost

STEP_COST: Final = SCAN_COST_MAX
"""Budget of one step for visiting replicas. A step has at least the same budget again for cutting large buckets."""
LATE_COST_PER_MS: Final = 150
LATE_COST_MAX: Final = BUCKET_RECORDS_MAX
"""For each millisecond that a step is late, its budget for cutting large buckets grows by LATE_COST_PER_MS, up to
LATE_COST_MAX.

Passes are long during a bulk load, and the scans must keep up with the writes.
"""
REPORT_COST: Final = 2 * BUCKET_RECORDS_MAX
"""The budget for scans that calls of `size_of` may use between two steps.

After a split, it is enough to measure both regions and to find their middle keys.
"""
VISIT_COST: Final = 32
"""Cost of a visit without scans."""
PAUSE_MS_MIN: Final = 10
PAUSE_MS_MAX: Final = 1000
PAUSE_FACTOR: Final = 10
"""The time from the start of a step to the start of the next step is PAUSE_FACTOR times the duration of the step, but
at least PAUSE_MS_MIN and at most PAUSE_MS_MAX."""
SEARCH_INTERVAL_MS: Final = 1000
"""Time between two searches for replicas that have changed."""
REVISITS_MAX: Final = 64
"""Maximum number of replicas that one search chooses only because they have applied entries.

Further such replicas take turns in later searches.
"""

ESTIMATE_INTERVAL_MS: Final = 5000
"""Shortest time between two estimates of a region. An estimate takes about 2 ms for each GiB."""
PARTS_MIN: Final = 16
PART_BYTES_MAX: Final = 32 << 20
"""The minimum number and the maximum size of the parts into which LiveSize divides a region.

At the place where the live keys begin, an estimate may be wrong by about one part or one bucket.
"""
PROBE_RECORDS: Final = 32


class _Visit(NamedTuple):
    """The result of the last visit of a replica. The metrics of the worker are the sums of these sizes."""

    size: RangeSize
    region: Region
    applied: LogIndex


class LiveSize:
    """Estimates the size of one replica without its old versions, as long as it has the same range. Much data may pass
    through a small queue before garbage collection removes it, and these old versions must not cause a split.

    The region is divided into parts of about equal size. A few commit records of each part stand for the whole part.
    """

    def __init__(self, replica: Replica, sizes: SizeMap, engine: Engine) -> None:
        self._region: Final = replica.region
        self._replica = replica
        self._sizes = sizes
        self._engine = engine
        self._applied = -1
        self._due_ms = 0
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
                self._due_ms = now_ms + ESTIMATE_INTERVAL_MS
                part_bytes = min(size_bytes // PARTS_MIN, PART_BYTES_MAX)
                self._work = self._estimate(self._sizes.parts(self._region.start, self._region.end, part_bytes))
            else:
                return

    def _estimate(self, parts: list[tuple[Bucket, bytes]]) -> Iterator[int]:
        """Yields the cost of each probe. The engine may change between two probes."""
        live_bytes = live_keys = 0.0
        for part, end in parts:
            of_bytes, of_keys, cost = probe(self._engine, part.start, end, self._replica.proposals.max_known_ts)
            live_bytes = live_bytes + of_bytes * part.size_bytes
            live_keys = live_keys + of_keys * part.keys
            yield cost
        self.found = round(live_bytes), round(live_keys)


def probe(engine: Engine, low: bytes, high: bytes, ts: Ts) -> tuple[float, float, int]:
    """Sample the first records of a range of stored keys.

    Returns the share of the bytes that are live, the share of the keys that are live, and the cost of the probe. Long
    values take most of the bytes. So the probe begins at the first long value, and assumes that all long values have
    the same length.
    """
    first = engine.seek_key(ColumnFamily.DEFAULT, low)
    low = max(low, first[:-TS_BYTES]) if first is not None and (not high or first < high) else low
    records = list(islice(engine.scan(ColumnFamily.WRITE, low, high), PROBE_RECORDS))
    # `decided` is the last key whose newest version lies behind the scan, so its further records are old versions.
    decided = low[:-TS_BYTES] if has_timestamp(low) else b""
    long_bytes = 0
    sizes = list[int]()
    live = dict[bytes, int]()
    for stored, raw in records:
        key = stored[:-TS_BYTES]
        record = decode_commit(raw)
        if record.has_txn_record and not long_bytes:
            long_bytes = len(stored) + len(engine.get(ColumnFamily.DEFAULT, key + encode_ts(record.start_ts)) or b"")
        sizes.append(len(stored) + len(raw) + long_bytes * record.has_txn_record)
        if key != decided and not is_lock(raw):
            decided = key
            live[key] = sizes[-1] * record.has_value_at(ts)
    of_keys = sum(map(bool, live.values())) / max(1, len({stored[:-TS_BYTES] for stored, _raw in records}))
    # Leave the first record out of a full sample. A probe usually begins at the newest version of a key, so this record
    # would make the live share seem too high.
    if len(records) == PROBE_RECORDS:
        live.pop(records[0][0][:-TS_BYTES], None)
        del sizes[0]
    return (
        sum(live.values()) / max(1, sum(sizes)),
        of_keys,
        CALL_COST + 2 * len(records) + long_bytes // SCAN_COST_BYTES,
    )


class SizeWatch(Job):
    """The sizes of the replicas of one worker. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost, engine: Engine, clock_ms: Callable[[], int]) -> None:
        self._replicas: Final = host.replicas
        self._checkpoint: Final = host.checkpoint
        self._meter: Final = host.meter
        self._jobs: Final = host.jobs
        self._clock_ms: Final = clock_ms
        self._engine: Final = engine
        self._map: Final = SizeMap(engine)
        self._live: Final[dict[RegionId, LiveSize]] = {}
        self.roles: Final = RoleSizes(self._map, engine)
        self._used: Final = host.tracker.subscribe(Change.VISITED)
        self._visits: Final[dict[RegionId, _Visit]] = {}
        self._waiting: Final[dict[RegionId, Replica]] = {}
        """Replicas that need a visit, in the order of their turns."""
        self._written: Final[dict[RegionId, Replica]] = {}  # replicas that wait for their turn, see REVISITS_MAX
        self._changed: dict[RegionId, Replica] = {}
        self._report_budget: Final = Budget(REPORT_COST)
        self._next_search_ms = 0
        self._applied_entries = 0  # the count of the meter at the last step

        self.next_step_ms = 0
        """End of the pause after the last step."""

    @property
    def counting(self) -> bool:
        """Whether work is left, so that the next step should come soon."""
        has_visits = bool(self._waiting or self.roles.waiting or self.roles.scans)
        return has_visits or self._map.has_large or self._map.lacks_summaries

    def size_of(self, replica: Replica) -> RangeSize:
        """The current size of a replica. The size is unknown only if the region's range has changed, and the keys
        around its new boundary are not scanned yet."""
        region = replica.region
        budget = Budget(0) if self._checkpoint.blocks_engine else self._report_budget
        size = self._measure(replica, budget)
        if budget.spent and size.size_bytes and not size.middle_key:
            # The budget did not suffice to find the middle key. Queue the replica, so that a later report has the key.
            self._waiting[region.id] = self._changed[region.id] = replica
        return size

    def set_roles(self, roles: Iterable[Role]) -> None:
        """Measure the prefixes of those roles that have a limit of bytes."""
        if self.roles.set_roles(roles):
            self._waiting.update(self._replicas)
            self._changed.update(self._replicas)

    def take_changed(self) -> dict[RegionId, Replica]:
        """The replicas whose size has changed since the last call, although they may have applied no entry."""
        changed = self._changed
        self._changed = {}
        return changed

    def step(self, effects: Effects, now_ms: int) -> bool:
        """See Job. Further steps follow while work is left or entries are applied, and otherwise with the next tick."""
        late_cost = min((now_ms - self.next_step_ms) * LATE_COST_PER_MS, LATE_COST_MAX)
        self.next_step_ms = now_ms + PAUSE_MS_MIN
        self._report_budget.cost = REPORT_COST
        if now_ms >= self._next_search_ms:
            self._next_search_ms = now_ms + SEARCH_INTERVAL_MS
            self._find_changed()
        if is_counting := self.counting:
            self._count(late_cost)
        if is_counting or self._applied_entries != self._meter.applied_entries:
            self._applied_entries = self._meter.applied_entries
            self._jobs.add_at(self, self.next_step_ms)
        return False

    def _count(self, late_cost: int) -> None:
        began_ms = self._clock_ms()
        budget = Budget(STEP_COST)
        self._map.cut_large(Budget(STEP_COST + late_cost))
        while self._waiting and not budget.spent:
            replica = self._waiting.pop(next(iter(self._waiting)))
            if self._replicas.get(replica.region_id) is replica:
                self._visit(replica, budget)
        self._map.summarise(budget)
        for region_id in self.roles.step(Budget(REPORT_COST)):
            if region_id in self._replicas:
                self._changed[region_id] = self._replicas[region_id]
        pause_ms = PAUSE_FACTOR * (self._clock_ms() - began_ms)
        self.next_step_ms = began_ms + min(max(pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)

    def _find_changed(self) -> None:
        for region_id, replica in self._used.take().items():
            last = self._visits.get(region_id)
            if last is None or last.region is not replica.region:
                self._waiting[region_id] = replica
            elif last.applied != replica.applied:
                self._written[region_id] = replica
                # Quotas depend on the sizes of roles, so measure these without waiting for the replica's turn.
                self.roles.note_change(replica.region)
        for region_id in tuple(islice(self._written, REVISITS_MAX)):
            self._waiting.setdefault(region_id, self._written.pop(region_id))
        if len(self._visits) > len(self._replicas):
            for region_id in [region_id for region_id in self._visits if region_id not in self._replicas]:
                self._forget(region_id)
                self.roles.forget(region_id)
                self._live.pop(region_id, None)

    def _visit(self, replica: Replica, budget: Budget) -> None:
        """Maintain the buckets of a replica. If the budget does not suffice, the replica waits for another turn."""
        region = replica.region
        last = self._visits.get(replica.region_id)
        self._map.maintain(region.start, region.end, budget)
        size = self._measure(replica, budget)
        if budget.spent:
            self._waiting[region.id] = replica
        elif size.live is not None and self._live[region.id].is_outdated:
            self._written[region.id] = replica
        budget.cost -= VISIT_COST
        self.roles.note_change(region)
        if last is None or last.size != size:
            self._changed[region.id] = replica
        self._forget(region.id)
        self._visits[region.id] = _Visit(size, region, replica.applied)
        self._meter.data_bytes += max(size.size_bytes, 0)
        self._meter.data_keys += size.keys

    def _measure(self, replica: Replica, budget: Budget) -> RangeSize:
        """The size of a replica. The middle key is missing while the budget does not suffice to choose it."""
        region = replica.region
        size = self._map.measure(region.start, region.end, budget)
        if not structures_cut_by(size.middle_key):
            return size

        size_bytes, keys, middle_key, _live = size
        shares: dict[bytes, float | None] = {}

        def share_at(key: bytes) -> float:
            if key not in shares and region.start < key and region.covers(key):
                shares[key] = self._map.smaller_share(region.start, key, region.end, budget)
            return shares.get(key) or 0.0

        key = nearest_end(middle_key, share_at, PART_MIN)
        live = None
        if replica.leads and is_costly_cut(key, region):
            if (live := self._live_size(replica, size_bytes, budget)) is None:
                return RangeSize(size_bytes, keys)
            # Choose the split key again, with a minimum part size that is relative to the live bytes. Otherwise the old
            # versions of a structure, such as a queue, would make its neighbours seem too small to split off.
            key = nearest_end(middle_key, share_at, PART_MIN * max(1, live[0]) / size_bytes)
        return RangeSize(size_bytes, keys, b"" if None in shares.values() else key, live)

    def _live_size(self, replica: Replica, size_bytes: int, budget: Budget) -> tuple[int, int] | None:
        live = self._live.get(replica.region_id)
        if live is None or not live.describes(replica):
            live = self._live[replica.region_id] = LiveSize(replica, self._map, self._engine)
        live.advance(size_bytes, budget, self._clock_ms())
        return live.found

    def _forget(self, region_id: RegionId) -> None:
        last = self._visits.pop(region_id, None)
        if last is not None:
            self._meter.data_bytes -= max(last.size.size_bytes, 0)
            self._meter.data_keys -= last.size.keys
