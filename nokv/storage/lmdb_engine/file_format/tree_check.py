"""Checks the trees of an LMDB file page by page, also while the file is in use.

Each page must be well formed (pages.py), its keys must ascend between the bounds that its parent gives, and each record
must match its checksum. A snapshot for the whole check would prevent the reuse of pages for hours. So the check holds
no snapshot. After a commit, it continues from its last key in the new state.

Two further checks need an unchanged state, so they are complete only if no commit interrupts them. A tree must have as
many records and leaves as its description says. And no page may be used twice, or be both used and free.
"""

import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from time import monotonic
from typing import Final

from nokv.storage.disk import raise_os_error
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.file_format.checksums import unseal, verify_all
from nokv.storage.lmdb_engine.file_format.pages import (
    AHEAD_PAGES_MAX,
    IN_OVERFLOW,
    LEAF,
    META_PAGES,
    TREE,
    OtherLayoutError,
    PageFile,
    Record,
    Tree,
    database_name,
    parse_tree,
)

STEP_S: Final = 0.0005
"""Time after which a step ends."""
DEPTH_MAX: Final = 32

_IS_TREE: Final = 2  # the flag of a node in the main database


def check_in_use(path: Path, state: Callable[[], tuple[int, object]]) -> Generator[None]:
    """See Engine.check_file. `state` returns the open file, and something that changes with each commit."""
    # The list of free pages (None) is checked last. If a commit replaces a page whose stored number is damaged, the
    # wrong number moves into this list, where the check can still find it.
    positions: dict[ColumnFamily | None, bytes] = dict.fromkeys([*ColumnFamily, None], b"")
    # A file of another layout is skipped. The comparison of the replicas still reads all its records.
    with suppress(OtherLayoutError):
        while positions:
            fd, _commit = seen = state()
            with closing(PageFile(path, fd)) as file:
                until = monotonic() + STEP_S
                for _ in _Walk(file, checksums=True).trees(positions):
                    if monotonic() >= until:
                        yield
                        if state() != seen:
                            break
                        until = monotonic() + STEP_S


def check_at_rest(
    path: Path, families: Sequence[ColumnFamily] = tuple(ColumnFamily), *, source: Path | None = None
) -> list[str]:
    """Check that LMDB can safely read a file to which nobody writes. The checksums of records are left to the reads.

    Args:
        path: the data file. Its newest commit must be complete (head.py).
        families: the trees to check. With all of them, the list of free pages is checked too.
        source: a copy of the file, which is read in its place.

    Returns:
        Warnings about a file whose layout only py-lmdb can check. They prove no damage: that check also rejects valid
        files, such as one with a long value that has shrunk within a transaction.

    Raises:
        CorruptionError: the structure is damaged.
        StorageError: the file cannot be read.
    """
    is_whole = len(families) == len(ColumnFamily)
    positions: dict[ColumnFamily | None, bytes] = dict.fromkeys([None, *families] if is_whole else families, b"")
    try:
        with open(source or path, "rb") as opened:
            try:
                file = PageFile(path, opened.fileno())
            except OtherLayoutError:
                return _findings_of_binding(source or path) if is_whole else []
        with closing(file):
            for _ in _Walk(file, checksums=False).trees(positions):
                pass
    except OSError as error:
        raise_os_error(error, f"reading {path}")
    return []


def _findings_of_binding(path: Path) -> list[str]:
    """The findings of py-lmdb's own check, which exists since its version 3 and also knows the format of LMDB 1.0."""
    try:
        verifier = import_module("lmdb.verify")
    except ImportError:
        return []
    try:
        return list(verifier.verify(str(path), subdir=False))
    except (verifier.VerifyError, struct.error) as error:
        return [str(error)]


