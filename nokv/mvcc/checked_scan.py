"""The scan for a pass through all data, such as a backup. A page begins with checked blocks of records, which cost less
for each pair than single records (ops/bench/storage/movement.py).

Blocks are read only up to the first lock, and only while most records give a pair with a short value. `scan` reads the
rest of the page, because it handles locks, and skips dead keys and old versions.
"""

from typing import Final

from nokv.mvcc.key_state import read_value, visible_version
from nokv.mvcc.records import permanent_short_value
from nokv.mvcc.scan import Locks, scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import Ts
from nokv.proto.kv import ScanReply
from nokv.storage.engine import Block, ColumnFamily, Reader
from nokv.storage.keys import TS_BYTES, decode_key, decode_keys, encode_bounds, encode_ts, successor

_WRITE: Final = ColumnFamily.WRITE
BLOCK_RECORDS_MIN: Final = 32
BLOCK_RECORDS_MAX: Final = 1024
"""The first block of a page is small, because the range may have few keys, or mostly dead ones."""
BLOCK_SPEEDUP: Final = 1.3
"""A page from blocks may have this many times the pairs of another page, and still delays small requests no longer."""


def checked_scan(
    reader: Reader,
    start: bytes,
    end: bytes,
    ts: Ts,
    limit: int,
    *,
    bytes_max: int,
    visited_max: int,
    work_max: int = 0,
    index: RangeIndex | None = None,
) -> ScanReply | KeyIsLocked:
    """A page of pairs in ascending order, with the arguments and the result of `scan`.

    The page also ends at `work_max` pairs unless that is 0. For this limit, BLOCK_SPEEDUP pairs from blocks count as
    one pair.
    """
    assert limit >= 0
    assert bytes_max > 0
    assert visited_max > 0
    if limit == 0:
        return ScanReply(())

    low, high = encode_bounds(start, end)
    first_lock = Locks(reader, low, high, ts, reverse=False).encoded
    keys_max = min(limit, visited_max)
    if work_max:
        keys_max = min(keys_max, round(BLOCK_SPEEDUP * work_max))
    blocks = _Blocks(reader, ts)
    blocks.read(low, first_lock or high, keys_max, bytes_max)

    count = len(blocks.pairs)
    left_pairs = limit - count
    if work_max:
        left_pairs = min(left_pairs, work_max - round(count / BLOCK_SPEEDUP))
    left_bytes = bytes_max - blocks.size_bytes
    left_records = visited_max - blocks.keys
    if left_pairs <= 0 or left_bytes <= 0:  # The page is full, so `scan` only finds where the next page starts.
        left_pairs = left_bytes = 1
        left_records = 0

    rest_start = successor(decode_key(blocks.decided)) if blocks.decided else start
    rest = scan(reader, rest_start, end, ts, left_pairs, bytes_max=left_bytes, visited_max=left_records, index=index)
    if isinstance(rest, KeyIsLocked):
        return rest

    expiries = blocks.expiries + [(count + at, expire_ms) for at, expire_ms in rest.expiries]
    return ScanReply((*blocks.pairs, *rest.pairs), rest.more, rest.resume, tuple(expiries))


class _Blocks:
    """The first pairs of a page, which are read from blocks."""

    def __init__(self, reader: Reader, ts: Ts) -> None:
        self._reader: Final = reader
        self._ts: Final = ts
        self.pairs: Final[list[tuple[bytes, bytes | None]]] = []
        self.expiries: Final[list[tuple[int, int]]] = []
        self.decided = b""
        """The last encoded key whose version is chosen."""
        self.keys = 0
        """Number of keys whose version is chosen."""
        self.size_bytes = 0

    def read(self, low: bytes, high: bytes, keys_max: int, bytes_max: int) -> None:
        """Add the first pairs of a range without locks."""
        start = low
        records = BLOCK_RECORDS_MIN
        while self.keys < keys_max and self.size_bytes < bytes_max:
            left_bytes = bytes_max - self.size_bytes
            block = self._reader.read_block(_WRITE, start, high, min(records, keys_max - self.keys), left_bytes)
            if 2 * self._add(block, left_bytes) < len(block.keys) or not block.following:
                break
            start = block.following
            records = BLOCK_RECORDS_MAX

    def _add(self, block: Block, left_bytes: int) -> int:
        """Add the pairs of a block. Returns how many of them have short values, or 0 if long values fill the page."""
        read_at = encode_ts(self._ts)
        decided = self.decided
        encoded_keys: list[bytes] = []
        values: list[bytes] = []
        long_values = 0
        for stored, raw in zip(block.keys, block.values, strict=True):
            encoded = stored[:-TS_BYTES]
            if encoded == decided or stored[-TS_BYTES:] < read_at:  # newer timestamps sort first
                continue
            if left_bytes <= 0:
                long_values = len(values)
                break
            decided = encoded
            value = permanent_short_value(raw)
            if value is None:
                version = visible_version(self._reader, encoded, (stored, raw), self._ts)
                if version is None:
                    self.keys += 1
                    continue
                if version[1].expire_ms:
                    self.expiries.append((len(self.pairs) + len(values), version[1].expire_ms))
                value = read_value(self._reader, encoded, version[1]) or b""
                long_values += version[1].value is None
            left_bytes -= len(encoded) + len(value)
            encoded_keys.append(encoded)
            values.append(value)

        keys = decode_keys(encoded_keys)
        self.pairs.extend(zip(keys, values, strict=True))
        self.decided = decided
        self.keys += len(keys)
        self.size_bytes += sum(map(len, keys)) + sum(map(len, values))
        return len(keys) - long_values
