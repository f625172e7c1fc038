"""Writes to the open LMDB transaction of the engine. Each change is also reported to the objects that depend on it:

- the `PageBound`, from which a checkpoint knows how much space it needs;
- the new file of a running compaction;
- the watcher, the tracker and the tally (nokv.storage.engine), which keep derived data.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from operator import add, ne
from typing import Final

import lmdb

from nokv.storage.engine import COUNTED_FAMILIES, ColumnFamily, CorruptionError, Tally, Tracker, Watcher
from nokv.storage.keys import ENGINE_KEY_BYTES_MAX, TS_BYTES
from nokv.storage.lmdb_engine.compaction import FileCopy
from nokv.storage.lmdb_engine.file_format import CHECKSUM_BYTES, PAGE_FILL, Pages, misplaced, seal, seal_all
from nokv.storage.lmdb_engine.page_bound import PageBound
from nokv.storage.lmdb_engine.page_filling import LIFTED_PAGES_MAX, parts_of, records_to_lift
from nokv.storage.lmdb_engine.read_ahead import LONG_VALUE_BYTES, ReadAhead
from nokv.storage.lmdb_engine.reads import LmdbReads, translate

LONG_READ_BYTES_MAX: Final = 8 << 20
"""LMDB tells the size of a value only by reading it. To count removed records exactly, a transaction reads up to this
many bytes of long values (LONG_VALUE_BYTES or more). After that, sizes are estimated from the number of freed pages."""

_WRITE: Final = ColumnFamily.WRITE


class LmdbWrites(LmdbReads):
    """Reads and writes of the open transaction. `LmdbEngine` begins and ends the transactions, and sets `_bound` and
    `_page_bytes`."""

    __slots__ = (
        "_bound",
        "_long_read_bytes",
        "_page_bytes",
        "_tallies",
        "_tracker",
        "_watched",
        "_watcher",
        "copy",
        "is_guarded",
    )
    _bound: PageBound
    _page_bytes: int

    def __init__(self) -> None:
        super().__init__((), ReadAhead())
        self._watched: ColumnFamily | None = None
        self._watcher: Watcher | None = None
        self._tracker: Tracker | None = None
        self._tallies: list[Tally | None] = [None for _ in ColumnFamily]
        self._long_read_bytes = 0
        self.is_guarded = False
        """See Engine."""
        self.copy: FileCopy | None = None
        """The new file of a compaction, until a checkpoint has switched to it."""

    def _committed_pages(self) -> Pages | None:
        """The pages of the last commit, or None if the file has an unknown layout."""
        raise NotImplementedError

    def _abort(self, reason: str) -> None:
        """Abort the open transaction, so that no checkpoint saves an incomplete change."""
        raise NotImplementedError

    def put(self, cf: ColumnFamily, key: bytes, value: bytes) -> None:
        """Set `key` in the open transaction."""
        assert 0 < len(key) <= ENGINE_KEY_BYTES_MAX
        self._empty[cf] = False
        stored = seal(cf, key, value)
        size_bytes = len(key) + len(value)
        tally = self._tallies[cf]
        try:
            if tally is None:
                self._txn.put(key, stored, True, True, False, self._dbs[cf])
            else:
                # The cursor finds the place of the record once. It then writes there without another search.
                cursor = self._cursors[cf]
                encoded = key[:-TS_BYTES]
                is_first = cf is _WRITE and not (cursor.set_range(encoded) and cursor.key().startswith(encoded))
                if cursor.put(key, stored, True, False):
                    tally.added(key, size_bytes, is_first, value if cf is _WRITE else b"")
                    if self._tracker is not None:
                        self._tracker.added(cf, key, value, is_first)
                else:
                    self._delete_counted(cf, key, tally)
                    self._bound.note(cf, 0)
                    self.put(cf, key, value)
                    return
        except lmdb.Error as error:
            raise self._failed(translate(error, "writing")) from error
        self._bound.note(cf, size_bytes)
        if self.copy is not None:
            self.copy.put(cf, key, stored)
        if cf is self._watched and self._watcher is not None:
            self._watcher.written(key, value)

    def delete(self, cf: ColumnFamily, key: bytes) -> bool:
        """Remove `key`; True if it was there."""
        assert 0 < len(key) <= ENGINE_KEY_BYTES_MAX
        tally = self._tallies[cf]
        try:
            found: bool = (
                self._txn.delete(key, b"", self._dbs[cf]) if tally is None else self._delete_counted(cf, key, tally)
            )
        except lmdb.Error as error:
            raise self._failed(translate(error, "deleting")) from error
        if found:
            self._bound.note(cf, 0)
            if self.copy is not None:
                self.copy.delete(cf, key)
            if cf is self._watched and self._watcher is not None:
                self._watcher.removed([key])
        return found

    def _delete_counted(self, cf: ColumnFamily, key: bytes, tally: Tally) -> bool:
        """Remove `key` and report its size; True if it was there."""
        cursor = self._cursors[cf]
        if not cursor.set_key(key):
            return False
        estimated = cf is not _WRITE and self._long_read_bytes >= LONG_READ_BYTES_MAX
        if estimated:
            pages = self._txn.stat(self._dbs[cf])["overflow_pages"]
            cursor.delete()
            pages -= self._txn.stat(self._dbs[cf])["overflow_pages"]
            value_bytes = max(pages * self._page_bytes - self._page_bytes // 2, 0)
        else:
            if cf is not _WRITE and self._ahead.cold_checks and not self._ahead.is_on:
                self._prefetch(cf, key)
            value_bytes = len(cursor.value()) - CHECKSUM_BYTES
            cursor.delete()
            if value_bytes >= LONG_VALUE_BYTES:
                self._long_read_bytes += value_bytes
                self._ahead.check()
        encoded = key[:-TS_BYTES]
        was_last = cf is _WRITE and not (cursor.set_range(encoded) and cursor.key().startswith(encoded))
        tally.removed(key, len(key) + value_bytes, was_last=was_last, estimated=estimated)
        return True

    def put_run(self, cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Set ascending keys in the open transaction."""
        following = self.seek_key(cf, keys[0])
        # Stored keys lie among the new keys, so each write may change a different page and is counted alone.
        if following is not None and following <= keys[-1]:
            for key, value in zip(keys, values, strict=True):
                self.put(cf, key, value)
            return
        are_first = self._only_versions(cf, keys) if self._tallies[cf] is not None else []
        self._put_new(cf, keys, values, are_first, self._bound.note_new_run)
        if cf is self._watched and self._watcher is not None:
            self._watcher.written_run(keys, values, is_adjacent=False)

    def add_commits(
        self, keys: Sequence[bytes], values: Sequence[bytes], are_first: Sequence[bool], *, is_adjacent: bool
    ) -> None:
        """See Engine."""
        self._put_new(_WRITE, keys, values, are_first, self._bound.note_all)
        if self._watched is _WRITE and self._watcher is not None:
            self._watcher.written_run(keys, values, is_adjacent=is_adjacent)

    def _put_new(
        self,
        cf: ColumnFamily,
        keys: Sequence[bytes],
        values: Sequence[bytes],
        are_first: Sequence[bool],
        note: Callable[[int, Sequence[int]], None],
    ) -> None:
        """Store and count ascending keys that do not exist. `note` counts their changes for the PageBound."""
        sizes = list(map(add, map(len, keys), map(len, values), strict=True))
        self._empty[cf] = False
        stored = seal_all(cf, keys, values)
        cursor = self._cursors[cf]
        try:
            fills = cf in COUNTED_FAMILIES and not self.is_guarded
            for part, is_gap in parts_of(cursor, keys, sizes, self._page_bytes) if fills else [(slice(None), False)]:
                if is_gap:
                    self._fill_gap(cf, keys[part], stored[part])
                    self._bound.note_new_run(cf, sizes[part])
                else:
                    cursor.putmulti(zip(keys[part], stored[part], strict=True))
                    note(cf, sizes[part])
        except lmdb.Error as error:
            raise self._failed(translate(error, "writing")) from error

        if (tally := self._tallies[cf]) is not None:
            tally.added_run(keys, sizes, are_first, values if cf is _WRITE else [b""] * len(keys))
            if self._tracker is not None:
                self._tracker.added_run(cf, keys, values, are_first)
        if self.copy is not None:
            for key, value in zip(keys, stored, strict=True):
                self.copy.put(cf, key, value)

    def _fill_gap(self, cf: ColumnFamily, keys: Sequence[bytes], stored: list[bytes]) -> None:
        """Store adjacent new records so that their pages are full (page_filling.py)."""
        cursor = self._cursors[cf]
        first_key = keys[0]
        pairs = zip(keys, stored, strict=True)
        if not cursor.set_range(first_key):
            if cursor.putmulti(pairs, append=True)[1] != len(keys):  # LMDB skips a key that is not the last
                self._abort("an append has failed")
                raise self._failed(misplaced(cf, first_key))
            return

        lifted: list[tuple[bytes, bytes]] = []
        if (pages := self._committed_pages()) is not None:
            with suppress(CorruptionError):
                lifted = records_to_lift(cursor, cf, self._checked_tree(pages, cf), first_key)
        if not lifted:
            cursor.putmulti(pairs)
            return

        try:
            for key, _value in lifted:
                if not self._txn.delete(key, b"", self._dbs[cf]):
                    raise self._failed(misplaced(cf, key))
            cursor.putmulti(pairs)
            cursor.putmulti(lifted)
        except BaseException:
            self._abort("lifted records could not be stored again")  # no checkpoint may save their deletion
            raise
        self._bound.note_deleted_run(cf, LIFTED_PAGES_MAX)
        self._bound.note_new_run(cf, [len(key) + len(value) for key, value in lifted])

    def delete_run(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int) -> int:
        """Remove the first keys of a range, and return their number."""
        keys: list[bytes] = []
        sizes: list[int] = []
        self._ahead.begin_bulk()
        try:
            cursor = self._cursors[cf]
            before = self._txn.stat(self._dbs[cf])
            cursor.set_range(start)
            # a deletion moves the cursor to the next key, which is b"" at the end
            while len(keys) < records_max and (key := cursor.key()) and (not end or key < end):
                if cf is _WRITE or self._long_read_bytes < LONG_READ_BYTES_MAX:
                    sizes.append(len(key) + (value_bytes := len(cursor.value()) - CHECKSUM_BYTES))
                    if value_bytes >= LONG_VALUE_BYTES:
                        self._long_read_bytes += value_bytes
                cursor.delete()
                keys.append(key)
            freed = {name: max(0, before[name] - now) for name, now in self._txn.stat(self._dbs[cf]).items()}
        except lmdb.Error as error:
            raise self._failed(translate(error, "deleting")) from error
        if not keys:
            return 0
        self._bound.note_deleted_run(cf, freed["leaf_pages"] + freed["branch_pages"])
        if self.copy is not None:
            for key in keys:
                self.copy.delete(cf, key)
        if (tally := self._tallies[cf]) is not None:
            if estimated := len(sizes) < len(keys):
                freed_bytes = int((freed["leaf_pages"] * PAGE_FILL + freed["overflow_pages"]) * self._page_bytes)
                sizes = [freed_bytes // len(keys)] * len(keys)
            tally.removed_run(keys, sizes, self._only_versions(cf, keys), estimated=estimated)
        if cf is self._watched and self._watcher is not None:
            self._watcher.removed(keys)
        return len(keys)

    def _only_versions(self, cf: ColumnFamily, keys: Sequence[bytes]) -> list[bool]:
        """For each key of a run (the adjacent keys of `put_run` or `delete_run`), say whether its record adds or
        removes a whole user key in WRITE.

        One record is marked for each user key that has no versions outside the run.

        REQUIRES: the run is not stored, and no stored key lies between its keys.
        """
        if cf is not _WRITE:
            return [False] * len(keys)
        encoded = [key[:-TS_BYTES] for key in keys]
        marks = [True, *map(ne, encoded[1:], encoded, strict=False)]
        for edge in (encoded[0], encoded[-1]):
            found = self.seek_key(cf, edge)
            if found is not None and found.startswith(edge):
                marks[encoded.index(edge)] = False
        return marks

    def dirty_bytes(self) -> int:
        """Upper estimate of what the next checkpoint must write."""
        return (self._bound.known_estimate or self._bound.estimate()) * self._page_bytes

    # ---- derived data ----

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

    def count(self, tally: Tally) -> None:
        """Tell `tally` the size of each change from now on."""
        self._tallies = [tally if cf in COUNTED_FAMILIES else None for cf in ColumnFamily]

    def tally(self) -> Tally | None:
        """The tally, or None."""
        return self._tallies[_WRITE]

    def _store_derived_data(self) -> None:
        if self._watcher is not None:
            self._watcher.before_checkpoint()
        if self._tracker is not None:
            self._tracker.before_checkpoint()
        if (tally := self.tally()) is not None:
            tally.before_checkpoint()
        self._long_read_bytes = 0
