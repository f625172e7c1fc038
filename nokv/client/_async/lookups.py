"""Answers a `Query`. The first request goes to the region of its range or first key, whose worker reads all that it
leads and takes the timestamp if one is needed. The client reads the rest with one request for each other worker.

If the first reply has no timestamp, the rest is read at LATEST too. Values whose commit timestamps the oracle had
passed before all other reads belong to the snapshot of the first read. After other values, the lookup restarts at NEW.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, cast

import msgspec

from nokv.client._async.reads import BATCH_KEYS, CALL_KEYS, Reads
from nokv.client._async.transactions.value_leases import ValueLeases
from nokv.client.call_context import CallContext
from nokv.client.lookup import NO_RANGE, Found, Query, are_one_snapshot, missing_keys
from nokv.client.older_nodes import UnsupportedError
from nokv.client.results import pairs_of
from nokv.client.routing.key_range import Cursor
from nokv.client.routing.retry import RegionRequest
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail
from nokv.proto.formats import WIDE_LOOKUP_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, RegionId, Ts
from nokv.proto.kv import LookupReply, LookupRequest
from nokv.proto.region import Region

NEW: Final = Ts(0)
"""Asks for a new timestamp that nobody else gets."""
WIDE_KEYS_MAX: Final = 128
"""Keys of several regions in one request. With more keys, a request for each region adds little."""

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
        self._groups: dict[RegionId, int] = {}  # the last LookupReply.group of each region

    async def read(self, begin: Callable[[], CallContext], query: Query, ts: Ts) -> Found:
        """Read at `ts`, which may be NEW, or LATEST for any moment during the call. Each step has its own deadline.

        Raises:
            NokvError: see RequestSender.call.
        """
        cursor = Cursor(query.range if query.limit else NO_RANGE, reverse=query.reverse)
        with begin() as ctx:
            found, is_complete = await self._first_step(ctx, query, cursor, ts)
            if found.ts == LATEST and not is_complete:
                cursor = Cursor(query.range if query.limit else NO_RANGE, reverse=query.reverse)
                found, is_complete = await self._first_step(ctx, query, cursor, NEW)
            missing = not is_complete and await self._next_step(ctx, query, cursor, found)
        while missing:
            with begin() as ctx:
                missing = await self._next_step(ctx, query, cursor, found)
        return found

    async def _first_step(self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts) -> tuple[Found, bool]:
        """The beginning of the result, and whether it is known to be complete."""
        is_new, is_wide = ts in (NEW, LATEST), self._may_combine(len(query.keys))
        needs_first = not cursor.done or (is_new and is_wide and query.keys)
        has_first = needs_first or ((is_new or query.stable) and self._are_together(query))
        if has_first and self._sender.older_nodes.allows(_LOOKUP):
            position = cursor.start, cursor.end, cursor.done
            try:
                return await self._ask_leader(ctx, query, cursor, ts, is_wide)
            except UnsupportedError:
                cursor.start, cursor.end, cursor.done = position
        return Found(await self._reads.new_timestamp(ctx) if is_new else ts, [], {}, {}), False

    def _may_combine(self, keys: int) -> bool:
        """Whether one request may name this number of keys in any regions."""
        limits = self._sender.session.limits
        is_known = limits.data_format >= WIDE_LOOKUP_FORMAT and self._sender.older_nodes.allows(_LOOKUP)
        return is_known and keys <= min(WIDE_KEYS_MAX, limits.batch_keys_max)

    def _are_together(self, query: Query) -> bool:
        """Whether one request probably reads the keys. Otherwise their regions are better asked all at once."""
        if not 0 < len(query.keys) <= BATCH_KEYS:
            return False
        route = self._cache.lookup(query.keys[0])
        return route is not None and route.region.covers_all([key for key in query.keys if key != query.stable])

    async def _ask_leader(
        self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts, is_wide: bool
    ) -> tuple[Found, bool]:
        requested, has_keys = query.range, False
        limits = self._sender.session.limits

        def build(region: Region) -> bytes:
            nonlocal requested, has_keys
            first = query.keys[: min(BATCH_KEYS, limits.batch_keys_max)]
            keys = tuple(first if is_wide else filter(region.covers, first))
            requested, has_keys = query.range if cursor.done else cursor.clip(region), len(keys) == len(query.keys)
            is_whole = has_keys and requested == query.range and query.limit <= limits.scan_page_keys_max
            at = ctx.read_ts or (ts if is_whole else NEW)
            if cursor.done:
                return encode_body(LookupRequest(region.epoch, keys, at))
            page = requested.start, requested.end, min(query.limit, limits.scan_page_keys_max), query.reverse
            return encode_body(LookupRequest(region.epoch, keys, at, *page, query.follow, is_wide))

        ctx.read_ts = NEW if ts == LATEST else ts
        locate, at = (self._cache.lookup, query.keys[0]) if cursor.done else self._reads.next_region(cursor)
        reply = await self._sender.call(
            ctx, _LOOKUP, locate, at, build, _decode, self._check_refusal, resolve_lock=self._reads.resolve_lock
        )
        cursor.done |= len(reply.page.pairs) == query.limit
        if not cursor.done:
            cursor.advance(requested, reply.page)
        if ts == reply.ts != LATEST and not reply.page.pairs:
            await self._reads.check_history(ctx, ts)
        found = Found(reply.ts, pairs_of(reply.page), reply.values, dict(reply.expiries))
        if reply.ts == LATEST and not reply.is_complete and self._may_combine(len(rest := missing_keys(query, found))):
            return found, are_one_snapshot(reply, await self._ask_workers(ctx, rest, found)) and not found.expiries
        return found, has_keys and reply.is_complete and cursor.done

    async def _ask_workers(self, ctx: CallContext, keys: list[bytes], found: Found) -> list[LookupReply]:
        """Add keys to `found`, and return the replies. Raises UnsupportedError, or as RequestSender.call."""
        sender, groups, replies, is_retry = self._sender, self._groups, [], False
        ctx.read_ts = NEW if found.ts == LATEST else found.ts
        while keys:
            shares: dict[object, tuple[RegionRoute, list[bytes]]] = {}
            for route, part in await sender.group_by_region(ctx, keys):
                group = not is_retry and groups.get(route.region.id)
                worker = (route.leader_store, group) if group else route.region.id
                shares.setdefault(worker, (route, []))[1].extend(part)
            requests = [
                RegionRequest(Kind.KV_LOOKUP, route, LookupRequest(route.region.epoch, (*part,), ctx.read_ts or LATEST))
                for route, part in shares.values()
            ]
            failed = []
            for exchange in await sender.send_all(ctx, requests):
                if isinstance(reply := exchange.result, LookupReply):
                    groups[exchange.request.route.region.id] = reply.group
                    replies.append(reply)
                    found.values.update(reply.values)
                    found.expiries.update(reply.expiries)
                else:
                    self._check_refusal(cast("ErrorDetail", reply))
                    failed.append(exchange)
            await sender.recover(ctx, failed, self._reads.resolve_lock)
            keys, is_retry = [key for key in keys if key not in found.values], True
        return replies

    async def _next_step(self, ctx: CallContext, query: Query, cursor: Cursor, found: Found) -> bool:
        """Read a further page or further keys, if any are missing. Returns whether more may be missing then."""
        ts, pairs, values, _expiries = found
        if not cursor.done and (left := query.limit - len(pairs)):
            limit = min(left, self._sender.session.limits.scan_page_keys_max)
            pairs += pairs_of(await self._reads.scan_page(ctx, cursor, limit=limit, ts=ts, keys_only=False))
            return True
        if query.stable and query.stable not in values and self._leases is not None:
            lease = self._leases.use(query.stable)
            if lease is not None and lease.since <= ts < lease.until:
                values[query.stable] = lease.value
        missing = missing_keys(query, found)
        if len(missing) > 1 and self._may_combine(len(missing)) and not self._are_together(Query(missing)):
            with suppress(UnsupportedError):
                if LATEST in [one.changed_ts for one in await self._ask_workers(ctx, missing, found)]:
                    await self._reads.check_history(ctx, ts)
                return False
        if missing:
            await self._reads.read_keys(ctx, missing[:CALL_KEYS], found)
        return len(missing) > CALL_KEYS
