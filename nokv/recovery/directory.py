"""Opens the data directory of a stopped node: for reading, with all changes in memory, or for a rewrite.

Both modes hold the locks of the directory, so the node cannot start meanwhile. Reading makes only one change to the
files, which every start makes too: it undoes a commit of a database that a crash has left unsynced.
"""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from nokv.config import NodeConfig, NodeSection
from nokv.manifest.catalog import read_entries
from nokv.manifest.group_zero.clock_mark import window_age_ms
from nokv.manifest.identity import StoreIdentity, read_identity
from nokv.mvcc.scan_index.range_index import index_of
from nokv.proto.ids import WorkerId
from nokv.proto.stores import StoreStart
from nokv.recovery.plan import RecoveryRefusedError
from nokv.recovery.replay import StoppedStore
from nokv.recovery.rewrite import Progress, Step, read_progress
from nokv.recovery.survey import NodeFacts, Survey, survey_store
from nokv.storage import datadir
from nokv.storage.datadir import MANIFEST_PART, DataDir, DirectoryKind, MissingDataError, worker_directory
from nokv.storage.disk import OverlayDisk
from nokv.storage.engine import COUNTED_FAMILIES, ColumnFamily, Engine
from nokv.storage.lmdb_engine.file_format import DATA_FILE, restore_head
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.storage.overlay_engine import OverlayEngine
from nokv.storage.wal.log import Wal
from nokv.system import clocks
from nokv.workers.process_setup import open_part
from nokv.workers.state.garbage_map import garbage_map_of


class OpenPart(Struct, frozen=True):
    """The database and the log of a process."""

    engine: Engine
    wal: Wal


class StoppedNode(Struct, frozen=True):
    """An opened data directory. If a recovery is unfinished, `identity` is the identity from before that recovery."""

    path: Path
    store: StoppedStore
    identity: StoreIdentity
    start: StoreStart
    progress: Progress | None


@contextmanager
def read_node(path: Path, *, untouched: bool = False) -> Iterator[StoppedNode]:
    """Open a directory without changing its data. If `untouched` is set, not even an unsynced commit is undone in the
    files.

    Raises:
        DataDirRefusedError, IdentityError: the directory is in use, incomplete, or not that of a store.
        StorageError: the disk failed, or data is damaged.
    """
    with ExitStack() as stack:

        def overlay(name: str, holds: DirectoryKind) -> OpenPart:
            part = path / name
            lock_part(stack, part, holds)
            if lacks := datadir.missing_files(part, read_only=untouched):
                raise MissingDataError(part, lacks)
            if not untouched:
                restore_head(part / "lmdb", part / "lmdb" / DATA_FILE)
            reader = stack.enter_context(LmdbReader(part / "lmdb", check=(ColumnFamily.LOCK, *COUNTED_FAMILIES)))
            return OpenPart(OverlayEngine(reader), Wal(OverlayDisk(part / "wal")))

        lock_part(stack, path, DirectoryKind.NODE)
        manifest = overlay(MANIFEST_PART, DirectoryKind.MANIFEST)
        identity, progress = read_node_identity(path, manifest.engine)
        worker_ids = worker_ids_of(path, manifest.engine, identity)
        workers = {id_: overlay(worker_directory(id_), DirectoryKind.WORKER) for id_ in worker_ids}
        yield StoppedNode(path, _store(path, manifest, workers), identity, datadir.read_start(path), progress)


@contextmanager
def write_node(path: Path) -> Iterator[StoppedNode]:
    """Open a directory for a rewrite. Raises as `read_node`, and RecoveryRefusedError if another user owns the
    directory."""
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
        identity, progress = read_node_identity(path, manifest.engine)
        worker_ids = worker_ids_of(path, manifest.engine, identity)
        workers = {id_: opened(worker_directory(id_), DirectoryKind.WORKER) for id_ in worker_ids}
        for worker in workers.values():
            # Attach the garbage map and the range index, so that the rewrite keeps them and the sizes up to date.
            garbage_map_of(worker.engine)
            index_of(worker.engine)
        yield StoppedNode(path, _store(path, manifest, workers), identity, datadir.read_start(path), progress)


def survey_node(node: StoppedNode) -> Survey:
    """The survey of a node from `read_node`. Its databases then have the result of the replay.

    Raises:
        RecoveryRefusedError: a recovery of the node was interrupted.
        StorageError: the disk failed, or data is damaged.
    """
    facts, former_nonce = node_facts(node)
    return with_idle_time(survey_store(node.store, node.identity, facts, former_nonce), node)


def node_facts(node: StoppedNode) -> tuple[NodeFacts, bytes]:
    """The facts of a node, and its nonce before its last recovery. Raises RecoveryRefusedError if that recovery was
    interrupted."""
    if node.progress is not None and node.progress.step is not Step.DONE:
        raise RecoveryRefusedError(
            f"the recovery of {node.path} was interrupted: finish it with nokv-node recover --data-dir DIR --yes"
        )
    stamp = datadir.inspect(node.path, DirectoryKind.NODE)
    assert stamp is not None
    former_nonce = b"" if node.progress is None else node.progress.identity.nonce
    return NodeFacts(node.start, stamp.format, clocks.wall_ms(), 0), former_nonce


def with_idle_time(survey: Survey, node: StoppedNode) -> Survey:
    """The survey with `NodeFacts.control_idle_ms`, which is known only after the replay of group 0."""
    if survey.control is None:
        return survey
    idle_ms = window_age_ms(node.store.manifest.engine, survey.control.tso_ahead, survey.facts.wall_ms)
    return replace(survey, facts=replace(survey.facts, control_idle_ms=idle_ms))


def _store(path: Path, manifest: OpenPart, workers: Mapping[WorkerId, OpenPart]) -> StoppedStore:
    abandoned = {id_: datadir.read_condition(path / worker_directory(id_)).abandoned for id_ in workers}
    return StoppedStore(manifest, workers, abandoned=abandoned)


def lock_part(stack: ExitStack, path: Path, holds: DirectoryKind) -> None:
    """Hold the lock of a node's or a process's directory until `stack` is closed. Raises DataDirRefusedError."""
    if datadir.inspect(path, holds) is None:
        raise MissingDataError(path, f"has no data of a {holds.value}")
    # The processes of a killed node end a moment after their supervisor, so wait for the locks of their directories. Do
    # not wait for the lock of the node's own directory: if that lock is held, the supervisor still runs.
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


def read_node_identity(path: Path, manifest: Engine) -> tuple[StoreIdentity, Progress | None]:
    """The identity of a node, and the progress of its last recovery. Raises MissingDataError and IdentityError."""
    progress = read_progress(manifest)
    is_unfinished = progress is not None and progress.step is not Step.DONE
    identity = progress.identity if progress is not None and is_unfinished else read_identity(manifest)
    if identity is None:
        raise MissingDataError(path, "has no data, because its node has never completed a start")
    return identity, progress


def worker_ids_of(path: Path, manifest: Engine, identity: StoreIdentity) -> list[WorkerId]:
    """The workers that must have data, and the workers whose directories remain from an interrupted change of the
    number of workers."""
    placed = [entry.worker_id for entry in read_entries(manifest) if entry.exists]
    found = {WorkerId(index) for index in (*range(identity.workers), *placed)}
    for part in datadir.worker_parts(path):
        number = part.name.removeprefix("worker-")
        if not number.isdigit() or int(number) in found:
            continue
        if (stamp := datadir.inspect(part, DirectoryKind.WORKER)) and stamp.cluster_id:
            found.add(WorkerId(int(number)))
    return sorted(found)
