"""Carries the requests of a coordinator to the leaders of regions, and their replies back: by a call within this
worker, or else by a message.

- A leader admits such a request like one of the client itself. Its address has the client's user, and its frame has the
  client's trace id and priority. So all limits and queues of that user apply.
- Nothing is repeated. A message may be lost, so the coordinator does not wait for ever.
"""

from collections.abc import Callable, Sequence
from struct import Struct as Layout
from typing import Final, NamedTuple

from nokv.commits.requests import RegionRequest
from nokv.mvcc.footprint import Footprint, footprint_of
from nokv.proto import kv
from nokv.proto.coordination import RelayedReplies, RelayedRequest, decode_relayed
from nokv.proto.errors import ErrorDetail, decode_error
from nokv.proto.frame import (
    DECODE_ERRORS,
    DRAINS,
    HEADER,
    LOW_PRIORITY,
    MAGIC,
    PASSES,
    VERSION,
    Frame,
    Kind,
    encode,
    encode_body,
    split,
)
from nokv.proto.ids import RegionId, StoreId
from nokv.workers.base.effects import Effects
from nokv.workers.region_host import RegionHost

MARK: Final = b"X"
"""Replaces the first byte of a client's address. COORDINATOR follows at its end."""
FROM_COORDINATOR: Final = ord(MARK)
COORDINATOR: Final = Layout(">QQ")
"""The store and the region of the coordinator."""

RELAYED_KINDS: Final = frozenset({*kv.PREWRITE_KINDS, Kind.KV_REFRESH, Kind.KV_COMMIT, Kind.KV_BATCH_ROLLBACK})
"""The requests that a leader takes from another worker. None of them returns a value."""

OnAnswer = Callable[[RegionRequest, kv.KvReply | ErrorDetail, int], None]
"""Gets a request, its answer, and the time."""


class Caller(NamedTuple):
    """The client of a coordinated commit, as the requests of its coordinator name it."""

    address: bytes
    trace: int
    flags: int
    """The bits of `deadline_ms` that the client has set."""


class Relay:
    """The relayed requests that one worker sends and receives. Times are monotonic milliseconds."""

    def __init__(
        self,
        host: RegionHost,
        schedule: Callable[[bytes, Frame, int, int, Footprint], object],
        receive: Callable[[bytes, bytes, int], None],
        incarnation: int,
    ) -> None:
        """`schedule` takes a decoded request of a client, and `receive` an encoded one. Requests are numbered from the
        random `incarnation` on, so that no reply to another process is taken for an answer."""
        self._host: Final = host
        self._schedule: Final = schedule
        self._receive: Final = receive
        self._store_id: Final = StoreId(host.config.node.store_id)
        self._number = incarnation % (1 << 62)
        self._awaited: Final[dict[int, tuple[RegionRequest, OnAnswer, int]]] = {}
        self.round_trips_ms: Final[dict[RegionId, int]] = {}
        """How long each region has taken for its last answer."""
        self.is_used = False
        """Whether replies may be addressed to a coordinator."""

    def caller(self, address: bytes, frame: Frame) -> Caller:
        """The caller for the request of a client."""
        flags = LOW_PRIORITY * frame.has_low_priority | DRAINS * frame.drains | PASSES * frame.passes
        return Caller(MARK + address[1:] + COORDINATOR.pack(self._store_id, frame.region_id), frame.trace, flags)

    def send(
        self, caller: Caller, request: RegionRequest, timeout_ms: int, now_ms: int, on_answer: OnAnswer | None
    ) -> int:
        """Send a request to the leader in its route, and return its number. `on_answer` is never called at once."""
        self.is_used = True
        self._number = number = self._number + 1
        if on_answer is not None:
            self._awaited[number] = request, on_answer, now_ms

        kind, route, body, _trace = request
        region_id = route.region.id
        encoded = kv.encode_request(body)
        deadline_ms = max(0, timeout_ms) | caller.flags
        whole = HEADER.pack(MAGIC, VERSION, kind, caller.trace, len(encoded), deadline_ms, number, region_id) + encoded
        if route.leader_store == self._store_id and region_id in self._host.replicas:
            frame = Frame(whole, 0, len(whole), kind, deadline_ms, number, region_id, caller.trace)
            self._schedule(caller.address, frame, now_ms, now_ms, footprint_of(body))  # type: ignore[arg-type]
        else:
            message = encode_body(RelayedRequest(caller.address, whole))
            self._host.effects.to_store(route.leader_store, encode(Kind.PEER_RELAY, 0, region_id, message))
        return number

    def forget(self, number: int) -> None:
        """Ignore the answer to a request."""
        self._awaited.pop(number, None)

    def round_trip_ms(self, numbers: Sequence[int]) -> int:
        """The longest of the last round trips to the regions that have not answered these requests."""
        awaited = [self._awaited[number][0] for number in numbers if number in self._awaited]
        return max([self.round_trips_ms.get(request.route.region.id, 0) for request in awaited], default=0)

    def receive(self, frame: Frame, now_ms: int) -> bool:
        """Handle a PEER_RELAY. Returns False or raises FrameError if it is malformed."""
        try:
            message = decode_relayed(frame.body)
        except DECODE_ERRORS:
            return False
        if isinstance(message, RelayedReplies):
            self._deliver(message.frames, now_ms)
            return True

        has_address = message.address[:1] == MARK and len(message.address) > COORDINATOR.size
        if not has_address or any(one.kind not in RELAYED_KINDS for one in split(message.frame)):
            return False
        self.is_used = True
        self._receive(message.address, message.frame, now_ms)
        return True

    def pass_on_replies(self, effects: Effects, now_ms: int) -> None:
        """Take the replies to coordinators out of `effects`. An answer may cause further requests and replies."""
        while addresses := [address for address in effects.replies if address[:1] == MARK]:
            for address in addresses:
                frames = b"".join(effects.replies.pop(address))
                store_id, region_id = COORDINATOR.unpack_from(address, len(address) - COORDINATOR.size)
                if store_id == self._store_id and RegionId(region_id) in self._host.replicas:
                    self._deliver(frames, now_ms)
                else:
                    message = encode_body(RelayedReplies(frames))
                    effects.to_store(StoreId(store_id), encode(Kind.PEER_RELAY, 0, region_id, message))

    def _deliver(self, frames: bytes, now_ms: int) -> None:
        for frame in split(frames):
            if (awaited := self._awaited.get(frame.request_id)) is None:
                continue
            request, on_answer, sent_ms = awaited
            decode = kv.REPLY_DECODERS[kv.PLAIN_KINDS.get(request.kind, request.kind)].decode
            try:
                answer = decode(frame.body) if frame.kind == Kind.OK else decode_error(frame.body)
            except DECODE_ERRORS:
                self._host.meter.count_refused_peer_frame()
                continue
            del self._awaited[frame.request_id]
            self.round_trips_ms[request.route.region.id] = now_ms - sent_ms
            on_answer(request, answer, now_ms)
