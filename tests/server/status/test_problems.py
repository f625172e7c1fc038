"""Problems that a node detects in the status files of its processes: they are reported once they have lasted for a
while."""

import msgspec
import pytest

from nokv.proto.ids import RegionId
from nokv.proto.placement.scheduling import MissingReplicas
from nokv.proto.stats import Problem
from nokv.proto.vitals import SIGNS_OF_HANGING, UNHEARD_MS
from nokv.status.cluster_state import ClusterState
from nokv.status.node_monitor import NodeMonitor
from nokv.status.problems import (
    BLOCKED_SETTLE_MS,
    DISK_SLOW,
    LAGGING,
    MISSING,
    REFUSES,
    SETTLE_MS,
    UNHEARD,
    UNREACHABLE,
    ProblemDetector,
)
from nokv.status.process_status import DialFault, DialMetrics, LagMetrics, ProcessStatus
from tests.server.status.node_maker import (
    S2,
    S3,
    cluster_state,
    manifest_status,
    store,
    supervisor_status,
    update,
    worker_status,
)

SECOND_MS = 1_000
NO_CONNECTIONS = DialMetrics()
BOTH = DialMetrics(connected=(S2, S3))


def manifest(at_ms: int, dials: DialMetrics) -> ProcessStatus:
    return msgspec.structs.replace(manifest_status(at_ms), dials=dials)


class Node:
    """Store 1 of three, observed once a second."""

    def __init__(self) -> None:
        self.monitor = NodeMonitor(1)
        self.watch = ProblemDetector()
        self.now_ms = 0

    def second(
        self,
        *,
        worker: DialMetrics = BOTH,
        own: DialMetrics = BOTH,
        heard: tuple[int, ...] = (2, 3),
        missing: tuple[MissingReplicas, ...] = (),
    ) -> tuple[Problem, ...]:
        """One second passes.

        Args:
            worker: the connections that the worker reports.
            own: the connections that the manifest reports.
            heard: the stores that send heartbeats.
        """
        self.now_ms += SECOND_MS
        statuses = msgspec.structs.replace(worker_status(0, self.now_ms), dials=worker), manifest(self.now_ms, own)
        update(self.monitor, self.now_ms, supervisor_status(self.now_ms), *statuses)
        return self.watch.detect(self.monitor, drawn(self.now_ms, heard, missing))

    def until(self, seconds: int, **said: object) -> list[tuple[str, ...]]:
        """The kinds of problems that are reported in each second."""
        return [tuple(problem.kind for problem in self.second(**said)) for _ in range(seconds)]  # type: ignore[arg-type]


def drawn(now_ms: int, heard: tuple[int, ...] = (2, 3), missing: tuple[MissingReplicas, ...] = ()) -> ClusterState:
    made = cluster_state(now_ms, heard=dict.fromkeys(heard, now_ms))
    return msgspec.structs.replace(made, stores=tuple(map(store, (1, 2, 3))), missing=missing)


def test_a_healthy_node_reports_no_problem() -> None:
    assert set(Node().until(200)) == {()}


@pytest.mark.parametrize("fault", DialFault)
def test_an_unreachable_store_is_reported_with_address_cause_and_remedy(fault: DialFault) -> None:
    node, settle_s = Node(), SETTLE_MS[UNREACHABLE] // SECOND_MS
    failing = DialMetrics(reasons={S2: fault}, connected=(S3,))
    assert node.until(settle_s, worker=failing) == [()] * settle_s, "a restart can take as long"
    (problem,) = node.second(worker=failing)
    assert (problem.kind in (UNREACHABLE, REFUSES), problem.store_id) == (True, 2)
    assert problem.cause == f"store 2 cannot be reached at 10.0.0.2:6659: {fault.value}"
    assert problem.remedy and "{" not in problem.remedy
    assert node.second() == ()


