"""Decides which node a client asks for the routes next, and which error it raises if no node returns them."""

from collections.abc import Callable

import msgspec

from nokv.client.calls.attempt_timeout import ATTEMPT_S
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import NOT_YET
from nokv.client.errors import AuthError, ConnectError, NokvError, ProtocolError, error_of
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.retry import net_log
from nokv.proto.access import is_denial
from nokv.proto.control import RoutesReply
from nokv.proto.errors import decode_error
from nokv.proto.frame import Kind


class RouteSources:
    """The results of one client's last requests for the routes."""

    def __init__(
        self, cache: RegionCache, now: Callable[[], float], refusal: Callable[[Endpoint], NokvError | None]
    ) -> None:
        self._cache = cache
        self._now = now
        self._refusal = refusal
        self.last: Endpoint | None = None
        self._results: dict[str, tuple[bool, float]] = {}
        """For each address: whether the last request for the routes failed, and when it ended."""

    def record(self, endpoint: Endpoint, routes: RoutesReply | NokvError) -> None:
        """Record the result of a request, and pass its routes to the cache."""
        self._results[endpoint.address] = isinstance(routes, NokvError), self._now()
        if not isinstance(routes, NokvError):
            self.last = endpoint
            self._cache.learn_routes(routes)
            net_log.debug("learned %d stores, %d regions", len(routes.stores), len(routes.regions))

    def in_order(self) -> list[Endpoint]:
        """All nodes, in the order in which to ask them for the routes.

        Nodes that failed when last asked come last. A node that has answered just now comes after the others as well:
        it may be partitioned from the cluster and return the same old routes again.
        """
        now = self._now()

        def rank(endpoint: Endpoint) -> tuple[bool, float]:
            failed, at = self._results.get(endpoint.address, (False, 0.0))
            return (failed, at) if failed or now < at + ATTEMPT_S else (False, 0.0)

        return sorted(self._cache.endpoints(), key=rank)

    def key_refusal(self) -> NokvError | None:
        """The error to raise after a refresh if the client's key was withdrawn: no node has answered, and most nodes
        refuse the key. A single refusal proves nothing, because that node may not know the key yet."""
        control = self._cache.control()
        members = [] if control is None else [self._cache.endpoint(peer.store_id) for peer in control.region.peers]
        endpoints = [endpoint for endpoint in members if endpoint is not None]
        refusals = [refusal for refusal in map(self._refusal, endpoints) if isinstance(refusal, AuthError)]
        if 2 * len(refusals) <= len(endpoints):
            return None
        have_failed = all(self._results.get(endpoint.address, (False, 0.0))[0] for endpoint in endpoints)
        return refusals[0].copy() if have_failed else None


def is_early(failure: NokvError | None) -> bool:
    """Whether the handshake has had no result yet."""
    return failure is None or str(failure).startswith(NOT_YET.decode())


def error_of_answer(endpoint: Endpoint, code: int, body: bytes) -> NokvError:
    """The error for an answer without routes."""
    if code != Kind.ERROR:
        return ConnectError(body.decode(errors="replace"), address=endpoint.address)
    try:
        detail = decode_error(body)
    except msgspec.MsgspecError as error:
        return ProtocolError(f"{endpoint.address}: unreadable refusal: {error}")
    if is_denial(detail):
        return error_of(detail)
    return ConnectError(f"{endpoint.address}: {error_of(detail)}", address=endpoint.address)


def most_informative(failures: dict[str, NokvError]) -> NokvError:
    """The error to raise if all nodes failed: a wrong protocol, cluster or key explains more than a missing answer."""
    ranked = sorted(
        failures.values(), key=lambda error: isinstance(error, ConnectError) + (type(error) is ConnectError)
    )
    if len(failures) == 1 or type(ranked[0]) is not ConnectError:
        return ranked[0]
    return ConnectError("no node answered: " + "; ".join(str(error) for error in failures.values()))
