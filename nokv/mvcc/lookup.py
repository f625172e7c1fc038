"""Reads single keys and a page of a range, and then the keys to which the values in that page point.

So one request returns both the entries of an index and their records. FoundationDB calls this a mapped range.

At LATEST a lookup reads the newest state. Without a timestamp, it cannot decide whether a value has expired, or whether
a locked change is visible. So a lookup at LATEST must be repeated with a timestamp if it meets a lock or a value that
expires, or if the result is incomplete and the client could not read the rest.
"""

from typing import Final, Protocol

from nokv.mvcc.limits import Limits
from nokv.mvcc.reader import get
from nokv.mvcc.records import NO_TS
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import GetReply, LookupReply, LookupRequest, ScanReply, ValueLease
from nokv.proto.region import KEY_BYTES_MAX, Region
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import encode_bounds

NEWEST_KEYS_MAX: Final = 128
NEWEST_VISITED_MAX: Final = 512
"""Maximum numbers of keys and records that a lookup at LATEST reads.

A leader evaluates such a lookup as soon as it arrives, so the lookup must take less than a millisecond.
"""
NEWEST_VALUES_MAX: Final = 16
NEWEST_VALUE_BYTES_MAX: Final = 4096
"""Maximum number and size of the values in a region's NewestValues. These values are the definitions of its tables."""

NewestValues = dict[bytes, GetReply | None]
"""A cache of the newest versions of some keys without a lock or an expiry.

Lookups fill the cache, and each write to the region must empty the cache.
"""


class Leaders(Protocol):
    """Gives a lookup access to other regions whose data is in the same engine.

    LookupReply explains `group` and `issued_ts`.
    """

    group: int

    def issued_ts(self) -> Ts: ...
    def value_lease(self, key: bytes, ts: Ts) -> ValueLease | None:
        """The lease that has the value of a key at `ts`, or None. LATEST means the present moment."""

    def join(self, key: bytes, ts: Ts) -> Region | None:
        """Begin a read at `ts` in the region of a key, and return the region.

        Returns None if this worker cannot read the region immediately.
        """


def lookup(
    reader: Reader,
    request: LookupRequest,
    region_start: bytes,
    region_end: bytes,
    limits: Limits,
    index: RangeIndex | None = None,
    leaders: Leaders | None = None,
    issued_ts: Ts = NO_TS,
    newest: NewestValues | None = None,
) -> LookupReply | KeyIsLocked:
    """Evaluate a lookup at `request.ts`.

    The reply leaves out the keys that `leaders` cannot read, and all further keys once it has reached
    `limits.scan_bytes_max`.

    For a read at LATEST, `issued_ts` is a timestamp that the oracle has issued. The scan may skip keys that have had no
    value since that timestamp.

    REQUIRES: validate(request, limits) found nothing; the range lies in the region.
    """
    ts = request.ts
    keys = request.keys
    page = ScanReply(())
    if request.stable and request.stable not in keys:
        keys += (request.stable,)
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
    pages = _further_pages(reader, request, region_end, limits, index) if request.pages else ()
    if pages and request.follow is not None:
        keys += tuple(request.follow.keys_of([pair for one in pages for pair in one.pairs]))
    values: dict[bytes, bytes | None] = {}
    expiries: dict[bytes, int] = {}
    size_bytes = 0
    changed_ts = NO_TS
    leased_until = NO_TS
    ranges = [(region_start, region_end)]
    for key in keys:
        if size_bytes >= limits.scan_bytes_max:
            break
        if len(key) > KEY_BYTES_MAX:
            continue
        for start, end in ranges:
            if start <= key and (not end or key < end):
                break
        else:
            lease = leaders.value_lease(key, ts) if leaders is not None and key == request.stable else None
            if lease is not None:
                values[key], changed_ts, leased_until = lease.value, max(changed_ts, lease.since), lease.until
                continue
            if leaders is None or (region := leaders.join(key, ts)) is None:
                continue
            ranges.append((start := region.start, region.end))
        if newest is not None and start == region_start and request.start.startswith(key):
            found = _get_prefix(reader, key, ts, newest)
        else:
            found = get(reader, key, ts)
        if not isinstance(found, GetReply):
            if start == region_start or ts == LATEST:
                return found
            # The locked key lies outside the region that got this request, so leave the key out. The client then reads
            # the key from its own region. That region sees that the lock blocks a reader, which speeds up the lock's
            # cleanup.
            continue
        if found.passed_ts:
            continue
        values[key] = found.value
        if not 0 < found.commit_ts <= changed_ts:
            changed_ts = found.commit_ts or LATEST
        size_bytes += len(key) + len(found.value or b"")
        if found.expire_ms:
            expiries[key] = found.expire_ms
    is_complete = len(values) == len(set(keys))
    passed_ts = NO_TS if (is_complete and request.limit) or leaders is None else leaders.issued_ts()
    group = leaders.group if leaders else 0
    return LookupReply(ts, values, expiries, page, is_complete, changed_ts, passed_ts, group, leased_until, pages)


