"""Decides what happens to every message, without using a clock or a socket, and without reading the body of a request
for a worker. The router handles every request of the node, so its decisions must be few and cheap, and a simulator
must be able to run them.

The caller passes messages to `from_client`, `from_peer` and `from_link`. After this, the caller sends the messages that
`take_links` and `take_replies` return, and reports those that could not be sent (`link_full`, `link_gone`,
`client_full`, `client_gone`). All other messages count as sent.

- A client's request is either forwarded once, or refused once with a typed error. Requests for timestamps are
  forwarded together (timestamps.py).
- One-way frames are forwarded, or dropped and counted.
- No message leads to an exception.
- The queues have limits, so the memory use is limited.
"""

from collections.abc import Callable, Sequence
from typing import Final

import msgspec
from msgspec.structs import astuple

from nokv.config import WORKERS_MAX, NodeConfig, advertised_limits, router_count
from nokv.proto.control import HelloReply, RouterReport, Routing
from nokv.proto.errors import (
    EpochNotMatch,
    ErrorDetail,
    LimitExceeded,
    MalformedFrame,
    ProtocolMismatch,
    ServerIsBusy,
    UnknownKind,
    encode_error,
)
from nokv.proto.frame import (
    DECODE_ERRORS,
    HEADER,
    HEADER_BYTES,
    MAGIC,
    VERSION,
    FrameError,
    Kind,
    encode,
    encode_body,
    split,
)
from nokv.proto.ids import GROUP_ZERO, Incarnation, RegionId
from nokv.proto.replication.group_heartbeats import EVERY_WORKER
from nokv.proto.replication.link import (
    CLIENT_PREFIX_BYTES,
    FORMER_STORE,
    MANIFEST,
    MISDIRECTED,
    TO_CLIENT,
    TO_COMBINER,
    TO_MANIFEST,
    TO_OWN_STORE,
    TO_ROUTER,
    TO_WORKER,
    client_prefix,
    combiner_address,
    worker_address,
    worker_identity,
)
from nokv.proto.replication.memory import LARGE_BYTES, NO_MEMORY, VALUE_KINDS
from nokv.proto.replication.region_changes import decode_new_regions
from nokv.proto.stats import RouterCounters, RouterStats
from nokv.router.client_hello import (
    ACCEPTED,
    BLOCKED,
    DUPLICATE_STORE,
    LOST_VOTES,
    NO_ROUTING,
    WRONG_STORE,
    PeerChecks,
    answer_hello,
)
from nokv.router.frames import (
    FIELDS,
    FORWARDED_FOR_CLIENTS,
    FROM_CLIENTS,
    FROM_PEERS,
    FROM_REMOVED_STORES,
    PREFIX,
    Undeliverable,
    count_frames,
    gather,
    hello_end,
    join,
    process_name,
    walk,
    worker_index,
)
from nokv.router.queues import Batch, LinkQueue, SlowClients, link_bytes
from nokv.router.timestamps import TimestampCombiner
from nokv.settings.values import with_overrides
from nokv.status.process_status import LinkMetrics, RouterMetrics

IDENTITY_BYTES_MAX: Final = 255
"""Longest routing id of ZMTP. If a connection uses an id that is taken, libzmq uses the connection's first message, of
any length, as the id. A connection whose id exceeds this limit is not served, because each of its messages would
contain the id."""
UNROUTED_MS: Final = 100
"""Interval at which the router reports to the manifest until it receives its first routing table. The manifest may
connect later than the router starts."""
SPLIT_OFF_MAX: Final = 4096
"""Maximum number of newly split regions that the router remembers until the manifest's routing table lists them. The
table follows within about a second, in which workers cannot create this many regions."""
_ADDRESSES: Final = {MANIFEST: TO_MANIFEST} | {worker_identity(at): worker_address(at) for at in range(WORKERS_MAX)}
"""Name of a process -> its address."""
_TSO: Final = int(Kind.TSO)
_routing_decoder: Final = msgspec.msgpack.Decoder(Routing)


