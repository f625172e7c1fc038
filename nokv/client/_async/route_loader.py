"""Loads the addresses of all stores and the routes of all regions from any node into the region cache.

A client knows only the hosts of its URL at first. Every node can list the cluster, so one that answers is enough.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from nokv.client.call_context import ATTEMPT_S, CallContext
from nokv.client.connections.async_net import AsyncNet
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import NOT_YET, Answer
from nokv.client.errors import AuthError, ConnectError, NokvError, PermissionDeniedError, ProtocolError, error_of
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.retry import net_log
from nokv.proto.access import is_denial
from nokv.proto.control import RegionRoute, RoutesReply, RoutesRequest
from nokv.proto.errors import decode_error
from nokv.proto.frame import Kind
from nokv.region.route_table import tiling_fault

PAGED_READS_MAX: Final = 3
"""Attempts to read a directory of several pages while regions change. After the last one the result is used as it
is."""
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
        self._last_source: Endpoint | None = None
        self._results: dict[str, tuple[bool, float]] = {}
        """For each address: whether the last request for the routes failed, and when it ended."""

    async def connect(self, ctx: CallContext) -> None:
        """Reach any node and load the routes. Does nothing if that was done before.

        Raises:
            ConnectError: no node answered within connect_timeout.
            AuthError: the nodes refuse the client's key, or the client refuses theirs.
            PermissionDeniedError: the client's key has no rights.
            ProtocolError: the nodes belong to another cluster or have another protocol version.
        """
        while not self._cache.knows_stores:
            await self._net.run_shared("connect", self._ask_seeds, due=ctx.deadline)
            if not self._cache.knows_stores:
                ctx.last = ConnectError("not connected yet")
                ctx.attempt_due(self._net.now())  # raises if the deadline has passed

    async def refresh(self, ctx: CallContext) -> None:
        """Load the routes again from any node. If no node answers, the known routes stay and no error is raised."""
        await self._net.run_shared("routes", self._ask_nodes, due=ctx.deadline)

    def key_refusal(self) -> NokvError | None:
        """The error to raise after a `refresh` if the client's key was withdrawn: no node has answered, and most nodes
        refuse the key. A single refusal proves nothing, because that node may not know the key yet."""
        control = self._cache.control()
        members = [] if control is None else [self._cache.endpoint(peer.store_id) for peer in control.region.peers]
        endpoints = [endpoint for endpoint in members if endpoint is not None]
        refusals = [refusal for refusal in map(self._net.refusal, endpoints) if isinstance(refusal, AuthError)]
        if 2 * len(refusals) <= len(endpoints):
            return None
        have_failed = all(self._results.get(endpoint.address, (False, 0.0))[0] for endpoint in endpoints)
        return refusals[0].copy() if have_failed else None

    async def load(self, ctx: CallContext) -> RoutesReply:
        """The current stores and regions, according to the first node that answers.

        Raises:
            ConnectError: no node answers.
        """
        await self.connect(ctx)
        failures: dict[str, NokvError] = {}
        for endpoint in sorted(self._sources(), key=lambda endpoint: endpoint != self._last_source):
            routes = await self._load_from(endpoint, due=ctx.attempt_due(self._net.now()))
            if not isinstance(routes, NokvError):
                return routes
            failures[endpoint.address] = routes
        raise ctx.failed(_most_informative(failures))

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
                if _is_early(failures.get(endpoint.address)) or not _is_early(result):
                    failures[endpoint.address] = result  # an earlier real failure explains more than "not connected"
            if all(self._net.refusal(endpoint) is not None for endpoint in endpoints):
                break
            await self._net.sleep(min(SEEDS_PAUSE_S, max(0.0, until - self._net.now())))
            now = self._net.now()
        if failures:
            raise _most_informative(failures)

    async def _ask_nodes(self, due: float) -> None:
        until = min(self._net.now() + self._connect_timeout_s, due)
        for endpoint in self._sources():
            now = self._net.now()
            if now >= until:
                return
            if not isinstance(await self._load_from(endpoint, due=min(until, now + ATTEMPT_S)), NokvError):
                return

    async def _load_from(self, endpoint: Endpoint, *, due: float) -> RoutesReply | NokvError:
        """Load the routes from one node into the cache. Returns the routes, or the reason why that failed."""
        routes = await self._read_routes(endpoint, due=due)
        self._results[endpoint.address] = isinstance(routes, NokvError), self._net.now()
        if not isinstance(routes, NokvError):
            self._last_source = endpoint
            self._cache.learn_routes(routes)
            net_log.debug("learned %d stores, %d regions", len(routes.stores), len(routes.regions))
        return routes

    def _sources(self) -> list[Endpoint]:
        """All nodes, in the order in which to ask them for the routes.

        Nodes that failed when last asked come last. A node that has answered just now comes after the others as well:
        it may be partitioned from the cluster and return the same old routes again.
        """
        now = self._net.now()

        def rank(endpoint: Endpoint) -> tuple[bool, float]:
            failed, at = self._results.get(endpoint.address, (False, 0.0))
            return (failed, at) if failed or now < at + ATTEMPT_S else (False, 0.0)

        return sorted(self._cache.endpoints(), key=rank)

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
                return self._net.refusal(endpoint) or _failure(endpoint, code, reply)
            try:
                page = _decode_routes(reply)
            except msgspec.MsgspecError as error:
                return ProtocolError(f"{endpoint.address}: unreadable routes: {error}")
            regions += page.regions
            if page.more and page.regions and regions[-1].region.end:
                continue
            if not start or reads == PAGED_READS_MAX or tiling_fault([route.region for route in regions]) is None:
                return RoutesReply(page.cluster_id, page.stores, tuple(regions), labels=page.labels)
            regions, reads = [], reads + 1


def _is_early(failure: NokvError | None) -> bool:
    """Whether the handshake has had no result yet."""
    return failure is None or str(failure).startswith(NOT_YET.decode())


def _failure(endpoint: Endpoint, code: int, body: bytes) -> NokvError:
    if code != Kind.ERROR:
        return ConnectError(body.decode(errors="replace"), address=endpoint.address)
    try:
        detail = decode_error(body)
    except msgspec.MsgspecError as error:
        return ProtocolError(f"{endpoint.address}: unreadable refusal: {error}")
    if is_denial(detail):
        return error_of(detail)
    return ConnectError(f"{endpoint.address}: {error_of(detail)}", address=endpoint.address)


def _most_informative(failures: dict[str, NokvError]) -> NokvError:
    """The error to raise if all nodes failed: a wrong protocol, cluster or key explains more than a missing answer."""
    ranked = sorted(
        failures.values(), key=lambda error: isinstance(error, ConnectError) + (type(error) is ConnectError)
    )
    if len(failures) == 1 or type(ranked[0]) is not ConnectError:
        return ranked[0]
    return ConnectError("no node answered: " + "; ".join(str(error) for error in failures.values()))
