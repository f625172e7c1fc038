"""LoadWatch measures the load of each region for the schedulers, which split, merge and move regions.

CPU time limits what a worker can do. So the load of a region is the region's share of the worker's CPU
time. LoadWatch also finds a key that halves a region by load, and the keys with the most requests. It reports the
sizes from SizeWatch together with the loads.

- Only one in about SAMPLE_EVERY requests is examined. For all other requests, a counter is decremented.
- Measurements are not stored. After a restart all values are measured again, and are reported as unknown until
  then.
"""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from heapq import nlargest
from operator import attrgetter
from random import Random
from typing import Final

from nokv.mvcc.validate import keys_of, range_of
from nokv.proto.frame import DECODE_ERRORS, Frame
from nokv.proto.ids import RegionId, WorkerId
from nokv.proto.kv import READ_KINDS, REQUEST_DECODERS
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Region, RegionEpoch, printable
from nokv.proto.stats import HotKey
from nokv.workers.change_tracker import Change
from nokv.workers.metrics.size_watch import SizeWatch
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost

SAMPLE_EVERY: Final = 48
"""Mean number of requests between two samples. The distance is random, so that periodic requests are sampled fairly."""
SAMPLES_MAX: Final = 128
"""Number of the newest sampled keys that are kept per region."""
SAMPLES_MIN: Final = 48
"""Minimum number of samples for choosing a split key."""
PART_MIN: Final = 0.25
"""Minimum share of the requests for each part when a region is split by load. With a smaller share, the other part
would be nearly as busy as before."""

HOT_KEYS_MAX: Final = 8
"""Maximum number of hot keys that a worker reports."""
HOT_REGIONS_MAX: Final = 8
"""Number of the busiest regions in which hot keys are searched."""
HOT_SHARE_MIN: Final = 0.1
"""A key is hot if it gets at least this share of its region's requests. Random variation alone does not reach this
share."""

MEASURE_MS: Final = 900
"""Minimum time over which rates are measured, which is about a heartbeat interval."""
MEASURES_PER_S: Final = 250
"""Number of replicas that are measured per second, at about 15 us each. If more replicas are active, each one is
measured less often."""
SMOOTH_MS: Final = 3000
"""Time constant of the smoothed rates, so that a short peak does not move regions."""
NEGLIGIBLE: Final = 0.1
"""If the sum of rates and cost is below this value, all of them are reported as 0."""
WRITE_COSTS: Final = 2.0
"""Cost of a proposed write, in reads. The cost of applying a write is counted separately, on every replica."""


class _Known:
    """The measurements of one replica."""

    __slots__ = (
        "commands", "cost_us_per_s", "epoch", "load", "reads", "reads_per_s", "samples", "writes", "writes_per_s",
    )  # fmt: skip

    def __init__(self, replica: Replica) -> None:
        self.epoch: RegionEpoch = replica.region.epoch
        self.reads, self.writes, self.commands = replica.traffic.reads, replica.traffic.writes, replica.machine.commands
        self.cost_us_per_s = self.reads_per_s = self.writes_per_s = 0.0
        self.load: RegionLoad | None = None
        self.samples: deque[tuple[bytes, bool]] = deque(maxlen=SAMPLES_MAX)
        """(key, whether it was written)"""

    def hot(self, region_id: RegionId) -> Iterator[HotKey]:
        """The hot keys of the region. A region without load has no hot keys."""
        rate = (self.reads_per_s + self.writes_per_s) / len(self.samples)
        if rate:
            writes = Counter(key for key, is_write in self.samples if is_write)
            for key, count in Counter(key for key, _is_write in self.samples).items():
                if count >= HOT_SHARE_MIN * len(self.samples):
                    reads_per_s = round((count - writes[key]) * rate, 1)
                    yield HotKey(printable(key), region_id, reads_per_s, round(writes[key] * rate, 1))


