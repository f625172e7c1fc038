"""Events: each change causes one event when it is first seen, and many changes at once cause only a few."""

from msgspec import structs

from nokv.proto.control import RegionRoute
from nokv.proto.region import RegionEpoch
from nokv.proto.stats import WALL_OFF_MS_MAX, Event, Problem, RouterStats
from nokv.proto.vitals import SILENT_MS, STATUS_STALE_MS
from nokv.status.events import LINES_MAX, EventDetector, EventLog, describe_removal
from nokv.status.node_monitor import NodeMonitor
from tests.server.status.node_maker import (
    S1,
    S2,
    WALL_MS,
    cluster_state,
    healthy,
    router_status,
    supervisor_status,
    update,
    worker_status,
)


def texts(events: list[Event]) -> list[str]:
    return [event.text for event in events]


def test_a_healthy_start_causes_one_event_for_each_other_node() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    assert texts(watch.detect(monitor, cluster_state(1000, heard={2: 900, 3: 900}))) == ["node 2 is up", "node 3 is up"]
    healthy(monitor, 2000)
    assert watch.detect(monitor, cluster_state(2000, heard={2: 1900, 3: 1900})) == []


def test_a_silent_node_causes_one_event_when_it_is_down_and_one_when_it_is_back() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, cluster_state(1000, heard={2: 1000, 3: 1000}))
    down_ms = 1000 + SILENT_MS
    healthy(monitor, down_ms)
    heard = {2: 1000, 3: down_ms}
    (down,) = watch.detect(monitor, cluster_state(down_ms, heard=heard))
    assert (down.text, down.level) == ("node 2 is DOWN: silent", "error")
    assert "error" not in [record.type.level for record in watch.journal.records]  # it may be a planned restart
    assert watch.detect(monitor, cluster_state(down_ms, heard=heard)) == []
    assert texts(watch.detect(monitor, cluster_state(down_ms, heard={2: down_ms, 3: down_ms}))) == ["node 2 is up"]


def test_a_node_that_hears_nobody_reports_that_it_is_cut_off_and_not_that_the_others_are_down() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    found = []
    for now_ms in (1000, 9000, 10_000):
        healthy(monitor, now_ms)
        found.append(texts(watch.detect(monitor, cluster_state(now_ms, heard={2: 1000, 3: 1000}))))

    assert found[1:] == [["this node is cut off: it receives no heartbeats from nodes 2, 3"], []]


def test_a_new_leader_causes_an_event_and_many_at_once_cause_only_one() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    heard = {2: 1000, 3: 1000}
    many = dict.fromkeys(range(1, 40), 1)
    watch.detect(monitor, cluster_state(1000, leaders=many, heard=heard))
    moved = watch.detect(monitor, cluster_state(1000, leaders={**many, 3: 2}, heard=heard))
    assert texts(moved) == ["region 3 is led by store 2, was 1"]
    unknown = watch.detect(monitor, cluster_state(1000, leaders={**many, 3: 0}, heard=heard))
    assert unknown == [], "an unknown leader is not a new one"
    storm = watch.detect(monitor, cluster_state(1000, leaders=dict.fromkeys(many, 3), heard=heard))
    assert texts(storm) == ["39 regions have other leaders"]
    assert len(storm) < LINES_MAX


def test_new_and_removed_regions_cause_events() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, cluster_state(1000, leaders={1: 1, 2: 2}))
    found = texts(watch.detect(monitor, cluster_state(1000, leaders={1: 1, 5: 1, 6: 2})))
    assert len(found) == 3
    assert "region 2 is gone" in found


def test_refusals_are_counted_and_reported_every_ten_seconds() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, None)
    told = []
    for second in range(1, 25):
        at_ms = 1000 + 1000 * second
        update(
            monitor, at_ms, router_status(at_ms, stats=RouterStats(auth_refused=3 * second)), supervisor_status(at_ms)
        )
        update(monitor, at_ms, worker_status(0, at_ms), worker_status(1, at_ms))
        told += [event.text for event in watch.detect(monitor, None) if event.kind == "refusal"]
    assert told == [
        "connections refused, keys not allowed: 3",
        "connections refused, keys not allowed: 30",
        "connections refused, keys not allowed: 30",
    ]


def test_a_stalled_worker_and_its_recovery_cause_events() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, None)
    late = 1000 + STATUS_STALE_MS
    update(monitor, late, supervisor_status(late), router_status(late), worker_status(0, late), kernel={101: "T"})
    found = [event for event in watch.detect(monitor, None) if "worker 1" in event.text]
    assert texts(found) == ["worker 1 is stalled, was up: stopped by a signal for 2.0 s"]
    healthy(monitor, late + 500)
    assert "worker 1 is up, was stalled" in texts(watch.detect(monitor, None))


