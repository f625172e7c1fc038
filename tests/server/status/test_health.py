"""The health of a cluster with reported problems: each one has a cause and a remedy, and appears once."""

import msgspec
import pytest

from nokv.proto.control import RegionRoute, StatusReply
from nokv.proto.formats import NodeFormats
from nokv.proto.ids import StoreId, WorkerId
from nokv.proto.stats import ChildStatus, NodeStatus, NodeSummary, Problem, WorkerStats, WorkerStatus
from nokv.status.answers import NOT_ASKED, Unasked, Unconfirmed
from nokv.status.health import (
    NODE_DOWN,
    REPAIR_NOTED_MS,
    REPORTS_MAX,
    SETTLED_MS,
    ClusterHealth,
    HealthState,
    RecentRepair,
    assess_health,
    problem_lines,
)
from nokv.status.problems import LAGGING, REFUSES, UNHEARD, UNREACHABLE
from tests.server.status.node_maker import S3, node_status, region, store

STORES = (store(1), store(2), store(3))
ROUTES = (RegionRoute(region(1), StoreId(1)),)


def problem(kind: str, store_id: int, cause: str = "cause") -> Problem:
    return Problem(kind, cause, f"mend {kind}", StoreId(store_id))


def health(
    told: dict[int, tuple[Problem, ...]], *, down: tuple[int, ...] = (), shown: int = 3, up_ms: int = SETTLED_MS
) -> ClusterHealth:
    """Create it.

    Args:
        told: what each store reports.
        shown: the number of stores whose health is assessed. Regions are included only with all of them.
    """
    answers: dict[str, StatusReply | str] = {}
    for one in STORES:
        node = msgspec.structs.replace(node_status(one.id), problems=told.get(one.id, ()), uptime_ms=up_ms)
        answers[one.client_addr] = "no answer" if one.id in down else StatusReply(node)
    return assess_health(STORES[:shown], answers, ROUTES if shown == len(STORES) else ())


@pytest.mark.parametrize(
    ("directories", "recorded", "ready"),
    [((9, 9, 9), 8, False), ((9, 9, 9), 9, True), ((9, 9, 8), 8, True), ((8, 7, 7), 7, False)],
)
def test_a_cluster_is_ready_when_it_uses_the_format_of_all_directories(
    directories: tuple[int, ...], recorded: int, ready: bool
) -> None:
    answers: dict[str, StatusReply | str] = {
        one.client_addr: StatusReply(
            msgspec.structs.replace(node_status(one.id), formats=NodeFormats(9, own, recorded))
        )
        for one, own in zip(STORES, directories, strict=True)
    }
    assert assess_health(STORES, answers, ROUTES).ready == ready


def test_writes_fail_while_an_absent_store_keeps_the_data_format_too_low() -> None:
    problem = Problem("data-format", "store 3 is absent", "start it")
    health = health_of(status(1, problems=(problem,)), status(2, problems=(problem,)), "no answer")
    assert "writes OK" not in health.sentence and "fail" in health.sentence


def test_with_a_reported_problem_the_cluster_is_degraded() -> None:
    found = health({2: (problem("disk-set-back", 3, "store 3 has forgotten what it voted"),)})
    assert (found.state, found.ready) == (HealthState.DEGRADED, True)
    assert found.sentence == "store 3 has forgotten what it voted; writes OK"
    assert problem_lines(found) == [
        "problem: store 3 has forgotten what it voted (reported by store 2)",
        "  remedy: mend disk-set-back",
    ]


def test_regions_are_not_counted_as_sound_if_no_node_can_list_them() -> None:
    answers = {STORES[0].client_addr: StatusReply(node_status(1))}

    found = assess_health(STORES, answers, routes=())

    assert "the state of the regions is unknown" in found.sentence
    assert "0 regions" not in found.sentence


def test_a_problem_that_several_nodes_report_is_shown_once() -> None:
    seen = problem(UNREACHABLE, 2, "connection refused")
    (row,) = health({1: (seen,), 3: (seen,)}).problems
    assert (row.cause, row.told_by) == ("connection refused", (1, 3))
    assert row.sentence == "connection refused (reported by stores 1, 3)"


