"""Bounded queues: one for each process of the node, and one for each client that does not read. libzmq's own limits
count messages, and either drop them silently or block. The queues of this module are limited in bytes, requests for
a full queue are refused with a typed error, and dropped frames are counted.

- Messages that were taken and not put back count as sent.
- A queue exceeds its limit by at most the messages of one pass.
- Frames for one receiver stay in order, except after a message that was put back.
"""

from collections import deque
from collections.abc import Collection, Sequence
from heapq import heapify, heappop, heappush
from typing import Final

from nokv.config import NodeConfig, RouterSection, router_count
from nokv.runtime.backoff import Backoff

DUE_CLIENTS_MAX: Final = 64
"""Maximum number of slow clients that are tried again in one pass, so that they do not delay other clients."""
SPARE_DIVISOR: Final = 16
"""When the queues of slow clients are full, replies are dropped until 1 / SPARE_DIVISOR of their limit is free.

So the search for the longest queues is not repeated for each further reply.
"""


def link_bytes(config: NodeConfig) -> int:
    """Maximum number of bytes that one router keeps in the link to a process.

    Large writes may use only half of this limit.
    """
    return max(config.node.buffer_bytes // router_count(config), 4 * config.router.flush_bytes)


class Batch:
    """The frames for one process, which are sent as one message. It consists of pairs of an address and frames."""

    __slots__ = ("bytes", "frames", "parts")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.bytes = 0
        self.frames = 0


class LinkQueue:
    """Frames that wait for a worker or the manifest. The queue is normally empty after each pass.

    The limit of a queue applies only while the process accepts no messages. If the limit always applied, a burst above
    the limit would lose its last frames, and would lose the same frames each time that the sender repeats the burst.
    """

    __slots__ = (
        "_blocked_before_ms",
        "_closed",
        "_open",
        "_unsent",
        "blocked_bytes_max",
        "blocked_since_ms",
        "bytes_max",
        "flush_bytes",
        "forwarded",
        "frames_max",
        "full",
        "identity",
        "waiting_bytes",
        "waiting_frames",
        "waiting_ms_max",
    )

    def __init__(
        self, identity: bytes, limits: RouterSection, unsent: dict[bytes, LinkQueue], routers: int = 1
    ) -> None:
        """Create an empty queue for the process with this name. While the process accepts no messages, the configured
        limits are divided by the number of `routers`. The queue adds itself to the dictionary `unsent` while it has
        frames."""
        self._unsent: Final = unsent
        self.identity: Final = identity
        self.bytes_max: Final = limits.worker_queue_bytes_max
        self.blocked_bytes_max: Final = -(-limits.worker_queue_bytes_max // routers)
        self.frames_max: Final = -(-limits.worker_queue_frames_max // routers)
        self.waiting_ms_max: Final = limits.worker_queue_ms_max
        self.flush_bytes: Final = limits.flush_bytes

        self._open = Batch()
        self._closed: list[Batch] = []
        self.blocked_since_ms: int | None = None
        self._blocked_before_ms: int | None = None

        # Sums over the batches, and whether the sums have reached a limit, so that each message can be checked quickly.
        self.waiting_bytes = 0
        self.waiting_frames = 0
        self.full = False

        self.forwarded = 0
        """Number of frames that were sent since the router started."""

    def add(self, address: bytes, frames: bytes, count: int) -> None:
        """Append `count` frames from (or for) `address`. REQUIRES: the caller has checked `full`."""
        self._unsent[self.identity] = self
        batch = self._open
        size = len(frames)
        batch.parts += (address, frames)
        batch.bytes += size
        batch.frames += count
        self.waiting_bytes += size
        self.waiting_frames += count
        if self.blocked_since_ms is not None or self.waiting_bytes >= self.bytes_max:
            self.full = self._is_full()
        if batch.bytes >= self.flush_bytes:
            self._closed.append(batch)
            self._open = Batch()

    def _is_full(self) -> bool:
        if self.blocked_since_ms is None:
            return self.waiting_bytes >= self.bytes_max
        return self.waiting_bytes >= self.blocked_bytes_max or self.waiting_frames >= self.frames_max

    def take(self) -> list[Batch]:
        """All waiting messages in order, to be sent now. Messages that are not put back count as sent."""
        batches = self._closed
        if self._open.parts:
            batches.append(self._open)
            self._open = Batch()
        if not batches:
            return []
        self._closed = []
        del self._unsent[self.identity]
        self.forwarded += self.waiting_frames
        self.waiting_bytes = self.waiting_frames = 0
        self.full = False
        self._blocked_before_ms = self.blocked_since_ms
        self.blocked_since_ms = None
        return batches

    def put_back(self, batches: Sequence[Batch], now_ms: int) -> list[Batch]:
        """Put back messages that the process did not accept. Returns the messages that have waited too long, which must
        be refused.

        If the process accepts no messages for `waiting_ms_max`, new frames do not wait at all, so that clients get a
        reply at once.
        """
        self.forwarded -= sum(batch.frames for batch in batches)
        since_ms = self._blocked_before_ms
        self.blocked_since_ms = now_ms if since_ms is None else since_ms
        if now_ms - self.blocked_since_ms >= self.waiting_ms_max:
            return list(batches)
        self._closed[:0] = batches
        for batch in batches:
            self._unsent[self.identity] = self
            self.waiting_bytes += batch.bytes
            self.waiting_frames += batch.frames
        self.full = self._is_full()
        return []


class _Slow:
    """A client that accepts no messages.

    `trying` is True if a message was sent to the client, and no failure has been reported yet.
    """

    __slots__ = ("backoff", "bytes", "due_ms", "messages", "trying")

    def __init__(self, backoff: Backoff[int]) -> None:
        self.messages: deque[bytes] = deque()
        self.bytes = 0
        self.due_ms = -1
        self.trying = False
        self.backoff = backoff


class SlowClients:
    """Replies to clients that do not read fast enough, with a limit for each client and a limit for all clients
    together. When the common limit is reached, the longest queues lose their newest replies. So clients that have
    stalled do not displace the replies of clients that are only briefly behind.
    """

    def __init__(self, limits: RouterSection, routers: int = 1) -> None:
        """Create the queues of one of `routers` routers. At the beginning no client is slow."""
        self._routers: Final = routers
        self.set_sizes(limits)
        self._flush_bytes: Final = limits.flush_bytes
        self._wait_ms: Final = limits.slow_retry_ms
        self._wait_ms_max: Final = limits.slow_retry_ms_max

        self._clients: dict[bytes, _Slow] = {}
        self._due: list[tuple[int, bytes]] = []
        self.bytes = 0
        self.identities: Final[Collection[bytes]] = self._clients
        """The clients whose replies must wait because earlier replies are waiting."""

    def set_sizes(self, limits: RouterSection) -> None:
        """Set the sizes of the queues.

        The sizes depend on the maximum size of a value, which can change while the node runs.
        """
        self._each_bytes_max = limits.client_queue_bytes_max
        self._bytes_max = max(limits.clients_queue_bytes_max // self._routers, limits.client_queue_bytes_max)

    def add(self, identity: bytes, message: bytes) -> list[bytes]:
        """Queue a reply for a slow client. Returns the replies, to any client, that were dropped for lack of space."""
        slow = self._clients[identity]
        if slow.bytes + len(message) > self._each_bytes_max and slow.messages:
            return [message]
        slow.messages.append(message)
        return self._grow(slow, len(message))

    def put_back(self, identity: bytes, message: bytes, now_ms: int) -> list[bytes]:
        """Put back a message that the client did not accept. Returns the dropped replies, like `add`."""
        slow = self._clients.get(identity)
        if slow is None:
            slow = self._clients[identity] = _Slow(Backoff(self._wait_ms, self._wait_ms_max))
            slow.trying = True
        if not slow.trying:  # this is a later message of the same pass
            return self.add(identity, message)
        slow.trying = False
        self._schedule(identity, slow, now_ms + slow.backoff.next())
        slow.messages.appendleft(message)
        return self._grow(slow, len(message))

    def drop(self, identity: bytes) -> list[bytes]:
        """Remove a disconnected client. Returns the replies that were waiting for the client."""
        slow = self._clients.pop(identity, None)
        if slow is None:
            return []
        self.bytes -= slow.bytes
        return list(slow.messages)

    def take_due(self, now_ms: int) -> list[tuple[bytes, bytes]]:
        """One message for each client that is due to be tried again."""
        taken: list[tuple[bytes, bytes]] = []
        while self._due and self._due[0][0] <= now_ms and len(taken) < DUE_CLIENTS_MAX:
            due_ms, identity = heappop(self._due)
            slow = self._clients.get(identity)
            if slow is None or slow.due_ms != due_ms:
                continue
            if not slow.messages:  # the last message was accepted, and no new messages are waiting
                del self._clients[identity]
                continue
            if slow.trying:  # the last message was accepted
                slow.backoff.reset()
            slow.trying = True
            taken.append((identity, self._next_message(slow)))
            self._schedule(identity, slow, now_ms + self._wait_ms)
        return taken

    def bytes_by_client(self) -> dict[bytes, int]:
        """The size of each client's queue."""
        return {identity: slow.bytes for identity, slow in self._clients.items()}

    def next_due_ms(self) -> int | None:
        """Time at which the next slow client must be tried again, or None if there is no slow client."""
        return self._due[0][0] if self._due else None

    def _grow(self, slow: _Slow, size: int) -> list[bytes]:
        """Count a queued message, and enforce the limit for all clients. Returns the dropped replies."""
        slow.bytes += size
        self.bytes += size
        if self.bytes <= self._bytes_max:
            return []
        longest = [(-one.bytes, identity) for identity, one in self._clients.items()]
        heapify(longest)
        dropped: list[bytes] = []
        while self.bytes > self._bytes_max - self._bytes_max // SPARE_DIVISOR:
            identity = heappop(longest)[1]
            victim = self._clients[identity]
            dropped.append(victim.messages.pop())
            victim.bytes -= len(dropped[-1])
            self.bytes -= len(dropped[-1])
            heappush(longest, (-victim.bytes, identity))
        return dropped

    def _next_message(self, slow: _Slow) -> bytes:
        chunks: list[bytes] = []
        size = 0
        while slow.messages and (not chunks or size + len(slow.messages[0]) <= self._flush_bytes):
            chunks.append(slow.messages.popleft())
            size += len(chunks[-1])
        slow.bytes -= size
        self.bytes -= size
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def _schedule(self, identity: bytes, slow: _Slow, due_ms: int) -> None:
        slow.due_ms = due_ms
        heappush(self._due, (due_ms, identity))
