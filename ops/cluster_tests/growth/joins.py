"""Loads data into one node, joins two nodes and then a fourth, under a steady load of gets and puts.

The nodes have default settings, so the schedulers do all the work. Each phase of change ends with their last operation,
and a quiet phase follows. Long pauses between operations are left out, because they would lower the p99 of a change.
The program reports the latency of each phase, the speed of load and copies, and the operations of each scheduler.

The run passes if:
- in each quiet phase, no region has more than twice the split size, every region has three replicas once there are
  three nodes, and the fullest node has at most 30 % more bytes than the emptiest node;
- no call fails;
- while nodes join, p99 is at most --p99-ratio times that of the quiet phase that follows, which has the same nodes;
- the schedulers do nothing later than --rest-s after the last join;
- all acknowledged writes and a sample of the loaded keys can be read, and all replicas are equal.

Sizes are those of the loaded keys and values. The default size needs about 20 GB of disk space below /tmp.
After an error or an interrupt, the data and logs stay there.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Annotated, Final

from msgspec import Meta, Struct, field

import nokv
from nokv.cli.doctor.replica_facts import compare_replicas
from nokv.config import MIB, ScheduleSection
from nokv.node.admin import AdminClient
from nokv.proto.control import RegionRoute
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import OperationState, OperationStatus
from nokv.testing.cluster import LocalCluster
from ops.cluster_tests.growth import data
from ops.cluster_tests.growth.data import MB, PAIR_BYTES, PROGRESS_S, Distribution
from ops.cluster_tests.growth.steady_load import TIMEOUT_S_MAX, Latency, SteadyLoad, latency_of
from ops.cluster_tests.load import SHOWN
from ops.cluster_tests.program import SETTINGS, Log, Program, settings_of

DEFAULTS: Final = ScheduleSection()
NODE_DIFFERENCE_MAX: Final = 0.3
POLL_S: Final = 1.0
HISTORY: Final = 64
"""Ended operations that are requested each time: more than can end within POLL_S."""
STALL_S: Final = 90.0
"""A phase has failed if the distribution is wrong and the schedulers have done nothing for this time."""
CHANGE_S_MIN: Final = 240.0
CHANGE_MB_PER_S_MIN: Final = 4.0
"""A phase has failed if the schedulers still work after CHANGE_S_MIN plus the time for the data at this speed."""
PAUSE_S_MAX: Final = 5.0
"""A longer time without operations is not part of a phase of change."""
QUIET_S_MAX: Final = 60.0
"""Only the beginning of a quiet phase is compared with its change, because the speed of a shared machine drifts."""
COMPARED_AT_ONCE: Final = 4
PENDING: Final = (OperationState.QUEUED, OperationState.RUNNING)

Period = tuple[float, float]
"""Begin and end on the monotonic clock."""


class Options(Struct, frozen=True):
    """Options of a run."""

    megabytes: Annotated[int, Meta(gt=0)] = 3000
    split_mib: Annotated[int, Meta(gt=0)] = DEFAULTS.split_bytes // MIB
    workers: Annotated[int, Meta(gt=0)] = 2
    rate: Annotated[float, Meta(ge=1)] = 200.0
    timeout_s: Annotated[float, Meta(gt=0, le=TIMEOUT_S_MAX)] = 5.0
    quiet_s: Annotated[float, Meta(gt=0)] = 20.0
    watch_s: float = 660.0
    rest_s: float = 600.0
    p99_ratio: float = 3.0
    settings: tuple[str, ...] = ()


class Phase(Struct, frozen=True):
    """The calls that began in one phase, and the distribution at its end."""

    name: str
    seconds: float
    calls: Latency
    gets: Latency
    puts: Latency
    distribution: Distribution


class Report(Struct):
    """The result of a run."""

    megabytes: int
    load_mb_per_s: float
    copy_mb_per_s: dict[str, float] = field(default_factory=dict)
    """For each phase of joins: the bytes that the new nodes got, divided by the length of the phase."""
    p99_ratios: dict[str, float] = field(default_factory=dict)
    """For each phase of joins: its p99, divided by that of the next phase."""
    phases: list[Phase] = field(default_factory=list)
    operations: dict[str, int] = field(default_factory=dict)
    """By scheduler, kind and outcome."""
    last_operation_s: float = 0.0
    watched_s: float = 0.0
    """`last_operation_s` and `watched_s` count from the last join."""
    disk_mb: list[int] = field(default_factory=list)
    """The size of each node's data files at the end."""
    failed_calls: int = 0
    lost_writes: int = 0
    wrong_keys: int = 0
    unequal_regions: int = 0
    faults: list[str] = field(default_factory=list)
    """One line for each limit that the run has missed."""

    @property
    def passed(self) -> bool:
        """Whether the run is within all limits."""
        return not self.faults