def test_a_node_does_not_report_itself_if_only_nodes_that_are_down_are_silent() -> None:
    told = {1: (msgspec.structs.replace(problem(UNHEARD, 1), others=(S3,)),)}
    assert [row.kind for row in health(told).problems] == [UNHEARD], "others receive its messages"
    assert [row.kind for row in health(told, down=(3,)).problems] == [NODE_DOWN]
    assert next(row.kind for row in health(told, down=(2, 3)).problems) == UNHEARD, "it may be isolated itself"


def test_a_store_is_down_if_another_one_answers_at_its_address() -> None:
    moved = msgspec.structs.replace(STORES[2], client_addr=STORES[1].client_addr)
    answers = {STORES[0].client_addr: StatusReply(node_status(1)), moved.client_addr: StatusReply(node_status(3))}
    found = assess_health((STORES[0], STORES[1], moved), answers, ROUTES)
    assert {row.store_id: row.state for row in found.nodes} == {1: "up", 2: "DOWN", 3: "up"}


def test_the_reports_of_others_explain_why_a_store_receives_nothing() -> None:
    unheard = msgspec.structs.replace(problem(UNHEARD, 2), others=(StoreId(1),))
    assert [row.kind for row in health({1: (problem(UNREACHABLE, 2),), 2: (unheard,)}).problems] == [UNREACHABLE]


def test_a_node_that_refuses_connections_is_not_reported_as_down() -> None:
    """A store with other encryption settings does not answer the others, but it runs."""
    assert [row.kind for row in health({1: (problem(REFUSES, 3),)}, down=(3,)).problems] == [REFUSES]


def health_of(*answers: StatusReply | str) -> ClusterHealth:
    return assess_health(STORES, {one.client_addr: answer for one, answer in zip(STORES, answers, strict=True)}, ROUTES)


def status(store_id: int, **changes: object) -> StatusReply:
    return StatusReply(msgspec.structs.replace(node_status(store_id), **changes))


REFUSED = Unasked("it refuses the key", "use another key")


@pytest.mark.parametrize(
    ("answers", "states"),
    [
        ((REFUSED, REFUSED, REFUSED), ["unknown"] * 3),
        ((status(1), REFUSED, REFUSED), ["up", "unknown", "unknown"]),
        ((status(1, control_leader=0), REFUSED, "no answer"), ["up", "unknown", "DOWN"]),
        ((status(1, peers_seen_ms=((2, 900), (3, 0))), "no answer", "no answer"), ["up", "unknown", "unknown"]),
        ((status(1, problems=(problem(REFUSES, 2),)), "no answer", "no answer"), ["up", "unknown", "DOWN"]),
        ((status(1, joining=(2,)), "no answer", "no answer"), ["up", "unknown", "DOWN"]),
        ((status(1), Unconfirmed("silent"), Unconfirmed("silent")), ["up", "DOWN", "DOWN"]),
        (("no answer",) * 3, ["DOWN"] * 3),
    ],
)
def test_no_remedy_gives_up_nodes_that_may_run(answers: tuple[StatusReply | str, ...], states: list[str]) -> None:
    found = health_of(*answers)
    assert ([row.state for row in found.nodes], found.ready) == (states, False)
    assert not any(word in row.remedy for row in found.problems for word in ("decommission", "recover"))


def test_nodes_that_only_the_command_cannot_reach_count_for_the_quorum() -> None:
    found = health_of(status(1, peers_seen_ms=((2, 900), (3, 0)), control_leader=2), "no answer", REFUSED)
    assert found.sentence == "2 of 3 nodes could not be asked; writes OK"
    assert [row.kind for row in found.problems] == [NOT_ASKED] * 2


def test_no_recovery_is_offered_if_the_other_nodes_are_not_known() -> None:
    (row,) = assess_health(STORES[:1], {STORES[0].client_addr: status(1, control_leader=0)}, ()).problems
    assert row.kind == "control-leader" and "recover" not in row.remedy


