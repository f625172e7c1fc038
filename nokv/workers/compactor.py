"""Compactor runs the compactions of one worker, in short steps between its requests. It uses files, so it belongs to
the loop and not to the core.

A compaction begins when it is due or requested, no other worker of the node is compacting (compaction/turn.py), and the
copy fits on the disk. If necessary, the free pages of the old file are returned to the file system to make space. A
compaction passes through these phases:

    PUNCHING   returns free pages of the old file until the copy fits (nokv.storage.lmdb_engine.holes); usually skipped
    COPYING    copies the records, until a checkpoint has switched to the new file
    FREEING    waits until the engine has one fully allocated file again, and then passes the turn on
    ENDED      waits for log reclamation, so that a command reports the final size

A compaction that fails, runs out of space or is cancelled continues with FREEING, and the worker keeps its old file.
Idle logs are truncated at all times.
"""

import logging
from collections.abc import Callable
from enum import Enum
from typing import Final

from nokv.config import MIB
from nokv.events import maintenance
from nokv.events.writer import log_event
from nokv.proto.placement.compaction import CompactionStage
from nokv.storage.engine import FileUse, StorageError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.sizes.buckets import buckets_of
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace
from nokv.workers.compaction.idle_logs import IdleLogs
from nokv.workers.compaction.policy import RETRY_MS, CompactionPolicy
from nokv.workers.compaction.turn import Turn
from nokv.workers.worker import Worker

log = logging.getLogger("nokv.compaction")

CHECK_MS: Final = 1000
"""Time between two measurements of the data file. Without a compaction, the loop is not woken for a measurement."""
BUSY_CHECK_MS: Final = 100
"""Replaces CHECK_MS during a compaction, while a command waits, and while the disk is full."""
BUCKETS_PER_MS: Final = 100
"""Limits how often the compactor adds up the sizes of all key ranges (buckets).

After each sum, it waits one millisecond for every BUCKETS_PER_MS buckets. So the sums take less than 1 % of the time
even for large files.
"""
SYNC_POLL_MS: Final = 2
"""Time after which a step that waits for a sync looks again."""
SWEEP_MS: Final = 5000
"""Time between two sweeps of the idle logs."""
BUSY_SWEEP_MS: Final = 300
"""Replaces SWEEP_MS while a command waits."""
SPACE_WAIT_MS: Final = 3000
"""Time for which a command waits for disk space, which the logs and the other workers may be about to return."""
LOG_WAIT_MS_MIN: Final = 1000
LOG_WAIT_MS_MAX: Final = 30_000
"""Limits of the time for which a command waits for log reclamation."""
KEEP_FREE_BYTES_MIN: Final = 8 * MIB
"""Space that a copy always leaves for logs and checkpoints. See `_keep_free_bytes`."""
PUNCH_FACTOR: Final = 1.5
"""Free pages are returned to the file system until it has room for this multiple of the copy's expected size.

The margin is needed because the expected size may be too low by a third.
"""


class Phase(Enum):
    """See the module docstring."""

    PUNCHING = 0
    COPYING = 1
    FREEING = 2
    ENDED = 3


class _Run:
    """One compaction."""

    def __init__(self, before: FileUse, commands: set[int], now_ms: int, *, is_automatic: bool) -> None:
        self.before: Final = before
        self.commands: Final = set(commands)
        """The ids of the commands that wait for this compaction."""
        self.began_ms: Final = now_ms
        self.is_automatic: Final = is_automatic
        self.phase = Phase.PUNCHING
        self.punch_transaction = 0
        """Once the engine has reached this LMDB transaction, all pages that were free when the compaction began can be
        punched.

        The value is 0 if no holes are needed.
        """
        self.lacked_space = False
        """Whether the log or a checkpoint lacked space even before the copy."""
        self.copy_bytes = 0
        """Size of the second file."""
        self.failure = ""
        self.ended_ms = 0


