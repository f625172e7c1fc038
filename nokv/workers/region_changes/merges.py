"""Carries out merges of one worker's regions, from the frozen source region to the end of its replica on this store.

A merge needs the agreement of two Raft groups. Between any two steps, each group can lose its leader, and each store
can lose data that was not durable. Therefore no process stores the state of a merge. Each step follows from the
committed entries of both logs::

    source's log                              target's log                    who proposes, and when
    PrepareMerge(target, min_index)                                           source's leader, on request
      frozen: serves nobody ────────────────► CommitMerge(source, entries)    target's leader, when the source's replica
                                                has the keys; source ends     on the same store is frozen
    RollbackMerge ◄────────────────────────── (any other change)              source's leader, when the target's replica
      serves again                                                            on the same store has changed otherwise
                                              CancelMerge                     target's leader, if it cannot commit

Commit and rollback exclude each other. A CommitMerge is valid for exactly one epoch of the target. A store proposes a
rollback only if its replica of the target has reached a later epoch and its replica of the source still exists. This
proves that the target has not applied the CommitMerge, which would have ended the source's replica in the same
transaction. The proof fails if the target's replica was removed from this store, because that replica may not have
applied its last entries. Another store must then decide about the merge, unless only the members of the target have
changed.

No replica of the target applies the commit before the source's replica on the same store is frozen and has all data.
CommitMerge contains all source entries that a replica may lack, because the other replicas of the source may already be
gone and cannot send them (`Replica.awaited_merge`).

No client reads old data from the source after a write to the target, for the following reason. The source is frozen
when its leader applies PrepareMerge. Until its leader has applied PrepareMerge, the source may answer reads under its
lease. No replica learns that the entry is committed before this leader does, unless another leader is elected, which
the lease prevents. Reads that arrive after the leader has learned of the commit are evaluated after the entry is
applied, and are refused. So when the first replica of the source is frozen, the leader answers at most reads that
arrived earlier, and all writes to the merged region come later.

No write to the merged region gets a timestamp below a read that the source has answered, for the following reason. The
target's leader does not know these reads. When this leader applies the commit, it stops proposing until the oracle has
issued a new timestamp. The source was frozen before, so all reads of the source are below this timestamp. New leaders
request a timestamp anyway.
"""

from collections.abc import Container, Sequence
from functools import partial
from typing import Final

from nokv.config import MIB, NodeConfig
from nokv.events.regions import REPLICA_DELETED
from nokv.proto import errors
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import LogIndex, PeerId, RegionId, StoreId, Term, WorkerId
from nokv.proto.placement.moves import MoveWorkerRequest
from nokv.proto.raft import Message, MessageType
from nokv.proto.region import Region
from nokv.proto.replication.link import TO_MANIFEST
from nokv.proto.replication.region_changes import CancelMerge, CommitMerge, RollbackMerge
from nokv.region.merge import Merging, may_commit, never_commits
from nokv.runtime.fault_sites import site
from nokv.storage.engine import Reader
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.metrics.region_reports import TOMBSTONES_MAX
from nokv.workers.region_changes.merge_requests import MergeRequests, propose
from nokv.workers.replica.events import RangeChanged
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.merge_entries import read_absorbed
from nokv.workers.state.move_record import delete_log
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.state.stored_state import stored_region, stored_regions

COMMIT_BYTES_MAX: Final = 16 * MIB
"""Maximum size of the source's entries in one CommitMerge, which is one entry of the target's log. The limit is above
LAG_BYTES_MAX, because writes may still be in progress when the merge begins."""

RETRY_TICKS: Final = 3
"""Ticks after which a proposal without effect is repeated."""

MOVE_REQUEST_TICKS: Final = 20
"""Ticks between two requests to move the other region of a merge to this worker."""

MERGED_MAX: Final = 4096
"""Number of merged regions for which this worker knows the region that now has their keys. For older merges, clients
use the directory."""


