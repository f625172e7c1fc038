"""Finds and checks the pages of the last commit by key, and checks the pages that a scan passes.

The checksums of two neighbouring records cannot show that a record between them was lost, and a backup or a new replica
would keep that loss for ever.

The open transaction has copied its changed pages from the pages of the last commit, so a check of these covers both.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final

from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.file_format.pages import IN_OVERFLOW, LEAF, Nodes, Pages, Record, Tree

SCAN_PAGES_MAX: Final = 8
"""Number of checked pages of each kind that a tree remembers for a scan, which needs only its present path."""
AHEAD_LEAVES: Final = 64
AHEAD_RECORDS_MIN: Final = 64
"""A read of at least AHEAD_RECORDS_MIN records requests the next AHEAD_LEAVES leaves from the disk in advance."""


class Leaf:
    """A leaf whose layout has passed its check, so that LMDB can read it. It is responsible for low <= key < high."""

    __slots__ = ("high", "keys", "long_values", "low", "nodes", "number")

    def __init__(self, number: int, low: bytes, high: bytes, nodes: Nodes) -> None:
        self.number: Final = number
        self.low: Final = low
        self.high: Final = high
        self.nodes: Final = nodes
        self.keys: list[bytes] = []
        """All keys, once their order is checked. The public methods of CheckedTree return only such leaves."""
        self.long_values: dict[bytes, tuple[int, int]] = {}
        """Key -> first page and length of its value."""

    @property
    def used_bytes(self) -> int:
        """A lower limit of the size of the nodes, each of which may have a byte of padding."""
        offsets = self.nodes.offsets
        return len(self.nodes.page) - min(offsets, default=0) - len(offsets)


_EMPTY_TREE: Final = Leaf(0, b"", ABOVE_ALL_KEYS, Nodes(b"", (), False))


class CheckedTree:
    """One tree in one commit. Its pages are checked when they are first needed. The methods raise CorruptionError."""

    def __init__(self, pages: Pages, tree: Tree, kept_pages_max: int = SCAN_PAGES_MAX) -> None:
        if bool(tree.depth) != bool(tree.records):
            raise pages.damage(f"a tree with {tree.depth} levels has {tree.records:,} records")
        self.pages: Final = pages
        self.overflow_pages: Final = tree.overflow_pages
        self._tree: Final = tree
        self._kept_pages_max: Final = kept_pages_max
        self._branches: Final[dict[tuple[int, bytes], tuple[list[bytes], list[int]]]] = {}
        self._leaves: Final[dict[tuple[int, bytes], Leaf]] = {}
        """The checked pages by their number and lower bound. A wrong reference may lead to a page twice."""
        self._expected: list[int] = []
        """The leaves that were last requested ahead."""

    def leaf_of(self, key: bytes) -> Leaf:
        """The leaf that is responsible for a key."""
        return self._in_order(self._descend(key, bisect_right))

    def leaf_before(self, leaf: Leaf) -> Leaf | None:
        """The preceding leaf, or None for the first."""
        return self._in_order(self._descend(leaf.low, bisect_left)) if leaf.low else None

    def leaf_after(self, leaf: Leaf) -> Leaf | None:
        """The following leaf, or None for the last."""
        return self.leaf_of(leaf.high) if leaf.high != ABOVE_ALL_KEYS else None

    def forget_leaves(self) -> None:
        """Read each leaf again when it is next needed."""
        self._leaves.clear()

    # ---- the pages that LMDB may touch ----

    def check_search(self, key: bytes) -> None:
        """Check the pages for a search, which may end in the next leaf."""
        leaf = self.leaf_of(key)
        if leaf.keys and key > leaf.keys[-1]:
            self.leaf_after(leaf)

    def check_step_back(self, key: bytes) -> None:
        """Check the pages for a step to the last record below a key."""
        leaf = self.leaf_of(key)
        if leaf.keys and key <= leaf.keys[0]:
            self.leaf_before(leaf)

    def check_neighbours(self, key: bytes) -> None:
        """Check the further pages for a deletion: on each side, the leaves with half a page of records (guard.py)."""
        for neighbour_of in (self.leaf_before, self.leaf_after):
            leaf = neighbour_of(self.leaf_of(key))
            kept_bytes = 0
            while leaf is not None and (kept_bytes := kept_bytes + leaf.used_bytes) < self.pages.page_bytes // 2:
                leaf = neighbour_of(leaf)

    def check_range(self, start: bytes, end: bytes) -> None:
        """Check the leaves that are responsible for start <= key < end."""
        while start < min(end, ABOVE_ALL_KEYS):
            start = self.leaf_of(start).high

    def check_ahead(self, start: bytes, end: bytes, count: int, beyond: int) -> tuple[int, bytes]:
        """Check the leaves of the next `count` records from `start` on.

        Returns how many records may be read now, and the first key whose leaf is not checked. The number is lower than
        `count` if it ends with a long value, or with `beyond` records at or above `end`. The caller reads all keys of
        the leaves between the first and the last one, and must check their order.
        """
        reads_ahead = count >= AHEAD_RECORDS_MIN
        leaf = self._in_order(self._descend(start, bisect_right, reads_ahead=reads_ahead))
        before = -bisect_left(leaf.keys, start)  # the number of records from `start` to the beginning of the leaf
        while True:
            if leaf.high > end and (keys := self._in_order(leaf).keys) and keys[-1] >= end:
                count = min(count, max(before + bisect_left(keys, end), 0) + beyond)
            for key, long_value in leaf.long_values.items():
                if 0 <= (at := before + bisect_left(self._in_order(leaf).keys, key)) < count:
                    self.pages.expect_long_value(*long_value)
                    return at + 1, leaf.high
            before += len(leaf.nodes.offsets)
            if before >= count or leaf.high == ABOVE_ALL_KEYS:
                return count, self._in_order(leaf).high
            leaf = self._descend(leaf.high, bisect_right, reads_ahead=reads_ahead)

    # ---- single pages ----

    def _descend(
        self, key: bytes, choose_child: Callable[[list[bytes], bytes], int], *, reads_ahead: bool = False
    ) -> Leaf:
        if not self._tree.depth:
            return _EMPTY_TREE
        number = self._tree.root
        low = b""
        high = ABOVE_ALL_KEYS
        children = [number]
        at = 0
        for _ in range(self._tree.depth - 1):
            separators, children = self._branches.get((number, low)) or self._check_branch(number, low, high)
            at = choose_child(separators, key)
            number = children[at]
            if at > 0:
                low = separators[at - 1]
            if at < len(separators):
                high = separators[at]

        if reads_ahead and number not in self._expected:
            self.pages.expect_leaves(children[at : at + AHEAD_LEAVES])
            self._expected = children[at : at + AHEAD_LEAVES // 2]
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
        nodes = self.pages.nodes(number, LEAF)
        if nodes.key(0) < low or nodes.key(-1) >= high:
            self.pages.check_order(number, low, nodes.keys(), high)
        leaf = Leaf(number, low, high, nodes)
        if nodes.has_flags:
            leaf.long_values = self._long_values(number, nodes.records())

        if len(self._leaves) >= self._kept_pages_max:
            self._leaves.clear()
        self._leaves[number, low] = leaf
        return leaf

    def _in_order(self, leaf: Leaf) -> Leaf:
        if not leaf.keys:
            keys = leaf.nodes.keys()
            self.pages.check_order(leaf.number, leaf.low, keys, leaf.high)
            leaf.keys = keys
        return leaf

    def _long_values(self, number: int, records: list[Record]) -> dict[bytes, tuple[int, int]]:
        pages = self.pages
        found = {}
        for key, flags, value_bytes, value in records:
            if flags == IN_OVERFLOW:
                found[key] = (int.from_bytes(value, "little"), value_bytes)
            elif flags:
                raise pages.damage(f"a record of page {number} has wrong flags")
        if any(first + size_bytes // pages.page_bytes > pages.last_page for first, size_bytes in found.values()):
            raise pages.damage(f"page {number} refers to a long value beyond the end of the file")
        return found
