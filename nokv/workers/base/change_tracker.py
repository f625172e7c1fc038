"""Tells background jobs which replicas have changed, so that their cost does not grow with the number of idle
replicas."""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from nokv.proto.ids import RegionId


class Change(IntEnum):
    """What has happened to a replica."""

    VISITED = 0
    """A pass has visited the replica, so any of its values may have changed."""
    READ = 1
    """The replica has got reads, which it may have answered without a visit."""
    CHECKPOINTED = 2
    """A checkpoint has made the replica durable, or has truncated its log."""
    STATUS = 3
    """The replica has changed in a way that the manifest should know soon, such as its leader or its range."""
    STOPPED = 4
    """The replica has ended, or has left for another worker."""


class Subscription[R]:
    """The replicas that have changed since one job has last looked."""

    def __init__(self, replicas: Mapping[RegionId, R]) -> None:
        self._replicas: Final = replicas
        self.changed: Final = dict(replicas)
        """The changed replicas, in the order of their first change. Stopped replicas are included."""

    def take(self) -> dict[RegionId, R]:
        """Return the changed replicas that still run, and forget all changes."""
        replicas = self._replicas
        running = {region_id: one for region_id, one in self.changed.items() if replicas.get(region_id) is one}
        self.changed.clear()
        return running


class ChangeTracker[R]:
    """The subscriptions to the replicas of one process."""

    def __init__(self, replicas: Mapping[RegionId, R]) -> None:
        self._replicas: Final = replicas
        self._subscribers: Final[dict[Change, list[dict[RegionId, R]]]] = {change: [] for change in Change}

    def subscribe(self, *changes: Change) -> Subscription[R]:
        """Collect the replicas with one of these changes. At first, all replicas count as changed."""
        subscription = Subscription(self._replicas)
        for change in changes:
            self._subscribers[change].append(subscription.changed)
        return subscription

    def note(self, change: Change, replicas: Mapping[RegionId, R]) -> None:
        """Record a change of these replicas."""
        for changed in self._subscribers[change]:
            changed.update(replicas)
