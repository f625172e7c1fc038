"""Planted bugs of merges."""

from collections.abc import Callable
from typing import Any
from unittest.mock import PropertyMock, patch

import msgspec

from nokv.mvcc.gc import GcState, write_gc_state
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.region_changes import CommitMerge
from nokv.region.merge import merged
from nokv.storage.engine import Engine
from nokv.workers import region_host
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.region_changes import merges
from nokv.workers.replica.replica import Replica
from nokv.workers.state import merge_entries, state_machine
from nokv.workers.state.stored_state import stored_region, write_region
from tests.sim.mutants.kinds import Patches, mutant

CHANGES = "merge,split,transfer-leader"


def _serving(offer: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method that accepts requests, so that the method ignores the state of the region."""

    def offered(replica: Replica, *arguments: Any, **named: Any) -> Any:
        region = replica.machine.region
        replica.machine.region = msgspec.structs.replace(region, state=RegionState.RUNNING)
        try:
            return offer(replica, *arguments, **named)
        finally:
            replica.machine.region = region

    return offered


@mutant(faults=CHANGES, workload="bank")
def merge_without_freezing() -> Patches:
    """The source of a merge continues to serve until the target has its keys."""
    return [
        patch.object(state_machine.RegionStateMachine, "frozen", PropertyMock(return_value=False)),
        patch.object(Replica, "offer_write", _serving(Replica.offer_write)),
        patch.object(Replica, "offer_read", _serving(Replica.offer_read)),
        patch.object(Replica, "read_at_once", _serving(Replica.read_at_once)),
    ]


@mutant(faults="merge,merge-cut,kill-child,kill-node", workload="bank")
def merging_forgotten_at_restart() -> Patches:
    """A replica that was frozen serves again after a restart."""

    def patched(reader: Any, region_id: Any) -> Region | None:
        region = stored_region(reader, region_id)
        if region is None or region.state is not RegionState.MERGING:
            return region
        return msgspec.structs.replace(region, state=RegionState.RUNNING)

    return [patch.object(region_host, "stored_region", patched)]


@mutant(faults=CHANGES + ",net,process", workload="bank", seconds=8)
def target_does_not_wait_for_the_source() -> Patches:
    """A store commits a merge although its replica of the source region lacks entries."""

    def patched(engine: Engine, target: Region, points: GcState, command: CommitMerge) -> tuple[Region, GcState]:
        region = merged(target, command.source)
        write_region(engine, region)
        write_gc_state(engine, region.id, points)
        merge_entries.write_absorbed(engine, region.id, (command.source.id,))
        merge_entries.write_tombstone(engine, command.source)
        return region, points

    return [
        patch.object(merge_entries, "commit", patched),
        patch.object(
            merge_entries, "lacks_source", lambda reader, command: stored_region(reader, command.source.id) is None
        ),
    ]


@mutant(faults=CHANGES, workload="bank", seconds=5)
def rollback_without_proof() -> Patches:
    """The leader of the source region rolls a merge back while the target region may still commit it."""
    return [patch.object(merges, "never_commits", lambda merging, target: True)]


@mutant(faults=CHANGES + ",process", workload="bank")
def source_log_dropped_before_the_checkpoint() -> Patches:
    """The log of a merged region is deleted at once. A crash restores the data of the region, which needs the log."""
    end_replica = merges.Merges.end_replica

    def patched(self: Any, region_id: Any, detail: Any) -> None:
        with patch.object(Checkpoint, "when_durable", lambda _checkpoint, then: then()):
            end_replica(self, region_id, detail)

    return [patch.object(merges.Merges, "end_replica", patched)]
