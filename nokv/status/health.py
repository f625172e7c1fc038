"""Assesses the health of a cluster from the status replies of its nodes.

The entry point is the pure function `assess_health`.

`nokv-node status`, `nokv-node top`, the status page and `/readyz?verbose` show its result.

- A node is alive if it answers, or if other nodes receive its heartbeats. A region has a quorum if more than half of
  its voters are on live nodes. A region has a leader if its known leader is on a live node. A region is
  under-replicated if any of its nodes is not alive.
- A node without a status is DOWN only if nothing shows that it runs (answers.py). Otherwise its state is unknown.
- A remedy suggests removing nodes as lost only if the directory of regions is known, no node has an unknown state,
  at least one node is alive, and if no node's silence is `Unconfirmed`.
- A node acknowledges writes if all its processes are up, its disk has space, and no node reports a problem about it
  whose kind is in PREVENTS_WRITES. Only such nodes count for `ready` and for the failures that the cluster survives.
- HEALTHY: all nodes answer, all their workers are up, the control plane and every region have a leader, and no node
  reports a problem.
- UNAVAILABLE: no node answers.
- DEGRADED: everything else. `problems` has the causes and what to do about them.

To add a cause, report a `Problem` on the node that observes it (see problems.py). This module needs no change.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from enum import Enum
from typing import Final

from msgspec import Struct, structs

from nokv.proto.control import RegionRoute, StatusReply, StoreInfo
from nokv.proto.fixed_texts import RECOVER_REMEDY
from nokv.proto.formats import is_being_raised
from nokv.proto.ids import StoreId
from nokv.proto.labels import NO_LABELS, Layout
from nokv.proto.placement.scheduling import CopyProgress
from nokv.proto.region import Region
from nokv.proto.stats import AWAITS_FOUNDERS, FORMAT_TOO_LOW, NodeStatus, Problem, has_control_leader, repairing_stores
from nokv.status.answers import CUT_OFF, KEY_REFUSED, NOT_ASKED, Answers, Unasked, Unconfirmed, heard_stores, reply_of
from nokv.status.data_format import FormatState, format_state
from nokv.status.holds import blocking_holds, described
from nokv.status.replication import leader_report
from nokv.status.scrub import LOGS_DIFFER, ScrubAge, scrub_age, scrub_problems
from nokv.status.survival import Placements, Survival, assess_survival, placements_of
lazy from nokv.status.problems import CAUSED_BY_NODE_DOWN, DISK_SLOW, PREVENTS_WRITES, REFUSES, UNHEARD, UNREACHABLE


class HealthState(Enum):
    """The result in one word."""

    HEALTHY = "HEALTHY"
    DEGRADED = "DEGRADED"
    UNAVAILABLE = "UNAVAILABLE"


DISK_FULL: Final = "disk_full"
"""State of a worker that refuses writes because there is too little free disk space."""
SETTLED_MS: Final = 10_000
"""A node that has been up for less time is still connecting to the others and catching up."""
DOWN: Final = "DOWN"
UNKNOWN: Final = "unknown"
"""DOWN and UNKNOWN are the two states of a node that has sent no status."""
NODE_DOWN: Final = "node-down"
CONTROL_LEADER: Final = "control-leader"
GATEWAY_DOWN: Final = "gateway-down"
GATEWAY_CLOSED: Final = "gateway-closed"
REPORTS_MAX: Final = 2
"""Maximum number of reported problems in the one-sentence summary. `problems` has all of them."""
DATA_REFUSED: Final = "code 6"
"""The exit reason of a process that cannot use its data (runtime.exit_codes.EXIT_DATA_DIR). A crash proves nothing, but
the next process checks the files."""
ROUTER_STARTS_MS: Final = 5_000
"""Uptime of a manifest after which a router that has not reported counts as down."""
REPAIR_NOTED_MS: Final = 7 * 24 * 3_600_000
"""A repair is named for this long, because a disk that has failed once is likely to fail again."""


class NodeRow(Struct, frozen=True):
    """One node: its own status, or why it does not answer. Every known node has a row."""

    store_id: int
    address: str
    state: str
    """up, starting, degraded (it answers, but not all workers are up), DOWN, or unknown (it may run)."""
    error: str = ""
    up_ms: int = 0
    workers_up: int = 0
    workers: int = 0
    regions: int = 0
    leaders: int = 0
    regions_without_leader: int = 0
    requests: int = 0
    control_role: str = ""
    control_leader: int = 0
    """The store that leads group 0 according to this node; 0: none."""
    worker_states: tuple[str, ...] = ()
    damaged: tuple[str, ...] = ()
    """Processes that have ended because their data are damaged."""
    labels: dict[str, str] = {}
    reclaimable_bytes: int = 0
    """Disk space that compactions of its data files would return."""
    catches_up: bool = False
    """Whether a worker still applies the writes that it has missed before its start."""
    starved_workers: tuple[int, ...] = ()
    """The workers that get much less CPU time than those of other nodes. They do not affect `state`."""
    missing_voters: int = 0
    """The number of regions in which the node is a voter, but has no replica yet because it has missed a split."""

    @property
    def is_caught_up(self) -> bool:
        """False while the node reports that it lacks writes from the time before its start."""
        return not self.catches_up and not self.missing_voters

    @property
    def answers(self) -> bool:
        """Whether the node has sent its status."""
        return self.state not in (DOWN, UNKNOWN)


class ProblemRow(Struct, frozen=True):
    """A problem of the cluster and what to do about it; see proto.stats.Problem."""

    kind: str
    cause: str
    remedy: str
    store_id: int = 0
    told_by: tuple[int, ...] = ()
    """The stores that report the problem. Empty if the problem is inferred from which nodes answer."""

    @property
    def sentence(self) -> str:
        """The cause as a sentence. It names the reporting stores, unless the affected store reports the problem
        itself."""
        others = [store_id for store_id in self.told_by if store_id != self.store_id]
        return f"{self.cause} (reported by {_stores(others)})" if others else self.cause


class RecentRepair(Struct, frozen=True):
    """The last replacement of a worker's damaged files."""

    store_id: int
    worker_id: int
    age_ms: int