class Dispatcher:
    """All decisions of one router."""

    def __init__(
        self,
        config: NodeConfig,
        version: str,
        incarnation: Incarnation,
        index: int = 0,
        bytes_in_link: Callable[[bytes], int] = lambda _name: 0,
    ) -> None:
        """Create a dispatcher. Until it gets a routing, it knows only the manifest of its node.

        Args:
            version: the version of the program, which is sent to clients in the reply to HELLO.
            incarnation: a random number that identifies this process.
            index: the index of this router in its node. Link addresses contain it (nokv.proto.replication.link).
            bytes_in_link: returns the number of bytes that count as sent to a process but still wait in its link.
        """
        self._bytes_in_link: Final = bytes_in_link
        self._large_writes_bytes_max: Final = link_bytes(config) // 2
        self.index: Final = index
        self._routers: Final = router_count(config)
        self._client_prefix: Final = client_prefix(index)
        self._combiner_address: Final = combiner_address(index)
        self._config: Final = config
        self._limits: Final = config.router
        self._advertised: Final = advertised_limits(config)
        self._version: Final = version

        # State that the manifest has sent
        self.routing: Routing | None = None
        self._routing_bytes = b""
        self._peer_checks: Final = PeerChecks()

        # Counters and queues
        self._queues: dict[bytes, LinkQueue] = {}
        self._unsent: Final[dict[bytes, LinkQueue]] = {}
        """The queues that have frames, so that a pass does not visit all workers."""
        self.replies: dict[bytes, list[bytes]] = {}
        self.slow: Final = SlowClients(config.router, self._routers)
        self.timestamps: Final = TimestampCombiner(config, incarnation, self._reply)
        self.counters: Final = RouterCounters()

        # region id -> queue of the process that serves the region. The routing table of the manifest determines these
        # tables. `_peer_routes` is for messages of other stores, and also has a route to all workers at once.
        self._manifest: Final = self._queue(MANIFEST)
        self._routes: dict[int, LinkQueue] = {GROUP_ZERO: self._manifest}
        self._peer_routes: dict[int, LinkQueue] = self._routes
        self._former_routes: Final[dict[int, LinkQueue]] = {GROUP_ZERO: self._manifest}
        self._every_worker: Final = LinkQueue(b"", config.router, {})
        """Stands for all workers in the table of routes.

        This queue stays empty, because its frames are added to the queue of each worker instead.
        """
        self._workers: tuple[LinkQueue, ...] = ()
        self._split_off: dict[int, LinkQueue] = {}
        """Regions that workers have split off, and that the manifest does not list yet."""

    # ---- input ------------------------------------------------------------------------------------------------------

    def from_client(self, identity: bytes, message: bytes) -> None:
        """Handle a message of a client: forward each request, or reply to it."""
        counters = self.counters
        counters.client_messages += 1
        if len(message) >= HEADER_BYTES and len(identity) <= IDENTITY_BYTES_MAX:
            # The common case comes first: a single frame for a region of this node (tests/server/router/bench.py).
            prefix, kind, body_bytes, _request_id, region_id = FIELDS.unpack_from(message, 0)
            if body_bytes + HEADER_BYTES == len(message) and prefix == PREFIX:
                queue = self._routes.get(region_id)
                if FORWARDED_FOR_CLIENTS[kind] and queue is not None and not queue.full and body_bytes < LARGE_BYTES:
                    counters.client_frames += 1
                    queue.add(self._client_prefix + identity, message, 1)
                    return
                if kind == _TSO and queue is not None:
                    counters.client_frames += 1
                    self._request_timestamps(identity, queue, message)
                    return
        self._split(identity, message)

    def from_client_in_parts(self, identity: bytes) -> None:
        """Refuse a message with several ZeroMQ parts without decoding it. REQ sockets send messages with several
        parts."""
        self.counters.client_messages += 1
        self.counters.malformed += 1
        if len(identity) <= IDENTITY_BYTES_MAX:
            body = encode_error(MalformedFrame("the ZeroMQ message has several parts: send all frames in one part"))
            self._reply(identity, encode(Kind.ERROR, 0, GROUP_ZERO, body))

    def from_peer(self, message: bytes, *, former: bool = False, key: bytes = b"") -> str:
        """Handle a message of another store. Returns the reason why it was refused, or "" if it was accepted or need
        not be logged.

        Args:
            former: whether the sender's key belongs to a store that has left the cluster. Only heartbeats are accepted
                from such a store.
            key: the sender's key, which is passed on to the manifest. It is empty without CURVE.
        """
        counters = self.counters
        counters.peer_messages += 1
        end = hello_end(message)
        if not end:
            counters.malformed += 1
            return "the sender's message does not begin with a hello"
        result = self._peer_checks.of(message[:end])
        if result == ACCEPTED:
            return self._route_one_way(message, end, FORMER_STORE if former else TO_OWN_STORE, b"" if former else key)
        if result == BLOCKED:
            counters.blocked += 1
            return ""
        if result == NO_ROUTING:
            counters.busy_replies += 1
            return ""
        if result == LOST_VOTES:
            self._route_one_way(message, end, FORMER_STORE)
            return result
        if result == DUPLICATE_STORE or result.startswith(WRONG_STORE):
            self._route_one_way(message, end, FORMER_STORE if former else MISDIRECTED, b"" if former else key)
            return result
        counters.refused_plane += 1
        return result

    def from_link(self, parts: Sequence[bytes]) -> None:
        """Handle a message of a worker or the manifest. The message consists of the sender's name, followed by
        (address, frames) pairs."""
        sender = parts[0] if parts else b""
        own_address = _ADDRESSES.get(sender)
        if len(parts) % 2 == 0 or own_address is None:
            self.counters.malformed += 1
            return
        if len(parts) > 3 and sender != MANIFEST:
            self.timestamps.note_batch(len(parts) // 2)
        for at in range(1, len(parts), 2):
            address = parts[at]
            frames = parts[at + 1]
            if address[:CLIENT_PREFIX_BYTES] == self._client_prefix:
                self._reply(address[CLIENT_PREFIX_BYTES:], frames)
                self.counters.replies += count_frames(frames)
            elif address == self._combiner_address:
                self._timestamps_issued(frames)
            elif address == TO_OWN_STORE:
                self.counters.peer_messages += 1
                self._route_one_way(frames, 0, TO_OWN_STORE)
            elif address == TO_ROUTER:
                self._from_own(sender, frames)
            elif address == TO_MANIFEST:
                self._add_local(self._manifest, own_address, frames)
            elif address[:1] == TO_WORKER and (index := worker_index(address)) is not None:
                self._add_local(self._queue(worker_identity(index)), own_address, frames)
            else:
                self.counters.malformed += 1

    def answer(self, identity: bytes, frame: bytes) -> None:
        """Send the reply to a request that was refused before it reached the dispatcher."""
        self.counters.client_frames += 1
        self._reply(identity, frame)

    def refuse_while_starting(self, identity: bytes, message: bytes, left_ms: int) -> None:
        """Tell a client to repeat the requests in a message after `left_ms`. Malformed frames are dropped."""
        if len(identity) <= IDENTITY_BYTES_MAX:
            found = walk(message, 0, {}, FORWARDED_FOR_CLIENTS, self._limits.message_frames_max)
            self.counters.client_frames += found.frames
            if found.end:
                self._refuse(identity, message[: found.end], "starting", left_ms)

    def tell_worker(self, region_id: int, frame: bytes) -> None:
        """Send a one-way frame of this router to the worker of a region, if the node has a replica of it."""
        queue = self._routes.get(region_id)
        if queue is not None and queue is not self._manifest:
            self._add_local(queue, TO_ROUTER, frame)

    def tell_workers(self, frame: bytes) -> None:
        """Send a one-way frame of this router to all workers with replicas."""
        for queue in self._workers:
            self._add_local(queue, TO_ROUTER, frame)

    # ---- output -----------------------------------------------------------------------------------------------------

    def take_links(self, now_ms: int) -> list[tuple[bytes, list[Batch]]]:
        """Take the messages to send to the processes of the node, by receiver.

        Send these messages before calling `take_replies`, because a request that cannot be sent is refused, and the
        refusal is a further reply.
        """
        if self.timestamps.requests:
            for frame in self.timestamps.take(now_ms):
                self._manifest.add(self._combiner_address, frame, 1)
        return [(name, queue.take()) for name, queue in tuple(self._unsent.items())] if self._unsent else []

    def link_full(self, identity: bytes, unsent: Sequence[Batch], now_ms: int) -> None:
        """Report that a process accepts no more messages. `unsent` is the first rejected message and all later ones."""
        queue = self._queues[identity]
        for batch in queue.put_back(unsent, now_ms):
            self._refuse_batch(batch, f"{process_name(identity)} does not keep up")

    def link_gone(self, identity: bytes, unsent: Sequence[Batch]) -> None:
        """Report that no process with this name is connected."""
        self._queues[identity].forwarded -= sum(batch.frames for batch in unsent)
        for batch in unsent:
            self._refuse_batch(batch, f"{process_name(identity)} is down")

    def take_replies(self, now_ms: int) -> list[tuple[bytes, bytes]]:
        """(client identity, message) pairs to send now. Each client gets one message, unless it becomes too long."""
        taken = self.slow.take_due(now_ms) if self.slow.identities else []
        replies = self.replies
        self.replies = {}
        for identity, chunks in replies.items():
            if len(chunks) == 1:
                taken.append((identity, chunks[0]))
            else:
                taken += [(identity, message) for message in join(chunks, self._limits.flush_bytes)]
        return taken

    def client_full(self, identity: bytes, message: bytes, now_ms: int) -> None:
        """Report that a client accepts no more messages, because it does not read."""
        for dropped in self.slow.put_back(identity, message, now_ms):
            self.counters.dropped_reply += count_frames(dropped)

    def client_gone(self, identity: bytes, message: bytes) -> None:
        """Drop the replies to a client that has disconnected."""
        self.counters.dropped_reply += count_frames(message) + sum(map(count_frames, self.slow.drop(identity)))

    def wait_ms(self, now_ms: int, most_ms: int) -> int:
        """Time until the next pass has work even if no message arrives, at most `most_ms`."""
        if self.timestamps.requests:
            most_ms = max(0, min(most_ms, self.timestamps.due_ms() - now_ms))
        if self._unsent:
            return min(1, most_ms)
        due_ms = self.slow.next_due_ms() if self.slow.identities else None
        return most_ms if due_ms is None else max(0, min(most_ms, due_ms - now_ms))

    def statistics(self) -> RouterStats:
        """All counters, for the manifest."""
        self.counters.queued_frames = sum(queue.waiting_frames for queue in self._queues.values())
        return RouterStats(*astuple(self.counters))

    def report_metrics(self) -> RouterMetrics:
        """All counters, and the state of each link, for the router's status file."""
        links = sorted(self._queues.values(), key=lambda queue: queue.identity)
        return RouterMetrics(
            self.statistics(),
            tuple(LinkMetrics(process_name(link.identity), link.forwarded, link.waiting_frames) for link in links),
        )

    def report(self, pid: int, role_rates: dict[str, float] | None = None) -> None:
        """Queue the router's report for the manifest."""
        body = encode_body(RouterReport(pid, self.statistics(), self.routing is not None, self.index, role_rates or {}))
        self._add_local(self._manifest, TO_ROUTER, encode(Kind.ROUTER_STATS, 0, GROUP_ZERO, body))

    @property
    def report_ms(self) -> int:
        """Interval of reports. The router reports more often until the manifest has sent the first routing."""
        return self._limits.stats_ms if self.routing is not None else min(UNROUTED_MS, self._limits.stats_ms)

    # ---- frames -----------------------------------------------------------------------------------------------------

    def _split(self, identity: bytes, message: bytes) -> None:
        """Handle the general case of a client's message: forward the frames that can be forwarded, and reply to all
        others."""
        if len(identity) > IDENTITY_BYTES_MAX:
            self.counters.malformed += 1
            return
        found = walk(message, 0, self._routes, FORWARDED_FOR_CLIENTS, self._limits.message_frames_max)
        self.counters.client_frames += found.frames
        for queue, frames, count in gather(message, found.runs):
            self._forward(identity, queue, frames, count)
        for unsent in found.undeliverable:
            if unsent.kind == _TSO and unsent.region_id in self._routes:
                frame = message[unsent.body_start - HEADER_BYTES : unsent.end]
                self._request_timestamps(identity, self._routes[unsent.region_id], frame)
            else:
                self._answer(identity, unsent, message[unsent.body_start : unsent.end])
        if found.end < len(message) or not message:
            too_many = found.frames == self._limits.message_frames_max
            self._answer_malformed(identity, message, found.end, too_many=too_many)

    def _forward(self, identity: bytes, queue: LinkQueue, frames: bytes, count: int) -> None:
        if queue.full:
            self._refuse(identity, frames, f"the queue of {process_name(queue.identity)} is full")
        elif len(frames) < LARGE_BYTES or self._takes_large_writes(queue):
            queue.add(self._client_prefix + identity, frames, count)
        else:
            for frame in split(frames):
                if frame.kind in VALUE_KINDS and frame.end - frame.start >= LARGE_BYTES:
                    self._refuse(identity, frame.whole, NO_MEMORY)
                else:
                    queue.add(self._client_prefix + identity, frame.whole, 1)

    def _takes_large_writes(self, queue: LinkQueue) -> bool:
        """Whether a process can take another large write.

        Large writes may fill only half of its link and half of its queue, so that the rest stays free for Raft and for
        all other requests.
        """
        waiting_bytes = queue.waiting_bytes + self._bytes_in_link(queue.identity)
        return waiting_bytes < self._large_writes_bytes_max and 2 * queue.waiting_bytes < queue.bytes_max

    def _request_timestamps(self, identity: bytes, queue: LinkQueue, frame: bytes) -> None:
        """Handle a client's TSO frame. `queue` serves the region that the frame names."""
        self.counters.timestamp_requests += 1
        if self.timestamps.full:
            self._refuse(identity, frame, "requests_waiting_max")
        elif queue is not self._manifest or queue.full or not self.timestamps.add(identity, frame):
            self._forward(identity, queue, frame, 1)

    def _timestamps_issued(self, frames: bytes) -> None:
        """Handle the manifest's replies to combined requests."""
        waiting = self.timestamps.requests
        try:
            for frame in split(frames):
                self.timestamps.answered(frame)
        except (FrameError, *DECODE_ERRORS):
            self.counters.malformed += 1
        self.counters.replies += waiting - self.timestamps.requests

    def _route_one_way(self, message: bytes, at: int, address: bytes, key: bytes = b"") -> str:
        """Forward another store's frames from `at` on. Returns a description of the error in these frames, or "" if
        they are valid.

        `address`: the origin of the frames, which the receiver gets. Unless `address` is TO_OWN_STORE, only heartbeats
        are accepted. The manifest also gets the sender's key.
        """
        counters = self.counters
        routes = self._peer_routes
        kinds = FROM_PEERS
        if address != TO_OWN_STORE:
            routes = self._former_routes
            kinds = FROM_REMOVED_STORES
        elif len(message) - at >= HEADER_BYTES:
            # The common case: a single frame for one worker (`./run bench --compare etcd`, puts of one client).
            prefix, kind, body_bytes, _request_id, region_id = FIELDS.unpack_from(message, at)
            if at + HEADER_BYTES + body_bytes == len(message) and prefix == PREFIX and kinds[kind]:
                one = routes.get(region_id)
                if one is not None and one is not self._manifest and one is not self._every_worker and not one.full:
                    counters.peer_frames += 1
                    one.add(address, message[at:], 1)
                    return ""
        found = walk(message, at, routes, kinds, len(message))
        counters.peer_frames += found.frames
        for queue, frames, count in gather(message, found.runs):
            receivers = self._workers if queue is self._every_worker else (queue,)
            for each in receivers:
                if each.full:
                    counters.dropped_peer += count
                else:
                    each.add(address + key if each is self._manifest else address, frames, count)
        for unsent in found.undeliverable:
            if kinds[unsent.kind]:
                counters.unknown_region += 1
            else:
                counters.refused_plane += 1
        if found.end < len(message):
            counters.malformed += 1
            return "the sender's message is malformed"
        return ""

    # ---- answers ----------------------------------------------------------------------------------------------------

    def _answer(self, identity: bytes, unsent: Undeliverable, body: bytes) -> None:
        """Reply to a valid frame that is not forwarded."""
        kind = unsent.kind
        request_id = unsent.request_id
        region_id = unsent.region_id
        detail: HelloReply | ErrorDetail
        if kind == Kind.PING:
            self._reply(identity, encode(Kind.OK, request_id, region_id))
            return
        if kind == Kind.HELLO:
            busy = ServerIsBusy("starting", self._limits.retry_after_ms)
            detail = answer_hello(body, self.routing, busy, version=self._version, limits=self._advertised)
            if isinstance(detail, HelloReply):
                self._reply(identity, encode(Kind.OK, request_id, region_id, encode_body(detail)))
                return
        elif not FROM_CLIENTS[kind]:
            self.counters.refused_plane += 1
            detail = UnknownKind(kind)
        elif self.routing is None:
            self.counters.busy_replies += 1
            detail = ServerIsBusy("starting", self._limits.retry_after_ms)
        else:
            self.counters.unknown_region += 1
            detail = EpochNotMatch(RegionId(region_id))
        self._reply(identity, encode(Kind.ERROR, request_id, region_id, encode_error(detail)))

    def _answer_malformed(self, identity: bytes, message: bytes, at: int, *, too_many: bool) -> None:
        """Reply to the invalid or surplus data at `at`. The remaining part of the message is dropped."""
        self.counters.malformed += 1
        left = len(message) - at
        request_id = region_id = 0
        detail: ErrorDetail
        if left < HEADER_BYTES:
            detail = MalformedFrame(f"the frame header is cut short: {left} of {HEADER_BYTES} bytes")
        else:
            header = HEADER.unpack_from(message, at)
            magic, version, _kind, _trace, body_bytes, _deadline_ms, request_id, region_id = header
            if magic != MAGIC:
                request_id = region_id = 0
                detail = MalformedFrame(f"bad magic {magic!r}: this is not a NoKV frame")
            elif version != VERSION:
                detail = ProtocolMismatch(ours=VERSION, theirs=version)
            elif too_many:
                frames_max = self._limits.message_frames_max
                detail = LimitExceeded("message_frames_max", frames_max, frames_max + 1)
            else:
                detail = MalformedFrame(f"the frame body is cut short: {left - HEADER_BYTES} of {body_bytes} bytes")
        self._reply(identity, encode(Kind.ERROR, request_id, region_id, encode_error(detail)))

    def _refuse(self, identity: bytes, frames: bytes, reason: str, wait_ms: int = 0) -> None:
        """Reply with ServerIsBusy to requests that could not be delivered."""
        body = encode_error(ServerIsBusy(reason, max(wait_ms, self._limits.retry_after_ms)))
        answers = []
        at = 0
        while at < len(frames):
            _prefix, _kind, body_bytes, request_id, region_id = FIELDS.unpack_from(frames, at)
            answers.append(encode(Kind.ERROR, request_id, region_id, body))
            at += HEADER_BYTES + body_bytes
        self.counters.busy_replies += len(answers)
        self._reply(identity, b"".join(answers))

    def _refuse_batch(self, batch: Batch, reason: str) -> None:
        """Handle undeliverable frames: requests are refused, and all other frames are counted."""
        for address, frames in zip(batch.parts[::2], batch.parts[1::2], strict=True):
            if address[:1] == TO_CLIENT:
                self._refuse(address[CLIENT_PREFIX_BYTES:], frames, reason)
            elif address[:1] == TO_COMBINER:
                self.counters.busy_replies += self.timestamps.refuse(next(split(frames)).request_id, reason)
            elif address[:1] in (TO_OWN_STORE, FORMER_STORE, MISDIRECTED):
                self.counters.dropped_peer += count_frames(frames)
            else:
                self.counters.dropped_local += count_frames(frames)

    def _reply(self, identity: bytes, frames: bytes) -> None:
        slow = self.slow
        if identity in slow.identities:
            for dropped in slow.add(identity, frames):
                self.counters.dropped_reply += count_frames(dropped)
            return
        chunks = self.replies.get(identity)
        if chunks is None:
            self.replies[identity] = [frames]
        else:
            chunks.append(frames)

    # ---- inside the node --------------------------------------------------------------------------------------------

    def _from_own(self, sender: bytes, frames: bytes) -> None:
        """Handle a frame for the router itself: ROUTING from the manifest, or NEW_REGIONS from a worker."""
        if len(frames) < HEADER_BYTES:
            self.counters.malformed += 1
            return
        prefix, kind, body_bytes, _request_id, _region_id = FIELDS.unpack_from(frames, 0)
        wanted = Kind.ROUTING if sender == MANIFEST else Kind.NEW_REGIONS
        if prefix != PREFIX or kind != wanted or len(frames) != HEADER_BYTES + body_bytes:
            self.counters.malformed += 1
            return
        body = frames[HEADER_BYTES:]
        if kind == Kind.NEW_REGIONS:
            self._note_split(sender, body)
            return
        # Nothing has changed. The manifest repeats the routing in case the router has restarted.
        if body == self._routing_bytes:
            return
        try:
            routing = _routing_decoder.decode(body)
        except DECODE_ERRORS:
            self.counters.malformed += 1
            return
        self._adopt(routing)
        self._routing_bytes = body

    def _note_split(self, worker: bytes, body: bytes) -> None:
        """Forward requests for new regions to the worker that has split them off, until the manifest lists them."""
        try:
            region_ids = decode_new_regions(body).region_ids
        except DECODE_ERRORS:
            self.counters.malformed += 1
            return
        queue = self._queue(worker)
        for region_id in region_ids:
            if self._routes.setdefault(region_id, queue) is queue:
                self._peer_routes.setdefault(region_id, queue)
                self._split_off[region_id] = queue
        while len(self._split_off) > SPLIT_OFF_MAX:
            del self._split_off[next(iter(self._split_off))]

    def _adopt(self, routing: Routing) -> None:
        routes: dict[int, LinkQueue] = {}
        for region_id, worker_id in routing.placement:
            if 0 <= worker_id < WORKERS_MAX:
                routes[region_id] = self._queue(worker_identity(worker_id))
        self._split_off = {region_id: queue for region_id, queue in self._split_off.items() if region_id not in routes}
        routes.update(self._split_off)
        self._workers = tuple(dict.fromkeys(routes.values()))
        routes[GROUP_ZERO] = self._manifest
        self._routes = routes
        self._peer_routes = {**routes, EVERY_WORKER: self._every_worker}
        self._peer_checks.set_routing(routing)
        if self.routing is None or routing.settings != self.routing.settings:
            config = with_overrides(self._config, routing.settings)
            self.slow.set_sizes(config.router)
            self.timestamps.limits = config.limits
        self.routing = routing

    def _add_local(self, queue: LinkQueue, address: bytes, frames: bytes) -> None:
        if queue.full:
            self.counters.dropped_local += count_frames(frames)
        else:
            queue.add(address, frames, max(1, count_frames(frames)))

    def _queue(self, identity: bytes) -> LinkQueue:
        queue = self._queues.get(identity)
        if queue is None:
            queue = self._queues[identity] = LinkQueue(identity, self._limits, self._unsent, self._routers)
        return queue
