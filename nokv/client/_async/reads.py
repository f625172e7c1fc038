"""Reads at a timestamp: one key, many keys, or a page of a scan.

- Many keys and pages are read at a timestamp from the oracle, so they form one snapshot across regions.
- Single keys are read at LATEST, which needs no timestamp unless the value has a TTL, the key is locked, or the rules
  of routing/fences.py require a timestamp.
- Whether a value has expired is decided by a timestamp that is issued after the call began, never by a clock.
- If a new cluster has replaced the old one, it has no data at the old cluster's timestamps. A read at such a timestamp
  raises an error instead of returning no data (`check_history`).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, cast

import msgspec

from nokv.client._async.request_sender import Locate, RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import LimitError, SnapshotTooOldError
from nokv.client.key_range import Cursor, KeyRange, ManyRegionsError
from nokv.client.lookup import Found
from nokv.client.routing.fences import Fences, end_if_not_issued
from nokv.client.routing.retry import OnRefusal, failure_of
from nokv.client.timestamps import refuse_before_origin
from nokv.commits.refresh_progress import RefreshProgress
from nokv.commits.requests import RegionRequest
from nokv.proto.errors import KeyIsLocked, ReadConflict
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import (
    BatchGetReply,
    BatchGetRequest,
    CountReply,
    GetReply,
    GetRequest,
    ReadMode,
    RefreshReply,
    RefreshRequest,
    ScanReply,
    ScanRequest,
)
from nokv.proto.region import Region

BATCH_KEYS: Final = 1024
"""Keys in one request, so that no request occupies a node for long. Halved if a reply would be too large."""
CALL_KEYS: Final = 16 * BATCH_KEYS
"""The most keys that a call requests at the same time. Further keys would wait at the nodes until their deadline, and
be requested again."""

_NO_TS: Final = Ts(0)
_GET: Final = int(Kind.KV_GET)
_FOLLOWER: Final = ReadMode.FOLLOWER
_decode_get: Final = msgspec.msgpack.Decoder(GetReply).decode
_decode_batch: Final = msgspec.msgpack.Decoder(BatchGetReply).decode
_decode_count: Final = msgspec.msgpack.Decoder(CountReply).decode
_decode_scan: Final = msgspec.msgpack.Decoder(ScanReply).decode


class Reads:
    """Reads of one client."""

    def __init__(self, sender: RequestSender, oracle: AsyncOracle, resolver: LockResolver) -> None:
        self._net = sender.net
        self.sender = sender
        self._cache = sender.cache
        self._session = sender.session
        self.oracle = oracle
        self._resolver = resolver
        self._coalescer = AsyncCoalescer(sender.net, sender.cache, self._read_batch, self.read_version, writes=False)
        self._checked_handshakes = 0
        self.fences = Fences()

    async def get_newest(
        self, ctx: CallContext, key: bytes, mode: ReadMode = ReadMode.LEASE, staleness_ms: int = 0
    ) -> bytes | None:
        """The newest committed value of a key, or None. Linearizable unless a follower read allows `staleness_ms`.

        A leader does not know the oracle's time, so it returns the newest version and its expiry. For a value that
        expires, the client then takes a timestamp. If the timestamp is below the expiry, the value was valid when the
        leader read it. Otherwise the key may have been written again before the value expired, so the client reads the
        key again at this timestamp.

        Raises:
            NokvError: see RequestSender.call.
        """
        if mode:
            found = await self.read_version(ctx, key, LATEST, mode, staleness_ms)
        else:
            found = await self._coalescer.submit(ctx, key, key)
        if 0 < found.passed_ts < self.fences.ts and not staleness_ms:
            return await self.get(ctx, key, await self.oracle.get_timestamp(ctx))
        if not found.expire_ms:
            return found.value
        ts = await self.oracle.get_timestamp(ctx)
        return found.value if physical_ms(ts) < found.expire_ms else await self.get(ctx, key, ts)

    async def get(self, ctx: CallContext, key: bytes, ts: Ts) -> bytes | None:
        """The value of a key at a timestamp, or None.

        Raises:
            NokvError: see RequestSender.call.
        """
        return (await self.get_version(ctx, key, ts)).value

    async def get_version(self, ctx: CallContext, key: bytes, ts: Ts) -> GetReply:
        """As `get`, with the commit timestamp and the expiry of the value."""
        assert ts != LATEST
        found = await self.read_version(ctx, key, ts)
        if found.value is None:
            await self.check_history(ctx, ts)
        return found

    async def read_version(
        self, ctx: CallContext, key: bytes, ts: Ts = LATEST, mode: ReadMode = ReadMode.LEASE, staleness_ms: int = 0
    ) -> GetReply:
        """The version of a key at a timestamp. At LATEST it may have expired.

        Raises:
            NokvError: see RequestSender.call.
        """

        def build(region: Region) -> bytes:
            return encode_body(GetRequest(region.epoch, key, ctx.read_ts or LATEST, mode, staleness_ms))

        if self.fences.ts and ts == LATEST and not staleness_ms and self.fences.is_needed(self._cache.lookup(key)):
            await self._fence(ctx, key)
        ctx.read_ts = _NO_TS if ts == LATEST else ts
        return await self.sender.call(
            ctx,
            _GET,
            self._cache.lookup,
            key,
            build,
            _decode_get,
            resolve_lock=self.resolve_lock,
            follower_first=mode is _FOLLOWER,
        )

    async def raise_commit_floor(self, ctx: CallContext, key: bytes) -> None:
        """Read a key at a new timestamp, so that all leaders of its region commit above this timestamp from now on."""
        own = ctx.child(ctx.name, self.sender.net.now())
        await self.read_version(own, key, await self.oracle.get_timestamp(own))

    async def resolve_lock(self, ctx: CallContext, lock: KeyIsLocked) -> float:
        """Resolve a lock that a read has met. A read at LATEST switches to a new timestamp, so that later locks cannot
        block the read."""
        ctx.read_ts = ctx.read_ts or await self.oracle.get_timestamp(ctx)
        return await self._resolver.resolve_one(ctx, lock)

    async def read_keys(self, ctx: CallContext, keys: Sequence[bytes], found: Found) -> None:
        """Add distinct keys to `found`, at its timestamp.

        All regions are asked at the same time. Refused requests are also retried in parallel.

        Raises:
            NokvError: see RequestSender.call.
        """
        ts, _pairs, values, expiries = found
        assert ts != LATEST
        ctx.read_ts = ts
        if len(keys) == 1:
            version = await self.get_version(ctx, keys[0], ts)
            values[keys[0]] = version.value
            if version.expire_ms:
                expiries[keys[0]] = version.expire_ms
            return
        missing = list(keys)
        size = min(BATCH_KEYS, self._session.limits.batch_keys_max)
        while missing:
            groups = [
                (route, tuple(group[at : at + size]))
                for route, group in await self.sender.group_by_region(ctx, missing)
                for at in range(0, len(group), size)
            ]
            requests = [
                RegionRequest(Kind.KV_BATCH_GET, route, BatchGetRequest(route.region.epoch, group, ts))
                for route, group in groups
            ]
            answers = await self.sender.ask_leaders(ctx, requests)
            missing = []
            delay_s = 0.0
            for (route, group), (_, store_id, answer) in zip(groups, answers, strict=True):
                if answer[0] == Kind.OK:
                    reply = ctx.decode(_decode_batch, answer[1])
                    values.update(zip(group, reply.values, strict=True))
                    for key, expire_ms in zip(group, reply.expires, strict=False):  # empty if no value expires
                        if expire_ms != 0 and values[key] is not None:
                            expiries[key] = expire_ms
                    continue
                missing += group
                failure = failure_of(ctx, Kind.KV_BATCH_GET, route, store_id, answer)
                try:
                    delay_s = max(delay_s, await self.sender.delay_after(ctx, failure, self._resolver.resolve_one))
                except LimitError:
                    if len(group) == 1:
                        raise
                    size = min(size, len(group) // 2)  # the values did not fit into one reply
            if missing and delay_s:
                await self.sender.pause(ctx, delay_s)
        if None in values.values():
            await self.check_history(ctx, ts)

    async def scan_page(
        self, ctx: CallContext, cursor: Cursor, *, limit: int, ts: Ts, keys_only: bool, expiring_only: bool = False
    ) -> ScanReply:
        """Read the next page, up to `limit` pairs of one region, and advance the cursor.

        Raises:
            NokvError: see RequestSender.call.
        """
        ctx.read_ts = ts
        requested = KeyRange(cursor.start, cursor.end)

        def build(region: Region) -> bytes:
            nonlocal requested
            requested = cursor.clip(region)
            request = ScanRequest(
                region.epoch,
                requested.start,
                requested.end,
                limit,
                ts,
                cursor.reverse,
                keys_only,
                expiring_only=expiring_only,
            )
            return encode_body(request)

        locate, at = self.next_region(cursor)
        reply = await self.sender.call(
            ctx, Kind.KV_SCAN, locate, at, build, _decode_scan, resolve_lock=self._resolver.resolve_one
        )
        if not reply.pairs:
            await self.check_history(ctx, ts)
        cursor.advance(requested, reply)
        return reply

    async def count_pages(self, ctx: CallContext, cursors: Sequence[Cursor], limit: int, ts: Ts, records: bytes) -> int:
        """Count the next page of each ascending cursor at the same time, and advance the cursors.

        This returns as soon as an attempt has advanced some cursors, so that each page has a whole timeout. After a
        rate limit, only the first cursor advances. See ScanRequest for `records`.

        Raises:
            NokvError: see RequestSender.call.
        """
        ctx.read_ts = ts
        counts: list[int] = []
        while not counts:
            if self.sender.was_throttled:
                cursors = cursors[:1]
            requests = []
            for cursor in cursors:
                route = await self.sender.route_of(ctx, cursor.start)
                part = cursor.clip(route.region)
                body = ScanRequest(
                    route.region.epoch,
                    part.start,
                    part.end,
                    limit,
                    ts,
                    keys_only=True,
                    count_only=True,
                    records=records,
                )
                requests.append(RegionRequest(Kind.KV_SCAN, route, body))
            answers = await self.sender.ask_leaders(ctx, requests)

            delays_s = []
            for cursor, ((_kind, route, _body, _trace), store_id, answer) in zip(cursors, answers, strict=True):
                if answer[0] == Kind.OK:
                    reply = ctx.decode(_decode_count, answer[1])
                    counts.append(reply.count)
                    cursor.advance(cursor.clip(route.region), reply)
                    if route.leader_store != store_id:
                        self._cache.leader_answered(route, store_id)
                else:
                    failure = failure_of(ctx, Kind.KV_SCAN, route, store_id, answer)
                    delays_s.append(await self.sender.delay_after(ctx, failure, self._resolver.resolve_one))
            if not counts and min(delays_s):
                await self.sender.pause(ctx, min(delays_s))
        if not all(counts):
            await self.check_history(ctx, ts)
        return sum(counts)

    def next_region(self, cursor: Cursor) -> tuple[Locate, bytes]:
        """How to find the region at which a scan continues."""
        return (self._cache.lookup_below, cursor.end) if cursor.reverse else (self._cache.lookup, cursor.start)

    async def may_have_changed(self, ctx: CallContext, keys: Iterable[bytes], since: Ts, ts: Ts) -> bool:
        """Whether a key was written, deleted or has expired after `since` and up to `ts`. The result is also True if
        the cluster no longer has the versions of that time.

        Raises:
            NokvError: see RequestSender.call.
        """
        progress = RefreshProgress([(key, None) for key in sorted(keys)])
        ctx.read_ts = ts
        try:
            await self.check_history(ctx, since)
            while starts := progress.starts():
                requests = progress.requests(await self.sender.group_by_region(ctx, starts), since, ts)
                failed = []
                for exchange in await self.sender.send_all(ctx, requests):
                    if isinstance(exchange.result, ReadConflict):
                        return True
                    if isinstance(exchange.result, RefreshReply):
                        progress.confirm(cast("RefreshRequest", exchange.request.body).reads, exchange.result)
                    else:
                        failed.append(exchange)
                await self.sender.recover(ctx, failed, self._resolver.resolve_one)
        except SnapshotTooOldError:
            return True
        return False

    async def check_history(self, ctx: CallContext, ts: Ts) -> None:
        """Check that a read which has found nothing was answered by the cluster that issued `ts`.

        Only a new connection can lead to another cluster, so the oracle is asked at most once for each connection.

        Raises:
            SnapshotTooOldError: the cluster was founded after `ts`.
            NokvError: the oracle does not answer.
        """
        if self._session.handshakes != self._checked_handshakes:
            await self.new_timestamp(ctx)
        refuse_before_origin(ts, self.oracle.origin)

    async def new_timestamp(self, ctx: CallContext) -> Ts:
        """Fetch a new timestamp. The reply also updates the oracle's `origin`, so `check_history` need not ask again
        until there is a new connection."""
        handshakes = self._session.handshakes
        ts = await self.oracle.get_timestamp(ctx)
        self._checked_handshakes = handshakes
        return ts

    async def _read_batch(
        self, ctx: CallContext, pending_keys: Callable[[], tuple[bytes, ...]], on_refusal: OnRefusal
    ) -> Mapping[bytes, GetReply]:
        """The newest versions of keys that concurrent calls read from one region."""
        keys = tuple(dict.fromkeys(pending_keys()))
        if self.fences.ts and self.fences.is_needed(self._cache.lookup(keys[0])):
            await self._fence(ctx, keys[0])

        def build(region: Region) -> bytes:
            if not region.covers_all(keys):
                raise ManyRegionsError
            return encode_body(BatchGetRequest(region.epoch, keys, LATEST))

        reply = await self.sender.call(
            ctx,
            Kind.KV_BATCH_GET,
            self._cache.lookup,
            keys[0],
            build,
            _decode_batch,
            on_refusal,
            resolve_lock=self._resolver.resolve_one,
        )
        none = (_NO_TS,) * len(keys)
        found = zip(keys, reply.values, reply.expires or none, reply.passed or none, strict=True)
        return {key: GetReply(value, _NO_TS, at, passed_ts) for key, value, at, passed_ts in found}

    async def _fence(self, ctx: CallContext, key: bytes) -> None:
        """Make the key's region commit only above the last timestamp that the program has received.

        An empty scan at that timestamp has this effect. The scan needs no oracle, so gets continue while the control
        plane is down.
        """
        fenced = self.fences.fenced
        ts = self.fences.ts
        asked: list[Region] = []

        def build(region: Region) -> bytes:
            asked.append(region)
            return encode_body(ScanRequest(region.epoch, region.start, region.end, 0, ts))

        own = ctx.child(ctx.name, self._net.now())
        # Ignore a timestamp below the safe point of garbage collection. A region begins no write below that point
        # anyway, so no fence is needed.
        with suppress(SnapshotTooOldError):
            await self.sender.call(own, Kind.KV_SCAN, self._cache.lookup, key, build, _decode_scan, end_if_not_issued)
        fenced.add((asked[-1].id, asked[-1].epoch))