class ClusterHealth(Struct, frozen=True):
    """The result of `assess_health`."""

    state: HealthState
    sentence: str
    nodes: tuple[NodeRow, ...]
    regions: int
    regions_without_quorum: int
    regions_without_leader: int
    under_replicated: int
    problems: tuple[ProblemRow, ...] = ()
    """Why the cluster is not HEALTHY: first the reported problems, then those inferred from which nodes answer."""
    ready: bool = False
    """Whether all nodes acknowledge writes, neither a repair nor a raise of the data format is under way, and the
    control plane and every region have a leader. If so, all requests are served, and a rolling restart may continue.
    """
    survives: Survival | None = None
    """Which further failures the cluster survives. None if the regions or the control plane's voters are unknown."""
    data_format: FormatState | None = None
    """The state of the cluster's data format, or None if no node answers."""
    holds: tuple[str, ...] = ()
    """A sentence for each hold that keeps garbage collection from running."""
    scrub: ScrubAge | None = None
    repairs: tuple[RecentRepair, ...] = ()
    """The repairs within REPAIR_NOTED_MS. They do not affect `state`."""
    copies: CopyProgress | None = None
    """The progress of new replicas. None if no replica is copied, or if the control plane's leader does not report."""
    requests_fail: bool = False
    """Whether some or all requests fail now."""


class UnhealthyRegions(Struct, frozen=True):
    """Numbers of regions with each defect, and the voters of all regions."""

    without_quorum: int
    without_leader: int
    under_replicated: int
    placements: Placements = ()


def count_unhealthy(routes: Sequence[RegionRoute], alive: frozenset[int]) -> UnhealthyRegions:
    """Count the regions with defects. `alive` has the stores whose nodes are alive."""
    short = [route for route in routes if any(peer.store_id not in alive for peer in route.region.peers)]
    no_quorum = sum(not has_quorum(route.region, alive) for route in short)
    leaderless = sum(route.leader_store not in alive for route in routes)
    return UnhealthyRegions(
        no_quorum, max(leaderless, no_quorum), len(short), placements_of(route.region for route in routes)
    )


Count = Callable[[Sequence[RegionRoute], frozenset[int]], UnhealthyRegions]
"""The type of `count_unhealthy` and `CachedUnhealthyCount`."""


