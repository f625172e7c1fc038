"""The file format of a part: blocks of changes in key order, each with its own checksum.

Grammar (integers little-endian)::

    file   := "NOKVBAK\\n" u32(format) block* end
    block  := u32(bytes of body, > 0) u32(crc32c of body) body
    body   := zlib(msgpack [[key, value | null, expire_ms]...])
                  null: the key was deleted (incremental backups only)
                  expire_ms: the oracle's physical time in ms from which on the value is expired, 0 = never
    end    := u32(0) u64(changes in the file) u32(crc32c of those 8 bytes)

Files that were truncated, damaged or edited are detected before a restore. A truncated part can be continued after its
last complete block. The keys of a file are in ascending order. Backups of earlier versions may have the same change
twice in a row. The count in `end` then includes both copies. A reader returns such a change only once.
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from mmap import mmap
from operator import add, itemgetter, lt
from struct import Struct as Layout
from typing import Final, NamedTuple

import msgspec
from google_crc32c import extend

from nokv.backup.errors import BackupDamagedError

MAGIC: Final = b"NOKVBAK\n"
FORMAT: Final = 1
COMPRESSION_LEVEL: Final = 1
"""Zlib level. It compresses data to a third, in a tenth of the time that the highest level needs."""
BODY_BYTES_MAX: Final = 256 << 20
"""Maximum size of a block, far above that of any real one. It limits the memory that is allocated if a length field is
damaged."""
BLOCK_CHANGES: Final = 1_000
BLOCK_BYTES: Final = 512 << 10
"""`in_blocks` ends a block at BLOCK_CHANGES changes or BLOCK_BYTES bytes. Both limits are low, because a merge of many
files keeps one block of each file in memory."""


Change = tuple[bytes, bytes | None, int]
"""Key, value (None: deleted) and expiry time (0: never)."""
Pair = tuple[bytes, bytes, int]
"""Key, value and expiry time (0: never)."""

KEY: Final = itemgetter(0)
VALUE: Final = itemgetter(1)
EXPIRY: Final = itemgetter(2)
"""The fields of a change. With `map`, they read a whole block without a loop in Python."""

_U32: Final = Layout("<I")
_HEAD: Final = Layout("<II")
_END: Final = Layout("<IQI")
_U64: Final = Layout("<Q")
FILE_HEAD: Final = MAGIC + _U32.pack(FORMAT)
END_BYTES: Final = _END.size

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(list[tuple[bytes, bytes | None, int]])


def size_of(change: Change) -> int:
    """The bytes of the key and the value."""
    return len(change[0]) + len(change[1] or b"")


def sizes_of(pairs: Sequence[Pair]) -> Iterator[int]:
    """`size_of` for each pair."""
    return map(add, map(len, map(KEY, pairs)), map(len, map(VALUE, pairs)), strict=True)


def offsets_of(sizes: Iterable[int]) -> list[int]:
    """The sum of the sizes before each position, and then the total."""
    return list(accumulate(sizes, initial=0))


def may_have(block: Sequence[Change], prefix: bytes) -> bool:
    """Whether keys with a prefix could lie between the first and the last key of a block."""
    return block[0][0][: len(prefix)] <= prefix <= block[-1][0]


def in_blocks[T](changes: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Divide changes into blocks."""
    block: list[T] = []
    block_bytes = 0
    for change in changes:
        block.append(change)
        block_bytes += size_of(change)
        if len(block) >= BLOCK_CHANGES or block_bytes >= BLOCK_BYTES:
            yield block
            block = []
            block_bytes = 0
    if block:
        yield block


def encode_block(changes: Sequence[Change]) -> bytes:
    """Encode a block with at least one change."""
    assert changes
    body = zlib.compress(_encoder.encode(changes), COMPRESSION_LEVEL)
    return _HEAD.pack(len(body), extend(0, body)) + body


