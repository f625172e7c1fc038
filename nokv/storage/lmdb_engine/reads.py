"""Reads of one LMDB transaction. The engine, its snapshots and tools use them.

Every value is checked (checksums.py). But LMDB's pages have no checksums, and a damaged key sends a search to the
wrong place. So a read that does not find its key verifies that the key is really absent: the records on both sides of
that place must match their checksums, and the wanted key must lie between them. Values in DEFAULT can be long, so `get`
and `seek_key` check only the order of the keys in that column family.

After `_take` has removed the transaction, every read raises an error.
"""

from collections.abc import Iterator
from typing import Any, ClassVar, Final, NoReturn

import lmdb
from google_crc32c import extend

from nokv.storage.engine import Block, ColumnFamily, CorruptionError, StorageError
from nokv.storage.keys import ABOVE_ALL_KEYS, ENGINE_KEY_BYTES_MAX, TS_BYTES
from nokv.storage.lmdb_engine.blocks import read_block
from nokv.storage.lmdb_engine.checked_tree import CheckedTree
from nokv.storage.lmdb_engine.checksums import CHECKSUM_BYTES, RESIDUE, SEEDS, misplaced, unseal
from nokv.storage.lmdb_engine.pages import TREE, Pages, Tree
from nokv.storage.lmdb_engine.read_ahead import LONG_VALUE_BYTES, RUN_BYTES, ReadAhead

UNREAD_RECORD_BYTES: Final = 512
"""A record counts as this many bytes in a run of reads (read_ahead.py) if only its key is read."""
SCAN_BLOCK_RECORDS_MIN: Final = 16
SCAN_BLOCK_RECORDS_MAX: Final = 256
SCAN_BLOCK_BYTES: Final = 256 << 10
"""Limits of the blocks that a checked scan reads ahead of its caller."""

_DEFAULT: Final = ColumnFamily.DEFAULT
_LOCK: Final = ColumnFamily.LOCK
_CORRUPTION: Final = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.InvalidError, lmdb.PanicError)


def database_name(cf: ColumnFamily) -> bytes:
    """The name of a column family in LMDB's main database."""
    return cf.name.lower().encode()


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

    __slots__ = ("_ahead", "_checked_trees", "_cursors", "_dbs", "_empty", "_pages", "_txn")
    _txn: Any
    _cursors: list[Any]
    _copies: ClassVar[bool] = False
    """Whether this reader copies whole regions, chunk by chunk. Its scans then use read-ahead from their start."""

    def __init__(self, dbs: tuple[Any, ...], ahead: ReadAhead) -> None:
        self._dbs = dbs
        self._ahead = ahead
        self._pages: Pages | None = None
        """The pages of the file. They are set only while scans must check the pages that they read."""
        self._take(AssertionError("not open"))

    def _use(self, txn: Any) -> None:
        """Read from `txn` from now on."""
        self._txn = txn
        self._checked_trees: dict[ColumnFamily, CheckedTree] = {}
        try:
            # Empty column families need no lookups: LOCK without open transactions, DEFAULT without long values.
            self._empty = [txn.stat(db)["entries"] == 0 for db in self._dbs]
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
                found = _find(cf, self._cursors[cf], key)
                return found[1] if found is not None and found[0] == key else None
            if ahead.cold_checks and not ahead.is_on:
                self._prefetch(cf, key)
            stored = self._txn.get(key, None, self._dbs[cf])
            if stored is None:
                if _find_key(cf, self._cursors[cf], key) == key:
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
            found = _find(cf, self._cursors[cf], key)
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
            found = _find_key(cf, self._cursors[cf], key)
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None
        if found is not None:
            self._ahead.bytes_left -= UNREAD_RECORD_BYTES
        return found

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """The last pair whose key is < `key` (b"" = the last pair of all), or None."""
        try:
            cursor = self._cursors[cf]
            if not _place_before(cf, cursor, key):
                return None
            found, stored = cursor.item()
            self._ahead.last_key = found
            if found[:-TS_BYTES] in self._ahead.paused:
                self._ahead.resume(found[:-TS_BYTES])
            return found, unseal(cf, found, stored)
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
            tree = self._checked_trees[cf] = CheckedTree(pages, Tree(*TREE.unpack(self._txn.get(database_name(cf)))))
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
        try:
            cursor = self._txn.cursor(self._dbs[cf])
            if not (_place_before(cf, cursor, end) if reverse else _place_at(cf, cursor, start)):
                return
            seeds = SEEDS[cf]
            last = ABOVE_ALL_KEYS if reverse else b""
            stored_pairs = cursor.iterprev() if reverse else cursor.iternext()
            for key, stored in stored_pairs:
                key_bytes = len(key)  # `unseal` is inlined for speed (benchmark `scan`)
                if key_bytes > ENGINE_KEY_BYTES_MAX or extend(seeds[key_bytes], key + stored) != RESIDUE:
                    _refuse(cf, key, stored)
                if key >= last if reverse else key <= last:
                    raise misplaced(cf, key)
                if key < start if reverse else end and key >= end:
                    return
                ahead.last_key = last = key
                ahead.bytes_left -= key_bytes + len(stored)
                if ahead.bytes_left < 0:
                    ahead.step()
                yield key, stored[:-CHECKSUM_BYTES]
        except (lmdb.Error, CorruptionError) as error:
            raise self._failed(error) from None


