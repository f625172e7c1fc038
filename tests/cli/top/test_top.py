"""`nokv-node top` computes rates, causes and events from two states of a cluster, and sorts and filters its rows."""

import asyncio
import csv
import io
import json
import subprocess
import sys
import time
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import nokv
from nokv.cli.common.reach import Reach
from nokv.cli.top.causes import LAG_US, with_causes
from nokv.cli.top.command import Output
from nokv.cli.top.detail import describe
from nokv.cli.top.events import events
from nokv.cli.top.history import History, spark
from nokv.cli.top.poll import take_sample as real_sample
from nokv.cli.top.rows import Board, ClusterSample, compare
from nokv.cli.top.views import NODES, VIEWS, WORKERS, FilterError, arrange, as_csv, brief
from nokv.cli.top.views import REGIONS as REGION_VIEW
from nokv.proto.control import RegionRoute
from nokv.proto.ids import PeerId, StoreId, WorkerId
from nokv.proto.placement.scheduling import RegionLoad
from nokv.proto.region import Peer, PeerRole, RegionEpoch, printable
from nokv.proto.stats import Event, Histogram, HotKey, NodeSummary, RegionTraffic, Skew, UserLoad, WorkerSummary
from nokv.proto.vitals import SYNC_US, Speed
from nokv.tables.values import encode
from nokv.testing.cluster import LocalCluster
from nokv.testing.lost_writes.writers import key_of
from tests.cli.top.sample_maker import REGIONS, node, replica, sample, worker
from tests.processes.waiting import wait_until

# ---- rates ----------------------------------------------------------------------------------------------------------


def causes(board: Board) -> dict[tuple[int, int], str]:
    """The sentence of each slow worker, by (store, worker)."""
    return {(row.store_id, row.worker_id): row.cause for row in with_causes(board).workers if row.cause}


def test_rates_are_computed_over_the_time_between_two_reports_of_a_worker() -> None:
    before = sample(10.0, node(1, worker(age_ms=900, requests=100, wal_syncs=10, wal_sync_us_total=1000)))
    figures: dict[str, Any] = {"requests": 300, "wal_syncs": 20, "wal_sync_us_total": 6000, "cpu_us_total": 500_000}
    after = sample(11.1, node(1, worker(age_ms=0, **figures)))
    (row,) = compare(before, after).workers
    assert (row.ops_per_s, row.sync_us_mean, row.cpu_share) == (100.0, 500.0, 0.25), (
        "there are 2.0 s between the two reports"
    )


def test_without_a_new_report_the_last_rates_are_shown() -> None:
    first, second = sample(10.0, node(1, worker(requests=100))), sample(11.0, node(1, worker(requests=300)))
    board = compare(first, second)
    again = sample(11.5, node(1, worker(requests=300, age_ms=500)))
    assert compare(second, again, board).workers[0].ops_per_s == 200.0
    assert compare(second, again).workers[0].ops_per_s == 0.0, "without an earlier interval there is no rate"


def test_a_restarted_worker_has_no_rates_at_first() -> None:
    before, after = sample(0.0, node(1, worker(pid=7, requests=900))), sample(1.0, node(1, worker(pid=8, requests=5)))
    board = compare(before, sample(1.0, node(1, worker(pid=7, requests=990))))
    assert compare(before, after, board).workers[0].ops_per_s == 0.0


def test_a_worker_or_node_seen_for_the_first_time_has_a_row() -> None:
    board = compare(sample(0.0, "silent", node(2)), sample(1.0, node(1), node(2)))
    assert [(row.store_id, row.worker_id) for row in board.workers] == [(1, 0), (1, 1), (2, 0), (2, 1)]
    assert [row.state for row in board.nodes] == ["up", "up"]


def test_silent_nodes_have_a_row_with_the_reason() -> None:
    board = compare(sample(0.0, node(1), node(2)), sample(1.0, node(1), "no answer from 127.0.0.1:6668 within 1000 ms"))
    assert [(row.store_id, row.state) for row in board.nodes] == [(1, "up"), (2, "DOWN")]
    assert "no answer" in board.nodes[1].note


def region_sample(at_s: float, *, commit: int, applied: int) -> ClusterSample:
    first = REGIONS[0]
    return sample(
        at_s,
        node(1, regions=(replica(first, 1, role="leader", commit=commit, applied=commit),)),
        node(2, regions=(replica(first, 2, commit=commit, applied=applied),)),
        node(3, regions=(replica(first, 3, role="down"),)),
    )