class Compactor(Job):
    """The compactions of one worker. Times are monotonic milliseconds."""

    def __init__(self, worker: Worker, engine: LmdbEngine, turn: Turn, free_bytes: Callable[[], int]) -> None:
        self._worker: Final = worker
        self._host: Final = worker.host
        self._state: Final = worker.state
        self._commands: Final = worker.compactions
        self._engine: Final = engine
        self._turn: Final = turn
        self._free_bytes: Final = free_bytes
        self._policy: Final = CompactionPolicy(worker.host.config.storage.preallocate_bytes)
        self._logs: Final = IdleLogs(worker.host, worker.wal)
        self._pace: Final = Pace(worker.host.pacer, worker.host.pacer.upkeep_share)

        self._run: _Run | None = None
        self._next_check_ms = self._next_sum_ms = self._swept_ms = self._next_fill_ms = self._next_warning_ms = 0
        self._data_bytes = 0
        self._data_version = (0, 0)
        self._space_deadline_ms = 0
        """Time until which the open commands wait for disk space, or 0 if no command waits for space."""
        self.wants_small_checkpoints = engine.has_holes
        """Whether each checkpoint needs free disk space, although the file is large enough."""
        self.has_swept_logs = False
        """Whether logs may have been truncated since the loop has last reclaimed segments."""
        worker.host.jobs.add(self)

    # ---- for the loop ------------------------------------------------------------------------------------------------

    def free_bytes(self) -> int:
        """The free space of the disk, as it would be without the compaction that any worker may be running."""
        return max(self._free_bytes() + self._turn.borrowed_bytes(), 0)

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the next checkpoint would switch to the new file, or let more pages be punched."""
        run = self._run
        copy = self._engine.copy
        if run is not None and run.phase is Phase.PUNCHING:
            return self._engine.transaction() < run.punch_transaction and not self._host.checkpoint.lacks_space
        return copy is not None and copy.is_ready

    @property
    def has_work(self) -> bool:
        """See Job."""
        return self._run is not None or bool(self._commands.open)

    @property
    def due_ms(self) -> int:
        """Time at which the next pass has work."""
        run = self._run
        if (run is None and not self._commands.open) or self._host.checkpoint.blocks_engine:
            return NOTHING_DUE_MS
        if run is not None and run.phase in (Phase.PUNCHING, Phase.COPYING) and not self.wants_checkpoint:
            return min(self._next_check_ms, self._pace.due_ms)
        return self._next_check_ms

    def step(self, effects: Effects, now_ms: int) -> bool:
        """See Job."""
        if self._run is not None:
            self._work(self._run, now_ms)
        if now_ms >= self._next_check_ms:
            self._check(now_ms)
            self._host.jobs.add_at(self, self._next_check_ms)
        self.wants_small_checkpoints = self._engine.has_holes
        return False

    def _check(self, now_ms: int) -> None:
        """Measure the file, begin or supervise a compaction, and truncate idle logs."""
        run = self._run
        is_busy = run is not None or self._commands.open or self._state.is_disk_full
        self._next_check_ms = now_ms + (BUSY_CHECK_MS if is_busy else CHECK_MS)
        if not self._worker.assigned or (self._state.findings.is_damaged and run is None and not self._commands.open):
            return
        self._measure(now_ms)
        if run is not None:
            self._supervise(run, now_ms)
        elif not (self._engine.is_compacting or self._begin_if_wanted(now_ms)):
            self._fill_holes(now_ms)
        self.has_swept_logs |= self._sweep_logs(now_ms)

    # ---- sizes and logs ----------------------------------------------------------------------------------------------

    def _measure(self, now_ms: int) -> None:
        engine = self._engine
        meter = self._host.meter
        version = engine.transaction(), engine.dirty_bytes()
        if version != self._data_version and now_ms >= self._next_sum_ms:
            buckets = buckets_of(engine).items
            self._data_bytes = sum([bucket.size_bytes for bucket in buckets])
            self._data_version = version
            self._next_sum_ms = now_ms + len(buckets) // BUCKETS_PER_MS
        self._policy.observe(engine.file_use(), self._data_bytes, now_ms)
        meter.file_bytes, meter.reclaimable_bytes = self._policy.use.file_bytes, self._policy.reclaimable_bytes

        is_full = self._state.is_disk_full
        free_bytes = self.free_bytes() if is_full else 0
        self._state.note_data_file(
            reusable_bytes=self._policy.unused_bytes,
            gc_needs_last_space=self._policy.refuses_deletes(free_bytes, disk_full=is_full),
        )

    def _size_bytes(self) -> int:
        return self._policy.use.file_bytes + self._worker.wal.statistics().log_bytes

    def _keep_free_bytes(self) -> int:
        """The disk space that the copy must leave free.

        The amount is smaller on a full disk: a node that refuses writes needs little space, and only a compaction can
        help it.
        """
        divisor = 8 if self._state.is_disk_full else 2
        return max(self._host.config.storage.free_bytes_min // divisor, KEEP_FREE_BYTES_MIN)

    def _lacks_space(self) -> bool:
        return self._state.is_log_full or self._host.checkpoint.lacks_space

    def _sweep_logs(self, now_ms: int) -> bool:
        is_asked = bool(self._commands.open)
        if now_ms - self._swept_ms < (BUSY_SWEEP_MS if is_asked else SWEEP_MS) or self._state.is_log_full:
            return False
        self._swept_ms = now_ms
        self._logs.sweep(now_ms, all_logs=is_asked or self._state.is_disk_full)
        return True

    def _fill_holes(self, now_ms: int) -> bool:
        """Begin to allocate the holes that a failed compaction has left, if there is space.

        Returns whether the allocation has begun.
        """
        engine = self._engine
        if not engine.has_holes or now_ms < self._next_fill_ms:
            return False
        if self._free_bytes() < engine.hole_bytes() + KEEP_FREE_BYTES_MIN:
            return False
        self._next_fill_ms = now_ms + RETRY_MS
        engine.fill_holes()
        return True

    # ---- the beginning -----------------------------------------------------------------------------------------------

    def _begin_if_wanted(self, now_ms: int) -> bool:
        commands = self._commands
        policy = self._policy
        disk_full = self._state.is_disk_full
        is_due = policy.is_due(self._host.config.gc, now_ms, disk_full=disk_full)
        # A replica that arrives or leaves changes the size of the data, so wait for it unless the disk is full.
        is_due &= disk_full or not self._host.copies_data
        if commands.open:
            commands.update(commands.open, CompactionStage.WAITING, self._size_bytes())
        if not (is_due or commands.open) or self._state.is_shutting_down or not self._turn.take():
            self._space_deadline_ms = 0
            return False
        free_bytes = self._free_bytes()
        needed_bytes = policy.copy_bytes + self._keep_free_bytes()
        punchable_bytes = max(policy.unused_bytes - self._engine.hole_bytes(), 0)
        if free_bytes < needed_bytes:
            # The copy fits only if free pages of the old file are returned to the file system. Checkpoints then need
            # extra space: they must allocate such pages again, and the pages that they free cannot be returned.
            needed_bytes += 2 * policy.work_bytes
        if free_bytes + punchable_bytes < needed_bytes:
            self._turn.release()
            self._wait_for_space(needed_bytes - punchable_bytes, free_bytes, now_ms)
            return False
        run = self._run = _Run(policy.use, commands.open, now_ms, is_automatic=is_due)
        self._host.meter.compacting = 1
        self._space_deadline_ms = self._next_fill_ms = self._next_warning_ms = 0
        log_event(log, maintenance.COMPACTION_DUE, cause=self._cause(run))
        log_event(
            log,
            maintenance.COMPACTION_BEGUN,
            file_mib=policy.use.file_bytes // MIB,
            records_mib=policy.copy_bytes // MIB,
        )
        self._work(run, now_ms)
        return True

    def _cause(self, run: _Run) -> str:
        if not run.is_automatic:
            return "an operator has requested it"
        return "the disk is full" if self._state.is_disk_full else "much of the file is unused"

    def _wait_for_space(self, needed_bytes: int, free_bytes: int, now_ms: int) -> None:
        commands = self._commands
        reason = _lack_text(needed_bytes, free_bytes)
        if now_ms >= self._next_warning_ms:
            self._next_warning_ms = now_ms + 10 * RETRY_MS
            log_event(log, maintenance.COMPACTION_BLOCKED, cause=reason)
        if commands.open and not self._space_deadline_ms:
            self._space_deadline_ms = now_ms + SPACE_WAIT_MS
        elif now_ms >= self._space_deadline_ms:
            self._space_deadline_ms = 0
            commands.update(commands.open, CompactionStage.FAILED, self._size_bytes(), reason=reason)

    # ---- steps -------------------------------------------------------------------------------------------------------

    def _work(self, run: _Run, now_ms: int) -> None:
        """Take the next step, if the pace allows it."""
        copy = self._engine.copy
        pace = self._pace
        if run.phase is Phase.COPYING and copy is None:
            run.phase = Phase.FREEING  # a checkpoint has switched to the new file
        is_due = now_ms >= pace.due_ms or (copy is not None and copy.is_urgent)
        if not is_due or run.phase not in (Phase.PUNCHING, Phase.COPYING):
            return
        pace.begin_step()
        try:
            waits = self._punch(run) if run.phase is Phase.PUNCHING else self._copy(run)
        except StorageError as error:
            self._give_up(run, str(error))
            return
        pace.end_step()
        if waits:
            pace.pause_until(now_ms + SYNC_POLL_MS)
        self._turn.borrow(run.copy_bytes - self._engine.hole_bytes())

    def _punch(self, run: _Run) -> bool:
        """Take one step towards enough free disk space for the compacted copy of the data file.

        While space is short, each step returns some free pages of the old file to the file system (it *punches holes*).
        When there is enough space, or no further page can be returned, the step begins the copy.

        Returns whether the step had to wait for a checkpoint. Raises StorageError, for example if the copy does not
        fit.
        """
        engine = self._engine
        policy = self._policy
        keep_bytes = self._keep_free_bytes()
        if self._free_bytes() < PUNCH_FACTOR * policy.copy_bytes + keep_bytes:
            # LMDB keeps a freed page for one more commit. A node that refuses writes may never commit by itself, so the
            # compaction asks for checkpoints.
            run.punch_transaction = run.punch_transaction or engine.transaction() + 2
            if self._host.checkpoint.is_running or self.wants_checkpoint:
                return True
            try:
                if engine.punch_holes():
                    return False
            except StorageError as error:
                log_event(log, maintenance.FREE_PAGES_KEPT, cause=str(error))
        if engine.has_holes:
            keep_bytes = max(keep_bytes, policy.work_bytes)
        if (free_bytes := self._free_bytes()) < policy.copy_bytes + keep_bytes:
            hole_bytes = engine.hole_bytes()
            raise StorageError(_lack_text(policy.copy_bytes + keep_bytes - hole_bytes, free_bytes - hole_bytes))
        engine.begin_compaction(keep_free_bytes=keep_bytes)
        run.phase, run.lacked_space = Phase.COPYING, self._lacks_space()
        return False

    def _copy(self, run: _Run) -> bool:
        """Copy the next records. Returns whether the step had to wait. Raises StorageError."""
        copy = self._engine.continue_compaction()
        run.copy_bytes = copy.file_bytes
        if copy.failure is not None:
            raise copy.failure
        return copy.is_waiting

    def _give_up(self, run: _Run, reason: str) -> None:
        log_event(log, maintenance.COMPACTION_FAILED, cause=reason)
        self._engine.cancel_compaction()
        run.phase = Phase.FREEING
        run.failure = reason

    # ---- progress and end --------------------------------------------------------------------------------------------

    def _supervise(self, run: _Run, now_ms: int) -> None:
        """End the phases that are complete or must not continue, and report the progress."""
        commands = self._commands
        engine = self._engine
        copy = self._engine.copy
        needs_space = self._free_bytes() < self._keep_free_bytes() // 2
        needs_space |= self._lacks_space() and not run.lacked_space
        if run.phase in (Phase.PUNCHING, Phase.COPYING):
            run.commands.update(commands.open)
            if not (run.is_automatic or commands.open):
                self._give_up(run, "it was cancelled")
            elif needs_space and run.phase is Phase.COPYING:
                self._give_up(run, "the disk has become too full")
            percent = 0 if copy is None else min(100 * copy.records // max(run.before.records, 1), 99)
            commands.update(run.commands, CompactionStage.COPYING, self._size_bytes(), percent=percent)
        elif run.phase is Phase.FREEING:
            commands.update(run.commands, CompactionStage.FREEING, self._size_bytes(), percent=100)
            if not engine.is_compacting:
                run.copy_bytes = 0
                if not self._fill_holes(now_ms):
                    self._end(run, now_ms)
                    return
            elif needs_space:
                engine.cancel_compaction()  # ends the snapshots that keep the old file
            self._turn.borrow(run.copy_bytes - engine.hole_bytes())
        elif run.failure or not (run.commands & commands.open and self._logs_shrink(now_ms - run.ended_ms)):
            stage = CompactionStage.FAILED if run.failure else CompactionStage.DONE
            commands.update(run.commands, stage, self._size_bytes(), percent=100, reason=run.failure)
            self._run = None

    def _logs_shrink(self, waited_ms: int) -> bool:
        return waited_ms < LOG_WAIT_MS_MIN or (waited_ms < LOG_WAIT_MS_MAX and self._logs.has_garbage)

    def _end(self, run: _Run, now_ms: int) -> None:
        meter = self._host.meter
        file_bytes = self._policy.use.file_bytes
        took_ms = now_ms - run.began_ms
        run.phase = Phase.ENDED
        run.ended_ms = now_ms
        meter.compacting = 0
        self._turn.release()
        if run.failure:
            self._policy.failed(now_ms)
            meter.compactions_failed += 1
            return
        self._policy.compacted(took_ms, now_ms)
        meter.compactions += 1
        meter.compacted_bytes += max(run.before.file_bytes - file_bytes, 0)
        log_event(
            log,
            maintenance.COMPACTION_ENDED,
            before_mib=run.before.file_bytes // MIB,
            after_mib=file_bytes // MIB,
            duration_s=took_ms / 1000,
        )


def _lack_text(needed_bytes: int, free_bytes: int) -> str:
    return (
        f"it needs {-(-needed_bytes // MIB):,} MiB of free disk space, and {max(free_bytes, 0) // MIB:,} MiB are free"
    )
