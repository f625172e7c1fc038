"""Assesses the health of a cluster from the status replies of its nodes.

The entry point is the pure function `assess_health`.

`nokv-node status`, `nokv-node top`, the status page and `/readyz?verbose` show its result.

- A node is alive if it answers, or if other nodes receive its heartbeats. A region has a quorum if more than half of
  its voters are on live nodes. A region has a leader if its known leader is on a live node. A region is
  under-replicated if any of its nodes is not alive.
- A node without a status is DOWN only if nothing shows that it runs (answers.py). Otherwise its state is unknown.
- A remedy suggests removing nodes as lost only if the directory of regions is known, no node has an unknown state, and
  at least one node is alive.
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
from nokv.proto.formats import is_being_raised
from nokv.proto.ids import StoreId
from nokv.proto.labels import NO_LABELS, Layout
from nokv.proto.region import Region
from nokv.proto.stats import AWAITS_FOUNDERS, RECOVER_REMEDY, NodeStatus, Problem, has_control_leader
from nokv.status.answers import KEY_REFUSED, NOT_ASKED, Answers, Unasked, heard_stores, reply_of
from nokv.status.data_format import FormatState, format_state
from nokv.status.holds import blocking_holds, described
from nokv.status.problems import CAUSED_BY_NODE_DOWN, DISK_SLOW, PREVENTS_WRITES, REFUSES, UNHEARD, UNREACHABLE
from nokv.status.scrub import LOGS_DIFFER, ScrubAge, difference_problems, scrub_age
from nokv.status.survival import Placements, Survival, assess_survival, placements_of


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
REPORTS_MAX: Final = 2
"""Maximum number of reported problems in the one-sentence summary. `problems` has all of them."""
ENDED_BY_DAMAGE: Final = frozenset({"code 6", "SIGBUS"})
"""Exit reasons that mean damaged or lost data: runtime.exit_codes.EXIT_DATA_DIR, or SIGBUS after the database file was
truncated while it was open."""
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
    """Whether all nodes acknowledge writes and no raise of the data format is under way, and the control plane and
    every region have a leader. If so, all requests are served, and a rolling restart may continue.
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
    alive = set[int]()
    is_certain = True
    for at, (store, reply) in enumerate(zip(stores, replies, strict=True)):
        if isinstance(reply, StatusReply) or store.id in heard:
            alive.add(store.id)
        elif isinstance(reply, Unasked) or store.id in refusing:
            is_certain = False
        if isinstance(reply, StatusReply | Unasked):
            continue
        if store.id in heard:
            replies[at] = Unasked(f"{reply}, but other nodes receive its heartbeats", _REACH_IT)
        elif store.id in refusing:
            replies[at] = Unasked(reply, refusing[store.id].remedy)
    return Liveness(tuple(replies), frozenset(alive), is_certain and bool(alive))


def assess_health(
    stores: Sequence[StoreInfo],
    answers: Answers,
    routes: Sequence[RegionRoute],
    count: Count = count_unhealthy,
) -> ClusterHealth:
    """Assess the health of the cluster of `stores`."""
    liveness = liveness_of(stores, answers)
    statuses = [reply for reply in liveness.replies if isinstance(reply, StatusReply)]
    layout = _newest_layout(statuses)
    labels = {} if layout is None else layout.labels
    rows = tuple(
        structs.replace(_row(store, reply), labels=labels.get(store.id, NO_LABELS).given())
        for store, reply in zip(stores, liveness.replies, strict=True)
    )
    found = count(routes, liveness.alive)
    reported = _reports(stores, answers)
    impaired = {problem.store_id for _by, problem in reported if problem.kind in PREVENTS_WRITES}
    writing = [StoreId(row.store_id) for row in rows if row.state == "up" and row.store_id not in impaired]
    survives = None
    if layout is not None and routes:
        stopped = {problem.store_id for _by, problem in reported if problem.kind == LOGS_DIFFER}
        voting = [store_id for store_id in writing if store_id not in stopped]
        lossy = [
            reply.node.store_id for reply in statuses if any(one.stats.lossy_network for one in reply.node.workers)
        ]
        survives = assess_survival(layout, found.placements, (store.id for store in stores), voting, lossy)
    health = _assess(rows, liveness, reported, routes, found, survives)
    is_raising = bool(routes) and is_being_raised([reply.node.formats for reply in statuses])
    return structs.replace(
        health,
        ready=health.ready and len(writing) == len(rows) and not is_raising,
        survives=survives,
        scrub=scrub_age(reply.node for reply in statuses),
        repairs=_recent_repairs(reply.node for reply in statuses),
        data_format=format_state([reply.node for reply in statuses]),
        holds=tuple(map(described, blocking_holds(reply.node.gc for reply in statuses))),
    )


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


