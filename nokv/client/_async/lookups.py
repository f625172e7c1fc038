"""Answers a `Query` from one snapshot, usually in one or two steps.

The first request goes to the region of the query's range or first key. The worker there reads from all regions that it
leads, and takes a timestamp if the read needs one. In the second step, the client reads the remaining keys with one
request to each other worker.

If the first request was read at LATEST, the remaining keys are read at LATEST too. These reads happen at different
moments, so a transaction could commit between them. The replies still form one snapshot if the oracle had passed the
commit timestamp of each value before the other reads took place (`are_one_snapshot`). Otherwise the lookup restarts
with a new timestamp.

In a table with several regions, concurrent lookups of short pages share both steps and one timestamp. Otherwise the
worker that has the index would get one request per lookup, and would thereby limit the throughput of the whole table
(`python -m ops.bench.scaling.workers`, load `global-find`). A shared step is tried once. If the step leaves a lookup
incomplete, that lookup is repeated separately, so a lock delays no other call.

A *stable* key seldom changes, such as the definition of a table. Workers cache its value under a lease.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain
from typing import Final, cast

import msgspec

from nokv.client._async.reads import BATCH_KEYS, CALL_KEYS, Reads
from nokv.client.background.async_task import AsyncBackgroundTask
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import NokvError
from nokv.client.key_range import Cursor
from nokv.client.lookup import NO_RANGE, Found, Query, SharedLookup, are_one_snapshot, missing_keys
from nokv.client.results import pairs_of
from nokv.client.routing.retry import Exchange, OnRefusal
from nokv.client.routing.silent_oracle import NoTimestampError
from nokv.commits.requests import RegionRequest
from nokv.proto.control import RegionRoute
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, RegionId, Ts
from nokv.proto.kv import PAGES_PAIRS_MAX, Condition, LookupReply, LookupRequest
from nokv.proto.region import Region

NEW: Final = Ts(0)
"""Pass this value as `ts` to read at a new timestamp that no other call gets."""
WIDE_KEYS_MAX: Final = 128
"""The most keys in a request that covers several regions. With more keys, one request per region costs little extra."""

OFTEN_S: Final = 0.25
"""If two commits within this time lack the lease on a stable key, the client requests the lease. At this rate, further
commits will probably use the lease before it ends."""

SHARED_PAIRS_MAX: Final = 64
"""The longest page that shares a request with other lookups. For a longer page, a separate request costs little
extra."""

Begin = Callable[[], CallContext | nullcontext[CallContext]]

_LOOKUP: Final = int(Kind.KV_LOOKUP)
_decode: Final = msgspec.msgpack.Decoder(LookupReply).decode


class Lookups:
    """Lookups of one client."""

    def __init__(self, reads: Reads) -> None:
        self._sender = sender = reads.sender
        self._cache = sender.cache
        self._reads = reads
        self._check_refusal = sender.leader_timestamps.check
        # The last `LookupReply.group` of each region. If regions of one node have the same number, one request can
        # probably read from all of them.
        self._groups: dict[RegionId, int] = {}
        self._leases: dict[bytes, tuple[tuple[bytes | None, int], Ts]] = {}
        """Maps each stable key to ((leased value, `Session.new_nodes` when the lease arrived), end of the lease).

        `leased_until` ignores the lease once `new_nodes` has changed, because a new node may belong to a cluster that
        was founded again.
        """
        # For each stable key, the last time at which a commit needed its lease and had none.
        self._missed_s: dict[bytes, float] = {}
        # Maps each stable key that needs a lease to another key. The worker of that other key is asked for the lease.
        self._wanted_leases: dict[bytes, bytes] = {}
        self._leases_task = AsyncBackgroundTask(sender.net, self._ask_for_leases)
        # For each stable key, whether its table spanned several regions in the last lookup.
        self._is_spread: dict[bytes, bool] = {}
        self._coalescer: AsyncCoalescer[SharedLookup, Found | None] = AsyncCoalescer(
            sender.net, sender.cache, self._read_together, self._read_alone, writes=False
        )

    def leased_until(self, stable: Condition) -> Ts:
        """When the last known lease on a stable key ends. Returns 0 if no lease is known for the expected value."""
        known, until = self._leases.get(stable.key, (None, Ts(0)))
        return until if known == (stable.value, self._sender.session.new_nodes) else Ts(0)

    def miss_lease(self, stable: Condition, primary: bytes, ts: Ts) -> None:
        """Record that a commit at `ts` has to check a stable key because it has no lease.

        If this happens often, a background task asks the worker of the primary for a lease. Lookups normally fetch the
        leases, but a transaction that only inserts makes no lookup.
        """
        key = stable.key
        now = self._sender.net.now()
        if self.leased_until(stable) <= ts and self._may_combine(2):
            last_s = self._missed_s.get(key, -math.inf)
            self._missed_s[key] = now
            if now - last_s < OFTEN_S:
                # To reach the primary's worker, the task must read a key there. It reads the primary's successor,
                # because the primary itself is locked by this commit.
                self._wanted_leases[key] = primary + b"\0"
                self._leases_task.wake()

    async def _ask_for_leases(self) -> None:
        while self._wanted_leases:
            stable, near = self._wanted_leases.popitem()
            with suppress(NokvError):
                await self.read(partial(self._sender.context, "lease", 1.0), Query([near, stable], stable=stable), NEW)

    def _note_lease(self, key: bytes, reply: LookupReply) -> None:
        self._leases[key] = (reply.values[key], self._sender.session.new_nodes), reply.leased_until

    async def read(self, begin: Begin, query: Query, ts: Ts, *, may_share: bool = True) -> Found:
        """Read at `ts`, which may be NEW, or LATEST for any moment during the call. Each step has its own deadline.

        Raises:
            NokvError: see RequestSender.call.
        """
        if may_share and ts == LATEST and 0 < query.limit <= SHARED_PAIRS_MAX and self._is_spread.get(query.stable):
            async with begin() as ctx:
                shared = SharedLookup(query)
                await self._coalescer.submit(ctx, query.range.start, shared, query.limit / PAGES_PAIRS_MAX)
                return shared.found or await self._read_alone(ctx, shared)
        cursor = Cursor(query.range if query.limit else NO_RANGE, reverse=query.reverse)
        async with begin() as ctx:
            found, is_complete = await self._first_step(ctx, query, cursor, ts)
            if found.ts == LATEST and not is_complete:
                cursor = Cursor(query.range if query.limit else NO_RANGE, reverse=query.reverse)
                found, is_complete = await self._first_step(ctx, query, cursor, NEW)
            missing = not is_complete and await self._next_step(ctx, query, cursor, found)
        while missing:
            with begin() as ctx:
                missing = await self._next_step(ctx, query, cursor, found)
        return found

    async def _read_alone(self, ctx: CallContext, shared: SharedLookup) -> Found:
        shared.found = found = await self.read(lambda: nullcontext(ctx), shared.query, LATEST, may_share=False)
        return found

    async def _read_together(
        self, ctx: CallContext, pending: Callable[[], tuple[SharedLookup, ...]], on_refusal: OnRefusal
    ) -> Mapping[bytes, Found | None]:
        """Read several lookups with shared requests, and set `found` of each lookup that is complete after the two
        steps."""
        calls = pending()
        sent = list[SharedLookup]()
        first = calls[0].query
        unanswered = dict.fromkeys([call.query.range.start for call in calls])

        def build(region: Region) -> bytes:
            self._is_spread[first.stable] = first.stable < region.start or region.end.startswith(first.stable)
            sent[:] = [call for call in calls if call.query.shares_request(first, region)]
            pages = tuple([call.query.page for call in sent])
            stable = first.stable if first.stable < region.start else b""
            request = LookupRequest(region.epoch, (*first.keys,), NEW, follow=first.follow, stable=stable, pages=pages)
            return encode_body(request)

        def check(detail: ErrorDetail) -> None:
            self._check_refusal(detail)
            on_refusal(detail)

        if not self._may_combine(len(first.keys)):
            return unanswered
        with suppress(NoTimestampError):
            reply = await self._sender.call(ctx, _LOOKUP, self._cache.lookup, first.range.start, build, _decode, check)
            whole = Found(reply.ts, [], reply.values, dict(reply.expiries))
            pages = {call: pairs_of(page) for call, page in zip(sent, reply.pages, strict=True)}
            whole.pairs.extend(chain.from_iterable(pages.values()))
            missing = missing_keys(first, whole)
            ctx.read_ts = reply.ts
            if missing:
                await self._ask_workers_once(ctx, missing, whole)
            for (call, pairs), page in zip(pages.items(), reply.pages, strict=True):
                if not page.more or len(pairs) == call.query.limit:
                    call.found = whole.part(call.query, pairs)
        return unanswered

    async def _first_step(self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts) -> tuple[Found, bool]:
        """Send the first request, or only choose the timestamp. Returns the result so far, and whether that result is
        known to be complete."""
        is_new = ts in (NEW, LATEST)
        is_wide = self._may_combine(len(query.keys))
        needs_first = not cursor.done or (is_new and is_wide and query.keys)
        has_first = needs_first or ((is_new or query.stable) and self._are_together(query))
        if has_first and self._sender.leader_timestamps.allows(_LOOKUP):
            position = cursor.start, cursor.end, cursor.done
            try:
                return await self._ask_leader(ctx, query, cursor, ts, is_wide)
            except NoTimestampError:
                cursor.start, cursor.end, cursor.done = position
        return Found(await self._reads.new_timestamp(ctx) if is_new else ts, [], {}, {}), False

    def _may_combine(self, keys: int) -> bool:
        """Whether one request may read this many keys even if they lie in different regions."""
        limits = self._sender.session.limits
        return self._sender.leader_timestamps.allows(_LOOKUP) and keys <= min(WIDE_KEYS_MAX, limits.batch_keys_max)

    def _are_together(self, query: Query) -> bool:
        """Whether one request can probably read all keys. If not, it is faster to ask their regions in parallel."""
        if not 0 < len(query.keys) <= BATCH_KEYS:
            return False
        route = self._cache.lookup(query.keys[0])
        return route is not None and route.region.covers_all([key for key in query.keys if key != query.stable])

    async def _ask_leader(
        self, ctx: CallContext, query: Query, cursor: Cursor, ts: Ts, is_wide: bool
    ) -> tuple[Found, bool]:
        requested = query.range
        has_keys = False
        limits = self._sender.session.limits

        def build(region: Region) -> bytes:
            nonlocal requested, has_keys
            first = query.keys[: min(BATCH_KEYS, limits.batch_keys_max)]
            keys = tuple(first if is_wide else filter(region.covers, first))
            requested = query.range if cursor.done else cursor.clip(region)
            has_keys = len(keys) == len(query.keys)
            is_whole = has_keys and requested == query.range and query.limit <= limits.scan_page_keys_max
            at = ctx.read_ts or (ts if is_whole else NEW)
            stable = query.stable if query.stable < region.start or b"" < region.end <= query.stable else b""
            if cursor.done:
                return encode_body(LookupRequest(region.epoch, keys, at, stable=stable))

            if query.stable and self._coalescer.batches:
                self._is_spread[query.stable] = query.stable < region.start or region.end.startswith(query.stable)
            page = requested.start, requested.end, min(query.limit, limits.scan_page_keys_max), query.reverse
            return encode_body(LookupRequest(region.epoch, keys, at, *page, query.follow, is_wide, stable))

        ctx.read_ts = NEW if ts == LATEST else ts
        locate, at = (self._cache.lookup, query.keys[0]) if cursor.done else self._reads.next_region(cursor)
        reply = await self._sender.call(
            ctx, _LOOKUP, locate, at, build, _decode, self._check_refusal, resolve_lock=self._reads.resolve_lock
        )

        cursor.done |= len(reply.page.pairs) == query.limit
        if not cursor.done:
            cursor.advance(requested, reply.page)
        return await self._first_result(ctx, query, ts, reply, asked_for_all=has_keys and cursor.done)

    async def _first_result(
        self, ctx: CallContext, query: Query, ts: Ts, reply: LookupReply, *, asked_for_all: bool
    ) -> tuple[Found, bool]:
        """The result of `_first_step`. A reply without a timestamp is completed by the other workers, if they can."""
        if reply.leased_until:
            self._note_lease(query.stable, reply)
        if ts == reply.ts != LATEST and not reply.page.pairs:
            await self._reads.check_history(ctx, ts)

        found = Found(reply.ts, pairs_of(reply.page), reply.values, dict(reply.expiries))
        if reply.ts == LATEST and not reply.is_complete and self._may_combine(len(rest := missing_keys(query, found))):
            return found, are_one_snapshot(reply, await self._ask_workers(ctx, rest, found)) and not found.expiries
        return found, asked_for_all and reply.is_complete

    async def _ask_workers(
        self, ctx: CallContext, keys: list[bytes], found: Found, stable: bytes = b""
    ) -> list[LookupReply]:
        """Read keys into `found`, and return the replies.

        In the first round, the key `stable` is added to a request for other keys, so that the worker can answer from
        its lease.

        Raises:
            NoTimestampError: a leader gets no timestamps.
            NokvError: see RequestSender.call.
        """
        replies = list[LookupReply]()
        is_retry = False
        ctx.read_ts = NEW if found.ts == LATEST else found.ts
        while keys:
            exchanges = await self._ask_workers_once(ctx, keys, found, b"" if is_retry else stable, by_region=is_retry)
            replies += [one.result for one in exchanges if isinstance(one.result, LookupReply)]
            failed = [one for one in exchanges if isinstance(one.result, ErrorDetail)]
            await self._sender.recover(ctx, failed, self._reads.resolve_lock)
            keys = [key for key in keys if key not in found.values]
            is_retry = True
        return replies

    async def _ask_workers_once(
        self, ctx: CallContext, keys: list[bytes], found: Found, stable: bytes = b"", *, by_region: bool = False
    ) -> list[Exchange]:
        """Send one round of `_ask_workers`: one request per worker, or with `by_region` one request per region."""
        shares: dict[object, tuple[RegionRoute, list[bytes]]] = {}
        for route, part in await self._sender.group_by_region(ctx, [key for key in keys if key != stable]):
            group = not by_region and self._groups.get(route.region.id)
            shares.setdefault((route.leader_store, group) if group else route.region.id, (route, []))[1].extend(part)
        requests = []
        ts = ctx.read_ts or LATEST
        leased = stable
        for route, part in shares.values():
            body = LookupRequest(route.region.epoch, (*part, leased) if leased else (*part,), ts, stable=leased)
            requests.append(RegionRequest(Kind.KV_LOOKUP, route, body))
            leased = b""
        exchanges = await self._sender.send_all(ctx, requests)
        for request, reply, _store_id, _answer in exchanges:
            if not isinstance(reply, LookupReply):
                self._check_refusal(cast("ErrorDetail", reply))
                continue
            self._groups[request.route.region.id] = reply.group
            found.values.update(reply.values)
            found.expiries.update(reply.expiries)
            if reply.leased_until:
                self._note_lease(stable, reply)
        return exchanges

    async def _next_step(self, ctx: CallContext, query: Query, cursor: Cursor, found: Found) -> bool:
        """Read a further page or further keys, if any are missing. Returns whether another step may be needed."""
        ts, pairs, _values, _expiries = found
        if not cursor.done and (left := query.limit - len(pairs)):
            limit = min(left, self._sender.session.limits.scan_page_keys_max)
            pairs += pairs_of(await self._reads.scan_page(ctx, cursor, limit=limit, ts=ts, keys_only=False))
            return True
        missing = missing_keys(query, found)
        if len(missing) > 1 and self._may_combine(len(missing)) and not self._are_together(Query(missing)):
            with suppress(NoTimestampError):
                replies = await self._ask_workers(ctx, missing, found, query.stable if query.stable in missing else b"")
                if LATEST in [one.changed_ts for one in replies]:
                    await self._reads.check_history(ctx, ts)
                return False
        if missing:
            await self._reads.read_keys(ctx, missing[:CALL_KEYS], found)
        return len(missing) > CALL_KEYS
