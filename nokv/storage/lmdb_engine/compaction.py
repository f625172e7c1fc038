"""Copies an engine into a new, densely packed file while the engine is in use. LMDB never returns free pages to the
file system and leaves pages up to three quarters empty, so only a new file can be smaller.

The records are copied in key order, a few at a time, from the engine's open transaction. When the engine changes a
record that is already copied, it repeats the change in the new file. So the copy needs no snapshot, which would make
the old file grow, and nothing is left to catch up with. When the copy is complete, the next checkpoint commits the copy
instead of the old file:

    1. sync the copy
    2. forget the kept head (file_format/head.py), which belongs to the old file
    3. rename the copy to data.mdb, and sync the directory       <- the commit point
    4. rename the copy's lock file, and keep the copy's head

- Until the commit point, the old file has the previous checkpoint, and the next start deletes the copy.
- A failure before step 1 concerns only the copy. The error is recorded in `failure`, and nothing is raised.
- Values are copied with their checksums, so damage stays detectable.
- The new file is an ordinary LMDB file. Its transactions have new numbers.
"""

import os
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from itertools import count
from pathlib import Path
from stat import S_IMODE, S_ISLNK
from threading import Event
from time import monotonic
from typing import Any, Final

import lmdb

from nokv.runtime.fault_sites import site
from nokv.storage.disk import free_bytes, raise_os_error, sync_directory
from nokv.storage.engine import ColumnFamily, OutOfSpaceError, StorageError
from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.lock_file import LOCK_FILE, own_lock_file
from nokv.storage.lmdb_engine.page_bound import PageBound, bound_of
from nokv.system import files
from nokv.system.paths import matching

MIB: Final = 1 << 20
COPY_PREFIX: Final = "compaction-"
STEP_BYTES: Final = 256 << 10
"""Data that one step copies, in about a millisecond."""
RECORD_COST_BYTES: Final = 256
"""Each record counts as this many bytes more, so that a step with many small records takes no longer than a step with a
few large records."""
CATCH_UP_BYTES_MAX: Final = 8 * MIB
"""Maximum number of bytes that a step copies in addition to STEP_BYTES.

A step adds twice the bytes that clients have written since the last step, and one page for each change that was
repeated in the copy. Otherwise clients could write faster than the copy advances, or the repeated changes could use up
the time of the compaction.
"""
COMMIT_BYTES: Final = 2 * MIB
"""The copy's transaction is committed when its changed pages reach this size. The pages are in memory until then."""
SYNC_BYTES: Final = 4 * MIB
"""The copy is synced after this many bytes were written.

The amount is small, because log syncs on the same disk wait for such a sync.
"""
FREE_STEP_BYTES: Final = 16 * MIB
"""A file is freed in steps of this size, because other syncs wait while a file system frees blocks."""

_LOCK_SUFFIX: Final = "-lock"
_numbers: Final = count(1)

OpenEnvironment = Callable[[Path], tuple[Any, tuple[Any, ...]]]


