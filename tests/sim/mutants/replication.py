"""Planted bugs of replication."""

from typing import Any
from unittest.mock import patch

from nokv.raft.peers import quorum
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="net,process", workload="registers")
def commit_without_majority() -> Patches:
    """An entry counts as committed although only the leader has it."""

    def patched(voters: Any, acked: Any) -> Any:
        return max((acked.get(voter, 0) for voter in voters), default=0)

    return [patch.object(quorum, "majority_committed", patched)]
