"""The view of the cluster: every store has a row, sums count nothing twice, and the health equals that
of the command."""

import msgspec
import pytest

from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.placement.scheduling import UNKNOWN_BYTES, RegionLoad
from nokv.proto.stats import Histogram, NodeSummary, RegionTraffic, WorkerSummary
from nokv.proto.vitals import SILENT_MS
from nokv.status.cluster_state import PeerNode
from nokv.status.history import Series
from nokv.status.view import (
    ClusterView,
    nodes_document,
    regions_document,
    status_document,
    txns_document,
    view_of,
    workers_document,
)
from tests.server.status.node_maker import WALL_MS, cluster_state


def summary(reads: int, *, region: int = 1, **more: object) -> NodeSummary:
    worker = WorkerSummary(WorkerId(0), "up", 100, reads_per_s=float(reads), writes_per_s=1.0)
    traffic = (RegionTraffic(RegionId(region), WorkerId(0), reads, 1, 10, 0),)
    return NodeSummary(WALL_MS, (worker,), reads=Histogram(reads * 100, (0,) * 20 + (reads,)), traffic=traffic, **more)


def cluster(*, silent_ms: int = 0, leaders: dict[int, int] | None = None) -> ClusterView:
    """The view of store 1. Store 2 has just sent a heartbeat, store 3 `silent_ms` ago."""
    now_ms = 10_000
    drawn = cluster_state(
        now_ms,
        leaders=leaders,
        heard={2: now_ms, 3: now_ms - silent_ms},
        summaries={
            2: summary(20, region=2, txns={"committed": 5}, locks=2, oldest_lock_ms=WALL_MS - 4000),
            3: summary(30, region=2, txns={"committed": 7}),
        },
    )
    return view_of(drawn, summary(10, txns={"committed": 1, "conflict": 3}, locks=1), now_ms)


def test_the_status_of_a_healthy_cluster_has_its_sums() -> None:
    document = status_document(cluster())
    assert (document["state"], document["nodes_up"], document["nodes"]) == ("HEALTHY", 3, 3)
    assert (document["reads_per_s"], document["writes_per_s"]) == (60.0, 3.0)
    assert document["sentence"] == "3 nodes up, 2 regions, all with a leader"


def test_a_silent_node_and_its_workers_are_down_and_its_regions_have_no_leader() -> None:
    """The regions of a silent node have no leader, although the healthy nodes still report the old one."""
    view = cluster(silent_ms=SILENT_MS, leaders={1: 1, 2: 3})
    document = status_document(view)
    assert (document["state"], document["nodes_up"], document["regions_without_leader"]) == ("DEGRADED", 2, 1)
    rows = {row["store_id"]: row for row in nodes_document(view)["nodes"]}
    assert (rows[3]["state"], rows[3]["note"], rows[3]["reads_per_s"]) == ("DOWN", "silent for 2 s", 0.0)
    workers = workers_document(view)["workers"]
    assert [(row["store_id"], row["state"]) for row in workers] == [(1, "up"), (2, "up"), (3, "down")]
    regions = regions_document(view)["regions"]
    assert [row["leader_store"] for row in regions] == [1, 0]
    assert [row["replicas_up"] for row in regions] == [2, 2]
    assert all(row["quorum"] for row in regions)
    assert document["reads_per_s"] == 30.0, "the last rates of a dead node do not count"


def test_a_store_without_any_heartbeat_has_a_row() -> None:
    view = view_of(cluster_state(1000), summary(1), 1000, closed={StoreId(2)})
    rows = nodes_document(view)["nodes"]
    assert [(row["store_id"], row["state"]) for row in rows] == [(1, "up"), (2, "DOWN"), (3, "unknown")]
    assert rows[1]["note"] == "no heartbeat so far"
    assert all(not row["quorum"] for row in regions_document(view)["regions"])


@pytest.mark.parametrize(
    ("heard", "closed", "states", "advice"),
    [
        ({2: 1000, 3: 1000}, (), ["unknown", "unknown"], ""),
        ({}, (), ["unknown", "unknown"], ""),
        ({2: 1000, 3: 1000}, (2,), ["DOWN", "unknown"], ""),
        ({2: 1000, 3: 1000}, (2, 3), ["DOWN", "DOWN"], "recover"),
        ({2: 7000, 3: 8000}, (), ["unknown", "up"], ""),
        ({2: 1000, 3: 10_000}, (), ["DOWN", "up"], ""),
        ({2: 1000, 3: 10_000}, (2,), ["DOWN", "up"], "decommission"),
    ],
    ids=["cut off", "restarted", "one has ended", "both have ended", "heartbeats expire", "one link", "one of three"],
)
def test_silence_alone_leads_to_no_drastic_advice(
    heard: dict[int, int], closed: tuple[StoreId, ...], states: list[str], advice: str
) -> None:
    health = view_of(cluster_state(10_000, heard=heard), summary(1), 10_000, closed=closed).health

    remedies = " ".join(problem.remedy for problem in health.problems)
    assert [row.state for row in health.nodes[1:]] == states
    assert "".join(word for word in ("recover", "decommission") if word in remedies) == advice
    assert health.sentence.startswith("this node is cut off") == ("unknown" in states and "up" not in states)
    assert health.requests_fail or "up" in states


