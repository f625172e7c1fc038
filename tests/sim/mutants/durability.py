"""Planted bugs of durability: after a crash, a store has lost data that it had acknowledged."""

from collections.abc import Callable
from unittest.mock import patch

from nokv.proto.raft import HardState, MessageType
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.reclaimer import LogReclaimer
from nokv.workers.base.checkpoint import Checkpoint
from nokv.workers.base.effects import Effects
from nokv.workers.loop import Loop
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost
from tests.sim.environment.disk import DiskPace
from tests.sim.mutants.kinds import Patches, mutant


@mutant(faults="disk-stall,power-off,power-off-all", workload="registers", seconds=8)
def acknowledgement_before_sync() -> Patches:
    """Data counts as durable when it is flushed, before the sync."""
    flush = Loop._flush

    def patched(self: Loop) -> None:
        flush(self)
        if not self._core.host.state.is_log_full:
            self._core.host.synced(self._core.wal.position)

    return [patch.object(Loop, "_flush", patched)]


@mutant(faults="process,net", workload="registers")
def vote_not_persisted() -> Patches:
    """A restarted voter may vote again in the same term."""
    save = RaftLog.set_hard_state

    def patched(self: RaftLog, state: HardState) -> None:
        save(self, HardState(state.term, self.initial_state()[0].vote if state.term == 0 else 0, state.commit))  # type: ignore[arg-type]

    return [patch.object(RaftLog, "set_hard_state", patched)]


@mutant(faults="disk-stall,heir-stalled,power-off,power-off-all", workload="registers")
def votes_asked_for_too_early() -> Patches:
    """A candidate requests votes before its term is durable. After a power failure, the candidate may lead the same
    term again."""
    collect = Replica.collect

    def patched(self: Replica, effects: Effects) -> bool:
        logged, held = collect(self, effects), self.pending_sync._new
        for request in [message for message in held if message.type is MessageType.VOTE]:
            held.remove(request)
            self.sender.send_now(request, self.region, effects)
        return logged

    return [patch.object(Replica, "collect", patched)]


@mutant(faults="process,disk", workload="registers")
def applied_index_outside_the_transaction() -> Patches:
    """The applied index becomes durable at once, but the applied data only with the next checkpoint."""
    apply, roll_back = Replica.apply, MemoryEngine._roll_back

    def saving(self: Replica, effects: Effects) -> bool:
        done = apply(self, effects)
        self.write_apply_state()
        return done

    def keeping(self: MemoryEngine) -> None:
        table = self._live_tables[ColumnFamily.META]
        prefix = keys.apply_state_key(1)[:1]  # type: ignore[arg-type]
        kept = {key: value for key, value in table.items() if key[:1] == prefix and key == _apply_key(key)}
        roll_back(self)
        table.update({key: value for key, value in kept.items() if key in table})

    return [patch.object(Replica, "apply", saving), patch.object(MemoryEngine, "_roll_back", keeping)]


def _apply_key(key: bytes) -> bytes:
    """The key itself if it contains an applied index, or None if it does not."""
    return next((key for region in range(64) if keys.apply_state_key(region) == key), b"")  # type: ignore[arg-type]


@mutant(faults="kill-node,kill-child", workload="registers", seconds=8)
def written_counts_as_durable() -> Patches:
    """Logs are truncated when a checkpoint is written, but before it is synced."""
    go_on = ReplicaHost.checkpoint_written

    def patched(self: ReplicaHost) -> None:
        go_on(self)
        for replica, applied in self._in_checkpoint:
            if applied - 1 > replica.log.first_index():
                replica.log.compact(applied)

    slow = patch.object(DiskPace, "checkpoint_takes_us", lambda _self: 800_000)  # no bug: more crashes hit a sync
    return [patch.object(ReplicaHost, "checkpoint_written", patched), slow]


@mutant(faults="crash-after-sync", workload="registers")
def changes_during_a_sync_count_as_durable() -> Patches:
    """The end of a checkpoint also releases the work that waits for changes which arose during its sync."""

    def patched(self: Checkpoint, then: Callable[[], None]) -> None:
        (self._in_checkpoint if self.is_running else self._in_transaction).append(then)

    return [patch.object(Checkpoint, "when_durable", patched)]


@mutant(faults="process", workload="registers", seconds=9)
def segment_dropped_too_early() -> Patches:
    """A log segment is removed although some of its entries are still needed."""

    def patched(self: LogReclaimer, segment: int, _copy_bytes: int) -> None:
        self._wal.table.uses[segment].pins.clear()

    return [patch.object(LogReclaimer, "_copy_out", patched), patch.object(LogReclaimer, "_worth_emptying", _always)]


def _always(self: LogReclaimer, _segment: int) -> bool:
    return True


@mutant(faults="process", workload="registers")
def log_compacted_above_the_checkpoint() -> Patches:
    """The log is truncated up to the applied index, although a crash undoes the most recently applied entries."""

    def eager(self: Replica, applied: int) -> None:
        self.checkpointed = applied  # type: ignore[assignment]
        if self.applied - 1 > self.log.first_index():
            self.log.compact(self.applied)

    def at_begin(self: Replica) -> bool:
        before = write(self)
        if self.applied - 1 > self.log.first_index():
            self.log.compact(self.applied)
        return before

    write = Replica.write_apply_state
    return [patch.object(Replica, "checkpoint_done", eager), patch.object(Replica, "write_apply_state", at_begin)]
