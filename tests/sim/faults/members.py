"""Membership changes of a region, as an administrator requests them. Each occurrence of the fault is one change."""

from random import Random
from typing import TYPE_CHECKING

from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import GROUP_ZERO, StoreId
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.region_changes import ChangePeersRequest, PeerChange, PeerChangeKind
from nokv.workers.replica.replica import Replica
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.environment.process import LoopProcess
from tests.sim.faults.aim import between, cut_all, leading
from tests.sim.faults.kinds import Undo, fault

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

_ADD, _PROMOTE, _REMOVE = PeerChangeKind.ADD_LEARNER, PeerChangeKind.PROMOTE, PeerChangeKind.REMOVE


@fault("members")
def change_members(cluster: Cluster, rng: Random) -> None:
    """A replica is added, promoted, replaced or removed, whatever state its store and the region's leader are in."""
    found = [(store_id, replica) for store_id, replica in leading(cluster) if replica.region_id != GROUP_ZERO]
    if found:
        store_id, replica = rng.choice(found)
        _ask(cluster, store_id, replica, _some_step(replica.region, cluster.stores(), rng))


@fault("members", shortest_ms=1500, longest_ms=4000)
def joint_cut(cluster: Cluster, rng: Random) -> Undo | None:
    """A region enters a joint configuration. When a region enters a joint configuration, its leader is cut off together
    with the new replica and some clients.

    The other voters do not know the joint configuration yet, and may elect another leader according to the old one.
    """
    found = []
    for store_id, replica in leading(cluster):
        new = [one.store_id for one in replica.region.peers if one.role is PeerRole.LEARNER]
        old = [one.store_id for one in replica.region.peers if one.role is PeerRole.VOTER and one.store_id != store_id]
        if replica.region_id != GROUP_ZERO and new and len(old) > 1:
            found.append((store_id, replica, new[0], old))
    if not found:
        change_members(cluster, rng)  # The change may add a new store.
        return None
    store_id, replica, new_id, old = rng.choice(found)
    clients = [place for place in cluster.places() if place >= FIRST_CLIENT and rng.random() < 0.5]
    _ask(cluster, store_id, replica, (PeerChange(_PROMOTE, new_id), PeerChange(_REMOVE, rng.choice(old))))
    mends: list[Undo] = []

    def cut(_process: LoopProcess) -> None:
        inside = [store_id, int(new_id), *clients]
        outside = [place for place in cluster.places() if place not in inside]
        mends.append(cut_all(cluster, rng, between(inside, outside)))

    cluster.sites.arm(store_id, "members.counted", 1, cut)

    def repair() -> None:
        cluster.sites.disarm(store_id, cut)
        for one in mends:
            one()

    return repair


def _ask(cluster: Cluster, store_id: int, replica: Replica, changes: tuple[PeerChange, ...]) -> None:
    """Request a membership change from a region's leader, if there is a leader."""
    if not changes:
        return
    wanted = ", ".join(f"{change.kind.name} n{change.store_id}" for change in changes)
    cluster.trace.event(f"members of r{replica.region_id}: {wanted}")
    body = encode_body(ChangePeersRequest(replica.region.epoch, changes))
    cluster.tell(store_id, encode(Kind.CHANGE_PEERS, 3, replica.region_id, body, deadline_ms=4000))


def _some_step(region: Region, stores: list[int], rng: Random) -> tuple[PeerChange, ...]:
    """A possible next change: to replace a replica, to add one or to remove one. At least three voters remain.

    One store of a cluster may be lost for good, and the region must survive the loss.
    """
    voters = [int(peer.store_id) for peer in region.peers if peer.role is PeerRole.VOTER]
    learners = [int(peer.store_id) for peer in region.peers if peer.role is PeerRole.LEARNER]
    others = [store for store in stores if region.peer_on(StoreId(store)) is None]
    if learners:
        new = rng.choice(learners)
        if len(voters) > 2 and rng.random() < 0.6:
            return PeerChange(_PROMOTE, StoreId(new)), PeerChange(_REMOVE, StoreId(rng.choice(voters)))
        return (PeerChange(_PROMOTE if rng.random() < 0.8 else _REMOVE, StoreId(new)),)
    if others and (len(voters) < 3 or rng.random() < 0.6):
        return (PeerChange(_ADD, StoreId(rng.choice(others))),)
    return (PeerChange(_REMOVE, StoreId(rng.choice(voters))),) if len(voters) > 3 else ()
