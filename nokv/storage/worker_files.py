"""Puts the damaged files of a worker aside, and gives the worker an empty log and database. The worker's directory
stays in its place, because it may be a mount point.

- The file CONDITION (datadir.py) records the beginning and the end of a replacement. After a crash in between, all
  steps are repeated.
- `damaged/` has only the files of the last replacement, and is deleted when the disk runs short of space.
"""

import os
import shutil
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nokv.runtime.fault_sites import site
from nokv.storage.datadir import Condition, read_condition, write_condition
from nokv.storage.disk import Disk, RealDisk, raise_os_error, sync_directory
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.lmdb_engine.file_format import DATA_FILE
from nokv.storage.wal.segments import encode_header, segment_name
from nokv.system.paths import exists, is_file, matching

ASIDE: Final = "damaged"
GIVEN_UP: Final = "its files were given up on a full disk"
"""The finding for files that are replaced although they were intact."""
HEAD_BYTES: Final = 8192
"""`discard_files` cuts the data file to this size, so that it is recognised as truncated.

An empty file would count as missing.
"""
RECORDS_PER_LOG: Final = 1 << 44
"""A log that replaces another log numbers its records from the next multiple of this value. A log needs 5 years to
write this many records, at 100,000 per second. Positions must not fall, because other stores would conclude from a
shorter log that the disk was rolled back.
"""


def discard_files(part: Path) -> None:
    """Like `replace_files`, but keeps nothing, and needs no free space. After a crash the files count as damaged, and
    their repair completes the work."""
    condition = replace(read_condition(part), finding=GIVEN_UP)
    try:
        os.truncate(part / "lmdb" / DATA_FILE, HEAD_BYTES)  # makes space for the CONDITION file
    except OSError as error:
        raise_os_error(error, f"deleting the files of {part}")
    site("repair.truncated")
    write_condition(part, condition)
    replace_files(part, keeps_old=False)


def replace_files(part: Path, *, keeps_old: bool = True, wall_ms: int = 0) -> None:
    """Replace the files of a worker, or complete an interrupted replacement. `wall_ms` is recorded as the time of the
    repair if the files were damaged.

    REQUIRES: no Raft group relies on the files, and they are not open.

    Raises:
        StorageError: the file system failed.
    """
    condition = read_condition(part)
    if not condition.is_replacing:
        delete_aside(part)
        condition = replace(condition, is_replacing=True, replacements=condition.replacements + 1)
        write_condition(part, condition)
    try:
        for name in ("lmdb", "wal"):
            _put_aside(part / name, part / ASIDE / name)
    except OSError as error:
        raise_os_error(error, f"putting the files of {part} aside")
    if not keeps_old:
        delete_aside(part)
    LmdbEngine(part / "lmdb").close()
    disk = RealDisk(part / "wal")
    begin_log(disk, condition.replacements)
    disk.close()
    site("repair.created")
    repaired_ms = condition.repaired_ms if condition.finding == GIVEN_UP else wall_ms
    write_condition(part, Condition(replacements=condition.replacements, repaired_ms=repaired_ms))


def _put_aside(source: Path, target: Path) -> None:
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    for path in sorted(filter(is_file, source.iterdir())):
        site("repair.aside")
        if exists(target / path.name):
            path.unlink()  # the damaged file is already aside; an interrupted attempt has left this file
        else:
            shutil.move(path, target)
    for directory in (target, target.parent, source):
        sync_directory(directory)


def begin_log(disk: Disk, replacements: int) -> None:
    """Create an empty log, whose positions are above those of all logs that it replaces."""
    name = segment_name(1)
    disk.create(name)
    disk.append(name, encode_header(1, replacements * RECORDS_PER_LOG + 1))
    disk.sync(name)
    disk.sync_directory()


def aside_bytes(part: Path) -> int:
    """The disk space of the files that were put aside. Files that cannot be read do not count, because the worker could
    not delete them either."""
    try:
        return sum(path.stat().st_blocks * 512 for directory in matching(part / ASIDE) for path in matching(directory))
    except OSError:
        return 0


def delete_aside(part: Path) -> None:
    """Delete the files that were put aside, if there are any."""
    shutil.rmtree(part / ASIDE, ignore_errors=True)
