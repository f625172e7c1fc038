"""The files of a backup: the index is replaced atomically, and parts are written and read in checked blocks.

A part is synced before the index lists it as done. The index is replaced by a rename, so it is always complete.
"""

import os
import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import reduce
from hashlib import sha256
from mmap import ACCESS_READ, mmap
from pathlib import Path
from typing import Final

import msgspec

from nokv.access.rights import KeySet
from nokv.backup.blocks import (
    FILE_HEAD,
    BackupDamagedError,
    Change,
    Position,
    Scan,
    encode_block,
    encode_end,
    in_blocks,
)
from nokv.backup.index import ALL_KEYS, BOOK_NAME, CHAIN_MAX, BackupIndex, Part, decode, encode, ranges_in
from nokv.runtime.files import replace_file

HASH_BYTES: Final = 1 << 20
POSITION_BYTES: Final = 1 << 20
"""Distance between the remembered positions in a file."""
VOLUME_ENTRIES: Final = frozenset({"lost+found", ".snapshot", ".snapshots", ".zfs"})
"""File systems put these directories into the root of an empty volume."""


class Directory:
    """The directory of a backup."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._positions: dict[str, list[Position]] = {}
        """File name -> ends of some of its blocks. `verify` finds them, so that `blocks` can begin in the middle."""

    @property
    def index_path(self) -> Path:
        """The path of the index."""
        return self.path / BOOK_NAME

    @property
    def new_index_path(self) -> Path:
        """The path of an index while it is written. An interrupted backup may leave this file."""
        return self.index_path.with_suffix(".new")

    def has_other_files(self, *expected: str) -> bool:
        """Whether a directory without a backup has entries besides these names. Raises OSError."""
        harmless = {*VOLUME_ENTRIES, self.new_index_path.name, *expected}
        return self.path.exists() and not harmless.issuperset(os.listdir(self.path))

    def read_index(self) -> BackupIndex | None:
        """Read the index; None if there is none.

        Raises:
            BackupDamagedError: the file is damaged.
            OSError: the disk failed.
        """
        try:
            return decode(str(self.index_path), self.index_path.read_bytes())
        except FileNotFoundError:
            return None

    def need_index(self) -> BackupIndex:
        """Read the index of a complete backup.

        Raises:
            BackupDamagedError: there is none, or the backup was interrupted.
            OSError: the disk failed.
        """
        index = self.read_index()
        if index is None:
            raise BackupDamagedError(f"{self.path} is not a backup: the file {BOOK_NAME} is missing")
        if not index.parts:
            raise BackupDamagedError(f"{self.path} has no parts of its own: it is a continuous backup, or was pruned")
        if not index.complete:
            done = sum(part.done for part in index.parts)
            raise BackupDamagedError(f"{self.path} is not complete ({done} of {len(index.parts)} parts): back up again")
        return index

    def write_index(self, index: BackupIndex) -> None:
        """Replace the index durably. Raises OSError."""
        replace_file(self.index_path, encode(index))

    def blocks(self, part: Part, start: bytes = b"") -> Iterator[list[Change]]:
        """The changes of a complete part, block by block. Blocks before the key `start` may be left out.

        Raises:
            BackupDamagedError: it is damaged.
            OSError: the disk failed.
        """
        scan = Scan(str(self.path / part.file), self._content(part))
        positions = self._positions.get(part.file, [])
        if skipped := bisect_left(positions, start, key=lambda position: position.last_key):
            scan.skip_to(positions[skipped - 1])
        return self._complete(scan, part)

    def _complete(self, scan: Scan, part: Part) -> Iterator[list[Change]]:
        yield from scan
        if not scan.complete or scan.changes != part.changes:
            raise BackupDamagedError(f"{self.path / part.file} is truncated after {scan.changes} changes")

    def verify(self, part: Part) -> None:
        """Check a complete part against its hash and all checksums. Raises like `blocks`."""
        content = self._content(part)
        found = sha256(content).hexdigest()
        if found != part.sha256:
            raise BackupDamagedError(f"{self.path / part.file} has changed since the backup (sha256 {found})")
        scan, positions = Scan(str(self.path / part.file), content), list[Position]()
        for _changes in self._complete(scan, part):
            if scan.last_key and scan.good_bytes >= (positions[-1].offset if positions else 0) + POSITION_BYTES:
                positions.append(Position(scan.last_key, scan.good_bytes, scan.changes))
        self._positions[part.file] = positions

    def _content(self, part: Part) -> bytes | mmap:
        try:
            return content_of(self.path / part.file)
        except FileNotFoundError:
            raise BackupDamagedError(f"{self.path / part.file} is missing") from None


Chain = list[tuple[Directory, BackupIndex]]
"""Backups that build on each other, the full backup first."""


def numbered(path: Path, prefix: str, suffix: str = "") -> list[int]:
    """The numbers in the names of a directory that have this form, in ascending order. Raises OSError."""
    form = re.compile(f"{re.escape(prefix)}([0-9]+){re.escape(suffix)}")
    return sorted(int(found[1]) for found in map(form.fullmatch, os.listdir(path)) if found)


def content_of(path: Path) -> bytes | mmap:
    """Map a file, which may be larger than the memory. Raises OSError."""
    with open(path, "rb") as file:
        return mmap(file.fileno(), 0, access=ACCESS_READ) if os.fstat(file.fileno()).st_size else b""


class PartWriter:
    """Writes a new part, or continues an interrupted one."""

    def __init__(self, directory: Directory, part: Part) -> None:
        """Open the file and remove what follows its last complete block.

        Raises:
            BackupDamagedError: a block is damaged.
            OSError: the disk failed.
        """
        self._directory = directory
        self._part = part
        path = directory.path / part.file
        content = content_of(path) if path.exists() else b""
        scan = Scan(str(path), content)
        for _changes in scan:
            pass
        self.last_key = scan.last_key
        self.changes = scan.changes
        self._file = open(path, "r+b" if content else "wb")  # noqa: SIM115  # closed by finish or close
        self._file.truncate(scan.good_bytes)
        self._file.seek(scan.good_bytes)
        if not scan.good_bytes:
            self._file.write(FILE_HEAD)

    def add(self, changes: Sequence[Change]) -> None:
        """Write a block. Raises OSError."""
        if changes:
            self._file.write(encode_block(changes))
            self.last_key = changes[-1][0]
            self.changes += len(changes)

    def finish(self) -> Part:
        """Finish and sync the file. Returns its entry for the index. Raises OSError."""
        self._file.write(encode_end(self.changes))
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()
        path = self._directory.path / self._part.file
        digest = sha256()
        with open(path, "rb") as file:
            while chunk := file.read(HASH_BYTES):
                digest.update(chunk)
        return msgspec.structs.replace(
            self._part, done=True, changes=self.changes, file_bytes=path.stat().st_size, sha256=digest.hexdigest()
        )

    def close(self) -> None:
        """Close an unfinished file. A later run can continue it."""
        self._file.close()


def write_part(directory: Directory, part: Part, changes: Iterable[Change]) -> Part:
    """Write a new part from changes in key order. Returns its entry for the index. Raises OSError."""
    with closing(PartWriter(directory, part)) as writer:
        for block in in_blocks(changes, lambda change: len(change[0]) + len(change[1] or b"")):
            writer.add(block)
        return writer.finish()


def chain(directory: Directory) -> Chain:
    """A backup and its parents, the full backup first.

    Raises:
        BackupDamagedError: one is missing or incomplete, or is not the parent that the next backup names.
    """
    found: Chain = []
    at: Directory | None = directory
    while at is not None:
        if len(found) == CHAIN_MAX:
            raise BackupDamagedError(f"{directory.path}: more than {CHAIN_MAX} backups build on each other")
        index = at.need_index()
        if found:
            child = found[0][1]
            assert child.parent is not None
            if (index.ts, index.cluster_id) != (child.parent.ts, child.cluster_id):
                raise BackupDamagedError(f"{at.path} is not the parent that {found[0][0].path} was made from")
        found.insert(0, (at, index))
        at = Directory(at.path / index.parent.path) if index.parent is not None else None
    return found


def verify_chain(backups: Chain, keys: KeySet = ALL_KEYS) -> None:
    """Check the parts that have some of `keys` against their hashes and checksums.

    Raises:
        BackupDamagedError: a file is damaged.
        OSError: the disk failed.
    """
    for directory, index in backups:
        for part in index.parts:
            if ranges_in(keys, *part.bounds()):
                directory.verify(part)


def changes_in(directory: Directory, index: BackupIndex, start: bytes, end: bytes) -> Iterator[Change]:
    """The changes of one backup in a key range, in key order. Raises BackupDamagedError."""
    for part in index.parts:
        low, high = part.bounds()
        if (high and high <= start) or (end and low >= end):
            continue
        for changes in directory.blocks(part, start):
            for change in changes:
                if end and change[0] >= end:
                    return
                if change[0] >= start:
                    yield change


def state_in(
    indexes: Sequence[tuple[Directory, BackupIndex]], start: bytes, end: bytes
) -> Iterator[tuple[bytes, bytes, int]]:
    """Keys, values and expiry times of a chain of backups in a key range, in key order, without deleted keys."""
    merged = reduce(overlay, (changes_in(directory, index, start, end) for directory, index in indexes))
    return ((key, value, expire_ms) for key, value, expire_ms in merged if value is not None)


def overlay(below: Iterator[Change], above: Iterator[Change]) -> Iterator[Change]:
    """Merge two sorted sequences. If both have a key, the change in `above` wins."""
    low, high = next(below, None), next(above, None)
    while low is not None or high is not None:
        if high is None or (low is not None and low[0] < high[0]):
            assert low is not None
            yield low
            low = next(below, None)
        else:
            if low is not None and low[0] == high[0]:
                low = next(below, None)
            yield high
            high = next(above, None)
