# Generated from _async/lookups.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Answers a `Query`. The first request goes to the region of its range or first key, whose leader reads all that it has
and takes the timestamp if there is none yet. The client reads the rest at this timestamp."""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from nokv.client._sync.reads import BATCH_KEYS, CALL_KEYS, Reads
from nokv.client._sync.transactions.value_leases import ValueLeases
from nokv.client.call_context import CallContext
from nokv.client.lookup import Found, Query
from nokv.client.older_nodes import UnsupportedError
from nokv.client.results import pairs_of
from nokv.client.routing.key_range import Cursor
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import LookupReply, LookupRequest
from nokv.proto.region import Region

NEW: Final = Ts(0)
"""Asks for a new timestamp that nobody else gets."""

_LOOKUP: Final = int(Kind.KV_LOOKUP)
_decode: Final = msgspec.msgpack.Decoder(LookupReply).decode


class Lookups:
    """Lookups of one client."""

    def __init__(self, reads: Reads, leases: ValueLeases | None = None) -> None:
        self._sender = sender = reads.sender
        self._cache = sender.cache
        self._reads = reads
        self._leases = leases
        self._check_refusal = partial(sender.older_nodes.check, _LOOKUP)

    def read(self, begin: Callable[[], CallContext], query: Query, ts: Ts) -> Found:
        """Read at `ts`, which may be NEW, or LATEST for any moment during the call. Each step has its own deadline.

        Raises:
            NokvError: see RequestSender.call.
        """
        cursor = Cursor(query.range, reverse=query.reverse)
        cursor.done |= not query.limit
        with begin() as ctx:
            found, is_complete = self._first_step(ctx, query, cursor, ts)
            missing = not is_complete and self._next_step(ctx, query, cursor, found)
        while missing:
            with begin() as ctx:
                missing = self._next_step(ctx, query, cursor, found)
        return found

    def _first_step(self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts) -> tuple[Found, bool]:
        """The beginning of the result, and whether it is known to be complete."""
        is_new = ts in (NEW, LATEST)
        if (
            not cursor.done or ((is_new or query.stable) and self._are_together(query))
        ) and self._sender.older_nodes.allows(_LOOKUP):
            try:
                return self._ask_leader(ctx, query, cursor, ts)
            except UnsupportedError:
                pass
        return Found(self._reads.new_timestamp(ctx) if is_new else ts, [], {}, {}), False

    def _are_together(self, query: Query) -> bool:
        """Whether one request probably reads the keys. Otherwise their regions are better asked all at once."""
        if not 0 < len(query.keys) <= BATCH_KEYS:
            return False
        route = self._cache.lookup(query.keys[0])
        return route is not None and route.region.covers_all([key for key in query.keys if key != query.stable])

    def _ask_leader(self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts) -> tuple[Found, bool]:
        requested, is_whole = query.range, False
        limits = self._sender.session.limits

        def build(region: Region) -> bytes:
            nonlocal requested, is_whole
            keys = tuple(filter(region.covers, query.keys[: min(BATCH_KEYS, limits.batch_keys_max)]))
            requested = query.range if cursor.done else cursor.clip(region)
            is_whole = len(keys) == len(query.keys) and requested == query.range
            at = ctx.read_ts or (ts if is_whole and query.limit <= limits.scan_page_keys_max else NEW)
            if cursor.done:
                return encode_body(LookupRequest(region.epoch, keys, at))
            page = requested.start, requested.end, min(query.limit, limits.scan_page_keys_max), query.reverse
            return encode_body(LookupRequest(region.epoch, keys, at, *page, query.follow))

        ctx.read_ts = NEW if ts == LATEST else ts
        locate, at = (self._cache.lookup, query.keys[0]) if cursor.done else self._reads.next_region(cursor)
        reply = self._sender.call(
            ctx, _LOOKUP, locate, at, build, _decode, self._check_refusal, resolve_lock=self._reads.resolve_lock
        )
        cursor.done |= len(reply.page.pairs) == query.limit
        if not cursor.done:
            cursor.advance(requested, reply.page)
        if ts == reply.ts != LATEST and not reply.page.pairs:
            self._reads.check_history(ctx, ts)
        found = Found(reply.ts, pairs_of(reply.page), reply.values, dict(reply.expiries))
        return found, is_whole and reply.is_complete and cursor.done

    def _next_step(self, ctx: CallContext, query: Query, cursor: Cursor, found: Found) -> bool:
        """Read a further page or further keys, if any are missing. Returns whether more may be missing then."""
        ts, pairs, values, _expiries = found
        if not cursor.done and (left := query.limit - len(pairs)):
            limit = min(left, self._sender.session.limits.scan_page_keys_max)
            pairs += pairs_of(self._reads.scan_page(ctx, cursor, limit=limit, ts=ts, keys_only=False))
            return True
        if query.stable and query.stable not in values and self._leases is not None:
            lease = self._leases.use(query.stable)
            if lease is not None and lease.since <= ts < lease.until:
                values[query.stable] = lease.value
        named = query.follow.keys_of(pairs) if query.follow is not None else ()
        if missing := [key for key in dict.fromkeys((*query.keys, *named)) if key not in values]:
            self._reads.read_keys(ctx, missing[:CALL_KEYS], found)
        return len(missing) > CALL_KEYS
