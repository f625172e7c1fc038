"""Reads the LMDB environment of a stopped node, for tools. The engine itself cannot be used for this: it begins a write
transaction, grows the file and clears reader slots. A tool must change nothing, and may have no write permission.

- The environment is opened read-only and without locks. So the caller must hold the data directory's lock
  (nokv.storage.datadir), which ensures that no process writes to it.
- Values with a wrong checksum raise CorruptionError, as in the engine.
- After a power failure in the middle of a commit nothing is read: the node must start first and undo the commit.

`reader_table` also works for a running environment, through LMDB's own lock file.
"""

import os
import re
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb

from nokv.storage.disk import raise_os_error
from nokv.storage.engine import ColumnFamily, StorageError, UnfinishedError
from nokv.storage.lmdb_engine.engine import DATA_FILE
from nokv.storage.lmdb_engine.file_check import check_file
from nokv.storage.lmdb_engine.head import head_to_restore
from nokv.storage.lmdb_engine.reads import LmdbReads, translate

_SLOT: Final = re.compile(r"^\s*(\d+)\s+[0-9a-f]+\s+(-|\d+)\s*$")


class MapUse(NamedTuple):
    """Sizes of an environment in bytes: its map as last set, its used pages, and its file."""

    map_bytes: int
    used_bytes: int
    file_bytes: int


class ReaderSlot(NamedTuple):
    """One slot of an environment's reader table. `behind`: checkpoints since its snapshot; -1 = it has no snapshot."""

    pid: int
    behind: int


class LmdbReader(LmdbReads):
    """A snapshot of an environment to which no process writes. Close it, or use it as a context manager.

    Raises:
        StorageError: it does not exist, cannot be opened, or lacks a column family.
        CorruptionError: its structure is damaged.
        UnfinishedError: a power failure came in the middle of a commit.
    """

    __slots__ = ("_env", "_file_bytes")

    def __init__(self, path: str | os.PathLike[str]) -> None:
        super().__init__(())
        where = Path(path)
        head = head_to_restore(where, where / DATA_FILE)
        if head and _older_than_the_machine(where / DATA_FILE):
            raise UnfinishedError(
                f"{where}: the machine went down during a commit: start the node, which rolls the commit back"
            )
        check_file(where / DATA_FILE)
        try:
            self._file_bytes = (where / DATA_FILE).stat().st_size
            self._env: Any = lmdb.open(
                os.fsencode(where),
                max_dbs=len(ColumnFamily),
                subdir=True,
                readonly=True,
                create=False,
                lock=False,
                map_size=0,
            )
        except OSError as error:
            raise_os_error(error, f"opening {where}")
        except lmdb.Error as error:
            raise translate(error, f"opening {where}") from error
        try:
            self._dbs = tuple(self._env.open_db(cf.name.lower().encode(), create=False) for cf in ColumnFamily)
            self._use(self._env.begin(write=False, buffers=False))
        except lmdb.NotFoundError as error:
            self._env.close()
            raise StorageError(f"{where} has no column families: the database was never used") from error
        except lmdb.Error as error:
            self._env.close()
            raise translate(error, f"opening {where}") from error

    def __enter__(self) -> "LmdbReader":
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def map_use(self) -> MapUse:
        """The use of the map when the environment was last written."""
        info, page_bytes = self._env.info(), int(self._env.stat()["psize"])
        used = (int(info["last_pgno"]) + 1) * page_bytes
        return MapUse(int(info["map_size"]), used, self._file_bytes)

    def close(self) -> None:
        """Release it; idempotent."""
        txn = self._take(AssertionError("the reader is closed"))
        if hasattr(txn, "abort"):
            txn.abort()
            self._env.close()


def _older_than_the_machine(path: Path) -> bool:
    """Whether a file was last written before the machine started. If it was written later, no power failure has
    happened since, so the page cache has all of its writes."""
    try:
        return path.stat().st_mtime < time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    except OSError as error:
        raise_os_error(error, f"looking at {path}")


def reader_table(path: str | os.PathLike[str]) -> list[ReaderSlot]:
    """The reader slots of an environment, which may be in use. This function takes no slot.

    Raises:
        StorageError: it cannot be opened.
    """
    check_file(Path(path) / DATA_FILE)
    try:
        env = lmdb.open(
            os.fsencode(path), max_dbs=len(ColumnFamily), subdir=True, readonly=True, create=False, lock=True
        )
    except lmdb.Error as error:
        raise translate(error, f"opening {path}") from error
    try:
        last = int(env.info()["last_txnid"])
        return parse_reader_table(env.readers(), last)
    finally:
        env.close()


def parse_reader_table(text: str, last_txn: int) -> list[ReaderSlot]:
    """The slots in LMDB's text listing, which has process, thread and transaction of each."""
    slots = []
    for line in text.splitlines():
        found = _SLOT.match(line)
        if found is not None:
            behind = -1 if found[2] == "-" else max(0, last_txn - int(found[2]))
            slots.append(ReaderSlot(int(found[1]), behind))
    return slots
