"""Moves the leadership of group 0 to a store whose region leaders send nearly all requests for timestamps. Each
stamped write (see `nokv.control`) waits for such a request, which is cheaper and faster within a node than between
two nodes.

- The leadership stays where it is if the requests are few, or come from several stores.
- A transfer stops the oracle for a few round trips. So after any change of the leader, the leadership stays for
  COOLDOWN_MS, and a load that moves between stores cannot make it oscillate.
"""

from collections import Counter
from typing import Final

from nokv.proto.ids import StoreId

PERIOD_MS: Final = 1000
"""Time over which requests are counted. It is much longer than a pause of a busy worker."""
REQUESTS_MIN: Final = 50
"""Fewer requests in a period do not justify a transfer."""
SHARE_MIN: Final = 0.9
COOLDOWN_MS: Final = 60_000


class OraclePlacement:
    """Counts the requests that the oracle of this store serves. Times are monotonic milliseconds."""

    def __init__(self, store_id: StoreId) -> None:
        self._store_id: Final = store_id

        self._requests: Final[Counter[StoreId]] = Counter()
        self._period_ends_ms = 0
        self._leader = StoreId(0)
        self._stays_until_ms = 0

    def note_request(self, store_id: StoreId, now_ms: int) -> None:
        """Count a request of a region leader that runs on the store `store_id`."""
        if not self._requests:
            self._period_ends_ms = now_ms + PERIOD_MS
        self._requests[store_id] += 1

    def tick(self, leader: StoreId, now_ms: int) -> StoreId | None:
        """The store that should lead group 0 instead of this store, if any. `leader` is the current leader, or 0 if it
        is unknown."""
        if leader and leader != self._leader:
            if self._leader:
                self._stays_until_ms = now_ms + COOLDOWN_MS
            self._leader = leader
        if not self._requests or now_ms < self._period_ends_ms:
            return None
        ((busiest, count),), total = self._requests.most_common(1), self._requests.total()
        self._requests.clear()
        if leader != self._store_id or busiest == leader or now_ms < self._stays_until_ms:
            return None
        if count < max(REQUESTS_MIN, SHARE_MIN * total):
            return None
        # Begin the cooldown now, so that a failed transfer is not repeated at once.
        self._stays_until_ms = now_ms + COOLDOWN_MS
        return busiest
