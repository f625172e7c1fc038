"""Decides which changes of a region exclude each other, and connects the changes of one worker.

A region has at most one request of each kind at a time. WAITS_FOR says which other changes hold a request back:

- A change of members waits for a split, a merge or a move. A split has requested ids for the present members, a merge
  needs both regions on the same stores, and a move copies the present members.
- A move neither begins nor stops its replica during a split, a merge or a change of members, because their requests
  exist only in the memory of this worker. The move fails with a temporary reason, and can be repeated. The exception
  is a move that brings the two regions of a merge together.
- A region does not hibernate during a split, a merge or a change of members, because these advance with ticks.
- Splits and merges are not held back by other requests. A move fails if one of them changes its region.

A merge lasts from the first question to the other stores until the source's replica has stopped, also if a snapshot
stops it. A change of members lasts until the joint configuration is left and a majority knows of a removal.

WAITS_FOR only avoids useless work. The log keeps concurrent changes safe: each entry names the epoch that it was made
for, and each change raises the epoch, so the second of two concurrent entries has no effect. Besides, some states
refuse a change: a region that is frozen for a merge accepts no other change, a region in a joint configuration is not
merged, and a replica that is LEAVING or REMOVED (replica/states.py) accepts no split.
"""

from collections import Counter
from enum import IntEnum
from functools import partial
from typing import Final, Protocol

from nokv.config import NodeConfig
from nokv.events.regions import REPLICA_SPLIT_OFF
from nokv.mvcc.limits import Limits
from nokv.proto import errors
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.runtime.fault_sites import site
from nokv.storage.engine import Engine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.region_changes.membership import MembershipChanges
from nokv.workers.region_changes.merges import Merges
from nokv.workers.region_changes.moves.moves import WorkerMoves
from nokv.workers.region_changes.replica_removal import ReplicaRemovals
from nokv.workers.region_changes.splits import Splits
from nokv.workers.replica.events import MembersChanged, MergeAwaited, RangeChanged
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.startup import begin_log
from nokv.workers.replica.states import Activity
from nokv.workers.replica_host import ReplicaHost


class Operation(IntEnum):
    """An operation on a region that can wait for another one, or make another one wait."""

    SPLIT = 0
    MERGE = 1
    MEMBERS = 2
    MOVE = 3
    HIBERNATION = 4


WAITS_FOR: Final[dict[Operation, tuple[Operation, ...]]] = {
    Operation.MEMBERS: (Operation.SPLIT, Operation.MERGE, Operation.MOVE),
    Operation.MOVE: (Operation.SPLIT, Operation.MERGE, Operation.MEMBERS),
    Operation.HIBERNATION: (Operation.SPLIT, Operation.MERGE, Operation.MEMBERS),
}


class StartRegion(Protocol):
    """See RegionHost.start_region."""

    def __call__(
        self,
        region_id: RegionId,
        now_ms: int,
        *,
        fresh: bool = False,
        first_leader: bool = False,
        activity: Activity = Activity.AWAKE,
    ) -> Replica: ...


class RegionChanges:
    """All changes of the regions of one worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        limits: Limits,
        worker_id: WorkerId,
        engine: Engine,
        wal: Wal,
        host: ReplicaHost,
        start_region: StartRegion,
    ) -> None:
        self._wal: Final = wal
        self._host: Final = host
        self._start_region: Final = start_region

        self.splits: Final = Splits(config, host.replicas, host.touch, host.jobs, host.journal)
        self.merges: Final = Merges(config, worker_id, engine, host)
        self.membership: Final = MembershipChanges(
            config, host.replicas, partial(self.obstacle, Operation.MEMBERS), host.touch, host.reserve, host.journal
        )
        self.moves: Final = WorkerMoves(
            config, limits, engine, wal, host, worker_id, partial(self.obstacle, Operation.MOVE), start_region
        )
        self.removals: Final = ReplicaRemovals(
            StoreId(config.node.store_id), engine, host, self.merges.end_replica, self.moves.delete_removed
        )
        self._in_progress: Final = {
            Operation.SPLIT: (self.splits.is_busy, "a split of the region waits for its ids"),
            Operation.MERGE: (self.merges.is_busy, "a merge of the region requires that its members do not change"),
            Operation.MEMBERS: (self.membership.is_busy, "the members of the region are being changed"),
            Operation.MOVE: (self.moves.is_busy, "the replica moves to another worker"),
        }

    def copied_bytes(self) -> Counter[RegionId]:
        """The progress of the copies that this worker sends, to other stores and to other workers."""
        return self._host.snapshot_sender.copied_bytes() + self.moves.copied_bytes()

    def obstacle(self, operation: Operation, replica: Replica) -> str:
        """Describe the change of the replica's region for which `operation` must wait. Returns "" if there is none."""
        for other in WAITS_FOR[operation]:
            is_busy, description = self._in_progress[other]
            if is_busy(replica):
                return description
        return ""

    def refusal_for_missing(self, region_id: RegionId) -> errors.ErrorDetail:
        """The refusal for a region without a running replica in this worker."""
        return self.moves.refusal(region_id) or errors.EpochNotMatch(region_id, self.merges.merged_into(region_id))

    # ---- in the order of a pass --------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Repeat lost messages, and end requests that have waited too long."""
        effects = self._host.effects
        self.splits.tick(effects, now_ms)
        self.merges.tick(effects, now_ms)
        self.membership.tick(effects, now_ms)
        self.moves.tick(effects, now_ms)

    def follow_ranges(self, now_ms: int) -> list[RangeChanged]:
        """Continue the splits and merges that this pass has applied, and return them."""
        host = self._host
        changed = [event for event in host.events if isinstance(event, RangeChanged)]
        for event in changed:
            parent = host.replicas[event.region_id]
            self.splits.applied(event.region_id, event.split_off, now_ms)
            for region in event.split_off:
                is_new = begin_log(RaftLog(self._wal, region.id), region)
                site("split.born")
                child = self._start_region(
                    region.id, now_ms, fresh=is_new, first_leader=parent.leads, activity=Activity.NEW
                )
                child.start_after_split(parent, never_led=is_new)
                if is_new:  # otherwise the split is replayed after a restart
                    host.journal.add(REPLICA_SPLIT_OFF, region=region.id, parent=event.region_id)
        awaiting = [event.region_id for event in host.events if isinstance(event, MergeAwaited)]
        self.merges.applied(changed, awaiting, host.effects, now_ms)
        return changed

    def follow_members(self, now_ms: int) -> None:
        """Continue the changes of members that this pass has applied."""
        host = self._host
        for event in host.events:
            if isinstance(event, MembersChanged) and (replica := host.replicas.get(event.before.id)) is not None:
                self.membership.applied(event.before, replica, host.effects, now_ms)