def test_a_problem_that_comes_and_goes_is_not_reported() -> None:
    node, failing = Node(), DialMetrics(reasons={S2: DialFault.NO_ANSWER})
    assert {node.second(worker=failing if at % 3 else BOTH) for at in range(60)} == {()}


def test_a_node_that_reaches_others_but_receives_nothing_reports_its_own_address() -> None:
    node, silent_s = Node(), (UNHEARD_MS + SETTLE_MS[UNHEARD]) // SECOND_MS
    assert set(node.until(silent_s, heard=())) == {()}
    (problem,) = node.second(heard=())
    assert (problem.kind, problem.store_id, problem.others) == (UNHEARD, 1, (2, 3))
    assert "nothing arrives at store 1 from store 2, 3" in problem.cause
    assert "--peer-advertise" in problem.remedy


def test_silence_of_a_store_without_a_connection_is_not_reported() -> None:
    assert set(Node().until(60, own=NO_CONNECTIONS, heard=())) == {()}


def test_lagging_replicas_are_counted_over_all_processes() -> None:
    worker = DialMetrics(lags=(LagMetrics(S3, 4, 932),), connected=(S2, S3))
    own = DialMetrics(lags=(LagMetrics(S3, 1, 20),), connected=(S2, S3))
    (problem,) = Node().second(worker=worker, own=own)
    assert (problem.kind, problem.store_id) == (LAGGING, 3)
    wanted = "store 3 has not kept up with the writes of 5 regions: up to 932 log entries are missing"
    assert problem.cause == wanted


@pytest.mark.parametrize(("remedy", "settle_ms"), [("", SETTLE_MS[MISSING]), ("add a node", BLOCKED_SETTLE_MS)])
def test_missing_replicas_are_reported_with_their_reason(remedy: str, settle_ms: int) -> None:
    node, missing = Node(), (MissingReplicas(2, (RegionId(4), RegionId(7)), "the reason", remedy),)
    assert set(node.until(settle_ms // SECOND_MS, missing=missing)) == {()}
    (problem,) = node.second(missing=missing)
    assert (problem.kind, problem.store_id) == (MISSING, 0)
    assert problem.cause == "2 regions lack replicas (regions 4, 7: the reason)"
    assert problem.remedy.startswith(remedy or "the cluster adds the replicas")


def test_the_last_status_of_a_dead_worker_does_not_count() -> None:
    node = Node()
    failing = DialMetrics(reasons={S2: DialFault.NO_ANSWER})
    node.until(10, worker=failing)
    assert node.second(worker=failing)
    node.now_ms += SECOND_MS
    update(node.monitor, node.now_ms, supervisor_status(node.now_ms, "worker 0"), manifest(node.now_ms, BOTH))
    assert node.watch.detect(node.monitor, drawn(node.now_ms)) == ()


@pytest.mark.parametrize(("field", "limit_us", "text"), SIGNS_OF_HANGING)
@pytest.mark.parametrize("status", [manifest_status(0), worker_status(0, 0)], ids=["manifest", "worker"])
def test_a_slow_disk_of_any_process_is_reported(status: ProcessStatus, field: str, limit_us: int, text: str) -> None:
    def problems(us: int) -> tuple[Problem, ...]:
        monitor = NodeMonitor(1)
        update(monitor, 0, supervisor_status(0), msgspec.structs.replace(status, meter={field: us}))
        return ProblemDetector().detect(monitor, drawn(0))

    (problem,) = problems(limit_us)
    assert (problem.kind, problem.store_id, text in problem.cause) == (DISK_SLOW, 1, True)
    assert problems(limit_us - 1) == ()


def test_a_conflict_in_the_log_of_the_control_plane_warns_of_lost_writes() -> None:
    node = Node()
    assert node.second() == ()

    (problem,) = node.watch.detect(node.monitor, msgspec.structs.replace(drawn(node.now_ms), control_log_differs=True))

    assert (problem.kind, problem.store_id) == ("control-log-differs", 1)
    assert "writes may be lost" in problem.cause