@pytest.mark.parametrize(
    ("client", "http", "page"),
    [
        ("10.0.0.2:6658", "127.0.0.1:6660", ""),
        ("10.0.0.2:6658", "", ""),
        ("10.0.0.2:6658", "0.0.0.0:6660", "10.0.0.2:6660"),
        ("10.0.0.2:6658", "10.1.0.2:80", "10.1.0.2:80"),
        ("127.0.0.1:6668", "127.0.0.1:6670", "127.0.0.1:6670"),
    ],
)
def test_a_page_on_the_loopback_of_another_machine_has_no_link(client: str, http: str, page: str) -> None:
    state = cluster_state(1000, heard={2: 1000}, summaries={2: summary(1, http_addr=http)})
    stores = (state.stores[0], msgspec.structs.replace(state.stores[1], client_addr=client))

    view = view_of(msgspec.structs.replace(state, stores=stores), summary(1), 1000)

    assert nodes_document(view)["nodes"][1]["page_addr"] == page


def test_with_a_dead_worker_the_cluster_is_degraded() -> None:
    drawn = cluster_state(1000, heard={2: 1000, 3: 1000}, states=("up", "stalled"))
    document = status_document(view_of(drawn, summary(1), 1000))
    assert document["state"] == "DEGRADED"
    assert "node 1 without all of its processes" in str(document["sentence"])


def test_transactions_are_added_up_and_the_oldest_lock_is_shown() -> None:
    document = txns_document(cluster())
    assert document["outcomes"] == {"committed": 13, "conflict": 3, "rolled_back": 0, "unknown": 0}
    assert (document["locks"], document["oldest_lock_age_ms"], document["gc_lag_ms"]) == (3, 4000, None)


def test_the_old_transactions_of_a_returned_node_do_not_count_as_new() -> None:
    series = Series()
    for second, silent_ms in enumerate((0, 3000, 0, 0)):
        view = msgspec.structs.replace(cluster(silent_ms=silent_ms), wall_ms=WALL_MS + 1000 * second)
        assert series.add(view).committed_per_s == 0


def test_the_worker_of_a_region_is_unknown_until_its_store_reports_a_load() -> None:
    now_ms = 10_000
    drawn = cluster_state(now_ms, leaders={1: 1, 2: 2}, heard={2: now_ms, 3: now_ms})
    rows = {row["region_id"]: row for row in regions_document(view_of(drawn, summary(0, region=9), now_ms))["regions"]}
    assert [rows[1]["worker_id"], rows[2]["worker_id"]] == [0, None]


def test_the_size_of_a_region_comes_from_its_leader() -> None:
    """External schedulers use the size and load of regions."""
    now_ms = 10_000
    own = (
        RegionLoad(RegionId(1), WorkerId(0), 12.4, leads=True, size_bytes=4096, keys=7),
        RegionLoad(RegionId(2), WorkerId(0), 3.0),
    )
    drawn = cluster_state(now_ms, heard={2: now_ms})
    leads = (RegionLoad(RegionId(2), WorkerId(0), 50.0, leads=True, size_bytes=UNKNOWN_BYTES),)
    status = msgspec.structs.replace(drawn.peers[StoreId(2)].heartbeat, loads=leads)
    drawn = msgspec.structs.replace(drawn, loads=own, peers={StoreId(2): PeerNode(status, now_ms, 0)})

    def seen(at_ms: int) -> list[tuple[object, ...]]:
        rows = regions_document(view_of(drawn, summary(1), at_ms))["regions"]
        return [(row["size_bytes"], row["keys"], row["cost_us_per_s"]) for row in rows]

    assert seen(now_ms) == [(4096, 7, 12), (None, None, 50)]
    assert seen(now_ms + SILENT_MS) == [(4096, 7, 12), (None, None, 0)], "the data of a dead node do not count"


def test_size_and_free_space_of_the_disk_are_shown() -> None:
    own = summary(1, disk_free_bytes=5, disk_total_bytes=9)
    rows = nodes_document(view_of(cluster_state(1000), own, 1000))["nodes"]
    assert [(row["disk_free_bytes"], row["disk_total_bytes"]) for row in rows] == [(5, 9), (0, 0), (0, 0)]


def test_keys_are_escaped() -> None:
    regions = regions_document(cluster())["regions"]
    assert [(row["start"], row["end"]) for row in regions] == [("", "01"), ("01", "")]
