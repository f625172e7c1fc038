"""Checks whether a split by load has helped, and has it undone if not.

Calls across a boundary need more requests, and the same writes need more entries in more regions. So several workers
may serve fewer calls than one worker did. The first split is the most expensive, and may pay off only after further
splits. So all splits of a structure, or of the plain keys of one region, are judged together, as one *trial*, when its
regions have stopped changing. A join, a copy or a starved worker begins the measurement again.

- The splits stay if the regions serve more calls than before, or if a call needs hardly more CPU time.
- Boundaries between partitions also stay if hardly any call crosses them. Such a boundary adds almost no cost, so a
  drop in throughput must come from a change of the workload.
- Boundaries between plain keys also stay if the input of their leaders does not wait, because then the clients ask for
  no more. If it did not wait before either, the throughput must not have fallen: a quota for all processes of a node
  also stops the router, so no input gathers at the workers.
- They also stay if the parts have moved to different stores. A merge would copy them back, and use fewer nodes.
- Otherwise `merge-small` removes their boundaries, and the structure is not split by load for a pause that grows with
  each failure. The pause ends early if the cluster has more workers, or the structure more load, than in all failed
  trials, or if the calls are of other kinds.
"""

from itertools import zip_longest
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, Worker
from nokv.control.execution.operations import OperationPlan
from nokv.control.execution.steps import SplitAt
from nokv.control.observations.observer import Observer
from nokv.control.schedulers.common import has_waiting_input, pending_copies
from nokv.control.work import Work
from nokv.proto.region import Region
from nokv.region.structures import Structure, StructureKind, structures_cut_by

GAIN_MIN: Final = 1.05
COST_MAX: Final = 1.1
"""A rate must rise by the factor GAIN_MIN, and a CPU time by the factor COST_MAX, to count as higher. Smaller changes
may be errors of measurement."""
SHARE_MIN: Final = 0.1
"""A kind of call (see `RegionLoad.served_per_s`) with less than this share of all calls has too few samples for a
comparison."""
MIX_CHANGE_MIN: Final = 0.3
"""The calls are of other kinds if the share of one kind has changed by this much."""
REST_COOLDOWNS: Final = 3
TRIAL_COOLDOWNS: Final = 60
PAUSE_COOLDOWNS: Final = 360
"""These three times are multiples of `schedule.cooldown_ms`. Regions must be unchanged for REST_COOLDOWNS (15 s by
default), and are then measured for the same time. A trial allows no more splits after TRIAL_COOLDOWNS (5 min). The
pause after the first failed trial takes PAUSE_COOLDOWNS (30 min)."""
FAILURES_MAX: Final = 4
"""Up to this number of failed trials, each pause is four times as long as the previous pause."""


_Usage = list[float]
"""Sums over the leaders of a range. The first item is their CPU time per second. The second item is the part of this
time for calls that span partitions, and the third the part on workers whose input waits. The remaining items are the
rates of `RegionLoad.served_per_s`."""


class _Trial(Struct):
    """The splits of one structure, whose regions cover the range from `start` to `end`.

    `before` and the cluster's `workers` were measured before the first split. `after` has the measurements with the
    present `layout` (see `_measure`).
    """

    start: bytes
    end: bytes
    before: _Usage
    workers: int
    began_ms: int
    changed_ms: int
    layout: int = 0
    boundaries: set[bytes] = set()
    after: list[_Usage] = []

    def has_helped(self, structure: Structure) -> bool:
        """Whether the splits may stay. Throughput is compared for each frequent kind of call, and the worst result
        counts."""
        old_us, _spanning_us, old_delayed_us, *before = self.before
        new_us, spanning_us, delayed_us, *after = (total / len(self.after) for total in _total(*self.after))
        rates = zip_longest(before, after, fillvalue=0.0)
        gain = min((new / old for old, new in rates if old > SHARE_MIN * sum(before)), default=1.0)

        meets_demand = delayed_us <= SHARE_MIN * new_us and (
            old_delayed_us > SHARE_MIN * old_us or gain * GAIN_MIN >= 1
        )
        if structure.kind is StructureKind.PLAIN and meets_demand:
            return True
        if structure.kind is StructureKind.TABLE and spanning_us < SHARE_MIN * new_us:
            return True
        return gain >= GAIN_MIN or new_us <= COST_MAX * gain * old_us

    def had_other_calls(self, usage: _Usage) -> bool:
        """Whether the calls before the split were of other kinds than those of `usage`."""
        (_, _, _, *before), (_, _, _, *now) = self.before, usage
        if not (sum(before) and sum(now)):
            return False
        rates = zip_longest(before, now, fillvalue=0.0)
        return any(abs(old / sum(before) - new / sum(now)) >= MIX_CHANGE_MIN for old, new in rates)


class _Failure(NamedTuple):
    """The last failed trial of a structure. `workers` and `cost_us` are the highest values of all its failed trials."""

    trial: _Trial
    number: int
    at_ms: int
    workers: int
    cost_us: float


