"""Planted bugs of the leader that coordinates a commit."""

from functools import partial
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from nokv.commits.machine import CommitMachine, Phase
from nokv.mvcc import evaluate
from nokv.mvcc.two_phase.prewrite import prewrite
from nokv.proto import errors, kv
from nokv.proto.coordination import decode_coordinated
from nokv.proto.ids import Ts
from nokv.workers import worker
from nokv.workers.transactions.coordinator import Coordination
from tests.sim.mutants.kinds import Patches, mutant

short_mutant = partial(mutant, short=True)


@short_mutant(faults="client-loss,lost-answer", workload="strict-lists", anomaly="G1a")
def coordinator_skips_the_rollback_of_the_primary() -> Patches:
    """A coordinator takes a conflict for final, although an earlier run of the same commit may have caused it."""
    send = Coordination._send

    def patched(self: Coordination, requests: Any, now_ms: int) -> None:
        if self.machine.phase is Phase.ROLLBACK_PRIMARY:
            self.machine.answered(requests[0], kv.BatchRollbackReply())
            self.advance(now_ms)
        else:
            send(self, requests, now_ms)

    return [patch.object(Coordination, "_send", patched)]


@short_mutant(faults="", workload="lists", anomaly="G1a")
def coordinator_refuses_an_open_decision() -> Patches:
    """A coordinator gives up at a tick, and reports a failure while its request to decide may still take effect."""
    check_time = Coordination.check_time

    def patched(self: Coordination, now_ms: int) -> None:
        if self.machine.phase in (Phase.ONE_PHASE, Phase.COMMIT_SENT):
            self._reply(errors.RolledBack(self.machine.primary, self.machine.attempt.snapshot_ts))
        else:
            check_time(self, now_ms)

    return [patch.object(Coordination, "check_time", patched)]


@short_mutant(faults="", workload="strict-lists")
def coordinator_takes_no_timestamp() -> Patches:
    """A coordinated commit in two phases lies just above its snapshot."""
    set_timestamp = Coordination._set_timestamp

    def patched(self: Coordination, _ts: Ts) -> None:
        set_timestamp(self, Ts(self.machine.attempt.snapshot_ts + 1))

    return [patch.object(Coordination, "_set_timestamp", patched)]


@short_mutant(faults="", workload="strict-lists")
def coordinator_ignores_a_lock() -> Patches:
    """A coordinator takes a prewrite or refresh that has met a lock for a success."""
    answered = CommitMachine.answered

    def take(self: Coordination, request: Any, result: Any) -> bool:
        if isinstance(result, kv.PrewriteReply) and result.errors and isinstance(result.errors[0], errors.KeyIsLocked):
            return not answered(self.machine, request, replace(result, errors=()))
        return original(self, request, result)

    original = Coordination._take
    return [patch.object(Coordination, "_take", take)]


@short_mutant(faults="", workload="strict-lists")
def coordinator_refreshes_no_reads() -> Patches:
    """A coordinator commits a serializable transaction without confirming its reads."""
    return [patch.object(worker, "decode_coordinated", lambda body: replace(decode_coordinated(body), reads=()))]


@mutant(faults="", workload="table", seconds=4)
def prewrite_ignores_its_conditions() -> Patches:
    """A prewrite locks the key of an insert although the key has a value."""
    return [patch.object(evaluate, "checked_prewrite", prewrite)]