class CachedUnhealthyCount:
    """`count_unhealthy` for callers that assess the health each second: counts again only if its arguments have
    changed."""

    def __init__(self) -> None:
        self._input: tuple[Sequence[RegionRoute], frozenset[int]] = ((), frozenset())
        self._last = UnhealthyRegions(0, 0, 0)

    def __call__(self, routes: Sequence[RegionRoute], alive: frozenset[int]) -> UnhealthyRegions:
        """Routes count as unchanged if they are the same object."""
        if self._input[0] is not routes or self._input[1] != alive:
            self._input, self._last = (routes, alive), count_unhealthy(routes, alive)
        return self._last


class Liveness(Struct, frozen=True):
    """What is known about the nodes of a cluster."""

    replies: tuple[StatusReply | str, ...]
    """The status of each store, or the reason why it has sent none. The reason is an `Unasked` if the store may run."""
    alive: frozenset[int]
    """The stores that answer, or whose heartbeats other stores receive."""
    is_certain: bool
    """Whether some stores are alive and all others are down. Only then may a remedy suggest removing nodes as lost."""


def liveness_of(stores: Sequence[StoreInfo], answers: Answers) -> Liveness:
    """Combine the answers of the stores with what they say about each other."""
    replies = [reply_of(store, answers) for store in stores]
    heard = heard_stores(replies)
    refusing = {problem.store_id: problem for _by, problem in _reports(stores, answers) if problem.kind == REFUSES}
    joining = {store_id for reply in replies if isinstance(reply, StatusReply) for store_id in reply.node.joining}
    alive = set[int]()
    is_certain = True
    for at, (store, reply) in enumerate(zip(stores, replies, strict=True)):
        if isinstance(reply, StatusReply) or store.id in heard:
            alive.add(store.id)
        elif isinstance(reply, Unasked | Unconfirmed) or store.id in refusing or store.id in joining:
            is_certain = False
        if isinstance(reply, StatusReply | Unasked):
            continue
        if store.id in heard:
            replies[at] = Unasked(f"{reply}, but other nodes receive its heartbeats", _REACH_IT)
        elif store.id in refusing:
            replies[at] = Unasked(reply, refusing[store.id].remedy)
        elif store.id in joining:
            replies[at] = Unasked("it has just joined, and is starting", "wait a few seconds; then read its log")
    return Liveness(tuple(replies), frozenset(alive), is_certain and bool(alive))


class _Facts(Struct, frozen=True):
    """The observations from which the state, the sentence and the problems of a cluster follow."""

    rows: tuple[NodeRow, ...]
    liveness: Liveness
    routes: Sequence[RegionRoute]
    unhealthy: UnhealthyRegions
    reports: Sequence[ProblemRow]

    @property
    def nodes_down(self) -> int:
        return sum(row.state == DOWN for row in self.rows)

    @property
    def nodes_unknown(self) -> int:
        return sum(row.state == UNKNOWN for row in self.rows)

    @property
    def cut_off(self) -> Unasked | None:
        """Why the node that assesses the health cannot know the state of the others."""
        return next((one for one in self.liveness.replies if isinstance(one, Unasked) and one.kind == CUT_OFF), None)

    @property
    def full_stores(self) -> list[int]:
        return [row.store_id for row in self.rows if DISK_FULL in row.worker_states]

    @property
    def degraded_stores(self) -> list[int]:
        """The stores that answer but lack a process, except those with a full disk."""
        full = self.full_stores
        return [row.store_id for row in self.rows if row.state in ("degraded", "starting") and row.store_id not in full]

    @property
    def lacks_control_leader(self) -> bool:
        alive = self.liveness.alive
        named = {row.store_id: row.control_leader for row in self.rows if row.answers or row.store_id not in alive}
        return not has_control_leader(named)

    @property
    def lacks_majority(self) -> bool:
        """Whether a region or the control plane has lost the majority of its voters."""
        if self.unhealthy.without_quorum:
            return True
        return self.lacks_control_leader and self.nodes_down >= len(self.liveness.alive)

    @property
    def is_certain(self) -> bool:
        """Whether a remedy may suggest removing nodes as lost."""
        return self.liveness.is_certain and bool(self.routes)

    def is_reported(self, *kinds: str) -> bool:
        return any(problem.kind in kinds for problem in self.reports)


