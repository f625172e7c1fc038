"""The progress of one peer: which log entries it has, and how fast the leader may send further ones.

The leader finds the index up to which a follower's log agrees with its own. After that, the leader streams entries
within a window, or sends a snapshot if the entries are compacted.

    PROBE ──accepted──▶ REPLICATE ──rejected, unreachable──▶ PROBE
    PROBE, REPLICATE ──entries are compacted──▶ SNAPSHOT ──applied or failed──▶ PROBE

- match < next. Entries up to match are durable on the peer. match decreases only if the peer reports their loss.
- In REPLICATE, the entries from match + 1 to next - 1 are in flight.
- The window never contains more messages than its limit.
"""

from collections import deque
from enum import Enum


class Flow(Enum):
    """How a leader sends to a peer."""

    PROBE = "StateProbe"
    """The leader sends one append at a time, to find out where the logs agree."""
    REPLICATE = "StateReplicate"
    """The leader sends appends without waiting for responses, within a window."""
    SNAPSHOT = "StateSnapshot"
    """The leader sends no appends until the snapshot has arrived."""


class Inflights:
    """The appends in flight to one peer, each as its last index and its bytes.

    Args:
        max_messages: limit of appends in flight.
        max_bytes: bytes in flight above which the window is full. The last message may exceed the limit. 0: no limit.
    """

    __slots__ = ("_queue", "bytes", "max_bytes", "max_messages")

    def __init__(self, max_messages: int, max_bytes: int) -> None:
        self.max_messages = max_messages
        self.max_bytes = max_bytes

        self.bytes = 0
        self._queue: deque[tuple[int, int]] = deque()

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def full(self) -> bool:
        """Whether the window accepts no further append."""
        return len(self._queue) >= self.max_messages or 0 < self.max_bytes <= self.bytes

    def add(self, last_index: int, size_bytes: int) -> None:
        """Record that an append was sent that ends with `last_index`. Indexes never decrease."""
        assert not self.full, "the window is full"
        self._queue.append((last_index, size_bytes))
        self.bytes += size_bytes

    def free_to(self, index: int) -> None:
        """Remove appends that end at or below `index`, because they have arrived."""
        queue = self._queue
        while queue and queue[0][0] <= index:
            self.bytes -= queue.popleft()[1]

    def clear(self) -> None:
        """Empty the window."""
        self._queue.clear()
        self.bytes = 0


