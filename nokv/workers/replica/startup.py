"""Creates new replicas, and starts replicas from their stored state.

A replica that has voted and lost its data could help to elect a second leader. So an empty replica is created only if
the manifest says that this store never had a replica of the region.

- A new replica is durable before it takes part in elections.
- A replica starts only if its log has all entries above the applied index of the last checkpoint.
- If the commit index in the log is older than the applied index, it is raised. The commit index is never
  lowered.
"""

from random import Random
from typing import Final

from nokv.config import NodeConfig, election_timeout_ms
from nokv.proto.control import Assign
from nokv.proto.ids import Incarnation, LogIndex, PeerId, RegionId, StoreId, Term
from nokv.proto.raft import NO_PEER, HardState, SnapshotMetadata, decode_message
from nokv.proto.region import Region
from nokv.raft import Config, RawNode
from nokv.region.membership import conf_state_of
from nokv.region.split import FIRST_INDEX, FIRST_TERM
from nokv.runtime.fault_sites import site
from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, Engine, InconsistentDataError
from nokv.storage.raft_log import RaftLog
from nokv.storage.snapshot import SnapshotInstaller, Staged, read_staged
from nokv.storage.wal.log import Wal
from nokv.workers.replica.conf_changes import conf_state_at_start
from nokv.workers.replica.replica import Host, Replica
from nokv.workers.replica.states import Activity
from nokv.workers.state.merge_entries import absorbed_of, end_absorbed
from nokv.workers.state.move_record import START_RECORDS, MoveRecord, checkpoint_if_large, recover_moves
from nokv.workers.state.state_machine import StateMachine
from nokv.workers.state.stored_state import (
    commit_up_to,
    stored_applied,
    stored_region,
    stored_regions,
    write_applied,
    write_region,
)

FIRST_LEADER_TICKS: Final = 30
"""Number of ticks for which the first leader of a new region campaigns repeatedly. The leader campaigns repeatedly,
because other stores may start seconds later."""


def make_replica(engine: Engine, log: RaftLog, region: Region) -> None:
    """Write a first replica of a new region to the open transaction and the log buffer. The caller must make the
    transaction and the log durable.

    The initial state of the replica counts as applied up to FIRST_INDEX, where the log begins. A replica that is added
    later lacks this state, so it always gets a snapshot first.
    """
    write_region(engine, region)
    write_applied(engine, region.id, FIRST_INDEX, FIRST_TERM)
    begin_log(log, region)


def make_empty_replica(engine: Engine, region: Region) -> None:
    """Write a replica without data to the open transaction. The leader of the region will send a snapshot."""
    write_region(engine, region)
    write_applied(engine, region.id, LogIndex(0), Term(0))


def begin_log(log: RaftLog, region: Region) -> bool:
    """Begin the log of a region that was created by a split. Returns False if the log already exists.

    In the worker's log, the first record of the new region follows the split entry and precedes all votes and entries
    of the new region. So if a crash loses the first record of the log, the replica has promised nothing yet, and may
    begin again.
    """
    if log.last_index() > 0:
        return False
    log.apply_snapshot(SnapshotMetadata(conf_state_of(region), FIRST_INDEX, FIRST_TERM))
    log.set_hard_state(HardState(FIRST_TERM, NO_PEER, FIRST_INDEX))
    return True


def finish_restore(engine: Engine, log: RaftLog, checkpoint_bytes: int) -> None:
    """Complete the installation of a received snapshot that a crash has interrupted. The log already begins after the
    snapshot, but the data is incomplete.

    Raises:
        CorruptionError: the log lacks the entries that follow the applied index, and there is no snapshot for the gap.
    """
    region = stored_region(engine, log.region_id)
    assert region is not None
    applied, term = stored_applied(engine, region.id)
    if (applied, term) == (FIRST_INDEX, FIRST_TERM):
        begin_log(log, region)
    base = LogIndex(log.first_index() - 1)
    if applied >= base:
        return
    staged = read_staged(engine, region.id)
    if staged is None or not staged.complete or snapshot_index(staged) != base:
        raise CorruptionError(
            f"log of group {region.id} begins behind entry {base}, but the data has applied entry {applied}; "
            f"{REJOIN_REMEDY}"
        )
    installer = SnapshotInstaller(engine, region.id, staged, region)
    installer.add_merged(end_absorbed(engine, staged.head.region, absorbed_of(staged.head)))
    while not installer.step(START_RECORDS):
        checkpoint_if_large(engine, checkpoint_bytes)
    write_region(engine, staged.head.region)
    write_applied(engine, region.id, base, log.term(base))
    engine.checkpoint()


def restore_all(engine: Engine, wal: Wal, checkpoint_bytes: int) -> None:
    """Call `finish_restore` for every replica of this worker.

    Raises:
        CorruptionError: see `finish_restore`.
    """
    for region in stored_regions(engine):
        # a region may have been merged into a region that was restored before it
        if region.state.is_here and stored_region(engine, region.id) == region:
            finish_restore(engine, RaftLog(wal, region.id), checkpoint_bytes)


