"""Rehoming: moves the replicas of a stopped node to other workers, because the number of workers has changed.

The number of workers belongs to the machine and can differ at each start. Nothing is copied from other nodes. Each
replica moves in these steps; each one is durable before the next one begins:

1. The target worker gets a MoveRecord (nokv.workers.state.move_record), which reserves the range.
2. The records are copied, in transactions of limited size, and then the complete log.
3. The MoveRecord is updated to say that the copy is complete.
4. The catalog assigns the replica to the target. This write is the *decision*: it commits the move.
5. The copy becomes the replica, and the source's data is deleted.

A crash before step 4 leaves an incomplete copy, and a later crash leaves the source's data. The next start deletes
these leftovers. The number of workers in the identity changes at the very end. So a start can be interrupted at any
time, and repeated with any number of workers.

- Memory is limited to one transaction of the engine and one part of a log.
- Replicas that the catalog does not know yet, because the node stopped right after a split, move as well.
- Some replicas of a worker depend on each other: two regions that are being merged, or the parent of a split and a new
  region whose creation a crash has undone. Such replicas move together, with one decision, or not at all.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Protocol

import msgspec

from nokv.manifest.catalog import Catalog
from nokv.manifest.identity import read_identity, write_workers
from nokv.manifest.moves.placement import Progress, needs_rehoming, plan_moves
from nokv.proto.ids import LogIndex, RegionId, StoreId, WorkerId
from nokv.proto.raft import Entry, EntryType
from nokv.proto.region import Region, RegionState
from nokv.proto.replication.command import ADMIN, ORIGIN_BYTES, EntryError, decode_origin
from nokv.proto.replication.region_changes import decode_split
from nokv.runtime.fault_sites import site
from nokv.storage import keys
from nokv.storage.engine import REJOIN_REMEDY, ColumnFamily, CorruptionError, Engine, Reader
from nokv.storage.raft_log import RaftLog
from nokv.storage.sizes.size_map import Budget, SizeMap
from nokv.storage.snapshot import FAMILIES
from nokv.storage.wal.log import Wal
from nokv.workers.replica.startup import restore_all
from nokv.workers.state.merge_entries import end_absorbed, read_absorbed
from nokv.workers.state.move_record import (
    LOG_BYTES,
    MoveRecord,
    activate_copy,
    begin_copy,
    copy_log,
    delete_log,
    delete_range,
    is_log_empty,
    recover_moves,
    retire_replica,
    write_move_record,
)
from nokv.workers.state.stored_state import stored_applied, stored_region, stored_regions

SIMPLE: Final = frozenset({RegionState.NEW, RegionState.RUNNING})
"""In these states a region does not depend on others, unless its log contains a split or merge that is not applied
yet."""


class Part(Protocol):
    """The engine and the log of one worker."""

    @property
    def engine(self) -> Engine: ...
    @property
    def wal(self) -> Wal: ...


class Rehoming:
    """Moves replicas between the workers of a stopped node."""

    def __init__(
        self,
        engine: Engine,
        part: Callable[[WorkerId], Part],
        *,
        store_id: StoreId,
        workers: int,
        checkpoint_bytes: int,
        note: Callable[[Progress], None] = lambda _progress: None,
    ) -> None:
        """Read the identity and the catalog.

        Args:
            engine: the engine of the manifest process.
            part: opens or creates the data of a worker. It is called once per worker.

        Raises:
            CorruptionError, UnknownFormatError: the manifest's records cannot be read.
        """
        assert workers > 0
        self._engine: Final = engine
        self._store_id: Final = store_id
        self._workers: Final = workers
        self._checkpoint_bytes: Final = checkpoint_bytes
        self._note: Final = note
        self._identity: Final = read_identity(engine)
        self._catalog: Final = Catalog(engine, store_id)
        self._open: Final = part

        self._parts: dict[WorkerId, Part] = {}
        self._progress = Progress()

    def run(self) -> Progress:
        """Move all replicas that must move, and then write the new number of workers.

        Raises:
            CorruptionError: a replica is not where the catalog says. Nothing was moved.
            StorageError: the disk failed. The next start continues.
        """
        identity = self._identity
        if identity is None or not needs_rehoming(identity, self._catalog.entries(), self._workers):
            return self._progress
        count = max(identity.workers, self._workers, *(worker + 1 for _, worker in self._catalog.placement()), 1)
        self._parts = {WorkerId(index): self._open(WorkerId(index)) for index in range(count)}
        for worker_id, part in self._parts.items():
            self._settle(worker_id, part)
        self._remove_merged()
        self._engine.checkpoint()
        plan = self._plan(spread=self._workers > identity.workers)
        self._progress = Progress(regions=sum(len(regions) for _source, _target, regions in plan))
        for source, target, regions in plan:
            self._move(source, target, regions)
            self._note(self._progress)
        for worker_id, part in self._parts.items():
            if worker_id < self._workers:
                part.engine.checkpoint()
        site("rehome.moved")
        write_workers(self._engine, identity, self._workers)
        self._engine.checkpoint()
        site("rehome.numbered")
        return self._progress

    # ---- preparation -----------------------------------------------------------------------------------------------

    def _settle(self, worker_id: WorkerId, part: Part) -> None:
        """Clean up after interrupted moves, and add to the catalog the changes that the worker did not report before it
        stopped."""
        here = {region_id for region_id, placed in self._catalog.placement() if placed == worker_id}
        elsewhere = frozenset(self._catalog.placed_elsewhere(worker_id, self._parts))
        recover_moves(part.engine, part.wal, here=here, elsewhere=elsewhere, checkpoint_bytes=self._checkpoint_bytes)
        # Finish interrupted restores of snapshots first. A partly restored snapshot can have keys outside the stored
        # range of its region, and a move copies only that range.
        restore_all(part.engine, part.wal, self._checkpoint_bytes)
        held = {region.id for region in stored_regions(part.engine)}
        for region in stored_regions(part.engine):
            known = self._catalog.get(region.id)
            if known is not None and known.exists and not region.state.is_here:
                self._catalog.update(region)  # the region was merged away, and the worker stopped before reporting it
            elif (known is None or region.epoch > known.region.epoch) and self._has_replica(region):
                self._catalog.place(region, worker_id, by_split=True)
                self._catalog.update(region)
        for region_id in sorted(here - held):
            entry = self._catalog.get(region_id)
            if entry is not None and entry.confirmed:
                raise CorruptionError(
                    f"region {region_id} was served by worker {worker_id}, but is missing in that worker's data "
                    "directory: "
                    f"restore the directory; if that is impossible, {REJOIN_REMEDY}"
                )

    def _remove_merged(self) -> None:
        """Remove replicas of regions that were merged away while this store was down.

        Another worker may have restored the merged region from a snapshot. If the old replica moved there, its records
        would mix with the newer ones, and removing the old replica later would delete both.
        """
        targets = [
            (region, read_absorbed(part.engine, region.id))
            for part in self._parts.values()
            for region in stored_regions(part.engine)
            if region.state.is_here
        ]
        for worker_id, part in self._parts.items():
            ended = [gone for target, absorbed in targets for gone in end_absorbed(part.engine, target, absorbed)]
            for region in ended:
                write_move_record(part.engine, region.id, MoveRecord(region.start, region.end))
            if ended:
                # The removals must be durable before `_settle` deletes the logs of these regions.
                part.engine.checkpoint()
                self._settle(worker_id, part)

    def _has_replica(self, region: Region) -> bool:
        return region.state.is_here and region.peer_on(self._store_id) is not None

    def _plan(self, *, spread: bool) -> list[tuple[WorkerId, WorkerId, list[RegionId]]]:
        """The moves in key order. Each move has a source worker, a target worker, and the replicas that must move
        together."""
        by_key = [(entry.region.id, entry.worker_id) for entry in self._catalog.entries() if entry.exists]
        bundles = [frozenset(self._dependent_regions(worker_id)) for worker_id in self._parts]
        moves = plan_moves(by_key, self._workers, spread=spread, bundles=bundles)
        bundled = frozenset().union(*bundles)
        together: dict[WorkerId, list[RegionId]] = {}
        plan: list[tuple[WorkerId, WorkerId, list[RegionId]]] = []
        for region_id, source in by_key:
            if region_id not in moves:
                continue
            if region_id in bundled and source in together:
                together[source].append(region_id)
                continue
            plan.append((source, moves[region_id], [region_id]))
            if region_id in bundled:
                together[source] = plan[-1][2]
        return plan

    def _dependent_regions(self, worker_id: WorkerId) -> list[RegionId]:
        part = self._parts[worker_id]
        held = {region.id for region in stored_regions(part.engine)}
        undone = [
            entry.region.id
            for entry in self._catalog.entries()
            if entry.worker_id == worker_id and entry.by_split and entry.exists and entry.region.id not in held
        ]
        return dependent_regions(part, undone)

    # ---- moves -----------------------------------------------------------------------------------------------------

    def _move(self, source_id: WorkerId, target_id: WorkerId, region_ids: Sequence[RegionId]) -> None:
        source = self._parts[source_id]
        target = self._parts[target_id]
        copied: list[Region] = []
        for region_id in region_ids:
            region = stored_region(source.engine, region_id)
            # A replica without data needs no copy. The target worker creates it later, when it starts or replays a
            # split.
            if region is not None and region.state.is_here:
                self._copy(source, target, region)
                copied.append(region)
        if frozenset(region_ids) & frozenset(self._dependent_regions(source_id)):
            self._copy_orphans(source, target)
        for region_id in region_ids:
            self._catalog.move(region_id, target_id)
        for region in copied:
            self._catalog.confirm(region.id)
        self._engine.checkpoint()
        site("rehome.decided")
        for region in copied:
            self._complete_move(source, target, region, dropped=source_id >= self._workers)
        moved = self._progress.moved + len(region_ids)
        self._progress = msgspec.structs.replace(self._progress, moved=moved)

    def _copy(self, source: Part, target: Part, region: Region) -> None:
        """Make a complete and durable copy of a replica. The copy is not active yet."""
        log = begin_copy(target.engine, target.wal, region)
        records = 0
        size_bytes = 0
        sizes = SizeMap(target.engine)
        with source.engine.checking_scans():
            for family, key, value in replica_records(source.engine, region):
                target.engine.put(family, key, value)
                records = records + 1
                size_bytes = size_bytes + len(key) + len(value)
                if target.engine.dirty_bytes() >= self._checkpoint_bytes:
                    sizes.cut_large(Budget(sys.maxsize))
                    target.engine.checkpoint()
        site("rehome.copied")
        copy_log(RaftLog(source.wal, region.id), log)
        target.wal.flush()
        target.wal.sync()
        site("rehome.logged")
        applied, term = stored_applied(source.engine, region.id)
        write_move_record(target.engine, region.id, MoveRecord(region.start, region.end, region, applied, term))
        target.engine.checkpoint()
        site("rehome.complete")
        progress = self._progress
        self._progress = msgspec.structs.replace(
            progress, records=progress.records + records, bytes=progress.bytes + size_bytes
        )

    def _copy_orphans(self, source: Part, target: Part) -> None:
        """Copy the logs of new regions whose creation a crash has undone. These logs must be on the same worker as the
        parent's log, because replaying the parent's split creates the regions again."""
        orphans = orphan_logs(source)
        for region_id in orphans:
            delete_log(target.wal, region_id)
            copy_log(RaftLog(source.wal, region_id), RaftLog(target.wal, region_id))
        if orphans:
            target.wal.flush()
            target.wal.sync()

    def _complete_move(self, source: Part, target: Part, region: Region, *, dropped: bool) -> None:
        """Activate the copy after the decision has become durable, and delete the source's data. If `dropped` is True,
        the deletion is skipped, because the source's whole directory is removed later."""
        applied, term = stored_applied(source.engine, region.id)
        activate_copy(target.engine, region.id, MoveRecord(region.start, region.end, region, applied, term))
        if dropped:
            return
        retire_replica(source.engine, source.wal, region)
        source.wal.flush()
        source.wal.sync()
        site("rehome.left")
        delete_range(source.engine, region.id, MoveRecord(region.start, region.end), self._checkpoint_bytes)


