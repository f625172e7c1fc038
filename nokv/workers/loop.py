"""The event loop of worker and manifest processes. The loop performs all I/O for the cores of these processes.

The cores make all decisions and perform no I/O. Only the loop uses sockets, files, clocks and threads. The loop
accesses them through an Environment, so that a simulator can run the same loop.

- A pass reads a bounded number of messages, runs the core, writes its log records and sends its messages.
- The log is written once for each sync, so the records of all regions share one write and one sync. Records stay in the
  buffer while a sync is in progress. If the second half of a pass proposes further entries, the records of the first
  half stay in the buffer until the pass ends. A record that needs no sync is written with the next tick.
- Sending never blocks. Log syncs and checkpoints run on helper threads.
- The events in the core's journal are logged at the end of their pass (nokv.events).
- Time is CLOCK_BOOTTIME, which includes suspension.
- The loop decides when the disk counts as full (`_check_disk`), and policies/space.py which writes it refuses.
"""

import logging
import math
import select
import signal
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from types import FrameType
from typing import Final, Protocol

from msgspec import structs

from nokv.config import NodeConfig
from nokv.events import cluster, disks, maintenance, processes
from nokv.events.writer import EventWriter, log_event
from nokv.proto.control import Stores
from nokv.proto.ids import StoreId
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.proto.vitals import SYNC_US, Speed
from nokv.runtime.fault_sites import site
from nokv.storage.engine import DiskQuotaError, Engine, OutOfSpaceError, StorageError
from nokv.storage.wal.log import Wal
from nokv.storage.wal.reclaimer import LogReclaimer
from nokv.workers.base.checkpoint import SMALL_CHECKPOINT_DIVISOR, TRANSACTION_BYTES_MAX, Phase
from nokv.workers.base.disk_quota import DiskQuota
from nokv.workers.base.effects import NO_EFFECTS, Effects
from nokv.workers.base.input_wait import PROBE_MS, WAIT_MS_MIN
from nokv.workers.base.pacing import NOTHING_DUE_MS
from nokv.workers.compactor import Compactor
from nokv.workers.environment import Environment, Link, RealEnvironment
from nokv.workers.metrics.slow_requests import log_slow_requests
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.status_report import LagTracker
from nokv.workers.transport.connections import Transport

log = logging.getLogger("nokv.loop")

DISK_CHECK_MS: Final = 1000
"""Time between two checks of the free disk space."""
FILL_BYTES_PER_MS: Final = 2 << 20
EARLY_CHECK_MS_MIN: Final = 10
"""If writes at FILL_BYTES_PER_MS could fill the disk before the next regular check, a worker checks earlier.

Early checks are at least EARLY_CHECK_MS_MIN apart.
"""
CHECKPOINT_RETRY_MS: Final = 1000
"""Time until the next attempt after a checkpoint failed because the disk was full."""
DISK_FAST_MS: Final = 10_000
"""Time without a slow sync after which the log calls a slow disk fast again."""
COLLECT_PAUSE_FACTOR: Final = 10
"""A step of log reclamation is followed by a pause of this many times its duration, because removing a file waits for
the disk."""


