"""The status of real nodes: killed and stalled processes are shown until they are back, and counters are correct."""

import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import nokv
from nokv.cli.inspect.stats import asked_figures
from nokv.testing.cluster import LocalCluster
from tests.server.status.node_maker import STATS_NAMES
from tests.server.status.server.live import document, fetch, metrics, settle, total, wait_for

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.xdist_group("status")]

SHOWN_WITHIN_S = 3.0
LISTED = """
nokv_build_info nokv_requests_total nokv_request_duration_seconds nokv_requests_in_flight
nokv_router_forwarded_total nokv_router_dropped_total nokv_worker_loop_busy_ratio nokv_worker_queue_depth
nokv_worker_restarts_total nokv_raft_proposals_total nokv_raft_commit_duration_seconds nokv_raft_apply_duration_seconds
nokv_raft_apply_lag_entries nokv_raft_leader_changes_total nokv_raft_snapshots_total nokv_regions
nokv_region_splits_total nokv_regions_without_leader nokv_lmdb_commit_duration_seconds nokv_lmdb_map_used_bytes
nokv_lmdb_map_size_bytes nokv_lmdb_readers nokv_txn_total nokv_txn_duration_seconds nokv_locks
nokv_oldest_lock_age_seconds nokv_gc_safepoint_timestamp_seconds nokv_tso_allocated_total
nokv_process_cpu_seconds_total nokv_process_resident_memory_bytes
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(2, 2, regions=4, http=True) as made:
        for node in made.nodes:
            wait_for("the page", lambda node=node: document(node, "status")["state"] == "HEALTHY")
        yield made


def test_every_metric_of_the_reference_is_exported(cluster: LocalCluster) -> None:
    """The names are those of the reference."""
    with nokv.Client(cluster.url) as db:
        db.put(b"a", b"1")
        db.get(b"a")
    for node in cluster.nodes:
        names = {name.removesuffix("_count") for name, _labels in metrics(node)}
        assert [name for name in LISTED.split() if name not in names] == []


def test_the_metrics_equal_what_a_client_has_done(cluster: LocalCluster) -> None:
    """Requests by kind and outcome, and open connections."""

    def answered(op: str) -> float:
        return sum(total(metrics(node), "nokv_requests_total", op=op, outcome="ok") for node in cluster.nodes)

    def committed() -> float:
        return sum(total(metrics(node), "nokv_txn_total", outcome="committed") for node in cluster.nodes)

    def samples(op: str) -> float:
        name = "nokv_request_duration_seconds_count"
        return sum(total(metrics(node), name, op=op) for node in cluster.nodes)

    def connections() -> float:
        return sum(total(metrics(node), "nokv_router_clients") for node in cluster.nodes)

    settle(cluster.nodes)
    others = connections()
    puts, gets, ends, timed = answered("one_phase"), answered("get"), committed(), samples("get")
    with nokv.Client(cluster.url) as db:
        for at in range(300):
            db.put(b"count%d" % at, b"x")
        for at in range(200):
            db.get(b"count%d" % at)
        wait_for("its connections", lambda: connections() > others)
    wait_for("its connections to end", lambda: connections() <= others)
    wait_for("all puts in the metrics", lambda: answered("one_phase") >= puts + 300)
    wait_for("all gets in the metrics", lambda: answered("get") >= gets + 200)
    assert answered("one_phase") == puts + 300
    assert answered("get") == gets + 200
    assert committed() == ends + 300
    assert samples("get") >= timed + 200


def test_a_split_appears_in_stats_api_and_metrics(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]

    def counts() -> list[object]:
        stats = asked_figures(cluster.url, "", 3000)["1"]
        here = total(metrics(node), "nokv_regions_total_by_state", state="running")
        return [stats["region.total"], stats["region.running"], document(node, "status")["region"]["total"], here]

    wait_for("all to agree", lambda: counts() == [4] * 4)
    with nokv.Client(cluster.url, timeout=20.0) as db:
        db.cluster.split(b"one more region")
    wait_for("the new region", lambda: counts() == [5] * 4)


def test_a_busy_key_appears_in_the_stats(cluster: LocalCluster) -> None:
    """Keys are sampled, so this takes some thousand requests."""
    stop = threading.Event()

    def hammer() -> None:
        with nokv.Client(cluster.url) as db:
            while not stop.is_set():
                db.get(b"hammered")

    def told() -> bool:
        figures = asked_figures(cluster.url, "", 3000)
        return any(node.get("second.hot.0.key") == '"hammered"' for node in figures.values())

    with ThreadPoolExecutor(4) as pool:
        running = [pool.submit(hammer) for _ in range(4)]
        try:
            wait_for("the hot key", told)
        finally:
            stop.set()
        for future in running:
            future.result()


@pytest.mark.parametrize("kind", ["worker", "router", "manifest"])
def test_a_killed_process_is_shown_until_it_is_back(cluster: LocalCluster, kind: str) -> None:
    """Status, metrics and events show it within 3 s."""
    node = cluster.nodes[1]
    name = "worker 0" if kind == "worker" else kind
    labels = {"role": kind, "worker": "0"} if kind == "worker" else {"role": kind}
    before = total(metrics(node), "nokv_process_restarts_total", **labels)
    old_pid = node.signal_child(kind, signal.SIGKILL)
    wait_for(
        "the restart in the metrics",
        lambda: total(metrics(node), "nokv_process_restarts_total", **labels) == before + 1,
    )
    killed = time.monotonic()

    def told() -> bool:
        texts = [event["text"] for event in document(node, "events")["events"] if event["store_id"] == 2]
        return any(f"(pid {old_pid}) ended with SIGKILL" in text for text in texts)

    wait_for("the end in the events", told)
    assert time.monotonic() - killed < SHOWN_WITHIN_S
    whole = wait_for(
        "the whole node again",
        lambda: total(metrics(node), "nokv_processes_running") == 4 and total(metrics(node), "nokv_process_up") == 4,
    )
    wait_for("a healthy cluster", lambda: document(node, "status")["state"] == "HEALTHY")
    assert whole < 2 * SHOWN_WITHIN_S

    def everywhere() -> bool:
        children = {
            c["name"]: c
            for n in document(cluster.nodes[0], "nodes")["nodes"]
            if n["store_id"] == 2
            for c in n["children"]
        }
        return bool(children) and children[name]["restarts"] == before + 1 and children[name]["state"] == "running"

    wait_for("the other node to know", everywhere)


def test_a_stopped_worker_is_shown_as_stalled_until_it_continues(cluster: LocalCluster) -> None:
    """A stopped worker answers no requests, but its status file shows that it has stopped."""
    node = cluster.nodes[0]
    worker = node.children("worker")[1]
    worker.suspend()
    try:

        def stalled() -> bool:
            rows = {(w["store_id"], w["worker_id"]): w for w in document(node, "workers")["workers"]}
            return rows[1, 1]["state"] == "stalled" and "stopped by a signal" in rows[1, 1]["note"]

        took = wait_for("the stalled worker", stalled)
        assert took < SHOWN_WITHIN_S + 1
        assert total(metrics(node), "nokv_process_up", role="worker", worker="1") == 0
        assert total(metrics(node), "nokv_worker_beat_age_seconds", worker="1") >= 2
        wait_for("the command's status", lambda: cluster.status(node).node.workers[1].state == "stalled")
        assert cluster.status(node).node.workers[1].pid == worker.pid
        wait_for("the report", lambda: document(node, "status")["state"] == "DEGRADED")
    finally:
        worker.resume()
    wait_for("the worker up again", lambda: document(node, "status")["state"] == "HEALTHY")


def test_the_metrics_show_for_how_long_a_store_has_been_silent(cluster: LocalCluster) -> None:
    node, other = cluster.nodes

    def silence_s() -> float:
        return total(metrics(node), "nokv_store_silence_seconds", store="2")

    wait_for("both to hear each other", lambda: silence_s() < SHOWN_WITHIN_S)
    other.pause()
    try:
        wait_for("the silence in the metrics", lambda: silence_s() > SHOWN_WITHIN_S)
        wait_for("the node to doubt itself", lambda: document(node, "status")["cut_off"])  # it hears no majority
        assert document(node, "nodes")["nodes"][1]["state"] == "unknown"
    finally:
        other.resume()
    wait_for("it to be heard again", lambda: silence_s() < SHOWN_WITHIN_S)
    for one in cluster.nodes:  # of two nodes, none can lead the control plane alone
        wait_for("a node that is ready", lambda one=one: bool(fetch(one, "/readyz")))
    wait_for("a healthy cluster", lambda: document(node, "status")["state"] == "HEALTHY")


def test_a_stopped_store_is_shown_as_unreachable_until_it_is_back(cluster: LocalCluster) -> None:
    """The observations of libzmq reach the metrics and the stats."""
    node, other = cluster.nodes
    assert total(metrics(node), "nokv_peer_unreachable", store="2") == 0
    other.kill()
    wait_for("the store to be called unreachable", lambda: total(metrics(node), "nokv_peer_unreachable", store="2") > 0)
    other.start()
    wait_for("it to be reached again", lambda: not total(metrics(node), "nokv_peer_unreachable", store="2"))
    wait_for("a healthy cluster", lambda: document(node, "status")["state"] == "HEALTHY")


def test_the_stats_of_a_running_node_cover_all_subjects(cluster: LocalCluster) -> None:
    """The figures come from the manifest, and from the status files of processes on this machine."""
    once_used = {"hot.0.key", "hot.0.reads_per_s", "txns.committed", "shard.ops.0.outcomes.0"}
    figures = asked_figures(cluster.url, "", 3000)
    assert set(figures) == {"1", "2"}
    for node in figures.values():
        names = {name.partition(".figures.")[2] for name in node}
        assert set(STATS_NAMES.split()) - names <= once_used
        assert not [name for name in node if not re.fullmatch(r"[a-z0-9_-]+(\.[a-z0-9_]+)*", name)]


def test_readyz_depends_on_the_workers(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    assert fetch(node, "/livez") == b"ok\n"
    wait_for("the node to be ready", lambda: b"ready" in fetch(node, "/readyz?verbose"))


def test_status_takes_less_than_a_second_with_256_requests_in_flight(cluster: LocalCluster) -> None:
    stop = threading.Event()

    def load(number: int) -> int:
        done = 0
        with nokv.Client(cluster.url) as db:
            while not stop.is_set():
                try:
                    db.put_many([(b"%d.%d" % (number, at), b"x" * 100) for at in range(4)])
                    done += 1
                except nokv.NokvError:
                    continue
        return done

    slowest = {"command": 0.0, "page": 0.0, "metrics": 0.0}
    with ThreadPoolExecutor(64) as pool:
        running = [pool.submit(load, number) for number in range(64)]
        try:
            time.sleep(1.0)
            for _ in range(10):
                for name, ask in (
                    ("command", lambda: cluster.admin.status(cluster.nodes[0].address, timeout_ms=5000)),
                    ("page", lambda: document(cluster.nodes[0], "status")),
                    ("metrics", lambda: fetch(cluster.nodes[0], "/metrics")),
                ):
                    began = time.monotonic()
                    ask()
                    slowest[name] = max(slowest[name], time.monotonic() - began)
        finally:
            stop.set()
        assert sum(future.result() for future in running) > 0
    assert max(slowest.values()) < 1.0, slowest