def assess_health(
    stores: Sequence[StoreInfo],
    answers: Answers,
    routes: Sequence[RegionRoute],
    count: Count = count_unhealthy,
) -> ClusterHealth:
    """Assess the health of the cluster of `stores`."""
    liveness = liveness_of(stores, answers)
    statuses = [reply for reply in liveness.replies if isinstance(reply, StatusReply)]
    nodes = [status.node for status in statuses]
    layout = _newest_layout(statuses)
    unhealthy = count(routes, liveness.alive)
    rows = _labelled_rows(stores, liveness, layout, unhealthy.placements)
    reported = _reports(stores, answers)
    reports = combine_reports(reported, {row.store_id: row.up_ms for row in rows if row.answers})
    facts = _Facts(rows, liveness, routes, unhealthy, reports)

    writing = _writing_stores(rows, reported)
    survives = None
    if layout is not None and routes:
        voting = _voting_stores(writing, reported)
        store_ids = (store.id for store in stores)
        survives = assess_survival(
            layout, unhealthy.placements, store_ids, voting, _lossy_stores(nodes), _damaged_stores(nodes)
        )

    state = _state(facts)
    replication = leader_report(nodes)
    is_changing = bool(routes and (is_being_raised([node.formats for node in nodes]) or repairing_stores(nodes)))
    return ClusterHealth(
        state=state,
        sentence=_sentence(state, facts, survives),
        nodes=rows,
        regions=len(routes),
        regions_without_quorum=unhealthy.without_quorum,
        regions_without_leader=unhealthy.without_leader,
        under_replicated=0 if state is HealthState.HEALTHY else unhealthy.under_replicated,
        problems=_problems(state, facts),
        ready=_serves_all_requests(facts) and len(writing) == len(rows) and not is_changing,
        survives=survives,
        data_format=format_state(nodes),
        holds=tuple(map(described, blocking_holds(node.gc for node in nodes))),
        scrub=scrub_age(nodes),
        repairs=_recent_repairs(nodes),
        copies=None if replication is None else replication.copies,
        requests_fail=state is HealthState.UNAVAILABLE or bool(_failing_requests(facts, survives)),
    )


def _labelled_rows(
    stores: Sequence[StoreInfo], liveness: Liveness, layout: Layout | None, placements: Placements
) -> tuple[NodeRow, ...]:
    labels = {} if layout is None else layout.labels
    starved = sorted(
        {one[:2] for reply in liveness.replies if isinstance(reply, StatusReply) for one in reply.node.starved}
    )
    return tuple(
        structs.replace(
            _row(store, reply),
            labels=labels.get(store.id, NO_LABELS).given(),
            starved_workers=tuple(worker_id for store_id, worker_id in starved if store_id == store.id),
            missing_voters=_missing_voters(reply.node, placements) if isinstance(reply, StatusReply) else 0,
        )
        for store, reply in zip(stores, liveness.replies, strict=True)
    )


def _missing_voters(node: NodeStatus, placements: Placements) -> int:
    voters = sum(regions for quorums, regions in placements if node.store_id in quorums[0])
    return max(0, voters - sum(worker.stats.regions for worker in node.workers))


def _writing_stores(rows: Sequence[NodeRow], reported: Sequence[tuple[int, Problem]]) -> list[StoreId]:
    """The stores that acknowledge writes."""
    impaired = {problem.store_id for _by, problem in reported if problem.kind in PREVENTS_WRITES}
    return [StoreId(row.store_id) for row in rows if row.state == "up" and row.store_id not in impaired]


def _voting_stores(writing: Sequence[StoreId], reported: Sequence[tuple[int, Problem]]) -> list[StoreId]:
    """The writing stores that have not stopped a replica because its log differs."""
    stopped = {problem.store_id for _by, problem in reported if problem.kind == LOGS_DIFFER}
    return [store_id for store_id in writing if store_id not in stopped]


def _lossy_stores(nodes: Iterable[NodeStatus]) -> list[StoreId]:
    return [node.store_id for node in nodes if any(worker.stats.lossy_network for worker in node.workers)]


def _damaged_stores(nodes: Iterable[NodeStatus]) -> list[StoreId]:
    """The stores with a worker that has damaged files, even if the worker serves."""
    return [node.store_id for node in nodes if any(one.scrub and one.scrub.is_damaged for one in node.workers)]


