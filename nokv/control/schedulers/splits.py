"""Splits regions that are too large or get too many requests.

A region has one log and uses one core. Two regions can use two cores and two stores.

- A region is split only at a key that its leader has measured (nokv.workers.metrics.load_watch), with half of the data
  or of the requests on each side. If one single key gets most requests, there is no such key, and a split would not
  help.
- The new regions are measured before they are split again, so there are no unnecessary splits.
"""

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.operations import OperationPlan
from nokv.control.schedulers.common import BATCH, settled_regions
from nokv.control.steps import SplitAt
from nokv.proto.placement.scheduling import OperationKind


def split_by_size(view: ClusterView, settings: ScheduleSection) -> list[OperationPlan]:
    """Split regions of more than `split_bytes` or `split_keys`, the largest first."""
    most_bytes, most_keys = settings.split_bytes, settings.split_keys
    large = [region for region in settled_regions(view) if region.size_bytes > most_bytes or region.keys > most_keys]
    plans = []
    for region in sorted(large, key=lambda region: (-region.size_bytes, region.id)):
        key = b"" if region.load is None else region.load.middle_key
        if _cuts(region, key):
            why = f"{region.size_bytes} bytes in {region.keys} keys, the limits are {most_bytes} and {most_keys}"
            plans.append(OperationPlan(OperationKind.SPLIT, region.id, (SplitAt((key,)),), "split-by-size", why))
    return plans[:BATCH]


def split_by_load(view: ClusterView, settings: ScheduleSection) -> list[OperationPlan]:
    """Split regions with more than `split_requests_per_s`, the busiest first."""
    hot = [region for region in settled_regions(view) if region.requests_per_s > settings.split_requests_per_s]
    plans = []
    for region in sorted(hot, key=lambda region: (-region.requests_per_s, region.id)):
        key = b"" if region.load is None else region.load.load_key
        if _cuts(region, key):
            why = f"{region.requests_per_s:.0f} requests/s, the limit is {settings.split_requests_per_s:.0f}"
            plans.append(OperationPlan(OperationKind.SPLIT, region.id, (SplitAt((key,)),), "split-by-load", why))
    return plans[:BATCH]


def _cuts(region: RegionView, key: bytes) -> bool:
    """Whether `key` is still inside the region. The key may have been chosen before another split."""
    return bool(key) and region.description.start < key and region.description.covers(key)
