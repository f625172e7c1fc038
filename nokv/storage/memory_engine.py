"""An engine in memory, with the same behaviour as the engine on LMDB. `nokv.testing.MemoryStore` keeps its data in this
engine. The simulator uses this engine too, because a simulated crash must lose exactly what a power failure loses.

`crash` restores exactly the last durable checkpoint; no other call loses a write. There are no checksums.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any, Final, NoReturn

from sortedcontainers import SortedDict

from nokv.runtime.fault_sites import site
from nokv.storage.engine import (
    COUNTED_FAMILIES,
    ESTIMATE_BUCKETS_MAX,
    SCAN_COST_BYTES,
    Block,
    Bucket,
    ColumnFamily,
    EngineStatistics,
    OutOfSpaceError,
    StorageError,
    Tally,
    Tracker,
    Watcher,
    first_block,
)
from nokv.storage.keys import ENGINE_KEY_BYTES_MAX, TS_BYTES

PAIR_OVERHEAD_BYTES: Final = 16
"""Bytes that the size estimates add for each pair, in addition to its key and value."""


class _Closed(Sequence[Any]):
    """Replaces the tables while they must not be used, so that every use raises."""

    def __init__(self, why: str) -> None:
        self._why = why

    def __getitem__(self, at: Any) -> NoReturn:
        raise AssertionError(self._why)

    def __len__(self) -> int:
        return 0


class _Tables:
    """Sorted pairs of each column family, with the reads of the interface."""

    __slots__ = ("tables",)

    def __init__(self, tables: Sequence[SortedDict[bytes, bytes]]) -> None:
        self.tables = tables

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The value of `key`, or None."""
        assert key
        value: bytes | None = self.tables[cf].get(key)
        return value

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The first pair whose key is >= `key`, or None."""
        table = self.tables[cf]
        at = table.bisect_left(key)
        return table.peekitem(at) if at < len(table) else None

    def seek_key(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The first key >= `key`, or None."""
        found = self.seek(cf, key)
        return None if found is None else found[0]

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The last pair whose key is < `key` (b"" = the last pair of all), or None."""
        table = self.tables[cf]
        at = table.bisect_left(key) if key else len(table)
        return table.peekitem(at - 1) if at else None

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with start <= key < end (b"" as end: no bound), in key order or its reverse."""
        table = self.tables[cf]
        keys: Iterator[bytes] = table.irange(start, end or None, inclusive=(True, False), reverse=reverse)
        return ((key, table[key]) for key in keys)

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """See Reader."""
        return first_block(self.scan(cf, start, end), records_max, bytes_max)


class MemorySnapshot(_Tables):
    """A copy of one checkpoint."""

    __slots__ = ()

    def close(self) -> None:
        """Release the snapshot; idempotent."""
        self.tables = _Closed("the snapshot is closed")