def _recent_repairs(nodes: Iterable[NodeStatus]) -> tuple[RecentRepair, ...]:
    return tuple(
        RecentRepair(node.store_id, worker.worker_id, worker.stats.repair_age_ms)
        for node in nodes
        for worker in node.workers
        if 0 <= worker.stats.repair_age_ms < REPAIR_NOTED_MS
    )


def _newest_layout(replies: Iterable[StatusReply]) -> Layout | None:
    """The layout with the newest members of the control plane, if possible from its leader.

    Labels that this layout lacks are taken from the other layouts.
    """
    ranked = [(one.layout, one.node.control_role == "leader") for one in replies if one.layout is not None]
    layouts = [layout for layout, _ in sorted(ranked, key=lambda pair: (pair[0].group_zero.epoch, pair[1]))]
    labels = {store_id: one for layout in layouts for store_id, one in layout.labels.items() if one}
    return structs.replace(layouts[-1], labels=labels) if layouts else None


# ---- decisions ------------------------------------------------------------------------------------------------------


def _state(facts: _Facts) -> HealthState:
    if not facts.liveness.alive:
        return HealthState.UNAVAILABLE
    if _faults(facts) or facts.reports:
        return HealthState.DEGRADED
    return HealthState.HEALTHY


def _serves_all_requests(facts: _Facts) -> bool:
    return bool(facts.liveness.alive) and not _faults(facts) and not facts.is_reported(GATEWAY_DOWN, LOGS_DIFFER)


def _some_writes_fail(facts: _Facts, *, has_majorities: bool) -> bool:
    """`has_majorities` says that the nodes that acknowledge writes are a majority of every group."""
    # `without_leader` includes the regions without a quorum.
    if facts.lacks_control_leader or facts.unhealthy.without_leader or facts.is_reported(FORMAT_TOO_LOW):
        return True

    if facts.degraded_stores:
        sound = facts.liveness.alive & {row.store_id for row in facts.rows if row.state in ("up", UNKNOWN)}
        if count_unhealthy(facts.routes, sound).without_quorum:
            return True

    some_refuse = bool(facts.full_stores) or facts.is_reported(LOGS_DIFFER)
    return some_refuse and not has_majorities


def _problems(state: HealthState, facts: _Facts) -> tuple[ProblemRow, ...]:
    silent = _silent_nodes(facts)
    if state is HealthState.UNAVAILABLE:
        return tuple(silent)

    unhealthy = facts.unhealthy
    degraded = facts.degraded_stores
    inferred = silent + [_degraded_node(row) for row in facts.rows if row.store_id in degraded]
    inferred += [_disk_full(store_id) for store_id in facts.full_stores]
    if (cut_off := facts.cut_off) is not None:  # all conclusions about leaders would be guesses
        return (ProblemRow(CUT_OFF, str(cut_off), cut_off.remedy), *facts.reports, *inferred)
    if facts.lacks_control_leader:
        inferred.append(_no_control_leader(is_certain=facts.is_certain and facts.nodes_down > 0))
    if unhealthy.without_leader:
        inferred.append(_leaderless(unhealthy.without_leader, unhealthy.without_quorum, is_certain=facts.is_certain))

    unexplained = [problem for problem in inferred if not _has_reported_cause(problem, facts.reports)]
    return (*facts.reports, *unexplained)


def _silent_nodes(facts: _Facts) -> list[ProblemRow]:
    """A problem for each node that has sent no status."""
    problems = []
    for row, reply in zip(facts.rows, facts.liveness.replies, strict=True):
        if row.state == DOWN:
            problem = _node_down(row, is_certain=facts.is_certain, lacks_majority=facts.lacks_majority)
            if isinstance(reply, Unconfirmed):
                problem = structs.replace(problem, remedy=f"{problem.remedy}; {_MAYBE_CUT_OFF}")
            problems.append(problem)
        elif isinstance(reply, Unasked) and reply.kind != CUT_OFF:
            problems.append(_node_unasked(row, reply))
    return problems


# ---- the sentence ---------------------------------------------------------------------------------------------------


