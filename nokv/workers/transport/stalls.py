"""Detects that the network of this store loses packets, from delays of group heartbeats.

TCP repeats a lost packet after 0.2 s and doubles this time with each further loss. So packet loss appears as *stalls*:
nothing arrives on a connection for a while, and then everything arrives at once. A leader on such a store keeps its
leadership as long as any quorum responds in time, while the connection of a client may stall for many seconds. So the
store gives up its leaderships (leader_eviction.py).

- A stall is a gap between two heartbeats that is longer at the receiver than it was at the sender. A sender that is
  busy, paused or down causes no stall. The clocks of two stores are never compared.
- A gap does not count if the receiving process was late itself, or the heartbeats have waited behind its other input.
- Workers report the stalls that they have seen to the sender, so loss in either direction is detected.
- A store blames its own network only if most other stores, and at least two, are affected. One bad link or one bad
  store does not make other stores lossy.
- One connection must have had two stalls, or a long one. A single short delay of all connections is not enough.
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.replication.group_heartbeats import GroupHeartbeats

STALL_MS: Final = 400
"""Shortest delay that counts as a stall. The loss of a single packet causes less delay, and two losses cause more."""
LONG_STALL_MS: Final = 1200
"""A delay of this length counts as two stalls. Such a delay takes three losses in a row, and no other stall can be seen
meanwhile."""
WINDOW_MS: Final = 10_000
"""How long a stall counts."""
RECOVERED_MS: Final = 30_000
"""Time for which the network counts as lossy after the last evidence, so that leaderships do not move back and
forth."""
LATE_MS: Final = 200
"""If a tick or a message of this process is late by this time, the process may have delayed heartbeats itself."""


class _Connection:
    """The heartbeats of one worker process of another store."""

    __slots__ = ("heard_ms", "incoming", "last", "outgoing", "stalls")

    def __init__(self, heartbeats: GroupHeartbeats, now_ms: int) -> None:
        self.last = heartbeats
        self.heard_ms = now_ms
        self.stalls = 0
        self.incoming: Final[deque[int]] = deque(maxlen=2)
        """Times of the last two stalls of the remote worker's heartbeats."""
        self.outgoing: Final[deque[int]] = deque(maxlen=2)
        """Times at which the remote worker reported the last two stalls of heartbeats from this worker."""

    def stalls_since(self, since_ms: int) -> int:
        """Number of stalls in the worse direction, at most 2."""
        return max(sum(at_ms > since_ms for at_ms in times) for times in (self.incoming, self.outgoing))


class StallDetector:
    """Observes the connections of one worker to other stores. Times are monotonic milliseconds."""

    def __init__(self, worker_id: WorkerId) -> None:
        self._worker_id: Final = worker_id

        self._connections: Final[dict[tuple[StoreId, WorkerId], _Connection]] = {}
        self._tick_due_ms = 0
        self._late_ms = 0
        """When this process was last found to be late."""
        self._evidence_until_ms = 0
        self._lossy_until_ms = 0

        self.lossy = False
        """Whether the network of this store has lately lost packets."""

    def stalls_of(self, address: tuple[StoreId, WorkerId]) -> int:
        """Number of stalls that the heartbeats of a remote worker have had so far."""
        return self._connections[address].stalls

    def receive(self, heartbeats: GroupHeartbeats, now_ms: int, waited_ms: int = 0) -> None:
        """Handle heartbeats of another store's worker, which have waited in this node for up to `waited_ms`."""
        address = heartbeats.store_id, heartbeats.worker_id
        connection = self._connections.get(address)
        if connection is None or connection.last.incarnation != heartbeats.incarnation:
            self._connections[address] = _Connection(heartbeats, now_ms)
            return
        last = connection.last
        if heartbeats.number <= last.number:
            return  # these heartbeats are outdated: newer ones have already arrived
        self._note_lateness(now_ms, waited_ms)
        delay_ms = (now_ms - connection.heard_ms) - (heartbeats.posted_ms - last.posted_ms)
        if delay_ms >= STALL_MS and self._late_ms < connection.heard_ms:
            stalls = 1 if delay_ms < LONG_STALL_MS else 2
            connection.stalls += stalls
            connection.incoming.extend([now_ms] * stalls)
            self._evidence_until_ms = now_ms + WINDOW_MS
        reported = self._reported(heartbeats) - self._reported(last)
        if reported > 0:
            connection.outgoing.extend([now_ms] * min(reported, 2))
            self._evidence_until_ms = now_ms + WINDOW_MS
        connection.last = heartbeats
        connection.heard_ms = now_ms

    def tick(self, stores: Collection[StoreId], responds: Callable[[StoreId], bool], now_ms: int, due_ms: int) -> None:
        """Update `lossy`.

        Args:
            stores: the other stores with which this worker shares regions.
            responds: whether a store has lately echoed heartbeats. A long stall looks like silence until it ends.
            due_ms: time of the next tick.
        """
        self._note_lateness(now_ms)
        self._tick_due_ms = due_ms
        if now_ms < self._evidence_until_ms:
            stalls = dict.fromkeys(stores, 0)
            for (store_id, _worker_id), connection in self._connections.items():
                if store_id in stalls:
                    stalls[store_id] = max(stalls[store_id], connection.stalls_since(now_ms - WINDOW_MS))
            affected = sum(count > 0 or not responds(store_id) for store_id, count in stalls.items())
            if affected > max(1, len(stalls) // 2) and max(stalls.values()) > 1:
                self._lossy_until_ms = now_ms + RECOVERED_MS
        self.lossy = now_ms < self._lossy_until_ms

    def _reported(self, heartbeats: GroupHeartbeats) -> int:
        """Number of stalls that the sender has seen in the heartbeats of this worker."""
        for echo in heartbeats.echoes:
            if echo.worker_id == self._worker_id:
                return echo.stalls
        return 0

    def _note_lateness(self, now_ms: int, waited_ms: int = 0) -> None:
        if max(now_ms - self._tick_due_ms, waited_ms) >= LATE_MS:
            self._late_ms = now_ms