def _get_prefix(reader: Reader, key: bytes, ts: Ts, newest: NewestValues) -> GetReply | KeyIsLocked:
    """A cached `get` for a key that is a prefix of the range, such as the definition of a table.

    All lookups of the table read this key. Without the cache, that would take a fifth of their time
    (`python -m ops.bench.scaling.workers owned-find`).
    """
    if key not in newest and len(newest) < NEWEST_VALUES_MAX:
        found = get(reader, key, LATEST)
        if isinstance(found, GetReply) and not (found.passed_ts or found.expire_ms):
            newest[key] = found if 0 < len(found.value or b"") <= NEWEST_VALUE_BYTES_MAX else None
    known = newest.get(key)
    return known if known is not None and known.commit_ts <= ts else get(reader, key, ts)


def _further_pages(
    reader: Reader, request: LookupRequest, region_end: bytes, limits: Limits, index: RangeIndex | None
) -> tuple[ScanReply, ...]:
    """Read the pages of concurrent calls that the client has combined in this request.

    The pages share the limits of one page. A page that meets a lock is returned empty and unfinished, so the lock does
    not delay the other calls.
    """
    pages = []
    count = len(request.pages)
    for page in request.pages:
        scanned = scan(
            reader,
            page.start,
            page.end or region_end,
            request.ts,
            min(page.limit, limits.scan_pairs_max),
            bytes_max=1 + limits.scan_bytes_max // count,
            visited_max=1 + limits.scan_visited_max // count,
            reverse=page.reverse,
            index=index,
        )
        pages.append(ScanReply((), more=True) if isinstance(scanned, KeyIsLocked) else scanned)
    return tuple(pages)


def newest_lookup(
    reader: Reader,
    request: LookupRequest,
    region_start: bytes,
    region_end: bytes,
    limits: Limits,
    index: RangeIndex | None,
    leaders: Leaders | None,
    issued_ts: Ts,
    newest: NewestValues | None = None,
) -> LookupReply | None:
    """The reply to a lookup at LATEST, or None if the lookup needs a timestamp. The arguments are as for `lookup`."""
    if len(request.keys) + request.limit > NEWEST_KEYS_MAX:
        return None
    if request.limit and reader.seek_key(ColumnFamily.LOCK, b"\0") is not None:  # most workers have no lock at all
        # A scan at LATEST ignores locks on primary keys. But their transactions may already have commit timestamps, so
        # the range must have no lock at all.
        locks = reader.scan(ColumnFamily.LOCK, *encode_bounds(request.start, request.end or region_end))
        if next(locks, None) is not None:
            return None
    reply = lookup(reader, request, region_start, region_end, limits, index, leaders, issued_ts, newest)
    if isinstance(reply, KeyIsLocked) or reply.expiries or reply.page.expiries:
        return None
    has_page = not reply.page.more or len(reply.page.pairs) >= request.limit
    return reply if has_page and (reply.is_complete or request.may_continue) else None