def test_a_recovery_is_offered_if_the_other_nodes_confirm_the_silence() -> None:
    found = health_of(status(1, peers_seen_ms=((2, 60_000), (3, -1))), "no answer", "no answer")
    assert all("nokv-node recover" in row.remedy for row in found.problems)


@pytest.mark.parametrize(
    ("formats", "words"),
    [
        (NodeFormats(3, 3, 3), "data format 3"),
        (NodeFormats(1, 1, 1), "data format 1"),
        (
            NodeFormats(1, 1, 1, withheld=3),
            "(node.hold_data_format); to allow format 3: nokv-node ctl data-format --raise",
        ),
    ],
)
def test_the_health_says_whether_the_data_format_can_rise(formats: NodeFormats, words: str) -> None:
    state = health_of(status(1, formats=formats), status(2, formats=NodeFormats(3, 1, 1)), "no answer").data_format
    assert state is not None and state.sentence.endswith(words)


def test_the_health_names_the_command_that_raises_the_format() -> None:
    state = health_of(*(status(store, formats=NodeFormats(5, 4, 4)) for store in (1, 2, 3))).data_format
    assert state is not None
    assert state.sentence == "data format 4; to allow format 5: nokv-node ctl data-format --raise"


def test_a_node_that_has_just_started_is_not_reported_as_unreachable_or_lagging() -> None:
    told = {1: (problem(UNREACHABLE, 3), problem(LAGGING, 3))}
    assert health(told, up_ms=SETTLED_MS - 1).state is HealthState.HEALTHY
    assert [row.kind for row in health(told).problems] == [UNREACHABLE, LAGGING]


def test_consequences_of_a_node_that_is_down_are_not_reported() -> None:
    told = {1: (problem(UNREACHABLE, 3), problem("disk-set-back", 3))}
    assert [row.kind for row in health(told, down=(3,)).problems] == ["disk-set-back", NODE_DOWN]
    assert "nokv-node decommission 3" in health(told, down=(3,)).problems[1].remedy


def test_the_status_of_one_node_omits_its_reports_about_others() -> None:
    told = {1: (problem(UNREACHABLE, 3), problem("clock", 1), problem("licence", 0))}
    assert [row.kind for row in health(told, shown=1).problems] == ["clock", "licence"]


def test_the_sentence_is_short_and_the_list_of_problems_is_complete() -> None:
    found = health({1: tuple(problem(f"kind-{at}", 0, f"cause {at}") for at in range(5))})
    assert len(found.problems) == 5
    assert found.sentence.count("cause") == REPORTS_MAX
    assert f"{5 - REPORTS_MAX} further problems" in found.sentence


@pytest.mark.parametrize("down", [(1,), (1, 2), (1, 2, 3)])
def test_for_every_node_that_does_not_answer_there_is_a_remedy(down: tuple[int, ...]) -> None:
    found = health({}, down=down)
    silent = [row for row in found.problems if row.kind == NODE_DOWN]
    assert [row.store_id for row in silent] == list(down)
    assert all("nokv-node start" in row.remedy and "no answer" in row.cause for row in silent)


@pytest.mark.parametrize("last_end", ["code 6", "SIGBUS"])
def test_only_a_worker_that_has_refused_its_data_may_need_a_replacement(last_end: str) -> None:
    worker = WorkerStatus(WorkerId(0), 0, "down", 5000, 3, WorkerStats())
    node = msgspec.structs.replace(node_status(StoreId(1)), workers=(worker,), uptime_ms=SETTLED_MS)
    children = (ChildStatus("worker 0", "waiting", 0, 3, 0, last_end), ChildStatus("router", "running", 7))
    reply = StatusReply(node, summary=NodeSummary(0, children=children))
    found = assess_health(STORES[:1], {STORES[0].client_addr: reply}, ())
    (row,) = found.problems
    assert ("the data of worker 0 are damaged" in row.cause) == (last_end == "code 6")
    assert ("nokv-node decommission 1 --force" in row.remedy) == (last_end == "code 6")


