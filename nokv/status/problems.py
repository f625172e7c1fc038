"""Detects problems from the status files of this node. The node reports those that last for a while.

Operators would soon ignore a report that changed with every restart and every election. So a problem is reported only
after it has lasted for the settling time of its kind (SETTLE_MS), and then until it is gone. `nokv.status.health`
combines the reports of all nodes.

To report another problem, make a `proto.stats.Problem` and pass it on:

- In the manifest: call `NodeStatusBoard.set_problems("name of the part", problems)` whenever they change.
- In a worker: write the observation into its status file (process_status.py) and evaluate it here, in `_problems`.

The problem then appears in `nokv-node status` (exit code 3), `nokv-node top`, the status page and `/readyz?verbose`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from nokv.proto.control import StoreInfo
from nokv.proto.ids import StoreId
from nokv.proto.placement.scheduling import MissingReplicas
from nokv.proto.stats import SERVING, Problem
from nokv.proto.vitals import UNHEARD_MS, why_hung
from nokv.status.cluster_state import ClusterState
from nokv.status.memory import memory_problem
from nokv.status.node_monitor import NodeMonitor
from nokv.status.process_status import DialFault, DialMetrics, ProcessStatus
from nokv.status.scrub import control_log_problem

UNREACHABLE: Final = "unreachable"
"""No connections are accepted at the address of a store, so its replicas fall behind."""
REFUSES: Final = "refuses-connections"
"""Connections are accepted at the address of a store, but the handshake fails."""
UNHEARD: Final = "unheard"
"""A store receives nothing from others although it has connections to them. The store itself reports this."""
LAGGING: Final = "lagging"
"""Replicas of a store do not keep up with their leaders."""
DISK_SLOW: Final = "disk-slow"
"""The disk of a store hangs, or is so slow that writes may time out. The store itself reports this."""
MISSING: Final = "missing-copies"
"""Regions have fewer replicas than configured, or replicas on stores that are gone."""

CAUSED_BY_NODE_DOWN: Final = frozenset({UNREACHABLE, LAGGING})
"""Problems that a store always has when its node is down. In that case the health shows only that the node is down."""
PREVENTS_WRITES: Final = frozenset({UNREACHABLE, REFUSES, UNHEARD, LAGGING, DISK_SLOW})
"""Problems of a store whose replicas may not acknowledge a write in time."""

SETTLE_MS: Final = {UNREACHABLE: 5_000, REFUSES: 5_000, UNHEARD: 5_000, LAGGING: 0, DISK_SLOW: 0, MISSING: 60_000}
"""How long each kind must last until it is reported. Lagging replicas and slow disks need no delay, because detecting
them already takes a while. Missing replicas have a long delay, because the cluster adds them by itself, starting 30 s
after the last change of a region."""
BLOCKED_SETTLE_MS: Final = 15_000
"""Missing replicas are reported after this time, instead of their time in SETTLE_MS, if the cluster cannot add them
without an administrator."""
REASONS_MAX: Final = 4
"""Maximum number of reasons for missing replicas that a problem names. The text must stay short, because each store
heartbeat contains the problems."""

Key = tuple[str, StoreId]


class ProblemDetector:
    """Detects problems and remembers since when they last. Times are milliseconds of the boot clock."""

    def __init__(self) -> None:
        self._since_ms: dict[Key, int] = {}
        self._silent_since_ms: dict[StoreId, int] = {}

    def detect(self, monitor: NodeMonitor, cluster: ClusterState) -> tuple[Problem, ...]:
        """The problems to report now."""
        found = {(problem.kind, problem.store_id): problem for problem in self._problems(monitor, cluster)}
        now_ms = monitor.now_ms
        self._since_ms = {key: self._since_ms.get(key, now_ms) for key in found}
        is_blocked = any(one.remedy for one in cluster.missing)
        settle_ms = {**SETTLE_MS, MISSING: BLOCKED_SETTLE_MS} if is_blocked else SETTLE_MS
        return tuple(
            problem for key, problem in found.items() if now_ms - self._since_ms[key] >= settle_ms.get(problem.kind, 0)
        )

    def _problems(self, monitor: NodeMonitor, cluster: ClusterState) -> Iterator[Problem]:
        """The current problems, at most one of each kind for each store."""
        serving = {name: status for name, status in monitor.statuses().items() if monitor.state_of(name)[0] in SERVING}
        dials = [status.dials for status in serving.values()]
        stores = {info.id: info for info in cluster.stores}

        if cluster.control_log_differs:
            yield control_log_problem(cluster.store_id)
        yield from _slow_disks(cluster.store_id, serving)
        yield from _unreachable_stores(stores, dials)
        if silent := self._silent_stores(monitor, cluster):
            yield _unheard(stores[cluster.store_id], silent)
        yield from _lagging_stores(dials)
        if (killed := memory_problem(cluster.store_id, monitor.memory(), monitor.now_ms)) is not None:
            yield killed
        if cluster.missing:
            yield _missing(cluster.missing)

    def _silent_stores(self, monitor: NodeMonitor, cluster: ClusterState) -> list[StoreId]:
        """Stores that accept connections of this manifest, but have sent nothing for UNHEARD_MS."""
        status = monitor.status("manifest")
        if status is None or cluster.store_id not in {info.id for info in cluster.stores}:
            return []
        now_ms = monitor.now_ms
        since_ms = {store_id: self._silent_since_ms.get(store_id, now_ms) for store_id in status.dials.connected}
        for store_id, peer in cluster.peers.items():
            if store_id in since_ms:
                since_ms[store_id] = max(since_ms[store_id], peer.seen_ms)
        self._silent_since_ms = since_ms
        return sorted(store_id for store_id, at_ms in since_ms.items() if now_ms - at_ms >= UNHEARD_MS)


def _unreachable_stores(stores: Mapping[StoreId, StoreInfo], dials: Sequence[DialMetrics]) -> Iterator[Problem]:
    for store_id, info in sorted(stores.items()):
        faults = [dial.reasons[store_id] for dial in dials if store_id in dial.reasons]
        if faults:
            yield _unreachable(info, min(faults, key=tuple(DialFault).index))


def _lagging_stores(dials: Sequence[DialMetrics]) -> Iterator[Problem]:
    all_lags = [lag for dial in dials for lag in dial.lags]
    for store_id in sorted({lag.store_id for lag in all_lags}):
        lags = [lag for lag in all_lags if lag.store_id == store_id]
        yield _lagging(store_id, sum(lag.replicas for lag in lags), max(lag.entries_max for lag in lags))


# ---- messages -------------------------------------------------------------------------------------------------------


_ADDRESS: Final = "restart store {id} with the --peer-advertise HOST:PORT at which other nodes reach it"
_REMEDIES: Final = {
    DialFault.BAD_ADDRESS: _ADDRESS,
    DialFault.WRONG_NODE: f"correct the address of its name (DNS, /etc/hosts), or {_ADDRESS}",
    DialFault.NO_NAME: f"have the other nodes look the name up (DNS, /etc/hosts), or {_ADDRESS}",
    DialFault.NO_ANSWER: f"open the port in firewalls, or {_ADDRESS}",
    DialFault.NO_HANDSHAKE: f"{_ADDRESS}; if its key is new, put it into the topology file of all nodes",
    DialFault.ONE_SIDED_CURVE: "start all nodes with --curve-dir and a topology file with their keys, or without keys",
    DialFault.KEY_REFUSED: "list the keys of all nodes in the file peers.allow of store {id}",
}


def _unreachable(store: StoreInfo, fault: DialFault) -> Problem:
    cause = f"store {store.id} cannot be reached at {store.peer_addr}: {fault.value}"
    answers = fault in (DialFault.ONE_SIDED_CURVE, DialFault.KEY_REFUSED, DialFault.NO_HANDSHAKE)
    return Problem(REFUSES if answers else UNREACHABLE, cause, _REMEDIES[fault].format(id=store.id), store.id)


def _unheard(own: StoreInfo, silent: Sequence[StoreId]) -> Problem:
    others = ", ".join(map(str, silent))
    cause = f"nothing arrives at store {own.id} from store {others}, though the connection is open"
    remedy = f"if store {others} runs, allow its connections to {own.peer_addr}, or {_ADDRESS.format(id=own.id)}"
    return Problem(UNHEARD, cause, remedy, own.id, tuple(silent))


def _slow_disks(own: StoreId, statuses: Mapping[str, ProcessStatus]) -> Iterator[Problem]:
    remedy = f"check the disk of node {own} (dmesg, iostat -x) and what else uses it; if it is broken, replace the node"
    if sign := why_hung({name: status.meter for name, status in statuses.items()}):
        yield Problem(DISK_SLOW, f"the disk of node {own} is too slow: {sign}", remedy, own)


def _lagging(store_id: StoreId, replicas: int, entries: int) -> Problem:
    regions = f"{replicas} region{'s' if replicas > 1 else ''}"
    cause = f"store {store_id} has not kept up with the writes of {regions}: up to {entries:,} log entries are missing"
    remedy = f"the replicas catch up if store {store_id} can be reached and its disk keeps up: nokv-node top"
    return Problem(LAGGING, cause, remedy, store_id)


def _missing(missing: Sequence[MissingReplicas]) -> Problem:
    regions = sum(one.regions for one in missing)
    reasons = [one.describe() for one in missing[:REASONS_MAX]]
    if len(missing) > REASONS_MAX:
        reasons.append("nokv-node ctl operations lists further reasons")
    cause = f"{regions} region{'s lack' if regions > 1 else ' lacks'} replicas ({'; '.join(reasons)})"
    remedy = "; ".join(dict.fromkeys(one.remedy for one in missing if one.remedy))
    return Problem(
        MISSING, cause, remedy or "the cluster adds the replicas; nokv-node ctl operations shows the progress"
    )
