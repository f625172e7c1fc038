"""The source's part of a move: it copies a replica that still serves clients, then stops the replica and sends its last
entries.

The source sends the data in an order that keeps the pause short: first the records of the last checkpoint, then the log
from its beginning, then new entries as they are applied. When the records and the log entries are durable at the
target, and it has little left to apply (catch_up.py), a leader refuses new requests and waits for its last proposals.
Then the source stops the replica and sends the last entries with term, vote and members. The source reads term and vote
after the replica has stopped, so the copy contains every vote and acknowledgement that the replica has given.

A leader resumes its leadership in the target worker (Replica.resume_leadership). So its load moves to that worker too,
and the move does not depend on another replica that is able to lead.

- Only the manifest's decision starts a stopped replica again, or deletes it.
- Until the stop, entries are sent only after they are applied, and only while the region is unchanged.
- The log is not truncated during the move.
- The copy may read a checkpoint that is still being synced, but the replica stops only when this checkpoint is durable.
  Otherwise a crash could undo a split or a merge of the region, after the log that repeats it has left this worker.
"""

from collections import deque
from typing import Final

from nokv.config import APPLY_ENTRY_BYTES_MIN, NodeConfig
from nokv.proto.ids import LogIndex, RegionId, Term, WorkerId
from nokv.proto.placement.moves import CopyChunk, CopyHeader, CopyTrailer
from nokv.proto.raft import Entry
from nokv.proto.region import RegionState
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily, Engine, Reader, SnapshotExpiredError
from nokv.storage.engine import Snapshot as View
from nokv.storage.snapshot import BEGIN, END, extent_of, read_chunk
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace
from nokv.workers.fairness.backpressure import WriteCredit
from nokv.workers.region_changes.moves.catch_up import CatchUp
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import Activity, State
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.apply_cost import apply_cost_bytes
from nokv.workers.state.move_record import log_base
from nokv.workers.state.stored_state import stored_applied, stored_region

WINDOW: Final = 8
"""Maximum number of chunks without an acknowledgement. The source keeps chunks in memory until they
are acknowledged. A chunk has about as many entries as the source applies in a pass. So the window needs a chunk for
each pass that runs during a round trip.
"""
RECORDS_WINDOW: Final = 32
"""Replaces WINDOW for chunks of the usual size that the target need not apply.

It is large enough for the source to keep sending while the target writes a checkpoint.
"""
RESEND_MS: Final = 500
"""Chunks are sent again if none was acknowledged for this time. A checkpoint or a pause of the target may take nearly
this long."""
RESEND_MS_MAX: Final = 4000
"""Each repetition doubles that time up to this limit, because it adds to the work of a slow target. While clients wait
for the pause to end, the time stays short."""
SILENCE_MS_MAX: Final = 20_000
"""The move fails if the target does not reply for this time."""
OLD_ENTRIES_MAX: Final = 256
"""Maximum number of entries in a chunk that the target need not apply, because the copied records contain them."""
STOP_MS_MAX: Final = 3000
"""The move fails if the requests of a leader do not end within this time. New requests are refused meanwhile."""

GREW: Final = "the engine had to grow during the copy"


class MoveFailed(Exception):
    """The move ends, and the source continues to serve the replica. The text of the exception has the reason.

    `temporary` means that the region is busy with something else, so another attempt may succeed soon.
    """

    def __init__(self, reason: str, *, temporary: bool = False) -> None:
        super().__init__(reason)
        self.temporary: Final = temporary