class MemoryEngine(_Tables):
    """`Engine` in memory.

    Args:
        capacity_bytes: a checkpoint with more bytes raises OutOfSpaceError, as a full disk does. None: no limit.
        manual_checkpoints: the owner ends checkpoints by calling `complete_checkpoint`, as a simulated disk. Otherwise
            a checkpoint ends before `begin_checkpoint` returns.
    """

    def __init__(self, *, capacity_bytes: int | None = None, manual_checkpoints: bool = False) -> None:
        super().__init__(tuple(SortedDict() for _ in ColumnFamily))
        self._live_tables = self.tables
        # Settings. The engine itself never changes them.
        self.capacity_bytes = capacity_bytes
        self.manual_checkpoints = manual_checkpoints
        self.is_guarded = False
        # The value that each changed key had at the last checkpoint, or None if the key was absent. `crash` restores
        # these values.
        self._before: dict[tuple[ColumnFamily, bytes], bytes | None] = {}
        # The previous values for a checkpoint that is written but not synced. `crash` restores these values after the
        # values in `_before`.
        self._unsynced: dict[tuple[ColumnFamily, bytes], bytes | None] = {}
        # A checkpoint in progress.
        self._running = self._written = False
        self._on_done: Callable[[], None] | None = None
        self._on_written: Callable[[], None] | None = None
        self._result: StorageError | None = None
        self._failure: StorageError | None = None
        self._transaction = 1
        self._watched: ColumnFamily | None = None
        self._watcher: Watcher | None = None
        self._tracker: Tracker | None = None
        self._tally: Tally | None = None
        # Values that are derived from the data.
        self._used_bytes = 0
        self._dirty_bytes = 0
        self._checkpoints = 0

    # ---- writes ----

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """Set `key` in the open transaction."""
        assert 0 < len(key) <= ENGINE_KEY_BYTES_MAX
        table = self.tables[cf]
        before = table.get(key)
        self._before.setdefault((cf, key), before)
        table[key] = value
        size = len(key) + len(value) + PAIR_OVERHEAD_BYTES
        self._dirty_bytes += size
        self._used_bytes += size if before is None else len(value) - len(before)
        if self._tally is not None and cf in COUNTED_FAMILIES:
            if before is not None:
                self._tally.removed(key, len(key) + len(before), was_last=False, estimated=False)
            is_first = before is None and self._is_only_version(cf, key)
            self._tally.added(key, len(key) + len(value), is_first, value if cf is ColumnFamily.WRITE else b"")
            if self._tracker is not None:
                self._tracker.added(cf, key, value, is_first)
        if cf is self._watched and self._watcher is not None:
            self._watcher.written(key, value)

    def delete(self, cf: ColumnFamily, key: bytes) -> bool:
        """Remove `key`; True if it was there."""
        assert 0 < len(key) <= ENGINE_KEY_BYTES_MAX
        before = self.tables[cf].pop(key, None)
        if before is None:
            return False
        self._before.setdefault((cf, key), before)
        self._dirty_bytes += len(key) + PAIR_OVERHEAD_BYTES
        self._used_bytes -= len(key) + len(before) + PAIR_OVERHEAD_BYTES
        if self._tally is not None and cf in COUNTED_FAMILIES:
            self._tally.removed(key, len(key) + len(before), was_last=self._is_only_version(cf, key), estimated=False)
        if cf is self._watched and self._watcher is not None:
            self._watcher.removed([key])
        return True

    def put_run(self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set ascending keys."""
        following = self.seek_key(cf, keys[0])
        if following is None or following > keys[-1]:
            self._put_new(cf, keys, values, is_adjacent=False)
            return
        for key, value in zip(keys, values, strict=True):
            self.put(cf, key, value)

    def add_commits(
        self, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool], *, is_adjacent: bool
    ) -> None:
        """See Engine. It checks the promises of the caller, on which LMDB relies."""
        table = self.tables[ColumnFamily.WRITE]
        assert not any(key in table for key in keys)
        were_first = self._put_new(ColumnFamily.WRITE, keys, values, is_adjacent=is_adjacent)
        assert were_first == list(are_first)
        if is_adjacent:
            assert len({key[:-TS_BYTES] for key in table.irange(keys[0], keys[-1])}) == len(keys)

    def _put_new(
        self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes], *, is_adjacent: bool
    ) -> list[bool]:
        """Set new keys, and return which are the first records of their user keys. As in LMDB, the tally, the tracker
        and the watcher each get one call afterwards."""
        assert keys and list(keys) == sorted(keys)
        tally = self._tally
        watcher = self._watcher
        self._tally = self._watcher = None
        are_first = []
        for key, value in zip(keys, values, strict=True):
            self.put(cf, key, value)
            are_first.append(self._is_only_version(cf, key))
        self._tally = tally
        self._watcher = watcher

        if tally is not None and cf in COUNTED_FAMILIES:
            sizes = [len(key) + len(value) for key, value in zip(keys, values, strict=True)]
            tally.added_run(keys, sizes, are_first, values if cf is ColumnFamily.WRITE else [b""] * len(keys))
            if self._tracker is not None:
                self._tracker.added_run(cf, keys, values, are_first)
        if cf is self._watched and watcher is not None:
            watcher.written_run(keys, values, is_adjacent=is_adjacent)
        return are_first

    def delete_run(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int) -> int:
        """Remove the first keys of a range, and return their number. As in LMDB, the watcher is told afterwards."""
        keys = list(islice(self.tables[cf].irange(start, end or None, inclusive=(True, False)), records_max))
        watcher = self._watcher
        self._watcher = None
        for key in keys:
            self.delete(cf, key)
        self._watcher = watcher
        if keys and cf is self._watched and watcher is not None:
            watcher.removed(keys)
        return len(keys)

    def watch(self, cf: ColumnFamily, watcher: Watcher) -> None:
        """Tell `watcher` of each change of a column family from now on."""
        self._watched = cf
        self._watcher = watcher

    def watcher(self, cf: ColumnFamily) -> Watcher | None:
        """The watcher of a column family, or None."""
        return self._watcher if cf is self._watched else None

    def track(self, tracker: Tracker) -> None:
        """Tell `tracker` of each new record from now on."""
        self._tracker = tracker

    def tracker(self) -> Tracker | None:
        """The tracker, or None."""
        return self._tracker

    def transaction(self) -> int:
        """Number of the open transaction."""
        return self._transaction

    def dirty_bytes(self) -> int:
        """Bytes of keys and values changed since the last checkpoint."""
        return self._dirty_bytes

    # ---- sizes ----

    def count(self, tally: Tally) -> None:
        """Tell `tally` the size of each change from now on."""
        self._tally = tally

    def tally(self) -> Tally | None:
        """The tally, or None."""
        return self._tally

    def _is_only_version(self, cf: ColumnFamily, key: bytes) -> bool:
        """Whether `key` belongs to WRITE, and its user key has no other record there."""
        if cf is not ColumnFamily.WRITE:
            return False
        encoded = key[:-TS_BYTES]
        for other in self.tables[cf].irange(encoded):
            if other != key:
                return not other.startswith(encoded)
        return True

    def first_keys(self, cf: ColumnFamily, start: bytes, end: bytes, count: int) -> list[bytes]:
        """The first keys of a range."""
        return [key for key, _value in islice(self.scan(cf, start, end), count)]

    def record_sizes(
        self, cf: ColumnFamily, start: bytes, end: bytes, cost: int
    ) -> tuple[list[tuple[bytes, int]], bytes]:
        """The sizes of the first records of a range, and the next key."""
        sizes: list[tuple[bytes, int]] = []
        left_bytes = cost * SCAN_COST_BYTES
        for key, value in self.scan(cf, start, end):
            if left_bytes <= 0:
                return sizes, key
            sizes.append((key, len(key) + len(value)))
            left_bytes -= SCAN_COST_BYTES + len(key) + len(value)
        return sizes, b""

    def estimate(self, cf: ColumnFamily) -> list[Bucket]:
        """Buckets whose sizes are estimated from their first records."""
        table = self.tables[cf]
        buckets = []
        step = len(table) // ESTIMATE_BUCKETS_MAX + 1
        for at in range(0, len(table), step):
            (key, value) = table.peekitem(at)
            records = min(step, len(table) - at)
            is_first = not at or table.peekitem(at - 1)[0][:-TS_BYTES] != key[:-TS_BYTES]
            buckets.append(Bucket(key, records * (len(key) + len(value)), records, records * is_first, True))
        return buckets

    # ---- checkpoints ----

    def checkpoint(self) -> None:
        """Make the current state durable. Raises the errors of `Engine.checkpoint`."""
        self.begin_checkpoint(lambda: None)
        self.finish_checkpoint()

    def begin_checkpoint(self, on_done: Callable[[], None], on_written: Callable[[], None] | None = None) -> None:
        """Start a checkpoint; see `manual_checkpoints` for when it ends."""
        self._assert_usable()
        assert not self._running, "the last checkpoint is still being synced"
        if self._watcher is not None:
            self._watcher.before_checkpoint()
        if self._tracker is not None:
            self._tracker.before_checkpoint()
        if self._tally is not None:
            self._tally.before_checkpoint()
        self._running = True
        self._on_done = on_done
        self._on_written = on_written
        self.tables = _Closed("a checkpoint is running")
        if not self.manual_checkpoints:
            self.complete_checkpoint()

    def write_checkpoint(self) -> None:
        """Write the checkpoint that was begun. If writing fails, the checkpoint ends."""
        assert self._running and not self._written
        try:
            site("checkpoint.commit")
            self._write()
        except StorageError as error:
            self._end(error)
            return
        self._written = True
        if self._on_written is not None:
            self._on_written()

    def complete_checkpoint(self) -> None:
        """Complete the checkpoint that was begun, and call its `on_done`."""
        if not self._written:
            self.write_checkpoint()
        if not self._written:
            return
        failure = self._failure
        self._failure = None
        try:
            site("checkpoint.written")
            if failure is not None:
                raise failure
            self._unsynced.clear()
            self._checkpoints += 1
            site("checkpoint.committed")
        except StorageError as error:
            failure = error
        self._end(failure)

    def _end(self, error: StorageError | None) -> None:
        on_done = self._on_done
        self._on_done = None
        assert on_done is not None
        self._result = error
        on_done()

    def resume(self) -> None:
        """Use the engine again before the checkpoint is durable."""
        assert self._written
        self.tables = self._live_tables

    def finish_checkpoint(self) -> None:
        """Finish what `begin_checkpoint` started, and raise what `checkpoint` would raise."""
        assert self._running
        if self._on_done is not None:
            self.complete_checkpoint()
        self._running = self._written = False
        result = self._result
        self._result = None
        if result is None or isinstance(result, OutOfSpaceError):
            self.tables = self._live_tables
        else:
            self.tables = _Closed("its disk has failed")
            self._roll_back()
        if result is not None:
            raise result

    def fail_next_checkpoint(self, error: StorageError) -> None:
        """Make the next checkpoint raise `error`."""
        self._failure = error

    def _write(self) -> None:
        if isinstance(self._failure, OutOfSpaceError):
            failure = self._failure
            self._failure = None
            raise failure
        if self.capacity_bytes is not None and self._used_bytes > self.capacity_bytes:
            raise OutOfSpaceError(f"simulated disk of {self.capacity_bytes} bytes is full")
        assert not self._unsynced
        self._transaction += bool(self._before)
        self._unsynced = self._before
        self._before = {}
        self._dirty_bytes = 0

    def crash(self) -> None:
        """Lose everything since the last durable checkpoint. The engine may then be used as if opened again."""
        self._roll_back()
        self._running = self._written = False
        self._on_done = self._on_written = None
        self._result = None
        self._failure = None
        self.tables = self._live_tables

    def _roll_back(self) -> None:
        self._transaction -= bool(self._unsynced)
        self._watcher = self._tally = self._tracker = None  # they belong to the process that has ended
        for undo in (self._before, self._unsynced):
            for (cf, key), value in undo.items():
                if value is None:
                    self._live_tables[cf].pop(key, None)
                else:
                    self._live_tables[cf][key] = value
            undo.clear()
        self._dirty_bytes = 0
        self._used_bytes = sum(
            len(key) + len(value) + PAIR_OVERHEAD_BYTES for table in self._live_tables for key, value in table.items()
        )

    # ---- snapshots, statistics, close ----

    def snapshot(self) -> MemorySnapshot:
        """A copy of the last checkpoint. It takes O(size), which is enough for simulated stores."""
        self._assert_usable()
        tables = tuple(table.copy() for table in self.tables)
        for (cf, key), value in self._before.items():
            if value is None:
                tables[cf].pop(key, None)
            else:
                tables[cf][key] = value
        return MemorySnapshot(tables)

    def read_block_uncached(
        self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int
    ) -> Block:
        """The same as `read_block`, because this engine has no page cache."""
        return self.read_block(cf, start, end, records_max, bytes_max)

    def note_scans(self) -> None:
        """Do nothing, because this engine has no pages to check."""

    def confirm_scans(self) -> None:
        """Do nothing, because this engine has no pages to check."""

    def checking_scans(self) -> AbstractContextManager[None]:
        """Do nothing, because this engine has no pages to check."""
        return nullcontext()

    def set_guarded(self, *, guarded: bool) -> None:
        """See Engine. This engine has no pages to check."""
        self.is_guarded = guarded

    def check_file(self) -> Generator[None]:
        """Do nothing, because this engine has no file to check."""
        yield from ()

    def statistics(self) -> EngineStatistics:
        """Estimated sizes, in which each pair counts as its key, its value and PAIR_OVERHEAD_BYTES."""
        return EngineStatistics(
            map_bytes=self.capacity_bytes or 0,
            used_bytes=self._used_bytes,
            dirty_bytes=self._dirty_bytes,
            checkpoints=self._checkpoints,
            entries=sum(len(table) for table in self._live_tables),
            locks=len(self._live_tables[ColumnFamily.LOCK]),
            readers=0,
        )

    def close(self) -> None:
        """Drop the open transaction. `crash` opens the engine again, as a restarted process would."""
        self.crash()
        self.tables = _Closed("the engine is closed")

    def _assert_usable(self) -> None:
        if isinstance(self.tables, _Closed):
            self.tables[0]