def _find(cf: ColumnFamily, cursor: Any, key: bytes) -> tuple[bytes, bytes] | None:
    """The first pair whose key is >= `key`, or None.

    Unless the key matches exactly, the preceding record is checked too, to verify that the search has ended at the
    right place. Every read of a key calls this function, so `unseal` is inlined.
    """
    seeds = SEEDS[cf]
    try:
        if cursor.set_range(key):
            near, stored = cursor.item()
            if extend(seeds[len(near)], near + stored) != RESIDUE or near < key:
                _refuse(cf, near, stored)
            found = near, stored[:-CHECKSUM_BYTES]
            if near == key or not cursor.prev():
                return found
        elif cursor.last():
            found = None
        else:
            return None
        near, stored = cursor.item()
        if extend(seeds[len(near)], near + stored) != RESIDUE or near >= key:
            _refuse(cf, near, stored)
    except IndexError:
        _refuse(cf, near, stored)
    return found


def _find_key(cf: ColumnFamily, cursor: Any, key: bytes) -> bytes | None:
    """Like `_find`, but returns only the key and reads no long value."""
    if cf is not _DEFAULT:
        found = _find(cf, cursor, key)
        return None if found is None else found[0]
    above: bytes | None = cursor.key() if cursor.set_range(key) else None
    has_below = cursor.last() if above is None else cursor.prev()
    if (above is not None and above < key) or (has_below and cursor.key() >= key):
        raise misplaced(cf, key)
    return above


def _place_at(cf: ColumnFamily, cursor: Any, key: bytes) -> bool:
    """Put the cursor on the first key >= `key`.

    Returns False if there is no such key. The preceding record is checked to verify the position. The caller checks the
    record at the cursor.
    """
    placed: bool = cursor.set_range(key)
    if placed and cursor.key() < key:
        raise misplaced(cf, key)
    if not (cursor.prev() if placed else cursor.last()):
        return placed and cursor.set_range(key)
    below, stored = cursor.item()
    if len(below) > ENGINE_KEY_BYTES_MAX or extend(SEEDS[cf][len(below)], below + stored) != RESIDUE or below >= key:
        _refuse(cf, below, stored)
    return placed and cursor.next()


def _place_before(cf: ColumnFamily, cursor: Any, key: bytes) -> bool:
    """Put the cursor on the last key < `key` (b"": the last of all).

    Returns False if there is no such key. The following record is checked to verify the position.
    """
    if key and cursor.set_range(key):
        above, stored = cursor.item()
        unseal(cf, above, stored)
        if above < key:
            raise misplaced(cf, key)
        placed: bool = cursor.prev()
    else:
        placed = cursor.last()
    if placed and key and cursor.key() >= key:
        raise misplaced(cf, key)
    return placed


def _refuse(cf: ColumnFamily, key: bytes, stored: bytes) -> NoReturn:
    """Raise the error for a record that is damaged, or else in the wrong place."""
    unseal(cf, key, stored)
    raise misplaced(cf, key)
