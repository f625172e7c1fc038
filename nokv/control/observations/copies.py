"""Measures how far the copies of new replicas have come, for `nokv-node status` and the status page.

- The remaining copies are the voters that regions lack, and the replicas that operations or administrators are adding.
  Moves for balance count only when they are planned.
- The counts begin at 0 when no copy remains, and with each new leader of group 0.
- The estimate assumes the throughput of the last RATE_MS. No decision about replicas depends on it.
"""

from collections import deque
from collections.abc import Iterable, Set
from typing import Final

from nokv.config import ScheduleSection
from nokv.control.cluster_view import ClusterView, RegionView
from nokv.control.execution.operations import STALL_MS, Operation
from nokv.control.execution.steps import new_voters
from nokv.control.schedulers.common import stores_to_vacate, voters_possible
from nokv.control.work import Work
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.scheduling import CopyProgress

RATE_MS: Final = 60_000
"""The period over which the throughput is averaged. It includes the pauses between the copies of several regions."""


class Copies:
    """The copies that one leader of group 0 has seen. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.progress: CopyProgress | None = None
        """None if no replica is copied or about to be copied."""
        self._targets: dict[RegionId, set[StoreId]] = {}
        """The stores that were getting a replica at the last measurement."""
        self._finished_bytes = 0
        self._samples: Final = deque[tuple[int, int]]()
        """Pairs of a time and the bytes that were done at that time."""
        self._advanced_ms = -STALL_MS

    @property
    def are_running(self) -> bool:
        """Whether a store was getting a replica at the last measurement."""
        return bool(self._targets)

    def are_advancing(self, now_ms: int) -> bool:
        """Whether any copy has made progress within STALL_MS. Other copies may be waiting for their turn."""
        return now_ms - self._advanced_ms < STALL_MS

    def measure(
        self,
        view: ClusterView,
        settings: ScheduleSection,
        pending: Iterable[Operation],
        now_ms: int,
        *,
        is_blocked: bool,
    ) -> Work[None]:
        """Update `progress`. `is_blocked` says that no missing replica is added without an administrator."""
        planned: dict[RegionId, set[StoreId]] = {}
        for operation in pending:
            for step in operation.plan.steps:
                planned.setdefault(operation.plan.region_id, set()).update(new_voters(step))
        wanted = 0 if is_blocked else voters_possible(view, settings)
        sound = view.stores.keys() - stores_to_vacate(view, settings).keys()

        targets = {}
        replicas = total_bytes = copied_bytes = finished_bytes = 0
        for region in view.regions.values():
            yield
            voters = region.description.quorums()[0]
            size_bytes = max(0, region.size_bytes)
            finished_bytes += size_bytes * len(voters.intersection(self._targets.get(region.id, ())))
            if stores := (planned.get(region.id) or _receivers(region)) - voters:
                targets[region.id] = stores
            count = max(len(stores), wanted - len(voters & sound))
            replicas += count
            total_bytes += count * size_bytes
            copied_bytes += _copied_bytes(region, stores)

        self._targets = targets
        if not replicas:
            self.progress = None
            self._finished_bytes = 0
            self._samples.clear()
            return
        self._finished_bytes += finished_bytes
        done_bytes = self._finished_bytes + copied_bytes
        left_bytes = total_bytes - copied_bytes
        self._add_sample(done_bytes, now_ms)
        self.progress = CopyProgress(replicas, done_bytes, left_bytes, self._estimate_ms(left_bytes, now_ms))

    def _add_sample(self, done_bytes: int, now_ms: int) -> None:
        samples = self._samples
        if samples and done_bytes > samples[-1][1]:
            self._advanced_ms = now_ms
        if not done_bytes or (samples and done_bytes < samples[0][1]):
            samples.clear()  # the wait before a copy, or its restart, says nothing about the throughput
        samples.append((now_ms, done_bytes))
        while len(samples) > 2 and now_ms - samples[0][0] > RATE_MS:
            samples.popleft()

    def _estimate_ms(self, left_bytes: int, now_ms: int) -> int | None:
        first_ms, first_bytes = self._samples[0]
        gained_bytes = self._samples[-1][1] - first_bytes
        if gained_bytes <= 0 or not self.are_advancing(now_ms):
            return None
        return left_bytes * (now_ms - first_ms) // gained_bytes


def _receivers(region: RegionView) -> set[StoreId]:
    """The learners of a region whose leader sends a snapshot."""
    if region.load is None or not region.load.copied_bytes:
        return set()
    return set(region.stores) - set(region.voters)


def _copied_bytes(region: RegionView, targets: Set[StoreId]) -> int:
    """The bytes that the new replicas of a region have received. A size is an estimate, so it limits the result."""
    load = region.load
    if load is None:
        return 0
    size_bytes = max(0, region.size_bytes)
    learners = len(targets & set(region.stores))
    return min(learners * size_bytes, load.filled_learners * size_bytes + load.copied_bytes)