class OutgoingCopy:
    """The copy of a replica to another worker. Times are monotonic milliseconds."""

    def __init__(
        self,
        config: NodeConfig,
        engine: Engine,
        host: ReplicaHost,
        replica: Replica,
        credit: WriteCredit,
        *,
        id: int,
        target: WorkerId,
        now_ms: int,
    ) -> None:
        self.id: Final = id
        self.target: Final = target
        self.replica: Final = replica
        self.region: Final = replica.region
        self._config: Final = config
        self._chunk_bytes: Final = config.raft.snapshot_piece_bytes
        self._engine: Final = engine
        self._host: Final = host
        self._credit: Final = credit
        self._pace: Final = Pace(host.pacer, host.pacer.move_source_share)
        self._view: View | None = None
        self._initial_commit: Final = replica.commit
        """Commit index when the move began. Any entries that must be applied again after a crash are at or below this
        index."""
        self._initial_last_index: Final = replica.log.last_index()
        """End of the log when the move began. The log may already be long, because it is kept for a lagging replica."""
        self._extent: Final = extent_of(replica.region)

        # position of the next chunk
        self._position = BEGIN
        self._next_entry = LogIndex(0)
        self._next_number = 0
        self._copied_index = LogIndex(0)
        """The last entry that the copied records contain."""
        self._caught_up = False
        """Whether the window had room for all applied entries at the beginning of this pass."""
        self._tail_made = False
        self.copied_bytes = 0

        # chunks without an acknowledgement
        self._in_flight: Final[deque[CopyChunk]] = deque()
        self._acked_ms = now_ms
        self._progress_ms = now_ms
        """Time at which a chunk was last sent or acknowledged."""
        self._resend_ms = RESEND_MS
        self._window = WINDOW
        self._written_index = LogIndex(0)
        """The end of the target's log."""
        self._catch_up: CatchUp | None = None

        self.durable = False
        """Whether the target has all records in a checkpoint."""
        self._is_view_durable = False
        self._stop_until_ms = 0
        self.stopped = False
        self.stop_position = 0
        """Position of the worker's log at the stop. The replica may start again in this worker when the log is durable
        up to this position."""
        replica.log_retention.paused = True

    @property
    def region_id(self) -> RegionId:
        return self.region.id

    @property
    def led_term(self) -> Term:
        """The term in which the replica leads, or in which it led when it stopped. It is 0 for any other replica."""
        return self.replica.term if self.replica.leads else Term(0)

    @property
    def due_ms(self) -> int:
        """Time at which the next chunk may be made. Only records are paced: entries must keep up with the clients."""
        if len(self._in_flight) >= self._window or not self._has_more:
            return NOTHING_DUE_MS
        return 0 if self._position == END else self._pace.due_ms

    def _window_after(self, chunk: CopyChunk) -> int:
        size_bytes = len(chunk.data) + sum(len(entry.data) for entry in chunk.entries)
        needs_apply = self._sends_new_entries and self._apply_limit is None
        return WINDOW if needs_apply or size_bytes >= 2 * self._chunk_bytes else RECORDS_WINDOW

    @property
    def _sends_new_entries(self) -> bool:
        return self._position == END and self._next_entry > self._copied_index

    @property
    def _apply_limit(self) -> LogIndex | None:
        return None if self._catch_up is None else self._catch_up.apply_limit

    @property
    def _has_more(self) -> bool:
        if not self._next_number:
            return self._view is not None
        if self._position != END or self._next_entry <= self._last_sendable:
            return True
        return self.stopped and not self._tail_made

    @property
    def _last_sendable(self) -> LogIndex:
        """The last entry that may be sent now."""
        return self.replica.log.last_index() if self.stopped else self.replica.applied

    # ---- copying ---------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Open the last checkpoint, if it contains the region as it is now. REQUIRES: the engine is not blocked.

        Waits until the replica has applied the entries that were committed when the move began. These entries may
        include a split that a crash has undone. The log of the new region is in this worker, so no other worker can
        repeat the split.
        """
        behind = self.replica.applied < self._initial_commit and self.replica.can_catch_up
        if self._view is not None or self._next_number or behind:
            return
        view = self._engine.snapshot()
        current = stored_region(view, self.region_id) == self.region
        if not current or stored_applied(view, self.region_id)[0] < self.replica.log.first_index() - 1:
            view.close()
            self._host.checkpoint.request()
            return
        self._view = view
        self._host.checkpoint.when_synced(self._view_durable)

    def _view_durable(self) -> None:
        self._is_view_durable = True

    def chunks(self, now_ms: int) -> list[CopyChunk]:
        """The chunks to send now: either the next chunks, or chunks that may have been lost.

        Raises:
            MoveFailed: the copy cannot be continued.
        """
        if now_ms - self._acked_ms >= SILENCE_MS_MAX and not self.stopped:
            raise MoveFailed("the other worker does not answer")
        if self._in_flight and now_ms - self._progress_ms >= (RESEND_MS if self.is_paused else self._resend_ms):
            self._progress_ms = now_ms
            self._resend_ms = min(2 * self._resend_ms, RESEND_MS_MAX)
            return list(self._in_flight)

        chunks = self._next_chunks() if self._host.pacer.clock_ms() >= self.due_ms else []
        self._caught_up = self._position == END and self._next_entry > self.replica.applied
        return chunks

    def _next_chunks(self) -> list[CopyChunk]:
        self.check()
        chunks: list[CopyChunk] = []
        self._pace.begin_step()
        while self.due_ms != NOTHING_DUE_MS:
            chunks.append(self._make_chunk())
            self._in_flight.append(chunks[-1])
            self._window = self._window_after(chunks[-1])
            if not self._sends_new_entries and not self._pace.has_time_left():
                break
        self._pace.end_step()
        self._progress_ms = self._host.pacer.clock_ms()
        return chunks

    def check(self) -> None:
        """Check that the copy can still be used.

        Raises:
            MoveFailed: the replica has changed so that the copy is useless.
        """
        replica = self.replica
        raft = self._config.raft
        if not self.stopped and self._host.replicas.get(self.region_id) is not replica:
            raise MoveFailed("this worker no longer has the replica", temporary=True)
        if replica.region != self.region or replica.state is State.RESTORING:
            raise MoveFailed("the region has changed during the copy", temporary=True)
        if self._next_entry and self._next_entry < replica.log.first_index():
            raise MoveFailed("a snapshot has replaced the region's log during the copy", temporary=True)
        if replica.leads and self._apply_limit is not None:
            raise MoveFailed("the replica has become the leader, and its copy is too far behind", temporary=True)
        written_bytes_max = max(2 * raft.log_lag_bytes_max, self.copied_bytes)
        is_outrun = not self.stopped and replica.log.bytes_behind(self._initial_last_index) > written_bytes_max
        if is_outrun and not (self._catch_up is not None and self._catch_up.gains):
            raise MoveFailed("clients write to the region faster than the replica is copied")

    def _make_chunk(self) -> CopyChunk:
        number = self._next_number
        self._next_number = self._next_number + 1
        if not number:
            return self._header_chunk()
        if self._position != END:
            return self._records_chunk(number)
        log = self.replica.log
        end = LogIndex(self._last_sendable + 1)
        entries = self._entries_below(end) if self._next_entry < end else []
        self._next_entry = LogIndex(self._next_entry + len(entries))
        tail = None
        if self.stopped and self._next_entry == end:
            self._tail_made, tail = True, CopyTrailer(*log.initial_state(), self.led_term)
        return CopyChunk(
            self.id,
            self.region_id,
            number,
            complete=True,
            entries=tuple(entries),
            committed=self.replica.applied if self._apply_limit is None else self._apply_limit,
            tail=tail,
        )

    def _entries_below(self, end: LogIndex) -> list[Entry]:
        """The entries of the next chunk: as many as the target can write and apply in one pass."""
        first = self._next_entry
        size_bytes = self._chunk_bytes
        if first <= self._copied_index:
            limit = min(first + OLD_ENTRIES_MAX, self._copied_index + 1, end)
            return self.replica.log.entries(first, LogIndex(limit), size_bytes)
        left_bytes = self._host.config.limits.apply_turn_bytes
        limit = min(first + max(1, left_bytes // APPLY_ENTRY_BYTES_MIN), end)
        entries = self.replica.log.entries(first, LogIndex(limit), min(size_bytes, left_bytes))
        for count, entry in enumerate(entries, 1):
            left_bytes -= apply_cost_bytes(entry.data)
            if left_bytes <= 0:
                return entries[:count]
        return entries

    def _header_chunk(self) -> CopyChunk:
        assert self._view is not None
        base = log_base(self.replica.log)
        try:
            applied, term = stored_applied(self._view, self.region_id)
            head = CopyHeader(self.region, applied, term, base, records_to_copy(self._view, self.region_id))
        except SnapshotExpiredError:
            raise MoveFailed(GREW, temporary=True) from None
        self._next_entry = LogIndex(base.index + 1)
        self._written_index = base.index
        self._copied_index = applied
        return CopyChunk(self.id, self.region_id, 0, head)

    def _records_chunk(self, number: int) -> CopyChunk:
        assert self._view is not None
        try:
            data, self._position = read_chunk(self._view, self._extent, self._position, self._chunk_bytes)
        except SnapshotExpiredError:
            raise MoveFailed(GREW, temporary=True) from None
        self.copied_bytes += len(data)
        if self._position == END:
            self._view.close()
            self._view = None
        return CopyChunk(self.id, self.region_id, number, data=data, complete=self._position == END)

    def acked(self, number: int, now_ms: int, *, durable: bool) -> None:
        """Record that the target has written all chunks below `number`."""
        self._acked_ms = now_ms
        self.durable |= durable
        while self._in_flight and self._in_flight[0].number < number:
            entries = self._in_flight.popleft().entries
            if entries:
                self._written_index = entries[-1].index
            self._progress_ms = now_ms
            self._resend_ms = RESEND_MS

        if self._catch_up is not None:
            self._catch_up.target_wrote(self._written_index, now_ms)
        elif self.durable and self._is_view_durable and self._written_index >= self._copied_index:
            self._catch_up = CatchUp(self.replica, self._credit, self._written_index, now_ms)

    # ---- stopping --------------------------------------------------------------------------------------------------

    @property
    def is_paused(self) -> bool:
        """Whether requests are refused."""
        return self.stopped or self.replica.state is State.LEAVING

    def help_target(self, now_ms: int) -> None:
        """Make sure that the target catches up (catch_up.py)."""
        if self._catch_up is not None and not self.is_paused:
            self._catch_up.help_target(LogIndex(self._next_entry - 1), now_ms)

    def may_stop(self, now_ms: int) -> bool:
        """Whether little is left to send and to apply, so that the pause will be short."""
        return self._caught_up and self._catch_up is not None and self._catch_up.is_complete(now_ms)

    def try_stop(self, now_ms: int) -> bool:
        """Let the last requests of a leader end. Returns True when the replica may be stopped.

        Raises:
            MoveFailed: the replica could not be stopped in time.
        """
        replica = self.replica
        self.check()
        self._credit.region_id = 0  # the delayed writes get their refusal
        if not self._stop_until_ms:
            self._stop_until_ms = now_ms + STOP_MS_MAX
        elif now_ms >= self._stop_until_ms:
            raise MoveFailed("the replica's pending requests did not finish in time")
        if not replica.leads:
            return True
        replica.begin_leaving()
        if replica.state is not State.LEAVING:
            # The replica cannot apply its next entry, which is a waiting merge or its own removal. Its requests would
            # not end, so do not wait for them.
            return True
        waiting = len(replica.pipeline) or len(replica.proposals) or bool(replica.reads)
        return not waiting and replica.applied == replica.log.last_index()

    def end(self) -> None:
        """Release the resources of the copy after it has succeeded or failed."""
        if self._view is not None:
            self._view.close()
            self._view = None
        self._credit.region_id = 0
        self.replica.end_leaving()
        self.replica.log_retention.paused = False


def records_to_copy(reader: Reader, region_id: RegionId) -> tuple[tuple[bytes, bytes], ...]:
    """The META records of a replica, without the chunks of an incoming snapshot. The sender of an incoming snapshot
    will send it again to the other worker."""
    low, high = keys.region_records_bounds(region_id)
    chunks_low, chunks_high = keys.prefix_bounds(keys.staged_chunk_key(region_id, 0)[:-8])
    # The chunks may be as large as the region, so they are not even read.
    records = [*reader.scan(ColumnFamily.META, low, chunks_low), *reader.scan(ColumnFamily.META, chunks_high, high)]
    return tuple((key, value) for key, value in records if key != keys.staged_snapshot_key(region_id))


def move_fault(replica: Replica, *, for_merge: bool) -> str:
    """The reason why a replica cannot be moved now, or "" if it can. `for_merge` means that a merge needs the replica
    in the other worker, so the replica may be frozen."""
    if replica.region.state is not RegionState.RUNNING and not (for_merge and replica.frozen):
        return f"the region is {replica.region.state.name.lower()}"
    if replica.state is State.RESTORING or replica.activity is Activity.NEW:
        return "the replica is being created"
    return ""
