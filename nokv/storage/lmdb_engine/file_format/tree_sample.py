"""Estimates how the records of an LMDB database are distributed over its keys, from a few thousand pages of its B+tree.
LMDB has no call for this, and a scan of a large database takes minutes. The module also finds and prefetches the pages
of a long value, whose position LMDB does not tell.

All subtrees of one level have about the same number of leaves, whatever the keys look like. So the nodes of a level are
divided into groups, and the path from one node of each group to a leaf gives the size of the group.

The file is only read, and the result is only an estimate. See pages.py for its format.
"""

import os
import struct
from bisect import bisect_right
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.storage.engine import ESTIMATE_BUCKETS_MAX, Bucket
from nokv.storage.keys import TS_BYTES
from nokv.storage.lmdb_engine.file_format.checksums import CHECKSUM_BYTES
from nokv.storage.lmdb_engine.file_format.file_check import MAGIC
from nokv.storage.lmdb_engine.file_format.pages import BRANCH, IN_OVERFLOW, LEAF, NODE, PAGE, TREE
from nokv.system import files

PAGE_FILL: Final = 0.6
"""Typical share of a page that keys and values take."""

_ADVICE_BYTES: Final = 128 << 10  # bytes for each piece of advice; the kernel may shorten a longer request


class _Node(NamedTuple):
    """A subtree or a record. For a subtree, `key` is its lowest key and `number` is its top page. For a record,
    `number` is its size in bytes."""

    key: bytes
    number: int
    is_first: bool = False
    """The record is the first version of its key."""


def sample_tree(fd: int, tree: bytes, page_bytes: int) -> list[Bucket]:
    """See Engine.estimate. `tree` is the description of a database in LMDB's main database.

    For a file of another format or with a damaged page, the result is one bucket with the size of the whole database.
    """
    _flags, depth, _branches, leaf_pages, overflow_pages, records, root = TREE.unpack(tree)
    if not records:
        return []
    try:
        return _Tree(fd, page_bytes).sample(root, depth)
    except ValueError, OverflowError, struct.error:
        return [Bucket(b"", int((leaf_pages * PAGE_FILL + overflow_pages) * page_bytes), records, records, True)]


def prefetch_value(fd: int, tree: bytes, page_bytes: int, key: bytes) -> None:
    """Begin to read the pages of a long value of the last checkpoint.

    Otherwise LMDB would wait for one page after the other.
    """

    def key_at(offset: int) -> bytes:
        return page[offset + NODE.size : offset + NODE.size + NODE.unpack_from(page, offset)[2]]

    with suppress(OSError, IndexError, OverflowError, struct.error):  # LMDB's own read reports damage
        _flags, depth, *_counts, number = TREE.unpack(tree)
        for height in range(depth, 0, -1):
            page = os.pread(fd, page_bytes, number * page_bytes)
            offsets = struct.unpack_from(f"<{(PAGE.unpack_from(page)[2] - PAGE.size) // 2}H", page, PAGE.size)
            offset = offsets[bisect_right(offsets, key, 1, key=key_at) - 1]
            low, high, key_bytes = NODE.unpack_from(page, offset)
            number = high << 32 | low
            if height == 1 and high & IN_OVERFLOW and key_at(offset) == key:
                start = struct.unpack_from("<Q", page, offset + NODE.size + key_bytes)[0] * page_bytes
                for at in range(start, end := start + PAGE.size + low, _ADVICE_BYTES):
                    files.advise(fd, at, min(end - at, _ADVICE_BYTES), files.WILL_NEED)


class _Tree:
    """Reads pages. The `height` of a node is 0 for a record, 1 for a leaf, and so on."""

    def __init__(self, fd: int, page_bytes: int) -> None:
        self._fd: Final = fd
        self._page_bytes: Final = page_bytes
        if int.from_bytes(os.pread(fd, 4, PAGE.size), "little") != MAGIC:
            raise ValueError("the file does not have the format of LMDB 0.9")

    def sample(self, root: int, height: int) -> list[Bucket]:
        level = [_Node(b"", root)]
        while height and len(level) <= ESTIMATE_BUCKETS_MAX:
            level = [child for node in level for child in self._children(node, height)]
            height -= 1
        step = -(-len(level) // ESTIMATE_BUCKETS_MAX)
        return [self._estimate(level[at : at + step], height) for at in range(0, len(level), step)]

    def _estimate(self, group: list[_Node], height: int) -> Bucket:
        start = group[0].key
        factor = 1
        for above in range(height, 0, -1):
            factor *= len(group)
            group = self._children(group[len(group) // 2], above)
        size_bytes = sum([node.number for node in group])
        keys = sum([node.is_first for node in group])
        return Bucket(start, factor * size_bytes, factor * len(group), factor * keys, True)

    def _children(self, parent: _Node, height: int) -> list[_Node]:
        page = os.pread(self._fd, self._page_bytes, parent.number * self._page_bytes)
        number, flags, end = PAGE.unpack_from(page)
        if number != parent.number or not flags & (LEAF if height == 1 else BRANCH) or end < PAGE.size + 2:
            raise ValueError(f"page {parent.number} is not a page of the tree")
        nodes: list[_Node] = []
        for offset in struct.unpack_from(f"<{(end - PAGE.size) // 2}H", page, PAGE.size):
            low, high, key_bytes = NODE.unpack_from(page, offset)
            key = page[offset + NODE.size : offset + NODE.size + key_bytes]
            if height > 1:
                nodes.append(_Node(key if nodes else parent.key, high << 32 | low))
            else:
                is_first = not nodes or nodes[-1].key[:-TS_BYTES] != key[:-TS_BYTES]
                nodes.append(_Node(key, key_bytes + low - CHECKSUM_BYTES, is_first))
        # `is_first` of the first record depends on another leaf, so copy the flag of the middle record as a guess.
        if height == 1 and len(nodes) > 1:
            nodes[0] = _Node(nodes[0].key, nodes[0].number, nodes[len(nodes) // 2].is_first)
        return nodes