class Progress:
    """The leader's view of one peer. Indexes are plain ints here, because they are only compared and counted."""

    __slots__ = (
        "_sent_commit",
        "flow",
        "inflights",
        "is_learner",
        "match",
        "next",
        "paused_after_append",
        "pending_snapshot",
        "recent_active",
        "was_active",
    )

    def __init__(self, *, match: int, next_index: int, inflights: Inflights, is_learner: bool, active: bool) -> None:
        self.match = match
        """Last index up to which the peer durably has the leader's log."""
        self.next = next_index
        """Index of the next entry to send."""
        self.flow = Flow.PROBE
        self.inflights = inflights
        self.is_learner = is_learner
        self.recent_active = active
        """Whether the peer was active since the last check of the quorum."""
        self.was_active = True
        """Whether the peer was active before the last check of the quorum. True before the first check."""
        self.paused_after_append = False
        """Whether the next append waits for a response from the peer."""
        self.pending_snapshot = 0
        """In SNAPSHOT: index of the snapshot in flight."""
        self._sent_commit = 0

    def copy(self) -> Progress:
        """A copy that shares `inflights` with the original. Configuration changes are prepared on copies."""
        twin = Progress(
            match=self.match,
            next_index=self.next,
            inflights=self.inflights,
            is_learner=self.is_learner,
            active=self.recent_active,
        )
        twin.was_active = self.was_active
        twin.flow = self.flow
        twin.paused_after_append = self.paused_after_append
        twin.pending_snapshot = self.pending_snapshot
        twin._sent_commit = self._sent_commit
        return twin

    def begin_period(self) -> None:
        """Reset `recent_active` after a check of the quorum, and keep its old value in `was_active`."""
        self.was_active = self.recent_active
        self.recent_active = False

    @property
    def paused(self) -> bool:
        """Whether the leader must not send appends to the peer now."""
        return self.flow is Flow.SNAPSHOT or self.paused_after_append

    def become_probe(self) -> None:
        """Send one append at a time again. After a snapshot, start at the end of the snapshot."""
        after_snapshot = self.pending_snapshot + 1 if self.flow is Flow.SNAPSHOT else 0
        self._enter(Flow.PROBE)
        self.next = max(self.match + 1, after_snapshot)
        self._sent_commit = min(self._sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Stream the entries after `match`."""
        self._enter(Flow.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Record that a snapshot was sent that ends at `index`."""
        self._enter(Flow.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self._sent_commit = index

    def _enter(self, flow: Flow) -> None:
        self.flow = flow
        self.paused_after_append = False
        self.pending_snapshot = 0
        self.inflights.clear()

    def sent_entries(self, count: int, size_bytes: int) -> None:
        """Record that an append with `count` entries from `next` on was sent."""
        if self.flow is Flow.REPLICATE:
            if count:
                self.next += count
                self.inflights.add(self.next - 1, size_bytes)
            # While the window is full, send no further append, not even an empty one, until the peer responds.
            self.paused_after_append = self.inflights.full
        else:
            assert self.flow is Flow.PROBE, "sent while a snapshot is on its way"
            if count:
                self.paused_after_append = True

    def sent_commit(self, commit: int) -> None:
        """Record that a message with this commit index was sent."""
        self._sent_commit = commit

    def wants_commit(self, commit: int) -> bool:
        """Whether this commit index could raise the commit index of the peer."""
        sent = self._sent_commit
        return commit > sent and sent < self.next - 1

    def acked(self, index: int) -> bool:
        """Record that the peer has all entries up to `index`. Returns whether this is new information."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.paused_after_append = False
        return True

    def lost(self, index: int, hint: int) -> bool:
        """Reset `match` if the peer has lost entries.

        If the peer refuses a probe that follows its last acknowledged entry, its disk has lost that entry. The peer's
        log may agree with the leader's log at `hint`. Returns whether `next` has moved back.

        An old rejection that arrives after a newer acknowledgement also looks like a loss. Such a false alarm costs one
        probe and is safe, because `match` is only a lower bound and the commit index never decreases.
        """
        if self.flow is not Flow.PROBE or not hint < index == self.match == self.next - 1:
            return False
        self.match = 0
        self.next = hint + 1
        self.paused_after_append = False
        self._sent_commit = min(self._sent_commit, hint)
        return True

    def rejected(self, index: int, hint: int) -> bool:
        """Record that the peer refused an append after `index`. The peer's log may agree with the leader's log at
        `hint`. Returns whether `next` has moved back."""
        if self.flow is Flow.REPLICATE:
            if index <= self.match:
                return False  # An acknowledgement has arrived in the meantime.
            self.next = self.match + 1
            self._sent_commit = min(self._sent_commit, self.next - 1)
            return True
        if self.next - 1 != index:
            return False  # The rejection belongs to an earlier probe.
        self.next = max(min(index, hint + 1), self.match + 1)
        self._sent_commit = min(self._sent_commit, self.next - 1)
        self.paused_after_append = False
        return True

    def describe(self) -> str:
        """The progress as text, such as `StateReplicate match=11 next=12 inflight=1`."""
        parts = [f"{self.flow.value} match={self.match} next={self.next}"]
        if self.is_learner:
            parts.append("learner")
        if self.paused:
            parts.append("paused")
        if self.pending_snapshot:
            parts.append(f"pendingSnap={self.pending_snapshot}")
        if not self.recent_active:
            parts.append("inactive")
        if len(self.inflights):
            parts.append(f"inflight={len(self.inflights)}{'[full]' if self.inflights.full else ''}")
        return " ".join(parts)
