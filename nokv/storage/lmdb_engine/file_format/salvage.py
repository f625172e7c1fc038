"""Reads the intact records of a damaged data file, and says where records may be missing. It does not use LMDB, which
can crash on a damaged page.

- Every record that is returned matches its checksum. Reads skip all other records without an error.
- A gap is bounded by intact records, because the keys in a branch page have no checksum.
- The leaves below a damaged branch are searched in the whole file. They count only if they have exactly the number of
  records that the tree must have.
- If the newest commit lacks records of META, the previous commit is used. The log may have the writes in between.
"""

import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import groupby, pairwise
from pathlib import Path
from typing import Final, NamedTuple

from nokv.storage.engine import Block, ColumnFamily, CorruptionError, StorageError, first_block, without_remedy
from nokv.storage.keys import ABOVE_ALL_KEYS
from nokv.storage.lmdb_engine.file_format.checksums import unseal
from nokv.storage.lmdb_engine.file_format.file_check import MAGIC, VERSION
from nokv.storage.lmdb_engine.file_format.head import head_to_restore
from nokv.storage.lmdb_engine.file_format.pages import (
    DATA_FILE,
    IN_OVERFLOW,
    META,
    META_PAGES,
    TREE,
    OtherLayoutError,
    Pages,
    Record,
    Tree,
    database_name,
    parse_tree,
)
from nokv.storage.lmdb_engine.file_format.tree_check import DEPTH_MAX

PAGE_SIZES: Final = (4096, 8192, 16384, 32768, 65536)
CACHED_LEAVES: Final = 64
"""Number of decoded leaves that a reader keeps, because consecutive reads usually need the same leaf."""

_OTHER_MAGIC_AT: Final = 24  # the offset of the magic number in LMDB 1.0


class Gap(NamedTuple):
    """The keys between two intact records of a column family. b"" stands for the beginning or the end of the family."""

    family: ColumnFamily
    after: bytes
    before: bytes
    is_lost: bool
    """True if the gap has no readable record. Otherwise it has records, but they may be old or incomplete."""
    lost_in_family: int = 0
    """The number of records in all gaps of the column family together; 0 if it is unknown."""


class _Run(NamedTuple):
    """Consecutive intact records of a leaf: their first and last key, and their positions in the page."""

    first: bytes
    last: bytes
    page: int
    positions: range


class _Meta(NamedTuple):
    """A meta page, which describes one commit."""

    transaction: int
    free: Tree
    main: Tree
    last_page: int