def test_regions_have_rates_lag_and_problems() -> None:
    board = compare(region_sample(0.0, commit=10, applied=10), region_sample(2.0, commit=110, applied=70))
    row = board.regions[0]
    assert (row.leader_store, row.entries_per_s, row.lag_entries) == (1, 50.0, 40)
    assert (row.replicas_up, row.replicas, row.problem) == (2, 3, "1 replica down")
    assert [region.problem for region in board.regions[1:]] == ["no quorum"] * 3, (
        "no store reports a replica of these regions"
    )
    assert board.regions[0].start == "-inf"


def test_only_voters_make_a_quorum() -> None:
    """A region is being repaired: one voter is dead, and its learner has not reported yet."""
    learner = Peer(PeerId(99), StoreId(4), PeerRole.LEARNER)
    peers = (*REGIONS[0].peers, learner)
    region = msgspec.structs.replace(REGIONS[0], peers=peers, epoch=RegionEpoch(2, 1))
    answers = [node(at, regions=(replica(region, at, role=role),)) for at, role in ((1, "leader"), (2, "follower"))]
    assert compare(sample(0.0, *answers), sample(1.0, *answers)).regions[0].problem == "2 replicas down"


def told(wall_ms: int, *events: Event, **more: Any) -> NodeSummary:
    """The summary of a node for its last second."""
    return NodeSummary(wall_ms, events=events, **more)


def test_the_oldest_lock_is_shown_with_its_age() -> None:
    told_at = 1_800_000_000_000
    summary = told(told_at, locks=1, oldest_lock_ms=told_at - 1200)
    rows = compare(sample(0.0, node(1, summary=summary)), sample(2.0, node(1, summary=summary))).txns
    assert rows[0].oldest_lock_ms == 1200


def test_watching_clients_are_shown_with_their_lag() -> None:
    answer = node(1, worker(watchers=3, watch_lag_ms=42_500))
    board = compare(sample(0.0, answer), sample(1.0, answer))
    (row,) = board.workers
    assert [column.show(row) for column in WORKERS.fields("watch,wlag")] == ["3", "42.5"]
    assert "watching clients: 3, lately up to 42.5 s behind" in describe(row, board)


def test_the_summary_of_a_node_adds_latencies_outcomes_and_stopped_processes() -> None:
    worker_now = WorkerSummary(WorkerId(0), "stalled", p99_us=9_700.0, locks=3, note="stopped by a signal for 2.1 s")
    writes = Histogram(50_000, (0,) * 40 + (10,))
    old = told(1_000, txns={"committed": 100, "conflict": 1})
    new = told(
        3_000, txns={"committed": 300, "conflict": 5}, workers=(worker_now,), writes=writes, locks=3, queue_us=200.0
    )
    board = compare(sample(0.0, node(1, worker(), summary=old)), sample(2.0, node(1, worker(), summary=new)))
    (row,), (txns,) = board.workers, board.txns
    assert (row.state, row.p99_us, row.locks) == ("stalled", 9_700.0, 3)
    assert causes(replace(board, regions=())) == {
        (1, 0): "is stalled: stopped by a signal for 2.1 s (nokv-node debug stacks, or kill -CONT 100)"
    }
    assert (txns.commits_per_s, txns.conflicts_per_s, txns.locks, txns.queue_us) == (100.0, 2.0, 3, 200.0)
    assert txns.write_p99_us >= txns.write_p50_us > 0
    bare = compare(sample(0.0, node(1, worker())), sample(2.0, node(1, worker()))).txns[0]
    assert (bare.commits_per_s, bare.write_p99_us) == (0.0, 0.0), "nodes of older versions report fewer fields"


def test_the_traffic_of_a_region_comes_from_its_leader() -> None:
    idle = told(1, traffic=(RegionTraffic(REGIONS[0].id, WorkerId(0)),))
    busy = told(1, traffic=(RegionTraffic(REGIONS[0].id, WorkerId(0), reads=7, writes=5, conflicts=1),))
    after = sample(1.0, node(1, summary=idle), node(2, summary=busy), node(3, summary=idle))
    row = compare(sample(0.0, node(1)), after).regions[0]
    assert (row.reads_per_s, row.writes_per_s, row.conflicts_per_s) == (7, 5, 1)


