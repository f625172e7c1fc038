"""A merge completes or is rolled back although a store crashes at any of its fault sites."""

from collections.abc import Iterator

import pytest

from nokv.proto.ids import StoreId
from nokv.runtime.fault_sites import SITES, arm
from tests.server.workers.cluster import Cluster
from tests.server.workers.region_changes.crashes import CrashAtSite
from tests.server.workers.regions import (
    cut_off_after_check,
    data_on,
    freeze_source,
    get,
    hold_merge_entries,
    is_frozen,
    merged_region,
    put,
    region_at_leader,
    release_merge_entries,
    replicas_agree,
    replicas_on,
    request_merge,
    request_split,
    two_regions,
)

MERGE_SITES = tuple(name for name in SITES if name.startswith("merge."))


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    yield
    arm(None)


def check_one_region(cluster: Cluster) -> None:
    cluster.until(lambda: replicas_agree(cluster) and len(replicas_on(cluster, 1)) == 1, within_ms=30_000)
    assert data_on(cluster, 1) == data_on(cluster, 2) == data_on(cluster, 3)
    for key in (b"a", b"z"):
        assert get(cluster, key) == b"old"
        put(cluster, key, b"new")
        assert get(cluster, key) == b"new"


@pytest.mark.slow
@pytest.mark.sample(4)
@pytest.mark.parametrize("who", ["leader", "follower", "all"])
@pytest.mark.parametrize("name", [name for name in MERGE_SITES if name not in ("merge.rollback", "merge.supplied")])
def test_a_merge_completes_despite_a_crash_at_each_step(name: str, who: str) -> None:
    cluster = two_regions()
    put(cluster, b"a", b"old")
    put(cluster, b"z", b"old")
    leader = cluster.leader(1)
    stores = {"leader": (leader,), "follower": (leader % 3 + 1,), "all": (1, 2, 3)}[who]
    crashes = CrashAtSite(cluster, name, stores)
    request_merge(cluster, 1, 2)
    for _ in range(40):
        cluster.run(100)
        for store_id in (1, 2, 3):
            crashes.checkpoint(store_id)
        if sorted(crashes.crashed) == sorted(stores):
            break
        if len(replicas_on(cluster, leader)) == 2 and not any(is_frozen(cluster, one) for one in (1, 2, 3)):
            request_merge(cluster, 1, 2, store_id=cluster.leader(1))
    assert sorted(crashes.crashed) == sorted(stores)
    repeat_merge(cluster)
    check_one_region(cluster)


def repeat_merge(cluster: Cluster) -> None:
    """Repeat the merge request if a crash has lost it."""
    for _ in range(20):
        cluster.run(500)
        if all(len(replicas_on(cluster, store_id)) == 1 for store_id in (1, 2, 3)):
            return
        if len(replicas_on(cluster, cluster.leader(2))) == 2 and not any(is_frozen(cluster, one) for one in (1, 2, 3)):
            request_merge(cluster, 1, 2)


@pytest.mark.pure_python
def test_a_rollback_completes_despite_crashes_of_all_stores() -> None:
    cluster = two_regions()
    put(cluster, b"a", b"old")
    put(cluster, b"z", b"old")
    crashes = CrashAtSite(cluster, "merge.rollback", (1, 2, 3))
    freeze_source(cluster, 1, 2)
    split = request_split(cluster, cluster.leader(2), b"t", region=region_at_leader(cluster, 2))
    assert not cluster.answer(split).refused
    cluster.until(lambda: sorted(crashes.crashed) == [1, 2, 3], within_ms=30_000)
    cluster.until(
        lambda: replicas_agree(cluster) and not any(is_frozen(cluster, one) for one in (1, 2, 3)), within_ms=30_000
    )
    assert len(replicas_on(cluster, 1)) == 3
    put(cluster, b"a", b"new")
    assert get(cluster, b"a") == b"new"


@pytest.mark.pure_python
def test_a_merge_completes_despite_a_crash_while_a_replica_gets_missing_entries() -> None:
    cluster = two_regions()
    put(cluster, b"a", b"old")
    put(cluster, b"z", b"old")
    leader = cluster.leader(1)
    away = next(store_id for store_id in (1, 2, 3) if store_id not in (leader, cluster.leader(2)))
    hold_merge_entries(cluster, 2)
    token = request_merge(cluster, 1, 2)
    cut_off_after_check(cluster, 1, away)
    release_merge_entries(cluster, 2)
    merged_region(cluster.answer(token))
    for store_id in (1, 2, 3):
        if store_id != away:
            cluster.checkpoint(store_id)
    crashes = CrashAtSite(cluster, "merge.supplied", (away,))
    cluster.heal()
    cluster.until(lambda: crashes.crashed == [away], within_ms=30_000)
    assert cluster.stores[StoreId(away)].core is not None
    check_one_region(cluster)
