"""The log of a span: the commits of the cluster in commit order, in files called segments.

Grammar (integers little-endian)::

    segment := "NOKVLOG\\n" u32(format) u64(timestamp) u32(checksum of the previous block) block*
    block   := u32(bytes of body, > 0) u32(checksum) body
    body    := zlib(msgpack [[key, commit_ts, value | null, expire_ms, null]...])

A segment has the commits above its timestamp, and up to the timestamp of the next segment. A block's checksum is the
CRC32C of its body, continued from the previous block's checksum. This chain of checksums starts from a random value. So
missing, reordered and foreign blocks or segments are noticed.

Segments that are encrypted or in an object store also have a serial number in their names, so that a listing shows a
missing segment. The last segment needs no file until it has a block. appenders.py writes the log.

A follower of version 0.4 extends numbered segments up to 256 KiB, even if a newer follower has begun the next segment.
So readers skip blocks above the next segment's timestamp. If two segments have the same number, readers skip the first
segment.
"""

import os
import re
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from io import BytesIO
from itertools import pairwise
from struct import Struct as Layout
from typing import BinaryIO, Final, NamedTuple

import msgspec
from google_crc32c import extend
from msgspec import Struct
from msgspec.structs import replace

from nokv.backup.blocks import BODY_BYTES_MAX, COMPRESSION_LEVEL, in_blocks
from nokv.backup.continuous.moments import time_of
from nokv.backup.errors import BackupDamagedError
from nokv.backup.locations.location import Location
from nokv.backup.locations.threads import read_ahead
from nokv.proto.ids import Ts
from nokv.proto.kv import KeyChange

MAGIC: Final = b"NOKVLOG\n"
FORMAT: Final = 1

_SEGMENT_HEAD: Final = Layout("<8sIQI")
_BLOCK_HEAD: Final = Layout("<II")
_NAME: Final = re.compile(r"log-([0-9]{20})(?:-([0-9]+))?\.nkl")
_BROKEN_CHAIN: Final = "the changes before this segment are missing or incomplete"
_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.Decoder(list[KeyChange]).decode


class Segment(NamedTuple):
    """The timestamp of a segment, and its serial number or 0."""

    ts: int
    number: int

    @property
    def name(self) -> str:
        """The name of its file."""
        return f"log-{self.ts:020d}-{self.number}.nkl" if self.number else f"log-{self.ts:020d}.nkl"


