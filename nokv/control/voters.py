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
5. A voter that has been silent for `gone_ms` loses its vote, if the other voters then need a smaller majority.
  There is no other reason to reduce the number: a cluster that was founded by two stores keeps both voters.

The functions are pure. A step changes one vote, so no joint configuration is needed. The peer id of a store is its
store id. The leader does not demote itself, but transfers the leadership first.
"""

from collections.abc import Container, Iterator, Mapping
from typing import Final

from msgspec import Struct

from nokv.proto.ids import PeerId, StoreId
from nokv.proto.region import Peer, PeerRole, Region
from nokv.proto.region_changes import PeerChange, PeerChangeKind
from nokv.proto.stores import StoreState

CAUGHT_UP_ENTRIES: Final = 64
"""Maximum number of entries that a learner may lack when it becomes a voter. A busy control plane writes this many
entries in about a second."""

SILENT_MS: Final = 4000
"""Time without a heartbeat after which a store is not considered alive. It equals four heartbeat intervals."""


class GroupZeroMembers(Struct, frozen=True):
    """The leader's information about the members of group 0.

    `silent_ms`: time since a store's last heartbeat, or since this process began to listen. `matches`: the last log
    index that each replica has stored. `last_index`: the last log index of the leader.
    """

    own: StoreId
    region: Region
    states: Mapping[StoreId, StoreState]
    silent_ms: Mapping[StoreId, int]
    matches: Mapping[PeerId, int]
    last_index: int

    def is_alive(self, store_id: StoreId) -> bool:
        """Whether a store has sent a heartbeat lately."""
        return store_id == self.own or 0 <= self.silent_ms.get(store_id, -1) < SILENT_MS

    def can_vote(self, peer: Peer) -> bool:
        """Whether a learner can become a voter now."""
        up = self.states.get(peer.store_id) is StoreState.UP and self.is_alive(peer.store_id)
        match = self.matches.get(peer.id, 0)
        return up and match > 0 and self.last_index - match <= CAUGHT_UP_ENTRIES


def next_steps(members: GroupZeroMembers, *, voters_max: int, gone_ms: int) -> Iterator[PeerChange]:
    """The possible changes, the most urgent first. At most one change is made before the possible changes are computed
    again.

    REQUIRES: the region is not joint.
    """
    peers = members.region.peers
    voters = [peer for peer in peers if peer.role is PeerRole.VOTER]
    ready = [peer for peer in peers if peer.role is PeerRole.LEARNER and members.can_vote(peer)]
    gone = [peer for peer in voters if members.silent_ms.get(peer.store_id, 0) >= max(gone_ms, SILENT_MS)]
    gone = [peer for peer in gone if peer.store_id != members.own]
    staying = [peer for peer in voters if members.states.get(peer.store_id) in (StoreState.UP, StoreState.LEAVING)]
    living = sum(peer not in gone for peer in staying)
    nobody_stays = not any(members.states.get(peer.store_id) is StoreState.UP for peer in voters)
    if ready and (living < _odd(min(living + len(ready), voters_max)) or nobody_stays):
        yield _change(PeerChangeKind.PROMOTE, ready[0].store_id)
    for peer in peers:
        state = members.states.get(peer.store_id, StoreState.TOMBSTONE)
        if state in (StoreState.UP, StoreState.LEAVING) or peer.store_id == members.own:
            continue
        if peer.role is PeerRole.VOTER and len(voters) > 1:
            yield _change(PeerChangeKind.DEMOTE, peer.store_id)
        if peer.role is PeerRole.LEARNER and not members.is_alive(peer.store_id):
            yield _change(PeerChangeKind.REMOVE, peer.store_id)
    for store_id, state in sorted(members.states.items()):
        wanted = state in (StoreState.UP, StoreState.LEAVING) and members.is_alive(store_id)
        if wanted and members.region.peer_on(store_id) is None:
            yield PeerChange(PeerChangeKind.ADD_LEARNER, store_id, PeerId(store_id))
    if gone and (len(voters) - len(gone)) // 2 < len(voters) // 2:
        yield _change(PeerChangeKind.DEMOTE, gone[0].store_id)


def successor(members: GroupZeroMembers, degraded: Container[StoreId] = ()) -> StoreId | None:
    """The store that takes the leadership of group 0 from this store, because this store is leaving; None if there is
    none.

    A leader that is LEAVING transfers only to a store that stays, or two leaving stores would transfer it back and
    forth. The same holds for a `degraded` store, which gives leaderships away because of its disk or network. A leader
    that is OFFLINE must lose its vote, which needs another leader, so it may transfer to these stores too.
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
