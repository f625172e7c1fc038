"""The log of a span: the commits of the cluster in commit order, in files called segments.

Grammar (integers little-endian)::

    segment := "NOKVLOG\\n" u32(format) u64(timestamp) u32(checksum of the previous block) block*
    block   := u32(bytes of body, > 0) u32(checksum) body
    body    := zlib(msgpack [[key, commit_ts, value | null, expire_ms, null]...])

A segment has the commits above its timestamp, and up to the timestamp of the next segment. A block's checksum is the
CRC32C of its body, continued from the previous block's checksum; the first value is random. So missing, reordered and
foreign blocks or segments are noticed.
"""

import os
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from struct import Struct as Layout
from typing import BinaryIO, Final

import msgspec
from google_crc32c import extend
from msgspec import Struct

from nokv.backup.blocks import BODY_BYTES_MAX, COMPRESSION_LEVEL, BackupDamagedError, in_blocks
from nokv.backup.continuous.moments import time_of
from nokv.backup.files import numbered
from nokv.proto.ids import Ts
from nokv.proto.kv import KeyChange
from nokv.runtime.files import sync_directory

MAGIC: Final = b"NOKVLOG\n"
FORMAT: Final = 1
SEGMENT_BYTES_MIN: Final = 32 << 10
SEGMENT_BYTES_MAX: Final = 64 << 20
SEGMENT_SHARE: Final = 8
"""A segment ends at an eighth of the log's size, within the two limits. Pruning removes only whole segments, so it
leaves little of any log, and a large log still has few files."""

_SEGMENT_HEAD: Final = Layout("<8sIQI")
_BLOCK_HEAD: Final = Layout("<II")
_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.Decoder(list[KeyChange]).decode


class LogEnd(Struct, frozen=True, forbid_unknown_fields=True):
    """The end of a log: the timestamp of its last segment, the size of this segment, and the last checksum."""

    segment: int
    offset: int
    checksum: int


