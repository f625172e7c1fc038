"""Compactor runs the compactions of one worker, in short steps between its requests. It uses files, so it belongs to
the loop and not to the core.

    stage     work                                             ends when
    WAITING   measures the file once a second                  a compaction is due or requested, the worker has the
                                                               node's turn, and the copy fits on the disk
    COPYING   copies records, at the pace of workers.pacing    a checkpoint has switched to the new file
    FREEING   waits for the engine and for log reclamation     the old file and the old segments are freed

Idle logs are truncated in all stages. A compaction that fails or runs out of space is given up, and the worker
continues with its old file.
"""

import logging
from collections.abc import Callable
from typing import Final

from nokv.config import MIB
from nokv.proto.placement.compaction import CompactionStage
from nokv.storage.engine import StorageError
from nokv.storage.lmdb_engine.compaction import FileCopy
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.sizes.buckets import buckets_of
from nokv.workers.compaction.idle_logs import IdleLogs
from nokv.workers.compaction.policy import CompactionPolicy
from nokv.workers.compaction.turn import Turn
from nokv.workers.pacing import NOTHING_DUE_MS, Pace
from nokv.workers.worker import Worker

log = logging.getLogger("nokv.compaction")

CHECK_MS: Final = 1000
"""Time between two measurements. A worker without a compaction makes them in passes that happen anyway."""
BUSY_CHECK_MS: Final = 100
"""The same during a compaction, and while a command waits."""
SYNC_POLL_MS: Final = 2
"""Time after which a copy that waits for its sync looks again."""
SWEEP_MS: Final = 5000
"""Time between two sweeps of the idle logs."""
BUSY_SWEEP_MS: Final = 300
"""The same while a command waits."""
SPACE_WAIT_MS: Final = 3000
"""Time for which a command waits for disk space, which the logs and the other workers may be about to return."""
LOG_WAIT_MS_MIN: Final = 1000
LOG_WAIT_MS_MAX: Final = 30_000
"""Limits of the time for which a command waits for log reclamation after its copy, so that it reports the result."""
KEEP_FREE_BYTES_MIN: Final = 8 * MIB
"""Space that a copy always leaves for logs and checkpoints. See `_keep_free_bytes`."""


