"""Crashes between the persistent steps of splits, merges and snapshots: the restarted process completes them.

For every fault site that normal operation reaches, a real process kills itself there once (NOKV_FAULT_SITE). Changes of
members are in test_member_sites.py, and moves between workers in test_move_sites.py.
"""

from collections.abc import Iterator
from contextlib import suppress

import pytest

import nokv
from nokv.proto.ids import StoreId
from nokv.region.route_table import tiling_fault
from nokv.runtime.fault_sites import SITES
from nokv.testing.cluster import LocalCluster
from nokv.testing.faults import deaths_at, start_doomed
from nokv.testing.lost_writes.audit import compare_replicas
from tests.processes.waiting import FREQUENT_CHECKPOINTS, region_at, retry, wait_until

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(240), pytest.mark.xdist_group("fault_sites")]

CHECKPOINT_SITES = [name for name in SITES if name.startswith("checkpoint.")]
SPLIT_SITES = [name for name in SITES if name.startswith("split.")]
SNAPSHOT_SITES = [name for name in SITES if name.startswith(("snapshot.", "log.snapshot"))]
MERGE_SITES = ["merge.prepare", "merge.frozen", "merge.commit", "merge.absorbed", "merge.log"]
"""The other sites need a lagging replica or a failed merge: see
tests/server/workers/region_changes/test_merge_crashes.py."""
KEYS = 40
"""More than the logs are kept for with the settings below."""
VALUE = b"v" * 2000
LAGS = {
    **FREQUENT_CHECKPOINTS,
    "raft.log_retain_entries": 8,
    "raft.log_lag_entries_max": 8,
}


@pytest.fixture(scope="module")
def single() -> Iterator[LocalCluster]:
    """One node with one region."""
    with LocalCluster(nodes=1, workers=1, regions=1, settings=FREQUENT_CHECKPOINTS) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Three nodes that send a snapshot to a replica that is only a few entries behind."""
    with LocalCluster(nodes=3, workers=1, regions=1, settings=LAGS) as cluster:
        yield cluster


@pytest.mark.parametrize("site", [*SPLIT_SITES, *CHECKPOINT_SITES])
def test_a_split_survives_a_crash_at_each_fault_site(site: str, single: LocalCluster) -> None:
    """All data are there, the region is split once, and both parts accept writes."""
    node, cut = single.nodes[0], site.encode()
    with nokv.Client(single.url, timeout=20) as db:
        for number in range(KEYS):
            retry(lambda number=number: db.put(b"%s%d" % (cut, number), VALUE))  # type: ignore[misc]
        before = len(single.routes())
        node.kill()
        told = start_doomed(node, site)
        retry(lambda: db.cluster.split(cut))
        wait_until(lambda: deaths_at(node, site) > told, f"a crash at {site}")
        wait_until(lambda: len(single.routes()) == before + 1, "both parts in the directory")
        assert tiling_fault([route.region for route in single.routes()]) is None
        for number in range(KEYS):
            assert db.get(b"%s%d" % (cut, number)) == VALUE
        retry(lambda: db.put(b"!" + cut, b"left"))
        retry(lambda: db.put(cut, b"right"))
        assert (db.get(b"!" + cut), db.get(cut)) == (b"left", b"right")


@pytest.mark.parametrize("site", SNAPSHOT_SITES)
def test_receiving_a_snapshot_survives_a_crash_at_each_fault_site(site: str, cluster: LocalCluster) -> None:
    """The lagging replica then has the same data as the others."""
    node = cluster.nodes[2]
    node.kill()
    with nokv.Client(cluster.url, timeout=20) as db:
        for number in range(KEYS):
            retry(lambda number=number: db.put(b"%s%d" % (site.encode(), number), VALUE))  # type: ignore[misc]
        missed = cluster.status(cluster.nodes[0]).regions[0].last_index

        def is_truncated() -> bool:
            """Logs are truncated only at checkpoints, and a checkpoint needs a write."""
            retry(lambda: db.put(b"other", VALUE))
            return all(cluster.status(other).regions[0].first_index > missed for other in cluster.nodes[:2])

        wait_until(is_truncated, "the logs to lose the entries that the killed node lacks")
    told = start_doomed(node, site)
    wait_until(lambda: deaths_at(node, site) > told, f"a crash at {site}")
    cluster.wait_ready()
    addresses = {StoreId(one.store_id): one.address for one in cluster.nodes}
    views = compare_replicas(cluster.admin, addresses, cluster.routes())
    assert all(view.equal for view in views), [view.describe() for view in views if not view.equal]


@pytest.mark.parametrize("site", MERGE_SITES)
def test_a_merge_survives_a_crash_at_each_fault_site(site: str, single: LocalCluster) -> None:
    """One region has the keys of both, and accepts writes on both sides of the old boundary."""
    node, cut = single.nodes[0], site.encode()
    with nokv.Client(single.url, timeout=20) as db:
        retry(lambda: db.cluster.split(cut))
        wait_until(lambda: region_at(single, cut).start == cut, "both parts in the directory")
        for number in range(KEYS):
            retry(lambda number=number: db.put(b"%s%d" % (cut, number), VALUE))  # type: ignore[misc]
        source = region_at(single, cut).id
        target = region_at(single, cut[:-1]).id
        node.kill()
        told = start_doomed(node, site)

        def is_merged() -> bool:
            with suppress(nokv.NokvError):  # no reply, or the regions are already merged
                db.cluster.merge(source, target)
            return region_at(single, cut).id == target

        wait_until(is_merged, "one region")
        wait_until(lambda: deaths_at(node, site) > told, f"a crash at {site}")
        single.wait_ready()
        assert tiling_fault([route.region for route in single.routes()]) is None
        assert region_at(single, cut).id == target
        for number in range(KEYS):
            assert db.get(b"%s%d" % (cut, number)) == VALUE
        retry(lambda: db.put(cut[:-1], b"left"))
        retry(lambda: db.put(cut, b"right"))
        assert (db.get(cut[:-1]), db.get(cut)) == (b"left", b"right")
