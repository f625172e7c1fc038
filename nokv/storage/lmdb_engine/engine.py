"""The storage engine on LMDB: one environment, with one write transaction that stays open between checkpoints. Five
properties of LMDB determine its design:

1. The writer mutex belongs to the thread that began the transaction, but any thread may use the transaction's pages. So
   a thread of the engine begins and commits transactions, and the owner's thread reads and writes in between. The two
   never overlap, because the owner makes no calls until a commit is written.
2. A commit on a full disk loses the transaction. So the file's space is allocated in advance, for the
   most that the commit can write. A full disk is then detected before the commit.
3. The map may grow only while the process has no open transaction. So it grows between two transactions, early enough
   that a bounded transaction always fits. While snapshots are open, a reserve of address space is used instead. Only
   when the reserve is used up are the snapshots ended.
4. LMDB does not notice flipped bits in data. So every value ends with a checksum, and reads verify their results
   (file_format/checksums.py, reads.py).
5. A commit that LMDB syncs takes ten times as long as one that it only writes. So LMDB only writes, and the engine's
   thread syncs, while the owner may already use the next transaction. file_format/head.py undoes a commit that a crash
   has left incomplete.

reads.py and writes.py use the open transaction. The file only grows, and compaction.py replaces it by a smaller one.

An environment is open at most once in a process, and never used in a forked child. After an OutOfSpaceError the open
transaction is unchanged. Any other failure of a checkpoint closes the engine.
"""

import logging
import os
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from threading import Event
from typing import Any, ClassVar, Final

import lmdb

from nokv.events import disks
from nokv.events.writer import log_event
from nokv.runtime.fault_sites import site
from nokv.storage.crashes import forget_crashes, has_crashed_repeatedly
from nokv.storage.damage import record_damage
from nokv.storage.disk import free_bytes, raise_os_error
from nokv.storage.engine import (
    COUNTED_FAMILIES,
    SCAN_COST_BYTES,
    Block,
    Bucket,
    ColumnFamily,
    CorruptionError,
    EngineStatistics,
    FileUse,
    OutOfSpaceError,
    SnapshotExpiredError,
    StorageError,
    first_block,
)
from nokv.storage.keys import STAMP_KEYS
from nokv.storage.lmdb_engine.compaction import FileCopy, free_file, leftover_copies, readers_of, remove_copies
from nokv.storage.lmdb_engine.file_format import (
    CHECKSUM_BYTES,
    DATA_FILE,
    BorrowedPages,
    GuardedTransaction,
    Pages,
    check_at_rest,
    check_in_use,
    database_name,
    forget_head,
    head_to_restore,
    keep_head,
    prefetch_value,
    restore_head,
    sample_tree,
)
from nokv.storage.lmdb_engine.holes import CHUNK_BYTES, HolePuncher, fill_holes
from nokv.storage.lmdb_engine.lock_file import LOCK_FILE, own_lock_file
from nokv.storage.lmdb_engine.page_bound import FREE_LIST_SHARE, bound_of
from nokv.storage.lmdb_engine.read_ahead import ReadAhead
from nokv.storage.lmdb_engine.reads import Closed, LmdbReads, check_run, translate
from nokv.storage.lmdb_engine.writes import LmdbWrites
from nokv.system import files
from nokv.system.paths import exists, is_missing

MIB: Final = 1 << 20
MAP_BYTES_INITIAL: Final = 256 * MIB
"""Initial size of the map. It is address space, not disk space: small enough for tests, large enough that a new store
does not grow at once."""
MAP_BYTES_STEP: Final = 256 * MIB
"""Minimum growth of the map. It grows by at least a quarter, so that large stores grow rarely."""
MAP_MARGIN_BYTES: Final = 64 * MIB
"""Minimum free space in the map at the start of a transaction. The writes between two checkpoints must fit into it."""
MAP_BYTES_SPARE: Final = 512 * MIB
"""Spare address space beyond the nominal size of the map. Shortly before a checkpoint, one write may change 10,000 keys
all over a large store, which copies a page for each of them."""
MAP_BYTES_RESERVE: Final = 8192 * MIB
"""Further address space into which the map grows while snapshots are open. A snapshot prevents the reuse of pages, so
the file grows fastest while a replica is copied, and ending the snapshot to enlarge the map would force that copy to
begin again."""
PREALLOCATE_BYTES: Final = 16 * MIB
"""Step in which the data file grows."""
READERS_MAX: Final = 64
"""Reader slots of the environment."""
UNWRITTEN_PAGES_MAX: Final = 100_000
"""A transaction with at most this many changed pages has not written to the file yet.

LMDB writes pages early once a transaction has changed 131,071 pages. `punch_holes` does nothing above the limit,
because a hole could destroy such a page.
"""

