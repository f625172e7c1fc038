"""Planted bugs that let a client take an attempt as failed although it has committed or still can."""

from typing import Any
from unittest.mock import patch

from nokv.client._async.transactions.coordinated_commit import CoordinatedCommit
from nokv.client._async.transactions.general_protocol import GeneralProtocol
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.transactions.one_phase import OnePhaseCommit
from nokv.client.errors import SnapshotTooOldError
from nokv.client.outcome import Progress
from nokv.proto.ids import Ts
from tests.sim.mutants.kinds import Patches, mutant


@mutant()
def live_lock_counts_as_rollback() -> Patches:
    """After a lost answer and a hand-back, the client takes the lock on its primary for a rollback."""

    async def patched(self: LockResolver, ctx: Any, primary: bytes, start_ts: Ts) -> Ts:
        status = await self.ask(ctx, primary, start_ts, await self._oracle.get_timestamp(ctx))
        return Ts(0) if status is None else status.commit_ts

    return [
        patch.object(LockResolver, "_commit_or_rollback", patched),
        patch.object(CoordinatedCommit, "_settle", OnePhaseCommit._settle),
    ]


@mutant()
def collected_start_counts_as_rollback() -> Patches:
    """A blind write takes a new start timestamp after a lost answer, because the old one is too old."""
    try_alone = GeneralProtocol._try_alone

    async def patched(self: GeneralProtocol, ctx: Any, insert: Any) -> bool:
        try:
            return await try_alone(self, ctx, insert)
        except SnapshotTooOldError:
            return False

    def begin(self: Progress, start_ts: Ts) -> None:
        self.start_ts = start_ts

    return [patch.object(GeneralProtocol, "_try_alone", patched), patch.object(Progress, "begin", begin)]
