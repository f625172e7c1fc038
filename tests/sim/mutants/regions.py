"""Planted bugs of splits and snapshots."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import msgspec

from nokv.config import NodeConfig
from nokv.proto.region import Region
from nokv.region import split as region_split
from nokv.storage.engine import ColumnFamily
from nokv.workers.replica.proposals import Proposals
from nokv.workers.snapshots import sender
from nokv.workers.state.state_machine import RegionStateMachine
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="split", workload="bank")
def split_keeps_the_version() -> Patches:
    """A split does not raise the version, so the old and the new description of the region have the same epoch."""
    cut = region_split.split

    def patched(region: Region, keys: Sequence[bytes], first_id: int, *, automatic: bool) -> tuple[Region, ...]:
        parts = cut(region, keys, first_id, automatic=automatic)
        return tuple(msgspec.structs.replace(part, epoch=region.epoch) for part in parts)

    return [patch("nokv.workers.state.state_machine.split", patched)]


@mutant(faults="change-members,disk-stall,isolate", workload="bank", seconds=10)
def snapshot_without_locks() -> Patches:
    """A snapshot does not contain the locks of pending transactions."""
    read = vars(sender)["read_chunk"]

    def patched(view: Any, bounds: Any, at: Any, *limits: int) -> Any:
        view.tables[ColumnFamily.LOCK].clear()
        return read(view, bounds, at, *limits)

    return [patch.object(sender, "read_chunk", patched)]


@mutant(faults="split,merge,slow-link", workload="order", seconds=4)
def epoch_not_checked_at_apply() -> Patches:
    """An entry that was proposed before a split or merge is applied although the region now has
    another range of keys. Leaders propose at once, as with `raft.proposal_eager_bytes` 1. Otherwise small writes wait
    for the entry of the split."""
    init = Proposals.__init__

    def eager(self: Proposals, config: NodeConfig, *given: Any) -> None:
        raft = msgspec.structs.replace(config.raft, proposal_eager_bytes=1)
        init(self, msgspec.structs.replace(config, raft=raft), *given)

    return [
        patch.object(RegionStateMachine, "_is_stale", lambda self, origin: False),
        patch.object(Proposals, "__init__", eager),
    ]