def test_a_region_is_shown_with_the_size_that_its_leader_reports() -> None:
    loads = (
        RegionLoad(REGIONS[0].id, WorkerId(0), leads=True, size_bytes=4096, keys=7),
        RegionLoad(REGIONS[1].id, WorkerId(0), leads=True),
    )
    board = compare(sample(0.0, node(1)), sample(1.0, node(1), msgspec.structs.replace(node(2), loads=loads)))
    assert [(row.size_bytes, row.keys) for row in board.regions[:2]] == [(4096, 7), (0, 0)]


def test_a_region_is_shown_with_its_busiest_key() -> None:
    keys = (
        HotKey('"a"', REGIONS[0].id, 5, 2),
        HotKey('"b"', REGIONS[0].id, 1000, 234),
        HotKey('"z"', REGIONS[3].id, 1),
    )
    board = compare(sample(0.0, node(1)), sample(1.0, node(1, summary=told(1, hot=keys))))
    assert [row.hot for row in board.regions] == ['"b" 1,234/s', "", "", '"z" 1/s']
    assert 'its busiest key: "b" 1,234/s' in describe(board.regions[0], board)


@pytest.mark.parametrize("shop", ["a/cme", 7, (1, "a")])
def test_a_region_is_shown_with_its_hot_partition(shop: object) -> None:
    start = printable(b"_table/orders/r/" + encode((shop,)))
    keys = HotKey(start, REGIONS[0].id, 500, 100, is_partition=True), HotKey('"a"', REGIONS[0].id, 5, 2)
    board = compare(sample(0.0, node(1)), sample(1.0, node(1, summary=told(1, hot=keys))))
    assert board.regions[0].hot == f'"a" 7/s, partition {shop!r} of orders 600/s'


def test_a_region_is_shown_with_the_key_that_has_the_most_old_versions() -> None:
    keys = HotKey('"bits"', REGIONS[0].id, old_bytes=200 << 20), HotKey('"a"', REGIONS[0].id, 5, 2)
    board = compare(sample(0.0, node(1)), sample(1.0, node(1, summary=told(1, hot=keys))))
    assert board.regions[0].hot == '"bits" 200 MiB of old versions, "a" 7/s'
    led = msgspec.structs.replace(board.regions[0], leader_store=1, worker_id=0)
    assert '"bits" 200 MiB' in causes(replace(board, regions=(led,)))[1, 0]


# ---- causes ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "age_ms", "figures", "words"),
    [
        ("down", 0, {}, "is down"),
        ("poisoned", 0, {}, "disk error"),
        ("up", 3200, {}, "has not reported for 3.2 s"),
        ("disk_full", 0, {"free_bytes": 100 << 20}, "refuses writes: 100 MiB free"),
        ("up", 0, {"loop_lag_us_max": LAG_US, "checkpoint_us_max": LAG_US}, "by an LMDB checkpoint of 200 ms"),
        ("up", 0, {"loop_lag_us_max": LAG_US, "wal_sync_us_max": LAG_US}, "by a log sync of 200 ms"),
        ("up", 0, {"loop_busy_us_total": 980_000, "cpu_us_total": 950_000, "requests": 5000}, "this core is full"),
        ("up", 0, {"loop_busy_us_total": 980_000, "cpu_us_total": 200_000}, "its core is shared or its disk slow"),
        ("up", 0, {"wal_syncs": 10, "wal_sync_us_total": 10 * SYNC_US[Speed.SLOW]}, "commits wait for the disk"),
        ("up", 0, {"disk_wait_percent": 70, "loop_busy_us_total": 980_000}, "waits 70% of the time for disk reads"),
        ("up", 0, {"apply_backlog": 5000}, "5,000 committed entries wait"),
        ("up", 0, {"map_bytes": 100, "map_used_bytes": 95}, "map 95% full"),
    ],
)
def test_the_cause_of_a_slow_worker_is_named(state: str, age_ms: int, figures: dict[str, Any], words: str) -> None:
    after = sample(1.0, node(1, worker(state=state, age_ms=age_ms, **figures)))
    before = sample(0.0, node(1, worker(age_ms=age_ms)))
    board = compare(before, after)
    (text,) = causes(board).values()
    assert words in text


