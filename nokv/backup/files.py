"""The files of a backup: the index is replaced atomically, and parts are written and read in checked blocks.

A part is synced before the index lists it as done. The index fixes the timestamp and the range of each part, so
programs that continue the same backup in an object store write equal keys and values. If two programs upload the same
part, the first upload is kept. A part that the index lists as done never becomes unfinished again.
"""

import heapq
import os
import re
import threading
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from hashlib import sha256
from itertools import chain as concatenated
from itertools import groupby, zip_longest
from mmap import ACCESS_READ, ALLOCATIONGRANULARITY, mmap
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Final, cast

import msgspec

from nokv.access.rights import KeySet
from nokv.backup.blocks import (
    FILE_HEAD,
    KEY,
    VALUE,
    Change,
    Pair,
    Position,
    Scan,
    encode_block,
    encode_end,
    in_blocks,
    size_of,
)
from nokv.backup.errors import BackupDamagedError, BackupRefusedError, WriteConflictError
from nokv.backup.index import ALL_KEYS, BOOK_NAME, CHAIN_MAX, BackupIndex, Part, decode, encode, ranges_in
from nokv.backup.locations.local import located
from nokv.backup.locations.location import PROBE_NAME, Content, Location, mapped
from nokv.system import files as system_files
from nokv.system.paths import exists

POSITION_BYTES: Final = 1 << 20
"""Minimum distance between two entries of `Directory._positions`, at which a read of a part can begin."""
NEW_INDEX_NAME: Final = "backup.new"
"""The temporary name of the index while it is written. An interrupted backup may leave this file."""


