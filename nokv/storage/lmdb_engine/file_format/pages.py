"""The pages of an LMDB file, read without LMDB. LMDB trusts its file, so a damaged page can crash the process.

The format of LMDB 0.9, on a machine with 64 bits and little-endian integers (meta pages: file_check.py)::

    tree     := u32 u16(flags) u16(depth) u64(branch pages) u64(leaf pages) u64(overflow pages) u64(records) u64(root)
    page     := u64(number) u16 u16(flags) u16(end of offsets) u16(start of nodes) u16(offset of node)* ... node*
    node     := u48(child page) u16(length of key) key                         in a branch; the first key is not valid
              | u32(length of value) u16(flags) u16(length of key) key value   in a leaf; a long value is u64(its page)
    overflow := u64(number) u16 u16(flags) u32(pages) value

Nodes are padded to an even length, and fill the end of their page without gaps. A meta page has two trees: the list of
free pages (free_list.py), and the main database, whose values are the trees of the column families.
"""

import errno
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import repeat
from operator import ge
from pathlib import Path
from typing import Final, NamedTuple

from nokv.storage.disk import raise_os_error
from nokv.storage.engine import REJOIN_REMEDY, ColumnFamily, CorruptionError
from nokv.storage.lmdb_engine.file_format.file_check import MAGIC, VERSION
from nokv.system import files
from nokv.system.files import BLOCK_BYTES

DATA_FILE: Final = "data.mdb"
"""The name that LMDB gives the file in the directory of an environment."""

PAGE: Final = struct.Struct("<Q2xHH2x")
NODE: Final = struct.Struct("<IHH")
TREE: Final = struct.Struct("<4xHHQQQQQ")
PAGE_HEADER_BYTES: Final = PAGE.size
NODE_HEADER_BYTES: Final = NODE.size
BRANCH: Final = 1
LEAF: Final = 2
OVERFLOW: Final = 4
IN_OVERFLOW: Final = 1
"""The flag of a node whose value is in overflow pages."""
META_PAGES: Final = 2
META: Final = struct.Struct(f"<16xII16x{TREE.size}s{TREE.size}sQQ")
"""Magic, version, the trees of free pages and of the main database, the last page, and the transaction."""

_OVERFLOW: Final = struct.Struct("<Q2xHI")
_ADVICE_BYTES: Final = 128 << 10  # bytes for each piece of advice; the kernel may shorten a longer request
AHEAD_PAGES_MAX: Final = 32
"""Most pages of one read of `PageFile.read_ahead`, which takes little longer than the read of a single page."""


class Tree(NamedTuple):
    """The description of a B+tree."""

    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    records: int
    root: int


def parse_tree(description: bytes) -> Tree:
    """Decode a tree of a meta page or of the main database."""
    return Tree(*TREE.unpack(description))


def database_name(cf: ColumnFamily) -> bytes:
    """The name of a column family in LMDB's main database."""
    return cf.name.lower().encode()


Record = tuple[bytes, int, int, bytes]
"""A node of a leaf: its key, its flags, the length of its value, and the value or its page."""


class Nodes(NamedTuple):
    """The nodes of a well-formed page, in key order."""

    page: bytes
    offsets: tuple[int, ...]
    has_flags: bool
    """Whether a node of a leaf has flags, such as IN_OVERFLOW."""

    def key(self, index: int) -> bytes:
        """The key of one node."""
        at = self.offsets[index]
        return self.page[at + 8 : at + 8 + NODE.unpack_from(self.page, at)[2]]

    def keys(self) -> list[bytes]:
        """The keys of all nodes."""
        page = self.page
        return [
            page[at + 8 : at + 8 + size] for at, (_low, _high, size) in zip(self.offsets, self._heads(), strict=True)
        ]

    def short_pairs(self) -> tuple[list[bytes], list[bytes]]:
        """The keys and the values of a leaf. REQUIRES: no node has flags."""
        page = self.page
        keys = []
        values = []
        for at, (value_bytes, _flags, key_bytes) in zip(self.offsets, self._heads(), strict=True):
            value_at = at + 8 + key_bytes
            keys.append(page[at + 8 : value_at])
            values.append(page[value_at : value_at + value_bytes])
        return keys, values

    def records(self) -> list[Record]:
        """The records of a leaf."""
        found = []
        for at, (value_bytes, flags, key_bytes) in zip(self.offsets, self._heads(), strict=True):
            value_at = at + NODE.size + key_bytes
            value = self.page[value_at : value_at + (8 if flags & IN_OVERFLOW else value_bytes)]
            found.append((self.page[at + NODE.size : value_at], flags, value_bytes, value))
        return found

    def children(self) -> list[int]:
        """The pages to which a branch refers."""
        return [high << 32 | low for low, high, _key_bytes in self._heads()]

    def _heads(self) -> Iterator[tuple[int, ...]]:
        return map(NODE.unpack_from, repeat(self.page), self.offsets)