class LogEnd(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The end of a log: the timestamp, size, last checksum and serial number of its last segment."""

    segment: int
    offset: int
    checksum: int
    number: int = 0

    @property
    def last(self) -> Segment:
        """The last segment."""
        return Segment(self.segment, self.number)

    @property
    def is_empty(self) -> bool:
        """Whether the last segment has no block."""
        return self.offset == _SEGMENT_HEAD.size


def empty_segment(after: int, checksum: int, number: int = 0) -> LogEnd:
    """The end of a new segment for the commits above `after`."""
    return LogEnd(after, _SEGMENT_HEAD.size, checksum, number)


def encode_head(empty: LogEnd) -> bytes:
    """The content of a new segment."""
    return _SEGMENT_HEAD.pack(MAGIC, FORMAT, empty.segment, empty.checksum)


def encode_blocks(changes: Sequence[KeyChange], checksum: int) -> tuple[bytes, int]:
    """Encode changes as blocks that follow a block with `checksum`. Returns the bytes, and the last block's
    checksum."""
    encoded = []
    for block in in_blocks(changes, lambda change: len(change.key) + len(change.value or b"")):
        body = zlib.compress(_encode(block), COMPRESSION_LEVEL)
        checksum = extend(checksum, body)
        encoded += [_BLOCK_HEAD.pack(len(body), checksum), body]
    return b"".join(encoded), checksum


class SegmentReader:
    """Reads a segment block by block. `end` is the end of the last intact block. All methods raise
    BackupDamagedError."""

    def __init__(self, name: str, file: BinaryIO, segment: Segment) -> None:
        self.name: Final = name
        self.size: Final = file.seek(0, os.SEEK_END)
        self._file: Final = file
        self._body = b""
        file.seek(0)
        magic, version, named, previous = _SEGMENT_HEAD.unpack(self._read(_SEGMENT_HEAD.size))
        if (magic, version, named) != (MAGIC, FORMAT, segment.ts):
            raise BackupDamagedError(f"{name} does not begin with the header of a segment of format {FORMAT}")
        self.end = empty_segment(segment.ts, previous, segment.number)

    def advance(self) -> None:
        """Read and check the next block."""
        place = f"{self.name} offset {self.end.offset}"
        body_bytes, checksum = _BLOCK_HEAD.unpack(self._read(_BLOCK_HEAD.size))
        if not 0 < body_bytes <= BODY_BYTES_MAX:
            raise BackupDamagedError(f"{place}: a block has the invalid size {body_bytes}")
        body = self._read(body_bytes)
        if extend(self.end.checksum, body) != checksum:
            raise BackupDamagedError(f"{place}: a block fails its checksum")
        self._body, self.end = body, replace(self.end, offset=self._file.tell(), checksum=checksum)

    def block(self) -> list[KeyChange]:
        """The changes of the last intact block."""
        try:
            return _decode(zlib.decompress(self._body))
        except (zlib.error, msgspec.DecodeError) as error:
            text = f"{self.name}: a block passes its checksum but cannot be decoded: {error}"
            raise BackupDamagedError(text) from error

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        if len(data) < size:
            raise BackupDamagedError(f"{self.name} is truncated at offset {self._file.tell()}")
        return data


class Log:
    """The segments in the directory of a span. All methods raise OSError if the storage fails."""

    def __init__(self, path: Location) -> None:
        self.path: Final = path
        self._first_needed: Final[dict[int, int]] = {}
        """Maps a timestamp to the timestamp of the segment that contains it. With this cache, the repeated checks of a
        follower list only the end of the log."""

    def segments(self, since: int = 0) -> dict[Segment, int]:
        """The stored sizes of the segments that begin at or above a timestamp, the oldest first."""
        files = self.path.entries("log-", f"log-{since:020d}").files
        names = filter(None, map(_NAME.fullmatch, sorted(files)))
        return {Segment(int(name[1]), int(name[2] or 0)): files[name[0]] for name in names}

    def _needed(self, after: int, end: LogEnd, since: int = 0) -> list[Segment]:
        """The segments that can have commits above `after`."""
        segments = [*(segment for segment in self.segments(since) if segment.ts < end.segment), end.last]
        segments = [*(one for one, later in pairwise(segments) if not 0 < one.number == later.number), end.last]
        first = bisect_right(segments, after, key=lambda segment: segment.ts) - 1
        if first < 0:
            raise BackupDamagedError(f"{self.path}: the segment with the changes after timestamp {after} is missing")
        return segments[first:]

    def files_up_to(self, ts: int, end: LogEnd) -> list[tuple[Location, int]]:
        """The segments that have no commit above `ts`, with their sizes, the oldest first."""
        first = self._needed(ts, end)[0]
        return [(self.path / segment.name, size) for segment, size in self.segments().items() if segment < first]

    def _open(self, segment: Segment, end: LogEnd) -> BinaryIO:
        path = self.path / segment.name
        try:
            if path.plain is not None:
                return open(path.plain, "rb")  # no mmap, because the follower may truncate the file meanwhile
            path.download(file := BytesIO())
            return file
        except FileNotFoundError:
            if segment != end.last or not end.is_empty:
                raise BackupDamagedError(f"{path} is missing") from None
            return BytesIO(encode_head(end))

    @contextmanager
    def _reader(self, segment: Segment, file: BinaryIO) -> Iterator[SegmentReader]:
        with file:
            yield SegmentReader(str(self.path / segment.name), file, segment)

    def check_segments(self, after: int, end: LogEnd) -> None:
        """Raises BackupDamagedError if a segment with commits above `after` is missing. Reads few bytes."""
        if not end.is_empty and self.segments(end.segment).get(end.last, 0) < self.path.stored_size(end.offset):
            raise BackupDamagedError(f"{self.path / end.last.name} is missing or truncated")
        needed = self._needed(after, end, self._first_needed.get(after, 0))
        self._first_needed[after] = needed[0].ts
        for earlier, later in pairwise(needed):
            if not self._are_adjacent(earlier, later, end):
                raise BackupDamagedError(f"{self.path / later.name}: {_BROKEN_CHAIN}")

    def _are_adjacent(self, earlier: Segment, later: Segment, end: LogEnd) -> bool:
        if later.number:
            return later.number == earlier.number + 1
        with self._reader(later, self._open(later, end)) as reader:
            checksum = reader.end.checksum
        content = (self.path / earlier.name).content()
        at = len(content)
        while (at := content.rfind(checksum.to_bytes(4, "little"), _SEGMENT_HEAD.size, at + 3)) >= 0:
            if content[at - 4 : at + 4] == _BLOCK_HEAD.pack(len(content) - at - 4, checksum):
                return True  # the last block of `earlier` has the checksum that `later` continues
        return False

    def changes(self, after: int, until: int, end: LogEnd) -> Iterator[KeyChange]:
        """The changes with after < commit_ts <= until, in commit order.

        Raises:
            BackupDamagedError: some changes are damaged or missing. The message has the highest `until` that works.
        """
        intact = after
        if until <= intact:
            return
        try:
            for block in self._blocks(after, end):
                yield from (change for change in block if after < change.commit_ts <= until)
                intact = max(intact, block[-1].commit_ts - 1)  # the last transaction may continue in the next block
                if until <= intact:
                    return
        except BackupDamagedError as error:
            raise BackupDamagedError(
                f"{error}; the log is intact up to {time_of(intact)}, timestamp {intact}"
            ) from error

    def _blocks(self, after: int, end: LogEnd) -> Iterator[list[KeyChange]]:
        checksum: int | None = None
        needed = self._needed(after, end)
        files = read_ahead(lambda segment: self._open(segment, end), needed, self.path.jobs)
        for segment, later, file in zip(needed, [*needed[1:], None], files, strict=True):
            with self._reader(segment, file) as reader:
                if checksum not in (None, reader.end.checksum):
                    raise BackupDamagedError(f"{reader.name}: {_BROKEN_CHAIN}")
                checksum = reader.end.checksum
                size = reader.size if later else end.offset
                while reader.end.offset < size:
                    reader.advance()
                    block = reader.block()
                    if later and later.number and block[0].commit_ts > later.ts:
                        break
                    checksum = reader.end.checksum
                    yield block
        if checksum != end.checksum:
            raise BackupDamagedError(f"{self.path / end.last.name} does not end as span.json says")

    def intact_end(self, end: LogEnd) -> tuple[LogEnd, Ts] | None:
        """Find where the intact part of the log ends. Returns None if the last segment is intact. Otherwise returns the
        end of the last intact block before the damage, and the timestamp up to which the log is complete there.

        Raises:
            BackupDamagedError: no segment can be read.
        """
        for segment in reversed([*(segment for segment in self.segments() if segment.ts < end.segment), end.last]):
            with suppress(BackupDamagedError), self._reader(segment, self._open(segment, end)) as reader:
                with suppress(BackupDamagedError):
                    while reader.end != end:
                        reader.advance()
                if reader.end == end:
                    return None
                # The last transaction may continue in a lost block, so the log counts as complete only below its
                # timestamp. The follower then logs some changes twice, which does no harm.
                return reader.end, Ts(segment.ts if reader.end.is_empty else reader.block()[-1].commit_ts - 1)
        raise BackupDamagedError(f"{self.path} has no readable segment")
