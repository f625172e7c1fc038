"""Collects garbage in the regions that this worker leads: resolves their old locks, and removes old versions in small
steps, as far as group 0 allows.

- Regions with garbage take turns, so the load of collection does not grow with the number of regions.
- A step is proposed to the log, so all replicas remove the same records. A repeated step has no further effect.
- While garbage is due, it is removed at least CATCH_UP_FACTOR times as fast as writes produce new garbage. For this,
  writes earn *credit*, a number of records that collection may remove. A step exceeds the size in the settings only as
  far as the credit allows.
- With the default `gc.keys_per_turn`, a step takes more keys from a run of deleted keys, which is cheaper to remove.
- No records are read while a checkpoint is written.
"""

from itertools import chain
from typing import Final

from nokv.config import GcSection
from nokv.proto.control import SafePoints
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import GcRequest
from nokv.proto.region import RegionEpoch
from nokv.storage.engine import Engine
from nokv.storage.keys import encode_bounds
from nokv.workers.base.change_tracker import Change
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pacing import NOTHING_DUE_MS
from nokv.workers.gc.lock_cleanup import RETRY_MS, LockCleanup, propose_command
from nokv.workers.gc.steps import StepLimits, plan_step
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.state.garbage_map import garbage_map_of
from nokv.workers.state.state_machine import RegionStateMachine

CHECKS_MAX: Final = 128
"""Number of hibernating regions that one tick visits after a decision of group 0."""
CONFIRMATION_MS: Final = 5000
"""Time for which an unchanged region waits for group heartbeats to confirm its leader, so that the leader can promise
the safe point.

After this time, the region adopts the safe point with a log entry. The wait is at most half of `gc.lifetime_ms`.
"""

STEPS_PER_TURN: Final = 4
"""The `gc.keys_per_turn` of one `gc.turn_ms` are divided into this many steps."""
IDLE_SPEEDUP: Final = 4
"""Factor by which steps are more frequent while the node serves no requests."""
RUN_SPEEDUP: Final = 16
"""A record in a run (a series of adjacent deleted keys) is collected about this many times as fast as a single key.

So within a run, a step begins early only when writes have earned this many times the usual credit (the number of
records that may be removed). Such a step removes more records, but takes no longer than other steps.
"""
RUN_FACTOR_SERVING: Final = 4
RUN_FACTOR_IDLE: Final = 16
"""Factors by which a step is larger within a run, while the node serves requests and while it is idle."""
DEFAULT_KEYS_PER_TURN: Final = GcSection().keys_per_turn
CATCH_UP_FACTOR: Final = 2
CREDIT_MAX: Final = 16_384
"""Maximum credit: the most records that one step may remove to keep up with writes.

The writes of two passes can produce about this much garbage.
"""

FREE_BYTES_PER_KEY: Final = 128 << 10
FULL_DISK_KEYS_MIN: Final = 256
"""While the disk is nearly full, a step has at most one key for each FREE_BYTES_PER_KEY of free space, but may always
have FULL_DISK_KEYS_MIN keys.

A checkpoint contains whole steps. If the disk has no space for the checkpoint, nothing can be collected any more.
"""

SNAPSHOT_PAUSE_MS_MAX: Final = 600_000
"""Longest time for which collection waits while this worker sends snapshots. A snapshot keeps all pages that
collection would free, so the data file would only grow, and writes would wait for both activities."""


class _Progress:
    """The progress of one region. It is not stored, because the next leader has its own map of the garbage."""

    def __init__(self) -> None:
        self.next_clearing_ms = 0
        self.wanted = Ts(0)  # the safe point that the region adopts next
        self.wanted_ms = 0  # when the region began to wait for `wanted`
        self.promised = RegionEpoch(0, 0), Ts(0)  # the safe point that the region has adopted without a log entry
        self.writes = 0  # the number of applied writes when the region last adopted a safe point
        self.cursor = b""
        self.pending_commands = 0  # the machine's `gc_commands` after the last proposal
        self.pending_until_ms = 0

    def is_pending(self, machine: RegionStateMachine, now_ms: int) -> bool:
        return machine.gc_commands < self.pending_commands and now_ms < self.pending_until_ms

    def safe_point(self, machine: RegionStateMachine) -> Ts:
        epoch, promised = self.promised
        return max(machine.gc_state.safe_point, promised if epoch == machine.region.epoch else Ts(0))


