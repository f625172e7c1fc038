"""Combines the timestamp requests of a router's clients into one request to the manifest. One process runs the oracle
for the whole cluster, so its cost must not grow with the number of calls.

A timestamp must be issued after its request has arrived (see nokv.control). So a request never joins a combined request
that was already sent, and no timestamp is kept for a later request.

- A request is sent in the pass in which it arrives, unless a combined request is in flight. In that case, new requests
  are collected, and are sent together when the reply arrives or PATIENCE_MS have passed.
- While many clients queue at a worker, combined requests are sent only at intervals (`_Pace`).
- Every request gets one reply: its share of the timestamps, or the error of the combined request.
- Issuing more than 16,384 timestamps in a millisecond would move the cluster's time ahead. So each router has a budget
  of timestamps. When the budget is used up, each request gets only a few timestamps, and clients ask again for the
  rest.
- Unusual and invalid requests are not combined. The manifest answers them itself.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.config import TIMESTAMP_INTERVAL_MS_MAX, NodeConfig, router_count
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.errors import ServerIsBusy, encode_error
from nokv.proto.frame import DECODE_ERRORS, HEADER, HEADER_BYTES, MAGIC, VERSION, Frame, Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, Incarnation, Ts

PATIENCE_MS: Final = 10
"""Longest time for which an unanswered combined request delays the next one. The manifest may have died with the
request, or may be waiting for other stores."""
LOST_MS: Final = 1000
"""A combined request counts as lost if it has no reply after `limits.read_timeout_ms` plus this time.

A running manifest would have answered by then.
"""

BUDGET_PER_MS: Final = 256
BUDGET_MAX: Final = 1000 * BUDGET_PER_MS
"""The budget grows by BUDGET_PER_MS timestamps in each millisecond, up to BUDGET_MAX.

This rate is five times the rate of calls that a router handles.
"""
WITHOUT_BUDGET_MAX: Final = 4
"""Timestamps for one request when the budget is used up."""

CLIENTS_PER_MS: Final = 16
"""Number of clients whose writes keep a worker and its routers busy for about a millisecond."""
CLIENTS_MIN: Final = 64
"""With fewer queued clients than this, combined requests are sent without waiting for an interval."""
SHARE_MIN: Final = 8
"""A router estimates the node's clients as its own clients times the number of routers. With fewer clients of its own
than this, the estimate is unreliable, and the router does not delay requests."""
OBSERVE_MS: Final = 250
"""Time over which the load is observed to choose the interval."""

_TSO: Final = int(Kind.TSO)
_OK: Final = int(Kind.OK)
_ERROR: Final = int(Kind.ERROR)
_decode_request: Final = msgspec.msgpack.Decoder(TsoRequest).decode
_decode_reply: Final = msgspec.msgpack.Decoder(TsoReply).decode


class _Combined:
    """The requests that one request to the manifest stands for."""

    __slots__ = ("count", "deadline_ms", "members", "sent_ms", "trace")

    def __init__(self) -> None:
        self.members: list[tuple[bytes, int, int]] = []
        """(client identity, request id, number of timestamps), in order of arrival."""
        self.count = 0
        self.deadline_ms = 0
        """The longest timeout among the clients' requests."""
        self.trace = 0
        """The trace id of the last member, for the manifest's log of slow requests."""
        self.sent_ms = 0


