"""Faults that attack leases. An old leader with a valid lease may answer reads by itself, so no other leader may be
elected during this time.

Leases are safe because voters wait until the lease has ended, and because leaders read the clock twice. A violation of
a lease is visible only in rare moments: a new leader has accepted writes, and an old leader with a lease answers a
client that does not know the new leader yet.
"""

from random import Random
from typing import TYPE_CHECKING, Final

from nokv.config import election_timeout_ms
from nokv.proto.ids import GROUP_ZERO, RegionId, StoreId
from nokv.workers.replica.replica import Replica
from tests.sim.environment.network import FIRST_CLIENT
from tests.sim.environment.process import LoopProcess
from tests.sim.faults.aim import between, cut_all, leading
from tests.sim.faults.kinds import Undo, fault
from tests.sim.options import MS

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

LOOK_US: Final = 50 * MS
SUCCESSOR_CHECK_US: Final = MS // 5
"""Time between two checks for a new leader. The time between two checks is much shorter than the time that the first
entry of a new leader needs to become durable on other stores."""
SUCCESSION_US_MAX: Final = 500 * MS
BACK_WITHIN_TICKS: Final = 2
"""Time after which a killed process serves again."""
STALL_US_MAX: Final = 5000 * MS
"""Maximum duration of a stall. A stall cannot be ended early, not even when all faults end."""


@fault("lease", shortest_ms=3000, longest_ms=6000)
def stall_cut(cluster: Cluster, rng: Random) -> Undo | None:
    """A leader's process is suspended after it has read the clock, and does not learn of the next leader.

    Some clients still reach the suspended process. Clients of a suspended process are killed while they wait, because
    only late requests could get an outdated answer.
    """
    found = _leader(cluster, rng)
    if found is None:
        return None
    store_id, replica = found
    process = _serving(cluster, store_id, replica.region_id)
    assert process is not None
    stall_us = min(STALL_US_MAX, int(rng.uniform(1.5, 5.0) * _election_us(cluster)))
    stalls = [stall_us]
    process.clock_stall_us = lambda: stalls.pop() if stalls else 0
    seats = [seat for seat in range(cluster.options.clients) if rng.random() < 0.5]
    for seat in seats:
        cluster.loop.after(int(stall_us * rng.uniform(0.6, 0.95)), _kill_client, cluster, seat)
    inside = [store_id, *(FIRST_CLIENT + seat for seat in seats)]
    return cut_all(cluster, rng, between(inside, [place for place in cluster.places() if place not in inside]))


def _kill_client(cluster: Cluster, seat: int) -> None:
    if cluster.breaking:
        cluster.kill_client(seat)


@fault("lease", shortest_ms=2000, longest_ms=4000)
def promise_forgotten(cluster: Cluster, rng: Random) -> Undo | None:
    """A leader has its lease from only one follower. The follower that has granted the lease is killed, and restarts
    when the other follower begins an election.

    The fault affects the leader of group 0. This leader always needs its lease and writes little, so the logs of the
    followers have the same length.
    """
    found = _leader(cluster, rng, of_group_zero=True)
    others = [int(one.store_id) for one in found[1].region.peers if one.store_id != found[0]] if found else []
    if found is None or len(others) < 2:
        return None
    (store_id, replica), (rival, friend) = found, rng.sample(others, 2)
    mends = [cut_all(cluster, rng, between([store_id], [rival]))]

    def look() -> None:
        process = _serving(cluster, rival, replica.region_id)
        if not mends or process is None:
            return
        raft = process.core.host.replicas[replica.region_id].node._raft
        if raft.election_timeout - raft.election_elapsed > BACK_WITHIN_TICKS:
            cluster.loop.after(LOOK_US, look)
            return
        mends.append(cut_all(cluster, rng, between([store_id], [friend])))
        killed = _serving(cluster, friend, replica.region_id)
        if killed is not None:
            cluster.nodes[friend].kill_child(killed.name)

    def repair() -> None:
        while mends:
            mends.pop()()

    cluster.loop.after(LOOK_US, look)
    return repair


@fault("lease", shortest_ms=1000, longest_ms=2000)
def heir_stalled(cluster: Cluster, rng: Random) -> Undo | None:
    """A leader transfers its leadership, and all disks stall as soon as the new leader is elected. So the new leader
    can commit no entry of its own term, and does not know the last entries that the old leader has acknowledged."""
    found = _leader(cluster, rng)
    successors = [int(one.store_id) for one in found[1].region.peers if one.store_id != found[0]] if found else []
    if found is None or not successors:
        return None
    (store_id, replica), successor = found, rng.choice(successors)
    until_us = cluster.loop.now_us + SUCCESSION_US_MAX
    stall_us = int(rng.uniform(200, 1000)) * MS
    replica.transfer_leader(StoreId(successor))
    cluster.trace.event(f"r{replica.region_id} goes from store {store_id} to {successor}, whose disk will stall")

    def look() -> None:
        process = _serving(cluster, successor, replica.region_id)
        if process is None or cluster.loop.now_us > until_us:
            return
        if not process.core.host.replicas[replica.region_id].leads:
            cluster.loop.after(SUCCESSOR_CHECK_US, look)
            return
        for store in cluster.stores():
            cluster.nodes[store].pace.stalled_until_us = cluster.loop.now_us + stall_us

    def repair() -> None:
        for store in cluster.stores():
            cluster.nodes[store].pace.stalled_until_us = 0

    cluster.loop.after(SUCCESSOR_CHECK_US, look)
    return repair


def _serving(cluster: Cluster, store_id: int, region_id: RegionId) -> LoopProcess | None:
    """The process of a store that hosts a replica of the region."""
    return next((one for one in cluster.nodes[store_id].processes() if region_id in one.core.host.replicas), None)


def _leader(cluster: Cluster, rng: Random, *, of_group_zero: bool = False) -> tuple[int, Replica] | None:
    """The leader of some region, or of group 0, and its store.

    Returns None while any link is cut, because then perhaps no other store can be elected.
    """
    if not cluster.net.whole:
        return None
    found = [one for one in leading(cluster) if (one[1].region_id == GROUP_ZERO) is of_group_zero]
    return rng.choice(found) if found else None


def _election_us(cluster: Cluster) -> int:
    return election_timeout_ms(cluster.options.config.raft) * MS
