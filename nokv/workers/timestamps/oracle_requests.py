"""Sends a worker's requests for timestamps to the oracle, and recognises their answers. The link to the oracle's node
may be broken, so this module also finds a store that relays the requests.

- Requests are numbered, beginning with the random incarnation of the process. So a late or duplicated grant, or one
  for another process, is never taken for the answer to a later request.
- A repetition goes to this node's manifest, and through another store of the region (`relay_store`). Each way has its
  own number, so the first grant shows which way works.
- A store that has relayed the first grant also relays the next requests. Every DIRECT_AGAIN_MS, a request takes both
  ways.
"""

from typing import Final

from nokv.proto.control import PeerTsoGrant, PeerTsoRequest
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, RegionId, StoreId, Term
from nokv.proto.region import Region
from nokv.workers.base.effects import NO_RELAY, Effects, relay_store

REPEAT_MS: Final = 100
"""Shortest time between two repetitions of a request."""
DIRECT_AGAIN_MS: Final = 1000
"""Time between two attempts to do without a relay. Such an attempt costs one message, and delays nothing."""


class OracleRequests:
    """A series of requests, of which only the last one can be answered. Times are monotonic milliseconds."""

    def __init__(self, store_id: StoreId, incarnation: Incarnation, term: Term, manifest_address: bytes) -> None:
        """`term` tells the grants of this series from those of others."""
        self._store_id: Final = store_id
        self._term: Final = term
        self._manifest_address: Final = manifest_address

        self.number = int(incarnation)
        """The number of the last request. Later requests have higher numbers."""
        self.region_id = RegionId(0)
        """The region that the request names, so that the router can deliver another store's reply to this worker."""
        self._count = 0
        self._ways: Final[list[StoreId]] = [NO_RELAY]  # the way at index i has the number `number + i`
        self._sent_ms = 0
        self._repetitions = 0
        self._is_answered = True

        self._oracle_store = StoreId(0)  # the store that has sent the last grant; 0: unknown
        self._relay = NO_RELAY
        self._direct_ms = 0  # when a request was last sent without a relay

    def send(self, region_id: RegionId, count: int, effects: Effects, now_ms: int) -> None:
        """Begin a new request for `count` timestamps."""
        self.number += len(self._ways)
        del self._ways[1:]
        self.region_id = region_id
        self._count = count
        self._sent_ms = now_ms
        self._repetitions = 0
        self._is_answered = False

        if self._relay:
            self._send_through(self._relay, effects)
        if not self._relay or now_ms - self._direct_ms >= DIRECT_AGAIN_MS:
            self._send_directly(effects, now_ms)

    def repeat(self, region: Region, effects: Effects, now_ms: int) -> None:
        """Send the last request again, unless it was sent within REPEAT_MS."""
        if now_ms - self._sent_ms < REPEAT_MS:
            return
        self.region_id = region.id
        self._sent_ms = now_ms
        self._repetitions += 1
        self._oracle_store = StoreId(0)

        self._send_directly(effects, now_ms)
        if relay := relay_store(region, self._store_id, self._repetitions):
            self._send_through(relay, effects)

    def accept(self, grant: PeerTsoGrant) -> bool:
        """Whether a grant is the first answer to the last request. If so, later requests take the same way."""
        way = grant.version - self.number
        if self._is_answered or grant.term != self._term or not 0 <= way < len(self._ways):
            return False
        self._is_answered = True
        self._oracle_store = grant.store_id
        self._relay = NO_RELAY if self._ways[way] == grant.store_id else self._ways[way]
        return True

    def _send_directly(self, effects: Effects, now_ms: int) -> None:
        """Send the request to the oracle's store, or to this node's manifest, which answers or forwards it."""
        self._direct_ms = now_ms
        if self._oracle_store and self._oracle_store != self._store_id:
            effects.to_store(self._oracle_store, self._frame(0))
        else:
            effects.local.append((self._manifest_address, self._frame(0)))

    def _send_through(self, relay: StoreId, effects: Effects) -> None:
        if relay not in self._ways:
            self._ways.append(relay)
        effects.to_store(relay, self._frame(self._ways.index(relay)))

    def _frame(self, way: int) -> bytes:
        request = PeerTsoRequest(self._store_id, self.region_id, self._term, self.number + way, self._count)
        return encode(Kind.PEER_TSO, 0, GROUP_ZERO, encode_body(request))
