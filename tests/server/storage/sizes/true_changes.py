"""Compares the searches that use the summaries of an engine with a scan of all its commits."""

from nokv.mvcc.watch.search import Search
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.expiry import expiry_of
from nokv.storage.keys import TS_BYTES, decode_key, decode_ts, encode_bounds
from nokv.storage.sizes.buckets import buckets_of


def missed_by_summaries(engine: Engine, start: bytes = b"", end: bytes = b"") -> str:
    """Describe the first key of a range that a search misses, or return "".

    The positions are just below the newest commit, the 2nd, 4th, 8th newest and so on, and below the oldest one.
    """
    search = Search(buckets_of(engine))
    low, high = encode_bounds(start, end)
    records = engine.scan(ColumnFamily.WRITE, low, high)
    commits = [(stored[:-TS_BYTES], decode_ts(stored), expiry_of(raw)) for stored, raw in records]
    stamps = sorted({ts for _key, ts, _expire_ms in commits}, reverse=True)
    positions = [stamps[(1 << power) - 1] for power in range(len(stamps).bit_length())] + stamps[-1:]

    for position in (Ts(ts - 1) for ts in positions):
        found = [key for key, _cost in search.changed(engine, low, high, position, LATEST)]
        if found != sorted(set(found)):
            return f"the keys above {position} do not ascend"
        if missed := {key for key, ts, _expire_ms in commits if ts > position}.difference(found):
            return f"a change of {decode_key(min(missed))!r} above {position}"

        ranges = list(search.expiring(low, high, position))
        for key, _ts, expire_ms in commits:
            is_expiring = expire_ms > physical_ms(position)
            if is_expiring and not any(first <= key and (not last or key < last) for first, last in ranges):
                return f"the expiry of {decode_key(key)!r} at {position}"
    return ""