def test_a_worker_that_gets_all_requests_is_named_with_its_busiest_region() -> None:
    first = REGIONS[0]

    def at(at_s: float, *, requests: int, commit: int) -> ClusterSample:
        busy = worker(0, requests=requests, loop_busy_us_total=requests * 200, cpu_us_total=requests * 190)
        reply = node(1, busy, worker(1, pid=101), regions=(replica(first, 1, role="leader", commit=commit),))
        return sample(at_s, reply)

    board = compare(at(0.0, requests=0, commit=0), at(1.0, requests=3000, commit=500))
    assert causes(board) == {(1, 0): "takes 100% of all requests, most of it in region 1"}


@pytest.mark.parametrize("cpu_us", [300_000, 990_000])
@pytest.mark.parametrize(("skew", "words"), [(Skew.HOT_KEY, "one key gets most"), (Skew.MOVING_KEYS, "keys only grow")])
def test_a_busy_worker_says_why_its_region_is_not_split(skew: Skew, words: str, cpu_us: int) -> None:
    first = REGIONS[0]

    def at(second: int) -> ClusterSample:
        busy = worker(0, requests=second * 900, loop_busy_us_total=second * cpu_us, cpu_us_total=second * cpu_us)
        regions, summary = (replica(first, 1, role="leader"),), NodeSummary(1, skewed=((first.id, skew),))
        return sample(second, node(1, busy, worker(1, pid=101), regions=regions, summary=summary))

    board = compare(at(0), at(1))
    (text,) = causes(board).values()
    assert "region 1 cannot be split" in text and words in text


def test_a_worker_that_is_busy_without_requests_has_no_share_of_them() -> None:
    def at(second: int) -> ClusterSample:
        busy = worker(0, loop_busy_us_total=second * 700_000, cpu_us_total=second * 700_000)
        return sample(second, node(1, busy, worker(1, pid=101)))

    assert causes(compare(at(0), at(1))) == {}


def test_an_idle_worker_is_not_called_slow() -> None:
    board = compare(sample(0.0, node(1)), sample(1.0, node(1)))
    assert causes(board) == {}


# ---- events ---------------------------------------------------------------------------------------------------------


def test_each_change_between_two_updates_is_one_event() -> None:
    before = sample(0.0, node(1), node(2), node(3))
    after = sample(
        1.0,
        node(1, worker(0, pid=0, state="down"), worker(1, pid=101), router_pid=9, control_role="leader"),
        "no answer",
        node(3),
        leaders=(1, 3, 3, 0),
    )
    found = [(event.kind, event.store_id, event.text) for event in events(before, after)]
    assert [kind for kind, _, _ in found] == ["node", "state", "restart", "leader", "leader", "leader"]
    assert "node 2" in found[0][2] and "worker 0 of node 1 is down, was up" in found[1][2]
    assert found[-2][2] == "region 2 is led by node 3, before by node 2"
    assert found[-1][2] == "region 4 is led by nobody, before by node 1"
    back = events(after, before)
    assert ("node", 2) in [(event.kind, event.store_id) for event in back]
    assert events(before, before) == []


def test_the_event_of_a_merge_names_both_regions() -> None:
    before = sample(0.0, node(1), node(2), node(3))
    first, second, *rest = before.routes
    epoch = RegionEpoch(second.region.epoch.version + 2, 1)
    heir = msgspec.structs.replace(first.region, end=second.region.end, epoch=epoch)
    after = msgspec.structs.replace(before, routes=(RegionRoute(heir, StoreId(1)), *rest))
    assert [event.text for event in events(before, after)] == [
        f"region {second.region.id} was merged into region {first.region.id}"
    ]


def test_events_that_nodes_report_are_shown_once() -> None:
    first = Event(5, 1_800_000_000_000, StoreId(1), "error", "exit", "worker 0 (pid 7) ended with SIGKILL")
    second = Event(6, 1_800_000_000_250, StoreId(1), "warning", "restart", "worker 0 started again")
    before = sample(0.0, node(1, worker(pid=7), summary=told(1, first)))
    after = sample(1.0, node(1, worker(pid=8, state="starting"), summary=told(2, first, second)))
    assert [(event.kind, event.wall_s) for event in events(before, after)] == [("restart", 1_800_000_000.25)]


# ---- history --------------------------------------------------------------------------------------------------------


def test_sparklines_cover_the_last_minute_and_scale_to_their_top() -> None:
    history = History()
    for second in range(120):
        history.note("k", float(second), float(second))
    line = history.line("k", 119.0, 12)
    assert len(line) == 12 and line[-1] == "█" and " " not in line
    assert history.buckets("k", 119.0, 60)[0] == 60.0, "values older than a minute are dropped"
    assert spark([None, 0.0, 1.0, 2.0]) == " ▁▅█"
    assert history.line("unknown", 119.0, 3) == "   "


