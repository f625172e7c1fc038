"""Sends requests to region leaders and retries them until they are answered or the deadline passes.

All requests of calls pass through this module. The sender owns the connections and the routes, and knows none of the
parts that use it.

    attempt      one attempt at one region
    call         one request to a region's leader, until it succeeds
    send_all     one attempt at several regions, decoded; `recover` handles the failures
    ask_leaders  the same without decoding, also for requests that wait at the leader
    ask_stores   one attempt at the manifest processes of given stores
    poll_stores  the same for a request without effect, which is repeated if its connection was stale

- Each attempt carries the region epoch of the route that it was made for.
- A retry repeats the first request, or a part of that request.
- Delays between attempts come from `routing/retry.py` and never exceed the deadline.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

import msgspec

from nokv.client._async.route_loader import RouteLoader
from nokv.client.calls.attempt_timeout import AttemptTimeout
from nokv.client.calls.call_context import CallContext, Decode
from nokv.client.config import ClientConfig
from nokv.client.connections.async_net import AsyncNet, RenewTimestamp
from nokv.client.connections.connection import Dial, Endpoint
from nokv.client.connections.link import LOST_ANSWER, UNSENT, Answer, Session
from nokv.client.connections.net import BUSY, BuildBody, NetSettings
from nokv.client.errors import BusyError, LimitError, NokvError, SnapshotTooOldError, UnavailableError, error_of
from nokv.client.key_range import KeyRange
from nokv.client.routing.discovery import Discovery
from nokv.client.routing.local_reads import LocalReads
from nokv.client.routing.region_cache import RegionCache, learn_topology
from nokv.client.routing.retry import Exchange, Failure, NextStep, OnRefusal, RetryDecision, classify, failure_of
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.commits.requests import RegionRequest, is_temporary
from nokv.proto.access import is_throttling
from nokv.proto.control import HelloReply, RegionRoute, RoutesRequest, StoreInfo
from nokv.proto.errors import KeyIsLocked, NotLeader, OutcomeUnknown, decode_error
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId
from nokv.proto.kv import PLAIN_KINDS, REPLY_DECODERS, encode_request
from nokv.proto.region import Region
from nokv.proto.waiting.reservations import decode_reserve_reply

Locate = Callable[[bytes], RegionRoute | None]
"""Finds the region of a key in the cache."""
ResolveLock = Callable[[CallContext, KeyIsLocked], Awaitable[float]]
"""Resolves a lock that blocks a request. Returns how long to wait before the next attempt (seconds)."""
Target = tuple[RegionRoute, StoreId, Endpoint]
"""The route of a region, the store to ask, and the address of that store."""

LIMITS_S: Final = 1.0
"""Shortest time between two requests for the limits, and the longest wait for the reply."""

DECODERS: Final[dict[int, Decode[Any]]] = (
    {kind: REPLY_DECODERS[PLAIN_KINDS.get(kind, kind)].decode for kind in (*REPLY_DECODERS, *PLAIN_KINDS)}
    | {Kind.KV_COORDINATED: REPLY_DECODERS[Kind.KV_ONE_PHASE].decode}
    | {Kind.KV_RESERVE: decode_reserve_reply}
)
"""The decoder of the reply to each kind of request for keys."""

_decode_hello: Final = msgspec.msgpack.Decoder(HelloReply).decode
_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_TSO: Final = int(Kind.TSO)


class RequestSender:
    """Sends the requests of one client.

    Raises:
        UsageError: the topology file or the key file cannot be used.
    """

    def __init__(self, config: ClientConfig, dial: Dial | None, random: Random) -> None:
        self.config: Final = config
        self.dial: Final = dial
        self.random: Final = random
        self.cache: Final = RegionCache([Endpoint(seed, key) for seed, key in config.keyed_seeds.items()])
        self.session: Final = Session(
            client_name=config.client_name, cluster_id=config.cluster_id, is_wrong_node=self.cache.is_wrong_node
        )
        if config.topology:
            learn_topology(config.topology, self.cache, self.session)
        on_connect = Discovery(self.cache, self.session).begin if config.discover else None
        self.net: Final = AsyncNet(NetSettings.of(config, random), self.session, dial, on_connect)
        self.routes: Final = RouteLoader(
            self.net, self.cache, self._ask_routes, connect_timeout_s=config.connect_timeout
        )
        self.leader_timestamps: Final = LeaderTimestamps(self.net.now)
        self._local_reads: Final = LocalReads(self.cache, config.zone)
        self._attempt_timeout: Final = AttemptTimeout()
        self.was_throttled = False
        """Whether a request has ever exceeded the rate limit of the user's roles."""

    async def attempt(
        self,
        ctx: CallContext,
        kind: int,
        target: Target,
        build: BuildBody,
        renew_timestamp: RenewTimestamp | None = None,
        *,
        to_leader: bool = True,
    ) -> bytes | Failure:
        """Send a request once. Returns the body of the reply, or the failure, which `ctx.progress` has then recorded.

        Args:
            build: makes the body at the moment when the request can leave.
            renew_timestamp: awaited before `build` if the request has waited long for that moment.
            to_leader: a reply proves that the store leads the region.

        Raises:
            NokvError: the deadline has passed, the client was closed, or a refusal is malformed.
        """
        route, store_id, endpoint = target
        timeout = self._attempt_timeout
        sent = self.net.now()
        due = timeout.due(ctx, sent)
        ctx.attempts += 1
        answer = await self.net.request(
            endpoint,
            kind,
            route.region,
            build,
            due=due,
            trace=ctx.trace,
            unbounded=kind == _TSO,
            slot_due=ctx.deadline,
            renew_timestamp=renew_timestamp,
        )
        if answer[0] != _OK:
            failure = failure_of(ctx, kind, route, store_id, answer)
            ctx.progress.note(failure.event)
            return failure

        if ctx.timeouts or timeout.extended_s:
            timeout.answered(sent, self.net.now())
        if to_leader and route.leader_store != store_id:
            self.cache.leader_answered(route, store_id)
        return answer[1]

    async def call[T](
        self,
        ctx: CallContext,
        kind: int,
        locate: Locate,
        at: bytes,
        build: Callable[[Region], bytes],
        decode: Decode[T],
        on_refusal: OnRefusal | None = None,
        *,
        resolve_lock: ResolveLock | None = None,
        follower_first: bool = False,
    ) -> T:
        """Send a request to the leader of the region that `locate(at)` finds, and return the decoded reply.

        Args:
            build: makes the body for the region as the cache knows it.
            on_refusal: gets every refusal first. It may raise an exception to end the call.
            resolve_lock: for requests that may meet locks.
            follower_first: send the first attempt to a replica in the client's zone, or else to one that does not lead.

        Raises:
            NokvError: a retry cannot help, or the deadline has passed.
        """
        while True:
            target = await self.find_leader(ctx, locate, at)
            if follower_first and not ctx.attempts:
                target = await self._nearby_replica(ctx, target)
            result = await self.attempt(ctx, kind, target, build, to_leader=not follower_first)
            if isinstance(result, bytes):
                return ctx.decode(decode, result)

            if follower_first and result.answer[0] not in (_ERROR, BUSY):
                self._local_reads.unanswered(result.store_id, self.net.now())
            if on_refusal is not None and result.refusal is not None:
                on_refusal(result.refusal)
            if delay_s := await self.delay_after(ctx, result, resolve_lock):
                await self.pause(ctx, delay_s)

    async def send_all(
        self,
        ctx: CallContext,
        requests: Sequence[RegionRequest],
        on_send: Callable[[RegionRequest], None] | None = None,
        due: float = 0.0,
    ) -> list[Exchange]:
        """Send requests once, in one message to each leader's node. Pass the failures to `recover` before a repetition.

        Raises:
            NokvError: the deadline has passed, or an answer is malformed.
        """
        exchanges = []
        for request, store_id, answer in await self.ask_leaders(ctx, requests, due, on_send):
            code = answer[0]
            ctx.region = request.route.region.id
            if code in (_OK, _ERROR):
                result = ctx.decode(DECODERS[request.kind] if code == _OK else decode_error, answer[1])
                ctx.met_leader |= not is_temporary(result)
            else:
                result = (NotLeader if code == UNSENT else OutcomeUnknown)(request.route.region.id)
            if code == _OK and request.route.leader_store != store_id:
                self.cache.leader_answered(request.route, store_id)
            exchanges.append(Exchange(request, result, store_id, answer))
        return exchanges

    async def ask_leaders(
        self,
        ctx: CallContext,
        requests: Sequence[RegionRequest],
        due: float = 0.0,
        on_send: Callable[[RegionRequest], None] | None = None,
    ) -> list[tuple[RegionRequest, StoreId, Answer]]:
        """Send each request once, and wait for the answers until `due`.

        If `due` is 0, the usual timeout of an attempt applies. Raises the same errors as `find_leader`.
        """
        leaders = [await self._leader_for(ctx, request.route) for request in requests]
        timeout = self._attempt_timeout
        sent = self.net.now()
        frames = []
        store_ids = []
        is_measured = not due and (ctx.timeouts or timeout.extended_s)
        due = due or timeout.due(ctx, sent)
        for request, (store_id, endpoint) in zip(requests, leaders, strict=True):
            kind, route, body, trace = request
            frames.append((endpoint, kind, route.region.id, encode_request(body), due, trace or ctx.trace))
            store_ids.append(store_id)
            if on_send is not None:
                on_send(request)
        ctx.attempts += len(frames)
        answers = await self.net.request_many(frames, ctx.deadline)
        if is_measured and all(code == _OK for code, _body in answers):
            timeout.answered(sent, self.net.now())
        return list(zip(requests, store_ids, answers, strict=True))

    async def ask_stores(
        self, ctx: CallContext, stores: Sequence[StoreInfo], kind: int, request: msgspec.Struct, due: float
    ) -> list[tuple[StoreInfo, Answer]]:
        """Send a request once to each store, and wait until `due` or the deadline."""
        rest = kind, GROUP_ZERO, encode_body(request), min(due, ctx.deadline), ctx.trace
        answers = await self.net.request_many([(_endpoint_of(store), *rest) for store in stores])
        return list(zip(stores, answers, strict=True))

    async def poll_stores(
        self, ctx: CallContext, stores: Sequence[StoreInfo], kind: int, request: msgspec.Struct, due: float
    ) -> list[tuple[StoreInfo, Answer]]:
        """Like `ask_stores`, for a request that changes nothing. A stale link (see Links) is replaced, so that a node
        that has restarted answers, too."""
        began = self.net.now()
        for store in stores:  # at once, because a silent node may use up the time for a repetition
            self.net.renew_if_stale(_endpoint_of(store), began)
        answers = dict(await self.ask_stores(ctx, stores, kind, request, due))

        lost = [store for store in stores if answers[store][0] in (UNSENT, LOST_ANSWER)]
        stale = [store for store in lost if self.net.renew_if_stale(_endpoint_of(store), began)]
        if stale and self.net.now() < min(due, ctx.deadline):
            answers.update(await self.ask_stores(ctx, stale, kind, request, due))
        return list(answers.items())

    async def _ask_routes(self, endpoint: Endpoint, request: RoutesRequest, due: float) -> Answer:
        return (await self.net.request_many([(endpoint, Kind.ROUTES, GROUP_ZERO, encode_body(request), due, 0)]))[0]

    async def recover(
        self, ctx: CallContext, failed: Iterable[Exchange], resolve_lock: ResolveLock | None = None
    ) -> None:
        """Handle failed requests of `send_all`, and wait until they should be repeated.

        Raises:
            NokvError: a retry cannot help, or the deadline has passed.
        """
        delay_s = 0.0
        for (kind, route, _body, _trace), _result, store_id, answer in failed:
            failure = failure_of(ctx, kind, route, store_id, answer)
            delay_s = max(delay_s, await self.delay_after(ctx, failure, resolve_lock))
        if delay_s:
            await self.pause(ctx, delay_s)

    def context(self, name: str, timeout_s: float, trace: int = 0) -> CallContext:
        """The context for work in the background, which hooks do not see."""
        now = self.net.now()
        return CallContext(name, now, now + timeout_s, self.random, trace=trace)

    async def call_control[T](self, ctx: CallContext, kind: int, body: bytes, decode: Decode[T]) -> T:
        """Send a request to the leader of group 0.

        Raises:
            NokvError: as `call`.
        """
        return await self.call(ctx, kind, self.cache.control, b"", lambda _region: body, decode)

    async def refresh_limits(self, ctx: CallContext | None = None, first: StoreId | None = None) -> None:
        """Ask the nodes for the limits, which an operator may have changed since the client has connected. The limits
        stay as they are if no node answers at once. Without `first`, the leader of group 0 is asked first, because it
        knows the newest limits and is known to run."""
        now = self.net.now()
        session = self.session
        if now < session.limits_due:
            return
        session.limits_due = now + LIMITS_S
        ctx = ctx or CallContext("limits", now, now + LIMITS_S, self.random)
        deadline = min(ctx.deadline, now + LIMITS_S)
        body = encode_body(session.hello())
        control = self.cache.control()
        leader = first or (None if control is None else control.leader_store)
        stores = sorted(self.cache.stores(), key=lambda store: store.id != leader)
        for endpoint in self.routes.in_turn([_endpoint_of(store) for store in stores], deadline):
            if (now := self.net.now()) >= deadline:
                return
            due = min(deadline, now + LIMITS_S / 2)
            [(code, reply)] = await self.net.request_many([(endpoint, Kind.HELLO, GROUP_ZERO, body, due, ctx.trace)])
            if code == _OK:
                with suppress(msgspec.MsgspecError):
                    session.take_limits(_decode_hello(reply))
                return

    # ---- leaders ----------------------------------------------------------------------------------------------------

    async def find_leader(self, ctx: CallContext, locate: Locate, at: bytes) -> Target:
        """The region of a key, the store that probably leads it, and the address of that store.

        Raises:
            NokvError: none was found before the deadline.
        """
        cache = self.cache
        while True:
            route = locate(at)
            if route is None:
                await self._load_missing_route(ctx, locate, at)
                continue
            store_id = route.leader_store
            if not store_id or ctx.region_attempts is not None:
                store_id = cache.pick(route, ctx.attempts_in(route.region.id))
            endpoint = cache.endpoint(store_id)
            if endpoint is not None:
                return route, store_id, endpoint
            # All stores have failed, or the address of the chosen store is not known.
            ctx.region = route.region.id
            ctx.attempts_in(route.region.id).skipped.clear()
            await self.routes.refresh(ctx)
            if cache.endpoint(store_id) is None:
                await self.pause(ctx, ctx.backoff())

    async def _nearby_replica(self, ctx: CallContext, leader: Target) -> Target:
        """A replica in the client's zone, or else one that does not lead."""
        route, _store_id, endpoint = leader
        if self._local_reads.wants_labels(route, self.net.now()):
            await self.routes.refresh(ctx)
        store_id = self._local_reads.choose(route, ctx.trace, self.net.now())
        return route, store_id, self.cache.endpoint(store_id) or endpoint

    async def route_of(self, ctx: CallContext, key: bytes) -> RegionRoute:
        """The route of a key, as the cache knows it. Raises as `find_leader`."""
        return self.cache.lookup(key) or (await self.find_leader(ctx, self.cache.lookup, key))[0]

    async def parts_of(self, ctx: CallContext, keys: KeyRange, count_max: int | None = None) -> list[KeyRange]:
        """Divide a range at the boundaries of its regions, as the cache knows them. With `count_max`, the last part may
        span several regions. Raises as `find_leader`."""
        parts: list[KeyRange] = []
        while len(parts) + 1 != count_max:
            end = (await self.route_of(ctx, keys.start)).region.end
            if not end or not keys.has(end):
                break
            parts.append(KeyRange(keys.start, end))
            keys = KeyRange(end, keys.end)
        return [*parts, keys]

    async def _leader_for(self, ctx: CallContext, route: RegionRoute) -> tuple[StoreId, Endpoint]:
        """The store that receives the request for the keys of this route. If the route is outdated, the store refuses.

        Raises:
            NokvError: as `find_leader`.
        """
        if ctx.region_attempts is None:
            endpoint = self.cache.endpoint(route.leader_store)
            if endpoint is not None:
                return route.leader_store, endpoint

        def locate(_key: bytes) -> RegionRoute:
            latest = self.cache.current(route)
            return latest if latest is not None and latest.region.epoch == route.region.epoch else route

        _, store_id, endpoint = await self.find_leader(ctx, locate, b"")
        return store_id, endpoint

    async def group_by_region(self, ctx: CallContext, keys: Iterable[bytes]) -> list[tuple[RegionRoute, list[bytes]]]:
        """Keys by their regions as the cache knows them. The regions are in the order of their first keys.

        Raises:
            NokvError: as `find_leader`.
        """
        grouped: dict[RegionId, tuple[RegionRoute, list[bytes]]] = {}
        route = None
        for key in keys:
            if route is None or not route.region.covers(key):
                route = await self.route_of(ctx, key)
            grouped.setdefault(route.region.id, (route, []))[1].append(key)
        return list(grouped.values())

    async def _load_missing_route(self, ctx: CallContext, locate: Locate, at: bytes) -> None:
        if not self.cache.knows_stores:
            await self.routes.connect(ctx)
            return
        await self.routes.refresh(ctx)
        if locate(at) is None:
            await self.back_off(ctx, UnavailableError("no node knows a region for the key"))

    # ---- failures ---------------------------------------------------------------------------------------------------

    async def handle_failure(self, ctx: CallContext, failure: Failure) -> RetryDecision:
        """Update the cache after a failed attempt. Returns what the next attempt has to wait for.

        Raises:
            NokvError: a retry cannot help.
        """
        code, reason = failure.answer
        if code == BUSY:
            raise ctx.failed(BusyError(reason.decode(), code="max_inflight"))
        if is_throttling(failure.refusal):
            self.was_throttled = True
        try:
            decision = classify(ctx, self.cache, failure)
        except LimitError, SnapshotTooOldError:
            # An operator may have lowered a limit or `gc.lifetime_ms`. Fetch the new values for the next call.
            await self.refresh_limits(ctx)
            raise

        if decision.next_step is NextStep.REFRESH:
            await self.routes.refresh(ctx)
            if (refusal := self.routes.sources.key_refusal()) is not None:
                raise ctx.failed(refusal)
            latest = self.cache.current(failure.route)
            if latest is not None and ctx.attempts_in(failure.route.region.id).is_new(latest.region):
                return RetryDecision(NextStep.RETRY)
        return decision

    async def delay_after(self, ctx: CallContext, failure: Failure, resolve_lock: ResolveLock | None = None) -> float:
        """Handle a failed attempt, and resolve the lock that it has met. Returns how long to wait before the next
        attempt (seconds).

        Raises:
            NokvError: a retry cannot help.
        """
        decision = await self.handle_failure(ctx, failure)
        if decision.lock is None:
            return decision.delay_s
        if resolve_lock is None:
            raise ctx.failed(error_of(decision.lock))
        return await resolve_lock(ctx, decision.lock)

    async def back_off(self, ctx: CallContext, cause: NokvError) -> None:
        """Wait before the next attempt of a call. Raises as `pause`."""
        ctx.retrying(cause, delay_s := ctx.backoff())
        await self.pause(ctx, delay_s)

    async def pause(self, ctx: CallContext, delay_s: float) -> None:
        """Sleep, at most until the deadline.

        Raises:
            NokvError: the deadline has passed.
        """
        await self.net.sleep(ctx.pause(delay_s, self.net.now()))


def _endpoint_of(store: StoreInfo) -> Endpoint:
    return Endpoint(store.client_addr, store.server_key)
