"""A membership change completes although a store crashes at any of its fault sites."""

from collections.abc import Iterator

import pytest

from nokv.runtime.fault_sites import SITES, arm
from tests.server.workers.region_changes.crashes import CrashAtSite
from tests.server.workers.region_changes.members import (
    ADD,
    PROMOTE,
    REMOVE,
    VOTER,
    MemberCluster,
    PeerChangeKind,
    fill,
    has_only_tombstone,
    member_cluster,
    roles,
)
from tests.server.workers.regions import data_on

MEMBER_SITES = [name for name in SITES if name.startswith("members.")]
NEW = 4
"""The store that gets the new replica."""


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    yield
    arm(None)


def repeat_change(cluster: MemberCluster, *changes: tuple[PeerChangeKind, int]) -> None:
    """Repeat the request until the change is complete. A crash may lose the reply."""
    for _ in range(40):
        token = cluster.request_change(cluster.leader(), *changes)
        for _ in range(60):
            cluster.run(50)
            if token in cluster.answers:
                break
        else:
            continue
        if not cluster.answers[token][0].refused and not cluster.newest_region().joint:
            return
    raise AssertionError("the members were not changed")


def replace(cluster: MemberCluster, old: int) -> None:
    """Replace the replica on store `old` by a new replica on store 4."""
    repeat_change(cluster, (ADD, NEW))
    repeat_change(cluster, (PROMOTE, NEW), (REMOVE, old))


def check(cluster: MemberCluster, old: int) -> None:
    """Check that three equal replicas have all data, and that store `old` has only a tombstone of the region."""
    stays = [store for store in (1, 2, 3, NEW) if store != old]
    assert roles(cluster) == dict.fromkeys(stays, VOTER)
    cluster.until(lambda: has_only_tombstone(cluster, old), within_ms=30_000)
    cluster.write(b"after", b"v")
    assert (cluster.read(b"k0007"), cluster.read(b"after")) == (b"v7" * 20, b"v")
    cluster.until(lambda: all(cluster.has_caught_up(store) for store in stays), within_ms=30_000)
    first, second, third = (data_on(cluster, store) for store in stays)
    assert first == second == third


@pytest.mark.slow
@pytest.mark.sample(3)
@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
@pytest.mark.parametrize("who", ["leader", "follower", "all", "leader twice"])
@pytest.mark.parametrize("name", MEMBER_SITES)
def test_a_replacement_completes_despite_a_crash_at_each_step(name: str, who: str, power: bool) -> None:
    """Stores that keep their replica crash. The removed replica may end before it applies the last step."""
    cluster = member_cluster()
    fill(cluster, 20)
    leader = cluster.leader()
    old = leader % 3 + 1
    follower = 1 + 2 + 3 - leader - old
    stores = {
        "leader": (leader,),
        "follower": (follower,),
        "all": (leader, follower, NEW),
        "leader twice": (leader, leader),
    }[who]
    crashes = CrashAtSite(cluster, name, stores, power=power)
    replace(cluster, old)
    cluster.until(lambda: sorted(crashes.crashed) == sorted(stores))
    check(cluster, old)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["members.change", "members.changed"])
def test_a_replacement_completes_despite_a_crash_when_the_joint_configuration_begins(name: str) -> None:
    cluster = member_cluster()
    fill(cluster, 20)
    old = cluster.leader() % 3 + 1
    repeat_change(cluster, (ADD, NEW))
    cluster.until(lambda: cluster.has_caught_up(NEW), within_ms=20_000)
    for store in cluster.stores:
        cluster.checkpoint(store)
    crashes = CrashAtSite(cluster, name, (1, 2, 3, NEW))
    repeat_change(cluster, (PROMOTE, NEW), (REMOVE, old))
    assert sorted(crashes.crashed) == [1, 2, 3, NEW]
    check(cluster, old)


@pytest.mark.parametrize("power", [False, True], ids=["kill", "power"])
def test_a_replacement_completes_despite_two_crashes_of_the_new_replicas_store(power: bool) -> None:
    cluster = member_cluster()
    fill(cluster, 20)
    old = cluster.leader() % 3 + 1
    crashes = CrashAtSite(cluster, "arrival.made", (NEW, NEW), power=power)
    replace(cluster, old)
    assert crashes.crashed == [NEW, NEW]
    check(cluster, old)