# ---- order, filters, formats ----------------------------------------------------------------------------------------


def test_rows_can_be_sorted_by_any_column_in_both_directions() -> None:
    rows = compare(sample(0.0, node(1, worker(0)), node(2, worker(0))),
                   sample(1.0, node(1, worker(0, requests=5)), node(2, worker(0, requests=9)))).workers  # fmt: skip
    assert [row.store_id for row in arrange(WORKERS, rows, sort="-ops", wanted="")] == [2, 1]
    assert [row.store_id for row in arrange(WORKERS, rows, sort="ops", wanted="")] == [1, 2]
    with pytest.raises(FilterError, match="no column 'opps'; the columns are node, wrk"):
        arrange(WORKERS, rows, sort="opps", wanted="")


@pytest.mark.parametrize(
    ("wanted", "stores"),
    [
        ("ops>10", [2, 3]),
        ("ops>=20,node!=3", [2]),
        ("state=up,ops<15", [1]),
        ("node=2", [2]),
        ("state~U", [1, 2, 3]),
        ("DOWN", []),
        ("", [1, 2, 3]),
    ],
)
def test_filters_compare_the_displayed_values(wanted: str, stores: list[int]) -> None:
    loads = (10, 20, 30)
    before = sample(0.0, *(node(at, worker(0)) for at in (1, 2, 3)))
    after = sample(1.0, *(node(at, worker(0, requests=load)) for at, load in enumerate(loads, start=1)))
    chosen = arrange(WORKERS, compare(before, after).workers, sort="", wanted=wanted)
    assert [row.store_id for row in chosen] == stores


@pytest.mark.parametrize("wanted", ["opps>3", "ops>many"])
def test_an_invalid_filter_is_refused(wanted: str) -> None:
    with pytest.raises(FilterError):
        arrange(WORKERS, (), sort="", wanted=wanted)


def test_csv_has_a_header_and_plain_values() -> None:
    rows = compare(sample(0.0, node(1)), sample(1.0, "gone, with a comma")).nodes
    found = list(csv.DictReader(io.StringIO(as_csv(NODES.columns, rows, ts="2026-01-01T00:00:00Z"))))
    assert (found[0]["ts"], found[0]["state"], found[0]["note"]) == (
        "2026-01-01T00:00:00Z",
        "DOWN",
        "gone, with a comma",
    )


def test_large_numbers_are_abbreviated() -> None:
    assert [brief(value) for value in (0, 940, 1400, 12_300, 3_100_000)] == ["0", "940", "1.4k", "12k", "3.1M"]


def users_board() -> Board:
    summary = NodeSummary(0, users=(UserLoad("shop", reads=10, throttled=1),))
    both = sample(0.0, node(1, summary=summary), node(2, summary=summary))
    return compare(both, both)


def test_the_load_of_a_user_is_the_sum_of_all_nodes() -> None:
    assert [(row.user, row.reads_per_s, row.throttled_per_s) for row in users_board().users] == [("shop", 20, 2)]


def test_every_view_shows_every_column_of_its_rows() -> None:
    """A column that raises an error for a real row would end the program."""
    board = compare(region_sample(0.0, commit=1, applied=1), region_sample(1.0, commit=2, applied=2))
    board = msgspec.structs.replace(board, users=users_board().users)
    for view in VIEWS.values():
        rows = events(sample(0.0, node(1)), sample(1.0, "x")) if view.name == "events" else view.rows(board)
        assert rows, view.name
        for row in rows:
            assert all(isinstance(column.show(row), str) for column in view.columns)
    assert REGION_VIEW.fields("id, lag") == (REGION_VIEW.column("id"), REGION_VIEW.column("lag"))


# ---- the command ----------------------------------------------------------------------------------------------------