def _assess(
    rows: tuple[NodeRow, ...],
    liveness: Liveness,
    reported: Sequence[tuple[int, Problem]],
    routes: Sequence[RegionRoute],
    found: UnhealthyRegions,
    survives: Survival | None,
) -> ClusterHealth:
    alive = liveness.alive
    is_certain = liveness.is_certain and bool(routes)
    no_quorum = found.without_quorum
    leaderless = found.without_leader
    under = found.under_replicated
    down, unknown = (sum(row.state == state for row in rows) for state in (DOWN, UNKNOWN))
    named = {row.store_id: row.control_leader for row in rows if row.answers or row.store_id not in alive}
    no_control_leader = not has_control_leader(named)
    lacks_majority = no_quorum > 0 or (no_control_leader and down >= len(alive))
    problems = [
        _node_unasked(row, reply)
        if isinstance(reply, Unasked)
        else _node_down(row, is_certain=is_certain, lacks_majority=lacks_majority)
        for row, reply in zip(rows, liveness.replies, strict=True)
        if not row.answers
    ]
    counted = rows, len(routes), no_quorum, leaderless, under
    if not alive:
        verb = "could be asked" if unknown else "answers"
        sentence = f"none of {len(rows)} nodes {verb}" if rows else "no node is known"
        return ClusterHealth(HealthState.UNAVAILABLE, sentence, *counted, tuple(problems))
    full = [row.store_id for row in rows if DISK_FULL in row.worker_states]
    degraded = [row.store_id for row in rows if row.state in ("degraded", "starting") and row.store_id not in full]
    faults = []
    if down:
        faults.append(f"{down} of {len(rows)} nodes down")
    if unknown:
        faults.append(f"{unknown} of {len(rows)} nodes could not be asked")
    if degraded:
        faults.append(f"node {', '.join(map(str, degraded))} without all of its processes")
        problems += [_degraded_node(row) for row in rows if row.store_id in degraded]
    if full:
        faults.append(f"node {', '.join(map(str, full))} takes no writes: its disk is full")
        problems += [_disk_full(store_id) for store_id in full]
    if no_control_leader:
        faults.append("the control plane has no leader")
        problems.append(_no_control_leader(is_certain=is_certain and down > 0))
    if no_quorum or down:
        counts = f"{no_quorum} regions without quorum, {under} under-replicated"
        faults.append(counts if routes else "the state of the regions is unknown")
    if leaderless and not no_quorum:
        faults.append(f"{leaderless} regions without a leader")
    if leaderless:
        problems.append(_leaderless(leaderless, no_quorum, is_certain=is_certain))
    ready = not faults and not any(problem.kind in (GATEWAY_DOWN, LOGS_DIFFER) for _by, problem in reported)
    reports = combine_reports(reported, {row.store_id: row.up_ms for row in rows if row.answers})
    faults += [problem.cause for problem in reports[:REPORTS_MAX]]
    if len(reports) > REPORTS_MAX:
        faults.append(f"{len(reports) - REPORTS_MAX} further problem{'s' if len(reports) - REPORTS_MAX > 1 else ''}")
    if not faults:
        regions = f"{len(routes)} region{'s' if len(routes) != 1 else ''}"
        sentence = f"{len(rows)} node{'s' if len(rows) != 1 else ''} up, {regions}, all with a leader"
        return ClusterHealth(HealthState.HEALTHY, sentence, rows, len(routes), 0, 0, 0, ready=True)
    sound = alive & {row.store_id for row in rows if row.state in ("up", UNKNOWN)}
    # `leaderless` includes the regions without a quorum.
    fail = no_control_leader or leaderless or (degraded and count_unhealthy(routes, sound).without_quorum)
    others_write = survives is not None and survives.has_majorities
    fail = fail or ((full or any(one.kind == LOGS_DIFFER for one in reports)) and not others_write)
    is_slow = any(one.kind == DISK_SLOW for one in reports) and not others_write
    faults.append("some writes fail" if fail else "writes are slow or fail" if is_slow else "writes OK")
    inferred = (problem for problem in problems if not _has_reported_cause(problem, reports))
    return ClusterHealth(HealthState.DEGRADED, "; ".join(faults), *counted, (*reports, *inferred), ready=ready)


def problem_lines(health: ClusterHealth) -> list[str]:
    """Two lines of text for each problem: its cause, and what to do."""
    return [
        line for problem in health.problems for line in (f"problem: {problem.sentence}", f"  remedy: {problem.remedy}")
    ]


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
    reports[:0] = difference_problems([reply.node for reply in replies])
    return [(by, problem) for by, problem in reports if problem.store_id in included]


def _gateway_problem(reply: StatusReply) -> Problem | None:
    gateway = None if reply.summary is None else reply.summary.gateway
    store_id = reply.node.store_id
    if gateway is None or gateway.state == "up":
        return None
    cause = f"the Redis gateway of node {store_id} at {gateway.address} is {gateway.state}"
    return Problem(GATEWAY_DOWN, cause, "the node starts its gateway by itself; if this lasts, read its log", store_id)


# ---- problems that follow from which nodes answer -------------------------------------------------------------------


_REACH_IT: Final = "check that this machine reaches the node's address for clients (firewall, --advertise), and its log"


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
    cause = f"node {row.store_id}: the data of {', '.join(row.damaged)} are damaged, so the process is stopped"
    remedy = (
        f"the node's log names the damage; replace the node: nokv-node decommission {row.store_id} --force, then start "
        "the node with --join and an empty data directory; if too few nodes are left, use nokv-node recover"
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
    return f"start the nodes that are down, and check those that were not asked: {needed}"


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
    return tuple(one.name for one in children if one.state != "running" and one.last_end in ENDED_BY_DAMAGE)