class SplitTrials(Observer):
    """The trials that this node has made as leader of group 0. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.running: Final[dict[Structure, _Trial]] = {}
        self._failures: Final[dict[Structure, _Failure]] = {}

    def begin(self) -> None:
        """Forget the running trials, because their measurements have gaps. The pauses after failed trials stay."""
        self.running.clear()

    @property
    def is_busy(self) -> bool:
        """Whether splits wait to be judged or undone."""
        return bool(self.running) or any(failure.trial.boundaries for failure in self._failures.values())

    def record(self, plan: OperationPlan, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[None]:
        """Begin or extend a trial if the plan splits a region to relieve a worker."""
        step = plan.steps[0]
        if plan.scheduler != "split-by-load" or settings.split_requests_per_s or not isinstance(step, SplitAt):
            return
        structure = self._structure_cut_by(step.keys[0], view.regions[plan.region_id].description)
        if structure not in self.running:
            regions = view.between(structure.start, structure.end)
            start, end = regions[0].description.start, regions[-1].description.end
            before, _layout = yield from _measure(view, start, end)
            self.running[structure] = _Trial(start, end, before, _workers(view), now_ms, now_ms)
        self.running[structure].boundaries.update(step.keys)
        self.running[structure].layout = 0

    def _structure_cut_by(self, key: bytes, region: Region) -> Structure:
        if cut := structures_cut_by(key):
            return cut[-1]
        plain_keys = Structure(StructureKind.PLAIN, region.start, region.end)
        return next((structure for structure in self.running if structure.is_cut_by(key)), plain_keys)

    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Judge the trials that have ended, and return the view with the state of all trials."""
        cooldown_ms = max(settings.cooldown_ms, settings.interval_ms)
        unsplittable = set[Structure]()
        harmful = set[bytes]()
        for structure, trial in list(self.running.items()):
            usage, layout = yield from _measure(view, trial.start, trial.end)
            if now_ms - trial.began_ms >= TRIAL_COOLDOWNS * cooldown_ms:
                unsplittable.add(structure)
            elif layout != trial.layout or not layout:
                trial.layout = layout
                trial.changed_ms = now_ms
                trial.after = []
            if now_ms - trial.changed_ms >= REST_COOLDOWNS * cooldown_ms:
                trial.after.append(usage)
            if now_ms - trial.changed_ms >= 2 * REST_COOLDOWNS * cooldown_ms:
                del self.running[structure]
                if not trial.has_helped(structure) and not _has_spread(structure, view):
                    last = self._failures.get(structure, _Failure(trial, 0, 0, 0, 0.0))
                    highest = max(trial.workers, last.workers), max(trial.before[0], last.cost_us)
                    self._failures[structure] = _Failure(trial, min(last.number + 1, FAILURES_MAX), now_ms, *highest)
        for structure, (trial, number, at_ms, workers_max, cost_us) in list(self._failures.items()):
            pauses = (now_ms - at_ms) / (PAUSE_COOLDOWNS * cooldown_ms)
            trial.boundaries = set(filter(view.has_boundary, trial.boundaries if pauses < 1 else ()))
            harmful |= trial.boundaries
            if pauses >= 4**FAILURES_MAX:
                del self._failures[structure]
            elif pauses < 4 ** (number - 1) and structure not in self.running:
                usage, _layout = yield from _measure(view, trial.start, trial.end)
                has_grown = _workers(view) > workers_max or usage[0] > COST_MAX * cost_us
                if trial.boundaries or not (has_grown or trial.had_other_calls(usage)):
                    unsplittable.add(structure)
        on_trial = frozenset([*self.running, *(one for one, last in self._failures.items() if last.trial.boundaries)])
        return replace(
            view, unsplittable=frozenset(unsplittable), harmful_boundaries=frozenset(harmful), on_trial=on_trial
        )


def _measure(view: ClusterView, start: bytes, end: bytes) -> Work[tuple[_Usage, int]]:
    """The usage of a range, and a hash of its regions, of the workers that lead them, and of the usable workers. The
    hash is 0 during a copy, and while the load of one of the leaders' workers is not measured yet."""
    usage = [0.0, 0.0, 0.0]
    layout = 0 if pending_copies(view) else hash((_workers(view), frozenset(view.leader_limits)))
    for region in view.between(start, end):
        yield
        if (load := region.load) is not None:
            cost_us = load.cost_us_per_s
            spanning_us = cost_us * load.multi_partition_percent / 100
            stats = view.stores[region.leader].cpu.get(load.worker_id)
            delayed_us = cost_us if has_waiting_input(stats) else 0.0
            usage = _total(usage, [cost_us, spanning_us, delayed_us, *load.served_per_s])
            is_steady = layout and Worker(region.leader, load.worker_id) not in view.unmeasured
            layout = hash((layout, region.id, region.leader, load.worker_id)) if is_steady else 0
    return usage, layout


def _has_spread(structure: Structure, view: ClusterView) -> bool:
    """Whether the regions of plain keys have their replicas on different stores."""
    placements = {frozenset(region.stores) for region in view.between(structure.start, structure.end)}
    return structure.kind is StructureKind.PLAIN and len(placements) > 1


def _workers(view: ClusterView) -> int:
    return sum(store.workers for store in view.stores.values())


def _total(*usages: _Usage) -> _Usage:
    return [sum(values) for values in zip_longest(*usages, fillvalue=0.0)]
