"""States and rates of a node, computed from the status files of its processes."""

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, StoreId, WorkerId
from nokv.proto.stats import HotKey, RegionTraffic, RouterStats, WorkerStats
from nokv.proto.vitals import STATUS_STALE_MS
from nokv.status.metrics import render
from nokv.status.node_monitor import NodeMonitor, total_txns
from nokv.status.process_status import DialMetrics, LogMetrics, RaftMetrics, SnapshotMetrics, WorkerMetrics
from tests.server.status.node_maker import (
    cluster_state,
    healthy,
    op,
    router_status,
    supervisor_status,
    update,
    worker_status,
)


def test_every_worker_has_a_row_before_it_has_written_a_status() -> None:
    monitor = NodeMonitor(2)
    update(monitor, 1000)
    assert [(row.worker_id, row.state, row.pid) for row in monitor.summary(()).workers] == [
        (0, "down", 0),
        (1, "down", 0),
    ]


def test_a_running_process_without_a_status_is_starting() -> None:
    monitor = NodeMonitor(2)
    update(monitor, 1000, supervisor_status(1000))
    assert [row.state for row in monitor.summary(()).workers] == ["starting", "starting"]
    healthy(monitor, 2000)
    assert [row.state for row in monitor.summary(()).workers] == ["up", "up"]
    update(monitor, 2100, supervisor_status(2100, restarts=1, pids={"worker 1": 555}))
    row = monitor.worker(1)
    assert (row.state, row.pid, row.restarts) == ("starting", 555, 1)


def test_a_killed_process_is_down_as_soon_as_the_supervisor_reports_it() -> None:
    monitor = NodeMonitor(2)
    healthy(monitor, 1000)
    update(monitor, 1100, supervisor_status(1100, "worker 1", restarts=1))
    row = monitor.worker(1)
    assert (row.state, row.pid, row.restarts, row.note) == ("down", 0, 1, "ended with SIGKILL")
    assert monitor.worker(0).state == "up"
    assert monitor.state_of("router") == ("up", "")


def test_a_stopped_worker_is_stalled_and_the_kernel_knows_the_reason() -> None:
    monitor = NodeMonitor(2)
    healthy(monitor, 1000)
    late = 1000 + STATUS_STALE_MS
    update(monitor, late - 1, supervisor_status(late - 1))
    assert monitor.worker(0).state == "up"
    update(monitor, late, supervisor_status(late), kernel={100: "T"})
    row = monitor.worker(0)
    assert (row.state, row.pid, row.age_ms) == ("stalled", 100, STATUS_STALE_MS)
    assert row.note == "stopped by a signal for 2.0 s"
    assert monitor.silent_pids() == [10, 11, 100, 101]
    healthy(monitor, late + 100)
    assert monitor.worker(0).state == "up"


def test_a_worker_reports_that_its_disk_is_full() -> None:
    monitor = NodeMonitor(2)
    healthy(monitor, 1000)
    update(monitor, 1500, worker_status(0, 1500, stats=WorkerStats(state="disk_full")))
    assert monitor.worker(0).state == "disk_full"


def two_seconds(monitor: NodeMonitor) -> None:
    """In the second from 1000 to 2000, worker 0 serves 100 reads and 50 writes, and its loop is fully busy."""
    healthy(monitor, 1000)
    update(
        monitor,
        2000,
        worker_status(
            0,
            2000,
            ops=(op(Kind.KV_GET, 100, us=200), op(Kind.KV_ONE_PHASE, 50, us=5000)),
            stats=WorkerStats(state="up", reads=100, writes=50, map_bytes=100, map_used_bytes=40),
            busy_us=980_000,
            traffic=(RegionTraffic(1, 0, 100, 50, 4096, 2),),
            gathered=4,
        ),
        worker_status(1, 2000),
        router_status(2000, waiting=6, forwarded=150),
        supervisor_status(2000),
    )


def test_rates_are_computed_from_two_statuses() -> None:
    monitor = NodeMonitor(2)
    two_seconds(monitor)
    row = monitor.worker(0)
    assert (row.reads_per_s, row.writes_per_s, row.loop, row.cpu) == (100.0, 50.0, 0.98, 0.98)
    assert row.queue == 10, "six in the router and four in the worker"
    assert 4000 <= row.p99_us <= 6250
    assert row.note == "its loop is busy 98% of the time"
    summary = monitor.summary(())
    assert (summary.reads.count, summary.writes.count) == (100, 50)
    assert summary.traffic == (RegionTraffic(1, 0, 100, 50, 4096, 2),)
    assert summary.router_forwarded_per_s == 150.0


def test_a_stalled_worker_has_no_rates_but_keeps_its_gauges() -> None:
    monitor = NodeMonitor(2)
    two_seconds(monitor)
    update(monitor, 2000 + STATUS_STALE_MS, supervisor_status(2000 + STATUS_STALE_MS))
    row = monitor.worker(0)
    assert (row.reads_per_s, row.writes_per_s, row.loop, row.p99_us) == (0.0, 0.0, 0.0, 0.0)
    assert row.map_used_bytes == 40
    assert monitor.summary(()).traffic == ()


def test_after_a_restart_counters_are_not_compared_with_the_old_ones() -> None:
    monitor = NodeMonitor(2)
    two_seconds(monitor)
    again = supervisor_status(3000, restarts=1, pids={"worker 0": 777})
    fresh = worker_status(0, 3000, pid=777, stats=WorkerStats(state="up", reads=5))
    update(monitor, 3000, again, fresh)
    row = monitor.worker(0)
    assert (row.state, row.pid, row.reads_per_s) == ("up", 777, 0.0)


