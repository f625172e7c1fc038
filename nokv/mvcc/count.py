"""Counts the keys of a range that have a value at a timestamp, page by page.

A count has the rules of an ascending scan (scan.py) for locks, limits and runs of dead keys. It has its own loop,
because it need not decode most keys and records (`python -m ops.bench.bulk`).
"""

from typing import Final

from nokv.mvcc.key_state import seek_commit, visible_version
from nokv.mvcc.records import is_permanent_put
from nokv.mvcc.scan import STEPS_MAX, Locks, Skips
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import CountReply
from nokv.proto.table_keys import local_index_of
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import TS_BYTES, after_versions, decode_key, encode_bounds, encode_ts

_WRITE: Final = ColumnFamily.WRITE
_SLASH: Final = ord("/")


def count(
    reader: Reader,
    start: bytes,
    end: bytes,
    ts: Ts,
    limit: int,
    visited_max: int,
    records: bytes,
    index: RangeIndex | None,
) -> CountReply | KeyIsLocked:
    """Count up to `limit` keys of start <= key < end (b"" as end: unbounded).

    Entries of local indexes behind the prefix `records` are left out. `index` only affects where pages end.
    """
    if limit == 0:
        return CountReply(())
    low, high = encode_bounds(start, end)
    skips = Skips(None if ts == LATEST else index, ts, empty_since=ts)
    locks = Locks(reader, low, high, ts, False)
    read_at = encode_ts(ts)
    slashes = records.count(_SLASH)
    keys = visited = steps = 0

    def page(encoded: bytes) -> CountReply:
        """A page that ends before the key `encoded`."""
        return CountReply((), True, decode_key(encoded), count=keys)

    while not high or low < high:
        current = b""
        for stored, raw in reader.scan(_WRITE, low, high):
            encoded = stored[:-TS_BYTES]
            if encoded == current:  # an older version
                visited += 1
                if (steps := steps + 1) < STEPS_MAX:
                    continue
                low = after_versions(current)
                break
            if keys >= limit or visited + skips.explored >= visited_max:
                return page(locks.nearer(encoded))
            while locks.encoded and locks.encoded <= encoded:
                if visited >= visited_max:
                    return page(locks.encoded)
                if (blocked := locks.step()) is not None:
                    return blocked
                visited += 1

            visited += 1
            current = encoded
            steps = 0
            if stored[-TS_BYTES:] < read_at or not is_permanent_put(raw):  # newer timestamps sort first
                commit = seek_commit(reader, encoded, ts) if stored[-TS_BYTES:] < read_at else (stored, raw)
                if commit is None:
                    continue
                if visible_version(reader, encoded, commit, ts) is None:
                    if beyond := skips.beyond(encoded, commit[1]):
                        low = beyond
                        break
                    continue
            skips.dead = 0
            # The name of an index ends with a slash, so most keys need no decoding.
            if not (records and encoded.count(_SLASH) > slashes and local_index_of(decode_key(encoded), records)):
                keys += 1
        else:
            break

    while locks.encoded:
        if keys >= limit or visited >= visited_max:
            return page(locks.encoded)
        if (blocked := locks.step()) is not None:
            return blocked
        visited += 1
    return CountReply((), count=keys)
