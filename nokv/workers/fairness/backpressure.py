"""Delays new writes to a region whose copy in another worker must catch up (region_changes/moves/catch_up.py).

- Commits, rollbacks and heartbeats are not delayed, because other transactions wait for their locks. Neither are writes
  that drain data, which include the renewals of leases.
- A large write makes the credit negative, and with a slow target for several seconds. So small writes have a part of
  the credit for themselves, and pass the queue while it lasts. The worker cannot tell which of them renew a lock.
- A write never passes a waiting write of its connection that has a key in common with it (policies/contention.py).
"""

from typing import Final

from nokv.config import KIB, MIB
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint
from nokv.proto.frame import Frame
from nokv.proto.kv import ConditionalWriteRequest
from nokv.workers.fairness.fair_queue import FairQueue, Refuse, UserOf
from nokv.workers.fairness.large_requests import Admit, Held, must_follow

CREDIT_BYTES_FIRST: Final = 64 * KIB
CREDIT_BYTES_MAX: Final = MIB
"""The first credit lasts until the target's first answer. The maximum limits a burst after a time without writes."""
SMALL_WRITE_BYTES_MAX: Final = KIB
SMALL_CREDIT_BYTES_MAX: Final = 32 * KIB
"""The part of the credit for small writes begins with this size, and gets half of each grant until it has it again."""


class WriteCredit:
    """The bytes of new writes that a region may still accept. `region_id` is 0 while no region is limited."""

    def __init__(self) -> None:
        self.region_id = 0
        self.size_bytes = 0
        self.small_bytes = 0
        """Further credit that only small writes may use."""

    def begin(self) -> None:
        """Give the first credit of a move."""
        self.size_bytes = CREDIT_BYTES_FIRST
        self.small_bytes = SMALL_CREDIT_BYTES_MAX

    def grant(self, size_bytes: int) -> None:
        """Add credit."""
        small_bytes = min(size_bytes // 2, SMALL_CREDIT_BYTES_MAX - self.small_bytes)
        self.small_bytes += small_bytes
        self.size_bytes = min(self.size_bytes + size_bytes - small_bytes, CREDIT_BYTES_MAX)

    def take_small(self, size_bytes: int) -> bool:
        """Pay for a write from the part for small writes. Returns False if it is too large, or the part is used up."""
        if size_bytes > min(SMALL_WRITE_BYTES_MAX, self.small_bytes):
            return False
        self.small_bytes -= size_bytes
        return True

    @property
    def allows_write(self) -> bool:
        """Whether the next write may begin. It may exceed the credit, so that even the largest write gets its turn."""
        return not self.region_id or self.size_bytes > 0


class Backpressure:
    """The last stage before the admission. Times are monotonic milliseconds."""

    def __init__(self, credit: WriteCredit, admit: Admit, user_of: UserOf, refuse: Refuse) -> None:
        self.credit: Final = credit
        self._admit: Final = admit
        self.queue: Final[FairQueue[Held]] = FairQueue(user_of, refuse)

    def offer(self, address: bytes, frame: Frame, footprint: Footprint, arrived_ms: int, now_ms: int) -> None:
        """Admit a request, or queue it if it needs credit."""
        is_limited = 0 < self.credit.region_id == frame.region_id and _is_new_write(frame, footprint)
        size_bytes = frame.end - frame.start
        if must_follow(self.queue, address, footprint) or (is_limited and not self.credit.take_small(size_bytes)):
            self.queue.add(Held(address, frame, arrived_ms, footprint, size_bytes), now_ms)
        else:
            self._admit(address, frame, footprint, arrived_ms, now_ms)

    @property
    def is_due(self) -> bool:
        """Whether a waiting write may begin."""
        return self.queue.count > 0 and self.credit.allows_write

    def admit_due(self, now_ms: int) -> None:
        """Admit the writes for which there is credit."""
        while self.is_due:
            self.queue.serve_next(self._serve, now_ms)

    def _serve(self, held: Held, now_ms: int) -> int:
        if self.credit.region_id:
            self.credit.size_bytes -= held.cost
        self._admit(held.address, held.frame, held.footprint, held.arrived_ms, now_ms)
        return held.cost


def _is_new_write(frame: Frame, footprint: Footprint) -> bool:
    request = footprint.request
    commits_locks = isinstance(request, ConditionalWriteRequest) and bool(request.secondaries)
    return type(request) in NEEDS_COMMIT_TS and not frame.drains and not commits_locks