class Compactor:
    """The compactions of one worker. Times are monotonic milliseconds."""

    def __init__(self, worker: Worker, engine: LmdbEngine, turn: Turn, free_bytes: Callable[[], int]) -> None:
        self._worker: Final = worker
        self._host: Final = worker.host
        self._commands: Final = worker.compactions
        self._engine: Final = engine
        self._turn: Final = turn
        self._free_bytes: Final = free_bytes
        self._policy: Final = CompactionPolicy(worker.host.config.storage.preallocate_bytes)
        self._logs: Final = IdleLogs(worker.host, worker.wal)
        self._pace: Final = Pace(worker.host.pacer, worker.host.pacer.copy_share)

        self._run: _Run | None = None
        self._next_check_ms = self._next_sweep_ms = 0
        self._data_bytes, self._data_version = 0, (0, 0)
        self._lacks_space_since_ms: int | None = None
        self._reported_lack = False

    # ---- for the loop ------------------------------------------------------------------------------------------------

    def free_bytes(self) -> int:
        """The free space of the disk, including the space that a compaction of any worker has borrowed."""
        return self._free_bytes() + self._turn.borrowed_bytes()

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the next checkpoint would switch to the new file."""
        return self._run is not None and self._engine.is_copying and self._run.copy.is_ready

    @property
    def due_ms(self) -> int:
        """Time at which the next pass has work."""
        run = self._run
        if (
            self._host.checkpoint.blocks_engine
            or not self._worker.assigned
            or (run is None and not self._commands.open)
        ):
            return NOTHING_DUE_MS
        if run is not None and self._engine.is_copying and not run.copy.is_ready:
            return min(self._next_check_ms, self._pace.due_ms)
        return self._next_check_ms

    def step(self, now_ms: int) -> bool:
        """Do the work of one pass. Returns whether logs may have been truncated, so that segments can be reclaimed."""
        run = self._run
        if (run is None and now_ms < self._next_check_ms) or self._host.checkpoint.blocks_engine:
            return False
        if run is not None and self._engine.is_copying:
            self._copy(run, now_ms)
        if now_ms < self._next_check_ms or not self._worker.assigned:
            return False
        self._measure(now_ms)
        if run is None:
            self._begin_if_wanted(now_ms)
        else:
            self._follow(run, now_ms)
        is_busy = self._run is not None or bool(self._commands.open)
        self._next_check_ms = now_ms + (BUSY_CHECK_MS if is_busy else CHECK_MS)
        return self._sweep_logs(now_ms)

    # ---- measurements ------------------------------------------------------------------------------------------------

    def _measure(self, now_ms: int) -> None:
        engine, meter = self._engine, self._host.meter
        version = engine.transaction(), engine.dirty_bytes()
        if version != self._data_version and (self._run is None or not engine.is_copying):
            self._data_bytes = sum([bucket.size_bytes for bucket in buckets_of(engine).items])
            self._data_version = version
        self._policy.observe(engine.file_use(), self._data_bytes, now_ms)
        meter.file_bytes, meter.reclaimable_bytes = self._policy.use.file_bytes, self._policy.reclaimable_bytes

    def _size_bytes(self) -> int:
        return self._policy.use.file_bytes + self._worker.wal.statistics().log_bytes

    def _sweep_logs(self, now_ms: int) -> bool:
        all_logs = bool(self._commands.open) or self._worker.admission.disk_full
        due_ms = self._next_sweep_ms - (SWEEP_MS - BUSY_SWEEP_MS if self._commands.open else 0)
        if now_ms < due_ms or self._host.log_full:
            return False
        self._next_sweep_ms = now_ms + SWEEP_MS
        self._logs.sweep(now_ms, all_logs=all_logs)
        return True

    # ---- WAITING -----------------------------------------------------------------------------------------------------

    def _begin_if_wanted(self, now_ms: int) -> None:
        commands, disk_full = self._commands, self._worker.admission.disk_full
        is_due = self._policy.is_due(self._host.config.gc, now_ms, disk_full=disk_full)
        is_due &= disk_full or not self._host.copies_data  # a replica that arrives or leaves changes the size
        if not (is_due or commands.open) or self._worker.admission.draining:
            self._lacks_space_since_ms, self._reported_lack = None, False
            return
        commands.update(commands.open, CompactionStage.WAITING, self._size_bytes())
        if not self._turn.take():
            self._lacks_space_since_ms = None
            return
        needed_bytes, free_bytes = self._policy.copy_bytes + self._keep_free_bytes(), self._free_bytes()
        if free_bytes < needed_bytes:
            self._turn.release()
            self._wait_for_space(needed_bytes, free_bytes, now_ms)
            return
        self._lacks_space_since_ms, self._reported_lack = None, False
        try:
            copy = self._engine.begin_compaction(keep_free_bytes=self._keep_free_bytes())
        except StorageError as error:
            self._turn.release()
            self._note_failure(commands.open, str(error), now_ms)
            return
        self._run = _Run(copy, self._policy, now_ms, is_automatic=is_due, lacked_space=self._lacks_space())
        self._run.commands |= commands.open
        self._host.meter.compacting = 1
        file_mib, copy_mib = self._policy.use.file_bytes // MIB, self._policy.copy_bytes // MIB
        log.info("compacting the data file of %d MiB; its records need about %d MiB", file_mib, copy_mib)

    def _keep_free_bytes(self) -> int:
        """The space that a copy must leave. A node that refuses writes needs little, and only a compaction helps it."""
        divisor = 8 if self._worker.admission.disk_full else 2
        return max(self._host.config.storage.free_bytes_min // divisor, KEEP_FREE_BYTES_MIN)

    def _lacks_space(self) -> bool:
        return self._host.log_full or self._host.checkpoint.lacks_space

    def _wait_for_space(self, needed_bytes: int, free_bytes: int, now_ms: int) -> None:
        reason = f"it needs {needed_bytes // MIB:,} MiB of free disk space, and {free_bytes // MIB:,} MiB are free"
        if not self._reported_lack:
            self._reported_lack = True
            log.warning("the data file cannot be compacted yet: %s", reason)
        if not self._commands.open or self._lacks_space_since_ms is None:
            self._lacks_space_since_ms = now_ms
        elif now_ms - self._lacks_space_since_ms >= SPACE_WAIT_MS:
            self._lacks_space_since_ms = None
            self._commands.update(self._commands.open, CompactionStage.FAILED, self._size_bytes(), reason=reason)

    # ---- COPYING and FREEING -----------------------------------------------------------------------------------------

    def _copy(self, run: "_Run", now_ms: int) -> None:
        copy, pace = run.copy, self._pace
        if copy.is_urgent or now_ms >= pace.due_ms:
            pace.begin_step()
            self._engine.continue_compaction()
            pace.end_step()
            if copy.is_waiting:
                pace.due_ms = max(pace.due_ms, now_ms + SYNC_POLL_MS)
            self._turn.borrow(copy.file_bytes)
        if copy.failure is not None:
            self._give_up(run, str(copy.failure), now_ms)

    def _follow(self, run: "_Run", now_ms: int) -> None:
        """Report the progress, and end the compaction when it is complete or must not continue."""
        commands, engine = self._commands, self._engine
        needs_space = self._free_bytes() < self._keep_free_bytes() // 2 or (
            self._lacks_space() and not run.lacked_space
        )
        if engine.is_copying:
            run.commands |= commands.open
            if needs_space:
                self._give_up(run, "the disk has become too full", now_ms)
            elif not (run.is_automatic or commands.open):
                self._give_up(run, "it was cancelled", now_ms)
            else:
                percent = min(100 * run.copy.records // max(run.records, 1), 99)
                commands.update(run.commands, CompactionStage.COPYING, self._size_bytes(), percent=percent)
            return
        commands.update(run.commands, CompactionStage.FREEING, self._size_bytes(), percent=100)
        if engine.is_compacting:
            if needs_space:
                engine.cancel_compaction()  # ends the snapshots that keep the old file
            return
        if not run.ended_ms:
            self._end(run, now_ms)
        waited_ms = now_ms - run.ended_ms
        logs_shrink = waited_ms < LOG_WAIT_MS_MIN or (self._logs.has_garbage and waited_ms < LOG_WAIT_MS_MAX)
        if not (logs_shrink and run.commands & commands.open):
            commands.update(run.commands, CompactionStage.DONE, self._size_bytes(), percent=100)
            self._run = None

    def _end(self, run: "_Run", now_ms: int) -> None:
        """Pass the turn on, because the engine has only one file again."""
        meter, file_bytes, took_ms = self._host.meter, self._policy.use.file_bytes, now_ms - run.began_ms
        run.ended_ms, meter.compacting = now_ms, 0
        self._turn.release()
        if not run.has_failed:
            self._policy.compacted(took_ms, now_ms)
            meter.compactions += 1
            meter.compacted_bytes += max(run.file_bytes - file_bytes, 0)
            sizes = run.file_bytes // MIB, file_bytes // MIB
            log.info("compacted the data file from %d MiB to %d MiB in %.1f s", *sizes, took_ms / 1000)

    def _give_up(self, run: "_Run", reason: str, now_ms: int) -> None:
        self._engine.cancel_compaction()
        run.has_failed = True
        run.commands |= self._commands.open
        self._note_failure(run.commands, reason, now_ms)

    def _note_failure(self, commands: set[int], reason: str, now_ms: int) -> None:
        log.warning("the compaction of the data file is given up: %s", reason)
        self._host.meter.compactions_failed += 1
        self._policy.failed(now_ms)
        self._commands.update(commands, CompactionStage.FAILED, self._size_bytes(), reason=reason)


class _Run:
    """One compaction, from the creation of its file until the engine has only one file again."""

    def __init__(
        self, copy: FileCopy, policy: CompactionPolicy, now_ms: int, *, is_automatic: bool, lacked_space: bool
    ) -> None:
        self.copy: Final = copy
        self.file_bytes: Final = policy.use.file_bytes
        self.records: Final = policy.use.records
        self.began_ms: Final = now_ms
        self.is_automatic: Final = is_automatic
        self.lacked_space: Final = lacked_space
        """Whether the log or a checkpoint lacked space even before the copy."""
        self.commands: set[int] = set()
        """The commands that wait for it."""
        self.has_failed = False
        self.ended_ms = 0
