"""Loads the addresses of all stores and the routes of all regions from any node into the region cache.

A client knows only the hosts of its URL at first. Every node can list the cluster, so it is enough that one of these
hosts (the *seeds*) answers.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

import msgspec

from nokv.client.calls.attempt_timeout import ATTEMPT_S, AttemptTimeout
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.async_net import AsyncNet
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import Answer
from nokv.client.errors import ConnectError, NokvError, PermissionDeniedError, ProtocolError
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.route_sources import RouteSources, error_of_answer, is_early, most_informative
from nokv.proto.control import RegionRoute, RoutesReply, RoutesRequest
from nokv.proto.frame import Kind
from nokv.region.route_table import tiling_fault

PAGED_READS_MAX: Final = 3
"""How often the client reads a list of routes whose pages do not fit together, because regions have changed between the
pages. The last result is used even if it has gaps or overlaps."""
SEEDS_ROUNDS: Final = 3
"""Each seed is asked at least this many times within the connect timeout. On a slow link, connecting takes several
round trips, so a seed may answer only in a later round."""
SEEDS_PAUSE_S: Final = 0.02
"""Pause between two rounds of asking all seeds."""

AskRoutes = Callable[[Endpoint, RoutesRequest, float], Awaitable[Answer]]
"""Sends a request to a node, and waits until the given time."""

_OK: Final = int(Kind.OK)
_decode_routes: Final = msgspec.msgpack.Decoder(RoutesReply).decode


class RouteLoader:
    """Fills the region cache of one client."""

    def __init__(self, net: AsyncNet, cache: RegionCache, ask: AskRoutes, *, connect_timeout_s: float) -> None:
        self._ask = ask
        self._net = net
        self._cache = cache
        self._connect_timeout_s = connect_timeout_s
        self.sources: Final = RouteSources(cache, net.now, net.refusal)

    async def connect(self, ctx: CallContext) -> None:
        """Reach any node and load the routes. Does nothing if that was done before.

        Raises:
            ConnectError: no node answered within connect_timeout.
            AuthError: the nodes refuse the client's key, or the client refuses theirs.
            PermissionDeniedError: the client's key has no permissions.
            ProtocolError: the nodes belong to another cluster or have another protocol version.
        """
        while not self._cache.knows_stores:
            await self._net.run_shared("connect", self._ask_seeds, due=ctx.deadline)
            if not self._cache.knows_stores:
                ctx.last = ConnectError("not connected yet")
                ctx.time_left(self._net.now())  # raises if the deadline has passed

    async def refresh(self, ctx: CallContext) -> None:
        """Load the routes again from any node. If no node answers, the known routes stay and no error is raised."""
        await self._net.run_shared("routes", self._ask_nodes, due=ctx.deadline)

    async def load(self, ctx: CallContext) -> RoutesReply:
        """The current stores and regions, according to the first node that answers.

        Raises:
            ConnectError: no node answers.
        """
        await self.connect(ctx)
        failures: dict[str, NokvError] = {}
        endpoints = sorted(self.sources.in_order(), key=lambda endpoint: endpoint != self.sources.last)
        for endpoint in self.in_turn(endpoints, ctx.deadline):
            routes = await self._load_from(endpoint, due=AttemptTimeout().due(ctx, self._net.now()))
            if not isinstance(routes, NokvError):
                return routes
            failures[endpoint.address] = routes
        raise ctx.failed(most_informative(failures))

    def in_turn(self, endpoints: Sequence[Endpoint], until: float) -> Iterator[Endpoint]:
        """The nodes to ask until one answers: each node once, and then again those whose link was stale (see Links).

        The repetitions come last, because a node that has just restarted may know less than the others.
        """
        began = self._net.now()
        yield from endpoints
        for endpoint in endpoints:
            if self._net.now() < until and self._net.renew_if_stale(endpoint, began):
                yield endpoint

    async def _ask_seeds(self, due: float) -> None:
        """Ask the seeds in turn until one answers, connect_timeout ends, or `due` passes."""
        now = self._net.now()
        until = min(now + self._connect_timeout_s, due)
        failures: dict[str, NokvError] = {}
        while now < until:
            endpoints = self._cache.endpoints()
            share_s = self._connect_timeout_s / len(endpoints) / SEEDS_ROUNDS
            for endpoint in endpoints:
                result = await self._load_from(endpoint, due=min(until, self._net.now() + share_s))
                if not isinstance(result, NokvError):
                    return
                if isinstance(result, PermissionDeniedError):
                    raise result
                if is_early(failures.get(endpoint.address)) or not is_early(result):
                    failures[endpoint.address] = result  # an earlier real failure explains more than "not connected"
            if all(self._net.refusal(endpoint) is not None for endpoint in endpoints):
                break
            await self._net.sleep(min(SEEDS_PAUSE_S, max(0.0, until - self._net.now())))
            now = self._net.now()
        if failures:
            raise most_informative(failures)

    async def _ask_nodes(self, due: float) -> None:
        until = min(self._net.now() + self._connect_timeout_s, due)
        for endpoint in self.sources.in_order():
            now = self._net.now()
            if now >= until:
                return
            if not isinstance(await self._load_from(endpoint, due=min(until, now + ATTEMPT_S)), NokvError):
                return

    async def _load_from(self, endpoint: Endpoint, *, due: float) -> RoutesReply | NokvError:
        """Load the routes from one node into the cache. Returns the routes, or the reason why that failed."""
        routes = await self._read_routes(endpoint, due=due)
        self.sources.record(endpoint, routes)
        return routes

    async def _read_routes(self, endpoint: Endpoint, *, due: float) -> RoutesReply | NokvError:
        """All pages of a node's directory as one reply.

        If regions merge between two pages, a region may be on both pages with different ranges. Then all pages are read
        again.
        """
        regions: list[RegionRoute] = []
        reads = 1
        while True:
            start = regions[-1].region.end if regions else b""
            code, reply = await self._ask(endpoint, RoutesRequest(start), due)
            if code != _OK:
                return self._net.refusal(endpoint) or error_of_answer(endpoint, code, reply)
            try:
                page = _decode_routes(reply)
            except msgspec.MsgspecError as error:
                return ProtocolError(f"{endpoint.address}: unreadable routes: {error}")
            regions += page.regions
            if page.more and page.regions and regions[-1].region.end:
                continue
            if not start or reads == PAGED_READS_MAX or tiling_fault([route.region for route in regions]) is None:
                return RoutesReply(page.cluster_id, page.stores, tuple(regions), labels=page.labels)
            regions = []
            reads = reads + 1
