"""The leader lease: a leader with a lease answers reads from its own state, without asking a quorum.

Voters that have heard from a leader ignore vote requests for an election timeout (Raft thesis 6.4.1 and 4.2.3). So if a
quorum has heard from this leader at time t, no other leader is elected before t plus the shortest election timeout.

- Time is monotonic and includes suspension (CLOCK_BOOTTIME), so the lease of a suspended process expires. But
  the clock stops when a host pauses a virtual machine. `raft.leases=false` is for environments in which a host
  pauses virtual machines.
- A lease counts from the start of the ReadIndex round that confirms it, not from the arrival of the responses.
  So a late response still counts. Reads check the lease again after they were evaluated (reads.py), in case the
  process was paused in between.
- After a leadership transfer was begun, the leader has no lease for the rest of its term: the target campaigns
  at once, whatever the voters have heard, and the request to campaign can arrive late.
- The lease ends `lease_drift_ms` before the earliest possible vote.
"""

from typing import Final, NamedTuple

from nokv.proto.ids import Term

ROUND_LOST_MS: Final = 500
"""Time without a response after which another round begins, because messages of the first one may be lost."""
ROUNDS_MAX: Final = 8
"""Number of rounds whose responses still count, which corresponds to 4 s. With slower responses, the region could not
have a leader either."""


class Round(NamedTuple):
    """A ReadIndex round without a response. `renews` means that the leader itself began the round, so the round extends
    the lease."""

    context: bytes
    number: int
    started_ms: int
    renews: bool


class Lease:
    """The lease of one replica while it leads, and its ReadIndex rounds. Times are monotonic milliseconds."""

    def __init__(self, *, length_ms: int) -> None:
        """`length_ms` 0 disables leases: each read needs a round."""
        assert length_ms >= 0
        self._length_ms: Final = length_ms

        self._term = Term(0)
        self._void_term = Term(0)
        self._until_ms = 0
        self._renew_ms = 0
        self._under_way: list[Round] = []  # pending rounds of this term, the oldest first
        self._rounds = 0
        self.confirmed_from_ms = 0
        """When the newest confirmed round began."""

    @property
    def trusts_clock(self) -> bool:
        """Whether leases are enabled. Operators disable leases where the clock can stop, as in a paused virtual
        machine. Reads must then not depend on the clock."""
        return self._length_ms > 0

    def begin_round(self, term: Term, now_ms: int, *, asker: bytes = b"") -> bytes | None:
        """Return the context for a new ReadIndex round, or None while the responses to another round are probably still
        on their way.

        `asker` is set only by a follower, which gets no lease. `asker` makes the context unique among all replicas and
        their restarts.
        """
        self._enter(term)
        if self._under_way and now_ms - self._under_way[-1].started_ms < ROUND_LOST_MS:
            return None
        self._rounds += 1
        context = b"%b%x.%x" % (asker, term, self._rounds)
        self._under_way.append(Round(context, self._rounds, now_ms, renews=not asker))
        del self._under_way[:-ROUNDS_MAX]
        return context

    @property
    def next_round(self) -> int:
        """Number of the next round. Earlier rounds cannot prove that a read which arrives now is linearizable."""
        return self._rounds + 1

    def confirmed(self, context: bytes) -> int:
        """Extend the leader's lease after a quorum has responded to a round. Returns the number of the round, or 0 if
        the round is too old."""
        for at, one in enumerate(self._under_way):
            if one.context == context:
                del self._under_way[: at + 1]  # older rounds prove nothing more
                self.confirmed_from_ms = one.started_ms
                if one.renews:
                    self._extend(one.started_ms, self._length_ms // 2)
                return one.number
        return 0

    def renew(self, term: Term, from_ms: int) -> None:
        """Extend the lease, because a quorum has heard from the leader of `term` at `from_ms`.

        Group heartbeats regularly prove that a quorum hears from the leader (hibernation.py), so a round is needed only
        when these heartbeats stop.
        """
        self._enter(term)
        self._extend(from_ms, self._length_ms // 4)

    def _extend(self, from_ms: int, spare_ms: int) -> None:
        if self._term != self._void_term and from_ms + self._length_ms > self._until_ms:
            self._until_ms = from_ms + self._length_ms
            self._renew_ms = self._until_ms - spare_ms

    def valid(self, term: Term, now_ms: int) -> bool:
        """Whether a read evaluated at `now_ms` by the leader of `term` is linearizable."""
        return term == self._term and now_ms < self._until_ms

    def wants_renewal(self, term: Term, now_ms: int) -> bool:
        """Whether a round should begin while the lease is still valid, so that reads need not wait for it."""
        return term != self._term or now_ms >= self._renew_ms

    def void(self, term: Term) -> None:
        """End the lease for the rest of `term`, because a leadership transfer has begun."""
        self._enter(term)
        self._void_term = term
        self._until_ms = self._renew_ms = 0

    def drop(self) -> None:
        """End the lease, because the leadership has ended or the voters have changed."""
        self._term = Term(0)
        self._until_ms = self._renew_ms = 0
        self._under_way.clear()

    def _enter(self, term: Term) -> None:
        if term != self._term:
            self._term = term
            self._until_ms = self._renew_ms = 0
            self._under_way.clear()
