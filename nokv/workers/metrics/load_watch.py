"""LoadWatch measures the load of each region for the schedulers, which split, merge and move regions.

CPU time limits what a worker can do. So the load of a region is the region's share of the worker's CPU
time, by the work that its replica has done. LoadWatch also samples the keys of requests (key_samples.py), and reports
the sizes from SizeWatch together with the loads.

- A backup or a large count *passes* through each region once. Its CPU time is not the load of any region, because the
  pass would have left a region by the time it had moved. Passes that keep returning to a region are its load.
- Drops, backfills and restores mark their requests as a pass. Collecting a run of deleted keys is a pass too.
- Only about SAMPLES_PER_S requests are examined per second. For all other requests, a counter is decremented.
- Measurements are not stored. After a restart all values are measured again, and are reported as unknown until
  then.
"""

from collections.abc import Callable, Mapping
from heapq import nlargest
from math import isclose
from operator import attrgetter
from random import Random
from typing import Final, NamedTuple

from nokv.mvcc.footprint import Footprint
from nokv.proto.frame import Frame
from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.kv import READ_KINDS, LookupRequest, ScanRequest
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.proto.region import PeerRole, printable
from nokv.proto.stats import HotKey, Skew
from nokv.workers.base.change_tracker import Change
from nokv.workers.fairness.costs import BYTES_PER_KEY
from nokv.workers.metrics.key_samples import CallSamples, KeySamples
from nokv.workers.metrics.size_watch import SizeWatch
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost

SAMPLES_PER_S: Final = 80
"""Number of requests that a worker examines per second. The number of requests between two samples is random, so that
periodic requests are sampled fairly."""
KEYS_PER_SAMPLE_MAX: Final = 8
"""Number of keys that are taken from a request with many keys."""
HOT_KEYS_MAX: Final = 8
"""Maximum number of hot keys that a worker reports."""
HOT_REGIONS_MAX: Final = 8
"""Number of the busiest regions in which hot keys are searched, and whose skew is reported."""

MEASURE_MS: Final = 900
"""Minimum time over which rates are measured, which is about a heartbeat interval."""
MEASURES_PER_S: Final = 250
"""Number of replicas that are measured per second, at about 15 us each. If more replicas are active, each one is
measured less often."""
SMOOTH_MS: Final = 5000
"""Time constant of the smoothed rates, so that a short peak does not move regions."""
QUIET_MS: Final = SMOOTH_MS
"""Time without work after which the rates of a replica are 0. Smoothed rates would fade for about a minute, and each
new value is sent to all nodes."""
COPY_LINGERS_MS: Final = 5000
"""Time after the copy of a replica for which the measured CPU time is still too high: it includes the copy, or the
deletion of the old replica."""

WORK_US: Final = 50.0
"""CPU time of a unit of work, which is a read that arrives alone.

A worker assumes this value until it has measured the actual time.
"""
WRITE_WORK: Final = 2.0
MUTATION_WORK: Final = 2.0
ENTRY_WORK: Final = 8.0
BYTE_WORK: Final = 0.001
"""The work of a proposed write, an applied mutation, a log entry, and a byte of a request or reply.

The unit is the work of one read. An entry counts twice for the leader.
"""
PAGE_KEY_WORK: Final = 0.05
"""The work of a key in a long page, apart from its bytes."""
PASSES_MAX: Final = 2
"""How many times passes may read a region without a pause of QUIET_MS, before they count as its load."""


class _Counts(NamedTuple):
    """What a replica has done since the process started."""

    reads: int
    writes: int
    bytes: int
    mutations: int
    """Without those of passes."""
    entries: int
    pass_records: int

    @classmethod
    def of(cls, replica: Replica) -> _Counts:
        traffic = replica.traffic
        machine = replica.machine
        mutations = machine.mutations - machine.pass_mutations
        pass_records = machine.pass_mutations + machine.run_records
        return cls(traffic.reads, traffic.writes, traffic.bytes, mutations, replica.applied, pass_records)


class _Passes:
    """Tells a single pass through a region from passes that keep returning. Sizes are costs in keys."""

    __slots__ = ("_quiet_ms", "_read_keys", "region_keys")

    def __init__(self) -> None:
        self.region_keys = 0
        self._read_keys = 0
        self._quiet_ms = 0

    @property
    def keep_returning(self) -> bool:
        return self._read_keys > PASSES_MAX * self.region_keys

    def add_page(self, keys: int) -> None:
        self._quiet_ms = 0
        self._read_keys += keys

    def end_period(self, passed_ms: int) -> None:
        self._quiet_ms += passed_ms
        if self._quiet_ms >= QUIET_MS:
            self._read_keys = 0