class _Copies:
    """Local copies of downloaded or decrypted parts. All copies share one unnamed temporary file, so that nothing is
    left after a crash, and thousands of parts need only one file descriptor."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._extents: dict[str, tuple[int, int]] = {}
        self._lock: Final = threading.Lock()

    def content(self, source: Location) -> Content:
        """The content of a file, which is fetched only once."""
        if source.name not in self._extents:
            self._fetch(source)
        assert self._file is not None
        offset, size = self._extents[source.name]
        return mmap(self._file.fileno(), size, access=ACCESS_READ, offset=offset) if size else b""

    def _fetch(self, source: Location) -> None:
        with self._lock:
            if self._file is None:
                self._file = TemporaryFile()  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            if source.name not in self._extents:
                offset = self._file.seek(-self._file.tell() % ALLOCATIONGRANULARITY, os.SEEK_CUR)
                source.download(self._file)
                self._file.flush()
                self._extents[source.name] = offset, self._file.tell() - offset


class Directory:
    """The directory of a backup."""

    def __init__(self, path: Path | Location) -> None:
        self.path: Final = located(path)
        self._index: Final = self.path / BOOK_NAME
        self._copies: Final = _Copies()
        self._positions: dict[str, list[Position]] = {}
        """Maps the name of a part's file to the ends of some of its blocks. `verify` records these positions, so that
        `blocks` can begin in the middle of the file."""

    def has_other_files(self, *expected: str) -> bool:
        """Whether a directory without a backup has entries besides these names. Raises OSError."""
        files, directories = self.path.entries()
        return not {NEW_INDEX_NAME, PROBE_NAME, *expected}.issuperset([*files, *directories])

    def read_index(self) -> BackupIndex | None:
        """Read the index; None if there is none.

        Raises:
            BackupDamagedError: the file is damaged.
            OSError: the disk failed.
        """
        return self._decoded(self._index.read()[0])

    def _decoded(self, content: bytes | None) -> BackupIndex | None:
        return None if content is None else decode(str(self._index), content)

    def need_index(self) -> BackupIndex:
        """Read the index of a complete backup.

        Raises:
            BackupDamagedError: the index is missing, or the backup was interrupted.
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
        self._index.update(lambda _present: encode(index))

    def update_index(self, change: Callable[[BackupIndex | None], BackupIndex]) -> BackupIndex:
        """Replace the index by the result of `change(present_index)`. Raises the same errors as `read_index`."""
        return decode(str(self._index), self._index.update(lambda present: encode(change(self._decoded(present)))))

    def begin(self, index: BackupIndex) -> BackupIndex:
        """Write the first index, unless another program was faster. Returns the index that applies."""
        return self.update_index(lambda present: present or index)

    def add_part(self, begun: BackupIndex, part: Part) -> BackupIndex:
        """List a part as done. Raises BackupRefusedError if the directory has another backup by now."""

        def with_part(present: BackupIndex | None) -> BackupIndex:
            if present is None or present.ts != begun.ts:
                raise BackupRefusedError(f"another program has removed or replaced the backup in {self.path}")
            return msgspec.structs.replace(present.with_part(part), parent=begun.parent)

        return self.update_index(with_part)

    def blocks(self, part: Part, start: bytes = b"") -> Iterator[list[Change]]:
        """The changes of a complete part, block by block. Blocks before the key `start` may be left out.

        Raises:
            BackupDamagedError: the part is damaged.
            OSError: the disk failed.
        """
        scan = Scan(str(self.path / part.file), self.content(part))
        positions = self._positions.get(part.file, [])
        if skipped := bisect_left(positions, start, key=lambda position: position.last_key):
            scan.skip_to(positions[skipped - 1])
        return self._complete(scan, part)

    def _complete(self, scan: Scan, part: Part) -> Iterator[list[Change]]:
        yield from scan
        if not scan.complete or scan.changes != part.changes:
            raise BackupDamagedError(f"{self.path / part.file} is truncated after {scan.changes} changes")

    def verify(self, part: Part, *, keep: bool = False) -> None:
        """Check a complete part against its hash and all checksums. Raises like `blocks`."""
        content = self.content(part, keep=keep)
        found = sha256(content).hexdigest()
        if found != part.sha256:
            raise BackupDamagedError(f"{self.path / part.file} has changed since the backup (sha256 {found})")
        scan = Scan(str(self.path / part.file), content)
        positions = list[Position]()
        for _changes in self._complete(scan, part):
            if scan.last_key and scan.good_bytes >= (positions[-1].offset if positions else 0) + POSITION_BYTES:
                positions.append(Position(scan.last_key, scan.good_bytes, scan.changes))
        self._positions[part.file] = positions

    def content(self, part: Part, *, keep: bool = True) -> Content:
        """The bytes of a part. Raises the same errors as `blocks`.

        If the part must be downloaded or decrypted and `keep` is set, a local copy is kept for later reads.
        """
        file = self.path / part.file
        try:
            return self._copies.content(file) if keep and file.plain is None else file.content()
        except FileNotFoundError:
            raise BackupDamagedError(f"{self.path / part.file} is missing") from None


Chain = list[tuple[Directory, BackupIndex]]
"""Backups that build on each other, the full backup first."""


def numbered(names: Iterable[str], prefix: str) -> list[int]:
    """The numbers in the names that consist of a prefix and a number, in ascending order."""
    form = re.compile(f"{re.escape(prefix)}([0-9]+)")
    return sorted(int(found[1]) for found in map(form.fullmatch, names) if found)


class PartWriter:
    """Writes a new part, or continues an interrupted part. A part that is encrypted or in an object store is written to
    a temporary file, which `finish` uploads."""

    def __init__(self, directory: Directory, part: Part) -> None:
        """Open the file and remove what follows its last complete block.

        Raises:
            BackupDamagedError: a block is damaged.
            OSError: the disk failed.
        """
        self._part = part
        self._target = directory.path / part.file
        path = self._target.plain
        scan = Scan(str(path), self._target.content() if path is not None and exists(path) else b"")
        for _changes in scan:
            pass
        self.last_key = scan.last_key
        self.changes = scan.changes
        self._file = TemporaryFile() if path is None else self._target.append()  # noqa: SIM115  # closed by finish or close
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
        with self._file:
            content = mapped(self._file)
            if self._target.plain is None:
                content = self._upload(content)
            else:
                system_files.sync_file(self._file.fileno())
        return msgspec.structs.replace(
            self._part, done=True, changes=self.changes, file_bytes=len(content), sha256=sha256(content).hexdigest()
        )

    def _upload(self, content: Content) -> Content:
        """Upload the part, and return the stored content. If an earlier upload exists, it stays. That upload must have
        the same changes, but may divide them into other blocks."""
        try:
            self._target.upload(content)
        except WriteConflictError:
            stored = self._target.content()
            scans = Scan(str(self._target), stored), Scan(str(self._target), content)
            both = zip_longest(*((change for block in scan for change in block) for scan in scans))
            if any(theirs != ours for theirs, ours in both) or not scans[0].complete:
                raise
            return stored
        return content

    def close(self) -> None:
        """Close an unfinished file. A later run can continue it."""
        self._file.close()


