"""Planted bugs that make a region wait until one store or link is repaired, or that falsify the health."""

from typing import Any
from unittest.mock import patch

from nokv.proto.replication.link import TO_MANIFEST
from nokv.raft import replication
from nokv.status import health, problems
from nokv.workers.base.meter import Meter
from nokv.workers.leader_eviction import LeaderEviction
from nokv.workers.replica import timestamp_floor
from tests.sim.mutants.kinds import Patches, mutant


@mutant(impaired="link-cut", workload="registers")
def timestamps_only_by_the_direct_way() -> Patches:
    """A new leader sends its requests only to its own manifest, even if this manifest has no link to
    group 0's leader."""

    def patched(frame: bytes, _region: Any, _own: Any, _unanswered: int, effects: Any) -> None:
        effects.local.append((TO_MANIFEST, frame))

    return [patch.object(timestamp_floor, "ask_control_plane", patched)]


@mutant(impaired="disk-nearly-full", workload="registers")
def leaderships_stay_with_a_full_disk() -> Patches:
    """A store that refuses writes for lack of space continues to lead."""
    return [patch.object(LeaderEviction, "_transfer_to_better_stores", lambda _self: None)]


@mutant(impaired="disk-slow", workload="registers")
def slow_disks_are_not_compared() -> Patches:
    """A store loses its leaderships only if its disk is blocked, and not if it is slow."""
    return [patch.object(LeaderEviction, "_compare", lambda _self, _now_ms: None)]


@mutant(impaired="isolated-one-way", workload="registers")
def leaders_need_no_answers() -> Patches:
    """A leader continues to lead although it receives no messages. The heartbeats of this leader still arrive and
    prevent an election."""
    return [patch.object(replication, "check_quorum", lambda _raft: None)]


@mutant(impaired="node-lossy", workload="registers")
def leaderships_stay_with_a_lossy_network() -> Patches:
    """A store that loses half of its packets continues to lead."""
    return [patch.object(LeaderEviction, "_leave_lossy_network", lambda _self, _ticks: None)]


@mutant(faults="drift", workload="registers", seconds=3, anomaly="(?s).*is reported as HEALTHY")
def only_ended_syncs_are_measured() -> Patches:
    """A sync or a checkpoint that never ends appears in no metric."""
    return [patch.object(Meter, "note_running", lambda _self, _sync_us, _checkpoint_us: None)]


@mutant(faults="drift", workload="registers", seconds=3, anomaly="(?s).*should survive the loss")
def hung_disks_count_as_replicas() -> Patches:
    """The promise of survival counts every node whose processes run."""
    return [patch.object(health, "PREVENTS_WRITES", problems.PREVENTS_WRITES - {problems.DISK_SLOW, problems.LAGGING})]
