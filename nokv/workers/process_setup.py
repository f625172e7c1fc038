"""Opens the files of a worker or manifest process: its part of the data directory and its status file.

Workers and manifests use the same settings for their directory, log and engine.
"""

import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import Struct

from nokv.config import NodeConfig
from nokv.events import disks, processes
from nokv.events.writer import log_event, recent_events
from nokv.status.process_status import ProcessMetrics, ProcessStatus
from nokv.status.status_file import StatusFileError, StatusFileWriter
from nokv.storage.datadir import (
    ENDING_S,
    DataDir,
    DirectoryKind,
    MissingDataError,
    absent_files,
    missing_files,
    read_condition,
)
from nokv.storage.disk import RealDisk
from nokv.storage.engine import StorageError
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.wal.log import Wal
from nokv.storage.wal.segments import segment_name
from nokv.system.clocks import boot_ms, wall_ms
from nokv.system.paths import is_missing
from nokv.workers.base.meter import Meter

storage_log: Final = logging.getLogger("nokv.storage")
status_log: Final = logging.getLogger("nokv.status")

MANIFEST_RESERVE_BYTES: Final = 1 << 20
"""Space that the manifest's log allocates in advance.

Scans and snapshots need timestamps even if the disk is completely full, and the oracle logs about 0.5 MiB per hour to
issue timestamps.
"""


class Opened(Struct):
    """The files that a process has open."""

    directory: DataDir
    disk: RealDisk
    wal: Wal
    engine: LmdbEngine

    def free_bytes(self) -> int:
        """Bytes that the file system has left for this process.

        Raises:
            StorageError: the directory or one of its files was removed. Further writes would be lost when this process
                ends, so the process must not acknowledge them.
        """
        displaced = self.directory.displaced()
        if displaced:
            raise StorageError(displaced)
        for path in (self.directory.path / "lmdb" / DATA_FILE, self.disk.path / segment_name(self.wal.file_segment)):
            if is_missing(path):
                raise StorageError(f"{path} was deleted")
        return self.disk.free_bytes()


def open_part(config: NodeConfig, name: str, holds: DirectoryKind, *, make: bool = False) -> Opened:
    """Open the part `name` of the node's data directory.

    A missing part is created only with `make`: a restarted process must not begin with an empty directory in place of
    its data.

    Raises:
        DataDirRefusedError: the part is missing, incomplete, locked, of another format, or belongs to another node.
            Nothing was changed.
        CorruptionError: the log has a damaged record before its end, or the engine is damaged.
        StorageError: the file system failed.
    """
    storage = config.storage
    directory = DataDir.open(Path(config.node.data_dir) / name, holds, wait_s=ENDING_S, make=make)
    # For a worker that can be repaired, check only that the files exist. If a file is damaged, opening the engine
    # raises CorruptionError, and that error begins the repair.
    is_repairable = holds is DirectoryKind.WORKER and not read_condition(directory.path).is_replacing
    find_fault = absent_files if is_repairable else missing_files
    if directory.stamp.cluster_id and (lacks := find_fault(directory.path)):
        raise MissingDataError(directory.path, lacks)
    engine = LmdbEngine(
        directory.part("lmdb"),
        map_bytes_initial=storage.map_bytes_initial,
        map_bytes_step=storage.map_bytes_step,
        preallocate_bytes=storage.preallocate_bytes,
        readers_max=storage.readers_max,
    )
    disk = RealDisk(
        directory.part("wal"), reserve_bytes=MANIFEST_RESERVE_BYTES if holds is DirectoryKind.MANIFEST else 0
    )
    wal = Wal(disk, segment_bytes=storage.segment_bytes, cache_bytes=storage.entry_cache_bytes)
    if wal.cut_bytes:
        log_event(storage_log, disks.LOG_TAIL_REMOVED, path=disk.path, bytes=wal.cut_bytes)
    return Opened(directory, disk, wal, engine)


def publisher(
    config: NodeConfig,
    name: str,
    meter: Meter,
    report: Callable[[], ProcessMetrics],
    *,
    serves: Callable[[], bool] = lambda: True,
) -> Callable[[], None] | None:
    """Return the function that writes the status file, which the loop calls once a second.

    If the status file cannot be created, the result is None, the error is logged, and the process works as usual. The
    function writes nothing until `serves` returns True: opening the replicas can take a minute, and a process that
    stops updating its file is considered hanging (nokv.node.supervision.service_manager).
    """
    try:
        writer = StatusFileWriter(config.node.run_dir, name)
    except StatusFileError as error:
        log_event(status_log, processes.STATUS_FILE_FAILED, cause=error)
        return None
    pid = os.getpid()

    def publish() -> None:
        if not serves():
            return
        own = meter.cpu_us_total, meter.rss_bytes, meter.loop_busy_us_total
        status = ProcessStatus(
            pid, boot_ms(), wall_ms(), *own, report(), meter.dials, meter.other_values(), recent_events()
        )
        writer.write(status)

    return publish