def top(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "nokv.cli.node", "top", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize(
    ("is_terminal", "fields", "is_fitted"), [(True, "", True), (False, "", False), (True, "pid," * 40, False)]
)
def test_a_table_fits_into_a_terminal_unless_its_columns_were_chosen(
    is_terminal: bool, fields: str, is_fitted: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    output = Output(WORKERS, WORKERS.fields(fields), sort="", wanted="", as_csv=False, as_json=False)

    output.show(sample(1.0, node(1, worker())), sample(2.0, node(1, worker())))

    _totals, header, _row, *notes = capsys.readouterr().out.splitlines()
    assert (len(header) <= 120, "PID" not in header) == (is_fitted, is_fitted)
    assert any(note.startswith("no space for the columns pid") for note in notes) == is_fitted


def test_an_unknown_column_is_refused_before_any_request() -> None:
    done = top("--once", "-s", "nope", "--url", "nokv://127.0.0.1:1")
    assert done.returncode == 2
    assert done.stderr.startswith("error: view workers has no column 'nope'")


def test_without_an_answer_the_exit_code_is_4() -> None:
    done = top("--once", "-d", "0.1", "--timeout", "0.2", "--url", "nokv://127.0.0.1:1")
    assert (done.returncode, done.stdout) == (4, "")


@pytest.mark.processes
@pytest.mark.soak
def test_the_figures_of_real_nodes_equal_the_requests_of_a_client() -> None:
    """The workers count the operations of the client with an error below 5 %. Each output lists every worker."""
    with LocalCluster(nodes=1, workers=2) as cluster, Reach(cluster.url, "") as reach:
        writes = 600
        before = settled(reach)
        asyncio.run(put_many(cluster.url, writes))
        after = settled(reach)
        gained = [row.stats.requests for row in after.workers().values()]
        had = [row.stats.requests for row in before.workers().values()]
        assert sum(gained) - sum(had) == pytest.approx(writes, rel=0.05)
        board = compare(before, after)
        assert sum(row.ops_per_s * row.over_s for row in board.workers) == pytest.approx(writes, rel=0.05)

        done = top("--once", "--json", "-d", "0.2", "--url", cluster.url)
        workers = json.loads(done.stdout)["workers"]
        assert [one["worker_id"] for one in workers] == [0, 1]
        assert all(one["rss_bytes"] > 1 << 20 and one["map_bytes"] > 0 for one in workers)
        rows = list(csv.DictReader(io.StringIO(top("--csv", "-n", "2", "-d", "0.2", "--url", cluster.url).stdout)))
        assert [row["wrk"] for row in rows] == ["0", "1"] * 2
        text = top("-b", "-n", "1", "-d", "0.2", "--view", "regions", "-F", "id=2", "--url", cluster.url).stdout
        assert [line.split()[0] for line in text.splitlines()[1:]] == ["ID", "2"]


def settled(reach: Reach) -> ClusterSample:
    """A state of the cluster that contains only reports from after the begin of this call."""
    began = time.monotonic()
    found: list[ClusterSample] = []

    def fresh() -> bool:
        found.append(real_sample(reach, timeout_ms=1000))
        ages = [worker.age_ms / 1000 for worker in found[-1].workers().values()]
        return bool(ages) and all(found[-1].at_s - age > began + 0.1 for age in ages)

    wait_until(fresh, "reports that are younger than the question")
    return found[-1]


async def put_many(url: str, count: int) -> None:
    async with nokv.AsyncClient(url, timeout=30.0) as db:
        await asyncio.gather(*(db.put(key_of(number), b"v") for number in range(count)))


@pytest.mark.parametrize(
    ("written", "busy_us", "writes", "reads", "is_named"),
    [
        (16, 980_000, 600, 0, True),
        (16, 600_000, 600, 0, True),
        (16, 100_000, 600, 0, False),
        (2, 980_000, 600, 0, False),
        (16, 980_000, 9000, 0, False),
        (16, 980_000, 600, 20_000, False),
    ],
)
def test_many_written_regions_are_named_if_they_keep_a_worker_busy(
    written: int, busy_us: int, writes: int, reads: int, is_named: bool
) -> None:
    regions = [msgspec.structs.replace(REGIONS[0], id=id_) for id_ in range(1, 21)]
    rates = {"loop_busy_us_total": busy_us, "cpu_us_total": busy_us, "writes": writes, "reads": reads, "proposals": 500}

    def at(second: int) -> ClusterSample:
        totals: dict[str, Any] = {name: rate * second for name, rate in rates.items()}
        leaders = tuple(
            replica(one, 1, role="leader", commit=10 + 30 * second * (one.id <= written)) for one in regions
        )
        return sample(second, node(1, worker(0, **totals), regions=leaders))

    text = causes(compare(at(0), at(1))).get((1, 0), "")
    assert (f"leads {written} written regions" in text) == is_named
