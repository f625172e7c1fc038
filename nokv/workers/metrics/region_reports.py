"""RegionReports decides which replicas a worker describes in each heartbeat to the manifest.

If a worker described a thousand idle replicas each second, the manifest would spend most of its time with them.

- Changed replicas are in the next heartbeat. Replicas whose only change is a higher applied index are reported in turn,
  at most PROGRESS_MAX at a time.
- All replicas are reported when one was added or removed, after a restart of the manifest, and from time to
  time in case a heartbeat was lost (nokv.control.stores.resync_backoff).
- A removal triggers a full report with the replica's tombstone, and later full reports repeat the tombstone. Otherwise
  a manifest that has forgotten the removal in a crash would wait for the replica forever, and never create another
  replica in its range.
"""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

from nokv.control.stores.resync_backoff import ResyncBackoff
from nokv.proto.control import RegionStatus
from nokv.proto.ids import Incarnation, RegionId, WorkerId
from nokv.proto.raft import NO_PEER
from nokv.proto.region import Region
from nokv.raft import Role
from nokv.workers.base.change_tracker import Change
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import Activity, State
from nokv.workers.replica_host import ReplicaHost

TOMBSTONES_MAX: Final = 1024
"""Number of the newest tombstones that are repeated. This many tombstones take 50 kB of a full report. Usually, fewer
replicas are removed between two checkpoints of the manifest."""


PROGRESS_MAX: Final = 64
"""A heartbeat reports at most this many replicas whose only change is a higher applied index. Only status commands need
to know how many entries a replica has applied."""


class RegionReports:
    """The information that the manifest has about the replicas of one worker. Times are monotonic milliseconds."""

    def __init__(self, host: ReplicaHost) -> None:
        self._host: Final = host
        self._visited: Final = host.tracker.subscribe(Change.VISITED, Change.CHECKPOINTED)
        self._unreported: Final = host.tracker.subscribe(Change.STATUS).changed

        self._resync: Final = ResyncBackoff()
        self._reported: set[RegionId] = set()
        self._durable: set[RegionId] = set()  # regions whose replicas were reported as durable
        self._progress: dict[RegionId, Replica] = {}  # replicas that have only applied more entries, the oldest first
        self._tombstones: dict[RegionId, Region] = {}  # region -> tombstone, the newest last
        self._manifest = Incarnation(0)

    @property
    def urgent(self) -> bool:
        """Whether a change should be reported before the next regular heartbeat."""
        came_or_went = len(self._reported) != len(self._host.replicas)
        return came_or_went or any(region_id in self._visited.changed for region_id in self._unreported)

    def manifest_heard(self, manifest: Incarnation) -> None:
        """Handle a message of the manifest. A manifest that has restarted needs a full report."""
        if manifest != self._manifest:
            self._manifest = manifest
            self._resync.reset()

    def removed(self, tombstones: Iterable[Region]) -> None:
        """Report removed replicas after a checkpoint contains their tombstones."""
        for tombstone in tombstones:
            self._tombstones.pop(tombstone.id, None)
            self._tombstones[tombstone.id] = tombstone
            self._resync.reset()

    def take(self, now_ms: int) -> tuple[Iterable[Replica], tuple[Region, ...], bool]:
        """Return (replicas to report now, tombstones, whether this is a full report)."""
        replicas = self._host.replicas
        relevant = self._relevant(self._visited.take())
        if relevant or self._reported != replicas.keys():
            self._resync.changed(now_ms)
        full = self._reported != replicas.keys() or self._resync.due(now_ms)
        if full:
            self._resync.sent(now_ms)
            self._reported = set(replicas)
            self._progress.clear()
            self._unreported.clear()
        reported = tuple(replicas.values()) if full else (*relevant, *self._next_queued())
        for replica in reported:
            self._unreported.pop(replica.region_id, None)
            (self._durable.discard if replica.activity is Activity.NEW else self._durable.add)(replica.region_id)
        tombstones = tuple(self._tombstones.values()) if full else ()
        for tombstone in tombstones[:-TOMBSTONES_MAX]:
            del self._tombstones[tombstone.id]
        return reported, tombstones, full

    def _relevant(self, changed: Mapping[RegionId, Replica]) -> list[Replica]:
        """The replicas with relevant changes. Replicas that have only applied more entries are queued."""
        receiving = {replica.region_id for replica in self._host.snapshot_receiver.receivers}
        relevant = []
        for region_id, replica in changed.items():
            is_durable = replica.activity is not Activity.NEW
            if region_id in self._unreported or region_id in receiving or is_durable != (region_id in self._durable):
                self._progress.pop(region_id, None)
                relevant.append(replica)
            else:
                self._progress.setdefault(region_id, replica)
        return relevant

    def _next_queued(self) -> list[Replica]:
        """The next queued replicas."""
        chosen = [self._progress.pop(region_id) for region_id in tuple(islice(self._progress, PROGRESS_MAX))]
        return [replica for replica in chosen if self._host.replicas.get(replica.region_id) is replica]


def status_of(replica: Replica, worker_id: WorkerId) -> RegionStatus:
    """The description of one replica, for the manifest, status commands and tools.

    A leader is reported as leader only after it has applied an entry of its term. By then, a quorum knows the
    membership that the leader reports. A DAMAGED leader serves nothing, so it reports that the region has no leader.
    """
    role = replica.node.basic_status().role
    return RegionStatus(
        region=replica.region,
        peer_id=replica.peer_id,
        worker_id=worker_id,
        role=(Role.CANDIDATE if role is Role.LEADER and not replica.serves_reads else role).name.lower(),
        leader_peer=NO_PEER if replica.leads and replica.state is State.DAMAGED else replica.leader,
        term=replica.term,
        commit=replica.commit,
        applied=replica.applied,
        first_index=replica.log.first_index(),
        last_index=replica.log.last_index(),
        durable=replica.activity is not Activity.NEW,
        pending_proposals=len(replica.pipeline),
    )