class OtherLayoutError(Exception):
    """The file does not have the format of LMDB 0.9."""


class Pages:
    """The pages of an open file, up to `last_page`. `path` is the name of the file in messages.

    The methods raise CorruptionError for a page that is not well formed, and StorageError if the file system fails.
    """

    def __init__(self, path: Path, fd: int, page_bytes: int, last_page: int) -> None:
        self._path: Final = path
        self._fd: Final = fd
        self.page_bytes = page_bytes
        self.last_page = last_page

    def has_known_layout(self) -> bool:
        """Whether the file has the format of LMDB 0.9. The other methods require this format."""
        return META.unpack_from(self._read(0, BLOCK_BYTES))[:2] == (MAGIC, VERSION)

    def damage(self, finding: str) -> CorruptionError:
        """The error for a finding in this file."""
        return CorruptionError(f"{self._path} is damaged: {finding}; {REJOIN_REMEDY}")

    def branch(self, number: int) -> list[tuple[bytes, int]]:
        """The lowest key and the page of each child."""
        nodes = self.nodes(number, BRANCH)
        return list(zip(nodes.keys(), nodes.children(), strict=True))

    def leaf(self, number: int) -> list[Record]:
        """The records of a leaf."""
        return self.nodes(number, LEAF).records()

    def overflow_pages(self, number: int, value_bytes: int) -> range:
        """The pages of the long value that begins in a page."""
        count = _OVERFLOW.unpack_from(self._page(number, OVERFLOW))[2]
        if _OVERFLOW.size + value_bytes > count * self.page_bytes or number + count > self.last_page + 1:
            raise self.damage(f"the long value in page {number} has a wrong length")
        return range(number, number + count)

    def long_value(self, pages: range, value_bytes: int) -> bytes:
        """Extract a long value from the pages that `overflow_pages` has returned."""
        data = self._read(pages.start * self.page_bytes, len(pages) * self.page_bytes)
        return data[_OVERFLOW.size : _OVERFLOW.size + value_bytes]

    def free_pages(self, value: bytes) -> tuple[int, ...]:
        """The pages in the value of a record of the list of free pages."""
        count = int.from_bytes(value[:8], "little")
        if 8 * (count + 1) > len(value):
            raise self.damage("a record of the list of free pages has a wrong length")
        return struct.unpack_from(f"<{count}Q", value, 8)

    def check_order(self, number: int, low: bytes, keys: list[bytes], high: bytes) -> None:
        """Check that the keys of a page ascend, with low <= key < high."""
        if keys and (keys[0] < low or any(map(ge, keys, [*keys[1:], high], strict=False))):
            raise self.damage(f"the keys of page {number} are out of order, or do not belong there")

    def nodes(self, number: int, kind: int) -> Nodes:
        """The nodes of a branch or a leaf. They must fill the end of the page without gaps."""
        page = self._page(number, kind)
        offsets_end, nodes_start = struct.unpack_from("<HH", page, PAGE.size - 4)
        if not PAGE.size < offsets_end <= nodes_start or offsets_end % 2:
            raise self.damage(f"page {number} has a wrong number of keys")
        try:
            offsets = struct.unpack_from(f"<{(offsets_end - PAGE.size) // 2}H", page, PAGE.size)
            ends, has_flags = _node_ends(page, offsets, kind)
        except struct.error:
            raise self.damage(f"page {number} has a key beyond its end") from None
        ends.append(nodes_start)
        ends.sort()
        if ends.pop() != self.page_bytes or ends != sorted(offsets):
            raise self.damage(f"the keys of page {number} overlap, or some are missing")
        return Nodes(page, offsets, has_flags)

    def expect_leaves(self, numbers: Sequence[int]) -> None:
        """Let the kernel begin to read pages that will be needed soon."""
        first = count = 0
        for number in [*sorted(numbers), -1]:
            if number == first + count:
                count += 1
                continue
            if first + count <= self.last_page + 1:
                self._request(first * self.page_bytes, count * self.page_bytes)
            first = number
            count = 1

    def expect_long_value(self, number: int, value_bytes: int) -> None:
        """Called before LMDB reads a long value. The kernel's read-ahead is enough for that."""

    def _request(self, offset: int, size_bytes: int) -> None:
        """Ask the kernel to read exactly these bytes."""
        end = offset + size_bytes
        with suppress(OSError):  # the read itself reports a failure
            for at in range(offset, end, _ADVICE_BYTES):
                files.advise(self._fd, at, min(end - at, _ADVICE_BYTES), files.WILL_NEED)

    def _page(self, number: int, kind: int) -> bytes:
        if not META_PAGES <= number <= self.last_page:
            raise self.damage(f"a tree refers to page {number}, which does not exist")
        page = self._read(number * self.page_bytes, self.page_bytes)
        if PAGE.unpack_from(page)[:2] != (number, kind):
            raise self.damage(f"page {number} {'has a wrong header' if any(page) else 'contains only zeros'}")
        return page

    def _read(self, offset: int, size_bytes: int) -> bytes:
        try:
            return self._pread(offset, size_bytes).ljust(size_bytes, b"\0")
        except OSError as error:
            if error.errno == errno.EIO:
                raise self.damage(f"the disk cannot read byte {offset:,}") from error
            raise_os_error(error, f"reading {self._path}")

    def _pread(self, offset: int, size_bytes: int) -> bytes:
        return os.pread(self._fd, size_bytes, offset)


