"""The target's part of a move: it writes the copy of a replica and keeps the copy up to date, while this worker serves
its own replicas.

The target applies copied entries as they arrive. So the copy is nearly up to date when the source stops, and the pause
is short.

- Chunks are written in order. The move record is written in the same transaction as the copied records. The
  move record marks the copy as complete only when no copied record is missing.
- The log is synced before the manifest is told that the copy is complete.
"""

from contextlib import suppress
from typing import Final

from nokv.mvcc.limits import Limits
from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.placement.moves import CopyChunk, CopyHeader
from nokv.proto.raft import Entry, EntryType
from nokv.proto.region import Region
from nokv.proto.replication.command import COMPACT, EntryError, decode_origin
from nokv.runtime.fault_sites import site
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.snapshot import put_runs, runs_of
from nokv.storage.wal.log import Wal
from nokv.workers.base.meter import TxnStatistics
from nokv.workers.state.move_record import MoveRecord, begin_copy, begin_log_at, write_move_record
from nokv.workers.state.state_machine import RegionStateMachine


class IncomingCopy:
    """A copy of a replica from another worker."""

    def __init__(self, engine: Engine, wal: Wal, limits: Limits, id: int, source: bytes, head: CopyHeader) -> None:
        """Write the move record and the beginning of the log. `source` is the address of the other worker."""
        self.id: Final = id
        self.source: Final = source
        self.region: Final[Region] = head.region
        self._engine: Final = engine
        self._wal: Final = wal
        self._limits: Final = limits
        self._log: Final = begin_copy(engine, wal, head.region)
        begin_log_at(self._log, head.base)
        for key, value in head.records:
            engine.put(ColumnFamily.META, key, value)

        self.next_chunk = 1
        self.led_term = Term(0)
        """The term in which the replica led when the source stopped it, or 0 if the replica did not lead."""
        self._applied = head.applied
        self._term = head.term
        self._machine: RegionStateMachine | None = None
        self.durable = False
        """Whether a durable checkpoint contains all records."""
        self._tail_position = 0
        """Position of the last copied entries in the log. 0 until the last entries have arrived."""
        self._synced = 0

    @property
    def region_id(self) -> RegionId:
        return self.region.id

    @property
    def record(self) -> MoveRecord:
        """The move record that describes the current state of the copy."""
        region = self.region
        if self._machine is None:
            return MoveRecord(region.start, region.end)
        return MoveRecord(region.start, region.end, region, self._applied, self._term)

    @property
    def complete(self) -> bool:
        """Whether all records have arrived."""
        return self._machine is not None

    @property
    def wants_sync(self) -> bool:
        """Whether the paused region waits for a sync of this worker's log."""
        return bool(self._tail_position) and self._synced < self._tail_position

    @property
    def ready(self) -> bool:
        """Whether the copy is complete and durable."""
        return self.durable and bool(self._tail_position) and self._synced >= self._tail_position

    def write(self, chunk: CopyChunk) -> bool:
        """Write the next chunk. Returns whether the log has new records. REQUIRES: the engine is not blocked."""
        assert chunk.number == self.next_chunk and not self._tail_position
        self.next_chunk += 1
        put_runs(self._engine, runs_of(chunk.data))
        if chunk.complete and self._machine is None:
            self._machine = RegionStateMachine(self._engine, self.region, self._limits, TxnStatistics())
            site("move.copied")
        if chunk.entries:
            self._log.append(chunk.entries)
            for entry in chunk.entries:
                if self._applied < entry.index <= chunk.committed:
                    self._apply(entry)
        if chunk.tail is not None:
            self._log.set_hard_state(chunk.tail.hard_state)
            self._log.set_conf_state(chunk.tail.conf_state)
            self._tail_position, self.led_term = self._wal.position, chunk.tail.led_term
            site("move.tail")
        write_move_record(self._engine, self.region_id, self.record)
        return bool(chunk.entries) or chunk.tail is not None

    def _apply(self, entry: Entry) -> None:
        """Apply an entry that the source has applied. The source never sends entries that change the region."""
        assert self._machine is not None and entry.index == self._applied + 1
        if entry.type is EntryType.NORMAL and entry.data:
            with suppress(EntryError):  # all replicas refuse an invalid entry in the same way
                origin = decode_origin(entry.data)
                if origin.marker != COMPACT:
                    self._machine.apply(origin, entry.data, answer=False)
        assert self._machine.region == self.region, "the source has sent an entry that changes the region"
        self._applied = LogIndex(entry.index)
        self._term = entry.term

    def synced(self, position: int) -> None:
        """Handle the end of a sync: the log is durable up to `position`."""
        self._synced = position
