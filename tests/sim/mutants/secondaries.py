"""Planted bugs of commits that name their secondaries."""

from functools import partial
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from nokv.proto.frame import Kind, encode_body
from nokv.proto.kv import OnePhaseReply
from nokv.workers.replica.proposals import Pipeline
from nokv.workers.replica.replica import Replica
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.transactions.secondaries import Secondaries
from tests.sim.mutants.kinds import Patches, mutant

short_mutant = partial(mutant, faults="", short=True)


@short_mutant(workload="bank", anomaly="wrong total")
def secondaries_committed_after_a_refusal() -> Patches:
    """A leader has the secondaries committed although it has refused the deciding request."""
    complete, apply, waiters = Pipeline.complete, RegionStateMachine.apply, list[Any]()

    def completed(self: Pipeline, *given: Any) -> Any:
        waiters[:] = found = complete(self, *given) or ()
        return found

    def applied(self: RegionStateMachine, *given: Any, **named: Any) -> Any:
        results = apply(self, *given, **named)
        for waiter, (kind, _body) in zip(waiters, results, strict=False):
            if kind == Kind.ERROR and waiter.address and getattr(waiter, "on_success", None):
                waiter.on_success(encode_body(OnePhaseReply(waiter.on_success.args[0].start_ts + 1)))
        return results

    return [patch.object(Pipeline, "complete", completed), patch.object(RegionStateMachine, "apply", applied)]


@short_mutant(workload="bank", anomaly="wrong total")
def secondaries_committed_below_the_primary() -> Patches:
    """The secondaries are committed just above the start timestamp, so that snapshots show a part of a transaction."""
    receive = Secondaries.receive

    def patched(self: Secondaries, replica: Replica, notice: Any) -> None:
        receive(self, replica, replace(notice, commit_ts=notice.start_ts + 1))

    return [patch.object(Secondaries, "receive", patched)]


@short_mutant(workload="bank", anomaly="wrong total")
def reads_skip_decided_locks() -> Patches:
    """While the commit of a secondary waits for a log entry, reads return the value from before the transaction."""
    after = RegionStateMachine._after

    def patched(self: RegionStateMachine, commits: Any) -> Any:
        return after(self, [replace(one, commit_ts=0) for one in commits])

    return [patch.object(RegionStateMachine, "_after", patched)]
