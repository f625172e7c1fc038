"""Adds commits to a log (log.py): in place where files can grow, and otherwise by replacing the last segment."""

import os
from collections.abc import Sequence
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, Protocol

from msgspec.structs import replace

from nokv.backup.continuous.log import Log, LogEnd, Segment, SegmentReader, empty_segment, encode_blocks, encode_head
from nokv.backup.errors import BackupDamagedError, WriteConflictError
from nokv.backup.locations.location import ABSENT
from nokv.proto.kv import KeyChange
from nokv.system import files
from nokv.system.paths import is_missing

SEGMENT_BYTES_MIN: Final = 32 << 10
SEGMENT_BYTES_MAX: Final = 64 << 20
SEGMENT_SHARE: Final = 8
"""A new segment begins when the last segment has an eighth of the log's size, but at least SEGMENT_BYTES_MIN and at
most SEGMENT_BYTES_MAX. Pruning removes only whole segments. With these sizes it leaves only a small share of the log
behind, and a large log still has few files."""
SEALED_BYTES: Final = 64 << 10
SEALED_BLOCKS: Final = 10
"""A segment of this size, or with this many blocks, is *sealed*: it is not replaced again. Each append uploads the
whole last segment again, so the limit ensures that no byte is uploaded more than ten times. Followers that run at the
same time must use the same limits. Version 0.4 is an exception, and log.py describes how readers handle its
segments."""


class Appender(Protocol):
    """Writes commits to the end of a log.

    The methods raise OSError if the storage fails, and may then be repeated. They raise BackupDamagedError if the log
    does not reach `end`.
    """

    needs_whole_commits: bool
    """Whether each call of `append` must contain only whole commits. If False, a commit may be appended in parts,
    because readers ignore everything after the end that span.json records."""

    def recover(self, end: LogEnd) -> tuple[LogEnd, KeyChange | None]:
        """Prepare for appends after the recorded `end`. Returns the end to continue at, and the last change in the log.
        The change is returned only if the log has commits beyond `end`, and is None otherwise."""

    def append(self, end: LogEnd, position: int, changes: Sequence[KeyChange]) -> LogEnd:
        """Write the commits above `position` durably. `position` is 0 if the changes continue a commit that is partly
        written."""


def appender_of(log: Log) -> Appender:
    """The appender that suits the storage."""
    return ReplacingAppender(log) if log.path.plain is None else FileAppender(log, log.path.plain)


class FileAppender:
    """Appends to local files, and overwrites anything that an earlier attempt has left after the recorded end.

    REQUIRES: the caller holds the follower's lock.
    """

    needs_whole_commits = False

    def __init__(self, log: Log, path: Path) -> None:
        self._log: Final = log
        self._path: Final = path
        self._segment_bytes = SEGMENT_BYTES_MIN

    def recover(self, end: LogEnd) -> tuple[LogEnd, KeyChange | None]:
        if end.is_empty:
            self._begin(end)
        return end, None

    def append(self, end: LogEnd, position: int, changes: Sequence[KeyChange]) -> LogEnd:
        if end.offset >= self._segment_bytes:
            share = sum(self._log.segments().values()) // SEGMENT_SHARE
            self._segment_bytes = min(max(SEGMENT_BYTES_MIN, share), SEGMENT_BYTES_MAX)
        if end.offset >= self._segment_bytes and position > end.segment:
            with self._opened_at(end) as file:
                _sync(file)
            for segment in self._log.segments(end.segment + 1):
                (self._path / segment.name).unlink()
            self._begin(end := empty_segment(position, end.checksum))
        blocks, checksum = encode_blocks(changes, end.checksum)
        with self._opened_at(end) as file:
            file.write(blocks)
            _sync(file)
            return replace(end, offset=file.tell(), checksum=checksum)

    def _begin(self, end: LogEnd) -> None:
        (self._log.path / end.last.name).write(encode_head(end), ABSENT)

    def _opened_at(self, end: LogEnd) -> BinaryIO:
        path = self._path / end.last.name
        if is_missing(path) or path.stat().st_size < end.offset:
            raise BackupDamagedError(f"{path} is missing or has fewer than {end.offset} bytes")
        os.truncate(path, end.offset)
        return (self._log.path / end.last.name).append()


def _sync(file: BinaryIO) -> None:
    file.flush()
    files.sync_file(file.fileno())


class _Tail(NamedTuple):
    """A version of a segment, and its last change."""

    end: LogEnd
    content: bytes
    version: str
    change: KeyChange | None
    blocks: int = 0

    @property
    def ts(self) -> int:
        """The log has all commits up to this timestamp, and no later commit."""
        return self.end.segment if self.change is None else self.change.commit_ts

    def following(self) -> _Tail:
        """The segment for the next commit: this segment, or a new, empty segment if this segment is sealed."""
        if len(self.content) < SEALED_BYTES and self.blocks < SEALED_BLOCKS:
            return self
        end = empty_segment(self.ts, self.end.checksum, self.end.number + 1)
        return _Tail(end, encode_head(end), ABSENT, None)


class ReplacingAppender:
    """Appends by replacing the last segment, and needs no lock.

    Each commit gets into the log once, even with several followers and with repeated or late requests, for two reasons:

    - A write is conditional on the version of the segment that it replaces, and adds only the commits that this version
      lacks.
    - The name of the next segment follows from the content of a sealed segment, so all followers continue in the same
      file.
    """

    needs_whole_commits = True

    def __init__(self, log: Log) -> None:
        self._path: Final = log.path
        self._written: _Tail | None = None

    def recover(self, end: LogEnd) -> tuple[LogEnd, KeyChange | None]:
        tail = self._find_tail(end)
        return tail.end, None if tail.end == end else tail.change

    def append(self, end: LogEnd, position: int, changes: Sequence[KeyChange]) -> LogEnd:
        while True:
            tail = self._written or self._find_tail(end)
            self._written = None
            if not (lacking := [change for change in changes if change.commit_ts > tail.ts]):
                return tail.end
            tail = tail.following()
            content = tail.content + encode_blocks(lacking, tail.end.checksum)[0]
            with suppress(WriteConflictError):
                version = (self._path / tail.end.last.name).write(content, tail.version)
                self._written = self._parsed(tail.end.last, content, version)
                return self._written.end

    def _find_tail(self, end: LogEnd) -> _Tail:
        """The last stored segment. This is the segment that `end` names, or a later segment."""
        tail = self._read(end)
        while (following := tail.following()) is not tail and (stored := self._read(following.end)).change is not None:
            tail = stored
        return tail

    def _read(self, end: LogEnd) -> _Tail:
        file = self._path / end.last.name
        content, version = file.read()
        if content is None and end.is_empty:
            content = encode_head(end)
        if content is None or len(content) < end.offset:
            raise BackupDamagedError(f"{file} is missing or has fewer than {end.offset} bytes")
        return self._parsed(end.last, content, version)

    def _parsed(self, segment: Segment, content: bytes, version: str) -> _Tail:
        reader = SegmentReader(str(self._path / segment.name), BytesIO(content), segment)
        blocks = 0
        while reader.end.offset < len(content):
            reader.advance()
            blocks += 1
        return _Tail(reader.end, content, version, reader.block()[-1] if blocks else None, blocks)