class _Walk:
    """The check of one commit. None stands for the list of free pages, in place of a column family."""

    def __init__(self, file: PageFile, *, checksums: bool) -> None:
        self._file: Final = file
        self._checksums: Final = checksums
        self._is_seen: Final = bytearray(file.last_page // 8 + 1)

    def trees(self, positions: dict[ColumnFamily | None, bytes]) -> Iterator[None]:
        """Check each tree above its key in `positions`, in short steps.

        The method advances the keys in `positions`, and removes each finished tree from it.
        """
        trees = self._descriptions()
        for cf, after in list(positions.items()):
            if cf in trees:
                for key in self._tree(cf, trees[cf], after):
                    positions[cf] = key
                    yield
            del positions[cf]

    def _tree(self, cf: ColumnFamily | None, tree: Tree, after: bytes) -> Iterator[bytes]:
        """Check one tree, and yield the last checked key before each leaf and each long value.

        The check never pauses at the end of the tree. Each commit may append a record there, so a check that paused
        there might never end.
        """
        records = 0
        leaves = 0
        checked = after
        for number, low, high in self._leaves(tree, after, has_numbers=cf is None):
            nodes = self._file.nodes(number, LEAF)
            records += len(nodes.offsets)
            leaves += 1
            if cf is not None and not nodes.has_flags:  # the usual leaf, whose records are verified together
                keys, values = nodes.short_pairs()
                self._file.check_order(number, low, keys, high)
                if keys[-1] > after:
                    if checked > after:
                        yield checked
                    if self._checksums:
                        verify_all(cf, keys, values)
                    checked = keys[-1]
                continue

            leaf = nodes.records()
            if cf is None:
                leaf = [(key[::-1], flags, value_bytes, value) for key, flags, value_bytes, value in leaf]
            self._file.check_order(number, low, [record[0] for record in leaf], high)
            for at, record in enumerate(leaf):
                key, flags, _value_bytes, _value = record
                if key > after:
                    if checked > after and (not at or (flags and cf is not None)):
                        yield checked
                    self._check_record(cf, record)
                    checked = key
        if not after and records != tree.records:
            name = "the list of free pages" if cf is None else cf.name
            raise self._file.damage(f"{name} has {records:,} records instead of {tree.records:,}")
        if not after and cf is not None and not self._checksums and leaves != tree.leaf_pages:
            raise self._file.damage(f"{cf.name} has {leaves:,} leaves instead of {tree.leaf_pages:,}")

    def _descriptions(self) -> dict[ColumnFamily | None, Tree]:
        """Read the descriptions of the file's trees. A file that was never used does not have all trees yet."""
        families = {database_name(cf): cf for cf in ColumnFamily}
        trees: dict[ColumnFamily | None, Tree] = {None: self._file.free}
        for number, low, high in self._leaves(self._file.main, b"", has_numbers=False):
            leaf = self._file.leaf(number)
            self._file.check_order(number, low, [record[0] for record in leaf], high)
            for name, flags, value_bytes, value in leaf:
                if name not in families or (flags, value_bytes) != (_IS_TREE, TREE.size) or TREE.unpack(value)[0]:
                    raise self._file.damage(f"the description of the database {name!r} is wrong")
                trees[families[name]] = parse_tree(value)
        return trees

    def _leaves(self, tree: Tree, after: bytes, *, has_numbers: bool) -> Iterator[tuple[int, bytes, bytes]]:
        """The page and the bounds of each leaf that may have keys above `after`.

        `has_numbers` says that the keys are integers. Their bytes are then reversed, so that they compare like other
        keys.
        """
        if tree.depth > DEPTH_MAX:
            raise self._file.damage(f"a tree has {tree.depth} levels")
        waiting = [(tree.root, tree.depth, b"", ABOVE_ALL_KEYS)] if tree.depth else []
        while waiting:
            number, height, low, high = waiting.pop()
            self._claim(number)
            if height == 1:
                self._file.read_ahead(number, (page[0] for page in reversed(waiting[-AHEAD_PAGES_MAX:])))
                yield number, low, high
            else:
                children = self._file.branch(number)
                keys = [key[::-1] if has_numbers else key for key, _child in children[1:]]
                self._file.check_order(number, low, keys, high)
                parts = zip(children, pairwise([low, *keys, high]), strict=True)
                waiting += reversed([(child, height - 1, *span) for (_key, child), span in parts if span[1] > after])

    def _check_record(self, cf: ColumnFamily | None, record: Record) -> None:
        key, flags, value_bytes, value = record
        if flags & ~IN_OVERFLOW:
            raise self._file.damage(f"the record of key {key.hex()} has wrong flags")
        if flags:
            pages = self._file.overflow_pages(int.from_bytes(value, "little"), value_bytes)
            for number in pages:
                self._claim(number)
            if cf is None or self._checksums:
                value = self._file.long_value(pages, value_bytes)
        if cf is None:
            for number in self._file.free_pages(value):
                self._claim(number)
        elif self._checksums:
            unseal(cf, key, value)

    def _claim(self, number: int) -> None:
        if not META_PAGES <= number <= self._file.last_page:
            raise self._file.damage(f"a tree refers to page {number}, which does not exist")
        if self._is_seen[number // 8] & 1 << number % 8:
            raise self._file.damage(f"page {number} is used twice, or both used and free")
        self._is_seen[number // 8] |= 1 << number % 8
