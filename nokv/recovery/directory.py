"""Opens the data directory of a stopped node: for reading, with all changes in memory, or for a rewrite.

Both hold the locks of the directory, so the node cannot start meanwhile. Reading changes one thing, which every start
changes too: it undoes a commit of a database that a crash has left unsynced.
"""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec import Struct

from nokv.config import NodeConfig, NodeSection
from nokv.manifest.catalog import read_entries
from nokv.manifest.identity import StoreIdentity, read_identity
from nokv.mvcc.scan_index.range_index import index_of
from nokv.proto.ids import WorkerId
from nokv.proto.stores import StoreStart
from nokv.recovery.plan import RecoveryRefusedError
from nokv.recovery.replay import StoppedStore
from nokv.recovery.rewrite import Progress, Step, read_progress
from nokv.recovery.survey import NodeFacts, Survey, survey_store
from nokv.runtime import clocks
from nokv.storage import datadir
from nokv.storage.datadir import MANIFEST_PART, DataDir, DirectoryKind, MissingDataError, worker_directory
from nokv.storage.disk import OverlayDisk, raise_os_error
from nokv.storage.engine import Engine, UnfinishedError
from nokv.storage.lmdb_engine.engine import DATA_FILE
from nokv.storage.lmdb_engine.head import HEAD_FILE, restore_head
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.storage.overlay_engine import OverlayEngine
from nokv.storage.sizes.buckets import buckets_of
from nokv.storage.wal.log import Wal
from nokv.workers.process_setup import open_part

OLDEST_FILE_MS: Final = 1_600_000_000_000
"""No log was written before this time (2020). Some archives and images set the times of all files to 1970."""


class OpenPart(Struct, frozen=True):
    """The database and the log of a process."""

    engine: Engine
    wal: Wal


class StoppedNode(Struct, frozen=True):
    """An opened data directory. `identity` is the one before an unfinished recovery."""

    path: Path
    store: StoppedStore
    identity: StoreIdentity
    start: StoreStart
    progress: Progress | None


@contextmanager
def read_node(path: Path, *, untouched: bool = False) -> Iterator[StoppedNode]:
    """Open a directory without changing it. `untouched`: do not even undo an unsynced commit in its files.

    Raises:
        DataDirRefusedError, IdentityError: the directory is in use, incomplete, or not that of a store.
        StorageError: the disk failed, or data is damaged.
    """
    with ExitStack() as stack:

        def overlay(name: str, holds: DirectoryKind) -> OpenPart:
            part = path / name
            _lock(stack, part, holds)
            if lacks := datadir.missing_files(part, read_only=untouched):
                raise MissingDataError(part, lacks)
            if not untouched:
                restore_head(part / "lmdb", part / "lmdb" / DATA_FILE)
            reader = _reader(stack, part / "lmdb")
            return OpenPart(OverlayEngine(reader), Wal(OverlayDisk(part / "wal")))

        _lock(stack, path, DirectoryKind.NODE)
        manifest = overlay(MANIFEST_PART, DirectoryKind.MANIFEST)
        identity, progress = _identity(path, manifest.engine)
        worker_ids = _worker_ids(path, manifest.engine, identity)
        workers = {id_: overlay(worker_directory(id_), DirectoryKind.WORKER) for id_ in worker_ids}
        yield StoppedNode(path, StoppedStore(manifest, workers), identity, datadir.read_start(path), progress)


@contextmanager
def write_node(path: Path) -> Iterator[StoppedNode]:
    """Open a directory for a rewrite. Raises as `read_node`, and RecoveryRefusedError for the wrong user."""
    config = NodeConfig(node=NodeSection(data_dir=str(path)))
    with ExitStack() as stack:

        def opened(name: str, holds: DirectoryKind) -> OpenPart:
            part = open_part(config, name, holds)
            for resource in (part.directory, part.wal, part.engine):
                stack.enter_context(closing(resource))
            return OpenPart(part.engine, part.wal)

        stack.enter_context(closing(DataDir.open(path, make=False)))
        if (owner := (path / MANIFEST_PART).stat().st_uid) != os.geteuid():
            raise RecoveryRefusedError(
                f"{path} belongs to user {owner}, who could not open the new files: run the command as that user"
            )
        manifest = opened(MANIFEST_PART, DirectoryKind.MANIFEST)
        identity, progress = _identity(path, manifest.engine)
        worker_ids = _worker_ids(path, manifest.engine, identity)
        workers = {id_: opened(worker_directory(id_), DirectoryKind.WORKER) for id_ in worker_ids}
        for worker in workers.values():
            buckets_of(worker.engine)  # the sizes and the range index follow the changes
            index_of(worker.engine)
        yield StoppedNode(path, StoppedStore(manifest, workers), identity, datadir.read_start(path), progress)