class LoadWatch:
    """The loads of all replicas of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        worker_id: WorkerId,
        host: ReplicaHost,
        sizes: SizeWatch,
        rng: Random,
    ) -> None:
        self._worker_id: Final = worker_id
        self._replicas: Final = host.replicas
        self._sizes: Final = sizes
        self._meter: Final = host.meter
        self._rng: Final = rng
        self._used: Final = host.tracker.subscribe(Change.VISITED, Change.READ)

        self.countdown = SAMPLE_EVERY
        """Requests until the next sample."""
        self._known: dict[RegionId, _Known] = {}
        self._measured_ms = 0
        self._cpu_us = 0
        self._loads: tuple[RegionLoad, ...] = ()
        self._reported: tuple[RegionLoad, ...] = ()
        self._load_changed: dict[RegionId, Replica] = {}
        """Replicas whose load may have changed since the last measurement."""

    # ---- requests ----------------------------------------------------------------------------------------------------

    def sample(self, frame: Frame) -> None:
        """Record the key of a request."""
        self.countdown = 1 + self._rng.randrange(2 * SAMPLE_EVERY - 1)
        region_id = RegionId(frame.region_id)
        known, decoder = self._known.get(region_id), REQUEST_DECODERS.get(frame.kind)
        if known is None or decoder is None or region_id not in self._replicas:
            return
        try:
            request = decoder.decode(frame.body)
        except DECODE_ERRORS:
            return  # admission refuses and counts an invalid request
        bounds = range_of(request)
        keys = keys_of(request) if bounds is None else (bounds[0],)
        if keys:
            key = keys[0] if len(keys) == 1 else keys[self._rng.randrange(len(keys))]
            known.samples.append((key, frame.kind not in READ_KINDS))
            known.load = None
            self._load_changed[region_id] = self._replicas[region_id]

    def hot(self) -> tuple[HotKey, ...]:
        """The keys with the most requests, the busiest first. Rates of keys are estimated from the samples."""
        busy = nlargest(
            HOT_REGIONS_MAX,
            (one for one in self._known.items() if len(one[1].samples) >= SAMPLES_MIN),
            key=lambda one: one[1].reads_per_s + one[1].writes_per_s,
        )
        found = [key for region_id, known in busy for key in known.hot(region_id)]
        return tuple(nlargest(HOT_KEYS_MAX, found, key=attrgetter("requests_per_s")))

    # ---- loads -------------------------------------------------------------------------------------------------------

    def loads(self, now_ms: int) -> tuple[RegionLoad, ...]:
        """The loads of all replicas, by region id. Loads are measured again if the last measurement is old enough."""
        passed_ms = now_ms - self._measured_ms
        distance_ms = max(MEASURE_MS, len(self._load_changed) * 1000 // MEASURES_PER_S)
        if passed_ms >= distance_ms or len(self._loads) != len(self._replicas):
            self._measure(max(passed_ms, 1))
            self._measured_ms = now_ms
        return self._loads

    def changed_loads(self, now_ms: int, *, full: bool) -> tuple[RegionLoad, ...]:
        """The loads for a heartbeat: all if `full`, otherwise those that changed since the last heartbeat."""
        loads, reported = self.loads(now_ms), self._reported
        if loads is reported:
            return loads if full else ()
        self._reported = loads
        known = {load.region_id: load for load in reported}
        return loads if full else tuple(load for load in loads if known.get(load.region_id) is not load)

    def _measure(self, passed_ms: int) -> None:
        """Measure the replicas that may have changed. Idle replicas, of which there may be thousands, keep their old
        values."""
        replicas, active = self._replicas, self._load_changed
        active.update(self._used.take())
        for region_id, replica in self._sizes.take_changed().items():
            active[region_id] = replica
            if region_id in self._known:
                self._known[region_id].load = None
        removed = (
            [region_id for region_id in self._known if region_id not in replicas]
            if len(self._known) > len(replicas)
            else []
        )
        for region_id in removed:
            del self._known[region_id]
        for region_id in [region_id for region_id, replica in active.items() if replicas.get(region_id) is not replica]:
            del active[region_id]
        share = min(1.0, passed_ms / SMOOTH_MS)
        work = {
            region_id: self._work(replica, passed_ms, share)
            for region_id, replica in active.items()
            if not self._is_idle(replica)
        }
        if len(work) < len(active):
            self._load_changed = {region_id: active[region_id] for region_id in work}
        cpu_us = self._meter.cpu_us_total
        spent_us_per_s = (cpu_us - self._cpu_us) * 1000 / passed_ms
        self._cpu_us = cpu_us
        total = sum(work.values())
        for region_id, done in work.items():
            known = self._known[region_id]
            cost = spent_us_per_s * done / total if total else 0.0
            known.cost_us_per_s += (cost - known.cost_us_per_s) * share
            if known.reads_per_s + known.writes_per_s + known.cost_us_per_s < NEGLIGIBLE:
                known.reads_per_s = known.writes_per_s = known.cost_us_per_s = 0.0
            known.load = self._load(replicas[region_id])
        if work or removed:
            self._loads = tuple(load for id_ in sorted(self._known) if (load := self._known[id_].load) is not None)

    def _is_idle(self, replica: Replica) -> bool:
        """Whether a replica was idle at the last measurement and has done nothing since."""
        known = self._known.get(replica.region_id)
        if known is None or known.load is None or known.load.cost_us_per_s or known.load.leads != replica.leads:
            return False
        traffic, commands = replica.traffic, replica.machine.commands
        same = (known.reads, known.writes, known.commands) == (traffic.reads, traffic.writes, commands)
        return (
            same and not known.load.reads_per_s and not known.load.writes_per_s and known.epoch == replica.region.epoch
        )

    def _work(self, replica: Replica, passed_ms: int, share: float) -> float:
        """Update the rates of a replica. Returns the replica's work since the last measurement, in reads."""
        known = self._known.get(replica.region_id)
        if known is None:
            self._known[replica.region_id] = _Known(replica)
            return 0.0
        if known.epoch != replica.region.epoch:
            known.epoch = replica.region.epoch
            known.samples.clear()
        traffic, commands = replica.traffic, replica.machine.commands
        reads, writes, applied = traffic.reads - known.reads, traffic.writes - known.writes, commands - known.commands
        known.reads, known.writes, known.commands = traffic.reads, traffic.writes, commands
        known.reads_per_s += (reads * 1000 / passed_ms - known.reads_per_s) * share
        known.writes_per_s += (writes * 1000 / passed_ms - known.writes_per_s) * share
        return reads + WRITE_COSTS * writes + applied

    def _load(self, replica: Replica) -> RegionLoad:
        known = self._known[replica.region_id]
        if not replica.leads:
            return RegionLoad(replica.region_id, self._worker_id, known.cost_us_per_s)
        size = self._sizes.size_of(replica)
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
            load_key=halving_key([key for key, _is_write in known.samples], replica.region),
        )


def halving_key(samples: Sequence[bytes], region: Region) -> bytes:
    """The key that splits the sampled requests of a region into halves. Empty if there is no such key.

    A single key with nearly all requests cannot be split.
    """
    keys = sorted(key for key in samples if region.covers(key))
    if len(keys) < SAMPLES_MIN:
        return b""
    borders = [at for at in range(1, len(keys)) if keys[at] != keys[at - 1]]
    best = min(borders, key=lambda at: (abs(at - len(keys) / 2), at), default=0)
    fair = PART_MIN * len(keys) <= best <= (1 - PART_MIN) * len(keys)
    return keys[best] if best and fair and keys[best] > region.start else b""