class Log:
    """The segments in the directory of a span. All methods raise OSError if the disk fails."""

    def __init__(self, path: Path) -> None:
        self._path: Final = path
        self._segment_bytes = SEGMENT_BYTES_MIN

    def _file(self, segment: int) -> Path:
        return self._path / f"log-{segment:020d}.nkl"

    def _segments(self) -> list[int]:
        return numbered(self._path, "log-", ".nkl")

    def _needed(self, after: int, end: LogEnd) -> list[int]:
        """The segments that can have commits above `after`."""
        segments = [*(segment for segment in self._segments() if segment < end.segment), end.segment]
        first = bisect_right(segments, after) - 1
        if first < 0:
            raise BackupDamagedError(f"{self._path}: the segment with the changes after timestamp {after} is missing")
        return segments[first:]

    def size_bytes(self, after: int = 0) -> int:
        """The size of the segments that begin at or above a timestamp."""
        size = 0
        for segment in self._segments():
            with suppress(FileNotFoundError):  # pruned meanwhile
                size += self._file(segment).stat().st_size if segment >= after else 0
        return size

    # ---- writing ----------------------------------------------------------------------------------------------------

    def begin(self, after: int, checksum: int) -> LogEnd:
        """Create a segment for the commits above `after`, durably."""
        with open(self._file(after), "wb") as file:
            file.write(_SEGMENT_HEAD.pack(MAGIC, FORMAT, after, checksum))
            _sync(file)
        sync_directory(self._path)
        return LogEnd(after, _SEGMENT_HEAD.size, checksum)

    def append(self, end: LogEnd, position: int, changes: Sequence[KeyChange]) -> LogEnd:
        """Write the commits above `position` durably, in place of anything that an earlier attempt left after `end`.

        Raises:
            BackupDamagedError: the log does not reach `end`.
        """
        if end.offset >= self._segment_bytes:
            self._segment_bytes = min(max(SEGMENT_BYTES_MIN, self.size_bytes() // SEGMENT_SHARE), SEGMENT_BYTES_MAX)
        if end.offset >= self._segment_bytes and position > end.segment:
            with self._opened_at(end) as file:
                _sync(file)
            for segment in self._segments():
                if segment > end.segment:
                    self._file(segment).unlink()
            end = self.begin(position, end.checksum)
        checksum = end.checksum
        with self._opened_at(end) as file:
            for block in in_blocks(changes, lambda change: len(change.key) + len(change.value or b"")):
                body = zlib.compress(_encode(block), COMPRESSION_LEVEL)
                checksum = extend(checksum, body)
                file.write(_BLOCK_HEAD.pack(len(body), checksum) + body)
            _sync(file)
            return LogEnd(end.segment, file.tell(), checksum)

    def _opened_at(self, end: LogEnd) -> BinaryIO:
        path = self._file(end.segment)
        if not path.exists() or path.stat().st_size < end.offset:
            raise BackupDamagedError(f"{path} is missing or has fewer than {end.offset} bytes")
        os.truncate(path, end.offset)
        return open(path, "ab")

    def files_up_to(self, ts: int, end: LogEnd) -> list[Path]:
        """The segments that have no commit above `ts`, the oldest first."""
        first = self._needed(ts, end)[0]
        return [self._file(segment) for segment in self._segments() if segment < first]

    # ---- reading ----------------------------------------------------------------------------------------------------

    def changes(self, after: int, until: int, end: LogEnd) -> Iterator[KeyChange]:
        """The changes with after < commit_ts <= until, in commit order.

        Raises:
            BackupDamagedError: some are damaged or missing. The message has the highest `until` that works.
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
        for segment in self._needed(after, end):
            path = self._file(segment)
            if not path.exists():
                raise BackupDamagedError(f"{path} is missing")
            with open(path, "rb") as file:
                previous = _read_head(file, segment)
                if checksum not in (None, previous):
                    raise BackupDamagedError(f"{path}: the changes before this segment are missing or incomplete")
                checksum = previous
                size = end.offset if segment == end.segment else path.stat().st_size
                while file.tell() < size:
                    body, checksum = _read_block(file, checksum)
                    yield _decoded(file, body)
        if checksum != end.checksum:
            raise BackupDamagedError(f"{self._file(end.segment)} does not end as span.json says")

    def intact_end(self, end: LogEnd) -> tuple[LogEnd, Ts] | None:
        """None if the last segment is intact. Otherwise the end of the last intact block before the damage, and the
        timestamp up to which the log is complete there.

        Raises:
            BackupDamagedError: no segment can be read.
        """
        for segment in reversed([segment for segment in self._segments() if segment <= end.segment]):
            with open(self._file(segment), "rb") as file, suppress(BackupDamagedError):
                intact, body = LogEnd(segment, _SEGMENT_HEAD.size, _read_head(file, segment)), b""
                with suppress(BackupDamagedError):
                    while intact != end:
                        body, checksum = _read_block(file, intact.checksum)
                        intact = LogEnd(segment, file.tell(), checksum)
                if intact == end:
                    return None
                # The last transaction may continue in a lost block. Its changes do no harm if they are logged twice.
                return intact, Ts(_decoded(file, body)[-1].commit_ts - 1 if body else segment)
        raise BackupDamagedError(f"{self._path} has no readable segment")


def _read_head(file: BinaryIO, segment: int) -> int:
    """Check the header of a segment. Returns the checksum of the previous block."""
    magic, version, named, previous = _SEGMENT_HEAD.unpack(_read(file, _SEGMENT_HEAD.size))
    if (magic, version, named) != (MAGIC, FORMAT, segment):
        raise BackupDamagedError(f"{file.name} does not begin with the header of a segment of format {FORMAT}")
    return int(previous)


def _read_block(file: BinaryIO, previous: int) -> tuple[bytes, int]:
    """The body of the next block, and its checksum."""
    place = f"{file.name} offset {file.tell()}"
    body_bytes, checksum = _BLOCK_HEAD.unpack(_read(file, _BLOCK_HEAD.size))
    if not 0 < body_bytes <= BODY_BYTES_MAX:
        raise BackupDamagedError(f"{place}: a block has the invalid size {body_bytes}")
    body = _read(file, body_bytes)
    if extend(previous, body) != checksum:
        raise BackupDamagedError(f"{place}: a block fails its checksum")
    return body, checksum


def _decoded(file: BinaryIO, body: bytes) -> list[KeyChange]:
    try:
        return _decode(zlib.decompress(body))
    except (zlib.error, msgspec.DecodeError) as error:
        raise BackupDamagedError(f"{file.name}: a block passes its checksum but cannot be decoded: {error}") from error


def _read(file: BinaryIO, size: int) -> bytes:
    data = file.read(size)
    if len(data) < size:
        raise BackupDamagedError(f"{file.name} is truncated at offset {file.tell()}")
    return data


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())
