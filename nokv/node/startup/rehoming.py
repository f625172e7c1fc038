"""Moves regions between workers if the number of workers has changed since the last run, before any process starts.

A separate process does the work (nokv.manifest.moves.rehoming_main). If that process or the supervisor dies, nothing is
lost, and the next start continues.
"""

import os
import select
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec import Struct

from nokv.config import NodeConfig
from nokv.manifest.catalog import read_offline
from nokv.manifest.moves.placement import Progress, needs_rehoming
from nokv.node.supervision.children import module_command
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_INTERRUPTED, EXIT_UNEXPECTED
from nokv.runtime.process import ProcessRefused
from nokv.storage.datadir import ENDING_S, DataDir, DirectoryKind
from nokv.storage.lmdb_engine.file_format import DATA_FILE, restore_head
from nokv.storage.lmdb_engine.reader import LmdbReader
from nokv.system import clocks
from nokv.system.children import child_options
from nokv.system.paths import is_missing

POLL_S: Final = 1.0
"""Longest time without a call of `on_wait`: a service manager must hear regularly that the start makes progress."""
PIPE_BYTES: Final = 1 << 16

_progress: Final = msgspec.json.Decoder(Progress)


class Rehomed(Struct, frozen=True):
    """The result: numbers of workers before and after, and what was moved."""

    before: int
    after: int
    progress: Progress
    took_ms: int


def workers_before(config: NodeConfig, data: DataDir) -> int | None:
    """The previous number of workers if regions have to be moved, else None. The caller holds the node's lock.

    Raises:
        StorageError: the manifest's records are damaged.
        DataDirRefusedError: they belong to another store or are in use.
        UnknownFormatError: they were written by another version.
    """
    path = Path(config.node.data_dir) / "manifest" / "lmdb"
    if is_missing(path / DATA_FILE):
        return None
    _undo_unsynced(path)
    with LmdbReader(path) as reader:
        catalog = read_offline(reader)
    if catalog is None:
        return None
    workers = config.node.workers
    spare = data.has_remains() or any(worker_id >= workers for worker_id in data.workers())
    if spare or needs_rehoming(catalog.identity, catalog.entries, workers):
        return catalog.identity.workers
    return None


def _undo_unsynced(path: Path) -> None:
    """Discard changes of the manifest's database that were not synced, as the manifest itself does when it starts.
    Waits until the previous manifest process has ended."""
    owner = DataDir.open(path.parent, DirectoryKind.MANIFEST, wait_s=ENDING_S)
    try:
        restore_head(path, path / DATA_FILE)
    finally:
        owner.close()


def run(
    config: NodeConfig,
    effective: Path,
    before: int,
    log: Callable[[Progress], None],
    on_wait: Callable[[int], None],
) -> Rehomed:
    """Move the regions and report progress. `on_wait` is called about every second with the monotonic time in
    milliseconds.

    Raises:
        ProcessRefused: not all regions could be moved; the reason was logged. The moved ones stay moved.
    """
    began = time.monotonic()
    command = module_command("nokv.manifest.moves.rehoming_main", "--config", str(effective))
    with child_options(os.environ) as options:
        mover = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, process_group=0, **options)
    assert mover.stdout is not None
    last = Progress()
    try:
        with mover.stdout:
            for line in _lines(mover.stdout, on_wait):
                last = _progress.decode(line)
                log(last)
        code = mover.wait()
    except KeyboardInterrupt:
        mover.kill()
        mover.wait()
        raise ProcessRefused(
            "interrupted while regions were moved; the next start continues", EXIT_INTERRUPTED
        ) from None
    if code:
        reason = f"regions could not be moved to {config.node.workers} workers; the next start continues the move"
        if code == EXIT_DATA_DIR:
            reason += f"; damaged data cannot be moved, so after damage start with --workers {before}"
        # A negative code means that a signal has killed the process. Report EXIT_UNEXPECTED for it, so that a service
        # manager starts the node again.
        raise ProcessRefused(reason, code if code > 0 else EXIT_UNEXPECTED)
    return Rehomed(before, config.node.workers, last, int((time.monotonic() - began) * 1000))


def _lines(pipe: IO[bytes], on_wait: Callable[[int], None]) -> Iterator[bytes]:
    """The complete lines that arrive on the pipe."""
    rest = b""
    while True:
        on_wait(clocks.monotonic_ms())
        if not select.select((pipe,), (), (), POLL_S)[0]:
            continue
        data = os.read(pipe.fileno(), PIPE_BYTES)
        if not data:
            return
        *lines, rest = (rest + data).split(b"\n")
        yield from lines