class Merges(Job):
    """All merges that concern replicas of one worker."""

    def __init__(self, config: NodeConfig, worker_id: WorkerId, reader: Reader, host: ReplicaHost) -> None:
        self._worker_id: Final = worker_id
        self._store_id: Final = StoreId(config.node.store_id)
        self._reader: Final = reader
        self._host: Final = host
        self._replicas: Final = host.replicas
        self.requests: Final = MergeRequests(config, host, self.merged_into)

        self._ticks = 0
        self._frozen: dict[RegionId, int] = {}  # frozen region -> ticks until the next proposal for it
        self._waiting: dict[RegionId, int] = {}  # target whose next entry waits for the source -> ticks it has waited
        self._supplied: dict[RegionId, int] = {}  # target -> tick at which the source last got missing entries
        self._ended: Final[set[RegionId]] = set()  # ended replicas whose logs wait for a checkpoint
        self._tombstones: list[Region] = []  # durable tombstones that the worker has not taken yet
        self._merged: dict[RegionId, RegionId] = {}  # merged region -> region that has its keys

    # ---- questions from the rest of the worker ---------------------------------------------------------------------

    def merged_into(self, region_id: RegionId) -> tuple[Region, ...]:
        """The region that has the keys of a merged region. Empty if this region is not known or not in this worker."""
        for _ in range(len(self._merged)):
            if region_id not in self._merged:
                break
            region_id = self._merged[region_id]
            if region_id in self._replicas:
                return (self._replicas[region_id].region,)
        return ()

    def merge_of(self, region_id: RegionId) -> str:
        """Describes the merge for which a region must stay unchanged and in this worker, "" if there is none."""
        for source_id in self._frozen:
            merging = self._merging(source_id)
            if merging is not None and region_id in (source_id, merging.target.id):
                return f"region {source_id} is being merged into region {merging.target.id}"
        if region_id in self._frozen or region_id in self._waiting:
            return f"region {region_id} is being merged"
        return self.requests.merge_of(region_id)

    def is_busy(self, replica: Replica) -> bool:
        """Whether a region must stay awake and in this worker. A source that has missed its merge is busy too, because
        an incoming snapshot of the merged region will end it."""
        return replica.frozen or bool(self.merge_of(replica.region_id)) or self._host.fills(replica.region)

    # ---- replicas come and go --------------------------------------------------------------------------------------

    def add(self, replica: Replica) -> None:
        """Track a replica that this worker serves from now on."""
        if replica.frozen:
            self._frozen[replica.region_id] = 0
            self._host.jobs.add(self)
        for merged_id in read_absorbed(self._reader, replica.region_id):
            self._remember_merged(merged_id, replica.region_id)

    def remove(self, region_id: RegionId) -> None:
        """Forget a replica that this worker no longer serves."""
        self._frozen.pop(region_id, None)
        self._waiting.pop(region_id, None)
        self._supplied.pop(region_id, None)

    def end_replica(self, region_id: RegionId, detail: errors.ErrorDetail) -> None:
        """Stop serving a replica that has only a tombstone in the open transaction. Waiting clients get `detail`. The
        log is deleted when the tombstone is durable. An earlier crash brings the replica back, and it needs its log."""
        replica = self._host.stop(region_id, detail)
        tombstone = stored_region(self._reader, region_id)
        assert tombstone is not None and not tombstone.state.is_here, "the caller has written a tombstone"
        self._ended.add(region_id)
        cause = _end_cause(region_id, detail)
        self._host.checkpoint.when_durable(partial(self._delete_log, replica.log, tombstone, cause))

    def _delete_log(self, log: RaftLog, tombstone: Region, cause: str) -> None:
        site("merge.log")
        log.destroy()
        self._ended.remove(tombstone.id)
        self._tombstones.append(tombstone)
        # Logged only now, because a restart before the checkpoint ends the replica a second time.
        self._host.journal.add(REPLICA_DELETED, region=tombstone.id, cause=cause)

    def keeps_log(self, region_id: RegionId) -> bool:
        """Whether the log of a region's ended replica waits for a checkpoint."""
        return region_id in self._ended

    def take_tombstones(self) -> list[Region]:
        """The tombstones that have become durable since the last call."""
        tombstones = self._tombstones
        self._tombstones = []
        return tombstones

    def delete_old_logs(self, wal: Wal, assigned: Container[RegionId]) -> list[Region]:
        """Delete the logs of ended replicas when the worker starts. Such logs remain if the worker crashed between
        the checkpoint and their deletion.

        Returns tombstones for the manifest: those of all regions that the manifest has assigned to this worker, and at
        most TOMBSTONES_MAX others.
        """
        expected = list[Region]()
        others = list[Region]()
        for region in stored_regions(self._reader):
            if not region.state.is_here:
                delete_log(wal, region.id)
                (expected if region.id in assigned else others).append(region)
        return others[-TOMBSTONES_MAX:] + expected

    def _remember_merged(self, source_id: RegionId, target_id: RegionId) -> None:
        self._merged.pop(source_id, None)
        self._merged[source_id] = target_id
        while len(self._merged) > MERGED_MAX:
            del self._merged[next(iter(self._merged))]

    # ---- each pass of the loop -------------------------------------------------------------------------------------

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Allow repeated proposals, and request the second region of a merge if it is not in this worker."""
        self.requests.tick(effects, now_ms)
        self._ticks += 1
        for region_id, ticks in tuple(self._frozen.items()):
            self._frozen[region_id] = max(0, ticks - 1)
            merging = self._merging(region_id) if self._ticks % MOVE_REQUEST_TICKS == 0 else None
            # the target's leader commits the merge only if the frozen source is in its own worker
            if merging is not None:
                self._request_move(merging.target.id, effects, for_merge=False)
        for region_id, ticks in tuple(self._waiting.items()):
            self._waiting[region_id] = ticks + 1
            target = self._replicas.get(region_id)
            if (
                target is not None
                and target.awaited_merge is not None
                and ticks % MOVE_REQUEST_TICKS == MOVE_REQUEST_TICKS - 1
            ):
                self._request_move(target.awaited_merge.source.id, effects, for_merge=True)

    def _request_move(self, region_id: RegionId, effects: Effects, *, for_merge: bool) -> None:
        """Request that the manifest moves a region of a merge to this worker, if another worker of this node has it.

        Every store was asked before the merge began. But a replica that lags for a long time may have been moved since,
        and a restart with another number of workers assigns replicas to other workers. With `for_merge`, the region is
        moved although it is frozen.
        """
        if region_id not in self._replicas:
            request = MoveWorkerRequest(region_id, self._worker_id, for_merge=for_merge)
            effects.local.append((TO_MANIFEST, encode(Kind.MOVE_WORKER, 0, 0, encode_body(request))))

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self._frozen or self._waiting)

    def propose(self, effects: Effects, now_ms: int) -> None:
        """Propose all steps that are due. Called in the first half of a pass."""
        for region_id in tuple(self._frozen):
            self._finish_merge(region_id)
        for region_id in tuple(self._waiting):
            target = self._replicas.get(region_id)
            if target is None or target.awaited_merge is None:
                del self._waiting[region_id]
                self._supplied.pop(region_id, None)
            elif self._supplied.get(region_id) != self._waiting[region_id]:
                # Supply the entries only once per tick, because the source may still be syncing the previous ones.
                self._supplied[region_id] = self._waiting[region_id]
                self._supply_entries(target.awaited_merge, now_ms)

    def applied(
        self, changed: Sequence[RangeChanged], awaiting: Sequence[RegionId], effects: Effects, now_ms: int
    ) -> None:
        """Record the changes that applied entries have made. The next steps of merges follow in the next pass. Called
        in the second half of a pass."""
        self._host.jobs.add(self)
        for region_id in awaiting:
            self._waiting.setdefault(region_id, 0)
        for event in changed:
            replica = self._replicas[event.region_id]
            if replica.frozen:
                self._frozen[event.region_id] = 0
                self._host.touch(replica)
            for target_id in self._waiting:
                if target_id in self._replicas:
                    self._host.touch(self._replicas[target_id])
        for target_id, source_id in [(event.region_id, event.absorbed) for event in changed if event.absorbed]:
            target = self._replicas[target_id].region
            self._remember_merged(source_id, target_id)
            self.end_replica(source_id, errors.EpochNotMatch(source_id, (target,)))
            self.requests.merged(source_id, target, effects, now_ms)
        for event in changed:
            self.requests.region_changed(event.region_id, effects)

    # ---- commit or rollback ----------------------------------------------------------------------------------------

    def _finish_merge(self, region_id: RegionId) -> None:
        """Propose the next step for a frozen region: the leader of the target commits the merge, or the leader of the
        source rolls it back."""
        source = self._replicas.get(region_id)
        merging = self._merging(region_id)
        if source is None or merging is None:
            del self._frozen[region_id]
            return
        if self._frozen[region_id] or self._host.checkpoint.blocks_engine:
            return
        target = self._replicas.get(merging.target.id)
        done = False
        if target is not None and target.serves_reads and may_commit(merging, target.region):
            done = propose(self._host, target, commit_entry(source, merging) or CancelMerge(region_id))
        elif source.serves_reads:
            known = stored_region(self._reader, merging.target.id) if target is None else target.region
            if known is None or not never_commits(merging, known):
                return
            applied_all = target is not None or known.peer_on(self._store_id) is not None
            # Roll back only if the target has certainly not committed the merge. Either its replica was not removed
            # from this store (the module docstring has the proof), or its epoch still has the old version, which a
            # merge would have raised.
            if applied_all or known.epoch.version == merging.target.epoch.version:
                done = propose(self._host, source, RollbackMerge(merging.target.id))
            else:
                done = transfer_to_next_store(source)
        if done:
            self._frozen[region_id] = RETRY_TICKS

    def _merging(self, region_id: RegionId) -> Merging | None:
        replica = self._replicas.get(region_id)
        if replica is None or not replica.frozen:
            return None
        assert isinstance(replica.machine, RegionStateMachine)
        return replica.machine.merging

    def _supply_entries(self, command: CommitMerge, now_ms: int) -> None:
        """Send the source's replica the entries that it lacks, as its leader would."""
        source = self._replicas.get(command.source.id)
        if source is None:
            # A crash has undone the split that created the source. Wait until the parent region applies that split
            # again.
            return
        message = append_with_missing(source, command)
        if message is not None and source.step(message, now_ms):
            site("merge.supplied")
            self._host.touch(source)


