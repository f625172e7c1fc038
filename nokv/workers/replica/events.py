"""What applied entries have done to a region. A replica records these events, and the worker continues from them after
the pass has applied all entries (region_changes/coordinator.py). They never leave the process."""

from typing import NamedTuple

from nokv.proto.ids import RegionId
from nokv.proto.region import Region


class RangeChanged(NamedTuple):
    """The region was split or merged, or a step of a merge has changed its state."""

    region_id: RegionId
    split_off: tuple[Region, ...]
    """New regions. The engine contains their replicas, which do not run yet."""
    absorbed: RegionId
    """The region that was merged into this region and whose replica must stop, or 0 if there was no merge."""


class MembersChanged(NamedTuple):
    """The members of a region have changed."""

    before: Region


class MergeAwaited(NamedTuple):
    """The next entry of the region is a merge that must wait for the replica of its source."""

    region_id: RegionId


Event = RangeChanged | MembersChanged | MergeAwaited