def test_writes_fail_if_the_majority_needs_a_replica_whose_log_differs() -> None:
    assert health({3: (problem("logs-differ", 3),)}, down=(2,)).sentence.endswith("some writes fail")


def test_a_cluster_with_a_stopped_replica_is_not_ready_for_the_next_restart():
    assert not health({3: (problem("logs-differ", 3),)}).ready


@pytest.mark.parametrize(
    ("stalled", "routes", "ready"), [((), ROUTES, False), ((2,), ROUTES, False), ((1,), ROUTES, True), ((), (), True)]
)
def test_a_cluster_is_not_ready_during_a_repair_unless_it_is_stalled_or_no_regions_are_assessed(
    stalled: tuple[StoreId, ...], routes: tuple[RegionRoute, ...], ready: bool
) -> None:
    repairing = msgspec.structs.replace(node_status(1), is_repairing=True)
    leader = msgspec.structs.replace(node_status(3), stalled_repairs=stalled)
    nodes = (repairing, node_status(2), leader)
    answers = {one.client_addr: StatusReply(node) for one, node in zip(STORES, nodes, strict=True)}

    assert assess_health(STORES, answers, routes).ready == ready


def with_worker_stats(store_id: int, **fields: object) -> NodeStatus:
    node = node_status(store_id)
    stats = msgspec.structs.replace(node.workers[0].stats, **fields)
    return msgspec.structs.replace(node, workers=(msgspec.structs.replace(node.workers[0], stats=stats),))


@pytest.mark.parametrize("is_starting", [True, False])
def test_a_node_catches_up_only_after_its_start_and_leaves_the_cluster_ready(is_starting) -> None:
    nodes = (with_worker_stats(1, is_starting=is_starting, is_behind=True), node_status(2), node_status(3))
    answers = {one.client_addr: StatusReply(node) for one, node in zip(STORES, nodes, strict=True)}

    found = assess_health(STORES, answers, ROUTES)

    assert [row.catches_up for row in found.nodes] == [is_starting, False, False]
    assert (found.state, found.ready) == (HealthState.HEALTHY, True)


@pytest.mark.parametrize("missing", [0, 1])
def test_a_node_has_not_caught_up_while_it_lacks_a_region_in_which_it_votes(missing) -> None:
    nodes = (with_worker_stats(1, regions=len(ROUTES) - missing), node_status(2), node_status(3))
    answers = {one.client_addr: StatusReply(node) for one, node in zip(STORES, nodes, strict=True)}

    found = assess_health(STORES, answers, ROUTES)

    assert (found.nodes[0].is_caught_up, found.ready) == (not missing, True)


def test_a_starved_worker_is_named_and_leaves_the_cluster_healthy_and_ready() -> None:
    nodes = (msgspec.structs.replace(node_status(1), starved=((3, 0, 0.1),)), node_status(2), node_status(3))
    answers = {one.client_addr: StatusReply(node) for one, node in zip(STORES, nodes, strict=True)}

    found = assess_health(STORES, answers, ROUTES)

    assert [row.starved_workers for row in found.nodes] == [(), (), (0,)]
    assert (found.state, found.ready) == (HealthState.HEALTHY, True)


def test_a_recent_repair_is_named_and_leaves_the_cluster_healthy() -> None:
    answers: dict[str, StatusReply | str] = {}
    for one, age_ms in zip(STORES, (-1, 5000, REPAIR_NOTED_MS), strict=True):
        worker = WorkerStatus(WorkerId(0), 1, "up", 0, 0, WorkerStats(repair_age_ms=age_ms))
        answers[one.client_addr] = StatusReply(msgspec.structs.replace(node_status(one.id), workers=(worker,)))

    found = assess_health(STORES, answers, ROUTES)

    assert (found.state, found.repairs) == (HealthState.HEALTHY, (RecentRepair(2, 0, 5000),))
