"""Schedulers: pure functions that look at the cluster and return the operations that they want.

Each scheduler follows one simple rule. A scheduler depends only on a `ClusterView`, so tests can run it on any cluster.
A scheduler is called as `yield from scheduler.plan(view, settings)`, and must keep to these rules:

- The view shows pending operations as done, so a scheduler does not plan them again.
- A scheduler plans nothing for a region that is busy, has no known leader, or was not reported lately (common.py).
- A scheduler converges: as its plans are carried out, it plans less, and soon nothing. So it moves load only if the
  target ends up with no more load than the source had, and only if the difference exceeds the measurement error.
- A scheduler keeps the voters of a region spread over failure domains, and leaders in the preferred zone (zones.py).
- A scheduler yields for each region that it examines (nokv.control.work).
- A scheduler returns at most BATCH plans. The next call is only a second later and has newer data.

`tests/server/control/test_schedulers.py` runs the schedulers on model clusters and checks that they converge.

`repair` replaces replicas on stores that are gone or leaving, and `replica_count` adds replicas up to the configured
number. `leader_balance`, `replica_balance` and `worker_balance` spread load and data; `worker_loads` has the CPU time
of each worker. `splits` and `merges` change regions. `bulk_loads` splits and places regions ahead of a bulk load.
`zones` repairs the spread over failure domains.
`missing_replicas` explains why `repair` and `add-replicas` have not given a region its replicas yet, and
`stalled_repairs` finds the repairs that neither of them can complete.
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final, NamedTuple

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.execution.operations import OperationPlan
from nokv.control.schedulers.common import is_large
from nokv.control.schedulers.leader_balance import balance_leaders, limit_leaders, spread_leaders
from nokv.control.schedulers.merges import merge_small
from nokv.control.schedulers.repair import repair
from nokv.control.schedulers.replica_balance import balance_replicas
from nokv.control.schedulers.replica_count import add_replicas
from nokv.control.schedulers.splits import split_by_load, split_by_size
from nokv.control.schedulers.worker_balance import balance_workers
from nokv.control.schedulers.worker_loads import cool_us_per_s
from nokv.control.schedulers.zones import prefer_zone, spread_replicas
from nokv.control.work import Work
from nokv.proto.placement.scheduling import RegionLoad


class Scheduler(NamedTuple):
    """The declaration of a scheduler."""

    plan: Callable[[ClusterView, ScheduleSection], Work[list[OperationPlan]]]
    description: str
    """The text for `nokv-node ctl schedulers`."""
    is_on: Callable[[ScheduleSection], bool]
    """Whether the settings switch it on."""
    switched: Callable[[ScheduleSection, bool], ScheduleSection] = lambda settings, _on: settings
    """The settings that the schedulers see after an administrator has switched this one on or off."""


SCHEDULERS: Final = {
    "repair": Scheduler(
        repair,
        "replaces replicas on stores that are silent for schedule.store_gone_s or leaving",
        is_on=lambda settings: settings.repair,
        switched=lambda settings, on: replace(settings, repair=on),
    ),
    "split-by-size": Scheduler(
        split_by_size,
        "splits regions of more than schedule.split_bytes",
        is_on=lambda settings: settings.split_by_size,
        switched=lambda settings, on: replace(settings, split_by_size=on),
    ),
    "add-replicas": Scheduler(
        add_replicas,
        "adds replicas until regions have schedule.replicas of them",
        is_on=lambda settings: settings.replicas > 0,
    ),
    "spread-replicas": Scheduler(
        spread_replicas,
        "moves replicas of a region out of a shared zone, rack or host",
        is_on=lambda settings: settings.spread_replicas,
        switched=lambda settings, on: replace(settings, spread_replicas=on),
    ),
    "limit-leaders": Scheduler(
        limit_leaders,
        "keeps stores from leading more than schedule.max_leaders regions",
        is_on=lambda settings: settings.max_leaders > 0,
    ),
    "prefer-zone": Scheduler(
        prefer_zone,
        "moves leaders to the stores in schedule.leader_zone",
        is_on=lambda settings: bool(settings.leader_zone),
        switched=lambda settings, on: settings if on else replace(settings, leader_zone=""),
    ),
    "split-by-load": Scheduler(
        split_by_load,
        "splits regions of busy workers if another worker has room",
        is_on=lambda settings: settings.split_by_load,
        switched=lambda settings, on: replace(settings, split_by_load=on),
    ),
    "balance-workers": Scheduler(
        balance_workers,
        "relieves busy workers, and spreads the data of a node over its workers",
        is_on=lambda settings: settings.balance_workers,
        switched=lambda settings, on: replace(settings, balance_workers=on),
    ),
    "merge-small": Scheduler(
        merge_small,
        "merges neighbours with little load and less than schedule.merge_bytes",
        is_on=lambda settings: settings.merge_small,
        switched=lambda settings, on: replace(settings, merge_small=on),
    ),
    "balance-replicas": Scheduler(
        balance_replicas,
        "makes stores hold equal amounts of data, or equal shares of unequal disks",
        is_on=lambda settings: settings.balance_replicas,
        switched=lambda settings, on: replace(settings, balance_replicas=on),
    ),
    "balance-leaders": Scheduler(
        balance_leaders,
        "makes stores lead equally many regions, or equally busy ones in a busy cluster",
        is_on=lambda settings: settings.balance_leaders,
        switched=lambda settings, on: replace(settings, balance_leaders=on),
    ),
    "spread-leaders": Scheduler(
        spread_leaders,
        "makes stores lead equally many regions, unless balance-leaders is on",
        is_on=lambda settings: settings.spread_leaders,
        switched=lambda settings, on: replace(settings, spread_leaders=on),
    ),
}
"""The schedulers in the order in which they are called. Each one sees the plans of the earlier ones as done."""


def configured_switches(settings: ScheduleSection) -> dict[str, bool]:
    """For each scheduler, whether the settings of the node switch it on."""
    return {name: scheduler.is_on(settings) for name, scheduler in SCHEDULERS.items()}


def needs_attention(loads: Iterable[RegionLoad], settings: ScheduleSection) -> bool:
    """Whether a replica is so busy or large that the schedulers must look at it without delay."""
    cool = cool_us_per_s(settings)
    most_per_s = settings.split_requests_per_s or inf
    return any(
        load.cost_us_per_s >= cool or is_large(load, settings) or load.reads_per_s + load.writes_per_s > most_per_s
        for load in loads
    )


def with_switches(settings: ScheduleSection, enabled: Mapping[str, bool]) -> ScheduleSection:
    """The settings with the switches that an administrator has set, so that each scheduler knows which others run."""
    for name, on in enabled.items():
        settings = SCHEDULERS[name].switched(settings, on)
    return settings