def write_part(directory: Directory, part: Part, changes: Iterable[Change]) -> Part:
    """Write a new part from changes in key order. Returns its entry for the index. Raises OSError."""
    with closing(PartWriter(directory, part)) as writer:
        for block in in_blocks(changes, size_of):
            writer.add(block)
        return writer.finish()


def chain(directory: Directory) -> Chain:
    """A backup and its parents, the full backup first.

    Raises:
        BackupDamagedError: a backup is missing or incomplete, or is not the parent that the next backup names.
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


def verify_chain(backups: Chain, keys: KeySet = ALL_KEYS, *, keep: bool = False) -> None:
    """Check the parts that have some of `keys` against their hashes and checksums. Set `keep` if the parts will be read
    again, so that they are downloaded only once.

    Raises:
        BackupDamagedError: a file is damaged.
        OSError: the disk failed.
    """
    for directory, index in backups:
        for part in index.parts:
            if ranges_in(keys, *part.bounds()):
                directory.verify(part, keep=keep)


def check_sizes(backups: Chain) -> None:
    """Check that all parts exist and have their sizes, without reading them. Raises like `verify_chain`."""
    for directory, index in backups:
        sizes = directory.path.entries().files
        for part in index.parts:
            size = sizes.get(part.file)
            expected = directory.path.stored_size(part.file_bytes)
            if size != expected:
                fault = "is missing" if size is None else f"has {size} bytes instead of {expected}"
                raise BackupDamagedError(f"{directory.path / part.file} {fault}")


def _blocks_in(directory: Directory, index: BackupIndex, start: bytes, end: bytes) -> Iterator[list[Change]]:
    """The changes of one backup in a key range, in key order. A block may be empty. Raises BackupDamagedError."""
    for part in index.parts:
        low, high = part.bounds()
        if (high and high <= start) or (end and low >= end):
            continue
        for block in directory.blocks(part, start):
            last = bisect_left(block, end, key=KEY) if end else len(block)
            yield block[bisect_left(block, start, key=KEY) : last]
            if last < len(block):
                return


def changes_in(directory: Directory, index: BackupIndex, start: bytes, end: bytes) -> Iterator[Change]:
    """The changes of one backup in a key range, in key order. Raises BackupDamagedError."""
    return concatenated.from_iterable(_blocks_in(directory, index, start, end))


def state_blocks(indexes: Sequence[tuple[Directory, BackupIndex]], start: bytes, end: bytes) -> Iterator[list[Pair]]:
    """The pairs of a chain of backups in a key range, in key order, without deleted keys. No block is empty."""
    if len(indexes) == 1:
        blocks = _blocks_in(*indexes[0], start, end)
    else:
        levels = [changes_in(directory, index, start, end) for directory, index in indexes]
        blocks = in_blocks(overlay(*levels), size_of)
    for block in blocks:
        pairs = block if all(map(VALUE, block)) else [change for change in block if change[1] is not None]
        if pairs:
            yield cast("list[Pair]", pairs)


def state_in(indexes: Sequence[tuple[Directory, BackupIndex]], start: bytes, end: bytes) -> Iterator[Pair]:
    """The pairs of `state_blocks`, one by one."""
    return concatenated.from_iterable(state_blocks(indexes, start, end))


def overlay(*levels: Iterable[Change]) -> Iterator[Change]:
    """Merge sorted sequences. If several have a key, the change in the last of them wins."""
    if len(levels) == 1:
        return iter(levels[0])
    by_key = groupby(heapq.merge(*reversed(levels), key=KEY), key=KEY)
    return (next(changes) for _key, changes in by_key)
