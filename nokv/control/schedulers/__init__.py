"""Schedulers: pure functions that look at the cluster and return the operations that they want.

Each scheduler follows one simple rule. A scheduler depends only on a `ClusterView`, so tests can run it on any cluster.
A scheduler is called as `scheduler(view, settings) -> plans`, and must keep to these rules:

- The view shows pending operations as done, so a scheduler does not plan them again.
- A scheduler plans nothing for a region that is busy, has no known leader, or was not reported lately (common.py).
- A scheduler converges: as its plans are carried out, it plans less, and soon nothing. So it moves load only if the
  target ends up with no more load than the source had, and only if the difference exceeds the measurement error.
- A scheduler returns at most BATCH plans. The next call is only a second later and has newer data.

`tests/server/control/test_schedulers.py` runs the schedulers on model clusters and checks that they converge.

`repair` replaces replicas on stores that are gone or leaving, and `replica_count` adds replicas up to the configured
number. `leader_balance`, `replica_balance` and `worker_balance` spread the load. `splits` and `merges` change regions.
`missing_replicas` explains why `repair` and `add-replicas` have not given a region its replicas yet.
"""

from collections.abc import Callable, Sequence
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView
from nokv.control.operations import OperationPlan
from nokv.control.schedulers.leader_balance import balance_leaders, limit_leaders, spread_leaders
from nokv.control.schedulers.merges import merge_small
from nokv.control.schedulers.repair import repair
from nokv.control.schedulers.replica_balance import balance_replicas
from nokv.control.schedulers.replica_count import add_replicas
from nokv.control.schedulers.splits import split_by_load, split_by_size
from nokv.control.schedulers.worker_balance import balance_workers

Scheduler = Callable[[ClusterView, ScheduleSection], Sequence[OperationPlan]]

SCHEDULERS: Final[dict[str, Scheduler]] = {
    "repair": repair,
    "add-replicas": add_replicas,
    "limit-leaders": limit_leaders,
    "split-by-size": split_by_size,
    "split-by-load": split_by_load,
    "balance-replicas": balance_replicas,
    "balance-leaders": balance_leaders,
    "spread-leaders": spread_leaders,
    "balance-workers": balance_workers,
    "merge-small": merge_small,
}
"""The schedulers in the order in which they are called. Each one sees the plans of the earlier ones as done."""


DESCRIPTIONS: Final[dict[str, str]] = {
    "repair": "replaces replicas on stores that are silent for schedule.store_gone_s or leaving",
    "add-replicas": "adds replicas until regions have schedule.replicas of them",
    "balance-replicas": "makes stores hold equal amounts of data",
    "balance-workers": "makes the workers of a node equally busy",
    "merge-small": "merges neighbouring regions of less than schedule.merge_bytes",
    "limit-leaders": "keeps stores from leading more than schedule.max_leaders regions",
    "spread-leaders": "makes stores lead equally many regions, unless balance-leaders is on",
    "balance-leaders": "makes stores lead equally many regions, or equally busy ones in a busy cluster",
    "split-by-size": "splits regions of more than schedule.split_bytes",
    "split-by-load": "splits regions with more than schedule.split_requests_per_s",
}
"""Descriptions for `nokv-node ctl schedulers`."""
assert set(DESCRIPTIONS) == set(SCHEDULERS)


def configured_on(name: str, settings: ScheduleSection) -> bool:
    """Whether the settings of the node switch a scheduler on."""
    if name == "limit-leaders":
        return settings.max_leaders > 0
    if name == "add-replicas":
        return settings.replicas > 0
    value: bool = getattr(settings, name.replace("-", "_"))
    return value
