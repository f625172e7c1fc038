"""Remembers the regions that bulk loads and restores have announced to the leader of group 0.

A client announces the keys at which it wants regions to begin, and waits until these regions exist. So the regions are
prepared at short intervals between the passes of the other schedulers (`nokv.control.schedulers.bulk_loads` has the
rules). Nothing here is replicated: clients repeat their request, so a new leader learns the keys again.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from nokv.access.rights import Caller
from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.execution.operations import OperationPlan
from nokv.control.observations.observer import Observer
from nokv.control.schedulers.bulk_loads import EMPTY_SHARE, filled_bytes, filled_keys, prepare_loads
from nokv.control.schedulers.common import size_limits
from nokv.control.work import Work
from nokv.proto import errors
from nokv.proto.placement.scheduling import (
    LOAD_HOLD_MS,
    LOAD_STARTS_MAX,
    UNKNOWN_BYTES,
    PrepareLoadReply,
    PrepareLoadRequest,
)
from nokv.proto.region import KEY_BYTES_MAX

ANNOUNCED_MAX: Final = 4 * LOAD_STARTS_MAX
"""Maximum number of keys of all loads together, which limits the memory and the time of a pass."""
OF_USER_MAX: Final = 128
"""Maximum number of announced keys of one user who is not an administrator. The nearly empty regions under the user's
prefixes count too, so the user gets more regions only by filling the existing ones. Keys above the limit are ignored,
and their regions are split by size later."""
OF_USERS_MAX: Final = ANNOUNCED_MAX - LOAD_STARTS_MAX
"""Once this many keys are announced in total, only administrators can announce more."""
INTERVAL_MS: Final = 100
"""Time between two passes while a region is not ready, unless the cluster has so many regions that passes are slow."""


class BulkLoads(Observer):
    """The announced regions, by their start keys. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self._until_ms: dict[bytes, int] = {}
        self._users: dict[bytes, str] = {}
        """The user who has announced each key. Keys of administrators are not listed."""
        self._pending: set[bytes] = set()
        self._regions: Collection[RegionView] = ()
        """The regions of the last ClusterView that `annotate` has received."""
        self._next_pass_ms = 0

    @property
    def is_active(self) -> bool:
        """Whether any region is announced."""
        return bool(self._until_ms)

    def begin(self) -> None:
        """Forget all announcements."""
        self._until_ms.clear()
        self._users.clear()
        self._pending.clear()

    def announce(
        self, request: PrepareLoadRequest, settings: ScheduleSection, now_ms: int, user: Caller | None = None
    ) -> PrepareLoadReply | errors.ErrorDetail:
        """Record or renew the keys of a request, and say how many of their regions are not ready. `user` is None for
        an administrator."""
        if len(request.starts) > LOAD_STARTS_MAX:
            return errors.LimitExceeded("load_starts_max", LOAD_STARTS_MAX, len(request.starts))
        if (key_bytes := max(map(len, request.starts), default=0)) > KEY_BYTES_MAX:
            return errors.LimitExceeded("key_bytes_max", KEY_BYTES_MAX, key_bytes)
        new = set(request.starts).difference(self._until_ms)
        if user and new:
            own = self._unfilled(user, settings)
            free = max(0, min(OF_USER_MAX - own, OF_USERS_MAX - len(self._until_ms), len(new)))
            ordered = sorted(new)
            new = {ordered[at * len(ordered) // free] for at in range(free)}
            self._users.update(dict.fromkeys(new, user.user))
        if (count := len(self._until_ms) + len(new)) > ANNOUNCED_MAX:
            return errors.LimitExceeded("announced_regions_max", ANNOUNCED_MAX, count)
        self._pending |= new
        accepted = (key for key in request.starts if key in new or key in self._until_ms)
        self._until_ms.update(dict.fromkeys(accepted, now_ms + LOAD_HOLD_MS))
        pending = len(self._pending.intersection(request.starts))
        structure_regions = size_limits(settings, of_structure=True)[0] // filled_bytes(settings)
        return PrepareLoadReply(filled_bytes(settings), filled_keys(settings), pending, structure_regions)

    def _unfilled(self, user: Caller, settings: ScheduleSection) -> int:
        """Count a user's announced keys and nearly empty regions, for OF_USER_MAX. Regions that an administrator has
        split off do not count."""
        bytes_max = settings.split_bytes * EMPTY_SHARE
        keys_max = settings.split_keys * EMPTY_SHARE
        empty = (one for one in self._regions if one.size_bytes <= bytes_max and one.keys <= keys_max)
        starts = filter(user.rights.write.has, (one.description.start for one in empty if one.automatic_start))
        return len({*starts, *(key for key, name in self._users.items() if name == user.user)})

    def annotate(self, view: ClusterView, settings: ScheduleSection, now_ms: int) -> Work[ClusterView]:
        """Mark the announced regions in a view."""
        self._regions = view.regions.values()
        if not self._until_ms:
            return view
        regions = dict(view.regions)
        for id_, region in view.regions.items():
            yield
            if (start := region.description.start) in self._until_ms:
                expected_bytes = UNKNOWN_BYTES if start in self._pending else filled_bytes(settings)
                regions[id_] = msgspec.structs.replace(region, announced=True, expected_bytes=expected_bytes)
        return msgspec.structs.replace(view, regions=regions)

    def begin_pass(self, now_ms: int, *, interval_ms_min: int) -> bool:
        """Forget the announcements that were not renewed. Returns whether `plan` should be called now."""
        if not self._until_ms or now_ms < self._next_pass_ms:
            return False
        self._next_pass_ms = now_ms + max(INTERVAL_MS, interval_ms_min)
        self._until_ms = {key: until_ms for key, until_ms in self._until_ms.items() if until_ms > now_ms}
        self._users = {key: user for key, user in self._users.items() if key in self._until_ms}
        self._pending.intersection_update(self._until_ms)
        return bool(self._pending)

    def plan(self, view: ClusterView, settings: ScheduleSection) -> Work[list[OperationPlan]]:
        """The next operations. A region that has been ready once is left to the other schedulers."""
        plans, ready = yield from prepare_loads(view, settings, frozenset(self._pending))
        self._pending -= ready
        return plans
