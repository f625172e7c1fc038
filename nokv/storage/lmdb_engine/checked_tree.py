"""Finds and checks the pages of the last commit by key, and checks the pages that a scan passes.

The checksums of two neighbouring records cannot show that a record between them was lost, and a backup or a new replica
would keep that loss for ever.

The open transaction has copied its changed pages from the pages of the last commit, so a check of these covers both.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.pages import IN_OVERFLOW, NODE, Pages, Tree

SCAN_PAGES_MAX: Final = 8
"""Number of checked pages of each kind that a tree remembers for a scan, which needs only its present path."""


class Leaf(NamedTuple):
    """A leaf that has passed its check. It is responsible for low <= key < high."""

    low: bytes
    high: bytes
    first_key: bytes
    last_key: bytes
    used_bytes: int
    long_values: dict[bytes, tuple[int, int]]
    """Key -> first page and length of its value."""


_EMPTY_TREE: Final = Leaf(b"", ABOVE_ALL_KEYS, b"", b"", 0, {})


class CheckedTree:
    """One tree in one commit. Its pages are checked when they are first needed. The methods raise CorruptionError."""

    def __init__(self, pages: Pages, tree: Tree, kept_pages_max: int = SCAN_PAGES_MAX) -> None:
        if bool(tree.depth) != bool(tree.records):
            raise pages.damage(f"a tree with {tree.depth} levels has {tree.records:,} records")
        self.pages: Final = pages
        self._tree: Final = tree
        self._kept_pages_max: Final = kept_pages_max
        self._branches: Final[dict[tuple[int, bytes], tuple[list[bytes], list[int]]]] = {}
        self._leaves: Final[dict[tuple[int, bytes], Leaf]] = {}
        """The checked pages by their number and lower bound. A wrong reference may lead to a page twice."""

    def leaf_of(self, key: bytes) -> Leaf:
        """The leaf that is responsible for a key."""
        return self._descend(key, bisect_right)

    def leaf_before(self, leaf: Leaf) -> Leaf | None:
        """The preceding leaf, or None for the first."""
        return self._descend(leaf.low, bisect_left) if leaf.low else None

    def leaf_after(self, leaf: Leaf) -> Leaf | None:
        """The following leaf, or None for the last."""
        return self.leaf_of(leaf.high) if leaf.high != ABOVE_ALL_KEYS else None

    def passing(self, pairs: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs of an ascending scan, and check all pages up to each pair first."""
        unchecked = start
        for pair in pairs:
            while unchecked <= pair[0]:
                unchecked = self.leaf_of(unchecked).high
            yield pair
        while unchecked < min(end or ABOVE_ALL_KEYS, ABOVE_ALL_KEYS):
            unchecked = self.leaf_of(unchecked).high

    def _descend(self, key: bytes, choose_child: Callable[[list[bytes], bytes], int]) -> Leaf:
        if not self._tree.depth:
            return _EMPTY_TREE
        number = self._tree.root
        low = b""
        high = ABOVE_ALL_KEYS
        for _ in range(self._tree.depth - 1):
            separators, children = self._branches.get((number, low)) or self._check_branch(number, low, high)
            at = choose_child(separators, key)
            number = children[at]
            if at > 0:
                low = separators[at - 1]
            if at < len(separators):
                high = separators[at]
        return self._leaves.get((number, low)) or self._check_leaf(number, low, high)

    def _check_branch(self, number: int, low: bytes, high: bytes) -> tuple[list[bytes], list[int]]:
        nodes = self.pages.branch(number)
        separators = [lowest for lowest, _child in nodes[1:]]
        self.pages.check_order(number, low, separators, high)

        if len(self._branches) >= self._kept_pages_max:
            self._branches.clear()
        branch = self._branches[number, low] = (separators, [child for _lowest, child in nodes])
        return branch

    def _check_leaf(self, number: int, low: bytes, high: bytes) -> Leaf:
        pages = self.pages
        records = pages.leaf(number)
        keys = [record[0] for record in records]
        pages.check_order(number, low, keys, high)

        long_values = {}
        for key, flags, value_bytes, value in records:
            if flags == IN_OVERFLOW:
                long_values[key] = (int.from_bytes(value, "little"), value_bytes)
            elif flags:
                raise pages.damage(f"a record of page {number} has wrong flags")
        if any(first + size_bytes // pages.page_bytes > pages.last_page for first, size_bytes in long_values.values()):
            raise pages.damage(f"page {number} refers to a long value beyond the end of the file")

        if len(self._leaves) >= self._kept_pages_max:
            self._leaves.clear()
        used_bytes = sum([NODE.size + len(key) + len(value) for key, _flags, _bytes, value in records])
        leaf = self._leaves[number, low] = Leaf(low, high, keys[0], keys[-1], used_bytes, long_values)
        return leaf
