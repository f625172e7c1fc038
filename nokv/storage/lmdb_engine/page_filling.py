"""Lets ascending keys fill their pages. LMDB splits a full leaf in the middle, unless the new key is the last of that
leaf. So a single record behind a load travels along, and leaves every page of the load half full.

A *gap* is a series of new keys between which the tree has no key, and which fills at least a page. For a gap, the
records that follow it in its leaf are *lifted*: they are deleted, the gap is written, and they are written again. At
the end of the tree, the gap is appended.

- Lifted records may belong to other regions. They get the same bytes again, and nobody is told of them.
- Nothing is lifted if the leaf, its neighbours or one of the records is damaged. Deleting would make LMDB touch them.
- The leaves are known only for the last commit. If they have changed since, pages are filled less well.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any, Final

from nokv.storage.engine import ColumnFamily
from nokv.storage.lmdb_engine.file_format import NODE_HEADER_BYTES, CheckedTree, verify_all

LIFTED_PAGES_MAX: Final = 3
"""Lifting frees at most this many pages."""


def parts_of(cursor: Any, keys: Sequence[bytes], sizes: Sequence[int], page_bytes: int) -> Iterator[tuple[slice, bool]]:
    """Divide ascending new keys into gaps (True) and other keys (False). The caller writes each part before the next.

    One search tests the keys of a page, so scattered keys cost hardly more than without this test.
    """
    step = page_bytes * len(keys) // sum(sizes) + 1
    written = at = 0
    while at + step <= len(keys):
        end = bisect_left(keys, cursor.key(), at) if cursor.set_range(keys[at]) else len(keys)
        if end - at < step:
            at += step
            continue
        if written < at:
            yield slice(written, at), False
        yield slice(at, end), True
        written = at = end
    if written < len(keys):
        yield slice(written, None), False


def records_to_lift(cursor: Any, cf: ColumnFamily, tree: CheckedTree, gap_key: bytes) -> list[tuple[bytes, bytes]]:
    """The stored records from the cursor to the end of the leaf that gets a gap; none if they must stay.

    Raises:
        CorruptionError: the records must stay because of damage.
    """
    leaf = tree.leaf_of(gap_key)
    if leaf.long_values or cursor.key() >= leaf.high:
        return []
    tree.check_neighbours(gap_key)

    found = []
    left_bytes = tree.pages.page_bytes
    for key, stored in cursor.iternext():
        if key >= leaf.high:
            break
        left_bytes -= NODE_HEADER_BYTES + len(key) + len(stored)
        if left_bytes < 0:  # the leaf was split since the last commit
            return []
        found.append((key, stored))
    verify_all(cf, [key for key, _stored in found], [stored for _key, stored in found])
    return found