def _node_ends(page: bytes, offsets: tuple[int, ...], kind: int) -> tuple[list[int], bool]:
    """The offset at which each node ends, and whether a node of a leaf has flags. Raises struct.error.

    A node has a head of 8 bytes, and `(end + 1) & -2` pads it to an even length.
    """
    nodes = zip(offsets, map(NODE.unpack_from, repeat(page), offsets), strict=True)
    if kind == BRANCH:
        return [(at + 9 + key_bytes) & -2 for at, (_low, _high, key_bytes) in nodes], False
    ends = [(at + 9 + key_bytes + size) & -2 for at, (size, flags, key_bytes) in nodes if not flags]
    if len(ends) == len(offsets):
        return ends, False
    nodes = zip(offsets, map(NODE.unpack_from, repeat(page), offsets), strict=True)
    return [
        (at + 9 + key_bytes + (8 if flags & IN_OVERFLOW else size)) & -2 for at, (size, flags, key_bytes) in nodes
    ], True


class PageFile(Pages):
    """The newest commit of a file.

    Reads bypass the page cache where the file system allows it: they see what the disk has, and displace nothing. Close
    the object after use. Raises OtherLayoutError, and the errors of `Pages`.
    """

    def __init__(self, path: Path, fd: int) -> None:
        super().__init__(path, files.reopen_uncached(fd), 0, 0)
        self._ahead = b""
        self._ahead_offset = 0
        try:
            if not self.has_known_layout():
                raise OtherLayoutError
            first = META.unpack_from(self._read(0, BLOCK_BYTES))
            self.page_bytes = int.from_bytes(first[2][:4], "little")
            if not self.page_bytes or self.page_bytes % BLOCK_BYTES:
                raise self.damage("the meta pages are wrong")
            second = META.unpack_from(self._read(self.page_bytes, BLOCK_BYTES))
            _magic, _version, free, main, self.last_page, _transaction = max(first, second, key=lambda meta: meta[-1])
            if second[0] != MAGIC or self.last_page * self.page_bytes >= os.fstat(fd).st_size:
                raise self.damage("the meta pages are wrong")
        except BaseException:
            self.close()
            raise
        self.free: Final = parse_tree(free)
        self.main: Final = parse_tree(main)

    def close(self) -> None:
        """Release the file."""
        os.close(self._fd)

    def read_ahead(self, number: int, following: Iterable[int]) -> None:
        """Prepare the read of a page. If the following pages lie near it, one request to the disk reads them too."""
        if 0 <= number * self.page_bytes - self._ahead_offset < len(self._ahead):
            return
        first = last = number
        for other in following:
            if max(last, other) - min(first, other) >= AHEAD_PAGES_MAX:
                break
            first = min(first, other)
            last = max(last, other)

        self._ahead = b""
        if first < last <= self.last_page:
            self._ahead_offset = first * self.page_bytes
            with suppress(OSError):  # an unused page may be unreadable, so only the read of a single page is a finding
                self._ahead = self._pread(self._ahead_offset, (last - first + 1) * self.page_bytes)

    def _pread(self, offset: int, size_bytes: int) -> bytes:
        at = offset - self._ahead_offset
        if 0 <= at <= len(self._ahead) - size_bytes:
            return self._ahead[at : at + size_bytes]
        return files.read_uncached(self._fd, size_bytes, offset)