def _sentence(state: HealthState, facts: _Facts, survives: Survival | None) -> str:
    nodes = len(facts.rows)
    if not nodes:
        return "no node is known"
    if state is HealthState.UNAVAILABLE:
        return f"none of {nodes} nodes {'could be asked' if facts.nodes_unknown else 'answers'}"
    if state is HealthState.HEALTHY:
        return f"{_counted(nodes, 'node')} up, {_counted(len(facts.routes), 'region')}, all with a leader"
    if facts.cut_off is not None:
        return f"{facts.cut_off}; reads and writes fail on this node, and the state of the cluster is unknown"
    return "; ".join([*_faults(facts), *_listed_causes(facts.reports), _effect_on_requests(facts, survives)])


def _faults(facts: _Facts) -> list[str]:
    """The faults that follow from the states of the nodes and regions, without the reported problems."""
    faults = []
    if facts.nodes_down:
        faults.append(f"{facts.nodes_down} of {len(facts.rows)} nodes down")
    if facts.nodes_unknown:
        faults.append(f"{facts.nodes_unknown} of {len(facts.rows)} nodes could not be asked")
    if facts.degraded_stores:
        faults.append(f"node {', '.join(map(str, facts.degraded_stores))} without all of its processes")
    if facts.full_stores:
        faults.append(f"node {', '.join(map(str, facts.full_stores))} takes no writes: its disk is full")
    if facts.lacks_control_leader:
        faults.append("the control plane has no leader")

    unhealthy = facts.unhealthy
    if unhealthy.without_quorum or facts.nodes_down:
        counts = f"{unhealthy.without_quorum} regions without quorum, {unhealthy.under_replicated} under-replicated"
        faults.append(counts if facts.routes else "the state of the regions is unknown")
    if unhealthy.without_leader and not unhealthy.without_quorum:
        faults.append(f"{unhealthy.without_leader} regions without a leader")
    return faults


def _listed_causes(reports: Sequence[ProblemRow]) -> list[str]:
    causes = [problem.cause for problem in reports[:REPORTS_MAX]]
    if len(reports) > REPORTS_MAX:
        causes.append(_counted(len(reports) - REPORTS_MAX, "further problem"))
    return causes


def _failing_requests(facts: _Facts, survives: Survival | None) -> str:
    """Which requests fail, or ""."""
    stopped = facts.unhealthy.without_quorum
    if facts.cut_off is not None or (facts.lacks_majority and stopped == len(facts.routes)):
        return "reads and writes fail"
    if stopped:
        return f"reads and writes fail in {_counted(stopped, 'region')}"
    has_majorities = survives is not None and survives.has_majorities
    return "some writes fail" if _some_writes_fail(facts, has_majorities=has_majorities) else ""


def _effect_on_requests(facts: _Facts, survives: Survival | None) -> str:
    if failing := _failing_requests(facts, survives):
        return failing
    has_majorities = survives is not None and survives.has_majorities
    if facts.is_reported(DISK_SLOW) and not has_majorities:
        return "writes are slow or fail"
    return "writes OK"


