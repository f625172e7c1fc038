"""Planted bugs of stores that found a cluster, join and leave, and of the members of group 0."""

from unittest.mock import patch

from nokv.manifest.bootstrap import Founding
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.proto.region import Region
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="join,power-off,kill-node", workload="registers")
def members_forgotten_at_a_restart() -> Patches:
    """A membership change is applied but not stored. After a restart, the replica uses the old members."""
    return [patch("nokv.workers.replica.conf_changes.write_region", lambda _engine, _region: None)]


@mutant(faults="join,net", workload="registers")
def group_zero_remembers_what_a_snapshot_has_replaced() -> Patches:
    """A snapshot of group 0 is written into the engine, but the state in memory is not updated."""

    def patched(machine: ControlMachine, region: Region) -> None:
        machine.region = region
        machine.oracle.stop()

    return [patch.object(ControlMachine, "restored", patched)]


@mutant(faults="", recover=True, anomaly=r"(?s).*Broken: (the stores .* have empty disks|the oracle gave)")
def empty_majority_serves() -> Patches:
    """Founders do not wait for each other, so a majority with empty disks forms a second cluster."""
    return [patch.object(Founding, "awaited", lambda _self, _own, _founders: ())]


@mutant(faults="", recover=True, anomaly=r"(?s).*which has another history")
def recovery_mixes_histories() -> Patches:
    """A recovery uses the replicas of a store that was founded again on an empty disk."""
    return [patch("nokv.recovery.plan.history_fault", lambda _surveys: "")]