def encode_end(changes: int) -> bytes:
    """Encode the end of a file that contains `changes` changes."""
    count = _U64.pack(changes)
    return _END.pack(0, changes, extend(0, count))


class Position(NamedTuple):
    """The end of a block: its last key, its offset in the file, and the number of changes up to it."""

    last_key: bytes
    offset: int
    changes: int


class Scan:
    """Reads the blocks in a file's content.

    After the iteration `changes`, `last_key`, `good_bytes` (the end of the last complete block) and `complete` are set.
    """

    def __init__(self, name: str, content: bytes | mmap) -> None:
        """Check the header. Raises BackupDamagedError."""
        self.name = name
        self._content = content
        self.changes = 0
        self.last_key: bytes | None = None
        self._last: Change | None = None
        self.good_bytes = len(FILE_HEAD)
        self.complete = False
        if content[: len(FILE_HEAD)] != FILE_HEAD:
            if len(content) < len(FILE_HEAD) and FILE_HEAD.startswith(content):
                self.good_bytes = 0  # truncated before the first block
                return
            raise BackupDamagedError(f"{name} does not begin with the header of a backup of format {FORMAT}")

    def skip_to(self, position: Position) -> None:
        """Begin the iteration after a block that an earlier scan of the same content has read."""
        self.good_bytes, self.changes = position.offset, position.changes

    def __iter__(self) -> Iterator[list[Change]]:
        """The changes of each complete block. If the file is truncated, the iteration ends without an error.

        Raises:
            BackupDamagedError: a block is damaged.
        """
        content = self._content
        at = self.good_bytes
        if not at:
            return
        while at + _HEAD.size <= len(content):
            body_bytes, checksum = _HEAD.unpack_from(content, at)
            if body_bytes == 0:
                self._read_end(at)
                return
            end = at + _HEAD.size + body_bytes
            if body_bytes > BODY_BYTES_MAX:
                raise self._damaged(at, f"the block has {body_bytes} bytes, the limit is {BODY_BYTES_MAX}")
            if end > len(content):
                return
            body = content[at + _HEAD.size : end]
            if extend(0, body) != checksum:
                raise self._damaged(at, "a block fails its checksum")
            changes = self._decoded(at, body)
            self.good_bytes = at = end
            yield changes

    def _decoded(self, at: int, body: bytes) -> list[Change]:
        try:
            changes = _decoder.decode(zlib.decompress(body))
        except (zlib.error, msgspec.DecodeError) as error:
            raise self._damaged(at, f"a block passes its checksum but cannot be decoded: {error}") from error
        self.changes += len(changes)
        keys = list(map(KEY, changes))
        if self.last_key is not None:
            keys.insert(0, self.last_key)
        if not all(map(lt, keys, keys[1:], strict=False)):
            changes = self._without_repetitions(at, changes)
        if changes:
            self._last = changes[-1]
            self.last_key = self._last[0]
        return changes

    def _without_repetitions(self, at: int, changes: list[Change]) -> list[Change]:
        """Remove each change that equals the previous change. Any other key that does not ascend is damage."""
        distinct: list[Change] = []
        last = self._last
        for change in changes:
            if last is None or change[0] > last[0]:
                distinct.append(change)
                last = change
            elif change != last:
                raise self._damaged(at, f"keys are out of order at {change[0]!r:.80}")
        return distinct

    def _read_end(self, at: int) -> None:
        if at + END_BYTES > len(self._content):
            return
        _zero, count, checksum = _END.unpack_from(self._content, at)
        if extend(0, _U64.pack(count)) != checksum or count != self.changes:
            raise self._damaged(at, f"the end marker counts {count} changes, but {self.changes} were read")
        if at + END_BYTES != len(self._content):
            raise self._damaged(at + END_BYTES, "the file continues after its end marker")
        self.complete = True

    def _damaged(self, at: int, what: str) -> BackupDamagedError:
        return BackupDamagedError(f"{self.name} offset {at}: {what}")