def _counted(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def problem_lines(health: ClusterHealth) -> list[str]:
    """Two lines of text for each problem: its cause, and what to do."""
    return [
        line for problem in health.problems for line in (f"problem: {problem.sentence}", f"  remedy: {problem.remedy}")
    ]


# ---- problems that nodes report -------------------------------------------------------------------------------------


def combine_reports(reports: Iterable[tuple[int, Problem]], up_ms: Mapping[int, int]) -> list[ProblemRow]:
    """Combine the reports of several nodes: one row for each kind of problem and affected store.

    Problems that are a consequence of a node being down, or having started a moment ago, are left out.

    Args:
        reports: pairs of reporting store and problem.
        up_ms: the uptimes of the nodes that answer.
    """
    found: dict[tuple[str, int], dict[int, Problem]] = {}
    reports = tuple(reports)
    cut_off = {problem.store_id for _by, problem in reports if problem.kind in (UNREACHABLE, REFUSES)}
    for by, problem in reports:
        if problem.kind == UNHEARD and problem.store_id in cut_off:
            continue  # other stores report the cause: they cannot connect to this store
        if not _is_consequence(problem, by, up_ms):
            found.setdefault((problem.kind, problem.store_id), {}).setdefault(by, problem)
    rows = []
    for (kind, store_id), reporters in found.items():
        told_by = tuple(sorted(reporters))
        first = reporters[told_by[0]]
        rows.append(ProblemRow(kind, first.cause, first.remedy, store_id, told_by))
    return rows


def _is_consequence(problem: Problem, by: int, up_ms: Mapping[int, int]) -> bool:
    """Whether the problem is a consequence of a node that is down or has just started."""
    if problem.kind in CAUSED_BY_NODE_DOWN:
        return up_ms.get(problem.store_id, 0) < SETTLED_MS
    if problem.kind != UNHEARD:
        return False
    # The reporting node receives nothing from the stores in `problem.others`. If all these stores are down, the report
    # adds no information. But if no other node answers at all, the reporting node itself may be isolated, so its report
    # is kept.
    return len(up_ms) > 1 and not any(store_id in up_ms for store_id in problem.others if store_id != by)


def _has_reported_cause(problem: ProblemRow, reports: Sequence[ProblemRow]) -> bool:
    """Whether a reported problem is the reason why the node has sent no status, or why its workers do not start."""
    if problem.kind == "process-down":
        return any(one.kind in (AWAITS_FOUNDERS, "damaged-data") and problem.store_id in one.told_by for one in reports)
    return problem.kind in (NOT_ASKED, KEY_REFUSED) and any(
        (one.kind, one.store_id) == (REFUSES, problem.store_id) for one in reports if problem.store_id
    )


def _reports(stores: Sequence[StoreInfo], answers: Answers) -> list[tuple[int, Problem]]:
    """The problems that the nodes report, as pairs of store id and problem. Problems of nodes outside of `stores` are
    left out."""
    replies = [answer for store in stores if isinstance(answer := answers.get(store.client_addr), StatusReply)]
    included = {0, *(store.id for store in stores), *(reply.node.store_id for reply in replies)}
    reports = [(reply.node.store_id, problem) for reply in replies for problem in reply.node.problems]
    reports += [(problem.store_id, problem) for problem in map(_gateway_problem, replies) if problem is not None]
    reports[:0] = scrub_problems([reply.node for reply in replies])
    return [(by, problem) for by, problem in reports if problem.store_id in included]


def _gateway_problem(reply: StatusReply) -> Problem | None:
    gateway = None if reply.summary is None else reply.summary.gateway
    store_id = reply.node.store_id
    if gateway is None or (gateway.state == "up" and not gateway.lacks_passwords):
        return None
    if gateway.state == "up":
        cause = f"the Redis gateway of node {store_id} answers NOAUTH, because no user has a password"
        remedy = (
            "add a user with `nokv-node access user add` and `nokv-node access user password`; without access control, "
            "redis.require_auth = false opens a gateway on loopback to everybody"
        )
        return Problem(GATEWAY_CLOSED, cause, remedy, store_id)
    cause = f"the Redis gateway of node {store_id} at {gateway.address} is {gateway.state}"
    return Problem(GATEWAY_DOWN, cause, "the node starts its gateway by itself; if this lasts, read its log", store_id)


# ---- problems that follow from which nodes answer -------------------------------------------------------------------


_REACH_IT: Final = "check that this machine reaches the node's address for clients (firewall, --advertise), and its log"
_MAYBE_CUT_OFF: Final = (
    "if it runs, it hangs, or this machine is cut off from it; for a lost machine, see Troubleshooting in the manual"
)


def _name(row: NodeRow) -> str:
    return f"{f'node {row.store_id}' if row.store_id else 'the node'} at {row.address}"


def _node_unasked(row: NodeRow, why: Unasked) -> ProblemRow:
    return ProblemRow(why.kind, f"{_name(row)} could not be asked: {why}", why.remedy, row.store_id)


def _node_down(row: NodeRow, *, is_certain: bool, lacks_majority: bool) -> ProblemRow:
    cause = f"{_name(row)} does not answer: {row.error}"
    remedy = "start the node: nokv-node start, with its --data-dir"
    if is_certain and lacks_majority:
        remedy += f"; if too many nodes are lost for good: {RECOVER_REMEDY}"
    elif is_certain and row.store_id:
        remedy += f"; if the node is lost for good: nokv-node decommission {row.store_id}"
    return ProblemRow(NODE_DOWN, cause, remedy, row.store_id)


def _damaged_node(row: NodeRow) -> ProblemRow:
    cause = (
        f"node {row.store_id}: the data of {', '.join(row.damaged)} are damaged or unusable, so the process is stopped"
    )
    remedy = (
        "the node's log names the cause. Only if it reports damage, replace the node: nokv-node decommission "
        f"{row.store_id} --force, then start the node with --join and an empty data directory; if too few nodes are "
        "left, use nokv-node recover"
    )
    return ProblemRow("damaged-data", cause, remedy, row.store_id)


def _degraded_node(row: NodeRow) -> ProblemRow:
    if row.damaged:
        return _damaged_node(row)
    states = [f"worker {at} is {state}" for at, state in enumerate(row.worker_states) if state != "up"]
    cause = f"node {row.store_id}: {', '.join([row.error] * bool(row.error) + states)}"
    return ProblemRow("process-down", cause, "nokv-node top   # names the cause; then the node's log", row.store_id)


def _disk_full(store_id: int) -> ProblemRow:
    remedy = "enlarge the disk; unless it has no space at all, you can also delete keys and wait for garbage collection"
    remedy += f" and nokv-node compact {store_id}"
    return ProblemRow("disk-full", f"the disk of node {store_id} is full", remedy, store_id)


def _majority_remedy(needed: str, *, is_certain: bool) -> str:
    if is_certain:
        return f"start the nodes that are down: {needed}; if they are lost for good: {RECOVER_REMEDY}"
    return f"start the nodes that are down, and check those that may still run: {needed}"


def _no_control_leader(*, is_certain: bool) -> ProblemRow:
    remedy = _majority_remedy("a majority of its voters has to run", is_certain=is_certain)
    return ProblemRow(CONTROL_LEADER, "the control plane has no leader: no timestamps, so no transactions", remedy)


def _leaderless(leaderless: int, no_quorum: int, *, is_certain: bool) -> ProblemRow:
    if no_quorum:
        remedy = _majority_remedy("more than half of a region's voters have to run", is_certain=is_certain)
        return ProblemRow("no-quorum", f"{no_quorum} regions have lost the majority of their voters", remedy)
    remedy = "wait for the election, a few seconds; then nokv-node doctor"
    return ProblemRow("no-leader", f"{leaderless} regions have no leader", remedy)


def _stores(store_ids: Sequence[int]) -> str:
    return f"store{'s' if len(store_ids) > 1 else ''} {', '.join(map(str, store_ids))}"


def has_quorum(region: Region, alive: Container[int]) -> bool:
    """Whether the voters on these stores can elect a leader and commit entries."""
    return all(2 * sum(store_id in alive for store_id in voters) > len(voters) for voters in region.quorums())


def _row(store: StoreInfo, answer: StatusReply | str) -> NodeRow:
    if isinstance(answer, str):
        return NodeRow(store.id, store.client_addr, UNKNOWN if isinstance(answer, Unasked) else DOWN, str(answer))
    node = answer.node
    states = tuple(worker.state for worker in node.workers)
    if not node.router_pid and node.uptime_ms >= ROUTER_STARTS_MS:
        state = "degraded"
    elif all(state == "up" for state in states):
        state = "up"
    else:
        state = "starting" if all(state in ("up", "starting") for state in states) else "degraded"
    return NodeRow(
        store.id,
        store.client_addr,
        state,
        error=routers_down(node, "its router"),
        up_ms=node.uptime_ms,
        workers_up=states.count("up"),
        workers=len(states),
        regions=node.regions,
        leaders=node.leaders,
        regions_without_leader=node.regions_without_leader,
        requests=sum(worker.stats.requests for worker in node.workers),
        control_role=node.control_role,
        control_leader=node.control_leader,
        worker_states=states,
        damaged=_damaged_processes(answer),
        reclaimable_bytes=sum(worker.stats.reclaimable_bytes for worker in node.workers),
        catches_up=any(worker.stats.is_starting for worker in node.workers),
    )


def routers_down(node: NodeStatus, only_router: str) -> str:
    """Which routers of a node are down, or "". `only_router` is the name to use if the node has one router."""
    if node.router_pid:
        return ""
    if len(node.router_pids) <= 1:
        return f"{only_router} is down"
    down = node.router_pids.count(0)
    return f"{down} of {len(node.router_pids)} routers {'is' if down == 1 else 'are'} down"


def _damaged_processes(answer: StatusReply) -> tuple[str, ...]:
    children = () if answer.summary is None else answer.summary.children
    return tuple(one.name for one in children if one.state != "running" and one.last_end == DATA_REFUSED)
