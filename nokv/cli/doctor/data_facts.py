"""Collects facts about a data directory: all data of a stopped node, and only the LMDB reader tables of a running one.

The files of LMDB and of the log are consistent only while nobody writes them. So a shared lock on the directory is held
while they are read: the node cannot start meanwhile, and a running node is noticed. Nothing in the directory is
written.
"""

import os
from itertools import pairwise
from pathlib import Path
from struct import Struct as Layout
from typing import Final

import psutil

from nokv.cli.doctor.facts import CatalogFacts, DataFacts, GroupFacts, LockFacts, PartFacts, ReadFailure, SlotFacts
from nokv.cli.doctor.record_checks import bad_records
from nokv.manifest.catalog import read_offline
from nokv.manifest.identity import UnknownFormatError
from nokv.mvcc.records import decode_lock
from nokv.proto.ids import WorkerId, physical_ms
from nokv.proto.region import Region
from nokv.storage import keys
from nokv.storage.datadir import (
    DataDirRefusedError,
    DirectoryKind,
    Stamp,
    inspect,
    lock_directory,
    read_start,
    worker_directory,
)
from nokv.storage.disk import OverlayDisk
from nokv.storage.engine import ColumnFamily, CorruptionError, Reader, StorageError, UnfinishedError
from nokv.storage.lmdb_engine.reader import LmdbReader, reader_table
from nokv.storage.wal.log import Wal
from nokv.storage.wal.segments import segment_name, segment_number
from nokv.system import clocks
from nokv.system.paths import is_missing, matching

LOCKS_MAX: Final = 1_000
"""Maximum number of locks that are returned. Further locks are only counted."""
_ALWAYS_READ: Final = (ColumnFamily.LOCK, ColumnFamily.META)
_APPLY_STATE: Final = Layout(">QQ")
_READ_ERRORS: Final = (OSError, StorageError, DataDirRefusedError, UnknownFormatError)


def data_facts(path: Path, *, deep: bool) -> DataFacts:
    """Collect the facts of one directory. With `deep`, check every page and record of every worker."""
    now_ms = clocks.wall_ms()
    stamp = None
    try:
        stamp = inspect(path, DirectoryKind.NODE)
        if stamp is None:
            return DataFacts(str(path), now_ms, error="holds no data of a node")
        with lock_directory(path) as holder:
            if holder is not None:
                return _running(path, now_ms, holder, stamp)
            return _stopped(path, now_ms, deep=deep)
    except _READ_ERRORS as error:
        owner = Stamp(0, DirectoryKind.NODE) if stamp is None else stamp
        return DataFacts(
            str(path),
            now_ms,
            error=str(error),
            read_failure=_failure_of(error),
            cluster_id=owner.cluster_id,
            store_id=owner.store_id,
        )


def _failure_of(error: Exception) -> ReadFailure:
    if isinstance(error, UnfinishedError):
        return ReadFailure.UNFINISHED
    return ReadFailure.DAMAGE if isinstance(error, CorruptionError) else ReadFailure.OTHER


# ---- a running node -------------------------------------------------------------------------------------------------


def _running(path: Path, now_ms: int, holder: int, stamp: Stamp) -> DataFacts:
    """The facts that can be read while the node runs: the names of the directories, and the readers of the LMDB
    environments."""
    names = ["manifest", *(entry.name for entry in matching(path, "worker-*"))]
    own = _process_ids(holder)
    parts = tuple(
        PartFacts(name, exists=True, slots=_slots(path / name / "lmdb", own))
        for name in names
        if not is_missing(path / name)
    )
    return DataFacts(
        str(path),
        now_ms,
        running=True,
        running_pid=holder,
        cluster_id=stamp.cluster_id,
        store_id=stamp.store_id,
        parts=parts,
    )


def _process_ids(pid: int) -> set[int]:
    try:
        process = psutil.Process(pid)
        return {pid, *(child.pid for child in process.children(recursive=True))}
    except psutil.Error, ValueError:
        return {pid}


def _slots(path: Path, own: set[int]) -> tuple[SlotFacts, ...]:
    try:
        slots = reader_table(path)
    except StorageError:
        return ()
    return tuple(
        SlotFacts(slot.pid, slot.behind, psutil.pid_exists(slot.pid), slot.pid in own)
        for slot in slots
        if slot.pid != os.getpid()
    )


# ---- a stopped node -------------------------------------------------------------------------------------------------