class _Known:
    """The measurements of one replica, since it has had its present range and role."""

    __slots__ = (
        "calls", "cost_us_per_s", "counts", "hot_partition", "is_new", "leads", "load", "measured_ms",
        "page_work", "passes", "quiet_ms", "reads_per_s", "samples", "skew", "version", "writes_per_s",
    )  # fmt: skip

    def __init__(self, replica: Replica, before: _Known | None) -> None:
        """The counts and the cost continue from `before`, so that the load of the worker does not seem to drop."""
        self.version: Final = replica.region.epoch.version
        self.leads: Final = replica.leads
        self.samples: Final = KeySamples()
        self.calls: Final = CallSamples()

        self.counts: _Counts = _Counts.of(replica) if before is None else before.counts
        self.is_new = True
        """Whether the current interval has begun before the present range and role, so that it gives no rates."""
        self.measured_ms = self.quiet_ms = 0
        self.passes: _Passes = _Passes() if before is None else before.passes
        self.page_work: float = 0.0 if before is None else before.page_work
        """What long pages and passes add to the work that `counts` give for this interval. It can be negative."""
        self.cost_us_per_s: float = 0.0 if before is None else before.cost_us_per_s
        self.reads_per_s = self.writes_per_s = 0.0
        self.skew = Skew.NONE
        self.hot_partition = b"", 0.0, 0.0
        self.load: RegionLoad | None = None

    def describes(self, replica: Replica) -> bool:
        """Whether the replica still has the range and the role that were measured."""
        return self.version == replica.region.epoch.version and self.leads == replica.leads

    def weight(self, passed_ms: int) -> float:
        """The weight of the newest measurement in the smoothed rates.

        During the first SMOOTH_MS, the weight yields a plain mean, so that the rates need not rise slowly from 0.
        """
        return min(1.0, passed_ms / max(1, min(SMOOTH_MS, self.measured_ms)))


