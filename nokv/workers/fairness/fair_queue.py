"""A queue of requests that serves all users equally, and the connections of one user equally. Without users, each
connection counts as a user.

The method is start-time fair queueing. Each connection has a virtual time, which advances by the cost of its served
requests, and the connection with the lowest time is served next. So a connection that sends little is served first.

- The requests of a connection keep the order in which their calls first arrived.
- A user's request is queued only while the user occupies less of the queue than is still free. So there is always space
  for another user.
- A request that has waited for half of its timeout is refused as busy. Its client then knows that nothing was written
  and that the leader is alive. The repeated request gets its former position among the requests of its connection (see
  POSITION_COST_MAX).
"""

from bisect import insort
from collections import Counter, deque
from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Final

from nokv.config import MIB
from nokv.proto.errors import ServerIsBusy
from nokv.proto.frame import Frame

QUEUE_BYTES_MAX: Final = 128 * MIB
"""Memory for waiting requests.

A worker needs more than a second to serve this much, so further requests would expire anyway.
"""
REQUEST_BYTES_MIN: Final = 4096
"""A request counts as at least this many bytes, which limits the number of waiting requests to 32,768."""
REFUSED_CALLS_MAX: Final = 256
"""Maximum number of refused calls of one connection whose position in the queue is remembered."""
POSITION_COST_MAX: Final = 1000
"""A refused call loses its position when this much of its work has been served since the refusal.

A large commit is one call that sends many requests. If the commit kept its early position for all these requests, it
would starve the later calls of its connection.
"""
FORGET_MS: Final = 2000
"""An idle connection keeps its virtual time for this long: twice the longest pause of a client between attempts."""

FULL: Final = ServerIsBusy("this user or connection has used up its share of the worker's queue")
WAITED: Final = ServerIsBusy("the worker has more requests of this user or connection than it can serve in time")

Refuse = Callable[[bytes, Frame, ServerIsBusy], object]
UserOf = Callable[[bytes], bytes]
"""Returns the identity of the user of a client address."""


class Queued:
    """A request that waits for its turn."""

    __slots__ = ("address", "arrived_ms", "call_ms", "frame", "size_bytes")

    def __init__(self, address: bytes, frame: Frame, arrived_ms: int) -> None:
        self.address: Final = address
        self.frame: Final = frame
        self.arrived_ms: Final = arrived_ms
        self.call_ms = 0
        """Time at which the first attempt of the call joined the queue."""
        self.size_bytes: Final = max(frame.end - frame.start, REQUEST_BYTES_MIN)

    def is_late(self, now_ms: int) -> bool:
        """Whether more than half of the request's timeout has passed."""
        return 2 * (now_ms - self.arrived_ms) > self.frame.deadline_ms


_call_ms: Final = attrgetter("call_ms")


class _Position:
    """The position of a refused call, and the cost that has been served since the refusal."""

    __slots__ = ("call_ms", "cost")

    def __init__(self, call_ms: int) -> None:
        self.call_ms: Final = call_ms
        self.cost = 0


class _Connection[T: Queued]:
    def __init__(self, user: bytes) -> None:
        self.user: Final = user
        self.waiting: deque[T] = deque()
        self.refused: Final[dict[int, _Position]] = {}  # by the trace of the call
        self.virtual_time = 0
        self.active_ms = 0


class FairQueue[T: Queued]:
    """The waiting requests of all connections. Times are monotonic milliseconds."""

    def __init__(self, user_of: UserOf, refuse: Refuse) -> None:
        self._user_of: Final = user_of
        self._refuse: Final = refuse
        self._connections: dict[bytes, _Connection[T]] = {}
        # A heap of the connections with waiting requests. Each item has the virtual time at which the connection's turn
        # starts, the connection's own virtual time, and its address.
        self._turns: list[tuple[int, int, bytes]] = []
        self._virtual_time = 0
        self._user_bytes = Counter[bytes]()
        self._user_connections = Counter[bytes]()  # for each user, the connections with waiting requests
        self._bytes = 0
        self.count = 0
        """Number of waiting requests."""

    def waiting_of(self, address: bytes) -> Iterable[T]:
        """The waiting requests of a connection."""
        connection = self._connections.get(address)
        return () if connection is None else connection.waiting

    def add(self, request: T, now_ms: int) -> None:
        """Queue a request, or refuse it if its user has no room left."""
        address = request.address
        connection = self._connections.get(address)
        if connection is None:
            connection = self._connections[address] = _Connection(self._user_of(address))
        if self._user_bytes[connection.user] >= QUEUE_BYTES_MAX - self._bytes:
            self._refuse(address, request.frame, FULL)
            return
        if not connection.waiting:
            self._user_connections[connection.user] += 1
            self._schedule(address, connection)
        position = connection.refused.get(request.frame.trace)
        request.call_ms = position.call_ms if position and position.cost < POSITION_COST_MAX else now_ms
        if request.call_ms < now_ms:
            insort(connection.waiting, request, key=_call_ms)
        else:
            connection.waiting.append(request)
        self._count(connection, request, 1, now_ms)

    def serve_next(self, serve: Callable[[T, int], int], now_ms: int) -> None:
        """Give the next request and the time to `serve`, which returns its cost. REQUIRES: a request waits."""
        self._virtual_time, _, address = heappop(self._turns)
        connection = self._connections[address]
        request = connection.waiting.popleft()
        self._count(connection, request, -1, now_ms)
        if request.is_late(now_ms):
            self._refuse_late(connection, request)
        else:
            cost = serve(request, now_ms)
            connection.virtual_time = self._virtual_time + cost * self._user_connections[connection.user]
            if position := connection.refused.get(request.frame.trace):
                position.cost += cost
        if connection.waiting:
            self._schedule(address, connection)
        else:
            self._user_connections[connection.user] -= 1

    def expire(self, now_ms: int) -> None:
        """Refuse the requests that have waited too long, and forget idle connections."""
        if not self._connections:
            return
        for _, _, address in self._turns:
            connection = self._connections[address]
            if late := [request for request in connection.waiting if request.is_late(now_ms)]:
                connection.waiting = deque(request for request in connection.waiting if not request.is_late(now_ms))
                self._user_connections[connection.user] -= not connection.waiting
            for request in late:
                self._count(connection, request, -1, now_ms)
                self._refuse_late(connection, request)
        self._turns = [turn for turn in self._turns if self._connections[turn[2]].waiting]
        heapify(self._turns)
        self._connections = {
            address: connection
            for address, connection in self._connections.items()
            if connection.waiting or now_ms - connection.active_ms < FORGET_MS
        }
        self._user_bytes, self._user_connections = +self._user_bytes, +self._user_connections  # drops the zeros

    def _schedule(self, address: bytes, connection: _Connection[T]) -> None:
        heappush(self._turns, (max(self._virtual_time, connection.virtual_time), connection.virtual_time, address))

    def _count(self, connection: _Connection[T], request: T, change: int, now_ms: int) -> None:
        connection.active_ms = now_ms
        self.count += change
        self._bytes += change * request.size_bytes
        self._user_bytes[connection.user] += change * request.size_bytes

    def _refuse_late(self, connection: _Connection[T], request: T) -> None:
        if request.frame.trace:
            connection.refused[request.frame.trace] = _Position(request.call_ms)
            if len(connection.refused) > REFUSED_CALLS_MAX:
                del connection.refused[next(iter(connection.refused))]
        self._refuse(request.address, request.frame, WAITED)
