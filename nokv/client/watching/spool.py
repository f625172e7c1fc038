"""A temporary file for changes that were read and do not fit into memory. It returns them in about commit order.

The spool is one half of an external merge sort, and `Window.take` is the other half. Each call of `add` stores a *run*:
a list of changes in commit order, divided into chunks. Only the first timestamp and the file offset of each chunk stay
in memory.

`take` returns the chunks of all runs in the order of their first timestamps. No change in the file is below `next_ts`,
so the reader can deliver all changes below `next_ts`, and must keep the others. When a chunk is taken, the earlier
chunks of its run have no change above its first timestamp. So the reader keeps at most one chunk of each run, unless
one commit fills several chunks.
"""

import io
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import IO, Final, NamedTuple

import msgspec

from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import KeyChange

FILE_BYTES_MAX: Final = 1 << 30
"""The most bytes of changes in the file. A larger backlog is read in several windows. Each window drops the latest
changes that do not fit, and the next window reads them again."""
MEMORY_BYTES_MAX: Final = 64 << 20
"""The limit that replaces FILE_BYTES_MAX if the program cannot write a temporary file."""
CHUNK_BYTES: Final = 32 << 10
"""The bytes of changes in one chunk. A larger change gets a chunk of its own."""
CHANGE_BYTES: Final = 300
"""Memory of a change in addition to its key and values."""

_encode: Final = msgspec.msgpack.encode
_decode: Final = msgspec.msgpack.Decoder(list[KeyChange]).decode


def size_of(change: KeyChange) -> int:
    """The memory that a change needs, in bytes. All limits count this size."""
    return CHANGE_BYTES + len(change.key) + len(change.value or b"") + len(change.previous or b"")


class _Chunk(NamedTuple):
    first_ts: Ts
    offset: int
    length: int
    size_bytes: int


class Spool:
    """The file is created with the first change. It has no name, and only this process can open it.

    All methods that touch the file raise OSError if it fails.
    """

    def __init__(self, *, in_memory: bool = False) -> None:
        self._in_memory: Final = in_memory
        self._file: IO[bytes] | None = None
        self._chunks: list[_Chunk] = []
        """A heap of the chunks, ordered by their first timestamps."""
        self._bytes_max = MEMORY_BYTES_MAX if in_memory else FILE_BYTES_MAX
        self._size_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the changes exceed the limit."""
        return self._size_bytes > self._bytes_max

    @property
    def next_ts(self) -> Ts:
        """The lowest timestamp of all changes, or LATEST if the spool is empty."""
        return self._chunks[0].first_ts if self._chunks else LATEST

    def add(self, run: Sequence[KeyChange]) -> None:
        """Store changes that are in commit order."""
        if self._file is None:
            self._file = io.BytesIO() if self._in_memory else tempfile.TemporaryFile(prefix="nokv-watch-")  # noqa: SIM115
        file = self._file
        first = 0
        size_bytes = 0
        offset = file.seek(0, io.SEEK_END)
        for end, change in enumerate(run, start=1):
            size_bytes += size_of(change)
            if end == len(run) or size_bytes + size_of(run[end]) > CHUNK_BYTES:
                length = file.write(_encode(run[first:end]))
                heappush(self._chunks, _Chunk(run[first].commit_ts, offset, length, size_bytes))
                self._size_bytes += size_bytes
                first = end
                offset = offset + length
                size_bytes = 0
        file.flush()

    def take(self) -> tuple[list[KeyChange], int]:
        """Remove the chunk that begins at `next_ts`. Returns its changes and their size."""
        chunk = heappop(self._chunks)
        self._size_bytes -= chunk.size_bytes
        return _decode(self._read(chunk)), chunk.size_bytes

    def halve(self) -> Ts:
        """Drop the later half of the chunks. Returns the timestamp up to which all changes are kept."""
        assert self._file is not None
        size_bytes = 0
        for chunk in sorted(self._chunks):
            size_bytes = size_bytes + chunk.size_bytes
            until = chunk.first_ts
            if size_bytes >= self._size_bytes // 2:
                break
        kept = sorted((chunk for chunk in self._chunks if chunk.first_ts <= until), key=attrgetter("offset"))
        self._chunks = []
        self._size_bytes = 0
        offset = 0
        for chunk in kept:  # move the chunks to the start of the file
            data = self._read(chunk)
            self._file.seek(offset)
            self._file.write(data)
            self._chunks.append(chunk._replace(offset=offset))
            self._size_bytes += chunk.size_bytes
            offset += chunk.length
        self._file.truncate(offset)
        heapify(self._chunks)
        # If the file is still full, it holds one large transaction, which cannot be divided. Raise the limit, or each
        # further page would call `halve` and move all chunks again.
        if self.is_full:
            self._bytes_max = 2 * self._size_bytes
        return until

    def close(self) -> None:
        """Drop all changes and the file."""
        file = self._file
        self._file = None
        self._chunks = []
        self._size_bytes = 0
        if file is not None:
            with suppress(OSError):  # `close` flushes the buffer, which fails again if the disk is full
                file.close()

    __del__ = close

    def _read(self, chunk: _Chunk) -> bytes:
        assert self._file is not None
        self._file.seek(chunk.offset)
        data = self._file.read(chunk.length)
        # Drop what was read ahead. Otherwise a forked child that closes the file moves the file offset, which the child
        # shares with its parent.
        self._file.flush()
        return data
