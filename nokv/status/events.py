"""Detects events by comparing the state of a node and its cluster with the previous one: nodes down, new leaders,
splits.

The detected events go to the status page and to the log. The processes log their own events (nokv.events), and write
them into their status files. This module adds those to the status page.

- A change makes one event. If many regions change at once, for example in an election, a single event reports how many
  changed.
- Event numbers of a store only increase.
"""

from collections import deque
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

from nokv.events import cluster as cluster_events
from nokv.events import processes, serving
from nokv.events.journal import EventType, Journal
from nokv.events.writer import LINES_MAX, Recent
from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.region import Region
from nokv.proto.stats import Event, RouterStats, wall_fault
from nokv.status.answers import CUT_OFF, Unasked
from nokv.status.cluster_state import ClusterState
from nokv.status.node_monitor import DOWN, UP, NodeMonitor
from nokv.status.silence import silent_stores

EVENTS_MAX: Final = 512
"""Maximum number of events that are kept. They take about 100 KiB."""
REFUSALS_EVERY_MS: Final = 10_000
"""Time between two events about the same kind of refusal."""

_REFUSALS: Final = {
    "auth_refused": "connections refused, keys not allowed",
    "denied": "requests refused for lack of permissions",
    "handshakes_failed": "connections that do not speak ZeroMQ",
    "malformed": "malformed messages",
    "refused_plane": "messages of unknown senders, or of a kind that this port does not accept",
    "dropped_reply": "replies dropped because clients do not read them",
    "dropped_peer": "messages of other nodes dropped, a worker was busy or down",
}


class EventLog:
    """The events of all stores that this node knows. An event that arrives again is ignored."""

    def __init__(self) -> None:
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._newest: dict[StoreId, int] = {}
        self.added = 0
        """The number of events that were ever added."""

    def add(self, events: Iterable[Event]) -> list[Event]:
        """Add events of one or more stores. Returns the new ones."""
        fresh = [event for event in events if event.number > self._newest.get(event.store_id, 0)]
        fresh.sort(key=lambda event: (event.wall_ms, event.store_id, event.number))
        for event in fresh:
            self._newest[event.store_id] = max(self._newest.get(event.store_id, 0), event.number)
            self._events.append(event)
        self.added += len(fresh)
        return fresh

    def since(self, added: int) -> list[Event]:
        """The kept events that have arrived since `self.added` had this value."""
        return list(self._events)[max(0, len(self._events) - self.added + added) :]

    def all(self) -> tuple[Event, ...]:
        """All events, the oldest first."""
        return tuple(sorted(self._events, key=lambda event: (event.wall_ms, event.store_id, event.number)))

    def of(self, store_id: StoreId) -> tuple[Event, ...]:
        """The events of one store, the oldest first."""
        return tuple(event for event in self.all() if event.store_id == store_id)


