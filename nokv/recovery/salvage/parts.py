"""Opens the database and the log of one process of a stopped node, and skips their damage. The result behaves like an
intact part, so the replay of a recovery can use it. All changes stay in memory."""

from contextlib import ExitStack
from pathlib import Path
from typing import Final

from nokv.proto.ids import LogIndex, RegionId, Term
from nokv.proto.raft import SnapshotMetadata
from nokv.proto.region import Region
from nokv.recovery.salvage.key_ranges import KeyRanges
from nokv.region.membership import conf_state_of
from nokv.region.split import FIRST_INDEX
from nokv.storage import keys
from nokv.storage.datadir import DirectoryKind
from nokv.storage.disk import OverlayDisk, raise_os_error
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, Reader
from nokv.storage.lmdb_engine.file_format import DATA_FILE, Gap, OtherLayoutError, SalvageReader
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.storage.memory_engine import MemoryEngine
from nokv.storage.overlay_engine import OverlayEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.groups import NO_CONF_STATE
from nokv.storage.wal.log import Wal
from nokv.storage.wal.salvage import SalvagedLog
from nokv.workers.replica.startup import finish_restore
from nokv.workers.state.move_record import START_DIRTY_BYTES_MAX, begin_log_at, delete_log, read_move_records
from nokv.workers.state.stored_state import stored_applied, stored_region, stored_regions

_STATES: Final = (
    keys.APPLY_STATE_PREFIX,
    keys.REGION_STATE_PREFIX,
    keys.REGION_RECORDS_PREFIX,
    keys.MOVE_RECORD_PREFIX,
)


class SalvagedPart:
    """The readable records of a process, and a new log with the readable entries that they have not applied.

    The files stay open until `stack` is closed. Raises StorageError if the file system fails, unless that is damage.
    """

    def __init__(self, stack: ExitStack, path: Path, holds: DirectoryKind) -> None:
        self.path: Final = path
        reader, gaps, findings = _open_database(stack, path / "lmdb")
        self.engine: Final[Engine] = OverlayEngine(reader)
        self.gaps: Final = gaps
        self.has_all_states: Final = not any(_may_hide_state(gap, holds) for gap in gaps)
        """Whether the descriptions and applied indexes of all replicas are known. Otherwise nothing can be replayed."""
        self.has_newest_states: Final = self.has_all_states and not findings
        """Whether the database is known to have its newest commit."""

        self._log: Final = SalvagedLog(path / "wal")
        self.findings: Final = [*findings, *self._log.findings]
        self.wal: Final = _log_in_memory(path.parent)
        self._is_cut = False
        """Whether the log has lost its end without a sign of damage. This may affect every group."""
        if self.has_all_states:
            self._copy_logs()

    def has_all_entries(self, region_id: RegionId, applied: LogIndex) -> bool:
        """Whether the damaged log had no entry of a region after `applied`, other than those in `wal`."""
        group = self._log.groups[region_id]
        last = max(applied, RaftLog(self.wal, region_id).last_index())
        return group.has_known_end and group.last_possible <= last and not self._is_cut

    def check_log_ends(self) -> None:
        """Note if the log has lost its end. REQUIRES: moves are settled, because a move deletes its source's log."""
        for region in stored_regions(self.engine):
            if region.state.is_here:
                group = self._log.groups[region.id]
                applied, _term = stored_applied(self.engine, region.id)
                if group.has_known_end and max(group.last_possible, FIRST_INDEX) < applied:
                    self.findings.append(f"{self.path}: the log of region {region.id} ends before its applied entries")
                    self._is_cut = True

    def finish_restores(self) -> None:
        """Complete interrupted installations of snapshots. If a log begins after the applied index for another reason,
        drop that log."""
        for region in stored_regions(self.engine):
            if region.state.is_here and stored_region(self.engine, region.id) == region:
                try:
                    finish_restore(self.engine, RaftLog(self.wal, region.id), START_DIRTY_BYTES_MAX)
                except CorruptionError:
                    self._drop_log(region)

    def _drop_log(self, region: Region) -> None:
        applied, term = stored_applied(self.engine, region.id)
        self.findings.append(f"{self.path}: the log of region {region.id} lacks the entries after {applied}")
        delete_log(self.wal, region.id)
        begin_log_at(RaftLog(self.wal, region.id), SnapshotMetadata(conf_state_of(region), applied, term))

    def _copy_logs(self) -> None:
        moving = read_move_records(self.engine)
        stored = [region.id for region in stored_regions(self.engine) if region.state.is_here]
        applied = {id_: (record.applied, record.term) for id_, record in moving.items() if record.arrived is not None}
        applied |= {id_: stored_applied(self.engine, id_) for id_ in stored}

        for region_id in sorted({*self._log.groups, *applied}):
            self._copy_log(region_id, applied.get(region_id, (LogIndex(0), Term(0))))

    def _copy_log(self, region_id: RegionId, applied: tuple[LogIndex, Term]) -> None:
        group = self._log.groups[region_id]
        index, term = max(applied, group.base)
        log = RaftLog(self.wal, region_id)
        begin_log_at(log, SnapshotMetadata(NO_CONF_STATE, index, term))
        log.append(list(self._log.entries(region_id, index)))
        log.set_hard_state(group.hard_state)


def _may_hide_state(gap: Gap, holds: DirectoryKind) -> bool:
    """Whether a gap may have records that a replay needs. A worker's other records in META are derived data."""
    if gap.family is not ColumnFamily.META:
        return False
    between = KeyRanges([(gap.after, gap.before)])
    return holds is not DirectoryKind.WORKER or any(between.overlaps(keys.prefix_bounds(one)) for one in _STATES)


def _open_database(stack: ExitStack, directory: Path) -> tuple[Reader, list[Gap], list[str]]:
    """A reader, its gaps, and its findings."""
    try:
        file = stack.enter_context(open(directory / DATA_FILE, "rb"))  # noqa: SIM115
        reader = SalvageReader(directory, file.fileno())
    except FileNotFoundError:
        gaps = [Gap(family, b"", b"", is_lost=True) for family in ColumnFamily]
        return MemoryEngine(), gaps, [f"{directory / DATA_FILE} is missing"]
    except OSError as error:
        raise_os_error(error, f"reading {directory / DATA_FILE}")
    except OtherLayoutError:  # only LMDB can read this file, so damage ends the command
        return stack.enter_context(LmdbReader(directory, check=tuple(ColumnFamily))), [], []
    return reader, reader.gaps, reader.findings


def _log_in_memory(directory: Path) -> Wal:
    """An empty log. `directory` must exist, and have no segments."""
    return Wal(OverlayDisk(directory))
