"""What `async_net` and `blocking_net` share: the form of a request, and the links to all nodes.

The two are twins. The blocking client is generated from the asynchronous one, so both nets must have the same
interface.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from random import Random
from typing import Final, Protocol

import zmq

from nokv.client.base.backoff import BACKOFF_S_MAX, retry_backoff
from nokv.client.config import ClientConfig
from nokv.client.connections.connection import Dial, Endpoint
from nokv.client.connections.link import Deliver, Link, LinkState, Session, request_frame
from nokv.client.connections.zmq_socket import CurveKey, failure_of
from nokv.client.errors import NokvError, UsageError
from nokv.proto.region import Region
from nokv.runtime.backoff import Backoff
lazy from nokv.runtime.key_files import KeyFileError, read_key_file

BuildBody = Callable[[Region], bytes | None]
"""Makes the body of a request for a region as the cache knows it. None withdraws the request."""

Request = tuple[Endpoint, int, int, bytes, float, int]
"""(endpoint, kind, region id, body, due, trace) of a request that is sent together with others."""

BUSY: Final = -4
"""Code of an answer like `link.UNSENT`: max_inflight requests were in flight until the deadline."""
WITHDRAWN: Final = (-5, b"")
"""The answer if `BuildBody` has returned None. Nothing was sent."""


_log: Final = logging.getLogger("nokv.net")


class Closable(Protocol):
    """An `AsyncNet` or a `BlockingNet`."""

    is_closing: bool


OnConnect = Callable[[Closable, CurveKey | None], None]
"""Called before a net opens sockets, with the net and its key."""


@dataclass(frozen=True, slots=True)
class NetSettings:
    """The settings of a net."""

    connect_timeout_s: float = 2.0
    max_inflight: int = 1024
    curve: bool = False
    key_file: str = ""
    random: Random = field(default_factory=Random)

    @classmethod
    def of(cls, config: ClientConfig, random: Random) -> NetSettings:
        """The settings from a client's configuration."""
        return cls(config.connect_timeout, config.max_inflight, config.curve, config.key_file, random)

    def curve_key(self) -> CurveKey | None:
        """The client's key pair from the key file, or a new one if there is no file. None without CURVE.

        Raises:
            UsageError: the file cannot be used.
        """
        if not self.curve:
            return None
        if not self.key_file:
            return CurveKey(*zmq.curve_keypair())
        try:
            pair = read_key_file(Path(self.key_file))
        except KeyFileError as error:
            raise UsageError(str(error)) from error
        return CurveKey(pair.public, pair.secret)


class Links:
    """The links of one event loop or thread. A link that has ended is replaced after a pause, by the next request.

    A link is also replaced if it has reached a node of the cluster to which its address does not belong. Until its
    replacement, the link still carries requests. Using the wrong node is safe because each node refuses what it cannot
    serve, and necessary because a proxy may always lead to the same node.
    """

    def __init__(self, settings: NetSettings, session: Session, dial: Dial, clock: Callable[[], float]) -> None:
        # Constant
        self._settings = settings
        self._session = session
        self._dial = dial
        self._clock = clock

        # Volatile
        self.by_address: dict[str, Link] = {}
        self.after_handshake: dict[Link, list[Callable[[], None]]] = {}
        """What to call when the handshake of a link has succeeded or failed."""
        self._pauses: dict[str, tuple[float, Backoff[float]]] = {}
        """For each address whose last link has ended: when to connect again, and the backoff for further failures."""
        self._replaced: list[Link] = []
        """Links to wrong nodes, which stay open until their requests have ended."""
        self._ids = count(1)

    def start(self, request: Request, deliver: Deliver, now: float) -> tuple[Link, int]:
        """Add a request to the outbox of its link. Returns the link and the id of the request."""
        endpoint, kind, region_id, body, due, trace = request
        link = self.by_address.get(endpoint.address)
        if link is None or link.checked is not endpoint:
            link = self.connect(endpoint)
        request_id = next(self._ids)
        frame = request_frame(request_id, kind, region_id, body, due - now, trace)
        link.add(request_id, frame, deliver, due)
        return link, request_id

    def connect(self, endpoint: Endpoint) -> Link:
        """The link to a node, or a new link. During the pause after a failure, this is the link that has ended."""
        address = endpoint.address
        now = self._clock()
        link = self.by_address.get(address)
        pause = self._pauses.get(address)
        if link is not None and link.refusal is None:
            link.check_node(endpoint, now)
            if now >= link.replace_at:
                _log.info("%s leads to another node of the cluster: connecting again", address)
                link.writable()
                self._replaced.append(link)
                link = None
        if link is None or (link.refusal is not None and (pause is None or now >= pause[0])):
            link = Link(address, self._session, self._changed, next(self._ids), now + self._settings.connect_timeout_s)
            self.by_address[address] = link
            try:
                link.open(self._dial(endpoint, link))
            except (zmq.ZMQError, ConnectionError) as error:
                link.lost(failure_of(error) if isinstance(error, zmq.ZMQError) else str(error))
        return link

    def flush(self) -> None:
        """Send all outboxes."""
        for link in self.by_address.values():
            if link.outbox:
                link.writable()

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all (protocol, cluster or key), or None."""
        link = self.by_address.get(endpoint.address)
        return link.refusal if link is not None and link.state is LinkState.REFUSED else None

    def renew_if_stale(self, endpoint: Endpoint, since: float) -> bool:
        """Whether the link to a node is *stale*: it had connected before `since`, and is lost. If so, the next request
        connects without a pause.

        An idle thread learns only in its next call that a link has ended. The node may have restarted long before, so
        the failure of a stale link says nothing about the node.
        """
        link = self.by_address.get(endpoint.address)
        if link is None or link.state is not LinkState.LOST or link.ready_at > since:
            return False
        if (pause := self._pauses.get(endpoint.address)) is not None:
            self._pauses[endpoint.address] = -math.inf, pause[1]
        return True

    def expire(self, now: float) -> float:
        """End the requests and handshakes that are due. Returns when the next one is due."""
        dues = [link.expire(now) for link in self.by_address.values()]
        for link in self._replaced.copy():
            dues.append(link.expire(now))
            if not link.pending:
                link.lost("the connection was replaced")
                self._replaced.remove(link)
        return min(dues, default=math.inf)

    def close(self) -> None:
        """Close all connections. Each request learns whether it was sent."""
        while self._replaced:
            self._replaced.pop().lost("the client was closed")
        while self.by_address:
            self.by_address.popitem()[1].lost("the client was closed")

    def _changed(self, link: Link) -> None:
        for callback in self.after_handshake.pop(link, []):
            callback()
        if self.by_address.get(link.address) is not link:
            return
        _, backoff = self._pauses.pop(link.address, (0.0, retry_backoff()))
        if link.refusal is None:
            link.ready_at = self._clock()
            _log.debug("connected to %s", link.address)
        else:
            _log.info("no connection to a node: %s", link.refusal)
            if warning := link.take_warning():
                _log.warning("%s", warning)
            at_least_s = BACKOFF_S_MAX if link.state is LinkState.REFUSED else link.retry_after_s
            pause_s = backoff.next_random(self._settings.random, at_least_s)
            self._pauses[link.address] = self._clock() + pause_s, backoff
