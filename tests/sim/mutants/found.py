"""Planted bugs that earlier versions of the product had."""

from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, Final
from unittest.mock import patch

from msgspec.structs import replace

from nokv.manifest.processes import Processes
from nokv.mvcc import scan
from nokv.proto.ids import Ts
from nokv.raft import RawNode
from nokv.workers.base.effects import Effects
from nokv.workers.replica import log_retention
from nokv.workers.replica.proposals import Pipeline, Waiter
from nokv.workers.replica.timestamp_floor import CHECK_VALID_MS, FutureTimestampCheck
from tests.sim.faults import FAULTS
from tests.sim.mutants.kinds import Patches, mutant
from tests.sim.options import MS

HOUR_MS: Final = 3_600_000


@mutant(faults="", workload="registers")
def heartbeat_into_a_checkpoint() -> Patches:
    """The manifest writes a worker's first report into an engine during a checkpoint of the engine, and ends with an
    error."""
    heartbeat = Processes.heartbeat

    def patched(self: Processes, beat: Any, effects: Effects, now_ms: int, *, writable: bool) -> bool:
        return heartbeat(self, beat, effects, now_ms, writable=True)

    return [patch.object(Processes, "heartbeat", patched)]


@mutant(faults="", workload="registers", seconds=8)
def compaction_never_ends() -> Patches:
    """The log entry that truncates logs counts as pending for ever, so small writes are never proposed again."""
    complete = Pipeline.complete

    def patched(self: Pipeline, incarnation: Any, sequence: int) -> Sequence[Waiter]:
        return complete(self, incarnation, sequence) if self._waiting.get(sequence) else ()

    return [patch.object(Pipeline, "complete", patched)]


@mutant(faults="jump,transfer-leader", workload="pairs", seconds=8)
def old_answer_of_the_oracle() -> Patches:
    """The oracle refuses later timestamps because of a timestamp that it issued before its clock jumped."""

    def patched(self: FutureTimestampCheck, _ts: Ts, now_ms: int) -> bool:
        return now_ms - self._answered_ms < CHECK_VALID_MS

    def jump_most(cluster: Any, rng: Random) -> None:
        """No bug: the oracle follows only a majority of the clocks, which single jumps seldom form. The second
        jump follows the answer for which the first one makes a leader ask."""
        for store_id in rng.sample(cluster.stores(), len(cluster.stores()) - 1):
            for after_us in (0, CHECK_VALID_MS // 2 * MS):
                cluster.loop.after(after_us, cluster.nodes[store_id].clock.jump, HOUR_MS)

    jumps = patch.dict(FAULTS, jump=replace(FAULTS["jump"], begin=jump_most))
    return [patch.object(FutureTimestampCheck, "is_refuted", patched), jumps]


@mutant(faults="change-members,net", workload="bank", seconds=9)
def delivery_of_a_snapshot_not_reported() -> Patches:
    """A leader never sends anything to a follower again if the follower's next entry is removed from the log while the
    follower receives a snapshot. A run writes too little to exceed the log that is kept for such a follower, so none is
    kept."""
    reported = RawNode.report_snapshot

    def patched(self: RawNode, peer: Any, ok: bool) -> None:
        if not ok:
            reported(self, peer, ok)

    return [patch.object(RawNode, "report_snapshot", patched), patch.object(log_retention, "CATCH_UP_FACTOR", 0)]


@mutant(faults="", workload="scans", seconds=8)
def scan_repeats_locked_key() -> Patches:
    """A scan reports the work of the range index by yielding a key again, so a page may end before a key that it
    contains. A run of committed locks starts that work."""

    def repeating(walk: Any) -> Any:
        def patched(reader: Any, low: bytes, high: bytes, skips: Any) -> Iterator[scan.Found]:
            last = b""
            for found in walk(reader, low, high, skips):
                explored, skips.explored, dead = skips.explored, 0, skips.dead
                if explored:
                    yield last, None, explored
                yield found
                last, skips.dead = found[0], dead

        return patched

    return [patch.object(scan, name, repeating(getattr(scan, name))) for name in ("versions_up", "_versions_down")]
