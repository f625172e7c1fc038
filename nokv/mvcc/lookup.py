"""Reads keys, a page of a range, and the keys that the values of the page name, in one step. An index lookup then needs
one request. FoundationDB calls this a mapped range.

At LATEST the result is the newest state, which equals a snapshot only if time and locks do not matter. So
such a lookup has no result if it meets a lock or a value that expires, or if the client could not continue it.
"""

from collections.abc import Mapping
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
"""Keys and records of a lookup at LATEST. A leader evaluates it on arrival, so it must take less than a millisecond."""
NEWEST_VALUES_MAX: Final = 16
NEWEST_VALUE_BYTES_MAX: Final = 4096
"""Limits of the NewestValues of a region, which hold the definitions of its tables."""

NewestValues = dict[bytes, GetReply | None]
"""The newest versions of some keys without a lock or an expiry. Lookups fill it, and each write must empty it."""


class Leaders(Protocol):
    """The other regions whose data the reader has. `group`, `issued_ts`: see LookupReply."""

    group: int

    @property
    def value_leases(self) -> Mapping[bytes, ValueLease]: ...
    def issued_ts(self) -> Ts: ...
    def join(self, key: bytes, ts: Ts) -> Region | None:
        """Begin a read at `ts` in the region of a key, and return the region. None: it cannot be read here and now."""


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
    """The reply at `request.ts`. It lacks the keys that `leaders` cannot read, and those after `limits.scan_bytes_max`.

    `issued_ts`: for a read at LATEST, a timestamp that the oracle has issued. Keys that were dead then are skipped.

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
            lease = leaders.value_leases.get(key) if leaders is not None and key == request.stable else None
            if lease is not None and lease.since <= ts < lease.until:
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
            continue  # only the region of a lock reports it, because that hurries its cleanup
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
    """`get` for a prefix of the range, such as the definition of a table. All lookups of the table read this key, which
    would take a fifth of their time (`python -m ops.bench.scaling.workers owned-find`)."""
    if key not in newest and len(newest) < NEWEST_VALUES_MAX:
        found = get(reader, key, LATEST)
        if isinstance(found, GetReply) and not (found.passed_ts or found.expire_ms):
            newest[key] = found if 0 < len(found.value or b"") <= NEWEST_VALUE_BYTES_MAX else None
    known = newest.get(key)
    return known if known is not None and known.commit_ts <= ts else get(reader, key, ts)


def _further_pages(
    reader: Reader, request: LookupRequest, region_end: bytes, limits: Limits, index: RangeIndex | None
) -> tuple[ScanReply, ...]:
    """The pages of concurrent calls. They share the limits of one page, and a lock delays only its own call."""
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
    """The reply to a lookup at LATEST. None: the lookup needs a timestamp. The arguments are those of `lookup`."""
    if len(request.keys) + request.limit > NEWEST_KEYS_MAX:
        return None
    if request.limit and reader.seek_key(ColumnFamily.LOCK, b"\0") is not None:  # most workers have no lock at all
        # A scan at LATEST passes the locks of primaries, whose transactions may have their commit timestamps already.
        locks = reader.scan(ColumnFamily.LOCK, *encode_bounds(request.start, request.end or region_end))
        if next(locks, None) is not None:
            return None
    reply = lookup(reader, request, region_start, region_end, limits, index, leaders, issued_ts, newest)
    if isinstance(reply, KeyIsLocked) or reply.expiries or reply.page.expiries:
        return None
    has_page = not reply.page.more or len(reply.page.pairs) >= request.limit
    return reply if has_page and (reply.is_complete or request.may_continue) else None