def facts_of(node: StoppedNode) -> NodeFacts:
    """The facts for a survey. Raises StorageError."""
    stamp, now_ms = datadir.inspect(node.path, DirectoryKind.NODE), clocks.wall_ms()
    assert stamp is not None
    log = node.path / MANIFEST_PART / "wal"
    try:
        written_ms = max(file.stat().st_mtime_ns for file in log.iterdir()) // 1_000_000
    except OSError as error:
        raise_os_error(error, f"looking at {log}")
    idle_ms = max(0, now_ms - written_ms) if written_ms >= OLDEST_FILE_MS else 0
    return NodeFacts(node.start, stamp.format, now_ms, idle_ms)


def survey_node(node: StoppedNode) -> Survey:
    """The survey of a node from `read_node`. Its databases then have the result of the replay.

    Raises:
        RecoveryRefusedError: a recovery of the node was interrupted.
        StorageError: the disk failed, or data is damaged.
    """
    if node.progress is not None and node.progress.step is not Step.DONE:
        raise RecoveryRefusedError(
            f"the recovery of {node.path} was interrupted: finish it with nokv-node recover --data-dir DIR --yes"
        )
    return survey_store(node.store, node.identity, facts_of(node))


def _reader(stack: ExitStack, database: Path) -> LmdbReader:
    """Open a database. If a power failure has left a commit unfinished, open a temporary copy without this commit."""
    with suppress(UnfinishedError):
        return stack.enter_context(LmdbReader(database))
    copy = Path(stack.enter_context(TemporaryDirectory(prefix="nokv-database-")))
    for name in (DATA_FILE, HEAD_FILE):
        shutil.copyfile(database / name, copy / name)
    restore_head(copy, copy / DATA_FILE)
    return stack.enter_context(LmdbReader(copy))


def _lock(stack: ExitStack, path: Path, holds: DirectoryKind) -> None:
    if datadir.inspect(path, holds) is None:
        raise MissingDataError(path, f"has no data of a {holds.value}")
    # The processes of a killed node end a moment after their supervisor.
    give_up_s = time.monotonic() + (0 if holds is DirectoryKind.NODE else datadir.ENDING_S)
    while True:
        with ExitStack() as attempt:
            holder = attempt.enter_context(datadir.lock_directory(path))
            if holder is None:
                stack.push(attempt.pop_all())
                return
        if time.monotonic() >= give_up_s:
            raise datadir.DataDirLockedError(path, holder)
        time.sleep(datadir.LOCK_AGAIN_S)


def _identity(path: Path, manifest: Engine) -> tuple[StoreIdentity, Progress | None]:
    progress = read_progress(manifest)
    is_unfinished = progress is not None and progress.step is not Step.DONE
    identity = progress.identity if progress is not None and is_unfinished else read_identity(manifest)
    if identity is None:
        raise MissingDataError(path, "has no data, because its node has never completed a start")
    return identity, progress


def _worker_ids(path: Path, manifest: Engine, identity: StoreIdentity) -> list[WorkerId]:
    """The workers that must have data, and those that an interrupted change of their number has left."""
    placed = [entry.worker_id for entry in read_entries(manifest) if entry.exists]
    found = {WorkerId(index) for index in (*range(identity.workers), *placed)}
    for part in path.glob("worker-*"):
        number = part.name.removeprefix("worker-")
        if number.isdigit() and (stamp := datadir.inspect(part, DirectoryKind.WORKER)) and stamp.cluster_id:
            found.add(WorkerId(int(number)))
    return sorted(found)
