"""Finds out whether the replicas of a worker have applied what their leaders have committed. A replica can have its
whole log and still be far from serving it, so the length of the log does not tell.

- `is_starting` lasts until each replica that the worker has started with has applied the first commit index that its
  leader has sent. This index is fixed, so the state ends under any load. `wait-ready` waits for it.
  The regions that have split off during the absence count too, whether they come from the log or from a snapshot.
- `is_behind` holds while the worker starts, and while a replica has not applied what was committed CHECK_MS ago.
  Schedulers give such a worker no leaders.
"""

from typing import Final

from nokv.proto.ids import LogIndex
from nokv.proto.region import Region
from nokv.workers.base.change_tracker import Change
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State
from nokv.workers.replica_host import ReplicaHost

CHECK_MS: Final = 1000
"""A replica that keeps up applies a committed entry well within this time."""
CONTACT_MS: Final = 10_000
"""How long a start waits for the leader of a replica. A replica may never get a leader, for example if it was removed
while its node was down. If the leader exists but cannot be reached, other checks report that."""


class ApplyLag:
    """The state of one worker. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost) -> None:
        self._replicas: Final = host.replicas
        self._visited: Final = host.tracker.subscribe(Change.VISITED)
        self._starting: dict[Replica, int] = {}
        """The replicas that have not caught up, each with the time until which it waits for its leader."""
        self._ranges: list[Region] = []
        """Their regions, as they were when the wait began."""
        self._seen: set[Replica] = set()
        """The replicas that were already checked. Any other replica is new, and may be the result of a missed split."""
        self._awaited: dict[Replica, LogIndex] = {}
        """The commit indexes that were not applied at the last check."""
        self._is_late = False
        self._next_check_ms = 0
        self.has_news = False
        """Whether the last tick has changed `is_starting` or `is_behind`."""

    @property
    def is_starting(self) -> bool:
        """Whether a replica has not caught up since the start of the worker."""
        return bool(self._starting)

    @property
    def is_behind(self) -> bool:
        """Whether a new leader in this worker might have to apply old entries first."""
        return self.is_starting or self._is_late

    def begin(self, replicas: list[Replica], now_ms: int) -> None:
        """Wait for replicas that may have missed writes: those of the stored data, and voters without data."""
        if replicas and not self._starting:
            self._seen = set(self._replicas.values())
        self._seen.update(replicas)
        self._starting.update(dict.fromkeys(replicas, now_ms + CONTACT_MS))
        self._ranges += [replica.region for replica in replicas]

    def tick(self, now_ms: int) -> None:
        """Check the replicas, and set `has_news`."""
        before = self.is_starting, self.is_behind
        if self._starting:
            self._check_start(now_ms)
        if now_ms >= self._next_check_ms:
            self._next_check_ms = now_ms + CHECK_MS
            self._check_commits()
        self.has_news = before != (self.is_starting, self.is_behind)

    def _check_start(self, now_ms: int) -> None:
        for replica in self._replicas.values():
            if replica not in self._seen:
                self._seen.add(replica)
                if any(map(replica.region.overlaps, self._ranges)):
                    self._starting[replica] = now_ms + CONTACT_MS

        self._starting = {one: until_ms for one, until_ms in self._starting.items() if self._still_starts(one, now_ms)}
        if not self._starting:
            self._ranges.clear()
            self._seen.clear()

    def _check_commits(self) -> None:
        self._is_late = any(self._lacks(replica, index) for replica, index in self._awaited.items())
        changed = [*self._awaited, *self._visited.take().values()]
        commits = {replica: max(replica.commit, replica.leader_commit) for replica in changed}
        self._awaited = {replica: index for replica, index in commits.items() if self._lacks(replica, index)}

    def _still_starts(self, replica: Replica, now_ms: int) -> bool:
        if replica.serves_reads:
            return False
        if replica.first_leader_commit is None:
            return now_ms < self._starting[replica] and self._can_apply(replica)
        return self._lacks(replica, replica.first_leader_commit)

    def _lacks(self, replica: Replica, index: LogIndex) -> bool:
        return replica.applied < index and self._can_apply(replica)

    def _can_apply(self, replica: Replica) -> bool:
        is_stuck = replica.has_log_conflict or replica.state in (State.REMOVED, State.DAMAGED)
        return self._replicas.get(replica.region_id) is replica and not is_stuck