class Operations:
    """All operations of the schedulers. The cluster itself keeps only the latest operations."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[OperationStatus, float, float]] = {}
        """The last status of each operation, and its begin and end on the monotonic clock."""

    def update(self, statuses: tuple[OperationStatus, ...], now_s: float) -> None:
        """Record an answer of the cluster. The end of a pending operation is the last time that it was seen."""
        for status in statuses:
            if status.id not in self._seen or self._seen[status.id][0].state in PENDING:
                began_s = now_s - status.age_ms / 1000
                ended_s = now_s if status.state in PENDING else began_s + status.ended_ms / 1000
                self._seen[status.id] = status, began_s, ended_s

    def periods(self, first: Period) -> list[Period]:
        """`first`, and all later times with operations. Periods with at most PAUSE_S_MAX between them are joined."""
        periods = [first]
        for began_s, ended_s in sorted((began, ended) for _status, began, ended in self._seen.values()):
            if began_s > periods[-1][1] + PAUSE_S_MAX:
                periods.append((began_s, ended_s))
            else:
                periods[-1] = periods[-1][0], max(periods[-1][1], ended_s)
        return periods

    def last_end(self, since_s: float) -> float:
        """The end of the last operation, or `since_s` if that is later."""
        return self.periods((since_s, since_s))[-1][1]

    def counts(self) -> dict[str, int]:
        """The number of operations by scheduler, kind and outcome."""
        names = (f"{one.scheduler}: {one.kind.name} {one.state.name}".lower() for one, _, _ in self._seen.values())
        return dict(sorted(Counter(names).items()))

    def lines(self, zero_s: float) -> list[str]:
        """One line for each operation, with its begin relative to `zero_s`."""
        return [
            f"{began - zero_s:+7.0f} s  {one.scheduler:<17} region {one.region_id:<5} {one.state.name.lower()} "
            f"after {ended - began:.1f} s: {'; '.join(one.plan)} ({one.why})"
            for one, began, ended in sorted(self._seen.values(), key=lambda seen: seen[1])
        ]


class Growth:
    """Takes a loaded cluster through the phases, and fills the report."""

    def __init__(
        self, cluster: LocalCluster, db: nokv.Client, load: SteadyLoad, options: Options, report: Report, log: Log
    ) -> None:
        self._cluster = cluster
        self._db = db
        self._load = load
        self._options = options
        self._report = report
        self._log = log
        self._keys = options.megabytes * MB // PAIR_BYTES
        self._operations = Operations()

    def grow(self) -> None:
        """Run all phases. Raises ClusterError."""
        options, report = self._options, self._report
        self._phases("one node settling", "one node quiet", joins=0)
        self._phases("two nodes joining", "three nodes quiet", joins=2)
        joined_s = self._phases("fourth node joining", "four nodes quiet", joins=1, watch_s=options.watch_s)
        report.operations = self._operations.counts()
        report.last_operation_s = round(self._operations.last_end(joined_s) - joined_s, 1)
        report.watched_s = round(time.monotonic() - joined_s, 1)
        if report.last_operation_s > options.rest_s:
            report.faults.append(f"the schedulers were active {report.last_operation_s:.0f} s after the last join")
        self._log("\n".join(["operations, in seconds since the last join:", *self._operations.lines(joined_s)]))

    def check_data(self) -> None:
        """Stop the load, read the data back, and compare the replicas. Raises ClusterError."""
        report = self._report
        self._log("reading the data back")
        report.lost_writes = self._load.finish()
        failures = [call.failure for call in self._load.calls if call.failure]
        report.failed_calls = len(failures)
        report.wrong_keys = data.wrong_in_sample(self._db, self._keys)
        report.disk_mb = [store.used_bytes // MB for store in self._db.cluster.stores()]
        self._log("comparing the replicas")
        with ThreadPoolExecutor(COMPARED_AT_ONCE) as threads:
            compare = partial(replicas_are_equal, self._cluster, self._log)
            report.unequal_regions = sum(not equal for equal in threads.map(compare, self._db.cluster.regions()))
        counts = {
            f"calls have failed, such as {failures[:SHOWN]}": report.failed_calls,
            "acknowledged writes are lost": report.lost_writes,
            "loaded keys are missing or wrong": report.wrong_keys,
            "regions have unequal replicas": report.unequal_regions,
        }
        report.faults += [f"{count} {text}" for text, count in counts.items() if count]
        report.faults += self._cluster.complaints()[:SHOWN]

    def _phases(self, change: str, quiet: str, *, joins: int, watch_s: float = 0.0) -> float:
        """Join nodes, and record the phase of change and the quiet phase after it. Returns the time of the joins."""
        report, limit = self._report, self._options.p99_ratio
        self._log(f"== {change}")
        began_s = time.monotonic()
        for _ in range(joins):
            self._cluster.join()
        joined_s = time.monotonic()
        found = self._wait_until_quiet(change, joined_s, watch_s)
        periods = self._operations.periods((began_s, joined_s))
        during = self._record(change, periods, found)
        after = self._record(quiet, [(periods[-1][1], min(time.monotonic(), periods[-1][1] + QUIET_S_MAX))], found)
        report.faults += [f"{quiet}: {fault}" for fault in distribution_faults(found, self._options.split_mib)]
        if joins:
            report.copy_mb_per_s[change] = round(sum(found.nodes_mb[-joins:]) / during.seconds, 1)
        if joins and after.calls.calls:
            ratio = report.p99_ratios[change] = round(during.calls.p99_ms / after.calls.p99_ms, 2)
            if limit and ratio > limit:
                report.faults.append(f"{change}: p99 is {ratio} times that of the phase '{quiet}'")
        return joined_s

    def _wait_until_quiet(self, name: str, since_s: float, watch_s: float) -> Distribution:
        """Wait for at least `watch_s`, and until the schedulers have finished or the phase has failed."""
        options = self._options
        limit_s = max(watch_s + options.quiet_s, CHANGE_S_MIN + options.megabytes / CHANGE_MB_PER_S_MIN)
        logged_s = since_s
        while True:
            time.sleep(POLL_S)
            statuses = self._db.cluster.operations(history=HISTORY).operations
            now_s = time.monotonic()
            self._operations.update(statuses, now_s)
            found = self._distribution()
            idle_s = now_s - self._operations.last_end(since_s)
            if now_s - logged_s >= PROGRESS_S:
                logged_s, recent = now_s, latency_of(self._load.collect())
                pending = sum(status.state in PENDING for status in statuses)
                state = f"{pending} operations" if pending else f"no operation for {idle_s:.0f} s"
                calls = f"p99 {recent.p99_ms:.1f} ms, max {recent.max_ms:.0f} ms"
                self._log(f"{now_s - since_s:4.0f} s: {found.describe()}; {state}; {calls}")
            has_ended = idle_s >= STALL_S or not distribution_faults(found, options.split_mib)
            if has_ended and idle_s >= options.quiet_s and now_s - since_s >= watch_s:
                return found
            if now_s - since_s >= limit_s:
                self._report.faults.append(f"{name}: the schedulers have not finished after {limit_s:.0f} s")
                return found

    def _distribution(self) -> Distribution:
        store_ids = [node.store_id for node in self._cluster.nodes]
        regions = [route.region for route in self._db.cluster.regions()]
        return data.distribution(regions, self._keys, store_ids, min(DEFAULTS.replicas, len(store_ids)))

    def _record(self, name: str, periods: list[Period], found: Distribution) -> Phase:
        self._load.collect()
        calls = [call for call in self._load.calls if any(begin <= call.began_s < end for begin, end in periods)]
        gets, puts = (latency_of(call for call in calls if call.is_put is is_put) for is_put in (False, True))
        seconds = sum(end - begin for begin, end in periods)
        phase = Phase(name, round(seconds, 2), latency_of(calls), gets, puts, found)
        self._report.phases.append(phase)
        self._log(describe(phase))
        return phase


def distribution_faults(found: Distribution, split_mib: int) -> list[str]:
    """One line for each limit that a distribution misses."""
    faults = []
    if found.largest_region_mb * MB > 2 * split_mib * MIB:
        faults.append(f"a region has {found.largest_region_mb:,.0f} MB, more than twice the split size")
    if found.incomplete_regions:
        faults.append(f"{found.incomplete_regions} regions have the wrong number of replicas")
    if not found.is_even(NODE_DIFFERENCE_MAX):
        faults.append(f"the nodes have between {min(found.nodes_mb):,.0f} and {max(found.nodes_mb):,.0f} MB")
    return faults


def replicas_are_equal(cluster: LocalCluster, log: Log, route: RegionRoute) -> bool:
    """Compare all data of the replicas of one region. This also works while old versions are being removed."""
    addresses = {StoreId(node.store_id): node.address for node in cluster.nodes}
    with AdminClient() as admin:
        replicas = list(compare_replicas(admin, addresses, [route]))
    equal = len({replica.digest for replica in replicas}) == 1 and not any(replica.error for replica in replicas)
    log(f"region {route.region.id}: {'equal' if equal else replicas}")
    return equal


def describe(phase: Phase) -> str:
    """One line with the latencies of a phase."""
    kinds = {"all": phase.calls, "gets": phase.gets, "puts": phase.puts}
    times = "   ".join(f"{kind} {one.p99_ms:6.1f} /{one.max_ms:6.0f}" for kind, one in kinds.items())
    return f"{phase.name:<20}{phase.seconds:5.0f} s {phase.calls.calls:7,} calls   p99 / max ms:  {times}"


def node_settings(options: Options) -> dict[str, object]:
    """The settings of all nodes. With another split size, the size for merges changes in proportion."""
    sizes = {
        f"schedule.{name}": getattr(DEFAULTS, name) * options.split_mib * MIB // DEFAULTS.split_bytes
        for name in ("split_bytes", "merge_bytes")
    }
    return (sizes if options.split_mib != Options().split_mib else {}) | settings_of(options.settings)


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError."""
    keys = options.megabytes * MB // PAIR_BYTES
    with LocalCluster(nodes=1, workers=options.workers, fixed_layout=False, settings=node_settings(options)) as cluster:
        log(f"== loading {keys:,} keys; data and logs are in {cluster.data_root}")
        report = Report(options.megabytes, round(data.load(cluster.url, keys, log), 1))
        with (
            nokv.Client(cluster.url, timeout=data.LOAD_TIMEOUT_S) as db,
            SteadyLoad(cluster.url, keys, options.rate, options.timeout_s) as load,
        ):
            growth = Growth(cluster, db, load, options, report, log)
            growth.grow()
            growth.check_data()
    log("\n".join(["== result", *map(describe, report.phases), *(f"FAILED {fault}" for fault in report.faults)]))
    return report


PROGRAM: Final = Program(
    "nokv.growth.v1",
    Options,
    run,
    __doc__,
    {
        "megabytes": {"help": f"keys and values to load, in pairs of {PAIR_BYTES} bytes"},
        "split_mib": {"help": "the setting schedule.split_bytes, in MiB"},
        "workers": {"help": "of each node"},
        "rate": {"help": "calls per second; half of them are puts"},
        "timeout_s": {"help": "of each call"},
        "quiet_s": {"help": "least length of a quiet phase, in which the schedulers do nothing"},
        "watch_s": {"help": "least time for which the run continues after the last join"},
        "rest_s": {"help": "limit for the time from the last join to the end of the last operation"},
        "p99_ratio": {"help": "limit for p99 while nodes join, as a ratio to the quiet cluster; 0: none"},
        "settings": SETTINGS,
    },
)