def replica_records(reader: Reader, region: Region) -> Iterator[tuple[ColumnFamily, bytes, bytes]]:
    """All records of a replica, except for its description and applied index."""
    low, high = keys.encode_bounds(region.start, region.end)
    for family in FAMILIES:
        for key, value in reader.scan(family, low, high):
            yield family, key, value
    for key, value in reader.scan(ColumnFamily.META, *keys.region_records_bounds(region.id)):
        yield ColumnFamily.META, key, value


def orphan_logs(part: Part) -> list[RegionId]:
    """Logs without a region in the engine: a crash has undone the creation of these regions by a split."""
    known = {region.id for region in stored_regions(part.engine)}
    return [id for id in sorted(part.wal.groups) if id not in known and not is_log_empty(part.wal, id)]


def dependent_regions(part: Part, undone: Sequence[RegionId] = ()) -> list[RegionId]:
    """Regions of a worker that depend on each other, or on logs without a region.

    `undone` lists new regions that the catalog knows, but whose creation a crash has undone.
    """
    regions = [region for region in stored_regions(part.engine) if region.state.is_here]
    orphans = orphan_logs(part)
    pending = {region.id: _pending(RaftLog(part.wal, region.id), part.engine) for region in regions}
    splitting = [id for id, commands in pending.items() if any(commands)]
    merging = any(not all(commands) for commands in pending.values())
    dependent = bool(orphans or undone)
    if merging or any(region.state not in SIMPLE for region in regions) or (dependent and not splitting):
        return [*(region.id for region in regions), *undone]
    return [*splitting, *undone] if dependent else []


def _pending(log: RaftLog, reader: Reader) -> list[bool]:
    """For each entry that is not applied yet and splits or merges regions, whether it is a split."""
    found: list[bool] = []
    applied, _term = stored_applied(reader, log.region_id)
    index = LogIndex(max(applied + 1, log.first_index()))
    end = LogIndex(log.last_index() + 1)
    while index < end:
        entries = log.entries(index, end, LOG_BYTES)
        found += [_is_split(entry) for entry in entries if _is_admin(entry)]
        index = LogIndex(index + len(entries))
    return found


def _is_admin(entry: Entry) -> bool:
    with suppress(EntryError):  # not a valid command, so all replicas refuse it
        return entry.type is EntryType.NORMAL and bool(entry.data) and decode_origin(entry.data).marker == ADMIN
    return False


def _is_split(entry: Entry) -> bool:
    with suppress(msgspec.DecodeError):
        decode_split(entry.data[ORIGIN_BYTES:])
        return True
    return False
