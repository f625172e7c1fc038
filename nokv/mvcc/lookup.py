"""Reads keys, a page of a range, and the keys that the values of the page name, in one step. An index lookup then needs
one request. FoundationDB calls this a mapped range.

At LATEST the result is the newest state of the region, which equals a snapshot only if time and locks do not matter. So
such a lookup has no result if it meets a lock or a value that expires, or if the client would have to continue it.
"""

from typing import Final

from nokv.mvcc.limits import Limits
from nokv.mvcc.reader import get
from nokv.mvcc.records import NO_TS
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import GetReply, LookupReply, LookupRequest, ScanReply
from nokv.proto.region import KEY_BYTES_MAX
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import encode_bounds

NEWEST_KEYS_MAX: Final = 128
NEWEST_VISITED_MAX: Final = 512
"""Keys and records of a lookup at LATEST. A leader evaluates it on arrival, so it must take less than a millisecond."""


def lookup(
    reader: Reader,
    request: LookupRequest,
    region_start: bytes,
    region_end: bytes,
    limits: Limits,
    index: RangeIndex | None = None,
    issued_ts: Ts = NO_TS,
) -> LookupReply | KeyIsLocked:
    """The reply at `request.ts`. It lacks the keys of other regions, and those after `limits.scan_bytes_max`.

    `issued_ts`: for a read at LATEST, a timestamp that the oracle has issued. Keys that were dead then are skipped.

    REQUIRES: validate(request, limits) found nothing; the keys and the range lie in the region.
    """
    ts, keys, page = request.ts, request.keys, ScanReply(())
    if request.limit:
        scanned = scan(
            reader,
            request.start,
            request.end or region_end,
            ts,
            min(request.limit, limits.scan_pairs_max),
            bytes_max=limits.scan_bytes_max,
            visited_max=NEWEST_VISITED_MAX if ts == LATEST else limits.scan_visited_max,
            reverse=request.reverse,
            index=index,
            dead_since=issued_ts,
        )
        if isinstance(scanned, KeyIsLocked):
            return scanned
        page = scanned
        if request.follow is not None:
            keys += tuple(request.follow.keys_of(page.pairs))
    values: dict[bytes, bytes | None] = {}
    expiries: dict[bytes, int] = {}
    size_bytes = 0
    for key in keys:
        if size_bytes >= limits.scan_bytes_max:
            break
        if key < region_start or (region_end and key >= region_end) or len(key) > KEY_BYTES_MAX:
            continue
        found = get(reader, key, ts)
        if not isinstance(found, GetReply):
            return found
        if found.passed_ts:
            continue
        values[key] = found.value
        size_bytes += len(key) + len(found.value or b"")
        if found.expire_ms:
            expiries[key] = found.expire_ms
    return LookupReply(ts, values, expiries, page, is_complete=len(values) == len(set(keys)))


def newest_lookup(
    reader: Reader,
    request: LookupRequest,
    region_start: bytes,
    region_end: bytes,
    limits: Limits,
    index: RangeIndex | None,
    issued_ts: Ts,
) -> LookupReply | None:
    """The reply to a lookup at LATEST. None: the lookup needs a timestamp. The arguments are those of `lookup`."""
    if len(request.keys) + request.limit > NEWEST_KEYS_MAX:
        return None
    if request.limit:
        # A scan at LATEST passes the locks of primaries, whose transactions may have their commit timestamps already.
        locks = reader.scan(ColumnFamily.LOCK, *encode_bounds(request.start, request.end or region_end))
        if next(locks, None) is not None:
            return None
    reply = lookup(reader, request, region_start, region_end, limits, index, issued_ts)
    if isinstance(reply, KeyIsLocked) or not reply.is_complete or reply.expiries or reply.page.expiries:
        return None
    return None if reply.page.more and len(reply.page.pairs) < request.limit else reply
