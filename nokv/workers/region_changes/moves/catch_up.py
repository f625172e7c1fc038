"""Decides when the target of a move has applied enough entries for the source to stop. Clients wait while the target
applies the rest, and a target that is no faster than its source would never get that far by itself.

- A leader accepts only half as many bytes of new writes as the target applies (fairness/backpressure.py). A target that
  is twice as fast as the clients thus delays no write.
- A follower cannot slow its leader down. If the target does not gain, it only stores the further entries, and applies
  them after the move, as after a restart. Votes and acknowledgements need no applied entry.

These estimates decide only how long a move and its pause take. No guarantee depends on them.
"""

from typing import Final

from nokv.config import KIB
from nokv.proto.ids import LogIndex
from nokv.workers.fairness.backpressure import WriteCredit
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.states import State

REST_MS_MAX: Final = 250
"""The replica stops when the target can apply the rest in this time. A leader needs about as long for its own part."""
REST_BYTES_MIN: Final = 16 * KIB
"""A rest of this size is always small enough, so a move without writes need not measure its target."""
CREDIT_SHARE: Final = 0.5
GAIN_MIN: Final = 0.1
BURST_BYTES: Final = 256 * KIB
"""A target gains if its backlog shrinks by GAIN_MIN of the applied bytes, apart from a burst of writes."""
HANGS_MS: Final = 1500
ENTRY_MS_MAX: Final = 1500
"""Writes do not wait for a target whose answer is overdue by HANGS_MS, because clients give up after 5 s. The answer is
due after at most ENTRY_MS_MAX, because a target that has had little to apply seems slower than it is."""
STUCK_MS: Final = 10_000
"""A leader tries to stop anyway this long after its target has first applied as much as the leader. The rest then waits
for slow or missing followers, and may never shrink."""


class CatchUp:
    """The progress of a target that has all records durably. Times are monotonic milliseconds."""

    def __init__(self, replica: Replica, credit: WriteCredit, applied: LogIndex, now_ms: int) -> None:
        """`applied` is the last entry that the target has applied."""
        self._replica: Final = replica
        self._credit: Final = credit
        credit.begin()

        self._applied = applied
        self._applied_bytes = 0
        self._began_ms: Final = now_ms
        self._answered_ms = now_ms
        self._caught_up_ms = now_ms if applied == replica.applied else None
        """Time at which the target had first applied as much as the source."""
        self.apply_limit: LogIndex | None = None
        """The last entry that the target applies before the move ends. None while it applies all entries."""
        self._first_rest_bytes: Final = self._rest_bytes()

    def target_wrote(self, last: LogIndex, now_ms: int) -> None:
        """Record that the target has written the entries up to `last`."""
        if self.apply_limit is not None:
            last = min(last, self.apply_limit)
        if last <= self._applied:
            return
        size_bytes = self._replica.log.bytes_between(self._applied, last)
        self._applied = last
        self._applied_bytes += size_bytes
        self._answered_ms = now_ms
        if self._caught_up_ms is None and last == self._replica.applied:
            self._caught_up_ms = now_ms
        self._credit.grant(int(CREDIT_SHARE * size_bytes))

    def help_target(self, sent: LogIndex, now_ms: int) -> None:
        """Limit the writes of a leader, or the work of a follower's target. `sent` is the last entry that was sent."""
        replica = self._replica
        self._credit.region_id = replica.region_id if replica.leads and not self._hangs(now_ms) else 0
        if not replica.leads and self.apply_limit is None and not self.gains:
            self.apply_limit = sent

    @property
    def gains(self) -> bool:
        """Whether the target applies all entries, and does so faster than they are written."""
        rest_bytes_max = self._first_rest_bytes + BURST_BYTES - GAIN_MIN * self._applied_bytes
        return self.apply_limit is None and self._rest_bytes() <= rest_bytes_max

    def is_complete(self, now_ms: int) -> bool:
        """Whether the target can apply the rest within a short pause, or waiting does not make the rest smaller."""
        is_stuck = self._caught_up_ms is not None and now_ms - self._caught_up_ms >= STUCK_MS
        if is_stuck and self._applied == self._replica.applied:
            return True
        return self._rest_bytes() <= max(REST_BYTES_MIN, REST_MS_MAX * self._bytes_per_ms())

    def _rest_bytes(self) -> int:
        """What the target would still have to apply if the replica refused all requests from now on."""
        replica = self._replica
        if replica.leads and replica.state is State.RUNNING:  # otherwise a merge or its removal blocks its entries
            return replica.log.bytes_behind(self._applied) + replica.proposals.waiting_bytes
        last = replica.applied if self.apply_limit is None else self.apply_limit
        return replica.log.bytes_between(self._applied, last)

    def _bytes_per_ms(self) -> float:
        return self._applied_bytes / max(self._answered_ms - self._began_ms, 1)

    def _hangs(self, now_ms: int) -> bool:
        next_bytes = self._replica.log.bytes_between(self._applied, LogIndex(self._applied + 1))
        expected_ms = int(next_bytes / self._bytes_per_ms()) if self._applied_bytes else 0
        return now_ms - self._answered_ms > min(expected_ms, ENTRY_MS_MAX) + HANGS_MS