class EventDetector:
    """Compares each state with the one before."""

    def __init__(self, store_id: StoreId) -> None:
        self._store_id: Final = store_id
        self.journal: Final = Journal()
        """The detected events, for the log."""

        self._last_number = 0
        self._wall_ms = 0
        self._found: list[Event] = []

        self._states: dict[str, str] = {}
        self._were_up: set[str] = set()
        self._leaders: dict[int, int] = {}
        self._known_regions: dict[RegionId, Region] | None = None
        self._routes: tuple[RegionRoute, ...] | None = None
        self._stores: dict[StoreId, bool] = {}
        self._is_cut_off = False
        self._control_leader: StoreId | None = None
        self._draining = False
        self._last_supervisor_event = 0
        self._router: RouterStats | None = None
        self._refusals_at_ms: dict[str, int] = {}
        self._refused: dict[str, int] = {}
        self._clock_faults = (0, 0)
        self._clock_is_off = False
        self._members: set[StoreId] | None = None
        self._restarts: dict[StoreId, int] = {}
        self._problems_since_ms: dict[tuple[str, StoreId], int] = {}
        self._copied_ns: dict[str, int] | None = None
        """The time of the last event that was taken from each status file."""

    def detect(
        self, monitor: NodeMonitor, cluster: ClusterState | None, closed: Container[StoreId] = ()
    ) -> list[Event]:
        """The events since the last call, including those of the supervisor. See `silent_stores` for `closed`."""
        self._wall_ms = monitor.wall_ms
        self._found = []
        from_supervisor = [event for event in monitor.supervisor_events() if event.number > self._last_supervisor_event]
        for event in from_supervisor:
            self._last_supervisor_event = max(self._last_supervisor_event, event.number)
            self._last_number = max(self._last_number, event.number)
        self._copy_process_events(monitor)
        self._compare_processes(monitor)
        self._compare_refusals(monitor)
        if cluster is not None:
            self._compare_stores(cluster, monitor.now_ms, closed)
            self._compare_members(cluster)
            self._compare_problems(cluster, monitor.now_ms)
            self._compare_regions(cluster)
            self._compare_control(cluster)
        return from_supervisor + self._found

    # ---- this node --------------------------------------------------------------------------------------------------

    def _copy_process_events(self, monitor: NodeMonitor) -> None:
        # The first call only notes the events, because the previous manifest process has shown them.
        statuses = monitor.statuses()
        if self._copied_ns is not None:
            for name, status in statuses.items():
                for wall_ns, level, kind, text in _after(status.events, self._copied_ns.get(name, 0)):
                    self._show(level, kind, f"{name.replace('-', ' ')}: {text}", wall_ns // 1_000_000)
        self._copied_ns = {name: status.events[-1][0] for name, status in statuses.items() if status.events}

    def _compare_processes(self, monitor: NodeMonitor) -> None:
        for name in monitor.names[1:]:
            state, note = monitor.state_of(name)
            before = self._states.get(name)
            self._states[name] = state
            first = name not in self._were_up
            if state == UP:
                self._were_up.add(name)
            if before in (None, state) or first or state == DOWN:  # the supervisor has an event for DOWN
                continue
            child = name.replace("-", " ")
            if state == UP:
                self._add(processes.PROCESS_UP, child=child, before=before)
            else:
                because = f": {note}" if note else ""
                self._add(processes.PROCESS_IMPAIRED, child=child, state=state, before=before, note=because)

    def _compare_refusals(self, monitor: NodeMonitor) -> None:
        routers = monitor.routers()
        if routers is None:
            return
        stats = routers.stats
        before = self._router
        self._router = stats
        if before is None:
            return
        for name, text in _REFUSALS.items():
            gained = getattr(stats, name) - getattr(before, name)
            if gained > 0:
                self._refused[name] = self._refused.get(name, 0) + gained
            due = monitor.now_ms >= self._refusals_at_ms.get(name, 0)
            if self._refused.get(name) and due:
                self._refusals_at_ms[name] = monitor.now_ms + REFUSALS_EVERY_MS
                self._add(serving.REFUSALS_COUNTED, what=text, count=self._refused.pop(name))

    # ---- the cluster ------------------------------------------------------------------------------------------------

    def _compare_stores(self, cluster: ClusterState, now_ms: int, closed: Container[StoreId]) -> None:
        silent = silent_stores(cluster, now_ms, closed)
        unknown = {store_id: why for store_id, why in silent.items() if isinstance(why, Unasked)}
        causes = [why for store_id, why in unknown.items() if why.kind == CUT_OFF and self._stores.get(store_id)]
        if causes and not self._is_cut_off:
            self._add(cluster_events.NODE_CUT_OFF, cause=str(causes[0]))
        self._is_cut_off = bool(causes)

        for info in cluster.stores:
            if info.id == cluster.store_id or info.id in unknown:
                continue
            peer = cluster.peers.get(info.id)
            alive = info.id not in silent
            before = self._stores.get(info.id)
            if before is None and not alive:
                # The store has not been seen alive yet. Calling it down would be a false alarm when all nodes start
                # together.
                continue
            self._stores[info.id] = alive
            if before is True and not alive:
                self._add(cluster_events.NODE_DOWN, node=info.id, silent_ms=now_ms - peer.seen_ms if peer else 0)
            elif before is not True and alive:
                self._add(cluster_events.NODE_UP, node=info.id)

    def _compare_members(self, cluster: ClusterState) -> None:
        members = {info.id: info for info in cluster.stores}
        if self._members is not None:
            for store_id in sorted(members.keys() - self._members):
                self._add(cluster_events.NODE_JOINED, node=store_id, address=members[store_id].peer_addr)
            for store_id in sorted(self._members - members.keys()):
                self._add(cluster_events.NODE_LEFT, node=store_id)
        self._members = set(members)

        for store_id, peer in cluster.peers.items():
            if peer.restarts > self._restarts.get(store_id, peer.restarts):
                self._add(cluster_events.NODE_RESTARTED, node=store_id)
            self._restarts[store_id] = peer.restarts

    def _compare_problems(self, cluster: ClusterState, now_ms: int) -> None:
        problems = {(problem.kind, problem.store_id): problem for problem in cluster.own.node.problems}
        for key, problem in problems.items():
            if key not in self._problems_since_ms:
                self._problems_since_ms[key] = now_ms
                self._add(
                    cluster_events.PROBLEM_BEGUN, problem=problem.kind, cause=problem.cause, node=problem.store_id
                )
        for kind, store_id in sorted(self._problems_since_ms.keys() - problems.keys()):
            duration_ms = now_ms - self._problems_since_ms.pop((kind, store_id))
            self._add(cluster_events.PROBLEM_ENDED, problem=kind, duration_ms=duration_ms, node=store_id)

    def _compare_regions(self, cluster: ClusterState) -> None:
        if cluster.routes is self._routes:
            return  # nothing has changed
        self._routes = cluster.routes
        leaders = {route.region.id: route.leader_store for route in cluster.routes}
        regions = {route.region.id: route.region for route in cluster.routes}
        known = self._known_regions
        self._known_regions = regions
        if known is not None:
            added = [{"region": i, "description": regions[i].describe()} for i in sorted(regions.keys() - known.keys())]
            gone = [
                {"region": i, "description": describe_removal(known[i], regions.values())}
                for i in sorted(known.keys() - regions.keys())
            ]
            self._add_many(cluster_events.REGION_LISTED, added, cluster_events.REGIONS_LISTED)
            self._add_many(cluster_events.REGION_UNLISTED, gone, cluster_events.REGIONS_UNLISTED)
        moved = []
        for region_id, store_id in leaders.items():
            before = self._leaders.get(region_id)
            if store_id and before and before != store_id:
                moved.append({"region": region_id, "node": store_id, "before": before})
        self._add_many(cluster_events.LEADER_CHANGED, moved, cluster_events.LEADERS_CHANGED)
        self._leaders = {i: leaders[i] or self._leaders.get(i, 0) for i in leaders}

    def _compare_control(self, cluster: ClusterState) -> None:
        leader = cluster.own.node.control_leader
        if self._control_leader is not None and leader != self._control_leader:
            if leader:
                self._add(cluster_events.CONTROL_LEADER_CHANGED, node=leader, term=cluster.own.node.control_term)
            else:
                self._add(cluster_events.CONTROL_LEADER_UNKNOWN)
        self._control_leader = leader
        if cluster.draining and not self._draining:
            self._add(processes.NODE_DRAINING)
        self._draining = cluster.draining
        faults = (cluster.oracle_steps_back, cluster.oracle_jumps)
        if faults != self._clock_faults and any(faults):
            self._add(cluster_events.CLOCK_STEPPED, steps_back=faults[0], jumps=faults[1])
        self._clock_faults = faults
        fault = wall_fault(cluster.own.node.oracle.wall_off_ms)
        if fault and not self._clock_is_off:
            self._add(cluster_events.CLOCK_OFF, fault=fault)
        self._clock_is_off = bool(fault)

    # ---- events -----------------------------------------------------------------------------------------------------

    def _add_many(self, event: EventType, changes: Sequence[Mapping[str, object]], summary: EventType) -> None:
        if len(changes) > LINES_MAX:
            self._add(summary, count=len(changes))
            return
        for fields in changes:
            self._add(event, **fields)

    def _add(self, event: EventType, /, **fields: object) -> None:
        self.journal.add(event, **fields)
        # A planned restart must not put errors into the logs of the other nodes, but the page highlights it.
        level = "error" if event is cluster_events.NODE_DOWN else event.level
        self._show(level, event.kind, self.journal.records[-1].message, self._wall_ms)

    def _show(self, level: str, kind: str, text: str, wall_ms: int) -> None:
        self._last_number = max(self._last_number + 1, self._wall_ms * 1000)
        self._found.append(Event(self._last_number, wall_ms, self._store_id, level, kind, text))


def _after(events: Sequence[Recent], wall_ns: int) -> Sequence[Recent]:
    """The events behind the event with this time, or all if there is no such event. The clock may have stepped back."""
    return events[max((place for place, event in enumerate(events, 1) if event[0] == wall_ns), default=0) :]


def describe_removal(gone: Region, regions: Iterable[Region]) -> str:
    """What happened to a region that is gone. If it was merged, a region with a higher version covers its keys."""
    owner = next((region for region in regions if region.covers(gone.start)), None)
    if owner is None or owner.epoch.version <= gone.epoch.version:
        return f"region {gone.id} is gone"
    return f"region {gone.id} was merged into region {owner.id}"
