"""Reads the LMDB environment of a stopped node, for tools. The engine itself cannot be used for this: it begins a write
transaction, grows the file and clears reader slots. A tool must change nothing, and may have no write permission.

- The environment is opened read-only and without locks. So the caller must hold the data directory's lock
  (nokv.storage.datadir), which ensures that no process writes to it.
- Values with a wrong checksum raise CorruptionError, as in the engine.
- A reader sees the state with which the node would start. A commit that is not known to be synced may lack pages, and
  nothing on the disk tells whether it does. If the file has such a commit, the reader opens a temporary copy without
  that commit.

`reader_table` also works for a running environment, through LMDB's own lock file.
"""

import errno
import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import lmdb

from nokv.storage.disk import free_bytes, raise_os_error
from nokv.storage.engine import ColumnFamily, StorageError, UnfinishedError
from nokv.storage.lmdb_engine.file_format import DATA_FILE, check_at_rest, check_file, database_name, head_to_restore
from nokv.storage.lmdb_engine.read_ahead import ReadAhead
from nokv.storage.lmdb_engine.reads import LmdbReads, translate
from nokv.system import files

_SLOT: Final = re.compile(r"^\s*(\d+)\s+[0-9a-f]+\s+(-|\d+)\s*$")


class MapUse(NamedTuple):
    """Sizes of an environment in bytes: its map as last set, its used pages, and its file."""

    map_bytes: int
    used_bytes: int
    file_bytes: int


class ReaderSlot(NamedTuple):
    """One slot of an environment's reader table.

    `behind` counts the checkpoints since the reader took its snapshot, and is -1 if the reader has no snapshot.
    """

    pid: int
    behind: int


class LmdbReader(LmdbReads):
    """A snapshot of an environment to which no process writes. Close it, or use it as a context manager.

    Args:
        path: the environment's directory.
        check: column families whose pages are checked first, so that reading them cannot crash the process.
            `warnings` has the findings that prove no damage.

    Raises:
        StorageError: the environment does not exist, cannot be opened, or lacks a column family.
        CorruptionError: its structure is damaged.
        UnfinishedError: its newest commit must be undone, and no temporary copy can be made.
    """

    __slots__ = ("_env", "_file_bytes", "_resources", "warnings")

    def __init__(self, path: str | os.PathLike[str], *, check: Sequence[ColumnFamily] = ()) -> None:
        super().__init__((), ReadAhead())
        where = Path(path)
        data_file = where / DATA_FILE
        head = head_to_restore(where, data_file)
        used_bytes = check_file(data_file, head)
        with ExitStack() as stack:
            try:
                self._file_bytes = data_file.stat().st_size
                if head:
                    data_file = stack.enter_context(_copy_with_head(data_file, head, used_bytes))
                self.warnings = check_at_rest(where / DATA_FILE, check, source=data_file) if check else []
                self._env: Any = lmdb.open(
                    os.fsencode(data_file),
                    max_dbs=len(ColumnFamily),
                    subdir=False,
                    readonly=True,
                    create=False,
                    lock=False,
                    map_size=0,
                )
                stack.callback(self._env.close)
                self._dbs = tuple(self._env.open_db(database_name(cf), create=False) for cf in ColumnFamily)
                self._use(self._env.begin(write=False, buffers=False))
            except OSError as error:
                raise_os_error(error, f"opening {where}")
            except lmdb.NotFoundError as error:
                raise StorageError(f"{where} has no column families: the database was never used") from error
            except lmdb.Error as error:
                raise translate(error, f"opening {where}") from error
            self._resources = stack.pop_all()

    def __enter__(self) -> LmdbReader:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def map_use(self) -> MapUse:
        """The use of the map when the environment was last written."""
        info = self._env.info()
        page_bytes = int(self._env.stat()["psize"])
        used = (int(info["last_pgno"]) + 1) * page_bytes
        return MapUse(int(info["map_size"]), used, self._file_bytes)

    def close(self) -> None:
        """Release the reader; idempotent."""
        txn = self._take(AssertionError("the reader is closed"))
        if hasattr(txn, "abort"):
            txn.abort()
            self._resources.close()


@contextmanager
def _copy_with_head(data_file: Path, head: bytes, used_bytes: int) -> Iterator[Path]:
    """Copy the used pages of a file, with `head` in place of its meta pages, and yield the path of the copy.

    Raises:
        UnfinishedError: the copy cannot be made.
    """
    with ExitStack() as stack:
        try:
            directory = Path(tempfile.gettempdir())
            if free_bytes(directory) < used_bytes:  # do not fill a disk that others use
                raise OSError(errno.ENOSPC, f"{directory} does not have {used_bytes:,} free bytes")
            copy, path = stack.enter_context(files.scratch_file(directory))
            copy.write(head)
            copy.flush()
            with open(data_file, "rb") as source:
                at = len(head)
                while at < used_bytes and (
                    sent := files.send_file(copy.fileno(), source.fileno(), at, used_bytes - at)
                ):
                    at += sent
        except OSError as error:
            raise UnfinishedError(
                f"{data_file}: a crash has interrupted a commit, and a temporary copy without it cannot be made "
                f"({error.strerror}): set TMPDIR to a directory with enough space, or start the node, which rolls the "
                "commit back"
            ) from error
        yield path


def reader_table(path: str | os.PathLike[str]) -> list[ReaderSlot]:
    """The reader slots of an environment, which may be in use. This function takes no slot.

    Raises:
        StorageError: the environment cannot be opened.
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
