"""`python -m nokv.manifest.moves.rehoming_main --config FILE`: moves the replicas of a stopped node to other workers.

If the number of workers has changed, the supervisor runs this process before all others. The process prints its
progress as lines of JSON; the last line has the totals. If the process is killed, the next run continues the work.
"""

import argparse
import logging
import shutil
import sys
import time
from pathlib import Path
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.events import disks
from nokv.events.writer import log_event
from nokv.manifest.identity import IdentityError, StoreIdentity, read_identity, verify
from nokv.manifest.moves.placement import Progress
from nokv.manifest.moves.rehoming import Rehoming
from nokv.mvcc.scan_index.range_index import index_of
from nokv.proto.ids import ClusterId, StoreId, WorkerId
from nokv.runtime import exit_codes, process
from nokv.runtime.fault_sites import site
from nokv.storage.datadir import GONE, DataDirRefusedError, DirectoryKind, read_condition, worker_directory
from nokv.storage.disk import raise_os_error, sync_directory
from nokv.storage.engine import CorruptionError, OtherVersionError, StorageError
from nokv.system.paths import matching
from nokv.workers.process_setup import Opened, open_part
from nokv.workers.state.garbage_map import garbage_map_of

PRINT_INTERVAL_S: Final = 0.5
"""Shortest time between two lines about the progress."""

log = logging.getLogger("nokv.rehome")


def main() -> int:
    """Move everything that must move. Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m nokv.manifest.moves.rehoming_main")
    parser.add_argument("--config", required=True, help="effective configuration, JSON")
    arguments = parser.parse_args()
    try:
        config = process.start("nokv: moving regions", arguments.config)
        print_progress(run(config))
    except process.ProcessRefused as refused:
        print(f"nokv manifest: {refused}", file=sys.stderr)
        return refused.exit_code
    except (DataDirRefusedError, IdentityError, CorruptionError, OtherVersionError) as error:
        log_event(log, disks.DATA_REFUSED, cause=error)
        return exit_codes.EXIT_DATA_DIR
    except StorageError as error:
        log_event(log, disks.DISK_FAILED, cause=error)
        return exit_codes.EXIT_UNEXPECTED
    return exit_codes.EXIT_FINE


def run(config: NodeConfig) -> Progress:
    """Open the data, move the replicas, and delete the directories of removed workers.

    Raises:
        DataDirRefusedError, IdentityError, CorruptionError: a data directory is not valid.
        StorageError: the disk failed.
    """
    workers = config.node.workers
    manifest = open_part(config, "manifest", DirectoryKind.MANIFEST)
    identity = read_identity(manifest.engine)
    progress = Progress()
    if identity is not None:
        verify(identity, store_id=StoreId(config.node.store_id), cluster_id=ClusterId(0), workers=identity.workers)
        parts = _Parts(config, identity)
        progress = Rehoming(
            manifest.engine,
            parts.open,
            store_id=identity.store_id,
            workers=workers,
            checkpoint_bytes=config.storage.checkpoint_bytes,
            note=ProgressPrinter(),
        ).run()
        parts.close()
    manifest.engine.close()
    manifest.wal.close()
    manifest.directory.close()
    remove_directories(Path(config.node.data_dir), workers)
    return progress


class _Parts:
    """The data directories of the workers."""

    def __init__(self, config: NodeConfig, identity: StoreIdentity) -> None:
        self._config: Final = config
        self._identity: Final = identity
        self._opened: list[Opened] = []

    def open(self, worker_id: WorkerId) -> Opened:
        """Open the directory of a worker, or create it if the worker is new."""
        is_new = worker_id >= self._identity.workers
        opened = open_part(self._config, worker_directory(worker_id), DirectoryKind.WORKER, make=is_new)
        opened.directory.claim(self._identity.cluster_id, self._identity.store_id)
        opened.engine.set_guarded(guarded=bool(read_condition(opened.directory.path).finding))
        # Open the garbage map (with the sizes) and the range index before the first write, so that the moves update
        # them.
        garbage_map_of(opened.engine)
        index_of(opened.engine)
        self._opened.append(opened)
        return opened

    def close(self) -> None:
        """Close all directories, so that the workers can open them."""
        for opened in self._opened:
            opened.engine.close()
            opened.wal.close()
            opened.directory.close()


def remove_directories(data_dir: Path, workers: int) -> None:
    """Delete the directories of workers that do not exist any more. Raises StorageError.

    A directory that is deleted only in part would be refused by a later start, so each directory is renamed before it
    is deleted. Renamed directories that an earlier start has left behind are deleted first, because one of them may
    occupy the name that is needed now.
    """
    try:
        _remove_remains(data_dir)
        for path in matching(data_dir, "worker-*"):
            number = path.name.removeprefix("worker-")
            if number.isdigit() and int(number) >= workers:
                path.rename(path.with_name(path.name + GONE))
        sync_directory(data_dir)
        site("rehome.renamed")
        _remove_remains(data_dir)
    except OSError as error:
        raise_os_error(error, f"removing workers from {data_dir}")


def _remove_remains(data_dir: Path) -> None:
    for path in matching(data_dir, f"worker-*{GONE}"):
        shutil.rmtree(path)


def print_progress(progress: Progress) -> None:
    """Print one line of JSON for the supervisor."""
    sys.stdout.write(msgspec.json.encode(progress).decode() + "\n")
    sys.stdout.flush()


class ProgressPrinter:
    """Prints the progress, but not for every region."""

    def __init__(self) -> None:
        self._next_s = time.monotonic() + PRINT_INTERVAL_S

    def __call__(self, progress: Progress) -> None:
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + PRINT_INTERVAL_S
            print_progress(progress)


if __name__ == "__main__":
    sys.exit(main())