def _end_cause(region_id: RegionId, refusal: errors.ErrorDetail) -> str:
    """Why a replica has ended, judged by the region to which its clients are referred."""
    if not isinstance(refusal, errors.EpochNotMatch) or not refusal.regions:
        return "the region was merged into another region"
    successor = refusal.regions[0].id
    if successor == region_id:
        return "the node is no longer a member of the region"
    return f"the region was merged into region {successor}"


def transfer_to_next_store(source: Replica) -> bool:
    """Transfer the source's leadership, so that the next store decides about the merge. This store cannot decide,
    because its replica of the target was removed and may have missed entries."""
    peers = source.region.peers
    own = next(at for at, peer in enumerate(peers) if peer.id == source.peer_id)
    others = sorted((*peers[own + 1 :], *peers[:own]), key=lambda peer: source.node.declined(peer.id))
    return any(source.transfer_leader(peer.store_id, "a merge needs another leader") is None for peer in others)


def commit_entry(source: Replica, merging: Merging) -> CommitMerge | None:
    """The entry that merges a frozen source. None if the log of this replica lacks entries that the merge entry must
    contain."""
    log = source.log
    first = merging.min_index
    before = LogIndex(first - 1)
    if log.first_index() > first or log.bytes_behind(before) > COMMIT_BYTES_MAX:
        return None
    entries = log.entries(first, LogIndex(source.applied + 1), COMMIT_BYTES_MAX)
    if entries[-1].index < source.applied:
        return None
    return CommitMerge(source.region, first, log.term(before), tuple(entries))


def append_with_missing(source: Replica, command: CommitMerge) -> Message | None:
    """An append with the entries that a replica of the source lacks before it can be frozen. None if the replica has
    all entries.

    The entries are returned in a message that looks like an append from the source's leader. The term of the message is
    high enough even if the receiving replica considers itself leader. Deposing that leader is harmless: the merge is
    committed, so the source no longer needs a leader.
    """
    entries = command.entries
    last = command.entries[-1]
    if source.commit >= last.index:
        return None
    before = max(LogIndex(command.min_index - 1), source.commit)
    log_term = source.log.term(before) if before == source.commit else Term(command.log_term)
    sender = next((peer.id for peer in source.region.peers if peer.id == source.leader != source.peer_id), PeerId(0))
    sender = sender or next((peer.id for peer in source.region.peers if peer.id != source.peer_id), PeerId(0))
    return Message(
        type=MessageType.APP,
        to=source.peer_id,
        sender=sender,
        term=max(Term(source.term + source.leads), last.term),
        log_term=log_term,
        index=before,
        entries=tuple(entry for entry in entries if entry.index > before),
        commit=last.index,
    )