class GarbageCollector(Job):
    """Collection in all regions that one worker leads. Times are monotonic milliseconds."""

    def __init__(self, config: GcSection, store_id: StoreId, engine: Engine, host: RegionHost) -> None:
        self._config = config
        self._engine: Final = engine
        self._host: Final = host
        self._replicas: Final = host.replicas
        self._used: Final = host.tracker.subscribe(Change.VISITED, Change.READ)
        self._garbage: Final = garbage_map_of(engine)
        self.lock_cleanup: Final = LockCleanup(
            config, store_id, engine, host.replicas, host.touch, host.undecided, host.pinned_locks
        )

        self.safe_points = SafePoints()
        """The decisions of group 0 that this node's manifest knows."""
        self._progress: dict[RegionId, _Progress] = {}
        self._visiting: Final[dict[RegionId, Replica]] = {}
        """Regions that this worker leads and that the next tick visits."""
        self._is_visit_due = False
        self._unchecked: list[RegionId] = []
        self._checked_for = Ts(0), Ts(0)
        self.collecting: Final[dict[RegionId, Replica]] = {}
        """Regions with garbage that is due, in the order of their turns."""
        self._next_step_ms = 0
        self._speedup = 1  # RUN_SPEEDUP if the last step has ended in a run of deleted keys
        self._paid = 0
        """The credit that steps have used so far, in records.

        The earned credit is CATCH_UP_FACTOR times the produced garbage.
        """
        self._sending_since_ms: int | None = None
        self.steps = 0
        """Number of steps that were proposed since the start of the worker."""

    def apply_settings(self, config: GcSection) -> None:
        """Use other settings from now on."""
        self._config = self.lock_cleanup.config = config

    def set_safe_points(self, safe_points: SafePoints) -> None:
        """Follow new decisions of group 0."""
        self.safe_points = safe_points

    def tick(self) -> None:
        """Visit the regions as soon as the engine may be used."""
        self._is_visit_due = True
        self._host.jobs.add(self)

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self.collecting)

    @property
    def due_ms(self) -> int:
        """See Job."""
        return self._next_step_ms if self.collecting and not self._host.checkpoint.blocks_engine else NOTHING_DUE_MS

    def step(self, effects: Effects, now_ms: int) -> bool:
        """See Job."""
        if self._is_visit_due:
            self._is_visit_due = False
            self._visit_regions(effects, now_ms)
        if self.collecting:
            self._collect(now_ms)
        return False

    def _visit_regions(self, effects: Effects, now_ms: int) -> None:
        """Resolve old locks in the regions that this worker leads, and find the regions with garbage.

        A hibernating replica is visited after it was used and after a decision of group 0. A visit does not wake it.
        """
        if len(self._progress) > len(self._replicas):
            self._progress = {
                region_id: one for region_id, one in self._progress.items() if region_id in self._replicas
            }
            self.lock_cleanup.forget_removed()
        if not self.collecting:
            self._paid = CATCH_UP_FACTOR * self._garbage.produced
            self._sending_since_ms = None
        replicas = chain(self._host.awake.values(), self._used.take().values(), self._next_unchecked())
        self._visiting.update((one.region_id, one) for one in replicas if one.leads)
        for region_id, replica in tuple(self._visiting.items()):
            if self._replicas.get(region_id) is not replica or not replica.leads:
                del self._visiting[region_id]
            elif _is_ready(replica):
                self.lock_cleanup.scan_expired(replica, effects, now_ms)
                if region_id not in self.collecting and self._has_garbage(replica):
                    self.collecting[region_id] = replica
                if self._clear(replica, effects, now_ms) and not self.lock_cleanup.may_have_locks(replica):
                    del self._visiting[region_id]

    def _next_unchecked(self) -> list[Replica]:
        """Return the next few replicas to check.

        Whenever group 0 decides a new safe point or collection timestamp, all replicas are checked once, CHECKS_MAX at
        a time.
        """
        decided = self.safe_points.safe_point, self.safe_points.collect_ts
        if not self._unchecked and decided != self._checked_for:
            self._checked_for = decided
            self._unchecked = list(self._replicas)
        checked = self._unchecked[-CHECKS_MAX:]
        self._unchecked = self._unchecked[:-CHECKS_MAX]
        return [self._replicas[region_id] for region_id in checked if region_id in self._replicas]

    def _progress_of(self, replica: Replica) -> _Progress:
        if replica.region_id not in self._progress:
            self._progress[replica.region_id] = _Progress()
        return self._progress[replica.region_id]

    def _propose(self, replica: Replica, requests: list[GcRequest], now_ms: int) -> None:
        accepted = sum([propose_command(replica, Kind.KV_GC, request, now_ms) for request in requests])
        if accepted:
            progress = self._progress_of(replica)
            progress.pending_commands = _machine(replica).gc_commands + accepted
            progress.pending_until_ms = now_ms + RETRY_MS
            self.steps += 1
            self._host.touch(replica)

    # ---- clearing ----------------------------------------------------------------------------------------------------

    def _clear(self, replica: Replica, effects: Effects, now_ms: int) -> bool:
        """Adopt the safe point and scan for older locks. Returns whether the region is cleared up to the safe point."""
        machine = _machine(replica)
        progress = self._progress_of(replica)
        locks = self.lock_cleanup
        if locks.cleared_ts(machine.region) >= self.safe_points.safe_point:
            return True
        if now_ms < progress.next_clearing_ms:
            return False
        progress.next_clearing_ms = now_ms + self._config.turn_ms
        if progress.safe_point(machine) < self.safe_points.safe_point:
            self._adopt(replica, progress, now_ms)
        safe_point = progress.safe_point(machine)
        if locks.cleared_ts(machine.region) < safe_point and locks.is_old_scan_due(replica, now_ms):
            locks.scan_old(replica, safe_point, effects, now_ms)
        return locks.cleared_ts(machine.region) >= self.safe_points.safe_point

    def _adopt(self, replica: Replica, progress: _Progress, now_ms: int) -> None:
        """Raise the region's safe point: by a promise if the region is idle, and otherwise through its log."""
        machine = _machine(replica)
        if progress.wanted <= progress.safe_point(machine):
            progress.wanted = self.safe_points.safe_point
            progress.wanted_ms = now_ms
        writes = machine.commands - machine.gc_commands
        is_confirmed = (
            len(machine.region.peers) == 1 or self._host.hibernation.lease_from_ms(replica) > progress.wanted_ms
        )
        is_late = now_ms - progress.wanted_ms >= min(CONFIRMATION_MS, self._config.lifetime_ms // 2)
        if is_confirmed and replica.promise_safe_point(progress.wanted):
            progress.promised = (machine.region.epoch, progress.wanted)
            progress.writes = writes
            machine.promised_safe_point = progress.wanted
        elif (is_late or (writes != progress.writes and not replica.hibernating)) and not progress.is_pending(
            machine, now_ms
        ):
            progress.writes = writes
            self._propose(replica, [GcRequest(machine.region.epoch, self.safe_points.safe_point, b"", 0)], now_ms)

    # ---- collection --------------------------------------------------------------------------------------------------

    def _collect(self, now_ms: int) -> None:
        """Let the next region of `collecting` take a step, if one is due."""
        host = self._host
        earned = CATCH_UP_FACTOR * self._garbage.produced
        self._paid = max(self._paid, earned - CREDIT_MAX)
        credit = earned - self._paid
        if now_ms >= self._next_step_ms or credit * STEPS_PER_TURN >= self._config.keys_per_turn * self._speedup:
            serves = host.pacer.serving or host.pacer.node_serving
            pause_ms = self._config.turn_ms // (STEPS_PER_TURN * (1 if serves else IDLE_SPEEDUP))
            lacks_room = host.checkpoint.transaction_full or host.checkpoint.pauses_bulk_writes
            if lacks_room or self._waits_for_snapshots(now_ms):
                pause_ms = self._config.turn_ms
            elif (replica := self._next_turn(now_ms)) is not None:
                records = self._step(replica, self._limits(credit, serves=serves), now_ms)
                self._paid = min(self._paid + records, earned + self._config.keys_per_turn)
            self._next_step_ms = now_ms + max(pause_ms, 1)

    def _next_turn(self, now_ms: int) -> Replica | None:
        """The first region that has garbage and has applied its last step."""
        for _ in range(len(self.collecting)):
            replica = self.collecting.pop(next(iter(self.collecting)))
            if self._replicas.get(replica.region_id) is not replica or not _is_ready(replica):
                # Drop the region from the queue. `_visit_regions` adds it again when its replica is ready.
                continue
            is_pending = self._progress_of(replica).is_pending(_machine(replica), now_ms)
            if is_pending or self._has_garbage(replica):
                self.collecting[replica.region_id] = replica
                if not is_pending:
                    return replica
        return None

    def _has_garbage(self, replica: Replica) -> bool:
        low, high = encode_bounds(replica.region.start, replica.region.end)
        return self._garbage.first_due(low, high, self.safe_points.collect_ts) is not None

    def _limits(self, credit: int, *, serves: bool) -> StepLimits:
        """The size of the next step."""
        host = self._host
        per_turn = self._config.keys_per_turn
        keys = max(per_turn // STEPS_PER_TURN, credit, 1)
        limits = StepLimits(keys, max(per_turn, credit), max(host.config.limits.proposals_max // 2, 1))
        if host.checkpoint.divisor > 1:
            keys_max = max(host.meter.free_bytes // FREE_BYTES_PER_KEY, FULL_DISK_KEYS_MIN)
            return limits._replace(keys=min(keys, keys_max))
        if per_turn != DEFAULT_KEYS_PER_TURN:  # the operator has chosen the pace
            return limits
        run_records = per_turn * (RUN_FACTOR_SERVING if serves else RUN_FACTOR_IDLE)
        return limits._replace(run_keys=run_records // STEPS_PER_TURN, run_records=run_records)

    def _step(self, replica: Replica, limits: StepLimits, now_ms: int) -> int:
        """Plan and propose a step. Returns its cost in records."""
        progress = self._progress_of(replica)
        region = replica.region
        safe_points = self.safe_points
        step = plan_step(self._engine, self._garbage, region, progress.cursor, safe_points.collect_ts, limits)
        progress.cursor = step.cursor
        self._speedup = RUN_SPEEDUP if step.is_run else 1
        if step.requests and progress.safe_point(_machine(replica)) < safe_points.safe_point:
            # Add the new safe point to this step. It is proposed separately only while no step is in flight, which may
            # never be the case in a region with much garbage.
            step.requests.append(GcRequest(region.epoch, safe_points.safe_point, b"", 0))
        self._propose(replica, step.requests, now_ms)
        return step.records

    def _waits_for_snapshots(self, now_ms: int) -> bool:
        if not len(self._host.snapshot_sender):
            self._sending_since_ms = None
            return False
        if self._sending_since_ms is None:
            self._sending_since_ms = now_ms
        return now_ms - self._sending_since_ms < SNAPSHOT_PAUSE_MS_MAX


def _is_ready(replica: Replica) -> bool:
    return replica.serves_reads and replica.has_timestamp_floor and not replica.frozen


def _machine(replica: Replica) -> RegionStateMachine:
    assert isinstance(replica.machine, RegionStateMachine)
    return replica.machine