def test_transactions_are_counted_by_one_phase_replies_and_primaries() -> None:
    status = worker_status(
        0,
        1000,
        ops=(op(Kind.KV_ONE_PHASE, 10, refused={33: 2, 8: 1, 1: 5}), op(Kind.KV_COMMIT, 9, refused={8: 3})),
        txns={"committed": 4, "conflict": 1, "rolled_back": 6},
    )
    assert isinstance(status.metrics, WorkerMetrics)
    assert total_txns([status.metrics]) == {"committed": 14, "conflict": 3, "rolled_back": 6, "unknown": 4}


def test_with_too_many_regions_the_busiest_are_kept() -> None:
    monitor = NodeMonitor(1)
    update(monitor, 1000, supervisor_status(1000), worker_status(0, 1000))
    traffic = tuple(RegionTraffic(at, 0, at, 0, 0, 0) for at in range(1, 800))
    update(monitor, 2000, supervisor_status(2000), worker_status(0, 2000, traffic=traffic))
    kept = monitor.summary(()).traffic
    assert len(kept) == 512
    assert min(one.reads for one in kept) == 799 - 511


def test_log_lagging_followers_and_connections_appear_in_the_metrics() -> None:
    monitor = NodeMonitor(1)
    stats = WorkerStats(state="up", peer_messages_sent=70, peer_messages_dropped=3)
    log = LogMetrics(segments=5, segments_collected=9, lagging=1, lag_entries_max=12_000)
    dials = DialMetrics(9, 4, (StoreId(3),), 4_500)
    update(monitor, 5000, supervisor_status(5000), worker_status(0, 5000, stats=stats, log=log, dials=dials))
    families = text_string_to_metric_families(render(monitor, cluster_state(5000, heard={2: 4500, 3: 1000})).decode())
    samples = {(s.name, s.labels.get("outcome") or s.labels.get("store")): s.value for f in families for s in f.samples}
    assert samples["nokv_wal_segments", None] == 5
    assert samples["nokv_wal_segments_collected_total", None] == 9
    assert samples["nokv_raft_lagging_followers", None] == 1
    assert samples["nokv_raft_follower_lag_entries", None] == 12_000
    assert (samples["nokv_peer_dials_total", "begun"], samples["nokv_peer_dials_total", "failed"]) == (9, 4)
    assert samples["nokv_peer_unreachable", "3"] == 1
    assert samples["nokv_peer_dial_last_failure_timestamp_seconds", None] == 4.5
    assert (samples["nokv_peer_messages_total", "sent"], samples["nokv_peer_messages_total", "dropped"]) == (70, 3)
    assert (samples["nokv_store_silence_seconds", "2"], samples["nokv_store_silence_seconds", "3"]) == (0.5, 4.0)


def test_a_node_reports_the_busiest_keys_of_its_workers() -> None:
    monitor = NodeMonitor(2)
    keys = [HotKey(f"k{at}", RegionId(1), reads_per_s=at) for at in range(20)]
    update(
        monitor,
        1000,
        supervisor_status(1000),
        worker_status(0, 1000, hot=tuple(keys[::2])),
        worker_status(1, 1000, hot=tuple(keys[1::2])),
    )
    assert [one.key for one in monitor.summary(()).hot] == [f"k{at}" for at in range(19, 11, -1)]


def test_snapshots_and_splits_appear_in_the_metrics() -> None:
    monitor = NodeMonitor(1)
    raft = RaftMetrics(snapshots=SnapshotMetrics(2, 1, 4, 3, snapshots_sending=5), splits=7, merges=2)
    status = worker_status(0, 1000)
    metrics = WorkerMetrics(WorkerId(0), WorkerStats(state="up"), raft)
    update(monitor, 1000, supervisor_status(1000), type(status)(status.pid, 1000, 0, 0, 0, 0, metrics))
    families = text_string_to_metric_families(render(monitor, None).decode())
    samples = {
        (s.name, s.labels.get("direction"), s.labels.get("outcome")): s.value for f in families for s in f.samples
    }
    assert samples["nokv_raft_snapshots_total", "sent", "ok"] == 2
    assert samples["nokv_raft_snapshots_total", "sent", "failed"] == 1
    assert samples["nokv_raft_snapshots_total", "received", "ok"] == 4
    assert samples["nokv_raft_snapshots_total", "received", "failed"] == 3
    assert samples["nokv_raft_snapshots_sending", None, None] == 5
    assert samples["nokv_region_splits_total", None, None] == 7
    assert samples["nokv_region_merges_total", None, None] == 2


def test_metrics_are_totals_over_all_routers_and_do_not_fall_when_one_restarts() -> None:
    monitor = NodeMonitor(2, routers=2)

    def exported() -> tuple[float, float]:
        families = text_string_to_metric_families(render(monitor, None).decode())
        values = {(one.name, one.labels.get("worker")): one.value for family in families for one in family.samples}
        return values["nokv_router_forwarded_total", "0"], values["nokv_router_clients", None]

    first = router_status(1000, forwarded=10, waiting=1, stats=RouterStats(clients=3))
    second = replace(router_status(1000, forwarded=5, waiting=2, stats=RouterStats(clients=4)), pid=12)
    monitor.update({"router": first, "router-1": second}, 1000, 0, {})
    assert (*exported(), monitor.queued(0)) == (15, 7, 3)
    monitor.update({"router-1": replace(router_status(2000, forwarded=1), pid=13)}, 2000, 0, {})
    assert (*exported(), monitor.queued(0)) == (16, 3, 1)
