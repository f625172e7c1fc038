"""Snapshots for peers whose next entries are compacted (paper 7).

The owner defines the data of a snapshot and transfers it.

- A snapshot is sent only to a peer that responds.
- A follower accepts a snapshot only if it contains something new and names the follower as a member.
- A snapshot counts as applied only when the owner reports it.
"""

from typing import TYPE_CHECKING

from nokv.proto.ids import PeerId
from nokv.proto.raft import Message, MessageType, Snapshot
from nokv.raft import election, membership
from nokv.raft.describe import describe_conf_state
from nokv.raft.errors import SnapshotTemporarilyUnavailable
from nokv.raft.peers.progress import Flow, Progress
from nokv.raft.roles import Role

if TYPE_CHECKING:
    from nokv.raft.core import Raft


def send(raft: Raft, peer: PeerId, progress: Progress) -> bool:
    """Send the newest snapshot. Returns False if this is impossible now."""
    sink = raft.sink
    log = raft.log
    if not progress.recent_active:
        if sink is not None:
            sink.debug(f"ignore sending snapshot to {peer:x} since it is not recently active")
        return False
    try:
        snapshot = log.snapshot()
    except SnapshotTemporarilyUnavailable:
        if sink is not None:
            sink.debug(f"{raft.id:x} failed to send snapshot to {peer:x} because snapshot is temporarily unavailable")
        return False
    metadata = snapshot.metadata
    assert metadata.index > 0, "the storage's snapshot is empty"
    if sink is not None:
        sink.debug(
            f"{raft.id:x} [firstindex: {log.first_index()}, commit: {log.committed}] sent snapshot[index: "
            f"{metadata.index}, term: {metadata.term}] to {peer:x} [{progress.describe()}]"
        )
    progress.become_snapshot(metadata.index)
    if sink is not None:
        sink.debug(f"{raft.id:x} paused sending replication messages to {peer:x} [{progress.describe()}]")
    raft.post(Message(type=MessageType.SNAP, to=peer, sender=raft.id, term=raft.term, snapshot=snapshot))
    return True


def reported(raft: Raft, peer: PeerId, *, ok: bool) -> None:
    """Handle the owner's report that a snapshot has arrived or was lost. In both cases the next append waits for a
    response from the peer."""
    progress = raft.tracker.progress.get(peer)
    if raft.role is not Role.LEADER or progress is None or progress.flow is not Flow.SNAPSHOT:
        return
    if not ok:
        progress.pending_snapshot = 0  # Probe from the peer's last known index, not from the end of the snapshot.
    progress.become_probe()
    if raft.sink is not None:
        outcome = "succeeded" if ok else "failed"
        raft.sink.debug(
            f"{raft.id:x} snapshot {outcome}, resumed sending replication messages to {peer:x} [{progress.describe()}]"
        )
    progress.paused_after_append = True


def on_snapshot(raft: Raft, message: Message) -> None:
    """Handle a snapshot from the leader."""
    raft.election_elapsed = 0
    raft.lead = message.sender
    snapshot = message.snapshot
    log = raft.log
    assert snapshot is not None
    restored = _restore(raft, snapshot)
    if raft.sink is not None:
        outcome = "restored" if restored else "ignored"
        raft.sink.info(
            f"{raft.id:x} [commit: {log.committed}] {outcome} snapshot [index: {snapshot.metadata.index}, "
            f"term: {snapshot.metadata.term}]"
        )
    raft.send(MessageType.APP_RESP, message.sender, index=log.last_index() if restored else log.committed)


def on_snapshot_as_candidate(raft: Raft, message: Message) -> None:
    """Follow the node that was elected, and handle its snapshot."""
    election.become_follower(raft, message.term, message.sender)
    on_snapshot(raft, message)


def _restore(raft: Raft, snapshot: Snapshot) -> bool:
    """Restore a snapshot, unless the log already has all of its entries."""
    metadata = snapshot.metadata
    log = raft.log
    sink = raft.sink
    state = metadata.conf_state
    if metadata.index <= log.committed:
        return False
    assert raft.role is Role.FOLLOWER
    if raft.id not in state.voters + state.learners + state.voters_outgoing:
        if sink is not None:
            sink.warning(
                f"{raft.id:x} attempted to restore snapshot but it is not in the ConfState "
                f"{describe_conf_state(state)}; should never happen"
            )
        return False
    if log.matches(metadata.term, metadata.index):
        # The log already has all entries of the snapshot. Only the commit index is new.
        _log_restored(raft, "fast-forwarded commit to snapshot", snapshot)
        log.commit_to(metadata.index)
        return False
    membership.keep_before_snapshot(raft)
    log.restore(snapshot)
    membership.restore(raft, state)
    _log_restored(raft, "restored snapshot", snapshot)
    return True


def _log_restored(raft: Raft, what: str, snapshot: Snapshot) -> None:
    if raft.sink is not None:
        last_term, last = raft.log.last_id()
        raft.sink.info(
            f"{raft.id:x} [commit: {raft.log.committed}, lastindex: {last}, lastterm: {last_term}] {what} "
            f"[index: {snapshot.metadata.index}, term: {snapshot.metadata.term}]"
        )