class _Pace:
    """Chooses the interval between combined requests.

    Waking the manifest costs far more than issuing timestamps. If a worker answers many clients in one pass, the next
    writes of these clients queue at the worker anyway. So their timestamp requests can wait about as long as that pass
    took without lowering the throughput. Requests are delayed only if many connections also ask for timestamps.

    An interval is a power of two, in milliseconds, and ends when the clock shows a multiple of its length, so all
    routers of a node send together.
    """

    __slots__ = ("_fixed_ms", "_interval_ms", "_routers", "_until_ms", "askers", "batch")

    def __init__(self, config: NodeConfig) -> None:
        self._routers: Final = router_count(config)
        self._fixed_ms: Final = config.router.timestamp_interval_ms
        self._interval_ms = 1
        self._until_ms = 0
        self.askers: Final[set[bytes]] = set()
        """The clients that have asked for timestamps in the current period of OBSERVE_MS."""
        self.batch = 0
        """The most clients that a worker has answered in one message during the current period of OBSERVE_MS."""

    def next_ms(self, now_ms: int) -> int:
        """The time at which to send a request that arrives now."""
        if now_ms >= self._until_ms:
            self._interval_ms = self._fixed_ms or self._observed_interval_ms(now_ms)
            self._until_ms = now_ms + OBSERVE_MS
            self.batch = 0
            self.askers.clear()
        return now_ms + -now_ms % self._interval_ms

    def _observed_interval_ms(self, now_ms: int) -> int:
        share = min(len(self.askers), self.batch)
        clients = share * self._routers
        if now_ms >= self._until_ms + OBSERVE_MS or share < SHARE_MIN or clients < CLIENTS_MIN:
            return 1
        return min(1 << ((clients // CLIENTS_PER_MS).bit_length() - 1), TIMESTAMP_INTERVAL_MS_MAX)


class TimestampCombiner:
    """The timestamp requests that wait in one router. Times are monotonic milliseconds."""

    def __init__(self, config: NodeConfig, incarnation: Incarnation, reply: Callable[[bytes, bytes], None]) -> None:
        """`reply` sends a frame to a client. Request ids begin at `incarnation`, a random number, so that a reply to an
        earlier process of this router matches no request."""
        self._count_max: Final = config.manifest.tso_count_max
        self.limits = config.limits
        self._retry_after_ms: Final = config.router.retry_after_ms
        self._reply: Final = reply

        self._pace: Final = _Pace(config)
        self._paced_ms: int | None = None
        """The time at which the unsent requests may be sent, according to `_Pace`."""
        self._budget = BUDGET_MAX
        self._budget_ms = 0
        self._last_id = int(incarnation)
        self._unsent: list[_Combined] = []
        """The combined requests that are not sent yet.

        A client's request joins the last element. The list has several elements only if the timestamps exceed the limit
        of a single request.
        """
        self._sent: Final[dict[int, _Combined]] = {}
        """Request id -> unanswered combined request, oldest first."""
        self.requests = 0
        """Number of clients' requests that have no reply yet."""
        self.last_ts = Ts(0)
        """The last timestamp that a client of this router has got."""

    @property
    def full(self) -> bool:
        """Whether further requests must be refused."""
        return self.requests >= self.limits.requests_waiting_max

    def add(self, identity: bytes, frame: bytes) -> bool:
        """Accept a client's TSO frame for group 0. Returns False if the frame must be forwarded as it is."""
        _magic, _version, _kind, trace, _body_bytes, deadline_ms, request_id, _region_id = HEADER.unpack_from(frame)
        try:
            request = _decode_request(frame[HEADER_BYTES:])
        except DECODE_ERRORS:
            return False
        count = request.count
        if request.above or not deadline_ms or not 0 < count <= self._count_max:
            return False
        count = min(count, max(self._budget, WITHOUT_BUDGET_MAX))
        self._budget = max(0, self._budget - count)
        if not self._unsent or self._unsent[-1].count + count > self._count_max:
            self._unsent.append(_Combined())
        combined = self._unsent[-1]
        combined.members.append((identity, request_id, count))
        combined.count += count
        combined.trace = trace
        if deadline_ms > combined.deadline_ms:
            combined.deadline_ms = deadline_ms
        self.requests += 1
        self._pace.askers.add(identity)
        return True

    def note_batch(self, clients: int) -> None:
        """Record that a worker has answered this many clients in one message."""
        if clients > self._pace.batch:
            self._pace.batch = clients

    def take(self, now_ms: int) -> list[bytes]:
        """The frames to send to the manifest now. If a combined request has timed out, this method also refuses the
        clients' requests in it."""
        while self._sent and now_ms >= self._lost_ms():
            self.refuse(next(iter(self._sent)), "the manifest does not answer")
        if not self._unsent:
            return []
        self._budget = min(BUDGET_MAX, self._budget + (now_ms - self._budget_ms) * BUDGET_PER_MS)
        self._budget_ms = now_ms
        if self._paced_ms is None:
            self._paced_ms = self._pace.next_ms(now_ms)
        if now_ms < self._send_ms():
            return []
        frames = []
        for combined in self._unsent:
            self._last_id += 1
            self._sent[self._last_id] = combined
            combined.sent_ms = now_ms
            body = encode_body(TsoRequest(combined.count))
            fields = combined.trace, len(body), combined.deadline_ms, self._last_id, GROUP_ZERO
            frames.append(HEADER.pack(MAGIC, VERSION, _TSO, *fields) + body)
        self._unsent = []
        self._paced_ms = None
        return frames

    def due_ms(self) -> int:
        """The time at which `take` has work to do. REQUIRES: `requests` is not 0."""
        return self._send_ms() if self._unsent else self._lost_ms()

    def answered(self, frame: Frame) -> None:
        """Handle the manifest's reply to a combined request.

        Raises:
            one of DECODE_ERRORS: the body does not fit the kind of the frame.
        """
        if frame.kind != _OK:
            self._fail(frame.request_id, frame.body)
            return
        granted = _decode_reply(frame.body)
        first = granted.first
        left = granted.count
        step = granted.step
        origin = granted.origin
        self.last_ts = Ts(first + (left - 1) * step)
        for identity, request_id, wanted in self._finish(frame.request_id):
            count = min(wanted, left)
            if count > 0:
                body = encode_body(TsoReply(first, count, step, origin))
                self._reply(identity, encode(_OK, request_id, GROUP_ZERO, body))
                first = Ts(first + count * step)
                left = left - count
            else:
                self._reply(identity, encode(_ERROR, request_id, GROUP_ZERO, self._busy("tso_count_max")))

    def refuse(self, combined_id: int, reason: str) -> int:
        """Reply with ServerIsBusy to the members of a combined request that the manifest will not answer. Returns the
        number of replies."""
        return self._fail(combined_id, self._busy(reason))

    def _fail(self, combined_id: int, error: bytes) -> int:
        members = self._finish(combined_id)
        for identity, request_id, _count in members:
            self._reply(identity, encode(_ERROR, request_id, GROUP_ZERO, error))
        return len(members)

    def _finish(self, combined_id: int) -> list[tuple[bytes, int, int]]:
        """Forget a combined request. Returns its members, or none if they already have their replies."""
        combined = self._sent.pop(combined_id, None)
        if combined is None:
            return []
        self.requests -= len(combined.members)
        return combined.members

    def _send_ms(self) -> int:
        """The earliest time for the next combined request."""
        last = self._sent.get(self._last_id)
        return max(self._paced_ms or 0, 0 if last is None else last.sent_ms + PATIENCE_MS)

    def _lost_ms(self) -> int:
        """The time at which the oldest combined request counts as lost."""
        return next(iter(self._sent.values())).sent_ms + self.limits.read_timeout_ms + LOST_MS

    def _busy(self, reason: str) -> bytes:
        return encode_error(ServerIsBusy(reason, self._retry_after_ms))
