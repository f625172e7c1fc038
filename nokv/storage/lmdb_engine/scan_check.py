"""Checks the pages that a scan passes.

The checksums of two neighbouring records cannot show that a record between them was lost, and a backup or a new replica
would keep that loss for ever.

The check reads the pages of the last commit. The open transaction has copied its changed pages from these pages.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.pages import Pages, Tree


class ScanCheck:
    """The check of one tree in one commit."""

    def __init__(self, pages: Pages, tree: Tree) -> None:
        if bool(tree.depth) != bool(tree.records):
            raise pages.damage(f"a tree with {tree.depth} levels has {tree.records:,} records")
        self._pages: Final = pages
        self._depth: Final = tree.depth
        self._path: Final = [([b"", ABOVE_ALL_KEYS], [tree.root])]
        """The checked pages from the root to the last checked leaf.

        Each item has the bounds of a page's children, and their page numbers. The first item is an artificial parent of
        the root.
        """

    def passing(self, pairs: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of an ascending scan, and check all pages up to each pair first. Raises CorruptionError."""
        unchecked = start
        for pair in pairs:
            while unchecked <= pair[0]:
                unchecked = self._check_path(unchecked)
            yield pair
        while unchecked < min(end or ABOVE_ALL_KEYS, ABOVE_ALL_KEYS):
            unchecked = self._check_path(unchecked)

    def _check_path(self, key: bytes) -> bytes:
        """Check the pages from the root to the leaf of a key. Returns the key at which the next leaf begins."""
        path = self._path
        while not path[-1][0][0] <= key < path[-1][0][-1]:
            path.pop()
        while len(path) <= self._depth:
            bounds, children = path[-1]
            at = bisect_right(bounds, key)
            number = children[at - 1]
            low = bounds[at - 1]
            high = bounds[at]
            if len(path) == self._depth:
                self._pages.check_order(number, low, [record[0] for record in self._pages.leaf(number)], high)
                path.append(([low, high], []))
            else:
                branch = self._pages.branch(number)
                keys = [lowest for lowest, _child in branch[1:]]
                self._pages.check_order(number, low, keys, high)
                path.append(([low, *keys, high], [child for _lowest, child in branch]))
        return path[-1][0][-1]