log: Final = logging.getLogger("nokv.storage")

_EXPIRED: Final = "the snapshot has ended, because the LMDB map has grown or the space of a replaced file was needed"


class LmdbSnapshot(LmdbReads):
    """A read transaction. It uses a reader slot and prevents the reuse of old pages, so it must be short."""

    __slots__ = ("_engine", "_expired")
    _copies: ClassVar[bool] = True

    def __init__(self, engine: LmdbEngine, txn: Any, dbs: tuple[Any, ...]) -> None:
        super().__init__(dbs, engine._ahead)
        self._engine = engine
        self._expired = False
        self._pages = engine._committed_pages()
        self._use(txn)

    def close(self) -> None:
        """Release the snapshot; idempotent."""
        if not isinstance(self._txn, Closed):
            self._engine._forget(self)
            self._end(AssertionError("the snapshot is closed"))

    def _expire(self) -> None:
        self._expired = True
        self._end(SnapshotExpiredError(_EXPIRED))

    def _end(self, error: Exception) -> None:
        self._take(error).abort()

    def _failed(self, error: lmdb.Error | StorageError) -> Exception:
        return SnapshotExpiredError(_EXPIRED) if self._expired else self._engine._failed(error)


class _Registry:
    """The environments that are open in this process. LMDB's locks break if a process opens one twice or uses it after
    a fork."""

    def __init__(self) -> None:
        self._open: dict[Path, LmdbEngine] = {}
        self._inherited: list[object] = []
        os.register_at_fork(after_in_child=self._disown)

    def add(self, path: Path, engine: LmdbEngine) -> None:
        assert path not in self._open, f"{path} is already open in this process"
        self._open[path] = engine

    def holds(self, path: Path, engine: LmdbEngine) -> bool:
        return self._open.get(path) is engine

    def discard(self, path: Path) -> None:
        self._open.pop(path, None)

    def _disown(self) -> None:
        """Disable the parent's engines in a forked child, but keep references to them. Finalising an engine would
        release the parent's locks."""
        for engine in self._open.values():
            cursors = engine._cursors
            self._inherited += [engine, cursors, engine._take(AssertionError("an LMDB environment used after a fork"))]
        self._open.clear()


_REGISTRY: Final = _Registry()