class FileCopy:
    """The new file of one compaction. All calls come from the engine's owner.

    Args:
        data_file: the file that the copy replaces, and whose permissions it gets.
        open_environment: opens a file as an environment, and returns it with its databases.
        thread: syncs the file.
        keep_free_bytes: the copy fails rather than leave less space on the file system.

    Raises:
        StorageError: the file cannot be created, or must not replace the data file.
    """

    def __init__(
        self,
        data_file: Path,
        open_environment: OpenEnvironment,
        thread: Executor,
        *,
        preallocate_bytes: int,
        keep_free_bytes: int,
        readers_max: int,
    ) -> None:
        # Each copy gets a new name. The previous copy may still be open as the data file, and some versions of py-lmdb
        # refuse to open its original path again.
        self.path: Final = data_file.with_name(f"{COPY_PREFIX}{next(_numbers)}.mdb")
        self._data_file: Final = data_file
        self._thread: Final = thread
        self._preallocate_bytes: Final = preallocate_bytes
        self._keep_free_bytes: Final = keep_free_bytes
        try:
            # The rename would replace only the link: the data would move to this disk, and the old file would remain.
            if S_ISLNK(data_file.lstat().st_mode):
                raise StorageError(f"{data_file} is a symbolic link: link its directory instead")
            with own_lock_file(Path(f"{self.path}{_LOCK_SUFFIX}"), readers_max):
                pass  # only allocate it, because no other process knows this name
            env, dbs = open_environment(self.path)
            _copy_permissions(data_file, self.path)
            self.fd: Final = os.open(self.path, os.O_RDWR)
        except (OSError, lmdb.Error) as error:
            self.unlink()
            raise StorageError(f"creating {self.path}: {error}") from error
        self.env: Final = env
        self.dbs: Final = dbs
        self.page_bytes: Final = int(env.stat()["psize"])

        self._uncopied: Final = [b"" for _ in ColumnFamily]
        """For each column family, the key below which the copy equals the engine."""
        self._txn: Any = env.begin(write=True, buffers=False)
        self._bound: PageBound = bound_of(env, self._txn, dbs)
        self._owed_bytes = 0
        self._unsynced_bytes = 0
        self._sync: Future[None] | None = None
        self._is_last_sync = False
        self.file_bytes = 0
        self.records = 0
        """Number of records that the steps have copied."""
        self.failure: StorageError | None = None

    # ---- changes of the engine ----

    def put(self, cf: ColumnFamily, key: bytes, stored: bytes) -> None:
        """Repeat a write of the engine."""
        self._owed_bytes += 2 * (len(key) + len(stored) + RECORD_COST_BYTES)
        if key >= self._uncopied[cf]:
            return
        self._owed_bytes += self.page_bytes
        try:
            self._txn.put(key, stored, db=self.dbs[cf])
        except lmdb.Error as error:
            self._fail(error)
        self._bound.note(cf, len(key) + len(stored))

    def delete(self, cf: ColumnFamily, key: bytes) -> None:
        """Repeat a deletion of the engine."""
        if key >= self._uncopied[cf]:
            return
        self._owed_bytes += self.page_bytes
        try:
            self._txn.delete(key, db=self.dbs[cf])
        except lmdb.Error as error:
            self._fail(error)
        self._bound.note(cf, 0)

    # ---- steps ----

    @property
    def is_urgent(self) -> bool:
        """Whether the next step must run without a pause, because the copy has many uncommitted pages or has fallen
        behind the writes to the engine."""
        if self._bound.estimate() * self.page_bytes >= COMMIT_BYTES:
            return True
        return self._owed_bytes >= COMMIT_BYTES and not self.is_waiting

    @property
    def is_waiting(self) -> bool:
        """Whether the copy cannot advance until the disk has finished a sync."""
        if self._sync is None or self._sync.done():
            return False
        is_ahead = self._unsynced_bytes >= SYNC_BYTES and self._owed_bytes < COMMIT_BYTES
        return is_ahead or self._uncopied[-1] == ABOVE_ALL_KEYS

    @property
    def is_ready(self) -> bool:
        """Whether all records are copied, and all but the latest changes are synced."""
        return self._is_last_sync and self._sync is None and self.failure is None

    def step(self, cursors: Sequence[Any]) -> None:
        """Copy the next records from the engine's cursors, and write and sync what has accumulated."""
        if self.failure is not None:
            return
        try:
            if self._sync is not None and self._sync.done():
                self._sync.result()
                self._sync = None
            if not self.is_waiting:
                self._copy_next(cursors)
            begins_last_sync = self._uncopied[-1] == ABOVE_ALL_KEYS and not self._is_last_sync and self._sync is None
            if begins_last_sync or self._bound.estimate() * self.page_bytes >= COMMIT_BYTES:
                self._commit()
                self._txn = self.env.begin(write=True, buffers=False)
                self._bound = bound_of(self.env, self._txn, self.dbs)
                site("compaction.copying")
            wants_sync = begins_last_sync or (self._unsynced_bytes >= SYNC_BYTES and not self._is_last_sync)
            if wants_sync and self._sync is None:
                self._sync = self._thread.submit(files.sync_data, self.fd)
                self._unsynced_bytes = 0
                self._is_last_sync = begins_last_sync
        except (OSError, lmdb.Error, StorageError) as error:
            self._fail(error)

    def _copy_next(self, cursors: Sequence[Any]) -> None:
        left_bytes = STEP_BYTES + min(self._owed_bytes, CATCH_UP_BYTES_MAX)
        self._owed_bytes = 0
        for cf in ColumnFamily:
            if self._uncopied[cf] == ABOVE_ALL_KEYS:
                continue
            cursor = cursors[cf]
            following = ABOVE_ALL_KEYS
            pairs: list[tuple[bytes, bytes]] = []
            sizes: list[int] = []
            if cursor.set_range(self._uncopied[cf]):
                for pair in cursor.iternext():
                    pairs.append(pair)
                    sizes.append(len(pair[0]) + len(pair[1]))
                    left_bytes -= sizes[-1] + RECORD_COST_BYTES
                    if left_bytes <= 0:
                        following = cursor.key() if cursor.next() else ABOVE_ALL_KEYS
                        break
            if pairs:
                _consumed, added = self._txn.cursor(self.dbs[cf]).putmulti(pairs, append=True)
                if added != len(pairs):
                    raise StorageError(f"the keys of {cf.name} are out of order: the data file is damaged")
                self._bound.note_new_run(cf, sizes)
                self.records += added
            self._uncopied[cf] = following
            if left_bytes <= 0:
                return

    def _commit(self) -> None:
        """Write the open transaction. Its space is allocated first, so that it cannot fill the disk."""
        needed_bytes = self._rounded(self._used_bytes() + self._bound.limit() * self.page_bytes)
        if needed_bytes > self.file_bytes:
            if free_bytes(self.path.parent) - (needed_bytes - self.file_bytes) < self._keep_free_bytes:
                raise OutOfSpaceError(f"no space left for {needed_bytes // MIB:,} MiB of the new file")
            try:
                files.allocate(self.fd, self.file_bytes, needed_bytes - self.file_bytes)
            except OSError as error:
                raise_os_error(error, f"allocating {needed_bytes // MIB:,} MiB for the new file")
            self.file_bytes = needed_bytes
        self._unsynced_bytes += self._bound.estimate() * self.page_bytes
        self._txn.commit()

    def _used_bytes(self) -> int:
        return (int(self.env.info()["last_pgno"]) + 1) * self.page_bytes

    def _rounded(self, size_bytes: int) -> int:
        return -(-size_bytes // self._preallocate_bytes) * self._preallocate_bytes

    def _fail(self, error: Exception) -> None:
        if self.failure is None:
            self.failure = error if isinstance(error, StorageError) else StorageError(f"writing {self.path}: {error}")
        self._uncopied[:] = [b"" for _ in ColumnFamily]

    # ---- the end ----

    def transaction(self) -> int:
        """Number of the copy's open transaction."""
        number: int = self._txn.id()
        return number

    def finish(self, records: Sequence[int]) -> bool:
        """Commit the last changes. Returns False if the copy has failed.

        `records` has the engine's number of records in each column family. The copy must have the same numbers.
        """
        try:
            if self.failure is None:
                copied = [self._txn.stat(db)["entries"] for db in self.dbs]
                if copied != records:
                    raise StorageError(f"the new file has {copied} records instead of {records}")
                self._commit()
                self.file_bytes = self._rounded(self._used_bytes())
                os.ftruncate(self.fd, self.file_bytes)
        except (OSError, lmdb.Error, StorageError) as error:
            self._fail(error)
        return self.failure is None

    def install(self) -> None:
        """Replace the data file durably. This call comes from the engine's thread. Raises StorageError."""
        data_file = self._data_file
        try:
            os.replace(self.path, data_file)
            site("compaction.renamed")
            sync_directory(data_file.parent)
            site("compaction.durable")
            os.replace(f"{self.path}{_LOCK_SUFFIX}", data_file.with_name(LOCK_FILE))
        except (OSError, OutOfSpaceError) as error:
            raise StorageError(f"replacing {data_file}: {error}") from error

    def discard(self) -> None:
        """End the copy's transaction and unlink its files. The caller frees their space with `free_file`."""
        self._txn.abort()
        self.unlink()

    def unlink(self) -> None:
        """Remove the names of the file and its lock file. If that fails, the next start removes them."""
        with suppress(OSError):
            self.path.unlink(missing_ok=True)
            Path(f"{self.path}{_LOCK_SUFFIX}").unlink(missing_ok=True)


def _copy_permissions(source: Path, target: Path) -> None:
    """Copy owner, group and mode, as far as the user and the file system allow it."""
    status = source.stat()
    with suppress(OSError):
        os.chown(target, status.st_uid, status.st_gid)
    with suppress(OSError):
        target.chmod(S_IMODE(status.st_mode))


def free_file(env: Any, fd: int, hurry: Event) -> None:
    """Free the space of an environment whose file is already unlinked, and close the environment.

    The file shrinks in small steps. Once `hurry` is set, the rest is freed at once.
    """
    try:
        # Shrink the file only if it has no hard link and no other process reads it. Truncating would destroy the linked
        # data, and kill the readers.
        with suppress(OSError, lmdb.Error):
            if not os.fstat(fd).st_nlink and all(pid == os.getpid() for pid, _transaction in readers_of(env)):
                _shrink(fd, hurry)
        site("compaction.freeing")
    finally:
        env.close()
        os.close(fd)


def readers_of(env: Any) -> list[tuple[int, int]]:
    """The process of each open snapshot of an environment, and the transaction that it reads."""
    env.reader_check()
    rows = (line.split() for line in env.readers().splitlines())
    return [(int(row[0]), int(row[-1])) for row in rows if row[0].isdecimal() and row[-1].isdecimal()]


def _shrink(fd: int, hurry: Event) -> None:
    """Truncate a file step by step, and pause after each step for as long as the step took.

    The beginning of the file stays, because a tool may be reading it.
    """
    for size_bytes in range(os.fstat(fd).st_size - FREE_STEP_BYTES, MIB, -FREE_STEP_BYTES):
        if hurry.is_set():
            return
        began = monotonic()
        os.ftruncate(fd, size_bytes)
        files.sync_file(fd)
        site("compaction.freeing")
        hurry.wait(monotonic() - began)


def leftover_copies(directory: Path) -> list[Path]:
    """The files of a compaction that a crash has interrupted. Raises OSError."""
    return matching(directory, f"{COPY_PREFIX}*")


def remove_copies(directory: Path) -> None:
    """Clean up after a compaction that a crash has interrupted.

    REQUIRES: the caller is inside `own_lock_file`, because the lock file may belong to the old data file.

    Raises:
        OSError, StorageError: the disk failed.
    """
    leftovers = leftover_copies(directory)
    if leftovers:
        # The crash may have come just after the copy was renamed to the data file. So make the rename durable.
        sync_directory(directory)
        for path in leftovers:
            path.unlink()
