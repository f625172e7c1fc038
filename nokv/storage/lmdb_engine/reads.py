"""Reads of one LMDB transaction. The engine, its snapshots and tools use them.

Every value is checked (file_format/checksums.py). But LMDB's pages have no checksums, and a damaged key sends a search
to the wrong place. So a read that does not find its key verifies that the key is really absent: the records on both
sides of that place must match their checksums, and the wanted key must lie between them. Values in DEFAULT can be long,
so `get` and `seek_key` check only the order of the keys in that column family.

A disk can also write a leaf over another leaf, and then all records are intact. But the records of such a leaf have two
places, and a search from the root leads to the other one. So the neighbours of an absent key, and the last record of a
scan, are searched again and must have the same neighbours there.

After `_take` has removed the transaction, every read raises an error.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, ClassVar, Final, NoReturn

import lmdb
from google_crc32c import extend

from nokv.storage.engine import Block, ColumnFamily, CorruptionError, StorageError
from nokv.storage.keys import ABOVE_ALL_KEYS, ENGINE_KEY_BYTES_MAX, TS_BYTES
from nokv.storage.lmdb_engine.blocks import read_block
from nokv.storage.lmdb_engine.file_format import (
    CHECKSUM_BYTES,
    RESIDUE,
    SEEDS,
    CheckedTree,
    Pages,
    database_name,
    misplaced,
    parse_tree,
    unseal,
)
from nokv.storage.lmdb_engine.read_ahead import LONG_VALUE_BYTES, RUN_BYTES, ReadAhead

UNREAD_RECORD_BYTES: Final = 512
"""A record counts as this many bytes in a run of reads (read_ahead.py) if only its key is read."""
SCAN_BLOCK_RECORDS_MIN: Final = 16
SCAN_BLOCK_RECORDS_MAX: Final = 256
SCAN_BLOCK_BYTES: Final = 256 << 10
"""Limits of the blocks that a checked scan reads ahead of its caller."""

_DEFAULT: Final = ColumnFamily.DEFAULT
_LOCK: Final = ColumnFamily.LOCK
_WRITE: Final = ColumnFamily.WRITE
_CORRUPTION: Final = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.PanicError)


def translate(error: lmdb.Error, doing: str) -> StorageError:
    """The storage error that corresponds to an LMDB error."""
    if isinstance(error, _CORRUPTION):
        return CorruptionError(f"LMDB found its own structure damaged while {doing}: {error}")
    return StorageError(f"LMDB failed while {doing}: {error}")


class Closed:
    """Replaces a transaction that must not be used any more, so that every use raises. So reads need not check whether
    their transaction is open."""

    __slots__ = ("_error",)

    def __init__(self, error: Exception) -> None:
        self._error = error

    def __getattr__(self, name: str) -> NoReturn:
        raise self._error


class LmdbReads:
    """Reads of one LMDB transaction, with one reused cursor for each column family.

    The methods update the counters of read_ahead.py inline, because a function call would slow down every request.
    """

    __slots__ = (
        "_ahead",
        "_checked_trees",
        "_cursors",
        "_dbs",
        "_empty",
        "_has_branches",
        "_pages",
        "_scanned",
        "_txn",
    )
    _txn: Any
    _cursors: list[Any]
    _copies: ClassVar[bool] = False
    """Whether this reader copies whole regions, chunk by chunk. Its scans then use read-ahead from their start."""

    def __init__(self, dbs: tuple[Any, ...], ahead: ReadAhead) -> None:
        self._dbs = dbs
        self._ahead = ahead
        self._pages: Pages | None = None
        """The pages of the file. They are set only while scans must check the pages that they read."""
        self._scanned: list[tuple[ColumnFamily, bytes, bytes, int]] | None = None
        """The arguments of `check_run` for each scan that has stopped, or None if nobody asks for them."""
        self._has_branches = [False for _ in ColumnFamily]
        """Whether each tree had several leaves at the start of the transaction. Later pages are only in memory."""
        self._take(AssertionError("not open"))

    def _use(self, txn: Any) -> None:
        """Read from `txn` from now on."""
        self._txn = txn
        self._checked_trees: dict[ColumnFamily, CheckedTree] = {}
        try:
            # Empty column families need no lookups: LOCK without open transactions, DEFAULT without long values.
            stats = [txn.stat(db) for db in self._dbs]
            self._empty = [stat["entries"] == 0 for stat in stats]
            self._has_branches = [stat["depth"] > 1 for stat in stats]
            self._cursors = [txn.cursor(db) for db in self._dbs]
        except lmdb.Error as error:
            raise translate(error, "reading") from error

    def _take(self, error: Exception) -> Any:
        """Return the transaction. Every later use of it through this object raises `error`."""
        txn = getattr(self, "_txn", None)
        self._txn = Closed(error)
        self._empty = [False for _ in ColumnFamily]
        self._cursors = [self._txn for _ in ColumnFamily]
        return txn

    def _failed(self, error: lmdb.Error | StorageError) -> Exception:
        """The exception to raise for a failed read."""
        return error if isinstance(error, StorageError) else translate(error, "reading")

    def _prefetch(self, cf: ColumnFamily, key: bytes) -> None:
        """A hook that does nothing here. LmdbEngine overrides it to request all pages of a long value from the disk at
        once. The other readers scan, so the kernel's read-ahead is enough for them."""

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The value of `key`, or None."""
        ahead = self._ahead
        if cf is _LOCK:
            if ahead.is_running:
                ahead.end_run()
            ahead.bytes_left = RUN_BYTES
        if self._empty[cf]:
            return None
        try:
            if cf is _LOCK:  # most keys have no lock, so begin with the search that verifies an absence
                found = _find(cf, self._cursors[cf], key, self._has_branches[cf])
                return found[1] if found is not None and found[0] == key else None
            if ahead.cold_checks and not ahead.is_on:
                self._prefetch(cf, key)
            stored = self._txn.get(key, None, self._dbs[cf])
            if stored is None:
                if _find_key(cf, self._cursors[cf], key, self._has_branches[cf]) == key:
                    raise misplaced(cf, key)
                return None
            ahead.bytes_left -= (size_bytes := len(stored))
            if size_bytes >= LONG_VALUE_BYTES:
                ahead.check()
            return unseal(cf, key, stored)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The first pair whose key is >= `key`, or None."""
        if self._empty[cf]:
            return None
        ahead = self._ahead
        if ahead.bytes_left < 0:
            ahead.step()
        try:
            found = _find(cf, self._cursors[cf], key, self._has_branches[cf])
            if found is not None:
                ahead.bytes_left -= len(found[0]) + len(found[1])
            return found
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None

    def seek_key(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """The first key >= `key`, or None. No long value is read."""
        if self._empty[cf]:
            return None
        try:
            found = _find_key(cf, self._cursors[cf], key, self._has_branches[cf])
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None
        if found is not None:
            self._ahead.bytes_left -= UNREAD_RECORD_BYTES
        return found

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The last pair whose key is < `key` (b"" = the last pair of all), or None."""
        try:
            found, stored = _find_before(cf, self._cursors[cf], key, self._has_branches[cf])
            if not found:
                return None
            ahead = self._ahead
            ahead.last_key = found
            if ahead.paused and found[:-TS_BYTES] in ahead.paused:
                ahead.resume(found[:-TS_BYTES])
            return found, stored[:-CHECKSUM_BYTES]
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """See Reader."""
        return self._read_in_run(self._pages, cf, start, end, (records_max, bytes_max))

    def _read_in_run(
        self, pages: Pages | None, cf: ColumnFamily, start: bytes, end: bytes, limits: tuple[int, int]
    ) -> Block:
        """A block that continues the current run of reads, like a scan."""
        ahead = self._ahead
        if cf is _DEFAULT or self._copies:
            ahead.begin_bulk()
        elif start in ahead.paused:
            ahead.resume(start)
        block = self._read_block(pages, cf, start, end, limits)
        if block.keys:
            ahead.last_key = block.following or block.keys[-1]
            ahead.bytes_left -= len(block.keys) * (len(block.keys[0]) + len(block.values[0]))
            if ahead.bytes_left < 0:
                ahead.step()
        return block

    def _read_block(
        self, pages: Pages | None, cf: ColumnFamily, start: bytes, end: bytes, limits: tuple[int, int]
    ) -> Block:
        if self._empty[cf]:
            return Block([], [], b"")
        try:
            tree = None if pages is None else self._checked_tree(pages, cf)
            return read_block(self._txn, self._dbs[cf], cf, tree, start, end, limits)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None

    def _checked_tree(self, pages: Pages, cf: ColumnFamily) -> CheckedTree:
        """The tree of the last commit, with the pages that this transaction has checked."""
        tree = self._checked_trees.get(cf)
        if tree is None or tree.pages is not pages:
            tree = self._checked_trees[cf] = CheckedTree(pages, parse_tree(self._txn.get(database_name(cf))))
        return tree

    def _checked_scan(self, pages: Pages, cf: ColumnFamily, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The blocks grow, because many scans end after a few records."""
        ahead = self._ahead
        records = SCAN_BLOCK_RECORDS_MIN
        while True:
            keys, values, start = self._read_block(pages, cf, start, end, (records, SCAN_BLOCK_BYTES))
            record_bytes = (sum(map(len, keys)) + sum(map(len, values))) // max(len(keys), 1)
            for pair in zip(keys, values, strict=True):
                ahead.last_key = pair[0]
                ahead.bytes_left -= record_bytes
                if ahead.bytes_left < 0:
                    ahead.step()
                yield pair
            self._txn.id()  # raises if the transaction has ended meanwhile, as any other scan does
            if not start:
                return
            records = min(4 * records, SCAN_BLOCK_RECORDS_MAX)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with start <= key < end (b"" as end: no bound), in key order or its reverse."""
        ahead = self._ahead
        # A read of LOCK begins a new request, and garbage collection scans scattered keys in reverse. So neither
        # continues the current run of reads (read_ahead.py).
        if cf is _LOCK or reverse:
            if ahead.is_running:
                ahead.end_run()
            ahead.bytes_left = RUN_BYTES
        elif cf is _DEFAULT or self._copies:
            # Such a scan is part of copying or hashing a whole region. So read ahead, even if the scan reads only a few
            # records at a time.
            ahead.begin_bulk()
        elif start in ahead.paused:
            ahead.resume(start)
        if self._pages is None or reverse:
            return self._scan(cf, start, end, reverse)
        return self._checked_scan(self._pages, cf, start, end)

    def _scan(self, cf: ColumnFamily, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        if self._empty[cf]:
            return
        ahead = self._ahead
        has_branches = self._has_branches[cf]
        scanned = self._scanned if has_branches else None
        first = last = ABOVE_ALL_KEYS if reverse else b""
        steps = 0
        try:
            cursor = self._txn.cursor(self._dbs[cf])
            place = _place_before if reverse else _place_at
            if not place(cf, cursor, end if reverse else start, has_branches):
                return
            seeds = SEEDS[cf]
            first = cursor.key()
            # `steps` is the number of records from `first` to `key`.
            for steps, (key, stored) in enumerate(cursor.iterprev() if reverse else cursor.iternext()):  # noqa: B007
                key_bytes = len(key)  # `unseal` is inlined for speed (benchmark `scan`)
                if key_bytes > ENGINE_KEY_BYTES_MAX or extend(seeds[key_bytes], key + stored) != RESIDUE:
                    _refuse(cf, key, stored)
                if key >= last if reverse else key <= last:
                    raise misplaced(cf, key)
                last = key
                if key < start if reverse else end and key >= end:
                    return
                ahead.last_key = key
                ahead.bytes_left = bytes_left = ahead.bytes_left - key_bytes - len(stored)
                if bytes_left < 0:
                    ahead.step()
                yield key, stored[:-CHECKSUM_BYTES]
        except (lmdb.Error, CorruptionError) as error:
            steps = 0
            raise self._failed(error) from None
        finally:
            if steps and scanned is not None:
                scanned.append((cf, first, last, steps))


def check_run(cf: ColumnFamily, cursor: Any, first: bytes, last: bytes, steps: int) -> None:
    """Verify that `first` lies `steps` records from the place to which the root leads for `last`. `cursor` is new."""
    back = cursor.iterprev if first < last else cursor.iternext
    if not cursor.set_key(last) or next(islice(back(values=False), steps, None), None) != first:
        raise misplaced(cf, first)


def _check_gap(cf: ColumnFamily, cursor: Any, below: bytes, above: bytes) -> None:
    """Verify that two adjacent records are adjacent too where the root leads for each of them. b"" stands for an end of
    the tree. The cursor moves from `below` to `above`.

    LMDB searches only the cursor's leaf if that leaf has the key. So each search begins at the other record.
    """
    if below and above:
        is_gap = cursor.set_key(above) and cursor.prev() and cursor.key() == below and cursor.next()
        is_gap = is_gap and cursor.set_key(below) and cursor.next() and cursor.key() == above
    elif above:
        is_gap = cursor.last() and cursor.set_key(above) and not cursor.prev() and cursor.first()
    else:
        is_gap = cursor.first() and cursor.set_key(below) and not cursor.next()
    if not is_gap:
        raise misplaced(cf, below or above)


def _find(cf: ColumnFamily, cursor: Any, key: bytes, has_branches: bool) -> tuple[bytes, bytes] | None:
    """The first pair whose key is >= `key`, or None.

    Unless the key matches exactly, the preceding record is checked too, to verify that the search has ended at the
    right place. Unless the pair is a version of the key, the gap is checked as well. Every read of a key calls this
    function, so `unseal` is inlined.
    """
    seeds = SEEDS[cf]
    try:
        if cursor.set_range(key):
            above, stored = cursor.item()
            if extend(seeds[len(above)], above + stored) != RESIDUE or above < key:
                _refuse(cf, above, stored)
            found = above, stored[:-CHECKSUM_BYTES]
            if above == key:
                return found
            if not cursor.prev():
                if has_branches:
                    _check_gap(cf, cursor, b"", above)
                return found
        elif cursor.last():
            above = b""
            found = None
        else:
            return None
        below, stored = cursor.item()
        if extend(seeds[len(below)], below + stored) != RESIDUE or below >= key:
            _refuse(cf, below, stored)
    except IndexError:
        _refuse(cf, *cursor.item())
    if has_branches and not (cf is _WRITE and above and key.startswith(above[:-TS_BYTES])):
        _check_gap(cf, cursor, below, above)
    return found


def _find_key(cf: ColumnFamily, cursor: Any, key: bytes, has_branches: bool) -> bytes | None:
    """Like `_find`, but returns only the key and reads no long value."""
    if cf is not _DEFAULT:
        found = _find(cf, cursor, key, has_branches)
        return None if found is None else found[0]
    above: bytes = cursor.key() if cursor.set_range(key) else b""
    below: bytes = cursor.key() if (cursor.prev() if above else cursor.last()) else b""
    if b"" < above < key or (below and below >= key):
        raise misplaced(cf, key)
    if has_branches and above != key and (below or above):
        _check_gap(cf, cursor, below, above)
    return above or None


def _place_at(cf: ColumnFamily, cursor: Any, key: bytes, has_branches: bool) -> bool:
    """Put the cursor on the first key >= `key`.

    Returns False if there is no such key. The preceding record is checked to verify the position. The caller checks the
    record at the cursor.
    """
    above: bytes = cursor.key() if cursor.set_range(key) else b""
    if b"" < above < key:
        raise misplaced(cf, key)
    below = b""
    if cursor.prev() if above else cursor.last():
        below, stored = cursor.item()
        key_bytes = len(below)
        if key_bytes > ENGINE_KEY_BYTES_MAX or extend(SEEDS[cf][key_bytes], below + stored) != RESIDUE or below >= key:
            _refuse(cf, below, stored)
    if has_branches and (below or above):
        _check_gap(cf, cursor, below, above)
    elif above:
        return bool(cursor.next() if below else cursor.set_range(key))
    return bool(above)


def _find_before(cf: ColumnFamily, cursor: Any, key: bytes, has_branches: bool) -> tuple[bytes, bytes]:
    """The last key < `key` (b"": the last of all) with its verified stored value, or empty bytes if there is none. The
    following record is checked to verify the position."""
    seeds = SEEDS[cf]
    above = below = stored = b""
    try:
        if key and cursor.set_range(key):
            above, following = cursor.item()
            if extend(seeds[len(above)], above + following) != RESIDUE or above < key:
                _refuse(cf, above, following)
        if cursor.prev() if above else cursor.last():
            below, stored = cursor.item()
            if extend(seeds[len(below)], below + stored) != RESIDUE or (key and below >= key):
                _refuse(cf, below, stored)
    except IndexError:
        _refuse(cf, *cursor.item())
    if has_branches and (below or above):
        _check_gap(cf, cursor, below, above)
    return below, stored


def _place_before(cf: ColumnFamily, cursor: Any, key: bytes, has_branches: bool) -> bool:
    """Put the cursor on the result of `_find_before`. Returns False if there is none."""
    below, _stored = _find_before(cf, cursor, key, has_branches)
    return bool(below and cursor.set_key(below))


def _refuse(cf: ColumnFamily, key: bytes, stored: bytes) -> NoReturn:
    """Raise the error for a record that is damaged, or else in the wrong place."""
    unseal(cf, key, stored)
    raise misplaced(cf, key)
