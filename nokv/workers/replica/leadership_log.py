"""Records the changes of one replica's leadership as events. Raft reports only term, role and leader, so this module
remembers what has preceded a change, to name its cause. Nothing here influences the replica."""

from typing import Final

from nokv.events.journal import EventType, Journal
from nokv.events.leadership import OF_CONTROL_PLANE, OF_REGION, RAFT
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId, Term
from nokv.raft import RawNode, Role

MISSING_TIMEOUTS: Final = 3
"""Election timeouts without a leader after which a replica reports it. An ordinary failover ends before."""


class LeadershipLog:
    """The leadership events of one replica."""

    def __init__(self, journal: Journal, region_id: RegionId, store_id: StoreId, election_ticks: int) -> None:
        self._journal: Final = journal
        self._events: Final = OF_CONTROL_PLANE if region_id == GROUP_ZERO else OF_REGION
        self._region_id: Final = region_id
        self._store_id: Final = store_id
        self._missing_ticks: Final = MISSING_TIMEOUTS * election_ticks

        self._last_leader = StoreId(0)
        self._leaderless_ticks = 0
        self._campaign = (0, "")
        """The term and the cause of the last campaign that no election timeout has begun."""
        self.transfer: tuple[StoreId, str] | None = None
        """The successor and the cause of the transfer that this leader has begun."""

    def campaigns(self, term: Term, cause: str) -> None:
        """Note why the replica campaigns for the term after `term`."""
        self._campaign = (term + 1, cause)

    def learns_leader(self, leader: StoreId, term: Term) -> None:
        """Note the leader of a term, which may be this store. `leader` is 0 if its store is not known."""
        if leader == self._store_id:
            campaign_term, cause = self._campaign
            self._add(self._events.elected, leader, term, cause if campaign_term == term else self._why_leaderless())
        elif leader and self._leaderless_ticks >= self._missing_ticks:
            self._journal.add(self._events.found, region=self._region_id, node=leader, term=term)
        self._last_leader = leader
        self._leaderless_ticks = 0

    def steps_down(self, led_term: Term, term: Term) -> None:
        """Note that the replica no longer leads, and is now in `term`."""
        if term == led_term:
            cause = "no majority has answered within an election timeout"
        elif self.transfer is not None:
            successor, reason = self.transfer
            cause = f"it is transferred to node {successor}, because {reason}"
        else:
            cause = "another node has begun a later term"
        self.transfer = None
        self._add(self._events.lost, self._store_id, led_term, cause)

    def tick(self, node: RawNode) -> None:
        """Notice a failed transfer or a missing leader. Call it while there is a `transfer` or no leader."""
        status = node.basic_status()
        if self.transfer is not None and status.role is Role.LEADER and not node.is_transferring:
            successor, reason = self.transfer
            self.transfer = None
            cause = f"it has not campaigned within an election timeout; it was asked because {reason}"
            self._add(self._events.transfer_failed, successor, status.term, cause)
        if not status.lead:
            self._leaderless_ticks += 1
            if self._leaderless_ticks == self._missing_ticks:
                self._add(self._events.missing, self._store_id, status.term, self._why_leaderless())

    def _why_leaderless(self) -> str:
        if not self._last_leader:
            return "the replica has started, and has heard of no leader"
        if self._last_leader == self._store_id:
            return "no other leader is known since this node stepped down"
        return f"the former leader on node {self._last_leader} has fallen silent"

    def _add(self, event: EventType, node: StoreId, term: Term, cause: str) -> None:
        self._journal.add(event, region=self._region_id, node=node, term=term, cause=cause)


class RaftSink:
    """Records all decisions of a Raft node at level debug. See nokv.raft.Sink."""

    def __init__(self, journal: Journal, region_id: RegionId) -> None:
        self._journal: Final = journal
        self._region_id: Final = region_id

    def debug(self, text: str) -> None:
        """See Sink."""
        self._journal.add(RAFT, region=self._region_id, decision=text)

    def info(self, text: str) -> None:
        """See Sink."""
        self.debug(text)

    def warning(self, text: str) -> None:
        """See Sink."""
        self.debug(text)

    def error(self, text: str) -> None:
        """See Sink."""
        self.debug(text)