class LoadWatch:
    """The loads of all replicas of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        worker_id: WorkerId,
        host: ReplicaHost,
        sizes: SizeWatch,
        rng: Random,
        copies: Callable[[], Mapping[RegionId, int]] = dict,
    ) -> None:
        """`copies` returns the bytes that the running snapshots and moves of each region have copied."""
        self._copies: Final = copies
        self._worker_id: Final = worker_id
        self._host: Final = host
        self._replicas: Final = host.replicas
        self._sizes: Final = sizes
        self._meter: Final = host.meter
        self._rng: Final = rng
        self._used: Final = host.tracker.subscribe(Change.VISITED, Change.READ)
        self._changed_status: Final = host.tracker.subscribe(Change.STATUS)

        self.countdown = self._distance = self._mean_distance = 1
        """Numbers of requests: `countdown` until the next sample, `_distance` from the last sample to the next, and
        `_mean_distance` between two samples on average.
        """
        self._requests = 0
        """Requests since the last measurement."""
        self._pass_work = 0.0
        """The work of all passes since the last measurement."""
        self._known: dict[RegionId, _Known] = {}
        self._measured_ms = -MEASURE_MS
        self._cpu_us = self._cpu_read_ms = 0
        self._cpu_us_per_s = 0.0
        self._us_per_work = 0.0
        self._usual_us_per_work = WORK_US
        """The CPU time of a unit of work when the worker last copied nothing."""
        self._copied_ago_ms = COPY_LINGERS_MS
        self._copied_bytes: Mapping[RegionId, int] = {}
        self._loads: tuple[RegionLoad, ...] = ()
        self._reported: tuple[RegionLoad, ...] = ()
        self._load_changed: dict[RegionId, Replica] = {}
        """Replicas whose load may have changed since the last measurement."""

    # ---- requests ----------------------------------------------------------------------------------------------------

    def count(self, frame: Frame, footprint: Footprint) -> None:
        """Count a request, and sample it if it is its turn."""
        self.countdown -= 1
        if not self.countdown:
            self.sample(frame, footprint)
        if frame.passes:
            self._note_pass_request(frame, footprint)

    def _note_pass_request(self, frame: Frame, footprint: Footprint) -> None:
        """Count a marked request apart from its region. The state machine counts its mutations."""
        known = self._known.get(RegionId(frame.region_id))
        if known is None or not known.leads:
            return
        work = float(footprint.calls)
        if frame.kind not in READ_KINDS:
            work = WRITE_WORK * footprint.calls + BYTE_WORK * (frame.end - frame.start)
        known.page_work -= work
        self._pass_work += work

    def sample(self, frame: Frame, footprint: Footprint) -> None:
        """Record keys of a request."""
        self._requests += self._distance
        self.countdown = self._distance = 1 + int(self._rng.random() * (2 * self._mean_distance - 1))
        if self._requests > 2 * SAMPLES_PER_S * self._mean_distance:
            self._mean_distance *= 2  # the load has risen since the last measurement
        region_id = RegionId(frame.region_id)
        known = self._known.get(region_id)
        replica = self._replicas.get(region_id)
        if known is None or replica is None:
            return
        known.calls.add(footprint, is_write=frame.kind not in READ_KINDS)
        keys = footprint.keys if footprint.bounds is None else footprint.bounds[:1]
        if isinstance(footprint.request, LookupRequest) and footprint.request.pages:
            keys = tuple([page.start for page in footprint.request.pages])
        taken = keys if len(keys) <= KEYS_PER_SAMPLE_MAX else self._rng.sample(keys, KEYS_PER_SAMPLE_MAX)
        for key in filter(replica.region.covers, taken):
            known.samples.add(key, is_write=frame.kind not in READ_KINDS, weight=len(keys) / len(taken))
        known.load = None
        self._load_changed[region_id] = replica

    def note_long_page(self, frame: Frame, footprint: Footprint, keys: int, size_bytes: int) -> None:
        """Count the content of a page apart from its region if the page belongs to a pass: to a marked scan,
        to a scan with a low priority, or to a count that goes on to the end of the region."""
        request = footprint.request
        known = self._known.get(RegionId(frame.region_id))
        replica = self._replicas.get(RegionId(frame.region_id))
        if known is None or replica is None or not isinstance(request, ScanRequest):
            return
        is_pass = frame.passes or frame.has_low_priority or (request.count_only and request.end == replica.region.end)
        if not is_pass:
            return

        # The counts of the replica include the bytes of the page, but not its keys.
        byte_work = BYTE_WORK * size_bytes
        key_work = PAGE_KEY_WORK * keys
        if not frame.passes:
            known.passes.add_page(keys)
        if known.passes.keep_returning and not frame.passes:
            known.page_work += key_work
        else:
            known.page_work -= byte_work
            self._pass_work += byte_work + key_work

    def hot(self) -> tuple[HotKey, ...]:
        """The keys and partitions with the most requests, the busiest first. The rates are estimated from samples."""
        busiest = self._busiest()
        found = [
            HotKey(printable(key), region_id, round(reads * rate, 1), round(writes * rate, 1))
            for rate, region_id in busiest
            for key, reads, writes in self._known[region_id].samples.hot_keys()
        ]
        for rate, region_id in busiest:
            key, reads, writes = self._known[region_id].hot_partition
            if key:
                rates = round(reads * rate, 1), round(writes * rate, 1)
                found.append(HotKey(printable(key), region_id, *rates, is_partition=True))
        return tuple(nlargest(HOT_KEYS_MAX, found, key=attrgetter("requests_per_s")))

    def skewed(self) -> tuple[tuple[RegionId, Skew], ...]:
        """The busiest regions whose requests no split can divide, with the reason."""
        return tuple((id_, skew) for _rate, id_ in self._busiest() if (skew := self._known[id_].skew))

    def _busiest(self) -> list[tuple[float, RegionId]]:
        """(requests per second, region id) for the regions with the most requests."""
        rates = []
        for region_id in self._load_changed:
            known = self._known.get(region_id)
            if known is not None and (rate := known.reads_per_s + known.writes_per_s):
                rates.append((rate, region_id))
        return sorted(rates, reverse=True)[:HOT_REGIONS_MAX]

    # ---- loads -------------------------------------------------------------------------------------------------------

    def loads(self, now_ms: int) -> tuple[RegionLoad, ...]:
        """The loads of all replicas, by region id. Loads are measured again if the last measurement is old enough."""
        passed_ms = now_ms - self._measured_ms
        distance_ms = max(MEASURE_MS, len(self._load_changed) * 1000 // MEASURES_PER_S)
        has_news = self._has_new_leader() or len(self._loads) != len(self._replicas)
        if passed_ms >= distance_ms:
            self._measure(passed_ms)
            self._measured_ms = now_ms
        elif has_news:
            self._report_changes()
        return self._loads

    def _has_new_leader(self) -> bool:
        """Whether a replica has begun to lead since its last measurement. Only leaders report the region's size."""
        changed = self._changed_status.take()
        return any(one.leads and id_ in self._known and not self._known[id_].leads for id_, one in changed.items())

    def changed_loads(self, now_ms: int, *, full: bool) -> tuple[RegionLoad, ...]:
        """The loads for a heartbeat: all if `full`, otherwise those that changed since the last heartbeat."""
        loads = self.loads(now_ms)
        reported = self._reported
        if loads is reported:
            return loads if full else ()
        self._reported = loads
        known = {load.region_id: load for load in reported}
        return loads if full else tuple(load for load in loads if known.get(load.region_id) is not load)

    def _find_active(self) -> dict[RegionId, Replica]:
        """The replicas that may have changed. Idle replicas, of which there may be thousands, keep their old values."""
        replicas = self._replicas
        active = self._load_changed
        active.update(self._used.take())
        for region_id, replica in {**self._sizes.take_changed(), **self._measure_copies()}.items():
            active[region_id] = replica
            if region_id in self._known:
                self._known[region_id].load = None
        for region_id in [region_id for region_id, replica in active.items() if replicas.get(region_id) is not replica]:
            del active[region_id]

        for region_id, replica in active.items():
            known = self._known.get(region_id)
            if known is None or not known.describes(replica):
                self._known[region_id] = _Known(replica, known)
        if len(self._known) > len(replicas):
            self._known = {region_id: known for region_id, known in self._known.items() if region_id in replicas}
        return active

    def _report_changes(self) -> None:
        """Report new replicas, leaders and ranges. Their rates wait for the end of the interval, because the work of
        one pass, divided by a few milliseconds, would look like several cores."""
        for region_id, replica in self._find_active().items():
            if self._known[region_id].load is None:
                self._known[region_id].load = self._load(replica)
        self._list_loads()

    def _list_loads(self) -> None:
        self._loads = tuple(load for id_ in sorted(self._known) if (load := self._known[id_].load) is not None)

    def _measure(self, passed_ms: int) -> None:
        """Update the rates at the end of an interval."""
        active = self._find_active()
        work = {
            region_id: self._work(replica, passed_ms)
            for region_id, replica in active.items()
            if not self._is_idle(replica)
        }
        if len(work) < len(active):
            self._load_changed = {region_id: active[region_id] for region_id in work}
        self._measure_worker((sum(work.values()) + self._pass_work) * 1000 / passed_ms, passed_ms)
        self._pass_work = 0.0
        for region_id, done in work.items():
            known = self._known[region_id]
            cost = self._us_per_work * done * 1000 / passed_ms
            known.cost_us_per_s += (cost - known.cost_us_per_s) * known.weight(passed_ms)
            known.quiet_ms = 0 if done else known.quiet_ms + passed_ms
            if known.quiet_ms >= QUIET_MS:
                known.reads_per_s = known.writes_per_s = known.cost_us_per_s = 0.0
                known.calls.fade(0.0)
            known.load = self._load(active[region_id])
        if work or len(self._loads) != len(self._known):
            self._list_loads()

    def _measure_copies(self) -> dict[RegionId, Replica]:
        """Update the progress of copies. Returns the replicas that are copied, or were at the last measurement."""
        before = self._copied_bytes
        self._copied_bytes = self._copies()
        return {id_: self._replicas[id_] for id_ in (*before, *self._copied_bytes) if id_ in self._replicas}

    def _measure_worker(self, work_per_s: float, passed_ms: int) -> None:
        """Update the CPU time of a unit of work, and the distance between samples.

        Copying a replica needs CPU time too, but this time is not the load of any region. So during a copy, the CPU
        time of a unit of work is capped at its value from before the copy.
        """
        meter = self._meter
        if meter.cpu_read_ms != self._cpu_read_ms:
            self._cpu_us_per_s = (meter.cpu_us_total - self._cpu_us) * 1000 / (meter.cpu_read_ms - self._cpu_read_ms)
            self._cpu_us = meter.cpu_us_total
            self._cpu_read_ms = meter.cpu_read_ms
        self._copied_ago_ms = 0 if self._host.copies_data else self._copied_ago_ms + passed_ms
        if work_per_s:
            measured = self._cpu_us_per_s / work_per_s
            copies = self._copied_ago_ms < COPY_LINGERS_MS
            self._us_per_work = min(measured, self._usual_us_per_work) if copies else measured
            if not copies:
                self._usual_us_per_work = measured
        self._mean_distance = max(1, self._requests * 1000 // passed_ms // SAMPLES_PER_S)
        self._requests = 0
        self.countdown = self._distance = min(self.countdown, 2 * self._mean_distance)

    def _is_idle(self, replica: Replica) -> bool:
        """Whether a replica was idle at the last measurement and has done nothing since."""
        known = self._known[replica.region_id]
        if known.load is None or known.is_new:
            return False
        return not (known.cost_us_per_s or known.reads_per_s or known.writes_per_s) and known.counts == _Counts.of(
            replica
        )

    def _work(self, replica: Replica, passed_ms: int) -> float:
        """Update the rates of a replica. Returns the replica's work since the last measurement, in reads."""
        known = self._known[replica.region_id]
        old = known.counts
        new = _Counts.of(replica)
        known.counts = new
        work = max(0.0, _work_between(old, new, leads=known.leads) + known.page_work)
        known.page_work = 0.0
        self._pass_work += MUTATION_WORK * (new.pass_records - old.pass_records)
        known.passes.end_period(passed_ms)
        if known.is_new:
            known.is_new = False
            return work
        known.measured_ms = known.measured_ms + passed_ms
        weight = known.weight(passed_ms)
        known.reads_per_s += ((new.reads - old.reads) * 1000 / passed_ms - known.reads_per_s) * weight
        known.writes_per_s += ((new.writes - old.writes) * 1000 / passed_ms - known.writes_per_s) * weight
        known.samples.end_period()
        known.calls.fade(0.5 ** (2 * passed_ms / SMOOTH_MS))
        return work

    def _load(self, replica: Replica) -> RegionLoad:
        known = self._known[replica.region_id]
        copied_bytes = self._copied_bytes.get(replica.region_id, 0)
        if not replica.leads:
            return RegionLoad(replica.region_id, self._worker_id, known.cost_us_per_s, copied_bytes=copied_bytes)
        size = self._sizes.size_of(replica)
        if size.size_bytes != UNKNOWN_BYTES:
            known.passes.region_keys = max(size.keys, size.size_bytes // BYTES_PER_KEY)
        calls = known.calls
        load_key, known.skew = known.samples.division()
        partition, reads, writes = known.hot_partition = known.samples.hot_partition()
        return RegionLoad(
            replica.region_id,
            self._worker_id,
            known.cost_us_per_s,
            leads=True,
            reads_per_s=known.reads_per_s,
            writes_per_s=known.writes_per_s,
            size_bytes=size.size_bytes,
            keys=size.keys,
            middle_key=size.middle_key,
            load_key=load_key,
            role_bytes=self._sizes.roles.of(replica.region),
            served_per_s=calls.served(known.reads_per_s, known.writes_per_s),
            multi_key_percent=round(100 * calls.multi_key / (calls.reads + calls.writes or 1)),
            multi_partition_percent=round(100 * calls.multi_partition / (calls.reads + calls.writes or 1)),
            hot_partition=b"" if isclose(reads + writes, 1) else partition,
            live=size.live,
            copied_bytes=copied_bytes,
            filled_learners=_filled_learners(replica),
        )


def _filled_learners(leader: Replica) -> int:
    learners = [peer.id for peer in leader.region.peers if peer.role is PeerRole.LEARNER]
    if not learners:
        return 0
    matches = leader.node.match_indexes()
    return sum(matches.get(peer_id, 0) > 0 for peer_id in learners)


def _work_between(old: _Counts, new: _Counts, *, leads: bool) -> float:
    """The work of a replica between two counts, in reads."""
    served = new.reads - old.reads + WRITE_WORK * (new.writes - old.writes) + BYTE_WORK * (new.bytes - old.bytes)
    mutations = new.mutations - old.mutations
    # A snapshot raises the applied index without applying entries, so count at most one entry for each mutation.
    entries = min(new.entries - old.entries, mutations)
    return served + MUTATION_WORK * mutations + ENTRY_WORK * (1 + leads) * entries