class SalvageReader:
    """A `Reader` of the environment in `directory`, whose data file is open as `fd`. The constructor reads all records.

    Raises:
        OtherLayoutError: the file has the format of LMDB 1.0.
        StorageError: the file system failed in another way than with an unreadable page.
    """

    def __init__(self, directory: Path, fd: int) -> None:
        self._path: Final = directory / DATA_FILE
        self.findings: Final[list[str]] = []
        """One line for each damage. Some damage causes no gap."""
        page_bytes = _page_bytes(fd)
        self._pages: Final = Pages(self._path, fd, page_bytes, os.fstat(fd).st_size // page_bytes - 1)
        self._leaf: Final = lru_cache(CACHED_LEAVES)(self._pages.leaf)

        self._runs: Final[dict[ColumnFamily, list[_Run]]] = {cf: [] for cf in ColumnFamily}
        self.gaps: Final[list[Gap]] = []
        commit = self._best_commit(self._metas(directory, fd))
        for cf in ColumnFamily:
            runs, gaps = ([], [Gap(cf, b"", b"", is_lost=True)]) if commit is None else commit.read(cf)
            self._runs[cf] = runs
            self.gaps.extend(gaps)

    def _metas(self, directory: Path, fd: int) -> list[_Meta]:
        """The commits that are known to be complete, the newest first."""
        page_bytes = self._pages.page_bytes
        try:
            head = head_to_restore(directory, self._path)
            is_newest_durable = True
        except StorageError as error:
            self.findings.append(without_remedy(error))
            head = b""
            is_newest_durable = False

        metas = []
        for number in range(META_PAGES):
            offset = number * page_bytes
            page = head[offset : offset + META.size] if head else _read_or_zeros(fd, offset, META.size)
            magic, version, free, main, last_page, transaction = META.unpack(page)
            if magic == MAGIC:
                metas.append(_Meta(transaction, parse_tree(free), parse_tree(main), last_page))
            if (magic, version) != (MAGIC, VERSION):
                self.findings.append(f"{self._path} is damaged: meta page {number} is wrong")
        metas.sort(reverse=True)
        return metas if is_newest_durable else metas[-1:]

    def _best_commit(self, metas: Sequence[_Meta]) -> _Commit | None:
        """The newest commit with all records of META, or else the newest commit whose trees can be found."""
        readable = None
        for meta in metas:
            try:
                commit = _Commit(self._pages, meta, self.findings)
            except CorruptionError as error:
                self.findings.append(without_remedy(error))
                continue
            if not commit.read(ColumnFamily.META)[1]:
                return commit
            readable = readable or commit
        return readable

    def get(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """See Reader."""
        return next((value for _key, value in self.scan(cf, key, key + b"\0")), None)

    def seek(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """See Reader."""
        return next(self.scan(cf, key, b""), None)

    def seek_key(self, cf: ColumnFamily, key: bytes) -> bytes | None:
        """See Reader."""
        return next((found for found, _value in self.scan(cf, key, b"")), None)

    def seek_back(self, cf: ColumnFamily, key: bytes) -> tuple[bytes, bytes] | None:
        """See Reader."""
        return next(self.scan(cf, b"", key, reverse=True), None)

    def scan(
        self, cf: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """See Reader. Raises CorruptionError only if a page has become unreadable since the constructor read it."""
        runs = self._runs[cf]
        end = end or ABOVE_ALL_KEYS
        step = -1 if reverse else 1
        wanted = range(bisect_left(runs, start, key=lambda run: run.last), bisect_left(runs, (end,)))
        for at in wanted[::step]:
            run = runs[at]
            leaf = self._leaf(run.page)
            low = bisect_left(leaf, (start,), run.positions.start, run.positions.stop)
            high = bisect_left(leaf, (end,), low, run.positions.stop)
            for record in leaf[low:high][::step]:
                yield record[0], unseal(cf, record[0], _stored_value(self._pages, record))

    def read_block(self, cf: ColumnFamily, start: bytes, end: bytes, records_max: int, bytes_max: int) -> Block:
        """See Reader."""
        return first_block(self.scan(cf, start, end), records_max, bytes_max)


class _Commit:
    """The trees of one commit. The constructor raises CorruptionError if their descriptions are lost."""

    def __init__(self, pages: Pages, meta: _Meta, findings: list[str]) -> None:
        self._pages: Final = pages
        self._last_page: Final = min(meta.last_page, pages.last_page)
        self._findings: Final = findings

        described = {name: value for name, _flags, _bytes, value in self._records(meta.main)}
        descriptions = {cf: described.get(database_name(cf), b"") for cf in ColumnFamily}
        if any(len(description) != TREE.size for description in descriptions.values()):
            raise pages.damage("the description of a database is wrong")
        self._trees: Final = {cf: parse_tree(description) for cf, description in descriptions.items()}
        self._free: Final = self._free_pages(meta.free)
        self._foreign: Final = set[int]()
        """Leaves that have no key of the place at which their tree refers to them."""

    def _records(self, tree: Tree) -> list[Record]:
        """All records of a small tree without checksums. Raises CorruptionError."""
        level = [tree.root] if tree.depth else []
        for _ in range(min(tree.depth, DEPTH_MAX) - 1):
            level = [child for number in dict.fromkeys(level) for _key, child in self._pages.branch(number)]
        records = [record for number in level for record in self._pages.leaf(number)]
        if len(records) != tree.records:
            raise self._pages.damage(f"a tree has {len(records):,} records instead of {tree.records:,}")
        return records

    def _free_pages(self, tree: Tree) -> set[int]:
        """The free pages, or an empty set if their list is damaged."""
        try:
            values = [_stored_value(self._pages, record) for record in self._records(tree)]
            return {number for value in values for number in self._pages.free_pages(value)}
        except CorruptionError as error:
            self._note(error)
            return set()

    def read(self, cf: ColumnFamily) -> tuple[list[_Run], list[Gap]]:
        """The intact records of a column family and its gaps, in key order."""
        tree = self._trees[cf]
        found = list(self._walk(cf, tree.root, min(tree.depth, DEPTH_MAX), b"", ABOVE_ALL_KEYS)) if tree.depth else []
        runs = [run for run in found if run is not None]
        gaps = list(self._gaps(cf, found))
        if len(runs) == len(found) and _count(runs) != tree.records:
            self._note(self._pages.damage(f"{cf.name} has {_count(runs):,} records instead of {tree.records:,}"))
            gaps.append(Gap(cf, b"", b"", is_lost=not runs))
        if not gaps:
            return runs, []

        foreign = self._foreign - {run.page for run in runs}
        leaves = sorted(self._leaves_in_file(cf, without=foreign))
        if _count(leaves) == tree.records and all(left.last < right.first for left, right in pairwise(leaves)):
            return leaves, []
        if all(gap.is_lost for gap in gaps):
            gaps = [gap._replace(lost_in_family=max(tree.records - _count(runs), 0)) for gap in gaps]
        return runs, gaps

    def _walk(self, cf: ColumnFamily, number: int, height: int, low: bytes, high: bytes) -> Iterator[_Run | None]:
        """The runs below a page in key order, with None wherever records may be missing."""
        try:
            if height == 1:
                yield from self._checked_leaf(cf, number, low, high)
                return
            children = self._pages.branch(number)
            keys = [key for key, _child in children[1:]]
            self._pages.check_order(number, low, keys, high)
        except CorruptionError as error:
            self._note(error)
            yield None
            return
        for (_key, child), bounds in zip(children, pairwise([low, *keys, high]), strict=True):
            yield from self._walk(cf, child, height - 1, *bounds)

    def _checked_leaf(self, cf: ColumnFamily, number: int, low: bytes, high: bytes) -> list[_Run | None]:
        """Like `_walk`, for a leaf. Raises CorruptionError if the whole leaf is unusable."""
        leaf = self._pages.leaf(number)
        faults = [self._fault_of(cf, record) for record in leaf]
        keys = [record[0] for record, fault in zip(leaf, faults, strict=True) if fault is None]
        if not any(low <= key < high for key in keys):
            self._foreign.add(number)
        self._pages.check_order(number, low, keys, high)
        if len(keys) < len(leaf):
            self._note(self._pages.damage(f"page {number} has {len(leaf) - len(keys)} unreadable records of {cf.name}"))
        elif number in self._free:
            self._note(self._pages.damage(f"page {number} is both used and free"))

        runs: list[_Run | None] = []
        for is_intact, group in groupby(range(len(leaf)), key=lambda at: faults[at] is None):
            ats = list(group)
            runs.append(_run_of(leaf, number, range(ats[0], ats[-1] + 1)) if is_intact else None)
        return runs

    def _fault_of(self, cf: ColumnFamily, record: Record) -> CorruptionError | None:
        try:
            unseal(cf, record[0], _stored_value(self._pages, record))
        except CorruptionError as error:
            return error
        return None

    def _gaps(self, cf: ColumnFamily, found: Sequence[_Run | None]) -> Iterator[Gap]:
        """The gaps around lost records, and around leaves that count as free and so may be outdated."""
        yield from (Gap(cf, *ends, is_lost=True) for ends in _between_runs(found))
        if any(run is not None and run.page in self._free for run in found):
            used = [None if run is None or run.page in self._free else run for run in found]
            yield from (Gap(cf, *ends, is_lost=False) for ends in _between_runs(used))

    def _leaves_in_file(self, cf: ColumnFamily, *, without: set[int]) -> Iterator[_Run]:
        """All intact leaves of a column family that are not free. The checksums tell to which family a leaf belongs."""
        for number in range(META_PAGES, self._last_page + 1):
            if number in self._free or number in without:
                continue
            with suppress(CorruptionError):
                leaf = self._pages.leaf(number)
                self._pages.check_order(number, b"", [record[0] for record in leaf], ABOVE_ALL_KEYS)
                if not any(self._fault_of(cf, record) for record in leaf):
                    yield _run_of(leaf, number, range(len(leaf)))

    def _note(self, error: CorruptionError) -> None:
        self._findings.append(without_remedy(error))


def _between_runs(found: Sequence[_Run | None]) -> Iterator[tuple[bytes, bytes]]:
    """The keys before and after each series of None, or b"" at the ends."""
    after = b""
    is_open = False
    for run in found:
        if run is not None:
            if is_open:
                yield after, run.first
            after = run.last
        is_open = run is None
    if is_open:
        yield after, b""


def _run_of(leaf: Sequence[Record], number: int, positions: range) -> _Run:
    return _Run(leaf[positions[0]][0], leaf[positions[-1]][0], number, positions)


def _count(runs: Sequence[_Run]) -> int:
    return sum(len(run.positions) for run in runs)


def _stored_value(pages: Pages, record: Record) -> bytes:
    _key, flags, value_bytes, value = record
    if not flags & IN_OVERFLOW:
        return value
    return pages.long_value(pages.overflow_pages(int.from_bytes(value, "little"), value_bytes), value_bytes)


def _page_bytes(fd: int) -> int:
    """The size of a page: the offset of the second meta page, or else the size that the first one states."""
    first = _read_or_zeros(fd, 0, META.size)
    if int.from_bytes(first[_OTHER_MAGIC_AT : _OTHER_MAGIC_AT + 4], "little") == MAGIC:
        raise OtherLayoutError
    for size_bytes in PAGE_SIZES:
        if META.unpack(_read_or_zeros(fd, size_bytes, META.size))[0] == MAGIC:
            return size_bytes
    stated = int.from_bytes(META.unpack(first)[2][:4], "little")
    return stated if stated in PAGE_SIZES else PAGE_SIZES[0]


def _read_or_zeros(fd: int, offset: int, size_bytes: int) -> bytes:
    try:
        return os.pread(fd, size_bytes, offset).ljust(size_bytes, b"\0")
    except OSError:
        return bytes(size_bytes)
