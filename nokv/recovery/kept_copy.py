"""Copies a data directory before a recovery rewrites it. A rewrite deletes the replicas that were not chosen, so a
wrong plan could destroy the only replica of a key. Only the operator removes a copy.

- A copy is a complete data directory: a node, a backup and another recovery can use it.
- A copy gets its final name only when it is durable. An interrupted copy is replaced.
"""

import errno
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from nokv.proto.ids import StoreId, Ts
from nokv.recovery.plan import RecoveryRefusedError
from nokv.storage.disk import raise_os_error, sync_directory
from nokv.system import files
from nokv.system.paths import exists, is_directory, is_file

PREFIX: Final = "before-recovery-"
CHUNK_BYTES: Final = 1 << 20
SPARE_BYTES: Final = 32 << 20
"""Space that a copy leaves free, so that the rewrite can write its checkpoints."""


def copy_path(parent: Path, store_id: StoreId, origin: Ts) -> Path:
    """The path for the copy of a store's directory. `origin`, the first timestamp after the recovery, identifies the
    recovery."""
    return parent / f"{PREFIX}{origin}-store-{store_id}"


def keep_copy(data_dir: Path, target: Path) -> None:
    """Copy a locked data directory without its earlier copies, unless the target exists.

    Raises:
        RecoveryRefusedError: the disk has too little space.
        StorageError: the disk failed.
    """
    # The name of an unfinished copy has no timestamp, so that the next attempt finds and removes the copy even if that
    # attempt has another plan.
    unfinished = target.with_name(f"{PREFIX}unfinished-store-{target.name.rpartition('-')[2]}")
    try:
        if not exists(target):
            shutil.rmtree(unfinished, ignore_errors=True)
            _check_space(data_dir, target.parent)
            _copy_tree(data_dir, unfinished)
            unfinished.rename(target)
    except OSError as error:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise_os_error(error, f"copying {data_dir} to {target}")
    sync_directory(target.parent)


def _entries(directory: Path) -> list[Path]:
    """The entries to copy. Links are followed, because the directory of a worker may be on another disk."""
    entries = (one for one in sorted(directory.iterdir()) if is_directory(one) or is_file(one))
    return [one for one in entries if not one.name.startswith(PREFIX) and one.name not in files.SYSTEM_ENTRIES]


def _used_bytes(path: Path) -> int:
    return sum(map(_used_bytes, _entries(path))) if is_directory(path) else path.stat().st_blocks * 512


def _check_space(data_dir: Path, parent: Path) -> None:
    needed = _used_bytes(data_dir) + SPARE_BYTES
    free = shutil.disk_usage(parent).free
    if needed > free:
        raise RecoveryRefusedError(
            f"a copy of {data_dir} needs {needed >> 20:,} MiB, and {parent} has {free >> 20:,} MiB free: name a "
            "directory on another disk with --keep-in, or pass --no-keep if you have a copy"
        )


def _copy_tree(source: Path, target: Path) -> None:
    target.mkdir(mode=0o700)
    for entry in _entries(source):
        if is_directory(entry):
            _copy_tree(entry, target / entry.name)
        else:
            _copy_file(entry, target / entry.name)
    sync_directory(target)


def _copy_file(source: Path, target: Path) -> None:
    """Copy a file durably. Holes stay holes: the file of a database can be far longer than its data."""
    with source.open("rb", buffering=0) as reader, target.open("wb") as writer:
        for start, end in _data_ranges(reader):
            writer.seek(start)
            for offset in range(start, end, CHUNK_BYTES):
                writer.write(os.pread(reader.fileno(), min(CHUNK_BYTES, end - offset), offset))
        writer.truncate(source.stat().st_size)
        writer.flush()
        shutil.copystat(source, target)
        files.sync_file(writer.fileno())


def _data_ranges(file: BinaryIO) -> Iterator[tuple[int, int]]:
    end = 0
    while True:
        try:
            start = file.seek(end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        end = file.seek(start, os.SEEK_HOLE)
        yield start, end
