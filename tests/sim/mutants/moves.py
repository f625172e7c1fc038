"""Planted bugs of moves between the workers of a node."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from nokv.manifest.moves import rehoming
from nokv.proto.placement.moves import CopyChunk
from nokv.proto.raft import HardState
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.region_changes.moves.source import OutgoingCopy
from nokv.workers.region_changes.moves.target import IncomingCopy
from nokv.workers.replica import startup
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state import move_record
from tests.sim.mutants.kinds import Patches, mutant

MOVES = "move-worker,move-kill,other-workers,transfer-leader"


@mutant(faults=MOVES + ",net,process", workload="registers", seconds=8)
def promises_left_behind() -> Patches:
    """The copy of a moved replica has the log, but not the term and the vote."""
    write = IncomingCopy.write

    def patched(copy: IncomingCopy, part: CopyChunk) -> bool:
        logged = write(copy, part)
        if part.tail is not None:
            copy._log.set_hard_state(HardState(copy._term, 0, part.tail.hard_state.commit))  # type: ignore[arg-type]
        return logged

    return [patch.object(IncomingCopy, "write", patched)]


@mutant(faults="move-power,move-worker", workload="bank", seconds=8)
def decided_before_the_copy_is_durable() -> Patches:
    """The target worker reports that the copy of a replica is complete while log and records of the copy are still in
    memory."""
    return [
        patch.object(IncomingCopy, "ready", property(lambda copy: bool(copy._tail_position))),
        patch.object(IncomingCopy, "durable", property(lambda copy: copy.complete, lambda *_: None), create=True),
        patch.object(Checkpoint, "request", lambda _checkpoint: None),
    ]


@mutant(faults=MOVES, workload="bank")
def the_source_goes_on() -> Patches:
    """The source worker continues to serve a moved replica after it was told to stop. The copy lacks the data that
    clients write to the old replica."""

    def patched(
        host: ReplicaHost, region_id: Any, refusal: Any, stop: Callable[..., Replica] = ReplicaHost.stop
    ) -> Replica:
        replica = host.replicas[region_id] = stop(host, region_id, refusal)
        replica.state = State.RUNNING
        return replica

    return [patch.object(ReplicaHost, "stop", patched)]


@mutant(faults="move-worker,split", workload="bank", seconds=8)
def copied_without_its_newest_entries() -> Patches:
    """The copy of a moved replica lacks the newest entries of the log."""
    return [patch.object(OutgoingCopy, "_last_sendable", property(lambda copy: copy.replica.checkpointed))]


@mutant(faults="other-workers", workload="bank")
def rehomed_without_the_log() -> Patches:
    """A node that starts with another number of workers moves its data without the log."""

    def patched(source: Any, target: Any) -> None:
        move_record.begin_log_at(target, move_record.log_base(source))

    return [patch.object(rehoming, "copy_log", patched)]


@mutant(faults=MOVES + ",kill-node", workload="bank")
def copies_are_not_settled() -> Patches:
    """A restarted worker serves all replicas on its disk, even those that the catalog assigns to another worker."""
    return [patch.object(startup, "recover_moves", lambda *_arguments, **_named: False)]
