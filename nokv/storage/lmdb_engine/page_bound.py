"""Bounds the number of pages that a copy-on-write B+tree must write for the changes of one transaction. LMDB does not
report the size of an open transaction. The owner needs an estimate to decide when to make a checkpoint. The engine
needs an upper bound, to reserve disk space and enlarge the memory map before the commit.

`limit` is never below the number of pages that the commit appends to the file. `estimate` is the number of pages that
random keys would need, and is at most `limit`.

Reasoning, for each tree of depth d with P pages before the transaction and n changes of b bytes in total:
- A change copies the path from root to leaf, and a deletion may also copy a sibling on every level. A page is copied
  once in a transaction. So at most 2 n of the leaves and 2 (d - 1) n of the branches are copied.
- A page that overflows splits into halves, each of which has at least about a quarter of a page of the tree's largest
  nodes. Every existing page can split once immediately. After that, each further split needs a quarter of a page of new
  bytes. So at most min(n, P) + 4 b' / (page size) pages are new, where b' is b plus NODE_OVERHEAD_BYTES for each
  change.
- A run of adjacent keys changes only the paths to its two ends, and the pages between them. New keys have no existing
  pages between them. The leaves of deleted keys are copied before they are freed.
- A value above half a page gets its own pages.
- A new tree has a root, and a split of the root adds a level: a few pages.
- Free pages are recorded, 8 bytes each, in a separate tree. A transaction may rewrite this whole list into pages that
  are only half full.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from nokv.storage.lmdb_engine.file_format import CHECKSUM_BYTES, NODE_HEADER_BYTES, PAGE_HEADER_BYTES

NODE_OVERHEAD_BYTES: Final = NODE_HEADER_BYTES + 2 + CHECKSUM_BYTES + 2
"""Node header, slot in the page's index, our checksum, padding to an even size."""
FREE_LIST_SHARE: Final = 256
"""The list of free pages takes at most one in this many pages of the file: a half-full page of 4 KiB lists 256 page
numbers of 8 bytes."""
SLACK_PAGES: Final = 32
"""Pages that `limit` adds for roots, meta pages, and the upper levels of the free list."""


class TreeShape(NamedTuple):
    """The size of a tree when the transaction began."""

    depth: int
    branch_pages: int
    leaf_pages: int


class PageBound:
    """Counts the changes of a transaction and bounds the pages that they need."""

    __slots__ = (
        "_bytes",
        "_changes",
        "_file_pages",
        "_node_max",
        "_page_bytes",
        "_shapes",
        "_whole_pages",
        "known_estimate",
    )

    def __init__(self, shapes: Sequence[TreeShape], *, page_bytes: int, file_pages: int) -> None:
        # Fields that never change.
        self._shapes = tuple(shapes)
        self._file_pages = file_pages
        self._page_bytes = page_bytes
        self._node_max = page_bytes // 2 - PAGE_HEADER_BYTES - NODE_OVERHEAD_BYTES
        # Counters of the changes, with one item for each tree.
        self._changes = [0] * len(self._shapes)
        self._bytes = [0] * len(self._shapes)
        self._whole_pages = 0
        """Pages of large values, and pages that the deletion of adjacent keys has freed."""
        self.known_estimate: int | None = None
        """The result of `estimate` until the next change. Each pass of the loop asks for it several times."""

    def note(self, tree: int, pair_bytes: int) -> None:
        """Count one change that puts `pair_bytes` of key and value (0: a deletion)."""
        self._changes[tree] += 1
        self.known_estimate = None
        if pair_bytes > self._node_max:
            # A large value gets its own pages, and its node keeps only the key. Count an upper bound for both.
            self._whole_pages += (pair_bytes + PAGE_HEADER_BYTES) // self._page_bytes + 1
            pair_bytes = self._page_bytes // 4
        self._bytes[tree] += pair_bytes + NODE_OVERHEAD_BYTES

    def note_all(self, tree: int, pair_bytes: Sequence[int]) -> None:
        """Like a call of `note` for each of these sizes."""
        if max(pair_bytes) > self._node_max:
            for size in pair_bytes:
                self.note(tree, size)
            return
        self._changes[tree] += len(pair_bytes)
        self._bytes[tree] += sum(pair_bytes) + len(pair_bytes) * NODE_OVERHEAD_BYTES
        self.known_estimate = None

    def note_new_run(self, tree: int, pair_bytes: Sequence[int]) -> None:
        """Count ascending keys between which the tree had no key.

        `pair_bytes` has the size of each key with its value.
        """
        changes = self._changes[tree]
        self.note_all(tree, pair_bytes)
        self._changes[tree] = changes + 2

    def note_deleted_run(self, tree: int, freed_pages: int) -> None:
        """Count the deletion of adjacent keys, after which the tree has `freed_pages` fewer leaves and branches."""
        self._changes[tree] += 2
        self._whole_pages += freed_pages
        self.known_estimate = None

    def limit(self) -> int:
        """Most pages that a commit can append to the file."""
        pages = self._whole_pages
        for shape, changes, changed_bytes in zip(self._shapes, self._changes, self._bytes, strict=True):
            if changes:
                existing = shape.branch_pages + shape.leaf_pages
                pages += min(2 * changes, shape.leaf_pages)
                pages += min(2 * changes * max(shape.depth - 1, 0), shape.branch_pages)
                pages += min(changes, existing) + 4 * changed_bytes // self._page_bytes + shape.depth + 2
        return pages + (self._file_pages + pages) // FREE_LIST_SHARE + SLACK_PAGES

    def estimate(self) -> int:
        """Pages that a commit writes for random keys: one leaf for each change, shared branches, new leaves."""
        if self.known_estimate is not None:
            return self.known_estimate
        pages = self._whole_pages
        for tree, changes in enumerate(self._changes):
            if changes:
                shape = self._shapes[tree]
                pages += min(changes, shape.leaf_pages) + min(changes * max(shape.depth - 1, 0), shape.branch_pages)
                pages += 3 * self._bytes[tree] // (2 * self._page_bytes) + 1
        self.known_estimate = pages
        return pages


def bound_of(env: Any, txn: Any, dbs: Sequence[Any]) -> PageBound:
    """The bound of an LMDB write transaction that has just begun."""
    stats = [txn.stat(db) for db in dbs]
    shapes = [TreeShape(stat["depth"], stat["branch_pages"], stat["leaf_pages"]) for stat in stats]
    return PageBound(shapes, page_bytes=stats[0]["psize"], file_pages=env.info()["last_pgno"] + 1)