def prepare_assigned(
    engine: Engine, wal: Wal, assign: Assign, checkpoint_bytes: int, *, is_disk_full: bool
) -> set[RegionId]:
    """Bring the stored data of a starting worker in line with its assignment, and return the regions that are new.

    This function waits for the disk: it completes interrupted moves and snapshots, and makes new replicas durable. The
    deletion of a former replica would take as long as the replica is large. So its move record and its data stay for
    `WorkerMoves.resume_deletions`, unless an assigned replica needs their place, or the disk is full.

    Raises:
        CorruptionError: the data of a replica is missing.
    """
    here = {seed.region.id for seed in assign.regions}

    def may_wait(region_id: RegionId, record: MoveRecord) -> bool:
        is_in_the_way = region_id in here or any(record.overlaps(seed.region) for seed in assign.regions)
        return not (is_in_the_way or is_disk_full)

    elsewhere = frozenset(assign.obsolete_copies)
    recover_moves(engine, wal, here=here, elsewhere=elsewhere, checkpoint_bytes=checkpoint_bytes, may_wait=may_wait)
    missing = [seed for seed in assign.regions if stored_region(engine, seed.region.id) is None]
    if lost := [seed.region.id for seed in missing if not seed.fresh]:
        raise InconsistentDataError(
            f"regions {lost} were served here before, but are missing in this worker's data directory: "
            f"restore the directory; if you cannot, {REJOIN_REMEDY}"
        )
    for seed in missing:
        make_replica(engine, RaftLog(wal, seed.region.id), seed.region)
    if missing:
        site("replica.made")
        wal.flush()
        wal.sync()
        site("replica.logged")
        engine.checkpoint()
        site("replica.durable")
    restore_all(engine, wal, checkpoint_bytes)
    return {seed.region.id for seed in missing}


def snapshot_index(staged: Staged) -> LogIndex:
    """The last index of a staged snapshot."""
    snapshot = decode_message(staged.head.message).snapshot
    assert snapshot is not None, "the Raft message of a staged snapshot contains a snapshot"
    return snapshot.metadata.index


def check_log(log: RaftLog, applied: LogIndex) -> None:
    """Check that the log reaches the applied index, and raise the log's commit index to the applied index.

    Raises:
        CorruptionError: entries are missing. The replica must be created again from other replicas.
    """
    log.check_applied(applied)
    commit_up_to(log, applied)


def make_node(config: NodeConfig, peer_id: PeerId, log: RaftLog, applied: LogIndex, rng: Random) -> RawNode:
    """The Raft node of a replica, with asynchronous storage writes."""
    raft = config.raft
    return RawNode(
        Config(
            id=peer_id,
            election_tick=raft.election_ticks,
            heartbeat_tick=raft.heartbeat_ticks,
            storage=log,
            applied=applied,
            async_storage_writes=True,
            max_size_per_msg=raft.max_message_bytes,
            max_committed_size_per_ready=raft.max_committed_bytes,
            max_uncommitted_entries_size=raft.uncommitted_bytes,
            max_inflight_msgs=raft.max_inflight,
            max_inflight_bytes=raft.max_inflight_bytes,
            check_quorum=True,
            pre_vote=True,
            disable_proposal_forwarding=True,
            step_down_on_removal=True,
            rng=rng,
        )
    )


def open_replica(
    *,
    host: Host,
    config: NodeConfig,
    engine: Engine,
    log: RaftLog,
    machine: StateMachine,
    incarnation: Incarnation,
    fresh: bool,
    now_ms: int,
    rng: Random,
    first_leader: bool,
    activity: Activity,
) -> Replica:
    """Open this store's replica of `machine.region` from its stored state. All entries of the log must be durable.

    Unless the replica is `fresh`, a voter votes only for a leader's successor for one election timeout: before the
    restart, it may have acknowledged a leader, whose lease relies on this acknowledgement. A single voter campaigns at
    once.

    Args:
        first_leader: whether this replica should lead a region that has had no leader yet.

    Raises:
        CorruptionError: the log does not reach the applied index.
    """
    region = machine.region
    store_id = StoreId(config.node.store_id)
    peer = region.peer_on(store_id)
    assert peer is not None, f"{region.describe()} has no replica on store {store_id}"
    applied, applied_term = stored_applied(engine, region.id)
    check_log(log, applied)
    conf_state_at_start(log, region, applied)
    alone = len(region.peers) == 1
    node = make_node(config, peer.id, log, applied, rng)
    if alone:
        node.campaign()
    return Replica(
        host=host,
        config=config,
        store_id=store_id,
        peer_id=peer.id,
        node=node,
        log=log,
        machine=machine,
        engine=engine,
        applied=applied,
        applied_term=applied_term,
        incarnation=incarnation,
        campaign_ticks=FIRST_LEADER_TICKS if fresh and first_leader else 0,
        vote_grace_until_ms=0 if fresh or alone else now_ms + election_timeout_ms(config.raft),
        activity=activity,
    )