class LmdbEngine(LmdbWrites):
    """`Engine` on an LMDB environment in its own directory.

    Args:
        path: the environment's directory; created if it is missing (its parent must exist).
        map_bytes_initial, map_bytes_step, map_margin_bytes, map_reserve_bytes, preallocate_bytes, readers_max: see the
            constants.

    Raises:
        OutOfSpaceError: there is no space to create or allocate the file.
        CorruptionError: the environment's structure is damaged.
        StorageError: the environment cannot be opened.
    """

    __slots__ = (
        "_borrowed",
        "_checkpoints",
        "_closing",
        "_committed",
        "_compaction_thread",
        "_data_fd",
        "_env",
        "_file_bytes",
        "_freeing",
        "_last_page",
        "_map_bytes",
        "_mapped_bytes",
        "_margin_bytes",
        "_old_file",
        "_old_snapshots",
        "_path",
        "_preallocate_bytes",
        "_puncher",
        "_readers_max",
        "_reserve_bytes",
        "_running",
        "_snapshots",
        "_step_bytes",
        "_switching",
        "_synced",
        "_thread",
        "_written",
        "has_holes",
    )

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        map_bytes_initial: int = MAP_BYTES_INITIAL,
        map_bytes_step: int = MAP_BYTES_STEP,
        map_margin_bytes: int = MAP_MARGIN_BYTES,
        map_reserve_bytes: int = MAP_BYTES_RESERVE,
        preallocate_bytes: int = PREALLOCATE_BYTES,
        readers_max: int = READERS_MAX,
    ) -> None:
        super().__init__()
        assert map_bytes_initial >= 2 * map_margin_bytes
        assert map_bytes_step >= 2 * map_margin_bytes
        # Fields that never change.
        self._path = Path(path).resolve()
        self._step_bytes = map_bytes_step
        self._margin_bytes = map_margin_bytes
        self._reserve_bytes = map_reserve_bytes
        self._preallocate_bytes = preallocate_bytes
        self._readers_max = readers_max
        # State that exists only in memory.
        self._data_fd = -1
        self._synced = False
        """Whether the last commit is durable."""
        self._running: Future[None] | None = None
        self._written: Future[Any] | None = None
        """Holds the next transaction until the owner's thread takes it."""
        self._snapshots: list[LmdbSnapshot] = []
        self._checkpoints = 0
        self._committed: Pages | None = None
        self._borrowed: BorrowedPages | None = None
        """Both have the pages of the last commit. They are created when the open transaction first needs them."""
        # The state of a compaction.
        self.has_holes = False
        """Whether free pages of the file have no disk space (holes.py)."""
        self._puncher: HolePuncher | None = None
        self._switching = False
        """Whether the checkpoint that is being prepared goes to the copy."""
        self._old_file: tuple[Any, int] | None = None
        """Environment and descriptor of the replaced file, until its snapshots have ended."""
        self._old_snapshots: list[LmdbSnapshot] = []
        self._freeing: Future[None] | None = None
        self._closing = Event()
        """Once this event is set, files are closed without being truncated.

        After a failed switch to the copy, the old file may still be the valid data file, so it must stay intact.
        """
        _REGISTRY.add(self._path, self)
        self._compaction_thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="compaction")
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="checkpoint")
        self._env: Any = None
        try:
            self._use(self._thread.submit(self._open, map_bytes_initial).result())
        except BaseException as error:
            if isinstance(error, CorruptionError):
                record_damage(self._path, str(error))
            self._abort("the engine could not be opened")
            self._release()
            raise

    def set_guarded(self, *, guarded: bool) -> None:
        """See Engine."""
        self._assert_open()
        self.is_guarded = guarded
        self._use(self._take(AssertionError("not open")))

    def _use(self, txn: Any) -> None:
        self._committed = self._borrowed = None
        if self.is_guarded and (pages := self._committed_pages()) is not None:
            txn = GuardedTransaction(txn, pages, {self._dbs[cf]: database_name(cf) for cf in ColumnFamily})
        super()._use(txn)
        if isinstance(txn, GuardedTransaction):  # the guard compares the keys of each leaf with its place
            self._has_branches = [False for _ in ColumnFamily]

    def _take(self, error: Exception) -> Any:
        txn = super()._take(error)
        return txn.unguarded if isinstance(txn, GuardedTransaction) else txn

    def _failed(self, error: lmdb.Error | StorageError) -> Exception:
        """Record damage that ends the process, so that the supervisor does not restart it in a loop."""
        failure = super()._failed(error)
        if isinstance(failure, CorruptionError):
            record_damage(self._path, str(failure))
        return failure

    def _prefetch(self, cf: ColumnFamily, key: bytes) -> None:
        self._ahead.check()
        if self._txn.stat(self._dbs[cf])["overflow_pages"] and self._cursors[cf].set_key(key):
            prefetch_value(self._data_fd, self._txn.get(database_name(cf)), self._page_bytes, key)

    def transaction(self) -> int:
        """Number of the open transaction."""
        if self._switching and self.copy is not None:
            return self.copy.transaction()
        number: int = self._txn.id()
        return number

    # ---- sizes ----

    def first_keys(self, cf: ColumnFamily, start: bytes, end: bytes, count: int) -> list[bytes]:
        """The first keys of a range."""
        cursor = self._cursors[cf]
        self._ahead.begin_bulk()
        try:
            keys = list(islice(cursor.iternext(values=False), count)) if cursor.set_range(start) else []
        except lmdb.Error as error:
            raise self._failed(error) from None
        return keys[: bisect_left(keys, end)] if end else keys

    def record_sizes(
        self, cf: ColumnFamily, start: bytes, end: bytes, cost: int
    ) -> tuple[list[tuple[bytes, int]], bytes]:
        """The sizes of the first records of a range, and the next key."""
        sizes: list[tuple[bytes, int]] = []
        cursor = self._cursors[cf]
        left_bytes = cost * SCAN_COST_BYTES
        self._ahead.begin_bulk()
        try:
            # Look at the key first: iterating reads the value, which may be long.
            if cursor.set_range(start) and (not end or cursor.key() < end):
                for key, stored in cursor.iternext():
                    if end and key >= end:
                        break
                    if left_bytes <= 0:
                        return sizes, key
                    size_bytes = len(key) + len(stored) - CHECKSUM_BYTES
                    sizes.append((key, size_bytes))
                    left_bytes -= SCAN_COST_BYTES + size_bytes
        except lmdb.Error as error:
            raise self._failed(error) from None
        return sizes, b""

    def estimate(self, cf: ColumnFamily) -> list[Bucket]:
        """Estimated buckets of the last checkpoint."""
        try:
            return sample_tree(self._data_fd, self._txn.get(database_name(cf)), self._page_bytes)
        except OSError as error:
            raise_os_error(error, f"reading {self._path / DATA_FILE}")
        except lmdb.Error as error:
            raise self._failed(error) from None

    # ---- checkpoints: in the owner's thread ----

    def checkpoint(self) -> None:
        """Commit and sync the open transaction, and open the next one. It blocks. Raises the errors of
        `Engine.checkpoint`."""
        self.begin_checkpoint(lambda: None)
        self.finish_checkpoint()

    def begin_checkpoint(self, on_done: Callable[[], None], on_written: Callable[[], None] | None = None) -> None:
        """Start a checkpoint on the engine's thread, which calls `on_written` and `on_done`."""
        self._assert_open()
        assert self._running is None, "the last checkpoint is still being synced"
        copy = self.copy
        written: Future[Any] = Future()
        if copy is not None and copy.is_ready and self._finish_copy(copy):
            self._running = self._begin_switch(copy, written, on_written)
        else:
            self._running = self._begin_commit(written, on_written)
        self._written = written
        self._running.add_done_callback(lambda _: on_done())

    def _begin_commit(self, written: Future[Any], on_written: Callable[[], None] | None) -> Future[None]:
        self._store_derived_data()
        bytes_after = (self._last_page + 1 + self._bound.limit()) * self._page_bytes
        map_bytes = self._map_bytes
        if bytes_after + self._margin(bytes_after) > map_bytes:
            map_bytes = self._grown(bytes_after + self._margin(bytes_after))
        if map_bytes > self._mapped_bytes + self._reserve_bytes:
            for snapshot in self._snapshots:
                snapshot._expire()
            self._snapshots.clear()
        remap = map_bytes != self._mapped_bytes and not self._snapshots
        # The owner's thread cannot use the transaction while the other thread has it.
        txn = self._take(AssertionError("a checkpoint is running"))
        return self._thread.submit(self._run, txn, bytes_after, map_bytes, remap, written, on_written)

    def resume(self) -> None:
        """Use the next transaction while the last one is being synced."""
        assert self._written is not None
        written = self._written
        self._written = None
        self._use(written.result())

    def finish_checkpoint(self) -> None:
        """Finish what `begin_checkpoint` started. It waits if necessary, and raises what `checkpoint` would raise."""
        assert self._running is not None
        failure = self._running.exception()
        self._running = None
        if isinstance(failure, _NotCommittedError):
            self._written = None
            self._use(failure.txn)
            raise failure.reason
        if self._written is not None and self._written.done():
            self.resume()
        if failure is not None:
            # Refuse all further work: the state of the disk is unknown, and a later sync might succeed although data
            # are lost.
            self._closing.set()
            self._abort("a checkpoint has failed")
            raise failure
        self._free_old_file()

    def _margin(self, used_bytes: int) -> int:
        """Free space in the map that a transaction needs at its start: the margin, and space for the list of free
        pages."""
        return self._margin_bytes + used_bytes // FREE_LIST_SHARE

    def _grown(self, needed_bytes: int) -> int:
        """The next size of the map."""
        return self._rounded(max(needed_bytes, self._map_bytes + max(self._step_bytes, self._map_bytes // 4)))

    # ---- compaction (compaction.py) ----

    def file_use(self) -> FileUse:
        """What the file is used for, including the open transaction."""
        tree_pages = long_value_pages = other_pages = records = 0
        for cf in ColumnFamily:
            stat = self._txn.stat(self._dbs[cf])
            if cf in COUNTED_FAMILIES:
                tree_pages += stat["branch_pages"] + stat["leaf_pages"]
                long_value_pages += stat["overflow_pages"]
                records += stat["entries"]
            else:
                other_pages += stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
        # The pages that a checkpoint has replaced are reused only two checkpoints later, so add space for two more
        # checkpoints.
        work_pages = self._bound.limit() + 2 * self._bound.estimate()
        size = self._page_bytes
        return FileUse(
            self._file_bytes, tree_pages * size, long_value_pages * size, other_pages * size, records, work_pages * size
        )

    def begin_compaction(self, *, keep_free_bytes: int) -> FileCopy:
        """Create the new file.

        Call `continue_compaction` until it is ready; the next checkpoint then switches to it. If the copy fails, call
        `cancel_compaction`. Raises StorageError, which leaves the engine usable.
        """
        self._assert_open()
        assert not self.is_compacting
        map_bytes = self._map_bytes
        copy = self.copy = FileCopy(
            self._path / DATA_FILE,
            lambda file: self._environment(file, map_bytes, sync=False),
            self._compaction_thread,
            preallocate_bytes=self._preallocate_bytes,
            keep_free_bytes=keep_free_bytes,
            readers_max=self._readers_max,
        )
        if copy.page_bytes != self._page_bytes:
            self.cancel_compaction()
            raise StorageError(
                f"the file has pages of {self._page_bytes} bytes and this machine of {copy.page_bytes}, so it cannot "
                "be compacted here. To get new files, add a node with an empty data directory and decommission this "
                "one, or restore a backup into a new cluster"
            )
        site("compaction.begun")
        return copy

    def continue_compaction(self) -> FileCopy:
        """Take one short step, and return the new file."""
        self._assert_open()
        assert self.copy is not None
        self._ahead.begin_bulk()
        self.copy.step(self._cursors)
        return self.copy

    def cancel_compaction(self) -> None:
        """Discard the new file.

        If the engine has already switched to the new file, end the snapshots that keep the old file open.
        """
        copy = self.copy
        self.copy = None
        self._puncher = None
        if copy is not None:
            copy.discard()
            self._freeing = self._compaction_thread.submit(free_file, copy.env, copy.fd, self._closing)
        for snapshot in self._old_snapshots:
            snapshot._expire()
        self._old_snapshots.clear()
        self._free_old_file()

    def punch_holes(self) -> bool:
        """Return some free pages to the file system, to make room for a compaction.

        Returns False when no further pages can be released. Raises StorageError, which leaves the engine usable.
        """
        assert self._running is None and self._synced and not self.is_compacting
        if self._bound.limit() > UNWRITTEN_PAGES_MAX:
            return False
        newest = self.transaction() - 1
        oldest = min([newest, *(transaction for _pid, transaction in readers_of(self._env))])
        if self._puncher is None:
            self._puncher = HolePuncher(self._data_fd, self._page_bytes)
        try:
            more = self._puncher.step(newest, oldest)
        finally:
            self.has_holes |= self._puncher.has_punched
        site("compaction.punched")
        return more

    def hole_bytes(self) -> int:
        """The disk space that filling the holes of the file would take."""
        return max(self._file_bytes - _allocated_bytes(self._data_fd), 0) if self.has_holes else 0

    def fill_holes(self) -> None:
        """Begin to allocate the holes again, after a compaction was given up."""
        assert not self.is_compacting
        self._freeing = self._compaction_thread.submit(self._fill_holes)

    def _fill_holes(self) -> None:
        self.has_holes = not fill_holes(self._data_fd, self._file_bytes, self._closing)

    @property
    def is_compacting(self) -> bool:
        """Whether the engine has two files, or its thread frees a file or fills holes."""
        frees = self._freeing is not None and not self._freeing.done()
        return frees or self.copy is not None or self._old_file is not None

    def _finish_copy(self, copy: FileCopy) -> bool:
        """Commit the state of this checkpoint in the copy.

        Returns False if the copy has failed. In that case the old file stays in use.
        """
        self._switching = True
        for key in STAMP_KEYS:
            self.delete(ColumnFamily.META, key)
        self._store_derived_data()
        self._switching = False
        return copy.finish([self._txn.stat(db)["entries"] for db in self._dbs])

    def _begin_switch(
        self, copy: FileCopy, written: Future[Any], on_written: Callable[[], None] | None
    ) -> Future[None]:
        txn = self._take(AssertionError("a checkpoint is running"))
        self._old_file = (self._env, self._data_fd)
        self._old_snapshots = self._snapshots
        self._snapshots = []
        self.copy = None
        self._puncher = None
        self.has_holes = False
        self._synced = False
        self._env, self._dbs, self._data_fd, self._file_bytes = copy.env, copy.dbs, copy.fd, copy.file_bytes
        self._map_bytes = self._mapped_bytes = copy.env.info()["map_size"] - MAP_BYTES_SPARE - self._reserve_bytes
        self._ahead = ReadAhead(copy.fd, copy.env.info()["map_size"])
        return self._thread.submit(self._switch, txn, copy, written, on_written)

    def _switch(self, txn: Any, copy: FileCopy, written: Future[Any], on_written: Callable[[], None] | None) -> None:
        """Run the checkpoint that replaces the file, in the engine's thread. `txn` belongs to the old file."""
        txn.abort()
        written.set_result(self._begin())
        if on_written is not None:
            on_written()
        site("compaction.written")
        try:
            files.sync_data(self._data_fd)
            site("compaction.synced")
            forget_head(self._path, self._page_bytes)
        except (OSError, OutOfSpaceError) as error:
            raise StorageError(f"syncing {copy.path}: {error}") from error
        site("compaction.headless")
        copy.install()
        self._sync()
        site("compaction.switched")
        self._checkpoints += 1

    def _free_old_file(self) -> None:
        """Begin to free the replaced file, if the switch is durable and no snapshot reads the file."""
        if self._old_file is not None and self._running is None and not self._old_snapshots:
            (env, fd) = self._old_file
            self._old_file = None
            self._freeing = self._compaction_thread.submit(free_file, env, fd, self._closing)

    # ---- checkpoints: in the engine's thread ----

    def _open(self, map_bytes_initial: int) -> Any:
        """Open the environment and begin the first transaction."""
        try:
            self._path.mkdir(exist_ok=True)
            existing = self._path / DATA_FILE
            is_outdated = bool(head_to_restore(self._path, existing) or leftover_copies(self._path))
            with own_lock_file(self._path / LOCK_FILE, self._readers_max, is_outdated=is_outdated):
                restore_head(self._path, existing)
                if has_crashed_repeatedly(self._path) and exists(existing):
                    if warnings := check_at_rest(existing):
                        log_event(log, disks.DATA_FILE_DOUBTFUL, path=existing, finding=warnings[0])
                    forget_crashes(self._path)
                remove_copies(self._path)
                file_bytes = existing.stat().st_size if exists(existing) else 0
                map_bytes = max(map_bytes_initial, self._rounded(file_bytes + self._margin(file_bytes)))
                # Open the file once with LMDB's own syncs. Opening may create the databases in a commit, and
                # `keep_head` may not yet have saved the meta pages that undo an unsynced commit after a crash.
                self._environment(self._path, map_bytes, sync=True)[0].close()
            self._env, self._dbs = self._environment(self._path, map_bytes, sync=False)
            self._env.reader_check()
            self._data_fd = os.open(existing, os.O_RDWR)
        except OSError as error:
            raise_os_error(error, f"opening {self._path}")
        except lmdb.Error as error:
            raise translate(error, f"opening {self._path}") from error
        self._map_bytes = map_bytes
        self._mapped_bytes = map_bytes
        """The value of `_map_bytes` when the file was last mapped. Any later growth of `_map_bytes` uses the reserve of
        address space (MAP_BYTES_RESERVE)."""
        self._page_bytes = int(self._env.stat()["psize"])
        self._ahead = ReadAhead(self._data_fd, self._env.info()["map_size"])
        # Allocate the whole file, not only its end: LMDB leaves holes for pages that were never written.
        self._file_bytes = 0
        file_bytes = os.fstat(self._data_fd).st_size
        try:
            self._allocate(file_bytes)
        except OutOfSpaceError:
            # Reads need no space, and each checkpoint allocates its own. The file has holes if a crash has interrupted
            # a compaction.
            self._file_bytes = file_bytes
            self.has_holes = _allocated_bytes(self._data_fd) < file_bytes
        self._sync()
        return self._begin()

    def _environment(self, path: Path, map_bytes: int, *, sync: bool) -> tuple[Any, tuple[Any, ...]]:
        """Open an environment and its databases, which are created if they are missing.

        `path` is the engine's directory, or the file of a compaction.
        """
        # py-lmdb 3 also has LMDB 1.0, which an environment variable or a later release can make the default. New files
        # get the format of LMDB 0.9, which every allowed py-lmdb opens. Existing files keep their format.
        is_new = path != self._path or is_missing(path / DATA_FILE)
        engine: dict[str, Any] = {"lib_version": 0} if is_new and hasattr(lmdb.Environment, "lib_version") else {}
        env = lmdb.open(
            str(path),
            map_size=map_bytes + MAP_BYTES_SPARE + self._reserve_bytes,
            max_dbs=len(ColumnFamily),
            max_readers=self._readers_max,
            subdir=path == self._path,
            sync=sync,
            metasync=sync,
            writemap=False,
            map_async=False,
            lock=True,
            **engine,
        )
        try:
            return env, tuple(env.open_db(database_name(cf)) for cf in ColumnFamily)
        except lmdb.Error:
            env.close()
            raise

    def _run(
        self,
        txn: Any,
        bytes_after: int,
        map_bytes: int,
        remap: bool,
        written: Future[Any],
        on_written: Callable[[], None] | None,
    ) -> None:
        """Run one checkpoint. `written` receives the next transaction before the last one is synced."""
        try:
            self._allocate(bytes_after)
            if self.has_holes:
                self._check_space_for_holes(bytes_after - (self._last_page + 1) * self._page_bytes)
        except OutOfSpaceError as error:
            raise _NotCommittedError(txn, error) from error
        except StorageError:
            # Abort the transaction here, not when it is garbage collected: only this thread can release the writer
            # mutex.
            txn.abort()
            raise
        try:
            site("checkpoint.commit")
            self._synced = False
            txn.commit()
            self._map_bytes = map_bytes
            if remap:
                self._env.set_mapsize(map_bytes + MAP_BYTES_SPARE + self._reserve_bytes)
                self._mapped_bytes = map_bytes
                self._ahead = ReadAhead(self._data_fd, self._env.info()["map_size"])
        except lmdb.Error as error:
            raise translate(error, "committing a checkpoint") from error
        written.set_result(self._begin())
        if on_written is not None:
            on_written()
        site("checkpoint.written")
        self._sync()
        site("checkpoint.committed")
        self._checkpoints += 1

    def _sync(self) -> None:
        """Make the committed state durable."""
        try:
            files.sync_data(self._data_fd)
            keep_head(self._path, self._data_fd, self._page_bytes)
        except (OSError, OutOfSpaceError) as error:
            # Both files are preallocated. If the disk is full anyway, the commit is already written and cannot be
            # retried, so this is not an OutOfSpaceError.
            raise StorageError(f"syncing {self._path / DATA_FILE}: {error}") from error
        self._synced = True

    def _begin(self) -> Any:
        """Begin the next transaction and read the sizes of its trees."""
        txn = None
        try:
            txn = self._env.begin(write=True, buffers=False)
            self._last_page = self._env.info()["last_pgno"]
            self._bound = bound_of(self._env, txn, self._dbs)
        except lmdb.Error as error:
            if txn is not None:
                txn.abort()
            raise translate(error, "beginning a transaction") from error
        return txn

    def _allocate(self, needed_bytes: int) -> None:
        """Allocate space for the data file, so that no commit meets a full disk. On failure the file is unchanged."""
        if needed_bytes <= self._file_bytes:
            return
        target = -(-needed_bytes // self._preallocate_bytes) * self._preallocate_bytes
        # Check first: a failed allocation uses all free space for a moment, and the log needs some.
        if free_bytes(self._path) < target - max(self._file_bytes, _allocated_bytes(self._data_fd)):
            raise OutOfSpaceError(f"no space left for {target} bytes of {self._path / DATA_FILE}")
        before = os.fstat(self._data_fd).st_size
        try:
            for start in range(self._file_bytes, target, CHUNK_BYTES):
                files.allocate(self._data_fd, start, min(CHUNK_BYTES, target - start))
        except OSError as error:
            os.ftruncate(self._data_fd, before)
            raise_os_error(error, f"allocating {target} bytes for {self._path / DATA_FILE}")
        self._file_bytes = target

    def _check_space_for_holes(self, commit_bytes: int) -> None:
        if free_bytes(self._path) < min(commit_bytes, self.hole_bytes()):
            raise OutOfSpaceError(f"no space left for {commit_bytes} bytes of free pages in {self._path / DATA_FILE}")

    def _rounded(self, map_bytes: int) -> int:
        return -(-map_bytes // self._step_bytes) * self._step_bytes

    # ---- snapshots, statistics, close ----

    def snapshot(self) -> LmdbSnapshot:
        """A read transaction at the last checkpoint, durable or not.

        Raises StorageError if `readers_max` snapshots are already open.
        """
        self._assert_open()
        try:
            snapshot = LmdbSnapshot(self, self._env.begin(buffers=False), self._dbs)
        except lmdb.Error as error:
            raise translate(error, "opening a snapshot") from error
        self._snapshots.append(snapshot)
        return snapshot

    def _forget(self, snapshot: LmdbSnapshot) -> None:
        if snapshot in self._old_snapshots:
            self._old_snapshots.remove(snapshot)
            self._free_old_file()
        else:
            self._snapshots.remove(snapshot)

    # ---- checked reads ----

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """See Reader."""
        if self.is_guarded:
            return first_block(self.scan(cf, start, end), records_max, bytes_max)
        return self._read_in_run(self._committed_pages(), cf, start, end, (records_max, bytes_max))

    def read_block_uncached(
        self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int
    ) -> Block:
        """See Engine."""
        if self.is_guarded or self._committed_pages() is None:
            return self.read_block(cf, start, end, records_max, bytes_max)
        if self._ahead.is_running:
            self._ahead.end_run()
        if self._borrowed is None:
            file = self._path / DATA_FILE
            self._borrowed = BorrowedPages(file, self._data_fd, self._page_bytes, self._last_page, self._ahead.mapping)
        try:
            return self._read_block(self._borrowed, cf, start, end, (records_max, bytes_max))
        finally:
            self._borrowed.release()
            if cf in self._checked_trees:
                self._checked_trees[cf].forget_leaves()  # so that the next block borrows its first leaf again

    def note_scans(self) -> None:
        """See Engine."""
        self._scanned = []

    def confirm_scans(self) -> None:
        """See Engine."""
        scanned, self._scanned = self._scanned, None
        try:
            for cf, first, last, steps in scanned or ():
                check_run(cf, self._txn.cursor(self._dbs[cf]), first, last, steps)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None

    @contextmanager
    def checking_scans(self) -> Iterator[None]:
        """See Engine. A guarded transaction checks all pages anyway."""
        self._pages = None if self.is_guarded else self._committed_pages()
        try:
            yield
        finally:
            self._pages = None

    def _committed_pages(self) -> Pages | None:
        """The pages of the last commit, or None if the file has an unknown layout."""
        if self._committed is None:
            pages = Pages(self._path / DATA_FILE, self._data_fd, self._page_bytes, self._last_page)
            self._committed = pages if pages.has_known_layout() else None
        return self._committed

    def check_file(self) -> Generator[None]:
        """Check the file in short steps (file_format/tree_check.py)."""
        return check_in_use(self._path / DATA_FILE, lambda: (self._data_fd, (self._env, self._txn.id())))

    def statistics(self) -> EngineStatistics:
        """Sizes of the file at the last checkpoint, and the current number of entries."""
        self._assert_open()
        return EngineStatistics(
            map_bytes=self._map_bytes,
            used_bytes=(self._last_page + 1) * self._page_bytes,
            dirty_bytes=self.dirty_bytes(),
            checkpoints=self._checkpoints,
            entries=sum(self._txn.stat(db)["entries"] for db in self._dbs),
            locks=self._txn.stat(self._dbs[ColumnFamily.LOCK])["entries"],
            readers=len(self._snapshots) + len(self._old_snapshots),
        )

    def close(self) -> None:
        """Discard the open transaction and close the files; idempotent. Waits for a running checkpoint."""
        if _REGISTRY.holds(self._path, self):
            if self._running is not None:
                with suppress(StorageError):  # the result does not matter: the call only takes the transaction back
                    self.finish_checkpoint()
            self._closing.set()
            self.cancel_compaction()
            for snapshot in self._snapshots:
                snapshot._end(AssertionError("the engine is closed"))
            self._snapshots.clear()
            self._abort("the engine is closed")
            self._release()

    def _abort(self, reason: str) -> None:
        """Abort the open transaction in the engine's thread.

        Otherwise closing the environment would wait for the transaction for ever.
        """
        txn = self._take(AssertionError(reason))
        if not isinstance(txn, Closed):
            self._thread.submit(txn.abort).result()

    def _assert_open(self) -> None:
        txn = self._txn
        assert not isinstance(txn, Closed), txn._error

    def _release(self) -> None:
        self._thread.shutdown(wait=True)
        self._compaction_thread.shutdown(wait=True)
        if self._env is not None:
            self._env.close()
            self._env = None
            if self._synced:
                with suppress(StorageError):  # harmless: the next process finds that there is nothing to undo
                    forget_head(self._path, self._page_bytes)
        if self._data_fd >= 0:
            os.close(self._data_fd)
            self._data_fd = -1
        _REGISTRY.discard(self._path)


class _NotCommittedError(Exception):
    """Passes the uncommitted transaction back to the owner's thread when the disk is full."""

    def __init__(self, txn: Any, reason: OutOfSpaceError) -> None:
        super().__init__(str(reason))
        self.txn = txn
        self.reason = reason


def _allocated_bytes(handle: int) -> int:
    """Bytes for which the file has blocks on the disk (st_blocks counts units of 512 bytes)."""
    return os.fstat(handle).st_blocks * 512
