"""Reads a block of adjacent records with all checks. Copies, moves, scrubs and backups read whole regions, and a few
calls for a whole block cost a fraction of a Python call for each record (`python -m ops.bench.storage.movement`).

- Each leaf is checked before LMDB touches it, because LMDB crashes on some damage.
- The record before the block and the record after it are verified too, which proves that the block is in its place.
- Little is read beyond the end of the range, because those pages belong to another region.

The checks see the pages of the last commit. If the open transaction has deleted records of the range, LMDB may reach a
leaf before its check, like any single read. The leaf is then checked before the block is returned.
"""

from bisect import bisect_left
from itertools import accumulate, islice
from operator import add, lt
from typing import Any

from nokv.storage.engine import Block, ColumnFamily
from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.file_format import CHECKSUM_BYTES, CheckedTree, misplaced, verify_all


def read_block(
    txn: Any, db: Any, cf: ColumnFamily, tree: CheckedTree | None, start: bytes, end: bytes, limits: tuple[int, int]
) -> Block:
    """See Reader. `limits` are the most records and bytes. `tree` is None if the file has an unknown layout."""
    records_max, bytes_max = limits
    end = end or ABOVE_ALL_KEYS
    if tree is not None:
        tree.check_search(start)
        tree.check_step_back(start)
    cursor = txn.cursor(db)
    is_inside = cursor.set_range(start)
    first = int(cursor.prev() if is_inside else cursor.last())  # the index of the block's first record
    if not first and not cursor.set_range(start):
        if tree is not None:
            tree.check_range(start, end)
        return Block([], [], b"")

    keys, stored = _read_records(txn, db, cf, cursor, tree, end, first, limits)
    inside = bisect_left(keys, end, first)
    del keys[inside + 1 :], stored[inside + 1 :]
    verify_all(cf, keys, stored)
    if not all(map(lt, keys, islice(keys, 1, None), strict=False)) or bisect_left(keys, start) != first:
        raise misplaced(cf, keys[0])

    last = min(inside, first + records_max)
    block_keys = keys[first:last]
    values = [value[:-CHECKSUM_BYTES] for value in stored[first:last]]
    if sum(map(len, block_keys)) + sum(map(len, values)) >= bytes_max:
        sizes = list(accumulate(map(add, map(len, block_keys), map(len, values), strict=True)))
        count = bisect_left(sizes, bytes_max) + 1
        del block_keys[count:], values[count:]
        last = first + count
    return Block(block_keys, values, keys[last] if last < inside else b"")


def _read_records(
    txn: Any,
    db: Any,
    cf: ColumnFamily,
    cursor: Any,
    tree: CheckedTree | None,
    end: bytes,
    first: int,
    limits: tuple[int, int],
) -> tuple[list[bytes], list[bytes]]:
    """Read from the cursor until a record lies beyond the range or the limits. The first `first` records do not count
    for the limits. Returns the keys and the stored values, which are not verified yet."""
    records_max, bytes_max = limits
    stat = txn.stat(db)
    record_bytes = stat["psize"] * stat["leaf_pages"] // max(stat["entries"], 1) + 1  # an estimate
    # Only the checked leaves tell where the long values are. Without them, any record could have a megabyte.
    knows_long_values = stat["overflow_pages"] == (0 if tree is None else tree.overflow_pages)

    keys: list[bytes] = []
    stored: list[bytes] = []
    size_bytes = 0
    beyond = 1
    position = unchecked = cursor.key()
    # Two cursors fill two lists, which is faster than one cursor that creates a tuple for each record.
    twin = txn.cursor(db)
    if not twin.set_key(position):
        raise misplaced(cf, position)
    next_keys = cursor.iternext(values=False)
    next_values = twin.iternext(keys=False)
    while True:
        count = min(first + records_max + 1 - len(keys), max(bytes_max - size_bytes, 0) // record_bytes + 1)
        if not knows_long_values:
            count = 1
        if tree is not None:
            count, unchecked = tree.check_ahead(position, end, count, beyond)
        before = len(keys)
        keys += islice(next_keys, count)
        stored += islice(next_values, count)
        position = keys[-1] + b"\0"
        counted = max(before, first)
        size_bytes += sum(map(len, keys[counted:])) + sum(map(len, stored[counted:]))
        size_bytes -= CHECKSUM_BYTES * (len(keys) - counted)

        has_ended = len(keys) < before + count
        if tree is not None:
            tree.check_range(unchecked, end if has_ended else position)
        if has_ended or (len(keys) > first and keys[-1] >= end) or len(keys) > first + records_max:
            return keys, stored
        if len(keys) > first + 1 and size_bytes - (len(keys[-1]) + len(stored[-1]) - CHECKSUM_BYTES) >= bytes_max:
            return keys, stored
        if tree is not None and unchecked >= end:
            beyond *= 2  # the open transaction has added records at the end of the range
