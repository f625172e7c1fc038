"""Schedulers: pure functions that look at the cluster and return the operations that they want.

Each scheduler follows one simple rule. A scheduler depends only on a `ClusterView`, so tests can run it on any cluster.
A scheduler is called as `plans = yield from scheduler(view, settings)`, and must keep to these rules:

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
from typing import Any, Final

from msgspec.structs import replace

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.operations import OperationPlan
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

Scheduler = Callable[[ClusterView, ScheduleSection], Work[list[OperationPlan]]]

SCHEDULERS: Final[dict[str, Scheduler]] = {
    "repair": repair,
    "split-by-size": split_by_size,
    "add-replicas": add_replicas,
    "spread-replicas": spread_replicas,
    "limit-leaders": limit_leaders,
    "prefer-zone": prefer_zone,
    "split-by-load": split_by_load,
    "balance-workers": balance_workers,
    "merge-small": merge_small,
    "balance-replicas": balance_replicas,
    "balance-leaders": balance_leaders,
    "spread-leaders": spread_leaders,
}
"""The schedulers in the order in which they are called. Each one sees the plans of the earlier ones as done."""


DESCRIPTIONS: Final[dict[str, str]] = {
    "repair": "replaces replicas on stores that are silent for schedule.store_gone_s or leaving",
    "add-replicas": "adds replicas until regions have schedule.replicas of them",
    "spread-replicas": "moves replicas of a region out of a shared zone, rack or host",
    "prefer-zone": "moves leaders to the stores in schedule.leader_zone",
    "balance-replicas": "makes stores hold equal amounts of data, or equal shares of unequal disks",
    "balance-workers": "relieves busy workers, and spreads the data of a node over its workers",
    "merge-small": "merges neighbours with little load and less than schedule.merge_bytes",
    "limit-leaders": "keeps stores from leading more than schedule.max_leaders regions",
    "spread-leaders": "makes stores lead equally many regions, unless balance-leaders is on",
    "balance-leaders": "makes stores lead equally many regions, or equally busy ones in a busy cluster",
    "split-by-size": "splits regions of more than schedule.split_bytes",
    "split-by-load": "splits regions of busy workers if another worker has room",
}
"""Descriptions for `nokv-node ctl schedulers`."""
assert set(DESCRIPTIONS) == set(SCHEDULERS)


def configured_on(name: str, settings: ScheduleSection) -> bool:
    """Whether the settings of the node switch a scheduler on."""
    if name == "limit-leaders":
        return settings.max_leaders > 0
    if name == "add-replicas":
        return settings.replicas > 0
    if name == "prefer-zone":
        return bool(settings.leader_zone)
    value: bool = getattr(settings, name.replace("-", "_"))
    return value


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
    fields = {name.replace("-", "_"): on for name, on in enabled.items()}
    switched: dict[str, Any] = {name: on for name, on in fields.items() if hasattr(settings, name)}
    if not enabled.get("prefer-zone", True):
        switched["leader_zone"] = ""
    return replace(settings, **switched)