def test_events_of_the_supervisor_are_included_once() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    first = Event(5, WALL_MS, S1, "error", "exit", "worker 1 (pid 101) ended with SIGKILL")
    update(monitor, 1000, supervisor_status(1000, events=(first,)))
    assert watch.detect(monitor, None) == [first]
    second = Event(6, WALL_MS, S1, "warning", "restart", "worker 1 started again")
    update(monitor, 2000, supervisor_status(2000, events=(first, second)))
    assert [event for event in watch.detect(monitor, None) if event.kind in ("exit", "restart")] == [second]


def test_a_new_leader_of_group_zero_and_a_drain_cause_events() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, cluster_state(1000))
    found = watch.detect(monitor, cluster_state(1000, control_leader=2, draining=True))
    assert [event.kind for event in found] == ["control", "drain"]


def test_a_wrong_clock_causes_one_event_until_it_is_right_again() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    right = cluster_state(1000)

    def seen(off_ms: int) -> list[str]:
        oracle = structs.replace(right.own.node.oracle, wall_off_ms=off_ms)
        node = structs.replace(right.own.node, oracle=oracle)
        return texts(watch.detect(monitor, structs.replace(right, own=structs.replace(right.own, node=node))))

    seen(0)
    assert seen(7_200_000) == ["the wall clock is 7200.0 s ahead of most nodes' clocks"]
    assert seen(7_200_100) == seen(WALL_OFF_MS_MAX) == []
    assert seen(-60_000) == ["the wall clock is 60.0 s behind most nodes' clocks"]


def test_event_numbers_increase_even_if_the_clock_does_not() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    watch.detect(monitor, cluster_state(1000))
    numbers = []
    for leader in (2, 3, 2, 1):
        numbers += [event.number for event in watch.detect(monitor, cluster_state(1000, control_leader=leader))]
    assert numbers == sorted(set(numbers))


def test_each_event_is_kept_once_however_often_it_arrives() -> None:
    log = EventLog()
    mine, theirs = Event(5, 100, S1, "info", "a", "x"), Event(3, 90, S2, "info", "b", "y")
    assert log.add([mine, theirs]) == [theirs, mine]
    assert log.add([theirs, mine]) == []
    assert log.of(S2) == (theirs,)
    assert log.all() == (theirs, mine)


def test_the_event_of_a_merge_names_both_regions() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    before = cluster_state(1000, leaders={1: 1, 2: 2, 3: 3})
    watch.detect(monitor, before)
    first, second, third = (route.region for route in before.routes)
    grown = structs.replace(first, end=second.end, epoch=RegionEpoch(second.epoch.version + 2, 1))
    after = structs.replace(before, routes=(RegionRoute(grown, S1), RegionRoute(third, S1)))
    found = [event.text for event in watch.detect(monitor, after) if event.kind == "region"]
    assert found == ["region 2 was merged into region 1"]
    assert describe_removal(second, [third]) == "region 2 is gone", "no known region has its keys"


def test_the_log_gets_the_beginning_and_the_end_of_a_problem_and_of_a_membership() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    healthy(monitor, 1000)
    fine = cluster_state(1000)
    node = structs.replace(fine.own.node, problems=(Problem("lagging", "store 2 lags", "wait", S2),))
    changed = structs.replace(fine, own=structs.replace(fine.own, node=node), stores=fine.stores[:-1])
    watch.detect(monitor, fine)
    watch.journal.take()

    shown = [event for state in (changed, changed, fine) for event in watch.detect(monitor, state)]

    logged = watch.journal.take()
    assert [record.type.name for record in logged] == ["node_left", "problem_begun", "node_joined", "problem_ended"]
    assert [record.message for record in logged] == texts(shown)


def test_the_events_of_a_worker_are_shown_once_and_not_logged_again() -> None:
    monitor, watch = NodeMonitor(2), EventDetector(S1)
    recent = [(wall_ns, "info", "election", text) for wall_ns, text in [(7, "old"), (9, "new"), (8, "clock went back")]]
    shown = []

    for at_ms, count in enumerate([1, 2, 2, 3], 1000):
        update(monitor, at_ms, structs.replace(worker_status(0, at_ms), events=tuple(recent[:count])))
        shown += texts(watch.detect(monitor, None))

    assert shown == ["worker 0: new", "worker 0: clock went back"]
    assert not watch.journal.records