def _stopped(path: Path, now_ms: int, *, deep: bool) -> DataFacts:
    read_start(path)  # raises an error if the file START is damaged, which would keep the node from starting
    with LmdbReader(path / "manifest" / "lmdb", check=tuple(ColumnFamily)) as reader:
        catalog = read_offline(reader)
    if catalog is None:
        return DataFacts(str(path), now_ms, error="no store was ever started here")
    regions = tuple(
        CatalogFacts(entry.region, entry.worker_id, entry.confirmed) for entry in catalog.entries
    )  # includes tombstones, because they explain missing replicas
    parts = [_part(path / "manifest", -1, [], deep=False)]
    for worker_id in map(WorkerId, range(catalog.identity.workers)):
        own = [entry.region for entry in catalog.entries if entry.worker_id == worker_id]
        parts.append(_part(path / worker_directory(worker_id), worker_id, own, deep=deep))
    return DataFacts(
        str(path),
        now_ms,
        cluster_id=catalog.identity.cluster_id,
        store_id=catalog.identity.store_id,
        workers=catalog.identity.workers,
        catalog=regions,
        elsewhere=catalog.elsewhere,
        parts=tuple(parts),
    )


def _part(place: Path, worker_id: int, regions: list[Region], *, deep: bool) -> PartFacts:
    """Collect the facts of a worker's directory, or of the manifest's directory if `worker_id` is -1."""
    name = place.name
    is_worker = worker_id >= 0
    try:
        stamp = inspect(place, DirectoryKind.WORKER if is_worker else DirectoryKind.MANIFEST)
        if stamp is None:
            return PartFacts(name, exists=False, worker_id=worker_id)
        wal, stale = open_log(place / "wal")
        with LmdbReader(place / "lmdb", check=tuple(ColumnFamily) if deep or not is_worker else _ALWAYS_READ) as reader:
            locks, more = _locks(reader, regions) if is_worker else ((), 0)
            records, bad = bad_records(reader) if deep else (0, ())
            use = reader.map_use()
            return PartFacts(
                name,
                exists=True,
                worker_id=worker_id,
                cluster_id=stamp.cluster_id,
                store_id=stamp.store_id,
                map_bytes=use.map_bytes,
                map_used_bytes=use.used_bytes,
                groups=_groups(reader, wal),
                locks=locks,
                locks_more=more,
                segments=tuple(sorted(wal.table.uses)),
                log_position=wal.position,
                stale_segments=stale,
                records=records,
                records_bad=bad,
                deep=deep,
                page_warnings=tuple(reader.warnings),
            )
    except _READ_ERRORS as error:
        return PartFacts(name, exists=True, worker_id=worker_id, error=str(error), read_failure=_failure_of(error))


def open_log(path: Path) -> tuple[Wal, tuple[str, ...]]:
    """Open a log as its worker would. Returns the log, and the names of files in `path` that are not part of the log.

    Raises:
        CorruptionError: a record that may have been acknowledged is damaged or missing.
        StorageError: the disk failed.
    """
    disk = OverlayDisk(path)
    numbers = sorted(number for number in map(segment_number, disk.names()) if number is not None)
    # The log consists of the consecutively numbered files that end with the newest file. Files below a gap in the
    # numbers are not part of the log. The oldest of the consecutive files count as part of the log even if they are
    # obsolete: the worker removes them when it opens the log.
    start = next((after for before, after in reversed(list(pairwise(numbers))) if after != before + 1), None)
    stray = [name for name in disk.names() if segment_number(name) is None]
    stray += [segment_name(number) for number in numbers if start is not None and number < start]
    for name in stray:
        disk.remove(name)
    return Wal(disk), tuple(sorted(stray))


def _groups(reader: Reader, wal: Wal) -> tuple[GroupFacts, ...]:
    applied = {}
    for key, value in reader.scan(ColumnFamily.META, *keys.prefix_bounds(keys.APPLY_STATE_PREFIX)):
        applied[int(keys.decode_region_id(key))] = _APPLY_STATE.unpack(value)[0]
    logs = {int(region_id): (group.hard_state.commit, group.last_index) for region_id, group in wal.groups.items()}
    return tuple(GroupFacts(one, applied.get(one, -1), *logs.get(one, (-1, -1))) for one in sorted({*applied, *logs}))


def _locks(reader: Reader, regions: list[Region]) -> tuple[tuple[LockFacts, ...], int]:
    found: list[LockFacts] = []
    more = 0
    for stored, value in reader.scan(ColumnFamily.LOCK, b"", b""):
        if len(found) >= LOCKS_MAX:
            more += 1
            continue
        key = keys.decode_key(stored)
        lock = decode_lock(value)
        primary_locked = _primary_locked(reader, regions, lock.primary, lock.start_ts)
        found.append(LockFacts(key, lock.primary, physical_ms(lock.start_ts), lock.ttl_ms, primary_locked))
    return tuple(found), more


def _primary_locked(reader: Reader, regions: list[Region], primary: bytes, start_ts: int) -> bool | None:
    """Whether the transaction still has its lock on the primary key; None if another worker or store has that key."""
    if not any(region.covers(primary) for region in regions):
        return None
    stored = reader.get(ColumnFamily.LOCK, keys.encode_key(primary))
    return stored is not None and decode_lock(stored).start_ts == start_ts
