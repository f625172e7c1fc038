"""Planted bugs of reads: a replica answers reads although another replica leads."""

import asyncio
from collections.abc import Callable
from typing import Any, Final, cast
from unittest.mock import patch

from nokv.client._async.lookups import Lookups
from nokv.config import election_timeout_ms
from nokv.proto.ids import LogIndex
from nokv.proto.kv import ReadMode
from nokv.proto.raft import Message, MessageType
from nokv.workers.base.effects import Effects
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.freshness import Freshness
from nokv.workers.replica.lease import Lease
from nokv.workers.replica.reads import PendingRead, ReadQueue
from nokv.workers.replica.replica import Replica
from tests.sim.environment.process import LoopProcess
from tests.sim.mutants.kinds import Patches, mutant


def _reads_are_queued() -> Any:
    """No bug: no read is answered on its arrival, so each read meets a bug of the read queue."""
    return patch.object(RegionHost, "read_at_once", lambda *_given: None)


@mutant(faults="transfer-cut,kill-client", workload="hot", seconds=8)
def lease_kept_on_transfer() -> Patches:
    """A leader continues to use its lease after it has asked another replica to start an election."""
    return [patch.object(Lease, "void", lambda self, term: None)]


@mutant(faults="leader-cut,jump,kill-client", workload="hot")
def lease_by_wall_clock() -> Patches:
    """The end of a lease is measured with the wall clock, which may be set."""
    run_pass, serve = LoopProcess.run_pass, Replica.serve_reads
    running: list[LoopProcess] = []
    apart_ms: dict[Replica, int] = {}

    def noting(self: LoopProcess) -> int:
        running[:] = [self]
        return run_pass(self)

    def by_wall(self: Replica, out: Effects, now_ms: int, clock_ms: Callable[[], int], until_ms: int) -> bool:
        """The end of a lease by the wall clock. If the wall clock is set back, the lease becomes longer."""
        clock, lease = running[0]._clock, cast(Any, self.lease)
        now_apart_ms = clock.boot_ms() - clock.wall_ms()
        moved_ms = now_apart_ms - apart_ms.get(self, now_apart_ms)
        apart_ms[self] = now_apart_ms
        lease._until_ms += moved_ms
        lease._under_way[:] = [one._replace(started_ms=one.started_ms + moved_ms) for one in lease._under_way]
        return serve(self, out, now_ms, clock_ms, until_ms)

    return [
        patch.object(LoopProcess, "run_pass", noting),
        patch.object(Replica, "serve_reads", by_wall),
        _reads_are_queued(),
    ]


@mutant(faults="leader-cut", workload="hot")
def read_index_skipped() -> Patches:
    """Every replica that considers itself leader answers reads without asking the other voters."""
    return [patch.object(Lease, "valid", lambda self, term, now_ms: True)]


@mutant(faults="stall-cut,transfer-leader", workload="hot")
def lease_by_own_settings() -> Patches:
    """A leader assumes that the election timeouts of other replicas are as long as its own timeout."""
    return [patch("nokv.workers.replica.replica.lease_ms", lambda raft: election_timeout_ms(raft) - raft.tick_ms)]


@mutant(faults="stall-cut", workload="hot")
def lease_not_looked_at_again() -> Patches:
    """A leader reads the clock only once. If the leader's process is suspended afterwards, it answers reads after its
    lease has ended."""
    return [patch.object(ReadQueue, "lease_held", lambda *_given: True), _reads_are_queued()]


@mutant(faults="heir-stalled", workload="hot", seconds=8)
def reads_before_the_first_own_entry() -> Patches:
    """A new leader answers reads although it has not applied all entries that earlier leaders have acknowledged."""
    return [
        patch.object(Replica, "serves_reads", property(lambda self: self.leads)),
        patch("nokv.raft.reads._has_committed_in_term", lambda _raft: True),
    ]


@mutant(faults="split,transfer-leader", workload="table", seconds=8, anomaly="wrong selection")
def lookup_accepts_newer_values() -> Patches:
    """A lookup without a timestamp combines its index entries with records that have changed since."""
    ask = Lookups._ask_workers

    async def patched(*given: Any) -> Any:
        await asyncio.sleep(0.2)  # no bug: a slow client gives writers time
        return await ask(*given)

    return [
        patch.object(Lookups, "_ask_workers", patched),
        patch("nokv.client._async.lookups.are_one_snapshot", lambda *_given: True),
    ]


LONG_AGO_MS: Final = 1 << 60


@mutant(faults="promise-forgotten", workload="hot")
def votes_right_after_a_restart() -> Patches:
    """A restarted voter takes part in elections at once, although it may have granted its leader a lease."""
    step = Replica.step

    def patched(self: Replica, message: Message, _now_ms: int) -> bool:
        return step(self, message, LONG_AGO_MS)

    return [patch.object(Replica, "step", patched)]


@mutant(faults="", workload="hot", anomaly="not linearizable", seconds=5)
def followers_answer_unproven() -> Patches:
    """A follower answers reads without asking the leader for the index that it must have applied."""
    add = ReadQueue.add

    def patched(self: ReadQueue, read: PendingRead, wait_index: LogIndex) -> None:
        add(self, read, wait_index)
        if read.mode is ReadMode.FOLLOWER:
            read.round = 0

    return [patch.object(ReadQueue, "add", patched), *_late_read_indexes()]


def _late_read_indexes() -> Patches:
    """No bug: followers get each read index some ticks late, and apply nothing until their reads have had a chance.
    Random faults seldom let a write and another read happen while a read index is on its way."""
    step, tick, apply = Replica.step, Replica.tick, Replica.apply
    delayed: dict[Replica, tuple[int, Message]] = {}

    def late_step(self: Replica, message: Message, now_ms: int) -> bool:
        if message.type is not MessageType.READ_INDEX_RESP:
            return step(self, message, now_ms)
        delayed.setdefault(self, (now_ms + 150, message))
        return False

    def late_tick(self: Replica, effects: Effects, now_ms: int, **options: bool) -> None:
        if self in delayed and delayed[self][0] <= now_ms:
            step(self, delayed.pop(self)[1], now_ms)
        tick(self, effects, now_ms, **options)

    def late_apply(self: Replica, effects: Effects) -> bool:
        waits = not self.leads and len(self.reads) > 0 and (self in delayed or self.reads.has_proven(self.applied))
        return not waits and apply(self, effects)

    return [patch.multiple(Replica, step=late_step, tick=late_tick, apply=late_apply)]


@mutant(faults="isolate,partial,slow-link", workload="stale", seconds=4)
def stale_reads_of_any_age() -> Patches:
    """A follower that has once caught up answers reads with `max_staleness`, however long ago that was."""
    confirm = Freshness.confirm
    return [patch.object(Freshness, "confirm", lambda self, _started_ms, index: confirm(self, LONG_AGO_MS, index))]