class TickTimer:
    """Decides when the next tick of the logical clocks is due, and for how many ticks it counts.

    While all replicas hibernate, a tick only measures the silence of other stores. So several ticks pass at once to
    save wake-ups. Long ticks end at multiples of their length on the boot clock: the workers of a node then send at the
    same moment, and each receiver wakes once for all of them.

    The timer never catches up on missed ticks. In a period of n tick intervals, it counts at most n + 1 ticks. Leader
    leases rely on this limit (lease.py).
    """

    def __init__(self, tick_ms: int) -> None:
        self._tick_ms: Final = tick_ms

        self.due_ms = 0
        """Time of the next tick, in milliseconds of the boot clock."""
        self.ticks = 1
        """Number of tick intervals that the next tick represents."""

    def restart(self, now_ms: int, idle_ticks: int) -> None:
        """Begin the next period after a tick. The next tick may count for `idle_ticks` (see Core.idle_ticks)."""
        tick_ms = self._tick_ms
        if idle_ticks == 1:
            self.due_ms = now_ms + tick_ms
            self.ticks = 1
            return
        span_ms = idle_ticks * tick_ms
        self.due_ms = (now_ms // span_ms + 1) * span_ms
        self.ticks = self.due_ms // tick_ms - now_ms // tick_ms

    def shorten(self, now_ms: int) -> None:
        """Bring the next tick forward if it was to cover several intervals, because a replica has woken up."""
        if self.ticks > 1:
            self.due_ms = min(self.due_ms, now_ms + self._tick_ms)
            self.ticks = 1


class Core(Protocol):
    """The decisions of a process, which the loop runs. Times are monotonic milliseconds."""

    stores: Stores
    stores_changed: bool
    stopped: bool

    @property
    def engine(self) -> Engine: ...
    @property
    def wal(self) -> Wal: ...
    @property
    def host(self) -> ReplicaHost: ...
    @property
    def wants_checkpoint(self) -> bool: ...
    @property
    def checkpoint_blocks_engine(self) -> bool:
        """Whether the engine must not be used until the coming checkpoint is durable.

        For example, a shutdown needs a checkpoint that contains all applied entries when it ends. Otherwise the engine
        is used again as soon as the checkpoint is written.
        """
        ...

    @property
    def idle_ticks(self) -> int:
        """Number of ticks that may pass at once. Several ticks may pass at once only if all replicas hibernate and no
        other work is in progress."""
        ...

    def hello_to(self, store_id: StoreId) -> bytes: ...
    def receive(self, address: bytes, message: bytes, now_ms: int) -> None: ...
    def set_disk(self, *, free_bytes: int, full: bool) -> None: ...
    def apply_settings(self, config: NodeConfig, /) -> None:
        """Use the node's own settings after a reload."""

    def stop(self, now_ms: int) -> None: ...
    def tick(self, now_ms: int, wall_ms: int, ticks: int) -> None: ...
    def end_checkpoint(self, *, committed: bool) -> None: ...

    def propose(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the first half of a pass. Returns the messages to send, and whether the log has new records.

        The loop sends the messages and usually flushes before the second half, because applying entries would
        delay other stores and clients.
        """
        ...

    @property
    def wants_apply(self) -> bool:
        """Whether the pass needs its second half.

        A pass that has only answered or forwarded requests needs no second half, and gives no reason for a checkpoint.
        """
        ...

    def apply(self, now_ms: int) -> tuple[Effects, bool]:
        """Run the second half of a pass. Returns the same values as `propose`."""
        ...


def join_frames(frames: Sequence[bytes], bytes_max: int) -> Sequence[bytes]:
    """Join the answers for one client into messages of at most `bytes_max`. A larger answer stays alone."""
    if len(frames) == 1:
        return frames
    if sum(map(len, frames)) <= bytes_max:
        return [b"".join(frames)]
    groups: list[list[bytes]] = []
    size = 0
    for frame in frames:
        if not groups or size + len(frame) > bytes_max:
            groups.append([])
            size = 0
        groups[-1].append(frame)
        size += len(frame)
    return [b"".join(group) for group in groups]


class Loop:
    """Runs a core until it stops."""

    def __init__(
        self,
        core: Core,
        config: NodeConfig,
        link: Link,
        transport: Transport,
        free_bytes: Callable[[], int],
        environment: Environment | None = None,
        publish: Callable[[], None] | None = None,
        compactor: Compactor | None = None,
    ) -> None:
        """Connect a core to its machine.

        Args:
            environment: clocks, threads and wake-ups. Simulators provide their own environment.
            publish: called once a second, to write the status file.
            compactor: returns disk space to the file system. It is None for the manifest, whose files stay small, and
                in a simulator, which has no files.
        """
        self._core: Final = core
        self._config = self._reloaded = config
        self._link: Final = link
        self._transport: Final = transport
        self._free_bytes: Final = free_bytes
        self._reclaimer: Final = LogReclaimer(core.wal)
        environment = RealEnvironment() if environment is None else environment
        self._environment: Final = environment
        self._publish: Final = publish
        self._compactor: Final = compactor
        self._boot_ms: Final = environment.boot_ms
        self._stopwatch_ns: Final = environment.stopwatch_ns
        self._syncer: Final = environment.syncer(core.wal, sync=config.storage.sync)
        self._checkpoint_ended: Final = environment.wake_up()
        self._stop_requested: Final = environment.wake_up()
        self._checkpoint_written: Final = environment.wake_up()

        self._tick_timer: Final = TickTimer(config.raft.tick_ms)
        self._next_disk_check_ms = 0
        self._next_early_check_ms = NOTHING_DUE_MS
        self._disk_full = False
        self._quota: Final = DiskQuota()
        self._disk_slow_ms: int | None = None
        """When the disk was last slow. None if the log says that the disk is fast."""
        self._needs_flush = False
        self._checkpoint_began_ns = 0
        self._blocked_us = 0
        self._input_wait: Final = core.host.input_wait
        self._pass_ended_ns = 0
        self._work_done = 0
        """The number of requests and applied entries at the last tick."""
        self._has_had_work = False
        self._next_checkpoint_ms = environment.boot_ms() + config.storage.checkpoint_ms
        self._next_collect_ms = 0
        """Time of the next step of log reclamation, see COLLECT_PAUSE_FACTOR."""
        self._unreachable: set[StoreId] = set()
        self._lag_tracker: Final = LagTracker()
        self._journal: Final = core.host.journal
        self._events: Final = EventWriter(log, samples_delays=config.log.sample_delays)

    def install_signals(self) -> None:
        """Let SIGTERM stop the core. SIGINT is ignored, because a terminal sends it to the whole process group, and
        the supervisor handles it."""

        def on_term(_signum: int, _frame: FrameType | None) -> None:
            self._stop_requested.set()  # a signal handler must not do more, because it may interrupt a pass anywhere

        signal.signal(signal.SIGTERM, on_term)
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def apply_settings(self, now: NodeConfig) -> None:
        """Use changed settings of the running node from the next pass on. A signal handler may call this."""
        self._reloaded = now

    def run(self) -> None:
        """Run passes until the core stops, then make everything durable.

        Raises:
            StorageError: the disk failed or has bytes that were never written. The process must end.
        """
        try:
            self._run_passes()
            self.finish()
        finally:
            self._events.write(self._journal.take(), self._boot_ms())
            self._events.summarize(math.inf)

    def _run_passes(self) -> None:
        # Waking up is the most expensive part of a pass. So the end of a sync wakes the loop only if a message or a
        # record waits for the sync.
        link = self._link
        syncer = self._syncer
        host = self._core.host
        for fd in (syncer.fd, self._checkpoint_written.fd, self._checkpoint_ended.fd, self._stop_requested.fd):
            link.watch(fd)
        sync_wakes = True
        self._pass_ended_ns = self._stopwatch_ns()
        while not self._core.stopped:
            if sync_wakes != (not syncer.busy or self._needs_flush or host.wants_sync):
                sync_wakes = not sync_wakes
                link.watch(syncer.fd, wakes=sync_wakes)
            wait_ms = self.wait_ms()
            if wait_ms > PROBE_MS and self._has_had_work:
                wait_ms = PROBE_MS
            ready = link.wait(wait_ms)
            woke_ns = self._stopwatch_ns()
            late_ms = (woke_ns - self._pass_ended_ns) // 1_000_000 - wait_ms
            if late_ms >= WAIT_MS_MIN:
                self._note_wait(late_ms, woke_ns)
            if not sync_wakes:
                ready[syncer.fd] = select.POLLIN  # the pass finds out whether the sync has ended
            self.run_once(ready)

    def wait_ms(self) -> int:
        """How long the loop may sleep if nothing arrives."""
        return max(0, min(self._core.host.due_ms, self._tick_timer.due_ms) - self._boot_ms())

    # ---- one pass ----------------------------------------------------------------------------------------------------

    def run_once(self, ready: Container[int]) -> None:
        """Run one pass. `ready` contains the file descriptors that are readable.

        Raises:
            StorageError: the disk failed or has bytes that were never written. The process must end.
        """
        core = self._core
        began_ns = self._stopwatch_ns()
        meter = core.host.meter
        meter.now_us = began_ns // 1000
        now_ms = self._boot_ms()
        if self._reloaded is not self._config:
            self._config = self._reloaded
            core.apply_settings(self._config)
        if self._syncer.fd in ready:
            finished = self._syncer.finished()
            if finished is not None:
                position, took_us = finished
                meter.note_sync(took_us)
                core.host.synced(position, took_us // 1000)
        if self._checkpoint_written.fd in ready:
            self._checkpoint_written.clear()
            core.engine.resume()
            core.host.checkpoint_written()
        if self._checkpoint_ended.fd in ready:
            self._end_checkpoint(now_ms)
        if self._stop_requested.fd in ready:
            self._stop_requested.clear()
            core.stop(now_ms)
        if now_ms >= self._next_early_check_ms and not core.host.state.is_log_full:
            self._check_disk(now_ms, stays_full=self._disk_full)
        if self._link.fd in ready:
            self._receive(now_ms, began_ns)
        if now_ms >= self._tick_timer.due_ms:
            self._tick(now_ms, began_ns)
        elif self._tick_timer.ticks > 1 and core.idle_ticks == 1:
            self._tick_timer.shorten(now_ms)
        self._end_half(*core.propose(now_ms), is_first=True)
        if core.wants_apply or now_ms >= core.host.pacer.checkpoint_due_ms:
            self._end_half(*core.apply(now_ms))
            if self._compactor is not None and self._compactor.has_swept_logs:
                self._compactor.has_swept_logs = False
                self._collect()
            if not core.host.checkpoint.is_running:
                self._maybe_checkpoint(now_ms)
        if core.host.replies.is_used or self._link.has_unsent:
            core.host.sent(self._link.unsent_bytes(), now_ms)
        if self._journal.records:
            self._events.write(self._journal.take(), now_ms)
        self._pass_ended_ns = self._stopwatch_ns()
        meter.loop_busy_us_total += (self._pass_ended_ns - began_ns) // 1000

    def _receive(self, now_ms: int, began_ns: int) -> None:
        """Pass messages of the router to the core, up to the limit of one pass."""
        receive = self._core.receive
        input_wait = self._input_wait
        input_wait.pass_wait_ms = 0
        for parts in self._link.receive(self._core.host.config.limits.inbox_messages_max):
            if len(parts) % 2:
                wait_ms = began_ns // 1_000_000 - int.from_bytes(parts[-1])
                if wait_ms > input_wait.pass_wait_ms:
                    input_wait.pass_wait_ms = wait_ms
            for at in range(0, len(parts) - 1, 2):
                receive(parts[at], parts[at + 1], now_ms)
        if input_wait.pass_wait_ms >= WAIT_MS_MIN:
            self._note_wait(input_wait.pass_wait_ms, began_ns)

    def _note_wait(self, wait_ms: int, began_ns: int) -> None:
        """Record that input has waited for this pass. The time before the pass is counted only once."""
        idle_us = (began_ns - self._pass_ended_ns) // 1000
        self._input_wait.note_pass(wait_ms, idle_us)
        self._pass_ended_ns = began_ns

    def _tick(self, now_ms: int, began_ns: int) -> None:
        core = self._core
        timer = self._tick_timer
        meter = self._core.host.meter
        if timer.due_ms:
            lag_ms = now_ms - timer.due_ms
            meter.loop_lag_us_max = max(meter.loop_lag_us_max, lag_ms * 1000)
            if lag_ms >= WAIT_MS_MIN:
                self._note_wait(lag_ms, began_ns)
            self._input_wait.note_tick()
            if lag_ms > self._config.raft.tick_ms * self._config.raft.heartbeat_ticks // 2:
                self._journal.add(processes.TICK_LATE, late_ms=lag_ms)
        work_done = meter.requests + meter.applied_entries
        self._has_had_work = work_done != self._work_done
        self._work_done = work_done
        self._write_commit_indexes()
        was_lossy = core.host.leader_eviction.lossy_network
        core.tick(now_ms, self._environment.wall_ms(), timer.ticks)
        if core.host.leader_eviction.lossy_network and not was_lossy:
            log_event(log, cluster.NETWORK_LOSSY)
        # Read the clock again: if the process was suspended since `now_ms`, the missed ticks do not count.
        timer.restart(self._boot_ms(), core.idle_ticks)
        if core.stores_changed:
            core.stores_changed = False
            self._transport.set_stores(core.stores)
        if self._unreachable:
            core.host.report_unreachable(self._unreachable)
            self._unreachable.clear()
        meter.peer_messages_sent = self._transport.sent
        meter.peer_messages_dropped = self._transport.dropped
        if now_ms >= self._next_disk_check_ms:
            self._next_disk_check_ms = now_ms + DISK_CHECK_MS
            self._check_disk(now_ms, stays_full=core.host.state.is_log_full)
            self._publish_usage(now_ms)
        if self._reclaimer.unfinished and not core.host.state.is_log_full and now_ms >= self._next_collect_ms:
            self._collect()
            ended_ms = self._boot_ms()
            self._next_collect_ms = ended_ms + COLLECT_PAUSE_FACTOR * (ended_ms - now_ms)

    def _write_commit_indexes(self) -> None:
        """Write the buffered records for which no flush is due, without a sync, so that they survive a crash of the
        process. A replica notices that its leader has lost entries only if it knows that they were committed
        (replica/log_conflict.py)."""
        wal = self._core.wal
        if wal.has_unflushed and not (self._needs_flush or self._syncer.busy or self._core.host.state.is_log_full):
            with suppress(OutOfSpaceError):  # the records stay in the buffer, and `_flush` reports the full disk
                wal.flush()

    def _flush(self) -> None:
        """Write the log's buffer to its file and request a sync. If the disk is full, the next pass tries to write
        again."""
        core = self._core
        state = core.host.state
        self._needs_flush = False
        try:
            position = core.wal.flush()
        except OutOfSpaceError as error:
            if not state.is_log_full:
                log_event(log, disks.LOG_UNWRITABLE, cause=error)
            state.note_log_full()
            self._note_out_of_space(error, free_bytes=0)
            # deleting old segments may free the space that the next attempt needs
            self._note_freed(self._reclaimer.drop_reclaimed())
            return
        if state.is_log_full:
            state.note_log_written()
        core.host.flushed(position)
        if position <= self._syncer.durable:
            core.host.synced(position)  # release messages without new records, such as granted pre-votes
        else:
            self._syncer.request(position)

    def _end_half(self, effects: Effects, logged: bool, *, is_first: bool = False) -> None:
        """Write the records if their sync can begin now, and send the messages of half a pass."""
        host = self._core.host
        host.meter.half_done(effects.answered, self._stopwatch_ns() // 1000)
        self._needs_flush |= logged or host.state.is_log_full
        if self._needs_flush and not self._syncer.busy and not (is_first and host.proposes_after_apply):
            self._flush()
        if effects is NO_EFFECTS:
            return
        transport = self._transport
        own = StoreId(self._config.node.store_id)
        parts: list[bytes] = []
        for store_id, frames in effects.peers.items():
            if store_id == own:
                parts += (TO_OWN_STORE, b"".join(frames))
            elif not transport.send(store_id, frames):
                self._unreachable.add(store_id)
        for address, frames in effects.replies.items():
            for message in join_frames(frames, self._config.router.flush_bytes):
                parts += (address, message)
        for address, frame in effects.local:
            parts += (address, frame)
        if parts:
            # The link drops the messages if the router has been down for so long that the queue is full. That is
            # harmless: their clients timed out long ago, and Raft messages and heartbeats are sent again.
            self._link.send(parts)

    # ---- checkpoints and disk ----------------------------------------------------------------------------------------

    def _maybe_checkpoint(self, now_ms: int) -> None:
        core = self._core
        storage = self._config.storage
        compactor = self._compactor
        dirty_bytes = core.engine.dirty_bytes()
        is_small = self._disk_full or (compactor is not None and compactor.wants_small_checkpoints)
        divisor = core.host.checkpoint.divisor = SMALL_CHECKPOINT_DIVISOR if is_small else 1
        is_large = dirty_bytes >= min(storage.checkpoint_bytes, TRANSACTION_BYTES_MAX) // divisor
        is_wanted = is_large or core.wants_checkpoint or now_ms >= core.host.pacer.checkpoint_due_ms
        if now_ms >= self._next_checkpoint_ms:
            is_due = is_wanted or dirty_bytes > 0
        else:
            is_due = is_wanted and core.host.checkpoint.phase is not Phase.POSTPONED
        if not is_due:
            return
        self._checkpoint_began_ns = self._stopwatch_ns()
        on_written = None if core.checkpoint_blocks_engine else self._checkpoint_written.set
        core.host.begin_checkpoint()
        site("checkpoint.begin")
        core.engine.begin_checkpoint(self._checkpoint_ended.set, on_written)

    def _end_checkpoint(self, now_ms: int) -> None:
        self._checkpoint_ended.clear()
        self._checkpoint_written.clear()  # both events can arrive in the same pass
        core = self._core
        try:
            core.engine.finish_checkpoint()
        except OutOfSpaceError as error:
            log_event(log, disks.CHECKPOINT_POSTPONED, cause=error)
            self._next_checkpoint_ms = now_ms + CHECKPOINT_RETRY_MS
            self._note_out_of_space(error, free_bytes=self._free_bytes())
            core.end_checkpoint(committed=False)
            return
        took_us = (self._stopwatch_ns() - self._checkpoint_began_ns) // 1000
        core.host.meter.note_checkpoint(took_us)
        self._next_checkpoint_ms = now_ms + self._config.storage.checkpoint_ms
        site("checkpoint.end")
        core.end_checkpoint(committed=True)
        self._collect()

    def _collect(self) -> None:
        """Remove log segments that are no longer needed, or copy live records to free one."""
        self._note_freed(self._reclaimer.step(copy_bytes=self._config.storage.collect_bytes))
        self._flush()

    def _note_freed(self, freed_bytes: int) -> None:
        meter = self._core.host.meter
        meter.segments_collected += freed_bytes > 0
        meter.collected_bytes += freed_bytes

    def _publish_usage(self, now_ms: int) -> None:
        """Update the resource usage of this process, write its status file and log slow requests."""
        host = self._core.host
        meter = self._core.host.meter
        checkpoint_us = meter.now_us - self._checkpoint_began_ns // 1000 if host.checkpoint.is_running else 0
        meter.note_running(1000 * host.leader_eviction.sync_age_ms(now_ms), checkpoint_us)
        meter.cpu_us_total, meter.rss_bytes, read_bytes = self._environment.used()
        running_us, waiting_us = self._environment.cpu_times()
        blocked_us = meter.loop_busy_us_total - (running_us + waiting_us or meter.cpu_us_total)
        meter.note_usage(self._boot_ms(), blocked_us - self._blocked_us, read_bytes)
        self._blocked_us = blocked_us
        host.pacer.note_cpu(running_us, waiting_us)
        if host.pacer.wants_quota:
            host.pacer.note_quota(self._environment.cpu_quota(), self._config.node.workers)
        busy_us = meter.loop_busy_us_total - meter.disk_wait_us
        self._input_wait.update(meter.now_us, busy_us=busy_us, cpu_us=meter.cpu_us_total)
        lags = self._lag_tracker.update(host.awake.values(), self._boot_ms())
        meter.dials = structs.replace(self._transport.update(), lags=lags)
        self._log_disk_speed(now_ms)
        self._events.summarize(now_ms)
        if self._publish is not None:
            self._publish()
        log_slow_requests(meter.take_slow(), self._events, now_ms)

    def _log_disk_speed(self, now_ms: int) -> None:
        host = self._core.host
        sync_us = max(host.meter.sync_running_us, host.meter.slow_syncs_us)
        is_lagging = sync_us >= SYNC_US[Speed.LAGGING]
        if is_lagging or host.leader_eviction.slow:
            if self._disk_slow_ms is None:
                duration = f"{sync_us // 1000} ms" if is_lagging else "several ticks each"
                log_event(log, disks.DISK_SLOW, cause=f"syncs of the log have taken {duration}")
            self._disk_slow_ms = now_ms
        elif self._disk_slow_ms is not None and now_ms - self._disk_slow_ms >= DISK_FAST_MS:
            self._disk_slow_ms = None
            log_event(log, disks.DISK_FAST)

    def _check_disk(self, now_ms: int, *, stays_full: bool) -> None:
        """Measure the free space, and tell the core whether the disk counts as full.

        The disk counts as full when less than `free_bytes_min` is free. `_flush` and `_end_checkpoint` also report a
        full disk when they run out of space. The disk stays full until `free_bytes_resume` is free at a regular check,
        and the pause after a full quota has ended.

        Args:
            stays_full: report a full disk however much is free. This is set while the log cannot be written, and for
                an early check (EARLY_CHECK_MS_MIN) of a disk that is already full.
        """
        storage = self._config.storage
        free_bytes = self._free_bytes()
        mark = storage.free_bytes_resume if self._disk_full else storage.free_bytes_min
        self._quota.check(now_ms, is_failing=stays_full or self._core.host.checkpoint.lacks_space)
        self._set_disk(free_bytes=free_bytes, full=stays_full or self._quota.is_full or free_bytes < mark)
        fill_ms = max(free_bytes // FILL_BYTES_PER_MS, EARLY_CHECK_MS_MIN)
        is_urgent = fill_ms < DISK_CHECK_MS and self._compactor is not None
        self._next_early_check_ms = now_ms + fill_ms if is_urgent else NOTHING_DUE_MS

    def _note_out_of_space(self, error: OutOfSpaceError, *, free_bytes: int) -> None:
        if isinstance(error, DiskQuotaError):
            self._quota.refused(self._boot_ms())
        self._set_disk(free_bytes=free_bytes, full=True)

    def _set_disk(self, *, free_bytes: int, full: bool) -> None:
        if full != self._disk_full:
            self._disk_full = full
            if full:
                cause = "quota of the user or group exceeded" if self._quota.is_full else "nearly full"
                log_event(log, disks.DISK_FULL, cause=cause, free_bytes=free_bytes)
            else:
                log_event(log, disks.DISK_FREE, free_bytes=free_bytes)
        if self._quota.is_full:
            # Otherwise the store would give up its replicas, expecting that new copies fit (manifest/full_workers.py).
            free_bytes = min(free_bytes, self._config.storage.free_bytes_min)
        self._core.set_disk(free_bytes=free_bytes, full=full)

    def finish(self) -> None:
        """Sync the log and take a final checkpoint, so that the next start has nothing to replay."""
        try:
            self._write_last_checkpoint()
        except OutOfSpaceError as error:
            log_event(log, disks.LAST_CHECKPOINT_FAILED, cause=error)
        self._core.engine.close()
        self._core.wal.close()
        self._transport.close()
        self._link.close()

    def replace_damaged_log(self) -> bool:
        """Write a new log before a worker ends with LogDamageError, because the next process cannot open a damaged log.

        A checkpoint makes the applied entries unnecessary. All other entries and the votes are kept, so the damaged log
        stays if such an entry cannot be read. Returns whether the log was replaced.
        """
        host = self._core.host
        try:
            self._write_last_checkpoint()
            for replica in host.replicas.values():
                replica.drop_applied_entries()
            self._reclaimer.replace_all_segments()
        except StorageError as error:
            log_event(log, maintenance.LOG_NOT_REPLACED, cause=error)
            return False
        host.state.findings.note_new_log(self._environment.wall_ms())
        log_event(log, maintenance.LOG_REPLACED)
        return True

    def _write_last_checkpoint(self) -> None:
        """Make the log and all applied entries durable, and wait for the disk. No pass may follow."""
        core = self._core
        self._syncer.stop()
        if core.host.checkpoint.is_running:
            core.engine.finish_checkpoint()
            core.end_checkpoint(committed=True)
        core.wal.flush()
        core.wal.sync()
        self._reclaimer.drop_reclaimed()
        core.host.begin_checkpoint()
        core.engine.checkpoint()
