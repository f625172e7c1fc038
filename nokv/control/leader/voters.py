"""Chooses the voters of group 0: which stores vote on the control plane, changed one step at a time.

Every store has a replica of group 0. But if all stores voted, each timestamp window would wait for a majority of many
stores, and stores that have left or are lost for good would still count towards the quorum. The rules, in order of
priority:

1. Learners that are UP, alive and caught up become voters, up to `voters_max`, as long as this makes the number
  of voters odd. An even number survives no more failures than the odd number below it. So from one voter to
  three, two learners are needed. Voters that are lost or have left do not count in this rule. As a result, the
  successors of lost voters are promoted before the lost voters are removed. If the lost voters were removed first,
  there could be only two voters for a while, and a failure of either voter would stop group 0.
2. If all voters are leaving, one learner becomes a voter in any case.
3. A store that is OFFLINE loses its vote. The replica of an OFFLINE store is removed when the store has ended
  and is silent.
4. A store of the registry that is alive becomes a learner.
5. A voter that has been silent for `gone_ms` loses its vote, if that makes the quorum smaller.
  There is no other reason to reduce the number: a cluster that was founded by two stores keeps both voters.

If stores have labels, and three or more can vote, `spread_voters` names the stores that should vote. Rule 1 then
promotes these stores. When all of them vote and are alive, a last rule demotes the other voters.

The functions are pure. A step promotes two learners together, in a joint configuration, if one promotion would give an
even number: the second learner could die in between. All other steps change one replica. The peer id of a store is its
store id. The leader does not demote itself, but transfers the leadership first.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from msgspec import Struct

from nokv.proto.ids import PeerId, StoreId
from nokv.proto.labels import Labels
from nokv.proto.region import Peer, PeerRole, Region
from nokv.proto.replication.region_changes import PeerChange, PeerChangeKind
from nokv.proto.stores import StoreState
from nokv.proto.vitals import ABSENT_MS
from nokv.region.spread import Spread, losses_survived

CAUGHT_UP_ENTRIES: Final = 64
"""Maximum number of entries that a learner may lack when it becomes a voter. A busy control plane writes this many
entries in about a second."""


SPREAD_VOTERS_MIN: Final = 3
"""Smallest number of voters that is spread over failure domains. Fewer voters survive no failure, wherever they are."""


type MemberStep = tuple[PeerChange, ...]
"""The changes of one log entry, which are all of the same kind."""


class GroupZeroMembers(Struct, frozen=True):
    """The leader's information about the members of group 0.

    `silent_ms` has the time since each store's last heartbeat, or since this process began to listen. `matches` has the
    last log index that each replica has stored. `last_index` is the last log index of the leader.
    """

    own: StoreId
    region: Region
    states: Mapping[StoreId, StoreState]
    silent_ms: Mapping[StoreId, int]
    matches: Mapping[PeerId, int]
    last_index: int
    labels: Mapping[StoreId, Labels] = {}
    leader_zone: str = ""

    def is_in_cluster(self, store_id: StoreId) -> bool:
        """Whether a store is UP or LEAVING."""
        return self.states.get(store_id) in (StoreState.UP, StoreState.LEAVING)

    def is_alive(self, store_id: StoreId) -> bool:
        """Whether a store has sent a heartbeat lately."""
        return store_id == self.own or 0 <= self.silent_ms.get(store_id, -1) < ABSENT_MS

    def is_gone(self, store_id: StoreId, gone_ms: int) -> bool:
        """Whether a store has been silent for so long that it should lose its vote."""
        return store_id != self.own and self.silent_ms.get(store_id, 0) >= max(gone_ms, ABSENT_MS)

    @property
    def voters(self) -> frozenset[StoreId]:
        """The stores that vote."""
        return frozenset(peer.store_id for peer in self.region.peers if peer.role is PeerRole.VOTER)

    def can_vote(self, peer: Peer) -> bool:
        """Whether a learner can become a voter now."""
        up = self.states.get(peer.store_id) is StoreState.UP and self.is_alive(peer.store_id)
        match = self.matches.get(peer.id, 0)
        return up and match > 0 and self.last_index - match <= CAUGHT_UP_ENTRIES


def next_steps(members: GroupZeroMembers, *, voters_max: int, gone_ms: int) -> Iterator[MemberStep]:
    """The possible steps, the most urgent first. At most one step is taken before the possible steps are computed
    again.

    REQUIRES: the region is not joint.
    """
    voters = [peer.store_id for peer in members.region.peers if peer.role is PeerRole.VOTER]
    gone = [store_id for store_id in voters if members.is_gone(store_id, gone_ms)]
    wanted = spread_voters(members, voters_max=voters_max, gone_ms=gone_ms)

    yield from _promote_learners(members, wanted, gone, voters_max)
    changes = chain(
        _retire_departed_stores(members),
        _add_missing_learners(members),
        _demote_gone_voter(members, gone),
        _demote_surplus_voters(members, wanted),
    )
    yield from ((change,) for change in changes)


def _promote_learners(
    members: GroupZeroMembers, wanted: Sequence[StoreId], gone: Sequence[StoreId], voters_max: int
) -> Iterator[MemberStep]:
    """Rules 1 and 2."""
    living = sum(members.is_in_cluster(store_id) and store_id not in gone for store_id in members.voters)
    to_next_odd = 1 + living % 2
    if wanted:
        chosen = [store_id for store_id in wanted if store_id not in members.voters][:to_next_odd]
    else:
        learners = [peer for peer in members.region.peers if peer.role is PeerRole.LEARNER]
        ready = [peer.store_id for peer in learners if members.can_vote(peer)]
        reaches_higher_odd = living < _odd(min(living + len(ready), voters_max))
        somebody_stays = any(members.states.get(store_id) is StoreState.UP for store_id in members.voters)
        if somebody_stays and not reaches_higher_odd:
            return
        chosen = ready[: to_next_odd if reaches_higher_odd else 1]
    if chosen:
        yield tuple(_change(PeerChangeKind.PROMOTE, store_id) for store_id in chosen)


def _retire_departed_stores(members: GroupZeroMembers) -> Iterator[PeerChange]:
    """Rule 3."""
    for peer in members.region.peers:
        if members.is_in_cluster(peer.store_id) or peer.store_id == members.own:
            continue
        if peer.role is PeerRole.VOTER and len(members.voters) > 1:
            yield _change(PeerChangeKind.DEMOTE, peer.store_id)
        if peer.role is PeerRole.LEARNER and not members.is_alive(peer.store_id):
            yield _change(PeerChangeKind.REMOVE, peer.store_id)


def _add_missing_learners(members: GroupZeroMembers) -> Iterator[PeerChange]:
    """Rule 4."""
    for store_id in sorted(members.states):
        if members.is_in_cluster(store_id) and members.is_alive(store_id) and members.region.peer_on(store_id) is None:
            yield _change(PeerChangeKind.ADD_LEARNER, store_id)


def _demote_gone_voter(members: GroupZeroMembers, gone: Sequence[StoreId]) -> Iterator[PeerChange]:
    """Rule 5."""
    count = len(members.voters)
    shrinks_quorum = (count - len(gone)) // 2 < count // 2
    if gone and shrinks_quorum:
        yield _change(PeerChangeKind.DEMOTE, gone[0])


def _demote_surplus_voters(members: GroupZeroMembers, wanted: Sequence[StoreId]) -> Iterator[PeerChange]:
    surplus = surplus_voters(members, wanted) - {members.own}
    for store_id in sorted(surplus, key=lambda store_id: (members.is_alive(store_id), store_id)):
        yield _change(PeerChangeKind.DEMOTE, store_id)


def cause_of(step: MemberStep, members: GroupZeroMembers, gone_ms: int) -> str:
    """Why `next_steps` has returned a step."""
    change = step[0]
    if change.kind is PeerChangeKind.ADD_LEARNER:
        return "every node has a replica of the control plane"
    if change.kind is PeerChangeKind.PROMOTE:
        return "the node has caught up, and the control plane needs its vote"
    if not members.is_in_cluster(change.store_id):
        return "the node leaves the cluster, or its disk was rolled back"
    if members.is_gone(change.store_id, gone_ms):
        return "the node has been silent for schedule.store_gone_s"
    return "other voters are spread better over the failure domains"


def spread_voters(members: GroupZeroMembers, *, voters_max: int, gone_ms: int) -> list[StoreId]:
    """The stores that should vote, by their labels. Empty without labels, or if too few stores can vote.

    The number of voters is odd. It is chosen to survive as many failures of the widest domain (usually zones) as
    possible; among equally good numbers, the highest wins. For example, with four stores in one zone and one store in
    each of two other zones, three voters survive the loss of a zone, and five do not.

    Among equally good stores, this leader and the other voters are taken first. A voter that has been silent for less
    than `gone_ms` remains a candidate, so a short loss of a zone changes nothing.
    """
    spread = Spread(members.labels, members.leader_zone)
    voters = members.voters
    if not spread:
        return []
    staying = [id_ for id_ in voters if members.states.get(id_) is StoreState.UP and not members.is_gone(id_, gone_ms)]
    learners = [peer for peer in members.region.peers if peer.role is PeerRole.LEARNER]
    candidates = sorted(staying, key=lambda id_: (id_ != members.own, not members.is_alive(id_), id_))
    candidates += sorted(peer.store_id for peer in learners if members.can_vote(peer))
    return _best_spread(spread, candidates, voters_max)


def control_voters_wanted(staying: Sequence[StoreId], spread: Spread, voters_max: int) -> int:
    """The number of voters that the rules reach when all `staying` stores are alive and have caught up."""
    spread_count = len(_best_spread(spread, staying, voters_max)) if spread else 0
    return spread_count or max(1, _odd(min(len(staying), voters_max)))


def _best_spread(spread: Spread, candidates: Sequence[StoreId], voters_max: int) -> list[StoreId]:
    best = spread.choose((), candidates, voters_max)
    levels = spread.domains().values()

    def rank(count: int) -> tuple[list[int], int]:
        chosen = frozenset(best[:count])
        return [losses_survived(chosen, chosen, domains) for domains in levels], count

    return best[: max(range(SPREAD_VOTERS_MIN, len(best) + 1, 2), key=rank, default=0)]


def surplus_voters(members: GroupZeroMembers, wanted: Sequence[StoreId]) -> frozenset[StoreId]:
    """The voters that can lose their votes now, because all `wanted` stores vote and are alive."""
    is_complete = wanted and all(id_ in members.voters and members.is_alive(id_) for id_ in wanted)
    return members.voters.difference(wanted) if is_complete else frozenset()


def successor(members: GroupZeroMembers, degraded: Container[StoreId] = ()) -> StoreId | None:
    """The store that takes the leadership of group 0 from this store, because this store is leaving; None if there is
    none.

    A leader that is LEAVING transfers only to a store that stays. Otherwise two leaving stores would transfer the
    leadership back and forth. It also avoids a `degraded` store, which would give the leadership away again because of
    its disk or network. A leader that is OFFLINE must lose its vote, which needs another leader. So it may transfer to
    leaving and degraded stores too.
    """
    own = members.states.get(members.own)
    if own in (StoreState.UP, None):
        return None
    others = [
        peer
        for peer in members.region.peers
        if peer.role is PeerRole.VOTER and peer.store_id != members.own and members.is_alive(peer.store_id)
    ]
    staying = [peer for peer in others if members.states.get(peer.store_id) is StoreState.UP]
    candidates = [peer for peer in staying if peer.store_id not in degraded]
    if own is not StoreState.LEAVING:
        leaving = [peer for peer in others if members.states.get(peer.store_id) is StoreState.LEAVING]
        candidates = candidates or staying or leaving
    best = max(candidates, key=lambda peer: (members.matches.get(peer.id, 0), -peer.id), default=None)
    return None if best is None else best.store_id


def _odd(number: int) -> int:
    """The highest odd number up to this one."""
    return number - (number + 1) % 2


def _change(kind: PeerChangeKind, store_id: StoreId) -> PeerChange:
    return PeerChange(kind, store_id, PeerId(store_id))
